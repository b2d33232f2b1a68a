//! A minimal deterministic environment for node tests. Packets and disk writes each take one
//! millisecond, and nothing fails unless a test injects it. The simulator covers random faults.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use crate::configuration::{Defaults, Origin};
use crate::copies::memory::MemoryFiles;
use crate::copies::{CopyAnswer, CopyCall};
use crate::engine::memory::Memory;
use crate::engine::{Engine as _, Fault, Note, Position, Reader as _, SqlLimits, Transaction};
use crate::measures::Traffic;
use crate::node::SqlRequest;
use crate::shard::{Answer, Call, CallKind, Reply as SqlReply, ShardLimits, SqlKind};
use crate::{
    Command, CommandId, DialError, Event, Generation, Input, LinkId, LogId, Node, NodeConfig,
    NodeId, Output, Recovered, Reply, State, StopReason, StorageOp, Time,
};

/// Data directories archived after a dissolution, by former node id.
pub(crate) type Aside = BTreeMap<NodeId, (Recovered, BTreeMap<LogId, MemoryFiles>)>;

/// A machine, whose disk survives restarts of its process.
pub(crate) struct Machine {
    pub node: Option<Node>,
    pub config: NodeConfig,
    pub disk: Recovered,
    pub events: Vec<Event>,
    pub stopped: Option<StopReason>,
    pub replies: BTreeMap<CommandId, Reply>,
    pub answers: BTreeMap<CommandId, SqlReply>,
    /// The database files on disk.
    pub files: BTreeMap<LogId, MemoryFiles>,
    /// The directories archived after earlier dissolutions.
    pub aside: Aside,
    /// The open generation of each shard.
    open: BTreeMap<LogId, Generation>,
    /// The epoch in which each shard's engine failed.
    failed: BTreeMap<LogId, u64>,
    pub password: &'static str,
    /// How long a write takes to become durable.
    pub sync: Duration,
    /// How long an engine call takes.
    pub engine: Duration,
    /// Simulates a full disk: databases open, but every write fails.
    pub full: bool,
    /// Copies that fail to open with an I/O error.
    pub unopenable: BTreeSet<(LogId, Generation)>,
    /// Copies whose corruption only reads detect.
    pub rotten: BTreeSet<(LogId, Generation)>,
    /// A log entry that this machine's engines cannot apply.
    pub poisoned: Option<crate::Index>,
    /// How long a file operation takes.
    pub filing: Duration,
    /// How long a snapshot export takes after its position is fixed.
    pub copied_aside: Duration,
    /// Crash once this many storage operations were issued. Exactly those survive.
    pub crash_after: Option<usize>,
    /// The number of storage operations issued, across restarts.
    pub written: usize,
    /// When the last issued batch becomes durable.
    durable_at: Time,
    /// The number of dials in flight.
    dialing: usize,
    /// Batches that are not durable yet.
    unsynced: VecDeque<(crate::PersistId, Vec<StorageOp>)>,
    starts: u8,
}

#[derive(PartialEq)]
struct Due {
    at: Time,
    order: u64,
    to: usize,
    /// The incarnation that the event is for. It is dropped after a restart.
    start: u8,
    what: What,
}

#[derive(PartialEq)]
enum What {
    Wake,
    Durable(crate::PersistId),
    Packet(LinkId, bytes::Bytes),
    Datagram(SocketAddr, bytes::Bytes),
    Down(LinkId),
    Up(LinkId, NodeId, Option<SocketAddr>),
    Failed(SocketAddr, DialError),
    Refused(SocketAddr),
    Engine(LogId, Call),
    ReadLog(LogId, crate::raft::LogRead),
    Copy(LogId, CopyCall),
    Copied(LogId, CopyAnswer),
    Traffic,
}

impl Eq for Due {}

impl Ord for Due {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.at, other.order).cmp(&(self.at, self.order))
    }
}

