//! Blocking HTTP client that CLI commands use to call a running node, authenticated as a user or
//! with the node's admin token.

mod credentials;
mod local;
mod socket;
mod way;

use std::io::{self, ErrorKind};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::Agent;
use ureq::http::{Response, StatusCode};

use crate::cli::Target;
use crate::exit::Failure;
use crate::http::OWNER_AWAY;
use credentials::Authorization;
pub(crate) use credentials::{asked, token_of};
pub(crate) use local::local_node_options;
use socket::Connected;
use way::Way;
pub(crate) use way::{reached, running};

/// Default response timeout.
const ANSWER_MAX_WAIT: Duration = Duration::from_secs(10);
/// Timeout for a graceful shutdown or a change that must be committed.
const COMMAND_MAX_WAIT: Duration = Duration::from_secs(60);

type Sent = Result<Response<ureq::Body>, ureq::Error>;

/// An HTTP client for one running node.
pub(crate) struct Client {
    url: String,
    authorization: Authorization,
    agent: Agent,
    connected: Connected,
    /// The address or data directory as the user specified it, for messages.
    pub(crate) at: String,
}

/// A backup download in progress.
pub(crate) struct Download<R> {
    /// Index of the last log entry included in the backup.
    pub(crate) lsn: u64,
    pub(crate) bytes: u64,
    /// The node could not confirm that its copy includes every acknowledged write.
    pub(crate) may_lack_writes: bool,
    pub(crate) body: R,
}

impl Client {
    /// Resolves `target` to a node address and credentials.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if no node is running there; [`Failure::Usage`] for an unusable file or
    /// address.
    pub(crate) fn find(target: &Target) -> Result<Self, Failure> {
        let way = match &target.http {
            Some(address) => Way::to(address, target)?,
            None => Way::in_directory(&target.data)?,
        };
        let authorization = credentials::authorization(target, way.local)?;
        let config = Agent::config_builder()
            .timeout_connect(Some(Duration::from_secs(3)))
            .http_status_as_error(false)
            .proxy(None)
            // Nodes never redirect, and following a redirect could leak the credentials.
            .max_redirects(0)
            .tls_config(way.tls(target)?)
            .build();
        let (agent, connected) = socket::agent(config);
        Ok(Self { url: way.url, authorization, agent, connected, at: way.at })
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if the node is unreachable, [`Failure::Refused`] for an error response.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.get_within(path, ANSWER_MAX_WAIT)
    }

    /// Probes `/readyz`.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if the node does not respond, [`Failure::NoQuorum`] if it is not ready.
    pub(crate) fn check_ready(&self) -> Result<(), Failure> {
        let request = self.agent.get(format!("{}/readyz", self.url));
        let request = request.config().timeout_global(Some(ANSWER_MAX_WAIT)).build();
        let mut response =
            request.call().map_err(|error| Failure::NoNode(self.unreached(&error).to_string()))?;
        if response.status().is_success() {
            return Ok(());
        }
        let reason = response.body_mut().read_to_string().unwrap_or_default();
        Err(Failure::NoQuorum(format!("the node at {} is not ready: {}", self.at, reason.trim())))
    }

    /// Like [`Client::get`], with a custom timeout.
    ///
    /// # Errors
    /// See [`Client::get`].
    pub(crate) fn get_within<T: DeserializeOwned>(
        &self,
        path: &str,
        wait: Duration,
    ) -> Result<T, Failure> {
        let mut request = self.agent.get(format!("{}{path}", self.url));
        if let Some(authorization) = self.authorization.header() {
            request = request.header("authorization", authorization);
        }
        let request = request.config().timeout_global(Some(wait)).build();
        self.read(request.call())
    }

    /// Sends an authenticated POST request and parses the JSON response.
    ///
    /// # Errors
    /// See [`Client::get`]. Also [`Failure::OutcomeUnknown`] if the connection is lost.
    pub(crate) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Failure> {
        self.read(self.send("making changes", path, body, COMMAND_MAX_WAIT)?)
    }

    /// Starts downloading a backup.
    ///
    /// # Errors
    /// See [`Client::get`].
    pub(crate) fn download(&self, path: &str) -> Result<Download<impl io::Read + use<>>, Failure> {
        let authorization = self.authorized("a backup")?;
        let request = self.agent.get(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let response = request.call().map_err(|error| self.unreached(&error))?;
        if !response.status().is_success() {
            self.read::<serde_json::Value>(Ok(response))?;
            return Err(Failure::Refused(format!(
                "the node at {} did not return a backup",
                self.at
            )));
        }
        let header =
            |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let number = |name: &str| header(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        let (lsn, bytes) = (number("x-quorate-lsn"), number("content-length"));
        let may_lack_writes = header("x-quorate-may-lack-writes") == Some("true");
        Ok(Download { lsn, bytes, may_lack_writes, body: response.into_body().into_reader() })
    }

    /// Uploads a file and waits for the response, with no overall timeout.
    ///
    /// # Errors
    /// See [`Client::sql`].
    pub(crate) fn upload<T: DeserializeOwned>(
        &self,
        path: &str,
        file: &mut impl io::Read,
    ) -> Result<T, Failure> {
        let authorization = self.authorized("a restore")?;
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let request = request.header("content-type", "application/vnd.sqlite3");
        // A node that refuses the request closes the connection. Wait for its verdict before
        // sending the body, or a write error would hide the reason.
        let request = request.header("expect", "100-continue");
        let request = request.config().timeout_await_100(Some(ANSWER_MAX_WAIT)).build();
        self.outcome(request.send(ureq::SendBody::from_reader(file)))
    }

    /// Runs SQL with a server-side timeout of `seconds`.
    ///
    /// # Errors
    /// See [`Client::post`]. Also [`Failure::NoQuorum`] if the shard is unavailable,
    /// [`Failure::OutcomeUnknown`] if the write may have been applied, and [`Failure::Done`] if it
    /// was applied but on too few copies.
    pub(crate) fn sql<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        seconds: u64,
    ) -> Result<T, Failure> {
        let wait = Duration::from_secs(seconds).saturating_add(ANSWER_MAX_WAIT);
        self.outcome(self.send("SQL", path, body, wait.max(COMMAND_MAX_WAIT))?)
    }

    /// Sends a POST request for an operation that may take up to `seconds`.
    ///
    /// # Errors
    /// See [`Client::sql`].
    pub(crate) fn slow<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        seconds: u64,
    ) -> Result<T, Failure> {
        let wait = Duration::from_secs(seconds).saturating_add(ANSWER_MAX_WAIT);
        self.outcome(self.send("this operation", path, body, wait)?)
    }

