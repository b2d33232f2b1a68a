//! Authentication and authorization errors, and their HTTP responses.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_node::configuration::Configuration;
use quorate_node::sql::RequestError;

use super::{Denial, Need, Principal};
use crate::web::ApiError;

/// The reason authentication failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum AuthError {
    #[error(
        "remote connections are rejected because no users are configured: on the node's host, \
         run `quorate user add NAME --role admin`"
    )]
    NotLocal,
    #[error(
        "cannot authenticate: this node has not joined a cluster yet, or awaits the servers of \
         --expect; retry later or use another node"
    )]
    NotInCluster,
    #[error(
        "authentication required: send `Authorization: Bearer TOKEN`, or a user name and \
         password as `Authorization: Basic`; an admin can create a token with `quorate user token \
         add NAME`"
    )]
    MissingCredentials,
    #[error(
        "malformed Authorization header: expected `Bearer TOKEN`, or `Basic` followed by the \
         base64 of NAME:PASSWORD"
    )]
    MalformedHeader,
    /// An anonymous local request used a host name, which may be DNS rebinding.
    #[error(
        "requests without a token must address the node by IP address or as localhost, to \
         prevent DNS rebinding from a browser. To use a host name, send the token from \
         admin.token in the node's data directory as `Authorization: Bearer TOKEN`"
    )]
    UntrustedHost,
    /// A web page sent a password, which may be CSRF.
    #[error(
        "password authentication is not allowed for requests from a browser page (Origin \
         header); send `Authorization: Bearer TOKEN`"
    )]
    BrowserPassword,
    #[error(
        "authentication failed: the token, or the user name and password, are not those of a \
         user of this cluster"
    )]
    InvalidCredentials,
    /// How [`Self::InvalidCredentials`] is reported to a client that has sent a password.
    #[error(
        "{}; invisible characters, such as a byte order mark or a trailing space, are part of a \
         password",
        Self::InvalidCredentials
    )]
    InvalidPassword,
    #[error(
        "cannot authenticate: this node does not know these credentials, and has not caught up \
         with the coordinator, so they may be new; retry later or use another node"
    )]
    UsersOutdated,
    #[error(
        "token '{token}' of user '{user}' has expired; an admin can create a new one with \
         `quorate user token add {user}`"
    )]
    Expired { user: String, token: String },
    /// A signed token is unacceptable for this reason.
    #[error("the signed token is refused: {0}")]
    SignedToken(String),
    #[error("too many failed authentication attempts from this address; try again in {seconds} s")]
    RateLimited { seconds: u64 },
    #[error("too many password verifications are in progress; try again or use a token")]
    Busy,
    #[error("this user has too many connections to this node; close some, or use another node")]
    TooManyConnections,
}

/// A rejected request, not yet rendered in the error format of its route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AuthRejection {
    pub(crate) status: StatusCode,

    pub(crate) message: String,
    /// Value of the `Retry-After` header, in seconds.
    pub(crate) retry_after: Option<u64>,
    /// Whether to send `WWW-Authenticate` headers.
    challenge: bool,
}

impl AuthRejection {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let challenge = status == StatusCode::UNAUTHORIZED;
        Self { status, message: message.into(), retry_after: None, challenge }
    }
}

impl IntoResponse for AuthRejection {
    fn into_response(self) -> Response {
        let error = ApiError::new(self.status, self.message);
        let is_hidden = self.status == StatusCode::NOT_FOUND;
        let mut response =
            Response::from(if is_hidden { error.of_kind("unknown-database") } else { error });
        let headers = response.headers_mut();
        if self.challenge {
            for scheme in ["Bearer realm=\"quorate\"", "Basic realm=\"quorate\", charset=\"UTF-8\""]
            {
                headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(scheme));
            }
        }
        if let Some(seconds) = self.retry_after {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

impl From<&AuthError> for AuthRejection {
    fn from(error: &AuthError) -> Self {
        let (status, retry_after) = match error {
            AuthError::NotLocal | AuthError::BrowserPassword => (StatusCode::FORBIDDEN, None),
            AuthError::NotInCluster | AuthError::UsersOutdated | AuthError::Busy => {
                (StatusCode::SERVICE_UNAVAILABLE, None)
            }
            AuthError::TooManyConnections => (StatusCode::SERVICE_UNAVAILABLE, Some(1)),
            AuthError::RateLimited { seconds } => (StatusCode::TOO_MANY_REQUESTS, Some(*seconds)),
            _ => (StatusCode::UNAUTHORIZED, None),
        };
        Self { retry_after, ..Self::new(status, error.to_string()) }
    }
}

/// The rejection for an authenticated principal that lacks the access `need`.
pub(super) fn denial_rejection(
    principal: &Principal,
    (need, denial): (Need<'_>, Denial),
    config: Option<&Configuration>,
) -> AuthRejection {
    let (user, needed) = (principal.name(), need.role());
    let (status, message) = match (denial, principal.cluster_role(config)) {
        (Denial::Revoked, _) => return AuthRejection::from(&AuthError::InvalidCredentials),
        (Denial::Hidden, _) => {
            let missing = RequestError::unknown_database(need.database().unwrap_or_default());
            (StatusCode::NOT_FOUND, missing.to_string())
        }
        (Denial::Anonymous, _) if !super::has_formed(config) => {
            return AuthRejection::from(&AuthError::NotInCluster);
        }
        (Denial::Anonymous, _) => {
            let message = "authentication required: send the token from admin.token in the node's \
                           data directory as `Authorization: Bearer TOKEN`";
            (StatusCode::UNAUTHORIZED, message.to_owned())
        }
        (Denial::Role, Some(role)) => {
            let message = format!(
                "permission denied: this request requires the {needed} role, but '{user}' has the \
                 {role} role. An admin can change it with `quorate user role {user} {needed}`"
            );
            (StatusCode::FORBIDDEN, message)
        }
        (Denial::Role, None) => {
            let scope =
                if need.database().is_some() { "this database" } else { "the whole cluster" };
            let message = format!(
                "permission denied: this request requires the {needed} role on {scope}, which \
                 these credentials of '{user}' do not have"
            );
            (StatusCode::FORBIDDEN, message)
        }
    };
    AuthRejection { status, message, retry_after: None, challenge: false }
}

pub(crate) fn auth_error_response(error: &AuthError) -> Response {
    AuthRejection::from(error).into_response()
}
