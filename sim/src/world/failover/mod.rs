//! Failover clients. Each is a simulated process with core's client state machine, its own clock,
//! connections to the hosts' client ports, and an application that makes requests.
//!
//! All randomness here comes from a dedicated stream, so runs without failover clients are
//! unaffected by this module.

mod app;
mod connections;
mod faults;
mod interactive;
mod liveness;
mod server;

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::client::{
    Client, ClientConfig, ConnectionId, Event, Input, Output, TicketId, ToClient, ToServer,
};
use quorate_node::sql::{Op, Request, SessionId, ShardId, TransactionId};
use quorate_node::{ClusterId, LogId};

use connections::Connection;
pub(super) use connections::client_address;

pub(super) use server::is_failover_request;

use super::{SimEvent, World};
use crate::checks::OperationIntent;
use crate::checks::linearizability::RegisterHistories;
use crate::checks::session_guarantees::{LayoutHistory, SessionGuarantees};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::clock::Clock;
use crate::plan::clock::MS;
use crate::plan::partitions::HOSTS_MAX;
use crate::plan::random::{RngStream, SimRng};
use crate::plan::{AppPlan, FailoverPlan, Plan};
use crate::trace::trace_client;
use crate::view::MessageId;

/// Enough for one transfer, and so little that the journals of abandoned ones are evicted.
const REPLAY_BYTES_MAX: usize = 2048;

/// An event of a failover client or one of its connections. Connections are identified by a
/// run-wide number.
#[derive(Clone, Debug)]
pub(crate) enum FailoverEvent {
    /// A client's process starts.
    Start(usize),
    /// An application may make its next request.
    Turn(usize),
    /// A client's timer fires, unless a newer generation of the timer has been set since.
    Timer { app: usize, generation: u64 },
    /// A client's dial reaches its host.
    DialArrives(u64),
    /// A message arrives at a host.
    AtHost(u64, Box<ToServer>, Option<MessageId>),
    /// A message arrives at a client, which knows the connection as `id`.
    AtClient {
        connection: u64,
        app: usize,
        id: ConnectionId,
        message: Box<ToClient>,
        trace_id: Option<MessageId>,
    },
    /// A client notices that a connection has closed.
    ClosedAtClient(u64),
    /// A host notices that a connection has closed.
    ClosedAtHost(u64),
    /// The messages that a partition blocked are retried, towards the host (true) or the client
    /// (false).
    Retransmit(u64, bool),
    /// The next client fault is injected.
    Fault,
    /// A fault hits a client's open transaction on this shard.
    InterruptTransaction(usize, ShardId),
    /// The client partition with this id heals.
    Heal(u64),
}

impl From<FailoverEvent> for SimEvent {
    fn from(event: FailoverEvent) -> Self {
        Self::Failover(event)
    }
}

/// Identifies a request in a session by shard, session and sequence number.
type SessionRequestId = (ClusterId, LogId, SessionId, u64);

/// An application process with its failover client.
#[derive(Debug)]
struct App {
    plan: AppPlan,
    client: Option<Client>,
    clock: Clock,
    /// The simulated time of the last clock fault.
    jumped_at: u64,
    /// The generation of the current timer.
    generation: u64,
    /// When the current timer fires, in simulated time.
    due: Option<u64>,
    /// The application's pending requests.
    pending: BTreeMap<TicketId, app::AppRequest>,
    /// The connections that the client considers open.
    connections: BTreeMap<ConnectionId, u64>,
    /// Connections reported to the client as closed. No more messages are delivered on them.
    reported_closed: BTreeSet<ConnectionId>,
    /// For each session request sent, its operation id and the connection that it was first sent
    /// on.
    session_requests: BTreeMap<SessionRequestId, (u64, ConnectionId)>,
    /// Whether the client has requested a session before.
    had_session: bool,
    /// Whether the application has to create its table next.
    lacks_table: bool,
    /// The register that it last read, and the value.
    last_read: Option<(i64, i64)>,
    /// The server that the client used most recently.
    current_server: Option<quorate_node::NodeId>,
    layouts: LayoutHistory,
    guarantees: SessionGuarantees,
    /// The number of consecutive failed requests in the fault-free phase.
    consecutive_failures: u32,
    /// `Ok` once a write has succeeded in the fault-free phase, otherwise the last error.
    final_write: Result<(), String>,
}

