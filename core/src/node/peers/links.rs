//! Links to peers: the `Hello`/`Welcome` exchange, and the choice of one primary link per peer.
//!
//! A link is *usable* once each end has checked and durably recorded the other's incarnation. Raft messages use
//! only usable links, so a restored or cloned data directory is detected before it can vote.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use crate::configuration::Addresses;
use crate::history::WriteMark;
use crate::ids::{ConfigVersion, Incarnation, LinkId, NodeId};
use crate::marks::sometimes;
use crate::node::context::{context, view};
use crate::node::shards::sql_router::sql_context;
use crate::node::{Event, Node, Output, StopReason};
use crate::sql::ServerProcess;
use crate::time::Time;
use crate::wire;
use crate::wire::fragments::Reassembly;
use crate::wire::{Hello, Packet, PeerInfo, StaleReason};

/// Why a link will never be accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// The peer's data directory lacks a state that its node has reported.
    Outdated,
    /// The peer has committed other entries than this node.
    Conflict,
}

#[derive(Debug)]
pub(crate) struct Link {
    pub peer: NodeId,
    pub dialed: Option<SocketAddr>,
    pub same_host: bool,
    pub hello: Option<Hello>,
    /// Whether this node has durably recorded the peer's incarnation.
    pub accepted: bool,
    /// Whether the peer has durably recorded this node's incarnation.
    pub welcomed: bool,
    pub refusal: Option<Refusal>,
    /// Whether this link has met another incarnation of the peer, and caused a challenge.
    pub has_challenged: bool,
    /// The highest durable write count that the peer has reported on this link.
    pub writes: u64,
    /// The incarnation number of each node to which the peer has a link.
    pub linked: BTreeMap<NodeId, u64>,
    pub info: Option<PeerInfo>,
    pub info_sent: Option<PeerInfo>,
    /// Whether the peer has been sent the current `LocalPeers` table.
    pub local_peers_sent: bool,
    /// The latest configuration version relayed to this peer after its removal.
    pub config_sent: ConfigVersion,
    pub opened_at: Time,
    pub last_heard: Time,
    pub fragments: Reassembly,
}

impl Link {
    pub(crate) fn usable(&self) -> bool {
        self.accepted && self.welcomed
    }

    /// The latest state of its directory that the peer has reported on this link.
    pub(crate) fn mark(&self) -> Option<WriteMark> {
        Some(WriteMark { incarnation: self.hello.as_ref()?.incarnation, writes: self.writes })
    }

    /// The process at the other end, once it has introduced itself.
    pub(crate) fn process(&self) -> Option<ServerProcess> {
        Some(ServerProcess {
            node: self.peer,
            incarnation: self.hello.as_ref()?.incarnation.number,
        })
    }

    /// That process, unless it is stopping on purpose. It may have crashed if it does not respond.
    pub(crate) fn suspect(&self) -> Option<ServerProcess> {
        self.process().filter(|_| !self.info.as_ref().is_some_and(|info| info.leaving))
    }
}

#[derive(Default, Debug)]
pub(crate) struct Links {
    pub all: BTreeMap<LinkId, Link>,
    /// The newest usable link of each peer. Cached because every message needs it;
    /// [`Links::update_primary`] keeps it current.
    primary: BTreeMap<NodeId, LinkId>,
}

impl Links {
    /// The primary link to `peer`: the newest usable one.
    pub(crate) fn usable(&self, peer: NodeId) -> Option<LinkId> {
        let link = self.primary.get(&peer).copied();
        debug_assert_eq!(link, self.newest_usable(peer));
        link
    }

    fn newest_usable(&self, peer: NodeId) -> Option<LinkId> {
        let mut links = self.all.iter().rev().filter(|(_, l)| l.peer == peer && l.usable());
        links.next().map(|(id, _)| *id)
    }

    /// Must be called whenever a link to `peer` closes or its usability changes.
    fn update_primary(&mut self, peer: NodeId) {
        match self.newest_usable(peer) {
            Some(link) => self.primary.insert(peer, link),
            None => self.primary.remove(&peer),
        };
    }

    fn primary_link(&self, peer: NodeId) -> Option<&Link> {
        self.all.get(self.primary.get(&peer)?)
    }

    /// The ids of the links that match `filter`, in ascending order.
    pub(crate) fn matching(&self, filter: impl Fn(&Link) -> bool) -> Vec<LinkId> {
        self.all.iter().filter(|(_, link)| filter(link)).map(|(id, _)| *id).collect()
    }

    /// The address that `peer` advertises.
    pub(crate) fn address(&self, peer: NodeId) -> Option<SocketAddr> {
        self.hello(peer).map(|hello| hello.addresses.node)
    }

    /// The latest `PeerInfo` of each peer, in order of node id.
    pub(crate) fn infos(&self) -> impl Iterator<Item = &PeerInfo> {
        self.peers().into_values().map(|(_, info)| info)
    }

