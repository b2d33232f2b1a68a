//! The events in the simulator's queue.

use std::net::SocketAddr;

use bytes::Bytes;
use quorate_core::raft::LogRead;
use quorate_core::shard::EngineCall;
use quorate_core::{DialError, LogId};

use super::FailoverEvent;
use crate::disk::DirId;
use crate::network::{LinkRef, Side, StreamPacket};
use crate::view::MessageId;

/// Identifies one process on a host. Events addressed to an earlier process are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProcessId {
    /// The host's index.
    pub host: usize,
    /// The number of times that the host had been started when this process began.
    pub run: u32,
}

/// An event in the simulation.
#[derive(Clone, Debug)]
pub enum SimEvent {
    /// A host is upgraded to the newest release.
    Upgrade(usize),
    /// A datagram arrives.
    Datagram {
        /// The receiving host.
        to: usize,
        /// The sender's address.
        from: SocketAddr,
        /// The id in the recording, if the run is recorded.
        trace_id: Option<MessageId>,
        /// The payload.
        bytes: Bytes,
    },
    /// A packet arrives.
    Packet {
        /// The link.
        link: LinkRef,
        /// The receiving end.
        side: Side,
        /// The packet.
        packet: StreamPacket,
    },
    /// A dial reaches its target address.
    DialArrives {
        /// The dialing process.
        by: ProcessId,
        /// The dialed address.
        addr: SocketAddr,
        /// The id in the recording, if the run is recorded.
        trace_id: Option<MessageId>,
    },
    /// The handshake completes at one end of a link.
    LinkUp {
        /// The link.
        link: LinkRef,
        /// The end that is notified.
        side: Side,
    },
    /// One end notices that its link is down.
    LinkDown {
        /// The link.
        link: LinkRef,
        /// The end that is notified.
        side: Side,
    },
    /// The packets that a partition blocked are retried.
    Retransmit {
        /// The link.
        link: LinkRef,
        /// The receiving end.
        side: Side,
    },
    /// A dial fails.
    DialFailed {
        /// The dialing process.
        by: ProcessId,
        /// The dialed address.
        addr: SocketAddr,
        /// The cause of the failure.
        error: DialError,
    },
    /// A process learns that an incoming connection failed to authenticate.
    Refused {
        /// The process that refused the connection.
        by: ProcessId,
        /// The dialer's address.
        from: SocketAddr,
    },
    /// The oldest pending batch of a directory becomes durable.
    Synced {
        /// The directory.
        dir: DirId,
        /// The process that submitted the batch.
        by: ProcessId,
    },
    /// The oldest pending call of an engine completes.
    Engine {
        /// The calling process.
        by: ProcessId,
        /// The shard's log.
        log: LogId,
    },
    /// The oldest pending file operation of a copy completes.
    Files {
        /// The calling process.
        by: ProcessId,
        /// The shard's log.
        log: LogId,
    },
    /// A read-only call on a copy completes.
    Query {
        /// The calling process.
        by: ProcessId,
        /// The shard's log.
        log: LogId,
        /// The call.
        call: Box<EngineCall>,
    },
    /// A direct client may send its next request.
    ClientTurn(usize),
    /// An exactly-once operation is due for its next attempt.
    SessionTurn {
        /// The operation's id.
        operation: u64,
        /// The event is ignored unless this is still the operation's latest turn.
        turn: u32,
    },
    /// An event of a failover client or its connections.
    Failover(FailoverEvent),
    /// A host's disk has free space again.
    DiskSpaceFreed(usize),
    /// A host's engines return to normal speed.
    EnginesRecovered(usize),
    /// A read of log entries from disk completes.
    LogRead {
        /// The directory.
        dir: DirId,
        /// The reading process.
        by: ProcessId,
        /// The log.
        log: LogId,
        /// The requested range.
        read: LogRead,
    },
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
    /// A host starts or restarts.
    Start {
        /// The host's index.
        host: usize,
        /// The host's start count when this was scheduled. The event is ignored if it has started
        /// since.
        run: u32,
    },
    /// A process learns its host's address.
    AddressAssigned(ProcessId),
    /// The discovery provider of a process starts to answer.
    ProviderRecovered(ProcessId),
    /// An operator replaces a node that reported an unreadable log.
    ReplaceNode(ProcessId),
    /// A paused process resumes.
    Resume(ProcessId),
    /// All faults end and the fault-free phase begins.
    EndFaults,
    /// An operator may run an unsafe recovery on clusters that have permanently lost their quorum.
    UnsafeRecovery,
    /// The periodic convergence check runs.
    CheckConvergence,
}
