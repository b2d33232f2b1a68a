//! A client that discovers a cluster's servers, fails over between them and executes each write exactly
//! once, without knowing how they replicate.
//!
//! ```no_run
//! use quorate_client::Client;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect("quorate://10.0.0.1,10.0.0.2/demo?token=...").await?;
//! client.execute("CREATE TABLE IF NOT EXISTS person (id INTEGER PRIMARY KEY, name TEXT)", ()).await?;
//! client.execute("INSERT INTO person (name) VALUES (?)", ("Ada",)).await?;
//! for (id, name) in client.fetch::<(i64, String)>("SELECT id, name FROM person", ()).await? {
//!     println!("{id} {name}");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A batch executes several statements atomically:
//!
//! ```no_run
//! # use quorate_client::{Client, Error};
//! # async fn example(client: Client) -> Result<(), Error> {
//! let results = client
//!     .batch()
//!     .add("UPDATE account SET sum = sum - ? WHERE id = ?", (100, 1))
//!     .add("UPDATE account SET sum = sum + ? WHERE id = ?", (100, 2))
//!     .run()
//!     .await?;
//! assert_eq!(results[0].rows_affected(), 1);
//! # Ok(())
//! # }
//! ```
//!
//! An interactive transaction lets a statement depend on earlier results. It runs on the shard's
//! owner. By default it holds the write lock, so the owner aborts it if it is idle for 5 seconds
//! while another write waits. One from [`Client::begin_concurrent`] runs without the lock, and must
//! be run again after a [conflict](Error::is_conflict). In a database with `concurrentTransactions`,
//! so must one from [`Client::begin`].
//!
//! ```no_run
//! # use quorate_client::{Client, Error};
//! # async fn example(client: Client) -> Result<(), Error> {
//! let mut transaction = client.begin().await?;
//! let (sum,) = transaction.fetch_one::<(i64,)>("SELECT sum FROM account WHERE id = ?", (1,)).await?;
//! if sum >= 100 {
//!     transaction.execute("UPDATE account SET sum = sum - 100 WHERE id = ?", (1,)).await?;
//!     transaction.commit().await?;
//! } else {
//!     transaction.rollback().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Watching membership and shard placement:
//!
//! ```no_run
//! # use quorate_client::Client;
//! # async fn example(client: Client) {
//! let mut view = client.watch();
//! while view.changed().await.is_ok() {
//!     let names: Vec<String> =
//!         view.borrow_and_update().layout.servers.iter().map(|s| s.name.clone()).collect();
//!     println!("servers: {}", names.join(", "));
//! }
//! # }
//! ```
//!
//! Watching the progress of snapshot transfers:
//!
//! ```no_run
//! # use quorate_client::{Client, CopyState};
//! # async fn example(client: Client) {
//! let mut view = client.watch();
//! while view.changed().await.is_ok() {
//!     for copy in view.borrow_and_update().copies() {
//!         if let CopyState::Receiving(progress) = copy.state {
//!             let (done, total, left) = (progress.done, progress.total, progress.seconds_left());
//!             println!("{} on {}: {done} of {total} bytes, {left:?} s left", copy.shard, copy.server);
//!         }
//!     }
//! }
//! # }
//! ```
//!
//! # Guarantees
//!
//! * A write is applied at most once, even if it is retried on another server. If it times out with
//!   an unknown outcome, the error is always [`Error::OutcomeUnknown`].
//! * Reads on any server see what this client wrote and read before, unless
//!   [`ReadConsistency::Local`] is requested.
//! * Every call returns within its timeout ([`Client::timeout`]), unless the server reports that it
//!   is still working on it. Dropping the call interrupts such a statement.
//! * A result of more than 4 MiB is fetched in pages, and the timeout applies to each.
//!   [`Client::query_stream`] reads such a result without holding all of it in memory.
//! * Without TLS, the client uses only servers on this host, unless the URL says `tls=off`. An admin
//!   token goes to no other host than those of the URL.
//! * Clones of a client share connections and read positions.
//!
//! The logic is in `quorate_sql::client`, a pure state machine that the simulator tests under
//! crashes and partitions. This crate supplies its sockets and clock.
#![forbid(unsafe_code)]

