//! Direct connections, on which [`Strategy::Owner`] sends requests to the owners of their shards.
//!
//! They are only a shortcut. The client keeps its current server beside them, and fails over between
//! servers as if they did not exist. A request never waits for a direct connection: unless one is
//! ready, it goes to the current server, which forwards it.
//!
//! Consecutive messages may therefore take different ways and overtake each other. That is safe, because
//! steps are counted, an abandoned key cannot begin a transaction, and a rollback or a keep-alive names
//! a transaction whose id is never used again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::NodeId;
use quorate_raft::time::Time;
use rand_chacha::ChaCha8Rng;

use super::api::{ConnectionId, Output, Strategy};
use super::connections::Connection;
use super::pending::{InFlight, InFlightKind};
use super::{Client, ClientConfig, backoff};
use crate::layout::{Layout, LayoutShard};
use crate::{Op, Request};

/// An unused direct connection is closed after this many idle timeouts, by default 30 s.
const UNUSED_TIMEOUTS: u32 = 20;
/// The delay before a server is dialled again grows from `backoff_max` to this many times as much.
/// No request waits for it, and a server may log every attempt that it rejects.
const REDIAL_FACTOR_MAX: u32 = 32;

/// The direct connections by server, and the backoff of those that have failed.
#[derive(Debug, Default)]
pub(super) struct DirectConnections {
    open: BTreeMap<NodeId, Open>,
    failed: BTreeMap<NodeId, Failures>,
}

#[derive(Debug)]
struct Open {
    id: ConnectionId,
    last_wanted: Time,
}

#[derive(Debug, Default)]
struct Failures {
    count: u32,
    not_before: Time,
}

impl DirectConnections {
    /// Returns the connection to `node`, if there is one, and keeps it from being closed as unused.
    fn want(&mut self, node: NodeId, now: Time) -> Option<ConnectionId> {
        let open = self.open.get_mut(&node)?;
        open.last_wanted = now;
        Some(open.id)
    }

    fn is_backing_off(&self, node: NodeId, now: Time) -> bool {
        self.failed.get(&node).is_some_and(|failures| now < failures.not_before)
    }

    /// Records that the connection to `node`, which was dialled at `dialed_at`, has failed.
    pub(super) fn on_lost(
        &mut self,
        (now, config, rng): (Time, &ClientConfig, &mut ChaCha8Rng),
        node: NodeId,
        dialed_at: Time,
    ) {
        self.open.remove(&node);
        let delays = (config.backoff_max, config.backoff_max * REDIAL_FACTOR_MAX);
        let failures = self.failed.entry(node).or_default();
        // A handshake does not end the backoff. A path that loses only large messages would otherwise
        // hold up requests again and again. Test: `owner_whose_connections_keep_breaking_is_dialled_rarely`.
        let has_lasted = now.since(dialed_at) >= delays.1;
        failures.count = if has_lasted { 1 } else { failures.count.saturating_add(1) };
        failures.not_before = now + backoff(delays, failures.count, rng);
    }

    /// Forgets the failures of servers that have left the cluster.
    pub(super) fn prune(&mut self, layout: &Layout) {
        self.failed.retain(|node, _| layout.server(*node).is_some());
    }

    fn unused_for(
        &self,
        time: Duration,
        now: Time,
    ) -> impl Iterator<Item = (NodeId, ConnectionId)> {
        let unused = self.open.iter().filter(move |(_, open)| now.since(open.last_wanted) >= time);
        unused.map(|(node, open)| (*node, open.id))
    }
}

impl Client {
    /// Whether this is a connection to an owner beside the one to the current server. Its failure
    /// does not concern the application.
    #[must_use]
    pub fn is_direct(&self, id: ConnectionId) -> bool {
        self.servers.connections.get(&id).is_some_and(|it| it.direct_to.is_some())
    }

    /// The server to which a request calls for a direct connection, because it would run there.
    pub(super) fn destination(&self, request: &Request) -> Option<NodeId> {
        if self.config.strategy != Strategy::Owner {
            return None;
        }
        request.op.holder().or_else(|| {
            let shard = self.layout.shard(&request.database, request.shard.as_deref())?;
            if self.belongs_at_owner(&request.op, shard) { shard.owner } else { None }
        })
    }

    fn belongs_at_owner(&self, op: &Op, shard: &LayoutShard) -> bool {
        match op.consistency() {
            // A consumer of the feed mostly waits, which it can do at any copy.
            _ if matches!(op, Op::ReadFeed(..)) => false,
            // Naming a data centre asks for the copies in it.
            Some(level) if level.follows_owner() => {
                let is_near = |node: Option<NodeId>| {
                    let address = node.and_then(|node| self.layout.server(node)?.address);
                    address.is_some_and(|address| self.is_local(address))
                };
                self.config.data_center.is_none()
                    || shard.is_linearizable
                    || is_near(shard.owner)
                    || !is_near(self.servers.current().and_then(|current| current.node))
            }
            Some(level) => !level.can_use_any_copy(),
            // A transaction of a later term shows that the layout is stale.
            None => op.transaction().and_then(|id| id.term()).is_none_or(|it| it <= shard.term),
        }
    }

