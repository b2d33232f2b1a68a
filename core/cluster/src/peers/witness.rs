//! The states of peers' data directories that this node has observed or that others have reported.
//!
//! This is the memory of the [`rollback_check`](super::rollback_check), which explains the terms. A
//! node is a *witness* of each peer: it keeps the peer's latest mark and the incarnation that it
//! has accepted, and tells the other nodes. An outdated directory is then refused even by a node
//! that has never exchanged a Raft message with its original.
//!
//! The two are stored differently. An incarnation is durable before its link is accepted. Marks are
//! written once per keepalive interval and nothing waits for them: losing one can let an outdated
//! directory pass, but cannot accuse an intact one.

use std::collections::{BTreeMap, BTreeSet};

use super::links::Link;
use crate::history::{LogConflict, PeerRecord, WriteMark};
use crate::ids::{Incarnation, LinkId, NodeId};
use crate::persist::AfterPersist;
use crate::storage::StorageOp;
use crate::wire::{Hello, Packet, WITNESSED_MAX, WitnessReport};
use crate::{Context, PersistQueue, View};

#[derive(Default, Debug)]
pub(crate) struct Witness {
    records: BTreeMap<NodeId, PeerRecord>,
    /// The peers with marks that have not been submitted to storage.
    unsaved: BTreeSet<NodeId>,
    /// Whether a periodic write of marks is in flight.
    is_saving: bool,
    /// The peers whose incarnation is being written.
    recording: BTreeSet<NodeId>,
    /// The peers whose conflict was found by this process.
    recent_conflicts: BTreeSet<NodeId>,
    /// The write count and the reports that all accepted links have been sent.
    announced: (u64, BTreeMap<NodeId, WitnessReport>),
}

impl Witness {
    pub(crate) fn new(records: BTreeMap<NodeId, PeerRecord>) -> Self {
        Self { records, ..Self::default() }
    }

    /// A state of `peer` that the directory which sent `hello` has never been in.
    pub(crate) fn missing_mark(&self, cx: &View, peer: NodeId, hello: &Hello) -> Option<WriteMark> {
        let record = self.records.get(&peer);
        // The start of the accepted incarnation counts as a mark, which detects a directory from
        // before that start. But this node may have accepted a copy, which must not keep its
        // original out unless it has written. So that start is not held against an active member,
        // or against a directory that has written beyond it. Test:
        // `original_takes_its_place_back_from_a_snapshot_that_has_promised_nothing`.
        let is_binding =
            |accepted: &Incarnation| !hello.is_active && hello.writes <= accepted.writes_before;
        let accepted = record.and_then(|record| record.incarnation).filter(is_binding);
        // The configuration covers peers that this node has never met. Test:
        // `late_joiner_detects_a_restored_directory`.
        let listed = cx.cluster_config.and_then(|config| config.last_incarnation(peer));
        let starts = accepted.into_iter().chain(listed).map(WriteMark::start_of);
        let marks = record.into_iter().flat_map(|record| record.marks.iter().copied());
        marks.chain(starts).find(|mark| hello.contradicts(*mark))
    }

    /// Remembers the state that the peer has reported on `link`, if it may have promised this node
    /// anything. A node outside the peer's cluster easily accepts an outdated copy, and must not
    /// hold that copy's writes against the original. Test:
    /// `node_of_another_cluster_does_not_hold_the_writes_of_a_snapshot_against_its_original`.
    pub(crate) fn observe_link(&mut self, cx: &View, link: &Link) {
        let hello = link.hello.as_ref().and_then(|hello| hello.committed);
        let theirs = link.info.as_ref().map_or(hello.map(|it| it.cluster), |info| info.cluster);
        if cx.identity.cluster.is_some_and(|own| theirs.is_none_or(|other| other == own))
            && let Some(incarnation) = link.incarnation()
        {
            self.observe(cx, link.peer, WriteMark { incarnation, writes: link.writes });
        }
    }

    /// Remembers that the directory of `node` has been in the state `mark`. The limit on records
    /// never excludes a server of this cluster.
    pub(crate) fn observe(&mut self, cx: &View, node: NodeId, mark: WriteMark) {
        let has_room = self.records.len() < cx.options.cluster_limits.peer_incarnations_max;
        if (has_room || self.records.contains_key(&node) || cx.is_server(node))
            && self.records.entry(node).or_default().add(mark)
        {
            self.unsaved.insert(node);
        }
    }

    /// Whether `incarnation` is durably recorded as that of `peer`. If not, starts recording it.
    pub(crate) fn record_incarnation(
        &mut self,
        cx: &View,
        persist: &mut PersistQueue,
        peer: NodeId,
        incarnation: Incarnation,
    ) -> bool {
        // The record in memory is ahead of the disk while its write is in flight.
        if self.recording.contains(&peer) {
            return false;
        }
        if self.records.get(&peer).is_some_and(|record| record.incarnation == Some(incarnation)) {
            return true;
        }
        if self.records.len() >= cx.options.cluster_limits.peer_incarnations_max {
            let is_spare = |node: &&NodeId| !cx.is_server(**node) && !cx.links.has_link(**node);
            let victim = self.records.keys().find(is_spare).copied();
            victim.map(|node| self.records.remove(&node));
        }
        self.records.entry(peer).or_default().incarnation = Some(incarnation);
        self.recording.insert(peer);
        self.write(persist, peer, Some(AfterPersist::PeerIncarnationDurable(peer)));
        false
    }

