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

use super::verify::Completion;
use super::{Copies, HOLD_INTERVAL};
use crate::engine::Fault;
use crate::ids::{Index, LogId, NodeId, Term};
use crate::node::Output;
use crate::node::context::{Context, View};
use crate::node::shards::registry::ShardRegistry;
use crate::shard::{
    CopyIdentity, Reply, RequestId, RestoreInstall, RestoreState, ShardError, StageId, Upload,
};
use crate::time::Time;
use crate::transfer::{
    CopyCall, CopyMessage, CopyResult, CopyState, ReceiverAction, SnapshotReceiver, StageSelector,
    TransferGoal,
};

/// The interval for checking active restores.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long the server with the uploaded file may be unreachable before staging ends.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of a failure reason, in characters.
const REASON_MAX: usize = 200;

/// A restore that this node leads.
#[derive(Debug)]
struct ActiveRestore {
    id: RequestId,
    stage: StageId,
    upload: Upload,
    /// The client's deadline.
    deadline: Time,
    /// When to proceed with the copies that have staged the file, if they are enough.
    staging_deadline: Time,
    staged: BTreeSet<NodeId>,
    failed: BTreeMap<NodeId, String>,
    /// Whether the entry was handed to the shard, which tracks its outcome from then on.
    proposing: bool,
    next_resend: Time,
    /// Since when the server with the uploaded file has been unreachable.
    source_lost_since: Option<Time>,
}

/// A restore file that this node is fetching.
#[derive(Debug)]
struct StagingTransfer {
    stage: StageId,
    leader: NodeId,
    /// `NotNeeded` if the file was uploaded to this node.
    machine: Option<SnapshotReceiver>,
    /// When the source was last told that the file is still needed.
    last_hold: Time,
}

/// The restores that this node leads and the files that it stages.
#[derive(Default, Debug)]
pub(crate) struct Restores {
    last: u64,
    running: BTreeMap<LogId, ActiveRestore>,
    staging: BTreeMap<LogId, StagingTransfer>,
    /// The files that this process knows to be staged locally.
    staged: BTreeMap<LogId, StageId>,
    /// For each shard, the term before which staged files have been deleted.
    swept: BTreeMap<LogId, Term>,
    next_check: Time,
}

impl Restores {
    pub(crate) fn next(&self) -> Option<Time> {
        if self.running.is_empty() && self.staging.is_empty() {
            return None;
        }
        let next_check = (!self.running.is_empty()).then_some(self.next_check);
        let machines =
            self.staging.values().filter_map(|s| Some(s.machine.as_ref()?.next_timeout()));
        machines.chain(next_check).min()
    }

    /// Forgets the state of a dropped shard.
    pub(crate) fn forget(&mut self, log: LogId) {
        self.running.remove(&log);
        self.staging.remove(&log);
        self.staged.remove(&log);
        self.swept.remove(&log);
    }

    /// Starts restoring a shard that this node leads. The request gets a reply by its deadline.
    pub(crate) fn restore(
        &mut self,
        now: Time,
        shards: &ShardRegistry,
        id: RequestId,
        log: LogId,
        upload: Upload,
        deadline: Time,
    ) -> Result<(), ShardError> {
        let local = shards.all.get(&log);
        let error = match local {
            Some(local)
                if local.log().is_established_leader() && !local.log().is_transferring() =>
            {
                let active = |node: &NodeId| local.log().is_active(now, *node);
                let reached: BTreeSet<NodeId> =
                    local.log().membership().voters().into_iter().filter(active).collect();
                if self.running.contains_key(&log) {
                    Some(ShardError::Restoring)
                } else if local.is_ahead_of_log() {
                    local.blocked_reason().map(ShardError::Unavailable)
                } else if !local.is_restore_quorum(&reached) {
                    let voters = local.log().membership().voters();
                    let (count, needed) = (voters.len(), voters.len() / 2 + 1);
                    let missing = voters.into_iter().filter(|n| !reached.contains(n)).collect();
                    Some(ShardError::NoQuorum { missing, needed, voters: count })
                } else {
                    None
                }
            }
            _ => Some(ShardError::NotOwner { owner: None }),
        };
        let (None, Some(local)) = (&error, local) else {
            return Err(error.unwrap_or(ShardError::NotOwner { owner: None }));
        };
        let term = local.log().term();
        self.last += 1;
        let stage = StageId { term, number: self.last };
        let left = deadline.since(now);
        let running = ActiveRestore {
            id,
            stage,
            upload,
            deadline,
            staging_deadline: now + left.saturating_sub(left / 4),
            staged: BTreeSet::new(),
            failed: BTreeMap::new(),
            proposing: false,
            next_resend: now,
            source_lost_since: None,
        };
        self.running.insert(log, running);
        self.next_check = now;
        Ok(())
    }

