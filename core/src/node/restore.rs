//! Restores a shard from an uploaded file. The leader has the file staged next to every copy,
//! proposes an entry that refers to it, and waits until the copies have applied that entry.
//!
//! Each copy fetches the file from the node that received the upload, using the snapshot transfer
//! protocol, and reports when it is durable. The leader repeats its requests until they are
//! acknowledged. The shard enforces the safety rules; this module only decides which copies to wait
//! for and what to reply.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng as _;

use super::Output;
use super::context::{Context, View};
use super::copies::{Copies, HOLD};
use super::shards::Shards;
use super::verify::Completion;
use crate::copies::{
    CopyAnswer, CopyCall, CopyMessage, CopyState, Goal, Incoming, IncomingStep, Unneeded,
};
use crate::engine::Fault;
use crate::ids::{Index, LogId, NodeId, Term};
use crate::shard::{Name, Placing, Reply, RequestId, RestoreState, ShardError, StageId, Upload};
use crate::time::Time;

/// The interval for checking active restores.
const LOOK: Duration = Duration::from_millis(100);
const REPEAT: Duration = Duration::from_millis(500);
/// How long the server with the uploaded file may be unreachable before staging ends.
const PATIENCE: Duration = Duration::from_secs(2);
/// The maximum length of a failure reason, in characters.
const REASON_MAX: usize = 200;

/// A restore that this node leads.
#[derive(Debug)]
struct Running {
    id: RequestId,
    stage: StageId,
    upload: Upload,
    /// The client's deadline.
    until: Time,
    /// When to proceed with the copies that have staged the file, if they are enough.
    staged_until: Time,
    staged: BTreeSet<NodeId>,
    failed: BTreeMap<NodeId, String>,
    /// Whether the entry was handed to the shard, which tracks its outcome from then on.
    put: bool,
    repeat: Time,
    /// Since when the server with the uploaded file has been unreachable.
    lost: Option<Time>,
}

/// A restore file that this node is fetching.
#[derive(Debug)]
struct Staging {
    stage: StageId,
    leader: NodeId,
    /// `None` if the file was uploaded to this node.
    machine: Option<Incoming>,
    /// When the source was last told that the file is still needed.
    held: Time,
}

/// The restores that this node leads and the files that it stages.
#[derive(Default, Debug)]
pub(super) struct Restores {
    last: u64,
    running: BTreeMap<LogId, Running>,
    staging: BTreeMap<LogId, Staging>,
    /// The files that this process knows to be staged locally.
    staged: BTreeMap<LogId, StageId>,
    /// For each shard, the term before which staged files have been deleted.
    swept: BTreeMap<LogId, Term>,
    look: Time,
}

impl Restores {
    pub(super) fn next(&self) -> Option<Time> {
        if self.running.is_empty() && self.staging.is_empty() {
            return None;
        }
        let look = (!self.running.is_empty()).then_some(self.look);
        let machines = self.staging.values().filter_map(|s| Some(s.machine.as_ref()?.next()));
        machines.chain(look).min()
    }

    /// Forgets the state of a dropped shard.
    pub(super) fn forget(&mut self, log: LogId) {
        self.running.remove(&log);
        self.staging.remove(&log);
        self.staged.remove(&log);
        self.swept.remove(&log);
    }

    /// Starts restoring a shard that this node leads. The request gets a reply by its deadline.
    pub(super) fn restore(
        &mut self,
        now: Time,
        shards: &Shards,
        id: RequestId,
        log: LogId,
        upload: Upload,
        until: Time,
    ) -> Result<(), ShardError> {
        let held = shards.all.get(&log);
        let error = match held {
            Some(held) if held.log().is_settled_leader() && !held.log().is_transferring() => {
                let active = |node: &NodeId| held.log().is_active(now, *node);
                let reached: BTreeSet<NodeId> =
                    held.log().membership().voters().into_iter().filter(active).collect();
                if self.running.contains_key(&log) {
                    Some(ShardError::Restoring)
                } else if held.is_ahead_of_log() {
                    held.lack().map(ShardError::Unavailable)
                } else if !held.are_enough(&reached) {
                    let voters = held.log().membership().voters();
                    let (count, needed) = (voters.len(), voters.len() / 2 + 1);
                    let missing = voters.into_iter().filter(|n| !reached.contains(n)).collect();
                    Some(ShardError::NoQuorum { missing, needed, voters: count })
                } else {
                    None
                }
            }
            _ => Some(ShardError::NotOwner { owner: None }),
        };
        let (None, Some(held)) = (&error, held) else {
            return Err(error.unwrap_or(ShardError::NotOwner { owner: None }));
        };
        let term = held.log().term();
        self.last += 1;
        let stage = StageId { term, number: self.last };
        let left = until.since(now);
        let running = Running {
            id,
            stage,
            upload,
            until,
            staged_until: now + left.saturating_sub(left / 4),
            staged: BTreeSet::new(),
            failed: BTreeMap::new(),
            put: false,
            repeat: now,
            lost: None,
        };
        self.running.insert(log, running);
        self.look = now;
        Ok(())
    }