impl PartialOrd for Due {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

pub(crate) struct World {
    pub now: Time,
    pub machines: Vec<Machine>,
    queue: BinaryHeap<Due>,
    order: u64,
    links: BTreeMap<LinkId, (usize, usize)>,
    next_link: u64,
    next_command: u64,
    /// Pairs that cannot reach each other.
    pub cut: BTreeSet<(usize, usize)>,
    /// One-way partitions: packets from the first machine to the second are dropped.
    pub deaf: BTreeSet<(usize, usize)>,
    /// Addresses that lead to a machine regardless of what it advertises.
    pub leads: BTreeMap<SocketAddr, usize>,
    /// How long a dial to an unused address takes to fail.
    pub unanswered: Duration,
    /// The total number of dials.
    pub dials: usize,
    /// The total number of packets sent.
    pub packets: usize,
}

pub(crate) const STEP: Duration = Duration::from_millis(1);
/// The limit on concurrent dials per machine, as with real sockets. Further dials fail immediately.
const DIALS_MAX: usize = 512;

impl Machine {
    fn carry_out(&mut self, log: LogId, call: &Call) -> Option<Answer> {
        let files = self.files.entry(log).or_default();
        let limits = SqlLimits::default();
        if self.failed.get(&log) == Some(&call.epoch) && !call.what.is_for_readers() {
            return None;
        }
        if let CallKind::Open { generation, .. } = call.what {
            self.open.insert(log, generation);
        }
        let live = self.open.get(&log).copied().unwrap_or_default();
        if let CallKind::CloseSnapshot(key) = call.what {
            files.generations.get_mut(&live)?.close_snapshot(key);
            return None;
        }
        let engine = match call.what {
            CallKind::Open { generation, .. } if self.unopenable.contains(&(log, generation)) => {
                Err(Fault::Io("injected fault".to_owned()))
            }
            CallKind::Open { generation, create } => files.open(generation, create),
            _ => Ok(files.generations.get_mut(&live).expect("the engine is open")),
        };
        let writes =
            matches!(call.what, CallKind::Execute(..) | CallKind::Commit(..) | CallKind::Apply(..));
        let answer = engine.and_then(|engine| match &call.what {
            _ if writes && self.full => Err(Fault::Full("injected fault".to_owned())),
            CallKind::Open { .. } => Ok(Answer::Opened(engine.position(), engine.notes()?)),
            CallKind::Execute(batch, limits) => engine.execute(batch, limits).map(Answer::Executed),
            CallKind::Commit(at, notes) => engine.commit(*at, notes).map(|()| Answer::Committed),
            CallKind::Rollback => engine.rollback().map(|()| Answer::RolledBack),
            CallKind::Apply(entries, notes) => {
                match entries.iter().find(|entry| Some(entry.at.index) == self.poisoned) {
                    Some(entry) => {
                        Err(Fault::Conflict { at: entry.at, reason: "poisoned".to_owned() })
                    }
                    None => engine.apply(entries, notes).map(|()| Answer::Applied),
                }
            }
            CallKind::Sync => engine.sync().map(Answer::Synced),
            CallKind::Query(id, _) if self.rotten.contains(&(log, live)) => {
                Ok(Answer::Queried(*id, Err(Fault::Corrupt("malformed".to_owned()))))
            }
            CallKind::Query(id, transaction) => {
                Ok(Answer::Queried(*id, engine.query(transaction, &limits)))
            }
            CallKind::QuerySnapshot(id, key, transaction) => {
                Ok(Answer::Queried(*id, engine.snapshot(*key).query(transaction, &limits)))
            }
            CallKind::CloseSnapshot(_) => unreachable!("handled above"),
            CallKind::Begin(rights, _) => {
                let limits = SqlLimits { rights: *rights, ..SqlLimits::default() };
                engine.begin(&limits).map(|()| Answer::Begun)
            }
            CallKind::Step(statements) => engine.step(statements).map(Answer::Stepped),
            CallKind::Finish => engine.finish().map(Answer::Executed),
            CallKind::Hash(mark, _) => Ok(Answer::Hashed(*mark, Ok(engine.hash()))),
        });
        Some(answer.unwrap_or_else(|fault| {
            self.failed.insert(log, call.epoch);
            Answer::Failed(fault)
        }))
    }
}

impl Machine {
    /// From the next start, compacts logs immediately, so that a lagging follower needs a snapshot.
    pub(crate) fn keep_little_log(&mut self) {
        let limits = self.config.shards.as_mut().unwrap();
        (limits.retain_bytes, limits.retain_bytes_max, limits.sync_after) = (0, 0, 1);
        limits.retain_age = Duration::ZERO;
    }

