//! Typed trace events, which tell the viewer where and how to draw each trace line.

use std::fmt;

use quorate_core::client::{Answer, ClientError};
use quorate_core::shard::{Reply, ShardError};
use quorate_core::{CommandError, LogId, NodeId};

use crate::plan::Action;

/// A row of the viewer's timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Lane {
    /// Run-wide events, such as the end of faults and violations.
    World,
    /// Operator requests and the final probe writes.
    Operators,
    /// A host.
    Host(usize),
    /// A direct client, which submits requests straight to nodes.
    Client(usize),
    /// A failover client, which runs the client state machine of core.
    Failover(usize),
}

/// The category of an event, by which the viewer filters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A process starts, stops, pauses or resumes.
    Life,
    /// A node becomes leader.
    Leads,
    /// Entries are committed.
    Commits,
    /// A node reports a new cluster configuration.
    Shows,
    /// A node emits an event for logs and monitoring.
    Says,
    /// Disk writes and syncs.
    Disk,
    /// Dials, and links going up or down.
    Links,
    /// Engine calls and file operations on copies.
    Copies,
    /// SQL requests to nodes, and their replies.
    Requests,
    /// Operator requests and their replies.
    Orders,
    /// The activity of failover clients.
    Clients,
    /// Faults and their healing.
    Faults,
    /// An invariant violation.
    Violation,
}

impl Kind {
    /// All categories in order, with their display names.
    pub const ALL: [(Self, &'static str); 13] = [
        (Self::Life, "processes"),
        (Self::Leads, "elections"),
        (Self::Commits, "commits"),
        (Self::Shows, "configurations"),
        (Self::Says, "node events"),
        (Self::Disk, "disk"),
        (Self::Links, "links"),
        (Self::Copies, "engines and copies"),
        (Self::Requests, "requests"),
        (Self::Orders, "operator requests"),
        (Self::Clients, "clients"),
        (Self::Faults, "faults"),
        (Self::Violation, "violation"),
    ];
}

impl Kind {
    /// The category of requests that originate in a lane.
    pub(super) fn of_lane(lane: Lane) -> Self {
        match lane {
            Lane::Operators | Lane::World => Self::Orders,
            Lane::Failover(_) => Self::Clients,
            Lane::Host(_) | Lane::Client(_) => Self::Requests,
        }
    }
}

/// Identifies a request, so that its response can be matched to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Ask {
    /// A SQL request submitted to a node, by id.
    Request(u64),
    /// An operator command, by id.
    Order(u64),
    /// An application's request to its failover client: the client's index and the ticket.
    Ticket(usize, u64),
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Became {
    /// It has not been answered.
    Open,
    /// It succeeded.
    Done,
    /// It was rejected or definitely failed.
    Failed,
    /// It may or may not have been applied.
    Unknown,
}

/// The structured part of a trace line.
#[derive(Clone, Copy, Debug)]
pub enum Told<'a> {
    /// An event in a lane.
    In(Lane, Kind),
    /// An event that concerns one log or copy on a host.
    Log(usize, Kind, LogId),
    /// A host's process starts with this node id.
    Starts(usize, NodeId),
    /// A host's process is killed.
    Dies(usize),
    /// A host's process exits on its own.
    Stops(usize),
    /// A host's process is paused.
    Pauses(usize),
    /// A host's process resumes.
    GoesOn(usize),
    /// A fault is injected.
    Fault(&'a Action),
    /// A client fault is injected: the client's index, the kind of fault, and its duration in
    /// nanoseconds.
    ClientFault(usize, &'static str, u64),
    /// The partition with this id heals.
    Healed(u32),
    /// The fault-free phase begins.
    Peace,
    /// A request is issued.
    Asks {
        /// The id that its response refers to.
        ask: Ask,
        /// The lane of the requester.
        who: Lane,
        /// The host that receives the request, if known.
        host: Option<usize>,
        /// The shard's log, if known.
        log: Option<LogId>,
        /// The request, for the span's label.
        what: &'a dyn fmt::Debug,
    },
    /// A request is answered.
    Answered(Ask, Became),
}

impl Told<'_> {
    /// An event in a host's lane.
    #[must_use]
    pub fn at(host: usize, kind: Kind) -> Self {
        Self::In(Lane::Host(host), kind)
    }
}

impl From<&quorate_core::Reply> for Became {
    fn from(reply: &quorate_core::Reply) -> Self {
        match reply {
            quorate_core::Reply::Done { .. }
            | quorate_core::Reply::Syncing { .. }
            | quorate_core::Reply::Barrier { .. }
            | quorate_core::Reply::Measured { .. } => Self::Done,
            quorate_core::Reply::Failed(CommandError::OutcomeUnknown) => Self::Unknown,
            quorate_core::Reply::Failed(_) => Self::Failed,
        }
    }
}

impl From<&Reply> for Became {
    fn from(reply: &Reply) -> Self {
        match reply {
            Reply::Failed(ShardError::OutcomeUnknown) => Self::Unknown,
            Reply::Failed(_) => Self::Failed,
            Reply::Done { .. }
            | Reply::Session { .. }
            | Reply::Began { .. }
            | Reply::Stepped { .. }
            | Reply::Compared { .. } => Self::Done,
        }
    }
}

impl From<&Answer> for Became {
    fn from(answer: &Answer) -> Self {
        match answer {
            Ok(_) => Self::Done,
            Err(ClientError::OutcomeUnknown { .. }) => Self::Unknown,
            Err(_) => Self::Failed,
        }
    }
}
