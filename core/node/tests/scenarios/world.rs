//! A minimal deterministic environment for node tests. Packets and disk writes each take one
//! millisecond, and nothing fails unless a test injects it. The simulator covers random faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::backups::TestStore;
use quorate_node::ClusterInput;
use quorate_node::backup::BackupCall;
use quorate_node::configuration::{Defaults, ImportOrigin};
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Engine as _, Fault, MetadataRecord, Reader as _, SqlLimits, Work};
use quorate_node::probe::{Probe, Tamper};
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse, ShardLimits, Supervision};
use quorate_node::sql::{Inputs, Op, Position, Reply, Request, StepCount, TransactionId};
use quorate_node::stats::Traffic;
use quorate_node::transfer::memory::MemoryFiles;
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{
    Command, CommandId, CommandReply, DialError, Event, Generation, Input, LinkId, LogId, Node,
    NodeConfig, NodeId, Output, Recovered, State, StopReason, StorageOp, Time,
};

/// Data directories archived after a dissolution, by former node id.
pub(crate) type ArchivedDirs = BTreeMap<NodeId, (Recovered, BTreeMap<LogId, MemoryFiles>)>;

/// A machine, whose disk survives restarts of its process.
pub(crate) struct Machine {
    pub node: Option<Node>,
    pub config: NodeConfig,
    pub disk: Recovered,
    pub events: Vec<Event>,
    pub stopped: Option<StopReason>,
    pub replies: BTreeMap<CommandId, CommandReply>,
    pub sql_replies: BTreeMap<CommandId, Reply>,
    /// The inputs that came with some of those replies.
    pub sql_inputs: BTreeMap<CommandId, Arc<Inputs>>,
    pub sql_progress: Vec<CommandId>,
    pub permits: quorate_node::ReadPermits,
    /// The probes and interrupts that the engines have received.
    pub supervision: Vec<Supervision>,
    /// For whom the engines have run the steps of transactions.
    pub step_users: Vec<quorate_node::sql::UserId>,
    /// Whether a slow engine call is working, as opposed to hung.
    pub engine_is_working: bool,
    /// The database files on disk.
    pub files: BTreeMap<LogId, MemoryFiles>,
    /// The directories archived after earlier dissolutions.
    pub archived: ArchivedDirs,
    /// The open generation of each shard.
    open: BTreeMap<LogId, Generation>,
    /// The epoch in which each shard's engine failed.
    failed: BTreeMap<LogId, u64>,
    /// How long a write takes to become durable.
    pub sync_latency: Duration,
    /// A larger packet to or from this machine is lost, and so is the rest of its stream.
    pub packet_bytes_max: usize,
    /// The extra delay of the packets to or from this machine. It must not decrease.
    pub link_latency: Duration,
    /// How long an engine call takes, other than a step in a workspace.
    pub engine: Duration,
    /// How long a step in a workspace takes.
    pub workspace_latency: Duration,
    /// How much longer a query takes than the engine's other calls.
    pub read_delay: Duration,
    /// Simulates a full disk: databases open, but every write fails.
    pub disk_full: bool,
    /// Set if the disk is finite.
    pub small_disk: Option<super::space::SmallDisk>,
    /// Copies that fail to open with an I/O error.
    pub unopenable: BTreeSet<(LogId, Generation)>,
    /// Copies whose corruption only reads detect.
    pub corrupt_on_read: BTreeSet<(LogId, Generation)>,
    /// A log entry that this machine's engines cannot apply.
    pub poisoned: Option<quorate_node::Index>,
    /// A copy with a page that fails its checksum, and that every statement reads.
    pub bad_page: Option<(LogId, Generation)>,
    /// How long a file operation takes.
    pub file_latency: Duration,
    /// How long a snapshot export takes after its position is fixed.
    pub export_latency: Duration,
    /// Crash once this many storage operations were issued. Exactly those survive.
    pub crash_after: Option<usize>,
    /// The number of storage operations issued, across restarts.
    pub written: usize,
    /// When the last issued batch becomes durable.
    durable_at: Time,
    /// Batches that are not durable yet.
    pub unsynced: VecDeque<(quorate_node::PersistId, Vec<StorageOp>)>,
    starts: u8,
    /// The time of the latest `Wake` event in the queue.
    wake: Option<Time>,
}

struct ScheduledEvent {
    to: usize,
    /// The incarnation that the event is for. It is dropped after a restart.
    start: u8,
    event: WorldEvent,
}

