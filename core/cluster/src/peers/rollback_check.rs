//! Decides which process may act as a peer, so that an outdated data directory never does.
//!
//! Raft assumes that a node never forgets a vote or an entry that it has acknowledged. A data
//! directory that was restored from a backup, or cloned with its machine, has the node's id but
//! lacks its later promises. If it voted, a term could have two leaders, or a committed write be
//! lost. Below, the *original* is the directory that has run on, and a *copy* is such a backup or
//! clone.
//!
//! # Detecting an outdated copy
//!
//! A directory counts its durable writes of votes and entries, and each start of a process on it is
//! an *incarnation*. An incarnation and a count form a *mark*, which names one state of the
//! directory (see [`crate::history`]). Every packet with Raft messages carries its sender's count,
//! so a promise always arrives with a mark that covers it. The receiver's
//! [`witness`](super::witness) stores the mark and passes it on to the other nodes. A process is
//! refused if a known mark of its node is not in its directory's history. It is shown that mark,
//! checks it, and stops.
//!
//! # A copy that lacks nothing
//!
//! Such a copy looks like a restart, but its original may still be running. So a new incarnation
//! waits while this node or a peer has a link to an earlier one, and the earlier one is
//! *challenged* to write. Either it does, which makes the copy outdated, or it has ended and its
//! links time out. Test: `snapshot_that_lacks_nothing_does_not_displace_a_running_server`.
//!
//! # An undetectable copy
//!
//! A copy that meets only nodes that know no better is accepted, and can form a second quorum.
//! Nodes whose configuration logs show that refuse each other and report a conflict, so that
//! neither side disturbs the other. Test:
//! `sides_of_a_split_stay_apart_and_report_it_until_one_is_replaced`.
//!
//! # Invariants
//!
//! * A link is accepted only if its hello contradicts no known mark, and its incarnation is durably
//!   recorded. It is checked again whenever this node learns more.
//! * A link is not accepted while another incarnation of the same peer has an accepted one.
//! * Only durable counts are reported, so a crash is never mistaken for a rollback. Test:
//!   `power_failure_of_an_owner_that_has_sent_unsynced_entries_is_no_rollback`.
//! * A mark stops every directory that lacks it, including the original if the mark is a copy's. So
//!   marks are recorded only where a process may have promised something, or to remove a copy that
//!   has taken the original's place, and never from a refused link.

use super::links::{Link, Refusal};
use crate::history::{History, LogConflict, WriteMark};
use crate::ids::{Incarnation, Index, LinkId, LogId, NodeId};
use crate::marks::sometimes;
use crate::persist::AfterPersist;
use crate::wire::{Hello, Packet, StaleReason, WitnessReport};
use crate::{Cluster, Notice, Replicas, StopReason, View};

impl Cluster {
    /// Refuses the links of outdated directories, and accepts those that need not wait. Must be
    /// called whenever this node learns something that may decide either.
    pub(crate) fn review_links(&mut self, host: &dyn Replicas) {
        // Nothing may be sent before this node's hello, which waits for its incarnation to be
        // durable.
        if !self.node.identity.incarnation_durable() || self.is_stopped() {
            return;
        }
        self.observe_accepted_links();
        let open = self.node.links.all.iter().filter(|(_, link)| link.refusal.is_none());
        let open = open.filter_map(|(id, l)| Some((l.incarnation()?, *id, l.peer)));
        let mut open: Vec<(Incarnation, LinkId, NodeId)> = open.collect();
        // A running original has a lower incarnation than its copy. Check it first, so that what it
        // has written already counts against the copy. Accept no link before all are checked.
        open.sort_unstable();
        for (_, id, _) in &open {
            self.check_link(*id);
        }
        for (incarnation, id, peer) in open {
            // Accepting one link can close others, so look each up again.
            let is_waiting = |link: &Link| !link.accepted && link.refusal.is_none();
            if !self.node.links.all.get(&id).is_some_and(is_waiting)
                || self.must_wait(id, peer, incarnation)
            {
                continue;
            }
            let (cx, persist) = (&self.node.view(), &mut self.persist);
            if self.witness.record_incarnation(cx, persist, peer, incarnation) {
                self.accept(host, id, incarnation);
            }
        }
    }

