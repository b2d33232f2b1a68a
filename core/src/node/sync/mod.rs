//! Snapshot transfers to and from this node, catch-up tracking, and the reports that servers
//! exchange about their copies.

mod catch_up;
mod donor;
mod receiver;
pub(crate) mod reports;
pub(crate) mod restore;
pub(crate) mod resync;
mod scrubs;
mod tally;
pub(crate) mod verify;

use std::time::Duration;

use self::catch_up::CatchUpRounds;
use self::donor::Exports;
use self::receiver::Receiver;
use self::reports::Reports;
use self::restore::Restores;
use self::scrubs::Scrubs;
use super::context::{Context, View, context, view};
use super::shards::cleanup::DroppedLogs;
use super::shards::imports;
use super::shards::registry::ShardRegistry;
use super::{Node, SyncMethod};
use crate::configuration::{ConfigCommand, CopyStatus, Rejection, ShardRef};
use crate::ids::{Index, LogId, NodeId};
use crate::time::Time;
use crate::transfer::{CopyMessage, CopyReport, CopyResult, CopyState};
use crate::wire::Content;

/// The interval between `RetainLog` messages, which keep peers from compacting their logs for five
/// intervals and tell the donor that its file is still needed.
pub(super) const HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// The state of snapshot transfers and the latest reports about all copies.
#[derive(Default, Debug)]
pub(super) struct Copies {
    pub receiver: Receiver,
    pub exports: Exports,
    pub reports: Reports,
    pub dropped: DroppedLogs,
    pub rounds: CatchUpRounds,
    scrubs: Scrubs,
}

impl Copies {
    pub(super) fn next(&self) -> Option<Time> {
        self.receiver.next().into_iter().chain(self.exports.next()).min()
    }

