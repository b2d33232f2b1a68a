//! The thread pool that receives snapshots, stages restores and archives old copies.
//!
//! Copying, hashing and syncing a large file takes minutes, and must not delay other shards. Jobs
//! of one shard run in order; different shards run concurrently.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use quorate_node::configuration::RecoveredContent;
use quorate_node::engine::Fault;
use quorate_node::shard::StageId;
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{Index, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{info, warn};

use crate::engines::EngineClosed;
use quorate_copies::{CopyFiles, IncomingFile, PreviousNodeCache};
use quorate_sqlite::{outline, panic_to_fault};
use quorate_system::lock;

/// The result of a [`CopyCall`], tagged with its shard's log.
pub(crate) type CopyResponse = (LogId, CopyResult);

/// Interval for checking that the logs have enough free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The number of shards processed concurrently.
const THREADS: usize = 8;

/// A unit of work for one shard.
enum Job {
    Call(CopyCall),
    /// Waits for these threads to exit, because later jobs may touch files that they have open.
    WaitForEngine(EngineClosed),
}

/// The incoming transfers of one shard, by transfer id.
pub(crate) type ShardTransfers = BTreeMap<u64, Receiving>;

pub(crate) struct Receiving {
    /// The stage id, if the file is staged for a restore rather than installed directly.
    stage: Option<StageId>,
    incoming: IncomingFile,
}

/// Performs the receive-side file operations of a node.
pub(crate) struct Receiver {
    files: CopyFiles,
    previous_node: PreviousNodeCache,
}

/// The pool of threads that execute receive-side file operations.
pub(super) struct ReceivePool {
    shared: Arc<PoolState>,
    threads: Vec<JoinHandle<()>>,
    /// The disk space monitor thread. It exits when the sender is dropped.
    disk_monitor: Option<(mpsc::Sender<Infallible>, JoinHandle<()>)>,
}

/// State shared by the pool's threads.
struct PoolState {
    receiver: Receiver,
    responses: UnboundedSender<CopyResponse>,
    work: Mutex<WorkQueue>,
    /// Signaled when `work` changes.
    work_available: Condvar,
}

#[derive(Default)]
struct WorkQueue {
    /// The job queue of each shard that has queued or running jobs.
    jobs: BTreeMap<LogId, VecDeque<Job>>,
    /// Shards that have queued jobs and no running job, in FIFO order.
    ready: VecDeque<LogId>,
    /// The incoming transfers of shards with no running job.
    transfers: BTreeMap<LogId, ShardTransfers>,
    /// Set at shutdown, after which no jobs are added.
    is_closing: bool,
}

impl ReceivePool {
    /// Starts the pool and the disk space monitor.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn new(
        files: CopyFiles,
        responses: UnboundedSender<CopyResponse>,
    ) -> io::Result<Self> {
        let (stop_tx, stop_rx) = mpsc::channel::<Infallible>();
        let for_thread = files.clone();
        let monitor = move || {
            while matches!(
                stop_rx.recv_timeout(DISK_CHECK_INTERVAL),
                Err(RecvTimeoutError::Timeout)
            ) {
                for_thread.reserve_log_space();
            }
        };
        let disk_monitor =
            Some((stop_tx, Builder::new().name("disk-monitor".to_owned()).spawn(monitor)?));
        let (receiver, work, work_available) =
            (Receiver::new(files), Mutex::default(), Condvar::new());
        let shared = Arc::new(PoolState { receiver, responses, work, work_available });
        let spawn_worker = || {
            let for_thread = Arc::clone(&shared);
            quorate_sqlite::task::sql_thread("snapshot-recv").spawn(move || for_thread.run_worker())
        };
        let mut threads = vec![spawn_worker()?];
        // Only the first thread is required.
        threads.extend((1..THREADS).map_while(|_| spawn_worker().ok()));
        Ok(Self { shared, threads, disk_monitor })
    }

    /// Queues a call behind the shard's earlier jobs. The result arrives on the response channel.
    pub(super) fn call(&self, log: LogId, call: CopyCall) {
        self.shared.enqueue(log, Job::Call(call));
    }

    /// Delays the shard's later jobs until these engine threads have exited.
    pub(super) fn wait_for_engine(&self, log: LogId, engine: EngineClosed) {
        self.shared.enqueue(log, Job::WaitForEngine(engine));
    }

    /// Asks the threads to exit once all jobs are done, and returns their handles.
    pub(super) fn shutdown(&mut self) -> Vec<JoinHandle<()>> {
        self.shared.work().is_closing = true;
        self.shared.work_available.notify_all();
        let mut threads = std::mem::take(&mut self.threads);
        threads.extend(self.disk_monitor.take().map(|(_, thread)| thread));
        threads
    }
}