    pub(crate) fn has_link(&self, peer: NodeId) -> bool {
        self.all.values().any(|link| link.peer == peer)
    }

    /// The peer's latest `PeerInfo` on a usable link.
    pub(crate) fn info(&self, peer: NodeId) -> Option<&PeerInfo> {
        let primary_link = self.primary_link(peer)?;
        // The primary link may not have received a `PeerInfo` yet.
        primary_link.info.as_ref().or_else(|| {
            let links = self.all.values().rev().filter(|l| l.peer == peer && l.usable());
            links.filter_map(|l| l.info.as_ref()).next()
        })
    }

    pub(crate) fn hello(&self, peer: NodeId) -> Option<&Hello> {
        // A usable link has always received a hello.
        self.primary_link(peer)?.hello.as_ref()
    }

    /// The peers that have sent a `PeerInfo` on a usable link, with the newest such link.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, (LinkId, &PeerInfo)> {
        let usable = self.all.iter().filter(|(_, link)| link.usable());
        usable.filter_map(|(id, l)| l.info.as_ref().map(|info| (l.peer, (*id, info)))).collect()
    }
}

/// Queues a packet without borrowing the whole node.
pub(crate) fn push_packet(out: &mut VecDeque<Output>, link: LinkId, packet: &Packet) {
    let bytes = wire::encode_packet(packet).into();
    out.push_back(Output::Packet { link, bytes });
}

impl Node {
    pub(crate) fn on_link_up(
        &mut self,
        link: LinkId,
        peer: NodeId,
        dialed: Option<SocketAddr>,
        same_host: bool,
    ) {
        if peer == self.id() {
            let writes = self.persist.synced();
            self.duplicates.on_link_up(context!(self), &mut self.dialer, writes, link, dialed);
            return;
        }
        if let Some(addr) = dialed {
            self.dialer.on_connected(addr, peer);
        }
        let redundant = dialed.is_some()
            && self.links.all.values().any(|other| {
                // Two nodes may dial each other at once: the smaller id's link stays.
                let stays = other.dialed.is_some() || self.id() > peer;
                other.peer == peer && other.usable() && stays
            });
        let peer_links = self.links.all.values().filter(|l| l.peer == peer).count();
        if peer_links == 0 && self.links.all.len() >= self.config.node_limits.links_max {
            self.close_spare_link();
        }
        let limits = &self.config.node_limits;
        let full =
            self.links.all.len() >= limits.links_max || peer_links >= limits.links_per_peer_max;
        if redundant || full {
            self.out.push_back(Output::Close { link });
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
            local_peers_sent: false,
            config_sent: ConfigVersion::ZERO,
            opened_at: self.now,
            last_heard: self.now,
            fragments: Reassembly::default(),
        };
        self.links.all.insert(link, state);
        self.send_hello(link);
    }

    pub(crate) fn on_link_down(&mut self, link: LinkId) {
        self.duplicates.link_down(link);
        self.observe_accepted_links();
        let Some(closed) = self.links.all.remove(&link) else { return };
        self.schedule.mark_dirty();
        self.links.update_primary(closed.peer);
        self.lifecycle.link_down(self.now, link);
        self.requests.link_down(self.now, link);
        self.verifications.link_down(context!(self), link);
        self.sql.link_down(sql_context!(self), link, closed.suspect());
        self.stats.link_down(link);
        self.on_disk_link_down(closed.peer);
        self.schedule.dial_at(self.now);
        if let Some(addr) = closed.dialed {
            self.dialer.on_link_lost(self.now, addr, closed.opened_at, self.config.timings.redial);
        }
        if closed.usable() {
            self.on_usable_link_lost(closed.peer);
        }
        if closed.accepted {
            // The peer's next incarnation waits for this news.
            self.announce_marks();
        }
        self.review_links();
    }

    fn on_usable_link_lost(&mut self, peer: NodeId) {
        if self.links.usable(peer).is_some() {
            return;
        }
        if let Some(raft) = &mut self.raft {
            raft.link_lost(self.now, peer);
        }
        self.shards.each_shard(self.now, |shard, now| shard.link_lost(now, peer));
        self.shards.early.forget_peer(peer);
        self.copies.receiver.link_lost(context!(self), peer);
        self.restores.link_lost(peer);
    }

    pub(crate) fn close(&mut self, link: LinkId) {
        self.out.push_back(Output::Close { link });
        self.on_link_down(link);
    }

