//! The thread pool that receives snapshots, stages restores and archives old copies.
//!
//! Copying, hashing and syncing a large file takes minutes, and must not delay other shards. Jobs
//! of one shard run in order; different shards run concurrently.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use quorate_core::LogId;
use quorate_core::copies::{CopyAnswer, CopyCall};
use quorate_core::engine::Fault;
use quorate_core::shard::StageId;
use tokio::sync::mpsc::UnboundedSender;
use tracing::{info, warn};

use super::CopyAnswered;
use crate::copies::{Files, Former, Incoming};
use crate::engine::{user_content, without_panic};
use crate::runtime::engines::Threads;

/// Interval for checking that the logs have enough free disk space.
const LOOK: Duration = Duration::from_secs(60);

/// The number of shards processed concurrently.
const THREADS: usize = 8;

/// A unit of work for one shard.
enum Job {
    Call(CopyCall),
    /// Waits for these threads to exit, because later jobs may touch files that they have open.
    After(Threads),
}

/// The incoming transfers of one shard, by transfer id.
type Held = BTreeMap<u64, Receiving>;

struct Receiving {
    /// The stage id, if the file is staged for a restore rather than installed directly.
    stage: Option<StageId>,
    incoming: Incoming,
}

/// The pool of threads that execute receive-side file operations.
pub(super) struct Receivers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// The disk space monitor thread. It exits when the sender is dropped.
    keeper: Option<(mpsc::Sender<Infallible>, JoinHandle<()>)>,
}

/// State shared by the pool's threads.
struct Shared {
    files: Files,
    answers: UnboundedSender<CopyAnswered>,
    former: Former,
    work: Mutex<Work>,
    /// Signaled when `work` changes.
    more: Condvar,
}

#[derive(Default)]
struct Work {
    /// The job queue of each shard that has queued or running jobs.
    jobs: BTreeMap<LogId, VecDeque<Job>>,
    /// Shards that have queued jobs and no running job, in FIFO order.
    ready: VecDeque<LogId>,
    /// The incoming transfers of shards with no running job.
    held: BTreeMap<LogId, Held>,
    /// Set at shutdown, after which no jobs are added.
    is_all: bool,
}

impl Receivers {
    /// Starts the pool and the disk space monitor.
    ///
    /// # Errors
    /// A thread could not be spawned.
    pub(super) fn new(files: Files, answers: UnboundedSender<CopyAnswered>) -> io::Result<Self> {
        let (until, ended) = mpsc::channel::<Infallible>();
        let theirs = files.clone();
        let keep = move || {
            while matches!(ended.recv_timeout(LOOK), Err(RecvTimeoutError::Timeout)) {
                leave_room(&theirs);
            }
        };
        let keeper = Some((until, Builder::new().name("disk-monitor".to_owned()).spawn(keep)?));
        let (former, work, more) = (Former::default(), Mutex::default(), Condvar::new());
        let shared = Arc::new(Shared { files, answers, former, work, more });
        let begin = || {
            let theirs = Arc::clone(&shared);
            Builder::new().name("snapshot-recv".to_owned()).spawn(move || theirs.take())
        };
        let mut threads = vec![begin()?];
        // Only the first thread is required.
        threads.extend((1..THREADS).map_while(|_| begin().ok()));
        Ok(Self { shared, threads, keeper })
    }

    /// Queues a call behind the shard's earlier jobs. The result arrives on the response channel.
    pub(super) fn call(&self, log: LogId, call: CopyCall) {
        self.shared.give(log, Job::Call(call));
    }

    /// Delays the shard's later jobs until these engine threads have exited.
    pub(super) fn after(&self, log: LogId, threads: Threads) {
        self.shared.give(log, Job::After(threads));
    }

    /// Asks the threads to exit once all jobs are done, and returns their handles.
    pub(super) fn end(&mut self) -> Vec<JoinHandle<()>> {
        self.shared.work().is_all = true;
        self.shared.more.notify_all();
        let mut threads = std::mem::take(&mut self.threads);
        threads.extend(self.keeper.take().map(|(_, thread)| thread));
        threads
    }
}

/// Evicts archived copies if the logs need their disk space.
pub(in crate::runtime) fn leave_room(files: &Files) {
    if let Err(fault) = files.leave_room() {
        warn!(%fault, "cannot evict archived copies to free disk space for the logs");
    }
}

impl Shared {
    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn give(&self, log: LogId, job: Job) {
        let mut work = self.work();
        match work.jobs.entry(log) {
            Entry::Occupied(mut jobs) => jobs.get_mut().push_back(job),
            Entry::Vacant(place) => {
                place.insert(VecDeque::from([job]));
                work.ready.push_back(log);
                self.more.notify_one();
            }
        }
    }