/// All failover clients of a run, with their connections.
#[derive(Debug)]
pub(crate) struct FailoverClients {
    plan: FailoverPlan,
    rng: SimRng,
    apps: Vec<App>,
    connections: BTreeMap<u64, Connection>,
    last_id: u64,
    servers: Vec<server::HostConnections>,
    /// Client requests that are pending at nodes, by command id.
    pending: BTreeMap<u64, server::ServerRequest>,
    /// The base delay between each client and each host.
    base_delay: Vec<[u64; HOSTS_MAX]>,
    partitions: Vec<faults::ClientPartition>,
    /// The register in use, by database and shard.
    registers: BTreeMap<(u8, &'static str), i64>,
    /// The register histories for the linearizability check.
    pub(super) histories: RegisterHistories,
    /// Keys whose insertion definitely failed.
    rejected_keys: BTreeSet<i64>,
    /// The transactions whose application has sent a second commit.
    repeated_commits: BTreeSet<TransactionId>,
    /// The shard that sent the reply currently being delivered to a client.
    replying_shard: Option<ShardId>,
}

impl FailoverClients {
    /// Creates the failover clients of a plan, if it has any.
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let config = plan.failover.clone()?;
        let mut rng = SimRng::new(plan.seed ^ 0xc11e, RngStream::Failover);
        let mut base_delay = Vec::new();
        let mut apps = Vec::new();
        for app in &config.apps {
            let (low, high) = (plan.network.delay_min_us, plan.network.delay_max_us);
            base_delay.push(std::array::from_fn(|_| rng.between(low, high) * 1_000));
            apps.push(App {
                plan: app.clone(),
                client: None,
                clock: Clock::new(rng.below(1 << 50), app.drift_ppm),
                generation: 0,
                jumped_at: 0,
                due: None,
                pending: BTreeMap::new(),
                connections: BTreeMap::new(),
                reported_closed: BTreeSet::new(),
                session_requests: BTreeMap::new(),
                had_session: false,
                lacks_table: true,
                last_read: None,
                current_server: None,
                layouts: LayoutHistory::default(),
                guarantees: SessionGuarantees::default(),
                consecutive_failures: 0,
                final_write: match app.unknown_user {
                    true => Ok(()),
                    false => Err("no request has completed yet".to_owned()),
                },
            });
        }
        let hosts = plan.hosts.len();
        Some(Self {
            plan: config,
            rng,
            apps,
            connections: BTreeMap::new(),
            last_id: 0,
            servers: (0..hosts).map(|_| server::HostConnections::default()).collect(),
            pending: BTreeMap::new(),
            base_delay,
            partitions: Vec::new(),
            registers: BTreeMap::new(),
            histories: RegisterHistories::default(),
            rejected_keys: BTreeSet::new(),
            repeated_commits: BTreeSet::new(),
            replying_shard: None,
        })
    }

    /// The hash of all random draws so far.
    pub(super) fn rng_hash(&self) -> u64 {
        self.rng.hash()
    }

    fn next(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns a unique key or value, disjoint from those of direct clients.
    fn unique(&mut self) -> i64 {
        (1 << 40) + i64::try_from(self.next()).unwrap_or(i64::MAX >> 2)
    }
}

impl World {
    /// Schedules the start of each client and the first client fault.
    pub(super) fn begin_failover(&mut self) {
        let Some(failover) = &mut self.failover else { return };
        let starts: Vec<u64> = failover.apps.iter().map(|app| app.plan.start_at).collect();
        let fault = (failover.plan.fault_every_ms > 0)
            .then(|| 1 + failover.rng.long_tailed(failover.plan.fault_every_ms * MS));
        for (app, at) in starts.into_iter().enumerate() {
            self.queue.push(at, FailoverEvent::Start(app).into());
        }
        if let Some(at) = fault {
            self.queue.push(at, FailoverEvent::Fault.into());
        }
    }

    pub(super) fn handle_failover_event(&mut self, event: FailoverEvent) -> CheckResult {
        match event {
            FailoverEvent::Start(app) => self.start_app(app)?,
            FailoverEvent::Turn(app) => self.app_turn(app)?,
            FailoverEvent::Timer { app, generation } => {
                let Some(entry) = self.failover.as_mut().and_then(|f| f.apps.get_mut(app)) else {
                    return Ok(());
                };
                if entry.generation != generation {
                    return Ok(());
                }
                entry.due = None;
                self.deliver_to_client(app, Input::Timer)?;
            }
            FailoverEvent::DialArrives(connection) => self.on_client_dial(connection)?,
            FailoverEvent::AtHost(connection, message, trace_id) => {
                self.on_message_at_host(connection, *message, trace_id)?;
            }
            FailoverEvent::AtClient { connection, app, id, message, trace_id } => {
                self.on_message_at_client(connection, (app, id), (*message, trace_id))?;
            }
            FailoverEvent::ClosedAtClient(connection) => self.on_closed_at_client(connection)?,
            FailoverEvent::ClosedAtHost(connection) => self.on_closed_at_host(connection)?,
            FailoverEvent::Retransmit(connection, to_host) => {
                self.retransmit_connection(connection, to_host)
            }
            FailoverEvent::Fault => self.inject_client_fault(),
            FailoverEvent::InterruptTransaction(app, shard) => {
                self.interrupt_transaction(app, shard)?;
            }
            FailoverEvent::Heal(cut) => {
                if let Some(failover) = &mut self.failover {
                    failover.partitions.retain(|entry| entry.number != cut);
                }
            }
        }
        Ok(())
    }

