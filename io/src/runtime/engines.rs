//! The engines of the copies that a node holds: a writing thread for each, and those that read.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::engine::{
    ContentHash, Engine as _, Executed, Fault, HashScope, Outcome, Position, SqlError,
    SqlErrorKind, SqlLimits, Stepped, Transaction,
};
use quorate_core::shard::{Answer, Call, CallKind};
use quorate_core::{Generation, LogId};
use tokio::sync::mpsc::UnboundedSender;
use tracing::warn;

use super::copies::leave_room;
use super::mailbox::{Receiver, Sender, mailbox};
use super::readers::{Query, Readers};
use crate::copies::Files;
use crate::engine::{Hashing, SqliteEngine, look_through, unwound, without_panic};

/// A copy of which nothing has been asked for so long gives back the memory that it holds for speed.
pub(super) const IDLE: Duration = Duration::from_secs(60);

/// An owner whose logs have hardly any room left says for so long that its copy cannot be written, so that another
/// server takes the shard over if it can. From then on it refuses what writes, and all else goes on.
const HANDS_OVER: Duration = Duration::from_secs(3);
/// A copy that may be damaged is looked through for a day at most.
const LOOKS_THROUGH_MS: u64 = 86_400_000;
/// If nothing was to be written for so long, it says so anew.
const FORGETS: Duration = Duration::from_secs(60);

/// An answer on its way to the node: of whose copy, to a call of which epoch.
pub(super) type Answered = (LogId, u64, Answer);

struct Copy {
    /// The one that was last asked for.
    live: Generation,
    writer: Sender<Call>,
    readers: Readers,
    closing: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Copy {
    /// Nobody can call it any more.
    fn end(self) -> Threads {
        let mut threads = self.readers.end();
        threads.push(self.thread);
        Threads(threads)
    }
}

/// The threads of a copy. They end by themselves when nobody can call them any more.
pub(super) struct Threads(Vec<JoinHandle<()>>);

/// All engines of a node. Calls are bounded by the node: so many for each copy.
pub(super) struct Engines {
    files: Files,
    copies: BTreeMap<LogId, Copy>,
    answers: UnboundedSender<Answered>,
}

impl Engines {
    /// For the copies in the data directory `dir`.
    pub(super) fn new(dir: &Path, answers: UnboundedSender<Answered>) -> Self {
        Self { files: Files::new(dir), copies: BTreeMap::new(), answers }
    }

    /// Has the engine of a copy do something; the answer comes by the channel.
    pub(super) fn call(&mut self, log: LogId, call: Call) {
        let started = match self.copies.entry(log) {
            Entry::Occupied(copy) => Ok(copy.into_mut()),
            Entry::Vacant(place) => {
                start(&self.files, log, &self.answers).map(|copy| place.insert(copy))
            }
        };
        let copy = match started {
            Ok(copy) => copy,
            Err(error) => {
                warn!(log = log.0, %error, "no thread for a copy: its database is not served here");
                // It is no reason to fetch another copy.
                let limit = "raise the limit of tasks (TasksMax, ulimit -u)";
                let fault = Fault::Full(format!("no thread for the copy: {error}; {limit}"));
                let _ = self.answers.send((log, call.epoch, Answer::Failed(fault)));
                return;
            }
        };
        let Call { epoch, what } = call;
        // The threads end only when this end of their mailboxes is dropped.
        match what {
            CallKind::Query(id, transaction) => {
                let path = self.files.copy(log, copy.live);
                copy.readers.ask(Query { epoch, path, id, transaction, snapshot: None });
            }
            CallKind::QuerySnapshot(id, key, transaction) => {
                let path = self.files.copy(log, copy.live);
                let snapshot = Some(copy.readers.snapshot(key));
                copy.readers.ask(Query { epoch, path, id, transaction, snapshot });
            }
            CallKind::CloseSnapshot(key) => copy.readers.close_snapshot(key),
            what => {
                if let CallKind::Open { generation, .. } = what {
                    copy.live = generation;
                    copy.readers.close();
                }
                copy.writer.send(Call { epoch, what });
            }
        }
    }

