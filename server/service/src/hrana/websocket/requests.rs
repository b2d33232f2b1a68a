//! The JSON messages of a WebSocket client. As in [`crate::hrana::proto`], tagged objects are parsed
//! through flat structs.

use serde::Deserialize;

use crate::hrana::proto::{Batch, SqlText, Stmt, required};

/// A message from the client.
#[derive(Deserialize)]
#[serde(try_from = "MessageFields")]
pub(super) enum ClientMessage {
    Hello { jwt: Option<String> },
    Request { request_id: i32, request: SocketRequest },
}

#[derive(Deserialize)]
#[serde(expecting = "a message object")]
struct MessageFields {
    r#type: MessageType,
    jwt: Option<String>,
    request_id: Option<i32>,
    request: Option<SocketRequest>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum MessageType {
    Hello,
    Request,
}

impl TryFrom<MessageFields> for ClientMessage {
    type Error = String;

    fn try_from(fields: MessageFields) -> Result<Self, String> {
        Ok(match fields.r#type {
            MessageType::Hello => Self::Hello { jwt: fields.jwt },
            MessageType::Request => Self::Request {
                request_id: required(fields.request_id, "request_id")?,
                request: required(fields.request, "request")?,
            },
        })
    }
}

/// The part of a malformed request that is needed to respond to it.
#[derive(Deserialize)]
pub(super) struct RequestEnvelope {
    pub(super) request_id: i32,
}

/// A request. The client chooses all IDs.
#[derive(Deserialize)]
#[serde(try_from = "RequestFields")]
pub(super) enum SocketRequest {
    OpenStream { stream_id: i32 },
    CloseStream { stream_id: i32 },
    Execute { stream_id: i32, stmt: Stmt },
    Batch { stream_id: i32, batch: Batch },
    Sequence { stream_id: i32, text: SqlText },
    Describe { stream_id: i32, text: SqlText },
    GetAutocommit { stream_id: i32 },
    StoreSql { sql_id: i32, sql: String },
    CloseSql { sql_id: i32 },
    OpenCursor { stream_id: i32, cursor_id: i32, batch: Batch },
    FetchCursor { cursor_id: i32, max_count: usize },
    CloseCursor { cursor_id: i32 },
}

#[derive(Deserialize)]
#[serde(expecting = "a request object")]
struct RequestFields {
    r#type: RequestType,
    stream_id: Option<i32>,
    cursor_id: Option<i32>,
    stmt: Option<Stmt>,
    batch: Option<Batch>,
    sql: Option<String>,
    sql_id: Option<i32>,
    max_count: Option<usize>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RequestType {
    OpenStream,
    CloseStream,
    Execute,
    Batch,
    Sequence,
    Describe,
    GetAutocommit,
    StoreSql,
    CloseSql,
    OpenCursor,
    FetchCursor,
    CloseCursor,
}

impl TryFrom<RequestFields> for SocketRequest {
    type Error = String;

    fn try_from(fields: RequestFields) -> Result<Self, String> {
        use RequestType as T;
        let RequestFields { stmt, batch, sql, sql_id, max_count, .. } = fields;
        let stream = || required(fields.stream_id, "stream_id");
        let cursor = || required(fields.cursor_id, "cursor_id");
        Ok(match fields.r#type {
            T::OpenStream => Self::OpenStream { stream_id: stream()? },
            T::CloseStream => Self::CloseStream { stream_id: stream()? },
            T::Execute => Self::Execute { stream_id: stream()?, stmt: required(stmt, "stmt")? },
            T::Batch => Self::Batch { stream_id: stream()?, batch: required(batch, "batch")? },
            T::Sequence => Self::Sequence { stream_id: stream()?, text: SqlText { sql, sql_id } },
            T::Describe => Self::Describe { stream_id: stream()?, text: SqlText { sql, sql_id } },
            T::GetAutocommit => Self::GetAutocommit { stream_id: stream()? },
            T::StoreSql => {
                Self::StoreSql { sql_id: required(sql_id, "sql_id")?, sql: required(sql, "sql")? }
            }
            T::CloseSql => Self::CloseSql { sql_id: required(sql_id, "sql_id")? },
            T::OpenCursor => Self::OpenCursor {
                stream_id: stream()?,
                cursor_id: cursor()?,
                batch: required(batch, "batch")?,
            },
            T::FetchCursor => Self::FetchCursor {
                cursor_id: cursor()?,
                max_count: required(max_count, "max_count")?,
            },
            T::CloseCursor => Self::CloseCursor { cursor_id: cursor()? },
        })
    }
}
