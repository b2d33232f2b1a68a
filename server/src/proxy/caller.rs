//! Runs the requests of one proxy client on the cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use quorate_core::NodeId;
use quorate_core::client::Layout;
use quorate_core::sql::{
    Consistency, Op, Reply, RequestError, SqlError, SqlErrorKind, Request, Statement,
    Transaction,
};
use quorate_io::client::{
    Client, ClientResponse, ClusterView, Error, Options, ReadConsistency, RequestKind,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::pool::TokenKey;
use super::{Proxy, ProxyState};
use crate::auth::AuthRejection;
use crate::http::backend::{BackendError, BackendResponse};
use crate::timeouts::ClientTimeouts;

/// Delay between attempts to resolve the servers' host names.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for checking whether a database that is missing from the layout exists.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of the proxy, identified by a token that the cluster validates.
#[derive(Clone)]
pub(crate) struct ProxyCaller {
    proxy: Proxy,
    token_key: TokenKey,
    token: Option<Arc<str>>,
    /// The shard for requests that name none, instead of `main`.
    default_shard: Option<Arc<str>>,
}

impl ProxyCaller {
    pub(super) fn new(proxy: Proxy, token: Option<Arc<str>>) -> Self {
        Self { proxy, token_key: TokenKey::of(token.as_deref()), token, default_shard: None }
    }

    /// A caller without a listening proxy, which uses the connected `client` that was created from
    /// `options`.
    pub(crate) fn standalone(options: Options, client: Client) -> std::io::Result<Self> {
        let timeouts = ClientTimeouts::with_request(options.timeout);
        let proxy = ProxyState::new(options, None, timeouts, watch::channel(false).1)?;
        let caller = Self::new(Arc::clone(&proxy), proxy.default_token.clone());
        proxy.pool.insert(caller.token_key, client);
        Ok(caller)
    }

    /// Returns a clone of this caller that uses `shard` for requests that name none.
    pub(crate) fn with_default_shard(&self, shard: Option<&str>) -> Self {
        Self { default_shard: shard.map(Into::into), ..self.clone() }
    }

    pub(crate) fn token_key(&self) -> TokenKey {
        self.token_key
    }

    /// How long a request may wait without making progress.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.proxy.timeouts.request()
    }

    /// The proxy's ID, as used in batons.
    pub(crate) fn proxy(&self) -> NodeId {
        self.proxy.id
    }

    /// The server's name, or its short ID if the name is unknown.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        if node == self.proxy.id {
            return "this proxy".to_owned();
        }
        match self.proxy.pool.existing(self.token_key) {
            Some(client) => client.layout().name_of(node),
            None => node.short(),
        }
    }

    /// Runs a request within its timeout. A write is applied exactly once, even if it has to be
    /// resent.
    pub(crate) async fn sql(&self, request: Request) -> BackendResponse {
        let is_write = !matches!(request.kind, Op::Read(_));
        let is_step = matches!(request.kind, Op::Step(_));
        let (result, shard) = match self.run(request).await {
            Ok(ClientResponse { transaction: Some(transaction), shard, .. }) => {
                (Ok(Reply::Began { transaction }), shard)
            }
            Ok(ClientResponse { rows, shard, .. }) if is_step => {
                (Ok(Reply::Stepped { rows, error: None }), shard)
            }
            Ok(ClientResponse { position, shard, rows, .. }) => {
                (Ok(Reply::Done { at: position, rows }), shard)
            }
            Err(error) => match self.to_backend_error(error, is_write) {
                BackendError::Shard(RequestError::Sql(error)) if is_step => {
                    (Ok(Reply::Stepped { rows: Vec::new(), error: Some(error) }), None)
                }
                backend_error => (Err(backend_error), None),
            },
        };
        BackendResponse { result, shard }
    }

    async fn run(&self, request: Request) -> Result<ClientResponse, Error> {
        let Request { database, shard, transaction, kind, timeout } = request;
        let deadline = Instant::now() + timeout;
        let kind =
            client_kind(kind, self.proxy.pool.default_consistency()).map_err(Error::Shard)?;
        let client = self.client(deadline).await?.database(&database);
        let shard = shard.as_deref().or(self.default_shard.as_deref());
        let client = shard.map_or(client.clone(), |shard| client.shard(shard));
        let remaining = deadline.saturating_duration_since(Instant::now());
        client.timeout(remaining).run_raw(transaction.into_statements(), kind).await
    }

    /// Returns the cluster client for this token. It may not be connected yet.
    async fn client(&self, deadline: Instant) -> Result<Client, Error> {
        let mut last_error = "still resolving the servers' host names".to_owned();
        loop {
            let client = self.proxy.pool.client(self.token_key, self.token.as_deref());
            match timeout_at(deadline, client).await {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(error)) => last_error = error.to_string(),
                Err(_) => return Err(Error::TimedOut { last_error }),
            }
            let retry_at = Instant::now() + RESOLVE_RETRY_DELAY;
            if retry_at >= deadline {
                tokio::time::sleep_until(deadline).await;
                return Err(Error::TimedOut { last_error });
            }
            tokio::time::sleep_until(retry_at).await;
        }
    }

    fn to_backend_error(&self, error: Error, is_write: bool) -> BackendError {
        match error {
            Error::Sql(error) => RequestError::Sql(error).into(),
            Error::Shard(error) => error.into(),
            Error::Busy => RequestError::Busy.into(),
            Error::TooLarge { .. } => {
                let (kind, message) = (SqlErrorKind::TooLarge, error.to_string());
                RequestError::Sql(SqlError { kind, code: 0, message, statement: 0 }).into()
            }
            Error::TimedOut { last_error } => {
                BackendError::TimedOut(self.with_seed_servers(last_error))
            }
            Error::OutcomeUnknown { last_error } => {
                BackendError::OutcomeUnknown(self.with_seed_servers(last_error))
            }
            Error::Refused(reason) => BackendError::Unauthenticated(reason),
            Error::PermissionDenied(reason) if self.token_key.is_anonymous() => {
                BackendError::Unauthenticated(format!(
                    "{reason}, sent as `Authorization: Bearer TOKEN`"
                ))
            }
            Error::PermissionDenied(reason) => BackendError::PermissionDenied(reason),
            Error::Closed | Error::Column(_) | Error::NotOneRow(_) if is_write => {
                BackendError::OutcomeUnknown(error.to_string())
            }
            Error::Closed | Error::Column(_) | Error::NotOneRow(_) => {
                BackendError::TimedOut(error.to_string())
            }
        }
    }

    fn unreachable_message(&self, client: &Client) -> String {
        let problems = client.view().connection_errors();
        self.with_seed_servers(format!("no server is reachable; {problems}"))
    }

    /// Appends the seed servers to the error `last` if no server is connected.
    fn with_seed_servers(&self, last: String) -> String {
        let client = self.proxy.pool.existing(self.token_key);
        match client.is_some_and(|client| client.watch().borrow().current_server.is_some()) {
            true => last,
            false => format!("{last}; the configured servers are {}", self.proxy.pool.servers()),
        }
    }

    /// Waits until the cluster has accepted this token, and returns the layout.
    ///
    /// # Errors
    /// The token was rejected, or no server was reachable within `timeout`.
    pub(crate) async fn authenticate(
        &self,
        timeout: Duration,
    ) -> Result<Arc<Layout>, AuthRejection> {
        let deadline = Instant::now() + timeout;
        let client = match self.client(deadline).await {
            Ok(client) => client,
            Err(error) => return Err(to_rejection(&self.to_backend_error(error, false))),
        };
        let mut view = client.watch();
        let decided =
            |view: &ClusterView| view.rejection_reason.is_some() || view.layout.cluster.is_some();
        if let Ok(Ok(view)) = timeout_at(deadline, view.wait_for(decided)).await {
            return match &view.rejection_reason {
                Some(reason) => Err(to_rejection(&BackendError::Unauthenticated(reason.clone()))),
                None => Ok(Arc::clone(&view.layout)),
            };
        }
        Err(to_rejection(&BackendError::TimedOut(self.unreachable_message(&client))))
    }

    /// Whether the cluster is known to reject this token.
    pub(crate) fn is_rejected(&self) -> bool {
        let client = self.proxy.pool.existing(self.token_key);
        client.is_some_and(|client| client.watch().borrow().rejection_reason.is_some())
    }

    /// Waits until `deadline` for a connection to a server. Returns the reason if there is none.
    pub(super) async fn disconnected_reason(&self, deadline: Instant) -> Option<String> {
        let client = self.client(deadline).await.ok()?;
        let mut view = client.watch();
        let connected =
            timeout_at(deadline, view.wait_for(|view| view.current_server.is_some())).await;
        (!matches!(connected, Ok(Ok(_)))).then(|| self.unreachable_message(&client))
    }

    /// Returns the cluster client once the cluster has accepted this token.
    pub(super) async fn authenticated_client(
        &self,
        timeout: Duration,
    ) -> Result<Client, AuthRejection> {
        self.authenticate(timeout).await?;
        let client = self.client(Instant::now() + timeout).await;
        client.map_err(|error| to_rejection(&self.to_backend_error(error, false)))
    }

    /// Asks the cluster whether `database` exists.
    ///
    /// # Errors
    /// The token was rejected, or no server responded.
    pub(crate) async fn database_exists(&self, database: &str) -> Result<bool, AuthRejection> {
        let request = Request {
            database: database.to_owned(),
            shard: None,
            transaction: Transaction::new(vec![Statement::new("SELECT 1")]),
            kind: Op::Read(Consistency::Local),
            timeout: LOOKUP_TIMEOUT,
        };
        match self.sql(request).await.result {
            Err(BackendError::Shard(RequestError::UnknownDatabase { .. })) => Ok(false),
            Err(error @ (BackendError::Unauthenticated(_) | BackendError::TimedOut(_))) => {
                Err(to_rejection(&error))
            }
            // Any other error means that it exists. The real request will report that error.
            _ => Ok(true),
        }
    }
}

