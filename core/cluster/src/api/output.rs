//! The outputs of the lifecycle: actions for the driver, replies and the reasons to stop.

use std::net::SocketAddr;

use bytes::Bytes;
use thiserror::Error;

use super::event::Event;
use super::status::NoQuorum;
use crate::configuration::Rejection;
use crate::ids::{
    ClusterId, CommandId, ConfigVersion, Generation, Index, LinkId, LogId, NodeId, PersistId,
};
use crate::storage::StorageOp;
use crate::wire::StaleReason;
use crate::{Notice, State, Transition};

/// An action for the driver. The outputs of one input must be executed in order.
#[allow(missing_docs)]
#[derive(Clone, Debug)]
pub enum Output {
    /// Write `ops` durably and in order, then send [`Input::Persisted`](super::Input::Persisted)
    /// with this `id`.
    Persist { id: PersistId, ops: Vec<StorageOp> },
    /// Write and sync a few pages beside the replicas, then send
    /// [`Input::StorageProbed`](super::Input::StorageProbed). Only the time matters.
    ProbeStorage,
    /// Send these bytes to the multicast group.
    Datagram(Bytes),
    /// Connect to this address, then send [`Input::LinkUp`](super::Input::LinkUp) or
    /// [`Input::DialFailed`](super::Input::DialFailed).
    Dial(SocketAddr),
    /// Close this link. No [`Input::LinkDown`](super::Input::LinkDown) follows.
    Close(LinkId),
    /// Send an encoded packet. Packets must arrive in order or the link must close.
    Packet(LinkId, Bytes),
    /// Reply to the [`Input::Command`](super::Input::Command) with this id: a configuration version
    /// that includes its change, or why it failed.
    Reply(CommandId, CommandReply),
    /// Check that the disk can hold these replicas a second time, as an import needs. Then send
    /// [`Input::SpaceChecked`](super::Input::SpaceChecked). The list is never empty.
    CheckSpace(Vec<(LogId, Generation)>),
    /// Describe the content of the `live` files of the replica of `log`, and send
    /// [`Input::Outlined`](super::Input::Outlined).
    Outline { log: LogId, live: Generation },
    /// Find out whether the `live` files of the replica of `log` have all content that `digest`
    /// describes. Then send [`Input::Compared`](super::Input::Compared) with the same `link` and `log`.
    Compare { link: LinkId, log: LogId, live: Generation, digest: Bytes },
    /// Something to which a host with logs of its own must react.
    Notice(Notice),
    /// An event for logs and clients.
    Event(Event),
    /// The node has stopped and emits nothing more.
    Stop(StopReason),
}

/// The result of a command: a configuration version that includes its change, or why it failed.
pub(crate) type CommandReply = Result<ConfigVersion, CommandError>;

