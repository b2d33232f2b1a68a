//! The last change of a copy's data, against which [`Statements::unchanged_since`] is checked.

use quorate_engine::{Effect, Work};
use quorate_raft::ids::Index;
use quorate_sql::{SqlError, Statements};

/// The index after which no client has changed the data.
///
/// The copy's position would not do, because it also advances when a session is opened. The index is not
/// stored, so it starts at that position: an index that is too high causes a needless conflict, and never
/// hides a real one. A workspace keeps the default, which accepts every write. The writer checks those when
/// it repeats the workspace's journal.
#[derive(Default)]
pub(crate) struct LastChange {
    index: Index,
    /// Whether the open batch has only the node's own writes, which leave the clients' tables as they are.
    is_in_upkeep: bool,
}

impl LastChange {
    /// For a copy that was opened at `index`.
    pub(crate) fn at_most(index: Index) -> Self {
        Self { index, is_in_upkeep: false }
    }

    /// Fails if `statements` depend on data that may have changed.
    pub(crate) fn check(&self, statements: &Statements) -> Result<(), SqlError> {
        match statements.unchanged_since {
            Some(since) if since < self.index => Err(SqlError::outdated_query()),
            _ => Ok(()),
        }
    }

    /// Records the transactions that have run in the open batch.
    pub(crate) fn on_executed(&mut self, transactions: &[Work]) {
        self.is_in_upkeep = transactions.iter().all(|it| it.feed_order().is_some());
    }

    /// Records that the open transaction comes from an interactive client or from another copy.
    pub(crate) fn on_begun(&mut self) {
        self.is_in_upkeep = false;
    }

    /// Records the commit of the open transaction.
    pub(crate) fn on_committed(&mut self, index: Index) {
        if !self.is_in_upkeep {
            self.index = index;
        }
    }

    /// Records entries that were applied from the log.
    pub(crate) fn on_applied(&mut self, entries: &[&Effect]) {
        if let Some(last) = entries.iter().rfind(|entry| !entry.effects.is_empty()) {
            self.index = last.at.index;
        }
    }
}

/// Whether `transaction` must be the only one that writes in its batch. Changes are known by their entry's
/// index, so those of another transaction in the same entry would go unnoticed.
pub(crate) fn needs_own_entry(transaction: &Work) -> bool {
    let steps = transaction.journal().into_iter().flat_map(|journal| journal.steps());
    let mut all = steps.map(|step| &step.transaction).chain([&**transaction]);
    all.any(|statements| statements.unchanged_since.is_some())
}
