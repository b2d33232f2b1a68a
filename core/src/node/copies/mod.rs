//! Full copies on their way to this node and from it, and what is said of copies.

mod catch_up;
mod donor;
mod receiver;
mod reports;

use std::collections::BTreeMap;
use std::time::Duration;

use self::catch_up::CatchUpRounds;
use self::donor::Exports;
use self::receiver::Receiver;
use self::reports::Reports;
use super::context::{Context, View, context, view};
use super::shards::Shards;
use super::sql::local_shards;
use super::{Node, SyncStart};
use crate::configuration::{ConfigCommand, CopyStatus, Rejection, ShardRef};
use crate::copies::{CopyAnswer, CopyMessage, CopyReport, CopyState};
use crate::ids::{Index, LogId, NodeId};
use crate::time::Time;
use crate::wire::Request;

/// How often the owner is asked to keep its log, and it keeps it for five times as long; the donor
/// hears by it that its file is still needed.
pub(super) const HOLD: Duration = Duration::from_secs(1);

/// Full copies, and what is known of copies.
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

    /// What is known of the copies of servers that are gone is of no use any more.
    pub(super) fn keep_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.reports.keep_servers(&is_server);
        self.rounds.keep_servers(is_server);
    }

    /// What is known of all copies whose state is `wanted`, this node's own included.
    pub(super) fn known_copies(
        &self,
        cx: &View<'_>,
        shards: &Shards,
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
        shards: &Shards,
        log: LogId,
        node: NodeId,
    ) -> Option<CopyReport> {
        if node == cx.id() {
            self.receiver.own_report(cx.now, shards, log)
        } else {
            self.reports.report(log, node).cloned()
        }
    }

    /// What a copy has become, if that is less than what the document says of it.
    pub(super) fn worse_status(
        &self,
        cx: &View<'_>,
        shards: &Shards,
        log: LogId,
        node: NodeId,
        status: CopyStatus,
    ) -> Option<CopyStatus> {
        let worse = match self.report_of(cx, shards, log, node)?.state {
            CopyState::Receiving(_) => CopyStatus::Synchronizing,
            CopyState::Lacking(_) if status.is_whole() => CopyStatus::NotAvailable,
            CopyState::Lacking(_) | CopyState::Whole | CopyState::Opening => return None,
        };
        (status != worse && status.may_become(worse)).then_some(worse)
    }

    /// A peer that has just come hears of all of them, and may be the donor that is missing.
    pub(super) fn tell_peer_of_copies(
        &mut self,
        cx: &mut Context<'_>,
        shards: &Shards,
        peer: NodeId,
    ) {
        self.receiver.on_peer_connected(cx.now);
        self.reports.send_all(cx, shards, peer);
    }

    /// The database of a log was dropped: nothing of it is sent or received any more.
    pub(super) fn drop_copies(&mut self, cx: &mut Context<'_>, shards: &mut Shards, log: LogId) {
        self.receiver.stop_transfer(cx, shards, log);
        self.exports.close_exports(cx, shards, log);
        self.reports.forget(log);
        self.rounds.forget(log);
        self.receiver.forget(log);
    }
}

impl Node {
    /// Lets transfers go on, begins those that are needed, tells the others of this node's copies.
    pub(super) fn run_copies(&mut self) {
        if self.shards.all.is_empty() && self.copies.exports.is_empty() {
            return;
        }
        self.copies.receiver.watch_arrived(self.now, &self.shards);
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
        receiver.put_in_order(cx, shards);
        self.restores.sweep_stages(cx, shards);
        self.tell_of_copies();
        let incomplete =
            |state: &CopyState| matches!(state, CopyState::Receiving(_) | CopyState::Lacking(_));
        let unwhole = self.copies.known_copies(view!(self), &self.shards, incomplete);
        self.copies.reports.tell_of_transfers(context!(self), unwhole);
    }

