//! Crash tests. After a crash at any point, recovery must yield a prefix of the batches that
//! includes all acknowledged ones, report no corruption, and give the same result every time.

use proptest::prelude::*;
use quorate_raft::storage::Recovered;

use super::model::{HistoryStep, batches, history, materialize};
use super::sim_fs::{Faults, SimFs};
use super::{append, open, small};
use crate::Options;
use quorate_system::test_rng::TestRng;

/// The possible states, and how many batches were acknowledged before the crash.
struct Expectation {
    states: Vec<Recovered>,
    acknowledged: usize,
}

/// Writes the history, reopening the store halfway, until it ends or the simulated machine crashes.
fn run(fs: &SimFs, history: &[Vec<HistoryStep>]) -> Option<Expectation> {
    let mut opened = open(fs, &small()).ok()?;
    let (ops, states) = materialize(&opened.recovered, history);
    let mut acknowledged = 0;
    for (i, batch) in ops.iter().enumerate() {
        if i == history.len() / 2 {
            let Ok(reopened) = open(fs, &small()) else { break };
            assert_eq!(reopened.recovered, states[acknowledged]);
            opened = reopened;
        }
        if append(&mut opened.log, batch).is_err() {
            break;
        }
        acknowledged += 1;
    }
    Some(Expectation { states, acknowledged })
}

/// Opens the store after a crash, checks the recovered state, and returns it.
fn check(fs: &SimFs, expectation: Option<&Expectation>, context: &str) -> Recovered {
    let opened = open(fs, &small()).unwrap_or_else(|error| panic!("{context}: {error}"));
    assert_eq!(opened.findings, [], "{context}: a torn write was reported as corruption");
    let recovered = opened.recovered;
    assert!(recovered.logs.values().all(|log| !log.damaged), "{context}");
    super::check_windowed_recovery(&opened.log.shared(), &recovered);
    if let Some(Expectation { states, acknowledged }) = expectation {
        // The first unacknowledged batch may have survived. No later batch was started.
        let allowed = &states[*acknowledged..(*acknowledged + 2).min(states.len())];
        assert!(
            allowed.contains(&recovered),
            "{context}: recovered state does not match the {acknowledged} acknowledged batches"
        );
    }
    recovered
}

/// Returns the numbers of changes, file syncs and writes of a run without faults.
fn counts_of(history: &[Vec<HistoryStep>]) -> (u64, u64, u64) {
    let fs = SimFs::new();
    run(&fs, history).expect("no fault was set");
    fs.counts()
}

/// Runs the history on a new file system with the given faults.
fn run_with(faults: Faults, history: &[Vec<HistoryStep>]) -> (SimFs, Option<Expectation>) {
    let fs = SimFs::new();
    fs.set_faults(faults);
    let expectation = run(&fs, history);
    (fs, expectation)
}

