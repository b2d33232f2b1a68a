//! Tests of interactive transactions in the client.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::super::*;
use super::world::*;
use crate::marks::reaches;
use crate::shard::{ShardError, SqlKind, TransactionId};

/// Begins a transaction while all servers are healthy.
fn begun(world: &mut World) -> TransactionId {
    let ticket = world.request(Kind::Begin, 0, 2000);
    world.settle();
    let Ok(done) = &world.answers[&ticket] else { panic!("{:?}", world.answers) };
    done.transaction.expect("the transaction is open")
}

fn used(world: &World) -> u8 {
    u8::try_from(world.using().expect("the client is connected").0).unwrap()
}

fn is_lost(answer: Option<&Answer>) -> bool {
    matches!(answer, Some(Err(ClientError::Shard(ShardError::TransactionLost { .. }))))
}

#[test]
fn transaction_commits_after_its_steps() {
    let mut world = World::of(3);
    let of = begun(&mut world);
    for key in [1, 2] {
        let step = world.request(Kind::Step(of), key, 1000);
        world.settle();
        assert_eq!(world.answers[&step].as_ref().expect("the step succeeded").rows[0].affected, 1);
    }
    assert!(world.keys.is_empty(), "nothing is committed yet");
    let finish = world.request(Kind::Finish(of), 0, 1000);
    world.settle();
    let at = world.answers[&finish].as_ref().expect("the commit succeeded").at;
    assert_eq!((at.index.0, world.keys.len()), (world.index, 2));
    // A session read sees the commit.
    let read = world.request(Kind::Read(Reading::Session), 0, 1000);
    world.servers.values_mut().for_each(|server| server.applied = at.index.0);
    world.settle();
    assert!(world.answers[&read].as_ref().expect("the read succeeded").at >= at);
}

#[test]
fn session_is_opened_before_begin() {
    let mut world = World::of(3);
    begun(&mut world);
    assert_eq!(world.sessions.len(), 1);
}

#[test]
fn session_near_expiry_is_replaced_before_begin() {
    let mut world = World::of(3);
    for quiet in [599_000, 1000] {
        let of = begun(&mut world);
        let finish = world.request(Kind::Finish(of), 0, 1000);
        world.settle();
        assert!(world.answers[&finish].is_ok(), "{:?}", world.answers);
        world.pass(quiet);
    }
    assert_eq!(world.sessions.len(), 2, "a new session after ten idle minutes");
    begun(&mut world);
    assert_eq!(world.sessions.len(), 2, "the fresh session is reused");
}

#[test]
fn commit_proceeds_when_the_session_window_is_full() {
    let mut world = World::of(3);
    let of = begun(&mut world);
    let writes = (1..=300).map(|key| world.write(key, 10_000)).collect::<Vec<_>>();
    // The owner blocks these writes while the transaction is open.
    let waiting = std::mem::take(&mut world.there);
    let finish = world.request(Kind::Finish(of), 0, 2000);
    world.settle();
    assert!(world.answers[&finish].is_ok(), "{:?}", world.answers.get(&finish));
    world.there.extend(waiting);
    world.settle();
    assert!(writes.iter().all(|write| world.answers[write].is_ok()));
}

#[test]
fn failed_statement_leaves_the_transaction_open() {
    let mut world = World::of(3);
    let of = begun(&mut world);
    let bad = world.request(Kind::Step(of), -1, 1000);
    let good = world.request(Kind::Step(of), 1, 1000);
    world.settle();
    assert!(matches!(&world.answers[&bad], Err(ClientError::Shard(ShardError::Sql(_)))));
    assert!(world.answers[&good].is_ok());
    let undone = world.request(Kind::Abandon(of), 0, 1000);
    world.settle();
    assert!(world.answers[&undone].is_ok() && world.open.is_none() && world.keys.is_empty());
}

#[test]
fn lost_step_response_rolls_back_the_transaction() {
    reaches!(TransactionLost);
    for mood in [Mood::DoesAndDrops, Mood::Unsure] {
        let mut world = World::of(3);
        let of = begun(&mut world);
        let first = used(&world);
        world.mood(first, mood.clone());
        let step = world.request(Kind::Step(of), 1, 2000);
        world.settle();
        world.pass(100);
        assert!(is_lost(world.answers.get(&step)), "{mood:?}: {:?}", world.answers);
        world.mood(first, Mood::Well);
        world.pass(2000);
        // If the connection was lost too, the owner's idle timeout ends the transaction instead.
        assert!(
            mood == Mood::DoesAndDrops || world.open.is_none(),
            "{mood:?}: the transaction is still open"
        );
        assert!(world.keys.is_empty());
    }
}

