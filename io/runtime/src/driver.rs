//! The [`Node`] with everything that executes its outputs, and the lock that lets any thread deliver
//! an input.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use quorate_node::ClusterEvent;
use quorate_node::ClusterInput;
use quorate_node::PermitUpdate;
use quorate_node::configuration::Addresses;
use quorate_node::engine::Work;
use quorate_node::load::LoadTable;
use quorate_node::shard::{self, EngineResponse};

use quorate_node::sql::{Outcome, Request, Response, SqlError};
use quorate_node::stats::Certificate;
use quorate_node::{
    CommandId, CommandReply, DirectStep, Event, Generation, Input, LogId, Node, NodeId, Output,
    StopReason, Term, Time,
};
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::{info, warn};

use super::clock::Clock;
use super::direct_reads::DirectReads;
use super::disk::{self, DiskGauge, DiskMonitor};
use super::engines::{EngineJob, Engines, TaggedResponse};
use super::event_logger::EventLogger;
use super::handle::{LayoutPublisher, NodeRequest, ProgressListener, SnapshotError, Stopped};
use super::local_reads::LocalReads;
use super::log_reader::EntryReader;
use super::pool::WorkerPool;
use super::transfers::{Transfers, begin_upload};
use super::usage::{CommitTimer, UsageProbe};
use quorate_backup_store::BackupWorker;
use quorate_copies::CopyFiles;
use quorate_log_store::{Completion, Store, StoreWaker};
use quorate_net::{NetEvent, NetNotice, Outbox, Transport, host_for_wildcard};
use quorate_sqlite::BRIEF_TIME;
use quorate_sqlite::spool::Spooler;

/// The driver of a running node, shared by the threads that deliver inputs.
pub(super) struct SharedDriver {
    disk: Arc<DiskGauge>,
    pub(super) direct_reads: DirectReads,
    pub(super) load: Arc<Mutex<LoadTable>>,
    /// `None` before the node runs and after it has stopped.
    driver: Mutex<Option<Driver>>,
    threads: OnceLock<(WorkerPool, StoreWaker)>,
    /// Wakes the event loop when the node has stopped or needs an earlier timer.
    pub(super) changed: Notify,
}

impl std::fmt::Debug for SharedDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedDriver").finish_non_exhaustive()
    }
}

/// Work for other threads. They are woken after the lock is released, because they may preempt the
/// current thread and would then block on the lock.
#[derive(Default)]
struct Wakeups {
    outboxes: Vec<Outbox>,
    store: bool,
    jobs: Vec<EngineJob>,
    replies: Vec<(PendingSql, Response)>,
}

/// An SQL request that the node has received.
pub(super) struct StartedSql {
    /// The link on which it is forwarded, if any.
    links: UnflushedLinks,
    response: oneshot::Receiver<Response>,
    begin: AwaitedBegin,
}

/// Cancels a request that begins a transaction when this is dropped, because its client is gone. It
/// would otherwise keep its place in the queue for the write lock, and then hold that until its
/// idle limit. Other requests are cancelled only once they report progress.
struct AwaitedBegin(Option<(Arc<SharedDriver>, CommandId)>);

impl Drop for AwaitedBegin {
    fn drop(&mut self) {
        if let Some((shared, id)) = self.0.take() {
            shared.with(|driver| driver.deliver(Input::CancelSql { id }));
        }
    }
}

impl StartedSql {
    pub(super) async fn wait(self) -> Result<Response, Stopped> {
        let Self { links, response, mut begin } = self;
        if !links.0.is_empty() {
            // The other ready tasks queue their requests meanwhile, and one write carries them all.
            tokio::task::yield_now().await;
        }
        drop(links);
        let response = response.await.map_err(|_| Stopped);
        begin.0 = None;
        response
    }
}

/// Links with queued packets, which are written when this is dropped.
struct UnflushedLinks(Vec<Outbox>);

impl Drop for UnflushedLinks {
    fn drop(&mut self) {
        self.0.iter().for_each(Outbox::flush);
    }
}

