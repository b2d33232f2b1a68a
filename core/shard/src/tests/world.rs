//! The test harness: several copies of a shard with a simulated network, disks and engines.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::super::*;
use quorate_engine::memory::MemoryEngine;
use quorate_engine::{ContentHash, Engine as _, Fault, Reader as _, SqlLimits, Work};
use quorate_raft::ids::LogId;
use quorate_raft::storage::{HardState, RecoveredLog};
use quorate_raft::{
    ConfigVersion, Entry, Limits, Membership, MembershipChange, Payload, RaftSettings, Snapshot,
    UnreadableEntry, VoterSet,
};
pub(super) use quorate_sql::Reply;
use quorate_sql::{
    Consistency, IdempotencyKey, Rows, SessionId, ShardId, Statement, StepCount, TransactionId,
    TransactionKey, TransactionMode, Value,
};

pub(super) const A: NodeId = NodeId(1);
pub(super) const B: NodeId = NodeId(2);
pub(super) const C: NodeId = NodeId(3);
pub(super) const LOG: LogId = LogId(7);
pub(super) const CLUSTER: quorate_raft::ids::ClusterId = quorate_raft::ids::ClusterId(5);

pub(super) const SHARD: ShardId =
    ShardId { cluster: CLUSTER, database: quorate_raft::ids::DatabaseId(6), log: LOG };

#[derive(Default)]
pub(super) struct Host {
    pub shard: Option<Shard>,
    pub disk: RecoveredLog,
    unwritten: VecDeque<(Ticket, Vec<StorageOp>)>,
    pub engine: MemoryEngine,
    /// The disk is full: the copy opens, but every write fails.
    pub disk_full: bool,
    /// Applying works, but every sync fails.
    pub sync_fails: bool,
    pub calls: VecDeque<EngineCall>,
    /// The log reads that the shard has requested and that have not completed yet.
    pub log_reads: VecDeque<LogRead>,
    /// An entry that cannot be read back.
    pub unreadable: Option<Index>,
    /// The compacted entries that a test has taken from the copy, although they were synced.
    pub lost_up_to: Index,
    /// The epoch in which a call failed. Its remaining calls are dropped.
    failed_epoch: u64,
    /// The epoch of an unanswered probe.
    probe: Option<u64>,
    opened: bool,
    starts: u64,
}

/// The copies of one shard. Nothing happens except through the methods below.
#[derive(Default)]
pub(super) struct World {
    pub now: Time,
    pub hosts: BTreeMap<NodeId, Host>,
    pub wires: BTreeMap<(NodeId, NodeId), VecDeque<Message>>,
    pub cut: BTreeSet<(NodeId, NodeId)>,
    pub replies: BTreeMap<RequestId, Reply>,
    pub policy: ShardPolicy,
    pub limits: ShardLimits,
    pub sql: SqlLimits,
    pub window: quorate_raft::storage::Window,
    /// Overrides [`Limits::uncommitted_max`] from the next start.
    pub uncommitted_max: Option<u64>,
    requests: u64,
    /// The number of steps that each transaction has been sent and has not refused at once.
    steps: BTreeMap<TransactionId, StepCount>,
    /// The number of completed log reads.
    pub reads: u64,
    /// The content that was first seen at each position, which all copies must match.
    contents: BTreeMap<Position, (NodeId, ContentHash, BTreeMap<u64, bytes::Bytes>)>,
    /// A test has modified a copy directly, so hashes may differ.
    pub allow_divergence: bool,
    pub hashes: BTreeMap<VerifyMark, BTreeMap<NodeId, HashResult>>,
}

/// The identity of the test shard's copies.
pub(super) fn identity() -> CopyIdentity {
    CopyIdentity::new(quorate_raft::ids::ClusterId(1), LogId(7))
}

pub(super) fn insert(key: i64) -> Work {
    sql_with("INSERT INTO t (k, v) VALUES (?, ?)", [key, 1].map(Value::Integer))
}

pub(super) fn add(key: i64, delta: i64) -> Work {
    sql_with("UPDATE t SET v = v + ? WHERE k = ?", [delta, key].map(Value::Integer))
}

pub(super) fn sql(text: &str) -> Work {
    sql_with(text, [])
}

pub(super) fn sql_with(text: &str, args: impl Into<Vec<Value>>) -> Work {
    Work::new(vec![Statement::with(text, args)])
}

