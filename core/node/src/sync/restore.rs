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

use super::{Copies, HOLD_INTERVAL};
use crate::Output;
use crate::context::{Context, View};
use crate::ids::{Index, LogId, NodeId, Term};
use crate::raft::Raft;
use crate::shard::{CopyIdentity, RestoreInstall, RestoreState, StageId, Upload};
use crate::shards::owner_commands::{Completion, Requester};
use crate::sql::RequestError;
use crate::time::Time;
use crate::transfer::{
    CopyCall, CopyMessage, CopyResult, CopyState, ReceiverAction, SnapshotReceiver, StageSelector,
    TransferGoal,
};
use crate::wire::OwnerOutcome;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// How long the server with the uploaded file may be unreachable before staging ends.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of a failure reason, in characters.
const REASON_MAX: usize = 200;

/// A restore that this node leads.
#[derive(Debug)]
struct ActiveRestore {
    requester: Requester,
    stage: StageId,
    upload: Upload,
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

impl ActiveRestore {
    fn staging_failure_reason(&self, cx: &View, source_lost: bool) -> String {
        let name =
            |node: NodeId| cx.cluster_config.map_or_else(|| node.short(), |c| c.name_of(node));
        if source_lost {
            format!("{}, which holds the uploaded file, is unreachable", name(self.upload.node))
        } else if self.failed.is_empty() {
            "staging timed out or too few servers are reachable".to_owned()
        } else {
            let failed =
                self.failed.iter().map(|(node, reason)| format!("{}: {reason}", name(*node)));
            failed.collect::<Vec<_>>().join("; ")
        }
    }
}

/// A restore file that this node is fetching.
#[derive(Debug)]
struct StagingTransfer {
    stage: StageId,
    leader: NodeId,
    /// `None` if the file was uploaded to this node.
    machine: Option<SnapshotReceiver>,
    /// When the source was last told that the file is still needed.
    last_hold: Time,
}

/// The restores that this node leads and the files that it stages.
#[derive(Default, Debug)]
pub(crate) struct Restores {
    last_stage: u64,
    running: BTreeMap<LogId, ActiveRestore>,
    staging: BTreeMap<LogId, StagingTransfer>,
    /// The files that this process knows to be staged locally.
    staged: BTreeMap<LogId, StageId>,
    /// For each shard, the term before which staged files have been deleted.
    swept: BTreeMap<LogId, Term>,
    next_check: Time,
}

impl Restores {
    /// The stage of the restore that this node leads for the shard with this log.
    pub(crate) fn stage(&self, log: LogId) -> Option<StageId> {
        self.running.get(&log).map(|running| running.stage)
    }

    pub(crate) fn next(&self) -> Option<Time> {
        let next_check = (!self.running.is_empty()).then_some(self.next_check);
        let machines =
            self.staging.values().filter_map(|s| Some(s.machine.as_ref()?.next_timeout()));
        machines.chain(next_check).min()
    }

    /// Stops waiting for the outcome of the restore that this node runs as the owner of `log`.
    pub(crate) fn give_up(&mut self, log: LogId) -> Option<Completion> {
        Some((self.running.remove(&log)?.requester, RequestError::OutcomeUnknown.into()))
    }

    /// Whether a file for a restore of `log` is staged on this node, or is being staged.
    pub(super) fn has_file(&self, log: LogId) -> bool {
        self.staging.contains_key(&log) || self.staged.contains_key(&log)
    }

    /// Forgets the staged files of a shard that has been closed.
    pub(crate) fn forget_files(&mut self, log: LogId) {
        self.staging.remove(&log);
        self.staged.remove(&log);
        self.swept.remove(&log);
    }

