//! Connection management for the client: dialling, health checks, server selection and failover.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;

use super::api::{ConnectionId, Event, Output, Strategy, ToServer};
use super::connections::Connection;
use super::{Client, backoff};
use crate::copy_report::CopyReport;
use crate::layout::{Layout, LayoutChanges};
use crate::{ServerProcess, ShardId};

/// Maximum number of times that the interval between probes of a degraded server doubles.
const PROBE_BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// How long a client that all servers rejected waits before dialling again. By then its token may
/// have been reinstated, or the servers' clocks corrected.
const REJECTION_BACKOFF: Duration = Duration::from_secs(30);

impl Client {
    /// Chooses the connection for a request that takes no direct one, other than `avoid` if possible.
    pub(super) fn choose(&mut self, avoid: Option<ConnectionId>) -> Option<ConnectionId> {
        let chosen = self.next_connection(avoid)?;
        self.record_choice(chosen);
        Some(chosen)
    }

    pub(super) fn record_choice(&mut self, chosen: ConnectionId) {
        self.servers.choice_count += 1;
        if let Some(connection) = self.servers.connections.get_mut(&chosen) {
            connection.last_chosen = self.servers.choice_count;
            // One request probes whether the server has recovered. The others go elsewhere
            // meanwhile.
            if connection.degraded && self.now >= connection.next_probe {
                connection.probes = (connection.probes + 1).min(PROBE_BACKOFF_DOUBLINGS_MAX);
                connection.next_probe =
                    self.now + self.config.backoff_max * (1 << connection.probes);
            }
        }
    }

    fn next_connection(&mut self, avoid: Option<ConnectionId>) -> Option<ConnectionId> {
        let servers = &self.servers;
        let round_robin = self.config.strategy == Strategy::RoundRobinRequest;
        let is_healthy =
            |id: &ConnectionId| servers.connections.get(id).is_some_and(Connection::is_healthy);
        if !round_robin && let Some(current) = servers.current.filter(is_healthy) {
            // Other connections may still be draining, and get no new requests.
            return Some(current);
        }
        let ready = |(id, c): (&ConnectionId, &Connection)| c.node.is_some().then_some(*id);
        let mut open: Vec<ConnectionId> = servers.candidates().filter_map(ready).collect();
        let is_eligible = |id: &ConnectionId| {
            let connection = &servers.connections[id];
            connection.is_healthy()
                || round_robin && connection.is_healthy_or_due_for_probe(self.now)
        };
        // A server on probation is better than one that is still slow.
        let is_recovering = |id: &ConnectionId| {
            let connection = &servers.connections[id];
            !connection.degraded && !connection.layout.is_sender_impaired
        };
        if open.iter().any(is_eligible) {
            open.retain(is_eligible);
        } else if open.iter().any(is_recovering) {
            open.retain(is_recovering);
        } else if !round_robin {
            // All servers are degraded or slow: use the least recently chosen one.
            return open.into_iter().min_by_key(|id| servers.connections[id].last_chosen);
        }
        if open.len() > 1 {
            open.retain(|id| Some(*id) != avoid);
        }
        if !round_robin {
            return servers.current.filter(|id| open.contains(id)).or(open.first().copied());
        }
        let is_local = |id: &ConnectionId| self.is_local(servers.connections[id].address);
        let local: Vec<ConnectionId> = open.iter().copied().filter(is_local).collect();
        let candidates = if local.is_empty() { open } else { local };
        let next = candidates
            .iter()
            .find(|id| **id > servers.round_robin_cursor)
            .or(candidates.first())
            .copied();
        self.servers.round_robin_cursor = next.unwrap_or_default();
        next
    }

    /// Whether the server is in the client's data centre. Always true if the client has none.
    pub(super) fn is_local(&self, address: SocketAddr) -> bool {
        let Some(center) = &self.config.data_center else { return true };
        let known = self.layout.servers.iter().find(|server| server.address == Some(address));
        known.is_some_and(|server| server.data_centers.contains(center))
    }

