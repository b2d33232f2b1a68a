//! The state that a cluster lends to its lifecycle.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use crate::Replicas;
use crate::context::LocalNode;
use crate::control::requests::Requests;
use crate::ids::{ClusterId, LinkId, NodeId};
use crate::peers::dialer::{AddressSource, Dialer};
use crate::time::Time;
use crate::wire::{CoordinatorRequest, Packet};

/// A request is repeated after this many times `Timings::retry` without a response, which is 2 s by
/// default. The coordinator responds only after a commit, so this must be longer than the interval
/// after a refusal. Repeating a request too early is harmless.
const RESPONSE_TIMEOUT_RETRIES: u32 = 4;

/// Lets the lifecycle propose commands, send packets and dial. Dereferences to the node.
///
/// These effects cannot be actions, because the next decision depends on their result. Changes of
/// the node's state and identity must still go through an [`Action`](super::Action).
pub(crate) struct LifecycleContext<'a> {
    pub node: &'a mut LocalNode,
    pub replicas: &'a mut dyn Replicas,
    pub requests: &'a mut Requests,
    pub dialer: &'a mut Dialer,
    /// How long this node has known no coordinator.
    pub quorum_lost_for: Duration,
}

impl Deref for LifecycleContext<'_> {
    type Target = LocalNode;

    fn deref(&self) -> &LocalNode {
        self.node
    }
}

impl DerefMut for LifecycleContext<'_> {
    fn deref_mut(&mut self) -> &mut LocalNode {
        self.node
    }
}

/// A request that awaits its response. The lifecycle tracks its requests itself, because
/// [`Requests`] reaches only the coordinator of a cluster that this node belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub id: u64,
    pub link: LinkId,
    /// When the request may be repeated.
    pub deadline: Time,
}

impl LifecycleContext<'_> {
    pub(crate) fn id(&self) -> NodeId {
        self.identity.node
    }

    pub(crate) fn is_shutting_down(&self, node: NodeId) -> bool {
        self.requests.is_shutting_down(&self.view(), node)
    }

    /// The connected peers that report to be in `cluster`, in order of id.
    pub(crate) fn peers_in(&self, cluster: ClusterId) -> impl Iterator<Item = NodeId> {
        let peers = self.links.peers().into_iter();
        peers.filter(move |(_, (_, info))| info.cluster == Some(cluster)).map(|(node, _)| node)
    }

    /// The usable link to `node`. Without one, dials `addr` unless it is backing off.
    pub(crate) fn link_or_dial(&mut self, (node, addr): (NodeId, SocketAddr)) -> Option<LinkId> {
        let link = self.links.usable(node);
        if link.is_none() {
            let cx = &mut self.node.context();
            self.dialer.dial_if_needed(cx, AddressSource::Member, addr, Some(node));
        }
        link
    }

    /// Sends a request to a coordinator. `id` must come from [`Requests::next_id`].
    pub(crate) fn send(&mut self, link: LinkId, id: u64, request: CoordinatorRequest) -> InFlight {
        self.send_packet(link, &Packet::Request { id, request });
        let deadline = self.now + self.options.timings.retry * RESPONSE_TIMEOUT_RETRIES;
        InFlight { id, link, deadline }
    }
}
