//! Runs the file operations of snapshot transfers: one thread per outgoing snapshot, and a pool for
//! incoming ones.

mod receive_pool;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_node::engine::Fault;
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{Generation, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tracing::warn;

use self::receive_pool::ReceivePool;
pub(super) use self::receive_pool::{CopyResponse, Receiver, ShardTransfers};
use super::engines::EngineClosed;
use super::handle::{SnapshotError, SnapshotResult, UploadResult};
use super::snapshot::{Snapshot, stream_chunks};
use quorate_copies::{CopyFiles, EvictionPolicy, OutgoingFile, SnapshotSource, UploadFile};
use quorate_sqlite::check_copy_pages;

type Call = (LogId, CopyCall);

/// Interval for maintaining an idle outgoing snapshot, and for reporting that a snapshot is still
/// being created.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

struct Export {
    calls: mpsc::Sender<Call>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// The data that an export sends.
#[derive(Clone, Copy)]
pub(super) enum ExportSource {
    /// The shard's live copy.
    Live(Generation),
    /// A file that was uploaded to this node.
    Upload(u64),
}

/// All snapshot transfers of a node.
pub(super) struct Transfers {
    files: CopyFiles,
    responses: UnboundedSender<CopyResponse>,
    receivers: ReceivePool,
    exports: BTreeMap<u64, Export>,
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
        let work = move || run_export(&files, (log, export, source), &queue, &responses, &stopped);
        match quorate_sqlite::task::sql_thread(format!("export-{}", log.0)).spawn(work) {
            Ok(thread) => _ = self.exports.insert(export, Export { calls, stop, thread }),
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

/// Opens the data of an export. Fails if `should_continue` returns false meanwhile.
pub(super) fn open_export(
    files: &CopyFiles,
    (log, export, source): (LogId, u64, ExportSource),
    should_continue: impl FnMut() -> bool + Clone + Send + 'static,
) -> Result<SnapshotSource, Fault> {
    match source {
        // Reads verify checksums. This keeps damage with valid checksums from spreading.
        ExportSource::Live(live) => {
            check_copy_pages(&files.copy(log, live), should_continue.clone()).and_then(|()| {
                SnapshotSource::pin(
                    files,
                    log,
                    live,
                    export,
                    EvictionPolicy::Evict,
                    should_continue,
                )
            })
        }
        ExportSource::Upload(upload) => {
            OutgoingFile::from_upload(files, log, upload).map(SnapshotSource::file)
        }
    }
}

/// The body of an export thread: opens the source and serves chunk reads until the export ends.
fn run_export(
    files: &CopyFiles,
    (log, export, source): (LogId, u64, ExportSource),
    queue: &mpsc::Receiver<Call>,
    responses: &UnboundedSender<CopyResponse>,
    stopped: &Arc<AtomicBool>,
) {
    let (mut last_report, progress, stopped) = (Instant::now(), responses.clone(), stopped.clone());
    let should_continue = move || {
        if last_report.elapsed() >= MAINTENANCE_INTERVAL {
            last_report = Instant::now();
            let _ = progress.send((log, CopyResult::Exporting { export }));
        }
        !stopped.load(Ordering::Relaxed)
    };
    let mut source = match open_export(files, (log, export, source), should_continue) {
        Ok(source) => source,
        Err(fault) => {
            return drop(responses.send((log, CopyResult::ExportFailed { export, fault })));
        }
    };
    let (at, bytes) = (source.position(), source.bytes());
    let _ = responses.send((log, CopyResult::Exported { export, at, bytes }));
    loop {
        let response = match next_call(&mut source, queue) {
            Ok(Some((_, CopyCall::Read { at, len, known, compress, .. }))) => {
                match source.read(at, len, known, compress) {
                    Ok((hash, data)) => CopyResult::Read { export, hash, data },
                    Err(fault) => CopyResult::ExportFailed { export, fault },
                }
            }
            Ok(Some(_)) => continue,
            Ok(None) => return,
            Err(fault) => CopyResult::ExportFailed { export, fault },
        };
        let is_final = matches!(response, CopyResult::ExportFailed { .. });
        if responses.send((log, response)).is_err() || is_final {
            return;
        }
    }
}

/// Waits for the next call, doing the snapshot's maintenance in the meantime. Returns `None` when
/// the channel is closed.
fn next_call(
    source: &mut SnapshotSource,
    queue: &mpsc::Receiver<Call>,
) -> Result<Option<Call>, Fault> {
    loop {
        let wait = if source.limit_wal_growth()? { Duration::ZERO } else { MAINTENANCE_INTERVAL };
        match queue.recv_timeout(wait) {
            Ok(call) => return Ok(Some(call)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
        }
    }
}
