//! Runs the SQLite engines of a node's copies. Each copy has one writer thread and its own reader
//! threads.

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

/// A copy that is idle for this long releases its caches.
pub(super) const IDLE: Duration = Duration::from_secs(60);

/// When disk space for the logs runs low, the owner reports a write fault for this long so that
/// another server can take over the shard. After that it rejects writes and keeps serving
/// everything else.
const HANDS_OVER: Duration = Duration::from_secs(3);
/// Time limit of the background integrity check of a suspect copy: one day.
const LOOKS_THROUGH_MS: u64 = 86_400_000;
/// After this long without a write hitting low disk space, the next one starts a new handover
/// period.
const FORGETS: Duration = Duration::from_secs(60);

/// An engine's response, tagged with its shard's log and the epoch of the call.
pub(super) type Answered = (LogId, u64, Answer);

struct Copy {
    /// The most recently opened generation.
    live: Generation,
    writer: Sender<Call>,
    readers: Readers,
    closing: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Copy {
    /// Closes the mailboxes and returns the threads, which then exit.
    fn end(self) -> Threads {
        let mut threads = self.readers.end();
        threads.push(self.thread);
        Threads(threads)
    }
}

/// The threads of one copy. They exit once their mailboxes are closed.
pub(super) struct Threads(Vec<JoinHandle<()>>);

/// All engines of a node. The queues are unbounded, because the core limits the calls in flight per
/// copy.
pub(super) struct Engines {
    files: Files,
    copies: BTreeMap<LogId, Copy>,
    answers: UnboundedSender<Answered>,
}

impl Engines {
    /// Creates an empty set of engines for the data directory `dir`.
    pub(super) fn new(dir: &Path, answers: UnboundedSender<Answered>) -> Self {
        Self { files: Files::new(dir), copies: BTreeMap::new(), answers }
    }

