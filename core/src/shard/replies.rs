//! Decides when a write is answered, and with which result: commit, write quorum or deadline.

use super::api::WriteOutcome;
use super::writer::{ExecutedWrite, QuorumWait, WriteBatch};
use super::{CopyState, EXPIRY_INTERVAL, Shard};
use crate::configuration::QuorumRule;
use crate::faults::{self, Fault};
use crate::ids::Index;
use crate::marks::sometimes;
use crate::raft::Membership;
use crate::sql::{Outcome, Position, Reply, RequestError, SessionId};

impl Shard {
    /// Acknowledges a committed batch, or holds it until the write quorum is met.
    pub(super) fn on_batch_committed(&mut self, batch: WriteBatch) {
        let governing = self.raft.membership_at(batch.at.index);
        if self.policy.asynchronous || self.commit_implies_write_quorum(governing) {
            self.acknowledge(batch.at, batch.results);
        } else if let Some(awaiting) = self.writer.awaiting_quorum.get_mut(&batch.at.index) {
            // A retry of a request that is still waiting for the write quorum.
            awaiting.batch.results.extend(batch.results);
        } else {
            let wait = QuorumWait { batch, membership: governing.clone(), since: self.now };
            self.writer.awaiting_quorum.insert(wait.batch.at.index, wait);
        }
    }

    /// Whether a Raft commit under `membership` already satisfies the write quorum. This is the
    /// case for an odd number of voters and a write quorum of at most a majority.
    fn commit_implies_write_quorum(&self, membership: &Membership) -> bool {
        let voters = membership.incoming.voters.len();
        let enough = match self.policy.write_quorum {
            QuorumRule::Majority => true,
            QuorumRule::All => voters == 1,
            QuorumRule::Count(count) => u64::from(count) <= voters as u64 / 2 + 1,
        };
        !membership.is_joint() && voters % 2 == 1 && enough
    }

    /// Whether enough voters of `membership` have persisted the entry to satisfy the write quorum.
    fn meets_write_quorum(&self, index: Index, membership: &Membership) -> bool {
        let mut voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        voter_sets.all(|voter_set| {
            let mut voters = voter_set.voters.clone();
            if faults::active(Fault::WriteQuorumOfLiveVoters) {
                voters.retain(|node| self.raft.is_active(self.now, *node));
            } else if faults::active(Fault::ReplicaCounted) {
                voters.extend(&membership.learners);
            }
            let replicated = voters.iter().filter(|v| self.raft.durable_at(**v) >= index).count();
            let counted = if faults::active(Fault::WriteQuorumOfLiveVoters) {
                &voters
            } else {
                &voter_set.voters
            };
            replicated >= self.policy.write_quorum.copies(counted.len())
        })
    }

    /// Answers unresolved batches whose entries have since been committed or overwritten.
    pub(super) fn resolve_batches(&mut self) {
        let applied = self.apply_state.applied;
        while let Some(entry) = self.writer.unresolved.first_entry() {
            let at = entry.get().at;
            let is_committed = self.raft.commit() >= at.index;
            let term = self.raft.term_at(at.index);
            match term {
                // The entry is still in the log but has not been applied yet.
                Some(term) if term == at.term && applied < at.index => break,
                Some(term) if term == at.term => {
                    sometimes!(InDoubtEntryCommitted);
                    let batch = entry.remove();
                    self.on_batch_committed(batch);
                }
                _ if !is_committed => break,
                // A different entry was committed at this index, so the batch can never be applied.
                Some(_) => {
                    sometimes!(InDoubtEntryReplaced);
                    let batch = entry.remove();
                    let error = self.not_owner();
                    self.fail_all(&batch.results, &error);
                }
                None => {
                    let batch = entry.remove();
                    self.fail_all(&batch.results, &RequestError::OutcomeUnknown);
                }
            }
        }
        self.acknowledge_replicated();
    }

    fn acknowledge_replicated(&mut self) {
        if self.writer.awaiting_quorum.is_empty() {
            return;
        }
        if !self.raft.is_leader() {
            // Only the leader tracks replication progress, so the quorum cannot be confirmed now.
            for wait in std::mem::take(&mut self.writer.awaiting_quorum).into_values() {
                let WriteBatch { at, results, .. } = wait.batch;
                results
                    .iter()
                    .for_each(|result| self.fail(result.id, below_quorum_error(result, at)));
            }
            return;
        }
        // Check every batch: one that waits for a failed server must not block a batch from a later
        // membership.
        let waits = self.writer.awaiting_quorum.iter();
        let replicated = waits
            .filter(|(index, awaiting)| self.meets_write_quorum(**index, &awaiting.membership));
        let replicated: Vec<Index> = replicated.map(|(index, _)| *index).collect();
        for index in replicated {
            if let Some(awaiting) = self.writer.awaiting_quorum.remove(&index) {
                self.acknowledge(awaiting.batch.at, awaiting.batch.results);
            }
        }
    }

    /// Replies to each request in a batch with its outcome.
    pub(super) fn acknowledge(&mut self, at: Position, results: Vec<ExecutedWrite>) {
        self.apply_state.last_acknowledged = self.apply_state.last_acknowledged.max(at.index);
        for ExecutedWrite { id, outcome, .. } in results {
            let response = match outcome {
                WriteOutcome::Executed(outcome) => outcome.respond(|rows| Reply::Done { at, rows }),
                WriteOutcome::Session(number) => {
                    Reply::Session { session: SessionId { at, number } }.into()
                }
                WriteOutcome::Refused(error) => error.into(),
            };
            self.respond(id, response);
        }
    }

