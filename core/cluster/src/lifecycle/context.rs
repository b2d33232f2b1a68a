//! The state that a cluster lends to its lifecycle.

use std::net::SocketAddr;
use std::ops::Deref;
use std::time::Duration;

use crate::Replicas;
use crate::context::LocalNode;
use crate::control::requests::Requests;
use crate::ids::{LinkId, NodeId};
use crate::peers::dialer::{AddressSource, Dialer};

/// Lets the lifecycle propose commands, send requests and dial. Dereferences to the node, read-only.
///
/// These effects cannot be actions, because the next decision depends on their result.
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

impl LifecycleContext<'_> {
    pub(super) fn id(&self) -> NodeId {
        self.identity.node
    }

    pub(super) fn is_shutting_down(&self, node: NodeId) -> bool {
        self.requests.is_shutting_down(&self.node.view(), node)
    }

    /// The usable link to `node`. Without one, dials `addr` unless it is backing off.
    pub(super) fn link_or_dial(&mut self, (node, addr): (NodeId, SocketAddr)) -> Option<LinkId> {
        let link = self.links.usable(node);
        if link.is_none() {
            self.dialer.dial_if_needed(
                &mut self.node.context(),
                AddressSource::Member,
                addr,
                Some(node),
            );
        }
        link
    }
}