#[derive(PartialEq)]
enum WorldEvent {
    Wake,
    Durable(quorate_node::PersistId),
    Packet(LinkId, bytes::Bytes),
    Datagram(SocketAddr, bytes::Bytes),
    Down(LinkId),
    Up(LinkId, NodeId, Option<SocketAddr>),
    Unreachable(SocketAddr),
    Engine(LogId, EngineCall),
    ReadLog(LogId, quorate_node::raft::LogRead),
    Copy(LogId, CopyCall),
    Copied(LogId, CopyResult),
    Traffic,
    StorageProbed,
    SpaceReclaimed,
    Spool(quorate_node::shard::RequestId),
    Backup(BackupCall),
}

#[derive(Default)]
pub(crate) struct World {
    pub now: Time,
    pub machines: Vec<Machine>,
    /// Events by due time, then in the order they were scheduled.
    queue: BTreeMap<(Time, u64), ScheduledEvent>,
    sequence: u64,
    links: BTreeMap<LinkId, (usize, usize)>,
    /// The links of nodes that have stopped by themselves, whose last packets still arrive.
    flushed: BTreeMap<LinkId, (usize, usize)>,
    /// The links on which a packet was too large, each with its sender.
    stalled: BTreeSet<(LinkId, usize)>,
    next_link: u64,
    pub next_command: u64,
    /// The number of steps that each transaction has been sent.
    pub steps: BTreeMap<TransactionId, StepCount>,
    /// Pairs that cannot reach each other.
    pub cut: BTreeSet<(usize, usize)>,
    /// One-way partitions: packets from the first machine to the second are dropped.
    pub blocked: BTreeSet<(usize, usize)>,
    /// The total number of packets sent.
    pub packets: usize,
    /// The total number of engine calls, apart from supervision.
    pub engine_calls: usize,
    /// The backup store that all machines share.
    pub store: TestStore,
}

pub(crate) const STEP: Duration = Duration::from_millis(1);

