//! Keeps a connection from writing what it has computed from outdated rows.
//!
//! In SQLite, a query that has not been stepped to its end or reset holds a snapshot, also outside a
//! transaction. A write on the same connection fails with `SQLITE_BUSY_SNAPSHOT` if another connection has
//! written since. Programs that update rows while they iterate over them depend on that, because they would
//! otherwise overwrite the other's update. Here a query has ended on the server before its first row is
//! read, so the connection remembers where it has read, and its writes carry that as
//! [`unchanged_since`](quorate_sql::Statements::unchanged_since).

use quorate_sql::{Op, Position, Reply, RequestError};

/// The way in which a statement uses the snapshot.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Intent {
    /// It may run whatever has changed.
    #[default]
    Read,
    /// It fails as a write would, but changes nothing.
    Check,
    Write,
}

impl Intent {
    pub(crate) fn of(writes: bool) -> Self {
        if writes { Self::Write } else { Self::Read }
    }
}

/// The state that a connection's open queries have read, together with its own writes since.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    /// Unknown while the queries are those of an open transaction, which checks its reads itself.
    at: Option<Position>,
    intent: Intent,
    transaction_has_written: bool,
}

impl Snapshot {
    /// Prepares for the requests of a statement. Without an open query, it starts a new snapshot.
    pub(crate) fn begin_statement(&mut self, has_open_query: bool, intent: Intent) {
        if !has_open_query {
            self.at = None;
        }
        self.intent = intent;
    }

    /// The position after which a change must make `op` fail.
    pub(crate) fn required_by(&self, op: &Op) -> Option<Position> {
        let may_write = self.intent != Intent::Read && matches!(op, Op::Write | Op::Step(..));
        if may_write { self.at } else { None }
    }

    /// Advances the snapshot over the connection's own commits, which have passed the check.
    pub(crate) fn observe(&mut self, op: &Op, reply: &Reply) {
        let is_refused = reply.error().and_then(RequestError::conflict).is_some();
        let has_written = self.intent == Intent::Write && !is_refused;
        match op {
            Op::Begin(..) => self.transaction_has_written = false,
            Op::Step(..) if reply.completes_step() => {
                self.transaction_has_written |= has_written;
            }
            _ => {}
        }
        let is_own_commit = match op {
            Op::Write => has_written,
            Op::Commit(..) => self.transaction_has_written,
            _ => false,
        };
        if is_own_commit || self.at.is_none() {
            self.at = reply.applied_at().or(self.at);
        }
    }
}
