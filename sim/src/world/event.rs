//! The events in the simulator's queue.

use std::net::SocketAddr;

use bytes::Bytes;

use quorate_node::backup::BackupResult;
use quorate_node::raft::LogRead;
use quorate_node::shard::EngineCall;
use quorate_node::{CommandId, DialError, DirectStep, LogId};

use super::FailoverEvent;
use super::backups::StoreRequest;
use super::direct_reads::PendingDirectRead;
use crate::disk::DirId;
use crate::network::{LinkRef, Side, StreamPacket};
use crate::view::MessageId;

/// Identifies one process on a host. Events addressed to an earlier process are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ProcessId {
    /// The index of the host that runs the process.
    pub host: usize,
    /// The number of times that the host had been started when this process began.
    pub boot: u32,
}

/// An event in the simulation. `process` is the process that the event concerns, `side` the end of a
/// link at which it happens, and `trace_id` a message's id in the recording, if there is one.
#[derive(Clone, Debug)]
pub(crate) enum SimEvent {
    /// A datagram arrives at the host `to`.
    Datagram { to: usize, from: SocketAddr, trace_id: Option<MessageId>, bytes: Bytes },
    /// A packet arrives at one end of a stream.
    Packet { link: LinkRef, side: Side, packet: StreamPacket },
    /// A dial reaches its target address.
    DialArrives { process: ProcessId, addr: SocketAddr, trace_id: Option<MessageId> },
    /// The handshake completes at one end of a link.
    LinkUp { link: LinkRef, side: Side },
    /// One end notices that its link is down.
    LinkDown { link: LinkRef, side: Side },
    /// The packets that a partition blocked are retried.
    Retransmit { link: LinkRef, side: Side },
    /// A process learns that its attempt to connect to `addr` has failed.
    DialFailed { process: ProcessId, addr: SocketAddr, error: DialError },
    /// A process learns that an incoming connection failed to authenticate.
    Refused { process: ProcessId, from: SocketAddr },
    /// The oldest pending batch of a directory becomes durable.
    Synced { dir: DirId, process: ProcessId },
    /// The oldest pending call of an engine completes.
    Engine { process: ProcessId, log: LogId },
    /// The oldest pending file operation of a copy completes.
    Files { process: ProcessId, log: LogId },
    /// A read-only call on a copy completes.
    Query { process: ProcessId, log: LogId, call: Box<EngineCall> },
    /// The oldest background task of a process's volume runs.
    Task(ProcessId),
    /// A client's thread runs a read that the node's permits have admitted.
    DirectRead { process: ProcessId, read: Box<PendingDirectRead> },
    /// A client's thread continues a step that it has started without the node.
    DirectStep { process: ProcessId, id: CommandId, step: Box<DirectStep> },
    /// A request arrives at the backup store, even if its process has died.
    StoreRequest { process: ProcessId, request: Box<StoreRequest> },
    /// A response from the backup store arrives.
    StoreReply { process: ProcessId, result: Box<BackupResult> },
    /// A direct client may send its next request.
    ClientTurn(usize),
    /// A direct client reads the key that it has just inserted.
    ReadBack { client: usize, key: i64 },
    /// An application reads a key of a client's database from the copy on its host.
    LocalRead { host: usize, client: usize, key: i64 },
    /// An operator who has begun to drain a server asks this host for the progress.
    AwaitDrain(usize),
    /// The import of this database checks whether it can continue.
    ImportStep(quorate_node::DatabaseId),
    /// A consumer of a change feed may send its next read.
    ConsumerTurn(usize),
    /// An exactly-once operation is due for its next attempt, unless a later turn was scheduled.
    SessionTurn { operation: u64, turn: u32 },
    /// An event of a failover client or its connections.
    Failover(FailoverEvent),
    /// A host's disk has free space again.
    DiskSpaceFreed(usize),
    /// The finite disks are measured.
    MeasureDisks,
    /// Another program frees the space that it took on a host's finite disk.
    SpaceReturned { host: usize, bytes: u64 },
    /// The log store removes the compacted entries. Archives give way to this many spare bytes.
    SpaceReclaimed(ProcessId, u64),
    /// A host's engines return to normal speed.
    EnginesRecovered(usize),
    /// A read of log entries from disk completes.
    LogRead { dir: DirId, process: ProcessId, log: LogId, read: LogRead },
    /// A process's probe of its storage completes.
    StorageProbed(ProcessId),
    /// The driver of a process with a hung read measures its wait.
    MeasureReads(ProcessId),
    /// The transport reports its traffic counters to a process.
    Traffic(ProcessId),
    /// The action at this index of the schedule is due.
    Scheduled(usize),
    /// The partition with this id heals.
    Heal(u32),
    /// A host's links return to normal speed.
    LinksRecovered(usize),
    /// A host's disk returns to normal speed.
    DiskRecovered(usize),
    /// A host starts or restarts, unless its start count is no longer `boot`.
    Start { host: usize, boot: u32 },
    /// A process learns its host's address.
    AddressAssigned(ProcessId),
    /// The discovery provider of a process starts to answer.
    ProviderRecovered(ProcessId),
    /// A paused process resumes.
    Resume(ProcessId),
    /// All faults end and the fault-free phase begins.
    EndFaults,
    /// The operator takes the next step in recovering what has permanently lost its quorum.
    UnsafeRecovery,
    /// The periodic convergence check runs.
    CheckConvergence,
}
