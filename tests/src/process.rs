//! Child processes that do not outlive their test.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::wait::eventually;

/// The number of trailing lines of a log that a failure report includes.
const LOG_TAIL_LINES: usize = 40;

/// A child process. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    /// The process and its pipes.
    pub child: Child,
    log: Option<PathBuf>,
}

impl Process {
    /// Starts `command` without redirecting its output. Panics if it cannot be started.
    pub fn spawn(command: &mut Command) -> Self {
        let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        Self { child, log: None }
    }

    /// Starts `command` with all output in the file `log`, whose tail is printed if the test fails.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Self {
        let file = File::create(log).expect("a log file");
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("a second handle"));
        let mut process = Self::spawn(command.stderr(file));
        process.log = Some(log.to_owned());
        process
    }

    /// Sends `signal` without waiting.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the signal is sent");
    }

    /// Sends `SIGKILL` and waits for the process to exit, unless it already has.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits up to `timeout` for the process to exit.
    #[track_caller]
    pub fn await_exit(&mut self, timeout: Duration) -> ExitStatus {
        eventually("the process exits", timeout, || {
            self.child.try_wait().expect("wait").ok_or_else(|| "still running".to_owned())
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking()
            && let Some(log) = &self.log
        {
            eprint!("{}", log_tail(log));
        }
    }
}

/// The last lines of the file at `path`, under a heading.
pub(crate) fn log_tail(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
    format!("---- tail of {} ----\n{tail}\n", path.display())
}

/// A line-oriented program, such as `quorate shell`, with all standard streams piped.
#[derive(Debug)]
pub struct Piped {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Piped {
    /// Starts `command` with pipes for its standard input, output and error.
    pub fn start(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program starts");
        Self { stdout: BufReader::new(child.stdout.take().expect("a pipe")), child }
    }

    /// Writes `line` to standard input.
    pub fn send(&mut self, line: &str) {
        if let Err(error) = writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}") {
            panic!("the program does not read ({error}): {}", self.final_errors());
        }
    }

    /// Sends `line` and returns the next line of standard output that satisfies `is_match`.
    pub fn send_and_await(&mut self, line: &str, is_match: impl Fn(&str) -> bool) -> String {
        self.send(line);
        self.await_line(is_match)
    }

    /// Returns the next line of standard output that satisfies `is_match`.
    pub fn await_line(&mut self, is_match: impl Fn(&str) -> bool) -> String {
        let mut lines = (&mut self.stdout).lines().map_while(Result::ok);
        let answer = lines.find(|line| is_match(line));
        answer.unwrap_or_else(|| panic!("the program did not answer: {}", self.final_errors()))
    }

    /// The standard error of a program that has closed its input or output.
    fn final_errors(&mut self) -> String {
        let _ = self.child.kill();
        let errors = self.child.stderr.take().map(std::io::read_to_string);
        errors.and_then(Result::ok).unwrap_or_default()
    }

    /// Closes standard input and waits for the exit. Returns the exit code and standard error.
    pub fn finish(self) -> (i32, String) {
        let (code, _, stderr) = decode(self.child.wait_with_output().expect("the program exits"));
        (code, stderr)
    }

    /// Kills the program without closing its input first.
    pub fn kill(mut self) {
        self.child.kill().and_then(|()| self.child.wait()).expect("the program is killed");
    }
}

/// Returns the exit code (-1 after a signal), standard output and standard error.
pub(crate) fn decode(output: Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
}
