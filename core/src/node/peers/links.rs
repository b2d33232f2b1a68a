//! Links to peers: the `Hello`/`Welcome` exchange, and the choice of one primary link per peer.
//!
//! A link is *usable* once each end has durably recorded the other's incarnation. Raft messages use
//! only usable links, so a restored or cloned data directory is detected before it can vote.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use super::rollback_check;
use crate::configuration::Addresses;
use crate::ids::{ConfigVersion, Incarnation, Index, LinkId, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::node::context::{View, context, view};
use crate::node::persist::AfterPersist;
use crate::node::shards::registry::ShardRegistry;
use crate::node::shards::sql_router::sql_context;
use crate::node::{Event, Node, Output, StopReason};
use crate::storage::StorageOp;
use crate::time::Time;
use crate::wire;
use crate::wire::fragments::Reassembly;
use crate::wire::{Acknowledged, Hello, Packet, PeerInfo, StaleReason};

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
}

#[derive(Default, Debug)]
pub(crate) struct Links {
    pub all: BTreeMap<LinkId, Link>,
    /// The last durably recorded incarnation of each peer.
    pub peer_incarnations: BTreeMap<NodeId, Incarnation>,
    /// Peer incarnations that are being written to disk.
    pub persisting: BTreeMap<NodeId, Incarnation>,
    /// The newest usable link of each peer. Cached because every message needs it;
    /// [`Links::update_primary`] keeps it current.
    primary: BTreeMap<NodeId, LinkId>,
}