    /// Archives the data directory, as a power failure would leave it, and replaces it with `disk`.
    pub(crate) fn move_aside(&mut self, disk: Recovered) {
        let was = std::mem::replace(&mut self.disk, disk);
        let mut files = std::mem::take(&mut self.files);
        let engines = files.values_mut().flat_map(|files| files.generations.values_mut());
        engines.for_each(Memory::lose_power);
        self.open.clear();
        self.failed.clear();
        self.aside.insert(was.identity.node, (was, files));
    }

    fn import(
        &mut self,
        log: LogId,
        origin: Origin,
        at: (Position, &[Note]),
        to: Generation,
    ) -> Result<(), Fault> {
        let missing = || Fault::Missing("the archived file does not exist".to_owned());
        let (disk, files) = self.aside.get(&origin.node).ok_or_else(missing)?;
        let live = disk.logs.get(&origin.log).and_then(|held| held.copy).ok_or_else(missing)?;
        let held = files.get(&origin.log).and_then(|files| files.generations.get(&live));
        let held = held.ok_or_else(missing)?;
        self.files.entry(log).or_default().import(held, at, to);
        Ok(())
    }

    /// The live copy of a shard.
    pub(crate) fn engine(&self, log: LogId) -> &Memory {
        let live = self.disk.logs[&log].copy.expect("a live generation is recorded");
        &self.files[&log].generations[&live]
    }
}

impl World {
    pub(crate) fn new() -> Self {
        Self {
            now: Time::ZERO,
            machines: Vec::new(),
            queue: BinaryHeap::new(),
            order: 0,
            links: BTreeMap::new(),
            next_link: 1,
            next_command: 1,
            cut: BTreeSet::new(),
            deaf: BTreeSet::new(),
            leads: BTreeMap::new(),
            unanswered: STEP,
            dials: 0,
            packets: 0,
        }
    }

