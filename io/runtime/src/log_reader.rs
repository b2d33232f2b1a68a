//! Reads Raft log entries from the store on a dedicated thread, so that a slow disk does not block
//! the node.

use std::sync::mpsc;
use std::thread::{Builder, JoinHandle};

use quorate_node::raft::{Entry, LogRead, ReadId, UnreadableEntry};
use quorate_node::{Index, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{error, warn};

use quorate_log_store::{Reader, StoreError};

/// The result of a log read, tagged with its log and read id.
pub(super) type LogReadResponse = (LogId, ReadId, Result<Vec<Entry>, UnreadableEntry>);

/// The log reader thread. Its queue is unbounded, because the core has at most one read in flight
/// per follower of each log and one per copy.
pub(super) struct EntryReader {
    requests: Option<mpsc::Sender<(LogId, LogRead)>>,
    thread: Option<JoinHandle<()>>,
}

impl EntryReader {
    /// Starts the thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub(super) fn start(
        reader: Reader,
        responses: UnboundedSender<LogReadResponse>,
    ) -> std::io::Result<Self> {
        let (requests, queue) = mpsc::channel::<(LogId, LogRead)>();
        let thread = Builder::new().name("quorate-log-reads".to_owned()).spawn(move || {
            while let Ok((log, read)) = queue.recv() {
                if responses.send((log, read.id, read_entries(&reader, log, read))).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { requests: Some(requests), thread: Some(thread) })
    }

    /// Queues a read. The result arrives on the response channel.
    pub(super) fn request_read(&self, log: LogId, read: LogRead) {
        if let Some(requests) = &self.requests {
            // Sending cannot fail while the node runs: the thread exits only when a channel is
            // closed.
            let _ = requests.send((log, read));
        }
    }
}

impl Drop for EntryReader {
    fn drop(&mut self) {
        self.requests = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            warn!("log reader thread panicked");
        }
    }
}

/// Carries out [`quorate_node::Output::ReadLog`].
///
/// # Errors
/// The first entry cannot be read.
pub fn read_entries(
    reader: &Reader,
    log: LogId,
    read: LogRead,
) -> Result<Vec<Entry>, UnreadableEntry> {
    reader.read(log, read.from..read.to, read.bytes_max).map_err(|error| {
        error!(log = log.0, %error, "cannot read log entries");
        match error {
            StoreError::EntryUnreadable { index, .. } => UnreadableEntry { index: Index(index) },
            _ => UnreadableEntry { index: read.from },
        }
    })
}
