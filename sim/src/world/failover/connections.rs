//! Simulated client connections. Messages arrive in order and are lost if the connection breaks.
//! When one end closes, the other notices after a delay or a timeout.

use std::collections::VecDeque;
use std::net::SocketAddr;

use quorate_node::client::{ConnectionId, Input, ToClient, ToServer};

use super::{FailoverClients, FailoverEvent};
use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::plan::addresses::{address, host_at};
use crate::plan::clock::MS;
use crate::trace::trace_client;
use crate::view::{DeliveryOutcome, Lane, MessageId};
use crate::world::{ProcessId, World};

/// The simulated client port.
const PORT: u16 = 2424;
/// The number of messages that may queue up behind a partition before the connection is reset.
const STALLED_MAX: usize = 1_000;

/// The address on which a host listens for clients.
pub(in crate::world) fn client_address(host: usize) -> SocketAddr {
    SocketAddr::new(address(host).ip(), PORT)
}

fn listener_at(address: SocketAddr) -> Option<usize> {
    if address.port() != PORT {
        return None;
    }
    host_at(SocketAddr::new(address.ip(), crate::plan::addresses::PORT))
}

/// A client connection. It exists until both ends know that it has closed.
#[derive(Debug, Default)]
pub(super) struct Connection {
    /// The index of the application that has opened the connection.
    pub(super) app: usize,
    /// The client's id for the connection.
    pub(super) id: ConnectionId,
    /// The index of the host that it connects to.
    pub(super) host: usize,
    /// The process that accepted the connection.
    pub(super) process: Option<ProcessId>,
    /// Whether the client considers the connection open.
    client_open: bool,
    /// Whether the host considers the connection open.
    pub(super) host_open: bool,
    /// Whether messages in flight are still delivered after the client closes its end.
    after_close: bool,
    /// Whether the connection is broken, so that nothing more gets through.
    dead: bool,
    /// The earliest time for the next arrival at the client and at the host, which keeps messages
    /// in order.
    next_arrival: [u64; 2],
    to_host: VecDeque<(ToServer, Option<MessageId>)>,
    to_client: VecDeque<(ToClient, Option<MessageId>)>,
    stalled_since: [u64; 2],
}

const TO_CLIENT: usize = 0;
const TO_HOST: usize = 1;

impl FailoverClients {
    /// The host at the other end of a connection.
    pub(in crate::world) fn host_of_connection(&self, number: u64) -> Option<usize> {
        self.connections.get(&number).map(|connection| connection.host)
    }

    /// Draws the delay of one message between a client and a host.
    fn delay(&mut self, app: usize, host: usize, slow: u64) -> u64 {
        let base = self.base_delay[app][host];
        base + self.rng.below(base + 1) + slow
    }
}

impl World {
    pub(super) fn connection(&self, number: u64) -> Option<&Connection> {
        self.failover.as_ref()?.connections.get(&number)
    }

    /// Whether no partition blocks the given direction between a client and a host.
    fn is_client_path_open(&self, app: usize, host: usize, to_host: bool) -> bool {
        let Some(failover) = &self.failover else { return false };
        if self.fault_free.is_some() {
            return true;
        }
        let cut = failover.partitions.iter().any(|cut| cut.blocks(app, host, to_host));
        let colocated =
            failover.apps[app].plan.colocated_with.filter(|colocated| *colocated != host);
        let partitioned = colocated.is_some_and(|colocated| {
            let (from, to) = if to_host { (colocated, host) } else { (host, colocated) };
            !self.network.partitions.stream_open(from, to)
        });
        !cut && !partitioned
    }

    fn connection_delay(&mut self, app: usize, host: usize) -> u64 {
        let slow = self.network.slow[host];
        self.failover.as_mut().map_or(MS, |failover| failover.delay(app, host, slow))
    }

    fn give_up_after(&self) -> u64 {
        self.network.plan.give_up_ms * MS
    }

