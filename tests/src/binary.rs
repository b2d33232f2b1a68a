//! Locates or builds the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Builds `quorate` from the current sources, in the profile of this test, and returns its path.
/// `QUORATE_BIN` selects an existing binary instead, such as a release build.
pub fn quorate() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        let profile: &[&str] = if cfg!(debug_assertions) { &[] } else { &["--release"] };
        let build_now = || build(["quorate"], profile, None)[0].clone();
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
    &PATHS.get_or_init(|| build(["quorate-sim"], &["--release"], None))[0]
}

/// Builds the simulator with the deliberate faults compiled into the core, and returns its path.
pub fn simulator_with_faults() -> &'static Path {
    &build_with_faults()[0]
}

/// Builds the model checker with the deliberate faults compiled into the core, and returns its
/// path.
pub fn model_with_faults() -> &'static Path {
    &build_with_faults()[1]
}

/// Builds both in one Cargo invocation, so that the core is compiled once.
fn build_with_faults() -> &'static [PathBuf; 2] {
    static PATHS: OnceLock<[PathBuf; 2]> = OnceLock::new();
    // A separate target directory keeps the faults out of release artifacts.
    let args = ["--release", "--target-dir", "target/faults"];
    PATHS.get_or_init(|| {
        build(["quorate-sim", "quorate-model"], &args, Some("--cfg quorate_faults"))
    })
}

/// Builds the binary of the same name in each of `packages`, and returns the paths.
fn build<const N: usize>(
    packages: [&str; N],
    args: &[&str],
    rustflags: Option<&str>,
) -> [PathBuf; N] {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format", "json-render-diagnostics"]);
    command.args(packages.iter().flat_map(|package| ["--package", package, "--bin", package]));
    command.args(args).envs(rustflags.map(|flags| ("RUSTFLAGS", flags)));
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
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
