//! A time limit for tests. Without it, a hung test would block the run and report nothing.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process};

use crate::process::log_tail;

/// The default time limit, far above any test's run time on a slow, busy machine. `TEST_MINUTES`
/// overrides it for longer runs.
const DEFAULT_TIME_LIMIT: Duration = Duration::from_secs(15 * 60);

/// Enforces a time limit on a test until dropped. On expiry it prints the test's name, the child
/// processes and the log tails, kills all children, and exits the test process, because a single
/// thread cannot be killed.
///
/// If `TEST_TIMES` names a file, dropping it appends the seconds taken and the test's name.
#[derive(Debug)]
pub struct Watchdog {
    /// Never used to send. Dropping it tells the watchdog thread that the test has finished.
    _cancel: Sender<()>,
    started: Instant,
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let Some(path) = std::env::var_os("TEST_TIMES") else { return };
        let line = format!("{} s {}\n", self.started.elapsed().as_secs(), test_name());
        let file = fs::File::options().append(true).open(path);
        let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
    }
}

fn test_name() -> String {
    thread::current().name().unwrap_or("a test").to_owned()
}

impl Watchdog {
    /// Starts a watchdog for the test on the current thread.
    #[must_use]
    pub fn new() -> Self {
        Self::spawn(time_limit(), None, abort_tests)
    }

    /// Like [`Watchdog::new`] with three times the limit, for tests that compete for all cores.
    #[must_use]
    pub fn for_computation() -> Self {
        Self::spawn(time_limit() * 3, None, abort_tests)
    }

    /// Like [`Watchdog::new`], and includes the `*.log` files of `dir` in the report.
    pub(crate) fn with_logs(dir: &Path) -> Self {
        Self::spawn(time_limit(), Some(dir.to_owned()), abort_tests)
    }

    fn spawn(
        time_limit: Duration,
        logs: Option<PathBuf>,
        on_expiry: impl FnOnce(&str, &[(i32, String)]) + Send + 'static,
    ) -> Self {
        let test = test_name();
        let (cancel, cancelled) = channel();
        thread::spawn(move || {
            if cancelled.recv_timeout(time_limit) == Err(RecvTimeoutError::Timeout) {
                let mut report = format!("\ntest {test} timed out after {time_limit:?}\n");
                let children = children();
                for (pid, command) in &children {
                    let _ = writeln!(report, "  process {pid} runs: {command}");
                }
                report.extend(logs.iter().flat_map(|dir| log_tails(dir)));
                on_expiry(&report, &children);
            }
        });
        Self { _cancel: cancel, started: Instant::now() }
    }
}

fn time_limit() -> Duration {
    let minutes = std::env::var("TEST_MINUTES").ok().and_then(|text| text.parse::<u64>().ok());
    minutes.map_or(DEFAULT_TIME_LIMIT, |minutes| Duration::from_secs(minutes * 60))
}

fn abort_tests(report: &str, children: &[(i32, String)]) {
    for pid in children.iter().filter_map(|(pid, _)| Pid::from_raw(*pid)) {
        let _ = kill_process(pid, Signal::KILL);
    }
    // Bypass the test runner's output capture: captured output is lost on exit.
    let _ = std::io::stderr().write_all(report.as_bytes());
    std::process::exit(101);
}

impl Default for Watchdog {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the ids and command lines of this process's children.
fn children() -> Vec<(i32, String)> {
    let own_pid = std::process::id().to_string();
    let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
    let child = |entry: fs::DirEntry| {
        let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The format is `PID (NAME) STATE PARENT`, and NAME may contain spaces and parentheses.
        let parent = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        let command = fs::read(entry.path().join("cmdline")).ok()?;
        let command = String::from_utf8_lossy(&command).replace('\0', " ");
        (parent == own_pid).then_some((pid, command))
    };
    entries.flatten().filter_map(child).collect()
}

fn log_tails(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.map(|path| log_tail(&path)).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn watchdog_reports_a_hung_test_but_not_a_finished_one() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("n1.log"), "last line of n1\n").expect("a file");
        let (sender, report) = channel();
        // Capture the report instead of killing children: other tests in this process have some
        // too.
        let limit = |sender: Sender<String>, time_limit| {
            Watchdog::spawn(time_limit, Some(dir.path().to_owned()), move |report, _| {
                let _ = sender.send(report.to_owned());
            })
        };
        let mut sleeper = Command::new("sleep").arg("1000").spawn().expect("sleep starts");
        drop(limit(sender.clone(), Duration::from_secs(30)));
        let limit = limit(sender, Duration::from_millis(20));
        let report: String = report.recv().expect("a report");
        drop(limit);
        let name = "watchdog_reports_a_hung_test_but_not_a_finished_one";
        for part in [name, "20ms", "runs: sleep 1000", "last line of n1"] {
            assert!(report.contains(part), "{part}: {report}");
        }
        sleeper.kill().expect("sleep is killed");
        sleeper.wait().expect("sleep exits");
    }
}
