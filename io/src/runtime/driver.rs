//! The event loop that owns the [`Node`]: it feeds it inputs and executes its outputs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use quorate_core::backup::BackupResult;
use quorate_core::configuration::{Addresses, Configuration};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{self, SqlKind};
use quorate_core::{
    CommandId, Event, Generation, Input, LogId, Node, NodeConfig, NodeId, Output, Reply,
    StopReason, Term, Time,
};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::engines::Engines;
use super::event_logger::EventLogger;
use super::handle::{Inbox, NodeRequest, ProgressListener, SnapshotError, SqlResponse};
use super::log_reader::{EntryReader, LogReadResponse};
use super::readers::TaggedResponse;
use super::transfers::{CopyResponse, Transfers};
use super::usage::{CommitTimer, UsageProbe};
use crate::backup::{BackupStore, BackupWorker, wall_clock};
use crate::discovery::{self, SeedUpdate, Sources};
use crate::log_store::{Completion, DataDir, Options, Store, StoreError};
use crate::net::{NetConfig, NetEvent, NetNotice, StartError, Transport};
use crate::snapshot::CopyFiles;
use crate::spin_wait::SpinWait;
use crate::spool::Spooler;
use crate::sqlite::{ensure_temp_dir, prepare_watchdog};

/// Capacity of the network event channel. Each event can hold a packet of up to 8 MiB.
const NETWORK_EVENTS_MAX: usize = 256;
/// The loop yields to other tasks on this thread after this many consecutive events.
const EVENTS_PER_YIELD: usize = 64;

/// Timeout for rolling back an unclaimed transaction. After this long the owner has aborted it
/// anyway.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long shutdown waits for file operations on the copies to finish.
const FILE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum time between measurements of the free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration that a [`Runtime`] starts with.
#[derive(Debug)]
pub struct RuntimeConfig {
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
    /// The limit on the spooled rows of one request, in bytes.
    pub result_bytes_max: u64,
    /// The store for continuous backup. Must be set if [`NodeConfig::backup`] is.
    pub backup: Option<BackupStore>,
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
    event_logger: EventLogger,
    commit_timer: CommitTimer,
    data: PathBuf,
    clock: Clock,
    store: Store,
    completions: mpsc::UnboundedReceiver<Completion>,
    transport: Transport,
    /// The HTTP and native client addresses, as in [`RuntimeConfig`].
    listening: (Option<SocketAddr>, Option<SocketAddr>),
    network: mpsc::Receiver<NetEvent>,
    seeds: mpsc::Receiver<SeedUpdate>,
    resolver: JoinHandle<()>,
    engines: Engines,
    engine_responses: mpsc::UnboundedReceiver<TaggedResponse>,
    spooler: Spooler,
    spool_sweeper: JoinHandle<()>,
    spool_reply_tx: mpsc::UnboundedSender<SpoolReply>,
    spool_replies: mpsc::UnboundedReceiver<SpoolReply>,
    entry_reader: EntryReader,
    entries: mpsc::UnboundedReceiver<LogReadResponse>,
    transfers: Transfers,
    copy_responses: mpsc::UnboundedReceiver<CopyResponse>,
    backup: Option<BackupWorker>,
    backup_results: mpsc::UnboundedReceiver<BackupResult>,
    replies: BTreeMap<CommandId, oneshot::Sender<Reply>>,
    sql_replies: BTreeMap<CommandId, PendingSql>,
    /// Rollback requests for transactions whose caller was gone when they began. Each would
    /// otherwise block all writes to its shard until it timed out.
    unclaimed: Vec<SqlRequest>,
    /// Running requests whose caller is gone.
    cancelled: Vec<CommandId>,
    last_command_id: u64,
    /// The index of the event source that was polled last.
    last_source: usize,
    /// The error with which the store rejected a batch, to be reported to the core.
    submit_error: Option<String>,
    /// Whether the core has requested the traffic counters.
    traffic_requested: bool,
    files: CopyFiles,
    /// When the free disk space is measured next.
    next_disk_check: Time,
}

