//! Tests of interactive transactions in the client.

use quorate_raft::marks::reaches;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::super::*;
use super::world::*;
use crate::{Consistency, Op, RequestError, TransactionId};

/// Begins a transaction while all servers are healthy.
pub(super) fn begin(world: &mut World) -> TransactionId {
    let ticket = world.request(world.begin(), 0, 2000);
    world.run_until_idle();
    let Ok(response) = &world.results[&ticket] else { panic!("{:?}", world.results) };
    response.transaction.expect("the transaction is open")
}

fn is_lost(answer: Option<&Answer>) -> bool {
    matches!(answer, Some(Err(RequestError::TransactionLost { .. })))
}

#[test]
fn transaction_commits_after_its_steps() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    for key in [1, 2] {
        let step = world.request(world.step(txn), key, 1000);
        world.run_until_idle();
        assert_eq!(world.results[&step].as_ref().expect("the step succeeded").rows[0].affected, 1);
    }
    assert!(world.keys.is_empty(), "nothing is committed yet");
    let finish = world.request(world.commit(txn), 0, 1000);
    world.run_until_idle();
    let at = world.results[&finish].as_ref().expect("the commit succeeded").position;
    assert_eq!((at.index.0, world.keys.len()), (world.index, 2));
    // A session read sees the commit.
    let read = world.request(Op::Read(Consistency::AsConfigured), 0, 1000);
    world.set_applied(at.index.0);
    world.run_until_idle();
    assert!(world.results[&read].as_ref().expect("the read succeeded").position >= at);
}

#[test]
fn session_is_opened_before_begin() {
    let mut world = World::of(3);
    begin(&mut world);
    assert_eq!(world.sessions.len(), 1);
}

#[test]
fn session_near_expiry_is_replaced_before_begin() {
    let mut world = World::of(3);
    for idle_ms in [599_000, 1000] {
        let txn = begin(&mut world);
        world.request_ok(world.commit(txn), 0);
        world.run_for(idle_ms);
    }
    assert_eq!(world.sessions.len(), 2, "a new session after ten idle minutes");
    begin(&mut world);
    assert_eq!(world.sessions.len(), 2, "the fresh session is reused");
}

#[test]
fn eviction_of_an_idle_session_is_invisible() {
    let mut world = World::of(3);
    world.write_ok(1);
    world.sessions.clear();
    let write = world.write(2, 1000);
    world.deliver_and_run_for(11_000);
    assert!(world.results[&write].is_ok(), "{:?}", world.results);
    world.sessions.clear();
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 3);
    world.request_ok(world.commit(txn), 0);
    assert_eq!(Vec::from_iter(world.keys.into_values()), [1, 1, 1]);
}

#[test]
fn idle_session_is_kept_for_the_replay_of_its_transaction() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 1);
    world.run_for(20_000);
    world.change_owner();
    world.request_ok(world.commit(txn), 0);
    assert_eq!((world.keys.len(), world.sessions.len()), (1, 1));
}

#[test]
fn commit_proceeds_when_the_session_window_is_full() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    let writes = (1..=300).map(|key| world.write(key, 10_000)).collect::<Vec<_>>();
    // The owner blocks these writes while the transaction is open.
    let waiting = std::mem::take(&mut world.to_servers);
    let finish = world.request(world.commit(txn), 0, 2000);
    world.run_until_idle();
    assert!(world.results[&finish].is_ok(), "{:?}", world.results.get(&finish));
    world.to_servers.extend(waiting);
    world.run_until_idle();
    assert!(writes.iter().all(|write| world.results[write].is_ok()));
}

#[test]
fn failed_statement_leaves_the_transaction_open() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    let bad = world.request(world.step(txn), -1, 1000);
    let good = world.request(Op::Step(txn, 1), 1, 1000);
    world.run_until_idle();
    assert!(matches!(&world.results[&bad], Err(RequestError::Sql(_))));
    assert!(world.results[&good].is_ok());
    let rollback = world.request(Op::Rollback(txn), 0, 1000);
    world.run_until_idle();
    assert!(world.results[&rollback].is_ok() && world.open.is_none() && world.keys.is_empty());
}

