//! Starts and stops a node, and delivers its timers, packets and commands.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_node::ClusterInput;
use quorate_node::backup::BackupResult;
use quorate_node::configuration::Configuration;

use quorate_node::stats::Certificate;
use quorate_node::{Input, Node, NodeConfig, NodeId, StopReason, Time};
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, warn};

use super::clock::Clock;
use super::direct_reads::DirectReads;
use super::disk::{DiskGauge, DiskMonitor};
use super::driver::{Advertised, Driver, SharedDriver};
use super::engines::Engines;
use super::event_logger::EventLogger;
use super::handle::{Inbox, NodeRequest};
use super::local_reads::{LocalGrant, LocalReads};
use super::log_reader::{EntryReader, LogReadResponse};
use super::transfers::{CopyResponse, Transfers};
use super::usage::CommitTimer;
use quorate_backup_store::{BackupStore, BackupWorker};
use quorate_copies::CopyFiles;
use quorate_discovery::{self as discovery, SeedUpdate, Sources};
use quorate_log_store::{DataDir, Options, StoreError};
use quorate_net::{NetConfig, NetEvent, StartError, Transport};
use quorate_sqlite::disk_space::measure as measure_disk;
use quorate_sqlite::spool::Spooler;
use quorate_sqlite::{ensure_temp_dir, prepare_watchdog};
use quorate_system::memory;

/// Capacity of the network event channel. Each event can hold a packet of up to 8 MiB.
const NETWORK_EVENTS_MAX: usize = 256;
/// Packets are delivered under one hold of the node's lock until they reach this size.
const NETWORK_BATCH_BYTES: usize = 16 * 1024;
/// How long shutdown waits for file operations on the copies to finish.
const FILE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time between searches for idle copies.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The configuration that a [`Runtime`] starts with.
#[derive(Debug)]
pub struct RuntimeConfig {
    /// The core's configuration. Its addresses are filled in once the port is bound.
    pub node: NodeConfig,
    /// The configuration of the links to other nodes and of multicast.
    pub net: NetConfig,
    /// The sources of other nodes' addresses, apart from multicast.
    pub discovery: Sources,
    /// The HTTP address to advertise, if any. An unspecified IP is replaced by the node's
    /// advertised IP.
    pub http: Option<SocketAddr>,
    /// The native client address to advertise, with the same rules as `http`.
    pub client: Option<SocketAddr>,
    /// The TLS certificate of those ports, until [`super::Handle::describe_process`] reports another.
    pub certificate: Option<Certificate>,
    /// The limit on the spooled rows of one request, in bytes.
    pub result_bytes_max: u64,
    /// The store for continuous backup. Must be set if [`NodeConfig::backup`] is.
    pub backup: Option<BackupStore>,
    /// Who may read the databases of [`NodeConfig::local_reads`].
    pub local_reads: Vec<LocalGrant>,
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
    /// A database cannot be offered for local reads.
    #[error(
        "cannot grant local reads of '{}' to the group '{}' in {}: {}; the node's user must be in \
         that group, and able to write to --local-reads-dir",
        .0.database, .0.group, .0.root.display(), .1
    )]
    LocalReads(LocalGrant, std::io::Error),
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}; check the process limit (ulimit -u, TasksMax)")]
    Thread(std::io::Error),
    /// The operating system's random number generator failed.
    #[error("cannot read random bytes from the operating system: {0}")]
    Random(getrandom::Error),
}

/// A node with its log store and sockets open, ready for [`Runtime::run`].
pub struct Runtime {
    driver: Driver,
    event_loop: EventLoop,
    resolver: JoinHandle<()>,
    spool_sweeper: JoinHandle<()>,
}

