//! Decides which process may act as a peer, so that an outdated data directory never does.
//!
//! Every Raft message carries its sender's durable write count (see [`crate::history`]). The
//! receiver remembers it and passes it on to the other nodes. A process is refused, and stops, if a
//! state that its node has reported is not part of its directory's history.
//!
//! A copy that lacks nothing looks like a restart. So a new incarnation waits while this node or a
//! peer has a link to an earlier one, and the earlier one is asked to write. Either it does, which
//! makes the copy outdated, or it has ended and its links time out.
//!
//! A copy that meets only nodes that know no better can form a second quorum. Nodes whose
//! configuration logs show that have no link, so that neither side disturbs the other.

use super::admission;
use super::links::{Link, Refusal};
use crate::history::{History, LogConflict, WriteMark};
use crate::ids::{Incarnation, Index, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::persist::AfterPersist;
use crate::wire::{Hello, Packet, StaleReason, WitnessReport};
use crate::{Cluster, Notice, Replicas, View};

impl Cluster {
    /// Refuses the links of outdated directories, and accepts those that need not wait. Must be
    /// called whenever this node learns something that may decide either.
    pub(crate) fn review_links(&mut self, host: &dyn Replicas) {
        // A verdict must not precede this node's hello.
        if !self.node.identity.incarnation_durable() || self.is_stopped() {
            return;
        }
        self.observe_accepted_links();
        let open = self.node.links.all.iter().filter(|(_, link)| link.refusal.is_none());
        let open = open.filter_map(|(id, l)| Some((l.hello.as_ref()?.incarnation, *id, l.peer)));
        let mut open: Vec<(Incarnation, LinkId, NodeId)> = open.collect();
        // An original has a lower incarnation than its copy, and is heard first.
        open.sort_unstable();
        for (_, id, _) in &open {
            self.check_link(*id);
        }
        for (incarnation, id, peer) in open {
            let is_waiting = |link: &Link| !link.accepted && link.refusal.is_none();
            if self.node.links.all.get(&id).is_some_and(is_waiting)
                && !self.must_wait(id, peer, incarnation)
                && self.witness.record_incarnation(
                    &self.node.view(),
                    &mut self.persist,
                    (peer, incarnation),
                )
            {
                self.accept(host, id, peer, incarnation);
            }
        }
    }

    /// Passes on the write counts that have arrived. Packets update only their link.
    pub(crate) fn observe_accepted_links(&mut self) {
        for link in self.node.links.all.values().filter(|link| link.accepted) {
            self.witness.observe_link(&self.node.view(), link);
        }
    }

    fn check_link(&mut self, id: LinkId) {
        let Some(link @ Link { hello: Some(hello), .. }) = self.node.links.all.get(&id) else {
            return;
        };
        let (cx, peer) = (&self.node.view(), link.peer);
        let objection = self.witness.objection(cx, peer, hello);
        let conflict = configuration_conflict(cx, hello);
        let is_later = |other: &Link| {
            let number = other.hello.as_ref().map(|hello| hello.incarnation.number);
            other.peer == peer && other.accepted && number > Some(hello.incarnation.number)
        };
        if objection.is_none() && conflict.is_none() {
            // What a waiting process has written counts only against a copy that took its place.
            if !link.accepted && self.node.links.all.values().any(is_later) {
                self.witness.observe_link(cx, link);
            }
            return;
        }
        if let Some(index) = conflict {
            self.node.send_packet(id, &Packet::Conflict { log: LogId::CONFIGURATION, index });
        }
        if let Some(mark) = objection {
            let (writes, reports) = (self.persist.synced(), vec![WitnessReport::of(peer, mark)]);
            self.node.send_packet(id, &Packet::Witnessed { writes, reports });
            self.refuse(id, Refusal::Outdated);
        }
        if let Some(index) = conflict {
            self.on_conflict(id, LogId::CONFIGURATION, index);
        }
    }

    /// Whether another incarnation of `peer` may still be running and has precedence.
    fn must_wait(&mut self, id: LinkId, peer: NodeId, incarnation: Incarnation) -> bool {
        let rival = self.node.links.all.iter().find_map(|(rival, link)| {
            let other = link.hello.as_ref()?.incarnation;
            let has_precedence = link.accepted || link.refusal.is_none() && other < incarnation;
            (link.peer == peer && other != incarnation && has_precedence).then_some((other, *rival))
        });
        let Some(rival) = rival else {
            let mut reporters = self.node.links.all.values().filter(|link| link.refusal.is_none());
            return reporters
                .any(|link| link.linked.get(&peer).is_some_and(|n| *n < incarnation.number));
        };
        let (_, earlier) = rival.min((incarnation, id));
        if let Some(link) = self.node.links.all.get_mut(&id)
            && !std::mem::replace(&mut link.has_challenged, true)
        {
            sometimes!(IncarnationChallenged);
            self.node.send_packet(earlier, &Packet::Challenge);
        }
        true
    }

    /// Proves that this process is running, with a write that no copy of its directory has.
    pub(crate) fn on_challenge(&mut self) {
        self.persist.count_write(AfterPersist::ChallengeAnswered);
    }

    pub(crate) fn on_witnessed(
        &mut self,
        host: &dyn Replicas,
        id: LinkId,
        reports: &[WitnessReport],
    ) {
        let (me, is_trusted) = (self.id(), !admission::is_untrusted(&self.node.view(), id));
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        let refusal = link.refusal;
        let history = self.node.identity.history(self.persist.synced());
        let own = reports.iter().filter(|report| report.node == me).flat_map(|r| &r.marks);
        // The other side of a split has accepted a copy of this directory, but this side has not.
        let is_from_split = |mark: WriteMark| {
            refusal == Some(Refusal::Conflict) && history.has_outlived(mark.incarnation)
        };
        if let Some(mark) = own.copied().find(|m| !history.contains(*m) && !is_from_split(*m)) {
            let reason = stale_reason(history, mark);
            return self.stop_as_stale(id, reason);
        }
        if refusal.is_some() || !is_trusted {
            return;
        }
        let others = || reports.iter().filter(|report| report.node != me);
        for report in others() {
            link.linked.remove(&report.node);
            if link.linked.len() < self.node.options.cluster_limits.links_max {
                link.linked.extend(report.linked.map(|number| (report.node, number)));
            }
        }
        for report in others() {
            report
                .marks
                .iter()
                .for_each(|m| self.witness.observe(&self.node.view(), report.node, *m));
        }
        self.review_links(host);
    }

    /// Records that the peer on link `id` has committed another entry at `index` than this node.
    pub(crate) fn on_conflict(&mut self, id: LinkId, log: LogId, index: Index) {
        let Some(&Link { peer, refusal, hello: Some(ref hello), .. }) =
            self.node.links.all.get(&id)
        else {
            return;
        };
        let theirs = hello.committed.map(|committed| committed.cluster);
        let cluster =
            self.node.identity.cluster.filter(|own| theirs.is_none_or(|other| other == *own));
        // An outdated directory does not speak for its server, which may be running elsewhere.
        if let (Some(cluster), None) = (cluster, refusal)
            && !admission::is_untrusted(&self.node.view(), id)
        {
            sometimes!(CommittedEntriesConflict);
            let conflict = LogConflict { cluster, server: hello.name.clone(), log, index };
            self.witness.record_conflict(&mut self.persist, peer, conflict);
        }
        self.refuse(id, Refusal::Conflict);
    }

    /// Tells the peers what this node has learned since the last time.
    pub(crate) fn announce_marks(&mut self) {
        self.observe_accepted_links();
        self.witness.announce(&mut self.node.context(), self.persist.synced());
    }

    /// Handles a peer that has restarted from its durable state.
    pub(crate) fn on_incarnation_persisted(&mut self, host: &dyn Replicas, peer: NodeId) {
        self.witness.on_incarnation_recorded(peer);
        self.node.raft.iter_mut().for_each(|raft| raft.restarted(peer));
        self.node.notify(Notice::PeerRestarted(peer));
        self.review_links(host);
    }
}

/// Why a directory whose `history` lacks `mark` must stop.
pub(super) fn stale_reason(history: History, mark: WriteMark) -> StaleReason {
    let is_known = history.incarnations.contains(&mark.incarnation);
    let has_written = history.incarnations.last().is_some_and(|i| history.writes > i.writes_before);
    match is_known {
        true if has_written => StaleReason::Diverged,
        true => StaleReason::WritesMissing(mark),
        false if history.has_outlived(mark.incarnation) => StaleReason::Diverged,
        false => StaleReason::UnknownIncarnation(mark.incarnation),
    }
}

/// An index of the configuration log at which the sender of `hello` has committed another entry
/// than this node. Only the node with the higher commit index can tell.
fn configuration_conflict(cx: &View, hello: &Hello) -> Option<Index> {
    let theirs = hello.committed.filter(|c| Some(c.cluster) == cx.identity.known_cluster())?;
    let raft = cx.raft.filter(|raft| !raft.abstains() && theirs.index <= raft.commit())?;
    let differs = match raft.term_at(theirs.index) {
        Some(term) => term != theirs.term,
        // The entry is compacted, but terms never decrease along a log.
        None => raft.snapshot().term < theirs.term,
    };
    differs.then_some(theirs.index)
}
