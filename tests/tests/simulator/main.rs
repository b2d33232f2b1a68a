//! Runs the simulator and model checker binaries. Checks that campaigns find no violation in the
//! real core, and that both tools detect deliberately injected bugs.

use std::path::Path;
use std::process::Command;

use quorate_tests::binary::{model_with_faults, quorate, simulator, simulator_with_faults};
use quorate_tests::{CheckOutput as _, Watchdog};

/// The names of the deliberate faults.
const FAULTS: &[&str] = &[
    "send-before-persist",
    "commit-old-term",
    "single-step-change",
    "tie-break-at-odd-sizes",
    "tie-breaker-from-config",
    "learner-counted",
    "vote-forgotten",
    "membership-not-reverted",
    "removal-without-quorum",
    "bootstrap-not-persisted",
    "online-before-caught-up",
    "reply-before-commit",
    "open-batch-survives-term",
    "execute-before-own-term",
    "write-quorum-of-live-voters",
    "offline-copy-loses-vote",
    "shard-bootstrapped-twice",
    "static-owner-reassigned",
    "replica-counted",
    "compacted-past-synced",
    "old-copy-archived-first",
    "rejecting-copy-replaced",
    "applied-copy-always-wins",
    "delta-from-diverged-history",
    "import-unsealed",
    "import-repeated",
    "sessions-lost-in-snapshot",
    "expired-session-executed",
    "duplicate-in-the-open-batch",
    "sessions-lost-in-delta",
    "session-of-another-cluster",
    "retry-with-a-new-sequence",
    "owner-position-ignored",
    "interactive-survives-term",
    "interactive-without-a-limit",
    "older-layout-accepted",
    "read-index-skipped",
    "stale-round-confirms-read",
    "check-quorum-skipped",
    "caretaker-acts-as-owner",
    "token-ignored-after-switch",
    "reply-of-an-earlier-connection",
    "replay-not-compared",
    "replay-of-a-commit-in-doubt",
    "uncommitted-entries-archived",
    "backup-resumed-at-commit",
    "backup-loss-ignored",
    "pruned-by-wall-clock",
    "abandoned-run-committed",
    "run-not-replayed",
    "compacted-into-a-run",
    "demoted-reads-not-validated",
    "unrecorded-reads-validated",
    "demoted-to-a-later-snapshot",
];

/// Returns the exit code, and standard output followed by standard error.
fn run(binary: &Path, arguments: &[&str]) -> (i32, String) {
    let _watchdog = Watchdog::for_computation();
    let output = Command::new(binary).args(arguments).output().expect("the binary runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

#[test]
fn campaign_of_seeds_0_to_2500_is_clean() {
    println!("{}", run(simulator(), &["campaign", "--seeds", "0..2500"]).assert(0, &[]));
}

/// Runs 400 seeds twice each and compares them event by event.
#[test]
fn simulation_is_deterministic() {
    println!(
        "{}",
        run(simulator(), &["campaign", "--seeds", "2500..2900", "--twice"]).assert(0, &[])
    );
}

/// A profile restricts the kinds of fault; all invariants still apply.
#[test]
fn single_profile_campaigns_are_clean() {
    for profile in ["crash", "partition", "disk", "churn", "client"] {
        let (code, output) =
            run(simulator(), &["campaign", "--seeds", "0..60", "--profile", profile]);
        assert_eq!(code, 0, "{profile}: {output}");
    }
}

#[test]
fn every_deliberate_fault_is_found() {
    let table = run(simulator_with_faults(), &["mutants"]).assert(0, &[]);
    println!("{table}");
    for fault in FAULTS {
        let line = table.lines().find(|line| line.starts_with(fault));
        let line = line.unwrap_or_else(|| panic!("{fault} was not tried:\n{table}"));
        assert!(!line.to_lowercase().contains("not found"), "{line}");
    }
}

/// These need a small limit or a slow reader, and writers that contend with a deferred transaction.
#[test]
fn faults_in_demotion_are_found_within_400_seeds() {
    for fault in ["unrecorded-reads-validated", "demoted-to-a-later-snapshot"] {
        let arguments = ["mutants", "--fault", fault, "--seeds", "0..400"];
        println!("{}", run(simulator_with_faults(), &arguments).assert(0, &[fault]));
    }
}

/// A run that fails because of a deliberate fault shrinks to a short schedule, which still fails
/// with the fault and passes without it.
#[test]
fn failing_runs_shrink_to_fewer_than_twenty_steps() {
    let directory = tempfile::tempdir().expect("a directory");
    let text = |path: &Path| path.to_str().expect("a UTF-8 path").to_owned();
    for fault in ["commit-old-term", "single-step-change", "static-owner-reassigned"] {
        // Seeds change meaning whenever the simulator changes, so search for a failing one.
        let (_, table) = run(simulator_with_faults(), &["mutants", "--fault", fault]);
        let row = table.lines().find(|line| line.starts_with(fault));
        let seed = row.and_then(|row| row.split_whitespace().nth(1));
        let seed = seed.unwrap_or_else(|| panic!("{fault} was not found:\n{table}"));
        let file = text(&directory.path().join(fault));
        let shrink = &["shrink", "--seed", seed, "--fault", fault, "--out", &file];
        let report = run(simulator_with_faults(), shrink).assert(0, &["#[test]", "Case::parse"]);
        println!("{}", report.lines().find(|line| line.contains("are left")).unwrap_or_default());
        let case: serde_json::Value =
            serde_json::from_str(&std::fs::read_to_string(&file).expect("the case file exists"))
                .expect("valid JSON");
        let steps = case["schedule"].as_array().map_or(usize::MAX, Vec::len);
        assert!(steps < 20, "{steps} steps remain: {report}");
        run(simulator_with_faults(), &["run", "--case", &file, "--fault", fault])
            .assert(1, &["FAILED"]);
        run(simulator(), &["run", "--case", &file]).assert(0, &[]);
    }
}

#[test]
fn invalid_case_file_is_rejected_with_a_reason() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("case.json");
    for (text, word) in [
        ("{\"seed\": 1}", "schedule"),
        ("{\"seed\": 1, \"schedule\": [], \"without_hosts\": [99]}", "without_hosts names 99"),
        ("{\"seed\": 1, \"schedule\": [], \"profile\": \"wind\"}", "wind"),
    ] {
        std::fs::write(&file, text).expect("the file is written");
        run(simulator(), &["run", "--case", file.to_str().expect("a path")]).assert(2, &[word]);
    }
    run(simulator(), &["shrink"]).assert(2, &[]);
}

/// Covers the Raft faults that are observable in a single Raft group.
#[test]
fn model_checker_finds_every_raft_fault() {
    let table = run(model_with_faults(), &["mutants"]).assert(0, &[]);
    println!("{table}");
    assert_eq!(table.lines().count(), 9, "expected a header and one line per fault: {table}");
}

#[test]
fn normal_builds_contain_no_deliberate_fault() {
    run(simulator(), &["run", "--seed", "1", "--fault", "vote-forgotten"]).assert(2, &[]);
    for binary in [quorate(), simulator()] {
        let bytes = std::fs::read(binary).expect("the binary can be read");
        for fault in FAULTS {
            let found = bytes.windows(fault.len()).any(|window| window == fault.as_bytes());
            assert!(!found, "{} contains the name {fault}", binary.display());
        }
    }
    // Control: the same search finds the names in the build that has the faults.
    let bytes = std::fs::read(simulator_with_faults()).expect("the binary can be read");
    let is_present = |fault: &str| bytes.windows(fault.len()).any(|w| w == fault.as_bytes());
    assert!(FAULTS.iter().copied().all(is_present));
}
