//! The workspaces of a copy: which transaction has which connection, and the unused ones.
//!
//! The core makes one call at a time for a workspace, so a connection is simply taken out of the map
//! while it is in use.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_node::engine::{Fault, SnapshotKey, Work};

use quorate_sqlite::spool::Spooler;
use quorate_sqlite::{ReadPurpose, SqlSummary, WalPin, Workspace, Yielded, panic_to_fault};
use quorate_system::lock;

/// A connection that no transaction has used for this long is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);

/// A workspace and its registration with the copy's WAL.
pub(super) struct Connection {
    /// The epoch in which it was opened. A later epoch may use a different file.
    epoch: u64,
    /// Shared with the writer, which ends transactions that keep the WAL from restarting.
    workspace: Arc<Mutex<Workspace>>,
    pin: WalPin,
}

impl Connection {
    pub(super) fn open(
        (path, epoch): (&Path, u64),
        (closing, spooler): (Arc<AtomicBool>, Spooler),
    ) -> Result<Self, Fault> {
        let mut workspace = Workspace::open(path)?;
        workspace.attach(closing, spooler);
        let (interrupt, watch) = (workspace.interrupt_handle(), workspace.watch());
        let workspace = Arc::new(Mutex::new(workspace));
        let shared = Arc::downgrade(&workspace);
        let close = move |only_dispensable: bool| {
            let Some(workspace) = shared.upgrade() else { return Yielded::Yes };
            let Ok(mut workspace) = workspace.try_lock() else { return Yielded::NotYet };
            if only_dispensable && !workspace.is_dispensable() {
                return Yielded::No;
            }
            // If this fails, the next step replaces the connection.
            if workspace.close().is_ok() { Yielded::Yes } else { Yielded::No }
        };
        let force = close.clone();
        let release = move || {
            if force(false) == Yielded::NotYet {
                interrupt.interrupt();
                watch.expire();
            }
        };
        let pin = WalPin::yielding(path, release, move || close(true));
        Ok(Self { epoch, workspace, pin })
    }

    pub(super) fn workspace(&self) -> MutexGuard<'_, Workspace> {
        lock(&self.workspace)
    }

    pub(super) fn is_usable(&self, epoch: u64) -> bool {
        self.epoch == epoch && self.pin.check().is_ok() && !self.workspace().has_failed()
    }

    /// Calls `run`, which runs `step` in the workspace, and holds the pin while its transaction is open.
    pub(super) fn step<T>(
        &self,
        step: &Work,
        run: impl FnOnce(&mut Workspace) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut workspace = self.workspace();
        if !workspace.is_open() || !workspace.is_dispensable() {
            self.pin.begin(ReadPurpose::Snapshot(SqlSummary::of(step)));
        }
        let result = panic_to_fault(|| run(&mut workspace));
        if !workspace.is_open() {
            self.pin.finish();
        }
        drop(workspace);
        self.pin.check().and(result)
    }

    /// Rolls back its transaction by calling `close`.
    pub(super) fn close(&self, close: fn(&mut Workspace) -> Result<(), Fault>) {
        let mut workspace = self.workspace();
        // A workspace that has failed is not used again.
        _ = close(&mut workspace);
        self.pin.finish();
    }
}

/// The workspaces of one copy.
#[derive(Default)]
pub(super) struct Workspaces {
    assigned: Mutex<BTreeMap<SnapshotKey, Connection>>,
    /// With the time of their last use; the most recent is last.
    unused: Mutex<VecDeque<(Connection, Instant)>>,
}

impl Workspaces {
    /// Takes the connection that holds the workspace `key`.
    pub(super) fn take(&self, key: SnapshotKey) -> Option<Connection> {
        lock(&self.assigned).remove(&key)
    }

    /// Like [`Self::take`], or else takes any unused connection.
    pub(super) fn take_or_reuse(&self, key: SnapshotKey) -> Option<Connection> {
        self.take(key).or_else(|| lock(&self.unused).pop_back().map(|(connection, _)| connection))
    }

    pub(super) fn assign(&self, key: SnapshotKey, connection: Connection) {
        lock(&self.assigned).insert(key, connection);
    }

    /// Keeps a connection without a transaction for reuse, if it is usable in the current `epoch`.
    /// Returns a connection for the caller to drop, which may block.
    pub(super) fn recycle(
        &self,
        connection: Connection,
        epoch: impl Fn() -> u64,
    ) -> Option<Connection> {
        let (now, mut unused) = (Instant::now(), lock(&self.unused));
        if !connection.is_usable(epoch()) {
            return Some(connection);
        }
        unused.push_back((connection, now));
        unused.pop_front_if(|(_, since)| now - *since >= UNUSED_TIMEOUT).map(|(oldest, _)| oldest)
    }

    pub(super) fn has_unused(&self) -> bool {
        !lock(&self.unused).is_empty()
    }

    pub(super) fn close_unused(&self) {
        let connections = std::mem::take(&mut *lock(&self.unused));
        drop(connections);
    }
}
