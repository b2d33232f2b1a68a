//! Reads and writes messages, within limits on their size.

use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use pgwire::messages::{
    DecodeContext, Message, PgWireFrontendMessage as Frontend, ProtocolVersion,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::Socket;
use crate::error::{Code, Error};

/// The size of a read, unless a longer message is arriving.
const READ_BYTES: usize = 16 * 1024;
/// Output is written once it has this size, without waiting for a `Sync`.
const OUTPUT_BYTES: usize = 64 * 1024;
/// The time for a client to read the error that ends its connection.
const LINGER: Duration = Duration::from_millis(100);
/// The type and the length of a message.
const HEADER_BYTES: usize = 5;

/// A message from the client.
pub(crate) enum Incoming {
    Message(Frontend),
    /// A `Query` if true, or else a `Parse`, whose text is not UTF-8.
    BadText(bool),
}

pub(crate) struct Wire {
    socket: Box<dyn Socket>,
    input: BytesMut,
    pub(crate) output: BytesMut,
    /// The limit on the size of a message.
    pub(crate) bytes_max: usize,
}

pub(crate) fn context() -> DecodeContext {
    let mut context = DecodeContext::new(ProtocolVersion::PROTOCOL3_0);
    (context.awaiting_frontend_ssl, context.awaiting_frontend_startup) = (false, false);
    context
}

/// Appends `message` to `output`.
pub(crate) fn put(output: &mut BytesMut, message: &impl Message) -> Result<(), Error> {
    let length = output.len();
    message.encode(output).map_err(|error| {
        output.truncate(length);
        Error::new(Code::LIMIT_EXCEEDED, format!("the response cannot be sent: {error}"))
    })
}

/// Whether the strings of a `Query` or `Parse` are UTF-8. The decoder would replace what is not, and would take
/// a string without its end for an empty one.
fn has_valid_text(kind: u8, body: &[u8]) -> Result<bool, Error> {
    let end = memchr::memchr_iter(0, body).nth(usize::from(kind == b'P'));
    Ok(str::from_utf8(&body[..end.ok_or_else(|| Error::violation("its text has no end"))?]).is_ok())
}

impl Wire {
    pub(crate) fn new(socket: Box<dyn Socket>, bytes_max: usize) -> Self {
        Self { socket, input: BytesMut::new(), output: BytesMut::new(), bytes_max }
    }

    pub(crate) fn put(&mut self, message: &impl Message) -> Result<(), Error> {
        put(&mut self.output, message)
    }

    /// Waits for the next message. Cancel safe.
    pub(crate) async fn read(&mut self) -> Result<Incoming, Error> {
        loop {
            if let Some(incoming) = self.decode()? {
                return Ok(incoming);
            }
            // The buffer grows with what has arrived, and not with what a header claims.
            self.input.reserve(READ_BYTES);
            if self.socket.read_buf(&mut self.input).await? == 0 {
                return Err(Error::new(Code::CONNECTION_FAILURE, "the client has disconnected"));
            }
        }
    }

    fn decode(&mut self) -> Result<Option<Incoming>, Error> {
        let Some(&[kind, a, b, c, d]) = self.input.first_chunk() else { return Ok(None) };
        let length = (u32::from_be_bytes([a, b, c, d]) as usize).saturating_add(1);
        if length > self.bytes_max || length < HEADER_BYTES {
            let limit = self.bytes_max;
            return Err(Error::violation(format!(
                "it has {length} bytes, and the limit is {limit}"
            )));
        }
        let Some(body) = self.input.get(HEADER_BYTES..length) else { return Ok(None) };
        let incoming = if matches!(kind, b'Q' | b'P') && !has_valid_text(kind, body)? {
            self.input.advance(length);
            Incoming::BadText(kind == b'Q')
        } else if kind == b'F' {
            return Err(Error::violation("function calls and large objects are not supported"));
        } else {
            let message =
                Frontend::decode(&mut self.input, &context()).map_err(Error::violation)?;
            Incoming::Message(message.ok_or_else(|| Error::violation("it is incomplete"))?)
        };
        if length > OUTPUT_BYTES {
            // The rest shares the allocation of the long message, and would keep it alive.
            self.input = BytesMut::from(&self.input[..]);
        }
        self.socket.end_message(self.input.len());
        Ok(Some(incoming))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.output.len() >= OUTPUT_BYTES
    }

    pub(crate) async fn flush(&mut self) -> Result<(), Error> {
        self.socket.write_all(&self.output).await?;
        if self.output.capacity() > 4 * OUTPUT_BYTES {
            self.output = BytesMut::new();
        }
        self.output.clear();
        Ok(self.socket.flush().await?)
    }

    /// Sends the error that ends the connection.
    pub(crate) async fn close(&mut self, error: &Error) {
        if self.put(&error.response(true)).is_ok() && self.flush().await.is_ok() {
            let _ = self.socket.shutdown().await;
            // Closing a socket with unread data sends a reset, which could discard the error.
            let (mut rest, mut sink) =
                ((&mut self.socket).take(OUTPUT_BYTES as u64), tokio::io::sink());
            let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut rest, &mut sink)).await;
        }
    }
}
