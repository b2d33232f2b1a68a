//! Installs the JavaScript and Python libSQL drivers and the browser automation library, and caches
//! them under `target/drivers`.
//!
//! Lock files next to the scripts pin all versions and hashes. `npm` and `pip` download from
//! whichever registry they are configured to use.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FlockOperation, flock};

use crate::process::decode;

/// The directory of the driver test scripts and their lock files.
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/hrana");
/// The directory of the browser test scripts and their lock files.
const BROWSER_SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/view");

/// The language of a driver test script.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Language {
    /// Uses `@libsql/client` from npm.
    JavaScript,
    /// Uses `libsql-client`, `libsql` and `turso-serverless` from PyPI.
    Python,
}

/// Installs the drivers for `language` if necessary. Returns the paths of the interpreter and of
/// the script `name`.
///
/// # Panics
/// If the drivers cannot be installed: `npm` or `python3` is missing, or no registry is reachable
/// on first use.
#[must_use]
pub fn script(language: Language, name: &str) -> (PathBuf, PathBuf) {
    static JAVASCRIPT: OnceLock<PathBuf> = OnceLock::new();
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    match language {
        Language::JavaScript => {
            let dir = JAVASCRIPT.get_or_init(|| {
                install_cached("javascript", SCRIPTS, &["package.json", "package-lock.json"], npm)
            });
            (PathBuf::from("node"), copy_script(dir, SCRIPTS, name))
        }
        Language::Python => {
            let dir = PYTHON
                .get_or_init(|| install_cached("python", SCRIPTS, &["requirements.txt"], pip));
            (dir.join("venv/bin/python"), Path::new(SCRIPTS).join(name))
        }
    }
}

/// Executable names under which Chromium is packaged.
const CHROMIUM: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// The programs needed to run a browser test.
#[derive(Clone, Debug)]
pub struct Browser {
    /// The Node.js executable that runs the script.
    pub node: PathBuf,
    /// The path of the test script that drives the browser.
    pub script: PathBuf,
    /// The browser executable that the script launches.
    pub chromium: PathBuf,
}

/// Finds Chromium and installs the dependencies of the browser test script `name`.
///
/// # Panics
/// If Chromium is missing or the dependencies cannot be installed: `npm` is missing, or no registry
/// is reachable on first use.
#[must_use]
pub fn browser(name: &str) -> Browser {
    static DIR: OnceLock<PathBuf> = OnceLock::new();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = |name| std::env::split_paths(&path).map(move |dir| dir.join(name));
    let Some(chromium) = CHROMIUM.iter().flat_map(candidates).find(|file| file.is_file()) else {
        panic!(
            "no browser found on PATH (tried {CHROMIUM:?}); install one with `apt-get install \
             chromium`"
        );
    };
    let dir = DIR.get_or_init(|| {
        install_cached("browser", BROWSER_SCRIPTS, &["package.json", "package-lock.json"], npm)
    });
    Browser {
        node: PathBuf::from("node"),
        script: copy_script(dir, BROWSER_SCRIPTS, name),
        chromium,
    }
}

/// Copies the application in `path`, which is relative to the repository, to the new directory
/// `to`, with a link to its installed dependencies: `node_modules` or `venv`.
///
/// # Panics
/// See [`script`].
pub fn application(language: Language, path: &str, to: &Path) {
    let source = format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"));
    let name = path.rsplit('/').next().unwrap_or(path);
    let (dir, link) = match language {
        Language::JavaScript => {
            let files = ["package.json", "package-lock.json"];
            (install_cached(name, &source, &files, npm), "node_modules")
        }
        Language::Python => (install_cached(name, &source, &["requirements.txt"], pip), "venv"),
    };
    fs::create_dir(to).expect("a directory");
    for entry in fs::read_dir(&source).expect("the application exists") {
        let path = entry.expect("an entry").path();
        if !path.ends_with(link) {
            run(Command::new("cp").arg("-r").arg(path).arg(to));
        }
    }
    std::os::unix::fs::symlink(dir.join(link), to.join(link)).expect("a link");
}

fn pip(dir: &Path) {
    run(Command::new("python3").args(["-m", "venv", "venv"]).current_dir(dir));
    let args = ["install", "--quiet", "--no-compile", "--no-deps", "--require-hashes"];
    let mut pip = Command::new(dir.join("venv/bin/pip"));
    run(pip.args(args).args(["--requirement", "requirements.txt"]).current_dir(dir));
}

fn npm(dir: &Path) {
    let args = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
    run(Command::new("npm").args(args).current_dir(dir));
}

/// Copies a script into `dir`, so that Node.js finds the `node_modules` there. Returns the new
/// path.
fn copy_script(dir: &Path, scripts: &str, name: &str) -> PathBuf {
    let script = dir.join(name);
    copy_atomically(&Path::new(scripts).join(name), &script);
    script
}

/// Runs `install` in a directory that holds copies of `files` from `scripts`, and returns that
/// directory. The result is cached by the hash of the files; a file lock serializes concurrent
/// callers.
fn install_cached(
    name: &str,
    scripts: &str,
    files: &[&str],
    install: impl FnOnce(&Path),
) -> PathBuf {
    let mut hash = blake3::Hasher::new();
    for file in files {
        hash.update(
            &fs::read(Path::new(scripts).join(file)).expect("the dependency file is readable"),
        );
    }
    let cache = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/drivers");
    fs::create_dir_all(&cache).expect("a directory");
    let cache = cache.canonicalize().expect("a path");
    let lock = File::create(cache.join(format!("{name}.lock"))).expect("a lock");
    flock(&lock, FlockOperation::LockExclusive).expect("locked");
    let dir = cache.join(format!("{name}-{}", &hash.finalize().to_hex()[..16]));
    let marker = dir.join("installed");
    if !marker.exists() {
        // Remove the leftovers of an interrupted installation.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).expect("a directory");
        for file in files {
            copy_atomically(&Path::new(scripts).join(file), &dir.join(file));
        }
        install(&dir);
        File::create(marker).expect("the marker file is created");
    }
    dir
}

/// Copies a file atomically, because other tests may be reading the destination.
fn copy_atomically(from: &Path, to: &Path) {
    // The temporary name must be unique across processes and threads.
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let temp = to.with_extension(format!("{}-{count}.part", std::process::id()));
    fs::copy(from, &temp).expect("copied");
    fs::rename(&temp, to).expect("renamed");
}

fn run(command: &mut Command) {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().unwrap_or_else(|error| {
        panic!(
            "cannot run `{name}` ({error}): these tests need node with npm, and python3 with venv \
             (apt-get install nodejs npm python3-venv)"
        )
    });
    let (code, stdout, stderr) = decode(output);
    assert_eq!(code, 0, "`{name}` failed: {stdout}{stderr}");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Running this test also fills the cache, so that later tests need no registry.
    #[test]
    #[ignore = "needs npm and pip; run by tests/system.sh"]
    fn drivers_are_cached_and_scripts_compile() {
        // Check the syntax without writing a `.pyc` file into the source tree.
        let compile_args =
            ["-c", "import sys; p = sys.argv[1]; compile(open(p).read(), p, 'exec')"];
        for (language, name, check_args) in [
            (Language::JavaScript, "javascript.mjs", ["--check"].as_slice()),
            (Language::Python, "python1.py", &compile_args),
            (Language::Python, "python3.py", &compile_args),
        ] {
            let (program, path) = script(language, name);
            assert_eq!(script(language, name), (program.clone(), path.clone()));
            run(Command::new(program).args(check_args).arg(path));
        }
    }
}
