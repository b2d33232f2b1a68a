//! The description of a shard that no copy can continue.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Index;

/// A shard with no reachable copy that is known to be right and can apply the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckShard {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// The name of the shard within its database.
    pub shard: String,
    /// The last entry that all of [`Self::copies`] have applied.
    pub applied: Index,
    /// How many later committed entries contain writes. Known only on a server whose copy has
    /// stopped at that entry.
    pub unapplied_write_entries: Option<u64>,
    /// The reachable copies that the operator can choose, ordered by name. Nothing shows which of
    /// them is right: one that has rejected an entry may be damaged, and so may one that applied
    /// it.
    pub copies: Vec<StuckCopy>,
    /// Unreachable servers with a copy, which may still be healthy.
    pub unreachable: Vec<String>,
}

/// A copy from which a stuck shard can be restored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StuckCopy {
    /// The server that holds it.
    pub server: String,
    /// The last entry that it has applied, unless it has applied the whole log.
    pub stopped_after: Option<Index>,
    /// Why it is out of use.
    pub reason: String,
}

impl StuckShard {
    /// Looks up a shard by name.
    #[must_use]
    pub fn find(all: &[Self], database: &str, shard: &str) -> Option<Self> {
        all.iter().find(|stuck| stuck.database == database && stuck.shard == shard).cloned()
    }

    /// Why the copies cannot continue, if all have stopped after the same entry.
    #[must_use]
    pub fn common_failure(&self) -> Option<&str> {
        let is_common = self.copies.iter().all(|copy| copy.stopped_after == Some(self.applied));
        let first = self.copies.first()?;
        is_common.then_some(first.reason.as_str())
    }

    /// The problem, without a final period.
    #[must_use]
    pub fn problem(&self) -> String {
        let Self { database, shard, applied, .. } = self;
        let problem = match self.common_failure() {
            Some(reason) => {
                format!("no reachable copy can continue after entry {applied} ({reason})")
            }
            None => "its copies differ, and Quorate cannot tell which is right".to_owned(),
        };
        format!("{database}/{shard} is stuck: {problem}")
    }

    /// The operator's next step, without a final period.
    #[must_use]
    pub fn choices(&self) -> String {
        let name = format!("{}/{}", self.database, self.shard);
        let mut steps = Vec::new();
        if !self.unreachable.is_empty() {
            let names = self.unreachable.join(", ");
            steps.push(format!("First try to bring back {names}: a majority repairs the others"));
        }
        let copies =
            self.copies.iter().map(|StuckCopy { server, stopped_after, .. }| match stopped_after {
                Some(index) => format!("{server} (lacks the writes after entry {index})"),
                None => format!("{server} (has applied the whole log)"),
            });
        let copies = Vec::from_iter(copies).join(", ");
        steps.push(match self.copies.len() {
            1 => format!(
                "To recover, run `quorate backup {name} FILE --allow-stale` on {copies}. The copy \
                 may hold damaged values; check the file, then run `quorate restore {name} FILE`"
            ),
            _ => format!(
                "To recover, run `quorate backup {name} FILE --allow-stale` on each of {copies}. \
                 Any copy may hold damaged values; `sqldiff FILE1 FILE2` lists the rows that \
                 differ. Then run `quorate restore {name} FILE` with the right file"
            ),
        });
        steps.join(". ")
    }
}

impl fmt::Display for StuckShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.problem(), self.choices())
    }
}