impl SharedDriver {
    pub(super) fn new(disk: Arc<DiskGauge>, direct_reads: DirectReads) -> Self {
        let (load, driver, threads, changed) = Default::default();
        Self { disk, direct_reads, load, driver, threads, changed }
    }

    pub(super) fn install(&self, driver: Driver) {
        self.threads.get_or_init(|| (driver.engines.pool(), driver.store.waker()));
        *quorate_system::lock(&self.driver) = Some(driver);
    }

    /// Removes the driver. Later inputs are dropped.
    pub(super) fn take(&self) -> Option<Driver> {
        quorate_system::lock(&self.driver).take()
    }

    /// Whether a thread has panicked while it held the lock.
    pub(super) fn is_poisoned(&self) -> bool {
        self.driver.is_poisoned()
    }

    /// Calls `action` with the driver, then delivers the inputs that it queued and executes their
    /// outputs. Returns `None` without calling it if the node is not running.
    pub(super) fn with<T>(&self, action: impl FnOnce(&mut Driver) -> T) -> Option<T> {
        let (result, wakeups) = self.run_locked(action, std::iter::empty())?;
        self.wake(wakeups);
        Some(result)
    }

    /// Delivers events that have arrived together. Each link and thread is woken once for all.
    pub(super) fn on_network_events(&self, events: impl Iterator<Item = NetEvent>) {
        if let Some(((), wakeups)) = self.run_locked(|_| (), events) {
            self.wake(wakeups);
        }
    }

    fn run_locked<T>(
        &self,
        action: impl FnOnce(&mut Driver) -> T,
        events: impl Iterator<Item = NetEvent>,
    ) -> Option<(T, Wakeups)> {
        // After a panic the node's state is unknown. The event loop then ends the process.
        let mut guard = self.driver.lock().ok()?;
        let driver = guard.as_mut().filter(|driver| driver.stop_reason.is_none())?;
        let result = action(driver);
        let mut wakeups = Wakeups::default();
        driver.run(&self.direct_reads, &mut wakeups);
        for event in events {
            // One at a time, because the outputs of an event may close the link of the next.
            let input = driver.network_input(event);
            driver.inputs.extend(input);
            driver.run(&self.direct_reads, &mut wakeups);
        }
        let due = driver.node.next_timeout();
        let is_earlier = due.is_some_and(|due| due < driver.timer);
        if is_earlier {
            driver.timer = Time::ZERO;
        }
        let wake_event_loop = is_earlier || driver.stop_reason.is_some();
        drop(guard);
        if wake_event_loop {
            self.changed.notify_one();
        }
        Some((result, wakeups))
    }

    fn wake(&self, Wakeups { outboxes, store, jobs, replies }: Wakeups) {
        let Some((pool, store_waker)) = self.threads.get() else { return };
        outboxes.iter().for_each(Outbox::flush);
        if store {
            store_waker.wake();
        }
        jobs.into_iter().for_each(|job| job.submit(pool));
        for (pending, response) in replies {
            _ = pending.reply_tx.send(response);
        }
    }

    /// Like [`Self::wake`], for a thread that may run SQL. It runs the brief calls of transactions itself,
    /// and those that follow from their responses, until it has used the time of one.
    fn wake_or_run(&self, mut wakeups: Wakeups) {
        if wakeups.jobs.is_empty() || !self.direct_reads.is_supported() {
            return self.wake(wakeups);
        }
        let Some((pool, _)) = self.threads.get() else { return };
        let mut jobs = VecDeque::from(std::mem::take(&mut wakeups.jobs));
        self.wake(wakeups);
        let deadline = std::time::Instant::now() + BRIEF_TIME;
        while let Some(job) = jobs.pop_front() {
            job.run_directly(pool, deadline, &mut |response| {
                let mut wakeups = self.deliver_engine_response(response);
                jobs.extend(std::mem::take(&mut wakeups.jobs));
                self.wake(wakeups);
            });
        }
    }