/// Why a command failed.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Debug, Error)]
pub enum CommandError {
    /// The cluster rejected the command.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// A merge could not start or was cancelled.
    #[error("clusters were not merged and no database was archived: {0}")]
    Merge(#[from] MergeError),
    /// The configuration log has no leader. Nothing was changed.
    #[error("no quorum: {0}")]
    NoQuorum(NoQuorum),
    /// The node is not a cluster member, but in this `state`.
    #[error("this node is not a cluster member yet (state: {state})")]
    NotMember { state: State },
    /// The command timed out and may or may not have been applied.
    #[error("the command timed out and may have been applied")]
    OutcomeUnknown,
    /// Too many commands are pending.
    #[error("too many commands are pending; try again later")]
    Busy,
    /// The node is shutting down.
    #[error("this node is shutting down")]
    Stopping,
}

/// Why a merge that an operator requested did not happen. No database was archived.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum MergeError {
    /// The target cluster or its coordinator is unreachable.
    #[error("the other cluster is unreachable or has no quorum")]
    Unreachable,
    /// The target would itself dissolve into this cluster.
    #[error("the other cluster has no databases; run the command there instead")]
    EmptyTarget,
    /// Only a voter can become the coordinator.
    #[error("this server does not vote; run the command on a master")]
    NotVoter,
    /// An operator requested the merge on both sides.
    #[error("the other cluster is being merged into this one; run the command on one side only")]
    Opposed,
    /// The conflicting databases changed after the request was accepted.
    #[error("a conflicting database was created or dropped meanwhile; check both and try again")]
    DatabasesChanged,
    /// A shard of this cluster has lost its quorum or its content, so the merge could not collect it.
    #[error("{database}/{shard} is unavailable in this cluster, and a merge needs every shard")]
    ShardUnavailable { database: String, shard: String },
    /// One of the clusters refused a step.
    #[error(transparent)]
    Refused(#[from] Rejection),
}

/// Why a node stopped.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StopReason {
    /// A graceful shutdown has completed: the others have recorded it, and need none of its votes.
    #[error("shut down gracefully")]
    Left,
    /// Graceful shutdown could not hand over in time, usually for lack of a quorum.
    #[error(
        "stopped without a graceful handover because there was no quorum; the other servers will \
         detect that this one is down"
    )]
    LeftUnacknowledged,
    /// The data directory is an outdated backup or a clone. The node can rejoin only with a new id.
    #[error("StaleDisk: {0}")]
    StaleDisk(StaleReason),
    /// The other servers have lost the entry at `index` of `log`, which is committed here, because
    /// their data directories were rolled back. This directory may hold the only copy of the entry
    /// and must be kept.
    #[error(
        "entry {} of log {} is committed on this server, but the other servers have a different \
         entry at that index; their data directories were probably restored from a backup. Keep \
         this data directory: it may hold the only copy of committed data",
        .index.0, .log.0
    )]
    CommittedEntryLost { log: LogId, index: Index },
    /// The cluster dissolved into another. The adapter must archive the data directory, deleting
    /// nothing, and start a node with a new id that joins the other cluster.
    #[error("cluster {from} has dissolved into cluster {into}")]
    Dissolved {
        /// The cluster that this node has belonged to.
        from: ClusterId,
        /// The cluster to join.
        into: ClusterId,
        /// The addresses of the servers to join.
        addresses: Vec<SocketAddr>,
        /// The clusters that this machine has left through a committed dissolution, which the new node
        /// reports when it joins ([`crate::storage::Recovered::after_dissolve`]). It ends with `from`, or
        /// is empty if that was abandoned by a recovery.
        dissolved: Vec<ClusterId>,
        /// This node's id, if the new node must import its databases
        /// ([`crate::storage::Recovered::importing_from`]).
        importer_id: Option<NodeId>,
        /// The copies to archive before the directory is moved.
        archived: Vec<ArchivedShard>,
    },
    /// The log is damaged, and the other servers have a quorum and a copy for every log. The driver
    /// must archive the data directory, deleting nothing, and start a node with a new id and the
    /// same name, which joins the servers at `addresses`.
    #[error("the log is damaged; rejoining under a new identity")]
    Rejoining { addresses: Vec<SocketAddr> },
    /// A recovery has replaced the cluster by one in which this node is a server, and whose
    /// configuration log starts with `snapshot`. The driver must move the data directory into that
    /// cluster, and start the node again with the same id.
    #[error("the cluster has been recovered under a new id")]
    Recovered { snapshot: Box<crate::raft::Snapshot> },
    /// A recovery has replaced the cluster by the one named `by`, without this node. The two would
    /// acknowledge conflicting writes, so the driver must record that in the data directory, and
    /// never start it in this group again: it may not meet the other cluster a second time.
    #[error("this server's cluster has been recovered as cluster {by}, without this server")]
    Replaced { by: ClusterId },
    /// An operator removed the server. If restarted, it requests to join again.
    #[error("an operator removed this server from the cluster")]
    Removed,
    /// Writing to the data directory failed.
    #[error("the data directory can no longer be written: {0}")]
    StorageFailed(String),
    /// The cluster has a version that this release does not support, or its configuration log has
    /// data that this release cannot decode. Skipping that would make this node diverge.
    #[error("the cluster has been upgraded to a version that this release does not support")]
    NewerRelease,
}

impl StopReason {
    /// The transition by which a node stops for this reason.
    pub(crate) fn transition(&self) -> Transition {
        use StopReason::*;
        match self {
            Left | LeftUnacknowledged => Transition::Stopped,
            Removed => Transition::Expelled,
            Dissolved { .. } => Transition::Merged,
            Rejoining { .. } => Transition::Damaged,
            Recovered { .. } => Transition::Recovered,
            StaleDisk(_)
            | CommittedEntryLost { .. }
            | Replaced { .. }
            | StorageFailed(_)
            | NewerRelease => Transition::Failed,
        }
    }
}

/// A sealed copy that the adapter must archive permanently: another cluster's database replaces it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ArchivedShard {
    /// The name of the database.
    pub database: String,
    /// The name of the shard.
    pub shard: String,
    /// The shard's log in the dissolved cluster.
    pub log: LogId,
    /// The files of the sealed copy.
    pub generation: Generation,
}
