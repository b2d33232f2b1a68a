//! Randomized schedules of message delivery, loss, delay, crashes and engine faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::super::*;
use super::world::*;
use crate::configuration::QuorumRule;
use crate::engine::Work;
use crate::sql::{Consistency, SessionId, TransactionId};
use crate::storage::Window;

struct TestRng(ChaCha8Rng);

impl TestRng {
    fn below(&mut self, n: u64) -> u64 {
        self.0.next_u64() % n
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[usize::try_from(self.below(from.len() as u64)).unwrap()]
    }
}

/// The keys that must, or must not, exist once the run has settled.
#[derive(Default)]
struct Expectations {
    pending: BTreeMap<RequestId, i64>,
    reads: BTreeMap<RequestId, BTreeSet<i64>>,
    done: BTreeSet<i64>,
    not_done: BTreeSet<i64>,
    counter: CounterClient,
    interactive: InteractiveClient,
}

/// A client request to an interactive transaction.
#[derive(Clone, Copy)]
enum ClientCall {
    Begin,
    /// Inserts this key.
    Step(i64),
    Finish,
    Abandon,
}

/// A client that inserts keys in interactive transactions and expects each to be atomic.
#[derive(Default)]
struct InteractiveClient {
    pending: Option<(RequestId, ClientCall)>,
    open: Option<TransactionId>,
    /// The keys inserted in the open transaction. `failed` holds those whose insert was rejected.
    keys: BTreeSet<i64>,
    failed: BTreeSet<i64>,
    finished: u64,
    lost: u64,
}

impl InteractiveClient {
    fn act(&mut self, world: &mut World, rng: &mut TestRng, node: NodeId, key: &mut i64) {
        let Some(txn) = self.open else {
            self.pending = Some((world.begin(node), ClientCall::Begin));
            return;
        };
        self.pending = Some(match rng.below(8) {
            0..5 => {
                *key += 1;
                (world.step(node, txn, insert(*key)), ClientCall::Step(*key))
            }
            5 => (world.rollback(node, txn), ClientCall::Abandon),
            _ => (world.finish(node, txn, None), ClientCall::Finish),
        });
        if let Some((_, ClientCall::Step(key))) = self.pending {
            self.keys.insert(key);
        }
    }

    /// Handles the reply to the pending request. With `timed_out`, a missing reply counts as a
    /// timeout.
    fn observe_replies(
        &mut self,
        world: &World,
        done: &mut BTreeSet<i64>,
        not_done: &mut BTreeSet<i64>,
        timed_out: bool,
    ) {
        let Some((id, call)) = self.pending else { return };
        let reply = world.replies.get(&id);
        if reply.is_none() && !timed_out {
            return;
        }
        self.pending = None;
        match (call, reply) {
            (_, Some(Reply::Failed(RequestError::OutOfOrder))) => panic!("{id:?} is in order"),
            (ClientCall::Begin, Some(Reply::Began { transaction, .. })) => {
                self.open = Some(*transaction)
            }
            (ClientCall::Begin, _) => {}
            (ClientCall::Step(_), Some(Reply::Stepped { .. })) => {}
            (ClientCall::Step(key), Some(Reply::Failed(RequestError::Sql(_)))) => {
                self.failed.insert(key);
            }
            (
                ClientCall::Finish,
                Some(Reply::Done { .. } | Reply::Failed(RequestError::CommittedBelowQuorum { .. })),
            ) => {
                self.finished += 1;
                done.extend(self.keys.difference(&self.failed));
                not_done.extend(self.failed.iter());
                self.end();
            }
            (ClientCall::Finish, Some(Reply::Failed(RequestError::TransactionLost { .. }))) => {
                self.lost += 1;
                self.expect_rolled_back(not_done);
            }
            // It may be committed, now or later.
            (ClientCall::Finish, None | Some(Reply::Failed(RequestError::OutcomeUnknown))) => {
                self.end()
            }
            // The finish did not run. The transaction may still be open, so it is retried.
            (ClientCall::Finish, Some(Reply::Failed(_))) => {}
            (_, Some(Reply::Failed(RequestError::TransactionLost { .. }))) => {
                self.lost += 1;
                self.expect_rolled_back(not_done);
            }
            // The client never finishes this transaction, so it cannot commit.
            (ClientCall::Step(_) | ClientCall::Abandon, _) => self.expect_rolled_back(not_done),
            (_, Some(other)) => panic!("{other:?}"),
        }
    }

