//! Opens and closes links: the `Hello`/`Welcome` exchange, and the end of redundant and silent
//! links.
//!
//! Both ends go through the same steps on an authenticated connection:
//!
//! 1. Each sends a `Hello` with its recent incarnations, as soon as the current one is durable.
//! 2. Each checks the other's hello ([`rollback_check`](super::rollback_check)), and durably
//!    records its incarnation. It then *accepts* the link, and sends a `Welcome`.
//! 3. A link that this node has accepted and on which it has been welcomed is *usable*.
//!
//! Until a link is accepted, only the packets of the handshake and of the rollback check are
//! processed. A link is accepted at most once, and a refusal is final, also for an accepted link.
//! Every change to `accepted` or `welcomed` must be followed by `Links::update_primary`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::links::{Link, Refusal};
use crate::configuration::Addresses;
use crate::ids::{ConfigVersion, Incarnation, LinkId, NodeId};
use crate::wire::{Hello, Packet, StaleReason};
use crate::{Cluster, ClusterLimits, Event, Notice, Output, Replicas};

impl Cluster {
    pub(crate) fn on_link_up(
        &mut self,
        host: &dyn Replicas,
        link: LinkId,
        peer: NodeId,
        dialed: Option<SocketAddr>,
        same_host: bool,
    ) {
        if peer == self.id() {
            let (writes, cx) = (self.persist.synced(), &mut self.node.context());
            dialed.into_iter().for_each(|addr| self.dialer.on_duplicate_id(cx, addr));
            return self.duplicates.on_link_up(cx, writes, link);
        }
        if let Some(addr) = dialed {
            self.dialer.on_connected(addr, peer);
        }
        // A dial is redundant if the peer already has a usable link that will stay. If two nodes
        // dial each other at once, that is the link that the smaller id has dialed.
        let stays = |other: &Link| other.usable() && (other.dialed.is_some() || self.id() > peer);
        let others = || self.node.links.all.values().filter(|other| other.peer == peer);
        let is_redundant = dialed.is_some() && others().any(stays);
        let peer_links = others().count();
        let ClusterLimits { links_max, links_per_peer_max, .. } = self.node.options.cluster_limits;
        // Several links to one peer must not use up the limit while another peer has none.
        // Test: `spare_links_do_not_keep_a_peer_from_connecting`.
        if peer_links == 0 && self.node.links.all.len() >= links_max {
            self.close_spare_link(host);
        }
        let is_full = self.node.links.all.len() >= links_max || peer_links >= links_per_peer_max;
        if is_redundant || is_full {
            return self.node.out.push_back(Output::Close(link));
        }
        let state = Link {
            peer,
            dialed,
            same_host,
            hello: None,
            accepted: false,
            welcomed: false,
            refusal: None,
            has_challenged: false,
            writes: 0,
            linked: BTreeMap::new(),
            info: None,
            info_sent: None,
            config_sent: ConfigVersion::ZERO,
            opened_at: self.node.now,
            last_heard: self.node.now,
            last_progress: self.node.now,
        };
        self.node.links.all.insert(link, state);
        self.send_hello(link);
    }

    pub(crate) fn on_link_down(&mut self, host: &dyn Replicas, link: LinkId) {
        self.duplicates.link_down(link);
        // The link holds the last write count of its peer, which must outlast it.
        self.observe_accepted_links();
        let Some(closed) = self.node.links.all.remove(&link) else { return };
        self.node.schedule.mark_dirty();
        self.node.links.update_primary(closed.peer);
        self.lifecycle.link_down(self.node.now, link);
        self.requests.link_down(self.node.now, link);
        self.node.notify(Notice::LinkClosed { link, peer: closed.peer, suspect: closed.suspect() });
        self.node.schedule.dial_at(self.node.now);
        if let Some(addr) = closed.dialed {
            self.dialer.on_link_lost(&self.node.view(), addr, closed.opened_at);
        }
        if closed.usable() {
            self.on_usable_link_lost(closed.peer);
        }
        if closed.accepted {
            // The other nodes keep the peer's next incarnation waiting until they learn that this
            // link is gone.
            self.announce_marks();
        }
        self.review_links(host);
    }

    fn on_usable_link_lost(&mut self, peer: NodeId) {
        if self.node.links.usable(peer).is_some() {
            return;
        }
        if let Some(raft) = &mut self.node.raft {
            raft.link_lost(self.node.now, peer);
        }
        self.node.notify(Notice::PeerLost(peer));
    }

    /// Asks the driver to close a link, and treats it as closed at once.
    pub(crate) fn close(&mut self, host: &dyn Replicas, link: LinkId) {
        self.node.out.push_back(Output::Close(link));
        self.on_link_down(host, link);
    }

    pub(crate) fn send_hellos(&mut self) {
        for link in self.node.links.matching(|_| true) {
            self.send_hello(link);
        }
    }

    /// Advertises new addresses to peers. The coordinator then records them in the configuration,
    /// where clients find them.
    pub(crate) fn on_addresses_changed(&mut self, addresses: Addresses) {
        if self.node.options.addresses == addresses {
            return;
        }
        self.node.options.addresses = addresses;
        self.node.schedule.dial_at(self.node.now);
        self.send_hellos();
        self.lifecycle.discovery.announce_soon(self.node.now);
        self.coordinator.schedule_now();
    }

