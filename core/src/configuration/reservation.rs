//! The databases that a single-server cluster has reserved for import. See `bringing`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::rules::DatabaseRules;
use crate::ids::{DatabaseId, LogId, NodeId};

/// Orders the questions of one cluster: the term of its coordinator, then a number that rises while that
/// one runs.
pub type Attempt = (u64, u64);

/// A database that is brought.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Brought {
    /// Its name, there and here.
    pub name: String,
    /// Its id there.
    pub was: DatabaseId,
    /// The id that it gets here.
    pub id: DatabaseId,
    /// What holds in it, and its shards.
    pub rules: DatabaseRules,
    /// The log of each shard there.
    pub logs: BTreeMap<String, LogId>,
}

/// What a cluster of one server is to bring, and who brings it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bringing {
    /// The one server.
    pub holder: NodeId,
    /// Its name.
    pub name: String,
    /// Which of its questions this is.
    pub attempt: Attempt,
    /// All its databases, by name; an operator may have given up some since.
    pub databases: Vec<Brought>,
}

impl Bringing {
    /// Whether it is to bring a database of that name; upper and lower case are not told apart.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.databases.iter().any(|database| database.name.eq_ignore_ascii_case(name))
    }

    pub(super) fn logs(&self) -> usize {
        self.databases.iter().map(|database| database.logs.len()).sum()
    }
}
