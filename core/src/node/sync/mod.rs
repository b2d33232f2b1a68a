//! Snapshot transfers to and from this node, catch-up tracking, and the reports that servers
//! exchange about their copies.

mod catch_up;
mod donor;
mod receiver;
mod reports;
pub(crate) mod restore;
pub(crate) mod resync;
pub(crate) mod verify;

use std::collections::BTreeMap;
use std::time::Duration;

use self::catch_up::CatchUpRounds;
use self::donor::Exports;
use self::receiver::Receiver;
use self::reports::Reports;
use super::context::{Context, View, context, view};
use super::shards::registry::ShardRegistry;
use super::shards::sql_router::local_shards;
use super::{Node, SyncMethod};
use crate::configuration::{ConfigCommand, CopyStatus, Rejection, ShardRef};
use crate::ids::{Index, LogId, NodeId};
use crate::time::Time;
use crate::transfer::{CopyMessage, CopyReport, CopyResult, CopyState};
use crate::wire::Request;

/// The interval between `Hold` messages, which keep peers from compacting their logs for five
/// intervals and tell the donor that its file is still needed.
pub(super) const HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// The state of snapshot transfers and the latest reports about all copies.
#[derive(Default, Debug)]
pub(super) struct Copies {
    pub receiver: Receiver,
    pub exports: Exports,
    pub reports: Reports,
    pub rounds: CatchUpRounds,
}

impl Copies {
    pub(super) fn next(&self) -> Option<Time> {
        self.receiver.next().into_iter().chain(self.exports.next()).min()
    }