    /// Closes idle and hung connections, sends pings, and dials as the strategy requires.
    pub(super) fn maintain_connections(&mut self) {
        let now = self.now;
        let silent = |c: &&Connection| now >= c.expires_at(self.config.idle_timeout);
        let timed_out: Vec<ConnectionId> =
            self.servers.connections.iter().filter(|(_, c)| silent(c)).map(|(id, _)| *id).collect();
        timed_out.into_iter().for_each(|id| self.disconnect(id));
        let due = |c: &&Connection| c.node.is_some() && now >= c.next_ping;
        let ping_due: Vec<ConnectionId> =
            self.servers.connections.iter().filter(|(_, c)| due(c)).map(|(id, _)| *id).collect();
        for id in ping_due {
            if self.is_hung(id) {
                // Mark it as degraded, or it could win the race to accept the next connection.
                self.set_healthy(id, false);
                self.disconnect(id);
            } else if let Some(connection) = self.servers.connections.get_mut(&id) {
                connection.next_ping = now + self.config.ping_interval;
                self.out.push_back(Output::Send(id, ToServer::Ping(now.as_millis())));
            }
        }
        self.close_unused_direct_connections();
        self.dial();
        self.select_current();
    }

    /// Closes a connection and treats it as lost.
    fn disconnect(&mut self, id: ConnectionId) {
        self.out.push_back(Output::Close(id));
        self.on_connection_lost(id);
    }

    /// Whether an established connection is not degraded.
    fn has_healthy_connection(&self) -> bool {
        self.servers.candidates().any(|(_, connection)| connection.is_healthy())
    }

    /// Records whether the server handled its last request. A degraded server stays current until a
    /// better one is connected.
    pub(super) fn set_healthy(&mut self, id: ConnectionId, healthy: bool) {
        let Some(address) = self.servers.connections.get(&id).map(|c| c.address) else { return };
        self.servers.targets.entry(address).or_default().degraded = !healthy;
        // The server may have a direct connection and another. If the first takes all requests, nothing
        // else would clear the second. Test: `client_settles_on_one_server_after_all_have_failed`.
        for connection in self.servers.connections.values_mut().filter(|c| c.address == address) {
            if !healthy && !connection.degraded {
                (connection.probes, connection.next_probe) =
                    (0, self.now + self.config.backoff_max);
            }
            connection.degraded = !healthy;
        }
    }

    /// For each connection attempt that keeps others waiting, when it stops doing so. A frozen server's
    /// host still accepts connections.
    fn recent_dials(&self) -> impl Iterator<Item = Time> {
        let attempts = self.servers.candidates().filter(|(_, c)| c.node.is_none());
        attempts.map(|(_, c)| c.dialed_at + self.config.idle_timeout).filter(|end| *end > self.now)
    }

    /// Dials the next address if another connection is needed.
    fn dial(&mut self) {
        let now = self.now;
        let dial_all = self.config.strategy == Strategy::RoundRobinRequest;
        let connected = self.has_healthy_connection();
        let dialing = self.recent_dials().count();
        // Attempts are staggered, and the first server to respond is used.
        let wanted = if connected {
            dial_all && dialing == 0
        } else {
            dialing < self.config.limits.dials_max
        };
        let backing_off = self.refused.is_some() && now < self.servers.redial_at;
        if backing_off || !wanted || (now < self.servers.next_dial && dialing > 0) {
            return;
        }
        let Some(address) = self.next_address(connected) else { return };
        self.servers.dial_count += 1;
        self.servers.targets.entry(address).or_default().last_dial = self.servers.dial_count;
        self.servers.next_dial = now + self.config.dial_stagger;
        self.open_connection(address, None);
    }

