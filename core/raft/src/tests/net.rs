//! A deterministic network of Raft nodes with simulated disks, stepped explicitly by tests.
//!
//! Messages queue per direction until they are delivered or dropped, batches queue until they are
//! persisted, and time advances only on request. [`Checks`] verifies the safety invariants after
//! every step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use super::super::*;
use super::checks::Checks;
use super::show;
use crate::ids::Generation;
use crate::storage::Recovered;

pub(super) const A: NodeId = NodeId(1);
pub(super) const B: NodeId = NodeId(2);
pub(super) const C: NodeId = NodeId(3);
pub(super) const D: NodeId = NodeId(4);
pub(super) const E: NodeId = NodeId(5);

pub(super) const LOG: LogId = LogId::CONFIGURATION;
/// The interval between a leader's heartbeats.
pub(super) const HEARTBEAT_MS: u64 = 100;
/// The shortest election timeout that a node can draw.
pub(super) const ELECTION_MIN_MS: u64 = 300;
/// The longest election timeout that a node can draw.
pub(super) const ELECTION_MAX_MS: u64 = 600;

/// One node: its disk, and its Raft instance while it is running.
pub(super) struct Host {
    pub raft: Option<Raft>,
    pub disk: Recovered,
    /// Batches that are not durable yet.
    pub writes: VecDeque<(Ticket, Vec<StorageOp>)>,
    /// The entries applied since the last restart.
    pub applied: Vec<Entry>,
    /// A hash of all applied entries, equal on all nodes at the same index.
    pub state: u64,
    /// Confirmed reads, as token and read index.
    pub reads: Vec<(u64, Index)>,
    /// The disk reads that Raft has requested and that have not completed yet.
    pub pending_reads: VecDeque<LogRead>,
    /// Indexes that the node reported as unreadable.
    pub unreadable: Vec<Index>,
    incarnations: u64,
}

impl Host {
    /// Marks the log as corrupt for the next restart.
    pub(super) fn damage(&mut self) {
        assert!(self.raft.is_none(), "the node must be down");
        self.disk.logs.entry(LOG).or_default().damaged = true;
    }

    /// The log as the node would recover it after a crash.
    pub(super) fn disk(&self) -> &RecoveredLog {
        &self.disk.logs[&LOG]
    }

    /// The term of the durable entry or snapshot at `index`.
    pub(super) fn durable_term(&self, index: Index) -> Option<Term> {
        let log = self.disk();
        if index <= log.snapshot.index {
            return (index == log.snapshot.index).then_some(log.snapshot.term);
        }
        let offset = usize::try_from(index.0 - log.snapshot.index.0 - 1).ok()?;
        log.entries.get(offset).map(|e| e.term)
    }
}

/// A cluster of Raft nodes and the simulated network between them.
pub(super) struct Net {
    pub now: Time,
    pub hosts: BTreeMap<NodeId, Host>,
    pub wires: BTreeMap<(NodeId, NodeId), VecDeque<Message>>,
    /// Directions in which messages are dropped.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    pub checks: Checks,
    /// The transcript, if one is being recorded.
    pub transcript: Option<Vec<String>>,
    /// Limits for nodes that start from now on.
    pub limits: Limits,
    /// Snapshot mode for nodes that start from now on.
    pub snapshot_data: SnapshotData,
    /// Whether a node that needs a snapshot transfer gets one automatically.
    pub copies: bool,
    seed: u64,
}

/// An initial membership. The first voter is the tie-breaker.
pub(super) fn membership(voters: &[NodeId], learners: &[NodeId]) -> Membership {
    Membership {
        incoming: voter_set(voters),
        outgoing: None,
        announced: None,
        learners: learners.iter().copied().collect(),
        version: ConfigVersion(1),
    }
}

/// A voter set. The first voter is the tie-breaker.
pub(super) fn voter_set(voters: &[NodeId]) -> VoterSet {
    VoterSet { voters: voters.iter().copied().collect(), tie_breaker: voters.first().copied() }
}

