//! Passes a stream's responses to its connection: whole, or in fragments as they are rendered.

use axum::body::Bytes;
use tokio::sync::mpsc;
use tungstenite::Message;
use tungstenite::protocol::frame::Frame;
use tungstenite::protocol::frame::coding::{Data, OpCode};

use super::messages::{ServerMessage, SocketResponse};
use crate::gateway::results::{HeldResults, JsonStream};
use crate::hrana::output::{Json as _, ROW_FORMAT};
use crate::hrana::proto::Error;

/// A response is sent in fragments once it has this many bytes.
const FRAGMENT_BYTES: usize = 64 * 1024;
/// A `fetch_cursor` response ends with the entry that reaches this size. Clients limit the size of
/// messages.
const FETCH_BYTES: usize = 4 * 1024 * 1024;

/// The response to a request.
pub(super) enum Outgoing {
    /// The request was not run, because the connection is about to close.
    Withheld,
    Whole(Message),
    /// The frames of one message. If they end without a final one, its rows were lost.
    Fragments(mpsc::Receiver<Frame>),
}

/// A request whose response is ready or has begun.
pub(super) struct Completion {
    pub(super) response: Outgoing,
    /// The request's share of the connection's bytes in flight.
    pub(super) bytes: usize,
}

/// Sends the response to one request.
pub(super) struct Responder<'a> {
    completions: &'a mpsc::Sender<Completion>,
    request_id: i32,
    request_bytes: usize,
    /// Text that has not been sent yet.
    buffer: Vec<u8>,
    /// Set once the first fragment has been sent.
    fragments: Option<mpsc::Sender<Frame>>,
}

/// The entries of an open cursor that have not been fetched yet.
pub(super) struct Cursor {
    lines: JsonStream,
    /// The rest of the current chunk of `lines`.
    chunk: Bytes,
}

impl Cursor {
    pub(super) fn new(lines: JsonStream) -> Self {
        Self { lines, chunk: Bytes::new() }
    }

    fn is_finished(&self) -> bool {
        self.chunk.is_empty() && self.lines.is_finished()
    }
}

impl<'a> Responder<'a> {
    pub(super) fn new(
        completions: &'a mpsc::Sender<Completion>,
        request_id: i32,
        request_bytes: usize,
    ) -> Self {
        Self { completions, request_id, request_bytes, buffer: Vec::new(), fragments: None }
    }

    /// Sends a response whose spooled rows are in `held`.
    pub(super) async fn send(mut self, result: Result<SocketResponse, Error>, held: HeldResults) {
        let message = ServerMessage::response(self.request_id, result);
        if held.is_empty() {
            return self.complete(Outgoing::Whole(message.into())).await;
        }
        let mut json = held.expand(message.to_json(), &ROW_FORMAT);
        let written = async {
            while let Some(chunk) = json.next_chunk().await.map_err(Error::incomplete)? {
                self.write(&chunk).await?;
            }
            Ok(())
        };
        let written = written.await;
        self.finish(written).await;
    }

    /// Ends the request without a response.
    pub(super) async fn withhold(self) {
        self.complete(Outgoing::Withheld).await;
    }

    /// Responds to `fetch_cursor` with at most `max_count` entries. The cursor is `None` once it
    /// has ended.
    pub(super) async fn send_entries(mut self, cursor: &mut Option<Cursor>, max_count: usize) {
        let id = self.request_id;
        let start = format!(r#"{{"type":"response_ok","request_id":{id},"response":"#);
        self.buffer.extend(start.bytes().chain(*br#"{"type":"fetch_cursor","entries":["#));
        let written = match cursor {
            Some(cursor) => self.write_entries(cursor, max_count).await,
            None => Ok(()),
        };
        cursor.take_if(|cursor| written.is_err() || cursor.is_finished());
        self.buffer.extend(format!(r#"],"done":{}}}}}"#, cursor.is_none()).bytes());
        self.finish(written).await;
    }

    async fn write_entries(&mut self, cursor: &mut Cursor, max_count: usize) -> Result<(), Error> {
        let (mut count, mut bytes, mut within_entry) = (0, 0, false);
        while within_entry || count < max_count && bytes < FETCH_BYTES {
            if cursor.chunk.is_empty() {
                match cursor.lines.next_chunk().await.map_err(Error::incomplete)? {
                    Some(chunk) => cursor.chunk = chunk,
                    None => break,
                }
            }
            if count > 0 && !within_entry {
                self.buffer.push(b',');
            }
            let line_end = cursor.chunk.iter().position(|byte| *byte == b'\n');
            let text = cursor.chunk.split_to(line_end.map_or(cursor.chunk.len(), |end| end + 1));
            self.write(&text).await?;
            within_entry = line_end.is_none();
            count += usize::from(!within_entry);
            bytes += text.len();
        }
        Ok(())
    }

    /// Appends text to the response. Waits while the client is not reading.
    async fn write(&mut self, text: &[u8]) -> Result<(), Error> {
        self.buffer.extend_from_slice(text);
        if self.buffer.len() >= FRAGMENT_BYTES { self.send_fragment(false).await } else { Ok(()) }
    }

    async fn send_fragment(&mut self, is_final: bool) -> Result<(), Error> {
        let (fragments, kind) = match self.fragments.take() {
            Some(fragments) => (fragments, Data::Continue),
            None => {
                let (fragments, receiver) = mpsc::channel(1);
                self.complete(Outgoing::Fragments(receiver)).await;
                (fragments, Data::Text)
            }
        };
        let frame = Frame::message(std::mem::take(&mut self.buffer), OpCode::Data(kind), is_final);
        let sent = self.fragments.insert(fragments).send(frame).await;
        sent.map_err(|_| Error::incomplete("the connection was closed"))
    }

    /// Ends the response. After a failure, a response that has begun is left without its final
    /// fragment, which closes the connection.
    async fn finish(mut self, written: Result<(), Error>) {
        match written {
            Ok(()) => _ = self.send_fragment(true).await,
            Err(error) if self.fragments.is_none() => {
                let message = ServerMessage::response(self.request_id, Err(error));
                self.complete(Outgoing::Whole(message.into())).await;
            }
            Err(_) => {}
        }
    }

    async fn complete(&self, response: Outgoing) {
        // The receiver is gone if the connection has ended.
        let _ = self.completions.send(Completion { response, bytes: self.request_bytes }).await;
    }
}
