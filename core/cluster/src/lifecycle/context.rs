//! The state that a cluster lends to its lifecycle.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;

use crate::api::{ClusterOptions, Counters, Event, Output};
use crate::configuration::{ConfigCommand, Configuration};
use crate::context::{context, view};
use crate::control::config_log::{self, encode_command};
use crate::control::requests::Requests;
use crate::identity::LocalIdentity;
use crate::ids::{Index, LinkId, NodeId, Term};
use crate::lifecycle::state::State;
use crate::peers::dialer::{AddressSource, Dialer};
use crate::peers::links::Links;
use crate::raft::Raft;
use crate::replicas::Replicas;
use crate::schedule::Schedule;
use crate::time::Time;
use crate::wire::Packet;

/// A [`Context`](crate::context::Context) that can also propose commands and send requests.
///
/// These effects cannot be actions, because the next decision depends on their result. They need
/// the configuration log mutably, so this type holds no `View`; `view!` and `context!` borrow one
/// from it as they do from a cluster.
pub(crate) struct LifecycleContext<'a> {
    pub now: Time,
    pub config: &'a ClusterOptions,
    pub identity: &'a LocalIdentity,
    pub state: State,
    pub links: &'a Links,
    pub raft: &'a mut Option<Raft>,
    pub cluster_config: &'a Option<Arc<Configuration>>,
    pub relayed_config: &'a Option<Arc<Configuration>>,
    pub out: &'a mut VecDeque<Output>,
    pub rng: &'a mut ChaCha8Rng,
    pub counters: &'a mut Counters,
    pub replicas: &'a mut dyn Replicas,

    pub requests: &'a mut Requests,
    pub dialer: &'a mut Dialer,
    pub schedule: &'a mut Schedule,
    /// How long this node has known no coordinator.
    pub quorum_lost_for: Duration,
}

impl LifecycleContext<'_> {
    pub(super) fn id(&self) -> NodeId {
        self.identity.node
    }

    pub(super) fn peer_is_leaving(&self, node: NodeId) -> bool {
        self.requests.peer_is_leaving(view!(self), node)
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(super) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        context!(self).send_packet(link, packet);
    }

    /// Appends a command to the configuration log if this node leads it.
    pub(super) fn propose(&mut self, command: &ConfigCommand) -> Option<(Index, Term)> {
        config_log::propose(self.raft.as_mut(), self.schedule, encode_command(command))
    }

    /// The usable link to `node`. Without one, dials `addr` unless it is backing off.
    pub(super) fn link_or_dial(&mut self, (node, addr): (NodeId, SocketAddr)) -> Option<LinkId> {
        let link = self.links.usable(node);
        if link.is_none() {
            self.dialer.dial_if_needed(context!(self), AddressSource::Member, addr, Some(node));
        }
        link
    }
}

/// Borrows a [`LifecycleContext`] from a cluster and its host.
macro_rules! lifecycle_context {
    ($node:expr, $host:expr) => {
        &mut $crate::lifecycle::LifecycleContext {
            now: $node.now,
            config: &$node.config,
            identity: &$node.identity,
            state: $node.state.into(),
            links: &$node.links,
            raft: &mut $node.raft,
            cluster_config: &$node.cluster_config,
            relayed_config: &$node.relayed_config,
            out: &mut $node.out,
            rng: &mut $node.rng,
            counters: &mut $node.counters,
            replicas: $host,
            requests: &mut $node.requests,
            dialer: &mut $node.dialer,
            schedule: &mut $node.schedule,
            quorum_lost_for: $node.reported.quorum_lost_for($node.now),
        }
    };
}
pub(crate) use lifecycle_context;
