//! Locates or builds the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::mutant::Mutant;

/// The deliberate bug in [`mutated_simulator`] and [`mutated_model`]. Each further one would cost
/// another optimized build; `sim/mutation/score.py` tries them all.
const MUTANT: &str = "commit-old-term";

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Builds `quorate` from the current sources, in the profile of this test, and returns its path.
/// `QUORATE_BIN` selects an existing binary instead, such as a release build.
pub fn quorate() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        let profile: &[&str] = if cfg!(debug_assertions) { &[] } else { &["--release"] };
        let build_now = || build(WORKSPACE.as_ref(), ["quorate"], profile)[0].clone();
        // Cargo sets the second variable for the tests of the server package.
        ["QUORATE_BIN", "CARGO_BIN_EXE_quorate"]
            .iter()
            .find_map(std::env::var_os)
            .map_or_else(build_now, PathBuf::from)
    })
}

/// The path of a program that `tests/install-cloud-tools.sh` installs.
///
/// # Panics
/// If the program is not installed.
#[must_use]
pub fn tool_path(program: &str) -> PathBuf {
    let directory = std::env::var_os("QUORATE_CLOUD_TOOLS").map_or_else(
        || std::env::home_dir().expect("a home directory").join(".cache/quorate/cloud-tools"),
        PathBuf::from,
    );
    let directories =
        ["python/bin", "conda/bin", "prometheus/bin", "seaweedfs/bin", "rclone/bin", "/usr/sbin"];
    let mut paths = directories.into_iter().map(|bin| directory.join(bin).join(program));
    paths
        .find(|path| path.exists())
        .unwrap_or_else(|| panic!("{program} is missing; run tests/install-cloud-tools.sh"))
}

/// Builds the simulator in release mode and returns its path.
pub fn simulator() -> &'static Path {
    static PATHS: OnceLock<[PathBuf; 1]> = OnceLock::new();
    &PATHS.get_or_init(|| build(WORKSPACE.as_ref(), ["quorate-sim"], &["--release"]))[0]
}

/// Builds the simulator with a core whose leaders commit entries from earlier terms, and returns
/// its path.
pub fn mutated_simulator() -> &'static Path {
    &build_mutant()[0]
}

/// Builds the model checker with the same core as [`mutated_simulator`], and returns its path.
pub fn mutated_model() -> &'static Path {
    &build_mutant()[1]
}

/// A run that fails in [`mutated_simulator`].
#[derive(Debug)]
pub struct FailingRun {
    /// Its seed, as a command-line argument.
    pub seed: String,
    /// The invariant that it violates.
    pub invariant: String,
}

/// The runs among the first 150 seeds that fail in [`mutated_simulator`], ordered by seed. Seeds
/// change meaning whenever the simulator changes, so this searches for them.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn failing_runs() -> Vec<FailingRun> {
    let mut campaign = Command::new(mutated_simulator());
    let _watchdog = crate::Watchdog::for_computation();
    let directory = tempfile::tempdir().expect("a directory");
    let summary = directory.path().join("summary.json");
    campaign.args(["campaign", "--seeds", "0..150", "--keep-going", "--summary"]).arg(&summary);
    let output = campaign.output().expect("the simulator runs");
    let summary = std::fs::read(summary).expect("the summary exists");
    let summary: serde_json::Value = serde_json::from_slice(&summary).expect("valid JSON");
    let mut failures = summary["failures"].as_array().expect("a list").clone();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!failures.is_empty(), "{MUTANT} was not detected:\n{text}");
    failures.sort_by_key(|failure| failure["seed"].as_u64());
    let run = |failure: &serde_json::Value| FailingRun {
        seed: failure["seed"].to_string(),
        invariant: failure["invariant"].as_str().expect("a name").to_owned(),
    };
    failures.iter().map(run).collect()
}

/// Builds both in one Cargo invocation, so that the core is compiled once.
fn build_mutant() -> &'static [PathBuf; 2] {
    static PATHS: OnceLock<[PathBuf; 2]> = OnceLock::new();
    PATHS.get_or_init(|| {
        let workspace = Path::new(WORKSPACE).join("target/mutant/source");
        Mutant::all()[MUTANT].write_workspace(&workspace);
        // A separate target directory keeps the bug out of release artifacts.
        let args = ["--release", "--target-dir", "../target"];
        build(&workspace, ["quorate-sim", "quorate-model"], &args)
    })
}

/// Builds the binary of the same name in each of `packages`, and returns the paths.
fn build<const N: usize>(workspace: &Path, packages: [&str; N], args: &[&str]) -> [PathBuf; N] {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format", "json-render-diagnostics"]);
    command.args(packages.iter().flat_map(|package| ["--package", package, "--bin", package]));
    command.args(args).current_dir(workspace);
    let output = command.output().expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "failed to build {packages:?}:\n{text}");
    let text = String::from_utf8_lossy(&output.stdout);
    let messages: Vec<serde_json::Value> =
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    packages.map(|package| {
        let mut paths = messages.iter().filter(|message| message["target"]["name"] == package);
        let path = paths.find_map(|message| message["executable"].as_str().map(PathBuf::from));
        path.unwrap_or_else(|| panic!("cargo reported no executable for {package}"))
    })
}