/// Invokes a macro with the tuples of one to eight elements, each given as type parameters with
/// their indexes.
macro_rules! for_tuples {
    ($each:ident) => {
        $each! {
            (A 0)
            (A 0, B 1)
            (A 0, B 1, C 2)
            (A 0, B 1, C 2, D 3)
            (A 0, B 1, C 2, D 3, E 4)
            (A 0, B 1, C 2, D 3, E 4, F 5)
            (A 0, B 1, C 2, D 3, E 4, F 5, G 6)
            (A 0, B 1, C 2, D 3, E 4, F 5, G 6, H 7)
        }
    };
}

pub mod changes;
mod connection;
mod driver;
mod params;
#[cfg(unix)]
pub mod pointer_file;
mod reach;
mod row_stream;
mod rows;
pub mod spool;
mod tls;
mod transaction;
mod url;
pub mod wire;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_sql::client::{Client as Machine, ClientConfig};
use quorate_sql::{Consistency, Request, Rows as RawRows, TransactionMode};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use driver::{ClusterView, IncompleteCopy};
pub use params::{Params, ToValue};
pub use quorate_sql::client::{Layout, Strategy};
pub use quorate_sql::copy_report::{CopyProgress, CopyState};
pub use quorate_sql::{ConsistencyToken, RequestError};
pub use quorate_sql::{Op, Reply, Response};
pub use quorate_sql::{Position, SqlError, SqlErrorKind, Statement, Value};
pub use reach::is_on_this_host;
pub use row_stream::RowStream;
pub use rows::{ColumnError, ColumnIndex, FromRow, FromValue, Row, Rows};
pub use transaction::{Transaction, transaction_key};

use connection::{ConnectSettings, Pipe};
use driver::{Driver, DriverRequest, SeedResolver};
use reach::Reach;
use url::ConnectionUrl;

/// Delay before retrying when no host name resolves.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Upper bound on the bytes that a request needs in addition to its statements.
const REQUEST_OVERHEAD_BYTES: usize = 4096;
/// Capacity of the request channel to the driver. Further callers wait.
const QUEUED_REQUESTS_MAX: usize = 256;

/// The consistency level of a client's reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadConsistency {
    /// Reflects this client's earlier reads and writes, and on a healthy cluster those of all others.
    /// If the database's `readQuorum` is above 1, the read is linearizable.
    #[default]
    Session,
    /// Reads the queried copy as it is, which may be stale.
    Local,
    /// Reflects every write that was acknowledged to any client before the read began.
    Linearizable,
    /// Like [`ReadConsistency::Session`], and at least the position in the token. Used when the
    /// caller obtained the token through another client.
    Since(ConsistencyToken),
}

impl From<ReadConsistency> for Consistency {
    fn from(level: ReadConsistency) -> Self {
        match level {
            ReadConsistency::Session => Self::AsConfigured,
            ReadConsistency::Local => Self::Local,
            ReadConsistency::Linearizable => Self::Linearizable,
            ReadConsistency::Since(token) => Self::Since(token),
        }
    }
}

/// Connection options for a [`Client`].
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// Seed servers as (host name or IP address, port). One reachable server is enough: the client
    /// learns the others from it.
    pub servers: Vec<(String, u16)>,
    /// A user's token, or the node's admin token.
    pub token: Option<String>,
    /// Use only servers on this host, even among `servers`. Set this for an admin token that the user
    /// has not chosen to send to those.
    pub token_is_local: bool,
    /// Whether servers on other hosts may be used without TLS, which sends them the token unencrypted.
    /// A URL asks for that with `tls=off`.
    pub allows_plaintext: bool,
    /// A layout learned by another client. Its servers are tried in addition to `servers`.
    pub known_layout: Arc<Layout>,
    /// How the client chooses a server.
    pub strategy: Strategy,
    /// The client's data center. Servers in it are preferred.
    pub data_center: Option<String>,
    /// The consistency level of reads.
    pub read_consistency: ReadConsistency,
    /// Timeout for connecting and for each call, including retries.
    pub timeout: Duration,
    /// Whether the client shows the cluster that its process is running. An idle transaction may then keep the
    /// write lock for a minute while others wait, instead of 5 seconds.
    pub keeps_alive: bool,
    /// Whether to use TLS.
    pub tls: bool,
    /// A PEM file with the trusted CA certificates. `None` uses the system trust store.
    pub tls_ca: Option<PathBuf>,
    /// A server on this host whose address was read from its data directory. Its TLS certificate is
    /// not verified, because the connection does not leave the host.
    pub trusted_local_server: Option<SocketAddr>,
}