#[test]
fn step_with_a_lost_response_runs_once_in_a_new_transaction() {
    reaches!(TransactionLost);
    for behavior in [Behavior::AppliesAndDisconnects, Behavior::AppliesWithUnknownOutcome] {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        world.request_ok(world.step(txn), 1);
        let first = world.server();
        world.set_behavior(first, behavior.clone());
        let step = world.request(world.step(txn), 2, 2000);
        world.deliver_and_run_for(1000);
        assert!(world.succeeded(step), "{behavior:?}: {:?}", world.results);
        let current = world.client.current_transaction(txn);
        assert_ne!(current, txn);
        assert_eq!(world.open, Some((current, vec![1, 2])), "{behavior:?}");
    }
}

#[test]
fn reads_and_steps_drain_on_the_old_server_after_failover() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    let first = world.server();
    let step = world.request(world.step(txn), 1, 10_000);
    let read = world.request(Op::Read(Consistency::Local), 0, 10_000);
    while world.deliver_to_server() {}
    let answers = std::mem::take(&mut world.to_client);
    world.set_behavior(first, Behavior::Fails(RequestError::NotOwner { owner: None }));
    let elsewhere = world.submit("other", Op::Write, insert(2), 5000);
    world.deliver_and_run_for(500);
    assert!(world.results[&elsewhere].is_ok(), "{:?}", world.results);
    assert_ne!(world.server(), first);
    assert!(!world.results.contains_key(&read), "the read must not be resent");
    world.to_client.extend(answers);
    world.run_until_idle();
    assert!([step, read].iter().all(|ticket| world.results[ticket].is_ok()), "{:?}", world.results);
    assert_eq!(world.conns.len(), 1, "the drained connection must be closed");
}

#[test]
fn step_timeout_loses_the_transaction() {
    let mut world =
        World::with_config(3, |config| config.idle_timeout = std::time::Duration::from_secs(60));
    world.run_until_idle();
    let txn = begin(&mut world);
    let first = world.server();
    world.set_behavior(first, Behavior::Frozen);
    let step = world.request(world.step(txn), 1, 300);
    world.deliver_and_run_for(301);
    assert!(is_lost(world.results.get(&step)), "{:?}", world.results);
}

#[test]
fn queued_begin_keeps_its_place() {
    let mut world = World::of(3);
    let first = begin(&mut world);
    world.request_ok(world.commit(first), 0);
    let ticket = world.request(world.begin(), 0, 30_000);
    let waiting = world.to_servers.pop_front().expect("the request was sent");
    let ToServer::Sql { request, .. } = &waiting.1 else { panic!("{waiting:?}") };
    assert!(matches!(request.op, Op::Begin(..)));
    assert_eq!(request.timeout.as_millis(), 15_000, "begin gets half of the remaining time");
    world.run_for(14_000);
    world.to_servers.push_back(waiting);
    world.run_until_idle();
    assert!(world.results[&ticket].is_ok(), "{:?}", world.results);
    assert_eq!(world.dialed.len(), 1);
}

#[test]
fn unanswered_begin_is_retried_elsewhere() {
    let mut world = World::of(3);
    let first = begin(&mut world);
    world.request_ok(world.commit(first), 0);
    let hung = world.server();
    let ticket = world.request(world.begin(), 0, 30_000);
    let lost = world.to_servers.pop_front().expect("the request was sent");
    assert!(matches!(lost.1, ToServer::Sql { request, .. } if request.op.begins().is_some()));
    world.run_for(20_000);
    assert!(world.results.get(&ticket).is_some_and(Result::is_ok), "{:?}", world.results);
    assert_ne!(world.server(), hung);
}

#[test]
fn step_that_did_not_run_is_retried() {
    for error in
        [RequestError::Busy, RequestError::NotOwner { owner: None }, RequestError::TimedOut]
    {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        let first = world.server();
        world.set_behavior(first, Behavior::Fails(error.clone()));
        let step = world.request(world.step(txn), 1, 5000);
        world.run_until_idle();
        world.set_behavior(first, Behavior::Healthy);
        world.run_for(1000);
        assert!(matches!(world.results.get(&step), Some(Ok(_))), "{error}: {:?}", world.results);
        assert_eq!(world.open, Some((txn, vec![1])), "{error}: the step must run once");
    }
}

