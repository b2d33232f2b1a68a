//! A running `quorate proxy`.

use std::fs;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::lab::Lab;
use crate::wait::eventually;

/// The read timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// A `quorate proxy` process on host 1, listening on an ephemeral port. Dropping it kills the
/// process.
#[derive(Debug)]
pub struct Proxy {
    child: Child,
    /// Kept open so that the proxy's writes to standard output do not fail.
    _stdout: BufReader<ChildStdout>,
    /// The `IP:PORT` that the proxy listens on.
    pub address: String,
    log: PathBuf,
}

impl Proxy {
    /// Starts a proxy with `flags` and waits until it is listening.
    ///
    /// # Panics
    /// If the proxy does not start.
    #[must_use]
    pub fn start(lab: &Lab, name: &str, flags: &[&str]) -> Self {
        let log = lab.path(&format!("{name}.log"));
        let mut command = lab.command(1, &["proxy", "--listen", "127.0.0.1:0"]);
        command.args(flags).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child =
            command.stderr(File::create(&log).expect("a log")).spawn().expect("quorate runs");
        let mut stdout = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut line = String::new();
        stdout.read_line(&mut line).expect("a line");
        let address = line.trim().rsplit('/').next().unwrap_or_default().to_owned();
        let text = || fs::read_to_string(&log).unwrap_or_default();
        assert!(!address.is_empty(), "the proxy did not start: {}", text());
        Self { child, _stdout: stdout, address, log }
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
    ///
    /// # Panics
    /// If the proxy is not running.
    pub fn terminate(&self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("an id");
        kill_process(pid, Signal::TERM).expect("signalled");
    }

    /// Waits for the process to exit and returns its exit code, or `NotNeeded` if a signal killed it.
    ///
    /// # Panics
    /// On timeout.
    pub fn exit_code(&mut self) -> Option<i32> {
        eventually("the proxy exits", Duration::from_secs(30), || {
            match self.child.try_wait().map_err(|error| error.to_string())? {
                Some(status) => Ok(status.code()),
                None => Err(self.log()),
            }
        })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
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
    let failed = |error: std::io::Error| error.to_string();
    let mut stream = TcpStream::connect(address).map_err(failed)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).map_err(failed)?;
    let authorization = match authorization {
        "" => String::new(),
        value => format!("authorization: {value}\r\n"),
    };
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n{authorization}\
         content-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).map_err(failed)?;
    // A server that rejects a large body may close the connection before reading all of it.
    let _ = stream.write_all(body.as_bytes());
    let mut response = Vec::new();
    let read = stream.read_to_end(&mut response);
    let response = String::from_utf8_lossy(&response).into_owned();
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    let code = code.ok_or_else(|| format!("no response: {read:?} {response}"))?;
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok((code, body.to_owned()))
}
