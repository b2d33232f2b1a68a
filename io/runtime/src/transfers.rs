//! Runs the file operations of snapshot transfers: one thread per outgoing snapshot, and a pool for
//! incoming ones.

mod export;
mod receive_pool;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use quorate_node::engine::Fault;
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{Generation, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tracing::warn;

pub(super) use self::export::{Export, ExportSource};
use self::receive_pool::ReceivePool;
pub(super) use self::receive_pool::{CopyResponse, Receiver, ShardTransfers};
use super::engines::EngineClosed;
use super::handle::{SnapshotError, SnapshotResult, UploadResult};
use super::snapshot::{Snapshot, stream_chunks};
use quorate_copies::{CopyFiles, EvictionPolicy, SnapshotSource, UploadFile};

type Call = (LogId, CopyCall);

struct ExportThread {
    calls: mpsc::Sender<Call>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// All snapshot transfers of a node.
pub(super) struct Transfers {
    files: CopyFiles,
    responses: UnboundedSender<CopyResponse>,
    receivers: ReceivePool,
    exports: BTreeMap<u64, ExportThread>,
    /// The id of the next local snapshot (backup). It counts down from `u64::MAX` to stay clear of
    /// the core's export ids.
    next_local_id: u64,
}

impl Transfers {
    /// Starts the receive pool for the data directory `dir`, and removes snapshot files left by an
    /// earlier process.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn new(
        dir: &Path,
        responses: UnboundedSender<CopyResponse>,
    ) -> std::io::Result<Self> {
        let files = CopyFiles::new(dir);
        if let Err(fault) = files.remove_temporary_files() {
            warn!(%fault, "cannot remove leftover snapshot files");
        }
        let receivers = ReceivePool::new(files.clone(), responses.clone())?;
        Ok(Self { files, responses, receivers, exports: BTreeMap::new(), next_local_id: u64::MAX })
    }

    /// Dispatches a call from the core. The result arrives on the response channel.
    pub(super) fn call(&mut self, log: LogId, call: CopyCall) {
        match call {
            CopyCall::Export { export, live } => self.export(log, export, ExportSource::Live(live)),
            CopyCall::ExportUpload { export, upload } => {
                self.export(log, export, ExportSource::Upload(upload));
            }
            CopyCall::Read { export, .. } => {
                if let Some(active) = self.exports.get(&export) {
                    // If the thread has exited, it has already reported its failure.
                    let _ = active.calls.send((log, call));
                }
            }
            CopyCall::EndExport { export } => {
                if let Some(active) = self.exports.remove(&export) {
                    // The thread exits on its own and is not joined.
                    active.stop.store(true, Ordering::Relaxed);
                }
            }
            CopyCall::Receive { .. }
            | CopyCall::Write { .. }
            | CopyCall::Finish { .. }
            | CopyCall::FinishStage { .. }
            | CopyCall::StageUpload { .. }
            | CopyCall::InstallStaged { .. }
            | CopyCall::CheckSpace { .. }
            | CopyCall::Outline { .. }
            | CopyCall::Compare { .. }
            | CopyCall::Import { .. }
            | CopyCall::Unstage(_)
            | CopyCall::Discard
            | CopyCall::Cleanup { .. } => self.receivers.call(log, call),
        }
    }

    /// Streams a snapshot of a live copy to a local caller, such as a backup request.
    pub(super) fn snapshot(
        &mut self,
        log: LogId,
        live: Generation,
        reply_tx: oneshot::Sender<SnapshotResult>,
    ) {
        let (files, number) = (self.files.clone(), self.next_local_id);
        self.next_local_id -= 1;
        let responses = self.responses.clone();
        let run = move || {
            let report_damage = |fault: &Fault| {
                if let Fault::Corrupt(_) = fault {
                    let _ =
                        responses.send((log, CopyResult::Damaged { live, fault: fault.clone() }));
                }
            };
            let is_wanted = || !reply_tx.is_closed();
            let source = match SnapshotSource::pin(
                &files,
                log,
                live,
                number,
                EvictionPolicy::Keep,
                is_wanted,
            )
            .inspect_err(report_damage)
            {
                Ok(source) => source,
                Err(fault) => return drop(reply_tx.send(Err(SnapshotError::Failed(fault)))),
            };
            let (snapshot, chunks) = Snapshot::from_source(&source);
            if reply_tx.send(Ok(snapshot)).is_ok() {
                stream_chunks(source, &chunks, report_damage);
            }
        };
        if let Err(error) = quorate_sqlite::task::sql_thread(format!("backup-{}", log.0)).spawn(run)
        {
            // The reply channel was dropped, so the caller sees `Stopped`.
            warn!(%error, "cannot spawn a snapshot thread");
        }
    }

    fn export(&mut self, log: LogId, export: u64, source: ExportSource) {
        let (calls, queue) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let (files, responses, stopped) =
            (self.files.clone(), self.responses.clone(), stop.clone());
        let work = move || export::run(&files, (log, export, source), &queue, &responses, &stopped);
        match quorate_sqlite::task::sql_thread(format!("export-{}", log.0)).spawn(work) {
            Ok(thread) => _ = self.exports.insert(export, ExportThread { calls, stop, thread }),
            Err(error) => {
                let fault = Fault::Io(format!("cannot spawn a snapshot thread: {error}"));
                let _ = self.responses.send((log, CopyResult::ExportFailed { export, fault }));
            }
        }
    }

    /// Delays later file operations on the shard, such as archiving or replacing its copy, until
    /// these engine threads have exited.
    pub(super) fn wait_for_engine(&mut self, log: LogId, engine: EngineClosed) {
        self.receivers.wait_for_engine(log, engine);
    }

    /// Stops all transfer threads and waits for them.
    pub(super) fn shutdown(&mut self) {
        let mut threads = self.receivers.shutdown();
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

impl Drop for Transfers {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// Creates an empty file into which a local caller uploads a database for a shard. Blocks.
pub(super) fn begin_upload(files: &CopyFiles, log: LogId) -> UploadResult {
    let describe = |error| format!("cannot read random bytes from the operating system: {error}");
    let number = getrandom::u64().map_err(describe).map_err(Fault::Io);
    let file = number.and_then(|number| UploadFile::begin(files, log, number));
    file.map_err(SnapshotError::Failed)
}