    fn send_hello(&mut self, link: LinkId) {
        if !self.node.identity.incarnation_durable() {
            return; // A crash would lose this incarnation. The hello is sent once it is durable.
        }
        let cx = &self.node.view();
        let impairment = self.node.links.all.get(&link).and_then(|link| cx.impairment(link.peer));
        let your_impairment = (cx.config_version(), impairment);
        let hello = Hello { writes: self.persist.synced(), your_impairment, ..cx.hello() };
        self.node.send_packet(link, &Packet::Hello(hello));
    }

    /// Handles a hello. A peer repeats it when its addresses change and when it answers a
    /// challenge.
    pub(crate) fn on_hello(&mut self, host: &dyn Replicas, id: LinkId, hello: Hello) {
        let cx = &self.node.view();
        if cx.is_own_cluster(hello.committed.map(|it| it.cluster)) {
            self.health.on_peer_verdict(cx, hello.your_impairment);
        }
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        link.writes = link.writes.max(hello.writes);
        link.hello = Some(hello);
        self.review_links(host);
    }

    /// Stops accepting packets on a link. It stays open, so that the peer can learn the reason.
    pub(super) fn refuse(&mut self, id: LinkId, refusal: Refusal) {
        self.observe_accepted_links();
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        link.refusal = Some(refusal);
        let (peer, was_usable) = (link.peer, link.usable());
        let was_accepted = std::mem::take(&mut link.accepted);
        self.node.links.update_primary(peer);
        self.node.schedule.mark_dirty();
        if was_usable {
            self.on_usable_link_lost(peer);
        }
        if was_accepted {
            self.announce_marks();
        }
    }

    /// Accepts a link that has passed the rollback check, and whose peer's `incarnation` is durably
    /// recorded.
    pub(super) fn accept(&mut self, host: &dyn Replicas, id: LinkId, incarnation: Incarnation) {
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        assert!(link.refusal.is_none() && !link.accepted, "only a waiting link may be accepted");
        debug_assert_eq!(link.incarnation(), Some(incarnation));
        let peer = link.peer;
        link.accepted = true;
        let is_rival =
            |l: &Link| l.peer == peer && l.accepted && l.incarnation() != Some(incarnation);
        debug_assert!(!self.node.links.all.values().any(is_rival), "two processes act as one peer");
        self.node.links.update_primary(peer);
        self.wake();
        self.announce_marks();
        // The marks precede the welcome, so the peer checks its own directory against them before
        // it can use the link.
        self.witness.introduce(&mut self.node.context(), id, peer);
        self.node.notify(Notice::LinkAccepted(id));
        self.node.send_packet(id, &Packet::Welcome { incarnation });
        self.maybe_usable(host, id);
    }

    pub(crate) fn on_welcome(&mut self, host: &dyn Replicas, id: LinkId, incarnation: Incarnation) {
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        if incarnation == self.node.identity.incarnation() && !link.welcomed {
            link.welcomed = true;
            let peer = link.peer;
            self.node.links.update_primary(peer);
            self.maybe_usable(host, id);
        }
    }

    /// Puts a link into service if both ends have accepted it.
    fn maybe_usable(&mut self, host: &dyn Replicas, id: LinkId) {
        let Some(link) = self.node.links.all.get(&id).filter(|l| l.usable()) else { return };
        let peer = link.peer;
        self.close_redundant_links(host, peer);
        if !self.node.links.all.contains_key(&id) {
            return;
        }
        self.detector.record_heard(peer, self.node.now);
        self.send_info(host, id);

        if let Some(raft) = &mut self.node.raft {
            raft.link_open(self.node.now, peer);
        }
        self.node.notify(Notice::LinkUsable(id, peer));
    }

    /// Resolves simultaneous dials: the node with the smaller id keeps its first usable outbound
    /// link and closes the others. If both ends chose, each could close the link that the other
    /// keeps.
    fn close_redundant_links(&mut self, host: &dyn Replicas, peer: NodeId) {
        if self.id() > peer {
            return;
        }
        let usable = self.node.links.matching(|link| link.peer == peer && link.usable());
        let Some(&kept) = usable.iter().find(|id| self.node.links.all[*id].dialed.is_some()) else {
            return;
        };
        for link in usable.into_iter().filter(|id| *id != kept) {
            self.close(host, link);
        }
    }

    /// Closes a link to a peer that has a newer usable one, to make room for a peer that has none.
    fn close_spare_link(&mut self, host: &dyn Replicas) {
        let is_spare = |(id, link): &(&LinkId, &Link)| {
            link.usable() && self.node.links.usable(link.peer) != Some(**id)
        };
        if let Some((&spare, _)) = self.node.links.all.iter().find(is_spare) {
            self.close(host, spare);
        }
    }

    pub(crate) fn on_stale(&mut self, host: &dyn Replicas, id: LinkId, reason: StaleReason) {
        let Some(link) = self.node.links.all.get(&id) else { return };
        self.node.emit(Event::StalePeer { peer: link.peer, reason });
        self.close(host, id);
    }

    /// Closes links that have been silent for too long, so that they are redialled. The driver may
    /// never notice that the other end is gone. Test:
    /// `half_open_link_is_replaced_without_a_dial_storm`.
    ///
    /// A link is not silent while a packet is arriving. On a narrow link, a large entry would otherwise
    /// be cut off and sent again without end. Test: `link_stays_open_while_a_packet_is_arriving`.
    pub(crate) fn close_timed_out_links(&mut self, host: &dyn Replicas) {
        let (now, limit) = (self.node.now, self.node.options.timings.link_timeout());
        let is_silent = |link: &Link| now.since(link.last_heard.max(link.last_progress)) > limit;
        for link in self.node.links.matching(is_silent) {
            self.close(host, link);
        }
    }
}
