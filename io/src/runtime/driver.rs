//! The event loop that owns the [`Node`]: it feeds it inputs and executes its outputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_core::configuration::{Addresses, Configuration};
use quorate_core::node::SqlRequest;
use quorate_core::shard::Reply::Began;
use quorate_core::shard::SqlKind;
use quorate_core::{
    Command, CommandId, Event, Generation, Input, LogId, Node, NodeConfig, NodeId, Output,
    Recovered, Reply, StopReason, Term, Time,
};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::copies::{Copies, CopyAnswered, leave_room};
use super::engines::{Answered, Engines};
use super::entries::{Entries, EntryReader};
use super::handle::{Ask, Inbox, NoSnapshot, SqlAnswer};
use super::narrator::Narrator;
use crate::copies::Files;
use crate::discovery::{self, SeedUpdate, Sources};
use crate::engine::{ensure_temp_dir, prepare_watchdog};
use crate::lull::Lull;
use crate::net::{NetConfig, NetEvent, StartError, Transport, Trouble};
use crate::store::{Completion, DataDir, Options, Store, StoreError};

/// Capacity of the network event channel. Each event can hold a packet of up to 8 MiB.
const NETWORK_EVENTS_MAX: usize = 256;
/// The loop yields to other tasks on this thread after this many consecutive events.
const TURN_MAX: usize = 64;

/// Timeout for rolling back an unclaimed transaction. After this long the owner has aborted it
/// anyway.
const UNDONE_WITHIN: Duration = Duration::from_secs(10);

/// How long shutdown waits for file operations on the copies to finish.
const FILES_MAX_WAIT: Duration = Duration::from_secs(30);

/// The configuration that a [`Runtime`] starts with.
#[derive(Debug)]
pub struct Setup {
    /// The core's configuration. Its addresses are filled in once the port is bound.
    pub node: NodeConfig,
    /// The transport's configuration.
    pub net: NetConfig,
    /// The sources of other nodes' addresses, apart from multicast.
    pub discovery: Sources,
    /// The HTTP address to advertise, if any. An unspecified IP is replaced by the node's
    /// advertised IP.
    pub http: Option<SocketAddr>,
    /// The native client address to advertise, with the same rules as `http`.
    pub client: Option<SocketAddr>,
}

/// An error while starting a node.
#[derive(Debug, Error)]
pub enum RuntimeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The sockets cannot be opened.
    #[error(transparent)]
    Network(#[from] StartError),
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}; check the process limit (ulimit -u, TasksMax)")]
    Thread(std::io::Error),
    /// The operating system's random number generator failed.
    #[error("cannot read random bytes from the operating system: {0}")]
    Random(getrandom::Error),
}

/// A node with its log store and sockets open, ready for [`Runtime::run`].
pub struct Runtime {
    node: Node,
    narrator: Narrator,
    clock: Clock,
    store: Store,
    durable: mpsc::UnboundedReceiver<Completion>,
    transport: Transport,
    /// The HTTP and native client addresses, as in [`Setup`].
    listening: (Option<SocketAddr>, Option<SocketAddr>),
    network: mpsc::Receiver<NetEvent>,
    seeds: mpsc::Receiver<SeedUpdate>,
    resolver: JoinHandle<()>,
    engines: Engines,
    engine_answers: mpsc::UnboundedReceiver<Answered>,
    entry_reader: EntryReader,
    entries: mpsc::UnboundedReceiver<Entries>,
    copies: Copies,
    copy_answers: mpsc::UnboundedReceiver<CopyAnswered>,
    replies: BTreeMap<CommandId, oneshot::Sender<Reply>>,
    sql_replies: BTreeMap<CommandId, Asked>,
    /// Rollback requests for transactions whose caller was gone when they began. Each would
    /// otherwise block all writes to its shard until it timed out.
    unclaimed: Vec<SqlRequest>,
    commands: u64,
    /// The index of the event source that was polled last.
    source: usize,
    /// The error with which the store rejected a batch, to be reported to the core.
    unstored: Option<String>,
    /// Whether the core has requested the traffic counters.
    counting: bool,
}

/// The caller of an SQL request that is in flight.
struct Asked {
    answer: oneshot::Sender<SqlAnswer>,
    /// The database and shard, if the request begins an interactive transaction.
    begins: Option<(String, Option<String>)>,
}

