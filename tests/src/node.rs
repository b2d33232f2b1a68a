//! A `quorate start` process that tests can start, kill, freeze and query.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::binary::quorate;
use crate::net::Namespace;
use crate::process::Process;
use crate::wait::eventually;

/// The timeout for process exit and event streams, sized for a busy machine.
pub(crate) const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A node with its own data directory. Dropping it kills the process.
///
/// Starting a running node panics, as does signalling or waiting for one that is not running.
#[derive(Debug)]
pub struct Node {
    /// The value of `--name`.
    pub name: String,
    /// The value of `--data`.
    pub data: PathBuf,
    /// The program of the node and of the commands for it.
    pub binary: PathBuf,
    /// All other flags of `quorate start`.
    pub flags: Vec<String>,
    /// The value of `SQLITE_TMPDIR`, if set.
    pub temp: Option<PathBuf>,
    /// A command that prepares the environment and then executes its arguments, such as `env A=b`.
    pub launcher: Vec<String>,
    pub(crate) namespace: Arc<Namespace>,
    log: PathBuf,
    process: Option<Process>,
}

impl Node {
    pub(crate) fn new(
        name: &str,
        dir: &Path,
        namespace: Arc<Namespace>,
        flags: Vec<String>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            data: dir.join(name),
            binary: quorate().to_owned(),
            flags,
            temp: None,
            launcher: Vec::new(),
            namespace,
            log: dir.join(format!("{name}.log")),
            process: None,
        }
    }

    /// Adds flags to `quorate start`.
    #[must_use]
    pub fn with<const N: usize>(mut self, flags: [&str; N]) -> Self {
        self.flags.extend(flags.map(str::to_owned));
        self
    }

    /// Starts the process without waiting for it to be ready.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Like [`Node::start`], with extra flags for this run only.
    pub fn start_with(&mut self, extra_flags: &[&str]) {
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("a log file");
        self.spawn(log, extra_flags);
    }

    /// Sets the data of this stopped node aside, and starts it as a new server of the same name.
    pub fn start_with_new_identity(&mut self) {
        self.run_ok(&["new-identity"]);
        self.start();
    }

    /// Like [`Node::start`], but redirects all output to `log`.
    pub fn start_logging_to(&mut self, log: File) {
        self.spawn(log, &[]);
    }

    fn spawn(&mut self, log: File, extra_flags: &[&str]) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        let mut words = self.launcher.iter().map(Path::new).chain([&*self.binary]);
        let mut command = self.namespace.command(words.next().expect("a program"));
        command.args(words);
        command.args(["start", "--name", &self.name, "--data"]).arg(&self.data);
        command.args(&self.flags).args(extra_flags);
        // The nodes of a lab share a generated password, which stays out of the developer's home.
        command.envs(self.log.parent().map(|lab| ("HOME", lab)));
        command.envs(self.temp.iter().map(|temp| ("SQLITE_TMPDIR", temp)));
        let errors = log.try_clone().expect("a second handle");
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        self.process = Some(Process::spawn(&mut command));
    }

    fn signal(&self, signal: Signal) {
        self.process.as_ref().expect("the node is running").signal(signal);
    }

    /// The id of the node's process. Panics if the node is not running.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.as_ref().expect("the node is running").child.id()
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process.take().expect("the node is running").kill();
    }

    /// Kills the process and starts a new one.
    pub fn restart(&mut self) {
        self.kill();
        self.start();
    }

    /// Sends `SIGSTOP`. The node stops responding, but its connections stay open.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Freezes the process for `duration`.
    pub fn freeze_for(&self, duration: Duration) {
        self.freeze();
        std::thread::sleep(duration);
        self.thaw();
    }

    /// Resumes a frozen process with `SIGCONT`.
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends `SIGHUP`, as closing a terminal or `systemctl reload` does.
    pub fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends `SIGTERM` without waiting.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends `SIGTERM`, waits for the process to exit, and returns its exit code.
    pub fn stop(&mut self) -> i32 {
        self.terminate();
        self.exit_code()
    }

    /// Waits for the process to exit and returns its exit code.
    ///
    /// # Panics
    /// On timeout, or if a signal killed the process.
    #[track_caller]
    pub fn exit_code(&mut self) -> i32 {
        let status = self.process.take().expect("the node is running").await_exit(PROCESS_TIMEOUT);
        status
            .code()
            .unwrap_or_else(|| panic!("{} was killed ({status}):\n{}", self.name, self.log()))
    }

    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| matches!(process.child.try_wait(), Ok(None)))
    }

    /// The node's output, across all of its restarts.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the node's log contains `text`.
    #[track_caller]
    pub fn await_log(&self, text: &str, timeout: Duration) {
        eventually(&format!("{} logs '{text}'", self.name), timeout, || {
            let log = self.log();
            if log.contains(text) { Ok(()) } else { Err(log) }
        });
    }

    /// The data directory as a string, for use in a flag.
    pub fn data_dir(&self) -> String {
        self.data.display().to_string()
    }

    /// The token in `admin.token`, or an empty string before the node has written that file.
    pub fn admin_token(&self) -> String {
        fs::read_to_string(self.data.join("admin.token")).unwrap_or_default().trim().to_owned()
    }

    /// The `IP:PORT` of the native client protocol.
    ///
    /// # Errors
    /// If the running process has not published the address in `node.json`.
    pub fn client(&self) -> Result<String, String> {
        self.listen_address("client")
    }

    /// Like [`Node::client`], for the HTTP API.
    pub fn http(&self) -> Result<String, String> {
        self.listen_address("http")
    }

    /// Like [`Node::client`], for the port of `--postgres`.
    pub fn postgres(&self) -> Result<String, String> {
        self.listen_address("postgres")
    }

    fn listen_address(&self, key: &str) -> Result<String, String> {
        let file = self.data.join("node.json");
        let text = fs::read_to_string(file).map_err(|e| self.error_with_name(&e.to_string()))?;
        let json: Value =
            serde_json::from_str(&text).map_err(|e| self.error_with_name(&e.to_string()))?;
        let pid = self.process.as_ref().map(|process| u64::from(process.child.id()));
        if json["pid"].as_u64() != pid {
            return Err(self.error_with_name("node.json was written by an earlier process"));
        }
        json[key]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| self.error_with_name(&format!("node.json has no {key} address")))
    }

    pub(crate) fn error_with_name(&self, message: &str) -> String {
        format!("{}: {message}", self.name)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process = None;
        if std::thread::panicking() {
            eprintln!("---- {} ----\n{}", self.name, self.log());
        }
    }
}

/// The value of the field `name` in a log line, up to the first space.
pub fn log_field(line: &str, name: &str) -> Option<String> {
    let (_, rest) = line.split_once(&format!(" {name}="))?;
    Some(rest.split_whitespace().next()?.trim_matches('"').to_owned())
}
