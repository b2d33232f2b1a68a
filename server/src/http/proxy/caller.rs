//! Runs the requests of one proxy client on the cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use quorate_core::NodeId;
use quorate_core::client::Layout;
use quorate_core::engine::{SqlError, SqlErrorKind, Statement, Transaction};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{Consistency, Reply, ShardError, SqlKind};
use quorate_io::client::{Client, Done, Error, Kind, Reading, View};
use tokio::time::{Instant, timeout_at};

use super::Proxy;
use super::pool::Shown;
use crate::http::access::Shut;
use crate::http::backend::{Answer, Undone};

/// Delay between attempts to resolve the servers' host names.
const NAMES_PAUSE: Duration = Duration::from_millis(250);
/// Timeout for checking whether a database that is missing from the layout exists.
const LOOK_MAX_WAIT: Duration = Duration::from_secs(5);

/// A client of the proxy, identified by a token that the cluster validates.
#[derive(Clone)]
pub(in crate::http) struct Caller {
    proxy: Proxy,
    shown: Shown,
    token: Option<Arc<str>>,
}

impl Caller {
    pub(super) fn new(proxy: Proxy, token: Option<Arc<str>>) -> Self {
        Self { proxy, shown: Shown::of(token.as_deref()), token }
    }

    pub(in crate::http) fn shown(&self) -> Shown {
        self.shown
    }

    /// The proxy's ID, as used in batons.
    pub(in crate::http) fn proxy(&self) -> NodeId {
        self.proxy.id
    }

    /// The server's name, or its short ID if the name is unknown.
    pub(in crate::http) fn name_of(&self, node: NodeId) -> String {
        if node == self.proxy.id {
            return "this proxy".to_owned();
        }
        match self.proxy.pool.present(self.shown) {
            Some(client) => client.layout().name_of(node),
            None => node.short(),
        }
    }

    /// Runs a request within its timeout. A write is applied exactly once, even if it has to be
    /// resent.
    pub(in crate::http) async fn sql(&self, request: SqlRequest) -> Answer {
        let writes = !matches!(request.kind, SqlKind::Read(_));
        let steps = matches!(request.kind, SqlKind::Step(_));
        let (result, of) = match self.done(request).await {
            Ok(Done { transaction: Some(transaction), of, .. }) => {
                (Ok(Reply::Began { transaction }), of)
            }
            Ok(Done { rows, of, .. }) if steps => (Ok(Reply::Stepped { rows, error: None }), of),
            Ok(Done { at, of, rows, .. }) => (Ok(Reply::Done { at, rows }), of),
            Err(error) => match self.undone(error, writes) {
                Undone::Shard(ShardError::Sql(error)) if steps => {
                    (Ok(Reply::Stepped { rows: Vec::new(), error: Some(error) }), None)
                }
                undone => (Err(undone), None),
            },
        };
        Answer { result, of }
    }

    async fn done(&self, request: SqlRequest) -> Result<Done, Error> {
        let SqlRequest { database, shard, transaction, kind, timeout } = request;
        let deadline = Instant::now() + timeout;
        let kind = asked(kind, self.proxy.pool.reading()).map_err(Error::Shard)?;
        let client = self.client(deadline).await?.database(&database);
        let client = shard.map_or(client.clone(), |shard| client.shard(&shard));
        let left = deadline.saturating_duration_since(Instant::now());
        client.timeout(left).run(transaction.statements, kind).await
    }