    fn outcome<T: DeserializeOwned>(&self, sent: Sent) -> Result<T, Failure> {
        let (code, text) = self.received(sent)?;
        if code.is_success() {
            return self.understood(&text);
        }
        let told: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let word = |name: &str| told.get(name).and_then(|value| value.as_str()).unwrap_or_default();
        let said = match word("error") {
            "" => format!("the node at {} returned {code}", self.at),
            said => said.to_owned(),
        };
        Err(match (code.as_u16(), word("outcome")) {
            _ if word("kind") == OWNER_AWAY => Failure::OwnerAway(said),
            (401 | 403 | 429, "") => Failure::NotAllowed(said),
            (503, _) => Failure::NoQuorum(said),
            (_, "unknown") => Failure::OutcomeUnknown(said),
            (_, "done") => Failure::Done(format!("{said}. The write was applied; do not retry it")),
            _ => Failure::Refused(said),
        })
    }

    fn authorized(&self, what: &str) -> Result<&str, Failure> {
        let at = &self.at;
        let give =
            "pass a token with QUORATE_TOKEN, --token or --token-file, or a user name with --user";
        match &self.authorization {
            Authorization::Header(header) => Ok(header),
            Authorization::Nothing => Err(Failure::NotAllowed(format!(
                "{what} at {at} requires authentication: {give}. On the node's host, --data is \
                 sufficient"
            ))),
            Authorization::Unread(why) => Err(Failure::NotAllowed(format!(
                "{what} at {at} requires the node's admin token, which cannot be read: {why}. Run \
                 the command as the node's OS user, or {give}"
            ))),
        }
    }

    /// Sends an authenticated POST request. `what` names the operation in the error for missing
    /// credentials.
    fn send(
        &self,
        what: &str,
        path: &str,
        body: &impl Serialize,
        wait: Duration,
    ) -> Result<Sent, Failure> {
        let authorization = self.authorized(what)?;
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let request = request.config().timeout_global(Some(wait)).build();
        Ok(request.send_json(body))
    }

    fn received(&self, answer: Sent) -> Result<(StatusCode, String), Failure> {
        let mut response = answer.map_err(|error| self.unreached(&error))?;
        let body = response.body_mut().read_to_string().map_err(|error| self.unreached(&error))?;
        Ok((response.status(), body))
    }

    fn understood<T: DeserializeOwned>(&self, body: &str) -> Result<T, Failure> {
        serde_json::from_str(body).map_err(|error| {
            let at = &self.at;
            Failure::Refused(format!(
                "invalid response from {at}, which may not be a Quorate node: {error}"
            ))
        })
    }

    fn read<T: DeserializeOwned>(&self, answer: Sent) -> Result<T, Failure> {
        let (code, body) = self.received(answer)?;
        if code.is_success() {
            return self.understood(&body);
        }
        let error: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
        let said = error.get("error").and_then(|e| e.as_str()).unwrap_or("no reason given");
        let said = format!("the node at {} returned {code}: {said}", self.at);
        Err(match code.as_u16() {
            401 if self.authorization.header().is_none() => {
                let unread = match &self.authorization {
                    Authorization::Unread(why) => {
                        format!("; cannot read the node's admin token: {why}")
                    }
                    Authorization::Header(_) | Authorization::Nothing => String::new(),
                };
                Failure::NotAllowed(format!(
                    "{said} (use QUORATE_TOKEN, --token, --token-file or --user{unread})"
                ))
            }
            401 | 403 | 429 => Failure::NotAllowed(said),
            _ => Failure::Refused(said),
        })
    }

    fn unreached(&self, error: &ureq::Error) -> Failure {
        let at = &self.at;
        if let Some(failure) = way::insecure(at, &self.url, error) {
            return failure;
        }
        match error {
            ureq::Error::Io(e) if e.kind() == ErrorKind::ConnectionRefused => Failure::NoNode(
                format!("cannot connect to a node at {at}: connection refused by {}", self.url),
            ),
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => Failure::Usage(format!(
                "invalid --http address {at}: expected http://HOST:PORT or https://HOST:PORT"
            )),
            // Nothing was sent. The error kind cannot show this, because the same kinds also occur
            // on established connections.
            _ if matches!(error, ureq::Error::HostNotFound) || !self.connected.is_so() => {
                Failure::NoNode(format!("cannot connect to a node at {at}: {error}"))
            }
            _ => Failure::OutcomeUnknown(format!(
                "incomplete response from the node at {at}: {error}; it may be shutting down or \
                 overloaded"
            )),
        }
    }
}