    fn expect_rolled_back(&mut self, not_done: &mut BTreeSet<i64>) {
        not_done.extend(self.keys.iter());
        self.end();
    }

    fn end(&mut self) {
        (self.open, self.keys, self.failed) = (None, BTreeSet::new(), BTreeSet::new());
    }
}

/// A client that increments one row within a session and retries until it knows the outcome.
#[derive(Default)]
struct CounterClient {
    session: Option<SessionId>,
    opening: Option<RequestId>,
    sequence: u64,
    acknowledged: u64,
    /// The session and sequence number of the current increment.
    current: Option<(SessionId, u64)>,
    attempts: BTreeMap<RequestId, (SessionId, u64)>,
    done: i64,
    unknown: i64,
    retries: u64,
}

impl CounterClient {
    const ROW: i64 = -1;

    fn act(&mut self, world: &mut World, node: NodeId) {
        let Some(session) = self.session else {
            let id = world.send(node, Work::default(), Op::OpenSession);
            self.opening = Some(id);
            return;
        };
        if self.current.is_none() {
            self.sequence += 1;
            self.current = Some((session, self.sequence));
        } else {
            self.retries += 1;
        }
        let (session, sequence) = self.current.expect("an increment is in progress");
        let key = idempotency_key(session, sequence, self.acknowledged);
        let id = world.send(node, add(Self::ROW, 1), Op::IdempotentWrite(key));
        self.attempts.insert(id, (session, sequence));
    }

