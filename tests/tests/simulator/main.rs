//! Runs the simulator's binary: short campaigns on the real core, and the tools for failing runs.
//! `.ci/campaign` runs the long campaigns.

use std::process::Command;

use quorate_tests::binary::{failing_runs, simulator};
use quorate_tests::{CheckOutput as _, Watchdog};

/// Returns the exit code, and standard output followed by standard error.
fn run(arguments: &[&str]) -> (i32, String) {
    let _watchdog = Watchdog::for_computation();
    let output = Command::new(simulator()).args(arguments).output().expect("the binary runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

#[test]
fn campaign_is_clean() {
    println!("{}", run(&["campaign", "--seeds", "0..500"]).assert(0, &[]));
}

#[test]
fn upgrades_amid_faults_are_clean() {
    println!("{}", run(&["campaign", "--seeds", "0..40", "--profile", "upgrade"]).assert(0, &[]));
}

/// Runs each seed twice and compares the runs event by event.
#[test]
fn simulation_is_deterministic() {
    println!("{}", run(&["campaign", "--seeds", "2500..2600", "--twice"]).assert(0, &[]));
}

/// A run that fails because of lying disks shrinks to a short schedule, which still fails with them
/// and passes without them.
#[test]
fn failing_run_shrinks_to_fewer_than_five_steps() {
    let directory = tempfile::tempdir().expect("a directory");
    // Each attempt runs until the violation, so that must come early.
    let failing = failing_runs(directory.path())
        .find(|run| (25..100).contains(&run.steps) && run.events < 10_000);
    let file = failing.expect("a failing run with enough steps").case;
    let file = file.to_str().expect("a UTF-8 path");
    // Shrinking is deterministic as long as it does not reach its time limit.
    let report = run(&["shrink", "--case", file, "--out", file, "--seconds", "2400"])
        .assert(0, &["#[test]", "Case::parse"]);
    println!("{}", report.lines().find(|line| line.contains("are left")).unwrap_or_default());
    let mut case: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(file).expect("the case file exists"))
            .expect("valid JSON");
    let steps = case["schedule"].as_array().map_or(usize::MAX, Vec::len);
    assert!(steps < 5, "{steps} steps remain: {report}");
    run(&["run", "--case", file]).assert(1, &["FAILED"]);
    case["lying_disks"] = false.into();
    std::fs::write(file, case.to_string()).expect("the file is written");
    run(&["run", "--case", file]).assert(0, &[]);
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
        run(&["run", "--case", file.to_str().expect("a path")]).assert(2, &[word]);
    }
    run(&["shrink"]).assert(2, &[]);
}