pub(super) fn idempotency_key(
    session: SessionId,
    sequence: u64,
    acknowledged: u64,
) -> IdempotencyKey {
    IdempotencyKey { cluster: CLUSTER, log: LOG, session, sequence, acknowledged }
}

pub(super) fn io_fault() -> Option<Fault> {
    Some(Fault::Io("injected".to_owned()))
}

pub(super) fn raft_settings(node: NodeId, limits: Limits) -> RaftSettings {
    let [heartbeat, election_min, election_max] = [100, 300, 600].map(Duration::from_millis);
    let snapshot_data = quorate_raft::SnapshotData::External;
    RaftSettings { node, log: LOG, snapshot_data, heartbeat, election_min, election_max, limits }
}

/// Inserts each key as an entry of its own.
pub(super) fn write(world: &mut World, owner: NodeId, keys: std::ops::Range<i64>) {
    keys.for_each(|key| _ = world.write_and_settle(owner, insert(key)));
}

pub(super) fn select() -> Work {
    sql("SELECT k, v FROM t ORDER BY k")
}

pub(super) fn create() -> Work {
    sql("CREATE TABLE t (k INTEGER PRIMARY KEY, v)")
}

impl World {
    pub(super) fn new(voters: &[NodeId]) -> Self {
        let tie_breaker = voters.first().copied();
        let incoming = VoterSet { voters: voters.iter().copied().collect(), tie_breaker };
        let first = Membership { incoming, version: ConfigVersion(1), ..Membership::default() };
        let policy = ShardPolicy {
            shard: Some(SHARD),
            online: true,
            has_leases: true,
            ..ShardPolicy::default()
        };
        let mut world = Self { now: Time::from_millis(1000), policy, ..Self::default() };
        for node in voters {
            let payload = Payload::Membership(first.clone());
            let entry = Entry { index: Index(1), term: Term(1), payload };
            let hard_state = HardState { term: Term(1), vote: None, commit: Index(1) };
            let disk = RecoveredLog { hard_state, entries: vec![entry], ..RecoveredLog::default() };
            world.hosts.insert(*node, Host { disk, ..Host::default() });
            world.start(*node);
        }
        world
    }

    /// An idle shard with an owner and a table.
    pub(super) fn with_owner(voters: &[NodeId]) -> (Self, NodeId) {
        let mut world = Self::new(voters);
        let leader = world.owner_after(3000);
        world.write_ok(leader, create());
        (world, leader)
    }

    /// Like `with_owner`, after the followers have had time to catch up.
    pub(super) fn caught_up(voters: &[NodeId]) -> (Self, NodeId) {
        let (mut world, owner) = Self::with_owner(voters);
        world.run(200);
        (world, owner)
    }

    pub(super) fn start(&mut self, node: NodeId) {
        let (limits, now) = (self.limits, self.now);
        let host = self.hosts.get_mut(&node).expect("a host");
        host.starts += 1;
        let uncommitted_max = self.uncommitted_max.unwrap_or(Limits::default().uncommitted_max);
        let raft_limits = Limits { window: self.window, uncommitted_max, ..Limits::default() };
        let settings = raft_settings(node, raft_limits);
        let mut seed = [0; 32];
        seed[0] = u8::try_from(node.0).unwrap();
        seed[1] = u8::try_from(host.starts % 251).unwrap();
        let copy = host.disk.copy_record();
        let recovered = host.disk.clone().within(self.window);
        let raft = Raft::new(settings, recovered, ChaCha8Rng::from_seed(seed), now);
        let mut shard = Shard::new(raft, (copy, Some(identity())), limits, now);
        shard.set_policy(now, self.policy.clone());
        host.shard = Some(shard);
        (host.failed_epoch, host.opened) = (0, false);
        self.drain(node);
    }

    /// Crashes the node. The first `keep` unsynced log operations survive. With `power`, the copy's
    /// unsynced content is lost too.
    pub(super) fn kill(&mut self, node: NodeId, keep: usize, power: bool) {
        let host = self.hosts.get_mut(&node).expect("a host");
        host.shard = None;
        host.calls.clear();
        host.probe = None;
        host.log_reads.clear();
        if power {
            host.engine.lose_power();
        } else {
            host.engine.kill();
        }
        let ops: Vec<StorageOp> =
            std::mem::take(&mut host.unwritten).into_iter().flat_map(|(_, ops)| ops).collect();
        for op in ops.iter().take(keep) {
            apply(&mut host.disk, op);
        }
        self.wires.retain(|(from, to), _| *from != node && *to != node);
    }