/// The result of [`Runtime::run`].
#[derive(Debug)]
pub struct RunOutcome {
    /// Why the node stopped.
    pub reason: StopReason,
    /// The name under which the node was running.
    pub name: String,
    /// The data directory, still locked.
    pub dir: DataDir,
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
            certificate,
            result_bytes_max,
            backup,
            local_reads,
        } = setup;
        let clock = Clock::start();
        let direct_reads = DirectReads::new(dir.lock_file(), clock);
        let disk = Arc::new(DiskGauge::new(dir.path()));
        let shared = Arc::new(SharedDriver::new(Arc::clone(&disk), direct_reads));
        let (for_store, for_engines) = (Arc::clone(&shared), Arc::clone(&shared));
        let complete = move |completion| for_store.on_persisted(completion);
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
        CopyFiles::new(dir.path()).reserve_log_space();
        let (store, recovered) = dir.open(log_options(&config, &data), complete)?;
        let (entries_tx, entries) = mpsc::unbounded_channel();
        let entry_reader =
            EntryReader::start(store.reader(), entries_tx).map_err(RuntimeError::Thread)?;
        let id = recovered.identity.node;
        let spooler = Spooler::new(id, &data, result_bytes_max);
        let (results_tx, results) = mpsc::unbounded_channel();
        let inputs = VecDeque::from_iter(disk.measure());
        let disk_monitor =
            DiskMonitor::start(disk, results_tx.clone()).map_err(RuntimeError::Thread)?;
        let respond = move |response| for_engines.on_engine_response(response);
        let engines =
            Engines::new(&data, spooler.clone(), respond).map_err(RuntimeError::Thread)?;
        let (events, network) = mpsc::channel(NETWORK_EVENTS_MAX);
        let transport = Transport::start(net, id, events)?;
        if config.name.is_none() && recovered.identity.name.is_none() {
            config.name = name_from_host(transport.local_addr());
        }
        let server_name =
            config.name.clone().or(recovered.identity.name.clone()).unwrap_or_default();
        let advertised = Advertised { ip: None, http, client, certificate, server_name };
        config.addresses = advertised.addresses(transport.advertised_addr());
        config.use_announce_source_ip = !transport.is_advertised_addr_configured();
        config.seed_sources = discovery.pending();
        let (seed_updates, seeds) = mpsc::channel(1);
        let resolver = tokio::spawn(discovery::poll(discovery, config.seeds.clone(), seed_updates));
        let local_reads = LocalReads::start(local_reads, &data, clock)?;
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(RuntimeError::Random)?;
        let node = Node::new(config, recovered, seed, clock.now());
        let event_logger = EventLogger::new(id, node.configuration().map(|config| config.version));
        let spool_sweeper = tokio::spawn(spooler.clone().sweep_forever());
        let driver = Driver {
            node,
            event_logger,
            commit_timer: CommitTimer::default(),
            load: Arc::clone(&shared.load),
            data,
            clock,
            runtime: tokio::runtime::Handle::current(),
            store,
            transport,
            advertised,
            local_reads,
            engines,
            spooler,
            results_tx,
            disk_monitor,
            entry_reader,
            transfers,
            backup,
            layout: None,
            inputs,
            replies: BTreeMap::new(),
            sql_replies: BTreeMap::new(),
            last_command_id: 0,
            timer: Time::ZERO,
            stop_reason: None,
        };
        let event_loop = EventLoop {
            shared,
            clock,
            network,
            seeds,
            results,
            entries,
            copy_responses,
            backup_results,
            next_check: Time::ZERO,
        };
        Ok(Self { driver, event_loop, resolver, spool_sweeper })
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.driver.node.id()
    }

    /// Returns the node's name as known before it runs.
    #[must_use]
    pub fn name(&self) -> String {
        self.driver.node.status(self.driver.clock.now()).name
    }

    /// The cluster configuration recovered from the data directory, if any.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        self.driver.node.configuration().map(AsRef::as_ref)
    }

    /// Returns the address advertised to peers.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.driver.transport.advertised_addr()
    }

    /// Returns the listening address. Its IP may be unspecified.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.driver.transport.local_addr()
    }

    /// Runs the node until it stops. Queued packets and log writes are flushed before this returns.
    ///
    /// # Panics
    /// If the node has panicked on any thread.
    pub async fn run(self, inbox: &mut Inbox) -> RunOutcome {
        let Self { mut driver, mut event_loop, resolver, spool_sweeper } = self;
        driver.layout = Some(inbox.reset_layout());
        event_loop.shared.install(driver);
        inbox.set_driver(Some(Arc::clone(&event_loop.shared)));
        event_loop.run(inbox).await;
        inbox.set_driver(None);
        assert!(!event_loop.shared.is_poisoned(), "the node has panicked");
        let stopped = event_loop.shared.take().and_then(|it| Some((it.stop_reason.clone()?, it)));
        let Some((reason, mut driver)) = stopped else {
            unreachable!("the event loop runs until the node stops");
        };
        debug!(%reason, "node stopped");
        // Fail the pending SQL requests now, so that their clients can fail over.
        driver.sql_replies.clear();
        resolver.abort();
        spool_sweeper.abort();
        let name = driver.node.status(driver.clock.now()).name;
        driver.transport.shutdown().await;
        if let Some(backup) = driver.backup {
            backup.shutdown().await;
        }
        let (mut engines, mut transfers) = (driver.engines, driver.transfers);
        // Join on a blocking thread, because this one still handles signals and HTTP.
        let files = tokio::task::spawn_blocking(move || {
            engines.shutdown();
            transfers.shutdown();
        });
        if let StopReason::Dissolved { .. }
        | StopReason::Rejoining { .. }
        | StopReason::Recovered { .. } = reason
        {
            // The data directory is about to be archived or reopened, so wait until its files are closed.
            let _ = files.await;
        } else if tokio::time::timeout(FILE_SHUTDOWN_TIMEOUT, files).await.is_err() {
            warn!(
                "shutdown timed out waiting for file operations on copies; they restart at the \
                 next start"
            );
        }
        RunOutcome { reason, name, dir: driver.store.close() }
    }
}