    /// Sends a call to a copy's engine, starting its threads if necessary. The result arrives on
    /// the response channel.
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
                warn!(log = log.0, %error, "cannot spawn engine threads; shard is unavailable on this node");
                // Report exhausted resources rather than an I/O fault, because a new copy would not
                // help.
                let limit = "raise the process limit (TasksMax, ulimit -u)";
                let fault = Fault::Full(format!("cannot spawn engine threads: {error}; {limit}"));
                let _ = self.answers.send((log, call.epoch, Answer::Failed(fault)));
                return;
            }
        };
        let Call { epoch, what } = call;
        // Sending cannot fail: the threads run until these mailboxes are dropped.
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

    /// Closes the engine of a copy that this node no longer holds. Running statements are
    /// interrupted, because their results are no longer needed. Other work may take longer, and the
    /// copy's files stay in use until the returned threads have exited.
    pub(super) fn close(&mut self, log: LogId) -> Option<Threads> {
        let copy = self.copies.remove(&log)?;
        copy.closing.store(true, Ordering::Relaxed);
        Some(copy.end())
    }

    /// Closes all engines and waits for their threads. Running statements and log application are
    /// interrupted, because building an index can take an hour. A commit in progress is completed.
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
    /// Waits for the threads to exit.
    pub(super) fn join(self) {
        for thread in self.0 {
            if thread.join().is_err() {
                warn!("engine thread panicked");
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
    let name = format!("shard-{}-write", log.0);
    let thread = Builder::new().name(name).spawn(move || write(writing, log, calls, &to))?;
    Ok(Copy { live: Generation::ZERO, writer, readers, closing, thread })
}

/// The fault for a call that arrives while the copy is not open.
const CLOSED: Fault = Fault::Misuse { call: "something", state: "the copy is not open" };

struct Writing {
    files: Files,
    log: LogId,
    /// The generation that is open.
    generation: Generation,
    closing: Arc<AtomicBool>,
    /// Set to tell the readers that the WAL has grown too large.
    overgrown: Arc<AtomicBool>,
    /// The most recent content hash computation.
    hashing: Option<Hashing>,
    engine: Option<SqliteEngine>,
    /// The epoch in which a call failed. Later calls of that epoch are dropped.
    failed: Option<u64>,
    /// Whether a disk error has occurred since the copy was last opened.
    is_doubtful: bool,
    /// The background integrity check, started after SQLite reported corruption.
    looking: Option<JoinHandle<Result<Position, Fault>>>,
    /// When a write first and most recently found too little disk space for the logs.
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
                // The receiver is gone if the node has stopped.
                let _ = to.send((log, epoch, Answer::Hashed(mark, hash)));
            };
            writing.hash(log, scope, tell);
            continue;
        }
        let answer = without_panic(|| writing.carry_out(what)).unwrap_or_else(|fault| {
            if !writing.closing.load(Ordering::Relaxed) {
                warn!(log = log.0, %fault, "database engine failed");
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
            warn!(log = self.log.0, %fault, "cannot flush idle database; it will be reopened");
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

    /// Executes a batch. A transaction that makes the engine panic would otherwise be retried
    /// forever, together with the rest of its batch. So after a panic the engine is reopened and
    /// the first transaction is run alone, which always produces a result for it.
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

    /// Reopens the engine after a transaction crashed it. Returns the error for that transaction's
    /// client.
    fn open_again(&mut self, stood: Position, said: String) -> Result<SqlError, Fault> {
        warn!(log = self.log.0, said, "transaction crashed the engine; reopening");
        self.open(self.generation, false)?;
        if self.engine.as_ref().is_none_or(|engine| engine.position() != stood) {
            // The fault makes the core reopen the copy and replay the missing entries from the log.
            return Err(Fault::Io(format!(
                "{said}; the most recent commits are missing from the reopened file"
            )));
        }
        Ok(SqlError { kind: SqlErrorKind::Engine, code: 0, message: said, statement: 0 })
    }

    /// Like [`Self::open_again`], for a transaction on which SQLite reported corruption.
    ///
    /// SQLite also reports corruption when a full-text index cannot prepare one of its internal
    /// statements. Trusting that would make one server after another discard a healthy copy. So an
    /// integrity check runs in the background, and the copy stays in use unless it finds
    /// corruption.
    fn not_damaged(&mut self, stood: Position, said: String) -> Result<SqlError, Fault> {
        let error = self.open_again(stood, said)?;
        if self.looking.is_none() {
            let (path, closing) =
                (self.files.copy(self.log, self.generation), Arc::clone(&self.closing));
            let look = move || look_through(&path, &closing, LOOKS_THROUGH_MS);
            let looking = Builder::new().name(format!("shard-{}-check", self.log.0));
            let looking = looking.spawn(look);
            self.looking = Some(looking.map_err(|_| Fault::Corrupt(error.message.clone()))?);
        }
        let message =
            format!("{}; an integrity check of the database has been started", error.message);
        Ok(SqlError { message, ..error })
    }

    /// Returns `executed` if the logs have enough disk space, and otherwise rolls it back and fails
    /// its transactions. A full disk would stop the node, and then not even a database could be
    /// dropped to free space.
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
            // The batch produced only preparatory work. Fail its first transaction, or it would be
            // retried forever.
            outcomes.push(Err(error));
        }
        Ok(Executed { outcomes, effects: Bytes::new() })
    }

    /// Hashes the current content on a separate thread. Only one hash runs at a time.
    fn hash(
        &mut self,
        log: LogId,
        scope: HashScope,
        tell: impl FnOnce(Result<ContentHash, Fault>) + Send + Clone + 'static,
    ) {
        let busy = self.hashing.as_ref().is_some_and(|hashing| !hashing.is_finished());
        let view = match &self.engine {
            _ if busy => Err(Fault::Io("an earlier hash of this copy is still running".into())),
            Some(engine) => engine.view(scope),
            None => Err(Fault::Misuse { call: "hash", state: "the copy is not open" }),
        };
        let name = format!("shard-{}-hash", log.0);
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

/// The result of a single transaction that failed and has no effects.
fn refused(error: SqlError) -> Executed {
    Executed { outcomes: vec![Err(error)], effects: Bytes::new() }
}

#[cfg(test)]
mod tests;