#[test]
fn reads_and_steps_drain_on_the_old_server_after_failover() {
    let mut world = World::of(3);
    let of = begun(&mut world);
    let first = used(&world);
    let step = world.request(Kind::Step(of), 1, 10_000);
    let read = world.request(Kind::Read(Reading::Local), 0, 10_000);
    while world.step_there() {}
    let answers = std::mem::take(&mut world.back);
    world.mood(first, Mood::Says(ShardError::NotOwner { owner: None }));
    let elsewhere = world.request_of("other", Kind::Write, 2, 5000);
    world.settle();
    world.pass(500);
    assert!(world.answers[&elsewhere].is_ok(), "{:?}", world.answers);
    assert_ne!(used(&world), first);
    assert!(!world.answers.contains_key(&read), "the read must not be resent");
    world.back.extend(answers);
    world.settle();
    assert!([step, read].iter().all(|ticket| world.answers[ticket].is_ok()), "{:?}", world.answers);
    assert_eq!(world.conns.len(), 1, "the drained connection must be closed");
}

#[test]
fn step_timeout_loses_the_transaction() {
    let mut world = World::with(3, |config| config.silence = std::time::Duration::from_secs(60));
    world.settle();
    let of = begun(&mut world);
    let first = used(&world);
    world.mood(first, Mood::Frozen);
    let step = world.request(Kind::Step(of), 1, 300);
    world.settle();
    world.pass(301);
    assert!(is_lost(world.answers.get(&step)), "{:?}", world.answers);
}

#[test]
fn queued_begin_keeps_its_place() {
    let mut world = World::of(3);
    let first = begun(&mut world);
    let finish = world.request(Kind::Finish(first), 0, 1000);
    world.settle();
    assert!(world.answers[&finish].is_ok());
    let ticket = world.request(Kind::Begin, 0, 30_000);
    let waiting = world.there.pop_front().expect("the request was sent");
    let ToServer::Sql { kind: SqlKind::Begin, timeout_ms, .. } = waiting.1 else {
        panic!("{waiting:?}")
    };
    assert_eq!(timeout_ms, 15_000, "begin gets half of the remaining time");
    world.pass(14_000);
    world.there.push_back(waiting);
    world.settle();
    assert!(world.answers[&ticket].is_ok(), "{:?}", world.answers);
    assert_eq!(world.dialed.len(), 1);
}

#[test]
fn unanswered_begin_is_retried_elsewhere() {
    let mut world = World::of(3);
    let first = begun(&mut world);
    let finish = world.request(Kind::Finish(first), 0, 1000);
    world.settle();
    assert!(world.answers[&finish].is_ok());
    let hangs = used(&world);
    let ticket = world.request(Kind::Begin, 0, 30_000);
    let lost = world.there.pop_front().expect("the request was sent");
    assert!(matches!(lost.1, ToServer::Sql { kind: SqlKind::Begin, .. }));
    world.pass(20_000);
    assert!(world.answers.get(&ticket).is_some_and(Result::is_ok), "{:?}", world.answers);
    assert_ne!(used(&world), hangs);
}

#[test]
fn step_that_did_not_run_is_retried() {
    for error in [ShardError::Busy, ShardError::NotOwner { owner: None }, ShardError::TimedOut] {
        let mut world = World::of(3);
        let of = begun(&mut world);
        let first = used(&world);
        world.mood(first, Mood::Says(error.clone()));
        let step = world.request(Kind::Step(of), 1, 5000);
        world.settle();
        world.mood(first, Mood::Well);
        world.pass(1000);
        assert!(matches!(world.answers.get(&step), Some(Ok(_))), "{error}: {:?}", world.answers);
        assert_eq!(world.open, Some((of, vec![1])), "{error}: the step must run once");
    }
}

#[test]
fn commit_with_lost_response_is_retried_and_applied_once() {
    reaches!(OutcomeInDoubt);
    for mood in [Mood::DoesAndDrops, Mood::Unsure] {
        let mut world = World::of(3);
        let of = begun(&mut world);
        let step = world.request(Kind::Step(of), 7, 1000);
        world.settle();
        assert!(world.answers[&step].is_ok());
        let first = used(&world);
        world.mood(first, mood.clone());
        let finish = world.request(Kind::Finish(of), 0, 5000);
        world.settle();
        world.mood(first, Mood::Well);
        world.pass(1000);
        assert!(matches!(world.answers.get(&finish), Some(Ok(_))), "{mood:?}: {:?}", world.answers);
        assert_eq!(world.keys[&7], 1);
    }
}

#[test]
fn commit_of_a_lost_transaction_fails_immediately() {
    let mut world = World::of(3);
    let of = begun(&mut world);
    world.open = None;
    let finish = world.request(Kind::Finish(of), 0, 5000);
    world.settle();
    assert!(is_lost(world.answers.get(&finish)), "{:?}", world.answers);
}

#[test]
fn commit_with_an_expired_session_fails_immediately() {
    reaches!(SessionReplaced);
    let mut world = World::of(3);
    let of = begun(&mut world);
    world.sessions.clear();
    let finish = world.request(Kind::Finish(of), 0, 5000);
    world.settle();
    assert!(is_lost(world.answers.get(&finish)), "{:?}", world.answers);
    assert_eq!((world.open.clone(), world.keys.len()), (None, 0));
}