/// A membership change. The first voter is the tie-breaker.
pub(super) fn change(voters: &[NodeId], learners: &[NodeId], version: u64) -> MembershipChange {
    MembershipChange {
        voter_set: voter_set(voters),
        announced: None,
        learners: learners.iter().copied().collect(),
        version: ConfigVersion(version),
    }
}

/// The external snapshot of a copy that has applied the entries up to `index`.
pub(super) fn snapshot_at(raft: &Raft, index: Index) -> Snapshot {
    let term = raft.term_at(index).expect("the entry is in the log");
    Snapshot { index, term, membership: raft.membership_at(index).clone(), data: Bytes::new() }
}

/// Takes the newly committed entries, from memory or else from disk.
fn committed(raft: &mut Raft, disk: &Recovered) -> Vec<Entry> {
    if raft.settings.snapshot_data == SnapshotData::Inline {
        return std::iter::from_fn(|| raft.take_committed()).collect();
    }
    let Some((first, last)) = raft.skip_committed() else { return Vec::new() };
    let on_disk = |index: u64| {
        let stored = disk.logs[&LOG].entries.iter().find(|e| e.index.0 == index);
        stored.expect("an entry that is not in memory must be on disk").clone()
    };
    let entry = |index| raft.entry(Index(index)).cloned().unwrap_or_else(|| on_disk(index));
    let entries: Vec<Entry> = (first.0..=last.0).map(entry).collect();
    assert!(entries.iter().all(|e| raft.term_at(e.index) == Some(e.term)));
    entries
}

impl Net {
    /// A network in which every disk starts with `first` as entry 1 of term 1.
    pub(super) fn with_membership(first: Membership, seed: u64) -> Self {
        let mut net = Self {
            now: Time::from_millis(1000),
            hosts: BTreeMap::new(),
            wires: BTreeMap::new(),
            cut: BTreeSet::new(),
            checks: Checks::default(),
            transcript: None,
            limits: Limits::default(),
            snapshot_data: SnapshotData::Inline,
            copies: false,
            seed,
        };
        let entry = Entry { index: Index(1), term: Term(1), payload: Payload::Membership(first) };
        net.checks.record_initial_entry(&entry);
        let Payload::Membership(first) = &entry.payload else { unreachable!() };
        for node in first.members() {
            let mut disk = Recovered::fresh(node);
            let state = HardState { term: Term(1), vote: None, commit: Index(1) };
            disk.apply(&StorageOp::HardState { log: LOG, state });
            disk.apply(&StorageOp::Append { log: LOG, entries: vec![entry.clone()] });
            net.add_host(node, disk);
        }
        net
    }

    /// A network without a leader. The first voter is the tie-breaker.
    pub(super) fn of(voters: &[NodeId]) -> Self {
        Self::with_membership(membership(voters, &[]), 1)
    }

    /// A network in which the first voter is the leader and tie-breaker.
    pub(super) fn with_leader(voters: &[NodeId], learners: &[NodeId]) -> Self {
        let mut net = Self::with_membership(membership(voters, learners), 1);
        net.elect(voters[0]);
        net
    }

    /// Adds a node with an empty disk.
    pub(super) fn add(&mut self, node: NodeId) {
        self.add_host(node, Recovered::fresh(node));
    }

    fn add_host(&mut self, node: NodeId, mut disk: Recovered) {
        disk.logs.entry(LOG).or_default();
        let host = Host {
            raft: None,
            disk,
            writes: VecDeque::new(),
            applied: Vec::new(),
            state: 0,
            reads: Vec::new(),
            pending_reads: VecDeque::new(),
            unreadable: Vec::new(),
            incarnations: 0,
        };
        self.hosts.insert(node, host);
        self.restart(node);
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    pub(super) fn host(&self, node: NodeId) -> &Host {
        &self.hosts[&node]
    }

    /// The Raft instance of a running node.
    pub(super) fn raft(&self, node: NodeId) -> &Raft {
        self.host(node).raft.as_ref().expect("the node is running")
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.raft.is_some())
    }