    /// Lets restores and files on their way go on.
    ///
    /// Returns the logs for which [`Self::drive_restore`] is due.
    pub(crate) fn run_restores(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
    ) -> Vec<LogId> {
        if self.running.is_empty() && self.staging.is_empty() {
            return Vec::new();
        }
        let now = cx.now;
        let logs: Vec<LogId> = self.staging.keys().copied().collect();
        for log in logs {
            if let Some(StagingTransfer { machine: Some(machine), .. }) = self.staging.get_mut(&log)
                && machine.next_timeout() <= now
            {
                machine.tick(now);
            }
            self.hold_upload(cx, log);
            self.drain_staging(cx, shards, log);
        }
        if self.running.is_empty() || now < self.next_check {
            return Vec::new();
        }
        self.next_check = now + CHECK_INTERVAL;
        self.running.keys().copied().collect()
    }

    /// Advances one restore. Returns its result if it has ended.
    pub(crate) fn drive_restore(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        copies: &Copies,
        log: LogId,
    ) -> Option<Completion> {
        let running = self.running.get(&log)?;
        if let Some(shard) = shards.touch(log) {
            shard.defer_handover(cx.now);
        }
        let reply = match running.proposing {
            true => self.await_restore_entry(cx, shards, copies, log),
            false => self.drive_staging(cx, shards, log),
        }?;
        Some((self.running.remove(&log)?.id, reply))
    }