    pub(crate) fn on_incarnation_recorded(&mut self, peer: NodeId) {
        let was_recording = self.recording.remove(&peer);
        debug_assert!(was_recording, "each incarnation write completes once");
    }

    /// Writes the new marks. They are only lower bounds, so nothing waits for them. One such write
    /// is in flight at a time, so that they do not pile up on a slow disk.
    pub(crate) fn save(&mut self, persist: &mut PersistQueue) {
        if self.is_saving {
            return;
        }
        self.unsaved.retain(|peer| self.records.contains_key(peer));
        while let Some(peer) = self.unsaved.pop_first() {
            self.is_saving = true;
            self.write(persist, peer, self.unsaved.is_empty().then_some(AfterPersist::MarksSaved));
        }
    }

    pub(crate) fn on_saved(&mut self) {
        debug_assert!(self.is_saving, "each write of marks completes once");
        self.is_saving = false;
    }

    fn write(&self, persist: &mut PersistQueue, peer: NodeId, action: Option<AfterPersist>) {
        persist.push(StorageOp::Peer { peer, record: self.records[&peer].clone() }, action);
    }

    /// Tells the accepted peers what has changed: this node's write count, and what it knows of the
    /// servers and of its other peers.
    pub(crate) fn announce(&mut self, cx: &mut Context, writes: u64) {
        let accepted = cx.links.all.values().filter(|link| link.accepted);
        let linked = accepted.filter_map(|l| Some((l.peer, l.incarnation()?.number)));
        let linked: BTreeMap<NodeId, u64> = linked.collect();
        let report = |node: NodeId| WitnessReport {
            node,
            marks: self.records.get(&node).map(|record| record.marks.clone()).unwrap_or_default(),
            linked: linked.get(&node).copied(),
        };
        let servers = cx.cluster_config.into_iter().flat_map(|config| config.servers.keys());
        let nodes = servers.chain(linked.keys()).filter(|node| **node != cx.id());
        let reports: BTreeMap<_, _> = nodes.map(|node| (*node, report(*node))).collect();
        let (writes_before, before) = &self.announced;
        let changed = reports.values().filter(|report| before.get(&report.node) != Some(report));
        // Peers must also learn that a link has ended, because a new incarnation waits for that.
        let gone = before.keys().filter(|node| !reports.contains_key(node));
        let news: Vec<_> = changed.cloned().chain(gone.map(|node| report(*node))).collect();
        if !news.is_empty() || writes != *writes_before {
            for link in cx.links.matching(|link| link.accepted) {
                send_reports(cx, link, writes, &news);
            }
        }
        self.announced = (writes, reports);
    }

    /// Sends `peer`, which is about to be accepted on `link`, all that the others have been told.
    pub(crate) fn introduce(&self, cx: &mut Context, link: LinkId, peer: NodeId) {
        let (writes, announced) = &self.announced;
        let mut reports: Vec<_> = announced.values().cloned().collect();
        // Only the peer itself can check an incarnation that is too old for its hello.
        let listed = cx.cluster_config.and_then(|config| config.last_incarnation(peer));
        reports.extend(listed.map(|start| WitnessReport::of(peer, WriteMark::start_of(start))));
        send_reports(cx, link, *writes, &reports);
    }

    /// Durably records that `peer` has committed other entries than this node, so that a restart
    /// does not clear the alarm. Only the first conflict in a cluster is kept.
    pub(crate) fn record_conflict(
        &mut self,
        persist: &mut PersistQueue,
        peer: NodeId,
        conflict: LogConflict,
    ) {
        self.recent_conflicts.insert(peer);
        let record = self.records.entry(peer).or_default();
        if record.conflict.as_ref().is_none_or(|known| known.cluster != conflict.cluster) {
            record.conflict = Some(conflict);
            self.write(persist, peer, None);
        }
    }

    /// The conflicts with servers that an operator has neither removed nor replaced. One with a
    /// server that the cluster has removed by itself lasts until this node restarts.
    pub(crate) fn conflicts(&self, cx: &View) -> Vec<&LogConflict> {
        let Some(config) = cx.cluster_config else { return Vec::new() };
        let all = self.records.iter().filter_map(|(peer, r)| Some((peer, r.conflict.as_ref()?)));
        let open = all.filter(|(peer, conflict)| {
            let is_settled =
                config.expelled.contains_key(peer) || config.by_name(&conflict.server).is_some();
            conflict.cluster == config.cluster
                && (config.servers.contains_key(peer)
                    || self.recent_conflicts.contains(peer) && !is_settled)
        });
        open.map(|(_, conflict)| conflict).collect()
    }
}

/// Sends `reports` in as many packets as they need, and at least one, which carries `writes`.
fn send_reports(cx: &mut Context, link: LinkId, writes: u64, reports: &[WitnessReport]) {
    let empty = reports.is_empty().then_some(reports);
    for reports in reports.chunks(WITNESSED_MAX).chain(empty) {
        cx.send_packet(link, &Packet::Witnessed { writes, reports: reports.to_vec() });
    }
}
