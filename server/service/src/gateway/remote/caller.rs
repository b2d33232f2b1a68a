//! Runs the requests of one proxy client on the cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use quorate_client::{Client, ClusterView, Options, ReadConsistency};
use quorate_node::NodeId;
use quorate_node::client::Layout;
use quorate_node::sql::{
    Consistency, Op, Reply, Request, RequestError, Response, Statement, Statements,
};
use tokio::time::{Instant, timeout_at};

use super::Remote;
use super::pool::TokenKey;
use crate::auth::AuthRejection;
use crate::timeouts::ClientTimeouts;

/// Delay between attempts to get a client, which may have to resolve the servers' host names.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timeout for checking whether a database that is missing from the layout exists.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of the proxy, identified by a token that the cluster validates.
#[derive(Clone)]
pub struct ProxyCaller {
    remote: Arc<Remote>,
    token_key: TokenKey,
    token: Option<Arc<str>>,
    /// The shard for requests that name none, instead of `main`.
    default_shard: Option<Arc<str>>,
}

impl ProxyCaller {
    pub(crate) fn new(remote: Arc<Remote>, token: Option<Arc<str>>) -> Self {
        Self { remote, token_key: TokenKey::of(token.as_deref()), token, default_shard: None }
    }

    /// A caller without a listening proxy, which uses the connected `client` that was created from
    /// `options`.
    pub fn standalone(options: Options, client: Client) -> Self {
        let timeouts = ClientTimeouts::with_request(options.timeout);
        let remote = Remote::new(options, None, timeouts);
        let caller = Self::new(Arc::clone(&remote), remote.default_token.clone());
        remote.pool.insert(caller.token_key, client);
        caller
    }

    /// Returns a clone of this caller that uses `shard` for requests that name none.
    pub fn with_default_shard(&self, shard: Option<&str>) -> Self {
        Self { default_shard: shard.map(Into::into), ..self.clone() }
    }

    pub(crate) fn token_key(&self) -> TokenKey {
        self.token_key
    }