impl Options {
    /// Returns the default options: requests go to the owner of their shard, reads have
    /// session consistency, and the timeout is 10 seconds.
    #[must_use]
    pub fn new(servers: Vec<(String, u16)>) -> Self {
        Self {
            servers,
            token: None,
            token_is_local: false,
            allows_plaintext: false,
            known_layout: Arc::default(),
            strategy: Strategy::default(),
            data_center: None,
            read_consistency: ReadConsistency::default(),
            timeout: Duration::from_secs(10),
            keeps_alive: false,
            tls: false,
            tls_ca: None,
            trusted_local_server: None,
        }
    }

    /// Parses a URL in the format of [`Client::connect`] into options, a database name and an
    /// optional shard name. Use this to adjust the options before connecting.
    ///
    /// # Errors
    /// [`ConnectError::InvalidUrl`] if the URL is invalid.
    pub fn parse(url: &str) -> Result<(Self, String, Option<String>), ConnectError> {
        let ConnectionUrl { options, database, shard } = ConnectionUrl::parse(url)?;
        Ok((options, database, shard))
    }

    /// Like [`Options::parse`], but the URL may omit the database, as in `quorate://host1,host2`.
    ///
    /// # Errors
    /// [`ConnectError::InvalidUrl`] if the URL is invalid.
    pub fn parse_cluster(
        url: &str,
    ) -> Result<(Self, Option<String>, Option<String>), ConnectError> {
        let (options, target) = ConnectionUrl::parse_cluster(url)?;
        let (database, shard) = target.map_or((None, None), |(db, shard)| (Some(db), shard));
        Ok((options, database, shard))
    }
}

/// An error while connecting to a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ConnectError {
    /// The connection URL is invalid.
    #[error("invalid connection URL: {problem}")]
    InvalidUrl {
        /// The invalid part and the expected form.
        problem: String,
    },
    /// None of the host names resolved to an address.
    #[error("cannot resolve {names}: {problem}")]
    Resolve {
        /// The host names, separated by commas.
        names: String,
        /// The resolver's description of why the lookup failed.
        problem: String,
    },
    /// The TLS configuration could not be loaded, or is missing although all servers are on other hosts.
    #[error("cannot set up TLS: {problem}")]
    Tls {
        /// A description of what could not be loaded, and why.
        problem: String,
    },
    /// No server responded before the timeout.
    #[error("no server is reachable: {problems}")]
    NoServer {
        /// The most recent connection error for each address.
        problems: String,
    },
    /// A server rejected this client for a reason that applies to all servers, such as an invalid
    /// token.
    #[error("the cluster rejected this client: {reason}")]
    Refused {
        /// The reason given by the server.
        reason: String,
    },
    /// The operating system's random number generator failed.
    #[error("cannot read random bytes from the operating system")]
    Random,
}

/// An error returned by a client call.
#[derive(Clone, PartialEq, Debug, Error)]
pub enum Error {
    /// A statement is invalid, violates a constraint or exceeds a limit. No changes were made.
    #[error("{0}")]
    Sql(SqlError),
    /// The shard rejected the request. No changes were made, except with
    /// [`RequestError::CommittedBelowQuorum`] and [`RequestError::AlreadyDone`].
    #[error("{0}")]
    Shard(RequestError),
    /// The request timed out and was not applied.
    #[error("request timed out and was not applied: {last_error}")]
    TimedOut {
        /// The error of the last attempt.
        last_error: String,
    },
    /// The request was sent, but no server could confirm whether it was applied.
    #[error("outcome unknown, the request may or may not have been applied: {last_error}")]
    OutcomeUnknown {
        /// The error of the last attempt.
        last_error: String,
    },
    /// The statements and parameters exceed the request size limit. The request was not run.
    #[error("request too large: the limit is {max} bytes; split it or raise --max-request-size")]
    TooLarge {
        /// The limit in bytes.
        max: usize,
    },
    /// The client's user lacks the required permission. No changes were made.
    #[error("permission denied: {0}")]
    PermissionDenied(String),
    /// The cluster does not accept this client, or no longer does. No changes were made.
    #[error("the cluster rejected this client: {0}")]
    Refused(String),
    /// A column of the result is missing or has an unexpected type.
    #[error(transparent)]
    Column(#[from] ColumnError),
    /// One row was expected, but the query returned this many.
    #[error("expected one row, but the query returned {0}")]
    NotOneRow(usize),
}

impl Error {
    /// Whether a concurrent transaction was rolled back because another has changed what it had seen.
    /// Running it again from its beginning may succeed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        match self {
            Self::Sql(error) => error.is_conflict(),
            Self::Shard(error) => error.conflict().is_some(),
            _ => false,
        }
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Sql(error) => Self::Sql(error),
            RequestError::GaveUp(last_error) => Self::TimedOut { last_error },
            RequestError::Unconfirmed(last_error) => Self::OutcomeUnknown { last_error },
            RequestError::TooLarge { max } => Self::TooLarge { max },
            RequestError::Unauthenticated(reason) => Self::Refused(reason),
            RequestError::Denied(reason) => Self::PermissionDenied(reason),
            other => Self::Shard(other),
        }
    }
}

