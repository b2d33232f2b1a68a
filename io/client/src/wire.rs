//! Framing of the native client protocol.
//!
//! Each frame is a 4-byte big-endian length followed by one encoded message of
//! `quorate_sql::client`. The client's first message is a [`Hello`].
//!
//! Lengths are untrusted: an oversized frame is rejected before memory is allocated for it, and so
//! is a frame with trailing bytes after its message.

use std::io;
use std::marker::PhantomData;

use bytes::{Buf as _, BufMut as _, BytesMut};
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_raft::version::Versions;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec, LengthDelimitedCodecError};

/// The default port for native clients. A node uses it if it is free.
pub const PORT: u16 = 2424;
/// Identifies the protocol in a [`Hello`].
const MAGIC: [u8; 4] = *b"QRTC";
/// Maximum size of a [`Hello`] in bytes.
pub const HELLO_BYTES_MAX: usize = 4096;
/// Maximum size of a request in bytes. A node may be configured with a lower limit.
pub const REQUEST_BYTES_MAX: usize = quorate_sql::limits::MESSAGE_BYTES_MAX;
/// Maximum size of a message from a node in bytes. Large enough for a 4 MiB result or a layout with
/// many servers.
pub const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Number of hexadecimal digits in an admin token.
pub const ADMIN_TOKEN_DIGITS: usize = 64;

/// Whether `token` looks like a node's admin token, which no user's token does.
#[must_use]
pub fn has_admin_format(token: &str) -> bool {
    token.len() == ADMIN_TOKEN_DIGITS && token.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A connection does not keep the memory of a larger message.
const RETAINED_BYTES_MAX: usize = 64 * 1024;

/// The first message that a client sends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    magic: [u8; 4],
    /// The cluster versions whose messages the client understands.
    pub versions: Versions,
    /// A user's token, or the node's admin token.
    pub token: Option<String>,
}

impl Hello {
    /// The hello of this release.
    #[must_use]
    pub fn new(token: Option<String>) -> Self {
        Self { magic: MAGIC, versions: Versions::SUPPORTED, token }
    }

    /// Whether this release can serve the client.
    #[must_use]
    pub fn is_supported(&self) -> bool {
        self.magic == MAGIC && Versions::SUPPORTED.check(self.versions).is_ok()
    }
}

/// The first bytes of a TLS alert record (RFC 8446, section 5.1), which a TLS server sends in
/// response to plaintext.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];

/// A fatal error on a client connection.
#[derive(Debug, Error)]
pub enum WireError {
    /// The connection was closed mid-frame, or the network failed.
    #[error("{0}")]
    Io(io::Error),
    /// A frame exceeds the size limit, usually because the peer uses a different protocol.
    #[error("frame too large: the peer is probably not using the Quorate client protocol")]
    TooLong,
    /// The server requires TLS, but the client sent plaintext.
    #[error("the server requires TLS; add `tls=on` to the connection URL")]
    Tls,
    /// A message could not be decoded.
    #[error("cannot decode message: the peer uses a different protocol or an incompatible release")]
    Malformed,
}

/// Reads framed messages of type `T` from a stream.
#[derive(Debug)]
pub struct MessageReader<R, T> {
    frames: FramedRead<R, LengthDelimitedCodec>,
    _message: PhantomData<fn() -> T>,
}

impl<R: AsyncRead + Unpin, T: DeserializeOwned> MessageReader<R, T> {
    /// Creates a reader that accepts messages of up to `bytes_max` bytes.
    #[must_use]
    pub fn new(reader: R, bytes_max: usize) -> Self {
        let codec = LengthDelimitedCodec::builder().max_frame_length(bytes_max).new_codec();
        Self { frames: FramedRead::new(reader, codec), _message: PhantomData }
    }

    /// Reads the next message, or returns `None` at the end of the stream. Cancel safe.
    ///
    /// # Errors
    /// [`WireError`]. The connection is unusable afterwards.
    pub async fn next(&mut self) -> Option<Result<T, WireError>> {
        let decode = |frame: BytesMut| quorate_codec::decode(&frame).ok();
        let frame = self.next_frame().await?;
        Some(frame.and_then(|frame| decode(frame).ok_or(WireError::Malformed)))
    }

    /// Like [`Self::next`], but leaves it to the caller to decode the message.
    ///
    /// # Errors
    /// [`WireError`]. The connection is unusable afterwards.
    pub async fn next_frame(&mut self) -> Option<Result<BytesMut, WireError>> {
        let frame = match self.frames.next().await? {
            Ok(frame) => frame,
            Err(error) => {
                let too_long =
                    error.get_ref().is_some_and(|inner| inner.is::<LengthDelimitedCodecError>());
                return Some(Err(match too_long {
                    true if self.frames.read_buffer().starts_with(&TLS_ALERT) => WireError::Tls,
                    true => WireError::TooLong,
                    false => WireError::Io(error),
                }));
            }
        };
        if frame.len() > RETAINED_BYTES_MAX {
            // The buffer shares the frame's allocation and would keep it alive.
            let buffer = self.frames.read_buffer_mut();
            *buffer = BytesMut::from(&buffer[..]);
        }
        Some(Ok(frame))
    }

