//! The threads that receive copies and put them away.
//!
//! A large file takes minutes: it is copied, hashed, made durable. Whoever restores another database, or waits for
//! a copy of one, must not wait for that as well. What one shard is given is done in order.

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

/// How often it is looked whether the logs have room.
const LOOK: Duration = Duration::from_secs(60);

/// So many shards are worked on at once: others wait only while each of them has a large file.
const THREADS: usize = 8;

/// What is to be done for a shard.
enum Job {
    Call(CopyCall),
    /// What comes after it is done when these have ended: they use files that it may be about.
    After(Threads),
}

/// What is being received for a shard, by transfer.
type Held = BTreeMap<u64, Receiving>;

struct Receiving {
    /// As what it is to be staged, if it is.
    stage: Option<StageId>,
    incoming: Incoming,
}

/// All that receive.
pub(super) struct Receivers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// Sees that the logs have room, until its channel is closed.
    keeper: Option<(mpsc::Sender<Infallible>, JoinHandle<()>)>,
}

/// What all threads use.
struct Shared {
    files: Files,
    answers: UnboundedSender<CopyAnswered>,
    former: Former,
    work: Mutex<Work>,
    /// There is more in `work`.
    more: Condvar,
}

#[derive(Default)]
struct Work {
    /// By shard, as long as it has any or one of them is being done.
    jobs: BTreeMap<LogId, VecDeque<Job>>,
    /// Shards with jobs that no thread is at, in turn.
    ready: VecDeque<LogId>,
    /// Of the shards that no thread is at.
    held: BTreeMap<LogId, Held>,
    /// Nothing will be added.
    is_all: bool,
}

impl Receivers {
    /// # Errors
    /// There is no thread for them.
    pub(super) fn new(files: Files, answers: UnboundedSender<CopyAnswered>) -> io::Result<Self> {
        let (until, ended) = mpsc::channel::<Infallible>();
        let theirs = files.clone();
        let keep = move || {
            while matches!(ended.recv_timeout(LOOK), Err(RecvTimeoutError::Timeout)) {
                leave_room(&theirs);
            }
        };
        let keeper = Some((until, Builder::new().name("room for logs".to_owned()).spawn(keep)?));
        let (former, work, more) = (Former::default(), Mutex::default(), Condvar::new());
        let shared = Arc::new(Shared { files, answers, former, work, more });
        let begin = || {
            let theirs = Arc::clone(&shared);
            Builder::new().name("copies are taken".to_owned()).spawn(move || theirs.take())
        };
        let mut threads = vec![begin()?];
        // One will do where there are no more.
        threads.extend((1..THREADS).map_while(|_| begin().ok()));
        Ok(Self { shared, threads, keeper })
    }

    /// Has it done after all that this shard was given before; the answer comes by the channel.
    pub(super) fn call(&self, log: LogId, call: CopyCall) {
        self.shared.give(log, Job::Call(call));
    }

    /// Puts nothing of the shard away, and nothing in its place, before these threads of its engine have ended.
    pub(super) fn after(&self, log: LogId, threads: Threads) {
        self.shared.give(log, Job::After(threads));
    }

    /// Has all threads end once everything is done, and answers them.
    pub(super) fn end(&mut self) -> Vec<JoinHandle<()>> {
        self.shared.work().is_all = true;
        self.shared.more.notify_all();
        let mut threads = std::mem::take(&mut self.threads);
        threads.extend(self.keeper.take().map(|(_, thread)| thread));
        threads
    }
}

/// Sees that old copies do not take the room that the logs need.
pub(in crate::runtime) fn leave_room(files: &Files) {
    if let Err(fault) = files.leave_room() {
        warn!(%fault, "old copies cannot make room for the logs");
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

    /// Waits for a job, and takes what its shard holds along. `None`: all is done.
    fn next(&self) -> Option<(LogId, Job, Held)> {
        let mut work = self.work();
        loop {
            while let Some(log) = work.ready.pop_front() {
                let job = work.jobs.get_mut(&log).and_then(VecDeque::pop_front);
                let Some(job) = job else { continue };
                return Some((log, job, work.held.remove(&log).unwrap_or_default()));
            }
            if work.is_all {
                // Whatever writes to their files ends with them.
                let held = std::mem::take(&mut work.held);
                drop(work);
                drop(held);
                return None;
            }
            work = self.more.wait(work).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// A job is done.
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

    /// Carries out what there is, until that is all.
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
                // Nobody waits for it when the node has ended.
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
                warn!(log = log.0, %fault, "staged files cannot be removed");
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
        let gone = || Fault::Io("the transfer has failed before".to_owned());
        Ok(match call {
            CopyCall::Receive { transfer, shape, stage } => {
                // One at a time of each kind; the thread that flushes the former has to end first.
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
                        info!(log = log.0, entry = at.index.0, "a restored file takes its place")
                    }
                    Err(fault) => {
                        warn!(log = log.0, %fault, "a restored file cannot take its place")
                    }
                }
                Some(CopyAnswer::Placed { stage: *stage, result })
            }
            CopyCall::Unstage(which) => {
                // An open file keeps its room when it has lost its name.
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
                    warn!(log = log.0, %fault, "files of old copies cannot be put away yet");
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

/// Of which transfer a call is.
fn transfer_of(call: &CopyCall) -> Option<u64> {
    match call {
        CopyCall::Receive { transfer, .. }
        | CopyCall::Write { transfer, .. }
        | CopyCall::Finish { transfer, .. }
        | CopyCall::FinishStage { transfer, .. } => Some(*transfer),
        _ => None,
    }
}

/// What is said when a call could not be carried out; nothing where nothing is answered.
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