/// The result of a write.
#[derive(Clone, PartialEq, Debug)]
pub struct WriteResult {
    /// The rows returned by `RETURNING`, and the number of rows changed.
    pub rows: Rows,
    /// The log sequence number: the index that the shard's log had reached after the write.
    pub lsn: u64,
}

impl WriteResult {
    /// The number of rows that the statement inserted, updated or deleted, excluding changes by
    /// triggers.
    #[must_use]
    pub fn rows_affected(&self) -> u64 {
        self.rows.rows_affected()
    }

    /// The rowid of the last row that the statement inserted.
    #[must_use]
    pub fn last_insert_rowid(&self) -> Option<i64> {
        self.rows.last_insert_rowid()
    }
}

/// A handle to one shard of a database. Cloning is cheap. See the [module documentation](self) for
/// examples and guarantees.
#[derive(Clone, Debug)]
pub struct Client {
    requests: mpsc::Sender<DriverRequest>,
    view: watch::Receiver<ClusterView>,
    has_transaction: Arc<AtomicBool>,
    database: Arc<str>,
    shard: Option<Arc<str>>,
    read_consistency: ReadConsistency,
    timeout: Duration,
}

impl Client {
    /// Connects using a URL of the form `quorate://host,host:port/database/shard?key=value`.
    ///
    /// The default port is 2424 and the default shard is `main`. The options are:
    /// - `token`: a user's token
    /// - `strategy`: `owner`, `sticky` or `round-robin-request`; see [`Strategy`]
    /// - `data-center`: the data center whose servers are preferred
    /// - `reading`: the read consistency, one of `session`, `local` and `linearizable`
    /// - `timeout-ms`: the timeout for connecting and for each call
    /// - `tls`: `on` or `off`
    /// - `tls-ca`: a PEM file with the trusted CA certificates; implies `tls=on`
    ///
    /// # Errors
    /// [`ConnectError`] if the URL is invalid or no server accepts the client within the timeout.
    pub async fn connect(url: &str) -> Result<Self, ConnectError> {
        let ConnectionUrl { options, database, shard } = ConnectionUrl::parse(url)?;
        Self::connect_with(options, &database, shard.as_deref()).await
    }