    pub(super) fn open_connection(
        &mut self,
        address: SocketAddr,
        direct_to: Option<NodeId>,
    ) -> ConnectionId {
        let now = self.now;
        self.servers.last_connection_id += 1;
        let id = ConnectionId(self.servers.last_connection_id);
        let target = self.servers.targets.entry(address).or_default();
        let connection = Connection {
            address,
            direct_to,
            node: None,
            incarnation: 0,
            dialed_at: now,
            last_heard: now,
            is_accepted: false,
            round_trip: Duration::ZERO,
            next_ping: now + self.config.ping_interval,
            degraded: target.degraded,
            is_listed_impaired: false,
            // A client that has just left a degraded owner must not return to it at once.
            next_probe: if direct_to.is_some() { now + self.config.backoff_max } else { now },
            probes: 0,
            last_chosen: 0,
            abandoned: None,
            copies: Vec::new(),
            // Otherwise it would look healthy until its layout arrives, and displace its equal.
            layout: Layout { is_sender_impaired: target.is_impaired, ..Layout::default() },
        };
        self.servers.connections.insert(id, connection);
        self.out.push_back(Output::Dial(id, address));
        id
    }

    /// Picks the next address to dial. Addresses that were skipped for many rounds come first, then
    /// those in the client's data centre, least recently dialled first. If a healthy connection
    /// exists (`open`), only servers in the layout are candidates, and only local ones if there are
    /// any.
    fn next_address(&mut self, open: bool) -> Option<SocketAddr> {
        let now = self.now;
        let listed = self.layout.servers.iter().filter_map(|server| server.address);
        let mut addresses: Vec<SocketAddr> = listed.collect();
        if !open {
            addresses.extend(&self.config.seeds);
        } else if addresses.iter().any(|address| self.is_local(*address)) {
            addresses.retain(|address| self.is_local(*address));
        }
        addresses.sort_unstable();
        addresses.dedup();
        // The layout may be stale, and all preferred servers may be gone. Limit how often they can
        // take precedence, to twice per known address, so that every address is tried eventually.
        let max_skips = 2 * addresses.len() as u64;
        let connected: Vec<SocketAddr> =
            self.servers.candidates().map(|(_, c)| c.address).collect();
        addresses.retain(|address| !connected.contains(address));
        let targets = &self.servers.targets;
        let target = |address: &SocketAddr| targets.get(address);
        addresses.retain(|address| target(address).is_none_or(|t| now >= t.not_before));
        let rank = |address: &SocketAddr| {
            let failures = target(address).map_or(0, |t| t.failures);
            let last_dial = target(address).map_or(0, |t| t.last_dial);
            if self.servers.dial_count.saturating_sub(last_dial) > max_skips {
                return (false, false, false, false, false, last_dial);
            }
            let listed = self.layout.servers.iter().find(|s| s.address == Some(*address));
            let online = listed.is_none_or(|server| server.is_online);
            // Degraded servers rank last, even after unreachable ones. Otherwise the client could
            // alternate between two of them forever.
            let degraded = target(address).is_some_and(|t| t.degraded || t.is_impaired)
                || listed.is_some_and(|server| server.is_impaired);
            (true, degraded, !self.is_local(*address), !online, failures > 0, last_dial)
        };
        let best = addresses.iter().map(&rank).min()?;
        let candidates: Vec<SocketAddr> =
            addresses.iter().copied().filter(|address| rank(address) == best).collect();
        // Break ties randomly, so that clients that start together spread over the servers.
        let pick = self.random_below(candidates.len());
        candidates.get(pick).copied()
    }

    /// Records activity on a connection. Returns `false` if the connection is unknown.
    pub(super) fn record_activity(&mut self, id: ConnectionId) -> bool {
        let now = self.now;
        let Some(connection) = self.servers.connections.get_mut(&id) else { return false };
        connection.last_heard = now;
        true
    }

    /// Records progress on a large message, and extends the connection's response deadlines by the
    /// time it took.
    pub(super) fn on_progress(&mut self, id: ConnectionId) {
        let now = self.now;
        let Some(connection) = self.servers.connections.get_mut(&id) else { return };
        let elapsed = now.since(std::mem::replace(&mut connection.last_heard, now));
        if let Some((_, deadline)) = &mut connection.abandoned {
            *deadline = *deadline + elapsed;
        }
        self.requests.extend_deadlines(id, elapsed);
    }

