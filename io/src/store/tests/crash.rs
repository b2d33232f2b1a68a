//! Crash tests. After a crash at any point, recovery must yield a prefix of the batches that
//! includes all acknowledged ones, report no corruption, and give the same result every time.

use proptest::prelude::*;
use quorate_core::Recovered;

use super::super::Options;
use super::model::{Step, batches, history, play};
use super::world::{Dice, Faults, World};
use super::{append, open, small};

/// The possible states, and how many batches were acknowledged before the crash.
struct Promise {
    states: Vec<Recovered>,
    acknowledged: usize,
}

/// Writes the history, reopening the store halfway, until it ends or the simulated machine crashes.
fn run(world: &World, history: &[Vec<Step>]) -> Option<Promise> {
    let mut opened = open(world, &small()).ok()?;
    let (ops, states) = play(&opened.recovered, history);
    let mut acknowledged = 0;
    for (at, batch) in ops.iter().enumerate() {
        if at == history.len() / 2 {
            let Ok(again) = open(world, &small()) else {
                return Some(Promise { states, acknowledged });
            };
            assert_eq!(again.recovered, states[acknowledged]);
            opened = again;
        }
        if at % 3 == 1 && opened.log.seal(false).is_err() {
            break;
        }
        if append(&mut opened.log, batch).is_err() {
            break;
        }
        acknowledged += 1;
    }
    Some(Promise { states, acknowledged })
}

/// Opens the store after a crash, checks the recovered state, and returns it.
fn check(world: &World, promise: Option<&Promise>, when: &str) -> Recovered {
    let opened = open(world, &small()).unwrap_or_else(|error| panic!("{when}: {error}"));
    assert_eq!(opened.findings, [], "{when}: a torn write was reported as corruption");
    let recovered = opened.recovered;
    assert!(recovered.logs.values().all(|log| !log.damaged), "{when}");
    super::check_tail(&opened.log.shared(), &recovered);
    if let Some(Promise { states, acknowledged }) = promise {
        // The first unacknowledged batch may have survived. No later batch was started.
        let allowed = &states[*acknowledged..(*acknowledged + 2).min(states.len())];
        assert!(
            allowed.contains(&recovered),
            "{when}: recovered state does not match the {acknowledged} acknowledged batches"
        );
    }
    recovered
}

/// Crashes at every file system change of a run, with several power-loss outcomes for each.
fn crash_everywhere(history: &[Vec<Step>], seeds: u64) {
    let counting = World::new();
    run(&counting, history).expect("no fault was set");
    let (changes, ..) = counting.counts();
    for die_at in 0..=changes {
        let world = World::new();
        world.set(Faults { die_at: Some(die_at), ..Faults::default() });
        let promise = run(&world, history);
        for seed in 0..seeds {
            let when = format!("stopped at change {die_at} of {changes}, seed {seed}");
            let power = world.copy();
            power.lose_power(seed.wrapping_mul(0x1234_5678_9ABC_DEF1) ^ die_at);
            let first = check(&power, promise.as_ref(), &when);
            // The node may have acted on the recovered state, so another crash must not change it.
            power.lose_power(seed);
            assert_eq!(check(&power, promise.as_ref(), &when), first, "{when}, and again");
        }
        let when = format!("process killed at change {die_at} of {changes}");
        world.restart_process();
        let first = check(&world, promise.as_ref(), &when);
        world.lose_power(die_at);
        assert_eq!(check(&world, promise.as_ref(), &when), first, "{when}, then the power failed");
    }
}

#[test]
fn crash_at_any_point_keeps_all_acknowledged_batches() {
    for seed in 0..4 {
        crash_everywhere(&history(seed, 24), 4);
    }
}

#[test]
fn crash_during_recovery_loses_nothing() {
    let history = history(11, 20);
    let world = World::new();
    let mut promise = run(&world, &history).expect("no fault was set");
    // The last batch is written but not synced.
    let more = play(&promise.states[promise.acknowledged], &history);
    let mut opened = open(&world, &small()).unwrap();
    let (.., syncs_before) = (0, world.counts().1);
    world.set(Faults { fail_sync_at: Some(syncs_before), ..Faults::default() });
    append(&mut opened.log, &more.0[0]).expect_err("the sync fails");
    promise.states.push(more.1[1].clone());
    let before = world.counts().0;
    let counting = world.copy();
    counting.restart_process();
    check(&counting, Some(&promise), "counting");
    let steps = counting.counts().0 - before;
    assert!(steps > 5, "recovery must write something for this test to be meaningful");
    for die_at in 0..steps {
        let again = world.copy();
        again.restart_process();
        again.set(Faults { die_at: Some(before + die_at), ..Faults::default() });
        let _ = open(&again, &small());
        again.lose_power(die_at);
        check(&again, Some(&promise), &format!("recovery stopped at change {die_at}"));
    }
}