    /// Connects to a database, or to one of its shards, with the given options.
    ///
    /// # Errors
    /// [`ConnectError`] if no server accepts the client within the timeout.
    pub async fn connect_with(
        options: Options,
        database: &str,
        shard: Option<&str>,
    ) -> Result<Self, ConnectError> {
        let (deadline, timeout) = (Instant::now() + options.timeout, options.timeout);
        let client = loop {
            let attempt = Self::connect_lazy(options.clone(), database, shard);
            match tokio::time::timeout_at(deadline, attempt).await {
                // If the client and the servers start together, the DNS records may not exist yet.
                Ok(Err(ConnectError::Resolve { .. }))
                    if Instant::now() + RESOLVE_RETRY_DELAY < deadline =>
                {
                    tokio::time::sleep(RESOLVE_RETRY_DELAY).await;
                }
                Ok(attempt) => break attempt?,
                Err(_) => return Err(resolve_error(&options.servers, "DNS lookup timed out")),
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        client.timeout(remaining).wait_until_connected().await?;
        Ok(client.timeout(timeout))
    }

    /// Like [`Client::connect_with`], but returns without waiting for a connection. Each call then
    /// waits for a server within its own timeout. Use [`Client::wait_until_connected`] to wait
    /// explicitly.
    ///
    /// # Errors
    /// [`ConnectError::Resolve`], [`ConnectError::Tls`] or [`ConnectError::Random`].
    pub async fn connect_lazy(
        options: Options,
        database: &str,
        shard: Option<&str>,
    ) -> Result<Self, ConnectError> {
        Self::start(options, None, database, shard).await
    }

    /// Like [`Client::connect_lazy`], for the node in this process, to which `pipe` opens a connection.
    /// Programs call `quorate_service::Node::client` instead.
    #[doc(hidden)]
    pub async fn in_process(
        pipe: impl Fn() -> tokio::io::DuplexStream + Send + Sync + 'static,
        token: String,
        database: &str,
    ) -> Result<Self, ConnectError> {
        // The state machine needs an address, and no server has port 0.
        let options = Options::new(vec![("127.0.0.1".to_owned(), 0)]);
        let options = Options { token: Some(token), strategy: Strategy::Sticky, ..options };
        Self::start(options, Some(Arc::new(pipe)), database, None).await
    }

    async fn start(
        options: Options,
        pipe: Option<Pipe>,
        database: &str,
        shard: Option<&str>,
    ) -> Result<Self, ConnectError> {
        let names = resolve(&options.servers).await?;
        let tls = if options.tls { Some(tls::connector(options.tls_ca.as_deref())?) } else { None };
        let reach = if pipe.is_some() { Reach::InProcess } else { Reach::of(&options) };
        reach.check_seeds(&names)?;
        let resolver = SeedResolver::new(options.servers, options.known_layout);
        let config = ClientConfig {
            strategy: options.strategy,
            keeps_alive: options.keeps_alive,
            data_center: options.data_center,
            ..ClientConfig::new(resolver.seeds(&names))
        };
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(|_| ConnectError::Random)?;
        let trusted_local = if options.tls { options.trusted_local_server } else { None };
        let trusted_local = trusted_local.map(|at| Ok((at, tls::unverified_connector()?)));
        let settings = ConnectSettings {
            token: options.token.map(Into::into),
            pipe,
            tls,
            ca_file: options.tls_ca.map(Into::into),
            trusted_local: trusted_local.transpose()?,
            names: Arc::new(names),
            layout_name: None,
        };
        let (requests, inbox) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let (view_sender, view) = watch::channel(ClusterView::default());
        let machine = Machine::new(config, seed, quorate_raft::time::Time::ZERO);
        let driver = Driver::new(machine, settings, reach, resolver, inbox, view_sender);
        let has_transaction = Arc::clone(&driver.has_transaction);
        tokio::spawn(driver.run());
        Ok(Self {
            requests,
            view,
            has_transaction,
            database: database.into(),
            shard: shard.map(Into::into),
            read_consistency: options.read_consistency,
            timeout: options.timeout,
        })
    }

    /// Whether another handle uses the same connections.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.requests.strong_count() > 1
    }

    /// Whether a transaction that began through any of these handles has not been seen to end.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        self.has_transaction.load(Ordering::Acquire)
    }

    /// Waits until the client is connected to a server.
    ///
    /// # Errors
    /// [`ConnectError::Refused`] if the cluster rejects the client, or [`ConnectError::NoServer`]
    /// if the timeout expires.
    pub async fn wait_until_connected(&self) -> Result<(), ConnectError> {
        let mut view = self.view.clone();
        let in_time =
            view.wait_for(|view| view.current_server.is_some() || view.rejection_reason.is_some());
        let in_time = tokio::time::timeout(self.timeout, in_time).await.is_ok();
        let view = self.view.borrow();
        if let Some(reason) = view.rejection_reason.clone() {
            return Err(ConnectError::Refused { reason });
        }
        in_time
            .then_some(())
            .ok_or_else(|| ConnectError::NoServer { problems: view.connection_errors() })
    }

    /// Returns a clone of this client that uses another shard of the same database.
    #[must_use]
    pub fn shard(&self, shard: &str) -> Self {
        Self { shard: Some(shard.into()), ..self.clone() }
    }

    /// Returns a clone of this client that uses the default shard of another database.
    #[must_use]
    pub fn database(&self, database: &str) -> Self {
        Self { database: database.into(), shard: None, ..self.clone() }
    }

    /// Returns a clone of this client with a different timeout for each call.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a clone of this client with a different read consistency.
    #[must_use]
    pub fn read_consistency(&self, read_consistency: ReadConsistency) -> Self {
        Self { read_consistency, ..self.clone() }
    }