    /// Restarts the process of every node, so that it picks up changed limits.
    pub(super) fn restart_all(&mut self) {
        for node in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.kill(node, usize::MAX, false);
            self.start(node);
        }
    }

    /// Like [`World::restart_all`], then waits for an owner and returns it.
    pub(super) fn restart_and_elect(&mut self) -> NodeId {
        self.restart_all();
        self.run(3000);
        self.owner().expect("an owner")
    }

    /// Sets limits under which logs are compacted as early as possible after the next start.
    pub(super) fn compact_eagerly(&mut self) {
        self.window = quorate_raft::storage::Window { entries_max: 3, bytes_max: usize::MAX };
        (self.limits.sync_after, self.limits.retain_bytes) = (1, 1);
        self.limits.retain_age = Duration::ZERO;
    }

    pub(super) fn host(&mut self, node: NodeId) -> &mut Host {
        self.hosts.get_mut(&node).expect("a host")
    }

    pub(super) fn shard(&self, node: NodeId) -> &Shard {
        self.hosts[&node].shard.as_ref().expect("the node is running")
    }

    pub(super) fn with<R>(&mut self, node: NodeId, f: impl FnOnce(&mut Shard, Time) -> R) -> R {
        let now = self.now;
        let shard =
            self.hosts.get_mut(&node).and_then(|h| h.shard.as_mut()).expect("the node is running");
        let result = f(shard, now);
        shard.flush(now);
        self.drain(node);
        result
    }

    fn drain(&mut self, node: NodeId) {
        let host = self.hosts.get_mut(&node).expect("a host");
        let Some(shard) = &mut host.shard else { return };
        host.unwritten.extend(shard.take_batch());
        while let Some((to, message)) = shard.next_message() {
            self.wires.entry((node, to)).or_default().push_back(message);
        }
        while let Some(call) = shard.next_call() {
            match call.kind {
                EngineCallKind::Supervise(Supervision::Probe) => host.probe = Some(call.epoch),
                // Interrupts are tested with whole nodes.
                EngineCallKind::Supervise(_) => {}
                _ => host.calls.push_back(call),
            }
        }
        host.log_reads.extend(std::iter::from_fn(|| shard.next_read()));
        let base = shard.log().snapshot().index;
        let synced = host.engine.synced_at().index.max(host.lost_up_to);
        assert!(base <= synced, "{node:?}: compacted to {base}, but synced only to {synced}");
        while let Some((mark, Ballot { hashed, .. })) = shard.next_ballot() {
            let results = self.hashes.entry(mark).or_default();
            let before = results.insert(node, hashed);
            assert_eq!(before, None, "{node:?} answers {mark:?} twice");
            let mut hashes = results.values().filter_map(|hashed| hashed.as_ref().ok());
            let first = hashes.next();
            let agree = self.allow_divergence || hashes.all(|other| Some(other) == first);
            assert!(agree, "{results:?}");
        }
        while let Some((id, Response { reply, .. })) = shard.next_response() {
            let before = self.replies.insert(id, reply.clone());
            assert_eq!(before, None, "{id:?} is answered twice, now with {reply:?}");
        }
    }

    pub(super) fn write(&mut self, node: NodeId, transaction: Work) -> RequestId {
        self.send(node, transaction, Op::Write)
    }

    pub(super) fn write_and_settle(&mut self, node: NodeId, sql: Work) -> RequestId {
        self.send_and_settle(node, sql, Op::Write)
    }

    pub(super) fn send(&mut self, node: NodeId, sql: Work, op: Op) -> RequestId {
        self.send_within(node, sql, op, Duration::from_secs(5))
    }

    pub(super) fn send_and_settle(&mut self, node: NodeId, sql: Work, op: Op) -> RequestId {
        let id = self.send(node, sql, op);
        self.settle();
        id
    }

    /// Writes, settles and asserts that the write succeeded.
    #[track_caller]
    pub(super) fn write_ok(&mut self, node: NodeId, sql: Work) {
        let id = self.write_and_settle(node, sql);
        self.assert_done(id);
    }

    pub(super) fn send_within(
        &mut self,
        node: NodeId,
        transaction: Work,
        op: Op,
        time: Duration,
    ) -> RequestId {
        let (id, deadline) = (self.next_id(), self.now + time);
        let request = ShardRequest { id, op, transaction, deadline, arrived: self.now };
        self.with(node, |shard, now| shard.request(now, request));
        id
    }

    /// Requests an interactive transaction.
    pub(super) fn begin(&mut self, node: NodeId) -> RequestId {
        let key = TransactionKey(self.next_id().0);
        self.send(node, Work::default(), Op::Begin(key, TransactionMode::Immediate))
    }

    /// Begins an interactive transaction and waits until it is open.
    pub(super) fn open_transaction(&mut self, owner: NodeId) -> TransactionId {
        let id = self.begin(owner);
        self.settle();
        self.began(id)
    }

    /// The transaction that a request has begun.
    #[track_caller]
    pub(super) fn began(&self, id: RequestId) -> TransactionId {
        match self.replies.get(&id) {
            Some(Reply::Began { transaction, .. }) => *transaction,
            other => panic!("not begun: {other:?}"),
        }
    }

    /// Sends the next step of a transaction.
    pub(super) fn step(&mut self, node: NodeId, txn: TransactionId, sql: Work) -> RequestId {
        let count = self.steps.get(&txn).copied().unwrap_or(0);
        let id = self.send(node, sql, Op::Step(txn, count));
        if self.replies.get(&id).is_none_or(Reply::completes_step) {
            self.steps.insert(txn, count + 1);
        }
        id
    }

    pub(super) fn finish(
        &mut self,
        node: NodeId,
        txn: TransactionId,
        key: Option<IdempotencyKey>,
    ) -> RequestId {
        let count = self.steps.get(&txn).copied().unwrap_or(0);
        self.send(node, Work::default(), Op::Commit(txn, count, key, false))
    }

    pub(super) fn rollback(&mut self, node: NodeId, txn: TransactionId) -> RequestId {
        self.send(node, Work::default(), Op::Rollback(txn))
    }

    /// Opens a session and waits for it.
    pub(super) fn session(&mut self, owner: NodeId) -> SessionId {
        let id = self.send(owner, Work::default(), Op::OpenSession);
        self.settle();
        match &self.replies[&id] {
            Reply::Session { session } => *session,
            other => panic!("no session: {other:?}"),
        }
    }

    /// Sends `node` a query that selects all rows.
    pub(super) fn read(&mut self, node: NodeId, consistency: Consistency) -> RequestId {
        self.send(node, select(), Op::Read(consistency))
    }

    /// Makes every running copy expect a new mark, and has `node` propose it.
    pub(super) fn mark(&mut self, node: NodeId) -> VerifyMark {
        let term = self.shard(node).log().term();
        let mark = VerifyMark { term, number: self.next_id().0 };
        let until = self.now + Duration::from_secs(5);
        for other in self.running() {
            self.with(other, |shard, now| {
                shard.expect_mark(now, mark, quorate_engine::Pace::Urgent, until)
            });
        }
        // Fails if the node is not the leader.
        let _ = self.with(node, |shard, now| shard.propose_mark(now, mark));
        mark
    }

    /// Starts a change to these voters on `owner`, which becomes the tie-breaker.
    pub(super) fn change_voters(&mut self, owner: NodeId, voters: &[NodeId]) {
        let voters = voters.iter().copied().collect();
        let voter_set = VoterSet { voters, tie_breaker: Some(owner) };
        let (learners, version) = (BTreeSet::new(), ConfigVersion(2));
        let change = MembershipChange { voter_set, announced: None, learners, version };
        self.with(owner, |shard, now| shard.change(now, change)).expect("the owner leads");
    }

    fn next_id(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    /// Persists the node's oldest storage batch.
    pub(super) fn persist(&mut self, node: NodeId) -> bool {
        let host = self.hosts.get_mut(&node).expect("a host");
        if host.shard.is_none() {
            return false;
        }
        let Some((ticket, ops)) = host.unwritten.pop_front() else { return false };
        ops.iter().for_each(|op| apply(&mut host.disk, op));
        self.with(node, |shard, now| shard.persisted(now, ticket));
        true
    }

    /// Completes the node's oldest log read.
    pub(super) fn complete_log_read(&mut self, node: NodeId) -> bool {
        let host = self.hosts.get_mut(&node).expect("a host");
        let Some(read) = host.log_reads.pop_front() else { return false };
        if host.shard.is_none() {
            return false;
        }
        let mut entries = host.disk.read(read);
        entries.truncate(3);
        self.reads += 1;
        let lost = entries.iter().position(|entry| host.unreadable == Some(entry.index));
        entries.truncate(lost.unwrap_or(usize::MAX));
        let read_back = match lost {
            Some(0) => Err(UnreadableEntry { index: read.from }),
            _ => Ok(entries),
        };
        self.with(node, |shard, now| shard.log_read(now, read.id, read_back));
        true
    }

    /// Performs a full sync if `node` needs compacted entries. Returns whether it did.
    pub(super) fn full_sync(&mut self, node: NodeId) -> bool {
        let Some(wanted) = self.hosts[&node].shard.as_ref().and_then(|s| s.log().snapshot_needed())
        else {
            return false;
        };
        let up = self.hosts.iter().filter(|(n, host)| **n != node && host.shard.is_some());
        let Some((_, donor)) = up.max_by_key(|(_, host)| host.engine.position().index) else {
            return false;
        };
        let (base, engine) = snapshot_of(donor);
        let donor_base = donor.shard.as_ref().expect("the node is running").log().snapshot().index;
        let own_base = self.shard(node).log().snapshot().index;
        if base.index < wanted || base.index < own_base || donor_base > base.index {
            return false;
        }
        self.hosts.get_mut(&node).expect("a host").engine = engine;
        self.with(node, |shard, now| {
            let generation = Generation(shard.generation().map_or(1, |g| g.0 + 1));
            shard.raft.install_copy((generation, Default::default()), base);
            shard.with_copy(|copy, cx| copy.replace_at_once(cx, generation, now));
            shard.drive();
        });
        true
    }

    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(message) = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front) else {
            return false;
        };
        if self.hosts[&to].shard.is_none() || self.cut.contains(&(from.min(to), from.max(to))) {
            return true;
        }
        self.with(to, |shard, now| shard.receive(now, from, message));
        true
    }

    /// Runs the node's next engine call.
    pub(super) fn step_engine(&mut self, node: NodeId) -> bool {
        let sql = self.sql;
        let host = self.hosts.get_mut(&node).expect("a host");
        if host.shard.is_none() {
            return false;
        }
        let Some(EngineCall { epoch, kind }) = host.calls.pop_front() else { return false };
        let before = host.engine.position();
        let answer = match kind {
            EngineCallKind::Query(id, transaction, _) => {
                Some(EngineResponse::Queried(id, host.engine.query(&transaction, &sql)))
            }
            EngineCallKind::PrivateStep(id, key, step, options) => {
                let result = host.engine.step_privately(key, &step, &options);
                Some(EngineResponse::PrivateStepped(id, Ok(result)))
            }
            EngineCallKind::CloseSnapshot(key) => {
                host.engine.close_snapshot(key);
                None
            }
            _ if host.failed_epoch == epoch => None,
            EngineCallKind::Hash(mark, _) => {
                Some(EngineResponse::Hashed(mark, Ok(host.engine.hash())))
            }
            kind => Some(match run_engine_call(host, kind, &sql) {
                Ok(answer) => answer,
                Err(fault) => {
                    assert!(!matches!(fault, Fault::Misuse { .. }), "{node:?}: {fault}");
                    host.failed_epoch = epoch;
                    EngineResponse::Failed(fault)
                }
            }),
        };
        let at = host.engine.position();
        if at != before {
            let fault = host.engine.fail.take();
            let hash = host.engine.content_hash().expect("hashing succeeds");
            host.engine.fail = fault;
            let records = host.engine.committed_metadata().clone();
            let first = self.contents.entry(at).or_insert_with(|| (node, hash, records.clone()));
            assert_eq!(first.1, hash, "{node:?} differs from {:?} at {at:?}", first.0);
            assert_eq!(
                first.2, records,
                "{node:?} has other metadata than {:?} at {at:?}",
                first.0
            );
        }
        if let Some(answer) = answer {
            self.with(node, |shard, now| shard.on_engine_response(now, epoch, answer));
        }
        true
    }

    /// Runs until idle without advancing time. The engines of `stuck` do not run.
    pub(super) fn settle_but(&mut self, stuck: &[NodeId]) {
        for _ in 0..100_000 {
            let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
            let mut progressed = false;
            for node in &nodes {
                while self.persist(*node) {
                    progressed = true;
                }
                while !stuck.contains(node) && self.step_engine(*node) {
                    progressed = true;
                }
                // A stuck engine is never working.
                if let Some(epoch) = self.host(*node).probe.take() {
                    let answer = EngineResponse::Active { writer: false, queries: Vec::new() };
                    self.with(*node, |shard, now| shard.on_engine_response(now, epoch, answer));
                    progressed = true;
                }
                while self.complete_log_read(*node) {
                    progressed = true;
                }
            }
            let wires: Vec<(NodeId, NodeId)> = self.wires.keys().copied().collect();
            for (from, to) in wires {
                while self.deliver(from, to) {
                    progressed = true;
                }
            }
            if !progressed {
                return;
            }
        }
        panic!("the shard does not settle");
    }

    pub(super) fn settle(&mut self) {
        self.settle_but(&[]);
    }

    /// Advances time by `ms`, settling after every step.
    pub(super) fn run(&mut self, ms: u64) {
        self.run_but(ms, &[]);
    }

    /// Like [`World::run`], but the engines of `stuck` do not run.
    pub(super) fn run_but(&mut self, ms: u64, stuck: &[NodeId]) {
        for _ in 0..ms / 10 {
            self.advance(10);
            self.settle_but(stuck);
        }
    }

    /// Runs for up to a second, until a node other than `old` is the owner.
    pub(super) fn await_successor(&mut self, old: NodeId) -> NodeId {
        let successor = (0..100).find_map(|_| {
            self.run(10);
            self.owner().filter(|owner| *owner != old)
        });
        successor.expect("a new owner is elected")
    }

    /// Runs for `ms`, by which time there must be an owner.
    #[track_caller]
    pub(super) fn owner_after(&mut self, ms: u64) -> NodeId {
        self.run(ms);
        self.owner().expect("an owner is elected")
    }

    fn running(&self) -> Vec<NodeId> {
        self.hosts.iter().filter(|(_, host)| host.shard.is_some()).map(|(node, _)| *node).collect()
    }

    /// Advances time by `ms` and fires the timers that are due, without settling.
    pub(super) fn advance(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
        for node in self.running() {
            if self.shard(node).next_timeout() <= self.now {
                self.with(node, |shard, now| shard.tick(now));
            }
        }
    }

    pub(super) fn cut(&mut self, one: NodeId, other: NodeId) {
        self.cut.insert((one.min(other), one.max(other)));
    }

    /// Cuts all links of `node`.
    pub(super) fn isolate(&mut self, node: NodeId) {
        let others = self.hosts.keys().filter(|other| **other != node);
        self.cut.extend(others.map(|other| (node.min(*other), node.max(*other))));
    }

    /// Changes the policy of all copies.
    pub(super) fn update_policy(&mut self, change: impl FnOnce(&mut ShardPolicy)) {
        change(&mut self.policy);
        for node in self.running() {
            let policy = self.policy.clone();
            self.with(node, |shard, now| shard.set_policy(now, policy));
        }
    }

    /// The owner with the highest term.
    pub(super) fn owner(&self) -> Option<NodeId> {
        let owners =
            self.hosts.iter().filter_map(|(node, host)| Some((host.shard.as_ref()?, node)));
        let owners = owners.filter(|(shard, _)| shard.is_owner());
        owners.max_by_key(|(shard, _)| shard.log().term()).map(|(_, node)| *node)
    }

    pub(super) fn other_than(&self, node: NodeId) -> NodeId {
        *self.hosts.keys().find(|other| **other != node).expect("another")
    }

    /// The rows of a successful request.
    pub(super) fn rows(&self, id: RequestId) -> Vec<Rows> {
        match &self.replies[&id] {
            Reply::Done { rows, .. } => rows.clone(),
            other => panic!("{id:?} failed: {other:?}"),
        }
    }

    /// The position of a successful request.
    #[track_caller]
    pub(super) fn done_at(&self, id: RequestId) -> Position {
        match self.replies.get(&id) {
            Some(Reply::Done { at, .. }) => *at,
            other => panic!("{id:?} did not succeed: {other:?}"),
        }
    }

    #[track_caller]
    pub(super) fn assert_done(&self, id: RequestId) {
        self.done_at(id);
    }

    pub(super) fn error(&self, id: RequestId) -> RequestError {
        match &self.replies[&id] {
            Reply::Failed(error) => error.clone(),
            other => panic!("{id:?} is {other:?}"),
        }
    }

    pub(super) fn keys(&self, node: NodeId) -> BTreeSet<i64> {
        self.hosts[&node].engine.table("t").into_keys().collect()
    }
}