    /// The error with which this replica would reject a write right now, or `None` if it accepts
    /// writes. For a caretaker, this is the error for an insert.
    #[must_use]
    pub fn write_rejection(&self) -> Option<RequestError> {
        let unavailable = |reason: &str| Some(RequestError::Unavailable(reason.to_owned()));
        if !self.raft.is_leader() {
            return Some(self.not_owner());
        }
        if self.sealed {
            return unavailable("the database is being moved to another cluster");
        }
        if let Some(error) = self.write_quorum_error() {
            return Some(error);
        }
        if let Some(fault) = self.broken().or(self.write_fault()) {
            return unavailable(&fault.to_string());
        }
        if self.is_disputed() {
            return unavailable(super::trust::DISPUTED_MESSAGE);
        }
        if self.holds_writes() {
            return unavailable("a copy has rejected an entry, and the copies are being compared");
        }
        if self.raft.is_transferring() {
            return unavailable("ownership is being transferred to another server");
        }
        if !self.raft.is_established_leader() {
            return unavailable("the new owner has not committed an entry in its term yet");
        }
        if self.copy != CopyState::Open {
            return unavailable("the copy is being opened");
        }
        if let Some(error) = self.space_rejection() {
            return Some(RequestError::Sql(error));
        }
        self.policy.static_owner.is_some().then(|| self.owner_only_error())
    }

    /// The error for an insert that this replica rejects because it is only a caretaker.
    pub(super) fn owner_only_error(&self) -> RequestError {
        let is_reachable = |node| self.raft.is_active(self.now, node);
        match &self.policy.static_owner {
            Some(owner) if !owner.node.is_some_and(is_reachable) => {
                RequestError::OwnerAway { owner: owner.name.clone() }
            }
            Some(owner) if self.static_owner_without_room().is_some() => {
                RequestError::Unavailable(format!(
                    "insert rejected: the disk of the static owner '{}' is nearly full; reads, \
                     updates and deletes still work. Add space to it, or choose another owner with \
                     `quorate server set-owner`",
                    owner.name
                ))
            }
            // The static owner is reachable and will take over soon.
            Some(_) | None => RequestError::NotOwner { owner: None },
        }
    }

    pub(super) fn fail_all(&mut self, results: &[ExecutedWrite], error: &RequestError) {
        for result in results {
            self.fail(result.id, error.clone());
        }
    }

    /// Fails queued, executing and unconfirmed requests after a loss of leadership, so that clients
    /// retry at the new owner.
    pub(super) fn fail_waiting_requests(&mut self) {
        let error = self.not_owner();
        self.fail_queued(&error);
        self.fail_executing(&error);
        self.fail_unconfirmed(&error);
    }

    /// Fails requests whose deadline has passed, with an error that reflects how far they got.
    pub(super) fn expire_requests(&mut self) {
        let waiting = !self.writer.queue.is_empty()
            || self.writer.open.is_some()
            || !self.writer.unresolved.is_empty()
            || !self.writer.awaiting_quorum.is_empty()
            || self.apply_state.is_executing()
            || self.runs.is_sending()
            || self.reads.has_pending()
            || self.verify.has_pending();
        let now = self.now;
        if !waiting && self.unwritable_since.is_none() {
            self.next_expiry_check = None;
            return;
        }
        if self.next_expiry_check.is_some_and(|at| now < at) {
            return;
        }
        self.next_expiry_check = Some(now + EXPIRY_INTERVAL);
        let late = |deadline| now >= deadline;
        let expired = self.writer.take_expired(now);
        // A client waits for a live lock holder, but fails over after other timeouts.
        let error =
            if self.is_write_locked() { RequestError::Busy } else { RequestError::TimedOut };
        expired.iter().for_each(|write| self.fail(write.id, error.clone()));
        let mut timed_out = Vec::new();
        let mut expire =
            |batch: &mut WriteBatch, error: fn(&ExecutedWrite, Position) -> RequestError| {
                let at = batch.at;
                batch.results.retain(|result| {
                    if late(result.deadline) {
                        timed_out.push((result.id, error(result, at)));
                    }
                    !late(result.deadline)
                });
            };
        let unknown = |_: &ExecutedWrite, _| RequestError::OutcomeUnknown;
        for batch in self.writer.open.iter_mut().chain(self.writer.unresolved.values_mut()) {
            expire(batch, unknown);
        }
        for awaiting in self.writer.awaiting_quorum.values_mut() {
            expire(&mut awaiting.batch, below_quorum_error);
        }
        timed_out.into_iter().for_each(|(id, error)| self.fail(id, error));
        self.writer.unresolved.retain(|_, batch| !batch.results.is_empty());
        self.writer.awaiting_quorum.retain(|_, awaiting| !awaiting.batch.results.is_empty());
        self.expire_outgoing_run();
        self.expire_reads();
        self.expire_marks();
    }
}

/// The error for a request whose batch is committed but has not reached the write quorum. A failed
/// transaction changed nothing, so it keeps its own error.
fn below_quorum_error(result: &ExecutedWrite, at: Position) -> RequestError {
    match &result.outcome {
        WriteOutcome::Executed(Outcome { result: Err(error), .. }) => error.clone().into(),
        WriteOutcome::Executed(_) | WriteOutcome::Session(_) => {
            sometimes!(BelowQuorum);
            RequestError::CommittedBelowQuorum { at }
        }
        WriteOutcome::Refused(error) => error.clone(),
    }
}