    /// A new world with the same machines and log storage, all stopped.
    pub(crate) fn clone_disks(other: &Self) -> Self {
        let mut world = Self::new();
        for machine in &other.machines {
            let name = machine.config.name.clone().unwrap_or_default();
            let number = world.add(&name, machine.config.defaults.clone());
            world.machines[number].config = machine.config.clone();
            world.machines[number].disk = machine.disk.clone();
        }
        world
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
            answers: BTreeMap::new(),
            files: BTreeMap::new(),
            aside: BTreeMap::new(),
            open: BTreeMap::new(),
            failed: BTreeMap::new(),
            password: "secret",
            sync: STEP,
            engine: STEP,
            full: false,
            unopenable: BTreeSet::new(),
            rotten: BTreeSet::new(),
            poisoned: None,
            filing: STEP,
            copied_aside: Duration::ZERO,
            crash_after: None,
            written: 0,
            durable_at: Time::ZERO,
            dialing: 0,
            unsynced: VecDeque::new(),
            starts: 0,
        });
        number
    }

    pub(crate) fn start(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        machine.starts += 1;
        machine.dialing = 0;
        machine.open.clear();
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
        let gone: Vec<(LinkId, usize)> = self
            .links
            .iter()
            .filter_map(|(link, (a, b))| {
                let other = if *a == number { Some(*b) } else { (*b == number).then_some(*a) };
                other.map(|other| (*link, other))
            })
            .collect();
        for (link, other) in gone {
            self.links.remove(&link);
            self.later(other, What::Down(link));
        }
    }

    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        self.cut.insert((a.min(b), a.max(b)));
    }

    /// Closes the links from `at` to `other` without notifying `other`.
    pub(crate) fn forget_link(&mut self, at: usize, other: usize) {
        let between = |pair: &(usize, usize)| *pair == (at, other) || *pair == (other, at);
        let gone: Vec<LinkId> =
            self.links.iter().filter(|(_, pair)| between(pair)).map(|(link, _)| *link).collect();
        for link in gone {
            self.links.remove(&link);
            self.later(at, What::Down(link));
        }
    }

    /// Drops all packets from `from` to `to`.
    pub(crate) fn deafen(&mut self, from: usize, to: usize) {
        self.deaf.insert((from, to));
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.deaf.clear();
    }

    pub(crate) fn command(&mut self, number: usize, command: Command) -> CommandId {
        let id = CommandId(self.next_command);
        self.next_command += 1;
        self.input(number, Input::Command { id, command });
        id
    }

    /// A link between the two machines, and the machine at its far end from `one`.
    pub(crate) fn link_between(&self, one: usize, other: usize) -> Option<(LinkId, usize)> {
        let joins = |pair: &(usize, usize)| *pair == (one, other) || *pair == (other, one);
        self.links.iter().find(|(_, pair)| joins(pair)).map(|(link, _)| (*link, other))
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
        kind: SqlKind,
        transaction: Transaction,
    ) -> CommandId {
        let id = self.next_command_id();
        let (database, shard) = (database.to_owned(), None);
        let timeout = Duration::from_secs(5);
        let request = SqlRequest { database, shard, transaction, kind, timeout };
        self.input(number, Input::Sql { id, request });
        id
    }

    /// Marks a machine's copy as diverged from the others.
    pub(crate) fn distrust(&mut self, number: usize, log: LogId) {
        let node = self.machines[number].node.as_mut().expect("the node is running");
        node.distrust_copy(log);
        self.input(number, Input::Timer);
    }

    pub(crate) fn node(&self, number: usize) -> &Node {
        self.machines[number].node.as_ref().expect("the node is running")
    }

    pub(crate) fn id(&self, number: usize) -> NodeId {
        self.machines[number].disk.identity.node
    }

    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.queue.peek().is_some_and(|due| due.at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs until `condition` holds, for at most `limit`.
    pub(crate) fn until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while !condition(self) {
            if self.queue.peek().is_none_or(|due| due.at > end) {
                return false;
            }
            self.step();
        }
        true
    }

    fn step(&mut self) {
        let Some(due) = self.queue.pop() else { return };
        self.now = self.now.max(due.at);
        if self.machines[due.to].starts != due.start || self.machines[due.to].node.is_none() {
            return;
        }
        let node = self.machines[due.to].node.as_ref();
        if due.what == What::Wake && node.and_then(Node::next_timeout).is_none_or(|t| t > self.now)
        {
            return; // The timer was rescheduled.
        }
        let answers_dial = matches!(due.what, What::Failed(..) | What::Up(_, _, Some(_)));
        self.machines[due.to].dialing -= usize::from(answers_dial);
        let reachable = |link: &LinkId| {
            let pair = self.links.get(link);
            pair.is_some_and(|(a, b)| {
                let from = if *a == due.to { *b } else { *a };
                self.passes(from, due.to)
            })
        };
        let input = match due.what {
            What::Wake => Input::Timer,
            What::Durable(id) => {
                let machine = &mut self.machines[due.to];
                if let Some((first, ops)) = machine.unsynced.pop_front() {
                    assert_eq!(first, id, "batches become durable in order");
                    ops.iter().for_each(|op| machine.disk.apply(op));
                }
                Input::Persisted { id }
            }
            What::Packet(link, _) if !reachable(&link) => return,
            What::Packet(link, bytes) => Input::Packet { link, bytes },
            What::Datagram(from, bytes) => Input::Datagram { from, bytes },
            What::Down(link) => Input::LinkDown { link },
            What::Up(link, peer, dialed) => {
                let host = |machine: &Machine| machine.config.addresses.node.ip();
                let here = host(&self.machines[due.to]);
                let same_host =
                    self.machines.iter().any(|m| m.disk.identity.node == peer && host(m) == here);
                Input::LinkUp { link, peer, dialed, same_host }
            }
            What::Failed(addr, error) => Input::DialFailed { addr, error },
            What::Refused(from) => Input::PeerRefused { from },
            What::Traffic => {
                let linked = |(a, b): &(usize, usize)| match due.to {
                    to if to == *a => Some(*b),
                    to if to == *b => Some(*a),
                    _ => None,
                };
                let peers: BTreeSet<usize> = self.links.values().filter_map(linked).collect();
                let id = |number: usize| self.machines[number].disk.identity.node;
                let traffic = peers.into_iter().map(|peer| (id(peer), Traffic::default()));
                Input::Traffic { traffic: traffic.collect() }
            }
            What::ReadLog(log, read) => {
                let held = self.machines[due.to].disk.logs.get(&log);
                let entries = held.map_or(Vec::new(), |held| held.read(read));
                Input::LogRead { log, id: read.id, result: Ok(entries) }
            }
            What::Engine(log, call) => {
                let Some(answer) = self.machines[due.to].carry_out(log, &call) else { return };
                Input::Engine { log, epoch: call.epoch, answer }
            }
            What::Copy(log, CopyCall::Import { origin, at, notes, generation }) => {
                let at = (at, notes.as_slice());
                let result = self.machines[due.to].import(log, origin, at, generation);
                Input::Copy { log, answer: CopyAnswer::Imported { result } }
            }
            What::Copy(log, call) => {
                let files = self.machines[due.to].files.entry(log).or_default();
                let Some(answer) = files.carry_out(call) else { return };
                let aside = self.machines[due.to].copied_aside;
                if let CopyAnswer::Exported { export, .. } = answer
                    && !aside.is_zero()
                {
                    for second in 1..aside.as_secs() {
                        let grows = What::Copied(log, CopyAnswer::Exporting { export });
                        self.at(self.now + Duration::from_secs(second), due.to, grows);
                    }
                    self.at(self.now + aside, due.to, What::Copied(log, answer));
                    return;
                }
                Input::Copy { log, answer }
            }
            What::Copied(log, answer) => Input::Copy { log, answer },
        };
        self.input(due.to, input);
    }

    fn passes(&self, from: usize, to: usize) -> bool {
        !self.cut.contains(&(from.min(to), from.max(to))) && !self.deaf.contains(&(from, to))
    }

    fn later(&mut self, to: usize, what: What) {
        self.at(self.now + STEP, to, what);
    }

    fn at(&mut self, at: Time, to: usize, what: What) {
        self.order += 1;
        let start = self.machines[to].starts;
        self.queue.push(Due { at, order: self.order, to, start, what });
    }

    pub(crate) fn input(&mut self, number: usize, input: Input) {
        let now = self.now;
        if let Some(node) = &mut self.machines[number].node {
            node.handle(now, input);
        }
        self.drain(number);
    }

    fn drain(&mut self, number: usize) {
        let mut outputs = VecDeque::new();
        if let Some(node) = &mut self.machines[number].node {
            while let Some(output) = node.poll_output() {
                outputs.push_back(output);
            }
        }
        for output in outputs {
            assert!(self.machines[number].stopped.is_none(), "a stop is the last output");
            if self.machines[number].node.is_none() {
                return;
            }
            self.carry_out(number, output);
        }
        if let Some(due) = self.machines[number].node.as_ref().and_then(|n| n.next_timeout()) {
            self.at(due.max(self.now), number, What::Wake);
        }
    }

    fn carry_out(&mut self, number: usize, output: Output) {
        match output {
            Output::Persist { id, ops } => {
                let machine = &mut self.machines[number];
                machine.written += ops.len();
                machine.unsynced.push_back((id, ops));
                let at = machine.durable_at.max(self.now + machine.sync);
                let beyond = machine.crash_after;
                machine.durable_at = at;
                match beyond.and_then(|limit| machine.written.checked_sub(limit)) {
                    Some(lost) => {
                        let open: usize = machine.unsynced.iter().map(|(_, ops)| ops.len()).sum();
                        machine.crash_after = None;
                        machine.written -= lost;
                        self.crash(number, open - lost);
                    }
                    None => self.at(at, number, What::Durable(id)),
                }
            }
            Output::Datagram { bytes } => {
                let from = self.place(number);
                for other in 0..self.machines.len() {
                    if other != number && self.passes(number, other) {
                        self.later(other, What::Datagram(from, bytes.clone()));
                    }
                }
            }
            Output::Dial { addr } => self.dial(number, addr),
            Output::Close { link } => {
                if let Some((a, b)) = self.links.remove(&link) {
                    self.later(if a == number { b } else { a }, What::Down(link));
                }
            }
            Output::Packet { link, bytes } => {
                self.packets += 1;
                if let Some((a, b)) = self.links.get(&link).copied() {
                    self.later(if a == number { b } else { a }, What::Packet(link, bytes));
                }
            }
            Output::Reply { id, reply } => {
                self.machines[number].replies.insert(id, reply);
            }
            Output::SqlReply { id, reply, of: _ } => {
                let before = self.machines[number].answers.insert(id, reply);
                assert_eq!(before, None, "{id:?} got two replies");
            }
            Output::Engine { log, call } => {
                let at = self.now + self.machines[number].engine;
                self.at(at, number, What::Engine(log, call));
            }
            Output::ReadLog { log, read } => self.later(number, What::ReadLog(log, read)),
            Output::CloseEngine { log } => {
                self.machines[number].open.remove(&log);
            }
            Output::Copy { log, call } => {
                let at = self.now + self.machines[number].filing;
                self.at(at, number, What::Copy(log, call));
            }
            Output::CountTraffic => self.later(number, What::Traffic),
            Output::Event(event) => self.machines[number].events.push(event),
            Output::Stop(reason) => {
                self.machines[number].stopped = Some(reason);
                self.kill(number);
            }
        }
    }

    /// The address at which other machines see this one.
    fn place(&self, number: usize) -> SocketAddr {
        let leads = self.leads.iter().find(|(_, to)| **to == number);
        leads.map_or(self.machines[number].config.addresses.node, |(addr, _)| *addr)
    }

    fn dial(&mut self, number: usize, addr: SocketAddr) {
        self.dials += 1;
        self.machines[number].dialing += 1;
        if self.machines[number].dialing > DIALS_MAX {
            self.later(number, What::Failed(addr, DialError::Unreachable));
            return;
        }
        let says_so = || self.machines.iter().position(|m| m.config.addresses.node == addr);
        let there = self.leads.get(&addr).copied().or_else(says_so);
        let running = there.filter(|other| self.machines[*other].node.is_some());
        let reached =
            running.filter(|other| self.passes(number, *other) && self.passes(*other, number));
        let Some(other) = reached else {
            let at = self.now + self.unanswered;
            self.at(at, number, What::Failed(addr, DialError::Unreachable));
            return;
        };
        if other == number {
            self.later(number, What::Failed(addr, DialError::Myself));
            return;
        }
        let from = self.place(number);
        let (mine, theirs) = (&self.machines[number], &self.machines[other]);
        if (mine.password, &mine.config.group) != (theirs.password, &theirs.config.group) {
            self.later(number, What::Failed(addr, DialError::Refused));
            self.later(other, What::Refused(from));
            return;
        }
        let link = LinkId(self.next_link);
        self.next_link += 1;
        self.links.insert(link, (number, other));
        self.later(number, What::Up(link, self.id(other), Some(addr)));
        self.later(other, What::Up(link, self.id(number), None));
    }

    /// Whether all machines in `numbers` are members with the same configuration and a leader, and
    /// the voters are exactly the masters.
    pub(crate) fn agree(&self, numbers: &[usize]) -> bool {
        let Some(first) = numbers.first() else { return true };
        let Some(document) = self.machines[*first].node.as_ref().and_then(|n| n.configuration())
        else {
            return false;
        };
        numbers.iter().all(|number| {
            self.machines[*number].node.as_ref().is_some_and(|node| {
                let raft = node.configuration_log();
                node.state() == State::Member
                    && node.configuration() == Some(document)
                    && document.servers.contains_key(&node.id())
                    && raft.is_some_and(|raft| {
                        let masters = document.masters().map(|(id, _)| id);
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
