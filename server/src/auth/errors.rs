//! Authentication and authorization errors, and their HTTP responses.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_core::configuration::Configuration;

use super::{AuthMethod, Principal, RequiredRole};
use crate::http::error_response;

/// The reason authentication failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum AuthError {
    /// The client is remote and the cluster has no users.
    NotLocal,
    /// The node has not joined a cluster, so it knows no users.
    NotInCluster,
    /// Credentials are required but missing.
    MissingCredentials,
    /// The `Authorization` header is malformed.
    MalformedHeader,
    /// An anonymous local request used a host name, which may be DNS rebinding.
    UntrustedHost,
    /// A web page sent a password, which may be CSRF.
    BrowserPassword,
    /// The token or password matches no user.
    InvalidCredentials,
    /// The token has expired.
    Expired { user: String, token: String },
    /// Too many failed attempts; retry after `seconds`.
    RateLimited { seconds: u64 },
    /// The password verification queue is full.
    Busy,
}

/// A rejected request, not yet rendered in the error format of its route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AuthRejection {
    /// HTTP status code.
    pub(crate) status: StatusCode,
    /// Message for the client.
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
        let mut response = error_response(self.status, &self.message);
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
    fn from(why: &AuthError) -> Self {
        let (status, message) = status_and_message(why);
        let retry_after = match why {
            AuthError::RateLimited { seconds } => Some(*seconds),
            _ => None,
        };
        Self { status, message, retry_after, challenge: status == StatusCode::UNAUTHORIZED }
    }
}

/// The rejection for an authenticated principal that lacks the access `need`.
pub(super) fn insufficient_role(
    principal: &Principal,
    need: RequiredRole,
    config: Option<&Configuration>,
) -> AuthRejection {
    let reject =
        |status, message| AuthRejection { status, message, retry_after: None, challenge: false };
    match (&principal.0, principal.role(config)) {
        (AuthMethod::Local, _) => reject(
            StatusCode::UNAUTHORIZED,
            "authentication required: send the token from admin.token in the node's data \
             directory as `Authorization: Bearer TOKEN`"
                .to_owned(),
        ),
        (_, Some(role)) => {
            let (user, needed) = (principal.name(), need.role());
            let problem = format!(
                "permission denied: this request requires the {needed} role, but '{user}' has the \
                 {role} role. An admin can change it with `quorate user role {user} {needed}`"
            );
            reject(StatusCode::FORBIDDEN, problem)
        }
        (_, None) => AuthRejection::from(&AuthError::InvalidCredentials),
    }
}

pub(super) fn auth_error_response(why: &AuthError) -> Response {
    AuthRejection::from(why).into_response()
}

pub(super) fn status_and_message(why: &AuthError) -> (StatusCode, String) {
    let (code, message) = match why {
        AuthError::NotLocal => (
            StatusCode::FORBIDDEN,
            "remote connections are rejected because no users are configured: on the node's host, \
             run `quorate user add NAME --role admin`",
        ),
        AuthError::NotInCluster => (
            StatusCode::SERVICE_UNAVAILABLE,
            "cannot authenticate: this node has not joined a cluster yet; retry later or use \
             another node",
        ),
        AuthError::MissingCredentials => (
            StatusCode::UNAUTHORIZED,
            "authentication required: send `Authorization: Bearer TOKEN`, or a user name and \
             password as `Authorization: Basic`; an admin can create a token with `quorate user \
             token add NAME`",
        ),
        AuthError::MalformedHeader => (
            StatusCode::UNAUTHORIZED,
            "malformed Authorization header: expected `Bearer TOKEN`, or `Basic` followed by the \
             base64 of NAME:PASSWORD",
        ),
        AuthError::UntrustedHost => (
            StatusCode::UNAUTHORIZED,
            "requests without a token must address the node by IP address or as localhost, to \
             prevent DNS rebinding from a browser. To use a host name, send the token from \
             admin.token in the node's data directory as `Authorization: Bearer TOKEN`",
        ),
        AuthError::BrowserPassword => (
            StatusCode::FORBIDDEN,
            "password authentication is not allowed for requests from a browser page (Origin \
             header); send `Authorization: Bearer TOKEN`",
        ),
        AuthError::InvalidCredentials => (
            StatusCode::UNAUTHORIZED,
            "authentication failed: the token, or the user name and password, are not those of a \
             user of this cluster",
        ),
        AuthError::Expired { user, token } => {
            let message = format!(
                "token '{token}' of user '{user}' has expired; an admin can create a new one with \
                 `quorate user token add {user}`"
            );
            return (StatusCode::UNAUTHORIZED, message);
        }
        AuthError::RateLimited { seconds } => {
            let message = format!(
                "too many failed authentication attempts from this address; try again in \
                 {seconds} s"
            );
            return (StatusCode::TOO_MANY_REQUESTS, message);
        }
        AuthError::Busy => (
            StatusCode::SERVICE_UNAVAILABLE,
            "too many password verifications are in progress; try again or use a token",
        ),
    };
    (code, message.to_owned())
}