/// The defaults, with buffers that fit the memory of this process, and segments that fit the disk of
/// the directory `data`.
fn log_options(config: &NodeConfig, data: &Path) -> Options {
    let defaults = Options::default();
    // Freeing a segment needs room for a copy of its live entries. A small disk could otherwise fill
    // up with a single segment that is mostly dead.
    let disk = CopyFiles::new(data).disk_space().or_else(|| measure_disk(data).ok());
    let affordable = disk.map_or(u64::MAX, |disk| disk.reserve() / 2);
    Options {
        segment_bytes: affordable.clamp(defaults.allocation_bytes, defaults.segment_bytes),
        group_bytes_max: memory::fit(defaults.group_bytes_max),
        carry_bytes_max: memory::fit(defaults.carry_bytes_max),
        window: config.limits.window,
        ..defaults
    }
}

/// The event sources whose threads do not deliver inputs themselves.
struct EventLoop {
    shared: Arc<SharedDriver>,
    clock: Clock,
    network: mpsc::Receiver<NetEvent>,
    seeds: mpsc::Receiver<SeedUpdate>,
    results: mpsc::UnboundedReceiver<Input>,
    entries: mpsc::UnboundedReceiver<LogReadResponse>,
    copy_responses: mpsc::UnboundedReceiver<CopyResponse>,
    backup_results: mpsc::UnboundedReceiver<BackupResult>,
    next_check: Time,
}

/// An event from one of the loop's sources.
#[expect(clippy::large_enum_variant, reason = "events are handled at once, and never stored")]
enum RuntimeEvent {
    /// The timer has fired or must be set again.
    Timer,
    Network(NetEvent),
    Request(NodeRequest),
    Input(Input),
}

