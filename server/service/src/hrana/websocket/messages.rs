//! The JSON messages that a server sends over WebSocket. Results are the same as over HTTP.

use tungstenite::Message;

use crate::hrana::output::{Json, append};
use crate::hrana::proto::{Error, StreamResponse};

/// A message from the server.
pub(super) enum ServerMessage {
    HelloOk,
    HelloError { error: Error },
    ResponseOk { request_id: i32, response: SocketResponse },
    ResponseError { request_id: i32, error: Error },
}

impl ServerMessage {
    pub(super) fn response(request_id: i32, result: Result<SocketResponse, Error>) -> Self {
        match result {
            Ok(response) => Self::ResponseOk { request_id, response },
            Err(error) => Self::ResponseError { request_id, error },
        }
    }
}

impl Json for ServerMessage {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::HelloOk => append!(out, br#"{"type":"hello_ok""#),
            Self::HelloError { error } => append!(out, br#"{"type":"hello_error","error":"#, error),
            Self::ResponseOk { request_id, response } => {
                append!(out, br#"{"type":"response_ok","request_id":"#, request_id);
                append!(out, br#","response":"#, response);
            }
            Self::ResponseError { request_id, error } => {
                append!(out, br#"{"type":"response_error","request_id":"#, request_id);
                append!(out, br#","error":"#, error);
            }
        }
        out.push(b'}');
    }
}

impl From<ServerMessage> for Message {
    fn from(message: ServerMessage) -> Self {
        // Cannot fail: JSON text is UTF-8.
        Self::text(String::from_utf8(message.to_json()).unwrap_or_default())
    }
}

/// The successful response to a request other than `fetch_cursor`, which is streamed.
pub(super) enum SocketResponse {
    OpenStream,
    CloseStream,
    OpenCursor,
    CloseCursor,
    /// A response that is the same over HTTP.
    Common(StreamResponse),
}

impl Json for SocketResponse {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::OpenStream => append!(out, br#"{"type":"open_stream"}"#),
            Self::CloseStream => append!(out, br#"{"type":"close_stream"}"#),
            Self::OpenCursor => append!(out, br#"{"type":"open_cursor"}"#),
            Self::CloseCursor => append!(out, br#"{"type":"close_cursor"}"#),
            Self::Common(response) => response.write(out),
        }
    }
}
