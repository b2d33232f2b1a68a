//! The WebSocket handshake. axum's is not used, because its socket cannot send a message in parts.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, header};
use axum::response::Response;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tungstenite::handshake::server::create_response_with_body;

use super::socket::Socket;
use crate::hrana::errors::HranaRejection;

/// The supported subprotocols, in order of preference. A client that offers none speaks Hrana 1.
const SUBPROTOCOLS: [&str; 3] = ["hrana3", "hrana2", "hrana1"];

pub(super) type WebSocket = Socket<TokioIo<Upgraded>>;

/// Validates a handshake request and returns its response.
pub(super) fn response(parts: &Parts) -> Result<Response, HranaRejection> {
    let request = Request::from_parts(parts.clone(), ());
    let mut response = create_response_with_body(&request, Body::empty).map_err(|error| {
        HranaRejection::malformed(format!("invalid WebSocket handshake: {error}"))
    })?;
    let lists = parts.headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let lists = lists.map(|list| list.to_str().unwrap_or_default());
    let offered: Vec<&str> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
    if let Some(name) = SUBPROTOCOLS.into_iter().find(|name| offered.contains(name)) {
        let name = HeaderValue::from_static(name);
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, name);
    } else if !offered.is_empty() {
        let message = format!("unsupported subprotocol: use one of {}", SUBPROTOCOLS.join(", "));
        return Err(HranaRejection::malformed(message));
    }
    Ok(response)
}

/// Waits until the response has been sent. Returns `None` if the client has disconnected.
pub(super) async fn socket(upgrade: OnUpgrade) -> Option<WebSocket> {
    Some(Socket::new(TokioIo::new(upgrade.await.ok()?)).await)
}