impl Machine {
    pub(crate) fn execute(&mut self, log: LogId, call: &EngineCall) -> Option<EngineResponse> {
        if let EngineCallKind::Supervise(_) = call.kind {
            return Some(EngineResponse::Active {
                writer: self.engine_is_working,
                queries: Vec::new(),
            });
        }
        let files = self.files.entry(log).or_default();
        let limits = SqlLimits::default();
        if self.failed.get(&log) == Some(&call.epoch) && !call.kind.is_for_readers() {
            return None;
        }
        if let EngineCallKind::Open { generation, .. } = call.kind {
            self.open.insert(log, generation);
        }
        // Closing an engine discards the calls that wait for it.
        let live = *self.open.get(&log)?;
        if let EngineCallKind::CloseSnapshot(key) = call.kind {
            files.generations.get_mut(&live)?.close_snapshot(key);
            return None;
        }
        let engine = match call.kind {
            EngineCallKind::Open { generation, .. }
                if self.unopenable.contains(&(log, generation)) =>
            {
                Err(Fault::Io("injected fault".to_owned()))
            }
            EngineCallKind::Open { generation, create } => files.open(generation, create),
            _ => Ok(files.generations.get_mut(&live).expect("the engine is open")),
        };
        let writes = matches!(
            call.kind,
            EngineCallKind::Execute(..) | EngineCallKind::Commit(..) | EngineCallKind::Apply(..)
        );
        let has_bad_page = self.bad_page == Some((log, live));
        let bad_page = Fault::Corrupt("a page fails its checksum".to_owned());
        let answer = engine.and_then(|engine| match &call.kind {
            _ if writes && self.disk_full => Err(Fault::Full("injected fault".to_owned())),
            EngineCallKind::Query(id, _, _) if has_bad_page => {
                Ok(EngineResponse::Queried(*id, Err(bad_page)))
            }
            EngineCallKind::Hash(mark, _) if has_bad_page => {
                Ok(EngineResponse::Hashed(*mark, Err(bad_page)))
            }
            _ if writes && has_bad_page => Err(bad_page),
            EngineCallKind::Open { .. } => Ok(EngineResponse::Opened(
                engine.position(),
                engine.metadata()?,
                engine.file_bytes(),
            )),
            EngineCallKind::Execute(batch, limits) => {
                engine.execute(batch, limits).map(EngineResponse::Executed)
            }
            EngineCallKind::Commit(at, metadata) => {
                engine.commit(*at, metadata).map(|()| EngineResponse::Committed)
            }
            EngineCallKind::Rollback => engine.rollback().map(|()| EngineResponse::RolledBack),
            EngineCallKind::Apply(entries, metadata) => {
                match entries.iter().find(|entry| Some(entry.at.index) == self.poisoned) {
                    Some(entry) => {
                        Err(Fault::Conflict { at: entry.at, reason: "poisoned".to_owned() })
                    }
                    None => engine.apply(entries, metadata).map(|()| EngineResponse::Applied),
                }
            }
            EngineCallKind::Trim => engine.trim().map(EngineResponse::Trimmed),
            EngineCallKind::Sync => Ok(EngineResponse::Synced(engine.sync()?, engine.file_bytes())),
            EngineCallKind::Query(id, _, _) if self.corrupt_on_read.contains(&(log, live)) => {
                Ok(EngineResponse::Queried(*id, Err(Fault::Corrupt("malformed".to_owned()))))
            }
            EngineCallKind::Query(id, transaction, _) => {
                Ok(EngineResponse::Queried(*id, engine.query(transaction, &limits)))
            }
            EngineCallKind::QuerySnapshot(id, key, transaction, _) => {
                Ok(EngineResponse::Queried(*id, engine.snapshot(*key).query(transaction, &limits)))
            }
            EngineCallKind::PrivateStep(id, key, step, options) => Ok(
                EngineResponse::PrivateStepped(*id, Ok(engine.step_privately(*key, step, options))),
            ),
            EngineCallKind::CloseSnapshot(_) | EngineCallKind::Supervise(_) => {
                unreachable!("handled above")
            }
            EngineCallKind::Begin(limits) => engine.begin(limits).map(|()| EngineResponse::Begun),
            EngineCallKind::ReadSpool(bytes) => {
                engine.read_spool(*bytes).map(EngineResponse::SpoolRead)
            }
            EngineCallKind::ApplyChunk(chunk) => {
                engine.apply_chunk(chunk).map(|()| EngineResponse::Applied)
            }
            EngineCallKind::Step(statements) => {
                engine.step(statements).map(EngineResponse::Stepped)
            }
            EngineCallKind::Finish => engine.finish().map(EngineResponse::Executed),
            EngineCallKind::Hash(mark, _) => Ok(EngineResponse::Hashed(*mark, Ok(engine.hash()))),
        });
        Some(answer.unwrap_or_else(|fault| {
            self.failed.insert(log, call.epoch);
            EngineResponse::Failed(fault)
        }))
    }

    /// From the next start, retains almost no log except for followers that are catching up.
    pub(crate) fn keep_short_log(&mut self) -> &mut ShardLimits {
        let limits = self.config.shards.as_mut().unwrap();
        (limits.sync_after, limits.retain_bytes, limits.retain_age) = (1, 1, Duration::ZERO);
        limits
    }

    /// From the next start, compacts logs immediately, so that a lagging follower needs a snapshot.
    pub(crate) fn compact_aggressively(&mut self) {
        let limits = self.config.shards.as_mut().unwrap();
        (limits.retain_bytes, limits.retain_bytes_max, limits.sync_after) = (0, 0, 1);
        limits.retain_age = Duration::ZERO;
    }

    /// Archives the data directory, as a power failure would leave it, and replaces it with `disk`.
    pub(crate) fn archive_directory(&mut self, disk: Recovered) {
        let old = std::mem::replace(&mut self.disk, disk);
        let mut files = std::mem::take(&mut self.files);
        let engines = files.values_mut().flat_map(|files| files.generations.values_mut());
        engines.for_each(MemoryEngine::lose_power);
        self.open.clear();
        self.failed.clear();
        self.archived.insert(old.identity.node, (old, files));
    }

    /// Rewrites the disk if the node has stopped because its cluster was recovered.
    fn enter_successor(&mut self) {
        let Some(StopReason::Recovered { snapshot }) = &self.stopped else { return };
        let copies = self.disk.logs.iter().filter_map(|(log, stored)| {
            let copy = self.files.get(log)?.generations.get(&stored.live_copy()?)?;
            Some((*log, quorate_node::engine::Engine::position(copy)))
        });
        let ops = quorate_node::recovery::enter_successor(&self.disk, &copies.collect(), snapshot);
        ops.expect("the plan knew all logs").iter().for_each(|op| self.disk.apply(op));
    }

