//! The background task that drives the client's pure state machine with connections, timers and
//! application requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::time::Time;
use quorate_sql::client::{
    Client as Machine, ConnectionId, Event, Input, Layout, Output, TicketId, ToClient, ToServer,
};
use quorate_sql::copy_report::{CopyReport, CopyState};
use quorate_sql::{Request, Response};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::connection::{self, CONNECTION_EVENTS_MAX, ConnectSettings, ConnectionEvent};
use super::reach::Reach;

/// A request from the application to the driver.
#[derive(Debug)]
pub(super) enum DriverRequest {
    Request(Box<Request>, oneshot::Sender<Response>),
    /// A request whose response is discarded.
    Detached(Box<Request>),
}

/// The client's current view of the cluster and of its own connections.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterView {
    /// The latest known cluster layout.
    pub layout: Arc<Layout>,
    /// The copies that are not complete, by log and server, as reported by the current server.
    /// [`ClusterView::copies`] returns the same with names.
    pub incomplete_copies: Arc<Vec<(LogId, NodeId, CopyReport)>>,
    /// The server that gets the requests which do not go straight to an owner, or `None` if the client
    /// is not connected.
    pub current_server: Option<NodeId>,
    /// The most recent connection error for each address that failed.
    pub connection_errors: BTreeMap<SocketAddr, String>,
    /// The reason, if the cluster has permanently rejected this client.
    pub rejection_reason: Option<String>,
}

/// A copy of a shard that is not complete, for example because it is still being transferred.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncompleteCopy {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// The name of the shard within its database, such as `main`.
    pub shard: String,
    /// The name of the server that holds the copy, or a prefix of its id if it has left the
    /// cluster.
    pub server: String,
    /// The log sequence number: the index of the last log entry applied to the copy.
    pub lsn: u64,
    /// The state of the copy, including size, progress and rate during a transfer.
    pub state: CopyState,
}

impl ClusterView {
    /// Returns the copies that are waiting or being transferred, sorted by database, shard and
    /// server. The server updates this information every second.
    #[must_use]
    pub fn copies(&self) -> Vec<IncompleteCopy> {
        let named = self.incomplete_copies.iter().filter_map(|(log, node, report)| {
            let shard = self.layout.shards.iter().find(|shard| shard.log == *log)?;
            Some(IncompleteCopy {
                database: shard.database.clone(),
                shard: shard.name.clone(),
                server: self.layout.name_of(*node),
                lsn: report.applied.0,
                state: report.state.clone(),
            })
        });
        let mut copies: Vec<IncompleteCopy> = named.collect();
        copies.sort_by(|a, b| {
            (&a.database, &a.shard, &a.server).cmp(&(&b.database, &b.shard, &b.server))
        });
        copies
    }

    /// Formats the connection errors as one line, which is empty if there are none.
    #[must_use]
    pub fn connection_errors(&self) -> String {
        let problem = |(address, reason): (&SocketAddr, &String)| format!("{address}: {reason}");
        self.connection_errors.iter().map(problem).collect::<Vec<_>>().join("; ")
    }
}

/// Maximum number of addresses for which a connection error is kept.
const CONNECTION_ERRORS_MAX: usize = 64;

/// Requests whose callers stopped waiting are purged once per this many requests, and on each timer.
const PURGE_INTERVAL_REQUESTS: u64 = 64;

/// A connection that the state machine has opened and not yet closed.
struct Connection {
    /// The address under which its errors are reported. Those of a direct connection to an owner are
    /// not, because the current server takes its requests.
    reported_as: Option<SocketAddr>,
    sender: mpsc::UnboundedSender<ToServer>,
    /// Whether any message was received on this connection.
    has_received: bool,
}

/// Interval at which host names are resolved again while the client has no server.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// Resolves the configured host names periodically, because their addresses can change while all
/// servers are down.
pub(super) struct SeedResolver {
    servers: Arc<[(String, u16)]>,
    known_layout: Arc<Layout>,
    due: Instant,
    in_flight: Option<JoinHandle<Option<BTreeMap<SocketAddr, String>>>>,
}

impl SeedResolver {
    pub(super) fn new(servers: Vec<(String, u16)>, known_layout: Arc<Layout>) -> Self {
        let due = Instant::now() + RESOLVE_INTERVAL;
        Self { servers: servers.into(), known_layout, due, in_flight: None }
    }

