//! The interface to a program that keeps replicated logs on the servers of a cluster.
//!
//! The host shares the cluster's links, its storage queue and its timer. The cluster never hands it
//! control: it emits a [`Notice`] as an output, and the host answers with a [`HostInput`] after the call
//! has returned. So the cluster's state never changes underneath one of its own functions. What it needs to
//! know at once, it reads through [`Replicas`], which has no access to the cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;

use crate::api::Counters;
use crate::api::StopReason;
use crate::cluster::Cluster;
use crate::configuration::{ConfigCommand, Configuration};
use crate::context::Context;
use crate::context::View;
use crate::ids::{LinkId, LogId, NodeId, ServerProcess};
use crate::persist::PersistQueue;
use crate::raft::{Message, Ticket};
use crate::replicas::Replicas;
use crate::storage::RecoveredLog;
use crate::time::Time;

/// Something that has happened in the lifecycle, and that may concern the replicas.
///
/// By the time the host sees it, the cluster may be further: a link that it names may have closed, for
/// which another notice follows.
#[derive(Clone, Debug)]
pub enum Notice {
    /// The node has restarted as a member, with these logs besides the configuration log.
    Recovered(BTreeMap<LogId, RecoveredLog>),
    /// The lifecycle state has changed.
    StateChanged,
    /// The process was paused, so the silence of peers means nothing.
    Paused,
    /// Keepalives have been sent: a time for periodic checks.
    Keepalive,
    /// The [`Fitness`](crate::Fitness) of a server has changed.
    FitnessChanged,
    /// A new configuration has been applied.
    ConfigChanged {
        /// The one that was applied before.
        before: Option<Arc<Configuration>>,
        /// Whether a relayed configuration had superseded `before`.
        was_relayed: bool,
    },
    /// This node has been removed, and a peer has relayed this newer configuration.
    ConfigRelayed(Arc<Configuration>),
    /// This node or a peer is shutting down.
    ServerLeaving,
    /// This node accepts packets on the link. What the host sends now precedes the welcome.
    LinkAccepted(LinkId),
    /// Both ends accept packets on the link to this peer.
    LinkUsable(LinkId, NodeId),
    /// The peer on the link has reported its status.
    PeerInfo(LinkId),
    /// The `link` to `peer` has closed. `suspect` is its process, unless that stopped on purpose.
    #[allow(missing_docs)]
    LinkClosed { link: LinkId, peer: NodeId, suspect: Option<ServerProcess> },
    /// The peer has no usable link any more.
    PeerLost(NodeId),
    /// The peer has restarted from its durable state.
    PeerRestarted(NodeId),
    /// A batch is durable, with these tickets from [`Cluster::flush`].
    Persisted(Vec<(LogId, Ticket)>),
    /// The write from [`PersistQueue::initialize`] is durable.
    LogInitialized(LogId),
    /// A `peer` of this cluster has sent a Raft `message` for one of the host's logs.
    #[allow(missing_docs)]
    Message { log: LogId, peer: NodeId, message: Message },
    /// One of the host's own packets has arrived: see [`crate::wire`]. The host must report it with
    /// [`Cluster::record_packet`] or [`HostInput::InvalidPacket`].
    Packet(LinkId, Bytes),
}

/// What the host tells the cluster, or asks of it, during a turn.
#[derive(Debug)]
pub enum HostInput {
    /// Ask the coordinator for a change, unless too many requests are pending. There is no reply:
    /// repeat the request until the configuration shows its effect.
    Change(Box<ConfigCommand>),
    /// Run all tasks of the lifecycle in this turn, without waiting for their timers.
    Wake,
    /// A log may have excluded a removed server, which waits for that news before it stops.
    MembershipsChanged,
    /// A `successor` has taken a log over because its `owner` was silent. That counts against its health.
    #[allow(missing_docs)]
    OwnerReplaced { owner: NodeId, successor: NodeId },
    /// A packet on this link could not be decoded.
    InvalidPacket(LinkId),
    /// Close this link. [`Notice::LinkClosed`] follows.
    Close(LinkId),
    /// [Freeze](crate::raft::Raft::set_frozen) or thaw the configuration log.
    SetFrozen(bool),
    /// Stop the node at once.
    Stop(StopReason),
}

/// The parts of a [`Cluster`] that its host shares, borrowed together.
pub struct Shared<'a> {
    /// The read-only parts.
    pub view: View<'a>,
    /// The node's only source of randomness.
    pub rng: &'a mut ChaCha8Rng,
    /// The node's event counters.
    pub counters: &'a mut Counters,
    /// The node's storage queue.
    pub persist: &'a mut PersistQueue,
}

/// Services for the host.
impl Cluster {
    /// Borrows the parts that the host may use.
    #[inline]
    pub fn share(&mut self) -> Shared<'_> {
        let Context { view, rng, counters, .. } = self.node.context();
        Shared { view, rng, counters, persist: &mut self.persist }
    }

    /// The node's storage queue.
    #[inline]
    #[must_use]
    pub fn persist(&self) -> &PersistQueue {
        &self.persist
    }

    /// Whether periodic work that is scheduled for `at` should run with the current input.
    #[inline]
    #[must_use]
    pub fn is_due(&self, at: Time) -> bool {
        self.node.schedule.is_due(at)
    }

    /// Runs all tasks of the lifecycle with the current input, without waiting for their timers.
    pub(crate) fn wake(&mut self) {
        self.coordinator.schedule_now();
        self.node.schedule.mark_dirty();
    }

    /// Processes an input from the host. A turn must be in progress.
    pub fn handle_host(&mut self, input: HostInput, replicas: &dyn Replicas) {
        match input {
            HostInput::Change(command) => self.submit_background_request(*command),
            HostInput::Wake => self.wake(),
            HostInput::MembershipsChanged => {
                for link in self.node.links.matching(|link| !self.view().is_server(link.peer)) {
                    self.send_info(replicas, link);
                }
            }
            HostInput::OwnerReplaced { owner, successor } => {
                self.health.on_replaced(&self.node.view(), owner, successor)
            }
            HostInput::InvalidPacket(link) => self.reject_packet(replicas, link),
            HostInput::Close(link) => self.close(replicas, link),
            HostInput::SetFrozen(is_frozen) => {
                self.node.raft.iter_mut().for_each(|raft| raft.set_frozen(is_frozen));
                self.node.schedule.mark_dirty();
            }
            HostInput::Stop(reason) => self.stop(reason),
        }
    }
}
