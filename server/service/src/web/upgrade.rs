//! Keeps a connection under the listener's limits after it has switched to WebSocket.
//!
//! An upgraded connection is served by another task, and its client authenticates only after the
//! upgrade. That task holds an [`UpgradeGuard`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use crate::shutdown::{Phase, Shutdown};

/// The listener's side of one connection that may be upgraded.
#[derive(Clone)]
pub(crate) struct UpgradeTracker {
    /// Has one receiver for each guard.
    guards: watch::Sender<()>,
    read_allowance: Arc<AtomicU64>,
    shutdown: Shutdown,
}

impl UpgradeTracker {
    pub(crate) fn new(shutdown: Shutdown) -> Self {
        let read_allowance = Arc::new(AtomicU64::new(u64::MAX));
        Self { guards: watch::Sender::new(()), read_allowance, shutdown }
    }

    /// Wraps the connection's stream, so that a guard can limit reads from it.
    pub(crate) fn limit_reads<S>(&self, stream: S) -> ReadLimit<S> {
        ReadLimit { stream, allowance: Arc::clone(&self.read_allowance) }
    }

    pub(crate) fn guard(&self) -> UpgradeGuard {
        UpgradeGuard { _slot: self.guards.subscribe(), tracker: self.clone() }
    }

    /// Waits until all guards have been dropped.
    pub(crate) async fn finished(&self) {
        self.guards.closed().await;
    }
}

/// An extension of each request with an `Upgrade` header. The connection keeps its slot, and a
/// graceful shutdown waits for it, until the guard is dropped.
#[derive(Clone)]
pub(crate) struct UpgradeGuard {
    _slot: watch::Receiver<()>,
    tracker: UpgradeTracker,
}

impl UpgradeGuard {
    /// Makes reads fail once `bytes` more have been read. `None` removes the limit.
    pub(crate) fn set_read_limit(&self, bytes: Option<u64>) {
        self.tracker.read_allowance.store(bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Waits until the server's shutdown has reached `phase`.
    pub(crate) fn shutdown(&self, phase: Phase) -> impl Future<Output = ()> + use<> {
        let shutdown = self.tracker.shutdown.clone();
        async move { shutdown.reached(phase).await }
    }
}

/// A stream whose reads fail once its allowance is used up.
pub(crate) struct ReadLimit<S> {
    stream: S,
    /// How many more bytes may be read. It starts at `u64::MAX`, which means no limit.
    allowance: Arc<AtomicU64>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadLimit<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (allowance, before) = (self.allowance.load(Ordering::Relaxed), buffer.filled().len());
        if allowance == 0 {
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = (buffer.filled().len() - before) as u64;
        self.allowance.fetch_sub(read.min(allowance), Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadLimit<S> {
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