    /// Returns how many bytes of the next message are buffered.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.frames.read_buffer().len()
    }

    /// The underlying stream. Reading from it directly bypasses the bytes that are buffered here.
    pub fn stream_mut(&mut self) -> &mut R {
        self.frames.get_mut()
    }

    /// Switches to another message type and size limit, keeping the buffered bytes.
    #[must_use]
    pub fn switch_to<U>(mut self, bytes_max: usize) -> MessageReader<R, U> {
        self.frames.decoder_mut().set_max_frame_length(bytes_max);
        MessageReader { frames: self.frames, _message: PhantomData }
    }

    /// Returns the buffered bytes that were not decoded, and the underlying stream.
    pub fn into_parts(self) -> (BytesMut, R) {
        let parts = self.frames.into_parts();
        (parts.read_buf, parts.io)
    }
}

/// Writes as much of `out` as the stream accepts, or flushes the stream if `out` is empty. Returns
/// the number of bytes taken from `out`. Cancel safe.
///
/// Call this for as long as `out` is not empty or `needs_flush` is true. The flush is required
/// because, when the socket is full, the TLS layer buffers up to 64 KiB that it reports as written
/// and sends only when polled again.
///
/// # Errors
/// The connection failed.
pub async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    out: &mut BytesMut,
    needs_flush: &mut bool,
) -> io::Result<usize> {
    if out.is_empty() {
        writer.flush().await?;
        *needs_flush = false;
        return Ok(0);
    }
    // `write_buf` would use `writev`, which unlike `send` raises `SIGPIPE` if the peer has died. That would
    // kill a C program that uses the client library.
    let written = writer.write(out).await?;
    out.advance(written);
    // A flush usually has nothing to do. Finding that out here saves the caller a turn of its loop.
    *needs_flush = writer.flush().now_or_never().transpose()?.is_none();
    Ok(written)
}

/// Encodes `message` and appends it to `out` as a frame.
///
/// # Panics
/// Does not panic in practice: messages always encode, and none reaches 4 GiB.
pub fn frame<T: Serialize>(message: &T, out: &mut BytesMut) {
    // Most messages then fit without a reallocation.
    let encoded = quorate_codec::append(message, Vec::with_capacity(1024));
    out.reserve(4 + encoded.len());
    out.put_u32(u32::try_from(encoded.len()).unwrap_or(u32::MAX));
    out.extend_from_slice(&encoded);
}

#[cfg(test)]
mod tests {
    use quorate_sql::client::{ToClient, ToServer};

    use super::*;

    fn incoming<T: DeserializeOwned>(bytes: &[u8]) -> MessageReader<&[u8], T> {
        MessageReader::new(bytes, 1024)
    }

    #[tokio::test]
    async fn messages_survive_arbitrary_fragmentation() {
        let mut bytes = BytesMut::new();
        for number in 0..3 {
            frame(&ToServer::Ping(number), &mut bytes);
        }
        let (mut near, far) = tokio::io::duplex(3);
        let sent = tokio::spawn(async move { near.write_all(&bytes).await });
        let mut incoming = MessageReader::<_, ToServer>::new(far, 1024);
        for number in 0..3 {
            let message = incoming.next().await.unwrap().unwrap();
            assert_eq!(message, ToServer::Ping(number));
        }
        sent.await.unwrap().unwrap();
        assert!(incoming.next().await.is_none());
    }

    #[tokio::test]
    async fn invalid_input_yields_the_matching_error() {
        let http = b"HTTP/1.1 400 Bad Request\r\n\r\n";
        let error = incoming::<ToClient>(http).next().await.unwrap().unwrap_err();
        assert!(matches!(error, WireError::TooLong), "{error}");
        let error = incoming::<ToClient>(&[0, 0, 0, 2, 99, 99]).next().await.unwrap().unwrap_err();
        assert!(matches!(error, WireError::Malformed), "{error}");
        // A message followed by trailing bytes.
        let mut bytes = BytesMut::new();
        frame(&(ToServer::Ping(1), 7_u8), &mut bytes);
        let error = incoming::<ToServer>(&bytes).next().await.unwrap().unwrap_err();
        assert!(matches!(error, WireError::Malformed), "{error}");
        // A truncated frame.
        let error = incoming::<ToServer>(&bytes[..5]).next().await.unwrap().unwrap_err();
        assert!(matches!(error, WireError::Io(_)), "{error}");
    }

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<Hello>("hello")
            .with::<ToServer>("request")
            .with::<ToClient>("response")
            .assert_recorded("client", quorate_raft::version::ClusterVersion::READABLE);
    }
}
