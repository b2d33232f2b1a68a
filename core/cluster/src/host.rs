//! The interface to a program that keeps replicated logs on the servers of a cluster.
//!
//! The host shares the cluster's links, its storage queue and its timer. It is called while an input
//! is being processed, and not through outputs, because the lifecycle's next decision may depend on
//! its reaction: a server must not stop if the latest configuration has made it a voter of a new log.

use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;

use crate::api::Counters;
use crate::cluster::Cluster;
use crate::configuration::{ConfigCommand, Configuration};
use crate::context::Context;
use crate::context::View;
use crate::ids::{LinkId, LogId, NodeId};
use crate::peers::links::Link;
use crate::persist::{LogBatch, PersistQueue};
use crate::raft::{Message, Ticket};
use crate::replicas::Replicas;
use crate::storage::RecoveredLog;
use crate::time::Time;

/// Something that has happened in the lifecycle, and that may concern the replicas.
#[derive(Debug)]
pub enum Notice<'a> {
    /// The node has restarted as a member, with these logs besides the configuration log.
    Recovered(BTreeMap<LogId, RecoveredLog>),
    /// The lifecycle state has changed.
    StateChanged,
    /// The process was paused, so the silence of peers means nothing.
    Paused,
    /// Keepalives have been sent: a time for periodic checks.
    Keepalive,
    /// The [`Cluster::fitness`] of a server has changed.
    FitnessChanged,
    /// A new configuration has been applied.
    ConfigChanged {
        /// The one that was applied before.
        before: Option<&'a Configuration>,
        /// Whether a relayed configuration had superseded `before`.
        was_relayed: bool,
    },
    /// This node has been removed, and a peer has relayed this newer configuration.
    ConfigRelayed(&'a Configuration),
    /// This node or a peer is shutting down.
    ServerLeaving,
    /// This node accepts packets on the link. What the host sends now precedes the welcome.
    LinkAccepted(LinkId),
    /// Both ends accept packets on the link to this peer.
    LinkUsable(LinkId, NodeId),
    /// The peer on the link has reported its status.
    PeerInfo(LinkId),
    /// The link has closed.
    LinkClosed(LinkId, &'a Link),
    /// The peer has no usable link any more.
    PeerLost(NodeId),
    /// The peer has restarted from its durable state.
    PeerRestarted(NodeId),
    /// A batch is durable, with these tickets from [`Host::take_batches`].
    Persisted(&'a [(LogId, Ticket)]),
    /// The write from [`PersistQueue::initialize`] is durable.
    LogInitialized(LogId),
}

/// The program that runs on the cluster. Every default does nothing, as `()` does.
pub trait Host: Replicas {
    /// Reacts to a notice.
    fn notify(&mut self, _cluster: &mut Cluster, _notice: Notice<'_>) {}

    /// Handles a Raft message from a member for any log but the configuration log.
    fn receive(&mut self, _cluster: &mut Cluster, _log: LogId, _from: NodeId, _message: Message) {}

    /// Handles one of the host's packets: see [`crate::wire`]. It must be passed on to
    /// [`Cluster::record_packet`] or [`Cluster::reject_packet`].
    fn on_packet(&mut self, _cluster: &mut Cluster, _link: LinkId, _bytes: &[u8]) {}

    /// Does the work that is due. Called after every input, unless the node has stopped.
    fn advance(&mut self, _cluster: &mut Cluster) {}

    /// Appends the pending writes of the host's logs.
    fn take_batches(&mut self, _batches: &mut Vec<LogBatch>) {}

    /// Sends the messages of the host's logs. Called once their writes have been emitted.
    fn flush(&mut self, _cluster: &mut Cluster) {}

    /// When [`Host::advance`] has work without any other input.
    fn next_timeout(&self, _cluster: &Cluster) -> Option<Time> {
        None
    }
}

impl Host for () {}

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
    pub fn wake(&mut self) {
        self.coordinator.schedule_now();
        self.node.schedule.mark_dirty();
    }

    /// Asks the coordinator for a change, unless too many requests are pending. There is no reply:
    /// repeat the request until the configuration shows its effect.
    pub fn request_change(&mut self, command: ConfigCommand) {
        self.submit_background_request(command);
    }

    /// Tells removed servers which logs no longer need them.
    pub fn notify_removed_peers(&mut self, replicas: &dyn Replicas) {
        for link in self.node.links.matching(|link| !self.node.view().is_server(link.peer)) {
            self.send_info(replicas, link);
        }
    }
}
