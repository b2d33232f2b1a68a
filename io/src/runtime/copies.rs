//! Runs the file operations of snapshot transfers: one thread per outgoing snapshot, and a pool for
//! incoming ones.

mod taken;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use quorate_core::copies::{CopyAnswer, CopyCall};
use quorate_core::engine::Fault;
use quorate_core::{Generation, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tracing::warn;

use self::taken::Receivers;
pub(super) use self::taken::leave_room;
use super::engines::Threads;
use super::handle::{NoSnapshot, SnapshotBegun, UploadBegun};
use super::snapshot::{Snapshot, hand_out};
use crate::copies::{Files, Given, Outgoing, Spares, UploadFile};

/// The result of a [`CopyCall`], tagged with its shard's log.
pub(super) type CopyAnswered = (LogId, CopyAnswer);

type Call = (LogId, CopyCall);

/// Interval for maintaining an idle outgoing snapshot, and for reporting that a snapshot is still
/// being created.
const TEND: Duration = Duration::from_secs(1);

struct Export {
    calls: mpsc::Sender<Call>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// The data that an export sends.
#[derive(Clone, Copy)]
enum Source {
    /// The shard's live copy.
    Live(Generation),
    /// A file that was uploaded to this node.
    Upload(u64),
}

/// All snapshot transfers of a node.
pub(super) struct Copies {
    files: Files,
    answers: UnboundedSender<CopyAnswered>,
    receivers: Receivers,
    exports: BTreeMap<u64, Export>,
    /// The id of the next local snapshot (backup). It counts down from `u64::MAX` to stay clear of
    /// the core's export ids.
    own: u64,
}

impl Copies {
    /// Starts the receive pool for the data directory `dir`, and removes snapshot files left by an
    /// earlier process.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn new(dir: &Path, answers: UnboundedSender<CopyAnswered>) -> std::io::Result<Self> {
        let files = Files::new(dir);
        if let Err(fault) = files.sweep() {
            warn!(%fault, "cannot remove leftover snapshot files");
        }
        let receivers = Receivers::new(files.clone(), answers.clone())?;
        Ok(Self { files, answers, receivers, exports: BTreeMap::new(), own: u64::MAX })
    }

    /// Dispatches a call from the core. The result arrives on the response channel.
    pub(super) fn call(&mut self, log: LogId, call: CopyCall) {
        match call {
            CopyCall::Export { export, live } => self.export(log, export, Source::Live(live)),
            CopyCall::ExportUpload { export, upload } => {
                self.export(log, export, Source::Upload(upload));
            }
            CopyCall::Read { export, .. } => {
                if let Some(held) = self.exports.get(&export) {
                    // If the thread has exited, it has already reported its failure.
                    let _ = held.calls.send((log, call));
                }
            }
            CopyCall::EndExport { export } => {
                if let Some(held) = self.exports.remove(&export) {
                    // The thread exits on its own and is not joined.
                    held.stop.store(true, Ordering::Relaxed);
                }
            }
            CopyCall::Receive { .. }
            | CopyCall::Write { .. }
            | CopyCall::Finish { .. }
            | CopyCall::FinishStage { .. }
            | CopyCall::StageOwn { .. }
            | CopyCall::Place { .. }
            | CopyCall::Fits { .. }
            | CopyCall::CheckRows { .. }
            | CopyCall::Import { .. }
            | CopyCall::Unstage(_)
            | CopyCall::Tidy { .. } => self.receivers.call(log, call),
        }
    }

    /// Streams a snapshot of a live copy to a local caller, such as a backup request.
    pub(super) fn snapshot(
        &mut self,
        log: LogId,
        live: Generation,
        answer: oneshot::Sender<SnapshotBegun>,
    ) {
        let (files, number) = (self.files.clone(), self.own);
        self.own -= 1;
        let take = move || {
            let wanted = || !answer.is_closed();
            let given = match Given::hold(&files, log, live, number, Spares::Stay, wanted) {
                Ok(given) => given,
                Err(fault) => {
                    let _ = answer.send(Err(NoSnapshot::Failed(fault)));
                    return;
                }
            };
            let (snapshot, parts) = Snapshot::of(&given);
            if answer.send(Ok(snapshot)).is_ok() {
                hand_out(given, &parts);
            }
        };
        if let Err(error) = Builder::new().name(format!("backup-{}", log.0)).spawn(take) {
            // The reply channel was dropped, so the caller sees `Stopped`.
            warn!(%error, "cannot spawn a snapshot thread");
        }
    }

    /// Creates an empty file into which a local caller uploads a database for a shard.
    pub(super) fn upload(&self, log: LogId, answer: oneshot::Sender<UploadBegun>) {
        let mut number = [0; 8];
        let begun = match getrandom::fill(&mut number) {
            Ok(()) => UploadFile::begin(&self.files, log, u64::from_le_bytes(number)),
            Err(error) => Err(Fault::Io(format!(
                "cannot read random bytes from the operating system: {error}"
            ))),
        };
        // If the caller is gone, dropping the file removes it.
        let _ = answer.send(begun.map_err(NoSnapshot::Failed));
    }

    fn export(&mut self, log: LogId, export: u64, source: Source) {
        let (calls, queue) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let (files, answers, stopped) = (self.files.clone(), self.answers.clone(), stop.clone());
        let work = move || give(&files, (log, export, source), &queue, &answers, &stopped);
        match Builder::new().name(format!("export-{}", log.0)).spawn(work) {
            Ok(thread) => {
                self.exports.insert(export, Export { calls, stop, thread });
            }
            Err(error) => {
                let fault = Fault::Io(format!("cannot spawn a snapshot thread: {error}"));
                let _ = self.answers.send((log, CopyAnswer::ExportFailed { export, fault }));
            }
        }
    }

    /// Delays later file operations on the shard, such as archiving or replacing its copy, until
    /// these engine threads have exited.
    pub(super) fn after(&mut self, log: LogId, threads: Threads) {
        self.receivers.after(log, threads);
    }

    /// Stops all transfer threads and waits for them.
    pub(super) fn shutdown(&mut self) {
        let mut threads = self.receivers.end();
        for export in std::mem::take(&mut self.exports).into_values() {
            export.stop.store(true, Ordering::Relaxed);
            drop(export.calls);
            threads.push(export.thread);
        }
        for thread in threads {
            if thread.join().is_err() {
                warn!("snapshot transfer thread panicked");
            }
        }
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// The body of an export thread: opens the source and serves chunk reads until the export ends.
fn give(
    files: &Files,
    (log, export, source): (LogId, u64, Source),
    queue: &mpsc::Receiver<Call>,
    answers: &UnboundedSender<CopyAnswered>,
    stopped: &AtomicBool,
) {
    let mut told = Instant::now();
    let goes_on = || {
        if told.elapsed() >= TEND {
            told = Instant::now();
            let _ = answers.send((log, CopyAnswer::Exporting { export }));
        }
        !stopped.load(Ordering::Relaxed)
    };
    let taken = match source {
        Source::Live(live) => Given::hold(files, log, live, export, Spares::Go, goes_on),
        Source::Upload(upload) => Outgoing::of_upload(files, log, upload).map(Given::file),
    };
    let mut given = match taken {
        Ok(given) => given,
        Err(fault) => {
            let _ = answers.send((log, CopyAnswer::ExportFailed { export, fault }));
            return;
        }
    };
    let (at, bytes) = (given.position(), given.bytes());
    let _ = answers.send((log, CopyAnswer::Exported { export, at, bytes }));
    loop {
        let answer = match next_call(&mut given, queue) {
            Ok(Some((_, CopyCall::Read { at, len, known, pack, .. }))) => {
                match given.read(at, len, known, pack) {
                    Ok((hash, data)) => CopyAnswer::Read { export, hash, data },
                    Err(fault) => CopyAnswer::ExportFailed { export, fault },
                }
            }
            Ok(Some(_)) => continue,
            Ok(None) => return,
            Err(fault) => CopyAnswer::ExportFailed { export, fault },
        };
        let over = matches!(answer, CopyAnswer::ExportFailed { .. });
        if answers.send((log, answer)).is_err() || over {
            return;
        }
    }
}

/// Waits for the next call, doing the snapshot's maintenance in the meantime. Returns `None` when
/// the channel is closed.
fn next_call(given: &mut Given, queue: &mpsc::Receiver<Call>) -> Result<Option<Call>, Fault> {
    loop {
        let wait = if given.tend()? { Duration::ZERO } else { TEND };
        match queue.recv_timeout(wait) {
            Ok(call) => return Ok(Some(call)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
        }
    }
}