/// The value of a row on the current owner.
pub(super) fn value(world: &World, key: i64) -> Option<Value> {
    world.hosts[&world.owner().expect("an owner")].engine.table("t").remove(&key)
}

/// The snapshot metadata and content that a full sync from `donor` would deliver.
pub(super) fn snapshot_of(donor: &Host) -> (Snapshot, MemoryEngine) {
    let mut engine = donor.engine.clone();
    engine.kill();
    engine.sync().expect("the sync succeeds");
    let (at, log) = (engine.position(), donor.shard.as_ref().expect("the node is running").log());
    let membership = log.membership_at(at.index).clone();
    (Snapshot { index: at.index, term: at.term, membership, data: bytes::Bytes::new() }, engine)
}

fn run_engine_call(
    host: &mut Host,
    kind: EngineCallKind,
    sql: &SqlLimits,
) -> Result<EngineResponse, Fault> {
    let engine = &mut host.engine;
    let is_allowed = host.opened || matches!(kind, EngineCallKind::Open { .. });
    assert!(is_allowed, "{kind:?} before the copy is open");
    let writes = matches!(
        kind,
        EngineCallKind::Execute(..)
            | EngineCallKind::Commit(..)
            | EngineCallKind::Apply(..)
            | EngineCallKind::ApplyChunk(_)
    );
    if host.disk_full && writes {
        return Err(Fault::Full("injected".to_owned()));
    }
    let limits = |SqlLimits { rights, effect_bytes, spool_bytes, .. }| {
        let effect_bytes = effect_bytes.min(sql.effect_bytes);
        SqlLimits { rights, effect_bytes, spool_bytes, ..*sql }
    };
    Ok(match kind {
        EngineCallKind::Open { .. } => {
            if let Some(fault) = engine.fail.take() {
                return Err(fault);
            }
            engine.kill();
            host.opened = true;
            EngineResponse::Opened(engine.position(), engine.metadata()?, engine.file_bytes())
        }
        EngineCallKind::Execute(batch, asked) => {
            EngineResponse::Executed(engine.execute(&batch, &limits(asked))?)
        }
        EngineCallKind::Begin(asked) => {
            engine.begin(&limits(asked)).map(|()| EngineResponse::Begun)?
        }
        EngineCallKind::ReadSpool(bytes) => EngineResponse::SpoolRead(engine.read_spool(bytes)?),
        EngineCallKind::ApplyChunk(chunk) => {
            engine.apply_chunk(&chunk).map(|()| EngineResponse::Applied)?
        }
        EngineCallKind::Step(statements) => EngineResponse::Stepped(engine.step(&statements)?),
        EngineCallKind::Finish => EngineResponse::Executed(engine.finish()?),
        EngineCallKind::Commit(at, metadata) => {
            engine.commit(at, &metadata).map(|()| EngineResponse::Committed)?
        }
        EngineCallKind::Rollback => engine.rollback().map(|()| EngineResponse::RolledBack)?,
        EngineCallKind::Apply(entries, metadata) => {
            engine.apply(&entries, &metadata).map(|()| EngineResponse::Applied)?
        }
        EngineCallKind::Sync if host.sync_fails => return Err(Fault::Io("injected".to_owned())),
        EngineCallKind::Trim => EngineResponse::Trimmed(engine.trim()?),
        EngineCallKind::Sync => EngineResponse::Synced(engine.sync()?, engine.file_bytes()),
        EngineCallKind::QuerySnapshot(..) => unreachable!("snapshots are tested with whole nodes"),
        EngineCallKind::Query(..)
        | EngineCallKind::PrivateStep(..)
        | EngineCallKind::CloseSnapshot(_)
        | EngineCallKind::Hash(..)
        | EngineCallKind::Supervise(_) => unreachable!("answered elsewhere"),
    })
}

fn apply(disk: &mut RecoveredLog, op: &StorageOp) {
    let mut recovered = quorate_raft::storage::Recovered::fresh(NodeId(0));
    recovered.logs.insert(LOG, std::mem::take(disk));
    recovered.apply(op);
    *disk = recovered.logs.remove(&LOG).unwrap_or_default();
}

pub(super) fn idempotent(session: SessionId, sequence: u64, acknowledged: u64) -> Op {
    Op::IdempotentWrite(idempotency_key(session, sequence, acknowledged))
}