    /// A message about a full copy. Only servers of the cluster get any, and who votes on its log.
    pub(super) fn on_copy_message(&mut self, from: NodeId, log: LogId, message: CopyMessage) {
        let now = self.now;
        let (cx, shards) = (context!(self), &mut self.shards);
        let Copies { receiver, exports, .. } = &mut self.copies;
        let gives = receiver.is_receiving_from(log, from);
        if !gives && !cx.is_server(from) && !shards.votes_in(log, from) {
            return;
        }
        match message {
            CopyMessage::Ask { transfer, at_least } => {
                exports.on_ask(cx, shards, log, (from, transfer), at_least)
            }
            CopyMessage::Fetch { transfer, chunk, known, pack } => {
                exports.on_fetch(cx, log, (from, transfer), (chunk, known, pack));
            }
            CopyMessage::End { transfer } => exports.on_end((from, transfer)),
            CopyMessage::Hold { after } => exports.on_hold(self.now, shards, from, log, after),
            CopyMessage::AskUpload { transfer, upload } => {
                exports.on_ask_upload(cx, log, (from, transfer), upload);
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

    /// Sees to it that this node's copies of a database come to hold everything.
    pub(super) fn sync_copies(
        &mut self,
        database: &str,
        only: Option<&str>,
        full: bool,
        force: bool,
    ) -> Result<Vec<(String, SyncStart)>, Rejection> {
        let Some(document) = self.document.clone() else { return Ok(Vec::new()) };
        if !document.databases.contains_key(database) {
            return Err(Rejection::UnknownDatabase { name: database.chars().take(80).collect() });
        }
        let of = |shard: &ShardRef<'_>| {
            shard.database_name == database && only.is_none_or(|name| name == shard.name)
        };
        let shards: Vec<ShardRef<'_>> = document.shards().filter(of).collect();
        if shards.is_empty() {
            let shard = only.unwrap_or_default().chars().take(80).collect();
            return Err(Rejection::UnknownShard { database: database.to_owned(), shard });
        }
        let started = shards.into_iter().map(|shard| {
            let Copies { receiver, reports, .. } = &mut self.copies;
            let start = receiver.sync_copy(view!(self), &self.shards, reports, shard, full, force);
            if start == SyncStart::Asked {
                let (status, judged_at) = (CopyStatus::Synchronizing, document.version);
                let (log, node) = (shard.shard.log, self.id());
                let ask = ConfigCommand::SetCopy { log, node, status, judged_at };
                self.begin_duty(Request::Change(ask));
            }
            (shard.name.to_owned(), start)
        });
        let started = started.collect();
        self.copies.receiver.check_at(self.now);
        Ok(started)
    }

    /// The files have answered.
    pub(super) fn on_copy_answer(&mut self, log: LogId, answer: CopyAnswer) {
        let now = self.now;
        match answer {
            CopyAnswer::Exporting { .. }
            | CopyAnswer::Exported { .. }
            | CopyAnswer::Read { .. }
            | CopyAnswer::ExportFailed { .. } => {
                self.copies.exports.on_export_answer(self.now, &mut self.shards, log, answer)
            }
            CopyAnswer::Receiving { .. }
            | CopyAnswer::Written { .. }
            | CopyAnswer::Finished { .. }
            | CopyAnswer::ReceiveFailed { .. } => {
                self.copies.receiver.on_answer(now, log, &answer);
                self.restores.staging_answer(context!(self), &mut self.shards, log, answer);
            }
            CopyAnswer::RowsChecked { link, result } => self.on_rows_checked(link, log, &result),
            CopyAnswer::Fits { result } => self.on_room(log, result),
            CopyAnswer::Imported { result } => self.on_imported(log, result),
            CopyAnswer::Tidied { live, result } => self.on_tidied(log, live, result),
            CopyAnswer::Staged { stage, result } => {
                self.restores.own_is_staged(context!(self), &mut self.shards, log, stage, result)
            }
            CopyAnswer::Placed { stage, result } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.placed(now, stage, result);
                }
            }
        }
    }

    /// The copy of a shard differs from the others: it is to be replaced.
    #[cfg(test)]
    pub(crate) fn distrust_copy(&mut self, log: LogId) {
        if let Some(held) = self.shards.touch(log) {
            let at = held.position();
            held.distrust(crate::engine::Fault::Conflict { at, reason: "it differs".to_owned() });
        }
    }

    /// Tells every peer of those copies of which there is news, and of all from time to time: a report
    /// is lost with its link, or comes before the document that says what it is about.
    fn tell_of_copies(&mut self) {
        let Some(cluster) = self.identity.known_cluster() else { return };
        let Copies { receiver, reports, .. } = &mut self.copies;
        let report = |log: &LogId| Some((*log, receiver.own_report(self.now, &self.shards, *log)?));
        let (news, turned) =
            reports.update_own(self.now, self.shards.all.keys().filter_map(report));
        self.notice_busy(&turned);
        reports::send_reports(context!(self), &self.shards, cluster, &news, None);
    }

    /// Who should own these shards rests on whose copies are at work.
    fn notice_busy(&mut self, turned: &[LogId]) {
        match turned {
            [] => {}
            [log] => {
                let Some(document) = self.present().cloned() else { return };
                if let Some(shard) = document.shard_of(*log) {
                    self.refresh_terms(shard);
                }
            }
            _ => self.refresh_all_terms(),
        }
    }

    pub(super) fn on_reports(&mut self, from: NodeId, copies: Vec<(LogId, CopyReport)>) {
        let Some(document) = self.present().cloned() else { return };
        let is_server = document.servers.contains_key(&from);
        let status_of = |shard: ShardRef<'_>| shard.shard.copies.get(&from).copied();
        let spoken_of = |log: LogId| document.shard_of(log).map(|shard| (log, status_of(shard)));
        let all = || document.shards().map(|shard| (shard.shard.log, status_of(shard)));
        // Mostly there is news of one: then it is sought. Many are found by way of all.
        let known: BTreeMap<LogId, Option<CopyStatus>> = match copies.as_slice() {
            [(log, _)] => spoken_of(*log).into_iter().collect(),
            _ => all().collect(),
        };
        let (mut asked, mut turned) = (Vec::new(), Vec::new());
        for (log, report) in copies {
            if !is_server && report.state != CopyState::Whole {
                // Who is out gets no copy, but may have the last one.
                self.copies.reports.remove(log, from);
                continue;
            }
            if let Some(status) = known.get(&log) {
                if report.state == CopyState::Whole && *status != Some(CopyStatus::Online) {
                    // It may be what the leader of its log waits for.
                    self.shards.hurry_duties(self.now);
                }
                if report.applied == Index::ZERO && report.state != CopyState::Opening {
                    // It has just been given its place: what others hold it has not heard yet.
                    let own = self.copies.receiver.own_report(self.now, &self.shards, log);
                    let own = own.filter(|own| own.applied > Index::ZERO);
                    asked.extend(own.map(|own| (log, own)));
                }
                turned.extend(self.copies.reports.insert(log, from, report).then_some(log));
                if self.copies.receiver.is_blank(log) {
                    self.copies.receiver.check_at(self.now);
                }
            }
        }
        self.notice_busy(&turned);
        if let Some(cluster) = self.identity.cluster.filter(|_| !asked.is_empty()) {
            reports::send_reports(context!(self), &self.shards, cluster, &asked, Some(from));
        }
    }
}
