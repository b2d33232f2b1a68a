//! Links to peers: the `Hello`/`Welcome` exchange, and the choice of one primary link per peer.
//!
//! A link is *usable* once each end has durably recorded the other's incarnation. Raft messages use
//! only usable links, so a restored or cloned data directory is detected before it can vote.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use super::context::{View, context, view};
use super::persist::Then;
use super::shards::Shards;
use super::sql::local_shards;
use super::{Event, Node, Output, StopReason, promises};
use crate::configuration::Addresses;
use crate::faults::{self, Fault};
use crate::ids::{ConfigVersion, Index, LinkId, LogId, NodeId, Start, Term};
use crate::marks::sometimes;
use crate::protocol::Protocol;
use crate::storage::StorageOp;
use crate::time::Time;
use crate::wire::{self, Acknowledged, Hello, Info, Packet, StaleReason};

/// The maximum number of links. Further ones are closed.
const LINKS_MAX: usize = 512;
/// The maximum number of links per peer: one in each direction, and a replacement for each.
const LINKS_PER_PEER_MAX: usize = 4;
/// The maximum number of peers whose incarnations are remembered.
const PEER_STARTS_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Link {
    pub peer: NodeId,
    pub dialed: Option<SocketAddr>,
    pub same_host: bool,
    pub hello: Option<Hello>,
    /// Whether this node has durably recorded the peer's incarnation.
    pub accepted: bool,
    /// Whether the peer has durably recorded this node's incarnation.
    pub welcomed: bool,
    pub info: Option<Info>,
    pub info_sent: Option<Info>,
    /// Whether the peer has been sent the current `LocalPeers` table.
    pub local_peers_sent: bool,
    /// The latest configuration version relayed to this peer after its removal.
    pub document_sent: ConfigVersion,
    pub up: Time,
    pub heard: Time,
}

impl Link {
    pub(super) fn usable(&self) -> bool {
        self.accepted && self.welcomed
    }

    /// Whether the peer's release supports `protocol`.
    pub(super) fn speaks(&self, protocol: Protocol) -> bool {
        let theirs = self.hello.as_ref().map(|hello| hello.start.protocol);
        theirs.is_some_and(|theirs| theirs >= protocol) || faults::active(Fault::SentToOlderRelease)
    }
}

#[derive(Default, Debug)]
pub(super) struct Links {
    pub all: BTreeMap<LinkId, Link>,
    /// The last durably recorded incarnation of each peer.
    pub peer_starts: BTreeMap<NodeId, Start>,
    /// Peer incarnations that are being written to disk.
    pub remembering: BTreeMap<NodeId, Start>,
    /// The newest usable link of each peer. Cached because every message needs it; [`Links::note`]
    /// keeps it current.
    speaking: BTreeMap<NodeId, LinkId>,
}

impl Links {
    /// Creates an empty link table with the peer incarnations recovered from storage.
    pub(super) fn new(peer_starts: BTreeMap<NodeId, Start>) -> Self {
        Self { peer_starts, ..Self::default() }
    }

    /// The primary link to `peer`: the newest usable one.
    pub(super) fn usable(&self, peer: NodeId) -> Option<LinkId> {
        let link = self.speaking.get(&peer).copied();
        debug_assert_eq!(link, self.newest_usable(peer));
        link
    }

    fn newest_usable(&self, peer: NodeId) -> Option<LinkId> {
        let mut of_peer = self.all.iter().rev().filter(|(_, l)| l.peer == peer && l.usable());
        of_peer.next().map(|(id, _)| *id)
    }

    /// Must be called whenever a link to `peer` closes or its usability changes.
    fn note(&mut self, peer: NodeId) {
        match self.newest_usable(peer) {
            Some(link) => self.speaking.insert(peer, link),
            None => self.speaking.remove(&peer),
        };
    }

    fn speaker(&self, peer: NodeId) -> Option<&Link> {
        self.all.get(self.speaking.get(&peer)?)
    }

    pub(super) fn any(&self, peer: NodeId) -> bool {
        self.all.values().any(|link| link.peer == peer)
    }

    /// The peer's latest `Info` on a usable link.
    pub(super) fn info(&self, peer: NodeId) -> Option<&Info> {
        let speaker = self.speaker(peer)?;
        // The primary link may not have received an `Info` yet.
        speaker.info.as_ref().or_else(|| {
            let of_peer = self.all.values().rev().filter(|l| l.peer == peer && l.usable());
            of_peer.filter_map(|l| l.info.as_ref()).next()
        })
    }