    /// How long a request may wait without making progress.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.remote.timeouts.request()
    }

    /// The server's name, or its short ID if the name is unknown.
    pub fn name_of(&self, node: NodeId) -> String {
        match self.remote.pool.existing(self.token_key) {
            Some(client) => client.layout().name_of(node),
            None => node.short(),
        }
    }

    /// Runs a request within its timeout. A write is applied exactly once, even if it has to be
    /// resent.
    pub async fn sql(&self, request: Request) -> Response {
        let Request { database, shard, mut op, transaction, timeout } = request;
        let deadline = Instant::now() + timeout;
        if let Some(consistency) = op.consistency_mut() {
            *consistency = with_default(*consistency, self.remote.pool.default_consistency());
        }
        let mut response = match self.client(deadline).await {
            Ok(client) => {
                let client = client.database(&database);
                let shard = shard.as_deref().or(self.default_shard.as_deref());
                let client = shard.map_or(client.clone(), |shard| client.shard(shard));
                send(&client, op, transaction, deadline).await
            }
            Err(error) => error.into(),
        };
        if let Reply::Failed(error) = response.reply {
            response.reply = Reply::Failed(self.explain(error));
        }
        response
    }

    /// Returns the cluster client for this token. It may not be connected yet.
    async fn client(&self, deadline: Instant) -> Result<Client, RequestError> {
        let mut last_error = "still resolving the servers' host names".to_owned();
        loop {
            let client = self.remote.pool.client(self.token_key, self.token.as_deref());
            match timeout_at(deadline, client).await {
                Ok(Ok(Some(client))) => return Ok(client),
                Ok(Ok(None)) => last_error = "too many tokens are in use at this proxy".to_owned(),
                Ok(Err(error)) => last_error = error.to_string(),
                Err(_) => return Err(RequestError::GaveUp(last_error)),
            }
            let retry_at = Instant::now() + RESOLVE_RETRY_DELAY;
            if retry_at >= deadline {
                tokio::time::sleep_until(deadline).await;
                return Err(RequestError::GaveUp(last_error));
            }
            tokio::time::sleep_until(retry_at).await;
        }
    }

    /// Adds what only the proxy knows to an error.
    fn explain(&self, error: RequestError) -> RequestError {
        match error {
            RequestError::GaveUp(last) => RequestError::GaveUp(self.with_seed_servers(last)),
            RequestError::Unconfirmed(last) => {
                RequestError::Unconfirmed(self.with_seed_servers(last))
            }
            RequestError::Denied(reason) if self.token_key.is_anonymous() => {
                RequestError::Unauthenticated(format!(
                    "{reason}, sent as `Authorization: Bearer TOKEN`"
                ))
            }
            other => other,
        }
    }

    fn unreachable_message(&self, client: &Client) -> String {
        let problems = client.view().connection_errors();
        self.with_seed_servers(format!("no server is reachable; {problems}"))
    }

    /// Appends the seed servers to the error `last` if no server is connected.
    fn with_seed_servers(&self, last: String) -> String {
        let client = self.remote.pool.existing(self.token_key);
        match client.is_some_and(|client| client.watch().borrow().current_server.is_some()) {
            true => last,
            false => format!("{last}; the configured servers are {}", self.remote.pool.servers()),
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
            Err(error) => return Err(to_rejection(&self.explain(error))),
        };
        let mut view = client.watch();
        let decided =
            |view: &ClusterView| view.rejection_reason.is_some() || view.layout.cluster.is_some();
        if let Ok(Ok(view)) = timeout_at(deadline, view.wait_for(decided)).await {
            return match &view.rejection_reason {
                Some(reason) => Err(to_rejection(&RequestError::Unauthenticated(reason.clone()))),
                None => Ok(Arc::clone(&view.layout)),
            };
        }
        Err(to_rejection(&RequestError::GaveUp(self.unreachable_message(&client))))
    }

    /// Whether the cluster is known to reject this token.
    pub(crate) fn is_rejected(&self) -> bool {
        let client = self.remote.pool.existing(self.token_key);
        client.is_some_and(|client| client.watch().borrow().rejection_reason.is_some())
    }

    /// Waits until `deadline` for a connection to a server. Returns the reason if there is none.
    pub(crate) async fn disconnected_reason(&self, deadline: Instant) -> Option<String> {
        let client = self.client(deadline).await.ok()?;
        let mut view = client.watch();
        let connected =
            timeout_at(deadline, view.wait_for(|view| view.current_server.is_some())).await;
        (!matches!(connected, Ok(Ok(_)))).then(|| self.unreachable_message(&client))
    }

    /// Returns the cluster client once the cluster has accepted this token.
    pub(crate) async fn authenticated_client(
        &self,
        timeout: Duration,
    ) -> Result<Client, AuthRejection> {
        self.authenticate(timeout).await?;
        let client = self.client(Instant::now() + timeout).await;
        client.map_err(|error| to_rejection(&self.explain(error)))
    }

    /// Asks the cluster whether `database` exists.
    ///
    /// # Errors
    /// The token was rejected, or no server responded.
    pub(crate) async fn database_exists(&self, database: &str) -> Result<bool, AuthRejection> {
        let request = Request {
            database: database.to_owned(),
            shard: None,
            transaction: Statements::new(vec![Statement::new("SELECT 1")]),
            op: Op::Read(Consistency::Local),
            timeout: LOOKUP_TIMEOUT,
        };
        match self.sql(request).await.reply.into_rows() {
            Err(RequestError::UnknownDatabase { .. }) => Ok(false),
            Err(error @ (RequestError::Unauthenticated(_) | RequestError::GaveUp(_))) => {
                Err(to_rejection(&error))
            }
            // Any other error means that it exists. The real request will report that error.
            _ => Ok(true),
        }
    }
}

