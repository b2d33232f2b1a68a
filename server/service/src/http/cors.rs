//! Lets the pages of the allowed origins use the API with a token
//! ([CORS](https://fetch.spec.whatwg.org/#http-cors-protocol)).
//!
//! Credentials that a browser adds by itself are never allowed. `tower-http`'s layer is not used,
//! because it would wrap every request of the fast path, and answer every `OPTIONS` request.

use axum::http::{HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_node::configuration::HostState;

use super::App;

/// The origin of the page that has sent `request`, if it may read the response.
pub(super) fn allowed_origin<B>(app: &App, request: &Request<B>) -> Option<HeaderValue> {
    let origin = request.headers().get(header::ORIGIN)?;
    let config = app.handle.configuration()?;
    // Without users, a local browser has access that it owes to its address alone.
    let is_allowed = !HostState::of(&config).users.is_empty()
        && HostState::of(&config).allowed_origins.allows(origin.to_str().ok()?);
    is_allowed.then(|| origin.clone())
}

/// Whether a browser asks for permission to send a request.
pub(super) fn is_preflight<B>(request: &Request<B>) -> bool {
    request.method() == Method::OPTIONS
        && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Gives that permission for ten minutes. The origin of each request is checked all the same.
pub(super) fn preflight() -> Response {
    let headers = [
        (header::ACCESS_CONTROL_ALLOW_METHODS, "*"),
        // The wildcard does not cover this header.
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "authorization, *"),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ];
    (StatusCode::NO_CONTENT, headers).into_response()
}

/// Lets the pages of `origin` read `response`.
pub(super) fn share(mut response: Response, origin: HeaderValue) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    response
}
