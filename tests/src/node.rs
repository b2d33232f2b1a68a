//! A `quorate start` process that tests can start, kill, freeze and query.

use std::fs;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::binary::quorate;
use crate::net::Namespace;
use crate::view::View;
use crate::wait::eventually;

/// The timeout for process exit and event streams, sized for a busy machine.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A node with its own data directory. Dropping it kills the process.
#[derive(Debug)]
pub struct Node {
    /// The value of `--name`.
    pub name: String,
    /// The value of `--data`.
    pub data: PathBuf,
    /// All other flags of `quorate start`.
    pub flags: Vec<String>,
    /// The value of `SQLITE_TMPDIR`, if set.
    pub temp: Option<PathBuf>,
    /// A command that prepares the environment and then executes its arguments, such as `env A=b`.
    pub launcher: Vec<String>,
    pub(crate) namespace: Arc<Namespace>,
    log: PathBuf,
    child: Option<Child>,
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
            flags,
            temp: None,
            launcher: Vec::new(),
            namespace,
            log: dir.join(format!("{name}.log")),
            child: None,
        }
    }

    /// Adds flags to `quorate start`.
    #[must_use]
    pub fn with<const N: usize>(mut self, flags: [&str; N]) -> Self {
        self.flags.extend(flags.map(str::to_owned));
        self
    }

    /// Starts the process without waiting for it to be ready.
    ///
    /// # Panics
    /// If the node is already running or cannot be started.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Like [`Node::start`], with extra flags for this run only.
    ///
    /// # Panics
    /// If the node is already running or cannot be started.
    pub fn start_with(&mut self, extra_flags: &[&str]) {
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("a log file");
        self.spawn(log, extra_flags);
    }

    /// Like [`Node::start`], but redirects all output to `log`.
    ///
    /// # Panics
    /// If the node is already running or cannot be started.
    pub fn start_logging_to(&mut self, log: File) {
        self.spawn(log, &[]);
    }

    fn spawn(&mut self, log: File, extra_flags: &[&str]) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let mut words = self.launcher.iter().map(Path::new).chain([quorate()]);
        let mut command = self.namespace.command(words.next().expect("a program"));
        command.args(words);
        command.args(["start", "--name", &self.name, "--data"]).arg(&self.data);
        command.args(&self.flags).args(extra_flags);
        command.envs(self.temp.iter().map(|temp| ("SQLITE_TMPDIR", temp)));
        let errors = log.try_clone().expect("a second handle");
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
        self.child = Some(command.spawn().expect("the node starts"));
    }

    fn pid(&self) -> Pid {
        let child = self.child.as_ref().expect("the node is running");
        Pid::from_raw(i32::try_from(child.id()).expect("a process id")).expect("a process id")
    }

    /// The process id.
    ///
    /// # Panics
    /// If the node is not running.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the node is running");
        child.kill().expect("kill");
        child.wait().expect("wait");
    }

    /// Sends `SIGSTOP`. The node stops responding, but its connections stay open.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn freeze(&self) {
        kill_process(self.pid(), Signal::STOP).expect("freeze");
    }

    /// Resumes a frozen process with `SIGCONT`.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn thaw(&self) {
        kill_process(self.pid(), Signal::CONT).expect("thaw");
    }

    /// Sends `SIGHUP`, as closing a terminal or `systemctl reload` does.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn send_sighup(&self) {
        kill_process(self.pid(), Signal::HUP).expect("SIGHUP is sent");
    }

    /// Sends `SIGTERM` without waiting.
    ///
    /// # Panics
    /// If the node is not running.
    pub fn terminate(&self) {
        kill_process(self.pid(), Signal::TERM).expect("terminate");
    }

    /// Sends `SIGTERM`, waits for the process to exit, and returns its exit code.
    ///
    /// # Panics
    /// On timeout.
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
        let status: ExitStatus = eventually("the process exits", PROCESS_TIMEOUT, || {
            let child = self.child.as_mut().expect("the node is running");
            child.try_wait().expect("wait").ok_or_else(|| "still running".to_owned())
        });
        self.child = None;
        status
            .code()
            .unwrap_or_else(|| panic!("{} was killed ({status}):\n{}", self.name, self.log()))
    }

    /// Whether the process is running.
    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|c| matches!(c.try_wait(), Ok(None)))
    }

    /// The node's output, across all of its restarts.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Fetches and parses `/status`.
    ///
    /// # Errors
    /// If the request fails or the response cannot be parsed.
    pub fn view(&self) -> Result<View, String> {
        serde_json::from_value(self.get("/status")?.1).map_err(|e| format!("{}: {e}", self.name))
    }

    /// Sends `GET path` with the admin token. Returns the status code and the JSON body.
    ///
    /// # Errors
    /// If the request fails.
    pub fn get(&self, path: &str) -> Result<(u16, Value), String> {
        let url = format!("http://{}{path}", self.http()?);
        let token = fs::read_to_string(self.data.join("admin.token")).unwrap_or_default();
        let fetched = self.namespace.inside(|| fetch(&url, token.trim()));
        let (code, body) = fetched.map_err(|e| self.error_with_name(&e))?;
        let json = serde_json::from_str(&body).unwrap_or(Value::String(body));
        Ok((code, json))
    }

    /// Reads the first `count` server-sent events from `/events` as (id, data) pairs. Calls `after_first`
    /// after the first event.
    ///
    /// # Errors
    /// If the stream fails or ends early.
    pub fn events(
        &self,
        count: usize,
        after_first: impl FnOnce() + Send,
    ) -> Result<Vec<(String, Value)>, String> {
        let url = format!("http://{}/events", self.http()?);
        self.namespace
            .inside(|| read_events(&url, count, after_first))
            .map_err(|e| self.error_with_name(&e))
    }

    /// Sends raw bytes to the HTTP port and reads until the connection closes or is idle for
    /// `timeout`.
    ///
    /// # Errors
    /// If the connection cannot be opened.
    pub fn exchange(&self, request: &[u8], timeout: Duration) -> Result<String, String> {
        let address = self.http()?;
        self.namespace
            .inside(|| send_raw(&address, request, timeout))
            .map_err(|e| self.error_with_name(&e))
    }

    /// Opens `count` connections to the HTTP port, sends `request` on each, and returns them open.
    ///
    /// # Errors
    /// If a connection cannot be opened or written to.
    pub fn connections(&self, count: usize, request: &[u8]) -> Result<Vec<TcpStream>, String> {
        let address = self.http()?;
        let open = || {
            let mut stream = TcpStream::connect(&address)?;
            stream.write_all(request)?;
            Ok::<_, std::io::Error>(stream)
        };
        let open = || (0..count).map(|_| open()).collect::<Result<_, _>>();
        self.namespace.inside(open).map_err(|e| self.error_with_name(&e.to_string()))
    }

    /// The `IP:PORT` of the native client protocol.
    ///
    /// # Errors
    /// If the running process has not published the address in `node.json`.
    pub fn client(&self) -> Result<String, String> {
        self.listen_address("client")
    }

    /// The `IP:PORT` of the HTTP API.
    ///
    /// # Errors
    /// If the running process has not published the address in `node.json`.
    pub fn http(&self) -> Result<String, String> {
        self.listen_address("http")
    }

    fn listen_address(&self, key: &str) -> Result<String, String> {
        let file = self.data.join("node.json");
        let text = fs::read_to_string(file).map_err(|e| self.error_with_name(&e.to_string()))?;
        let json: Value =
            serde_json::from_str(&text).map_err(|e| self.error_with_name(&e.to_string()))?;
        let pid = self.child.as_ref().map(Child::id).map(u64::from);
        if json["pid"].as_u64() != pid {
            return Err(self.error_with_name("node.json was written by an earlier process"));
        }
        json[key]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| self.error_with_name(&format!("node.json has no {key} address")))
    }

    fn error_with_name(&self, message: &str) -> String {
        format!("{}: {message}", self.name)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("---- {} ----\n{}", self.name, self.log());
        }
    }
}