    /// Lets restores and files on their way go on.
    ///
    /// Returns the logs for which [`Self::drive_restore`] is due.
    pub(super) fn run_restores(&mut self, cx: &mut Context<'_>, shards: &mut Shards) -> Vec<LogId> {
        if self.running.is_empty() && self.staging.is_empty() {
            return Vec::new();
        }
        let now = cx.now;
        let logs: Vec<LogId> = self.staging.keys().copied().collect();
        for log in logs {
            if let Some(Staging { machine: Some(machine), .. }) = self.staging.get_mut(&log)
                && machine.next() <= now
            {
                machine.tick(now);
            }
            self.hold_upload(cx, log);
            self.drain_staging(cx, shards, log);
        }
        if self.running.is_empty() || now < self.look {
            return Vec::new();
        }
        self.look = now + LOOK;
        self.running.keys().copied().collect()
    }

    /// Advances one restore. Returns its result if it has ended.
    pub(super) fn drive_restore(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        copies: &Copies,
        log: LogId,
    ) -> Option<Completion> {
        let running = self.running.get(&log)?;
        if let Some(shard) = shards.touch(log) {
            shard.defer_handover(cx.now);
        }
        let reply = match running.put {
            true => self.follow_restore(cx, shards, copies, log),
            false => self.gather_stages(cx, shards, log),
        }?;
        Some((self.running.remove(&log)?.id, reply))
    }

    /// Asks the copies to stage the file, and proposes the entry once enough have.
    fn gather_stages(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
    ) -> Option<Reply> {
        let (now, me) = (cx.now, cx.id());
        let copies: BTreeSet<NodeId> = match cx.document.and_then(|d| d.shard_of(log)) {
            Some(shard) => shard.shard.copies.keys().copied().collect(),
            None => BTreeSet::new(),
        };
        let reached = |node: &NodeId| *node == me || cx.links.usable(*node).is_some();
        let here: BTreeSet<NodeId> = copies.into_iter().filter(reached).collect();
        let (Some(running), Some(held)) = (self.running.get(&log), shards.all.get(&log)) else {
            return Some(Reply::Failed(ShardError::NotOwner { owner: None }));
        };
        if !held.log().is_settled_leader() || held.log().term() != running.stage.term {
            let owner = held.log().leader().filter(|leader| *leader != me);
            return Some(Reply::Failed(ShardError::NotOwner { owner }));
        }
        let source_is_here = reached(&running.upload.node);
        let (stage, upload) = (running.stage, running.upload);
        let open =
            |node: &&NodeId| !running.staged.contains(*node) && !running.failed.contains_key(*node);
        let waiting: Vec<NodeId> = here.iter().filter(open).copied().collect();
        let enough = running.staged.contains(&me) && held.are_enough(&running.staged);
        let lost = running.lost.is_some_and(|since| now.since(since) >= PATIENCE);
        let over = waiting.is_empty() || lost || now >= running.staged_until;
        if over && enough {
            let holders = running.staged.clone();
            if let Some(running) = self.running.get_mut(&log) {
                running.put = true;
            }
            if let Some(held) = shards.touch(log) {
                held.put_restore(now, stage, holders);
            }
            return None;
        }
        if over {
            let why = self.why_not_staged(cx, log, lost);
            return self.abort_restore(cx, shards, log, ShardError::NotStaged(why));
        }
        let again = now >= running.repeat;
        if let Some(running) = self.running.get_mut(&log) {
            running.lost = if source_is_here { None } else { running.lost.or(Some(now)) };
            if again {
                running.repeat = now + REPEAT;
            }
        }
        for node in waiting.into_iter().filter(|_| again) {
            if node == me {
                self.on_stage(cx, shards, me, log, stage, upload);
            } else {
                cx.send_copy_message(log, node, CopyMessage::Stage { stage, upload });
            }
        }
        None
    }

