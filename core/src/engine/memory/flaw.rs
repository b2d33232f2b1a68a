//! Damage that no checksum detects, in a form that leaves the results of statements predictable.

use serde::{Deserialize, Serialize};

use super::Change;

/// A changed value in a column that no statement reads. As in a real copy, the value travels with
/// the file, is covered by the hash of a scrub, and is part of the old row in the effects of any
/// change to its row. Those effects therefore conflict with a copy that has another value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Flaw {
    /// The table.
    pub table: String,
    /// The row's key.
    pub key: i64,
    /// The changed value; not zero.
    pub value: u64,
}

impl Flaw {
    /// The reason of the [`crate::engine::Fault::Conflict`] that a flaw causes.
    pub const CONFLICT: &str = "a row has a different value than on the owner";

    /// The changed value, if `changes` modify its row.
    pub(super) fn old_value_in(&self, changes: &[Change]) -> Option<u64> {
        let modifies = |change: &Change| matches!(change, Change::Row { table, key, .. } if *table == self.table && *key == self.key);
        changes.iter().any(modifies).then_some(self.value)
    }
}