    /// The addresses to start from: the `resolved` names and the servers of the known layout.
    pub(super) fn seeds(&self, resolved: &BTreeMap<SocketAddr, String>) -> Vec<SocketAddr> {
        let known = self.known_layout.servers.iter().filter_map(|server| server.address);
        resolved.keys().copied().chain(known).collect()
    }

    /// Waits until the next lookup is due and retries until a name resolves. Cancel safe.
    async fn resolve_again(&mut self) -> BTreeMap<SocketAddr, String> {
        loop {
            if self.in_flight.is_none() {
                tokio::time::sleep_until(self.due.into()).await;
            }
            let servers = self.servers.clone();
            let spawn_lookup = || tokio::spawn(async move { super::resolve(&servers).await.ok() });
            let resolved = self.in_flight.get_or_insert_with(spawn_lookup).await;
            self.in_flight = None;
            self.due = Instant::now() + RESOLVE_INTERVAL;
            if let Ok(Some(resolved)) = resolved {
                return resolved;
            }
        }
    }
}

pub(super) struct Driver {
    machine: Machine,
    started_at: Instant,
    settings: ConnectSettings,
    reach: Reach,
    resolver: SeedResolver,
    requests: mpsc::Receiver<DriverRequest>,
    events: mpsc::Receiver<ConnectionEvent>,
    event_sender: mpsc::Sender<ConnectionEvent>,
    connections: BTreeMap<ConnectionId, Connection>,
    pending: BTreeMap<TicketId, oneshot::Sender<Response>>,
    last_ticket: u64,
    view: watch::Sender<ClusterView>,
    /// Not part of the view, whose watchers would wake for every transaction.
    pub(super) has_transaction: Arc<AtomicBool>,
}

impl Driver {
    pub(super) fn new(
        machine: Machine,
        settings: ConnectSettings,
        reach: Reach,
        resolver: SeedResolver,
        requests: mpsc::Receiver<DriverRequest>,
        view: watch::Sender<ClusterView>,
    ) -> Self {
        let (event_sender, events) = mpsc::channel(CONNECTION_EVENTS_MAX);
        Self {
            machine,
            started_at: Instant::now(),
            settings,
            reach,
            resolver,
            requests,
            events,
            event_sender,
            connections: BTreeMap::new(),
            pending: BTreeMap::new(),
            last_ticket: 0,
            view,
            has_transaction: Arc::default(),
        }
    }

    /// Runs until all client handles are dropped. Requests still in flight are abandoned.
    pub(super) async fn run(mut self) {
        // Almost every message postpones the deadline, and setting a timer takes one of the runtime's locks. The
        // timer is therefore only brought forward, and set again if it has fired too early.
        let (mut timer, mut timer_due) = (pin!(tokio::time::sleep(Duration::MAX)), None);
        loop {
            self.process_outputs();
            let due = self.machine.next_timeout();
            if let Some(at) = due.filter(|at| timer_due.is_none_or(|set| *at < set)) {
                timer.set(tokio::time::sleep(at.since(self.now())));
                timer_due = due;
            }
            let disconnected = self.view.borrow().current_server.is_none();
            tokio::select! {
                biased;
                event = self.events.recv() => match event {
                    Some(event) => self.on_connection_event(event),
                    None => return,
                },
                request = self.requests.recv() => match request {
                    Some(request) => self.on_request(request),
                    None => return,
                },
                () = &mut timer, if due.is_some() => {
                    if timer_due.take() == due {
                        self.purge_abandoned();
                        self.handle(Input::Timer);
                    }
                }
                names = self.resolver.resolve_again(), if disconnected => {
                    let seeds = self.resolver.seeds(&names);
                    self.settings.names = Arc::new(names);
                    self.settings.reload_trust_roots();
                    self.handle(Input::Seeds(seeds));
                }
            }
        }
    }

    fn now(&self) -> Time {
        Time::ZERO + self.started_at.elapsed()
    }

    fn handle(&mut self, input: Input) {
        self.machine.handle(self.now(), input);
        self.has_transaction.store(self.machine.has_open_transaction(), Ordering::Release);
    }

