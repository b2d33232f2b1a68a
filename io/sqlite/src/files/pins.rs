//! The read transactions that pin a copy's WAL, and the means to end them.
//!
//! SQLite restarts a WAL only when no reader uses it. Every reader of a live copy that can last
//! therefore holds a [`WalPin`], through which the copy's writer ends it once the WAL reaches its
//! limit (see [`super::wal_limit`]).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use quorate_engine::{Fault, Work};
use rusqlite::Connection;

use super::wal_limit::WalLimit;
use crate::summary::SqlSummary;
use quorate_system::lock;

/// How long the writer waits for running statements when it asks readers to yield.
const YIELD_WAIT: Duration = Duration::from_millis(1);

/// The pins of all open copies. Readers know a copy only by its path.
static COPIES: Mutex<BTreeMap<PathBuf, Weak<WalPins>>> = Mutex::new(BTreeMap::new());

/// The activity of a reader.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost every read an allocation")]
pub enum ReadPurpose {
    /// A client's running query. It is summarized only if it has to be ended.
    Query(Work),
    /// A snapshot, with its last query. It must not keep that query's parameters in memory.
    Snapshot(SqlSummary),
    /// The named task, which reads the whole copy.
    Task(&'static str),
}

#[expect(clippy::large_enum_variant, reason = "a box would cost every read an allocation")]
enum PinState {
    /// No read transaction is open.
    Idle,
    /// A read transaction has been open since this time.
    Reading(Instant, ReadPurpose),
    /// The writer has ended the reader. This state is final, so a late interrupt does no harm.
    Ended { wal_bytes: u64 },
}

struct Pin {
    state: Mutex<PinState>,
    /// Makes the reader end its transaction. Called repeatedly on the writer's thread.
    release: Box<dyn Fn() + Send + Sync>,
    /// Asks the reader to end its transaction if that does no harm.
    try_yield: Option<Box<dyn Fn() -> Yielded + Send + Sync>>,
}

/// Whether a reader has voluntarily ended its transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Yielded {
    /// It has ended its transaction.
    Yes,
    /// It keeps its transaction.
    No,
    /// It is running a statement.
    NotYet,
}

/// A reader that was ended because it pinned the WAL.
#[derive(Debug)]
pub struct EndedReader {
    /// Why it was reading.
    pub purpose: ReadPurpose,
    /// For how long it had been reading.
    pub age: Duration,
    /// The size of the WAL that it held back.
    pub wal_bytes: u64,
}

/// The pins of one copy.
#[derive(Default)]
pub(super) struct WalPins {
    pins: Mutex<Vec<Weak<Pin>>>,
    /// Kept here because readers outlive an engine that is closed while idle.
    limit: Mutex<WalLimit>,
}

impl WalPins {
    pub(super) fn of(path: &Path) -> Arc<Self> {
        let mut copies = lock(&COPIES);
        copies.get(path).and_then(Weak::upgrade).unwrap_or_else(|| {
            let pins = Arc::default();
            copies.retain(|_, copy| copy.strong_count() > 0);
            copies.insert(path.to_owned(), Arc::downgrade(&pins));
            pins
        })
    }

