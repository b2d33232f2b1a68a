//! Opens and closes links: the `Hello`/`Welcome` exchange, and the end of redundant and silent links.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::links::{Link, Refusal};
use crate::configuration::Addresses;
use crate::ids::{ConfigVersion, Incarnation, LinkId, NodeId};
use crate::marks::sometimes;
use crate::wire::{Hello, Packet, StaleReason};
use crate::{Cluster, Event, Notice, Output, Replicas, StopReason};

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
            let writes = self.persist.synced();
            self.duplicates.on_link_up(
                &mut self.node.context(),
                &mut self.dialer,
                writes,
                link,
                dialed,
            );
            return;
        }
        if let Some(addr) = dialed {
            self.dialer.on_connected(addr, peer);
        }
        let redundant = dialed.is_some()
            && self.node.links.all.values().any(|other| {
                // Two nodes may dial each other at once: the smaller id's link stays.
                let stays = other.dialed.is_some() || self.id() > peer;
                other.peer == peer && other.usable() && stays
            });
        let peer_links = self.node.links.all.values().filter(|l| l.peer == peer).count();
        if peer_links == 0
            && self.node.links.all.len() >= self.node.options.cluster_limits.links_max
        {
            self.close_spare_link(host);
        }
        let limits = &self.node.options.cluster_limits;
        let full = self.node.links.all.len() >= limits.links_max
            || peer_links >= limits.links_per_peer_max;
        if redundant || full {
            self.node.out.push_back(Output::Close(link));
            return;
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
        };
        self.node.links.all.insert(link, state);
        self.send_hello(link);
    }

    pub(crate) fn on_link_down(&mut self, host: &dyn Replicas, link: LinkId) {
        self.duplicates.link_down(link);
        self.observe_accepted_links();
        let Some(closed) = self.node.links.all.remove(&link) else { return };
        self.node.schedule.mark_dirty();
        self.node.links.update_primary(closed.peer);
        self.lifecycle.link_down(self.node.now, link);
        self.requests.link_down(self.node.now, link);
        self.node.notify(Notice::LinkClosed { link, peer: closed.peer, suspect: closed.suspect() });
        self.node.schedule.dial_at(self.node.now);
        if let Some(addr) = closed.dialed {
            self.dialer.on_link_lost(
                self.node.now,
                addr,
                closed.opened_at,
                self.node.options.timings.redial,
            );
        }
        if closed.usable() {
            self.on_usable_link_lost(closed.peer);
        }
        if closed.accepted {
            // The peer's next incarnation waits for this news.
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

    /// Closes a link.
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

    pub(crate) fn on_hello(&mut self, host: &dyn Replicas, id: LinkId, hello: Hello) {
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        link.writes = link.writes.max(hello.writes);
        let is_fellow =
            hello.committed.is_some_and(|it| Some(it.cluster) == self.node.identity.cluster);
        let told = hello.your_impairment;
        link.hello = Some(hello);
        if is_fellow {
            self.health.on_told(&self.node.view(), told);
        }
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

    /// Accepts a link whose peer's incarnation is durable.
    pub(super) fn accept(
        &mut self,
        host: &dyn Replicas,
        id: LinkId,
        peer: NodeId,
        incarnation: Incarnation,
    ) {
        let Some(link) = self.node.links.all.get_mut(&id) else { return };
        link.accepted = true;
        self.node.links.update_primary(peer);
        self.wake();
        self.announce_marks();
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
    /// link and closes the others.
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

    /// Notifies the peer on `link` and stops, because this node's data directory is stale.
    pub(crate) fn stop_as_stale(&mut self, link: LinkId, reason: StaleReason) {
        self.node.send_packet(link, &Packet::Stale(reason));
        sometimes!(StaleDirectory);
        self.stop(StopReason::StaleDisk(reason));
    }

    pub(crate) fn on_stale(&mut self, host: &dyn Replicas, id: LinkId, reason: StaleReason) {
        let Some(link) = self.node.links.all.get(&id) else { return };
        self.node.emit(Event::StalePeer { peer: link.peer, reason });
        self.close(host, id);
    }

    /// Closes links that have been silent for too long, so that they are redialled.
    pub(crate) fn close_timed_out_links(&mut self, host: &dyn Replicas) {
        let (now, limit) = (self.node.now, self.node.options.timings.link_timeout());
        for link in self.node.links.matching(|link| now.since(link.last_heard) > limit) {
            self.close(host, link);
        }
    }
}
