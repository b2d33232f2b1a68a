//! The contribution of a copy to the [recovery](quorate_recovery) of its shard.

use super::{CopyState, LocalCopy};
use quorate_engine::Fault;
use quorate_raft::Raft;
use quorate_raft::ids::Index;
use quorate_raft::time::Time;
use quorate_recovery::SurvivingCopy;
use quorate_sql::Position;

impl LocalCopy {
    /// How far the file gets by applying its log, including the entries that are not known to be
    /// committed: a lost owner may have acknowledged any of them.
    pub(crate) fn survival(&self, raft: &Raft, now: Time) -> SurvivingCopy {
        let (file, has_rejected) = (self.position(), self.rejected_entry().is_some());
        let end = match &self.state {
            CopyState::Broken(Fault::Corrupt(_) | Fault::Foreign(_)) => {
                return SurvivingCopy::Unusable;
            }
            // The file is intact, but the log does not continue from its position.
            CopyState::Broken(Fault::Conflict { at, .. }) if !has_rejected => *at,
            CopyState::Broken(_) => file,
            // Nothing can be promised of a damaged log, although what is readable of it is kept.
            CopyState::Open if raft.abstains() => file,
            CopyState::Open if raft.term_at(file.index) != Some(file.term) => file,
            CopyState::Open => {
                let index = raft.last_readable().max(file.index);
                Position { index, term: raft.term_at(index).unwrap_or_default() }
            }
            _ if self.backoff.persistent_io_fault(now).is_some() => return SurvivingCopy::Unusable,
            _ => return SurvivingCopy::Opening,
        };
        if end.index == Index::ZERO && !(self.is_open() && raft.last_index() > Index::ZERO) {
            return SurvivingCopy::Unusable;
        }
        let is_contradicted = has_rejected || self.is_disputed() || self.trust.is_outvoted();
        SurvivingCopy::Reaches { end, is_damaged: is_contradicted || self.damage().is_some() }
    }
}
