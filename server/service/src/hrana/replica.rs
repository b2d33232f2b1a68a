//! Refuses libSQL's embedded replicas, which synchronize database pages. Quorate's copies have
//! equal rows, but not equal pages.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};

use super::errors::HranaRejection;

/// Contains only characters that gRPC allows in a header without escaping.
const MESSAGE: &str = "embedded replicas (syncUrl) are not supported; connect to the database URL \
    directly, without a local file";
/// gRPC's status code `UNIMPLEMENTED`.
const GRPC_UNIMPLEMENTED: &str = "12";

/// The response to any request of an embedded replica. It needs no authentication, because it
/// reveals nothing and a 401 would blame the token.
pub(super) fn refuse(headers: &HeaderMap) -> Response {
    let content_type = headers.get(header::CONTENT_TYPE);
    match content_type.filter(|value| value.as_bytes().starts_with(b"application/grpc")) {
        // gRPC reports errors in the headers of a 200 response.
        Some(content_type) => {
            let status = [("grpc-status", GRPC_UNIMPLEMENTED), ("grpc-message", MESSAGE)];
            ([(header::CONTENT_TYPE, content_type.clone())], status, ()).into_response()
        }
        None => HranaRejection::new(StatusCode::NOT_IMPLEMENTED, "NOT_SUPPORTED", MESSAGE)
            .into_response(),
    }
}
