//! The state that a node lends to its components.
//!
//! A component owns its state and never sees the `Node`. It reads shared state through a [`View`]
//! and emits outputs through a [`Context`]. Any other dependency is an explicit parameter.

use std::collections::VecDeque;
use std::ops::Deref;

use quorate_cluster::{AfterPersist, Cluster, Counters, Link, Shared, State};
use rand_chacha::ChaCha8Rng;

use super::shards::registry::ShardRegistry;
use super::{CommandReply, Event, NodeConfig, Output};
use crate::configuration::ShardRef;
use crate::ids::{CommandId, LinkId, LogId, NodeId};
use crate::raft::WriteQueue;
use crate::shard::CopyIdentity;
use crate::transfer::CopyMessage;
use crate::wire::{self, Packet};

/// The part of the host's state that all of its components use. It is one struct, so that it can be
/// borrowed whole beside any component.
#[derive(Debug)]
pub(super) struct Common {
    pub node_config: NodeConfig,
    pub out: VecDeque<Output>,
    pub shards: ShardRegistry,
}

impl Common {
    #[inline]
    pub(super) fn view<'a>(&'a self, cluster: &'a Cluster) -> View<'a> {
        View { cluster: cluster.view(), node_config: &self.node_config }
    }

    #[inline]
    pub(super) fn context<'a>(&'a mut self, cluster: &'a mut Cluster) -> Context<'a> {
        Context::new(cluster.share(), &self.node_config, &mut self.out, &mut self.shards)
    }
}

/// Read-only access to the node's settings. Dereferences to the view of its cluster.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub cluster: quorate_cluster::View<'a>,
    pub node_config: &'a NodeConfig,
}

impl<'a> Deref for View<'a> {
    type Target = quorate_cluster::View<'a>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl<'a> View<'a> {
    /// The shard with this log in the applied configuration.
    pub(crate) fn listed_shard(&self, log: LogId) -> Option<ShardRef<'a>> {
        self.cluster_config?.shard_of(log)
    }

    /// The servers on which the shard with this log is placed, in order of id.
    pub(crate) fn placed_on(&self, log: LogId) -> Vec<NodeId> {
        self.listed_shard(log).iter().flat_map(|shard| shard.shard.copies.keys()).copied().collect()
    }

    /// The usable links to nodes of this cluster, including those that the configuration does not
    /// list.
    pub(crate) fn links_within_cluster(&self) -> Vec<LinkId> {
        let own = self.identity.known_cluster();
        let is_inside = |link: &Link| link.info.as_ref().is_some_and(|it| it.cluster == own);
        let links =
            self.links.all.iter().filter(|(_, it)| it.usable() && own.is_some() && is_inside(it));
        links.map(|(id, _)| *id).collect()
    }

    /// Whether this node belongs to a cluster and so may serve from its copies.
    pub(crate) fn accepts_requests(&self) -> bool {
        matches!(self.state, State::Member | State::Returning) && self.cluster_config.is_some()
    }

    /// The identity stored inside every copy of the shard.
    pub(super) fn copy_identity(&self, log: LogId) -> Option<CopyIdentity> {
        self.latest_config().map(|config| CopyIdentity::new(config.origin, log))
    }
}

/// A [`View`] plus the node's outbox, its local shard copies and what it shares with its cluster.
pub(crate) struct Context<'a> {
    pub view: View<'a>,
    pub out: &'a mut VecDeque<Output>,
    pub shards: &'a mut ShardRegistry,
    pub rng: &'a mut ChaCha8Rng,
    pub counters: &'a mut Counters,
    pub persist: &'a mut WriteQueue<AfterPersist>,
}

impl<'a> Deref for Context<'a> {
    type Target = View<'a>;

    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl<'a> Context<'a> {
    pub(super) fn new(
        Shared { view, rng, counters, persist }: Shared<'a>,
        node_config: &'a NodeConfig,
        out: &'a mut VecDeque<Output>,
        shards: &'a mut ShardRegistry,
    ) -> Self {
        Self { view: View { cluster: view, node_config }, out, shards, rng, counters, persist }
    }

    pub(super) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        push_packet(self.out, link, packet);
    }

    pub(super) fn send_shard_reports(&mut self) {
        self.shards.reports.send(&self.view, self.out);
    }

    pub(super) fn reply(&mut self, id: CommandId, reply: CommandReply) {
        self.out.push_back(Output::Reply { id, reply });
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(super) fn send_copy_message(&mut self, log: LogId, to: NodeId, message: CopyMessage) {
        let (Some(cluster), Some(link)) = (self.identity.cluster, self.links.usable(to)) else {
            return;
        };
        self.send_packet(link, &Packet::Copy { cluster, log, message });
    }
}

/// Queues a packet without borrowing a whole [`Context`].
pub(super) fn push_packet(out: &mut VecDeque<Output>, link: LinkId, packet: &Packet) {
    let bytes = wire::encode_packet(packet).into();
    out.push_back(Output::Packet { link, bytes });
}
