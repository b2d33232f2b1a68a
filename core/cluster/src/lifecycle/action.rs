//! The effects that the lifecycle asks its node to carry out.
//!
//! They concern the node's state, its identity and other components, none of which the lifecycle
//! may change while it borrows them. `crate::actions` carries them out.

use crate::configuration::ConfigCommand;
use crate::ids::{ClusterId, LinkId};
use crate::raft::Entry;
use crate::storage::HardState;
use crate::{StopReason, Transition};

/// A change to the node or to another component. The node carries out the actions of one call in
/// order, before it calls the lifecycle again.
#[derive(Debug)]
pub(crate) enum Action {
    /// Change the state. This panics unless `State::TABLE` allows it in the current state.
    Transition(Transition),
    Stop(StopReason),
    /// Write the identity and the first entries of a new cluster.
    Bootstrap(ClusterId, HardState, Vec<Entry>),
    /// Become a member of the cluster that has admitted this node.
    Join(ClusterId),
    /// Stop being the preferred owner of any shard.
    GiveUpShards,
    /// Ask the coordinator to record this node's shutdown, with a `CoordinatorRequest::Leave`.
    ReportShutdown,
    /// Ask the coordinator for a change, and ignore its response.
    RequestChange(ConfigCommand),
    /// Run the coordinator's tasks without waiting for their timer.
    RunCoordinator,
    /// Send this node's `PeerInfo` on the link if it has changed.
    SendInfo(LinkId),
}