    pub(super) fn client_dial(&mut self, app: usize, id: ConnectionId, to: SocketAddr) {
        let hosts = self.hosts.len();
        let host = listener_at(to).filter(|host| *host < hosts);
        let delay = self.connection_delay(app, host.unwrap_or(0));
        let Some(failover) = &mut self.failover else { return };
        let number = failover.next();
        let ppm = failover.plan.after_close_ppm;
        let connection = Connection {
            app,
            id,
            host: host.unwrap_or(0),
            client_open: true,
            after_close: failover.rng.chance(ppm),
            dead: host.is_none(),
            ..Connection::default()
        };
        failover.connections.insert(number, connection);
        failover.apps[app].connections.insert(id, number);
        self.schedule_in(delay, FailoverEvent::DialArrives(number));
    }

    /// Handles a dial that reaches its host. It is accepted, refused, or times out.
    pub(super) fn on_client_dial(&mut self, number: u64) -> CheckResult {
        let Some(connection) = self.connection(number) else {
            return Ok(());
        };
        let &Connection { app, id, host, dead: no_listener, .. } = connection;
        if !connection.client_open {
            self.remove_connection(number);
            return Ok(());
        }
        let timeout = self.give_up_after();
        let open =
            self.is_client_path_open(app, host, true) && self.is_client_path_open(app, host, false);
        let delay = self.connection_delay(app, host);
        if no_listener || !open || !self.hosts[host].is_up() {
            self.counts.add(Count::ClientDialsFailed);
            let Some(failover) = &mut self.failover else { return Ok(()) };
            // If only the process is down, the OS refuses the connection at once. If the machine is
            // down too, the dial times out.
            let silent = !open || failover.rng.one_in(4);
            let wait = if silent { timeout } else { delay };
            if let Some(connection) = failover.connections.get_mut(&number) {
                connection.dead = true;
            }
            self.schedule_in(wait, FailoverEvent::ClosedAtClient(number));
            return Ok(());
        }
        let process = self.process_of(host);
        if let Some(connection) =
            self.failover.as_mut().and_then(|f| f.connections.get_mut(&number))
        {
            (connection.process, connection.host_open) = (Some(process), true);
        }
        self.counts.add(Count::ClientConnections);
        self.on_client_accepted(number);
        self.deliver_to_client(app, Input::Accepted(id))
    }

    /// Sends a message from a client to a host.
    pub(super) fn send_to_host(&mut self, app: usize, id: ConnectionId, message: ToServer) {
        let Some(failover) = &mut self.failover else { return };
        let Some(number) = failover.apps[app].connections.get(&id).copied() else { return };
        if self.draw_connection_reset(number) {
            return;
        }
        let Some(connection) = self.connection(number) else {
            return;
        };
        if connection.dead {
            return;
        }
        let host = connection.host;
        let is_stalled = !connection.to_host.is_empty();
        let ends = (Lane::Failover(app), Lane::Host(host));
        let trace_id = self.trace.record_client_message(self.now, ends, &message);
        if is_stalled || !self.is_client_path_open(app, host, true) {
            return self.stall_connection(number, TO_HOST, |connection| {
                connection.to_host.push_back((message, trace_id))
            });
        }
        self.schedule_at_host(number, message, trace_id);
    }

    /// Sends a message from a host to a client.
    pub(super) fn send_to_client(&mut self, number: u64, message: ToClient) {
        if self.draw_connection_reset(number) {
            return;
        }
        let Some(connection) = self.connection(number) else {
            return;
        };
        if connection.dead || !connection.host_open {
            return;
        }
        let (app, host) = (connection.app, connection.host);
        let is_stalled = !connection.to_client.is_empty();
        let ends = (Lane::Host(host), Lane::Failover(app));
        let trace_id = self.trace.record_client_message(self.now, ends, &message);
        if is_stalled || !self.is_client_path_open(app, host, false) {
            return self.stall_connection(number, TO_CLIENT, |connection| {
                connection.to_client.push_back((message, trace_id))
            });
        }
        self.schedule_at_client(number, message, trace_id);
    }

    fn schedule_at_host(&mut self, number: u64, message: ToServer, trace_id: Option<MessageId>) {
        let at = self.draw_arrival_time(number, TO_HOST);
        self.queue.push(at, FailoverEvent::AtHost(number, Box::new(message), trace_id).into());
    }

    fn schedule_at_client(&mut self, number: u64, message: ToClient, trace_id: Option<MessageId>) {
        let at = self.draw_arrival_time(number, TO_CLIENT);
        let Some(connection) = self.connection(number) else {
            return;
        };
        let (app, id, message) = (connection.app, connection.id, Box::new(message));
        let event = FailoverEvent::AtClient { connection: number, app, id, message, trace_id };
        self.queue.push(at, event.into());
    }

