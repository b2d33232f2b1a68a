//! Inputs, outputs, configuration and wire messages of the client state machine.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::{LogId, NodeId};
use serde::{Deserialize, Serialize};

use super::limits::ClientLimits;
use crate::copy_report::CopyReport;
use crate::layout::{Layout, LayoutChanges};
use crate::{Request, Response, ServerProcess};

/// Identifies a connection to a server. Assigned by the client and never reused.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct ConnectionId(pub u64);

/// Identifies an application request. Assigned by the application and never reused. The client
/// numbers its own requests downwards from [`u64::MAX`].
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct TicketId(pub u64);

/// How the client chooses the server for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Strategy {
    /// Send each request to the owner of its shard. The current server gets those whose owner the
    /// client is not connected to, and the reads that ask for a nearby copy.
    #[default]
    Owner,
    /// Send every request to the current server. When that fails, connect to the next in turn.
    Sticky,
    /// Keep connections to all servers and send each request to the next one in turn.
    RoundRobinRequest,
}

/// The settings of a failover client, such as its timeouts and limits.
#[derive(Clone, PartialEq, Debug)]
pub struct ClientConfig {
    /// Initial server addresses. The client learns the other servers from any one of them.
    pub seeds: Vec<SocketAddr>,
    /// How servers are chosen.
    pub strategy: Strategy,
    /// The client's data centre. Servers in it are preferred.
    pub data_center: Option<String>,
    /// Maximum number of queued and in-flight requests. Further requests are rejected.
    pub requests_max: usize,
    /// Interval between pings on each connection.
    pub ping_interval: Duration,
    /// The client fails over if it receives nothing from a server for this long. Progress on a
    /// large message counts as activity: see [`Input::Progress`]. Slow round trips and a slow handshake
    /// extend this time, at most sixfold.
    pub idle_timeout: Duration,
    /// How long to wait for a connection attempt before dialling the next server in parallel.
    pub dial_stagger: Duration,
    /// Initial retry delay. It doubles after each failure up to `backoff_max`; jitter reduces the
    /// actual delay by up to half.
    pub backoff_min: Duration,
    /// The longest delay between retries, at which the doubling stops.
    pub backoff_max: Duration,
    /// A transaction can be replayed after a failover while its statements and their arguments take
    /// at most this many bytes.
    pub replay_bytes_max: usize,
    /// Whether idle transactions get an [`Op::KeepAlive`](crate::Op::KeepAlive) in each ping interval. Only
    /// for a client in the application's own process: a proxy outlives its callers.
    pub keeps_alive: bool,
    /// Limits on the client's own tables.
    pub limits: ClientLimits,
}

impl ClientConfig {
    /// Default settings with the given seed addresses.
    #[must_use]
    pub fn new(seeds: Vec<SocketAddr>) -> Self {
        Self {
            seeds,
            strategy: Strategy::default(),
            data_center: None,
            requests_max: 4096,
            ping_interval: Duration::from_millis(500),
            idle_timeout: Duration::from_millis(1500),
            dial_stagger: Duration::from_millis(200),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(1),
            replay_bytes_max: 4 * 1024 * 1024,
            keeps_alive: false,
            limits: ClientLimits::default(),
        }
    }

    /// Timeout of the first attempt of a request. Without it, a server partitioned from the cluster
    /// would hold the request until its deadline.
    pub(super) fn attempt_timeout(&self) -> Duration {
        // Twice the idle timeout, so that a dead connection is normally noticed first.
        self.idle_timeout * 2
    }
}

/// A message from a client to a server.
#[expect(clippy::large_enum_variant, reason = "nearly all messages are the large variant")]
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ToServer {
    /// Runs a request. The server responds once, with [`ToClient::Reply`].
    Sql {
        /// Request ID, unique on this connection.
        id: u64,
        /// The request, with the time that the server may take to respond.
        request: Request,
    },
    /// Liveness check. The server echoes the number in [`ToClient::Pong`].
    Ping(u64),
    /// The client no longer awaits this request, which still gets its response.
    Cancel(u64),
}

/// A message from a server to a client.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum ToClient {
    /// The first message on an accepted connection.
    Welcome {
        /// The server's node ID and incarnation.
        server: ServerProcess,
    },
    /// The only message on a rejected connection.
    Refused {
        /// Why the client was rejected.
        reason: String,
        /// Whether other servers are expected to reject the client too.
        permanent: bool,
    },
    /// The current cluster layout. Sent after the welcome, and may replace [`ToClient::LayoutChanges`].
    Layout(Layout),
    /// Status of the copies that are not healthy, by log and server. Sent when the set changes, and
    /// every second while a sync makes progress. Until the first such message, the server knows of
    /// none.
    Copies(Vec<(LogId, NodeId, CopyReport)>),
    /// The response to a [`ToServer::Sql`].
    Reply {
        /// The ID that the client gave the request.
        id: u64,
        /// The result of the request, or its error.
        response: Response,
    },
    /// This request is making progress, so its response may come after its timeout.
    Progress(u64),
    /// The response to a [`ToServer::Ping`].
    Pong(u64),
    /// The layout has changed.
    LayoutChanges(LayoutChanges),
}

/// An input to the client state machine.
#[derive(Clone, PartialEq, Debug)]
pub enum Input {
    /// The time returned by [`super::Client::next_timeout`] has been reached.
    Timer,
    /// The application submits a request. It gets exactly one [`Output::Completed`].
    ///
    /// The client adds an idempotency key to each write and commit, and the position that it has
    /// seen to each default read. After an error, a commit has closed its transaction.
    Request(TicketId, Request),
    /// The application cancels a request, and gets no response. A write may still be applied.
    Cancel(TicketId),
    /// A message arrived from a server.
    Received(ConnectionId, ToClient),
    /// Part of a large message was sent or received. This shows that the server is alive, and that
    /// messages queued behind it will be late. Reported periodically while the message is in
    /// transit.
    Progress(ConnectionId),
    /// The server's host has accepted a connection, and the handshake begins.
    Accepted(ConnectionId),
    /// A connection attempt failed or a connection closed. No further input refers to it.
    Closed(ConnectionId),
    /// Like [`Input::Closed`], for an address to which the driver must not send the client's token.
    Barred(ConnectionId),
    /// The seed host names now resolve to these addresses.
    Seeds(Vec<SocketAddr>),
}

/// An action that the client's driver must perform.
#[derive(Clone, PartialEq, Debug)]
pub enum Output {
    /// Open a connection. Followed by [`Input::Received`] or [`Input::Closed`].
    Dial(ConnectionId, SocketAddr),
    /// Send a message to the server on this connection.
    Send(ConnectionId, ToServer),
    /// Close a connection. No input confirms this.
    Close(ConnectionId),
    /// Deliver a request's result to the application.
    Completed(TicketId, Response),
    /// Tell the application about an event.
    Event(Event),
}

/// A change that the application may want to observe.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// The current server changed; `None` if the client has none. Connections to owners cause no event.
    ServerChanged(Option<NodeId>),
    /// The layout changed, or now describes a different cluster.
    Layout(Layout),
    /// The copies that are not healthy, by log and server, according to the current server.
    Copies(Vec<(LogId, NodeId, CopyReport)>),
    /// A server rejected this client.
    Refused {
        /// Why the client was rejected.
        reason: String,
        /// All known servers reject the client, so it pauses before it dials again.
        permanent: bool,
    },
}