    /// Runs `f` on a node, then flushes it and collects its outputs.
    pub(super) fn with<R>(&mut self, node: NodeId, f: impl FnOnce(&mut Raft, Time) -> R) -> R {
        let now = self.now;
        let host = self.hosts.get_mut(&node).expect("the node exists");
        let raft = host.raft.as_mut().expect("the node is running");
        let before = self.transcript.is_some().then(|| show::Before::of(raft));
        let result = f(raft, now);
        raft.flush(now);
        self.drain(node, before);
        result
    }

    fn drain(&mut self, node: NodeId, before: Option<show::Before>) {
        let mut lines = Vec::new();
        let host = self.hosts.get_mut(&node).expect("the node exists");
        let raft = host.raft.as_mut().expect("the node is running");
        if let Some(before) = &before {
            before.changes(raft, &mut lines);
        }
        let batch = raft.take_batch();
        if let (Some((ticket, ops)), Some(_)) = (&batch, &before) {
            lines.push(show::batch(node, *ticket, ops));
        }
        if let Some(before) = &before {
            before.held(raft, &mut lines);
        }
        let messages: Vec<_> = std::iter::from_fn(|| raft.next_message()).collect();
        let restored = raft.take_restored();
        let committed = committed(raft, &host.disk);
        host.pending_reads.extend(std::iter::from_fn(|| raft.next_read()));
        host.unreadable.extend(raft.take_unreadable());
        host.reads.extend(std::iter::from_fn(|| raft.take_read()));
        if let Some(batch) = batch {
            self.checks.check_written(&batch.1);
            host.writes.push_back(batch);
        }
        for (to, message) in messages {
            if before.is_some() {
                lines.push(show::sent(node, to, &message, self.cut.contains(&(node, to))));
            }
            self.checks.check_sent(&self.hosts[&node], node, to, &message);
            if !self.cut.contains(&(node, to)) {
                self.wires.entry((node, to)).or_default().push_back(message);
            }
        }
        self.apply(node, restored, committed, before.is_some().then_some(&mut lines));
        self.checks.check_leader(&self.hosts, node);
        if let Some(transcript) = &mut self.transcript {
            transcript.extend(lines);
        }
    }

    fn apply(
        &mut self,
        node: NodeId,
        restored: Option<Snapshot>,
        committed: Vec<Entry>,
        mut lines: Option<&mut Vec<String>>,
    ) {
        let host = self.hosts.get_mut(&node).expect("the node exists");
        if let Some(snapshot) = restored {
            let raft = host.raft.as_ref().expect("the node is running");
            host.state = match raft.settings.snapshot_data {
                SnapshotData::Inline => Checks::state_of(&snapshot),
                SnapshotData::External => self.checks.state_at(snapshot.index),
            };
            self.checks.check_applied(snapshot.index, host.state);
            if let Some(lines) = &mut lines {
                let (name, index) = (show::name(node), snapshot.index);
                lines.push(format!("{name} restores the snapshot at {index}"));
            }
        }
        for entry in committed {
            host.state = Checks::fold(host.state, &entry);
            self.checks.check_applied(entry.index, host.state);
            if let Some(lines) = &mut lines {
                lines.push(format!("{} commits {}", show::name(node), show::entry(&entry)));
            }
            host.applied.push(entry);
        }
    }

    /// Advances the clock without firing timers.
    pub(super) fn advance_clock(&mut self, ms: u64) {
        self.now = self.now + Duration::from_millis(ms);
    }

    /// Fires the node's due timers.
    pub(super) fn tick(&mut self, node: NodeId) {
        self.with(node, |raft, now| raft.tick(now));
    }

    /// Fires the node's election timeout.
    pub(super) fn timeout(&mut self, node: NodeId) {
        self.with(node, |raft, now| {
            raft.election_deadline = now;
            raft.tick(now);
        });
    }

    /// Lets every lease expire, then fires the node's election timeout.
    pub(super) fn campaign(&mut self, node: NodeId) {
        self.advance_clock(1000);
        self.timeout(node);
    }

