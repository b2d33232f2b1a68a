//! A running `quorate proxy`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::http::{JSON_CONTENT, format_request, parse_status, send_raw};
use crate::lab::Lab;
use crate::node::PROCESS_TIMEOUT;
use crate::process::Process;

/// The read timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// A `quorate proxy` process on host 1, listening on an ephemeral port. Dropping it kills the
/// process.
#[derive(Debug)]
pub struct Proxy {
    process: Process,
    /// Kept open so that the proxy's writes to standard output do not fail.
    _stdout: BufReader<ChildStdout>,
    /// The `IP:PORT` that the proxy listens on.
    pub address: String,
    log: PathBuf,
}

impl Proxy {
    /// Starts a proxy with `flags` and waits until it is listening.
    #[must_use]
    pub fn start(lab: &Lab, name: &str, flags: &[&str]) -> Self {
        Self::start_binary(lab, crate::quorate(), name, flags)
    }

    /// Like [`Proxy::start`], with another build.
    #[must_use]
    pub fn start_binary(lab: &Lab, binary: &Path, name: &str, flags: &[&str]) -> Self {
        let log = lab.path(&format!("{name}.log"));
        let mut command = lab.program_command(1, binary);
        command.args(["proxy", "--listen", "127.0.0.1:0"]);
        command.args(flags).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = Process::spawn(command.stderr(File::create(&log).expect("a log")));
        let mut stdout = BufReader::new(process.child.stdout.take().expect("a pipe"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("a line");
        let address = line.trim().rsplit('/').next().unwrap_or_default().to_owned();
        let text = || fs::read_to_string(&log).unwrap_or_default();
        assert!(!address.is_empty(), "the proxy did not start: {}", text());
        Self { process, _stdout: stdout, address, log }
    }

    /// The id of the proxy's process.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.child.id()
    }

    /// The proxy's log output.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends a request to the proxy from its own host; see [`exchange`].
    ///
    /// # Errors
    /// If no response arrives.
    pub fn send(
        &self,
        lab: &Lab,
        method: &str,
        path: &str,
        authorization: &str,
        body: &str,
    ) -> Result<(u16, String), String> {
        lab.inside(1, || exchange(&self.address, method, path, authorization, body))
    }

    /// Sends `SIGTERM` without waiting.
    pub fn terminate(&self) {
        self.process.signal(Signal::TERM);
    }

    /// Waits for the process to exit and returns its exit code, or `None` if a signal killed it.
    pub fn exit_code(&mut self) -> Option<i32> {
        self.process.await_exit(PROCESS_TIMEOUT).code()
    }
}

/// Sends one HTTP request on a new connection, without retries. An empty `authorization` omits that
/// header. Returns the status code and the body.
///
/// # Errors
/// If no response arrives.
pub fn exchange(
    address: &str,
    method: &str,
    path: &str,
    authorization: &str,
    body: &str,
) -> Result<(u16, String), String> {
    let mut headers = format!("host: localhost\r\n{JSON_CONTENT}");
    if !authorization.is_empty() {
        headers += &format!("authorization: {authorization}\r\n");
    }
    let request = format_request(method, path, &headers, body);
    let (code, response) = parse_status(send_raw(address, request.as_bytes(), RESPONSE_TIMEOUT)?)?;
    Ok((code, response.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_owned()))
}
