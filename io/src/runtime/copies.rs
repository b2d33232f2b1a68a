//! The threads that carry full copies: one for each copy that is given, and those that receive.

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

/// An answer on its way to the node.
pub(super) type CopyAnswered = (LogId, CopyAnswer);

type Call = (LogId, CopyCall);

/// How often what is given is looked after while nobody reads it, and a snapshot that grows is told of.
const TEND: Duration = Duration::from_secs(1);

struct Export {
    calls: mpsc::Sender<Call>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// What is given to others.
#[derive(Clone, Copy)]
enum Source {
    /// The live copy.
    Live(Generation),
    /// A file that was handed to this node.
    Upload(u64),
}

/// All transfers of a node.
pub(super) struct Copies {
    files: Files,
    answers: UnboundedSender<CopyAnswered>,
    receivers: Receivers,
    exports: BTreeMap<u64, Export>,
    /// Numbers those snapshots that core knows nothing of, from the top.
    own: u64,
}

impl Copies {
    /// For the data directory `dir`. Removes what an earlier process has left of its snapshots.
    ///
    /// # Errors
    /// There is no thread for what is received.
    pub(super) fn new(dir: &Path, answers: UnboundedSender<CopyAnswered>) -> std::io::Result<Self> {
        let files = Files::new(dir);
        if let Err(fault) = files.sweep() {
            warn!(%fault, "what is left of earlier snapshots cannot be removed");
        }
        let receivers = Receivers::new(files.clone(), answers.clone())?;
        Ok(Self { files, answers, receivers, exports: BTreeMap::new(), own: u64::MAX })
    }

    /// Has the files of a copy do something; the answer comes by the channel.
    pub(super) fn call(&mut self, log: LogId, call: CopyCall) {
        match call {
            CopyCall::Export { export, live } => self.export(log, export, Source::Live(live)),
            CopyCall::ExportUpload { export, upload } => {
                self.export(log, export, Source::Upload(upload));
            }
            CopyCall::Read { export, .. } => {
                if let Some(held) = self.exports.get(&export) {
                    // A thread that has failed has said so.
                    let _ = held.calls.send((log, call));
                }
            }
            CopyCall::EndExport { export } => {
                if let Some(held) = self.exports.remove(&export) {
                    // It ends by itself, and nobody waits for it.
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

    /// Gives a copy to somebody at this node.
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
        if let Err(error) = Builder::new().name(format!("copy {} is saved", log.0)).spawn(take) {
            // The asker is told that the node has stopped, which is nearly so.
            warn!(%error, "no thread for a snapshot");
        }
    }

    /// Begins to take a file for a shard from somebody at this node.
    pub(super) fn upload(&self, log: LogId, answer: oneshot::Sender<UploadBegun>) {
        let mut number = [0; 8];
        let begun = match getrandom::fill(&mut number) {
            Ok(()) => UploadFile::begin(&self.files, log, u64::from_le_bytes(number)),
            Err(error) => Err(Fault::Io(format!("the system gives no randomness: {error}"))),
        };
        // Whoever asked may have gone: then it is removed again.
        let _ = answer.send(begun.map_err(NoSnapshot::Failed));
    }

    fn export(&mut self, log: LogId, export: u64, source: Source) {
        let (calls, queue) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let (files, answers, stopped) = (self.files.clone(), self.answers.clone(), stop.clone());
        let work = move || give(&files, (log, export, source), &queue, &answers, &stopped);
        match Builder::new().name(format!("copy {} gives", log.0)).spawn(work) {
            Ok(thread) => {
                self.exports.insert(export, Export { calls, stop, thread });
            }
            Err(error) => {
                let fault = Fault::Io(format!("no thread for a snapshot: {error}"));
                let _ = self.answers.send((log, CopyAnswer::ExportFailed { export, fault }));
            }
        }
    }

    /// Puts nothing of the shard away, and nothing in its place, before these threads of its engine have ended.
    pub(super) fn after(&mut self, log: LogId, threads: Threads) {
        self.receivers.after(log, threads);
    }

    /// Ends all of them.
    pub(super) fn shutdown(&mut self) {
        let mut threads = self.receivers.end();
        for export in std::mem::take(&mut self.exports).into_values() {
            export.stop.store(true, Ordering::Relaxed);
            drop(export.calls);
            threads.push(export.thread);
        }
        for thread in threads {
            if thread.join().is_err() {
                warn!("the thread of a copy has panicked");
            }
        }
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// Opens what is given and gives its chunks until nobody wants them any more.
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

/// Waits for the next call, and tends to what is given meanwhile. `None`: there will be no more.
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
