//! The background task that drives the client's pure state machine with connections, timers and
//! application requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::client::{
    Answer, Client as Machine, ConnectionId, Done, Event, Input, Kind, Layout, Output, Request,
    TicketId, ToClient, ToServer,
};
use quorate_core::copies::{CopyReport, CopyState};
use quorate_core::engine::Transaction;
use quorate_core::shard::TransactionId;
use quorate_core::{LogId, NodeId, Time};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::connection::{self, ARRIVALS_MAX, Arrival, Way};

/// A request from the application to the driver.
#[derive(Debug)]
pub(super) enum Ask {
    Request(Box<Request>, oneshot::Sender<Answer>),
    /// A request whose response is discarded.
    Post(Box<Request>),
}

/// The client's current view of the cluster and of its own connections.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// The latest known cluster layout.
    pub layout: Arc<Layout>,
    /// The copies that are not complete, by log and server, as reported by the current server.
    /// [`View::copies`] returns the same with names.
    pub unwhole: Arc<Vec<(LogId, NodeId, CopyReport)>>,
    /// The server that the client is using, or `None` if it is not connected.
    pub using: Option<NodeId>,
    /// The most recent connection error for each address that failed.
    pub problems: BTreeMap<SocketAddr, String>,
    /// The reason, if the cluster has permanently rejected this client.
    pub refused: Option<String>,
}

/// A copy of a shard that is not complete, for example because it is still being transferred.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyNews {
    /// The database name.
    pub database: String,
    /// The shard name.
    pub shard: String,
    /// The name of the server that holds the copy, or a prefix of its id if it has left the
    /// cluster.
    pub server: String,
    /// The log sequence number: the index of the last log entry applied to the copy.
    pub lsn: u64,
    /// The state of the copy, including size, progress and rate during a transfer.
    pub state: CopyState,
}

impl View {
    /// Returns the copies that are waiting or being transferred, sorted by database, shard and
    /// server. The server updates this information every second.
    #[must_use]
    pub fn copies(&self) -> Vec<CopyNews> {
        let named = self.unwhole.iter().filter_map(|(log, node, report)| {
            let shard = self.layout.shards.iter().find(|shard| shard.log == *log)?;
            Some(CopyNews {
                database: shard.database.clone(),
                shard: shard.name.clone(),
                server: self.layout.name_of(*node),
                lsn: report.applied.0,
                state: report.state.clone(),
            })
        });
        let mut all: Vec<CopyNews> = named.collect();
        all.sort_by(|a, b| {
            (&a.database, &a.shard, &a.server).cmp(&(&b.database, &b.shard, &b.server))
        });
        all
    }

    /// Formats the connection errors as one line, which is empty if there are none.
    #[must_use]
    pub fn problems(&self) -> String {
        let problem = |(address, why): (&SocketAddr, &String)| format!("{address}: {why}");
        self.problems.iter().map(problem).collect::<Vec<_>>().join("; ")
    }
}

/// Maximum number of addresses for which a connection error is kept.
const PROBLEMS_MAX: usize = 64;

/// Timeout for rolling back an unclaimed transaction. After this long the owner has aborted it
/// anyway.
const UNDO_WITHIN: Duration = Duration::from_secs(5);

/// Requests whose callers stopped waiting are purged once per this many requests.
const FORGET_EVERY: u64 = 64;

/// A connection that the state machine has opened and not yet closed.
struct Connection {
    address: SocketAddr,
    send: mpsc::UnboundedSender<ToServer>,
    /// Whether any message was received on this connection.
    heard: bool,
}

/// Interval at which host names are resolved again while the client has no server.
const LOOK_UP_AGAIN: Duration = Duration::from_secs(5);

/// Resolves the configured host names periodically, because their addresses can change while all
/// servers are down.
pub(super) struct Lookup {
    servers: Arc<[(String, u16)]>,
    known: Arc<Layout>,
    due: Instant,
    under_way: Option<JoinHandle<Option<BTreeMap<SocketAddr, String>>>>,
}