    pub(super) fn on_accepted(&mut self, id: ConnectionId) {
        self.servers.connections.entry(id).and_modify(|connection| connection.is_accepted = true);
    }

    /// Handles the answer to the ping that was sent at `sent_ms`.
    pub(super) fn on_pong(&mut self, id: ConnectionId, sent_ms: u64) {
        let took = Duration::from_millis(self.now.as_millis().saturating_sub(sent_ms));
        self.servers.connections.entry(id).and_modify(|connection| connection.round_trip = took);
    }

    /// Handles a server's welcome message.
    pub(super) fn on_welcome(&mut self, id: ConnectionId, server: ServerProcess) {
        let Some(connection) = self.servers.connections.get_mut(&id) else { return };
        (connection.node, connection.incarnation) = (Some(server.node), server.incarnation);
        connection.round_trip = self.now.since(connection.dialed_at);
        connection.is_listed_impaired =
            self.layout.server(server.node).is_some_and(|it| it.is_impaired);
        if let Some(expected) = connection.direct_to {
            // Another server may have taken over the address.
            if expected != server.node {
                self.disconnect(id);
            }
            return;
        }
        (self.servers.ever_admitted, self.servers.refused_since, self.refused) = (true, None, None);
        let target = self.servers.targets.entry(connection.address).or_default();
        (target.failures, target.rejection, target.is_barred) = (0, None, false);
        let is_healthy = |current: ConnectionId| {
            self.servers.connections.get(&current).is_some_and(Connection::is_healthy)
        };
        let spare = self.config.strategy != Strategy::RoundRobinRequest
            && self.servers.current.is_some_and(|current| current != id && is_healthy(current));
        if spare {
            self.out.push_back(Output::Close(id));
            self.servers.connections.remove(&id);
        }
    }

    /// Handles a rejection. A server that has just started may not know the user yet, so a
    /// rejection is final only when all known servers agree. If the client was admitted before,
    /// they must also keep rejecting it for some time.
    pub(super) fn on_refused(&mut self, id: ConnectionId, reason: String, permanent: bool) {
        // The current server has admitted the client, so this one is merely of no use for now.
        if self.is_direct(id) {
            return self.disconnect(id);
        }
        let Some(address) = self.servers.connections.get(&id).map(|c| c.address) else { return };
        let before = self.servers.targets.get(&address).and_then(|target| target.rejection.clone());
        self.disconnect(id);
        // A client that retries after a permanent rejection may be rate-limited. That temporary
        // rejection does not cancel the permanent one.
        let permanent_reason = if permanent { Some(reason.clone()) } else { before };
        let reason = permanent_reason.clone().unwrap_or(reason);
        self.servers.targets.entry(address).or_default().rejection = permanent_reason;
        let permanent = self.servers.targets[&address].rejection.is_some() && self.all_refuse();
        if permanent {
            sometimes!(RefusedByAll);
            self.refused = Some(reason.clone());
            self.servers.redial_at = self.now + REJECTION_BACKOFF;
            self.refuse_all(&reason);
        }
        self.out.push_back(Output::Event(Event::Refused { reason, permanent }));
    }

    /// Whether all known servers reject this client. For a client that was never admitted,
    /// unreachable servers count as rejecting. Servers that the client must not ask count as
    /// rejecting too.
    fn all_refuse(&mut self) -> bool {
        let ever_admitted = self.servers.ever_admitted;
        let refuses = |address: &SocketAddr| {
            let target = self.servers.targets.get(address);
            target.is_some_and(|t| {
                t.rejection.is_some() || t.is_barred || (!ever_admitted && t.failures > 0)
            })
        };
        let listed = self.layout.servers.iter().filter_map(|server| server.address.as_ref());
        if !listed.chain(&self.config.seeds).all(refuses) {
            self.servers.refused_since = None;
            return false;
        }
        let since = *self.servers.refused_since.get_or_insert(self.now);
        !ever_admitted || self.now.since(since) >= self.config.attempt_timeout()
    }