    fn observe_replies(&mut self, world: &World) {
        if let Some(Reply::Session { session }) = self.opening.and_then(|id| world.replies.get(&id))
        {
            (self.session, self.opening) = (Some(*session), None);
        }
        let answered: Vec<RequestId> =
            self.attempts.keys().copied().filter(|id| world.replies.contains_key(id)).collect();
        for id in answered {
            // Ignore late replies to earlier increments.
            if self.attempts.remove(&id) != self.current {
                continue;
            }
            match &world.replies[&id] {
                Reply::Done { rows, .. } => {
                    assert_eq!(rows[0].affected, 1);
                    self.end(|counter| counter.done += 1);
                }
                Reply::Failed(
                    RequestError::CommittedBelowQuorum { .. } | RequestError::AlreadyDone { .. },
                ) => self.end(|counter| counter.done += 1),
                Reply::Failed(RequestError::Sql(error)) => panic!("{error}"),
                Reply::Failed(RequestError::SessionExpired) => {
                    self.session = None;
                    // Another attempt may or may not have applied it.
                    self.end(|counter| counter.unknown += 1);
                    (self.sequence, self.acknowledged) = (0, 0);
                }
                Reply::Failed(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Ends the current increment. Attempts still in flight must have no effect.
    fn end(&mut self, count: impl FnOnce(&mut Self)) {
        count(self);
        self.current = None;
        self.acknowledged = self.sequence;
    }
}

impl Expectations {
    fn observe_replies(&mut self, world: &World) {
        self.counter.observe_replies(world);
        self.interactive.observe_replies(world, &mut self.done, &mut self.not_done, false);
        for (id, reply) in &world.replies {
            if let Some(acknowledged) = self.reads.remove(id) {
                if let Reply::Done { rows, .. } = reply {
                    let seen = rows[0].rows.iter().map(|row| match row[0] {
                        crate::sql::Value::Integer(key) => key,
                        _ => panic!("a key"),
                    });
                    let seen: BTreeSet<i64> = seen.collect();
                    let missed: Vec<_> = acknowledged.difference(&seen).collect();
                    assert!(missed.is_empty(), "a linearizable read misses {missed:?}");
                }
                continue;
            }
            let Some(key) = self.pending.remove(id) else { continue };
            match reply {
                Reply::Done { .. } | Reply::Failed(RequestError::CommittedBelowQuorum { .. }) => {
                    self.done.insert(key);
                }
                Reply::Failed(RequestError::OutcomeUnknown)
                | Reply::Session { .. }
                | Reply::Began { .. }
                | Reply::Page(_)
                | Reply::Stepped { .. } => {}
                Reply::Failed(_) => {
                    self.not_done.insert(key);
                }
            }
        }
    }
}

fn explore(seed: u64, steps: u32) -> [bool; 5] {
    let mut rng = TestRng(ChaCha8Rng::seed_from_u64(seed));
    let nodes: &[NodeId] = if rng.one_in(3) { &[A, B] } else { &[A, B, C] };
    let (mut world, owner) = World::with_owner(nodes);
    world.write_and_settle(owner, insert(CounterClient::ROW));
    world.limits.session_time_to_live = Duration::from_millis(rng.pick(&[100, 2_000, 600_000]));
    let write_quorum = rng.pick(&[QuorumRule::Majority, QuorumRule::All, QuorumRule::Count(1)]);
    world.update_policy(|policy| {
        (policy.write_quorum, policy.asynchronous) = (write_quorum, rng.one_in(4))
    });
    // In every other run, most transactions are sent as runs of chunks.
    world.sql.effect_bytes = if seed.is_multiple_of(2) { 200 } else { 6 };
    world.limits.run_chunk_bytes = 2;
    world.limits.sync_after = 5;
    world.limits.interactive_timeout = Duration::from_millis(rng.pick(&[300, 5_000]));
    world.limits.interactive_idle_timeout = Duration::from_millis(rng.pick(&[100, 2_000]));
    if rng.one_in(2) {
        // Retain almost no log, in memory or on disk.
        world.window = Window { entries_max: 3, bytes_max: 300 };
        world.limits.retain_bytes = 500;
        world.limits.retain_bytes_max = 2000;
        world.limits.retain_age = Duration::from_millis(rng.below(500));
        world.restart_all();
    }
    let mut expected = Expectations::default();
    let mut key = 0;
    for _ in 0..steps {
        step(&mut world, &mut rng, &mut expected, &mut key, nodes);
        expected.observe_replies(&world);
    }
    // Stop injecting faults and let the shard settle.
    world.cut.clear();
    for node in nodes {
        world.host(*node).engine.fail = None;
        if world.hosts[node].shard.is_none() {
            world.start(*node);
        }
    }
    for _ in 0..10 {
        world.run(1000);
        nodes.iter().for_each(|node| _ = world.full_sync(*node));
    }
    world.run(1000);
    expected.observe_replies(&world);
    let mut keys = world.keys(nodes[0]);
    assert!(keys.contains(&CounterClient::ROW));
    for node in nodes {
        assert_eq!(world.shard(*node).broken(), None, "seed {seed}");
        assert_eq!(world.keys(*node), keys, "seed {seed}: {node:?} differs");
        assert_eq!(world.shard(*node).applied(), world.shard(*node).log().commit(), "seed {seed}");
    }
    keys.remove(&CounterClient::ROW);
    let counter = &expected.counter;
    let in_flight = i64::from(counter.current.is_some());
    let applied = match world.hosts[&nodes[0]].engine.table("t")[&CounterClient::ROW] {
        crate::sql::Value::Integer(value) => value - 1,
        ref other => panic!("{other:?}"),
    };
    assert!(
        (counter.done..=counter.done + counter.unknown + in_flight).contains(&applied),
        "seed {seed}: {applied} increments applied, {} acknowledged, {} unknown, {in_flight} in flight",
        counter.done,
        counter.unknown
    );
    let lost: Vec<_> = expected.done.difference(&keys).collect();
    assert!(lost.is_empty(), "seed {seed}: acknowledged writes were lost: {lost:?}");
    let ghosts: Vec<_> = expected.not_done.intersection(&keys).collect();
    assert!(ghosts.is_empty(), "seed {seed}: rejected writes were applied: {ghosts:?}");
    let owner = world.owner().unwrap_or_else(|| panic!("seed {seed}: the shard has no owner"));
    let mark = world.mark(owner);
    let last = world.write(owner, insert(key + 1));
    world.run(200);
    assert!(matches!(world.replies[&last], Reply::Done { .. }), "seed {seed}");
    let compacted =
        nodes.iter().any(|node| world.shard(*node).log().snapshot().index > Index::ZERO);
    let hashed = world.hashes[&mark].values().filter(|hashed| hashed.is_ok()).count();
    assert_eq!(hashed, nodes.len(), "seed {seed}: {:?}", world.hashes[&mark]);
    let interactive = &expected.interactive;
    let (finished, lost) = (interactive.finished > 0, interactive.lost > 0);
    [compacted, world.reads > 0, expected.counter.retries > 0, finished, lost]
}

/// Runs all seeds and checks that enough of them covered each interesting case.
fn explore_all(seeds: std::ops::Range<u64>, steps: u32) {
    let count = usize::try_from(seeds.end - seeds.start).unwrap();
    let reached: Vec<[bool; 5]> = seeds.map(|seed| explore(seed, steps)).collect();
    let names = [
        "a log was compacted",
        "entries were read back",
        "a request was retried",
        "an interactive transaction was finished",
        "an interactive transaction was lost",
    ];
    for (case, name) in names.iter().enumerate() {
        let runs = reached.iter().filter(|run| run[case]).count();
        assert!(runs > count / 15, "{name} in {runs} of {count} runs");
    }
}

fn step(
    world: &mut World,
    rng: &mut TestRng,
    expected: &mut Expectations,
    key: &mut i64,
    nodes: &[NodeId],
) {
    let (node, other) = (rng.pick(nodes), rng.pick(nodes));
    let up = world.hosts[&node].shard.is_some();
    match rng.below(100) {
        0..6 if up => expected.counter.act(world, node),
        6..11 => {
            let Expectations { interactive, done, not_done, .. } = expected;
            if interactive.pending.is_some() && rng.one_in(8) {
                interactive.observe_replies(world, done, not_done, true);
            }
            let owner = world.owner().filter(|_| !rng.one_in(8)).unwrap_or(node);
            if interactive.pending.is_none() && world.hosts[&owner].shard.is_some() {
                interactive.act(world, rng, owner, key);
            }
        }
        11..20 if up => {
            *key += 1;
            let id = world.write(node, insert(*key));
            expected.pending.insert(id, *key);
        }
        20 if up => _ = world.mark(node),
        21..24 if up => {
            let acknowledged = expected.done.clone();
            let id = world.read(node, Consistency::Linearizable);
            expected.reads.insert(id, acknowledged);
        }
        24..50 if node != other => _ = world.deliver(node, other),
        50..66 => _ = world.persist(node),
        66..80 => _ = world.step_engine(node),
        80..88 => world.advance(rng.below(40)),
        88..90 => {
            let _ = world.complete_log_read(node) || (rng.one_in(4) && world.full_sync(node));
        }
        90..92 if rng.one_in(2) => world.settle(),
        92 if rng.one_in(3) && node != other => world.cut(node, other),
        93 if rng.one_in(2) => world.cut.clear(),
        94 if rng.one_in(2) => world.host(node).engine.fail = io_fault(),
        95 if up && rng.one_in(6) => {
            let keep = usize::try_from(rng.below(4)).unwrap();
            let power = rng.one_in(2);
            world.kill(node, keep, power);
            // The outcome of the requests that it had not answered is unknown.
            expected.pending.retain(|id, _| world.replies.contains_key(id) || !rng.one_in(3));
        }
        96..98 if !up => world.start(node),
        98 if node != other => {
            if let Some(wire) = world.wires.get_mut(&(node, other)) {
                wire.pop_front();
            }
        }
        99 => {
            let preferred = Some(node).filter(|_| rng.one_in(2));
            world.update_policy(|policy| policy.preferred = preferred);
        }
        _ => {}
    }
}

#[test]
fn many_short_random_schedules_apply_writes_exactly_once() {
    explore_all(0..300, 600);
}

#[test]
fn long_random_schedules_apply_writes_exactly_once() {
    explore_all(1000..1100, 3000);
}

#[test]
#[ignore = "takes minutes; run it after a change of core::shard"]
fn extended_random_schedules_apply_writes_exactly_once() {
    explore_all(2000..20_000, 1500);
}