    /// Starts an SQL request.
    pub(super) fn sql(
        self: &Arc<Self>,
        request: Request<Work>,
        on_progress: ProgressListener,
    ) -> StartedSql {
        let begins = request.op.begins().is_some();
        self.start(|id| Input::Sql { id, request }, begins, on_progress)
    }

    /// Hands a direct step over to the node.
    pub(super) fn hand_over(
        self: &Arc<Self>,
        step: Box<DirectStep>,
        on_progress: ProgressListener,
    ) -> StartedSql {
        self.start(|id| Input::DirectStep { id, step }, false, on_progress)
    }

    fn start(
        self: &Arc<Self>,
        input: impl FnOnce(CommandId) -> Input,
        begins: bool,
        on_progress: ProgressListener,
    ) -> StartedSql {
        let (reply_tx, response) = oneshot::channel();
        let start = |driver: &mut Driver| {
            let id = driver.next_command_id();
            driver.sql_replies.insert(id, PendingSql { reply_tx, on_progress });
            driver.deliver(input(id));
            begins.then(|| (Arc::clone(self), id))
        };
        let (begin, mut wakeups) = self.run_locked(start, std::iter::empty()).unwrap_or_default();
        let links = UnflushedLinks(std::mem::take(&mut wakeups.outboxes));
        self.wake_or_run(wakeups);
        StartedSql { links, response, begin: AwaitedBegin(begin) }
    }

    /// Delivers the response to a call that has run on the pool.
    pub(super) fn on_engine_response(&self, response: TaggedResponse) {
        self.wake_or_run(self.deliver_engine_response(response));
    }

    fn deliver_engine_response(&self, (log, epoch, answer): TaggedResponse) -> Wakeups {
        let ran_out = |outcome: &Outcome| outcome.error().is_some_and(SqlError::is_disk_full);
        let concerns_space = matches!(&answer, EngineResponse::Executed(executed)
            if executed.footprint.is_some() || executed.outcomes.iter().any(ran_out));
        let space = match answer {
            _ if concerns_space => self.disk.measure(),
            // From here on the core expects the measurement to include the applied entries.
            EngineResponse::Applied => self.disk.measure_change(),
            _ => None,
        };
        let deliver = |driver: &mut Driver| {
            driver.inputs.extend(space);
            driver.commit_timer.on_response(log, &answer);
            driver.deliver(Input::Engine { log, epoch, answer });
        };
        self.run_locked(deliver, std::iter::empty()).unwrap_or_default().1
    }

    pub(super) fn on_persisted(&self, Completion { id, result }: Completion) {
        let input = match result {
            Ok(()) => Input::Cluster(ClusterInput::Persisted { id }),
            Err(error) => Input::Cluster(ClusterInput::StorageFailed { reason: error.to_string() }),
        };
        let space = self.disk.measure_change();
        self.with(|driver| driver.inputs.extend(space.into_iter().chain([input])));
    }

    /// Closes the files of idle copies.
    pub(super) fn suspend_idle_copies(&self) {
        let jobs = self.with(|driver| driver.engines.suspend_idle(std::time::Instant::now()));
        self.wake(Wakeups { jobs: jobs.unwrap_or_default(), ..Wakeups::default() });
    }
}

