//! Exchanges the state of each copy with peers, and publishes transfer progress to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::context::Context;
use crate::ids::{ClusterId, LinkId, LogId, NodeId};
use crate::time::Time;
use crate::transfer::{CopyReport, CopyState};
use crate::wire;
use crate::wire::Packet;
use crate::{Event, Output};

/// The interval for resending unchanged reports.
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// Those of the awake shards are resent, and this many others in turn.
const RESENT_PER_ROUND: usize = 32;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The latest reports received from peers, and those last sent.
#[derive(Default, Debug)]
pub(crate) struct Reports {
    reports: BTreeMap<(LogId, NodeId), CopyReport>,
    /// The keys of those that are [incomplete](is_incomplete).
    incomplete: BTreeSet<(LogId, NodeId)>,
    /// The last report sent about each local copy.
    sent_reports: BTreeMap<LogId, CopyReport>,
    next_resend: Time,
    /// The last shard whose report was resent in turn.
    resent: LogId,
    /// The time and content of the last [`Event::Copies`].
    published: (Time, Vec<(LogId, NodeId, CopyReport)>),
}

impl Reports {
    pub(crate) fn report(&self, log: LogId, node: NodeId) -> Option<&CopyReport> {
        self.reports.get(&(log, node))
    }

    /// The latest reports of other servers about one shard.
    pub(crate) fn reports_for(&self, log: LogId) -> impl Iterator<Item = (NodeId, &CopyReport)> {
        self.reports
            .range((log, NodeId(0))..=(log, NodeId(u128::MAX)))
            .map(|((_, node), report)| (*node, report))
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (LogId, NodeId, CopyReport)> {
        self.reports.iter().map(|((log, node), report)| (*log, *node, report.clone()))
    }

    pub(super) fn incomplete(&self) -> impl Iterator<Item = (LogId, NodeId, CopyReport)> {
        self.incomplete.iter().map(|key| (key.0, key.1, self.reports[key].clone()))
    }

    pub(super) fn retain_servers(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.reports.retain(|(_, node), _| is_server(node));
        self.incomplete.retain(|(_, node)| is_server(node));
    }

    pub(super) fn forget(&mut self, log: LogId) {
        for node in Vec::from_iter(self.reports_for(log).map(|(node, _)| node)) {
            self.remove(log, node);
        }
        self.sent_reports.remove(&log);
    }

    /// Reports that the local copy no longer exists, and stops reporting about it.
    pub(super) fn withdraw(&mut self, cx: &mut Context, log: LogId) {
        self.sent_reports.remove(&log);
        if let Some(cluster) = cx.identity.known_cluster() {
            send_reports(cx, cluster, &[(log, CopyReport::absent())], None);
        }
    }

    /// Stores a peer's report. Returns whether the copy became busy or stopped being busy.
    pub(super) fn insert(&mut self, log: LogId, node: NodeId, report: CopyReport) -> bool {
        let busy_flips = busy_changed(self.report(log, node), &report);
        match is_incomplete(&report) {
            true => self.incomplete.insert((log, node)),
            false => self.incomplete.remove(&(log, node)),
        };
        self.reports.insert((log, node), report);
        busy_flips
    }

    pub(super) fn remove(&mut self, log: LogId, node: NodeId) {
        self.reports.remove(&(log, node));
        self.incomplete.remove(&(log, node));
    }

    /// Whether `report` is the last one that was sent about the local copy.
    pub(super) fn was_sent(&self, log: LogId, report: &CopyReport) -> bool {
        self.sent_reports.get(&log) == Some(report)
    }

    /// Records the reports of the local copies that may have changed. Returns the reports to send,
    /// and the logs whose copy became busy or stopped being busy.
    pub(super) fn update_own(
        &mut self,
        now: Time,
        own: impl Iterator<Item = (LogId, CopyReport)>,
    ) -> (Vec<(LogId, CopyReport)>, Vec<LogId>) {
        let (mut updates, mut busy_flips) = (BTreeMap::new(), Vec::new());
        let is_resend_due = now >= self.next_resend;
        if is_resend_due {
            self.next_resend = now + RESEND_INTERVAL;
            let next = self.resent.next();
            let in_turn = self.sent_reports.range(next..).chain(self.sent_reports.range(..next));
            for (log, report) in in_turn.take(RESENT_PER_ROUND) {
                self.resent = *log;
                updates.insert(*log, report.clone());
            }
        }
        for (log, report) in own {
            if is_resend_due || !self.was_sent(log, &report) {
                let before = self.sent_reports.insert(log, report.clone());
                busy_flips.extend(busy_changed(before.as_ref(), &report).then_some(log));
                updates.insert(log, report);
            }
        }
        (updates.into_iter().collect(), busy_flips)
    }

    fn all_sent(&self) -> Vec<(LogId, CopyReport)> {
        self.sent_reports.iter().map(|(log, report)| (*log, report.clone())).collect()
    }

    pub(crate) fn send_all(&self, cx: &mut Context, peer: NodeId) {
        let Some(cluster) = cx.identity.known_cluster() else { return };
        send_reports(cx, cluster, &self.all_sent(), Some(peer));
    }

    /// Emits [`Event::Copies`] for clients.
    pub(super) fn emit_transfer_progress(
        &mut self,
        cx: &mut Context,
        incomplete: Vec<(LogId, NodeId, CopyReport)>,
    ) {
        let (at, last) = &self.published;
        let kind = |(log, node, report): &(LogId, NodeId, CopyReport)| {
            (*log, *node, matches!(report.state, CopyState::Receiving(_)))
        };
        let same = incomplete.iter().map(kind).eq(last.iter().map(kind));
        if incomplete == *last || (same && cx.now.since(*at) < PROGRESS_INTERVAL) {
            return;
        }
        self.published = (cx.now, incomplete.clone());
        cx.emit(Event::Copies(incomplete));
    }
}

/// Whether a copy needs or receives a snapshot.
pub(super) fn is_incomplete(report: &CopyReport) -> bool {
    matches!(report.state, CopyState::Receiving(_) | CopyState::NeedsSnapshot(_))
}

/// Whether a copy entered or left the `Opening` state.
fn busy_changed(before: Option<&CopyReport>, after: &CopyReport) -> bool {
    let is_busy = |report: &CopyReport| report.state == CopyState::Opening;
    before.is_some_and(is_busy) != is_busy(after)
}

pub(super) fn send_reports(
    cx: &mut Context,
    cluster: ClusterId,
    updates: &[(LogId, CopyReport)],
    only: Option<NodeId>,
) {
    if updates.is_empty() {
        return;
    }
    let Some(config) = cx.latest_config() else { return };
    // A removed server that still leads a shard needs the reports to know when it can hand over.
    let leaders = updates.iter().filter_map(|(log, _)| Some(cx.shards.owners().get(log)?.0));
    let removed: BTreeSet<NodeId> =
        leaders.filter(|leader| !config.servers.contains_key(leader)).collect();
    let peers = config.servers.keys().chain(&removed);
    let peers = peers.filter(|n| **n != cx.id() && only.is_none_or(|o| o == **n));
    let links: Vec<LinkId> = peers.filter_map(|peer| cx.links.usable(*peer)).collect();
    if links.is_empty() {
        return;
    }
    let packet = |chunk: &[_]| Packet::Copies { cluster, copies: chunk.to_vec() };
    let packets = updates
        .chunks(cx.node_config.node_limits.packet_logs_max)
        .map(|chunk| wire::encode_packet(&packet(chunk)).into());
    let packets: Vec<Bytes> = packets.collect();
    for link in links {
        for bytes in &packets {
            cx.out.push_back(Output::Packet { link, bytes: bytes.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Index;

    #[test]
    fn an_unchanged_report_is_resent_only_periodically() {
        let mut reports = Reports::default();
        let report = CopyReport {
            applied: Index(1),
            bytes: 0,
            state: CopyState::Healthy,
            trust: Default::default(),
        };
        let mut sent = |now| reports.update_own(now, [(LogId(1), report.clone())].into_iter()).0;
        assert_eq!(sent(Time::ZERO).len(), 1);
        assert_eq!(sent(Time::ZERO + RESEND_INTERVAL / 2).len(), 0);
        assert_eq!(sent(Time::ZERO + RESEND_INTERVAL).len(), 1);
    }
}