    /// Drops the state about nodes that are no longer servers.
    pub(super) fn retain_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.reports.retain_servers(&is_server);
        self.rounds.retain_servers(is_server);
    }

    /// The reports of all copies, including local ones, whose state matches `wanted`.
    pub(super) fn known_copies(
        &self,
        cx: &View<'_>,
        shards: &ShardRegistry,
        wanted: impl Fn(&CopyState) -> bool,
    ) -> Vec<(LogId, NodeId, CopyReport)> {
        let me = cx.id();
        let own = shards
            .all
            .keys()
            .filter_map(|log| Some((*log, me, self.receiver.own_report(cx.now, shards, *log)?)));
        let own = own.filter(|(_, _, report)| wanted(&report.state));
        let others = self.reports.reports().filter(|(_, _, report)| wanted(&report.state));
        let others = others.map(|(log, node, report)| (log, node, report.clone()));
        own.chain(others).collect()
    }

    pub(super) fn report_of(
        &self,
        cx: &View<'_>,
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

    /// The status that a copy should be downgraded to, if its report is worse than its recorded
    /// status.
    pub(super) fn downgraded_status(
        &self,
        cx: &View<'_>,
        shards: &ShardRegistry,
        log: LogId,
        node: NodeId,
        status: CopyStatus,
    ) -> Option<CopyStatus> {
        let worse = match self.report_of(cx, shards, log, node)?.state {
            CopyState::Receiving(_) => CopyStatus::Synchronizing,
            CopyState::NeedsSnapshot(_) if status.is_complete() => CopyStatus::NotAvailable,
            CopyState::NeedsSnapshot(_) | CopyState::Healthy | CopyState::Opening => return None,
        };
        (status != worse && status.may_become(worse)).then_some(worse)
    }

    /// Sends all reports to a newly connected peer, and checks soon whether it can be a donor.
    pub(super) fn send_copy_reports_to(
        &mut self,
        cx: &mut Context<'_>,
        shards: &ShardRegistry,
        peer: NodeId,
    ) {
        self.receiver.on_peer_connected(cx.now);
        self.reports.send_all(cx, shards, peer);
    }

    /// Cancels all transfers of a dropped shard and forgets its state.
    pub(super) fn drop_copies(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
    ) {
        self.receiver.stop_transfer(cx, shards, log);
        self.exports.close_exports(cx, shards, log);
        self.reports.forget(log);
        self.rounds.forget(log);
        self.receiver.forget(log);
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
        let (cx, shards) = (context!(self), &mut self.shards);
        let Copies { receiver, exports, .. } = &mut self.copies;
        receiver.run_transfers(cx, shards, exports);
        exports.run_exports(cx, shards);
        self.sql.drive_restores(cx, local_shards!(self));
    }

    /// The periodic work: starts transfers, removes unused files and sends reports.
    fn check_copies(&mut self) {
        let (cx, shards) = (context!(self), &mut self.shards);
        let Copies { receiver, reports, .. } = &mut self.copies;
        receiver.begin_transfers(cx, shards, reports);
        receiver.clean_up_copy_files(cx, shards);
        self.restores.sweep_stages(cx, shards);
        self.broadcast_copy_reports();
        let incomplete = |state: &CopyState| {
            matches!(state, CopyState::Receiving(_) | CopyState::NeedsSnapshot(_))
        };
        let unwhole = self.copies.known_copies(view!(self), &self.shards, incomplete);
        self.copies.reports.emit_transfer_progress(context!(self), unwhole);
    }

    /// Handles a transfer message. Only the current donor, servers of the cluster and voters of the
    /// log may send one.
    pub(super) fn on_copy_message(&mut self, from: NodeId, log: LogId, message: CopyMessage) {
        let now = self.now;
        let (cx, shards) = (context!(self), &mut self.shards);
        let Copies { receiver, exports, .. } = &mut self.copies;
        let gives = receiver.is_receiving_from(log, from);
        if !gives && !cx.is_server(from) && !shards.votes_in(log, from) {
            return;
        }
        match message {
            CopyMessage::Request { transfer, at_least } => {
                exports.on_snapshot_request(cx, shards, log, (from, transfer), at_least)
            }
            CopyMessage::Fetch { transfer, chunk, known, compress } => {
                exports.on_fetch(cx, log, (from, transfer), (chunk, known, compress));
            }
            CopyMessage::End { transfer } => exports.on_end((from, transfer)),
            CopyMessage::RetainLog { after } => exports.on_hold(self.now, shards, from, log, after),
            CopyMessage::RequestUpload { transfer, upload } => {
                exports.on_upload_request(cx, log, (from, transfer), upload);
            }
            CopyMessage::Stage { stage, upload } => {
                self.restores.on_stage(cx, shards, from, log, stage, upload)
            }
            CopyMessage::Staged { stage, failed } => {
                self.restores.on_staged(self.now, from, log, stage, failed)
            }
            CopyMessage::Unstage { stage } => {
                self.restores.on_unstage(cx, shards, from, log, stage)
            }
            CopyMessage::Preparing { .. }
            | CopyMessage::Offer { .. }
            | CopyMessage::Refused { .. }
            | CopyMessage::Chunk { .. } => {
                receiver.on_message(now, from, log, &message);
                self.restores.staging_message(cx, shards, from, log, message);
            }
        }
    }

    /// Handles [`super::Command::Sync`].
    pub(super) fn sync_copies(
        &mut self,
        database: &str,
        only: Option<&str>,
        full: bool,
        force: bool,
    ) -> Result<Vec<(String, SyncMethod)>, Rejection> {
        let Some(config) = self.cluster_config.clone() else { return Ok(Vec::new()) };
        if !config.databases.contains_key(database) {
            return Err(Rejection::UnknownDatabase { name: database.chars().take(80).collect() });
        }
        let of = |shard: &ShardRef<'_>| {
            shard.database_name == database && only.is_none_or(|name| name == shard.name)
        };
        let shards: Vec<ShardRef<'_>> = config.shards().filter(of).collect();
        if shards.is_empty() {
            let shard = only.unwrap_or_default().chars().take(80).collect();
            return Err(Rejection::UnknownShard { database: database.to_owned(), shard });
        }
        let started = shards.into_iter().map(|shard| {
            let Copies { receiver, reports, .. } = &mut self.copies;
            let start = receiver.sync_copy(view!(self), &self.shards, reports, shard, full, force);
            if start == SyncMethod::Asked {
                let (status, observed_version) = (CopyStatus::Synchronizing, config.version);
                let (log, node) = (shard.shard.log, self.id());
                let ask = ConfigCommand::SetCopy { log, node, status, observed_version };
                self.submit_shard_request(Request::Change(ask));
            }
            (shard.name.to_owned(), start)
        });
        let started = started.collect();
        self.copies.receiver.check_at(self.now);
        Ok(started)
    }

    /// Dispatches the result of a file operation.
    pub(super) fn on_copy_answer(&mut self, log: LogId, answer: CopyResult) {
        let now = self.now;
        match answer {
            CopyResult::Exporting { .. }
            | CopyResult::Exported { .. }
            | CopyResult::Read { .. }
            | CopyResult::ExportFailed { .. } => {
                self.copies.exports.on_export_answer(self.now, &mut self.shards, log, answer)
            }
            CopyResult::Receiving { .. }
            | CopyResult::Written { .. }
            | CopyResult::Finished { .. }
            | CopyResult::ReceiveFailed { .. } => {
                self.copies.receiver.on_answer(now, log, &answer);
                self.restores.staging_answer(context!(self), &mut self.shards, log, answer);
            }
            CopyResult::RowsChecked { link, result } => self.on_rows_checked(link, log, &result),
            CopyResult::SpaceChecked { result } => self.on_disk_space_checked(log, result),
            CopyResult::Imported { result } => self.on_imported(log, result),
            CopyResult::CleanedUp { live, result } => self.on_files_cleaned_up(log, live, result),
            CopyResult::Staged { stage, result } => self.restores.on_local_upload_staged(
                context!(self),
                &mut self.shards,
                log,
                stage,
                result,
            ),
            CopyResult::Installed { stage, result } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.on_restore_installed(now, stage, result);
                }
            }
        }
    }

    /// Marks the local copy as diverged, so that it is replaced.
    #[cfg(test)]
    pub(crate) fn distrust_copy(&mut self, log: LogId) {
        if let Some(local) = self.shards.touch(log) {
            let at = local.position();
            local.mark_untrusted(crate::engine::Fault::Conflict {
                at,
                reason: "the copy has diverged".to_owned(),
            });
        }
    }

    /// Sends changed reports to all peers, and all reports periodically. A report can be lost with
    /// its link, or arrive before the configuration that lists its shard.
    fn broadcast_copy_reports(&mut self) {
        let Some(cluster) = self.identity.known_cluster() else { return };
        let Copies { receiver, reports, .. } = &mut self.copies;
        let report = |log: &LogId| Some((*log, receiver.own_report(self.now, &self.shards, *log)?));
        let (updates, busy_flips) =
            reports.update_own(self.now, self.shards.all.keys().filter_map(report));
        self.on_busy_changed(&busy_flips);
        reports::send_reports(context!(self), &self.shards, cluster, &updates, None);
    }

    /// Recomputes the preferred owner of shards where a copy became busy or stopped being busy.
    fn on_busy_changed(&mut self, busy_flips: &[LogId]) {
        match busy_flips {
            [] => {}
            [log] => {
                let Some(config) = self.latest_config().cloned() else { return };
                if let Some(shard) = config.shard_of(*log) {
                    self.refresh_policy(shard);
                }
            }
            _ => self.refresh_all_policies(),
        }
    }

    pub(super) fn on_reports(&mut self, from: NodeId, copies: Vec<(LogId, CopyReport)>) {
        let Some(config) = self.latest_config().cloned() else { return };
        let is_server = config.servers.contains_key(&from);
        let status_of = |shard: ShardRef<'_>| shard.shard.copies.get(&from).copied();
        let spoken_of = |log: LogId| config.shard_of(log).map(|shard| (log, status_of(shard)));
        let all = || config.shards().map(|shard| (shard.shard.log, status_of(shard)));
        // Usually there is a single report, which needs no index of all shards.
        let known: BTreeMap<LogId, Option<CopyStatus>> = match copies.as_slice() {
            [(log, _)] => spoken_of(*log).into_iter().collect(),
            _ => all().collect(),
        };
        let (mut asked, mut busy_flips) = (Vec::new(), Vec::new());
        for (log, report) in copies {
            if !is_server && report.state != CopyState::Healthy {
                // A removed server gets no snapshot, so it matters only as a possible donor.
                self.copies.reports.remove(log, from);
                continue;
            }
            if let Some(status) = known.get(&log) {
                if report.state == CopyState::Healthy && *status != Some(CopyStatus::Online) {
                    // The leader may be waiting for this report to mark the copy online.
                    self.shards.schedule_leader_tasks(self.now);
                }
                if report.applied == Index::ZERO && report.state != CopyState::Opening {
                    // The sender's copy is new, so it has not received this node's report yet.
                    let own = self.copies.receiver.own_report(self.now, &self.shards, log);
                    let own = own.filter(|own| own.applied > Index::ZERO);
                    asked.extend(own.map(|own| (log, own)));
                }
                busy_flips.extend(self.copies.reports.insert(log, from, report).then_some(log));
                if self.copies.receiver.is_blank(log) {
                    self.copies.receiver.check_at(self.now);
                }
            }
        }
        self.on_busy_changed(&busy_flips);
        if let Some(cluster) = self.identity.cluster.filter(|_| !asked.is_empty()) {
            reports::send_reports(context!(self), &self.shards, cluster, &asked, Some(from));
        }
    }
}
