//! Decides when a write is answered, and with which result: commit, write quorum or deadline.

use super::{QuorumWait, Writer, WriterAction, WriterContext};
use crate::api::WriteOutcome;
use crate::batch::{ExecutedWrite, WriteBatch};
use crate::copy::{DISPUTED_MESSAGE, LocalCopy};
use crate::environment::{Environment, not_owner, write_quorum_error};
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_raft::{Membership, Raft};
use quorate_sql::{Outcome, Position, RequestError};

impl Writer {
    /// Acknowledges a committed batch, or holds it until the write quorum is met.
    pub(super) fn on_batch_committed(&mut self, cx: &mut WriterContext, batch: WriteBatch) {
        let governing = cx.raft.membership_at(batch.at.index);
        if !self.awaits_write_quorum(cx.env, governing) {
            self.actions.push_back(WriterAction::Acknowledge(batch));
        } else if let Some(awaiting) = self.awaiting_quorum.get_mut(&batch.at.index) {
            // A retry of a request that is still waiting for the write quorum.
            awaiting.batch.results.extend(batch.results);
        } else {
            let wait = QuorumWait { batch, membership: governing.clone(), since: cx.env.now };
            self.awaiting_quorum.insert(wait.batch.at.index, wait);
        }
    }

    /// Whether a write under `membership` needs more than a Raft commit to be acknowledged. A commit
    /// is enough for an odd number of voters and a write quorum of at most a majority.
    fn awaits_write_quorum(&self, env: &Environment, membership: &Membership) -> bool {
        let voters = membership.incoming.voters.len();
        let enough = env.policy.copies_needed(voters) <= voters / 2 + 1;
        let is_implied = !membership.is_joint() && voters % 2 == 1 && enough;
        !(is_implied || env.policy.asynchronous)
    }

    /// Whether enough voters of `membership` have persisted the entry to satisfy the write quorum.
    fn meets_write_quorum(
        &self,
        raft: &Raft,
        env: &Environment,
        index: Index,
        membership: &Membership,
    ) -> bool {
        let mut voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        voter_sets.all(|voter_set| {
            let voters = &voter_set.voters;
            let replicated = voters.iter().filter(|v| raft.durable_at(**v) >= index).count();
            replicated >= env.policy.copies_needed(voters.len())
        })
    }

    /// Answers unresolved batches whose entries have since been committed or overwritten.
    pub(crate) fn resolve_batches(&mut self, cx: &mut WriterContext) {
        // A stalled copy may never apply the entry.
        let applied = match cx.copy.is_stalled(cx.env.now) {
            true => cx.raft.commit(),
            false => cx.copy.applied(),
        };
        while let Some(entry) = self.unresolved.first_entry() {
            let at = entry.get().at;
            let is_committed = cx.raft.commit() >= at.index;
            let term = cx.raft.term_at(at.index);
            match term {
                // The entry is still in the log but has not been applied yet.
                Some(term) if term == at.term && applied < at.index => break,
                Some(term) if term == at.term => {
                    sometimes!(InDoubtEntryCommitted);
                    let batch = entry.remove();
                    self.on_batch_committed(cx, batch);
                }
                _ if !is_committed => break,
                // A different entry was committed at this index, so the batch can never be applied.
                Some(_) => {
                    sometimes!(InDoubtEntryReplaced);
                    let batch = entry.remove();
                    let error = not_owner(cx.raft);
                    self.fail_all(&batch.results, &error);
                }
                None => {
                    let batch = entry.remove();
                    self.fail_all(&batch.results, &RequestError::OutcomeUnknown);
                }
            }
        }
        self.acknowledge_replicated(cx);
        let membership = cx.raft.membership();
        self.overdue = self.overdue.filter(|index| {
            self.awaits_write_quorum(cx.env, membership)
                && !self.meets_write_quorum(cx.raft, cx.env, *index, membership)
        });
    }

    fn acknowledge_replicated(&mut self, cx: &mut WriterContext) {
        if self.awaiting_quorum.is_empty() {
            return;
        }
        // Check every batch: one that waits for a failed server must not block a batch from a later
        // membership.
        let waits = self.awaiting_quorum.iter();
        let replicated = waits.filter(|(index, awaiting)| {
            self.meets_write_quorum(cx.raft, cx.env, **index, &awaiting.membership)
        });
        let replicated: Vec<Index> = replicated.map(|(index, _)| *index).collect();
        for index in replicated {
            if let Some(awaiting) = self.awaiting_quorum.remove(&index) {
                self.actions.push_back(WriterAction::Acknowledge(awaiting.batch));
            }
        }
        // Leadership and voters may have changed since. The answer for an entry covers those before it.
        for (index, awaiting) in self.awaiting_quorum.iter().rev() {
            for voter in awaiting.membership.voters() {
                if cx.raft.durable_at(voter) < *index {
                    cx.raft.ask_stored(cx.env.now, voter, *index);
                }
            }
        }
    }

