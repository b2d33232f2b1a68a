//! The links to peers, and the choice of one primary link per peer.
//!
//! A link is *usable* once each end has checked and durably recorded the other's incarnation. Raft
//! messages use only usable links, so a restored or cloned data directory is detected before it can
//! vote.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::ids::{ClusterId, ConfigVersion, Incarnation, LinkId, NodeId, ServerProcess};
use crate::time::Time;
use crate::wire::{Hello, PeerInfo};

/// Why a link will never be accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// The peer's data directory lacks a state that its node has reported.
    Outdated,
    /// The peer has committed other entries than this node.
    Conflict,
}

/// An authenticated connection to another node.
#[derive(Debug)]
pub struct Link {
    /// The id with which the node at the other end has authenticated itself.
    pub peer: NodeId,
    /// The address that this node dialed; `None` if the peer opened the link.
    pub(crate) dialed: Option<SocketAddr>,
    /// Whether the peer runs on this machine.
    pub same_host: bool,
    /// The peer's introduction, once it has arrived.
    pub hello: Option<Hello>,
    /// Whether this node has durably recorded the peer's incarnation.
    pub accepted: bool,
    /// Whether the peer has durably recorded this node's incarnation.
    pub(crate) welcomed: bool,
    /// Why this node has refused the link. A refused link is never `accepted`.
    pub(crate) refusal: Option<Refusal>,
    /// Whether this link has met another incarnation of the peer, and caused a challenge.
    pub(crate) has_challenged: bool,
    /// The highest durable write count that the peer has reported on this link.
    pub(crate) writes: u64,
    /// The incarnation number of each node with which the peer has an accepted link, as it has
    /// reported on this link.
    pub(crate) linked: BTreeMap<NodeId, u64>,
    /// The latest status that the peer has sent on this link.
    pub info: Option<PeerInfo>,
    /// The latest status that this node has sent on this link.
    pub(crate) info_sent: Option<PeerInfo>,
    /// The latest configuration version relayed to this peer after its removal.
    pub(crate) config_sent: ConfigVersion,
    pub(crate) opened_at: Time,
    /// When the last valid packet arrived.
    pub last_heard: Time,
    /// When part of an incomplete packet last arrived. That keeps the link open, but shows nothing about
    /// the peer's health.
    pub(crate) last_progress: Time,
}

impl Link {
    /// Whether each end has durably recorded the other's incarnation.
    #[inline]
    pub fn usable(&self) -> bool {
        self.accepted && self.welcomed
    }

    /// The cluster to which the peer says that it belongs.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.info.as_ref()?.cluster
    }

    /// The peer's incarnation, once it has introduced itself.
    pub(crate) fn incarnation(&self) -> Option<Incarnation> {
        Some(self.hello.as_ref()?.incarnation)
    }

    /// Whether the peer has announced its shutdown on this link.
    pub(crate) fn is_leaving(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.leaving)
    }

    /// The process at the other end, once it has introduced itself.
    pub(crate) fn process(&self) -> Option<ServerProcess> {
        Some(ServerProcess { node: self.peer, incarnation: self.incarnation()?.number })
    }

    /// The peer's process, which may have crashed if it does not respond. `None` if the peer is
    /// stopping on purpose.
    pub fn suspect(&self) -> Option<ServerProcess> {
        if self.is_leaving() { None } else { self.process() }
    }
}

/// The servers whose links do not work, and the ways around them.
#[derive(Default, Debug)]
pub(crate) struct RelayRoutes {
    /// The peers that have left a probe unanswered for too long.
    pub overdue: BTreeSet<NodeId>,
    /// For those, and for servers without a link: a peer that reaches them.
    pub relays: BTreeMap<NodeId, NodeId>,
}

/// The open links of this node. A peer can have several, for example after both ends have dialed.
#[derive(Default, Debug)]
pub struct Links {
    /// The open links, whether or not they are usable. A later link has a higher id.
    pub all: BTreeMap<LinkId, Link>,
    /// The newest usable link of each peer. Cached because every message needs it;
    /// [`Links::update_primary`] keeps it current.
    primary: BTreeMap<NodeId, LinkId>,
    pub(crate) routes: RelayRoutes,
}

impl Links {
    /// The primary link to `peer`: the newest usable one.
    pub fn usable(&self, peer: NodeId) -> Option<LinkId> {
        let link = self.primary.get(&peer).copied();
        debug_assert_eq!(link, self.newest_usable(peer));
        link
    }

    /// Whether `peer` has a usable link, and answers probes.
    fn is_answering(&self, peer: NodeId) -> bool {
        self.primary.contains_key(&peer) && !self.routes.overdue.contains(&peer)
    }

    /// If `node` is not [answering](crate::PeerStatus::is_answering): a peer that is, and that
    /// reaches it.
    pub fn relay_to(&self, node: NodeId) -> Option<NodeId> {
        let relay = self.routes.relays.get(&node).copied()?;
        (!self.is_answering(node) && self.is_answering(relay)).then_some(relay)
    }

    fn newest_usable(&self, peer: NodeId) -> Option<LinkId> {
        self.all.iter().rfind(|(_, link)| link.peer == peer && link.usable()).map(|(id, _)| *id)
    }

    /// Must be called whenever a link to `peer` closes or its usability changes.
    pub(super) fn update_primary(&mut self, peer: NodeId) {
        match self.newest_usable(peer) {
            Some(link) => self.primary.insert(peer, link),
            None => self.primary.remove(&peer),
        };
    }

    pub(crate) fn primary_link(&self, peer: NodeId) -> Option<&Link> {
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

    /// Whether there is any link to `peer`, usable or not.
    pub(crate) fn has_link(&self, peer: NodeId) -> bool {
        self.all.values().any(|link| link.peer == peer)
    }

    /// The peer's latest `PeerInfo` on a usable link.
    pub fn info(&self, peer: NodeId) -> Option<&PeerInfo> {
        // The primary link may not have received a `PeerInfo` yet.
        self.primary_link(peer)?.info.as_ref().or_else(|| {
            let mut links = self.all.values().rev().filter(|l| l.peer == peer && l.usable());
            links.find_map(|l| l.info.as_ref())
        })
    }

    /// The peer's introduction on its primary link.
    pub(crate) fn hello(&self, peer: NodeId) -> Option<&Hello> {
        // A usable link has always received a hello.
        self.primary_link(peer)?.hello.as_ref()
    }

    /// The peers that have sent a `PeerInfo` on a usable link, with the newest such link.
    pub fn peers(&self) -> BTreeMap<NodeId, (LinkId, &PeerInfo)> {
        let usable = self.all.iter().filter(|(_, link)| link.usable());
        usable.filter_map(|(id, l)| l.info.as_ref().map(|info| (l.peer, (*id, info)))).collect()
    }
}