    /// Draws the arrival time of a message sent now, after all earlier messages in the same
    /// direction.
    fn draw_arrival_time(&mut self, number: u64, direction: usize) -> u64 {
        let Some(connection) = self.connection(number) else {
            return self.now;
        };
        let (app, host) = (connection.app, connection.host);
        let mut at = self.now + self.connection_delay(app, host);
        let fault_free = self.fault_free.is_some();
        let Some(failover) = &mut self.failover else { return at };
        let ppm = failover.plan.late_ppm;
        if !fault_free && failover.rng.chance(ppm) {
            at += failover.rng.between(100 * MS, 1_000 * MS);
        }
        if let Some(connection) = failover.connections.get_mut(&number) {
            at = at.max(connection.next_arrival[direction]);
            connection.next_arrival[direction] = at + 1;
        }
        at
    }

    /// Randomly resets a connection on a send. Returns whether it did.
    fn draw_connection_reset(&mut self, number: u64) -> bool {
        let fault_free = self.fault_free.is_some();
        let Some(failover) = &mut self.failover else { return false };
        let ppm = failover.plan.reset_ppm;
        let breaks = !fault_free && failover.rng.chance(ppm);
        if breaks {
            self.reset_connection(number);
        }
        breaks
    }

    /// Breaks a connection, losing the messages in flight. Each end notices after its own delay.
    pub(super) fn reset_connection(&mut self, number: u64) {
        let timeout = self.give_up_after();
        let Some(failover) = &mut self.failover else { return };
        let half_open = failover.rng.one_in(4);
        let soon = [failover.rng.below(5 * MS), failover.rng.below(5 * MS)];
        let Some(connection) =
            failover.connections.get_mut(&number).filter(|connection| !connection.dead)
        else {
            return;
        };
        connection.dead = true;
        connection.to_host.clear();
        connection.to_client.clear();
        self.counts.add(Count::ClientConnectionsLost);
        let at = self.now + if half_open { timeout } else { soon[0] };
        self.queue.push(at, FailoverEvent::ClosedAtClient(number).into());
        self.schedule_in(soon[1], FailoverEvent::ClosedAtHost(number));
    }

    fn stall_connection(
        &mut self,
        number: u64,
        direction: usize,
        enqueue: impl FnOnce(&mut Connection),
    ) {
        let now = self.now;
        let Some(failover) = &mut self.failover else { return };
        let wait = failover.rng.between(100 * MS, 300 * MS);
        let Some(connection) = failover.connections.get_mut(&number) else { return };
        let waiting = connection.to_host.len() + connection.to_client.len();
        let first = if direction == TO_HOST {
            connection.to_host.is_empty()
        } else {
            connection.to_client.is_empty()
        };
        if first {
            connection.stalled_since[direction] = now;
            let retry = FailoverEvent::Retransmit(number, direction == TO_HOST);
            self.queue.push(now + wait, retry.into());
        }
        enqueue(connection);
        if waiting >= STALLED_MAX {
            self.reset_connection(number);
        }
    }

    /// Retries the messages blocked by a partition, or resets the connection if they have waited
    /// too long.
    pub(super) fn retransmit_connection(&mut self, number: u64, to_host: bool) {
        let give_up = self.give_up_after();
        let now = self.now;
        let Some(connection) = self.connection(number) else {
            return;
        };
        let direction = if to_host { TO_HOST } else { TO_CLIENT };
        let waited = now - connection.stalled_since[direction];
        if connection.dead {
            return;
        }
        if self.is_client_path_open(connection.app, connection.host, to_host) {
            let Some(failover) = &mut self.failover else { return };
            let Some(connection) = failover.connections.get_mut(&number) else { return };
            if to_host {
                for (message, trace_id) in std::mem::take(&mut connection.to_host) {
                    self.schedule_at_host(number, message, trace_id);
                }
            } else {
                for (message, trace_id) in std::mem::take(&mut connection.to_client) {
                    self.schedule_at_client(number, message, trace_id);
                }
            }
        } else if waited > give_up {
            self.reset_connection(number);
        } else {
            let retry = now + (waited / 2).clamp(100 * MS, 2_000 * MS);
            self.queue.push(retry, FailoverEvent::Retransmit(number, to_host).into());
        }
    }