#[test]
fn commit_with_lost_response_is_retried_and_applied_once() {
    reaches!(OutcomeInDoubt);
    for behavior in [Behavior::AppliesAndDisconnects, Behavior::AppliesWithUnknownOutcome] {
        let mut world = World::of(3);
        let txn = begin(&mut world);
        world.request_ok(world.step(txn), 7);
        let first = world.server();
        world.set_behavior(first, behavior.clone());
        let finish = world.request(world.commit(txn), 0, 5000);
        world.run_until_idle();
        world.set_behavior(first, Behavior::Healthy);
        world.run_for(1000);
        assert!(
            matches!(world.results.get(&finish), Some(Ok(_))),
            "{behavior:?}: {:?}",
            world.results
        );
        assert_eq!(world.keys[&7], 1);
    }
}

#[test]
fn commit_of_a_lost_transaction_fails_immediately() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.open = None;
    let finish = world.request(world.commit(txn), 0, 5000);
    world.run_until_idle();
    assert!(is_lost(world.results.get(&finish)), "{:?}", world.results);
}

#[test]
fn commit_needs_no_session() {
    reaches!(SessionReplaced, CommitWithoutSession);
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(world.step(txn), 1);
    world.sessions.clear();
    world.request_ok(world.commit(txn), 0);
    assert_eq!((world.open.clone(), world.keys.len(), world.sessions.len()), (None, 1, 0));
}

#[test]
fn cancelled_begin_is_rolled_back() {
    reaches!(BeginAbandoned);
    let mut world = World::of(3);
    let first = begin(&mut world);
    world.request_ok(Op::Rollback(first), 0);
    let ticket = world.request(world.begin(), 0, 2000);
    world.deliver_to_server();
    assert!(world.open.is_some(), "the response is in flight");
    world.cancel(ticket);
    world.run_until_idle();
    assert_eq!((world.open.clone(), world.client.usage().in_flight), (None, 0));
}

#[test]
fn begin_with_a_lost_response_returns_the_same_transaction() {
    let mut world = World::of(3);
    world.write_ok(0);
    world.set_behavior(world.server(), Behavior::AppliesAndDisconnects);
    let ticket = world.request(world.begin(), 0, 5000);
    world.deliver_and_run_for(1000);
    assert_eq!(world.response(ticket).transaction, world.open.as_ref().map(|(id, _)| *id));
    assert_eq!(world.begun, 1);
}

#[test]
fn begin_that_times_out_is_rolled_back() {
    let mut world = World::of(1);
    world.write_ok(0);
    world.set_behavior(1, Behavior::Hangs);
    let ticket = world.request(world.begin(), 0, 500);
    world.deliver_and_run_for(501);
    assert!(matches!(world.results[&ticket], Err(RequestError::GaveUp(_))));
    assert_eq!((world.begun, world.open), (1, None));
}

#[test]
fn repeated_step_is_refused_and_leaves_the_transaction_replayable() {
    let mut world = World::of(3);
    let txn = begin(&mut world);
    world.request_ok(Op::Step(txn, 0), 1);
    let repeated = world.request(Op::Step(txn, 0), 1, 1000);
    world.run_until_idle();
    assert_eq!(world.results[&repeated], Err(RequestError::OutOfOrder));
    world.change_owner();
    world.request_ok(world.commit(txn), 0);
    assert_eq!(world.keys, [(1, 1)].into());
}

/// The progress of a two-step transaction.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Stage {
    Begin,
    Step(TransactionId, i64),
    Finish(TransactionId),
    /// Finished, with the minimum and maximum number of times that it may have been applied.
    Finished(u32, u32),
}

fn next_stage(stage: Stage, first_key: i64, answer: &Answer) -> Stage {
    match (stage, answer) {
        (Stage::Begin, Ok(response)) => {
            Stage::Step(response.transaction.expect("the transaction is open"), first_key)
        }
        (Stage::Step(txn, key), Ok(_)) if key == first_key => Stage::Step(txn, key + 1),
        (Stage::Step(txn, _), Ok(_)) => Stage::Finish(txn),
        (Stage::Finish(_), Ok(_)) => Stage::Finished(1, 1),
        (Stage::Finish(_), Err(RequestError::Unconfirmed(_))) => Stage::Finished(0, 1),
        (_, Err(error)) if is_not_applied(error) => Stage::Finished(0, 0),
        other => panic!("unexpected result {other:?}"),
    }
}

