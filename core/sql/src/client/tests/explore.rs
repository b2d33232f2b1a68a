//! Randomized tests of a client that writes and reads while servers fail.

use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::super::*;
use super::world::*;
use crate::{Consistency, Op, RequestError};

fn explore(seed: u64, steps: u32) -> [bool; 3] {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut random = move |n: u64| rng.next_u64() % n;
    let strategies = [Strategy::Sticky, Strategy::RoundRobinConnect, Strategy::RoundRobinRequest];
    let strategy = strategies[usize::try_from(random(3)).unwrap()];
    let mut world = World::with_config(3, |config| config.strategy = strategy);
    let (mut key, mut writes, mut reads) = (0, BTreeMap::new(), BTreeMap::new());
    let mut floor = 0;
    for _ in 0..steps {
        let server = u8::try_from(random(3) + 1).unwrap();
        match random(100) {
            0..12 => {
                key += 1;
                let ms = [50, 1000, 20_000][usize::try_from(random(3)).unwrap()];
                let deadline = world.now + std::time::Duration::from_millis(ms);
                writes.insert(world.write(key, ms), (key, deadline));
            }
            12..18 => {
                let ticket = world.request(Op::Read(Consistency::AsConfigured), 0, 5000);
                reads.insert(ticket, floor);
            }
            18..48 => _ = world.deliver_to_server(),
            48..78 => _ = world.deliver_to_client(),
            78..84 => world.tick(random(40)),
            84..86 => world.tick(random(2000)),
            86 => world.crash(server),
            87..90 => world.start(server),
            90 => world.close_first(),
            91 if random(4) == 0 => world.sessions.clear(),
            92..94 => {
                let behavior = match random(7) {
                    0 => Behavior::Frozen,
                    1 => Behavior::AppliesAndDisconnects,
                    2 => Behavior::AppliesWithUnknownOutcome,
                    3 => Behavior::Fails(RequestError::NotOwner { owner: None }),
                    4 => Behavior::Fails(RequestError::Busy),
                    5 => Behavior::Hangs,
                    _ => Behavior::Fails(RequestError::TimedOut),
                };
                world.set_behavior(server, behavior);
            }
            94..98 => world.set_behavior(server, Behavior::Healthy),
            _ => {
                let index = world.index;
                world.servers.values_mut().for_each(|server| {
                    server.applied = server.applied.max(random(index + 1));
                });
            }
        }
        for (ticket, result) in &world.results {
            if writes.contains_key(ticket)
                && let Ok(Success { position, .. }) = result
            {
                floor = floor.max(position.index.0);
            }
        }
    }
    world.heal();
    world.set_applied(world.index);
    world.run_for(60_000);
    let (mut done, mut unknown, mut not_applied) = (false, false, false);
    for (ticket, (key, deadline)) in &writes {
        assert!(world.now >= *deadline);
        let times = world.keys.get(key).copied().unwrap_or_default();
        let result = world.results.get(ticket);
        let consistent = match result {
            Some(Ok(_)) => {
                done = true;
                times == 1
            }
            Some(Err(RequestError::Unconfirmed(_))) => {
                unknown = true;
                times <= 1
            }
            Some(Err(error)) if is_not_applied(error) => {
                not_applied = true;
                times == 0
            }
            Some(Err(_)) | None => false,
        };
        assert!(
            consistent,
            "seed {seed}: key {key} was written {times} times, but the result was {result:?}"
        );
    }
    for (ticket, floor) in reads {
        match world.results.get(&ticket) {
            Some(Ok(Success { position, .. })) => {
                assert!(position.index.0 >= floor, "seed {seed}: {position:?} is before {floor}");
            }
            Some(Err(error)) if is_not_applied(error) => {}
            other => panic!("seed {seed}: unexpected read result {other:?}"),
        }
    }
    [done, unknown, not_applied]
}

#[test]
fn results_match_applied_writes_under_random_failures() {
    let reached: Vec<[bool; 3]> = (0..1500).map(|seed| explore(seed, 400)).collect();
    for (outcome, name) in ["done", "unknown", "not applied"].iter().enumerate() {
        let runs = reached.iter().filter(|run| run[outcome]).count();
        assert!(runs > 100, "{name} in {runs} runs");
    }
}