    fn why_not_staged(&self, cx: &View<'_>, log: LogId, lost: bool) -> String {
        let name = |node: &NodeId| match cx.document {
            Some(document) => document.name_of(*node),
            None => node.short(),
        };
        let Some(running) = self.running.get(&log) else { return String::new() };
        let failed = running.failed.iter().map(|(node, why)| format!("{}: {why}", name(node)));
        let failed: Vec<String> = failed.collect();
        match (lost, failed.is_empty()) {
            (true, _) => format!(
                "{}, which holds the uploaded file, is unreachable",
                name(&running.upload.node)
            ),
            (false, false) => failed.join("; "),
            (false, true) => "staging timed out or too few servers are reachable".to_owned(),
        }
    }

    /// Waits for the outcome of the restore entry and replies to the client.
    fn follow_restore(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        copies: &Copies,
        log: LogId,
    ) -> Option<Reply> {
        let now = cx.now;
        let (Some(running), Some(held)) = (self.running.get(&log), shards.all.get(&log)) else {
            return Some(Reply::Failed(ShardError::OutcomeUnknown));
        };
        let late = now >= running.until;
        match held.restore_state(running.stage) {
            Some(RestoreState::Proposed(at)) => {
                let (at, raft) = (*at, held.log());
                let committed = raft.commit() >= at.index;
                match raft.term_at(at.index) {
                    Some(term) if committed && term == at.term => {
                        if have_come_to(cx, shards, copies, log, at.index) {
                            Some(Reply::Done { at, rows: Vec::new() })
                        } else {
                            late.then_some(Reply::Failed(ShardError::CommittedBelowQuorum { at }))
                        }
                    }
                    // A different entry was committed at that index, so the restore never will be.
                    Some(term) if committed && term != at.term => {
                        Some(Reply::Failed(ShardError::NotOwner { owner: raft.leader() }))
                    }
                    _ => late.then_some(Reply::Failed(ShardError::OutcomeUnknown)),
                }
            }
            Some(RestoreState::Refused(error)) => {
                let error = error.clone();
                self.abort_restore(cx, shards, log, error)
            }
            Some(RestoreState::Waiting) if !late => None,
            Some(RestoreState::Waiting) | None => {
                self.abort_restore(cx, shards, log, ShardError::TimedOut)
            }
        }
    }

    /// Cancels a restore whose entry is not in the log, and deletes its staged files.
    fn abort_restore(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        error: ShardError,
    ) -> Option<Reply> {
        let stage = self.running.get(&log)?.stage;
        let in_time = shards.touch(log).is_none_or(|held| held.cancel_restore(stage));
        if !in_time {
            return None;
        }
        let shard = cx.document.and_then(|document| document.shard_of(log));
        let nodes: Vec<NodeId> =
            shard.map(|shard| shard.shard.copies.keys().copied().collect()).unwrap_or_default();
        let me = cx.id();
        for node in nodes {
            if node == me {
                self.unstage_here(cx, shards, log, stage);
            } else {
                cx.send_copy_message(log, node, CopyMessage::Unstage { stage });
            }
        }
        Some(Reply::Failed(error))
    }

    /// Handles the leader's request to stage a file next to the local copy.
    pub(super) fn on_stage(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        leader: NodeId,
        log: LogId,
        stage: StageId,
        upload: Upload,
    ) {
        let Some(held) = shards.all.get(&log) else {
            let none = Some("the server has no copy of the shard".to_owned());
            self.tell_staged(cx, leader, log, stage, none);
            return;
        };
        if stage.term < held.log().term() {
            return;
        }
        if self.staged.get(&log) == Some(&stage) {
            self.tell_staged(cx, leader, log, stage, None);
            return;
        }
        match self.staging.get(&log) {
            Some(under_way) if under_way.stage >= stage => return,
            Some(_) => self.stop_staging(cx, shards, log),
            None => {}
        }
        let machine = if upload.node == cx.id() {
            let call = CopyCall::StageOwn { stage, upload: upload.number };
            cx.out.push_back(Output::Copy { log, call });
            None
        } else {
            let rate_max = cx.config.shards.and_then(|limits| limits.copy_rate_max);
            let goal = Goal::Stage { stage, upload: upload.number };
            let transfer = cx.rng.next_u64();
            Some(Incoming::new((transfer, upload.node), goal, rate_max, cx.now))
        };
        self.staging.insert(log, Staging { stage, leader, machine, held: cx.now });
        self.drain_staging(cx, shards, log);
    }