/// The caller of an SQL request that is in flight.
struct PendingSql {
    reply_tx: oneshot::Sender<SqlResponse>,
    on_progress: Option<ProgressListener>,
    /// The database and shard, if the request begins an interactive transaction.
    begins: Option<(String, Option<String>)>,
}

/// The reply to an [`Output::Spool`].
type SpoolReply = (shard::RequestId, shard::Reply);

/// An event from one of the runtime's sources.
enum RuntimeEvent {
    Timer,
    Network(NetEvent),
    Persisted(Completion),
    Engine(TaggedResponse),
    Entries(LogReadResponse),
    Copy(CopyResponse),
    Spool(SpoolReply),
    Backup(BackupResult),
    Request(NodeRequest),
    Seeds(SeedUpdate),
}

/// The number of event sources, excluding the timer.
const SOURCES: usize = 9;

/// The result of [`Runtime::run`].
#[derive(Debug)]
pub struct RunOutcome {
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
    pub fn open(setup: RuntimeConfig, dir: DataDir) -> Result<Self, RuntimeError> {
        let RuntimeConfig {
            node: mut config,
            net,
            discovery,
            http,
            client,
            result_bytes_max,
            backup,
        } = setup;
        let (completion_tx, completions) = mpsc::unbounded_channel();
        let complete = move |completion| {
            // The receiver is gone once the node has stopped.
            let _ = completion_tx.send(completion);
        };
        let (engine_tx, engine_responses) = mpsc::unbounded_channel();
        ensure_temp_dir(dir.path());
        prepare_watchdog().map_err(RuntimeError::Thread)?;
        let data = dir.path().to_owned();
        let (copy_tx, copy_responses) = mpsc::unbounded_channel();
        let transfers = Transfers::new(dir.path(), copy_tx).map_err(RuntimeError::Thread)?;
        let (backup_tx, backup_results) = mpsc::unbounded_channel();
        let start_backup =
            |store| BackupWorker::start(store, CopyFiles::new(dir.path()), backup_tx);
        let backup = backup.map(start_backup).transpose().map_err(RuntimeError::Thread)?;
        // Free disk space first, so that a node that stopped on a full disk can restart unattended.
        let files = CopyFiles::new(dir.path());
        files.reserve_log_space();
        let (store, recovered) = dir.open(Options::default(), complete)?;
        let (entries_tx, entries) = mpsc::unbounded_channel();
        let entry_reader =
            EntryReader::start(store.reader(), entries_tx).map_err(RuntimeError::Thread)?;
        let id = recovered.identity.node;
        let spooler = Spooler::new(id, &data, result_bytes_max);
        let (spool_reply_tx, spool_replies) = mpsc::unbounded_channel();
        let mut engines = Engines::new(&data, spooler.clone(), engine_tx);
        engines.limit_queries(config.shards.unwrap_or_default().statement_timeout);
        let (events, network) = mpsc::channel(NETWORK_EVENTS_MAX);
        let transport = Transport::start(net, id, events)?;
        config.addresses = addresses(transport.advertised_addr(), (http, client));
        config.use_announce_source_ip = !transport.is_advertised_addr_configured();
        config.seed_sources = discovery.pending();
        let (seed_updates, seeds) = mpsc::channel(1);
        let resolver = tokio::spawn(discovery::poll(discovery, config.seeds.clone(), seed_updates));
        let clock = Clock(Instant::now());
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(RuntimeError::Random)?;
        let node = Node::new(config, recovered, seed, clock.now());
        Ok(Self {
            event_logger: EventLogger::new(id),
            commit_timer: CommitTimer::default(),
            data,
            node,
            clock,
            store,
            completions,
            transport,
            listening: (http, client),
            network,
            seeds,
            resolver,
            engines,
            engine_responses,
            spool_sweeper: tokio::spawn(spooler.clone().sweep_forever()),
            spooler,
            spool_reply_tx,
            spool_replies,
            entry_reader,
            entries,
            transfers,
            copy_responses,
            backup,
            backup_results,
            replies: BTreeMap::new(),
            sql_replies: BTreeMap::new(),
            unclaimed: Vec::new(),
            cancelled: Vec::new(),
            last_command_id: 0,
            last_source: 0,
            submit_error: None,
            traffic_requested: false,
            files,
            next_disk_check: Time::ZERO,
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
    pub async fn run(mut self, inbox: &mut Inbox) -> RunOutcome {
        inbox.reset_layout();
        let mut consecutive = 0;
        let mut spin_wait = SpinWait::default();
        let reason = loop {
            if let Some(reason) = self.drain_outputs(inbox) {
                break reason;
            }
            let input = if let Some(reason) = self.submit_error.take() {
                Some(Input::StorageFailed { reason })
            } else if std::mem::take(&mut self.traffic_requested) {
                Some(Input::Traffic { traffic: self.transport.traffic() })
            } else if let Some(id) = self.cancelled.pop() {
                Some(Input::CancelSql { id })
            } else if let Some(spare_bytes) = self.measure_disk_if_due() {
                Some(Input::DiskSpace { spare_bytes })
            } else if let Some(request) = self.unclaimed.pop() {
                Some(Input::Sql { id: self.next_command_id(), request })
            } else {
                if consecutive == EVENTS_PER_YIELD {
                    consecutive = 0;
                    tokio::task::yield_now().await;
                }
                consecutive += 1;
                let event = match self.poll_sources(inbox) {
                    Some(event) => event,
                    None => {
                        consecutive = 0;
                        let start = Instant::now();
                        let event = match self.spin_for_event(inbox, &spin_wait, start).await {
                            Some(event) => event,
                            None => self.wait(inbox).await,
                        };
                        spin_wait.finish_wait(start.into_std());
                        event
                    }
                };
                self.convert_event(event)
            };
            // Events that never reach the core, such as status requests, must not starve its
            // timers.
            let now = self.clock.now();
            let due = || self.node.next_timeout().filter(|due| now >= *due).map(|_| Input::Timer);
            if let Some(input) = input.or_else(due) {
                if self.backup.is_some() {
                    self.node.set_wall_clock(wall_clock());
                }
                self.node.handle(now, input);
            }
        };
        debug!(%reason, "node stopped");
        // Fail the pending SQL requests now, so that their clients can fail over.
        self.sql_replies.clear();
        self.resolver.abort();
        self.spool_sweeper.abort();
        let name = self.node.status(self.clock.now()).name;
        self.transport.shutdown().await;
        if let Some(backup) = self.backup {
            backup.shutdown().await;
        }
        let (mut engines, mut transfers) = (self.engines, self.transfers);
        // Join on a blocking thread, because this one still handles signals and HTTP.
        let files = tokio::task::spawn_blocking(move || {
            engines.shutdown();
            transfers.shutdown();
        });
        if let StopReason::Dissolved { .. } = reason {
            // The data directory is about to be archived, so wait until its files are closed.
            let _ = files.await;
        } else if tokio::time::timeout(FILE_SHUTDOWN_TIMEOUT, files).await.is_err() {
            warn!(
                "shutdown timed out waiting for file operations on copies; they restart at the \
                 next start"
            );
        }
        RunOutcome { reason, name, dir: self.store.close() }
    }

    /// Measures the free disk space, unless that was done recently. It needs no timer, because
    /// heartbeats keep the loop running.
    fn measure_disk_if_due(&mut self) -> Option<u64> {
        let now = self.clock.now();
        if now < self.next_disk_check {
            return None;
        }
        self.next_disk_check = now + DISK_CHECK_INTERVAL;
        self.files.spare_bytes()
    }

    /// Polls the event sources in round-robin order without waiting. The timer is not polled,
    /// because the core checks its deadlines on every input.
    fn poll_sources(&mut self, inbox: &mut Inbox) -> Option<RuntimeEvent> {
        for _ in 0..SOURCES {
            self.last_source = (self.last_source + 1) % SOURCES;
            let event = match self.last_source {
                0 => self.network.try_recv().ok().map(RuntimeEvent::Network),
                1 => self.completions.try_recv().ok().map(RuntimeEvent::Persisted),
                2 => self.engine_responses.try_recv().ok().map(RuntimeEvent::Engine),
                3 => self.entries.try_recv().ok().map(RuntimeEvent::Entries),
                4 => self.copy_responses.try_recv().ok().map(RuntimeEvent::Copy),
                5 => inbox.requests.try_recv().ok().map(RuntimeEvent::Request),
                6 => self.spool_replies.try_recv().ok().map(RuntimeEvent::Spool),
                7 => self.backup_results.try_recv().ok().map(RuntimeEvent::Backup),
                _ => self.seeds.try_recv().ok().map(RuntimeEvent::Seeds),
            };
            if event.is_some() {
                return event;
            }
        }
        None
    }

    /// Spin-waits for an event if recent waits were short. Yields between polls, because the link
    /// and HTTP tasks run on this thread.
    async fn spin_for_event(
        &mut self,
        inbox: &mut Inbox,
        spin_wait: &SpinWait,
        start: Instant,
    ) -> Option<RuntimeEvent> {
        let spin_duration = spin_wait.spin_duration()?;
        let due = self.node.next_timeout();
        loop {
            tokio::task::yield_now().await;
            if let Some(event) = self.poll_sources(inbox) {
                return Some(event);
            }
            if due.is_some_and(|due| self.clock.now() >= due) {
                return Some(RuntimeEvent::Timer);
            }
            if start.elapsed() >= spin_duration {
                return None;
            }
            std::thread::yield_now();
        }
    }

    /// Waits for the next event or timer.
    async fn wait(&mut self, inbox: &mut Inbox) -> RuntimeEvent {
        let due = self.node.next_timeout().map(|time| self.clock.instant(time));
        let timer = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = timer => RuntimeEvent::Timer,
            Some(event) = self.network.recv() => RuntimeEvent::Network(event),
            Some(completion) = self.completions.recv() => RuntimeEvent::Persisted(completion),
            Some(response) = self.engine_responses.recv() => RuntimeEvent::Engine(response),
            Some(entries) = self.entries.recv() => RuntimeEvent::Entries(entries),
            Some(response) = self.copy_responses.recv() => RuntimeEvent::Copy(response),
            Some(reply) = self.spool_replies.recv() => RuntimeEvent::Spool(reply),
            Some(result) = self.backup_results.recv() => RuntimeEvent::Backup(result),
            Some(request) = inbox.requests.recv() => RuntimeEvent::Request(request),
            Some(update) = self.seeds.recv() => RuntimeEvent::Seeds(update),
        }
    }

    /// Converts an event to an input for the core, or handles it here and returns `None`.
    fn convert_event(&mut self, event: RuntimeEvent) -> Option<Input> {
        match event {
            RuntimeEvent::Timer => Some(Input::Timer),
            RuntimeEvent::Network(event) => self.network_input(event),
            RuntimeEvent::Persisted(Completion { id, result }) => Some(match result {
                Ok(()) => Input::Persisted { id },
                Err(error) => Input::StorageFailed { reason: error.to_string() },
            }),
            RuntimeEvent::Engine((log, epoch, response)) => {
                self.commit_timer.on_response(log, &response);
                Some(Input::Engine { log, epoch, answer: response })
            }
            RuntimeEvent::Entries((log, id, result)) => Some(Input::LogRead { log, id, result }),
            RuntimeEvent::Copy((log, response)) => Some(Input::Copy { log, answer: response }),
            RuntimeEvent::Spool((id, reply)) => Some(Input::Spool { id, reply }),
            RuntimeEvent::Backup(result) => Some(Input::Backup(result)),
            RuntimeEvent::Request(request) => self.handle_request(request),
            RuntimeEvent::Seeds(SeedUpdate { addrs, sources, join_targets }) => {
                Some(Input::Seeds { addrs, sources, join_targets })
            }
        }
    }

    fn network_input(&self, event: NetEvent) -> Option<Input> {
        if !self.transport.is_current(&event) {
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
            NetEvent::AddressChanged => {
                let address = self.transport.advertised_addr();
                info!(%address, "advertised address changed");
                Input::AddressesChanged { addresses: addresses(address, self.listening) }
            }
            NetEvent::Notice(notice) => {
                match notice {
                    NetNotice::MulticastActive { .. } => info!("{notice}"),
                    _ => warn!("{notice}"),
                }
                return None;
            }
        })
    }

    fn handle_request(&mut self, request: NodeRequest) -> Option<Input> {
        // Sending a response fails only if the caller is gone.
        match request {
            NodeRequest::Status(reply_tx) => _ = reply_tx.send(self.node.status(self.clock.now())),
            NodeRequest::Readiness(traffic, database, reply_tx) => {
                _ = reply_tx.send(self.node.readiness(traffic, database.as_deref()));
            }
            NodeRequest::Stats(reply_tx) => {
                _ = reply_tx.send(self.node.stats(self.clock.now(), self.transport.traffic()));
            }
            NodeRequest::Usage(reply_tx) => {
                _ = reply_tx.send(UsageProbe::new(&self.node, self.data.clone()));
            }
            NodeRequest::Snapshot { database, shard, reply_tx } => {
                match self.backup_source(&database, &shard) {
                    Ok((log, live)) => self.transfers.snapshot(log, live, reply_tx),
                    Err(error) => _ = reply_tx.send(Err(error)),
                }
            }
            NodeRequest::Upload { database, shard, reply_tx } => {
                // If the caller is gone, dropping the file removes it.
                _ = reply_tx.send(
                    self.log_of(&database, &shard).and_then(|log| self.transfers.upload(log)),
                );
            }
            NodeRequest::Advertise(ip, http, client) => {
                let mut node = self.transport.advertised_addr();
                node.set_ip(ip.unwrap_or(node.ip()));
                self.listening = (http, client);
                return Some(Input::AddressesChanged {
                    addresses: addresses(node, self.listening),
                });
            }
            NodeRequest::Command(command, reply_tx) => {
                let id = self.next_command_id();
                self.replies.insert(id, reply_tx);
                return Some(Input::Command { id, command: *command });
            }
            NodeRequest::Sql(request, reply_tx, on_progress) => {
                let id = self.next_command_id();
                let begins = matches!(request.kind, SqlKind::Begin)
                    .then(|| (request.database.clone(), request.shard.clone()));
                self.sql_replies.insert(id, PendingSql { reply_tx, on_progress, begins });
                return Some(Input::Sql { id, request: *request });
            }
        }
        None
    }

    fn log_of(&self, database: &str, shard: &str) -> Result<LogId, SnapshotError> {
        let found = self.node.configuration().and_then(|config| config.shard(database, shard));
        let (database, shard) = (database.to_owned(), shard.to_owned());
        found.map(|found| found.shard.log).ok_or(SnapshotError::UnknownShard { database, shard })
    }

    /// The local copy of a shard, if it can be backed up now.
    fn backup_source(
        &self,
        database: &str,
        shard: &str,
    ) -> Result<(LogId, Generation), SnapshotError> {
        let log = self.log_of(database, shard)?;
        let live = self.node.backup_source(log).ok_or(SnapshotError::NoLocalCopy)?;
        Ok((log, live))
    }

    fn next_command_id(&mut self) -> CommandId {
        self.last_command_id += 1;
        CommandId(self.last_command_id)
    }

    /// Executes all pending outputs in order. Returns the stop reason if the node has stopped.
    fn drain_outputs(&mut self, inbox: &Inbox) -> Option<StopReason> {
        // Publish owner changes in one batch. A failover can change thousands of owners, and
        // subscribers process the whole layout on every update.
        let mut owners = Vec::new();
        let stop_reason = self.execute_outputs(inbox, &mut owners);
        if !owners.is_empty() {
            inbox.publish(|layout| layout.owners.extend(owners));
        }
        stop_reason
    }

    fn execute_outputs(&mut self, inbox: &Inbox, owners: &mut Vec<Owner>) -> Option<StopReason> {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Persist { id, ops } => {
                    if let Err(error) = self.store.submit(id, &ops) {
                        // Report this as the next input, after all outputs are drained.
                        self.submit_error.get_or_insert(error.to_string());
                    }
                }
                Output::Datagram { bytes } => self.transport.multicast(&bytes),
                Output::Dial { addr } => self.transport.dial(addr),
                Output::Close { link } => self.transport.close(link),
                Output::Packet { link, bytes } => self.transport.send(link, bytes),
                Output::Reply { id, reply } => {
                    if let Some(reply_tx) = self.replies.remove(&id) {
                        let _ = reply_tx.send(reply);
                    }
                }
                Output::SqlProgress { id } => {
                    let is_awaited = self.sql_replies.get(&id).is_some_and(|pending| {
                        !pending.reply_tx.is_closed()
                            && pending.on_progress.as_ref().is_none_or(|listener| listener())
                    });
                    if !is_awaited {
                        self.cancelled.push(id);
                    }
                }
                Output::SqlReply { id, reply, shard } => {
                    if let Some(PendingSql { reply_tx, begins, .. }) = self.sql_replies.remove(&id)
                        && let Err(unclaimed) = reply_tx.send(SqlResponse { reply, shard })
                        && let shard::Reply::Began { transaction } = unclaimed.reply
                        && let Some((database, shard)) = begins
                    {
                        let rollback =
                            SqlRequest::abandon(transaction, database, shard, ROLLBACK_TIMEOUT);
                        self.unclaimed.push(rollback);
                    }
                }
                Output::Engine { log, call } => {
                    self.commit_timer.on_call(log, &call.kind);
                    self.engines.call(log, call);
                }
                Output::ReadLog { log, read } => self.entry_reader.request_read(log, read),
                Output::Copy { log, call } => self.transfers.call(log, call),
                Output::CloseEngine { log } => {
                    self.commit_timer.forget(log);
                    if let Some(threads) = self.engines.close(log) {
                        self.transfers.wait_for_threads(log, threads);
                    }
                }
                Output::Spool { id, request } => {
                    let (spooler, replies) = (self.spooler.clone(), self.spool_reply_tx.clone());
                    // The receiver is gone if the node has stopped.
                    let serve = move || _ = replies.send((id, spooler.serve(request)));
                    tokio::task::spawn_blocking(serve);
                }
                Output::Backup(call) => {
                    if let Some(backup) = &mut self.backup {
                        backup.call(call);
                    }
                }
                Output::CountTraffic => self.traffic_requested = true,
                Output::Event(event) => self.handle_core_event(event, inbox, owners),
                Output::Stop(reason) => return Some(reason),
            }
        }
        None
    }

    fn handle_core_event(&mut self, event: Event, inbox: &Inbox, owners: &mut Vec<Owner>) {
        self.event_logger.log(&event);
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
            Event::Owner { log, node, term } => {
                crate::metrics::OWNER_ELECTIONS.inc();
                owners.push((log, (node, term)));
            }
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
    let advertised = |addr: SocketAddr| match addr.ip().is_unspecified() {
        true => SocketAddr::new(node.ip(), addr.port()),
        false => addr,
    };
    Addresses { node, client: client.map(advertised), http: http.map(advertised) }
}