    pub(super) fn retain_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.reports.retain_servers(&is_server);
        self.rounds.retain_servers(is_server);
    }

    /// Whether the local copy needs no transfer, cleanup or new report.
    pub(super) fn is_settled(&self, cx: &View, shards: &ShardRegistry, log: LogId) -> bool {
        let report = self.receiver.own_report(cx.now, shards, log);
        self.receiver.is_settled(cx.now, shards, log)
            && report.is_some_and(|report| self.reports.was_sent(log, &report))
    }

    /// The reports whose state matches `wanted`: of the `local` copies, and of all remote ones.
    pub(super) fn known_copies(
        &self,
        cx: &View,
        shards: &ShardRegistry,
        local: impl Iterator<Item = LogId>,
        wanted: impl Fn(&CopyState) -> bool,
    ) -> Vec<(LogId, NodeId, CopyReport)> {
        let report =
            |log: LogId| Some((log, cx.id(), self.receiver.own_report(cx.now, shards, log)?));
        let own = local.filter_map(report).filter(|(_, _, report)| wanted(&report.state));
        let others = self.reports.reports().filter(|(_, _, report)| wanted(&report.state));
        let others = others.map(|(log, node, report)| (log, node, report.clone()));
        own.chain(others).collect()
    }

    pub(super) fn report_of(
        &self,
        cx: &View,
        shards: &ShardRegistry,
        log: LogId,
        node: NodeId,
    ) -> Option<CopyReport> {
        if node == cx.id() {
            self.receiver.own_report(cx.now, shards, log)
        } else {
            self.reports.report(log, node).cloned()
        }
    }

    /// Cancels all transfers of a dropped shard and forgets its state.
    pub(super) fn drop_copies(&mut self, cx: &mut Context, log: LogId) {
        self.receiver.stop_transfer(cx, log);
        self.exports.close_exports(cx, log);
        self.reports.forget(log);
        self.rounds.forget(log);
        self.receiver.forget(log);
    }

    /// Handles a transfer message. Only the current donor, servers of the cluster and voters of the
    /// log may send one.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context,
        restores: &mut Restores,
        from: NodeId,
        log: LogId,
        message: CopyMessage,
    ) {
        let Copies { receiver, exports, .. } = self;
        let is_donor = receiver.is_receiving_from(log, from);
        if !is_donor && !cx.is_server(from) && !cx.shards.votes_in(log, from) {
            return;
        }
        match message {
            CopyMessage::Request { .. }
            | CopyMessage::RequestUpload { .. }
            | CopyMessage::Fetch { .. }
            | CopyMessage::End { .. }
            | CopyMessage::RetainLog { .. } => exports.on_message(cx, from, log, &message),
            CopyMessage::Stage { .. }
            | CopyMessage::Staged { .. }
            | CopyMessage::Unstage { .. } => restores.on_message(cx, from, log, message),
            CopyMessage::Preparing { .. }
            | CopyMessage::Offer { .. }
            | CopyMessage::Refused { .. }
            | CopyMessage::Chunk { .. } => {
                receiver.on_message(cx.now, from, log, &message);
                restores.on_message(cx, from, log, message);
            }
        }
    }

    /// Handles [`super::Command::Sync`]. Adds the changes to request from the coordinator to
    /// `commands`.
    pub(super) fn sync(
        &mut self,
        cx: &mut Context,
        commands: &mut Vec<ConfigCommand>,
        database: &str,
        only_shard: Option<&str>,
        full: bool,
        force: bool,
    ) -> Result<Vec<(String, SyncMethod)>, Rejection> {
        let Some(config) = cx.cluster_config.cloned() else { return Ok(Vec::new()) };
        if !config.databases.contains_key(database) {
            return Err(Rejection::UnknownDatabase { name: database.chars().take(80).collect() });
        }
        let selected = |shard: &ShardRef<'_>| {
            shard.database_name == database && only_shard.is_none_or(|name| name == shard.name)
        };
        let shards: Vec<ShardRef<'_>> = config.shards().filter(selected).collect();
        if shards.is_empty() {
            let shard = only_shard.unwrap_or_default().chars().take(80).collect();
            return Err(Rejection::UnknownShard { database: database.to_owned(), shard });
        }
        let methods = shards.into_iter().map(|shard| {
            let Copies { receiver, reports, .. } = &mut *self;
            let method = receiver.sync_copy(cx, reports, shard, full, force);
            if method == SyncMethod::Asked {
                let (status, observed_version) = (CopyStatus::Synchronizing, config.version);
                let (log, node) = (shard.shard.log, cx.id());
                let command = ConfigCommand::SetCopy { log, node, status, observed_version };
                commands.push(command);
            }
            (shard.name.to_owned(), method)
        });
        let methods = methods.collect();
        self.receiver.check_at(cx.now);
        Ok(methods)
    }

    /// Records a peer's reports. Returns the shards whose copy there became busy or stopped being
    /// so, which may change their preferred owner.
    pub(super) fn on_reports(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        copies: Vec<(LogId, CopyReport)>,
    ) -> Vec<LogId> {
        let Some(config) = cx.latest_config().cloned() else { return Vec::new() };
        let is_server = config.servers.contains_key(&from);
        let (mut replies, mut busy_flips) = (Vec::new(), Vec::new());
        for (log, report) in copies {
            if !is_server && report.state != CopyState::Healthy {
                // A removed server gets no snapshot, so it matters only as a possible donor.
                self.reports.remove(log, from);
                continue;
            }
            if self.reports.report(log, from) != Some(&report) {
                cx.shards.wake(log);
            } else if report.applied > Index::ZERO && !cx.shards.is_awake(log) {
                continue;
            }
            if let Some(shard) = cx.shard_index.find(&config, log) {
                let status = shard.shard.copies.get(&from);
                if report.state == CopyState::Healthy && status != Some(&CopyStatus::Online) {
                    // The leader may be waiting for this report to mark the copy online.
                    cx.shards.schedule_leader_tasks(cx.now);
                }
                if report.applied == Index::ZERO && report.state != CopyState::Opening {
                    // The sender's copy is new, so it has not received this node's report yet.
                    let own = self.receiver.own_report(cx.now, cx.shards, log);
                    let own = own.filter(|own| own.applied > Index::ZERO);
                    replies.extend(own.map(|own| (log, own)));
                }
                busy_flips.extend(self.reports.insert(log, from, report).then_some(log));
                if self.receiver.awaits_donor(log) {
                    self.receiver.check_at(cx.now);
                }
            }
        }
        if let Some(cluster) = cx.identity.cluster.filter(|_| !replies.is_empty()) {
            reports::send_reports(cx, cluster, &replies, Some(from));
        }
        busy_flips
    }
}