    /// Returns the cluster client for this token. It may not be connected yet.
    async fn client(&self, deadline: Instant) -> Result<Client, Error> {
        let mut last = "still resolving the servers' host names".to_owned();
        loop {
            let client = self.proxy.pool.client(self.shown, self.token.as_deref());
            match timeout_at(deadline, client).await {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(error)) => last = error.to_string(),
                Err(_) => return Err(Error::TimedOut { last }),
            }
            let again = Instant::now() + NAMES_PAUSE;
            if again >= deadline {
                tokio::time::sleep_until(deadline).await;
                return Err(Error::TimedOut { last });
            }
            tokio::time::sleep_until(again).await;
        }
    }

    fn undone(&self, error: Error, writes: bool) -> Undone {
        match error {
            Error::Sql(error) => ShardError::Sql(error).into(),
            Error::Shard(error) => error.into(),
            Error::Busy => ShardError::Busy.into(),
            Error::TooLarge { .. } => ShardError::Sql(SqlError {
                kind: SqlErrorKind::TooLarge,
                code: 0,
                message: error.to_string(),
                statement: 0,
            })
            .into(),
            Error::TimedOut { last } => Undone::TimedOut(self.tried(last)),
            Error::OutcomeUnknown { last } => Undone::OutcomeUnknown(self.tried(last)),
            Error::Refused(reason) => Undone::NotLetIn(reason),
            Error::Denied(reason) if self.shown.is_nothing() => {
                Undone::NotLetIn(format!("{reason}, sent as `Authorization: Bearer TOKEN`"))
            }
            Error::Denied(reason) => Undone::Denied(reason),
            Error::Closed | Error::Column(_) | Error::NotOneRow(_) if writes => {
                Undone::OutcomeUnknown(error.to_string())
            }
            Error::Closed | Error::Column(_) | Error::NotOneRow(_) => {
                Undone::TimedOut(error.to_string())
            }
        }
    }

    /// Appends the seed servers to the error `last` if no server is connected.
    fn tried(&self, last: String) -> String {
        let client = self.proxy.pool.present(self.shown);
        match client.is_some_and(|client| client.watch().borrow().using.is_some()) {
            true => last,
            false => format!("{last}; the servers of --to are {}", self.proxy.pool.servers()),
        }
    }

    /// Waits until the cluster has accepted this token, and returns the layout.
    ///
    /// # Errors
    /// The token was rejected, or no server was reachable within `timeout`.
    pub(in crate::http) async fn let_in(&self, timeout: Duration) -> Result<Arc<Layout>, Shut> {
        let deadline = Instant::now() + timeout;
        let client = match self.client(deadline).await {
            Ok(client) => client,
            Err(error) => return Err(shut(&self.undone(error, false))),
        };
        let mut view = client.watch();
        let known = |view: &View| view.refused.is_some() || view.layout.cluster.is_some();
        if let Ok(Ok(view)) = timeout_at(deadline, view.wait_for(known)).await {
            return match &view.refused {
                Some(reason) => Err(shut(&Undone::NotLetIn(reason.clone()))),
                None => Ok(Arc::clone(&view.layout)),
            };
        }
        let problems = client.view().problems();
        let last = format!("no server is reachable; {problems}");
        Err(shut(&Undone::TimedOut(self.tried(last))))
    }

    /// Waits until `deadline` for a connection to a server. Returns the reason if there is none.
    pub(super) async fn without_server(&self, deadline: Instant) -> Option<String> {
        let client = self.client(deadline).await.ok()?;
        let mut view = client.watch();
        let connected = timeout_at(deadline, view.wait_for(|view| view.using.is_some())).await;
        (!matches!(connected, Ok(Ok(_))))
            .then(|| self.tried(format!("no server is reachable; {}", client.view().problems())))
    }

    /// Returns the cluster client once the cluster has accepted this token.
    ///
    /// # Errors
    /// See [`Caller::let_in`].
    pub(super) async fn client_let_in(&self, timeout: Duration) -> Result<Client, Shut> {
        self.let_in(timeout).await?;
        let client = self.client(Instant::now() + timeout).await;
        client.map_err(|error| shut(&self.undone(error, false)))
    }

    /// Asks the cluster whether `database` exists.
    ///
    /// # Errors
    /// The token was rejected, or no server responded.
    pub(in crate::http) async fn has(&self, database: &str) -> Result<bool, Shut> {
        let request = SqlRequest {
            database: database.to_owned(),
            shard: None,
            transaction: Transaction { statements: vec![Statement::new("SELECT 1")] },
            kind: SqlKind::Read(Consistency::Local),
            timeout: LOOK_MAX_WAIT,
        };
        match self.sql(request).await.result {
            Err(Undone::Shard(ShardError::UnknownDatabase { .. })) => Ok(false),
            Err(error @ (Undone::NotLetIn(_) | Undone::TimedOut(_))) => Err(shut(&error)),
            // Any other error means that it exists. The real request will report that error.
            _ => Ok(true),
        }
    }
}