    /// Gives the witness the write counts that have arrived. For speed, a packet updates only its
    /// link, so this must precede any use of the marks, and the closing or refusal of a link.
    pub(crate) fn observe_accepted_links(&mut self) {
        for link in self.node.links.all.values().filter(|link| link.accepted) {
            self.witness.observe_link(&self.node.view(), link);
        }
    }

    /// Refuses link `id` if its peer lacks a known mark, or has committed a conflicting entry.
    fn check_link(&mut self, id: LinkId) {
        let cx = &self.node.view();
        let Some(link @ Link { hello: Some(hello), .. }) = cx.links.all.get(&id) else { return };
        let peer = link.peer;
        let missing = self.witness.missing_mark(cx, peer, hello);
        let conflict = configuration_conflict(cx, hello);
        // A process whose link is not accepted has promised this node nothing, so its write count
        // is normally ignored. If it is a copy, its writes would stop the original.
        //
        // The exception is a process that passes the check although a later incarnation has been
        // accepted. It is then the original, and this node has accepted a copy while the two were
        // apart. Recording its count, which a challenge raises if necessary, makes that copy
        // outdated. Otherwise the original would wait for as long as the copy runs.
        // Test: `original_takes_its_place_back_from_a_snapshot_that_has_promised_nothing`.
        let is_later = |other: &Link| {
            let number = other.incarnation().map(|it| it.number);
            other.peer == peer && other.accepted && number > Some(hello.incarnation.number)
        };
        let passes = missing.is_none() && conflict.is_none();
        if passes && !link.accepted && cx.links.all.values().any(is_later) {
            self.witness.observe_link(cx, link);
        }
        // The order matters if both apply. The peer must learn of the conflict before it sees the
        // mark, which it then judges differently: see `on_witnessed`. Here, the link must be
        // refused as outdated first, so that `on_conflict` does not blame the peer's server.
        if let Some(index) = conflict {
            self.node.send_packet(id, &Packet::Conflict { log: LogId::CONFIGURATION, index });
        }
        if let Some(mark) = missing {
            let (writes, reports) = (self.persist.synced(), vec![WitnessReport::of(peer, mark)]);
            self.node.send_packet(id, &Packet::Witnessed { writes, reports });
            self.refuse(id, Refusal::Outdated);
        }
        if let Some(index) = conflict {
            self.on_conflict(id, LogId::CONFIGURATION, index);
        }
    }

    /// Whether link `id` has to wait, because another incarnation of `peer` may still be running.
    /// If this node has a link to that, it challenges the earlier of the two.
    fn must_wait(&mut self, id: LinkId, peer: NodeId, incarnation: Incarnation) -> bool {
        // An accepted process has precedence, because it may be making promises. Among those that
        // wait, the earlier one has, because a copy starts later than its original.
        let rival = self.node.links.all.iter().find_map(|(rival, link)| {
            let other = link.incarnation()?;
            let has_precedence = link.accepted || link.refusal.is_none() && other < incarnation;
            (link.peer == peer && other != incarnation && has_precedence).then_some((other, *rival))
        });
        let Some(rival) = rival else {
            // The original may be running where only other nodes reach it. Test:
            // `server_without_a_link_to_the_original_goes_by_what_the_others_report`.
            //
            // A report expires like a silent link. Otherwise one server with a narrow link would keep
            // a restarted server out for as long as its backlog lasts. Test:
            // `outdated_report_of_a_backlogged_peer_does_not_keep_a_restarted_server_waiting`.
            let cx = &self.node.view();
            let is_current =
                |link: &&Link| link.refusal.is_none() && !self.health.is_backlogged(cx, link.peer);
            return (cx.links.all.values().filter(is_current))
                .any(|link| link.linked.get(&peer).is_some_and(|n| *n < incarnation.number));
        };
        // If both are running, the earlier process is the original, so that is the one that must
        // write. Each answer runs this check again, so a waiting link causes only one challenge.
        let (_, earlier) = rival.min((incarnation, id));
        if let Some(link) = self.node.links.all.get_mut(&id)
            && !std::mem::replace(&mut link.has_challenged, true)
        {
            sometimes!(IncarnationChallenged);
            self.node.send_packet(earlier, &Packet::Challenge);
        }
        true
    }