impl Links {
    pub(crate) fn new(peer_incarnations: BTreeMap<NodeId, Incarnation>) -> Self {
        Self { peer_incarnations, ..Self::default() }
    }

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
            self.duplicates.on_link_up(context!(self), &mut self.dialer, link, dialed);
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
        let Some(closed) = self.links.all.remove(&link) else { return };
        self.schedule.mark_dirty();
        self.links.update_primary(closed.peer);
        self.lifecycle.link_down(self.now, link);
        self.requests.link_down(self.now, link);
        self.verifications.link_down(context!(self), link);
        self.sql.link_down(sql_context!(self), link);
        self.stats.link_down(link);
        self.on_disk_link_down(closed.peer);
        self.schedule.dial_at(self.now);
        if let Some(addr) = closed.dialed {
            self.dialer.on_link_lost(self.now, addr, closed.opened_at, self.config.timings.redial);
        }
        if closed.usable() && self.links.usable(closed.peer).is_none() {
            let now = self.now;
            if let Some(raft) = &mut self.raft {
                raft.link_lost(now, closed.peer);
            }
            self.shards.each_shard(self.now, |shard, now| shard.link_lost(now, closed.peer));
            self.shards.early.forget_peer(closed.peer);
            self.copies.receiver.link_lost(context!(self), closed.peer);
            self.restores.link_lost(closed.peer);
        }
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
        let Some(Link { peer, hello, .. }) = self.links.all.get(&link) else { return };
        let (cx, peer) = (view!(self), *peer);
        let conflicting = hello.as_ref().and_then(|hello| conflicting_incarnation(cx, peer, hello));
        let acknowledged = acknowledged_by(cx, peer);
        let remembered = conflicting.or_else(|| known_incarnations(cx, peer).max());
        let hello = Hello { remembered, acknowledged, ..cx.hello() };
        self.send_packet(link, &Packet::Hello(hello));
    }

    pub(crate) fn on_hello(&mut self, id: LinkId, hello: Hello) {
        if let Some(reason) = detect_own_staleness(view!(self), &self.shards, &hello) {
            self.stop_as_stale(id, reason);
            return;
        }
        let Some(link) = self.links.all.get_mut(&id) else { return };
        let (peer, incarnation) = (link.peer, hello.incarnation);
        link.hello = Some(hello);
        if self.reject_if_stale(id) {
            return;
        }
        let durable = self.links.peer_incarnations.get(&peer).copied();
        if durable == Some(incarnation) && !self.links.persisting.contains_key(&peer) {
            self.accept(id, peer, incarnation);
        } else {
            self.persist_incarnation(id, peer, incarnation);
        }
    }

    /// Returns whether the peer's hello contradicts its known incarnations. If so, the link is no
    /// longer accepted, and a new hello lets the peer detect that it is stale.
    fn reject_if_stale(&mut self, id: LinkId) -> bool {
        let Some(&Link { peer, hello: Some(ref hello), .. }) = self.links.all.get(&id) else {
            return false;
        };
        if conflicting_incarnation(view!(self), peer, hello).is_none() {
            return false;
        }
        if let Some(link) = self.links.all.get_mut(&id) {
            link.accepted = false;
        }
        self.links.update_primary(peer);
        self.send_hello(id);
        true
    }

    /// Rechecks accepted links, because a new configuration version may record more incarnations.
    pub(crate) fn recheck_incarnations(&mut self) {
        for link in self.links.matching(|link| link.accepted) {
            self.reject_if_stale(link);
        }
    }

    fn persist_incarnation(&mut self, link: LinkId, peer: NodeId, incarnation: Incarnation) {
        if self.links.peer_incarnations.len() >= self.config.node_limits.peer_incarnations_max {
            let servers = self.cluster_config.as_ref().map(|c| &c.servers);
            let foreign = |id: &NodeId| servers.is_none_or(|s| !s.contains_key(id));
            let victim = self.links.peer_incarnations.keys().find(|id| foreign(id)).copied();
            victim.map(|id| self.links.peer_incarnations.remove(&id));
        }
        self.links.persisting.insert(peer, incarnation);
        let action = AfterPersist::PeerIncarnationDurable { link, peer, incarnation };
        self.persist.push(StorageOp::PeerIncarnation { peer, incarnation }, Some(action));
    }

    /// Accepts the peer once its incarnation is durable.
    pub(crate) fn on_incarnation_persisted(
        &mut self,
        id: LinkId,
        peer: NodeId,
        incarnation: Incarnation,
    ) {
        if self.links.persisting.get(&peer) == Some(&incarnation) {
            self.links.persisting.remove(&peer);
        }
        self.links.peer_incarnations.insert(peer, incarnation);
        self.peer_restarted(peer);
        if !self.links.persisting.contains_key(&peer) && !self.reject_if_stale(id) {
            self.accept(id, peer, incarnation);
        }
    }

    /// Accepts a link whose peer's incarnation is durable, and closes links to its other
    /// incarnations.
    fn accept(&mut self, id: LinkId, peer: NodeId, incarnation: Incarnation) {
        let durable = self.links.peer_incarnations.get(&peer);
        assert_eq!(durable, Some(&incarnation), "accepted an incarnation that is not durable");
        let is_other = |hello: &Hello| hello.incarnation != incarnation;
        let older =
            self.links.matching(|l| l.peer == peer && l.hello.as_ref().is_some_and(is_other));
        for other in older.into_iter().filter(|other| *other != id) {
            self.close(other);
        }
        let Some(link) = self.links.all.get_mut(&id) else { return };
        link.accepted = true;
        self.links.update_primary(peer);
        self.send_acknowledged_positions(id, peer);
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

/// The incarnations of `peer` that this node has recorded, is recording, or finds in the
/// configuration.
fn known_incarnations(cx: &View, peer: NodeId) -> impl Iterator<Item = Incarnation> {
    let recorded = cx.cluster_config.and_then(|config| config.last_incarnation(peer));
    let local = [cx.links.persisting.get(&peer), cx.links.peer_incarnations.get(&peer)];
    local.into_iter().flatten().copied().chain(recorded)
}

/// The latest known incarnation of `peer` that cannot be in the history its `hello` claims.
/// Checking only the latest incarnation is not enough: a restored directory may since have been
/// started more often than the one it replaced.
fn conflicting_incarnation(cx: &View, peer: NodeId, hello: &Hello) -> Option<Incarnation> {
    known_incarnations(cx, peer).filter(|incarnation| hello.contradicts(*incarnation)).max()
}

/// The position that `peer` is known to have acknowledged in the configuration log.
fn acknowledged_by(cx: &View, peer: NodeId) -> Option<Acknowledged> {
    let (raft, cluster) = cx.raft.zip(cx.identity.cluster)?;
    let matched = raft.matched(peer).filter(|index| *index > Index::ZERO);
    let matched = matched.map(|index| (raft.term(), index));
    // A node becomes a voter only after it holds the log, so every voter has at least the first
    // entry.
    let votes = || raft.membership().is_voter(peer).then_some((Term(1), Index(1)));
    let (term, index) = matched.or_else(votes)?;
    Some(Acknowledged { cluster, term, index })
}

/// Whether the peer's hello proves that this node's data directory is an outdated backup or a
/// clone.
fn detect_own_staleness(cx: &View, shards: &ShardRegistry, hello: &Hello) -> Option<StaleReason> {
    if let Some(incarnation) = hello.remembered
        && !cx.identity.knows_incarnation(incarnation)
    {
        return Some(StaleReason::UnknownIncarnation(incarnation));
    }
    let claimed = hello.acknowledged?;
    let (term, last_index) =
        rollback_check::log_end(cx, shards, claimed.cluster, LogId::CONFIGURATION)?;
    let shrank = term < claimed.term || (term == claimed.term && last_index < claimed.index);
    shrank.then_some(StaleReason::LogShrank { acknowledged: claimed.index, last_index })
}