    /// The error with which this replica would reject a write right now, or `None` if it accepts
    /// writes. For a caretaker, this is the error for an insert.
    pub(crate) fn write_rejection(
        &self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
    ) -> Option<RequestError> {
        let unavailable = |reason: &str| Some(RequestError::Unavailable(reason.to_owned()));
        if !raft.is_leader() {
            return Some(not_owner(raft));
        }
        if env.sealed {
            return unavailable("the database is being moved to another cluster");
        }
        if let Some(error) = write_quorum_error(raft, &env.policy, env.now) {
            return Some(error);
        }
        if let Some(fault) = copy.broken().or(copy.write_fault(env)) {
            return unavailable(&fault.to_string());
        }
        if copy.is_disputed() {
            return unavailable(DISPUTED_MESSAGE);
        }
        if copy.holds_writes(raft) {
            return unavailable("a copy has rejected an entry, and the copies are being compared");
        }
        if raft.is_transferring() {
            return unavailable("ownership is being transferred to another server");
        }
        if !raft.is_established_leader() {
            return unavailable("the new owner has not committed an entry in its term yet");
        }
        if !copy.is_open() {
            return unavailable("the copy is being opened");
        }
        if env.policy.awaits_start {
            return unavailable("the cluster has not recorded the start of the new shard yet");
        }
        if let Some(error) = self.space_rejection(raft, env) {
            return Some(RequestError::Sql(error));
        }
        env.policy.static_owner.is_some().then(|| self.owner_only_error(raft, env))
    }

    /// The error for an insert that this replica rejects because it is only a caretaker.
    pub(super) fn owner_only_error(&self, raft: &Raft, env: &Environment) -> RequestError {
        let is_reachable = |node| raft.is_active(env.now, node);
        match &env.policy.static_owner {
            Some(owner) if !owner.node.is_some_and(is_reachable) => {
                RequestError::OwnerAway { owner: owner.name.clone() }
            }
            Some(owner) if env.static_owner_without_room().is_some() => {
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

    fn fail_all(&mut self, results: &[ExecutedWrite], error: &RequestError) {
        for result in results {
            self.fail(result.id, error.clone());
        }
    }

    /// Fails writes whose deadline has passed, with an error that reflects how far they got.
    /// `is_locked` says whether a write that is making progress has the writer.
    pub(crate) fn expire(&mut self, cx: &WriterContext, is_locked: bool) {
        let (env, now) = (cx.env, cx.env.now);
        let late = |deadline| now >= deadline;
        self.expire_queued(now, is_locked);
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
        for batch in self.open.iter_mut().chain(self.unresolved.values_mut()) {
            expire(batch, unknown);
        }
        for (index, awaiting) in &mut self.awaiting_quorum {
            if awaiting.batch.results.iter().any(|result| late(result.deadline)) {
                self.overdue = self.overdue.max(Some(*index));
            }
            expire(&mut awaiting.batch, below_quorum_error);
        }
        timed_out.into_iter().for_each(|(id, error)| self.fail(id, error));
        self.unresolved.retain(|_, batch| !batch.results.is_empty());
        self.awaiting_quorum.retain(|_, awaiting| !awaiting.batch.results.is_empty());
        self.expire_outgoing_run(env);
    }

    /// Fails the executing writes once their deadlines have passed, if the engine has stopped working.
    pub(crate) fn expire_stalled(&mut self, cx: &mut WriterContext) {
        let (now, writes) = (cx.env.now, self.executing_writes());
        if !writes.is_empty()
            && cx.copy.is_stalled(now)
            && writes.iter().all(|it| now >= it.deadline)
        {
            sometimes!(EngineStalled);
            self.fail_executing(cx, &RequestError::TimedOut);
        }
    }

    /// Fails the queued writes that may wait no longer.
    fn expire_queued(&mut self, now: Time, is_blocked: bool) {
        for write in std::mem::take(&mut self.queue) {
            if now >= write.deadline || is_blocked && write.has_exceeded_busy_timeout(now) {
                self.last_expiry = Some(now);
                // A client waits for a live transaction, but fails over after other timeouts.
                let error = if is_blocked { RequestError::Busy } else { RequestError::TimedOut };
                self.fail(write.id, error);
            } else {
                self.queue.push_back(write);
            }
        }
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