    /// Delivers the oldest message from `from` to `to`. Returns whether there was one.
    pub(super) fn deliver(&mut self, from: NodeId, to: NodeId) -> bool {
        let Some(message) = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front) else {
            return false;
        };
        self.inject(from, to, message);
        true
    }

    /// Delivers all messages currently queued from `from` to `to`.
    pub(super) fn deliver_all(&mut self, from: NodeId, to: NodeId) {
        for _ in 0..self.wires.get(&(from, to)).map_or(0, VecDeque::len) {
            self.deliver(from, to);
        }
    }

    /// Delivers the messages from `from` to `to`, and then the responses.
    pub(super) fn round_trip(&mut self, from: NodeId, to: NodeId) {
        self.deliver_all(from, to);
        self.deliver_all(to, from);
    }

    /// Like [`Net::round_trip`], but `to` persists one batch before it responds.
    pub(super) fn persisted_round_trip(&mut self, from: NodeId, to: NodeId) {
        self.deliver_all(from, to);
        self.persist(to);
        self.deliver_all(to, from);
    }

    /// Delivers an arbitrary message, bypassing the queues.
    pub(super) fn inject(&mut self, from: NodeId, to: NodeId, message: Message) {
        if self.is_up(to) {
            self.with(to, |raft, now| raft.receive(now, from, message));
        }
    }

    /// Silently drops the messages queued from `from` to `to`.
    pub(super) fn lose(&mut self, from: NodeId, to: NodeId) {
        self.wires.remove(&(from, to));
    }

    /// Silently drops all queued messages.
    pub(super) fn lose_everything(&mut self) {
        self.wires.clear();
    }

    /// The messages queued from `from` to `to`.
    pub(super) fn wire(&self, from: NodeId, to: NodeId) -> Vec<Body> {
        let wire = self.wires.get(&(from, to)).into_iter().flatten();
        wire.map(|message| message.body.clone()).collect()
    }

    /// Persists the node's oldest batch. Returns whether there was one.
    pub(super) fn persist(&mut self, node: NodeId) -> bool {
        let host = self.hosts.get_mut(&node).expect("the node exists");
        if host.raft.is_none() {
            return false;
        }
        let Some((ticket, ops)) = host.writes.pop_front() else { return false };
        for op in &ops {
            self.checks.check_durable(host, op);
            host.disk.apply(op);
        }
        self.checks.check_disk(host);
        self.with(node, |raft, now| raft.persisted(now, ticket));
        true
    }

    /// Completes the node's oldest disk read. Returns whether there was one.
    pub(super) fn complete_read(&mut self, node: NodeId) -> bool {
        let host = self.hosts.get_mut(&node).expect("the node exists");
        let Some(read) = host.pending_reads.pop_front() else { return false };
        let entries = host.disk().read(read);
        self.with(node, |raft, now| raft.log_read(now, read.id, Ok(entries)));
        true
    }

    /// Fails the node's oldest disk read at `index`.
    pub(super) fn fail_read(&mut self, node: NodeId, index: Index) {
        let read = self.hosts.get_mut(&node).and_then(|host| host.pending_reads.pop_front());
        let id = read.expect("a read is pending").id;
        self.with(node, |raft, now| raft.log_read(now, id, Err(UnreadableEntry { index })));
    }

    /// If `node` needs a snapshot, installs one from the most advanced node. Returns whether it
    /// did.
    pub(super) fn transfer_snapshot(&mut self, node: NodeId) -> bool {
        if !self.is_up(node) {
            return false;
        }
        let Some(wanted) = self.raft(node).snapshot_needed() else { return false };
        let up = self.nodes().into_iter().filter(|n| self.is_up(*n));
        let donor = up.max_by_key(|n| self.raft(*n).applied()).expect("itself");
        let raft = self.raft(donor);
        let index = raft.applied();
        if index < wanted || index < self.raft(node).snapshot().index {
            return false;
        }
        let base = snapshot_at(raft, index);
        self.with(node, |raft, _| raft.install_copy((Generation(2), Default::default()), base));
        true
    }

    /// Persists batches and delivers messages until the network is idle. Does not advance the
    /// clock.
    pub(super) fn run_until_idle(&mut self) {
        self.run_until_idle_stalling(&[]);
    }

    /// Like [`Net::run_until_idle`], but the disks of `stuck` make no progress.
    pub(super) fn run_until_idle_stalling(&mut self, stuck: &[NodeId]) {
        for _ in 0..10_000 {
            let mut quiet = true;
            for node in self.nodes() {
                while !stuck.contains(&node) && self.persist(node) {
                    quiet = false;
                }
                while self.is_up(node) && self.complete_read(node) {
                    quiet = false;
                }
                if self.copies && self.transfer_snapshot(node) {
                    quiet = false;
                }
            }
            let wires: Vec<_> = self.wires.keys().copied().collect();
            for (from, to) in wires {
                quiet &= self.wires.get(&(from, to)).is_none_or(VecDeque::is_empty);
                self.deliver_all(from, to);
            }
            if quiet {
                return;
            }
        }
        panic!("the network never becomes idle");
    }

    /// Runs for `ms` milliseconds, firing timers, persisting batches and delivering messages.
    pub(super) fn run(&mut self, ms: u64) {
        self.run_stalling(ms, &[]);
    }

    /// Like [`Net::run`], but the disks of `stuck` make no progress.
    pub(super) fn run_stalling(&mut self, ms: u64, stuck: &[NodeId]) {
        let end = self.now + Duration::from_millis(ms);
        while self.now < end {
            self.advance_clock(5);
            for node in self.nodes() {
                let now = self.now;
                if self.host(node).raft.as_ref().is_some_and(|r| r.next_timeout() <= now) {
                    self.tick(node);
                }
            }
            self.run_until_idle_stalling(stuck);
        }
    }

    /// Like [`Net::run`], but drops the messages to and from `node` that match `lost`.
    pub(super) fn run_dropping(&mut self, ms: u64, node: NodeId, lost: impl Fn(&Body) -> bool) {
        let end = self.now + Duration::from_millis(ms);
        while self.now < end {
            self.advance_clock(5);
            for id in self.nodes() {
                self.tick(id);
            }
            for _ in 0..4 {
                for id in self.nodes() {
                    while self.persist(id) {}
                }
                for ((from, to), wire) in &mut self.wires {
                    if *from == node || *to == node {
                        wire.retain(|message| !lost(&message.body));
                    }
                }
                let wires: Vec<_> = self.wires.keys().copied().collect();
                for (from, to) in wires {
                    self.deliver_all(from, to);
                }
            }
        }
    }

    /// Silently drops queued and future messages from `from` to `to`.
    pub(super) fn cut_one_way(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
        self.lose(from, to);
    }

    pub(super) fn cut(&mut self, one: NodeId, other: NodeId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts all links of `node`.
    pub(super) fn isolate(&mut self, node: NodeId) {
        for other in self.nodes() {
            if other != node {
                self.cut(node, other);
            }
        }
    }

    /// Restores all links and notifies both ends.
    pub(super) fn heal(&mut self) {
        let cut = std::mem::take(&mut self.cut);
        for (from, to) in cut {
            if self.is_up(from) {
                self.with(from, |raft, now| raft.link_open(now, to));
            }
        }
    }

    /// Crashes a node. The first `survive` of its pending operations reach the disk.
    pub(super) fn crash(&mut self, node: NodeId, survive: usize) {
        let host = self.hosts.get_mut(&node).expect("the node exists");
        host.raft = None;
        let ops = std::mem::take(&mut host.writes).into_iter().flat_map(|(_, ops)| ops);
        for op in ops.take(survive) {
            self.checks.check_durable(host, &op);
            host.disk.apply(&op);
        }
        self.checks.check_disk(host);
        self.wires.retain(|(from, to), _| *from != node && *to != node);
    }

    /// The number of operations on `node` that are not durable yet.
    pub(super) fn unwritten(&self, node: NodeId) -> usize {
        self.host(node).writes.iter().map(|(_, ops)| ops.len()).sum()
    }

    /// Starts a node from its disk.
    pub(super) fn restart(&mut self, node: NodeId) {
        let settings = RaftSettings {
            limits: self.limits,
            node,
            log: LOG,
            snapshot_data: self.snapshot_data,
            heartbeat: Duration::from_millis(HEARTBEAT_MS),
            election_min: Duration::from_millis(ELECTION_MIN_MS),
            election_max: Duration::from_millis(ELECTION_MAX_MS),
        };
        let host = self.hosts.get_mut(&node).expect("the node exists");
        host.incarnations += 1;
        host.applied.clear();
        host.reads.clear();
        host.pending_reads.clear();
        host.state = 0;
        let seed = self.seed.wrapping_mul(1009) + host.incarnations * 31;
        let rng = ChaCha8Rng::seed_from_u64(seed ^ u64::try_from(node.0 << 32).unwrap_or(0));
        let mut recovered = host.disk().clone();
        if self.snapshot_data == SnapshotData::External {
            recovered = recovered.within(self.limits.window);
        }
        host.raft = Some(Raft::new(settings, recovered, rng, self.now));
        self.with(node, |_, _| ());
    }

    /// Crashes and restarts a node, losing its pending operations.
    pub(super) fn reboot(&mut self, node: NodeId) {
        self.crash(node, 0);
        self.restart(node);
    }

    /// Crashes and restarts every node, losing all pending operations.
    pub(super) fn restart_all(&mut self) {
        for node in self.nodes() {
            self.crash(node, 0);
        }
        for node in self.nodes() {
            self.restart(node);
        }
    }

    /// Elects `node` and commits its first entry on all reachable nodes.
    pub(super) fn elect(&mut self, node: NodeId) {
        self.advance_clock(2 * ELECTION_MAX_MS);
        self.timeout(node);
        self.run_until_idle();
        assert!(self.raft(node).is_established_leader(), "{} was not elected", show::name(node));
    }

    /// Proposes `text` on `node`.
    pub(super) fn propose(&mut self, node: NodeId, text: &str) -> Result<Index, ProposeError> {
        let data = Bytes::copy_from_slice(text.as_bytes());
        self.with(node, |raft, _| raft.propose(data)).map(|(index, _)| index)
    }

    /// Proposes `text` on `node`, which must accept it, and runs until the network is idle.
    pub(super) fn replicate(&mut self, node: NodeId, text: &str) -> Index {
        let index = self.propose(node, text).unwrap();
        self.run_until_idle();
        index
    }

    /// Starts a change on `node`, which must accept it, and runs until the network is idle.
    pub(super) fn reconfigure(&mut self, node: NodeId, change: MembershipChange) {
        self.change(node, change).unwrap();
        self.run_until_idle();
    }

    pub(super) fn change(
        &mut self,
        node: NodeId,
        change: MembershipChange,
    ) -> Result<Index, ChangeError> {
        self.with(node, |raft, now| raft.change(now, change))
    }

    /// Compacts the node's log up to its applied index.
    pub(super) fn compact(&mut self, node: NodeId) {
        let state = self.host(node).state;
        self.with(node, |raft, _| match raft.settings.snapshot_data {
            SnapshotData::Inline => raft.compact(Checks::snapshot_data(state)),
            SnapshotData::External => raft.compact_to(raft.applied()),
        });
    }

    /// The leader with the highest term, if any.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let rafts = self.hosts.iter().filter_map(|(id, h)| h.raft.as_ref().map(|r| (*id, r)));
        let leading = rafts.filter(|(_, raft)| raft.is_leader());
        leading.max_by_key(|(_, raft)| raft.term()).map(|(id, _)| id)
    }

    /// The proposals that `node` has applied since its last restart.
    pub(super) fn texts(&self, node: NodeId) -> Vec<String> {
        let data = self.host(node).applied.iter().filter_map(|e| match &e.payload {
            Payload::Data(data) => Some(String::from_utf8_lossy(data).into_owned()),
            _ => None,
        });
        data.collect()
    }

    /// The number of nodes that have durably stored the entry (`index`, `term`).
    pub(super) fn copies(&self, index: Index, term: Term) -> usize {
        self.hosts.values().filter(|h| h.durable_term(index) == Some(term)).count()
    }
}
