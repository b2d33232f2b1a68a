//! A WebSocket whose incoming messages count against the memory budget.
//!
//! tungstenite keeps a read buffer as large as the largest frame so far. The protocol state is
//! therefore recreated after a large message, which is safe because it is never given bytes beyond
//! the end of the current frame.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::{
    AsyncBufRead, AsyncRead, AsyncWrite, BufReader, Join, ReadBuf, ReadHalf, WriteHalf,
};
use tokio_tungstenite::WebSocketStream;
use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message};

use crate::admission::{MeteredReader, budget, request_bytes_max};

/// The size of each of a connection's two read buffers.
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// A connection does not keep the memory of a larger message.
const RETAINED_BYTES_MAX: usize = 64 * 1024;
/// The size of the header of a client's ping or pong (RFC 6455, section 5.2).
const CONTROL_HEADER_BYTES: usize = 6;

type Transport<S> = Join<MeteredReader<FrameAligned<BufReader<ReadHalf<S>>>>, WriteHalf<S>>;

/// The server's end of a WebSocket connection.
pub(super) struct Socket<S> {
    /// `None` only while it is being recreated.
    stream: Option<WebSocketStream<Transport<S>>>,
    is_oversized: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Socket<S> {
    pub(super) async fn new(stream: S) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        let reader = BufReader::with_capacity(READ_BUFFER_BYTES, reader);
        let reader = FrameAligned { inner: reader, header: Vec::new(), payload_left: 0 };
        let reader = MeteredReader::new(reader, budget()).with_size_hint(|r| r.payload_left);
        Self::over(tokio::io::join(reader, writer)).await
    }

    async fn over(transport: Transport<S>) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_frame_size(Some(request_bytes_max()))
            .max_message_size(Some(request_bytes_max()));
        let stream = WebSocketStream::from_raw_socket(transport, Role::Server, Some(config)).await;
        Self { stream: Some(stream), is_oversized: false }
    }

    /// Receives the next message. Safe to cancel.
    pub(super) async fn next(&mut self) -> Option<Result<Message, Error>> {
        let stream = self.stream.as_mut()?;
        let message = stream.next().await?;
        let reader = stream.get_mut().reader_mut();
        match &message {
            // These may arrive between the fragments of a message.
            Ok(Message::Ping(data) | Message::Pong(data)) => {
                reader.discard(CONTROL_HEADER_BYTES + data.len());
            }
            _ => {
                self.is_oversized = reader.buffered_bytes() > RETAINED_BYTES_MAX;
                reader.end_message(0);
            }
        }
        Some(message)
    }

    /// Frees the buffer of the text message that was just received, if it was large.
    pub(super) async fn shrink(&mut self) -> Result<(), Error> {
        if self.is_oversized
            && let Some(mut stream) = self.stream.take()
        {
            // A pong may be waiting to be sent.
            stream.flush().await?;
            *self = Self::over(stream.into_inner()).await;
        }
        Ok(())
    }

    pub(super) async fn send(&mut self, message: Message) -> Result<(), Error> {
        self.stream.as_mut().ok_or(Error::AlreadyClosed)?.send(message).await
    }
}

/// A reader whose reads do not cross the end of a WebSocket frame.
struct FrameAligned<R> {
    inner: R,
    /// The part of the next frame's header that has been read.
    header: Vec<u8>,
    payload_left: usize,
}

impl<R: AsyncBufRead + Unpin> AsyncRead for FrameAligned<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, header, payload_left } = self.get_mut();
        let data = ready!(Pin::new(&mut *inner).poll_fill_buf(context))?;
        let data = &data[..data.len().min(buffer.remaining())];
        let mut length = 0;
        while *payload_left == 0 && length < data.len() {
            header.push(data[length]);
            length += 1;
            let parsed =
                FrameHeader::parse(&mut Cursor::new(&*header)).map_err(io::Error::other)?;
            if let Some((_, payload_bytes)) = parsed {
                header.clear();
                *payload_left = usize::try_from(payload_bytes).unwrap_or(usize::MAX);
                break;
            }
        }
        let payload = (data.len() - length).min(*payload_left);
        *payload_left -= payload;
        buffer.put_slice(&data[..length + payload]);
        Pin::new(inner).consume(length + payload);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_behind_a_large_one_survive_the_release_of_its_buffer() {
        let lengths = [RETAINED_BYTES_MAX + 1, 0, 1, 200, 3 * RETAINED_BYTES_MAX, 5];
        let messages = lengths.map(|length| Message::text("x".repeat(length)));
        for pipe_bytes in [7, 1_000_000] {
            let (server, client) = tokio::io::duplex(pipe_bytes);
            let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
            let mut server = Socket::new(server).await;
            let send = async {
                for message in &messages {
                    client.feed(message.clone()).await.unwrap();
                }
                client.flush().await.unwrap();
            };
            let receive = async {
                for message in &messages {
                    assert!(server.next().await.unwrap().unwrap() == *message);
                    assert_eq!(server.is_oversized, message.len() > RETAINED_BYTES_MAX);
                    server.shrink().await.unwrap();
                }
            };
            tokio::join!(send, receive);
        }
    }
}