/// Converts a request kind to the client library's. `reading` is the default read consistency.
fn asked(kind: SqlKind, reading: Reading) -> Result<Kind, ShardError> {
    Ok(match kind {
        SqlKind::Write => Kind::Write,
        SqlKind::Read(Consistency::Local) => Kind::Read(Reading::Local),
        SqlKind::Read(Consistency::Linearizable) => Kind::Read(Reading::Linearizable),
        SqlKind::Read(Consistency::AsConfigured) => Kind::Read(reading),
        SqlKind::Read(Consistency::Since(token)) => Kind::Read(Reading::Since(token)),
        SqlKind::Begin => Kind::Begin,
        SqlKind::Step(id) => Kind::Step(id),
        // The client library adds its own idempotency key.
        SqlKind::Finish(id, None) => Kind::Finish(id),
        SqlKind::Abandon(id) => Kind::Abandon(id),
        SqlKind::Read(Consistency::AtLeast(_) | Consistency::Holding(_))
        | SqlKind::Finish(_, Some(_))
        | SqlKind::Once(_)
        | SqlKind::OpenSession
        | SqlKind::Compare
        | SqlKind::Restore(_) => {
            return Err(ShardError::Unavailable("the proxy forwards only SQL requests".to_owned()));
        }
    })
}

fn shut(error: &Undone) -> Shut {
    let status = match error {
        Undone::NotLetIn(_) => StatusCode::UNAUTHORIZED,
        Undone::Denied(_) => StatusCode::FORBIDDEN,
        Undone::Shard(_) | Undone::TimedOut(_) | Undone::OutcomeUnknown(_) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Shut::new(status, error.to_string())
}

#[cfg(test)]
mod tests {
    use quorate_core::engine::Position;
    use quorate_core::shard::Token;
    use quorate_core::{DatabaseId, LogId};
    use quorate_io::client::Options;
    use tokio::sync::watch;

    use super::*;

    fn caller(token: Option<&str>) -> Caller {
        let options = Options::new(vec![("a.invalid".to_owned(), 7), ("127.0.0.1".to_owned(), 1)]);
        let proxy = Proxy::new(options, None, watch::channel(false).1).unwrap();
        Caller::new(proxy, token.map(Into::into))
    }

    #[test]
    fn read_consistency_is_passed_to_client() {
        let token = Token { database: DatabaseId(7), log: LogId(3), at: Position::default() };
        for (given, expected) in [
            (Consistency::AsConfigured, Reading::Session),
            (Consistency::Local, Reading::Local),
            (Consistency::Linearizable, Reading::Linearizable),
            (Consistency::Since(token), Reading::Since(token)),
        ] {
            assert_eq!(asked(SqlKind::Read(given), Reading::Session), Ok(Kind::Read(expected)));
        }
        let configured = SqlKind::Read(Consistency::AsConfigured);
        assert_eq!(asked(configured, Reading::Local), Ok(Kind::Read(Reading::Local)));
        assert_eq!(asked(SqlKind::Write, Reading::Local), Ok(Kind::Write));
        assert!(asked(SqlKind::Compare, Reading::Session).is_err());
    }

    #[test]
    fn errors_preserve_outcome_and_list_seed_servers() {
        let (named, nameless) = (caller(Some("token")), caller(None));
        let denied = || Error::Denied("it writes".to_owned());
        assert!(matches!(named.undone(denied(), true), Undone::Denied(_)));
        assert!(matches!(nameless.undone(denied(), true), Undone::NotLetIn(_)));
        let late = || Error::TimedOut { last: "no server is reachable".to_owned() };
        let said = named.undone(late(), true).to_string();
        assert!(said.contains("a.invalid:7, 127.0.0.1:1"), "{said}");
        let unknown = Error::OutcomeUnknown { last: "no server has answered".to_owned() };
        assert!(matches!(named.undone(unknown, true), Undone::OutcomeUnknown(_)));
        // The write may have been sent before the client shut down.
        assert!(matches!(named.undone(Error::Closed, true), Undone::OutcomeUnknown(_)));
        assert!(matches!(named.undone(Error::Closed, false), Undone::TimedOut(_)));
        let large = named.undone(Error::TooLarge { bytes: 9, max: 5 }, true);
        assert!(matches!(large, Undone::Shard(ShardError::Sql(_))), "{large:?}");
    }

    #[tokio::test]
    async fn request_without_server_times_out_unapplied() {
        let request = SqlRequest {
            database: "demo".to_owned(),
            shard: None,
            transaction: Transaction { statements: vec![Statement::new("DELETE FROM t")] },
            kind: SqlKind::Write,
            timeout: Duration::from_millis(300),
        };
        let began = Instant::now();
        let answer = caller(Some("token")).sql(request).await;
        let took = began.elapsed();
        assert!(matches!(answer.result, Err(Undone::TimedOut(_))), "{:?}", answer.result);
        assert!(took >= Duration::from_millis(300) && took < Duration::from_secs(3), "{took:?}");
    }
}