pub(super) struct Driver {
    pub(super) node: Node,
    pub(super) event_logger: EventLogger,
    pub(super) commit_timer: CommitTimer,
    pub(super) load: Arc<Mutex<LoadTable>>,
    pub(super) data: PathBuf,
    pub(super) clock: Clock,
    pub(super) runtime: tokio::runtime::Handle,
    pub(super) store: Store,
    pub(super) transport: Transport,
    pub(super) advertised: Advertised,
    pub(super) local_reads: LocalReads,
    pub(super) engines: Engines,
    pub(super) spooler: Spooler,
    /// For the results of blocking work, which the event loop delivers.
    pub(super) results_tx: mpsc::UnboundedSender<Input>,
    pub(super) disk_monitor: DiskMonitor,
    pub(super) entry_reader: EntryReader,
    pub(super) transfers: Transfers,
    pub(super) backup: Option<BackupWorker>,
    /// Set when the node starts to run.
    pub(super) layout: Option<LayoutPublisher>,
    /// Inputs to deliver once the outputs of the current one are drained.
    pub(super) inputs: VecDeque<Input>,
    pub(super) replies: BTreeMap<CommandId, oneshot::Sender<CommandReply>>,
    pub(super) sql_replies: BTreeMap<CommandId, PendingSql>,
    pub(super) last_command_id: u64,
    /// When the event loop wakes up at the latest.
    pub(super) timer: Time,
    pub(super) stop_reason: Option<StopReason>,
}

/// The caller of an SQL request that is in flight.
pub(super) struct PendingSql {
    reply_tx: oneshot::Sender<Response>,
    on_progress: ProgressListener,
}

impl Driver {
    /// Queues an input. It is delivered before the lock is released.
    pub(super) fn deliver(&mut self, input: Input) {
        self.inputs.push_back(input);
    }

    /// Delivers the queued inputs and executes all outputs.
    fn run(&mut self, direct_reads: &DirectReads, wakeups: &mut Wakeups) {
        loop {
            // Publish owner changes in one batch. A failover can change thousands of owners, and
            // subscribers process the whole layout on every update.
            let mut owners = Vec::new();
            self.execute_outputs(direct_reads, wakeups, &mut owners);
            if !owners.is_empty()
                && let Some(layout) = &self.layout
            {
                layout.publish(|layout| layout.owners.extend(owners));
            }
            let Some(input) = self.inputs.pop_front() else { return };
            if self.stop_reason.is_some() {
                return;
            }
            if let Some(backup) = &mut self.backup {
                self.node.set_wall_clock(backup.begin_input());
            }
            self.node.handle(self.clock.now(), input);
        }
    }