    /// Tells the source to keep the file open, even while slow local I/O delays chunk requests.
    fn hold_upload(&mut self, cx: &mut Context<'_>, log: LogId) {
        let now = cx.now;
        let Some(staging) = self.staging.get_mut(&log) else { return };
        let Some(machine) = &staging.machine else { return };
        let Some(after) = machine.base().map(|base| base.index) else { return };
        if now.since(staging.held) >= HOLD {
            staging.held = now;
            let donor = machine.donor();
            cx.send_copy_message(log, donor, CopyMessage::Hold { after });
        }
    }

    fn stop_staging(&mut self, cx: &mut Context<'_>, shards: &mut Shards, log: LogId) {
        if let Some(Staging { machine: Some(machine), .. }) = self.staging.get_mut(&log) {
            machine.end();
        }
        self.drain_staging(cx, shards, log);
        self.staging.remove(&log);
    }

    fn drain_staging(&mut self, cx: &mut Context<'_>, shards: &mut Shards, log: LogId) {
        while let Some(Staging { stage, machine: Some(machine), .. }) = self.staging.get_mut(&log) {
            let (stage, donor) = (*stage, machine.donor());
            let Some(step) = machine.next_step() else { return };
            match step {
                IncomingStep::Send(message) => cx.send_copy_message(log, donor, message),
                IncomingStep::Call(call) => cx.out.push_back(Output::Copy { log, call }),
                IncomingStep::DonorFailed { reason, .. } => {
                    self.staging_ended(cx, shards, log, stage, Some(reason));
                }
                IncomingStep::Failed(fault) => {
                    self.staging_ended(cx, shards, log, stage, Some(fault.to_string()));
                }
                IncomingStep::Staged(_) => self.staging_ended(cx, shards, log, stage, None),
                IncomingStep::Ready { .. } => {}
            }
        }
    }

    fn staging_ended(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        stage: StageId,
        failed: Option<String>,
    ) {
        let Some(staging) = self.staging.get(&log).filter(|s| s.stage == stage) else {
            return;
        };
        let leader = staging.leader;
        self.staging.remove(&log);
        if failed.is_none() {
            self.staged.insert(log, stage);
            if let Some(shard) = shards.touch(log) {
                shard.expect_restore(stage);
            }
        }
        self.tell_staged(cx, leader, log, stage, failed);
    }

    fn tell_staged(
        &mut self,
        cx: &mut Context<'_>,
        leader: NodeId,
        log: LogId,
        stage: StageId,
        failed: Option<String>,
    ) {
        let failed = failed.map(|reason| reason.chars().take(REASON_MAX).collect());
        if leader == cx.id() {
            self.on_staged(cx.now, leader, log, stage, failed);
        } else {
            cx.send_copy_message(log, leader, CopyMessage::Staged { stage, failed });
        }
    }

    /// Records whether a copy staged the file.
    pub(super) fn on_staged(
        &mut self,
        now: Time,
        from: NodeId,
        log: LogId,
        stage: StageId,
        failed: Option<String>,
    ) {
        let Some(running) = self.running.get_mut(&log).filter(|r| r.stage == stage) else {
            return;
        };
        match failed {
            None => {
                running.failed.remove(&from);
                running.staged.insert(from);
            }
            Some(reason) => {
                running.failed.insert(from, reason);
            }
        }
        self.look = now;
    }

    /// Deletes a staged file that the leader of its term will never refer to in an entry.
    pub(super) fn on_unstage(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        from: NodeId,
        log: LogId,
        stage: StageId,
    ) {
        let Some(raft) = shards.all.get(&log).map(|held| held.log()) else { return };
        if raft.term() == stage.term && raft.leader() == Some(from) {
            self.unstage_here(cx, shards, log, stage);
        }
    }

    /// Deletes a staged file that is no longer needed.
    pub(super) fn unstage_here(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        stage: StageId,
    ) {
        if self.staging.get(&log).is_some_and(|staging| staging.stage == stage) {
            self.stop_staging(cx, shards, log);
        }
        self.staged.retain(|of, held| *of != log || *held != stage);
        let call = CopyCall::Unstage(Unneeded::One(stage));
        cx.out.push_back(Output::Copy { log, call });
    }