    /// Closes the client's end of a connection.
    pub(super) fn client_close(&mut self, app: usize, id: ConnectionId) {
        let Some(failover) = &mut self.failover else { return };
        let Some(number) = failover.apps[app].connections.remove(&id) else { return };
        let Some(connection) = failover.connections.get_mut(&number) else { return };
        connection.client_open = false;
        connection.to_host.clear();
        let (host, host_notices) = (connection.host, connection.host_open && !connection.dead);
        if !host_notices {
            if connection.process.is_some() && !connection.host_open {
                self.remove_connection(number);
            }
            return;
        }
        let delay = self.connection_delay(app, host);
        let wait =
            if self.is_client_path_open(app, host, true) { delay } else { self.give_up_after() };
        let entry = self.connection(number);
        let at =
            entry.map_or(0, |connection| connection.next_arrival[TO_HOST]).max(self.now + wait);
        self.queue.push(at, FailoverEvent::ClosedAtHost(number).into());
    }

    /// Handles a message that arrives at a client.
    pub(super) fn on_message_at_client(
        &mut self,
        number: u64,
        (app_index, id): (usize, ConnectionId),
        (message, trace_id): (ToClient, Option<MessageId>),
    ) -> CheckResult {
        let Some(failover) = &self.failover else { return Ok(()) };
        let connection = failover.connections.get(&number);
        let app = &failover.apps[app_index];
        let is_known = app.connections.contains_key(&id);
        let broken = connection.is_some_and(|connection| connection.dead && connection.client_open);
        let drops_late = connection.is_none_or(|connection| !connection.after_close);
        let lost = app.reported_closed.contains(&id) || broken || (!is_known && drops_late);
        let outcome = if lost { DeliveryOutcome::NoReceiver } else { DeliveryOutcome::Arrived };
        self.trace.record_delivery(self.now, trace_id, Lane::Failover(app_index), outcome);
        if lost {
            return Ok(());
        }
        if !is_known {
            self.counts.add(Count::ClientLate);
        }
        self.receive_at_client(app_index, id, message)
    }

    /// Handles a client noticing that a connection has closed.
    pub(super) fn on_closed_at_client(&mut self, number: u64) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let Some(connection) = failover.connections.get_mut(&number) else { return Ok(()) };
        let (app_index, id, open) = (connection.app, connection.id, connection.client_open);
        connection.client_open = false;
        connection.dead = true;
        if !connection.host_open {
            failover.connections.remove(&number);
        }
        let app = &mut failover.apps[app_index];
        if !open || app.connections.remove(&id).is_none() {
            return Ok(());
        }
        app.reported_closed.insert(id);
        trace_client!(self, app_index, "loses connection {}", id.0);
        self.deliver_to_client(app_index, Input::Closed(id))
    }

    fn remove_connection(&mut self, number: u64) {
        if let Some(failover) = &mut self.failover {
            failover.connections.remove(&number);
        }
    }

    /// Closes the host's end of a connection. The client notices after a network delay or, if
    /// `silent` or partitioned, after a timeout.
    pub(super) fn host_close(&mut self, number: u64, silent: bool) {
        let timeout = self.give_up_after();
        let Some(connection) = self.connection(number) else {
            return;
        };
        let (app, host, dead) = (connection.app, connection.host, connection.dead);
        let client_notices = self.is_client_path_open(app, host, false) && !silent;
        let delay = self.connection_delay(app, host);
        let Some(failover) = &mut self.failover else { return };
        let abrupt = failover.rng.one_in(4);
        let Some(connection) = failover.connections.get_mut(&number) else { return };
        connection.host_open = false;
        connection.dead |= abrupt || silent;
        connection.to_client.clear();
        if dead {
            // The connection was already broken, so the client's notification is already scheduled.
            return;
        }
        let notice_at = self.now + if client_notices { delay } else { timeout };
        let at = if connection.dead {
            notice_at
        } else {
            notice_at.max(connection.next_arrival[TO_CLIENT])
        };
        self.queue.push(at, FailoverEvent::ClosedAtClient(number).into());
    }
}
