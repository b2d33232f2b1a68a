//! Read timeout for request headers, measured from their first byte.
//!
//! An idle connection between requests gets longer. Pools and load balancers keep idle connections
//! for a minute, and a client that sends a write on a closing connection cannot tell whether it was
//! applied.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::Stream;

/// Set from the end of a request's headers until its response is ready. Data read in that time is
/// the body or a pipelined request.
pub(crate) type RequestInProgress = Arc<AtomicBool>;

/// A stream whose reads fail if a request's headers are not complete within `max_wait`. For the
/// first request, the timer starts when the connection is accepted.
pub(crate) struct HeaderReadTimeout {
    stream: Box<dyn Stream>,
    in_progress: RequestInProgress,
    max_wait: Duration,
    /// Whether headers are being read.
    has_begun: bool,
    /// Starts when they are first found to be incomplete. Most arrive in one piece.
    timer: Option<Pin<Box<Sleep>>>,
}

impl HeaderReadTimeout {
    pub(crate) fn new(
        stream: Box<dyn Stream>,
        in_progress: RequestInProgress,
        max_wait: Duration,
    ) -> Self {
        let timer = Some(Box::pin(tokio::time::sleep(max_wait)));
        Self { stream, in_progress, max_wait, has_begun: true, timer }
    }
}

impl AsyncRead for HeaderReadTimeout {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.in_progress.load(Ordering::Relaxed) {
            (self.has_begun, self.timer) = (false, None);
            return read;
        }
        if read.is_ready() {
            self.has_begun |= buffer.filled().len() > before;
            return read;
        }
        if !self.has_begun {
            return Poll::Pending;
        }
        let max_wait = self.max_wait;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(max_wait)));
        ready!(timer.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncWrite for HeaderReadTimeout {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn header_timeout_does_not_apply_between_requests() {
        let (server, mut client) = tokio::io::duplex(100);
        let (in_progress, max_wait) = (RequestInProgress::default(), Duration::from_millis(50));
        let mut server = HeaderReadTimeout::new(Box::new(server), in_progress.clone(), max_wait);
        for _ in 0..3 {
            client.write_all(b"head").await.unwrap();
            server.read_exact(&mut [0; 4]).await.unwrap();
            in_progress.store(true, Ordering::Relaxed);
            // A slow body.
            let body = async {
                tokio::time::sleep(max_wait * 3).await;
                client.write_all(b"body").await.unwrap();
            };
            let (read, ()) = tokio::join!(server.read_u32(), body);
            read.unwrap();
            in_progress.store(false, Ordering::Relaxed);
            let idle_read = tokio::time::timeout(max_wait * 4, server.read_u8()).await;
            assert!(idle_read.is_err(), "an idle connection stays open");
        }
        client.write_all(b"GE").await.unwrap();
        server.read_exact(&mut [0; 2]).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn silent_new_connection_times_out() {
        let (server, _client) = tokio::io::duplex(100);
        let mut server = HeaderReadTimeout::new(
            Box::new(server),
            RequestInProgress::default(),
            Duration::from_millis(50),
        );
        assert_eq!(server.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