    pub(super) fn limit(&self) -> MutexGuard<'_, WalLimit> {
        lock(&self.limit)
    }

    fn all(&self) -> Vec<Arc<Pin>> {
        lock(&self.pins).iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether a task is reading the copy.
    pub(super) fn has_task(&self) -> bool {
        let is_task = |pin: &Arc<Pin>| {
            matches!(*lock(&pin.state), PinState::Reading(_, ReadPurpose::Task(_)))
        };
        self.all().iter().any(is_task)
    }

    /// Ends the transactions of the readers that do not mind.
    pub(super) fn ask_to_yield(&self) {
        let (mut pins, start) = (self.all(), Instant::now());
        pins.retain(|pin| pin.try_yield.is_some());
        while !pins.is_empty() && start.elapsed() < YIELD_WAIT {
            pins.retain(|pin| {
                // The reader cannot begin another transaction while the state is locked.
                let mut state = lock(&pin.state);
                let (PinState::Reading(..), Some(try_yield)) = (&*state, &pin.try_yield) else {
                    return false;
                };
                let yielded = try_yield();
                if yielded == Yielded::Yes {
                    *state = PinState::Idle;
                }
                yielded == Yielded::NotYet
            });
            std::thread::yield_now();
        }
    }

    /// Ends the readers that have reached `age_max`, and passes each to `on_end`. Returns whether
    /// any reader may still have a transaction open.
    pub(super) fn end_readers(
        &self,
        age_max: Duration,
        wal_bytes: u64,
        on_end: &mut dyn FnMut(EndedReader),
    ) -> bool {
        let mut is_pinned = false;
        for pin in self.all() {
            let mut state = lock(&pin.state);
            is_pinned |= !matches!(*state, PinState::Idle);
            let mut ended = None;
            if let PinState::Reading(since, purpose) = &*state
                && since.elapsed() >= age_max
            {
                let (purpose, age) = (purpose.clone(), since.elapsed());
                ended = Some(EndedReader { purpose, age, wal_bytes });
                *state = PinState::Ended { wal_bytes };
            }
            let must_release = matches!(*state, PinState::Ended { .. });
            drop(state);
            if must_release {
                (pin.release)();
            }
            ended.into_iter().for_each(&mut *on_end);
        }
        is_pinned
    }
}

/// Registers the read transactions of one connection, so that the copy's writer can end them.
pub struct WalPin {
    pin: Arc<Pin>,
    copy: Arc<WalPins>,
}

impl WalPin {
    /// Registers a reader of the copy at `path`. `release` must interrupt the reader or close its
    /// connection, without waiting for it.
    pub fn new(path: &Path, release: impl Fn() + Send + Sync + 'static) -> Self {
        Self::register(path, Box::new(release), None)
    }

    /// Like [`Self::new`], for a reader that `try_yield` asks to step aside for a checkpoint. That
    /// must not block either.
    pub fn yielding(
        path: &Path,
        release: impl Fn() + Send + Sync + 'static,
        try_yield: impl Fn() -> Yielded + Send + Sync + 'static,
    ) -> Self {
        Self::register(path, Box::new(release), Some(Box::new(try_yield)))
    }

    fn register(
        path: &Path,
        release: Box<dyn Fn() + Send + Sync>,
        try_yield: Option<Box<dyn Fn() -> Yielded + Send + Sync>>,
    ) -> Self {
        let pin = Arc::new(Pin { state: Mutex::new(PinState::Idle), release, try_yield });
        let copy = WalPins::of(path);
        let mut pins = lock(&copy.pins);
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        drop(pins);
        Self { pin, copy }
    }

    /// Registers a task that begins now, and keeps running statements on `conn` until it ends.
    pub(crate) fn for_task(path: &Path, conn: &Connection, name: &'static str) -> Self {
        let interrupt = conn.get_interrupt_handle();
        let pin = Self::new(path, move || interrupt.interrupt());
        pin.begin(ReadPurpose::Task(name));
        pin
    }

    /// Records that a transaction begins, or continues for another purpose.
    pub fn begin(&self, purpose: ReadPurpose) {
        match &mut *lock(&self.pin.state) {
            state @ PinState::Idle => *state = PinState::Reading(Instant::now(), purpose),
            PinState::Reading(_, previous) => *previous = purpose,
            PinState::Ended { .. } => {}
        }
    }

    /// Records that the transaction is over.
    pub fn finish(&self) {
        let mut state = lock(&self.pin.state);
        if let PinState::Reading(..) = *state {
            *state = PinState::Idle;
        }
    }

    /// Fails if the reader was ended. Call before using its result, because SQLite can report an
    /// interrupt as corruption.
    ///
    /// # Errors
    /// [`Fault::ReaderEnded`]. The connection must then be closed.
    pub fn check(&self) -> Result<(), Fault> {
        match *lock(&self.pin.state) {
            PinState::Ended { wal_bytes } => Err(Fault::ReaderEnded { wal_bytes }),
            PinState::Idle | PinState::Reading(..) => Ok(()),
        }
    }

    /// Whether the WAL is halfway to the size at which a task is ended, so that the task should
    /// hurry or release the copy.
    pub(crate) fn is_urgent(&self) -> bool {
        self.copy.limit().is_urgent()
    }
}