impl Lookup {
    pub(super) fn new(servers: Vec<(String, u16)>, known: Arc<Layout>) -> Self {
        let due = Instant::now() + LOOK_UP_AGAIN;
        Self { servers: servers.into(), known, due, under_way: None }
    }

    /// The addresses to start from: the `resolved` names and the servers of the known layout.
    pub(super) fn seeds(&self, resolved: &BTreeMap<SocketAddr, String>) -> Vec<SocketAddr> {
        let known = self.known.servers.iter().filter_map(|server| server.address);
        resolved.keys().copied().chain(known).collect()
    }

    /// Waits until the next lookup is due and retries until a name resolves. Cancel safe.
    async fn again(&mut self) -> BTreeMap<SocketAddr, String> {
        loop {
            if self.under_way.is_none() {
                tokio::time::sleep_until(self.due.into()).await;
            }
            let servers = self.servers.clone();
            let look = || tokio::spawn(async move { super::resolve(&servers).await.ok() });
            let found = self.under_way.get_or_insert_with(look).await;
            self.under_way = None;
            self.due = Instant::now() + LOOK_UP_AGAIN;
            if let Ok(Some(found)) = found {
                return found;
            }
        }
    }
}

/// The caller of a request that is in flight.
struct Waiting {
    answer: oneshot::Sender<Answer>,
    /// The database and shard, if the request begins a transaction. The transaction is rolled back
    /// if the caller is gone when the response arrives.
    begins: Option<(String, Option<String>)>,
}

pub(super) struct Driver {
    machine: Machine,
    began: Instant,
    way: Way,
    lookup: Lookup,
    asks: mpsc::Receiver<Ask>,
    arrivals: mpsc::Receiver<Arrival>,
    arrive: mpsc::Sender<Arrival>,
    connections: BTreeMap<ConnectionId, Connection>,
    waiting: BTreeMap<TicketId, Waiting>,
    tickets: u64,
    view: watch::Sender<View>,
}

impl Driver {
    pub(super) fn new(
        machine: impl FnOnce(Time) -> Machine,
        way: Way,
        lookup: Lookup,
        asks: mpsc::Receiver<Ask>,
        view: watch::Sender<View>,
    ) -> Self {
        let (arrive, arrivals) = mpsc::channel(ARRIVALS_MAX);
        Self {
            machine: machine(Time::ZERO),
            began: Instant::now(),
            way,
            lookup,
            asks,
            arrivals,
            arrive,
            connections: BTreeMap::new(),
            waiting: BTreeMap::new(),
            tickets: 0,
            view,
        }
    }

    /// Runs until all client handles are dropped. Requests still in flight are abandoned.
    pub(super) async fn run(mut self) {
        loop {
            self.carry_out();
            let due = self.machine.next_timeout().map(|due| self.until(due));
            let lost = self.view.borrow().using.is_none();
            tokio::select! {
                biased;
                arrival = self.arrivals.recv() => match arrival {
                    Some(arrival) => self.arrived(arrival),
                    None => return,
                },
                ask = self.asks.recv() => match ask {
                    Some(ask) => self.asked(ask),
                    None => return,
                },
                () = tokio::time::sleep(due.unwrap_or(Duration::MAX)), if due.is_some() => {
                    self.handle(Input::Timer);
                }
                names = self.lookup.again(), if lost => {
                    let seeds = self.lookup.seeds(&names);
                    self.way.names = Arc::new(names);
                    self.way.trust_again();
                    self.handle(Input::Seeds(seeds));
                }
            }
        }
    }

    fn now(&self) -> Time {
        Time::ZERO + self.began.elapsed()
    }

    fn until(&self, due: Time) -> Duration {
        due.since(self.now())
    }

    fn handle(&mut self, input: Input) {
        let now = self.now();
        self.machine.handle(now, input);
    }