/// Crashes at every file system change of a run, with several power-loss outcomes for each.
fn crash_everywhere(history: &[Vec<HistoryStep>], seeds: u64) {
    let (changes, ..) = counts_of(history);
    for crash_at in 0..=changes {
        let (fs, expectation) = run_with(Faults::crash(crash_at), history);
        for seed in 0..seeds {
            let context = format!("stopped at change {crash_at} of {changes}, seed {seed}");
            let rebooted = fs.copy();
            rebooted.lose_power(seed.wrapping_mul(0x1234_5678_9ABC_DEF1) ^ crash_at);
            let first = check(&rebooted, expectation.as_ref(), &context);
            // The node may have acted on the recovered state, so another crash must not change it.
            rebooted.lose_power(seed);
            assert_eq!(
                check(&rebooted, expectation.as_ref(), &context),
                first,
                "{context}, and again"
            );
        }
        let context = format!("process killed at change {crash_at} of {changes}");
        fs.restart_process();
        let first = check(&fs, expectation.as_ref(), &context);
        fs.lose_power(crash_at);
        assert_eq!(
            check(&fs, expectation.as_ref(), &context),
            first,
            "{context}, then the power failed"
        );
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
    let fs = SimFs::new();
    let mut expectation = run(&fs, &history).expect("no fault was set");
    // The last batch is written but not synced.
    let extra = materialize(&expectation.states[expectation.acknowledged], &history);
    let mut opened = open(&fs, &small()).unwrap();
    fs.set_faults(Faults::fail_sync(fs.counts().1));
    append(&mut opened.log, &extra.0[0]).expect_err("the sync fails");
    expectation.states.push(extra.1[1].clone());
    let before = fs.counts().0;
    let dry_run = fs.copy();
    dry_run.restart_process();
    check(&dry_run, Some(&expectation), "counting");
    let steps = dry_run.counts().0 - before;
    assert!(steps > 5, "recovery must write something for this test to be meaningful");
    for crash_at in 0..steps {
        let crashed = fs.copy();
        crashed.restart_process();
        crashed.set_faults(Faults::crash(before + crash_at));
        let _ = open(&crashed, &small());
        crashed.lose_power(crash_at);
        check(&crashed, Some(&expectation), &format!("recovery stopped at change {crash_at}"));
    }
}

#[test]
fn kill_then_power_loss_during_recovery_loses_nothing() {
    let history = history(3, 30);
    for crash_at in 0..counts_of(&history).0 {
        let (killed, expectation) = run_with(Faults::crash(crash_at), &history);
        killed.restart_process();
        let base = killed.counts().0;
        for step in 0.. {
            let fs = killed.copy();
            fs.set_faults(Faults::crash(base + step));
            let finished = open(&fs, &small()).is_ok();
            for seed in 0..3 {
                let rebooted = fs.copy();
                rebooted.lose_power(seed ^ (crash_at << 16) ^ step);
                let context =
                    format!("killed at change {crash_at}, then at change {step} of opening");
                check(&rebooted, expectation.as_ref(), &context);
            }
            if finished {
                break;
            }
        }
    }
}

#[test]
fn checkpoints_remove_old_segments() {
    let fs = SimFs::new();
    let history = history(3, 200);
    let expectation = run(&fs, &history).expect("no fault was set");
    let names = super::segments(&fs);
    assert!(!names[0].ends_with("0000000000000001.seg"), "the first segment was never removed");
    assert!(names.len() < 20, "{} segments are left", names.len());
    check(&fs, Some(&expectation), "after checkpoints");
}

/// Every start writes a checkpoint that may remove any segment. Superseded entries and snapshots in
/// the remaining segments must not reappear.
#[test]
fn recovery_is_exact_whichever_segments_are_reclaimed() {
    let options = Options { checkpoint_bytes_min: 0, allocation_bytes: 4 << 10, ..small() };
    for seed in 0..200 {
        let fs = SimFs::new();
        let mut rng = TestRng(seed);
        let mut opened = open(&fs, &options).unwrap();
        let (ops, states) = materialize(&opened.recovered, &history(seed, 60));
        for (batch, state) in ops.iter().zip(&states[1..]) {
            append(&mut opened.log, batch).unwrap();
            if rng.below(3) == 0 {
                opened = open(&fs, &options).unwrap();
                assert!(opened.recovered == *state, "seed {seed}: recovered state differs");
                assert_eq!(opened.findings, []);
            }
        }
    }
}

#[test]
fn restarts_do_not_accumulate_segments() {
    let fs = SimFs::new();
    for _ in 0..100 {
        open(&fs, &small()).unwrap().log.sync_trailer().unwrap();
    }
    assert!(super::segments(&fs).len() < 10);
}

#[test]
fn failed_sync_loses_no_acknowledged_batch() {
    let history = history(5, 16);
    for fail_at in 0..counts_of(&history).1 {
        let (fs, expectation) = run_with(Faults::fail_sync(fail_at), &history);
        let context = format!("sync {fail_at} failed");
        // The next process sees cached pages that never reached the disk. It must make what it
        // reads durable.
        fs.restart_process();
        let first = check(&fs, expectation.as_ref(), &context);
        fs.lose_power(fail_at);
        assert_eq!(
            check(&fs, expectation.as_ref(), &context),
            first,
            "{context}, then the power failed"
        );
    }
}

#[test]
fn failed_write_or_sync_poisons_the_store() {
    for (sync, write) in [(true, false), (false, true)] {
        let fs = SimFs::new();
        let mut opened = open(&fs, &small()).unwrap();
        let (ops, states) = materialize(&opened.recovered, &history(1, 6));
        append(&mut opened.log, &ops[0]).unwrap();
        let (_, syncs, writes) = fs.counts();
        fs.set_faults(Faults {
            fail_sync_at: sync.then_some(syncs),
            fail_write_at: write.then_some(writes),
            ..Faults::default()
        });
        append(&mut opened.log, &ops[1]).expect_err("the fault was set");
        let (changes, ..) = fs.counts();
        for batch in &ops[2..] {
            append(&mut opened.log, batch).expect_err("poisoned");
        }
        opened.log.sync_trailer().expect("a poisoned log syncs nothing");
        assert_eq!(fs.counts().0, changes, "something was written after the failure");
        fs.lose_power(9);
        check(&fs, Some(&Expectation { states, acknowledged: 1 }), "after the failure");
    }
}

#[test]
fn full_disk_stops_the_store_without_loss() {
    let history = history(2, 40);
    for space in (16..160).map(|kib| kib << 10) {
        let faults = Faults { space: Some(space), ..Faults::default() };
        let (fs, expectation) = run_with(faults, &history);
        fs.lose_power(space as u64);
        check(&fs, expectation.as_ref(), &format!("{space} bytes of space"));
    }
}

#[test]
fn short_reads_and_writes_are_handled() {
    let history = history(4, 30);
    let (fs, expectation) = run_with(Faults { short: true, ..Faults::default() }, &history);
    let expectation = expectation.expect("short I/O is not an error");
    assert_eq!(expectation.acknowledged, history.len());
    check(&fs, Some(&expectation), "short");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn any_history_survives_a_crash_at_every_point(history in batches()) {
        crash_everywhere(&history, 1);
    }
}

/// A history with which the property above once failed. It is written out because a saved seed would
/// generate another history whenever the strategy changes.
#[test]
fn history_that_drops_and_refills_logs_survives_a_crash_at_every_point() {
    use HistoryStep::*;
    let history = [
        vec![Identity(0)],
        vec![Identity(0)],
        vec![Append { log: 0, back: 1, count: 1, bytes: 4118 }],
        vec![Append { log: 2, back: 2, count: 1, bytes: 2402 }, Peer(5)],
        vec![
            Snapshot { log: 1, back: 3, reset: true, bytes: 1499 },
            Append { log: 1, back: 0, count: 1, bytes: 1825 },
        ],
        vec![Append { log: 1, back: 0, count: 2, bytes: 1379 }, Copy(1, 5), DropLog(2)],
        vec![DropLog(2), Append { log: 1, back: 0, count: 3, bytes: 3287 }, Peer(0)],
        vec![HardState(1, 1), Append { log: 2, back: 0, count: 1, bytes: 534 }],
        vec![DropLog(0)],
        vec![Snapshot { log: 0, back: 3, reset: false, bytes: 1122 }],
        vec![Copy(0, 2), Append { log: 0, back: 0, count: 3, bytes: 834 }],
    ];
    crash_everywhere(&history, 1);
}
