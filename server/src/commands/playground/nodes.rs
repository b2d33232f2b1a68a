//! The playground's nodes: child processes that exit with the playground, even if it is killed.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::exit::Failure;

/// Number of log bytes shown when a node fails to start.
const TAIL_BYTES: usize = 2_000;

/// The state of a node's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ProcessState {
    #[default]
    Running,
    /// The process is suspended with `SIGSTOP`.
    Frozen,
    /// The process was asked to shut down gracefully, and has not exited yet.
    Leaving,
    Killed,
    Stopped,
    /// The process has exited without being killed or stopped by the playground.
    Exited,
}

impl ProcessState {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Frozen => "frozen",
            Self::Leaving => "leaving",
            Self::Killed => "killed",
            Self::Stopped => "stopped",
            Self::Exited => "ended",
        }
    }

    /// Whether the process exists.
    pub(super) fn is_alive(self) -> bool {
        matches!(self, Self::Running | Self::Frozen | Self::Leaving)
    }
}

/// One node. Dropping it kills the process.
pub(super) struct NodeProcess {
    pub(super) name: String,
    pub(super) data: PathBuf,
    /// The port on which it listens for native clients.
    pub(super) client_port: u16,
    pub(super) http_port: u16,
    pub(super) process: ProcessState,
    args: Vec<String>,
    log: PathBuf,
    child: Option<Child>,
    /// When a timed freeze ends.
    thaw_at: Option<Instant>,
}

impl NodeProcess {
    pub(super) fn new(
        name: String,
        dir: &std::path::Path,
        (http_port, client_port): (u16, u16),
        args: Vec<String>,
    ) -> Self {
        let (data, log) = (dir.join(&name), dir.join(format!("{name}.log")));
        let process = ProcessState::Stopped;
        Self { name, data, client_port, http_port, process, args, log, child: None, thaw_at: None }
    }

    /// Starts the process, appending to its log file. Fails if it is already running.
    pub(super) fn start(&mut self) -> io::Result<()> {
        if self.child.is_some() {
            return Err(io::Error::other("process is already running"));
        }
        let log = OpenOptions::new().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["start", "--name", &self.name, "--data"]).arg(&self.data).args(&self.args);
        command.args(["--ends-with", &std::process::id().to_string()]);
        // The caller's `QUORATE_*` variables are meant for a different cluster.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"QUORATE_") {
                command.env_remove(name);
            }
        }
        // Use a separate process group, so that Ctrl-C reaches only the playground.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.child = Some(command.spawn()?);
        self.process = ProcessState::Running;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let child = self.child.as_ref().ok_or_else(not_running)?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub(super) fn kill(&mut self) -> io::Result<()> {
        let mut child = self.child.take().ok_or_else(not_running)?;
        (self.process, self.thaw_at) = (ProcessState::Killed, None);
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Starts a graceful shutdown. [`NodeProcess::poll`] detects the exit.
    pub(super) fn stop(&mut self) -> io::Result<()> {
        if self.process == ProcessState::Frozen {
            self.thaw()?;
        }
        self.signal(Signal::TERM)?;
        self.process = ProcessState::Leaving;
        Ok(())
    }

    /// Suspends the process, leaving its connections open, for `span` or until
    /// [`NodeProcess::thaw`].
    pub(super) fn freeze(&mut self, span: Option<Duration>) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        self.process = ProcessState::Frozen;
        self.thaw_at = span.map(|span| Instant::now() + span);
        Ok(())
    }

    /// Resumes a frozen process with `SIGCONT`, and cancels any scheduled thaw.
    pub(super) fn thaw(&mut self) -> io::Result<()> {
        self.signal(Signal::CONT)?;
        (self.process, self.thaw_at) = (ProcessState::Running, None);
        Ok(())
    }

    /// Detects an exit and ends an expired freeze. Returns an event message if the state changed.
    pub(super) fn poll(&mut self) -> Option<String> {
        let exit_status = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
        if let Some(status) = exit_status {
            self.child = None;
            self.thaw_at = None;
            if self.process == ProcessState::Leaving {
                self.process = ProcessState::Stopped;
                return Some(format!("{} has left and stopped ({status})", self.name));
            }
            self.process = ProcessState::Exited;
            return Some(format!("{} exited unexpectedly ({status})", self.name));
        }
        if self.thaw_at.is_some_and(|at| Instant::now() >= at) {
            return Some(match self.thaw() {
                Ok(()) => format!("{} resumed", self.name),
                Err(error) => format!("cannot resume {}: {error}", self.name),
            });
        }
        None
    }

    /// The error for an unexpected exit, including the end of the node's log.
    pub(super) fn exit_failure(&self) -> Failure {
        let tail = |log: Vec<u8>| {
            String::from_utf8_lossy(&log[log.len().saturating_sub(TAIL_BYTES)..]).into_owned()
        };
        let log = std::fs::read(&self.log).map_or_else(|error| error.to_string(), tail);
        Failure::Refused(format!("{} exited unexpectedly; the end of its log:\n{log}", self.name))
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // Fails harmlessly if the process is not running.
        let _ = self.kill();
    }
}

fn not_running() -> io::Error {
    io::Error::other("process is not running")
}