impl EventLoop {
    /// Runs until the node has stopped or panicked.
    async fn run(&mut self, inbox: &mut Inbox) {
        let mut timer = std::pin::pin!(tokio::time::sleep_until(Instant::now()));
        let mut event = RuntimeEvent::Timer;
        loop {
            self.run_periodic_checks();
            match event {
                RuntimeEvent::Timer => {
                    let Some(due) = self.fire_timer() else { return };
                    timer.as_mut().reset(self.clock.instant(due));
                }
                RuntimeEvent::Network(event) => self.deliver_network_events(event),
                RuntimeEvent::Request(request) => {
                    self.deliver(|driver| driver.handle_request(request))
                }
                RuntimeEvent::Input(input) => self.deliver(|_| Some(input)),
            }
            event = tokio::select! {
                () = &mut timer => RuntimeEvent::Timer,
                () = self.shared.changed.notified() => RuntimeEvent::Timer,
                Some(event) = self.network.recv() => RuntimeEvent::Network(event),
                Some(request) = inbox.requests.recv() => RuntimeEvent::Request(request),
                Some((log, id, result)) = self.entries.recv() => {
                    RuntimeEvent::Input(Input::LogRead { log, id, result })
                }
                Some((log, answer)) = self.copy_responses.recv() => {
                    RuntimeEvent::Input(Input::Copy { log, answer })
                }
                Some(input) = self.results.recv() => RuntimeEvent::Input(input),
                Some(result) = self.backup_results.recv() => {
                    RuntimeEvent::Input(Input::Backup(result))
                }

                Some(SeedUpdate { addrs, sources, listed_servers }) = self.seeds.recv() => {
                    RuntimeEvent::Input(Input::Cluster(ClusterInput::Seeds { addrs, sources, listed_servers }))
                }
            };
        }
    }

    fn deliver(&self, input: impl FnOnce(&mut Driver) -> Option<Input>) {
        self.shared.with(|driver| input(driver).map(|input| driver.deliver(input)));
    }

    /// Delivers `first` and the events that are queued behind it.
    fn deliver_network_events(&mut self, first: NetEvent) {
        let (mut next, mut bytes_left) = (Some(first), NETWORK_BATCH_BYTES);
        self.shared.on_network_events(std::iter::from_fn(|| {
            let event = next.take()?;
            let size =
                if let NetEvent::Packet { bytes, .. } = &event { bytes.len() } else { bytes_left };
            bytes_left = bytes_left.saturating_sub(size);
            next = (bytes_left > 0).then(|| self.network.try_recv().ok()).flatten();
            Some(event)
        }));
    }

    /// Delivers the node's timer if it is due. Returns when it is due next, or `None` if the node
    /// has stopped.
    fn fire_timer(&self) -> Option<Time> {
        let now = self.clock.now();
        self.shared.with(|driver| {
            driver.timer = Time::ZERO;
            if driver.node.next_timeout().is_some_and(|due| now >= due) {
                driver.deliver(Input::Cluster(ClusterInput::Timer));
            }
        })?;
        self.shared.with(|driver| {
            driver.timer = driver.node.next_timeout().unwrap_or(now + CHECK_INTERVAL);
            driver.timer
        })
    }

    /// These checks need no timer, because heartbeats keep the loop running.
    fn run_periodic_checks(&mut self) {
        let now = self.clock.now();
        if now >= self.next_check {
            self.next_check = now + CHECK_INTERVAL;

            self.shared.suspend_idle_copies();
        }
    }
}

impl Drop for EventLoop {
    /// The driver's threads refer to it, so it must be dropped explicitly if the loop is cancelled.
    fn drop(&mut self) {
        drop(self.shared.take());
    }
}

/// The first label of the host name, for the one node of this host that has the default port on a
/// network. Others must not share it, because a new node replaces an absent server of its name.
fn name_from_host(listening: SocketAddr) -> Option<String> {
    if listening.ip().is_loopback() || listening.port() != quorate_net::PORT_DEFAULT {
        return None;
    }
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    let name = host.trim().split('.').next().filter(|name| *name != "localhost")?;
    quorate_node::configuration::check_server_name(name).ok().map(|()| name.to_owned())
}