impl PoolState {
    fn work(&self) -> MutexGuard<'_, WorkQueue> {
        lock(&self.work)
    }

    fn enqueue(&self, log: LogId, job: Job) {
        let mut work = self.work();
        match work.jobs.entry(log) {
            Entry::Occupied(mut jobs) => jobs.get_mut().push_back(job),
            Entry::Vacant(slot) => {
                slot.insert(VecDeque::from([job]));
                work.ready.push_back(log);
                self.work_available.notify_one();
            }
        }
    }

    /// Waits for a job and checks out its shard's transfers. Returns `None` at shutdown once no job
    /// is ready.
    fn next_job(&self) -> Option<(LogId, Job, ShardTransfers)> {
        let mut work = self.work();
        loop {
            while let Some(log) = work.ready.pop_front() {
                let job = work.jobs.get_mut(&log).and_then(VecDeque::pop_front);
                let Some(job) = job else { continue };
                return Some((log, job, work.transfers.remove(&log).unwrap_or_default()));
            }
            if work.is_closing {
                // Dropping the transfers stops their writer threads. Do it outside the lock.
                let transfers = std::mem::take(&mut work.transfers);
                drop(work);
                drop(transfers);
                return None;
            }
            work = self.work_available.wait(work).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns the shard's transfers after a job, and requeues the shard if it has more jobs.
    fn finish_job(&self, log: LogId, transfers: ShardTransfers) {
        let mut work = self.work();
        if !transfers.is_empty() {
            work.transfers.insert(log, transfers);
        }
        if work.jobs.get(&log).is_some_and(|jobs| !jobs.is_empty()) {
            work.ready.push_back(log);
            self.work_available.notify_one();
        } else {
            work.jobs.remove(&log);
        }
    }

    /// The body of a pool thread: runs jobs until shutdown.
    fn run_worker(&self) {
        while let Some((log, job, mut transfers)) = self.next_job() {
            match job {
                Job::Call(call) => {
                    if let Some(response) = self.receiver.handle_call(log, &mut transfers, &call) {
                        // The receiver is gone if the node has stopped.
                        let _ = self.responses.send((log, response));
                    }
                }
                Job::WaitForEngine(engine) => engine.wait(),
            }
            self.finish_job(log, transfers);
        }
    }
}

impl Receiver {
    pub(crate) fn new(files: CopyFiles) -> Self {
        Self { files, previous_node: PreviousNodeCache::default() }
    }

    /// Performs a call on the shard that has these `transfers`, and returns its result, if any.
    pub(crate) fn handle_call(
        &self,
        log: LogId,
        transfers: &mut ShardTransfers,
        call: &CopyCall,
    ) -> Option<CopyResult> {
        let result = panic_to_fault(|| self.execute(transfers, log, call));
        result.unwrap_or_else(|fault| {
            if let Some(transfer) = transfer_of(call) {
                transfers.remove(&transfer);
            }
            let response = failure_response(call, fault.clone());
            if response.is_none() {
                warn!(log = log.0, %fault, "cannot remove unused files");
            }
            response
        })
    }

    fn execute(
        &self,
        transfers: &mut ShardTransfers,
        log: LogId,
        call: &CopyCall,
    ) -> Result<Option<CopyResult>, Fault> {
        let files = &self.files;
        let already_failed = || Fault::Io("the transfer has already failed".to_owned());
        Ok(match call {
            CopyCall::Receive { transfer, shape, stage } => {
                // At most one staged and one direct transfer exist. Drop the previous one first, so
                // that its flush thread has exited.
                transfers.retain(|_, active| active.stage.is_some() != stage.is_some());
                let (incoming, known) = match stage {
                    Some(stage) => IncomingFile::begin_stage(files, log, *stage, *shape)?,
                    None => IncomingFile::begin(files, log, *shape)?,
                };
                transfers.insert(*transfer, Receiving { stage: *stage, incoming });
                Some(CopyResult::Receiving { transfer: *transfer, known })
            }
            CopyCall::Write { transfer, at, len, hash, data } => {
                let receiving = transfers.get_mut(transfer).ok_or_else(already_failed)?;
                receiving.incoming.write(*at, *len, *hash, data)?;
                Some(CopyResult::Written { transfer: *transfer, at: *at })
            }
            CopyCall::Finish { transfer, bytes, at, generation } => {
                let receiving = transfers.remove(transfer).ok_or_else(already_failed)?;
                receiving.incoming.finish(*bytes, *at, *generation)?;
                Some(CopyResult::Finished { transfer: *transfer })
            }
            CopyCall::FinishStage { transfer, bytes, stage } => {
                let receiving = transfers.remove(transfer).ok_or_else(already_failed)?;
                receiving.incoming.finish_stage(*bytes, *stage)?;
                Some(CopyResult::Finished { transfer: *transfer })
            }
            CopyCall::StageUpload { stage, upload } => {
                let result = files.stage_upload(log, *stage, *upload);
                Some(CopyResult::Staged { stage: *stage, result })
            }
            CopyCall::InstallStaged { stage, at, metadata, generation } => {
                let result = files.install_staged(log, *stage, (*at, metadata), *generation);
                match &result {
                    Ok(()) => info!(log = log.0, entry = at.index.0, "restored database installed"),
                    Err(fault) => warn!(log = log.0, %fault, "cannot install restored database"),
                }
                Some(CopyResult::Installed { stage: *stage, result })
            }
            CopyCall::Unstage(selector) => {
                // Close the files first: an unlinked file occupies disk space for as long as it is
                // open.
                transfers
                    .retain(|_, active| !active.stage.is_some_and(|stage| selector.covers(stage)));
                files.unstage(log, *selector)?;
                None
            }
            CopyCall::Import { origin, live, at, metadata, generation } => {
                let (to, start) = ((log, *generation), (*at, &metadata[..]));
                let result = match live {
                    Some(live) => {
                        files.adopt(&files.copy(origin.log, *live), Index::ZERO, to, start)
                    }
                    None if let Some(RecoveredContent::Upload(number)) = origin.recovered => {
                        files.adopt(&files.upload(log, number), Index::ZERO, to, start)
                    }
                    None => files.import(&self.previous_node, to, *origin, start),
                };
                Some(CopyResult::Imported { result })
            }
            CopyCall::Discard => {
                transfers.clear();
                files.discard(log)?;
                None
            }
            CopyCall::Outline { live } => {
                Some(CopyResult::Outlined { result: outline::of(&files.copy(log, *live)) })
            }
            CopyCall::Compare { link, live, digest } => Some(CopyResult::Compared {
                link: *link,
                result: outline::is_included(&files.copy(log, *live), digest),
            }),
            CopyCall::CheckSpace { copies } => {
                Some(CopyResult::SpaceChecked { result: files.check_import_space(copies) })
            }
            CopyCall::Cleanup { live, receiving, name } => {
                let keep =
                    |active: &Receiving| live.is_some() && (*receiving || active.stage.is_some());
                transfers.retain(|_, active| keep(active));
                let result = files.archive_old_generations(log, *live, *receiving, name);
                if let Err(fault) = &result {
                    warn!(log = log.0, %fault, "cannot archive old copies; will retry");
                }
                Some(CopyResult::CleanedUp { live: *live, result })
            }
            CopyCall::Export { .. }
            | CopyCall::ExportUpload { .. }
            | CopyCall::Read { .. }
            | CopyCall::EndExport { .. } => None,
        })
    }
}

/// Returns the id of the transfer that a call belongs to, if any.
fn transfer_of(call: &CopyCall) -> Option<u64> {
    match call {
        CopyCall::Receive { transfer, .. }
        | CopyCall::Write { transfer, .. }
        | CopyCall::Finish { transfer, .. }
        | CopyCall::FinishStage { transfer, .. } => Some(*transfer),
        _ => None,
    }
}

/// Builds the failure response for a call, or `None` if the call has no response.
fn failure_response(call: &CopyCall, fault: Fault) -> Option<CopyResult> {
    Some(match *call {
        CopyCall::Cleanup { live, .. } => CopyResult::CleanedUp { live, result: Err(fault) },
        CopyCall::StageUpload { stage, .. } => CopyResult::Staged { stage, result: Err(fault) },
        CopyCall::InstallStaged { stage, .. } => {
            CopyResult::Installed { stage, result: Err(fault) }
        }
        CopyCall::Outline { .. } => CopyResult::Outlined { result: Err(fault) },
        CopyCall::Compare { link, .. } => CopyResult::Compared { link, result: Err(fault) },
        CopyCall::CheckSpace { .. } => CopyResult::SpaceChecked { result: Err(fault) },
        CopyCall::Import { .. } => CopyResult::Imported { result: Err(fault) },
        _ => CopyResult::ReceiveFailed { transfer: transfer_of(call)?, fault },
    })
}

#[cfg(test)]
mod tests;
