//! Locates or builds the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Once, OnceLock};

use serde_json::Value;

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Builds `quorate` from the current sources, in the profile of this test, and returns its path.
/// `QUORATE_BIN` selects an existing binary instead, such as a release build.
pub fn quorate() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    // Cargo sets the second variable for the tests of the server package.
    PATH.get_or_init(|| locate("quorate", &["QUORATE_BIN", "CARGO_BIN_EXE_quorate"]))
}

/// Like [`quorate`], for `quorate-sim` and `QUORATE_SIM_BIN`.
pub fn simulator() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| locate("quorate-sim", &["QUORATE_SIM_BIN"]))
}

/// Builds the example program `name`, and returns its path.
#[must_use]
pub fn example(name: &str) -> PathBuf {
    executable(&cargo_build(&["--workspace", "--example", name]), name)
}

/// The directory of [`quorate`], with the client library in it. Builds that unless `QUORATE_BIN` is set.
pub fn client_library() -> &'static Path {
    static BUILT: Once = Once::new();
    if std::env::var_os("QUORATE_BIN").is_none() {
        BUILT.call_once(|| _ = cargo_build(&["--workspace", "--lib"]));
    }
    quorate().parent().expect("a directory")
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
    let directories = [
        "python/bin",
        "conda/bin",
        "prometheus/bin",
        "seaweedfs/bin",
        "rclone/bin",
        "schemathesis/bin",
        "/usr/sbin",
    ];
    let mut paths = directories.into_iter().map(|bin| directory.join(bin).join(program));
    paths
        .find(|path| path.exists())
        .unwrap_or_else(|| panic!("{program} is missing; run tests/install-cloud-tools.sh"))
}

/// A simulator run that fails because its disks lose synced entries.
#[derive(Debug)]
pub struct FailingRun {
    /// The path of the case file that reproduces the run.
    pub case: PathBuf,
    /// The invariant that it violates.
    pub invariant: String,
    /// The number of scheduled steps before the violation.
    pub steps: usize,
    /// The number of events before it.
    pub events: usize,
    /// Its simulated time, in milliseconds.
    pub ms: u64,
}

/// The failing runs among the first 200 seeds, with their case files in `directory`. Seeds change
/// meaning whenever the simulator changes, so this searches for them.
pub fn failing_runs(directory: &Path) -> impl Iterator<Item = FailingRun> {
    let run = |args: &[&str]| {
        let output = Command::new(simulator()).args(args).output().expect("the simulator runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    (0..200).filter_map(move |seed: u32| {
        let text = run(&["schedule", "--seed", &seed.to_string()]);
        let mut json: Value = serde_json::from_str(&text).expect("valid JSON");
        json["lying_disks"] = true.into();
        let case = directory.join(format!("{seed}.json"));
        std::fs::write(&case, json.to_string()).expect("the case is written");
        let report = run(&["run", "--case", case.to_str().expect("a UTF-8 path")]);
        let (ms, violation) = report.split_once("FAILED at ")?.1.split_once(" ms: ")?;
        let ms: u64 = ms.parse().expect("a time");
        let times = json["schedule"].as_array()?.iter().filter_map(|step| step["at"].as_u64());
        let steps = times.filter(|ns| *ns <= ms * 1_000_000).count();
        let events = report.split_once(" events in ")?.0.rsplit(' ').next()?.parse().ok()?;
        let invariant = violation.split_once(':')?.0.to_owned();
        Some(FailingRun { case, invariant, steps, events, ms })
    })
}

/// The path in the first of `variables` that is set, or that of a new build of the binary `name`.
fn locate(name: &str, variables: &[&str]) -> PathBuf {
    variables.iter().find_map(std::env::var_os).map_or_else(|| build(name), PathBuf::from)
}

/// Builds `targets` in the profile of this test, and returns Cargo's messages.
fn cargo_build(targets: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format", "json-render-diagnostics"]);
    command.args(targets).current_dir(WORKSPACE);
    command.args((!cfg!(debug_assertions)).then_some("--release"));
    // Cargo has described this test's package in the environment. The build script of ring asks to be run
    // again when those variables change, which would rebuild the node here, and again in the next build.
    for (name, _) in std::env::vars_os() {
        let is_about_package =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if name.to_str().is_some_and(is_about_package) {
            command.env_remove(name);
        }
    }
    let output = command.output().expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "failed to build {targets:?}:\n{text}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Builds the workspace's binary `name`, and returns its path.
fn build(name: &str) -> PathBuf {
    // The tests have been built with the features of the whole workspace, so selecting it reuses their
    // build. An optimized binary is built for benchmarks, and must not have the features for tests.
    let selection =
        if cfg!(debug_assertions) { &["--workspace"][..] } else { &["--package", name] };
    executable(&cargo_build(&[selection, &["--bin", name]].concat()), name)
}

/// The path of the executable `name` in Cargo's messages.
fn executable(text: &str, name: &str) -> PathBuf {
    let messages = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let mut paths = messages.filter(|message| message["target"]["name"] == name);
    let path = paths.find_map(|message| message["executable"].as_str().map(PathBuf::from));
    path.unwrap_or_else(|| panic!("cargo reported no executable for {name}"))
}
