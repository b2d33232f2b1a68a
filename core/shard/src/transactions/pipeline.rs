//! The record of the commits that have handed the write lock on, and of the transactions that
//! depend on them. [`super::successors`] explains the idea, and makes the decisions.

use std::collections::{BTreeMap, VecDeque};

use crate::api::RequestId;
use quorate_engine::SnapshotKey;
use quorate_raft::ids::{Index, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::TransactionId;

/// A commit that has given up the lock, and is not in the copy yet.
#[derive(Debug)]
struct PendingCommit {
    /// Increases in the order in which the writer runs the commits.
    number: u64,
    id: TransactionId,
    /// Its entry, once that has been appended.
    index: Option<Index>,
}

/// The predecessors of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Dependency {
    /// The commits up to this number.
    UpTo(u64),
    /// One of them has failed, or its outcome is unknown.
    Failed,
}

/// The rollback of a successor, which is answered once its predecessors are settled.
#[derive(Debug)]
struct PendingRollback {
    request: RequestId,
    deadline: Time,
    dependency: Dependency,
}

/// The pending commits of a shard's lock holders, and their successors.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    /// Oldest first.
    commits: VecDeque<PendingCommit>,
    /// The number of the last commit.
    last: u64,
    /// The workspace of the last holder, until the next one takes it or it is closed.
    offered: Option<SnapshotKey>,
    /// How many transactions have taken that workspace over.
    handovers: usize,
    successors: BTreeMap<TransactionId, Dependency>,
    rollbacks: Vec<PendingRollback>,
}

impl Pipeline {
    /// Whether it has nothing to settle, to answer or to close.
    pub(super) fn is_idle(&self) -> bool {
        self.commits.is_empty() && self.rollbacks.is_empty() && self.offered.is_none()
    }

    /// Records that the writer has been given the commit of `id`, after those before it.
    pub(super) fn add_commit(&mut self, id: TransactionId) {
        self.last += 1;
        self.commits.push_back(PendingCommit { number: self.last, id, index: None });
    }

    pub(super) fn has_commit(&self, id: TransactionId) -> bool {
        self.commits.iter().rev().any(|commit| commit.id == id)
    }

    /// Records that the commit of `id`, if it is one of these, has succeeded in the entry at
    /// `index`.
    pub(super) fn on_appended(&mut self, id: TransactionId, index: Index) {
        if let Some(commit) = self.commits.iter_mut().find(|commit| commit.id == id) {
            commit.index = Some(index);
        }
    }

    /// Records that the commit of `id`, if it is one of these, has failed. Returns whether it was.
    pub(super) fn on_failed(&mut self, id: TransactionId) -> bool {
        let place = self.commits.iter().position(|commit| commit.id == id);
        let Some(failed) = place.and_then(|place| self.commits.remove(place)) else { return false };
        let of_rollbacks = self.rollbacks.iter_mut().map(|rollback| &mut rollback.dependency);
        for dependency in self.successors.values_mut().chain(of_rollbacks) {
            if matches!(*dependency, Dependency::UpTo(last) if last >= failed.number) {
                sometimes!(PredecessorFailed);
                *dependency = Dependency::Failed;
            }
        }
        // The offered workspace contains its changes.
        self.handovers = usize::MAX;
        true
    }

    /// Forgets the commits that the copy contains, now that it has reached `position`. Those from
    /// another term than the one in which this replica leads count as failed. Returns whether there
    /// were any.
    pub(super) fn settle(&mut self, led_term: Option<Term>, position: Index) -> bool {
        let before = self.commits.len();
        while let Some(&PendingCommit { id, index, .. }) = self.commits.front() {
            if id.term() != led_term {
                self.on_failed(id);
            } else if index.is_some_and(|index| index <= position) {
                self.commits.pop_front();
            } else {
                break;
            }
        }
        self.commits.len() < before
    }

    /// Offers a workspace that contains all pending commits to the next holder of the lock.
    pub(super) fn offer(&mut self, workspace: SnapshotKey) {
        assert!(self.offered.replace(workspace).is_none(), "the lock has one holder");
    }

    /// Whether a workspace is on offer that fewer than `handovers_max` transactions have taken
    /// over.
    pub(super) fn has_offer(&self, handovers_max: usize) -> bool {
        self.offered.is_some() && self.handovers < handovers_max
    }

    /// Takes back the offered workspace, for the caller to close.
    pub(super) fn withdraw_offer(&mut self) -> Option<SnapshotKey> {
        self.offered.take()
    }

    /// Records that `id` has taken the lock. If a workspace is on offer, returns it, and makes `id`
    /// a successor of the pending commits.
    pub(super) fn on_locked(&mut self, id: TransactionId) -> Option<SnapshotKey> {
        let Some(workspace) = self.offered.take() else {
            self.handovers = 0;
            return None;
        };
        self.handovers += 1;
        self.successors.insert(id, Dependency::UpTo(self.last));
        Some(workspace)
    }

    /// The transactions that have taken over a workspace and have not ended.
    pub(super) fn successors(&self) -> impl Iterator<Item = TransactionId> {
        self.successors.keys().copied()
    }

    pub(super) fn is_successor(&self, id: TransactionId) -> bool {
        self.successors.contains_key(&id)
    }

    /// Whether `id` has a predecessor that is not known to have committed.
    pub(super) fn has_predecessors(&self, id: TransactionId) -> bool {
        self.successors.get(&id).is_some_and(|dependency| self.outcome(*dependency) != Some(true))
    }

    pub(super) fn has_failed_predecessor(&self, id: TransactionId) -> bool {
        self.successors.get(&id) == Some(&Dependency::Failed)
    }

    /// Whether all of these predecessors have committed, once that is settled.
    fn outcome(&self, dependency: Dependency) -> Option<bool> {
        let Dependency::UpTo(last) = dependency else { return Some(false) };
        self.commits.front().is_none_or(|oldest| oldest.number > last).then_some(true)
    }

    /// Forgets a transaction that has ended.
    pub(super) fn forget(&mut self, id: TransactionId) {
        self.successors.remove(&id);
    }

    /// Keeps the `request` that rolls back `id`, if that is a successor. Returns whether it is.
    pub(super) fn defer_rollback(
        &mut self,
        id: TransactionId,
        request: RequestId,
        deadline: Time,
    ) -> bool {
        let Some(&dependency) = self.successors.get(&id) else { return false };
        self.rollbacks.push(PendingRollback { request, deadline, dependency });
        true
    }

    /// When [`Self::take_rollback`] next has a result, unless a commit is settled before.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let due = |it: &PendingRollback| self.outcome(it.dependency).map_or(it.deadline, |_| now);
        self.rollbacks.iter().map(due).min()
    }

    /// Takes a rollback that can wait no longer or need not, and says whether its predecessors have
    /// committed.
    pub(super) fn take_rollback(&mut self, now: Time) -> Option<(RequestId, bool)> {
        let is_due =
            |it: &PendingRollback| self.outcome(it.dependency).is_some() || now >= it.deadline;
        let rollback = self.rollbacks.remove(self.rollbacks.iter().position(is_due)?);
        Some((rollback.request, self.outcome(rollback.dependency) == Some(true)))
    }
}
