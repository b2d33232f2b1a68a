//! Blocking HTTP client that CLI commands use to call a running node, authenticated as a user or
//! with the node's admin token.

mod changes;
mod credentials;
mod endpoint;
mod native;
mod other_port;
mod socket;

use std::io;
use std::io::ErrorKind;
use std::time::Duration;

use quorate_service::api::confirmation::{self, Hazard};
use quorate_service::api::sql::OWNER_AWAY;
use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::Agent;
use ureq::http::{Response, StatusCode};

pub(crate) use self::changes::segment;
use self::credentials::Authorization;
pub(crate) use self::credentials::prompt_for_password;
use self::endpoint::Endpoint;
pub(crate) use self::native::NativeTarget;
pub(crate) use self::native::connect_failure;
use self::socket::{ConnectedFlag, Destination};
use crate::args::Target;
use crate::exit::Failure;

/// How long to wait for a response, unless the request has a timeout of its own.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest that a node can be configured to run a statement. TCP keepalive detects a dead node.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);
/// Timeout for a graceful shutdown or a change that must be committed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for the connection to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

type HttpResult = Result<Response<ureq::Body>, ureq::Error>;

/// An HTTP client for one running node.
pub(crate) struct Client {
    url: String,
    destination: Destination,
    authorization: Authorization,
    agent: Agent,
    connected: ConnectedFlag,
    /// The hazards that its changes and uploads confirm.
    confirmed: Vec<Hazard>,
    /// The address or data directory as the user specified it, for messages.
    pub(crate) label: String,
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
        if target.cluster_url().is_some() {
            return Self::find(&native::http_target(target)?);
        }
        let endpoint = match &target.url() {
            Some(address) => Endpoint::from_address(address, target)?,
            None => Endpoint::for_data_dir(&target.data_dir())?,
        };
        let authorization = credentials::authorization(target, endpoint.local)?;
        let config = Agent::config_builder()
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .http_status_as_error(false)
            .proxy(None)
            // Nodes never redirect, and following a redirect could leak the credentials.
            .max_redirects(0)
            .tls_config(endpoint.tls(target)?)
            .build();
        let allows_plaintext = target.allow_plaintext || authorization.header().is_none();
        let destination = Destination { address: target.address, allows_plaintext };
        let (agent, connected) = socket::agent(config, destination);
        let Endpoint { url, label, .. } = endpoint;
        Ok(Self { url, destination, authorization, agent, connected, confirmed: Vec::new(), label })
    }

    /// A client for the same node, to be used by another thread.
    pub(crate) fn with_own_connections(&self) -> Self {
        let (agent, connected) = socket::agent(self.agent.config().clone(), self.destination);
        let Self { url, authorization, label, .. } = self;
        let (url, authorization, label) = (url.clone(), authorization.clone(), label.clone());
        let confirmed = self.confirmed.clone();
        Self {
            url,
            destination: self.destination,
            authorization,
            agent,
            connected,
            confirmed,
            label,
        }
    }

    /// This client, whose changes and uploads also confirm `hazards`.
    pub(crate) fn confirming(mut self, hazards: impl IntoIterator<Item = Hazard>) -> Self {
        self.confirmed.extend(hazards);
        self
    }

    fn confirmation(&self) -> String {
        Vec::from_iter(self.confirmed.iter().map(|hazard| hazard.name())).join(",")
    }

    /// Sends a GET request and parses the JSON response.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if the node is unreachable, [`Failure::Refused`] for an error response.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.get_with_timeout(path, RESPONSE_TIMEOUT)
    }

    /// Fails unless the port answers as a node does. Sends no credentials.
    fn check_is_node(&self) -> Result<(), Failure> {
        let request = self.agent.get(format!("{}/layout", self.url));
        let request = request.config().timeout_global(Some(RESPONSE_TIMEOUT)).build();
        let mut response = request.call().map_err(|error| self.transport_failure(&error))?;
        let mut challenges = response.headers().get_all("www-authenticate").iter();
        let is_node = challenges.any(|it| it == "Bearer realm=\"quorate\"")
            || response.body_mut().read_json::<native::Layout>().is_ok();
        is_node.then_some(()).ok_or_else(|| Failure::refused("belongs to another program"))
    }

    /// Probes `/readyz`.
    ///
    /// # Errors
    /// [`Failure::NoNode`] if the node does not respond, [`Failure::NoQuorum`] if it is not ready.
    pub(crate) fn check_ready(&self) -> Result<(), Failure> {
        let request = self.agent.get(format!("{}/readyz", self.url));
        let request = request.config().timeout_global(Some(RESPONSE_TIMEOUT)).build();
        let mut response =
            request.call().map_err(|error| match self.transport_failure(&error) {
                failure if matches!(error, ureq::Error::RequireHttpsOnly(_)) => failure,
                failure => Failure::NoNode(failure.to_string()),
            })?;
        if response.status().is_success() {
            return Ok(());
        }
        let reason = response.body_mut().read_to_string().unwrap_or_default();
        let (label, reason) = (&self.label, reason.trim());
        Err(Failure::NoQuorum(format!("the node at {label} is not ready: {reason}")))
    }

    /// Like [`Client::get`], with a custom timeout.
    pub(crate) fn get_with_timeout<T: DeserializeOwned>(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<T, Failure> {
        let mut request = self.agent.get(format!("{}{path}", self.url));
        if let Some(authorization) = self.authorization.header() {
            request = request.header("authorization", authorization);
        }
        let request = request.config().timeout_global(Some(timeout)).build();
        self.parse_response(request.call())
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
        self.parse_response(self.send("making changes", path, body, COMMAND_TIMEOUT)?)
    }

    /// Starts downloading a backup.
    pub(crate) fn download(&self, path: &str) -> Result<Download<impl io::Read + use<>>, Failure> {
        let authorization = self.require_auth_header("a backup")?;
        let request = self.agent.get(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let response = request.call().map_err(|error| self.transport_failure(&error))?;
        if !response.status().is_success() {
            match response.status() {
                StatusCode::SERVICE_UNAVAILABLE => self.parse_outcome(Ok(response)),
                _ => self.parse_response::<serde_json::Value>(Ok(response)),
            }?;
            let problem = format!("the node at {} did not return a backup", self.label);
            return Err(Failure::Refused(problem));
        }
        let header =
            |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
        let number = |name: &str| header(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        let (lsn, bytes) = (number("x-quorate-lsn"), number("content-length"));
        let may_lack_writes = header("x-quorate-may-lack-writes") == Some("true");
        Ok(Download { lsn, bytes, may_lack_writes, body: response.into_body().into_reader() })
    }

    /// Uploads a file and waits for the response, with no overall timeout.
    pub(crate) fn upload<T: DeserializeOwned>(
        &self,
        path: &str,
        file: &mut impl io::Read,
    ) -> Result<T, Failure> {
        let authorization = self.require_auth_header("a restore")?;
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let request = request.header("content-type", "application/vnd.sqlite3");
        let request = request.header(confirmation::HEADER, self.confirmation());
        // A node that refuses the request closes the connection. Wait for its verdict before
        // sending the body, or a write error would hide the reason.
        let request = request.header("expect", "100-continue");
        let request = request.config().timeout_await_100(Some(RESPONSE_TIMEOUT)).build();
        self.parse_outcome(request.send(ureq::SendBody::from_reader(file)))
    }

    /// Runs SQL with a server-side timeout of `seconds`.
    ///
    /// # Errors
    /// See [`Client::post`]. Also [`Failure::NoQuorum`] if the shard is unavailable,
    /// [`Failure::OutcomeUnknown`] if the write may have been applied, and
    /// [`Failure::UnderReplicated`] if it was applied but on too few copies.
    pub(crate) fn sql<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        seconds: u64,
    ) -> Result<T, Failure> {
        let timeout = Duration::from_secs(seconds).saturating_add(STATEMENT_TIMEOUT);
        self.parse_outcome(self.send("SQL", path, body, timeout)?)
    }

    /// Like [`Client::sql`], but returns the body of a successful response unread.
    pub(crate) fn sql_stream(
        &self,
        path: &str,
        body: &impl Serialize,
        seconds: u64,
    ) -> Result<ureq::Body, Failure> {
        let timeout = Duration::from_secs(seconds).saturating_add(STATEMENT_TIMEOUT);
        let response = if self.authorization == Authorization::Missing {
            // A proxy may lend its token.
            let request = self.agent.post(format!("{}{path}", self.url));
            request.config().timeout_global(Some(timeout)).build().send_json(body)
        } else {
            self.send("SQL", path, body, timeout)?
        };
        if response.as_ref().is_ok_and(|it| it.status() == StatusCode::UNAUTHORIZED) {
            self.require_auth_header("SQL")?;
        }
        match response {
            Ok(response) if response.status().is_success() => Ok(response.into_body()),
            failed => {
                self.parse_outcome::<serde_json::Value>(failed)?;
                Err(Failure::Refused(format!("invalid response from {}", self.label)))
            }
        }
    }

    /// Sends a POST request for an operation that may take up to `seconds`.
    pub(crate) fn post_with_timeout<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        seconds: u64,
    ) -> Result<T, Failure> {
        let timeout = Duration::from_secs(seconds).saturating_add(RESPONSE_TIMEOUT);
        self.parse_outcome(self.send("this operation", path, body, timeout)?)
    }

    fn parse_outcome<T: DeserializeOwned>(&self, result: HttpResult) -> Result<T, Failure> {
        let (code, text) = self.read_body(result)?;
        if code.is_success() {
            return self.parse_json(&text);
        }
        let json: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let field =
            |name: &str| json.get(name).and_then(|value| value.as_str()).unwrap_or_default();
        let message = match field("error") {
            "" => format!("the node at {} returned {code}", self.label),
            message => message.to_owned(),
        };
        Err(match (code.as_u16(), field("outcome")) {
            _ if field("kind") == OWNER_AWAY => Failure::OwnerAway(message),
            (401 | 403 | 429, "") => Failure::PermissionDenied(message),
            (503, _) => Failure::NoQuorum(message),
            (_, "unknown") | (504, "") => Failure::OutcomeUnknown(message),
            (_, "done") => Failure::UnderReplicated(format!(
                "{message}. The write was applied; do not retry it"
            )),
            _ => Failure::Refused(message),
        })
    }

    fn require_auth_header(&self, operation: &str) -> Result<&str, Failure> {
        let label = &self.label;
        let hint =
            "pass a token with QUORATE_TOKEN, --token or --token-file, or a user name with --user";
        match &self.authorization {
            Authorization::Header(header) => Ok(header),
            Authorization::Missing => Err(Failure::PermissionDenied(format!(
                "{operation} at {label} requires authentication: {hint}. On the node's host, --data \
                 is sufficient"
            ))),
            Authorization::Unreadable(reason) => Err(Failure::PermissionDenied(format!(
                "{operation} at {label} requires the node's admin token, which cannot be read: \
                 {reason}. Run the command as the node's OS user, or {hint}"
            ))),
        }
    }

    /// Sends an authenticated POST request. `operation` names the operation in the error for
    /// missing credentials.
    fn send(
        &self,
        operation: &str,
        path: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<HttpResult, Failure> {
        let authorization = self.require_auth_header(operation)?;
        let request = self.agent.post(format!("{}{path}", self.url));
        let request = request.header("authorization", authorization);
        let request = request.config().timeout_global(Some(timeout)).build();
        Ok(request.send_json(body))
    }

    fn read_body(&self, result: HttpResult) -> Result<(StatusCode, String), Failure> {
        let mut response = result.map_err(|error| self.transport_failure(&error))?;
        let body =
            response.body_mut().read_to_string().map_err(|error| self.transport_failure(&error))?;
        Ok((response.status(), body))
    }

    fn parse_json<T: DeserializeOwned>(&self, body: &str) -> Result<T, Failure> {
        serde_json::from_str(body).map_err(|error| {
            let label = &self.label;
            Failure::Refused(format!(
                "invalid response from {label}, which may not be a Quorate node: {error}"
            ))
        })
    }

    fn parse_response<T: DeserializeOwned>(&self, result: HttpResult) -> Result<T, Failure> {
        let (code, body) = self.read_body(result)?;
        if code.is_success() {
            return self.parse_json(&body);
        }
        let error: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
        let message = error.get("error").and_then(|e| e.as_str()).unwrap_or("no reason given");
        let message = format!("the node at {} returned {code}: {message}", self.label);
        Err(match code.as_u16() {
            401 if self.authorization.header().is_none() => {
                let detail = match &self.authorization {
                    Authorization::Unreadable(reason) => {
                        format!("; cannot read the node's admin token: {reason}")
                    }
                    Authorization::Header(_) | Authorization::Missing => String::new(),
                };
                Failure::PermissionDenied(format!(
                    "{message} (use QUORATE_TOKEN, --token, --token-file or --user{detail})"
                ))
            }
            401 | 403 | 429 => Failure::PermissionDenied(message),
            _ => Failure::Refused(message),
        })
    }

    fn transport_failure(&self, error: &ureq::Error) -> Failure {
        let label = &self.label;
        if let Some(failure) = endpoint::tls_failure(label, &self.url, error) {
            return failure;
        }
        match error {
            ureq::Error::RequireHttpsOnly(_) => Failure::Usage(format!(
                "nothing was sent to {label}: the credentials would cross the network unencrypted. \
                 Use https://, or on a trusted network --allow-plaintext"
            )),
            ureq::Error::Io(e) if e.kind() == ErrorKind::ConnectionRefused => Failure::NoNode(
                format!("cannot connect to a node at {label}: connection refused by {}", self.url),
            ),
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => Failure::Usage(format!(
                "invalid --url {label}: expected quorate://HOST,HOST or http[s]://HOST:PORT"
            )),
            // Nothing was sent. The error kind cannot show this, because the same kinds also occur
            // on established connections.
            _ if matches!(error, ureq::Error::HostNotFound) || !self.connected.is_set() => {
                Failure::NoNode(format!("cannot connect to a node at {label}: {error}"))
            }
            _ => Failure::OutcomeUnknown(format!(
                "incomplete response from the node at {label}: {error}; it may be shutting down or \
                 overloaded"
            )),
        }
    }
}