/// An event from one of the runtime's sources.
enum Happened {
    Due,
    Network(NetEvent),
    Durable(Completion),
    Engine(Answered),
    Entries(Entries),
    Copy(CopyAnswered),
    Ask(Ask),
    Seeds(SeedUpdate),
}

/// The number of event sources, excluding the timer.
const SOURCES: usize = 7;

/// The result of [`Runtime::run`].
#[derive(Debug)]
pub struct Ended {
    /// Why the node stopped.
    pub reason: StopReason,
    /// The node's name.
    pub name: String,
    /// The data directory, still locked.
    pub dir: DataDir,
}

/// Monotonic time since the node started.
#[derive(Clone, Copy, Debug)]
struct Clock(Instant);

impl Clock {
    fn now(self) -> Time {
        Time::ZERO + self.0.elapsed()
    }

    fn instant(self, time: Time) -> Instant {
        // A deadline that overflows `Instant` is treated as far in the future.
        let later = self.0.checked_add(time.since(Time::ZERO));
        later.unwrap_or_else(|| Instant::now() + Duration::from_secs(86_400))
    }
}

impl Runtime {
    /// Opens the log store and the sockets and creates the node. Nothing is sent until
    /// [`Runtime::run`] is called.
    ///
    /// # Errors
    /// [`RuntimeError`]. The lock on the data directory is released.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn open(setup: Setup, dir: DataDir) -> Result<Self, RuntimeError> {
        let Setup { node: mut config, net, discovery, http, client } = setup;
        let (completed, durable) = mpsc::unbounded_channel();
        let complete = move |completion| {
            // The receiver is gone once the node has stopped.
            let _ = completed.send(completion);
        };
        let (answers, engine_answers) = mpsc::unbounded_channel();
        ensure_temp_dir(dir.path());
        prepare_watchdog().map_err(RuntimeError::Thread)?;
        let engines = Engines::new(dir.path(), answers);
        let (copied, copy_answers) = mpsc::unbounded_channel();
        let copies = Copies::new(dir.path(), copied).map_err(RuntimeError::Thread)?;
        // Free disk space first, so that a node that stopped on a full disk can restart unattended.
        leave_room(&Files::new(dir.path()));
        let (store, recovered) = dir.open(Options::default(), complete)?;
        let (read, entries) = mpsc::unbounded_channel();
        let entry_reader =
            EntryReader::start(store.reader(), read).map_err(RuntimeError::Thread)?;
        let id = recovered.identity.node;
        let (events, network) = mpsc::channel(NETWORK_EVENTS_MAX);
        let transport = Transport::start(net, id, events)?;
        config.addresses = addresses(transport.advertised_addr(), (http, client));
        config.found_where_heard = !transport.is_advertised_by_choice();
        config.seed_sources = discovery.pending();
        let (seed_updates, seeds) = mpsc::channel(1);
        let resolver = tokio::spawn(discovery::poll(discovery, config.seeds.clone(), seed_updates));
        let clock = Clock(Instant::now());
        let node = new_node(config, recovered, clock.now())?;
        Ok(Self {
            narrator: Narrator::new(id),
            node,
            clock,
            store,
            durable,
            transport,
            listening: (http, client),
            network,
            seeds,
            resolver,
            engines,
            engine_answers,
            entry_reader,
            entries,
            copies,
            copy_answers,
            replies: BTreeMap::new(),
            sql_replies: BTreeMap::new(),
            unclaimed: Vec::new(),
            commands: 0,
            source: 0,
            unstored: None,
            counting: false,
        })
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.id()
    }

    /// Returns the node's name as known before it runs.
    #[must_use]
    pub fn name(&self) -> String {
        self.node.status(self.clock.now()).name
    }

    /// The cluster configuration recovered from the data directory, if any.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.node.configuration().map(AsRef::as_ref)
    }

    /// Returns the address advertised to peers.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.transport.advertised_addr()
    }

    /// Returns the listening address. Its IP may be unspecified.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.transport.local_addr()
    }

    /// Runs the node until it stops. Queued packets and log writes are flushed before this returns.
    pub async fn run(mut self, inbox: &mut Inbox) -> Ended {
        inbox.forget_layout();
        let mut in_a_row = 0;
        let mut lull = Lull::default();
        let reason = loop {
            if let Some(reason) = self.drain(inbox) {
                break reason;
            }
            let input = if let Some(reason) = self.unstored.take() {
                Some(Input::StorageFailed { reason })
            } else if std::mem::take(&mut self.counting) {
                Some(Input::Traffic { traffic: self.transport.traffic() })
            } else if let Some(request) = self.unclaimed.pop() {
                self.commands += 1;
                Some(Input::Sql { id: CommandId(self.commands), request })
            } else {
                if in_a_row == TURN_MAX {
                    in_a_row = 0;
                    tokio::task::yield_now().await;
                }
                in_a_row += 1;
                let happened = match self.at_hand(inbox) {
                    Some(happened) => happened,
                    None => {
                        in_a_row = 0;
                        let began = Instant::now();
                        let happened = match self.linger(inbox, &lull, began).await {
                            Some(happened) => happened,
                            None => self.wait(inbox).await,
                        };
                        lull.ended(began.into_std());
                        happened
                    }
                };
                self.input(happened)
            };
            // Events that never reach the core, such as status requests, must not starve its
            // timers.
            let now = self.clock.now();
            let due = || self.node.next_timeout().filter(|due| now >= *due).map(|_| Input::Timer);
            if let Some(input) = input.or_else(due) {
                self.node.handle(now, input);
            }
        };
        debug!(%reason, "node stopped");
        // Fail the pending SQL requests now, so that their clients can fail over.
        self.sql_replies.clear();
        self.resolver.abort();
        let name = self.node.status(self.clock.now()).name;
        self.transport.shutdown().await;
        let (mut engines, mut copies) = (self.engines, self.copies);
        // Join on a blocking thread, because this one still handles signals and HTTP.
        let files = tokio::task::spawn_blocking(move || {
            engines.shutdown();
            copies.shutdown();
        });
        if let StopReason::Dissolved { .. } = reason {
            // The data directory is about to be archived, so wait until its files are closed.
            let _ = files.await;
        } else if tokio::time::timeout(FILES_MAX_WAIT, files).await.is_err() {
            warn!(
                "shutdown timed out waiting for file operations on copies; they restart at the \
                 next start"
            );
        }
        Ended { reason, name, dir: self.store.close() }
    }

    /// Polls the event sources in round-robin order without waiting. The timer is not polled,
    /// because the core checks its deadlines on every input.
    fn at_hand(&mut self, inbox: &mut Inbox) -> Option<Happened> {
        for _ in 0..SOURCES {
            self.source = (self.source + 1) % SOURCES;
            let found = match self.source {
                0 => self.network.try_recv().ok().map(Happened::Network),
                1 => self.durable.try_recv().ok().map(Happened::Durable),
                2 => self.engine_answers.try_recv().ok().map(Happened::Engine),
                3 => self.entries.try_recv().ok().map(Happened::Entries),
                4 => self.copy_answers.try_recv().ok().map(Happened::Copy),
                5 => inbox.next_now().map(Happened::Ask),
                _ => self.seeds.try_recv().ok().map(Happened::Seeds),
            };
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Spin-waits for an event if recent waits were short. Yields between polls, because the link
    /// and HTTP tasks run on this thread.
    async fn linger(&mut self, inbox: &mut Inbox, lull: &Lull, began: Instant) -> Option<Happened> {
        let patience = lull.patience()?;
        let due = self.node.next_timeout();
        loop {
            tokio::task::yield_now().await;
            if let Some(happened) = self.at_hand(inbox) {
                return Some(happened);
            }
            if due.is_some_and(|due| self.clock.now() >= due) {
                return Some(Happened::Due);
            }
            if began.elapsed() >= patience {
                return None;
            }
            std::thread::yield_now();
        }
    }

    /// Waits for the next event or timer.
    async fn wait(&mut self, inbox: &mut Inbox) -> Happened {
        let due = self.node.next_timeout().map(|time| self.clock.instant(time));
        let timer = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = timer => Happened::Due,
            Some(event) = self.network.recv() => Happened::Network(event),
            Some(completion) = self.durable.recv() => Happened::Durable(completion),
            Some(answered) = self.engine_answers.recv() => Happened::Engine(answered),
            Some(entries) = self.entries.recv() => Happened::Entries(entries),
            Some(answered) = self.copy_answers.recv() => Happened::Copy(answered),
            Some(ask) = inbox.next() => Happened::Ask(ask),
            Some(update) = self.seeds.recv() => Happened::Seeds(update),
        }
    }

    /// Converts an event to an input for the core, or handles it here and returns `None`.
    fn input(&mut self, happened: Happened) -> Option<Input> {
        match happened {
            Happened::Due => Some(Input::Timer),
            Happened::Network(event) => self.network_input(event),
            Happened::Durable(Completion { id, result }) => Some(match result {
                Ok(()) => Input::Persisted { id },
                Err(error) => Input::StorageFailed { reason: error.to_string() },
            }),
            Happened::Engine((log, epoch, answer)) => Some(Input::Engine { log, epoch, answer }),
            Happened::Entries((log, id, result)) => Some(Input::LogRead { log, id, result }),
            Happened::Copy((log, answer)) => Some(Input::Copy { log, answer }),
            Happened::Ask(ask) => self.answer(ask),
            Happened::Seeds(SeedUpdate { addrs, sources, join_targets }) => {
                Some(Input::Seeds { addrs, sources, join_targets })
            }
        }
    }

    fn network_input(&self, event: NetEvent) -> Option<Input> {
        if !self.transport.admits(&event) {
            return None;
        }
        Some(match event {
            NetEvent::LinkUp { link, peer, dialed, same_host } => {
                Input::LinkUp { link, peer, dialed, same_host }
            }
            NetEvent::LinkDown { link } => Input::LinkDown { link },
            NetEvent::DialFailed { addr, error } => Input::DialFailed { addr, error },
            NetEvent::PeerRefused { from } => Input::PeerRefused { from },
            NetEvent::Packet { link, bytes } => Input::Packet { link, bytes },
            NetEvent::Datagram { from, bytes } => Input::Datagram { from, bytes },
            NetEvent::Moved => {
                let address = self.transport.advertised_addr();
                info!(%address, "advertised address changed");
                Input::Moved { addresses: addresses(address, self.listening) }
            }
            NetEvent::Trouble(trouble) => {
                match trouble {
                    Trouble::MulticastWorks { .. } => info!("{trouble}"),
                    _ => warn!("{trouble}"),
                }
                return None;
            }
        })
    }

    fn answer(&mut self, ask: Ask) -> Option<Input> {
        match ask {
            Ask::Status(answer) => {
                // The caller may be gone.
                let _ = answer.send(self.node.status(self.clock.now()));
                None
            }
            Ask::Readiness(traffic, database, answer) => {
                let _ = answer.send(self.node.readiness(traffic, database.as_deref()));
                None
            }
            Ask::Advertise(ip, http, client) => {
                let mut node = self.transport.advertised_addr();
                node.set_ip(ip.unwrap_or(node.ip()));
                self.listening = (http, client);
                Some(Input::Moved { addresses: addresses(node, self.listening) })
            }
            Ask::Measures(answer) => {
                let measures = self.node.measures(self.clock.now(), self.transport.traffic());
                let _ = answer.send(measures);
                None
            }
            Ask::Command(command, answer) => Some(self.command(*command, answer)),
            Ask::Snapshot { database, shard, answer } => {
                match self.held(&database, &shard) {
                    Ok((log, live)) => self.copies.snapshot(log, live, answer),
                    Err(why) => {
                        let _ = answer.send(Err(why));
                    }
                }
                None
            }
            Ask::Upload { database, shard, answer } => {
                match self.log_of(&database, &shard) {
                    Ok(log) => self.copies.upload(log, answer),
                    Err(why) => {
                        let _ = answer.send(Err(why));
                    }
                }
                None
            }
            Ask::Sql(request, answer) => {
                self.commands += 1;
                let id = CommandId(self.commands);
                let begins = matches!(request.kind, SqlKind::Begin)
                    .then(|| (request.database.clone(), request.shard.clone()));
                self.sql_replies.insert(id, Asked { answer, begins });
                Some(Input::Sql { id, request: *request })
            }
        }
    }

    fn log_of(&self, database: &str, shard: &str) -> Result<LogId, NoSnapshot> {
        let found = self
            .node
            .configuration()
            .and_then(|held| held.shard(database, shard).map(|shard| shard.shard.log));
        let Some(log) = found else {
            let (database, shard) = (database.to_owned(), shard.to_owned());
            return Err(NoSnapshot::Unknown { database, shard });
        };
        Ok(log)
    }

    /// The local copy of a shard, if it can be backed up now.
    fn held(&self, database: &str, shard: &str) -> Result<(LogId, Generation), NoSnapshot> {
        let log = self.log_of(database, shard)?;
        let live = self.node.backup_source(log).ok_or(NoSnapshot::NotHere)?;
        Ok((log, live))
    }

    fn command(&mut self, command: Command, answer: oneshot::Sender<Reply>) -> Input {
        self.commands += 1;
        let id = CommandId(self.commands);
        self.replies.insert(id, answer);
        Input::Command { id, command }
    }

    /// Executes all pending outputs in order. Returns the stop reason if the node has stopped.
    fn drain(&mut self, inbox: &Inbox) -> Option<StopReason> {
        // Publish owner changes in one batch. A failover can change thousands of owners, and
        // subscribers process the whole layout on every update.
        let mut owners = Vec::new();
        let ended = self.carry_out(inbox, &mut owners);
        if !owners.is_empty() {
            inbox.publish(|layout| layout.owners.extend(owners));
        }
        ended
    }

    fn carry_out(&mut self, inbox: &Inbox, owners: &mut Vec<Owner>) -> Option<StopReason> {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Persist { id, ops } => {
                    if let Err(error) = self.store.submit(id, &ops) {
                        // Report this as the next input, after all outputs are drained.
                        self.unstored.get_or_insert(error.to_string());
                    }
                }
                Output::Datagram { bytes } => self.transport.multicast(&bytes),
                Output::Dial { addr } => self.transport.dial(addr),
                Output::Close { link } => self.transport.close(link),
                Output::Packet { link, bytes } => self.transport.send(link, bytes),
                Output::Reply { id, reply } => {
                    if let Some(answer) = self.replies.remove(&id) {
                        let _ = answer.send(reply);
                    }
                }
                Output::SqlReply { id, reply, of } => {
                    let Some(Asked { answer, begins }) = self.sql_replies.remove(&id) else {
                        continue;
                    };
                    if let (Err(SqlAnswer { reply: Began { transaction }, .. }), Some(at)) =
                        (answer.send(SqlAnswer { reply, of }), begins)
                    {
                        let (database, shard) = at;
                        self.unclaimed.push(SqlRequest::abandon(
                            transaction,
                            database,
                            shard,
                            UNDONE_WITHIN,
                        ));
                    }
                }
                Output::Engine { log, call } => self.engines.call(log, call),
                Output::ReadLog { log, read } => self.entry_reader.ask(log, read),
                Output::Copy { log, call } => self.copies.call(log, call),
                Output::CloseEngine { log } => {
                    if let Some(threads) = self.engines.close(log) {
                        self.copies.after(log, threads);
                    }
                }
                Output::CountTraffic => self.counting = true,
                Output::Event(event) => self.report(event, inbox, owners),
                Output::Stop(reason) => return Some(reason),
            }
        }
        None
    }

    fn report(&mut self, event: Event, inbox: &Inbox, owners: &mut Vec<Owner>) {
        self.narrator.tell(&event);
        match event {
            Event::Configuration(configuration) => inbox.publish(|layout| {
                layout.owners.extend(owners.drain(..));
                let listed = configuration.shards_by_log();
                layout.owners.retain(|log, _| listed.contains_key(log));
                layout.configuration = Some(configuration);
            }),
            Event::Coordinator { node, term } => inbox.publish(|layout| {
                layout.coordinator = node;
                layout.term = term;
            }),
            Event::Owner { log, node, term } => owners.push((log, (node, term))),
            Event::LocalPeers(peers) => inbox.publish(|layout| layout.local_peers = peers),
            Event::Copies(copies) => inbox.publish(|layout| layout.copies = copies),
            _ => {}
        }
    }
}

/// A shard's log, with its owner and term.
type Owner = (LogId, (NodeId, Term));

/// Builds the advertised addresses. `listening` holds the HTTP and native client addresses.
fn addresses(node: SocketAddr, listening: (Option<SocketAddr>, Option<SocketAddr>)) -> Addresses {
    let (http, client) = listening;
    let reached = |at: SocketAddr| match at.ip().is_unspecified() {
        true => SocketAddr::new(node.ip(), at.port()),
        false => at,
    };
    Addresses { node, client: client.map(reached), http: http.map(reached) }
}

fn new_node(config: NodeConfig, recovered: Recovered, now: Time) -> Result<Node, RuntimeError> {
    let mut seed = [0; 32];
    getrandom::fill(&mut seed).map_err(RuntimeError::Random)?;
    Ok(Node::new(config, recovered, seed, now))
}
