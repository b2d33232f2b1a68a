//! Runs the simulator and model checker binaries. Checks that campaigns find no violation in the
//! real core, and that both tools detect deliberately injected bugs.

use std::path::Path;
use std::process::{Command, Output};

use quorate_tests::Watchdog;
use quorate_tests::binary::{model_with_faults, quorate, simulator, simulator_with_faults};

/// The names of the deliberate faults.
const FAULTS: [&str; 38] = [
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
    "delta-from-diverged-history",
    "import-unsealed",
    "import-repeated",
    "sessions-lost-in-snapshot",
    "expired-session-executed",
    "duplicate-in-the-open-batch",
    "sessions-lost-in-delta",
    "session-of-another-cluster",
    "retry-with-a-new-sequence",
    "read-watermark-ignored",
    "interactive-survives-term",
    "interactive-without-a-limit",
    "older-layout-accepted",
    "read-index-skipped",
    "token-ignored-after-switch",
    "reply-of-an-earlier-connection",
    "sent-to-an-older-release",
];

fn run(binary: &Path, arguments: &[&str]) -> Output {
    let _watchdog = Watchdog::new();
    Command::new(binary).args(arguments).output().expect("the binary runs")
}

fn output_text(output: &Output) -> String {
    let (out, err) = (&output.stdout, &output.stderr);
    format!("{}{}", String::from_utf8_lossy(out), String::from_utf8_lossy(err))
}

#[test]
fn campaign_of_seeds_0_to_2500_is_clean() {
    let output = run(simulator(), &["campaign", "--seeds", "0..2500"]);
    println!("{}", output_text(&output));
    assert!(output.status.success(), "{}", output_text(&output));
}

/// Runs 400 seeds twice each and compares them event by event.
#[test]
fn simulation_is_deterministic() {
    let output = run(simulator(), &["campaign", "--seeds", "2500..2900", "--twice"]);
    println!("{}", output_text(&output));
    assert!(output.status.success(), "{}", output_text(&output));
}

/// A profile restricts the kinds of fault; all invariants still apply.
#[test]
fn single_profile_campaigns_are_clean() {
    for profile in ["crash", "partition", "disk", "churn", "client"] {
        let output = run(simulator(), &["campaign", "--seeds", "0..60", "--profile", profile]);
        assert!(output.status.success(), "{profile}: {}", output_text(&output));
    }
}

#[test]
fn every_deliberate_fault_is_found() {
    let output = run(simulator_with_faults(), &["mutants"]);
    let table = output_text(&output);
    println!("{table}");
    assert!(output.status.success(), "{table}");
    for fault in FAULTS {
        let line = table.lines().find(|line| line.starts_with(fault));
        let line = line.unwrap_or_else(|| panic!("{fault} was not tried:\n{table}"));
        assert!(!line.to_lowercase().contains("not found"), "{line}");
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
        let table = output_text(&run(simulator_with_faults(), &["mutants", "--fault", fault]));
        let row = table.lines().find(|line| line.starts_with(fault));
        let seed = row.and_then(|row| row.split_whitespace().nth(1));
        let seed = seed.unwrap_or_else(|| panic!("{fault} was not found:\n{table}"));
        let file = text(&directory.path().join(fault));
        let shrunk = run(
            simulator_with_faults(),
            &["shrink", "--seed", seed, "--fault", fault, "--out", &file],
        );
        let report = output_text(&shrunk);
        assert!(shrunk.status.success(), "{report}");
        println!("{}", report.lines().find(|line| line.contains("are left")).unwrap_or_default());
        let case: serde_json::Value =
            serde_json::from_str(&std::fs::read_to_string(&file).expect("the case file exists"))
                .expect("valid JSON");
        let left = case["schedule"].as_array().map_or(usize::MAX, Vec::len);
        assert!(left < 20, "{left} steps remain: {report}");
        assert!(report.contains("#[test]") && report.contains("Case::parse"), "{report}");
        let with_fault = run(simulator_with_faults(), &["run", "--case", &file, "--fault", fault]);
        assert_eq!(with_fault.status.code(), Some(1), "{}", output_text(&with_fault));
        assert!(output_text(&with_fault).contains("FAILED"), "{}", output_text(&with_fault));
        let without_fault = run(simulator(), &["run", "--case", &file]);
        assert!(without_fault.status.success(), "{}", output_text(&without_fault));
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
        let output = run(simulator(), &["run", "--case", file.to_str().expect("a path")]);
        assert_eq!(output.status.code(), Some(2), "{}", output_text(&output));
        assert!(output_text(&output).contains(word), "{}", output_text(&output));
    }
    let neither = run(simulator(), &["shrink"]);
    assert_eq!(neither.status.code(), Some(2), "{}", output_text(&neither));
}

/// Covers the Raft faults that are observable in a single Raft group.
#[test]
fn model_checker_finds_every_raft_fault() {
    let output = run(model_with_faults(), &["mutants"]);
    let table = output_text(&output);
    println!("{table}");
    assert!(output.status.success(), "{table}");
    assert_eq!(table.lines().count(), 9, "expected a header and one line per fault: {table}");
}

#[test]
fn normal_builds_contain_no_deliberate_fault() {
    let output = run(simulator(), &["run", "--seed", "1", "--fault", "vote-forgotten"]);
    assert_eq!(output.status.code(), Some(2), "{}", output_text(&output));
    for binary in [quorate(), simulator()] {
        let bytes = std::fs::read(binary).expect("the binary can be read");
        for fault in FAULTS {
            let found = bytes.windows(fault.len()).any(|window| window == fault.as_bytes());
            assert!(!found, "{} contains the name {fault}", binary.display());
        }
    }
    // Control: the same search finds the names in the build that has the faults.
    let bytes = std::fs::read(simulator_with_faults()).expect("the binary can be read");
    let known = |fault: &str| bytes.windows(fault.len()).any(|w| w == fault.as_bytes());
    assert!(FAULTS.into_iter().all(known));
}
