//! The lifecycle's view of the replicated logs that its node hosts.

use crate::Stall;
use crate::ids::{Generation, Index, LogId, NodeId};
use crate::raft::Raft;

/// The local replica of a shard: its Raft log, and the copy of the data to which that is applied.
#[derive(Clone, Copy, Debug)]
pub struct Replica<'a> {
    /// This node's instance of the shard's Raft log.
    pub log: &'a Raft,
    /// The files of the copy, if it has any.
    pub generation: Option<Generation>,
    /// Every entry up to this index is applied.
    pub applied: Index,
    /// The last entry that has changed the copy; zero if it contains no committed write.
    pub written: Index,
    /// Whether the copy is open.
    pub is_open: bool,
    /// Whether the copy is open and can apply the log.
    pub is_usable: bool,
    /// Whether the configuration lists the copy as online.
    pub is_online: bool,
    /// Whether the copy waits to be replaced by a snapshot.
    pub awaits_full_sync: bool,
    /// Whether a write is in progress that a change of leader would abort.
    pub has_writer: bool,
    /// Whether a read is in progress that a stop would abort.
    pub has_readers: bool,
    /// Whether a snapshot is being sent to another server.
    pub is_donor: bool,
}

/// The reported progress of an incomplete copy.
#[derive(Clone, Copy, Default, Debug)]
pub struct ArrivalProgress {
    /// The last applied entry.
    pub applied: Index,
    /// The bytes that it has received of a snapshot.
    pub received: u64,
    /// Whether a snapshot is being prepared or checked. That shows in neither number, and the transfer
    /// fails by itself if it hangs.
    pub is_checking: bool,
}

/// The replicas on one node. Every default describes a node that has none, as `()` does.
pub trait Replicas {
    /// The logs that have a replica here, in ascending order.
    fn logs(&self) -> Vec<LogId> {
        Vec::new()
    }

    /// The replica of `log`, if there is one.
    fn replica(&self, _log: LogId) -> Option<Replica<'_>> {
        None
    }

    /// Whether a log is being created, in which this node may be needed as a voter.
    fn is_initializing(&self) -> bool {
        false
    }

    /// Whether a client's request has not been answered yet.
    fn has_pending_requests(&self) -> bool {
        false
    }

    /// Whether the disk has room only for essential writes.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// The bytes that further copies may take on the disk of this node or of a peer, or `None` if it is
    /// short of space already.
    fn room(&self, _node: NodeId) -> Option<u64> {
        Some(u64::MAX)
    }

    /// The approximate size of the largest copy of `log` on any server, in bytes.
    fn copy_bytes(&self, _log: LogId) -> u64 {
        0
    }

    /// Whether this node has a copy of `log` with any content, or a peer has reported one.
    fn has_copy(&self, _log: LogId, _node: NodeId) -> bool {
        false
    }

    /// How far the incomplete copy of `log` on `node` has come. `None` if it is held back on purpose.
    fn arrival(&self, _log: LogId, _node: NodeId) -> Option<ArrivalProgress> {
        None
    }

    /// The longest stall of any replica's storage.
    fn stall(&self) -> Stall {
        Stall::default()
    }

    /// Starts to transfer the leadership of `log`.
    fn hand_over(&mut self, _log: LogId, _transferee: NodeId) {}

    /// Makes the replica of `log` refuse writes. Returns whether its copy durably holds its entire
    /// log, or there is no such replica.
    fn seal(&mut self, _log: LogId) -> bool {
        true
    }

    /// Lets all replicas accept writes again.
    fn unseal(&mut self) {}
}

impl Replicas for () {}

impl dyn Replicas + '_ {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LogId, Replica<'_>)> {
        self.logs().into_iter().filter_map(|log| Some((log, self.replica(log)?)))
    }

    /// All local Raft logs: the `configuration` log first, then those of the replicas.
    pub(crate) fn all_logs<'a>(
        &'a self,
        configuration: Option<&'a Raft>,
    ) -> impl Iterator<Item = (LogId, &'a Raft)> {
        let configuration = configuration.map(|raft| (LogId::CONFIGURATION, raft));
        configuration.into_iter().chain(self.iter().map(|(log, replica)| (log, replica.log)))
    }
}