    /// Deletes the files staged in earlier terms once a copy has applied an entry of a later term.
    pub(super) fn sweep_stages(&mut self, cx: &mut Context<'_>, shards: &mut Shards) {
        let terms = shards.all.iter();
        let terms = terms.filter_map(|(log, held)| Some((*log, held.applied_term()?)));
        let due = |(log, term): &(LogId, Term)| self.swept.get(log) != Some(term);
        let due: Vec<(LogId, Term)> = terms.filter(due).collect();
        for (log, term) in due {
            self.swept.insert(log, term);
            self.staged.retain(|of, stage| *of != log || stage.term >= term);
            if self.staging.get(&log).is_some_and(|s| s.stage.term < term) {
                self.stop_staging(cx, shards, log);
            }
            let call = CopyCall::Unstage(Unneeded::Before(term));
            cx.out.push_back(Output::Copy { log, call });
        }
    }

    /// Passes a message from the source to the staging transfer.
    pub(super) fn staging_message(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        from: NodeId,
        log: LogId,
        message: CopyMessage,
    ) {
        let now = cx.now;
        if let Some(Staging { machine: Some(machine), .. }) = self.staging.get_mut(&log)
            && machine.donor() == from
        {
            machine.on_message(now, message);
            self.drain_staging(cx, shards, log);
        }
    }

    /// Passes the result of a file operation to the staging transfer.
    pub(super) fn staging_answer(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        answer: CopyAnswer,
    ) {
        let now = cx.now;
        if let Some(Staging { machine: Some(machine), .. }) = self.staging.get_mut(&log) {
            machine.on_answer(now, answer);
            self.drain_staging(cx, shards, log);
        }
    }

    /// Handles the result of staging a file that was uploaded to this node.
    pub(super) fn own_is_staged(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        stage: StageId,
        result: Result<(), Fault>,
    ) {
        self.staging_ended(cx, shards, log, stage, result.err().map(|fault| fault.to_string()));
    }

    /// Drops the staging transfers from a disconnected peer. The leader requests them again.
    pub(super) fn staging_lost_link(&mut self, peer: NodeId) {
        self.staging.retain(|_, staging| {
            staging.machine.as_ref().is_none_or(|machine| machine.donor() != peer)
        });
    }
}

/// Whether a write quorum of voters has applied the restore entry.
fn have_come_to(cx: &View<'_>, shards: &Shards, copies: &Copies, log: LogId, index: Index) -> bool {
    let Some(held) = shards.all.get(&log) else { return false };
    let come = |node: &NodeId| {
        let report = copies.report_of(cx, shards, log, *node);
        report.is_some_and(|r| r.applied >= index && r.state == CopyState::Whole)
    };
    // The voters may have changed since. The write quorum is that of the entry's membership.
    let mut voters = held.log().membership().voters();
    voters.extend(held.log().membership_at(index).voters());
    let come = voters.into_iter().filter(come).collect();
    held.applied() >= index && held.is_open() && held.are_enough_for(index, &come)
}

/// Installs a staged file once the local copy reaches the entry that refers to it.
pub(super) fn place_staged(cx: &mut Context<'_>, log: LogId, placing: Placing) {
    let Placing { stage, at, generation } = placing;
    let notes = cx.shard_name(log).iter().map(Name::note).collect();
    let call = CopyCall::Place { stage, at, notes, generation };
    cx.out.push_back(Output::Copy { log, call });
}

#[cfg(test)]
impl super::Node {
    /// `Some` while this node leads a restore of the shard, with the entry's position once it is
    /// proposed.
    pub(crate) fn is_restoring(&self, log: LogId) -> Option<Option<crate::engine::Position>> {
        let running = self.restores.running.get(&log)?;
        let held = self.shards.all.get(&log)?;
        Some(match held.restore_state(running.stage) {
            Some(RestoreState::Proposed(at)) => Some(*at),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_restore_of_a_shard_that_is_not_led_here_is_refused() {
        let mut restores = Restores::default();
        let upload = Upload { node: NodeId(1), number: 1 };
        let (shards, id) = (Shards::default(), RequestId(1));
        let result = restores.restore(Time::ZERO, &shards, id, LogId(1), upload, Time(1));
        assert_eq!(result, Err(ShardError::NotOwner { owner: None }));
        assert_eq!(restores.next(), None);
    }

    #[test]
    fn unstaging_deletes_the_file_and_forgets_it() {
        let (mut node, mut restores) = (Fixture::new(), Restores::default());
        let stage = StageId { term: Term(1), number: 1 };
        restores.staged.insert(LogId(1), stage);
        restores.unstage_here(&mut node.context(), &mut Shards::default(), LogId(1), stage);
        assert!(restores.staged.is_empty());
        assert!(matches!(node.outputs()[..], [Output::Copy { call: CopyCall::Unstage(_), .. }]));
    }
}