    fn start_app(&mut self, app_index: usize) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let seed = failover.rng.seed();
        let app = &mut failover.apps[app_index];
        let plan = &app.plan;
        let seeds = plan.seeds.iter().map(|host| connections::client_address(*host)).collect();
        let config = ClientConfig {
            strategy: plan.strategy,
            data_center: plan.data_center.map(str::to_owned),
            requests_max: plan.requests_max,
            ping_interval: plan.ping,
            keeps_alive: app_index.is_multiple_of(2),
            idle_timeout: plan.idle_timeout,
            dial_stagger: plan.idle_timeout / 5,
            backoff_max: plan.backoff_max,
            replay_bytes_max: REPLAY_BYTES_MAX,
            limits: self.plan.failover.as_ref().map(|plan| plan.client_limits).unwrap_or_default(),
            ..ClientConfig::new(seeds)
        };
        app.client = Some(Client::new(config, seed, app.clock.local(self.now)));
        let first = failover.rng.long_tailed(failover.apps[app_index].plan.every_ms * MS);
        trace_client!(self, app_index, "starts");
        self.queue.push(self.now + first, FailoverEvent::Turn(app_index).into());
        self.drain_client_outputs(app_index)
    }

    /// Delivers an input to a client's state machine and executes its outputs.
    fn deliver_to_client(&mut self, app_index: usize, input: Input) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let app = &mut failover.apps[app_index];
        let local = app.clock.local(self.now);
        let Some(client) = app.client.as_mut() else { return Ok(()) };
        if let Input::Received(_, ToClient::Progress(_)) = input {
            // The client adds its own failover time to the server's grace period.
            let until = local + quorate_node::shard::PROGRESS_GRACE * 2;
            app.pending
                .values_mut()
                .for_each(|request| request.deadline = request.deadline.max(until));
        }
        client.handle(local, input);
        self.fingerprint.word(0x700 + app_index as u64);
        self.drain_client_outputs(app_index)
    }

    fn drain_client_outputs(&mut self, app_index: usize) -> CheckResult {
        let mut outputs = 0;
        loop {
            let client = self.failover.as_mut().and_then(|f| f.apps[app_index].client.as_mut());
            let Some(output) = client.and_then(Client::poll_output) else { break };
            outputs += 1;
            self.execute_client_output(app_index, output)?;
        }
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let bound = 4 * failover.apps[app_index].plan.requests_max + 64;
        ensure(outputs <= bound, "queue-unbounded", || {
            format!("client {app_index} produces {outputs} outputs for one input")
        })?;
        self.check_client_bounds(app_index)?;
        self.set_client_timer(app_index);
        Ok(())
    }

    fn set_client_timer(&mut self, app_index: usize) {
        let Some(failover) = &mut self.failover else { return };
        let app = &mut failover.apps[app_index];
        let due = app.client.as_ref().and_then(Client::next_timeout);
        let due = due.map(|local| app.clock.world(local).max(self.now));
        let late = |at: u64| at.saturating_add(self.plan.clocks.lateness(at));
        let due = due.filter(|at| *at < u64::MAX / 2).map(late);
        if due == app.due {
            return;
        }
        app.due = due;
        app.generation += 1;
        if let Some(at) = due {
            let generation = app.generation;
            self.queue.push(at, FailoverEvent::Timer { app: app_index, generation }.into());
        }
    }

    /// Checks that a client's internal queues are bounded and that it tracks exactly the
    /// application's pending requests.
    fn check_client_bounds(&self, app_index: usize) -> CheckResult {
        let Some(failover) = &self.failover else { return Ok(()) };
        let app = &failover.apps[app_index];
        let Some(client) = &app.client else { return Ok(()) };
        let usage = client.usage();
        let requests_limit = app.plan.requests_max;
        let bounds = [
            ("requests", usage.requests, requests_limit),
            ("requests in flight", usage.in_flight, requests_limit + 8),
            ("queued requests", usage.ready, requests_limit),
            ("connections", usage.connections, HOSTS_MAX + 8),
            ("known addresses", usage.addresses, 3 * HOSTS_MAX),
            ("sessions", usage.sessions, 3 * requests_limit + 8),
            ("bytes in journals", usage.journal_bytes, 16 * REPLAY_BYTES_MAX),
        ];
        match bounds.iter().find(|(_, length, bound)| length > bound) {
            None if app.pending.len() + usage.reclaims == usage.requests => Ok(()),
            None => {
                let detail = format!(
                    "client {app_index} tracks {} requests, but its application is waiting for {}",
                    usage.requests,
                    app.pending.len()
                );
                Err(Violation::new("request-unanswered", detail))
            }
            Some((resource, length, bound)) => {
                let detail =
                    format!("client {app_index} has {length} {resource}, but the limit is {bound}");
                Err(Violation::new("queue-unbounded", detail))
            }
        }
    }

    fn execute_client_output(&mut self, app_index: usize, output: Output) -> CheckResult {
        if let Output::Event(event) = &output {
            self.trace.narrate(self.now, |narrator| narrator.on_client_event(app_index, event));
        }
        match output {
            Output::Dial(id, address) => {
                trace_client!(self, app_index, "dials {address} as connection {}", id.0);
                self.client_dial(app_index, id, address);
            }
            Output::Send(id, message) => {
                self.record_session_request(app_index, id, &message)?;
                self.send_to_host(app_index, id, message);
            }
            Output::Close(id) => {
                trace_client!(self, app_index, "closes connection {}", id.0);
                self.client_close(app_index, id);
            }
            Output::Completed(ticket, response) => {
                self.on_app_response(app_index, ticket, &response)?
            }
            Output::Event(Event::ServerChanged(node)) => {
                trace_client!(self, app_index, "uses {node:?}");
                let Some(failover) = &mut self.failover else { return Ok(()) };
                let app = &mut failover.apps[app_index];
                if node.is_some() && app.current_server.is_some() && app.current_server != node {
                    self.counts.add(Count::ClientSwitches);
                }
                app.current_server = node.or(app.current_server);
            }
            Output::Event(Event::Refused { reason, .. }) => {
                let Some(failover) = &self.failover else { return Ok(()) };
                ensure(failover.apps[app_index].plan.unknown_user, "client-refused", || {
                    format!("client {app_index} has a valid user but was refused: {reason}")
                })?;
                self.counts.add(Count::UnknownUsersRefused);
            }
            Output::Event(Event::Copies(copies)) => {
                trace_client!(self, app_index, "learns copy statuses {copies:?}");
                self.counts.add(Count::ClientCopies);
            }
            Output::Event(Event::Layout(layout)) => {
                trace_client!(
                    self,
                    app_index,
                    "learns layout version {} of {:?}",
                    layout.version,
                    layout.cluster
                );
                self.counts.add(Count::ClientLayouts);
                let Some(failover) = &mut self.failover else { return Ok(()) };
                failover.apps[app_index].layouts.check_update(&layout)?;
                self.checks.check_layout(&layout)?;
            }
        }
        Ok(())
    }

    /// Checks and records a session request that a client sends, for the exactly-once checks.
    fn record_session_request(
        &mut self,
        app_index: usize,
        id: ConnectionId,
        message: &ToServer,
    ) -> CheckResult {
        let ToServer::Sql { id: number, request: Request { op, transaction, .. } } = message else {
            return Ok(());
        };
        trace_client!(
            self,
            app_index,
            "sends {number} on connection {}: {op:?} {transaction:?}",
            id.0
        );
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let app = &mut failover.apps[app_index];
        let key = match op {
            Op::IdempotentWrite(key) | Op::Commit(_, _, Some(key), _) => key,
            Op::OpenSession => {
                if std::mem::replace(&mut app.had_session, true) {
                    self.counts.add(Count::ClientSessionsReopened);
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        let current = |id| Some(app.client.as_ref()?.current_transaction(id));
        let request = app.pending.values().find(|request| match (op, &request.transfer) {
            (Op::Commit(txn, ..), Some(transfer)) => {
                transfer.transaction.and_then(current) == Some(*txn)
            }
            (Op::Commit(..), None) | (_, Some(_)) => false,
            (_, None) => request.statements == transaction.statements(),
        });
        let Some(request) = request else {
            let detail = format!(
                "client {app_index} sends {message:?}, which matches no pending application request"
            );
            return Err(Violation::new("sent-without-request", detail));
        };
        let request_id = (key.cluster, key.log, key.session, key.sequence);
        let first = app.session_requests.entry(request_id).or_insert((request.operation, id));
        ensure(first.0 == request.operation, "sequence-used-twice", || {
            format!("client {app_index} reuses {request_id:?} for a different request: {message:?}")
        })?;
        if first.1 != id {
            self.counts.add(Count::ClientReplays);
        }
        let intent = OperationIntent { operation: request.operation, counter: request.counter };
        self.checks.record_send(key, intent);
        Ok(())
    }
}