    /// Selects the current connection, preferring one that is not degraded.
    fn select_current(&mut self) {
        let all = &self.servers.connections;
        let previous = self.servers.current.filter(|current| all.contains_key(current));
        let is_healthy = |id: &ConnectionId| all[id].is_healthy();
        let open = || self.servers.candidates().find(|(_, c)| c.node.is_some()).map(|(id, _)| *id);
        let better = || self.servers.candidates().map(|(id, _)| *id).find(is_healthy);
        let current = previous.filter(is_healthy).or_else(better).or(previous).or_else(open);
        if current != self.servers.current {
            self.servers.current = current;
            let node = current.and_then(|id| self.servers.connections[&id].node);
            self.out.push_back(Output::Event(Event::ServerChanged(node)));
            if let Some(connection) = current.and_then(|id| self.servers.connections.get(&id)) {
                self.merge_layout(connection.layout.clone());
            }
            self.emit_copy_reports();
        }
        self.close_spare_connections();
    }

    /// Closes the connections other than the current one, and moves requests off impaired servers.
    ///
    /// They stay open while the current server is degraded, or a slower but healthy server would
    /// never get the chance to replace it. A connection with reads or transaction steps in flight
    /// drains first: the client may have left that server because of a problem with a different
    /// shard.
    fn close_spare_connections(&mut self) {
        let current = self.servers.current.filter(|id| self.servers.connections[id].is_healthy());
        if current.is_none() {
            return;
        }
        let keeps_all = self.config.strategy == Strategy::RoundRobinRequest;
        let is_spare = |(id, connection): (&ConnectionId, &Connection)| {
            (Some(*id) != current && (connection.is_impaired() || !keeps_all)).then_some(*id)
        };
        let others = self.servers.candidates().filter_map(is_spare);
        let others: Vec<ConnectionId> = others.collect();
        for id in others {
            // Writes are deduplicated, so they can be resent on the current connection.
            self.hand_over(id);
            if !keeps_all && !self.has_in_flight(id) {
                self.out.push_back(Output::Close(id));
                self.servers.connections.remove(&id);
                self.requests_lost(id, None);
            }
        }
    }

    pub(super) fn on_layout_changes(&mut self, id: ConnectionId, changes: LayoutChanges) {
        let Some(connection) = self.servers.connections.get_mut(&id) else { return };
        let layout = std::mem::take(&mut connection.layout).with_changes(changes);
        self.on_layout(id, layout);
    }

    /// Handles a layout from a server. It is ignored if the current server belongs to a different
    /// cluster.
    pub(super) fn on_layout(&mut self, id: ConnectionId, layout: Layout) {
        let Some(connection) = self.servers.connections.get_mut(&id) else { return };
        connection.layout.clone_from(&layout);
        self.servers.targets.entry(connection.address).or_default().is_impaired =
            layout.is_sender_impaired;
        // A direct connection never leads the client into another cluster.
        let cluster = match connection.direct_to {
            Some(_) => self.layout.cluster,
            None => self.servers.current().and_then(|current| current.layout.cluster),
        };
        if cluster.is_none_or(|cluster| layout.cluster == Some(cluster)) {
            self.merge_layout(layout);
        }
        self.leave_former_owners();
    }

    /// Whether a response came from a server's configuration rather than from a shard, and that
    /// configuration is older than the client's layout.
    pub(super) fn is_behind(&self, id: ConnectionId, shard: Option<ShardId>) -> bool {
        let layout = &self.layout;
        let is_older = |c: &Connection| {
            c.layout.cluster == layout.cluster && c.layout.version < layout.version
        };
        shard.is_none() && self.servers.connections.get(&id).is_some_and(is_older)
    }

    fn merge_layout(&mut self, layout: Layout) {
        let before = self.should_prune_seen().then(|| self.layout.clone());
        if self.layout.merge(layout) {
            for connection in self.servers.connections.values_mut() {
                let server = connection.node.and_then(|node| self.layout.server(node));
                connection.is_listed_impaired = server.is_some_and(|server| server.is_impaired);
            }
            self.reclaims.is_due = true;
            self.prune_sessions();
            if let Some(before) = before {
                self.prune_seen(&before);
            }
            self.forget_addresses();
            self.direct.prune(&self.layout);
            self.out.push_back(Output::Event(Event::Layout(self.layout.clone())));
        }
    }

