//! Decides when a copy has caught up enough to come online.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::configuration::CopyStatus;
use crate::copies::{CopyReport, CopyState};
use crate::ids::{Index, LogId, NodeId, Term};
use crate::time::Time;

/// A copy that gets within so long to what was committed when it set out has caught up.
const ROUND: Duration = Duration::from_secs(1);
/// It has no more rounds than this: it applies no faster than others write.
const ROUNDS_MAX: u32 = 10;

/// What was committed in this term when a round of catching up began.
#[derive(Clone, Copy, Debug)]
struct Round {
    term: Term,
    commit: Index,
    since: Time,
    /// How many there were before it.
    earlier: u32,
}

/// The current catch-up round of each copy in the shards that this node leads.
#[derive(Default, Debug)]
pub(in crate::node) struct CatchUpRounds {
    /// As the leader of a log: what a copy that is not online has to hold before it is.
    goals: BTreeMap<(LogId, NodeId), Round>,
}

impl CatchUpRounds {
    pub(super) fn keep_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.goals.retain(|(_, node), _| is_server(node));
    }

    pub(super) fn forget(&mut self, log: LogId) {
        self.goals.retain(|(of, _), _| *of != log);
    }

    /// Whether a copy is whole and holds what was committed a moment ago. One that took longer to get there
    /// has more to apply by now, which whoever became the owner with it would do first: it has another round,
    /// as in Ongaro's thesis, section 4.2.1. One that never gets closer comes online all the same.
    pub(in crate::node) fn holds_goal(
        &mut self,
        now: Time,
        (log, node): (LogId, NodeId),
        (term, commit): (Term, Index),
        report: Option<CopyReport>,
    ) -> bool {
        let report = report.filter(|report| report.state == CopyState::Whole);
        let (Some(round), Some(report)) = (self.goals.get_mut(&(log, node)), report) else {
            return false;
        };
        if round.term != term || report.applied < round.commit {
            return false;
        }
        let soon = now.since(round.since) <= ROUND || round.earlier >= ROUNDS_MAX;
        if !soon {
            *round = Round { term, commit, since: now, earlier: round.earlier + 1 };
        }
        soon
    }

    /// A copy that is not online: what is committed now is what it has to hold before it is.
    pub(in crate::node) fn set_goal(
        &mut self,
        now: Time,
        (log, node): (LogId, NodeId),
        (term, commit): (Term, Index),
        status: CopyStatus,
    ) {
        if status == CopyStatus::Online {
            self.goals.remove(&(log, node));
            return;
        }
        // Of an earlier office it says nothing: others may have committed more since.
        let first = Round { term, commit, since: now, earlier: 0 };
        let round = self.goals.entry((log, node)).or_insert(first);
        if round.term != term {
            *round = first;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_round_is_followed_by_another_with_a_newer_commit_index() {
        let (copy, mut rounds) = ((LogId(1), NodeId(2)), CatchUpRounds::default());
        let commit = |index| (Term(1), Index(index));
        let applied = |index| Some(CopyReport { applied: Index(index), state: CopyState::Whole });
        rounds.set_goal(Time::ZERO, copy, commit(10), CopyStatus::Synchronizing);
        let late = Time::ZERO + ROUND * 2;
        assert!(!rounds.holds_goal(late, copy, commit(20), applied(10)));
        assert!(!rounds.holds_goal(late, copy, commit(30), applied(19)));
        assert!(rounds.holds_goal(late, copy, commit(30), applied(20)));
    }
}