    pub(crate) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        push_packet(&mut self.out, link, packet);
    }

    pub(crate) fn send_hellos(&mut self) {
        for link in self.links.matching(|_| true) {
            self.send_hello(link);
        }
    }

    /// Advertises new addresses to peers. The coordinator then records them in the configuration,
    /// where clients find them.
    pub(crate) fn on_addresses_changed(&mut self, addresses: Addresses) {
        if self.config.addresses == addresses {
            return;
        }
        self.config.addresses = addresses;
        self.schedule.dial_at(self.now);
        self.send_hellos();
        self.lifecycle.announce_soon(self.now);
        self.coordinator.schedule_now();
    }

    fn send_hello(&mut self, link: LinkId) {
        if !self.identity.incarnation_durable() {
            return; // A crash would lose this incarnation. The hello is sent once it is durable.
        }
        let hello = Hello { writes: self.persist.synced(), ..view!(self).hello() };
        self.send_packet(link, &Packet::Hello(hello));
    }

    pub(crate) fn on_hello(&mut self, id: LinkId, hello: Hello) {
        let Some(link) = self.links.all.get_mut(&id) else { return };
        link.writes = link.writes.max(hello.writes);
        link.hello = Some(hello);
        self.review_links();
    }

    /// Stops accepting packets on a link. It stays open, so that the peer can learn the reason.
    pub(super) fn refuse(&mut self, id: LinkId, refusal: Refusal) {
        self.observe_accepted_links();
        let Some(link) = self.links.all.get_mut(&id) else { return };
        link.refusal = Some(refusal);
        let (peer, was_usable) = (link.peer, link.usable());
        let was_accepted = std::mem::take(&mut link.accepted);
        self.links.update_primary(peer);
        self.schedule.mark_dirty();
        if was_usable {
            self.on_usable_link_lost(peer);
        }
        if was_accepted {
            self.announce_marks();
        }
    }

    /// Accepts a link whose peer's incarnation is durable.
    pub(super) fn accept(&mut self, id: LinkId, peer: NodeId, incarnation: Incarnation) {
        let Some(link) = self.links.all.get_mut(&id) else { return };
        link.accepted = true;
        self.links.update_primary(peer);
        self.schedule.mark_dirty();
        self.coordinator.schedule_now();
        self.announce_marks();
        self.witness.introduce(context!(self), id, peer);
        self.sqlite_versions.send(context!(self), id);
        self.send_packet(id, &Packet::Welcome { incarnation });
        self.maybe_usable(id);
    }

    pub(crate) fn on_welcome(&mut self, id: LinkId, incarnation: Incarnation) {
        let Some(link) = self.links.all.get_mut(&id) else { return };
        if incarnation == self.identity.incarnation() && !link.welcomed {
            link.welcomed = true;
            let peer = link.peer;
            self.links.update_primary(peer);
            self.maybe_usable(id);
        }
    }

    fn maybe_usable(&mut self, id: LinkId) {
        let Some(link) = self.links.all.get(&id).filter(|l| l.usable()) else { return };
        let peer = link.peer;
        self.close_redundant_links(peer);
        if !self.links.all.contains_key(&id) {
            return;
        }
        self.detector.record_heard(peer, self.now);
        self.send_info(id);
        self.space.send_report(context!(self), id, 0);
        let now = self.now;
        if let Some(raft) = &mut self.raft {
            raft.link_open(now, peer);
        }
        self.shards.each_shard(self.now, |shard, now| shard.link_open(now, peer));
        self.copies.receiver.on_peer_connected(now);
        self.copies.reports.send_all(context!(self), peer);
    }

    /// Resolves simultaneous dials: the node with the smaller id keeps its first usable outbound
    /// link and closes the others.
    fn close_redundant_links(&mut self, peer: NodeId) {
        if self.id() > peer {
            return;
        }
        let usable = self.links.matching(|link| link.peer == peer && link.usable());
        let Some(&kept) = usable.iter().find(|id| self.links.all[*id].dialed.is_some()) else {
            return;
        };
        for link in usable.into_iter().filter(|id| *id != kept) {
            self.close(link);
        }
    }

    /// Closes a link to a peer that has a newer usable one, to make room for a peer that has none.
    fn close_spare_link(&mut self) {
        let is_spare = |(id, link): &(&LinkId, &Link)| {
            link.usable() && self.links.usable(link.peer) != Some(**id)
        };
        if let Some((&spare, _)) = self.links.all.iter().find(is_spare) {
            self.close(spare);
        }
    }

    /// Notifies the peer on `link` and stops, because this node's data directory is stale.
    pub(crate) fn stop_as_stale(&mut self, link: LinkId, reason: StaleReason) {
        self.send_packet(link, &Packet::Stale(reason));
        sometimes!(StaleDirectory);
        self.stop(StopReason::StaleDisk(reason));
    }

    pub(crate) fn on_stale(&mut self, id: LinkId, reason: StaleReason) {
        let Some(link) = self.links.all.get(&id) else { return };
        self.out.push_back(Output::Event(Event::StalePeer { peer: link.peer, reason }));
        self.close(id);
    }

    /// Closes links that have been silent for too long, so that they are redialled.
    pub(crate) fn close_timed_out_links(&mut self) {
        let (now, limit) = (self.now, self.config.timings.link_timeout());
        for link in self.links.matching(|link| now.since(link.last_heard) > limit) {
            self.close(link);
        }
    }
}