/// Applies the proxy's `default` read consistency to a request that asks for the database's.
fn with_default(requested: Consistency, default: ReadConsistency) -> Consistency {
    match (requested, default) {
        (Consistency::AsConfigured, _) => default.into(),
        (Consistency::Since(token), ReadConsistency::Local) => Consistency::AtLeast(token.at),
        (Consistency::Since(token), ReadConsistency::Linearizable) => {
            Consistency::LinearizableAtLeast(token.at)
        }
        _ => requested,
    }
}

fn to_rejection(error: &RequestError) -> AuthRejection {
    let status = match error {
        RequestError::Unauthenticated(_) => StatusCode::UNAUTHORIZED,
        RequestError::Denied(_) => StatusCode::FORBIDDEN,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    AuthRejection::new(status, error.to_string())
}

/// Sends a request, and repeats a read that only the client's own consistency token has made fail.
/// That token belongs to a dropped database, which the caller may never have used.
async fn send(client: &Client, op: Op, transaction: Statements, deadline: Instant) -> Response {
    let client = || client.timeout(deadline.saturating_duration_since(Instant::now()));
    if op.consistency() == Some(Consistency::AsConfigured) {
        let response = client().send(op.clone(), transaction.clone()).await;
        if !matches!(response.reply.error(), Some(RequestError::StaleToken { .. })) {
            return response;
        }
    }
    client().send(op, transaction).await
}

#[cfg(test)]
mod tests {
    use quorate_node::sql::ConsistencyToken;
    use quorate_node::sql::Position;
    use quorate_node::{DatabaseId, LogId};

    use super::*;

    fn caller(token: Option<&str>) -> ProxyCaller {
        let options = Options::new(vec![("a.invalid".to_owned(), 7), ("127.0.0.1".to_owned(), 1)]);
        let remote = Remote::new(options, None, Default::default());
        ProxyCaller::new(remote, token.map(Into::into))
    }

    #[test]
    fn read_consistency_is_passed_to_client() {
        let token =
            ConsistencyToken { database: DatabaseId(7), log: LogId(3), at: Position::default() };
        let since = Consistency::Since(token);
        for given in
            [Consistency::AsConfigured, Consistency::Local, Consistency::Linearizable, since]
        {
            assert_eq!(with_default(given, ReadConsistency::Session), given);
        }
        let (local, linearizable) = (ReadConsistency::Local, ReadConsistency::Linearizable);
        assert_eq!(with_default(Consistency::AsConfigured, local), Consistency::Local);
        assert_eq!(with_default(Consistency::Linearizable, local), Consistency::Linearizable);
        assert_eq!(with_default(since, linearizable), Consistency::LinearizableAtLeast(token.at));
    }

    #[test]
    fn errors_preserve_outcome_and_list_seed_servers() {
        let (named, anonymous) = (caller(Some("token")), caller(None));
        let denied = || RequestError::Denied("it writes".to_owned());
        assert!(matches!(named.explain(denied()), RequestError::Denied(_)));
        assert!(matches!(anonymous.explain(denied()), RequestError::Unauthenticated(_)));
        let message =
            named.explain(RequestError::GaveUp("no server is reachable".to_owned())).to_string();
        assert!(message.contains("a.invalid:7, 127.0.0.1:1"), "{message}");
        let unknown = RequestError::Unconfirmed("no server has answered".to_owned());
        assert!(matches!(named.explain(unknown), RequestError::Unconfirmed(_)));
    }

    #[tokio::test]
    async fn request_without_server_times_out_unapplied() {
        let request = Request {
            database: "demo".to_owned(),
            shard: None,
            transaction: Statements::new(vec![Statement::new("DELETE FROM t")]),
            op: Op::Write,
            timeout: Duration::from_millis(300),
        };
        let began = Instant::now();
        let response = caller(Some("token")).sql(request).await;
        let elapsed = began.elapsed();
        assert!(matches!(response.reply.error(), Some(RequestError::GaveUp(_))), "{response:?}");
        assert!(elapsed >= Duration::from_millis(300), "{elapsed:?}");
    }
}
