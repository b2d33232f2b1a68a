//! Typed trace events, which tell the viewer where and how to draw each trace line.

use std::fmt;

use quorate_node::ClusterError;
use quorate_node::sql::{Reply, RequestError};
use quorate_node::{CommandError, LogId, NodeId};

use crate::plan::Action;

/// A row of the viewer's timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lane {
    /// Run-wide events, such as the end of faults and violations.
    World,
    /// Operator requests and the final probe writes.
    Operators,
    /// The row of the host with this index.
    Host(usize),
    /// A direct client, which submits requests straight to nodes.
    DirectClient(usize),
    /// A failover client, which runs the client state machine of core.
    Failover(usize),
}

/// The category of an event, by which the viewer filters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// A process starts, stops, pauses or resumes.
    Process,
    /// A node becomes leader.
    Elections,
    /// Entries of a log are committed.
    Commits,
    /// A node reports a new cluster configuration.
    Configurations,
    /// A node emits an event for logs and monitoring.
    NodeEvents,
    /// Disk writes and syncs.
    Disk,
    /// Dials, and links going up or down.
    Links,
    /// Engine calls and file operations on copies.
    Copies,
    /// SQL requests to nodes, and their replies.
    Requests,
    /// Operator requests and their replies.
    Operators,
    /// The activity of failover clients.
    Clients,
    /// Faults and their healing.
    Faults,
    /// A check has found an invariant violated.
    Violation,
}

impl EventKind {
    /// All categories in order, with their display names.
    pub(crate) const ALL: [(Self, &'static str); 13] = [
        (Self::Process, "processes"),
        (Self::Elections, "elections"),
        (Self::Commits, "commits"),
        (Self::Configurations, "configurations"),
        (Self::NodeEvents, "node events"),
        (Self::Disk, "disk"),
        (Self::Links, "links"),
        (Self::Copies, "engines and copies"),
        (Self::Requests, "requests"),
        (Self::Operators, "operator requests"),
        (Self::Clients, "clients"),
        (Self::Faults, "faults"),
        (Self::Violation, "violation"),
    ];

    /// The category of requests that originate in a lane.
    pub(super) fn of_lane(lane: Lane) -> Self {
        match lane {
            Lane::Operators | Lane::World => Self::Operators,
            Lane::Failover(_) => Self::Clients,
            Lane::Host(_) | Lane::DirectClient(_) => Self::Requests,
        }
    }
}

/// Identifies a request, so that its response can be matched to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RequestRef {
    /// A SQL request submitted to a node, by id.
    Request(u64),
    /// An operator command, by id.
    Command(u64),
    /// An application's request to its failover client: the client's index and the ticket.
    Ticket(usize, u64),
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestOutcome {
    /// It has not been answered.
    Pending,
    /// The request has succeeded.
    Done,
    /// It was rejected or definitely failed.
    Failed,
    /// It may or may not have been applied.
    Unknown,
}

/// The structured part of a trace line.
#[derive(Clone, Copy, Debug)]
pub enum TraceEvent<'a> {
    /// An event in a lane.
    InLane(Lane, EventKind),
    /// An event that concerns one log or copy on a host.
    Log(usize, EventKind, LogId),
    /// A host's process starts with this node id.
    Started(usize, NodeId),
    /// A host's process is killed.
    Crashed(usize),
    /// A host's process exits on its own.
    Stopped(usize),
    /// A host's process is paused.
    Paused(usize),
    /// A host's process resumes.
    Resumed(usize),
    /// A fault is injected.
    Fault(&'a Action),
    /// A client fault is injected: the client's index, the kind of fault, and its duration in
    /// nanoseconds.
    ClientFault(usize, &'static str, u64),
    /// The partition with this id heals.
    Healed(u32),
    /// The fault-free phase begins.
    FaultsEnded,
    /// A request is issued.
    Request {
        /// The id that its response refers to.
        id: RequestRef,
        /// The lane of the requester.
        lane: Lane,
        /// The host that receives the request, if known.
        host: Option<usize>,
        /// The shard's log, if known.
        log: Option<LogId>,
        /// The request, for the span's label.
        description: &'a dyn fmt::Debug,
    },
    /// A request is answered.
    Response(RequestRef, RequestOutcome),
}

impl TraceEvent<'_> {
    /// An event in a host's lane.
    pub fn at(host: usize, kind: EventKind) -> Self {
        Self::InLane(Lane::Host(host), kind)
    }
}

impl From<&quorate_node::CommandReply> for RequestOutcome {
    fn from(reply: &quorate_node::CommandReply) -> Self {
        match reply {
            quorate_node::CommandReply::Failed(CommandError::Cluster(
                ClusterError::OutcomeUnknown,
            )) => Self::Unknown,
            quorate_node::CommandReply::Failed(_) => Self::Failed,
            _ => Self::Done,
        }
    }
}

impl From<&Reply> for RequestOutcome {
    fn from(reply: &Reply) -> Self {
        match reply {
            Reply::Failed(RequestError::OutcomeUnknown | RequestError::Unconfirmed(_)) => {
                Self::Unknown
            }
            Reply::Failed(_) => Self::Failed,
            _ => Self::Done,
        }
    }
}
