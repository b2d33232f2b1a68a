//! The parts of HTTP that all routes share: request bodies, error responses and upgrades. This module knows
//! no route and no user.

pub(crate) mod body;
mod error;
pub(crate) mod request_body;
pub(crate) mod upgrade;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};

pub(crate) use self::error::{ApiError, as_json};

/// Default maximum request body size in bytes.
pub(crate) const BODY_BYTES_MAX: usize = 16 * 1024;

/// Builds an error response with the general `kind` of its status.
pub(crate) fn error_response(code: StatusCode, message: &str) -> Response {
    ApiError::new(code, message).into()
}

/// A 503 response in the standard error format.
pub(crate) fn unavailable(reason: impl ToString) -> Response {
    error_response(StatusCode::SERVICE_UNAVAILABLE, &reason.to_string())
}

/// The response of a successful `/healthz`.
pub(crate) fn healthy() -> Response {
    ([(header::CONTENT_TYPE, "text/plain")], "ok\n").into_response()
}