#[test]
fn cancelled_begin_is_rolled_back() {
    reaches!(OrphanUndone);
    let mut world = World::of(3);
    let first = begun(&mut world);
    let ended = world.request(Kind::Abandon(first), 0, 1000);
    world.settle();
    assert!(world.answers[&ended].is_ok());
    let ticket = world.request(Kind::Begin, 0, 2000);
    world.step_there();
    assert!(world.open.is_some(), "the response is in flight");
    world.forget(ticket);
    world.settle();
    assert_eq!((world.open.clone(), world.client.held().flights), (None, 0));
}

/// The progress of a two-step transaction.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Stage {
    Begin,
    Step(TransactionId, i64),
    Finish(TransactionId),
    /// Finished. It must have been applied between these minimum and maximum times.
    Over(u32, u32),
}

fn next(stage: Stage, first_key: i64, answer: &Answer) -> Stage {
    match (stage, answer) {
        (Stage::Begin, Ok(done)) => {
            Stage::Step(done.transaction.expect("the transaction is open"), first_key)
        }
        (Stage::Step(of, key), Ok(_)) if key == first_key => Stage::Step(of, key + 1),
        (Stage::Step(of, _), Ok(_)) => Stage::Finish(of),
        (Stage::Finish(_), Ok(_)) => Stage::Over(1, 1),
        (Stage::Finish(_), Err(ClientError::OutcomeUnknown { .. })) => Stage::Over(0, 1),
        (_, Err(ClientError::TimedOut { .. } | ClientError::Shard(_))) => Stage::Over(0, 0),
        other => panic!("unexpected result {other:?}"),
    }
}

fn explore(seed: u64) -> [bool; 3] {
    let mut dice = ChaCha8Rng::seed_from_u64(seed);
    let mut below = move |n: u64| dice.next_u64() % n;
    let mut world = World::with(3, |config| {
        config.strategy = [Strategy::Sticky, Strategy::RoundRobinRequest][(seed % 2) as usize];
    });
    // Each transaction's first key, its stage and its pending request.
    let mut all: Vec<(i64, Stage, TicketId)> = Vec::new();
    for step in 0..600u64 {
        let server = u8::try_from(below(3) + 1).unwrap();
        match below(100) {
            0..5 if step < 500 => {
                let key = i64::try_from(step).unwrap() * 2 + 1;
                all.push((key, Stage::Begin, world.request(Kind::Begin, 0, 3000)));
            }
            5..40 => _ = world.step_there(),
            40..76 => _ = world.step_back(),
            76..84 => world.tick(below(30)),
            84 => world.tick(below(2500)),
            85 => world.crash(server),
            86..90 => world.start(server),
            90 => world.conns.keys().next().copied().into_iter().for_each(|id| world.close(id)),
            91 if below(3) == 0 => world.sessions.clear(),
            // The owner times out the open transaction.
            92 => world.open = None,
            93 => {
                let moods = [
                    Mood::Frozen,
                    Mood::DoesAndDrops,
                    Mood::Unsure,
                    Mood::Says(ShardError::NotOwner { owner: None }),
                    Mood::Says(ShardError::TimedOut),
                ];
                world.mood(server, moods[usize::try_from(below(5)).unwrap()].clone());
            }
            94..99 => world.mood(server, Mood::Well),
            _ => {}
        }
        go_on(&mut world, &mut all);
    }
    for server in 1..=3 {
        world.mood(server, Mood::Well);
        world.start(server);
    }
    for _ in 0..40 {
        world.pass(1000);
        world.open.take_if(|_| below(4) == 0);
        go_on(&mut world, &mut all);
    }
    let mut reached = [false; 3];
    for (key, stage, _) in all {
        let Stage::Over(least, most) = stage else { panic!("seed {seed}: {key} is at {stage:?}") };
        let times = [key, key + 1].map(|key| world.keys.get(&key).copied().unwrap_or_default());
        assert_eq!(times[0], times[1], "seed {seed}: transaction {key} was applied partially");
        assert!(
            (least..=most).contains(&times[0]),
            "seed {seed}: transaction {key} was applied {times:?} times, expected {stage:?}"
        );
        reached[usize::try_from(least + most).unwrap()] = true;
    }
    reached
}

/// Sends the next request of each transaction whose previous one has completed.
fn go_on(world: &mut World, all: &mut [(i64, Stage, TicketId)]) {
    for (key, stage, ticket) in all {
        let Some(answer) = world.answers.get(ticket).filter(|_| !matches!(stage, Stage::Over(..)))
        else {
            continue;
        };
        *stage = next(*stage, *key, answer);
        *ticket = match *stage {
            Stage::Begin | Stage::Over(..) => continue,
            Stage::Step(of, key) => world.request(Kind::Step(of), key, 1500),
            Stage::Finish(of) => world.request(Kind::Finish(of), 0, 3000),
        };
    }
}

#[test]
fn transactions_are_atomic_and_exactly_once_under_random_failures() {
    let reached: Vec<[bool; 3]> = (0..1500).map(explore).collect();
    for (what, name) in ["not applied", "unknown", "done"].iter().enumerate() {
        let runs = reached.iter().filter(|run| run[what]).count();
        assert!(runs > 50, "{name} in {runs} runs");
    }
}