    /// Chooses the connection for a request, other than `avoid` if possible.
    pub(super) fn route(
        &mut self,
        destination: Option<NodeId>,
        avoid: Option<ConnectionId>,
    ) -> Option<ConnectionId> {
        let direct = destination.and_then(|node| self.connect_directly(node));
        match direct.filter(|id| Some(*id) != avoid && self.is_ready(*id)) {
            Some(id) => {
                self.record_choice(id);
                Some(id)
            }
            None => self.choose(avoid),
        }
    }

    /// Whether a direct connection may take a request.
    fn is_ready(&self, id: ConnectionId) -> bool {
        self.servers.connections.get(&id).is_some_and(|connection| {
            // A server that is behind may not know a grant, or that it has been cut off.
            let is_current = connection.layout.cluster == self.layout.cluster
                && connection.layout.version >= self.layout.version;
            is_current && connection.is_healthy_or_due_for_probe(self.now)
        })
    }

    /// Returns the direct connection to `node`, and dials it if there is none. The current server
    /// needs none.
    fn connect_directly(&mut self, node: NodeId) -> Option<ConnectionId> {
        let current = self.servers.current();
        if current.is_some_and(|current| current.node == Some(node)) {
            return None;
        }
        if let Some(id) = self.direct.want(node, self.now) {
            return Some(id);
        }
        // Without a healthy server, the client is dialling all of them anyway. At the limit, a
        // connection is not replaced: requests for many shards would do that all the time.
        if !current.is_some_and(Connection::is_healthy)
            || self.direct.open.len() >= self.config.limits.direct_connections_max
        {
            return None;
        }
        let id = self.open_connection(self.direct_address(node)?, Some(node));
        self.direct.open.insert(node, Open { id, last_wanted: self.now });
        Some(id)
    }

    /// The address of `node`, if it is worth dialling.
    fn direct_address(&self, node: NodeId) -> Option<SocketAddr> {
        let server = self.layout.server(node)?;
        let is_fit = server.is_online && !server.is_impaired;
        if is_fit && !self.direct.is_backing_off(node, self.now) { server.address } else { None }
    }

    /// Closes the direct connections that no request has called for lately. The timer of the pings
    /// gets here often enough.
    pub(super) fn close_unused_direct_connections(&mut self) {
        let unused = self.direct.unused_for(self.config.idle_timeout * UNUSED_TIMEOUTS, self.now);
        for (node, id) in Vec::from_iter(unused.filter(|(_, id)| !self.has_in_flight(*id))) {
            self.direct.open.remove(&node);
            self.servers.connections.remove(&id);
            self.out.push_back(Output::Close(id));
            self.requests_lost(id, None);
        }
    }

    /// Resends the requests that wait at an impaired or a former owner, as a server that had forwarded
    /// them would. A frozen owner is replaced before its connection times out.
    ///
    /// Test: `requests_leave_a_frozen_owner_as_soon_as_it_is_replaced`.
    pub(super) fn leave_former_owners(&mut self) {
        for id in Vec::from_iter(self.direct.open.values().map(|open| open.id)) {
            if self.servers.connections.get(&id).is_some_and(Connection::is_impaired) {
                self.hand_over(id);
            }
        }
        let stranded = self.requests.in_flight.iter().filter_map(|(wire_id, sent)| {
            let connection = self.servers.connections.get(&sent.connection)?;
            Some((*wire_id, self.stranded(connection, sent)?, connection.process()))
        });
        for (wire_id, former, process) in Vec::from_iter(stranded) {
            let unanswered = Vec::from_iter(self.requests.in_flight.remove_entry(&wire_id));
            // The request may be what has silenced it.
            let suspect = if former == FormerOwner::Silent { process } else { None };
            self.retry_unanswered(unanswered, suspect);
        }
    }

    /// The state of the server that has this message, if it should be resent to a later owner.
    fn stranded(&self, connection: &Connection, sent: &InFlight) -> Option<FormerOwner> {
        let node = connection.direct_to?;
        let (database, name, op) = match &sent.kind {
            InFlightKind::Session((database, name)) => (database, name, &Op::OpenSession),
            InFlightKind::Request(ticket) => {
                let request = &self.requests.pending.get(ticket)?.request;
                (&request.database, &request.shard, &request.op)
            }
        };
        let shard = self.layout.shard(database, name.as_deref())?;
        if shard.owner.is_none_or(|owner| owner == node) || op.holder().is_some() {
            return None;
        }
        let known = connection.layout.shard(database, name.as_deref());
        if known.is_none_or(|known| known.term < shard.term) {
            return Some(FormerOwner::Silent);
        }
        // A server that has handed its shard over still finishes a read, and passes a `Begin` on. It
        // may be unable to find out what has become of a write, for example if its disk hangs.
        let finishes = op.is_read_only() || op.begins().is_some();
        (!finishes).then_some(FormerOwner::Responsive)
    }
}

/// Whether a former owner has itself reported its successor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FormerOwner {
    Responsive,
    Silent,
}