    /// Waits for a job and checks out its shard's transfers. Returns `None` at shutdown once no job
    /// is ready.
    fn next(&self) -> Option<(LogId, Job, Held)> {
        let mut work = self.work();
        loop {
            while let Some(log) = work.ready.pop_front() {
                let job = work.jobs.get_mut(&log).and_then(VecDeque::pop_front);
                let Some(job) = job else { continue };
                return Some((log, job, work.held.remove(&log).unwrap_or_default()));
            }
            if work.is_all {
                // Dropping the transfers stops their writer threads. Do it outside the lock.
                let held = std::mem::take(&mut work.held);
                drop(work);
                drop(held);
                return None;
            }
            work = self.more.wait(work).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns the shard's transfers after a job, and requeues the shard if it has more jobs.
    fn give_back(&self, log: LogId, held: Held) {
        let mut work = self.work();
        if !held.is_empty() {
            work.held.insert(log, held);
        }
        if work.jobs.get(&log).is_some_and(|jobs| !jobs.is_empty()) {
            work.ready.push_back(log);
            self.more.notify_one();
        } else {
            work.jobs.remove(&log);
        }
    }

    /// The body of a pool thread: runs jobs until shutdown.
    fn take(&self) {
        while let Some((log, job, mut held)) = self.next() {
            let answer = match job {
                Job::Call(call) => self.answer(log, &mut held, &call),
                Job::After(threads) => {
                    threads.join();
                    None
                }
            };
            if let Some(answer) = answer {
                // The receiver is gone if the node has stopped.
                let _ = self.answers.send((log, answer));
            }
            self.give_back(log, held);
        }
    }

    fn answer(&self, log: LogId, held: &mut Held, call: &CopyCall) -> Option<CopyAnswer> {
        let done = without_panic(|| self.carry_out(held, log, call));
        done.unwrap_or_else(|fault| {
            if let Some(transfer) = transfer_of(call) {
                held.remove(&transfer);
            }
            let answer = failed(call, fault.clone());
            if answer.is_none() {
                warn!(log = log.0, %fault, "cannot remove staged files");
            }
            answer
        })
    }

    fn carry_out(
        &self,
        held: &mut Held,
        log: LogId,
        call: &CopyCall,
    ) -> Result<Option<CopyAnswer>, Fault> {
        let files = &self.files;
        let gone = || Fault::Io("the transfer has already failed".to_owned());
        Ok(match call {
            CopyCall::Receive { transfer, shape, stage } => {
                // At most one staged and one direct transfer exist. Drop the previous one first, so
                // that its flush thread has exited.
                held.retain(|_, one| one.stage.is_some() != stage.is_some());
                let (incoming, known) = match stage {
                    Some(stage) => Incoming::begin_stage(files, log, *stage, *shape)?,
                    None => Incoming::begin(files, log, *shape)?,
                };
                held.insert(*transfer, Receiving { stage: *stage, incoming });
                Some(CopyAnswer::Receiving { transfer: *transfer, known })
            }
            CopyCall::Write { transfer, at, len, hash, data } => {
                let receiving = held.get_mut(transfer).ok_or_else(gone)?;
                receiving.incoming.write(*at, *len, *hash, data)?;
                Some(CopyAnswer::Written { transfer: *transfer, at: *at })
            }
            CopyCall::Finish { transfer, bytes, at, generation } => {
                let receiving = held.remove(transfer).ok_or_else(gone)?;
                receiving.incoming.finish(*bytes, *at, *generation)?;
                Some(CopyAnswer::Finished { transfer: *transfer })
            }
            CopyCall::FinishStage { transfer, bytes, stage } => {
                let receiving = held.remove(transfer).ok_or_else(gone)?;
                receiving.incoming.finish_stage(*bytes, *stage)?;
                Some(CopyAnswer::Finished { transfer: *transfer })
            }
            CopyCall::StageOwn { stage, upload } => {
                let result = files.stage_own(log, *stage, *upload);
                Some(CopyAnswer::Staged { stage: *stage, result })
            }
            CopyCall::Place { stage, at, notes, generation } => {
                let result = files.place(log, *stage, (*at, notes), *generation);
                match &result {
                    Ok(()) => {
                        info!(log = log.0, entry = at.index.0, "restored database installed")
                    }
                    Err(fault) => {
                        warn!(log = log.0, %fault, "cannot install restored database")
                    }
                }
                Some(CopyAnswer::Placed { stage: *stage, result })
            }
            CopyCall::Unstage(which) => {
                // Close the files first: an unlinked file occupies disk space for as long as it is
                // open.
                held.retain(|_, one| !one.stage.is_some_and(|stage| which.covers(stage)));
                files.unstage(log, *which)?;
                None
            }
            CopyCall::Import { origin, at, notes, generation } => {
                let to = (log, *generation);
                let result = files.import(&self.former, to, *origin, (*at, notes));
                Some(CopyAnswer::Imported { result })
            }
            CopyCall::CheckRows { link, live } => Some(CopyAnswer::RowsChecked {
                link: *link,
                result: user_content(&files.copy(log, *live)),
            }),
            CopyCall::Fits { copies } => Some(CopyAnswer::Fits { result: files.fit(copies) }),
            CopyCall::Tidy { live, receiving, name } => {
                let stays = |one: &Receiving| live.is_some() && (*receiving || one.stage.is_some());
                held.retain(|_, one| stays(one));
                let result = files.tidy(log, *live, *receiving, name);
                if let Err(fault) = &result {
                    warn!(log = log.0, %fault, "cannot archive old copies; will retry");
                }
                Some(CopyAnswer::Tidied { live: *live, result })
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
fn failed(call: &CopyCall, fault: Fault) -> Option<CopyAnswer> {
    match call {
        CopyCall::Tidy { live, .. } => Some(CopyAnswer::Tidied { live: *live, result: Err(fault) }),
        CopyCall::StageOwn { stage, .. } => {
            Some(CopyAnswer::Staged { stage: *stage, result: Err(fault) })
        }
        CopyCall::Place { stage, .. } => {
            Some(CopyAnswer::Placed { stage: *stage, result: Err(fault) })
        }
        CopyCall::CheckRows { link, .. } => {
            Some(CopyAnswer::RowsChecked { link: *link, result: Err(fault) })
        }
        CopyCall::Fits { .. } => Some(CopyAnswer::Fits { result: Err(fault) }),
        CopyCall::Import { .. } => Some(CopyAnswer::Imported { result: Err(fault) }),
        _ => transfer_of(call).map(|transfer| CopyAnswer::ReceiveFailed { transfer, fault }),
    }
}

#[cfg(test)]
mod tests;