    pub(super) fn hello(&self, peer: NodeId) -> Option<&Hello> {
        // A usable link has always received a hello.
        self.speaker(peer)?.hello.as_ref()
    }

    /// The peers that have sent an `Info` on a usable link, with the newest such link.
    pub(super) fn peers(&self) -> BTreeMap<NodeId, (LinkId, &Info)> {
        let usable = self.all.iter().filter(|(_, link)| link.usable());
        usable.filter_map(|(id, l)| l.info.as_ref().map(|info| (l.peer, (*id, info)))).collect()
    }
}

/// Queues a packet without borrowing the whole node.
pub(super) fn push_packet(out: &mut VecDeque<Output>, link: LinkId, packet: &Packet) {
    let bytes = wire::encode_packet(packet).into();
    out.push_back(Output::Packet { link, bytes });
}

impl Node {
    pub(super) fn on_link_up(
        &mut self,
        link: LinkId,
        peer: NodeId,
        dialed: Option<SocketAddr>,
        same_host: bool,
    ) {
        if peer == self.id() {
            self.twins.on_twin_up(context!(self), &mut self.dialer, link, dialed);
            return;
        }
        if let Some(addr) = dialed {
            self.dialer.reached(addr, peer);
        }
        let redundant = dialed.is_some()
            && self.links.all.values().any(|other| {
                // Two nodes may dial each other at once: the smaller id's link stays.
                let stays = other.dialed.is_some() || self.id() > peer;
                other.peer == peer && other.usable() && stays
            });
        let of_peer = self.links.all.values().filter(|l| l.peer == peer).count();
        let full = self.links.all.len() >= LINKS_MAX || of_peer >= LINKS_PER_PEER_MAX;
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
            document_sent: ConfigVersion::ZERO,
            up: self.now,
            heard: self.now,
        };
        self.links.all.insert(link, state);
        self.send_hello(link);
    }

    pub(super) fn on_link_down(&mut self, link: LinkId) {
        self.twins.link_down(link);
        let Some(gone) = self.links.all.remove(&link) else { return };
        self.schedule.mark_dirty();
        self.links.note(gone.peer);
        self.requests_link_down(link);
        self.sql.sql_link_down(context!(self), local_shards!(self), link);
        self.measuring.measuring_link_down(link);
        self.schedule.dial_at(self.now);
        if let Some(addr) = gone.dialed {
            self.dialer.lost(self.now, addr, gone.up, self.config.timings.redial);
        }
        if gone.usable() && self.links.usable(gone.peer).is_none() {
            let now = self.now;
            if let Some(raft) = &mut self.raft {
                raft.link_lost(now, gone.peer);
            }
            self.shards.each_shard(self.now, |shard, now| shard.link_lost(now, gone.peer));
            self.copies.receiver.copies_lost_link(context!(self), &self.shards, gone.peer);
            self.restores.staging_lost_link(gone.peer);
        }
    }

    /// Closes a link from this side.
    pub(super) fn close(&mut self, link: LinkId) {
        self.out.push_back(Output::Close { link });
        self.on_link_down(link);
    }

    pub(super) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        push_packet(&mut self.out, link, packet);
    }

    pub(super) fn send_hellos(&mut self) {
        let links: Vec<LinkId> = self.links.all.keys().copied().collect();
        for link in links {
            self.send_hello(link);
        }
    }

    /// Advertises new addresses to peers. The coordinator then records them in the configuration,
    /// where clients find them.
    pub(super) fn on_moved(&mut self, addresses: Addresses) {
        if self.config.addresses == addresses {
            return;
        }
        self.config.addresses = addresses;
        self.schedule.dial_at(self.now);
        self.send_hellos();
        self.discovery.announce_soon(self.now);
        self.coordinator.look_again();
    }

    fn send_hello(&mut self, link: LinkId) {
        if !self.identity.started() {
            return; // A crash would lose this incarnation. The hello is sent once it is durable.
        }
        let Some((peer, theirs)) = self.links.all.get(&link).map(|l| (l.peer, l.hello.as_ref()))
        else {
            return;
        };
        let contradiction = theirs.and_then(|hello| contradiction(view!(self), peer, hello));
        let acknowledged = acknowledged_by(view!(self), peer);
        let remembered = contradiction.or_else(|| known_starts(view!(self), peer).max());
        let hello = Hello { remembered, acknowledged, ..view!(self).hello() };
        self.send_packet(link, &Packet::Hello(hello));
    }

    pub(super) fn on_hello(&mut self, id: LinkId, hello: Hello) {
        if let Some(reason) = stale_by(view!(self), &self.shards, &hello) {
            self.stop_as_stale(id, reason);
            return;
        }
        let Some(link) = self.links.all.get_mut(&id) else { return };
        let (peer, start) = (link.peer, hello.start);
        link.hello = Some(hello);
        if self.doubt(id) {
            return;
        }
        let durable = self.links.peer_starts.get(&peer).copied();
        if durable == Some(start) && !self.links.remembering.contains_key(&peer) {
            self.accept(id, peer, start);
        } else {
            self.remember(id, peer, start);
        }
    }

    /// Returns whether the peer's hello contradicts its known incarnations. If so, the link is no
    /// longer accepted, and a new hello lets the peer detect that it is stale.
    fn doubt(&mut self, id: LinkId) -> bool {
        let Some((peer, hello)) =
            self.links.all.get(&id).and_then(|l| Some((l.peer, l.hello.as_ref()?)))
        else {
            return false;
        };
        if contradiction(view!(self), peer, hello).is_none() {
            return false;
        }
        if let Some(link) = self.links.all.get_mut(&id) {
            link.accepted = false;
        }
        self.links.note(peer);
        self.send_hello(id);
        true
    }

    /// Rechecks accepted links, because a new configuration version may record more incarnations.
    pub(super) fn doubt_links(&mut self) {
        let accepted = self.links.all.iter().filter(|(_, link)| link.accepted);
        let accepted: Vec<LinkId> = accepted.map(|(id, _)| *id).collect();
        for link in accepted {
            self.doubt(link);
        }
    }

    fn remember(&mut self, link: LinkId, peer: NodeId, start: Start) {
        if self.links.peer_starts.len() >= PEER_STARTS_MAX {
            let servers = self.document.as_ref().map(|d| &d.servers);
            let foreign = |id: &NodeId| servers.is_none_or(|s| !s.contains_key(id));
            let victim = self.links.peer_starts.keys().find(|id| foreign(id)).copied();
            victim.map(|id| self.links.peer_starts.remove(&id));
        }
        self.links.remembering.insert(peer, start);
        let then = Then::Remembered { link, peer, start };
        self.persist.push(StorageOp::PeerStart { peer, start }, Some(then));
    }

    /// Accepts the peer once its incarnation is durable.
    pub(super) fn on_incarnation_persisted(&mut self, id: LinkId, peer: NodeId, start: Start) {
        if self.links.remembering.get(&peer) == Some(&start) {
            self.links.remembering.remove(&peer);
        }
        self.links.peer_starts.insert(peer, start);
        self.peer_restarted(peer);
        if !self.links.remembering.contains_key(&peer) && !self.doubt(id) {
            self.accept(id, peer, start);
        }
    }

    /// Accepts a link whose peer's incarnation is durable, and closes links to its other
    /// incarnations.
    fn accept(&mut self, id: LinkId, peer: NodeId, start: Start) {
        let older: Vec<LinkId> = self
            .links
            .all
            .iter()
            .filter_map(|(other, l)| {
                let other_start = l.hello.as_ref().map(|h| h.start);
                let older =
                    l.peer == peer && *other != id && other_start.is_some_and(|s| s != start);
                older.then_some(*other)
            })
            .collect();
        for other in older {
            self.close(other);
        }
        let Some(link) = self.links.all.get_mut(&id) else { return };
        link.accepted = true;
        self.links.note(peer);
        self.send_promises(id, peer);
        if self.sqlite_versions.exchange_sqlite_versions(context!(self), id, peer, start) {
            self.refresh_all_terms();
        }
        self.send_packet(id, &Packet::Welcome { start });
        self.maybe_usable(id);
    }

    pub(super) fn on_welcome(&mut self, id: LinkId, start: Start) {
        let Some(link) = self.links.all.get_mut(&id) else { return };
        if start == self.identity.start() && !link.welcomed {
            link.welcomed = true;
            let peer = link.peer;
            self.links.note(peer);
            self.maybe_usable(id);
        }
    }

    fn maybe_usable(&mut self, id: LinkId) {
        let Some(link) = self.links.all.get(&id).filter(|l| l.usable()) else { return };
        let peer = link.peer;
        self.close_doubles(peer);
        if !self.links.all.contains_key(&id) {
            return;
        }
        self.detector.heard(peer, self.now);
        self.send_info(id);
        let now = self.now;
        if let Some(raft) = &mut self.raft {
            raft.link_open(now, peer);
        }
        self.shards.each_shard(self.now, |shard, now| shard.link_open(now, peer));
        self.copies.tell_peer_of_copies(context!(self), &self.shards, peer);
    }

    /// Resolves simultaneous dials: the node with the smaller id keeps its first usable outbound
    /// link and closes the others.
    fn close_doubles(&mut self, peer: NodeId) {
        if self.id() > peer {
            return;
        }
        let mine = |l: &&Link| l.peer == peer && l.usable() && l.dialed.is_some();
        let kept = self.links.all.iter().find(|(_, l)| mine(l)).map(|(id, _)| *id);
        let Some(kept) = kept else { return };
        let doubles =
            self.links.all.iter().filter(|(id, l)| **id != kept && l.peer == peer && l.usable());
        let doubles: Vec<LinkId> = doubles.map(|(id, _)| *id).collect();
        for link in doubles {
            self.close(link);
        }
    }

    /// Notifies the peer on `link` and stops, because this node's data directory is stale.
    pub(super) fn stop_as_stale(&mut self, link: LinkId, reason: StaleReason) {
        self.send_packet(link, &Packet::Stale(reason));
        sometimes!(StaleDirectory);
        self.stop(StopReason::StaleDisk(reason));
    }

    pub(super) fn on_stale(&mut self, id: LinkId, reason: StaleReason) {
        let Some(link) = self.links.all.get(&id) else { return };
        let event = Event::StalePeer { peer: link.peer, reason };
        self.out.push_back(Output::Event(event));
        self.close(id);
    }

    /// Closes links that have been silent for too long, so that they are redialled.
    pub(super) fn close_silent(&mut self) {
        let (now, limit) = (self.now, self.config.timings.silence());
        let dead = self.links.all.iter().filter(|(_, l)| now.since(l.heard) > limit);
        let dead: Vec<LinkId> = dead.map(|(id, _)| *id).collect();
        for link in dead {
            self.close(link);
        }
    }

    /// Dials `addr`, where `node` is expected, unless it is connected or backing off.
    pub(super) fn want(&mut self, addr: SocketAddr, node: Option<NodeId>) {
        self.dialer.want(context!(self), addr, node);
    }
}