    /// Runs a read-only statement. A statement that writes is rejected; use [`Client::execute`] for
    /// it.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn query(&self, sql: &str, params: impl Params) -> Result<Rows, Error> {
        let statements = vec![params.statement(sql)];
        Ok(first_result(self.run(statements, Op::Read(self.read_consistency.into())).await?.1))
    }

    /// Runs a read-only statement and converts each row to `T`, usually a tuple.
    ///
    /// # Errors
    /// As [`Client::query`], and [`Error::Column`] if a row cannot be converted.
    pub async fn fetch<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.query(sql, params).await?.fetch()
    }

    /// Runs a read-only statement that must return exactly one row.
    ///
    /// # Errors
    /// As [`Client::fetch`], and [`Error::NotOneRow`] if there is no row or more than one.
    pub async fn fetch_one<T: FromRow>(&self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.query(sql, params).await?.fetch_one()
    }

    /// Runs a read-only statement that must return at most one row.
    ///
    /// # Errors
    /// As [`Client::fetch`], and [`Error::NotOneRow`] if there is more than one row.
    pub async fn fetch_optional<T: FromRow>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.query(sql, params).await?.fetch_optional()
    }

    /// Runs a statement that may write. On success it was applied exactly once, even if it was
    /// retried.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn execute(&self, sql: &str, params: impl Params) -> Result<WriteResult, Error> {
        let (position, rows) = self.run(vec![params.statement(sql)], Op::Write).await?;
        Ok(WriteResult { lsn: position.index.0, rows: first_result(rows) })
    }

    /// Sends `statements` as one request, such as a read of one consistent state. Returns the log
    /// position and all rows of each statement.
    ///
    /// # Errors
    /// See [`enum@Error`]. The statements are never applied partially.
    pub async fn run(
        &self,
        statements: Vec<Statement>,
        op: Op,
    ) -> Result<(Position, Vec<RawRows>), Error> {
        let may_commit = op.may_commit();
        let reply = self.send_spooling(statements, op).await.reply;
        let at = reply.applied_at().unwrap_or_default();
        match self.fetch_spooled(reply.into_rows()?).await {
            // The error must not suggest that the write can be retried.
            Err(_) if may_commit => Err(RequestError::AlreadyDone { at }.into()),
            fetched => Ok((at, fetched?)),
        }
    }

    /// Starts a batch of statements that are applied atomically.
    #[must_use]
    pub fn batch(&self) -> Batch {
        Batch { client: self.clone(), statements: Vec::new() }
    }

    /// Begins an interactive transaction on the shard's owner, like `BEGIN IMMEDIATE`: after earlier
    /// transactions and writes have finished, unless the database has concurrent transactions turned
    /// on. See the [module documentation](self) for its time limits.
    ///
    /// # Errors
    /// See [`enum@Error`]. No transaction was started.
    pub async fn begin(&self) -> Result<Transaction, Error> {
        Transaction::begin(self.clone(), TransactionMode::Immediate).await
    }

    /// Like [`Client::begin`], for a transaction that runs without the write lock. Any of its calls
    /// may fail with a [conflict](Error::is_conflict).
    ///
    /// # Errors
    /// As [`Client::begin`].
    pub async fn begin_concurrent(&self) -> Result<Transaction, Error> {
        Transaction::begin(self.clone(), TransactionMode::Concurrent).await
    }

    /// Like [`Client::begin`], for a transaction that holds the write lock in any database.
    ///
    /// # Errors
    /// As [`Client::begin`].
    pub async fn begin_exclusive(&self) -> Result<Transaction, Error> {
        Transaction::begin(self.clone(), TransactionMode::Exclusive).await
    }

    /// Returns the current view of the cluster: layout, incomplete copies, current server and
    /// connection errors.
    #[must_use]
    pub fn view(&self) -> ClusterView {
        self.view.borrow().clone()
    }

    /// Subscribes to changes of [`Client::view`]. A slow subscriber skips intermediate values.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<ClusterView> {
        self.view.clone()
    }

    /// Returns the latest known cluster layout.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        Arc::clone(&self.view.borrow().layout)
    }

    fn build_request(&self, op: Op, transaction: quorate_sql::Statements) -> Box<Request> {
        let (database, shard) =
            (self.database.as_ref().to_owned(), self.shard.as_deref().map(str::to_owned));
        Box::new(Request { database, shard, op, transaction, timeout: self.timeout })
    }

    /// Sends a request without statements, and does not wait for the response. The request is
    /// dropped if the queue is full.
    fn send_detached(&self, op: Op) {
        let _ = self
            .requests
            .try_send(DriverRequest::Detached(self.build_request(op, Default::default())));
    }

    /// Sends any request, with retries and failover, and returns its response as it is.
    ///
    /// This low-level call is meant for proxies. The caller reads spooled results (see [`spool`]),
    /// and ends the transactions that it begins.
    pub async fn send(&self, op: Op, transaction: quorate_sql::Statements) -> Response {
        let max = wire::REQUEST_BYTES_MAX - REQUEST_OVERHEAD_BYTES;
        let query_bytes = if let Op::ReadFeed(_, query) = &op { query.bytes() } else { 0 };
        if quorate_codec::encoded_len(&transaction).saturating_add(query_bytes) > max {
            return RequestError::TooLarge { max }.into();
        }
        let closed = || "the client's Tokio runtime has shut down".to_owned();
        let unanswered =
            if op.may_commit() { RequestError::Unconfirmed } else { RequestError::GaveUp };
        let (answer, response) = oneshot::channel();
        let request = DriverRequest::Request(self.build_request(op, transaction), answer);
        if self.requests.send(request).await.is_err() {
            return RequestError::GaveUp(closed()).into();
        }
        let mut response = response.await.unwrap_or_else(|_| unanswered(closed()).into());
        if let Reply::Failed(RequestError::GaveUp(last)) = &mut response.reply {
            let problems = self.view.borrow().connection_errors();
            if !problems.is_empty() {
                *last = format!("{last}; {problems}");
            }
        }
        response
    }
}

