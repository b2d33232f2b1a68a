//! Watermarks of what each member has acknowledged, used to detect a rolled-back data directory. A
//! node keeps them after it stops leading.
//!
//! A member that was restored from a backup does not know what it acknowledged since, but its
//! leader does. Entries that are both acknowledged and committed are never removed by a later term
//! or a snapshot, so a member whose log ends earlier has lost data. Uncommitted entries may be
//! truncated legitimately, so after a restart they count only once the member acknowledges them
//! again.

use serde::{Deserialize, Serialize};

use super::{Index, NodeId, Raft, RoleState, Term};

/// Lower bounds on a member's term and last log index.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AckWatermark {
    /// A term that the member has reached. Terms never decrease.
    pub term: Term,
    /// The highest committed index that the member has acknowledged.
    pub index: Index,
}

impl AckWatermark {
    /// Whether a log in `term` that ends at `last` has lost acknowledged state.
    #[must_use]
    pub fn is_violated_by(self, term: Term, last: Index) -> bool {
        term < self.term || last < self.index
    }
}

impl Raft {
    /// The watermark of `member`, known if this node has led since its process started.
    #[must_use]
    pub fn ack_watermark(&self, member: NodeId) -> Option<AckWatermark> {
        let before = self.ack_watermarks.get(&member).copied();
        let RoleState::Leader(leading) = &self.role_state else { return before };
        let matched = leading.progress.get(&member).map_or(Index::ZERO, |p| p.matched);
        if matched == Index::ZERO {
            return before;
        }
        let index = matched.min(self.commit).max(before.unwrap_or_default().index);
        Some(AckWatermark { term: self.term, index })
    }

    /// Saves the members' watermarks before the leader state is discarded.
    pub(super) fn save_ack_watermarks(&mut self) {
        let RoleState::Leader(leading) = &self.role_state else { return };
        let members = leading.progress.keys();
        let watermarks = members.filter_map(|member| Some((*member, self.ack_watermark(*member)?)));
        self.ack_watermarks = watermarks.collect();
    }

    /// Reports that `member` has restarted. Its acknowledgements count towards commits only once it
    /// repeats them.
    pub fn restarted(&mut self, member: NodeId) {
        let watermark = self.ack_watermark(member);
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        progress.restart();
        self.ack_watermarks.extend(watermark.map(|watermark| (member, watermark)));
    }
}
