//! Authentication and authorization errors, and their HTTP responses.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_core::configuration::Configuration;

use super::super::refuse;
use super::{Need, Proof, Who};

/// The reason authentication failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Denied {
    /// The client is remote and the cluster has no users.
    NotLocal,
    /// The node has not joined a cluster, so it knows no users.
    InNoCluster,
    /// Credentials are required but missing.
    Nameless,
    /// The `Authorization` header is malformed.
    Unreadable,
    /// An anonymous local request used a host name, which may be DNS rebinding.
    ByName,
    /// A web page sent a password, which may be CSRF.
    Page,
    /// The token or password matches no user.
    Wrong,
    /// The token has expired.
    Expired { user: String, token: String },
    /// Too many failed attempts; retry after `seconds`.
    TooOften { seconds: u64 },
    /// The password verification queue is full.
    Busy,
}

/// A rejected request, not yet rendered in the error format of its route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::http) struct Shut {
    /// HTTP status code.
    pub(in crate::http) status: StatusCode,
    /// Message for the client.
    pub(in crate::http) said: String,
    /// Value of the `Retry-After` header, in seconds.
    pub(in crate::http) retry_after: Option<u64>,
    /// Whether to send `WWW-Authenticate` headers.
    challenge: bool,
}

impl Shut {
    pub(in crate::http) fn new(status: StatusCode, said: impl Into<String>) -> Self {
        let challenge = status == StatusCode::UNAUTHORIZED;
        Self { status, said: said.into(), retry_after: None, challenge }
    }
}

impl IntoResponse for Shut {
    fn into_response(self) -> Response {
        let mut response = refuse(self.status, &self.said);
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

impl From<&Denied> for Shut {
    fn from(why: &Denied) -> Self {
        let (status, said) = in_words(why);
        let retry_after = match why {
            Denied::TooOften { seconds } => Some(*seconds),
            _ => None,
        };
        Self { status, said, retry_after, challenge: status == StatusCode::UNAUTHORIZED }
    }
}

/// The rejection for an authenticated principal that lacks the access `need`.
pub(super) fn may_not(who: &Who, need: Need, document: Option<&Configuration>) -> Shut {
    let shut = |status, said| Shut { status, said, retry_after: None, challenge: false };
    match (&who.0, who.role(document)) {
        (Proof::Local, _) => shut(
            StatusCode::UNAUTHORIZED,
            "authentication required: send the token from admin.token in the node's data \
             directory as `Authorization: Bearer TOKEN`"
                .to_owned(),
        ),
        (_, Some(role)) => {
            let (user, needed) = (who.name(), need.role());
            let problem = format!(
                "permission denied: this request requires the {needed} role, but '{user}' has the \
                 {role} role. An admin can change it with `quorate user role {user} {needed}`"
            );
            shut(StatusCode::FORBIDDEN, problem)
        }
        (_, None) => Shut::from(&Denied::Wrong),
    }
}

pub(super) fn denied(why: &Denied) -> Response {
    Shut::from(why).into_response()
}

pub(super) fn in_words(why: &Denied) -> (StatusCode, String) {
    let (code, said) = match why {
        Denied::NotLocal => (
            StatusCode::FORBIDDEN,
            "remote connections are rejected because no users are configured: on the node's host, \
             run `quorate user add NAME --role admin`",
        ),
        Denied::InNoCluster => (
            StatusCode::SERVICE_UNAVAILABLE,
            "cannot authenticate: this node has not joined a cluster yet; retry later or use \
             another node",
        ),
        Denied::Nameless => (
            StatusCode::UNAUTHORIZED,
            "authentication required: send `Authorization: Bearer TOKEN`, or a user name and \
             password as `Authorization: Basic`; an admin can create a token with `quorate user \
             token add NAME`",
        ),
        Denied::Unreadable => (
            StatusCode::UNAUTHORIZED,
            "malformed Authorization header: expected `Bearer TOKEN`, or `Basic` followed by the \
             base64 of NAME:PASSWORD",
        ),
        Denied::ByName => (
            StatusCode::UNAUTHORIZED,
            "requests without a token must address the node by IP address or as localhost, to \
             prevent DNS rebinding from a browser. To use a host name, send the token from \
             admin.token in the node's data directory as `Authorization: Bearer TOKEN`",
        ),
        Denied::Page => (
            StatusCode::FORBIDDEN,
            "password authentication is not allowed for requests from a browser page (Origin \
             header); send `Authorization: Bearer TOKEN`",
        ),
        Denied::Wrong => (
            StatusCode::UNAUTHORIZED,
            "authentication failed: the token, or the user name and password, are not those of a \
             user of this cluster",
        ),
        Denied::Expired { user, token } => {
            let said = format!(
                "token '{token}' of user '{user}' has expired; an admin can create a new one with \
                 `quorate user token add {user}`"
            );
            return (StatusCode::UNAUTHORIZED, said);
        }
        Denied::TooOften { seconds } => {
            let said = format!(
                "too many failed authentication attempts from this address; try again in \
                 {seconds} s"
            );
            return (StatusCode::TOO_MANY_REQUESTS, said);
        }
        Denied::Busy => (
            StatusCode::SERVICE_UNAVAILABLE,
            "too many password verifications are in progress; try again or use a token",
        ),
    };
    (code, said.to_owned())
}