/// Converts a request kind to the client library's. `default` is the default read consistency.
fn client_kind(kind: Op, default: ReadConsistency) -> Result<RequestKind, RequestError> {
    let read = RequestKind::Read;
    Ok(match kind {
        Op::Write => RequestKind::Write,
        Op::Read(Consistency::Local) => read(ReadConsistency::Local),
        Op::Read(Consistency::Linearizable) => read(ReadConsistency::Linearizable),
        Op::Read(Consistency::AsConfigured) => read(default),
        Op::Read(Consistency::Since(token)) => read(ReadConsistency::Since(token)),
        Op::Begin => RequestKind::Begin,
        Op::Step(id) => RequestKind::Step(id),
        // The client library adds its own idempotency key.
        Op::Finish(id, None) => RequestKind::Finish(id),
        Op::Rollback(id) => RequestKind::Abandon(id),
        Op::Read(Consistency::AtLeast(_) | Consistency::LinearizableAtLeast(_))
        | Op::Finish(_, Some(_))
        | Op::IdempotentWrite(_)
        | Op::OpenSession => {
            return Err(RequestError::Unavailable(
                "the proxy forwards only SQL requests".to_owned(),
            ));
        }
    })
}

fn to_rejection(error: &BackendError) -> AuthRejection {
    let status = match error {
        BackendError::Unauthenticated(_) => StatusCode::UNAUTHORIZED,
        BackendError::PermissionDenied(_) => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    AuthRejection::new(status, error.to_string())
}

#[cfg(test)]
mod tests {
    use quorate_core::sql::ConsistencyToken;
    use quorate_core::sql::Position;
    use quorate_core::{DatabaseId, LogId};

    use super::*;

    fn caller(token: Option<&str>) -> ProxyCaller {
        let options = Options::new(vec![("a.invalid".to_owned(), 7), ("127.0.0.1".to_owned(), 1)]);
        let proxy =
            ProxyState::new(options, None, Default::default(), watch::channel(false).1).unwrap();
        ProxyCaller::new(proxy, token.map(Into::into))
    }

    #[test]
    fn read_consistency_is_passed_to_client() {
        let token =
            ConsistencyToken { database: DatabaseId(7), log: LogId(3), at: Position::default() };
        for (given, expected) in [
            (Consistency::AsConfigured, ReadConsistency::Session),
            (Consistency::Local, ReadConsistency::Local),
            (Consistency::Linearizable, ReadConsistency::Linearizable),
            (Consistency::Since(token), ReadConsistency::Since(token)),
        ] {
            let kind = client_kind(Op::Read(given), ReadConsistency::Session);
            assert_eq!(kind, Ok(RequestKind::Read(expected)));
        }
        let configured = Op::Read(Consistency::AsConfigured);
        let kind = client_kind(configured, ReadConsistency::Local);
        assert_eq!(kind, Ok(RequestKind::Read(ReadConsistency::Local)));
        assert_eq!(client_kind(Op::Write, ReadConsistency::Local), Ok(RequestKind::Write));
        assert!(client_kind(Op::OpenSession, ReadConsistency::Session).is_err());
    }

    #[test]
    fn errors_preserve_outcome_and_list_seed_servers() {
        let (named, anonymous) = (caller(Some("token")), caller(None));
        let denied = || Error::PermissionDenied("it writes".to_owned());
        let error = named.to_backend_error(denied(), true);
        assert!(matches!(error, BackendError::PermissionDenied(_)));
        let error = anonymous.to_backend_error(denied(), true);
        assert!(matches!(error, BackendError::Unauthenticated(_)));
        let timed_out = || Error::TimedOut { last_error: "no server is reachable".to_owned() };
        let message = named.to_backend_error(timed_out(), true).to_string();
        assert!(message.contains("a.invalid:7, 127.0.0.1:1"), "{message}");
        let unknown = Error::OutcomeUnknown { last_error: "no server has answered".to_owned() };
        assert!(matches!(named.to_backend_error(unknown, true), BackendError::OutcomeUnknown(_)));
        // The write may have been sent before the client shut down.
        let error = named.to_backend_error(Error::Closed, true);
        assert!(matches!(error, BackendError::OutcomeUnknown(_)));
        assert!(matches!(named.to_backend_error(Error::Closed, false), BackendError::TimedOut(_)));
        let large = named.to_backend_error(Error::TooLarge { bytes: 9, max: 5 }, true);
        assert!(matches!(large, BackendError::Shard(RequestError::Sql(_))), "{large:?}");
    }

    #[tokio::test]
    async fn request_without_server_times_out_unapplied() {
        let request = Request {
            database: "demo".to_owned(),
            shard: None,
            transaction: Transaction::new(vec![Statement::new("DELETE FROM t")]),
            kind: Op::Write,
            timeout: Duration::from_millis(300),
        };
        let began = Instant::now();
        let response = caller(Some("token")).sql(request).await;
        let elapsed = began.elapsed();
        assert!(matches!(response.result, Err(BackendError::TimedOut(_))), "{:?}", response.result);
        assert!(
            elapsed >= Duration::from_millis(300) && elapsed < Duration::from_secs(3),
            "{elapsed:?}"
        );
    }
}