    /// Closes the engine of a copy that is not the node's any more. Statements that run are stopped, for
    /// nobody is told of them; what its threads are at besides may take a while. Its files are in use
    /// until they have ended.
    pub(super) fn close(&mut self, log: LogId) -> Option<Threads> {
        let copy = self.copies.remove(&log)?;
        copy.closing.store(true, Ordering::Relaxed);
        Some(copy.end())
    }

    /// Closes all of them. What runs or is applied is stopped, for an index may take an hour; what is being
    /// committed is finished first.
    pub(super) fn shutdown(&mut self) {
        let copies = std::mem::take(&mut self.copies);
        copies.values().for_each(|copy| copy.closing.store(true, Ordering::Relaxed));
        copies.into_values().for_each(|copy| copy.end().join());
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl Threads {
    /// Waits until they have ended.
    pub(super) fn join(self) {
        for thread in self.0 {
            if thread.join().is_err() {
                warn!("the thread of a database engine has panicked");
            }
        }
    }
}

fn start(files: &Files, log: LogId, answers: &UnboundedSender<Answered>) -> std::io::Result<Copy> {
    let (writer, calls) = mailbox();
    let files = files.clone();
    let closing = Arc::new(AtomicBool::new(false));
    let readers = Readers::start(log, Arc::clone(&closing), answers.clone())?;
    let writing = Writing {
        files,
        log,
        generation: Generation::ZERO,
        closing: Arc::clone(&closing),
        overgrown: readers.overgrown(),
        hashing: None,
        engine: None,
        failed: None,
        is_doubtful: false,
        looking: None,
        no_room: None,
    };
    let to = answers.clone();
    let name = format!("shard {} writes", log.0);
    let thread = Builder::new().name(name).spawn(move || write(writing, log, calls, &to))?;
    Ok(Copy { live: Generation::ZERO, writer, readers, closing, thread })
}

/// What whoever asks for something before the copy is open is told.
const CLOSED: Fault = Fault::Misuse { call: "something", state: "the copy is not open" };

struct Writing {
    files: Files,
    log: LogId,
    /// The one that is open.
    generation: Generation,
    closing: Arc<AtomicBool>,
    /// Tells those who read that the WAL is far too long.
    overgrown: Arc<AtomicBool>,
    /// The hash that was last asked for.
    hashing: Option<Hashing>,
    engine: Option<SqliteEngine>,
    /// The epoch in which a call has failed: nothing more of it is done.
    failed: Option<u64>,
    /// The disk has failed it since it was opened last.
    is_doubtful: bool,
    /// Whoever looks whether the copy is damaged, as SQLite has said.
    looking: Option<JoinHandle<Result<Position, Fault>>>,
    /// Since when there has been no room for what was to be written, and when that was found last.
    no_room: Option<(Instant, Instant)>,
}

fn write(
    mut writing: Writing,
    log: LogId,
    mut calls: Receiver<Call>,
    answers: &UnboundedSender<Answered>,
) {
    while let Some(Call { epoch, what }) = calls.receive_or(IDLE, || writing.rest()) {
        if writing.failed == Some(epoch) {
            continue;
        }
        if let CallKind::Hash(mark, scope) = what {
            let to = answers.clone();
            let tell = move |hash| {
                // Whoever asked is gone with the node.
                let _ = to.send((log, epoch, Answer::Hashed(mark, hash)));
            };
            writing.hash(log, scope, tell);
            continue;
        }
        let answer = without_panic(|| writing.carry_out(what)).unwrap_or_else(|fault| {
            if !writing.closing.load(Ordering::Relaxed) {
                warn!(log = log.0, %fault, "a database engine has failed");
            }
            writing.failed = Some(epoch);
            writing.is_doubtful |= matches!(fault, Fault::Io(_) | Fault::Full(_));
            writing.engine = None;
            Answer::Failed(fault)
        });
        if answers.send((log, epoch, answer)).is_err() {
            return;
        }
    }
}

impl Writing {
    fn rest(&mut self) {
        let Some(engine) = &mut self.engine else { return };
        if let Err(fault) = engine.rest() {
            warn!(log = self.log.0, %fault, "a database at rest cannot be written: it is opened again");
            (self.engine, self.is_doubtful) = (None, true);
        }
    }

    fn carry_out(&mut self, what: CallKind) -> Result<Answer, Fault> {
        if let CallKind::Open { generation, create } = what {
            self.looking = None;
            return self.open(generation, create);
        }
        if let Some(looked) = self.looking.take_if(|looking| looking.is_finished())
            && let Ok(Err(damage @ Fault::Corrupt(_))) = looked.join()
        {
            return Err(damage);
        }
        let Some(engine) = &mut self.engine else { return Err(CLOSED) };
        Ok(match what {
            CallKind::Execute(batch, limits) => {
                let executed = self.execute(&batch, &limits)?;
                Answer::Executed(self.with_room(executed)?)
            }
            CallKind::Begin(rights, time) => {
                let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
                let limits = SqlLimits { rights, time_ms, ..SqlLimits::default() };
                engine.begin(&limits).map(|()| Answer::Begun)?
            }
            CallKind::Step(statements) => {
                let stood = engine.position();
                Answer::Stepped(match engine.step(&statements) {
                    Err(Fault::Corrupt(said)) => {
                        let error = self.not_damaged(stood, said)?;
                        Stepped { rows: Vec::new(), error: Some(error), lost: true }
                    }
                    stepped => stepped?,
                })
            }
            CallKind::Finish => {
                let stood = engine.position();
                let executed = match engine.finish() {
                    Err(Fault::Corrupt(said)) => refused(self.not_damaged(stood, said)?),
                    executed => executed?,
                };
                Answer::Executed(self.with_room(executed)?)
            }
            CallKind::Commit(at, notes) => engine.commit(at, &notes).map(|()| Answer::Committed)?,
            CallKind::Rollback => engine.rollback().map(|()| Answer::RolledBack)?,
            CallKind::Apply(entries, notes) => {
                engine.apply(&entries, &notes).map(|()| Answer::Applied)?
            }
            CallKind::Sync => {
                let synced = engine.sync()?;
                if engine.is_overgrown() {
                    self.overgrown.store(true, Ordering::SeqCst);
                }
                Answer::Synced(synced)
            }
            CallKind::Open { .. }
            | CallKind::Query(..)
            | CallKind::QuerySnapshot(..)
            | CallKind::CloseSnapshot(_)
            | CallKind::Hash(..) => {
                unreachable!("handled elsewhere")
            }
        })
    }

    /// Runs a batch. One at which the engine panics would be run again and again, and those beside it with it:
    /// so the engine is opened anew, and runs the first by itself, which is answered whatever comes of it.
    fn execute(&mut self, batch: &[Transaction], limits: &SqlLimits) -> Result<Executed, Fault> {
        let Some(engine) = &mut self.engine else { return Err(CLOSED) };
        let stood = engine.position();
        let (said, is_corrupt) = match unwound(|| engine.execute(batch, limits)) {
            Ok(Err(Fault::Corrupt(said))) => (said, true),
            Ok(result) => return result,
            Err(said) => (said, false),
        };
        let error = match batch {
            [_] if is_corrupt => self.not_damaged(stood, said)?,
            _ => self.open_again(stood, said)?,
        };
        match batch {
            [first, _, ..] => self.execute(std::slice::from_ref(first), limits),
            _ => Ok(refused(error)),
        }
    }

    /// Opens the engine anew after a transaction at which it has failed; what to tell whoever sent that.
    fn open_again(&mut self, stood: Position, said: String) -> Result<SqlError, Fault> {
        warn!(log = self.log.0, said, "a transaction has failed, and the engine is opened again");
        self.open(self.generation, false)?;
        if self.engine.as_ref().is_none_or(|engine| engine.position() != stood) {
            // Whoever is told so has it opened again, and goes on from the log.
            return Err(Fault::Io(format!("{said}; its last commits are not in the file")));
        }
        Ok(SqlError { kind: SqlErrorKind::Engine, code: 0, message: said, statement: 0 })
    }

    /// The same where SQLite takes the copy for damaged. It says so too when a full-text index cannot compile a
    /// statement of its own: one server after the other would throw its copy away. So it is looked through, beside all
    /// else, and goes on until damage is found.
    fn not_damaged(&mut self, stood: Position, said: String) -> Result<SqlError, Fault> {
        let error = self.open_again(stood, said)?;
        if self.looking.is_none() {
            let (path, closing) =
                (self.files.copy(self.log, self.generation), Arc::clone(&self.closing));
            let look = move || look_through(&path, &closing, LOOKS_THROUGH_MS);
            let looking = Builder::new().name(format!("shard {} is looked at", self.log.0));
            let looking = looking.spawn(look);
            self.looking = Some(looking.map_err(|_| Fault::Corrupt(error.message.clone()))?);
        }
        let message = format!("{}. Whether it is damaged is being looked into", error.message);
        Ok(SqlError { message, ..error })
    }

    /// What was run, if there is room for it in the logs. Otherwise nothing of it is left: a log that fills its
    /// disk ends the node, and nobody could even drop a database then.
    fn with_room(&mut self, executed: Executed) -> Result<Executed, Fault> {
        if executed.effects.is_empty() || self.files.no_room_for_logs().is_none() {
            return Ok(executed);
        }
        leave_room(&self.files);
        let Some(message) = self.files.no_room_for_logs() else { return Ok(executed) };
        let now = Instant::now();
        let known = self.no_room.filter(|(_, last)| now.duration_since(*last) < FORGETS);
        let since = known.map_or(now, |(since, _)| since);
        self.no_room = Some((since, now));
        if now.duration_since(since) < HANDS_OVER {
            return Err(Fault::Full(message));
        }
        let Some(engine) = &mut self.engine else { return Err(CLOSED) };
        engine.rollback()?;
        let error = SqlError { kind: SqlErrorKind::Engine, code: 0, message, statement: 0 };
        let refused = |outcome: Outcome| outcome.and(Err(error.clone()));
        let mut outcomes: Vec<Outcome> = executed.outcomes.into_iter().map(refused).collect();
        if outcomes.is_empty() {
            // Something was to be done before the first could run, which would be tried again for ever.
            outcomes.push(Err(error));
        }
        Ok(Executed { outcomes, effects: Bytes::new() })
    }

    /// Has the content as it is now hashed on a thread of its own, one at a time.
    fn hash(
        &mut self,
        log: LogId,
        scope: HashScope,
        tell: impl FnOnce(Result<ContentHash, Fault>) + Send + Clone + 'static,
    ) {
        let busy = self.hashing.as_ref().is_some_and(|hashing| !hashing.is_finished());
        let view = match &self.engine {
            _ if busy => Err(Fault::Io("an earlier hash of this copy is still under way".into())),
            Some(engine) => engine.view(scope),
            None => Err(Fault::Misuse { call: "hash", state: "the copy is not open" }),
        };
        let name = format!("shard {} hashes", log.0);
        let told = tell.clone();
        match view.and_then(|view| Hashing::start(view, name, tell)) {
            Ok(hashing) => self.hashing = Some(hashing),
            Err(fault) => told(Err(fault)),
        }
    }

    fn open(&mut self, generation: Generation, create: bool) -> Result<Answer, Fault> {
        self.engine = None;
        let mut engine = match create {
            true => self.files.create(self.log, generation)?,
            false if self.is_doubtful => self.files.open_after_a_fault(self.log, generation)?,
            false => self.files.open(self.log, generation)?,
        };
        self.is_doubtful = false;
        engine.ends_with(Arc::clone(&self.closing))?;
        let (position, notes) = (engine.position(), engine.notes()?);
        (self.engine, self.generation) = (Some(engine), generation);
        Ok(Answer::Opened(position, notes))
    }
}

/// A transaction of which nothing is left.
fn refused(error: SqlError) -> Executed {
    Executed { outcomes: vec![Err(error)], effects: Bytes::new() }
}

#[cfg(test)]
mod tests;