#[test]
fn kill_then_power_loss_during_recovery_loses_nothing() {
    let history = history(3, 30);
    let counting = World::new();
    run(&counting, &history).expect("no fault was set");
    let (changes, ..) = counting.counts();
    for die_at in 0..changes {
        let killed = World::new();
        killed.set(Faults { die_at: Some(die_at), ..Faults::default() });
        let promise = run(&killed, &history);
        killed.restart_process();
        let begun = killed.counts().0;
        for step in 0.. {
            let world = killed.copy();
            world.set(Faults { die_at: Some(begun + step), ..Faults::default() });
            let finished = open(&world, &small()).is_ok();
            for seed in 0..3 {
                let power = world.copy();
                power.lose_power(seed ^ (die_at << 16) ^ step);
                let when = format!("killed at change {die_at}, then at change {step} of opening");
                check(&power, promise.as_ref(), &when);
            }
            if finished {
                break;
            }
        }
    }
}

#[test]
fn checkpoints_remove_old_segments() {
    let world = World::new();
    let history = history(3, 200);
    let promise = run(&world, &history).expect("no fault was set");
    let names = super::segments(&world);
    assert!(!names[0].ends_with("0000000000000001.seg"), "the first segment was never removed");
    assert!(names.len() < 20, "{} segments are left", names.len());
    check(&world, Some(&promise), "after checkpoints");
}

/// Every start writes a checkpoint that may remove any segment. Superseded entries and snapshots in
/// the remaining segments must not reappear.
#[test]
fn recovery_is_exact_whichever_segments_are_reclaimed() {
    let options = Options { checkpoint_bytes_min: 0, allocation_bytes: 4 << 10, ..small() };
    for seed in 0..200 {
        let world = World::new();
        let mut dice = Dice(seed);
        let mut opened = open(&world, &options).unwrap();
        let (ops, states) = play(&opened.recovered, &history(seed, 60));
        for (batch, state) in ops.iter().zip(&states[1..]) {
            append(&mut opened.log, batch).unwrap();
            if dice.below(3) == 0 {
                opened = open(&world, &options).unwrap();
                assert!(opened.recovered == *state, "seed {seed}: recovered state differs");
                assert_eq!(opened.findings, []);
            }
        }
    }
}

#[test]
fn restarts_do_not_accumulate_segments() {
    let world = World::new();
    for _ in 0..100 {
        open(&world, &small()).unwrap().log.seal(true).unwrap();
    }
    assert!(super::segments(&world).len() < 10);
}

#[test]
fn failed_sync_loses_no_acknowledged_batch() {
    let history = history(5, 16);
    let counting = World::new();
    run(&counting, &history).expect("no fault was set");
    for fail_at in 0..counting.counts().1 {
        let world = World::new();
        world.set(Faults { fail_sync_at: Some(fail_at), ..Faults::default() });
        let promise = run(&world, &history);
        let when = format!("sync {fail_at} failed");
        // The next process sees cached pages that never reached the disk. It must make what it
        // reads durable.
        world.restart_process();
        let first = check(&world, promise.as_ref(), &when);
        world.lose_power(fail_at);
        assert_eq!(check(&world, promise.as_ref(), &when), first, "{when}, then the power failed");
    }
}

#[test]
fn failed_write_or_sync_poisons_the_store() {
    for (sync, write) in [(true, false), (false, true)] {
        let world = World::new();
        let mut opened = open(&world, &small()).unwrap();
        let (ops, states) = play(&opened.recovered, &history(1, 6));
        append(&mut opened.log, &ops[0]).unwrap();
        let (_, syncs, writes) = world.counts();
        world.set(Faults {
            fail_sync_at: sync.then_some(syncs),
            fail_write_at: write.then_some(writes),
            ..Faults::default()
        });
        append(&mut opened.log, &ops[1]).expect_err("the fault was set");
        let (changes, ..) = world.counts();
        for batch in &ops[2..] {
            append(&mut opened.log, batch).expect_err("poisoned");
        }
        opened.log.seal(true).expect("sealing a poisoned log is a no-op");
        assert_eq!(world.counts().0, changes, "something was written after the failure");
        world.lose_power(9);
        check(&world, Some(&Promise { states, acknowledged: 1 }), "after the failure");
    }
}

#[test]
fn full_disk_stops_the_store_without_loss() {
    let history = history(2, 40);
    for space in (16..160).map(|kib| kib << 10) {
        let world = World::new();
        world.set(Faults { space: Some(space), ..Faults::default() });
        let promise = run(&world, &history);
        world.lose_power(space as u64);
        check(&world, promise.as_ref(), &format!("{space} bytes of space"));
    }
}

#[test]
fn short_reads_and_writes_are_handled() {
    let history = history(4, 30);
    let world = World::new();
    world.set(Faults { short: true, ..Faults::default() });
    let promise = run(&world, &history).expect("short I/O is not an error");
    assert_eq!(promise.acknowledged, history.len());
    check(&world, Some(&promise), "short");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn any_history_survives_a_crash_at_every_point(history in batches()) {
        crash_everywhere(&history, 1);
    }
}