    fn import(
        &mut self,
        log: LogId,
        (origin, live): (ImportOrigin, Option<Generation>),
        at: (Position, &[MetadataRecord]),
        to: Generation,
    ) -> Result<(), Fault> {
        if let Some(live) = live {
            let stored = self.files[&origin.log].generations[&live].clone();
            self.files.entry(log).or_default().import(&stored, at, to);
            return Ok(());
        }
        let missing = || Fault::Missing("the archived file does not exist".to_owned());
        let (disk, files) = self.archived.get(&origin.node).ok_or_else(missing)?;
        let live = disk.logs.get(&origin.log).and_then(|stored| stored.copy).ok_or_else(missing)?;
        let stored = files.get(&origin.log).and_then(|files| files.generations.get(&live));
        let stored = stored.ok_or_else(missing)?;
        self.files.entry(log).or_default().import(stored, at, to);
        Ok(())
    }

    /// The live copy of a shard.
    pub(crate) fn engine(&self, log: LogId) -> &MemoryEngine {
        let live = self.disk.logs[&log].copy.expect("a live generation is recorded");
        &self.files[&log].generations[&live]
    }
}

impl World {
    pub(crate) fn new() -> Self {
        Self { next_link: 1, next_command: 1, ..Self::default() }
    }

    /// Adds a machine with an empty disk. Ids increase with the index, so the first machine
    /// bootstraps.
    pub(crate) fn add(&mut self, name: &str, defaults: Defaults) -> usize {
        let number = self.machines.len();
        let port = 2434 + u16::try_from(number).unwrap();
        let mut config = NodeConfig::loopback("demo", port);
        config.name = Some(name.to_owned());
        config.defaults = defaults;
        config.shards = Some(ShardLimits::default());
        let id = NodeId((u128::try_from(number).unwrap() + 1) << 96);
        self.machines.push(Machine {
            node: None,
            config,
            disk: Recovered::fresh(id),
            events: Vec::new(),
            stopped: None,
            replies: BTreeMap::new(),
            sql_replies: BTreeMap::new(),
            sql_inputs: BTreeMap::new(),
            sql_progress: Vec::new(),
            permits: Default::default(),
            supervision: Vec::new(),
            step_users: Vec::new(),
            engine_is_working: false,
            files: BTreeMap::new(),
            archived: BTreeMap::new(),
            open: BTreeMap::new(),
            failed: BTreeMap::new(),
            sync_latency: STEP,
            packet_bytes_max: usize::MAX,
            link_latency: Duration::ZERO,
            engine: STEP,
            disk_full: false,
            small_disk: None,
            workspace_latency: STEP,
            read_delay: Duration::ZERO,
            unopenable: BTreeSet::new(),
            corrupt_on_read: BTreeSet::new(),
            poisoned: None,
            bad_page: None,
            file_latency: STEP,
            export_latency: Duration::ZERO,
            crash_after: None,
            written: 0,
            durable_at: Time::ZERO,
            unsynced: VecDeque::new(),
            starts: 0,
            wake: None,
        });
        number
    }

    pub(crate) fn start(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        machine.starts += 1;
        machine.wake = None;
        machine.open.clear();
        machine.permits = Default::default();
        machine.failed.clear();
        machine.stopped = None;
        let mut seed = [machine.starts; 32];
        seed[0] = u8::try_from(number).unwrap();
        let node = Node::new(machine.config.clone(), machine.disk.clone(), seed, self.now);
        machine.node = Some(node);
        self.drain(number);
    }

    /// Kills the process and closes its links. All issued writes survive.
    pub(crate) fn kill(&mut self, number: usize) {
        self.crash(number, usize::MAX);
    }