fn agent(timeout: Duration) -> ureq::Agent {
    ureq::Agent::config_builder()
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .proxy(None)
        .build()
        .new_agent()
}

fn fetch(url: &str, token: &str) -> Result<(u16, String), String> {
    let request = agent(Duration::from_secs(20)).get(url);
    let request = request.header("authorization", format!("Bearer {token}"));
    let mut response = request.call().map_err(|e| format!("{url}: {e}"))?;
    let body = response.body_mut().read_to_string().map_err(|e| format!("{url}: {e}"))?;
    Ok((response.status().as_u16(), body))
}

fn send_raw(address: &str, request: &[u8], timeout: Duration) -> Result<String, String> {
    let mut stream = TcpStream::connect(address).map_err(|e| e.to_string())?;
    stream.set_read_timeout(Some(timeout)).map_err(|e| e.to_string())?;
    // The server may reject the request and close the connection before reading all of it.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    let mut part = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut part) {
        response.extend_from_slice(&part[..read]);
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

fn read_events(
    url: &str,
    count: usize,
    after_first: impl FnOnce(),
) -> Result<Vec<(String, Value)>, String> {
    use std::io::{BufRead, BufReader};
    let response = agent(PROCESS_TIMEOUT).get(url).call().map_err(|e| format!("{url}: {e}"))?;
    let (mut events, mut after_first) = (Vec::new(), Some(after_first));
    let mut id = String::new();
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line.map_err(|e| e.to_string())?;
        if let Some(text) = line.strip_prefix("id: ") {
            id = text.to_owned();
        } else if let Some(text) = line.strip_prefix("data: ") {
            let data = serde_json::from_str(text).map_err(|e| e.to_string())?;
            events.push((id.clone(), data));
            after_first.take().into_iter().for_each(|after_first| after_first());
            if events.len() == count {
                return Ok(events);
            }
        }
    }
    Err(format!("{url} ended after {} events", events.len()))
}
