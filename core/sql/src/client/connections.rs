//! The state of a client's connections and of the addresses that it dials.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::time::Time;

use super::api::ConnectionId;
use crate::ServerProcess;
use crate::copy_report::CopyReport;
use crate::layout::Layout;

/// A connection may be silent for this many round trips.
const TIMEOUT_ROUND_TRIPS: u32 = 3;
/// Its timeout is at most this many times the configured one.
const TIMEOUT_FACTOR_MAX: u32 = 6;

/// A connection to a server.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) address: SocketAddr,
    /// For a [direct connection](super::direct), the server that it is meant to reach. Such a
    /// connection never becomes the current one.
    pub(super) direct_to: Option<NodeId>,
    /// The server's ID, once its welcome has arrived.
    pub(super) node: Option<NodeId>,
    /// The server's incarnation, from its welcome.
    pub(super) incarnation: u64,
    pub(super) dialed_at: Time,
    pub(super) last_heard: Time,
    /// Whether the server's host has accepted the connection.
    pub(super) is_accepted: bool,
    /// How long the welcome or the latest ping has taken.
    pub(super) round_trip: Duration,
    pub(super) next_ping: Time,
    /// The server failed its last request with an error that another server might not return.
    /// Carries over to a new connection to the same address.
    pub(super) degraded: bool,
    /// The layout lists the server as impaired.
    pub(super) is_listed_impaired: bool,
    /// With `RoundRobinRequest` or a direct connection, when the degraded server next gets a request
    /// as a probe.
    pub(super) next_probe: Time,
    /// Consecutive probes since the server became degraded.
    pub(super) probes: u32,
    /// The value of `Servers::choice_count` when this connection was last chosen.
    pub(super) last_chosen: u64,
    /// Wire ID and response deadline of the first abandoned request that is still unanswered.
    pub(super) abandoned: Option<(u64, Time)>,
    /// The server's latest report of copies that are not healthy.
    pub(super) copies: Vec<(LogId, NodeId, CopyReport)>,
    /// The server's latest layout. Kept because the server resends it only when it changes.
    pub(super) layout: Layout,
}

impl Connection {
    /// When the connection is given up if it stays silent.
    ///
    /// The timeout grows while the server or this process is overloaded. A new connection would join the
    /// end of the same queue, and a crowd of clients that all start again may never get through.
    pub(super) fn expires_at(&self, idle_timeout: Duration) -> Time {
        let longest = idle_timeout * TIMEOUT_FACTOR_MAX;
        let awaits_welcome = self.is_accepted && self.node.is_none();
        let timeout = if awaits_welcome { longest } else { self.round_trip * TIMEOUT_ROUND_TRIPS };
        self.last_heard + timeout.clamp(idle_timeout, longest)
    }

    /// Whether the connection is established, and nothing is known against its server.
    pub(super) fn is_healthy(&self) -> bool {
        self.node.is_some() && !self.degraded && !self.is_impaired()
    }

    pub(super) fn is_healthy_or_due_for_probe(&self, now: Time) -> bool {
        self.node.is_some() && !self.is_impaired() && (!self.degraded || now >= self.next_probe)
    }

    /// The server's process, once its welcome has arrived.
    pub(super) fn process(&self) -> Option<ServerProcess> {
        self.node.map(|node| ServerProcess { node, incarnation: self.incarnation })
    }

    pub(super) fn is_impaired(&self) -> bool {
        self.is_listed_impaired || self.layout.is_sender_impaired
    }
}

/// Dial state of one address.
#[derive(Debug, Default)]
pub(super) struct DialState {
    /// Earliest time of the next dial.
    pub(super) not_before: Time,
    /// Consecutive failed or lost connections.
    pub(super) failures: u32,
    /// The value of `Servers::dial_count` at the last dial. The least recently dialled address goes
    /// first.
    pub(super) last_dial: u64,
    /// The reason, if the server rejected this client permanently and has not admitted it since.
    pub(super) rejection: Option<String>,
    /// The driver has declined the last dial, so the server cannot judge this client's token.
    pub(super) is_barred: bool,
    /// The server is reachable but failed its last request.
    pub(super) degraded: bool,
    /// [`Layout::is_sender_impaired`] of its last layout.
    pub(super) is_impaired: bool,
}

/// The client's connections and per-address dial state.
#[derive(Debug, Default)]
pub(super) struct Servers {
    pub(super) connections: BTreeMap<ConnectionId, Connection>,
    pub(super) targets: BTreeMap<SocketAddr, DialState>,
    pub(super) last_connection_id: u64,
    pub(super) dial_count: u64,
    /// Number of times that a connection was chosen for a request.
    pub(super) choice_count: u64,
    pub(super) next_dial: Time,
    /// The connection that gets new requests while it is healthy, unless they go round robin.
    pub(super) current: Option<ConnectionId>,
    /// With `RoundRobinRequest`, the connection that got the last request.
    pub(super) round_robin_cursor: ConnectionId,
    /// Whether any server has ever admitted this client.
    pub(super) ever_admitted: bool,
    /// Since when all known servers have rejected this client.
    pub(super) refused_since: Option<Time>,
    /// When to dial again after all servers rejected this client.
    pub(super) redial_at: Time,
}

impl Servers {
    /// The connections that may become the current one, which are all but the direct ones.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (&ConnectionId, &Connection)> {
        self.connections.iter().filter(|(_, connection)| connection.direct_to.is_none())
    }

    pub(super) fn current(&self) -> Option<&Connection> {
        self.connections.get(&self.current?)
    }

    /// The number of addresses with dial state.
    pub(super) fn addresses(&self) -> usize {
        self.targets.len()
    }

    /// The server of an established connection, and when it last showed a sign of life.
    pub(super) fn last_heard(&self, id: ConnectionId) -> Option<(NodeId, Time)> {
        let connection = self.connections.get(&id)?;
        Some((connection.node?, connection.last_heard))
    }

    /// Records the wire ID and response deadline of a request that was abandoned in flight.
    pub(super) fn track_abandoned(&mut self, id: ConnectionId, request: (u64, Time)) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.abandoned.get_or_insert(request);
        }
    }

    /// Clears the abandoned request if this response is for it.
    pub(super) fn clear_abandoned(&mut self, id: ConnectionId, wire_id: u64) {
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.abandoned.take_if(|(abandoned, _)| *abandoned == wire_id);
        }
    }

    /// The response deadline of the connection's abandoned request, if any.
    pub(super) fn abandoned_deadline(&self, id: ConnectionId) -> Option<Time> {
        self.connections.get(&id)?.abandoned.map(|(_, deadline)| deadline)
    }
}
