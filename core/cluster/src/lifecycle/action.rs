//! The effects that the lifecycle asks its node to carry out.

use crate::configuration::ConfigCommand;
use crate::ids::{ClusterId, LinkId};
use crate::raft::Entry;
use crate::storage::HardState;
use crate::{StopReason, Transition};

/// A change to the node or to another component. The node carries out the actions of one call in
/// order, before it calls the lifecycle again.
#[derive(Debug)]
#[must_use]
pub(crate) enum Action {
    Transition(Transition),
    Stop(StopReason),
    /// Write the identity and the first entries of a new cluster.
    Bootstrap {
        cluster: ClusterId,
        hard_state: HardState,
        entries: Vec<Entry>,
    },
    /// Become a member of the cluster that has admitted this node.
    Join(ClusterId),
    /// Stop being the preferred owner of any shard.
    GiveUpShards,
    /// Ask the coordinator to record this node's shutdown.
    RequestLeave,
    /// Ask the coordinator for a change, and ignore its response.
    RequestChange(ConfigCommand),
    /// Run the coordinator's tasks without waiting for their timer.
    RunCoordinator,
    /// Send this node's `PeerInfo` on the link if it has changed.
    SendInfo(LinkId),
}