fn explore(seed: u64) -> [bool; 3] {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut random = move |n: u64| rng.next_u64() % n;
    let mut world = World::with_config(3, |config| {
        config.strategy =
            [Strategy::Owner, Strategy::Sticky, Strategy::RoundRobinRequest][(seed % 3) as usize];
    });
    // Each transaction's first key, its stage and its pending request.
    let mut txns: Vec<(i64, Stage, TicketId)> = Vec::new();
    for step in 0..600u64 {
        let server = u8::try_from(random(3) + 1).unwrap();
        match random(100) {
            0..5 if step < 500 => {
                let key = i64::try_from(step).unwrap() * 2 + 1;
                txns.push((key, Stage::Begin, world.request(world.begin(), 0, 3000)));
            }
            5..40 => _ = world.deliver_to_server(),
            40..76 => _ = world.deliver_to_client(),
            76..84 => world.tick(random(30)),
            84 => world.tick(random(2500)),
            85 => world.crash(server),
            86..90 => world.start(server),
            90 => world.close_first(),
            91 if random(3) == 0 => world.sessions.clear(),
            // The owner times out the open transaction.
            92 => world.open = None,
            93 => {
                let behaviors = [
                    Behavior::Frozen,
                    Behavior::AppliesAndDisconnects,
                    Behavior::AppliesWithUnknownOutcome,
                    Behavior::Fails(RequestError::NotOwner { owner: None }),
                    Behavior::Fails(RequestError::TimedOut),
                ];
                world.set_behavior(server, behaviors[usize::try_from(random(5)).unwrap()].clone());
            }
            94..99 => world.set_behavior(server, Behavior::Healthy),
            _ => {
                world.rowid += i64::from(random(4) == 0);
                world.change_owner();
            }
        }
        advance_all(&mut world, &mut txns);
    }
    world.heal();
    for _ in 0..40 {
        world.run_for(1000);
        world.open.take_if(|_| random(4) == 0);
        advance_all(&mut world, &mut txns);
    }
    let mut reached = [false; 3];
    for (key, stage, _) in txns {
        let Stage::Finished(min, max) = stage else { panic!("seed {seed}: {key} is at {stage:?}") };
        let times = [key, key + 1].map(|key| world.keys.get(&key).copied().unwrap_or_default());
        assert_eq!(times[0], times[1], "seed {seed}: transaction {key} was applied partially");
        assert!(
            (min..=max).contains(&times[0]),
            "seed {seed}: transaction {key} was applied {times:?} times, expected {stage:?}"
        );
        reached[usize::try_from(min + max).unwrap()] = true;
    }
    reached
}

/// Sends the next request of each transaction whose previous one has completed.
fn advance_all(world: &mut World, txns: &mut [(i64, Stage, TicketId)]) {
    for (key, stage, ticket) in txns {
        if matches!(stage, Stage::Finished(..)) {
            continue;
        }
        let Some(answer) = world.results.get(ticket) else { continue };
        *stage = next_stage(*stage, *key, answer);
        *ticket = match *stage {
            Stage::Begin | Stage::Finished(..) => continue,
            Stage::Step(txn, key) => world.request(world.step(txn), key, 1500),
            Stage::Finish(txn) => world.request(world.commit(txn), 0, 3000),
        };
    }
}

#[test]
fn transactions_are_atomic_and_exactly_once_under_random_failures_first_part() {
    explore_all(0..750);
}

#[test]
fn transactions_are_atomic_and_exactly_once_under_random_failures_second_part() {
    explore_all(750..1500);
}

fn explore_all(seeds: std::ops::Range<u64>) {
    let reached: Vec<[bool; 3]> = seeds.map(explore).collect();
    for (outcome, name) in ["not applied", "unknown", "done"].iter().enumerate() {
        let runs = reached.iter().filter(|run| run[outcome]).count();
        assert!(runs > 25, "{name} in {runs} runs");
    }
}

#[test]
fn step_ends_at_its_server_before_the_client_gives_up_the_transaction() {
    let mut world = World::of(3);
    let begun = world.request_ok(world.begin(), 0);
    let id = world.response(begun).transaction.expect("an id");
    world.request(world.step(id), 1, 8000);
    let Some((_, ToServer::Sql { request, .. })) = world.to_servers.back() else {
        panic!("no step")
    };
    assert_eq!(request.timeout, Duration::from_secs(7));
}