    fn on_request(&mut self, request: DriverRequest) {
        self.last_ticket += 1;
        let ticket = TicketId(self.last_ticket);
        let request = match request {
            DriverRequest::Request(request, answer) => {
                self.pending.insert(ticket, answer);
                request
            }
            DriverRequest::Detached(request) => request,
        };
        self.handle(Input::Request(ticket, *request));
        if self.last_ticket.is_multiple_of(PURGE_INTERVAL_REQUESTS) {
            self.purge_abandoned();
        }
    }

    /// Forgets the requests whose callers have stopped waiting.
    fn purge_abandoned(&mut self) {
        let abandoned: Vec<TicketId> =
            self.pending.iter().filter(|(_, w)| w.is_closed()).map(|(t, _)| *t).collect();
        for ticket in abandoned {
            self.pending.remove(&ticket);
            self.handle(Input::Cancel(ticket));
        }
    }

    fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Message(id, message) => {
                let Some(connection) = self.connections.get_mut(&id) else { return };
                connection.has_received = true;
                if let ToClient::Refused { reason, .. } = &message {
                    let (address, reason) = (connection.reported_as, reason.clone());
                    self.record_connection_error(address, reason);
                }
                self.handle(Input::Received(id, message));
            }
            ConnectionEvent::Accepted(id) => {
                // The caller may give up before the handshake does, and then needs a reason.
                let address =
                    self.connections.get(&id).and_then(|connection| connection.reported_as);
                let lacks_reason = |address: &SocketAddr| {
                    let view = self.view.borrow();
                    view.current_server.is_none() && !view.connection_errors.contains_key(address)
                };
                self.record_connection_error(
                    address.filter(lacks_reason),
                    "no response".to_owned(),
                );
                self.handle(Input::Accepted(id));
            }
            ConnectionEvent::Progress(id) => self.handle(Input::Progress(id)),
            ConnectionEvent::Closed(id, reason) => {
                let Some(connection) = self.connections.remove(&id) else { return };
                self.record_connection_error(connection.reported_as, reason);
                self.handle(Input::Closed(id));
            }
        }
    }

    fn record_connection_error(&self, address: Option<SocketAddr>, reason: String) {
        let Some(address) = address else { return };
        self.view.send_modify(|view| {
            if view.connection_errors.len() < CONNECTION_ERRORS_MAX
                || view.connection_errors.contains_key(&address)
            {
                view.connection_errors.insert(address, reason);
            }
        });
    }

    fn process_outputs(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Dial(id, address) => {
                    let reported_as = (!self.machine.is_direct(id)).then_some(address);
                    if let Err(reason) = self.reach.check(address, &self.settings.names) {
                        self.record_connection_error(reported_as, reason.to_owned());
                        self.handle(Input::Barred(id));
                        continue;
                    }
                    let (sender, outgoing) = mpsc::unbounded_channel();
                    self.connections
                        .insert(id, Connection { reported_as, sender, has_received: false });
                    let layout = self.view.borrow().layout.clone();
                    let known = [&layout, &self.resolver.known_layout];
                    let name = known.into_iter().find_map(|it| it.certificate_name_at(address));
                    let layout_name = name.map(str::to_owned);
                    let settings = ConnectSettings { layout_name, ..self.settings.clone() };
                    let events = self.event_sender.clone();
                    tokio::spawn(connection::run(id, address, settings, outgoing, events));
                }
                Output::Send(id, message) => {
                    // If the send fails, the connection task reports the closure itself.
                    if let Some(connection) = self.connections.get(&id) {
                        let _ = connection.sender.send(message);
                    }
                }
                Output::Close(id) => {
                    let closed = self.connections.remove(&id);
                    if let Some(connection) = closed.filter(|connection| !connection.has_received) {
                        self.record_connection_error(
                            connection.reported_as,
                            "no response".to_owned(),
                        );
                    }
                }
                Output::Completed(ticket, answer) => {
                    if let Some(caller) = self.pending.remove(&ticket) {
                        _ = caller.send(answer);
                    }
                }
                Output::Event(event) => self.view.send_modify(|view| match event {
                    Event::ServerChanged(node) => {
                        view.current_server = node;
                        if node.is_some() {
                            view.connection_errors.clear();
                            view.rejection_reason = None;
                        }
                    }
                    Event::Refused { reason, permanent } => {
                        view.rejection_reason = permanent.then_some(reason)
                    }
                    Event::Copies(copies) => view.incomplete_copies = Arc::new(copies),
                    Event::Layout(layout) => view.layout = Arc::new(layout),
                }),
            }
        }
    }
}
