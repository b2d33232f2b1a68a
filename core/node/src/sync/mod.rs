//! Snapshot transfers to and from this node, catch-up tracking, and the reports that servers
//! exchange about their copies.

mod catch_up;
mod donor;
mod downloads;
mod receiver;
pub(crate) mod reports;
pub(crate) mod restore;
pub(crate) mod resync;
mod scrubs;
mod tally;
mod tasks;
pub(crate) mod verify;

use std::time::Duration;

use self::catch_up::CatchUpRounds;
use self::donor::Exports;
use self::downloads::Downloads;
use self::receiver::Receiver;
use self::reports::Reports;
use self::restore::Restores;
use self::scrubs::Scrubs;
use super::context::{Context, View};
use super::shards::cleanup::DroppedLogs;

use super::SyncMethod;
use super::shards::registry::ShardRegistry;
use crate::configuration::{
    ConfigCommand, ConfigurationQueries as _, CopyStatus, CopyUpdate, Rejection, ShardRef,
};
use crate::ids::{Index, LogId, NodeId};
use crate::shard::Obstacle;
use crate::time::Time;
use crate::transfer::{CopyMessage, CopyRefusal, CopyReport, CopyState};

/// The interval between `RetainLog` messages, which keep peers from compacting their logs for five
/// intervals and tell the donor that its file is still needed.
pub(super) const HOLD_INTERVAL: Duration = Duration::from_secs(1);
/// The most characters of an unknown name that a rejection repeats. The name comes from an
/// operator, and can have any length.
const QUOTED_NAME_CHARS_MAX: usize = 80;

/// The state of snapshot transfers and the latest reports about all copies.
#[derive(Default, Debug)]
pub(super) struct Copies {
    pub receiver: Receiver,
    pub exports: Exports,
    pub downloads: Downloads,
    pub reports: Reports,
    pub dropped: DroppedLogs,
    pub rounds: CatchUpRounds,
    scrubs: Scrubs,
}

impl Copies {
    /// The next deadline. Without `has_shards`, only a download can have one.
    pub(super) fn next(&self, has_shards: bool) -> Option<Time> {
        if !has_shards {
            return self.downloads.next();
        }
        let own = self.receiver.next().into_iter().chain(self.exports.next());
        own.chain(self.downloads.next()).min()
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

    /// Whether the local copy of `shard`, or one that is placed elsewhere, is disputed.
    pub(super) fn is_disputed(&self, shards: &ShardRegistry, shard: ShardRef<'_>) -> bool {
        let log = shard.shard.log;
        let mut placed =
            shard.shard.copies.keys().filter_map(|node| self.reports.report(log, *node));
        shards.shard(log).is_some_and(|local| local.copy().is_disputed())
            || placed.any(|report| report.trust.obstacle == Some(Obstacle::Disputed))
    }

    /// The reports of all copies.
    pub(super) fn known_copies(
        &self,
        cx: &View,
        shards: &ShardRegistry,
    ) -> Vec<(LogId, NodeId, CopyReport)> {
        let own = shards.logs().filter_map(|log| self.own_copy(cx, shards, log));
        own.chain(self.reports.all()).collect()
    }

    /// The reports of the copies that need or receive a snapshot. An idle one does not.
    fn incomplete_copies(
        &self,
        cx: &View,
        shards: &ShardRegistry,
    ) -> Vec<(LogId, NodeId, CopyReport)> {
        let own = shards.awake_shards().filter_map(|(log, _)| self.own_copy(cx, shards, log));
        own.filter(|(.., report)| reports::is_incomplete(report))
            .chain(self.reports.incomplete())
            .collect()
    }

    fn own_copy(
        &self,
        cx: &View,
        shards: &ShardRegistry,
        log: LogId,
    ) -> Option<(LogId, NodeId, CopyReport)> {
        Some((log, cx.id(), self.receiver.own_report(cx.now, shards, log)?))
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

    /// Cancels the transfers of a copy that has moved away, and tells the peers that it is gone.
    pub(super) fn withdraw(&mut self, cx: &mut Context, log: LogId) {
        self.receiver.stop_transfer(cx, log);
        self.exports.close_exports(cx, log);
        self.rounds.forget(log);
        self.receiver.forget(log);
        self.reports.withdraw(cx, log);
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
        let Copies { receiver, exports, downloads, .. } = self;
        let is_donor = receiver.is_receiving_from(log, from);
        if !is_donor && !cx.is_server(from) && !cx.shards.votes_in(log, from) {
            // This node's configuration may be behind or lost. Silence would cost the peer a timeout.
            if let CopyMessage::Request { transfer, .. } = message {
                donor::refuse_copy(cx, log, (from, transfer), CopyRefusal::NoCopy);
            }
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
                downloads.on_message(cx, from, &message);
                restores.on_message(cx, from, log, message);
            }
            CopyMessage::AskRelease | CopyMessage::Release { .. } => unreachable!("handled before"),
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
            return Err(Rejection::UnknownDatabase {
                name: database.chars().take(QUOTED_NAME_CHARS_MAX).collect(),
            });
        }
        let selected = |shard: &ShardRef<'_>| only_shard.is_none_or(|name| name == shard.name);
        let shards: Vec<ShardRef<'_>> = config.shards_of(database).filter(selected).collect();
        if shards.is_empty() {
            let shard =
                only_shard.unwrap_or_default().chars().take(QUOTED_NAME_CHARS_MAX).collect();
            return Err(Rejection::UnknownShard { database: database.to_owned(), shard });
        }
        let methods = shards.into_iter().map(|shard| {
            let Copies { receiver, reports, .. } = &mut *self;
            let method = receiver.sync_copy(cx, reports, shard, full, force);
            if method == SyncMethod::Asked {
                let (status, observed_version) = (CopyStatus::Synchronizing, config.version);
                let (log, node) = (shard.shard.log, cx.id());
                let command = ConfigCommand::SetCopies(vec![CopyUpdate {
                    log,
                    node,
                    status,
                    observed_version,
                }]);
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
            let is_placed =
                config.shard_of(log).is_some_and(|it| it.shard.copies.contains_key(&from));
            if !is_server && report.state != CopyState::Healthy
                || !is_placed && report == CopyReport::absent()
            {
                // A removed server gets no snapshot, so it matters only as a possible donor.
                self.reports.remove(log, from);
                continue;
            }
            if self.reports.report(log, from) != Some(&report) {
                cx.shards.wake_soon(log);
            } else if report.applied > Index::ZERO && !cx.shards.is_awake(log) {
                continue;
            }
            if let Some(shard) = config.shard_of(log) {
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
        if !replies.is_empty()
            && let Some(cluster) = cx.identity.cluster
        {
            reports::send_reports(cx, cluster, &replies, Some(from));
        }
        busy_flips
    }
}
