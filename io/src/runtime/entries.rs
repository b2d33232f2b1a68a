//! Reads Raft log entries from the store on a dedicated thread, so that a slow disk does not block
//! the node.

use std::sync::mpsc;
use std::thread::{Builder, JoinHandle};

use quorate_core::raft::{Entry, LogRead, ReadId, Unreadable};
use quorate_core::{Index, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{error, warn};

use crate::store::{Reader, StoreError};

/// The result of a log read, tagged with its log and read id.
pub(super) type Entries = (LogId, ReadId, Result<Vec<Entry>, Unreadable>);

/// The log reader thread. Its queue is unbounded, because the core has at most one read in flight
/// per follower of each log and one per copy.
pub(super) struct EntryReader {
    questions: Option<mpsc::Sender<(LogId, LogRead)>>,
    thread: Option<JoinHandle<()>>,
}

impl EntryReader {
    /// Starts the thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub(super) fn start(
        reader: Reader,
        answers: UnboundedSender<Entries>,
    ) -> std::io::Result<Self> {
        let (questions, asked) = mpsc::channel::<(LogId, LogRead)>();
        let thread = Builder::new().name("quorate-log-reads".to_owned()).spawn(move || {
            while let Ok((log, read)) = asked.recv() {
                if answers.send((log, read.id, carry_out(&reader, log, read))).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { questions: Some(questions), thread: Some(thread) })
    }

    /// Queues a read. The result arrives on the response channel.
    pub(super) fn ask(&self, log: LogId, read: LogRead) {
        if let Some(questions) = &self.questions {
            // Sending cannot fail while the node runs: the thread exits only when a channel is
            // closed.
            let _ = questions.send((log, read));
        }
    }
}

impl Drop for EntryReader {
    fn drop(&mut self) {
        self.questions = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            warn!("log reader thread panicked");
        }
    }
}

fn carry_out(reader: &Reader, log: LogId, read: LogRead) -> Result<Vec<Entry>, Unreadable> {
    reader.read(log, read.from..read.to, read.bytes_max).map_err(|error| {
        error!(log = log.0, %error, "cannot read log entries");
        match error {
            StoreError::EntryUnreadable { index, .. } => Unreadable { index: Index(index) },
            _ => Unreadable { index: read.from },
        }
    })
}