/// The incarnations of `peer` that this node has recorded, is recording, or finds in the
/// configuration.
fn known_starts(cx: &View<'_>, peer: NodeId) -> impl Iterator<Item = Start> {
    let links = &cx.links;
    let document = cx.document;
    let told = document.and_then(|document| document.last_start(peer));
    let own = [links.remembering.get(&peer), links.peer_starts.get(&peer)];
    own.into_iter().flatten().copied().chain(told)
}

/// The latest known incarnation of `peer` that cannot be in the history its `hello` claims.
/// Checking only the latest incarnation is not enough: a restored directory may since have been
/// started more often than the one it replaced.
fn contradiction(cx: &View<'_>, peer: NodeId, hello: &Hello) -> Option<Start> {
    known_starts(cx, peer).filter(|start| hello.contradicts(*start)).max()
}

/// The position that `peer` is known to have acknowledged in the configuration log.
fn acknowledged_by(cx: &View<'_>, peer: NodeId) -> Option<Acknowledged> {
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
fn stale_by(cx: &View<'_>, shards: &Shards, hello: &Hello) -> Option<StaleReason> {
    if let Some(start) = hello.remembered
        && !cx.identity.knows_start(start)
    {
        return Some(StaleReason::UnknownStart(start));
    }
    let said = hello.acknowledged?;
    let (term, held) = promises::end_of(cx, shards, said.cluster, LogId::CONFIGURATION)?;
    let shrank = term < said.term || (term == said.term && held < said.index);
    shrank.then_some(StaleReason::LogShrank { acknowledged: said.index, held })
}
