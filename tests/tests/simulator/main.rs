//! Runs the simulator and model checker binaries. Checks that campaigns find no violation in the
//! real core, and that both tools detect a deliberate bug.

use std::path::Path;
use std::process::Command;

use quorate_tests::binary::{failing_runs, mutated_model, mutated_simulator, simulator};
use quorate_tests::{CheckOutput as _, Watchdog};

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
    for profile in ["crash", "partition", "disk", "churn", "client", "transaction"] {
        let (code, output) =
            run(simulator(), &["campaign", "--seeds", "0..60", "--profile", profile]);
        assert_eq!(code, 0, "{profile}: {output}");
    }
}

/// The failing seed whose violation comes soonest, among those with at least 25 scheduled steps
/// before it. Each of the hundreds of attempts takes about as long as that run.
fn seed_to_shrink() -> String {
    let violation_time = |seed: String| {
        let (_, report) = run(mutated_simulator(), &["run", "--seed", &seed]);
        let ms: u64 = report.split_once("FAILED at ")?.1.split_once(' ')?.0.parse().ok()?;
        let (_, case) = run(mutated_simulator(), &["schedule", "--seed", &seed]);
        let case: serde_json::Value = serde_json::from_str(&case).expect("valid JSON");
        let times = case["schedule"].as_array()?.iter().filter_map(|step| step["at"].as_u64());
        (times.filter(|ns| *ns <= ms * 1_000_000).count() >= 25).then_some((ms, seed))
    };
    let candidates = failing_runs().into_iter().filter_map(|run| violation_time(run.seed));
    candidates.min().expect("a failing run with enough steps").1
}

/// A run that fails because of a deliberate bug shrinks to a short schedule, which still fails with
/// the bug and passes without it.
#[test]
fn failing_run_shrinks_to_fewer_than_twenty_steps() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("case.json");
    let file = file.to_str().expect("a UTF-8 path");
    // Shrinking is deterministic as long as it does not reach its time limit.
    let shrink = &["shrink", "--seed", &seed_to_shrink(), "--out", file, "--seconds", "2400"];
    let report = run(mutated_simulator(), shrink).assert(0, &["#[test]", "Case::parse"]);
    println!("{}", report.lines().find(|line| line.contains("are left")).unwrap_or_default());
    let case: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(file).expect("the case file exists"))
            .expect("valid JSON");
    let steps = case["schedule"].as_array().map_or(usize::MAX, Vec::len);
    assert!(steps < 20, "{steps} steps remain: {report}");
    run(mutated_simulator(), &["run", "--case", file]).assert(1, &["FAILED"]);
    run(simulator(), &["run", "--case", file]).assert(0, &[]);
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

#[test]
fn model_checker_finds_a_commit_from_an_earlier_term() {
    let check =
        ["check", "--world", "diverged", "--search", "breadth-first", "--states-max", "6000000"];
    println!("{}", run(mutated_model(), &check).assert(1, &["VIOLATED"]));
}