    fn asked(&mut self, ask: Ask) {
        self.tickets += 1;
        let ticket = TicketId(self.tickets);
        let request = match ask {
            Ask::Request(request, answer) => {
                let begins = (request.kind == Kind::Begin)
                    .then(|| (request.database.clone(), request.shard.clone()));
                self.waiting.insert(ticket, Waiting { answer, begins });
                request
            }
            Ask::Post(request) => request,
        };
        self.handle(Input::Request(ticket, *request));
        if self.tickets.is_multiple_of(FORGET_EVERY) {
            self.forget_gone();
        }
    }

    /// Rolls back a transaction whose caller stopped waiting before it was opened.
    fn undo(&mut self, begun: Option<(String, Option<String>)>, of: TransactionId) {
        let Some((database, shard)) = begun else { return };
        let (transaction, kind) = (Transaction::default(), Kind::Abandon(of));
        let timeout = UNDO_WITHIN;
        let request = Request { database, shard, transaction, kind, timeout };
        self.asked(Ask::Post(Box::new(request)));
    }

    /// Forgets the requests whose callers have stopped waiting.
    fn forget_gone(&mut self) {
        let gone: Vec<TicketId> =
            self.waiting.iter().filter(|(_, w)| w.answer.is_closed()).map(|(t, _)| *t).collect();
        for ticket in gone {
            self.waiting.remove(&ticket);
            self.handle(Input::Forget(ticket));
        }
    }

    fn arrived(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Message(id, message) => {
                let Some(connection) = self.connections.get_mut(&id) else { return };
                connection.heard = true;
                if let ToClient::Refused { reason, .. } = &message {
                    let (address, reason) = (connection.address, reason.clone());
                    self.note_problem(address, reason);
                }
                self.handle(Input::Received(id, message));
            }
            Arrival::Part(id) => self.handle(Input::Moving(id)),
            Arrival::Closed(id, why) => {
                let Some(connection) = self.connections.remove(&id) else { return };
                self.note_problem(connection.address, why);
                self.handle(Input::Closed(id));
            }
        }
    }

    fn note_problem(&self, address: SocketAddr, why: String) {
        self.view.send_modify(|view| {
            if view.problems.len() < PROBLEMS_MAX || view.problems.contains_key(&address) {
                view.problems.insert(address, why);
            }
        });
    }

    fn carry_out(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            match output {
                Output::Dial(id, address) => {
                    let (send, outgoing) = mpsc::unbounded_channel();
                    self.connections.insert(id, Connection { address, send, heard: false });
                    let layout = self.view.borrow().layout.clone();
                    let called = layout
                        .name_at(address)
                        .or(self.lookup.known.name_at(address))
                        .map(str::to_owned);
                    let (way, arrive) = (Way { called, ..self.way.clone() }, self.arrive.clone());
                    tokio::spawn(connection::run(id, address, way, outgoing, arrive));
                }
                Output::Send(id, message) => {
                    // If the send fails, the connection task reports the closure itself.
                    if let Some(connection) = self.connections.get(&id) {
                        let _ = connection.send.send(message);
                    }
                }
                Output::Close(id) => {
                    let closed = self.connections.remove(&id);
                    if let Some(connection) = closed.filter(|connection| !connection.heard) {
                        self.note_problem(connection.address, "no response".to_owned());
                    }
                }
                Output::Answer(ticket, answer) => {
                    let Some(waiting) = self.waiting.remove(&ticket) else { continue };
                    if let Err(Ok(Done { transaction: Some(of), .. })) = waiting.answer.send(answer)
                    {
                        self.undo(waiting.begins, of);
                    }
                }
                Output::Event(Event::Using(node)) => {
                    self.view.send_modify(|view| {
                        view.using = node;
                        if node.is_some() {
                            view.problems.clear();
                            view.refused = None;
                        }
                    });
                }
                Output::Event(Event::Refused { reason, final_ }) => {
                    self.view.send_modify(|view| view.refused = Some(reason).filter(|_| final_));
                }
                Output::Event(Event::Copies(copies)) => {
                    self.view.send_modify(|view| view.unwhole = Arc::new(copies));
                }
                Output::Event(Event::Layout(layout)) => {
                    self.view.send_modify(|view| view.layout = Arc::new(layout));
                }
            }
        }
    }
}
