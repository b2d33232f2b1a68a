//! Watermarks of what each member has acknowledged, used to detect a rolled-back data directory. A
//! node keeps them after it stops leading.
//!
//! A member that was restored from a backup does not know what it acknowledged since, but its
//! leader does. Entries that are both acknowledged and committed are never removed by a later term
//! or a snapshot, so a member whose log ends earlier has lost data. Uncommitted entries may be
//! truncated legitimately, so after a restart they count only once the member acknowledges them
//! again.

use serde::{Deserialize, Serialize};

use super::{Index, NodeId, Office, Raft, Term};

/// Lower bounds on a member's term and last log index.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promise {
    /// A term that the member has reached. Terms never decrease.
    pub term: Term,
    /// The highest committed index that the member has acknowledged.
    pub index: Index,
}

impl Promise {
    /// Whether a log in `term` that ends at `last` has lost acknowledged state.
    #[must_use]
    pub fn is_broken_by(self, term: Term, last: Index) -> bool {
        term < self.term || last < self.index
    }
}

impl Raft {
    /// The watermark of `member`, known if this node has led since its process started.
    #[must_use]
    pub fn promise_of(&self, member: NodeId) -> Option<Promise> {
        let before = self.promises.get(&member).copied();
        let Office::Leader(leading) = &self.office else { return before };
        let matched = leading.progress.get(&member).map_or(Index::ZERO, |p| p.matched);
        if matched == Index::ZERO {
            return before;
        }
        let index = matched.min(self.commit).max(before.unwrap_or_default().index);
        Some(Promise { term: self.term, index })
    }

    /// Saves the members' watermarks before the leader state is discarded.
    pub(super) fn keep_promises(&mut self) {
        let Office::Leader(leading) = &self.office else { return };
        let members = leading.progress.keys();
        let kept = members.filter_map(|member| Some((*member, self.promise_of(*member)?)));
        self.promises = kept.collect();
    }

    /// Reports that `member` has restarted. Its acknowledgements count towards commits only once it
    /// repeats them.
    pub fn restarted(&mut self, member: NodeId) {
        let promise = self.promise_of(member);
        let Office::Leader(leading) = &mut self.office else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        progress.restart();
        self.promises.extend(promise.map(|promise| (member, promise)));
    }
}