    /// Kills the process. Only the first `keep` of its unsynced operations survive.
    pub(crate) fn crash(&mut self, number: usize, keep: usize) {
        let machine = &mut self.machines[number];
        let unsynced = std::mem::take(&mut machine.unsynced);
        for op in unsynced.into_iter().flat_map(|(_, ops)| ops).take(keep) {
            machine.disk.apply(&op);
        }
        machine.durable_at = Time::ZERO;
        machine.files.values_mut().for_each(MemoryFiles::kill);
        machine.node = None;
        let closed = self.links.extract_if(.., |_, (a, b)| *a == number || *b == number);
        for (link, (a, b)) in closed.collect::<Vec<_>>() {
            let other = if a == number { b } else { a };
            self.post(other, WorldEvent::Down(link));
        }
    }

    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        self.cut.insert((a.min(b), a.max(b)));
    }

    /// Closes the links from `at` to `other` without notifying `other`.
    pub(crate) fn forget_link(&mut self, at: usize, other: usize) {
        while let Some(link) = self.link_between(at, other) {
            self.links.remove(&link);
            self.post(at, WorldEvent::Down(link));
        }
    }

    /// Drops all packets from `from` to `to`.
    pub(crate) fn block(&mut self, from: usize, to: usize) {
        self.blocked.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.blocked.clear();
    }

    pub(crate) fn command(&mut self, number: usize, command: Command) -> CommandId {
        let id = self.next_command_id();
        self.input(number, Input::Command { id, command });
        id
    }

    /// A link between the two machines.
    pub(crate) fn link_between(&self, one: usize, other: usize) -> Option<LinkId> {
        let joins = |pair: &(usize, usize)| *pair == (one, other) || *pair == (other, one);
        self.links.iter().find(|(_, pair)| joins(pair)).map(|(link, _)| *link)
    }

    pub(crate) fn next_command_id(&mut self) -> CommandId {
        self.next_command += 1;
        CommandId(self.next_command - 1)
    }

    /// Submits a SQL request for the `main` shard of a database.
    pub(crate) fn sql(
        &mut self,
        number: usize,
        database: &str,
        op: Op,
        transaction: Work,
    ) -> CommandId {
        self.submit(number, (database, None), op, transaction, Duration::from_secs(5))
    }

    /// Submits a SQL request.
    pub(crate) fn submit(
        &mut self,
        number: usize,
        (database, shard): (&str, Option<&str>),
        op: Op,
        transaction: Work,
        timeout: Duration,
    ) -> CommandId {
        let id = self.next_command_id();
        let (database, shard) = (database.to_owned(), shard.map(str::to_owned));
        let request = Request { database, shard, op, transaction, timeout };
        self.input(number, Input::Sql { id, request });
        id
    }

    /// Marks a machine's copy as diverged from the others.
    pub(crate) fn mark_diverged(&mut self, number: usize, log: LogId) {
        let local = self.tamper(number).shard(log).unwrap();
        let (at, reason) = (local.position(), "the copy has diverged".to_owned());
        local.mark_untrusted(quorate_node::engine::Fault::Conflict { at, reason });
        self.input(number, Input::Cluster(ClusterInput::Timer));
    }

    pub(crate) fn node(&self, number: usize) -> &Node {
        self.machines[number].node.as_ref().expect("the node is running")
    }

    pub(crate) fn probe(&self, number: usize) -> Probe<'_> {
        Probe(self.node(number))
    }

    pub(crate) fn tamper(&mut self, number: usize) -> Tamper<'_> {
        Tamper(self.machines[number].node.as_mut().expect("the node is running"))
    }

    pub(crate) fn id(&self, number: usize) -> NodeId {
        self.machines[number].disk.identity.node
    }

    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs for `duration` while a process is stopped. It then gets the events that it has missed.
    pub(crate) fn pause(&mut self, number: usize, duration: Duration) {
        let (end, mut missed) = (self.now + duration, Vec::new());
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            match next.get().to == number {
                true => missed.push(next.remove_entry()),
                false => self.step(),
            }
        }
        self.queue.extend(missed);
        self.now = end;
    }

    /// Runs until `condition` holds, for at most `limit`.
    pub(crate) fn until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while !condition(self) {
            if self.queue.first_key_value().is_none_or(|((at, _), _)| *at > end) {
                return false;
            }
            self.step();
        }
        true
    }

    fn step(&mut self) {
        let Some(((at, _), due)) = self.queue.pop_first() else { return };
        self.now = self.now.max(at);
        if self.machines[due.to].starts != due.start || self.machines[due.to].node.is_none() {
            return;
        }
        if matches!(due.event, WorldEvent::Wake) {
            let machine = &mut self.machines[due.to];
            machine.wake.take_if(|wake| *wake == at);
            if machine.node.as_ref().and_then(Node::next_timeout).is_none_or(|t| t > self.now) {
                return; // The timer was rescheduled.
            }
        }
        let reachable = |link: &LinkId| {
            let ends = self.links.get(link).or(self.flushed.get(link));
            let from = ends.map(|(a, b)| if *a == due.to { *b } else { *a });
            from.is_some_and(|from| self.can_deliver(from, due.to))
        };
        let input = match due.event {
            WorldEvent::Wake => Input::Cluster(ClusterInput::Timer),
            WorldEvent::Durable(id) => {
                let machine = &mut self.machines[due.to];
                if let Some((first, ops)) = machine.unsynced.pop_front() {
                    assert_eq!(first, id, "batches become durable in order");
                    ops.iter().for_each(|op| machine.disk.apply(op));
                }
                Input::Cluster(ClusterInput::Persisted { id })
            }
            WorldEvent::Packet(link, _) if !reachable(&link) => return,
            WorldEvent::Packet(link, bytes) => Input::Cluster(ClusterInput::Packet { link, bytes }),
            WorldEvent::Datagram(from, bytes) => {
                Input::Cluster(ClusterInput::Datagram { from, bytes })
            }
            WorldEvent::Down(link) => Input::Cluster(ClusterInput::LinkDown { link }),
            WorldEvent::Up(link, peer, dialed) => {
                let host = |machine: &Machine| machine.config.addresses.node.ip();
                let here = host(&self.machines[due.to]);
                let same_host =
                    self.machines.iter().any(|m| m.disk.identity.node == peer && host(m) == here);
                Input::Cluster(ClusterInput::LinkUp { link, peer, dialed, same_host })
            }
            WorldEvent::Unreachable(addr) => {
                let error = DialError::Unreachable;
                Input::Cluster(ClusterInput::DialFailed { addr, error })
            }
            WorldEvent::SpaceReclaimed => {
                Input::SpaceReclaimed(self.machines[due.to].disk_space().unwrap())
            }
            WorldEvent::StorageProbed => Input::Cluster(ClusterInput::StorageProbed),
            WorldEvent::Traffic => {
                let peers =
                    (0..self.machines.len()).filter(|n| self.link_between(due.to, *n).is_some());
                Input::Traffic {
                    load: Default::default(),
                    traffic: peers.map(|n| (self.id(n), Traffic::default())).collect(),
                }
            }
            WorldEvent::ReadLog(log, read) => {
                let stored = self.machines[due.to].disk.logs.get(&log);
                let entries = stored.map_or(Vec::new(), |stored| stored.read(read));
                Input::LogRead { log, id: read.id, result: Ok(entries) }
            }
            WorldEvent::Engine(log, call) => {
                let Some(answer) = self.machines[due.to].execute(log, &call) else { return };
                Input::Engine { log, epoch: call.epoch, answer }
            }
            WorldEvent::Copy(log, CopyCall::Import { origin, live, at, metadata, generation }) => {
                let at = (at, metadata.as_slice());
                let result = self.machines[due.to].import(log, (origin, live), at, generation);
                Input::Copy { log, answer: CopyResult::Imported { result } }
            }
            WorldEvent::Copy(log, CopyCall::Receive { transfer, shape, .. })
                if self.machines[due.to]
                    .disk_space()
                    .is_some_and(|it| it.spare() < shape.bytes) =>
            {
                let fault = Fault::Full("no room for the file".to_owned());
                Input::Copy { log, answer: CopyResult::ReceiveFailed { transfer, fault } }
            }
            WorldEvent::Copy(log, call) => {
                let files = self.machines[due.to].files.entry(log).or_default();
                let Some(answer) = files.perform(call) else { return };
                let export_latency = self.machines[due.to].export_latency;
                if let CopyResult::Exported { export, .. } = answer
                    && !export_latency.is_zero()
                {
                    for second in 1..export_latency.as_secs() {
                        let progress = WorldEvent::Copied(log, CopyResult::Exporting { export });
                        self.schedule(self.now + Duration::from_secs(second), due.to, progress);
                    }
                    let done = WorldEvent::Copied(log, answer);
                    self.schedule(self.now + export_latency, due.to, done);
                    return;
                }
                Input::Copy { log, answer }
            }
            WorldEvent::Spool(id) => {
                let page = vec![u8::try_from(due.to).unwrap()];
                Input::Spool { id, reply: Reply::Page(page) }
            }
            WorldEvent::Copied(log, answer) => Input::Copy { log, answer },
            WorldEvent::Backup(call) => {
                Input::Backup(self.store.execute(&self.machines[due.to], call))
            }
        };
        self.report_disk_space(due.to);
        self.input(due.to, input);
    }

    fn report_disk_space(&mut self, number: usize) {
        let space = self.machines[number].disk_space();
        if let (Some(space), Some(disk)) = (space, &mut self.machines[number].small_disk)
            && disk.reported.replace(space) != Some(space)
        {
            self.input(number, Input::DiskSpace(space));
        }
    }

    fn can_deliver(&self, from: usize, to: usize) -> bool {
        !self.cut.contains(&(from.min(to), from.max(to))) && !self.blocked.contains(&(from, to))
    }

    /// Delivers `event` after one step.
    fn post(&mut self, to: usize, event: WorldEvent) {
        self.schedule(self.now + STEP, to, event);
    }

    fn schedule(&mut self, at: Time, to: usize, event: WorldEvent) {
        self.sequence += 1;
        let start = self.machines[to].starts;
        self.queue.insert((at, self.sequence), ScheduledEvent { to, start, event });
    }

    pub(crate) fn input(&mut self, number: usize, input: Input) {
        let (now, wall) = (self.now, self.store.wall_of(&self.machines[number], self.now));
        if let Some(node) = &mut self.machines[number].node {
            node.set_wall_clock(wall);
            node.handle(now, input);
        }
        self.drain(number);
    }

    fn drain(&mut self, number: usize) {
        let mut node = self.machines[number].node.as_mut();
        let outputs: Vec<Output> = std::iter::from_fn(|| node.as_mut()?.poll_output()).collect();
        for output in outputs {
            assert!(self.machines[number].stopped.is_none(), "a stop is the last output");
            if self.machines[number].node.is_none() {
                return;
            }
            self.execute(number, output);
        }
        if let Some(due) = self.machines[number].node.as_ref().and_then(|n| n.next_timeout()) {
            let due = due.max(self.now);
            if self.machines[number].wake.replace(due) != Some(due) {
                self.schedule(due, number, WorldEvent::Wake);
            }
        }
    }

    fn execute(&mut self, number: usize, output: Output) {
        match output {
            Output::Persist { id, ops } => {
                let machine = &mut self.machines[number];
                machine.written += ops.len();
                machine.unsynced.push_back((id, ops));
                let at = machine.durable_at.max(self.now + machine.sync_latency);
                machine.durable_at = at;
                match machine.crash_after.and_then(|limit| machine.written.checked_sub(limit)) {
                    Some(lost) => {
                        let pending: usize =
                            machine.unsynced.iter().map(|(_, ops)| ops.len()).sum();
                        machine.crash_after = None;
                        machine.written -= lost;
                        self.crash(number, pending - lost);
                    }
                    None => self.schedule(at, number, WorldEvent::Durable(id)),
                }
            }
            Output::Datagram { bytes } => {
                let from = self.machines[number].config.addresses.node;
                for other in 0..self.machines.len() {
                    if other != number && self.can_deliver(number, other) {
                        self.post(other, WorldEvent::Datagram(from, bytes.clone()));
                    }
                }
            }
            Output::Dial { addr } => self.dial(number, addr),
            Output::Close { link } => {
                if let Some((a, b)) = self.links.remove(&link) {
                    self.post(if a == number { b } else { a }, WorldEvent::Down(link));
                }
            }
            Output::Packet { link, bytes } => {
                self.packets += 1;
                if let Some((a, b)) = self.links.get(&link).copied() {
                    if [a, b].iter().any(|end| bytes.len() > self.machines[*end].packet_bytes_max) {
                        self.stalled.insert((link, number));
                    }
                    if !self.stalled.contains(&(link, number)) {
                        let at = self.now
                            + STEP
                            + self.machines[a].link_latency
                            + self.machines[b].link_latency;
                        self.schedule(
                            at,
                            if a == number { b } else { a },
                            WorldEvent::Packet(link, bytes),
                        );
                    }
                }
            }
            Output::Reply { id, reply } => {
                self.machines[number].replies.insert(id, reply);
            }
            Output::SqlReply { id, response } => {
                self.machines[number].sql_inputs.extend(response.inputs.map(|inputs| (id, inputs)));
                let before = self.machines[number].sql_replies.insert(id, response.reply);
                assert_eq!(before, None, "{id:?} got two replies");
            }
            Output::Permit(update) => self.machines[number].permits.apply(update),
            Output::SqlProgress { id } => self.machines[number].sql_progress.push(id),
            Output::Engine {
                log,
                call: EngineCall { epoch, kind: EngineCallKind::Supervise(kind) },
            } => {
                self.machines[number].supervision.push(kind);
                if kind == Supervision::Probe {
                    let kind = EngineCallKind::Supervise(kind);
                    self.post(number, WorldEvent::Engine(log, EngineCall { epoch, kind }));
                }
            }
            Output::Engine { log, call } => {
                self.engine_calls += 1;
                if let EngineCallKind::Step(step)
                | EngineCallKind::QuerySnapshot(_, _, step, _)
                | EngineCallKind::PrivateStep(_, _, step, _) = &call.kind
                {
                    self.machines[number].step_users.push(step.user());
                }
                let latency = match call.kind {
                    EngineCallKind::PrivateStep(..) => self.machines[number].workspace_latency,
                    EngineCallKind::Query(..) => self[number].engine + self[number].read_delay,
                    _ => self.machines[number].engine,
                };
                self.schedule(self.now + latency, number, WorldEvent::Engine(log, call));
            }
            Output::ReadLog { log, read } => self.post(number, WorldEvent::ReadLog(log, read)),
            Output::CloseEngine { log } => {
                self.machines[number].open.remove(&log);
            }
            Output::Copy { log, call } => {
                let at = self.now + self.machines[number].file_latency;
                self.schedule(at, number, WorldEvent::Copy(log, call));
            }
            Output::Spool { id, .. } => self.post(number, WorldEvent::Spool(id)),
            Output::Backup(call) if self.now < self.store.hangs_until => {
                self.schedule(self.store.hangs_until, number, WorldEvent::Backup(call));
            }
            // A segment arrives even if the process stops next.
            Output::Backup(call) if TestStore::is_segment(&call) => {
                self.store.execute(&self.machines[number], call.clone());
                self.post(number, WorldEvent::Backup(call));
            }
            Output::Backup(call) => self.post(number, WorldEvent::Backup(call)),
            Output::ReclaimSpace { .. } => self.post(number, WorldEvent::SpaceReclaimed),
            Output::ProbeStorage => {
                let at = self.now + self.machines[number].sync_latency;
                self.schedule(at, number, WorldEvent::StorageProbed);
            }
            Output::CountTraffic => self.post(number, WorldEvent::Traffic),
            Output::Event(event) => self.machines[number].events.push(event),
            Output::Stop(reason) => {
                self.machines[number].stopped = Some(reason);
                let own = self.links.iter().filter(|(_, (a, b))| *a == number || *b == number);
                self.flushed.extend(own);
                self.kill(number);
                self.machines[number].enter_successor();
            }
        }
    }

    fn dial(&mut self, number: usize, addr: SocketAddr) {
        let target = self.machines.iter().position(|m| m.config.addresses.node == addr);
        let reached = target.filter(|other| {
            self.machines[*other].node.is_some()
                && self.can_deliver(number, *other)
                && self.can_deliver(*other, number)
        });
        let Some(other) = reached else { return self.post(number, WorldEvent::Unreachable(addr)) };
        let link = LinkId(self.next_link);
        self.next_link += 1;
        self.links.insert(link, (number, other));
        self.post(number, WorldEvent::Up(link, self.id(other), Some(addr)));
        self.post(other, WorldEvent::Up(link, self.id(number), None));
    }

    /// Whether all machines in `numbers` are members with the same configuration and a leader, and
    /// the voters are exactly the masters.
    pub(crate) fn has_converged(&self, numbers: &[usize]) -> bool {
        let Some(first) = numbers.first() else { return true };
        let Some(config) = self.machines[*first].node.as_ref().and_then(|n| n.configuration())
        else {
            return false;
        };
        numbers.iter().all(|number| {
            self.machines[*number].node.as_ref().is_some_and(|node| {
                let raft = node.configuration_log();
                node.state() == State::Member
                    && node.configuration() == Some(config)
                    && config.servers.contains_key(&node.id())
                    && raft.is_some_and(|raft| {
                        let masters = config.masters().map(|(id, _)| id);
                        !raft.membership().is_joint()
                            && raft.membership().incoming.voters == masters.collect()
                            && raft.leader().is_some()
                    })
            })
        })
    }
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for machine in &self.machines {
            let status = machine.node.as_ref().map(|n| n.status(self.now));
            writeln!(f, "{:?}\n{status:#?}\n{:?}\n", machine.config.name, machine.events)?;
        }
        Ok(())
    }
}
