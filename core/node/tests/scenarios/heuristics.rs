//! A benchmark in simulated time, which shows that each use of a statement's profile pays.

use super::clients::*;
use super::*;
use quorate_node::sql::TransactionMode::{Concurrent, Deferred};

/// A workload, which returns its cost.
type Scenario = fn(&mut Clients) -> u128;

/// The milliseconds that all clients take to run `script`.
fn duration(db: &mut Clients, mode: TransactionMode, script: Script) -> u128 {
    let start = db.world.now;
    db.run_scripts(mode, script);
    db.world.now.since(start).as_millis()
}

fn readers(db: &mut Clients) -> u128 {
    duration(db, Deferred, |seen| (seen.len() < 3).then(|| select(1)))
}

fn shared_settings(db: &mut Clients) -> u128 {
    duration(db, Concurrent, |seen| [select(1), add(2, 1)].get(seen.len()).cloned())
}

/// Costs the executions of steps.
fn generated_ids(db: &mut Clients) -> u128 {
    db.run_scripts(Concurrent, |seen| seen.is_empty().then(|| append(0)));
    db.world[db.owner].step_users.len() as u128
}

/// Costs its conflicts.
fn beside_batches(db: &mut Clients) -> u128 {
    for _ in 0..32 {
        let txn = db.begin_with(Concurrent, &[select(1), add(2, 1)]);
        let batch = db.send(Op::Write, add(1, 1));
        db.waits(batch, MOMENT);
        db.world.commit(db.at, txn, None);
        db.reply(batch);
    }
    db.counters().conflicts.into()
}

#[test]
fn heuristics_pay() {
    let scenarios: [(&str, Scenario); 4] = [
        ("readers", readers),
        ("shared settings", shared_settings),
        ("generated ids", generated_ids),
        ("beside batches", beside_batches),
    ];
    let costs = scenarios.map(|(name, scenario)| {
        let forgetful = |limits: &mut ShardLimits| limits.profiles_max = 0;
        let without = scenario(&mut Clients::with(&Settings::default(), forgetful));
        (name, scenario(&mut Clients::new()), without)
    });
    println!("The cost with and without profiles: {costs:?}");
    assert!(costs.iter().all(|(_, with, without)| with * 4 < without * 3), "{costs:?}");
}