impl Node {
    /// Advances transfers, starts those that are needed, and reports local copies to peers.
    pub(super) fn run_copies(&mut self) {
        if self.shards.all.is_empty() && self.copies.exports.is_empty() {
            return;
        }
        self.copies.receiver.watch_installed_copies(self.now, &self.shards);
        if self.schedule.is_due(self.copies.receiver.next_check()) {
            self.check_copies();
        }
        let cx = context!(self);
        let Copies { receiver, exports, .. } = &mut self.copies;
        receiver.run_transfers(cx, exports);
        exports.run_exports(cx);
    }

    /// The periodic work: starts transfers and comparisons, removes unused files and sends reports.
    fn check_copies(&mut self) {
        let cx = context!(self);
        let Copies { receiver, reports, scrubs, .. } = &mut self.copies;
        receiver.begin_transfers(cx, reports);
        scrubs.run(cx, (receiver, reports), &mut self.verifications);
        receiver.clean_up_copy_files(cx);
        self.restores.sweep_stages(cx);
        self.broadcast_copy_reports();
        let incomplete = |state: &CopyState| {
            matches!(state, CopyState::Receiving(_) | CopyState::NeedsSnapshot(_))
        };
        // An idle copy is healthy.
        let local = self.shards.awake_logs().into_iter();
        let copies = self.copies.known_copies(view!(self), &self.shards, local, incomplete);
        self.copies.reports.emit_transfer_progress(context!(self), copies);
        self.shards.request_idle_search();
    }

    pub(super) fn on_copy_answer(&mut self, log: LogId, answer: CopyResult) {
        match answer {
            CopyResult::Damaged { .. }
            | CopyResult::Exporting { .. }
            | CopyResult::Exported { .. }
            | CopyResult::Read { .. }
            | CopyResult::ExportFailed { .. } => {
                self.copies.exports.on_export_answer(context!(self), log, answer)
            }
            CopyResult::Receiving { .. }
            | CopyResult::Written { .. }
            | CopyResult::Finished { .. }
            | CopyResult::ReceiveFailed { .. } => {
                self.copies.receiver.on_answer(self.now, log, &answer);
                self.restores.staging_answer(context!(self), log, answer);
            }
            CopyResult::RowsChecked { link, result } => {
                let content = result.unwrap_or(Content::Unknown);
                self.lifecycle.on_rows_checked(context!(self), link, log, content)
            }
            CopyResult::SpaceChecked { result } => {
                self.lifecycle.on_disk_space_checked(context!(self), log, result)
            }
            CopyResult::Imported { result } => {
                imports::on_imported(context!(self), &mut self.persist, log, result)
            }
            CopyResult::CleanedUp { live, result } => self.on_files_cleaned_up(log, live, result),
            CopyResult::Staged { stage, result } => {
                let failed = result.err().map(|fault| fault.to_string());
                self.restores.staging_ended(context!(self), log, stage, failed);
            }
            CopyResult::Installed { stage, result } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.on_restore_installed(self.now, stage, result);
                }
            }
        }
    }

    /// Marks the local copy as diverged, so that it is replaced.
    #[cfg(test)]
    pub(crate) fn distrust_copy(&mut self, log: LogId) {
        if let Some(local) = self.shards.touch(log) {
            let (at, reason) = (local.position(), "the copy has diverged".to_owned());
            local.mark_untrusted(crate::engine::Fault::Conflict { at, reason });
        }
    }

    /// Sends changed reports to all peers, and all reports periodically. A report can be lost with
    /// its link, or arrive before the configuration that lists its shard.
    fn broadcast_copy_reports(&mut self) {
        let Some(cluster) = self.identity.known_cluster() else { return };
        let Copies { receiver, reports, .. } = &mut self.copies;
        let report = |log: LogId| Some((log, receiver.own_report(self.now, &self.shards, log)?));
        let own = self.shards.awake_logs().into_iter().filter_map(report);
        let (updates, busy_flips) = reports.update_own(self.now, own);
        // The preferred owner depends on which copies are busy.
        self.refresh_policies(&busy_flips);
        reports::send_reports(context!(self), cluster, &updates, None);
    }
}