    fn network_input(&self, event: NetEvent) -> Option<Input> {
        if !self.transport.is_current(&event) {
            return None;
        }
        Some(match event {
            NetEvent::LinkUp { link, peer, dialed, same_host } => {
                Input::Cluster(ClusterInput::LinkUp { link, peer, dialed, same_host })
            }
            NetEvent::LinkDown { link } => Input::Cluster(ClusterInput::LinkDown { link }),
            NetEvent::DialFailed { addr, error } => {
                Input::Cluster(ClusterInput::DialFailed { addr, error })
            }
            NetEvent::PeerRefused { from } => Input::Cluster(ClusterInput::PeerRefused { from }),
            NetEvent::Receiving { link } => Input::Cluster(ClusterInput::Receiving { link }),
            NetEvent::Packet { link, bytes } => {
                Input::Cluster(ClusterInput::Packet { link, bytes })
            }
            NetEvent::Datagram { from, bytes } => {
                Input::Cluster(ClusterInput::Datagram { from, bytes })
            }
            NetEvent::AddressChanged => {
                let address = self.transport.advertised_addr();
                info!(%address, "advertised address changed");
                self.addresses_changed()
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

    fn addresses_changed(&self) -> Input {
        let addresses = self.advertised.addresses(self.transport.advertised_addr());
        Input::Cluster(ClusterInput::AddressesChanged { addresses })
    }

    pub(super) fn handle_request(&mut self, request: NodeRequest) -> Option<Input> {
        // Sending a response fails only if the caller is gone.
        match request {
            NodeRequest::Status(reply_tx) => _ = reply_tx.send(self.node.status(self.clock.now())),
            NodeRequest::Conditions(reply_tx) => _ = reply_tx.send(self.node.conditions()),
            NodeRequest::Readiness(traffic, database, reply_tx) => {
                _ = reply_tx.send(self.node.readiness(traffic, database.as_deref()));
            }
            NodeRequest::QuorumLoss(departure, reply_tx) => {
                _ = reply_tx.send(self.node.quorum_loss(&departure));
            }
            NodeRequest::Stats(reply_tx) => {
                _ = reply_tx.send(self.node.stats(self.clock.now(), self.transport.traffic()));
            }
            NodeRequest::Process(reply_tx) => _ = reply_tx.send(self.node.process()),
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
                let (log, files) = (self.log_of(&database, &shard), CopyFiles::new(&self.data));
                // If the caller is gone, dropping the file removes it.
                let create =
                    move || _ = reply_tx.send(log.and_then(|log| begin_upload(&files, log)));
                self.runtime.spawn_blocking(create);
            }
            NodeRequest::Advertise(ip, http, client) => {
                (self.advertised.ip, self.advertised.http, self.advertised.client) =
                    (ip, http, client);
                return Some(self.addresses_changed());
            }
            NodeRequest::Describe(info, wall) => {
                if info.certificate != self.advertised.certificate {
                    self.advertised.certificate.clone_from(&info.certificate);
                    self.inputs.push_back(self.addresses_changed());
                }
                return Some(Input::Process { info, wall });
            }
            NodeRequest::Command(command, reply_tx) => {
                let id = self.next_command_id();
                self.replies.insert(id, reply_tx);
                return Some(Input::Command { id, command: *command });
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

    fn execute_outputs(
        &mut self,
        direct_reads: &DirectReads,
        wakeups: &mut Wakeups,
        owners: &mut Vec<Owner>,
    ) {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Persist { id, ops } => {
                    wakeups.store = true;
                    if let Err(error) = self.store.enqueue(id, &ops) {
                        self.inputs.push_front(Input::Cluster(ClusterInput::StorageFailed {
                            reason: error.to_string(),
                        }));
                    }
                }
                Output::Datagram { bytes } => self.transport.multicast(&bytes),
                Output::Dial { addr } => self.transport.dial(addr),
                Output::Close { link } => self.transport.close(link),
                Output::Packet { link, bytes } => {
                    let outbox = self.transport.enqueue(link, bytes);
                    let outbox = outbox.filter(|outbox| !wakeups.outboxes.contains(outbox));
                    wakeups.outboxes.extend(outbox);
                }
                Output::Reply { id, reply } => {
                    if let Some(reply_tx) = self.replies.remove(&id) {
                        let _ = reply_tx.send(reply);
                    }
                }
                Output::SqlProgress { id } => {
                    let is_awaited = self.sql_replies.get(&id).is_some_and(|pending| {
                        !pending.reply_tx.is_closed() && (pending.on_progress)()
                    });
                    if !is_awaited {
                        self.inputs.push_back(Input::CancelSql { id });
                    }
                }
                Output::SqlReply { id, response } => {
                    if let Some(pending) = self.sql_replies.remove(&id) {
                        wakeups.replies.push((pending, response));
                    }
                }
                Output::Permit(PermitUpdate::Local(database, permit)) => {
                    self.local_reads.apply(&database, permit.as_deref())
                }
                Output::Permit(update) => {
                    direct_reads.apply(update, |log| self.engines.engine(log))
                }
                Output::Engine { log, call } => {
                    self.commit_timer.on_call(log, &call.kind);
                    let opens = matches!(call.kind, shard::EngineCallKind::Open { .. });
                    wakeups.jobs.extend(self.engines.call(log, call));
                    if opens
                        && let Some(config) = self.node.configuration()
                        && let Some(shard) = config.shard_of(log)
                    {
                        self.engines.name_copy(log, shard.database_name);
                    }
                }
                Output::ReadLog { log, read } => self.entry_reader.request_read(log, read),
                Output::Copy { log, call } => self.transfers.call(log, call),
                Output::CloseEngine { log } => {
                    self.commit_timer.forget(log);
                    if let Some(engine) = self.engines.close(log) {
                        self.transfers.wait_for_engine(log, engine);
                    }
                }
                Output::Spool { id, request, log, user } => {
                    let (spooler, replies) = (self.spooler.for_shard(log), self.results_tx.clone());
                    // The receiver is gone if the node has stopped.
                    let serve = move || {
                        _ = replies.send(Input::Spool { id, reply: spooler.serve(request, user) })
                    };
                    self.runtime.spawn_blocking(serve);
                }
                Output::Backup(call) => {
                    if let Some(backup) = &mut self.backup {
                        backup.call(call);
                    }
                }
                Output::ReclaimSpace { spare_bytes } => {
                    let reply_to = (self.runtime.clone(), self.results_tx.clone());
                    disk::reclaim(&self.store, CopyFiles::new(&self.data), spare_bytes, reply_to);
                }
                Output::ProbeStorage => self.disk_monitor.probe(),
                Output::CountTraffic => {
                    let load = quorate_system::lock(&self.load).clone();
                    let traffic = self.transport.traffic();
                    self.inputs.push_back(Input::Traffic { traffic, load });
                }
                Output::Event(event) => self.handle_core_event(event, owners),
                Output::Stop(reason) => {
                    self.stop_reason = Some(reason);
                    return;
                }
            }
        }
    }

    fn handle_core_event(&mut self, event: Event, owners: &mut Vec<Owner>) {
        self.event_logger.log(&event);
        let Some(layout) = &self.layout else { return };
        match event {
            Event::Cluster(ClusterEvent::Configuration(configuration)) => {
                layout.publish(|layout| {
                    layout.owners.extend(owners.drain(..));
                    if let Some(before) = &layout.configuration {
                        for change in configuration.databases.changes_since(&before.databases) {
                            change.dropped_logs().for_each(|log| _ = layout.owners.remove(&log));
                        }
                    }
                    layout.configuration = Some(configuration);
                })
            }
            Event::Cluster(ClusterEvent::ConfigurationCurrent(is_current)) => {
                layout.publish(|layout| layout.is_current = is_current)
            }
            Event::Cluster(ClusterEvent::Impaired(is_impaired)) => {
                layout.publish(|layout| layout.is_impaired = is_impaired)
            }
            Event::Cluster(ClusterEvent::Coordinator { node, term }) => layout.publish(|layout| {
                layout.coordinator = node;
                layout.term = term;
            }),
            Event::Owner { .. } => _ = quorate_system::metrics::OWNER_ELECTIONS.inc(),
            Event::KnownOwner { log, node, term } => owners.push((log, (node, term))),
            Event::LocalPeers(peers) => layout.publish(|layout| layout.local_peers = peers),
            Event::Copies(copies) => layout.publish(|layout| layout.copies = copies),
            _ => {}
        }
    }
}

/// A shard's log, with its owner and term.
type Owner = (LogId, (NodeId, Term));

/// The addresses and names that the node advertises. The fields are those of [`super::RuntimeConfig`].
pub(super) struct Advertised {
    /// Replaces the IP that the transport has chosen for the node's port.
    pub(super) ip: Option<IpAddr>,
    pub(super) http: Option<SocketAddr>,
    pub(super) client: Option<SocketAddr>,
    pub(super) certificate: Option<Certificate>,
    /// Empty if the node generates its name.
    pub(super) server_name: String,
}

impl Advertised {
    /// The addresses of a node whose transport has chosen the address `node`.
    pub(super) fn addresses(&self, mut node: SocketAddr) -> Addresses {
        node.set_ip(self.ip.unwrap_or(node.ip()));
        let advertised = |addr: SocketAddr| match addr.ip().is_unspecified() {
            true => Some(SocketAddr::new(host_for_wildcard(addr.ip(), node.ip())?, addr.port())),
            false => Some(addr),
        };
        let (client, http) = (self.client.and_then(advertised), self.http.and_then(advertised));
        let certificate_name =
            self.certificate.as_ref().and_then(|it| it.name_for(&self.server_name));
        Addresses { node, client, http, certificate_name }
    }
}
