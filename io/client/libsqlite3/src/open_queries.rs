//! Keeps a connection on one state of the database while one of its queries is open.
//!
//! In SQLite, a query that has not been stepped to its end or reset holds a snapshot, also outside a transaction. The
//! connection's other queries read it too, and its writes fail with `SQLITE_BUSY_SNAPSHOT` if another connection has
//! written since. Here a query has ended on the server before its first row is read, so the connection keeps a
//! [snapshot](crate::snapshot) of its own.
//!
//! To hold that open costs each query a second request, and most are read to their end at once. So only those hold it
//! that have been seen beside another statement, or that are too new to tell. For any other, it is opened when it is
//! needed. If the data has changed by then, the statement that needs it fails.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::connection::RemoteConnection;
use crate::error::Result;
use crate::prepared::Prepared;
use crate::shape::Shape;

/// The number of runs after which a query that has always been read at once is expected to stay so.
const TRIAL_RUNS: u32 = 8;
/// The number of such runs in a process, until one of them pays. It bounds their cost if no text ever repeats.
pub(crate) const TRIAL_RUNS_IN_ALL: u32 = 1_000;

/// Each with the address of its handle, and with its shape unless it is certain to hold a snapshot.
#[derive(Default)]
pub(crate) struct OpenQueries(Vec<(usize, Option<Arc<Shape>>)>);

impl OpenQueries {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of them is a blob handle or a download.
    pub(crate) fn has_handle(&self) -> bool {
        self.0.iter().any(|(_, shape)| shape.is_none())
    }

    pub(crate) fn open(&mut self, id: usize, shape: Option<&Arc<Shape>>) {
        if self.0.iter().all(|(other, _)| *other != id) {
            self.0.push((id, shape.cloned()));
        }
    }
}

impl RemoteConnection {
    /// Whether a query that is about to run should hold its snapshot open.
    pub(crate) fn is_expected_to_stay_open(&self, shape: &Shape) -> bool {
        let database = self.link.last_database();
        let spend = || database.trial_runs.try_update(Relaxed, Relaxed, |it| it.checked_sub(1));
        // A trial would send a local read to the network.
        shape.has_stayed_open.load(Relaxed)
            || database.local.is_none()
                && shape.trial_runs.load(Relaxed) < TRIAL_RUNS
                && !self.has_transaction()
                && shape.trial_runs.fetch_add(1, Relaxed) < TRIAL_RUNS
                && spend().is_ok()
    }

    /// Whether an open query holds a snapshot of the main database. One of a `WITH` clause or of a temporary
    /// table, for example, does not. The query that is `running` is not examined for that.
    fn has_reader(&mut self, running: Option<usize>) -> bool {
        let mut has_reader = false;
        for at in 0..self.open_queries.0.len() {
            let (id, shape) = &self.open_queries.0[at];
            let Some(shape) = (Some(*id) != running).then(|| shape.clone()).flatten() else {
                has_reader |=
                    shape.as_ref().is_none_or(|it| it.holds_snapshot.get() != Some(&false));
                continue;
            };
            if shape.holds_snapshot.get().is_none()
                && let Ok([footprint]) = self.footprints([&shape])
            {
                shape.holds_snapshot.get_or_init(|| footprint.holds_snapshot);
            }
            // One that can no longer be compiled has read a table that was dropped since.
            if shape.holds_snapshot.get() != Some(&false) {
                has_reader = true;
                shape.has_stayed_open.store(true, Relaxed);
                self.link.last_database().trial_runs.store(TRIAL_RUNS_IN_ALL, Relaxed);
            }
        }
        has_reader
    }

    /// Before a statement: gives up the snapshot unless that must read it. Returns whether there is one.
    pub(crate) fn keep_snapshot_if_needed(&mut self, running: Option<usize>) -> bool {
        if !self.has_reader(running) && !self.has_transaction() {
            self.link.forget_snapshot();
        }
        self.link.snapshot.is_known()
    }

    /// After a statement that may have committed or ended a transaction: moves the snapshot of the open queries
    /// to the state that they now see, before another connection changes that.
    pub(crate) fn renew_snapshot(&mut self) {
        if self.has_transaction() {
            return;
        }
        match self.has_reader(None) {
            false => self.link.forget_snapshot(),
            // The statement that needs the snapshot will report any error.
            true => self.link.renew_snapshot(),
        }
    }

    /// Keeps one state for the library's own queries, until `id` is closed.
    pub(crate) fn hold_snapshot(&mut self, id: usize) {
        self.keep_snapshot_if_needed(None);
        self.open_queries.open(id, None);
    }

    /// Keeps one state for the further passes of the query `id`.
    pub(crate) fn hold_snapshot_for(&mut self, id: usize, query: &Prepared) -> Result<()> {
        self.hold_snapshot(id);
        let is_open = self.has_transaction() || self.link.snapshot.is_known();
        let opened = if is_open { Ok(()) } else { self.query("SELECT 1", Vec::new()).map(drop) };
        self.open_queries.0.retain(|(other, _)| *other != id);
        self.open_queries.open(id, Some(&query.shape));
        opened
    }

    pub(crate) fn close_query(&mut self, id: usize) {
        self.open_queries.0.retain(|(other, _)| *other != id);
        self.release_snapshot_if_unused();
    }

    /// As in SQLite, a transaction keeps the snapshot with which it has begun.
    pub(crate) fn release_snapshot_if_unused(&mut self) {
        if self.open_queries.is_empty() && !self.has_transaction() && !self.has_request_in_flight()
        {
            self.link.forget_snapshot();
        }
    }
}