    /// Drops the dial state of addresses that are no longer in use.
    fn forget_addresses(&mut self) {
        let listed = self.layout.servers.iter().filter_map(|server| server.address);
        let connected = self.servers.connections.values().map(|connection| connection.address);
        let known: BTreeSet<SocketAddr> =
            listed.chain(connected).chain(self.config.seeds.iter().copied()).collect();
        self.servers.targets.retain(|address, _| known.contains(address));
    }

    /// Stores a server's report of copies that are not healthy.
    pub(super) fn on_copy_reports(
        &mut self,
        id: ConnectionId,
        copies: Vec<(LogId, NodeId, CopyReport)>,
    ) {
        if let Some(connection) = self.servers.connections.get_mut(&id) {
            connection.copies = copies;
        }
        self.emit_copy_reports();
    }

    /// Emits the current server's copy report if it has changed. While disconnected, the last
    /// report stands.
    fn emit_copy_reports(&mut self) {
        let current = self.servers.current.and_then(|id| self.servers.connections.get(&id));
        let Some(connection) = current.filter(|connection| connection.copies != self.copies) else {
            return;
        };
        self.copies.clone_from(&connection.copies);
        self.out.push_back(Output::Event(Event::Copies(self.copies.clone())));
    }

    /// Handles a failed or closed connection: backs off from its address and fails over.
    pub(super) fn on_connection_lost(&mut self, id: ConnectionId) {
        let Some(connection) = self.servers.connections.remove(&id) else { return };
        if let Some(node) = connection.direct_to {
            let environment = (self.now, &self.config, &mut self.rng);
            self.direct.on_lost(environment, node, connection.dialed_at);
        } else {
            let retry = (self.config.backoff_min, self.config.backoff_max);
            let target = self.servers.targets.entry(connection.address).or_default();
            target.failures = target.failures.saturating_add(1);
            (target.rejection, target.is_barred) = (None, false);
            let wait = backoff(retry, target.failures, &mut self.rng);
            target.not_before = self.now + wait;
            self.servers.next_dial = self.now;
        }
        self.requests_lost(id, connection.process());
        self.select_current();
    }

    /// Handles a dial that the driver has declined. It is tried again like one that has failed, because
    /// the addresses of this host can change.
    pub(super) fn on_barred(&mut self, id: ConnectionId) {
        let Some(address) = self.servers.connections.get(&id).map(|c| c.address) else { return };
        self.on_connection_lost(id);
        self.servers.targets.entry(address).or_default().is_barred = true;
    }

    /// When connection maintenance is next due.
    pub(super) fn connections_due(&self) -> Option<Time> {
        let timers = self.servers.connections.values().map(|connection| {
            let silent = connection.expires_at(self.config.idle_timeout);
            if connection.node.is_some() { silent.min(connection.next_ping) } else { silent }
        });
        let backing_off = self.refused.is_some() && self.servers.redial_at > self.now;
        let wants_dial = !backing_off
            && (!self.has_healthy_connection()
                || self.config.strategy == Strategy::RoundRobinRequest);
        let dialing = self.servers.candidates().any(|(_, c)| c.node.is_none());
        // The next time at which an address leaves its backoff, or the stagger delay of a pending
        // dial ends.
        let retry = self.servers.targets.values().map(|target| target.not_before);
        let retry = retry.filter(|at| *at > self.now).min();
        let next = (dialing && !self.has_healthy_connection()).then_some(self.servers.next_dial);
        let dial = next.filter(|at| *at > self.now).into_iter().chain(retry).min();
        let dial = if wants_dial { dial } else { None };
        let retry = backing_off.then_some(self.servers.redial_at);
        timers.chain(self.recent_dials()).chain(dial).chain(retry).min()
    }
}