    /// Starts restoring a shard that this node leads. The request gets a reply by its deadline.
    pub(crate) fn restore(
        &mut self,
        cx: &Context,
        requester: Requester,
        log: LogId,
        upload: Upload,
        deadline: Time,
    ) -> Result<(), OwnerOutcome> {
        let leads = |raft: &Raft| raft.is_established_leader() && !raft.is_transferring();
        let local = cx.shards.shard(log).filter(|local| leads(local.log()));
        let local = local.ok_or(RequestError::NotOwner { owner: None })?;
        let (now, voters) = (cx.now, local.log().membership().voters());
        let active =
            voters.iter().copied().filter(|node| local.log().is_active(now, *node)).collect();
        if self.running.contains_key(&log) {
            return Err(OwnerOutcome::Restoring);
        } else if local.is_ahead_of_log() {
            local.blocked_reason().map(RequestError::Unavailable).map_or(Ok(()), Err)?;
        } else if !local.is_restore_quorum(&active) {
            let (missing, voters) = (voters.difference(&active).copied().collect(), voters.len());
            return Err(RequestError::NoQuorum { missing, needed: voters / 2 + 1, voters }.into());
        }
        let term = local.log().term();
        self.last_stage += 1;
        let stage = StageId { term, number: self.last_stage };
        let remaining = deadline.since(now);
        let running = ActiveRestore {
            requester,
            stage,
            upload,
            deadline,
            // Staging gets three quarters of the time. The rest is for committing and applying the
            // restore entry.
            staging_deadline: now + remaining.saturating_sub(remaining / 4),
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

    /// Advances the staging transfers. Returns the logs for which [`Self::drive_restore`] is due.
    pub(crate) fn run_restores(&mut self, cx: &mut Context) -> Vec<LogId> {
        let now = cx.now;
        for log in Vec::from_iter(self.staging.keys().copied()) {
            if let Some(machine) = self.receiver(log)
                && machine.next_timeout() <= now
            {
                machine.tick(now);
            }
            self.hold_upload(cx, log);
            self.drain_staging(cx, log);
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
        cx: &mut Context,
        copies: &Copies,
        log: LogId,
    ) -> Option<Completion> {
        let running = self.running.get(&log)?;
        if let Some(shard) = cx.shards.touch(log) {
            shard.defer_handover(cx.view.now);
        }
        let reply = match running.proposing {
            true => self.await_restore_entry(cx, copies, log),
            false => self.drive_staging(cx, log),
        }?;
        Some((self.running.remove(&log)?.requester, reply))
    }

    /// Asks the copies to stage the file, and proposes the entry once enough have.
    fn drive_staging(&mut self, cx: &mut Context, log: LogId) -> Option<OwnerOutcome> {
        let (now, me) = (cx.now, cx.id());
        let (Some(running), Some(local)) = (self.running.get_mut(&log), cx.shards.shard(log))
        else {
            return Some(OwnerOutcome::Failed(RequestError::NotOwner { owner: None }));
        };
        if !local.log().is_established_leader() || local.log().term() != running.stage.term {
            let owner = local.log().leader().filter(|leader| *leader != me);
            return Some(OwnerOutcome::Failed(RequestError::NotOwner { owner }));
        }
        let source_reachable = cx.peer(running.upload.node).is_connected;
        let (stage, upload) = (running.stage, running.upload);
        let mut waiting = cx.placed_on(log);
        waiting.retain(|node| {
            cx.peer(*node).is_connected
                && !running.staged.contains(node)
                && !running.failed.contains_key(node)
        });
        let enough = running.staged.contains(&me) && local.is_restore_quorum(&running.staged);
        let source_lost =
            running.source_lost_since.is_some_and(|since| now.since(since) >= SOURCE_TIMEOUT);
        let ended = waiting.is_empty() || source_lost || now >= running.staging_deadline;
        if ended && enough {
            running.proposing = true;
            if let Some(local) = cx.shards.touch(log) {
                local.request_restore(now, stage, running.staged.clone());
            }
            return None;
        }
        if ended {
            let reason = running.staging_failure_reason(cx, source_lost);
            return self.abort_restore(cx, log, OwnerOutcome::NotStaged(reason));
        }
        running.source_lost_since =
            if source_reachable { None } else { running.source_lost_since.or(Some(now)) };
        if now >= running.next_resend {
            running.next_resend = now + RESEND_INTERVAL;
            for node in waiting {
                if node == me {
                    self.on_stage(cx, me, log, stage, upload);
                } else {
                    cx.send_copy_message(log, node, CopyMessage::Stage { stage, upload });
                }
            }
        }
        None
    }

    /// Waits for the outcome of the restore entry and replies to the client.
    fn await_restore_entry(
        &mut self,
        cx: &mut Context,
        copies: &Copies,
        log: LogId,
    ) -> Option<OwnerOutcome> {
        let (Some(running), Some(local)) = (self.running.get(&log), cx.shards.shard(log)) else {
            return Some(OwnerOutcome::Failed(RequestError::OutcomeUnknown));
        };
        let late = cx.now >= running.deadline;
        match local.restore_state(running.stage) {
            Some(RestoreState::Proposed(at)) => {
                let (at, raft) = (*at, local.log());
                let committed = raft.commit() >= at.index;
                match raft.term_at(at.index) {
                    Some(term) if committed && term == at.term => {
                        if restore_reached_quorum(cx, copies, log, at.index) {
                            Some(OwnerOutcome::Restored(log, at))
                        } else {
                            late.then_some(OwnerOutcome::Failed(
                                RequestError::CommittedBelowQuorum { at },
                            ))
                        }
                    }
                    // A different entry was committed at that index, so the restore never will be.
                    Some(term) if committed && term != at.term => {
                        Some(OwnerOutcome::Failed(RequestError::NotOwner { owner: raft.leader() }))
                    }
                    _ => late.then_some(OwnerOutcome::Failed(RequestError::OutcomeUnknown)),
                }
            }
            Some(RestoreState::Refused(error)) => self.abort_restore(cx, log, error.clone().into()),
            Some(RestoreState::MembershipChanged) => {
                let reason = "the shard's membership changed during staging".to_owned();
                self.abort_restore(cx, log, OwnerOutcome::NotStaged(reason))
            }
            Some(RestoreState::Waiting) if !late => None,
            Some(RestoreState::Waiting) | None => {
                self.abort_restore(cx, log, RequestError::TimedOut.into())
            }
        }
    }

    /// Cancels a restore whose entry is not in the log, and deletes its staged files.
    fn abort_restore(
        &mut self,
        cx: &mut Context,
        log: LogId,
        failure: OwnerOutcome,
    ) -> Option<OwnerOutcome> {
        let stage = self.running.get(&log)?.stage;
        let cancelled = cx.shards.touch(log).is_none_or(|local| local.cancel_restore(stage));
        if !cancelled {
            return None;
        }
        for node in cx.placed_on(log) {
            if node == cx.id() {
                self.unstage_locally(cx, log, stage);
            } else {
                cx.send_copy_message(log, node, CopyMessage::Unstage { stage });
            }
        }
        Some(failure)
    }

    /// Handles the leader's request to stage a file next to the local copy.
    fn on_stage(
        &mut self,
        cx: &mut Context,
        leader: NodeId,
        log: LogId,
        stage: StageId,
        upload: Upload,
    ) {
        let Some(local) = cx.shards.shard(log) else {
            let failed = Some("the server has no copy of the shard".to_owned());
            return self.report_staged(cx, leader, log, stage, failed);
        };
        if stage.term < local.log().term() {
            return;
        }
        if self.staged.get(&log) == Some(&stage) {
            return self.report_staged(cx, leader, log, stage, None);
        }
        match self.staging.get(&log) {
            Some(current) if current.stage >= stage => return,
            Some(_) => self.stop_staging(cx, log),
            None => {}
        }
        let machine = if upload.node == cx.id() {
            let call = CopyCall::StageUpload { stage, upload: upload.number };
            cx.out.push_back(Output::Copy { log, call });
            None
        } else {
            let limits = cx.node_config.shards.unwrap_or_default();
            let goal = TransferGoal::Stage { stage, upload: upload.number };
            let transfer = cx.rng.next_u64();
            Some(SnapshotReceiver::new((transfer, upload.node), goal, &limits, cx.now))
        };
        self.staging.insert(log, StagingTransfer { stage, leader, machine, last_hold: cx.now });
        self.drain_staging(cx, log);
    }

    /// Tells the source to keep the file open, even while slow local I/O delays chunk requests.
    fn hold_upload(&mut self, cx: &mut Context, log: LogId) {
        let Some(staging) = self.staging.get_mut(&log) else { return };
        let Some(machine) = &staging.machine else { return };
        let Some(after) = machine.base().map(|base| base.index) else { return };
        if cx.now.since(staging.last_hold) >= HOLD_INTERVAL {
            staging.last_hold = cx.now;
            let donor = machine.donor();
            cx.send_copy_message(log, donor, CopyMessage::RetainLog { after });
        }
    }

    fn stop_staging(&mut self, cx: &mut Context, log: LogId) {
        if let Some(machine) = self.receiver(log) {
            machine.end();
        }
        self.drain_staging(cx, log);
        self.staging.remove(&log);
    }

    fn drain_staging(&mut self, cx: &mut Context, log: LogId) {
        while let Some(StagingTransfer { stage, machine: Some(machine), .. }) =
            self.staging.get_mut(&log)
        {
            let (stage, donor) = (*stage, machine.donor());
            let Some(step) = machine.next_action() else { return };
            match step {
                ReceiverAction::Send(message) => cx.send_copy_message(log, donor, message),
                ReceiverAction::Call(call) => cx.out.push_back(Output::Copy { log, call }),
                ReceiverAction::DonorFailed { reason, .. } => {
                    self.staging_ended(cx, log, stage, Some(reason));
                }
                ReceiverAction::Failed(fault) => {
                    self.staging_ended(cx, log, stage, Some(fault.to_string()));
                }
                ReceiverAction::Staged(_) => self.staging_ended(cx, log, stage, None),
                ReceiverAction::Ready { .. } => {}
            }
        }
    }

    /// Reports the end of a staging transfer, or of staging a file uploaded to this node.
    pub(crate) fn staging_ended(
        &mut self,
        cx: &mut Context,
        log: LogId,
        stage: StageId,
        failed: Option<String>,
    ) {
        let staging = self.staging.get(&log).filter(|staging| staging.stage == stage);
        let Some(&StagingTransfer { leader, .. }) = staging else { return };
        self.staging.remove(&log);
        if failed.is_none() {
            self.staged.insert(log, stage);
            if let Some(shard) = cx.shards.touch(log) {
                shard.expect_restore(stage);
            }
        }
        self.report_staged(cx, leader, log, stage, failed);
    }

    fn report_staged(
        &mut self,
        cx: &mut Context,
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

    fn on_staged(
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
        if let Some(reason) = failed {
            running.failed.insert(from, reason);
        } else {
            running.failed.remove(&from);
            running.staged.insert(from);
        }
        self.next_check = now;
    }

    pub(crate) fn unstage_locally(&mut self, cx: &mut Context, log: LogId, stage: StageId) {
        if self.staging.get(&log).is_some_and(|staging| staging.stage == stage) {
            self.stop_staging(cx, log);
        }
        self.staged.retain(|id, local| *id != log || *local != stage);
        let call = CopyCall::Unstage(StageSelector::One(stage));
        cx.out.push_back(Output::Copy { log, call });
    }

    /// Deletes the files staged in earlier terms once a copy has applied an entry of a later term.
    pub(crate) fn sweep_stages(&mut self, cx: &mut Context) {
        let terms = cx.shards.awake_shards();
        let terms = terms.filter_map(|(log, local)| Some((log, local.applied_term()?)));
        let due = |(log, term): &(LogId, Term)| self.swept.get(log) != Some(term);
        let due: Vec<(LogId, Term)> = terms.filter(due).collect();
        for (log, term) in due {
            self.swept.insert(log, term);
            self.staged.retain(|id, stage| *id != log || stage.term >= term);
            if self.staging.get(&log).is_some_and(|s| s.stage.term < term) {
                self.stop_staging(cx, log);
            }
            let call = CopyCall::Unstage(StageSelector::Before(term));
            cx.out.push_back(Output::Copy { log, call });
        }
    }

    /// Handles a message from the leader, from a staging copy, or from the source of a file.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        log: LogId,
        message: CopyMessage,
    ) {
        match message {
            CopyMessage::Stage { stage, upload } => self.on_stage(cx, from, log, stage, upload),
            CopyMessage::Staged { stage, failed } => {
                self.on_staged(cx.now, from, log, stage, failed)
            }
            // Only the leader of its term knows that no entry will refer to the file.
            CopyMessage::Unstage { stage } => {
                let raft = cx.shards.shard(log).map(|local| local.log());
                if raft.is_some_and(|r| r.term() == stage.term && r.leader() == Some(from)) {
                    self.unstage_locally(cx, log, stage);
                }
            }
            _ => {
                if let Some(machine) = self.receiver(log).filter(|m| m.donor() == from) {
                    machine.on_message(cx.now, message);
                    self.drain_staging(cx, log);
                }
            }
        }
    }

    /// The transfer of a file that is being staged from another node.
    fn receiver(&mut self, log: LogId) -> Option<&mut SnapshotReceiver> {
        self.staging.get_mut(&log)?.machine.as_mut()
    }

    pub(crate) fn staging_answer(&mut self, cx: &mut Context, log: LogId, answer: CopyResult) {
        if let Some(machine) = self.receiver(log) {
            machine.on_answer(cx.now, answer);
            self.drain_staging(cx, log);
        }
    }

    /// Drops the staging transfers from a disconnected peer. The leader requests them again.
    pub(crate) fn link_lost(&mut self, peer: NodeId) {
        self.staging.retain(|_, staging| {
            staging.machine.as_ref().is_none_or(|machine| machine.donor() != peer)
        });
    }
}

/// Whether a write quorum of voters has applied the restore entry.
fn restore_reached_quorum(cx: &Context, copies: &Copies, log: LogId, index: Index) -> bool {
    let Some(local) = cx.shards.shard(log) else { return false };
    let restored = |node: &NodeId| {
        let report = copies.report_of(cx, cx.shards, log, *node);
        report.is_some_and(|r| r.applied >= index && r.state == CopyState::Healthy)
    };
    // The voters may have changed since. The write quorum is that of the entry's membership.
    let mut voters = local.log().membership().voters();
    voters.extend(local.log().membership_at(index).voters());
    let restored = voters.into_iter().filter(restored).collect();
    local.applied() >= index && local.is_open() && local.is_restore_quorum_at(index, &restored)
}

/// Installs a staged file once the local copy reaches the entry that refers to it.
pub(crate) fn install_staged(cx: &mut Context, log: LogId, install: RestoreInstall) {
    let RestoreInstall { stage, at, generation } = install;
    let metadata = cx.copy_identity(log).iter().map(CopyIdentity::to_record).collect();
    let call = CopyCall::InstallStaged { stage, at, metadata, generation };
    cx.out.push_back(Output::Copy { log, call });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn a_restore_of_a_shard_that_is_not_led_here_is_refused() {
        let mut restores = Restores::default();
        let upload = Upload { node: NodeId(1), number: 1 };
        let result = restores.restore(
            &Fixture::new().context(),
            Requester { link: None, id: 1 },
            LogId(1),
            upload,
            Time(1),
        );
        assert_eq!(result, Err(RequestError::NotOwner { owner: None }.into()));
        assert_eq!(restores.next(), None);
    }

    #[test]
    fn unstaging_deletes_the_file_and_forgets_it() {
        let (mut node, mut restores) = (Fixture::new(), Restores::default());
        let stage = StageId { term: Term(1), number: 1 };
        restores.staged.insert(LogId(1), stage);
        restores.unstage_locally(&mut node.context(), LogId(1), stage);
        assert!(restores.staged.is_empty());
        assert!(matches!(node.outputs()[..], [Output::Copy { call: CopyCall::Unstage(_), .. }]));
    }
}