    /// Asks the copies to stage the file, and proposes the entry once enough have.
    fn drive_staging(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
    ) -> Option<Reply> {
        let (now, me) = (cx.now, cx.id());
        let copies: BTreeSet<NodeId> = match cx.cluster_config.and_then(|d| d.shard_of(log)) {
            Some(shard) => shard.shard.copies.keys().copied().collect(),
            None => BTreeSet::new(),
        };
        let reached = |node: &NodeId| *node == me || cx.links.usable(*node).is_some();
        let reachable_copies: BTreeSet<NodeId> = copies.into_iter().filter(reached).collect();
        let (Some(running), Some(local)) = (self.running.get(&log), shards.all.get(&log)) else {
            return Some(Reply::Failed(ShardError::NotOwner { owner: None }));
        };
        if !local.log().is_established_leader() || local.log().term() != running.stage.term {
            let owner = local.log().leader().filter(|leader| *leader != me);
            return Some(Reply::Failed(ShardError::NotOwner { owner }));
        }
        let source_reachable = reached(&running.upload.node);
        let (stage, upload) = (running.stage, running.upload);
        let open =
            |node: &&NodeId| !running.staged.contains(*node) && !running.failed.contains_key(*node);
        let waiting: Vec<NodeId> = reachable_copies.iter().filter(open).copied().collect();
        let enough = running.staged.contains(&me) && local.is_restore_quorum(&running.staged);
        let lost =
            running.source_lost_since.is_some_and(|since| now.since(since) >= SOURCE_TIMEOUT);
        let over = waiting.is_empty() || lost || now >= running.staging_deadline;
        if over && enough {
            let holders = running.staged.clone();
            if let Some(running) = self.running.get_mut(&log) {
                running.proposing = true;
            }
            if let Some(local) = shards.touch(log) {
                local.request_restore(now, stage, holders);
            }
            return None;
        }
        if over {
            let reason = self.staging_failure_reason(cx, log, lost);
            return self.abort_restore(cx, shards, log, ShardError::NotStaged(reason));
        }
        let again = now >= running.next_resend;
        if let Some(running) = self.running.get_mut(&log) {
            running.source_lost_since =
                if source_reachable { None } else { running.source_lost_since.or(Some(now)) };
            if again {
                running.next_resend = now + RESEND_INTERVAL;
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

    fn staging_failure_reason(&self, cx: &View<'_>, log: LogId, lost: bool) -> String {
        let name = |node: &NodeId| match cx.cluster_config {
            Some(config) => config.name_of(*node),
            None => node.short(),
        };
        let Some(running) = self.running.get(&log) else { return String::new() };
        let failed =
            running.failed.iter().map(|(node, reason)| format!("{}: {reason}", name(node)));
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
    fn await_restore_entry(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        copies: &Copies,
        log: LogId,
    ) -> Option<Reply> {
        let now = cx.now;
        let (Some(running), Some(local)) = (self.running.get(&log), shards.all.get(&log)) else {
            return Some(Reply::Failed(ShardError::OutcomeUnknown));
        };
        let late = now >= running.deadline;
        match local.restore_state(running.stage) {
            Some(RestoreState::Proposed(at)) => {
                let (at, raft) = (*at, local.log());
                let committed = raft.commit() >= at.index;
                match raft.term_at(at.index) {
                    Some(term) if committed && term == at.term => {
                        if restore_reached_quorum(cx, shards, copies, log, at.index) {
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
        shards: &mut ShardRegistry,
        log: LogId,
        error: ShardError,
    ) -> Option<Reply> {
        let stage = self.running.get(&log)?.stage;
        let in_time = shards.touch(log).is_none_or(|local| local.cancel_restore(stage));
        if !in_time {
            return None;
        }
        let shard = cx.cluster_config.and_then(|config| config.shard_of(log));
        let nodes: Vec<NodeId> =
            shard.map(|shard| shard.shard.copies.keys().copied().collect()).unwrap_or_default();
        let me = cx.id();
        for node in nodes {
            if node == me {
                self.unstage_locally(cx, shards, log, stage);
            } else {
                cx.send_copy_message(log, node, CopyMessage::Unstage { stage });
            }
        }
        Some(Reply::Failed(error))
    }

    /// Handles the leader's request to stage a file next to the local copy.
    pub(crate) fn on_stage(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        leader: NodeId,
        log: LogId,
        stage: StageId,
        upload: Upload,
    ) {
        let Some(local) = shards.all.get(&log) else {
            let none = Some("the server has no copy of the shard".to_owned());
            self.report_staged(cx, leader, log, stage, none);
            return;
        };
        if stage.term < local.log().term() {
            return;
        }
        if self.staged.get(&log) == Some(&stage) {
            self.report_staged(cx, leader, log, stage, None);
            return;
        }
        match self.staging.get(&log) {
            Some(current) if current.stage >= stage => return,
            Some(_) => self.stop_staging(cx, shards, log),
            None => {}
        }
        let machine = if upload.node == cx.id() {
            let call = CopyCall::StageUpload { stage, upload: upload.number };
            cx.out.push_back(Output::Copy { log, call });
            None
        } else {
            let rate_max = cx.config.shards.and_then(|limits| limits.copy_rate_max);
            let goal = TransferGoal::Stage { stage, upload: upload.number };
            let transfer = cx.rng.next_u64();
            Some(SnapshotReceiver::new((transfer, upload.node), goal, rate_max, cx.now))
        };
        self.staging.insert(log, StagingTransfer { stage, leader, machine, last_hold: cx.now });
        self.drain_staging(cx, shards, log);
    }

    /// Tells the source to keep the file open, even while slow local I/O delays chunk requests.
    fn hold_upload(&mut self, cx: &mut Context<'_>, log: LogId) {
        let now = cx.now;
        let Some(staging) = self.staging.get_mut(&log) else { return };
        let Some(machine) = &staging.machine else { return };
        let Some(after) = machine.base().map(|base| base.index) else { return };
        if now.since(staging.last_hold) >= HOLD_INTERVAL {
            staging.last_hold = now;
            let donor = machine.donor();
            cx.send_copy_message(log, donor, CopyMessage::RetainLog { after });
        }
    }

    fn stop_staging(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry, log: LogId) {
        if let Some(StagingTransfer { machine: Some(machine), .. }) = self.staging.get_mut(&log) {
            machine.end();
        }
        self.drain_staging(cx, shards, log);
        self.staging.remove(&log);
    }

    fn drain_staging(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry, log: LogId) {
        while let Some(StagingTransfer { stage, machine: Some(machine), .. }) =
            self.staging.get_mut(&log)
        {
            let (stage, donor) = (*stage, machine.donor());
            let Some(step) = machine.next_action() else { return };
            match step {
                ReceiverAction::Send(message) => cx.send_copy_message(log, donor, message),
                ReceiverAction::Call(call) => cx.out.push_back(Output::Copy { log, call }),
                ReceiverAction::DonorFailed { reason, .. } => {
                    self.staging_ended(cx, shards, log, stage, Some(reason));
                }
                ReceiverAction::Failed(fault) => {
                    self.staging_ended(cx, shards, log, stage, Some(fault.to_string()));
                }
                ReceiverAction::Staged(_) => self.staging_ended(cx, shards, log, stage, None),
                ReceiverAction::Ready { .. } => {}
            }
        }
    }

    fn staging_ended(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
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
        self.report_staged(cx, leader, log, stage, failed);
    }

    fn report_staged(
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
    pub(crate) fn on_staged(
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
        self.next_check = now;
    }

    /// Deletes a staged file that the leader of its term will never refer to in an entry.
    pub(crate) fn on_unstage(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        from: NodeId,
        log: LogId,
        stage: StageId,
    ) {
        let Some(raft) = shards.all.get(&log).map(|local| local.log()) else { return };
        if raft.term() == stage.term && raft.leader() == Some(from) {
            self.unstage_locally(cx, shards, log, stage);
        }
    }

    /// Deletes a staged file that is no longer needed.
    pub(crate) fn unstage_locally(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
        stage: StageId,
    ) {
        if self.staging.get(&log).is_some_and(|staging| staging.stage == stage) {
            self.stop_staging(cx, shards, log);
        }
        self.staged.retain(|of, local| *of != log || *local != stage);
        let call = CopyCall::Unstage(StageSelector::One(stage));
        cx.out.push_back(Output::Copy { log, call });
    }

    /// Deletes the files staged in earlier terms once a copy has applied an entry of a later term.
    pub(crate) fn sweep_stages(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry) {
        let terms = shards.all.iter();
        let terms = terms.filter_map(|(log, local)| Some((*log, local.applied_term()?)));
        let due = |(log, term): &(LogId, Term)| self.swept.get(log) != Some(term);
        let due: Vec<(LogId, Term)> = terms.filter(due).collect();
        for (log, term) in due {
            self.swept.insert(log, term);
            self.staged.retain(|of, stage| *of != log || stage.term >= term);
            if self.staging.get(&log).is_some_and(|s| s.stage.term < term) {
                self.stop_staging(cx, shards, log);
            }
            let call = CopyCall::Unstage(StageSelector::Before(term));
            cx.out.push_back(Output::Copy { log, call });
        }
    }

    /// Passes a message from the source to the staging transfer.
    pub(crate) fn staging_message(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        from: NodeId,
        log: LogId,
        message: CopyMessage,
    ) {
        let now = cx.now;
        if let Some(StagingTransfer { machine: Some(machine), .. }) = self.staging.get_mut(&log)
            && machine.donor() == from
        {
            machine.on_message(now, message);
            self.drain_staging(cx, shards, log);
        }
    }

    /// Passes the result of a file operation to the staging transfer.
    pub(crate) fn staging_answer(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
        answer: CopyResult,
    ) {
        let now = cx.now;
        if let Some(StagingTransfer { machine: Some(machine), .. }) = self.staging.get_mut(&log) {
            machine.on_answer(now, answer);
            self.drain_staging(cx, shards, log);
        }
    }

    /// Handles the result of staging a file that was uploaded to this node.
    pub(crate) fn on_local_upload_staged(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
        stage: StageId,
        result: Result<(), Fault>,
    ) {
        self.staging_ended(cx, shards, log, stage, result.err().map(|fault| fault.to_string()));
    }

    /// Drops the staging transfers from a disconnected peer. The leader requests them again.
    pub(crate) fn staging_lost_link(&mut self, peer: NodeId) {
        self.staging.retain(|_, staging| {
            staging.machine.as_ref().is_none_or(|machine| machine.donor() != peer)
        });
    }
}

/// Whether a write quorum of voters has applied the restore entry.
fn restore_reached_quorum(
    cx: &View<'_>,
    shards: &ShardRegistry,
    copies: &Copies,
    log: LogId,
    index: Index,
) -> bool {
    let Some(local) = shards.all.get(&log) else { return false };
    let restored = |node: &NodeId| {
        let report = copies.report_of(cx, shards, log, *node);
        report.is_some_and(|r| r.applied >= index && r.state == CopyState::Healthy)
    };
    // The voters may have changed since. The write quorum is that of the entry's membership.
    let mut voters = local.log().membership().voters();
    voters.extend(local.log().membership_at(index).voters());
    let restored = voters.into_iter().filter(restored).collect();
    local.applied() >= index && local.is_open() && local.is_restore_quorum_at(index, &restored)
}

/// Installs a staged file once the local copy reaches the entry that refers to it.
pub(crate) fn install_staged(cx: &mut Context<'_>, log: LogId, placing: RestoreInstall) {
    let RestoreInstall { stage, at, generation } = placing;
    let metadata = cx.shard_name(log).iter().map(CopyIdentity::to_record).collect();
    let call = CopyCall::InstallStaged { stage, at, metadata, generation };
    cx.out.push_back(Output::Copy { log, call });
}

#[cfg(test)]
impl crate::node::Node {
    /// `Some` while this node leads a restore of the shard, with the entry's position once it is
    /// proposed.
    pub(crate) fn is_restoring(&self, log: LogId) -> Option<Option<crate::engine::Position>> {
        let running = self.restores.running.get(&log)?;
        let local = self.shards.all.get(&log)?;
        Some(match local.restore_state(running.stage) {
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
        let (shards, id) = (ShardRegistry::default(), RequestId(1));
        let result = restores.restore(Time::ZERO, &shards, id, LogId(1), upload, Time(1));
        assert_eq!(result, Err(ShardError::NotOwner { owner: None }));
        assert_eq!(restores.next(), None);
    }

    #[test]
    fn unstaging_deletes_the_file_and_forgets_it() {
        let (mut node, mut restores) = (Fixture::new(), Restores::default());
        let stage = StageId { term: Term(1), number: 1 };
        restores.staged.insert(LogId(1), stage);
        restores.unstage_locally(
            &mut node.context(),
            &mut ShardRegistry::default(),
            LogId(1),
            stage,
        );
        assert!(restores.staged.is_empty());
        assert!(matches!(node.outputs()[..], [Output::Copy { call: CopyCall::Unstage(_), .. }]));
    }
}