/// A list of statements that are applied atomically. Created by [`Client::batch`].
#[derive(Clone, Debug)]
pub struct Batch {
    client: Client,
    statements: Vec<Statement>,
}

impl Batch {
    /// Appends a statement with its parameters. It runs after those that were added before.
    #[must_use]
    pub fn add(mut self, sql: &str, params: impl Params) -> Self {
        self.statements.push(params.statement(sql));
        self
    }

    /// Applies the batch exactly once and returns the result of each statement.
    ///
    /// # Errors
    /// See [`enum@Error`]. The batch is never applied partially.
    pub async fn run(self) -> Result<Vec<Rows>, Error> {
        Ok(self.run_with_position().await?.1)
    }

    /// Like [`Batch::run`], but also returns the position of the shard's log after the batch.
    ///
    /// # Errors
    /// See [`enum@Error`]. The batch is never applied partially.
    pub async fn run_with_position(self) -> Result<(Position, Vec<Rows>), Error> {
        let (position, rows) = self.client.run(self.statements, Op::Write).await?;
        Ok((position, rows.into_iter().map(Rows::from_raw).collect()))
    }
}

fn first_result(rows: Vec<RawRows>) -> Rows {
    Rows::from_raw(rows.into_iter().next().unwrap_or_default())
}

/// Resolves the host names. Maps each address to the name that it was resolved from.
async fn resolve(servers: &[(String, u16)]) -> Result<BTreeMap<SocketAddr, String>, ConnectError> {
    // Resolve concurrently, because each lookup takes seconds if a name server is down.
    let mut lookups = JoinSet::new();
    for (host, port) in servers.iter().cloned() {
        lookups.spawn(async move {
            let addresses = tokio::net::lookup_host((host.as_str(), port)).await?;
            let named = addresses.map(|address| (address, host.clone()));
            Ok::<Vec<(SocketAddr, String)>, std::io::Error>(named.collect())
        });
    }
    let (mut resolved, mut problem) = (BTreeMap::new(), "no servers are configured".to_owned());
    while let Some(lookup) = lookups.join_next().await {
        match lookup.map_err(std::io::Error::other).flatten() {
            Ok(addresses) => resolved.extend(addresses),
            Err(error) => problem = error.to_string(),
        }
    }
    if resolved.is_empty() { Err(resolve_error(servers, &problem)) } else { Ok(resolved) }
}

fn resolve_error(servers: &[(String, u16)], problem: &str) -> ConnectError {
    let names: Vec<&str> = servers.iter().map(|(host, _)| host.as_str()).collect();
    ConnectError::Resolve { names: names.join(", "), problem: problem.to_owned() }
}
