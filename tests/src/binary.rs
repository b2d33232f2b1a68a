//! Locates or builds the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// Builds `quorate` from the current sources, in the profile of this test, and returns its path.
/// `QUORATE_BIN` selects an existing binary instead, such as a release build.
///
/// # Panics
/// If the build fails.
pub fn quorate() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| {
        let release = !cfg!(debug_assertions);
        let built = || {
            let [path] = build(["quorate"], BuildOptions { release, target: None, flags: None });
            path
        };
        // Cargo sets the second variable for the tests of the server package.
        ["QUORATE_BIN", "CARGO_BIN_EXE_quorate"]
            .iter()
            .find_map(std::env::var_os)
            .map_or_else(built, PathBuf::from)
    })
}

/// Builds the simulator in release mode and returns its path.
///
/// # Panics
/// If the build fails.
pub fn simulator() -> &'static Path {
    static PATHS: OnceLock<[PathBuf; 1]> = OnceLock::new();
    let options = BuildOptions { release: true, target: None, flags: None };
    let [path] = PATHS.get_or_init(|| build(["quorate-sim"], options));
    path
}

/// Builds the simulator with the deliberate faults compiled into the core, and returns its path.
///
/// # Panics
/// If the build fails.
pub fn simulator_with_faults() -> &'static Path {
    let [simulator, _] = build_with_faults();
    simulator
}

/// Builds the model checker with the deliberate faults compiled into the core, and returns its
/// path.
///
/// # Panics
/// If the build fails.
pub fn model_with_faults() -> &'static Path {
    let [_, model] = build_with_faults();
    model
}

/// Builds both in one Cargo invocation, so that the core is compiled once.
fn build_with_faults() -> &'static [PathBuf; 2] {
    static PATHS: OnceLock<[PathBuf; 2]> = OnceLock::new();
    let options = BuildOptions {
        release: true,
        // A separate target directory keeps the faults out of release artifacts.
        target: Some("target/faults"),
        flags: Some("--cfg quorate_faults"),
    };
    PATHS.get_or_init(|| build(["quorate-sim", "quorate-model"], options))
}

struct BuildOptions {
    release: bool,
    target: Option<&'static str>,
    flags: Option<&'static str>,
}

/// Builds the binary of the same name in each of `packages`, and returns the paths.
fn build<const N: usize>(packages: [&str; N], options: BuildOptions) -> [PathBuf; N] {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--message-format", "json-render-diagnostics"]);
    command.args(packages.iter().flat_map(|package| ["--package", package, "--bin", package]));
    command.args(options.release.then_some("--release"));
    command.args(options.target.iter().flat_map(|dir| ["--target-dir", dir]));
    command.envs(options.flags.map(|flags| ("RUSTFLAGS", flags)));
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let output = command.output().expect("cargo runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "failed to build {packages:?}:\n{text}");
    let text = String::from_utf8_lossy(&output.stdout);
    let built: Vec<serde_json::Value> =
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    packages.map(|package| {
        let mut paths = built.iter().filter(|message| message["target"]["name"] == package);
        let path = paths.find_map(|message| message["executable"].as_str().map(PathBuf::from));
        path.unwrap_or_else(|| panic!("cargo reported no executable for {package}"))
    })
}
