//! Decides when a copy has caught up enough to come online.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::configuration::CopyStatus;
use crate::ids::{Index, LogId, NodeId, Term};
use crate::time::Time;
use crate::transfer::{CopyReport, CopyState};

/// A copy has caught up if it completes a catch-up round within this time.
const CATCH_UP_ROUND: Duration = Duration::from_secs(1);

/// One round of catching up: the copy must apply the leader's commit index as of the round's start.
#[derive(Clone, Copy, Debug)]
struct CatchUpRound {
    term: Term,
    commit: Index,
    since: Time,
    previous_rounds: u32,
}

/// The current catch-up round of each copy in the shards that this node leads.
#[derive(Default, Debug)]
pub(crate) struct CatchUpRounds {
    /// On a shard's leader: the current catch-up round of each copy that is not online.
    rounds: BTreeMap<(LogId, NodeId), CatchUpRound>,
}

impl CatchUpRounds {
    pub(super) fn retain_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.rounds.retain(|(_, node), _| is_server(node));
    }

    pub(super) fn forget(&mut self, log: LogId) {
        self.rounds.retain(|(id, _), _| *id != log);
    }

    /// Whether a copy is healthy and completed its catch-up round quickly.
    ///
    /// After a slow round the copy has a new backlog, which it would have to apply first if it
    /// became the owner, so it starts another round (Ongaro's thesis, section 4.2.1). After
    /// `rounds_max` rounds it comes online regardless.
    pub(crate) fn has_finished(
        &mut self,
        now: Time,
        (log, node): (LogId, NodeId),
        (term, commit): (Term, Index),
        report: Option<CopyReport>,
        rounds_max: u32,
    ) -> bool {
        let report = report.filter(|report| report.state == CopyState::Healthy);
        let (Some(round), Some(report)) = (self.rounds.get_mut(&(log, node)), report) else {
            return false;
        };
        if round.term != term || report.applied < round.commit {
            return false;
        }
        let finished =
            now.since(round.since) <= CATCH_UP_ROUND || round.previous_rounds >= rounds_max;
        if !finished {
            (round.commit, round.since) = (commit, now);
            round.previous_rounds += 1;
        }
        finished
    }

    /// Starts the first catch-up round of a copy that is not online, or clears the round of one
    /// that is.
    pub(crate) fn start(
        &mut self,
        now: Time,
        (log, node): (LogId, NodeId),
        (term, commit): (Term, Index),
        status: CopyStatus,
    ) {
        if status == CopyStatus::Online {
            self.rounds.remove(&(log, node));
            return;
        }
        // A round from an earlier term is void: other leaders may have committed more since.
        let first = CatchUpRound { term, commit, since: now, previous_rounds: 0 };
        let round = self.rounds.entry((log, node)).or_insert(first);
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
        let applied = |index| {
            Some(CopyReport {
                applied: Index(index),
                bytes: 0,
                state: CopyState::Healthy,
                trust: Default::default(),
            })
        };
        rounds.start(Time::ZERO, copy, commit(10), CopyStatus::Synchronizing);
        let late = Time::ZERO + CATCH_UP_ROUND * 2;
        assert!(!rounds.has_finished(late, copy, commit(20), applied(10), 10));
        assert!(!rounds.has_finished(late, copy, commit(30), applied(19), 10));
        assert!(rounds.has_finished(late, copy, commit(30), applied(20), 10));
    }
}
