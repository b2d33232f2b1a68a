//! The interface to a program that keeps replicated logs on the servers of a cluster.
//!
//! The host shares the cluster's links, storage queue and timer. The cluster never hands control to
//! the host. The cluster emits a [`Notice`](crate::Notice) as an output, and the host answers with
//! a [`HostInput`] after the call has returned. So the cluster's state never changes underneath one
//! of its own functions. For facts that cannot wait, the cluster reads [`Replicas`], which has no
//! access to the cluster.

use rand_chacha::ChaCha8Rng;

use crate::configuration::ConfigCommand;
use crate::ids::{LinkId, NodeId};
use crate::time::Time;
use crate::{Cluster, Context, Counters, PersistQueue, Replicas, StopReason, View};

/// A report or a request from the host to the cluster, during a turn.
#[derive(Debug)]
pub enum HostInput {
    /// Ask the coordinator for a change, unless too many requests are pending. There is no reply:
    /// repeat the request until the configuration shows its effect.
    Change(Box<ConfigCommand>),
    /// Run all tasks of the lifecycle in this turn, without waiting for their timers.
    Wake,
    /// A log may have excluded a removed server, which waits for that news before it stops.
    MembershipsChanged,
    /// The `new_owner` has taken a log over because its `owner` was silent. That counts against its
    /// health.
    #[allow(missing_docs)]
    OwnerReplaced { owner: NodeId, new_owner: NodeId },
    /// A packet on this link could not be decoded.
    InvalidPacket(LinkId),
    /// Close this link. [`Notice::LinkClosed`](crate::Notice::LinkClosed) follows.
    Close(LinkId),
    /// [Freeze](crate::raft::Raft::set_frozen) or thaw the configuration log.
    SetFrozen(bool),
    /// Stop the node at once.
    Stop(StopReason),
}

/// The parts of a [`Cluster`] that its host shares, borrowed together.
pub struct Shared<'a> {
    /// The parts that the host may read but not change.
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
            HostInput::OwnerReplaced { owner, new_owner } => {
                self.health.on_replaced(&self.node.view(), owner, new_owner)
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