    /// Proves that this process is running, with a write that no copy of its directory has. The
    /// hello that reports the new count is sent once that is durable.
    pub(crate) fn on_challenge(&mut self) {
        self.persist.count_write(AfterPersist::ChallengeAnswered);
    }

    /// Handles the marks that the peer on link `id` knows, of this node and of others.
    pub(crate) fn on_witnessed(&mut self, host: &dyn Replicas, id: LinkId, news: &[WitnessReport]) {
        let me = self.id();
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        let refusal = link.refusal;
        let history = self.node.identity.history(self.persist.synced());
        // Marks of this node are checked on any link, because that is how a refusal arrives. The
        // node does not take the peer's word for it, but compares them with its whole history.
        let own = news.iter().filter(|report| report.node == me).flat_map(|r| &r.marks);
        // In a split, the other side has accepted a copy of this directory and recorded its writes.
        // They must not stop the original, on which this side still relies. Test:
        // `sides_of_a_split_stay_apart_and_report_it_until_one_is_replaced`.
        let is_from_split = |mark: WriteMark| {
            refusal == Some(Refusal::Conflict) && history.has_outlived(mark.incarnation)
        };
        if let Some(mark) = own.copied().find(|m| !history.contains(*m) && !is_from_split(*m)) {
            let reason = stale_reason(history, mark);
            self.node.send_packet(id, &Packet::Stale(reason));
            sometimes!(StaleDirectory);
            return self.stop(StopReason::StaleDisk(reason));
        }
        // A refused peer may have marks from the other side of a split, which could stop healthy
        // servers if this node passed them on.
        if refusal.is_some() {
            return;
        }
        let others = || news.iter().filter(|report| report.node != me);
        for report in others() {
            link.linked.remove(&report.node);
            if link.linked.len() < self.node.options.cluster_limits.links_max {
                link.linked.extend(report.linked.map(|number| (report.node, number)));
            }
        }
        for report in others() {
            for mark in &report.marks {
                self.witness.observe(&self.node.view(), report.node, *mark);
            }
        }
        self.review_links(host);
    }

    /// Records that the peer on link `id` has committed another entry at `index` than this node.
    pub(crate) fn on_conflict(&mut self, id: LinkId, log: LogId, index: Index) {
        let cx = &self.node.view();
        let Some(link @ Link { hello: Some(hello), .. }) = cx.links.all.get(&id) else { return };
        // The record alarms the operator, so it needs an accepted peer of this cluster. An outdated
        // directory does not speak for its server, which may be running elsewhere.
        if let Some(cluster) = cx.identity.cluster
            && hello.committed.is_none_or(|theirs| theirs.cluster == cluster)
            && link.refusal.is_none()
        {
            sometimes!(CommittedEntriesConflict);
            let conflict = LogConflict { cluster, server: hello.name.clone(), log, index };
            self.witness.record_conflict(&mut self.persist, link.peer, conflict);
        }
        self.refuse(id, Refusal::Conflict);
    }

    /// Tells the peers what this node has learned since the last time.
    pub(crate) fn announce_marks(&mut self) {
        self.observe_accepted_links();
        self.witness.announce(&mut self.node.context(), self.persist.synced());
    }

    /// Handles the durable record of a new incarnation of `peer`. The logs must not count its
    /// uncommitted acknowledgements again until it repeats them.
    pub(crate) fn on_incarnation_persisted(&mut self, host: &dyn Replicas, peer: NodeId) {
        self.witness.on_incarnation_recorded(peer);
        self.node.raft.iter_mut().for_each(|raft| raft.restarted(peer));
        self.node.notify(Notice::PeerRestarted(peer));
        self.review_links(host);
    }
}

/// Why a directory whose `history` lacks `mark` must stop. It has *diverged* if it has writes of
/// its own that the directory of the mark lacks. Otherwise it is merely behind.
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
    // A damaged log may have lost entries, and so proves nothing.
    let raft = cx.raft.filter(|raft| !raft.abstains() && theirs.index <= raft.commit())?;
    let differs = match raft.term_at(theirs.index) {
        Some(term) => term != theirs.term,
        // The entry is compacted, but terms never decrease along a log.
        None => raft.snapshot().term < theirs.term,
    };
    differs.then_some(theirs.index)
}
