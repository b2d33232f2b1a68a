//! A shell session: its connection, current database and statement execution.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::{self as client, Client};
use quorate_node::client::{Layout, LayoutShard};
use quorate_node::configuration::MAIN;
use quorate_node::sql::{Rows, Statement, Value};
use quorate_service::escape::printable;
use quorate_service::gateway::remote::ProxyCaller;
use quorate_service::hrana::{EmbeddedStream, StreamError, StreamedRows};
use quorate_sqlite::is_query;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind};

use super::connect::{self, ShellConnection};
use super::errors::ShellError;
use super::server_tracker::ServerTracker;
use crate::args::Target;
use crate::commands::row_format::text_of;
use crate::commands::script::statement::first_word;
use crate::commands::signals;
use crate::exit::Failure;
use crate::output::terminal;

/// Timeout for the first layout.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(2);
/// A notice is printed if a statement takes longer than this.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The connection of the shell, an import or an export.
pub(crate) struct Session {
    runtime: Runtime,
    client: Client,
    caller: ProxyCaller,
    /// The connection to the current database, with its transaction and settings.
    stream: Option<EmbeddedStream>,
    /// The local node's data directory, if the shell connected through it.
    pub(super) data: Option<PathBuf>,
    /// The current database, if one is selected.
    database: Option<String>,
    shard: Option<String>,
    /// If set, Ctrl-C interrupts the running statement instead of exiting.
    interrupts: Option<Signal>,
    /// Whether to catch Ctrl-C from the commit of an import on, whose outcome is then unknown.
    pub(crate) explains_interrupted_commit: bool,
    tracker: ServerTracker,
}

impl Session {
    /// Connects to `DB` or `DB/SHARD`, or else to the database in the URL.
    pub(crate) fn connect(database: Option<&str>, target: &Target) -> Result<Self, Failure> {
        // The client keeps running in the background while the user types.
        let runtime = terminal::runtime()?;
        let connected = runtime.block_on(connect::connect(database, target))?;
        Self::new(runtime, connected)
    }

    pub(super) fn new(runtime: Runtime, connected: ShellConnection) -> Result<Self, Failure> {
        let ShellConnection { client, options, database, shard, data } = connected;
        let caller = ProxyCaller::standalone(options, client.clone());
        let mut watch = client.watch();
        let layout = watch.wait_for(|view| view.layout.cluster.is_some());
        runtime.block_on(async { _ = tokio::time::timeout(LAYOUT_TIMEOUT, layout).await });
        let tracker = ServerTracker::new(&client.view());
        let mut session = Self {
            runtime,
            client,
            caller,
            stream: None,
            data,
            database: None,
            shard: None,
            interrupts: None,
            explains_interrupted_commit: false,
            tracker,
        };
        match database {
            Some(database) => {
                session.use_shard(&database, shard.as_deref()).map_err(Failure::Refused)?;
            }
            None => session.select_only_database(),
        }
        Ok(session)
    }

    /// Selects the only database, if there is exactly one.
    fn select_only_database(&mut self) {
        let layout = self.layout();
        let mut names: Vec<&str> = layout.shards.iter().map(|s| s.database.as_str()).collect();
        names.dedup();
        if let [only] = names.as_slice() {
            self.select(only, None);
        }
    }

    /// Selects a database or one of its shards.
    ///
    /// # Errors
    /// A transaction is open, or it does not exist. The message lists the alternatives.
    pub(super) fn use_shard(&mut self, database: &str, shard: Option<&str>) -> Result<(), String> {
        if self.in_transaction() {
            return Err("a transaction is open; COMMIT or ROLLBACK first".to_owned());
        }
        let layout = self.layout();
        if layout.cluster.is_some() && layout.shard(database, shard).is_none() {
            return Err(not_found_message(&layout, database, shard));
        }
        self.select(database, shard);
        Ok(())
    }

    fn select(&mut self, database: &str, shard: Option<&str>) {
        // Closing a stream may send a request.
        let _runtime = self.runtime.enter();
        self.stream = Some(EmbeddedStream::new(self.caller.with_default_shard(shard), database));
        let client = self.client.database(database);
        self.client = shard.map_or_else(|| client.clone(), |shard| client.shard(shard));
        (self.database, self.shard) = (Some(database.to_owned()), shard.map(str::to_owned));
    }

    pub(super) fn layout(&self) -> Arc<Layout> {
        self.client.layout()
    }

    /// The current database and shard.
    pub(super) fn current_shard(&self) -> Option<(&str, &str)> {
        Some((self.database.as_deref()?, self.shard.as_deref().unwrap_or(MAIN)))
    }

    /// The name of the connected node.
    pub(super) fn node(&self) -> Option<String> {
        super::server_tracker::name(&self.client.view())
    }

    /// Returns a notice if the connected node has changed since the last call.
    pub(super) fn failover_notice(&mut self) -> Option<String> {
        self.tracker.update(&self.client.view())
    }

    /// The interactive prompt. An asterisk marks an open transaction.
    pub(super) fn prompt(&self) -> String {
        let database = match (&self.database, &self.shard) {
            (None, _) => "(no database)".to_owned(),
            (Some(database), None) => database.clone(),
            (Some(database), Some(shard)) => format!("{database}/{shard}"),
        };
        let node = self.node().unwrap_or_else(|| "(no node)".to_owned());
        let transaction = if self.in_transaction() { "*" } else { "" };
        printable(&format!("{database}@{node}{transaction}> "))
    }

    /// Makes Ctrl-C interrupt the running statement instead of exiting.
    pub(super) fn catch_interrupts(&mut self) -> Result<(), Failure> {
        let _runtime = self.runtime.enter();
        self.interrupts = Some(signals::catch(SignalKind::interrupt())?);
        Ok(())
    }

    /// Whether a transaction has begun and the user has not ended it, even if it is lost.
    pub(crate) fn in_transaction(&self) -> bool {
        self.stream.as_ref().is_some_and(EmbeddedStream::in_transaction)
    }

    /// Whether a write transaction is open at the owner.
    pub(crate) fn is_writing(&self) -> bool {
        self.stream.as_ref().is_some_and(EmbeddedStream::is_writing)
    }

    /// Runs a statement without parameters, and returns all its rows.
    pub(crate) fn run(&mut self, sql: &str) -> Result<Rows, ShellError> {
        let (mut result, mut rows) = (self.start(Statement::new(sql))?, Vec::new());
        while let Some(batch) = self.next_batch(&mut result)? {
            rows.extend(batch);
        }
        Ok(Rows { rows, ..result.head })
    }

    /// Runs a statement. Its rows are fetched by [`Self::next_batch`].
    pub(crate) fn start(&mut self, statement: Statement) -> Result<StreamedRows, ShellError> {
        let ends_transaction = matches!(&*first_word(&statement.sql), "COMMIT" | "END" | "RELEASE");
        let may_commit = ends_transaction || !self.in_transaction() && !is_query(&statement.sql);
        self.call(may_commit, async |stream| stream.execute(statement).await)
    }

    /// Runs statements that change rows, in one request, until one fails, and returns the number
    /// of changed rows. Requires [`Self::is_writing`].
    pub(crate) fn run_all(&mut self, statements: Vec<Statement>) -> Result<u64, ShellError> {
        self.call(false, async |stream| stream.execute_all(statements).await)
    }

    /// Returns further rows of a result, or `None` at its end.
    pub(crate) fn next_batch(
        &mut self,
        result: &mut StreamedRows,
    ) -> Result<Option<Vec<Vec<Value>>>, ShellError> {
        let batch = self.call(false, async |_| result.next_batch().await)?;
        Ok(Some(batch).filter(|batch| !batch.is_empty()))
    }

    /// Whether this connection enforces foreign keys.
    pub(crate) fn foreign_keys(&mut self) -> Result<bool, ShellError> {
        Ok(self.run("PRAGMA foreign_keys")?.rows == [[Value::Integer(1)]])
    }

    /// Leaves the connection with its database's default, unless that differs.
    pub(super) fn set_foreign_keys(&mut self, on: bool) -> Result<(), ShellError> {
        if self.foreign_keys()? != on {
            self.run(&format!("PRAGMA foreign_keys = {on}"))?;
        }
        Ok(())
    }

    /// The number of rows that violate a foreign key, and a message about one of them.
    pub(super) fn orphans(&mut self) -> Result<(i64, String), ShellError> {
        let sql = "SELECT count(*), \"table\", parent FROM pragma_foreign_key_check";
        let row = self.run(sql)?.rows.concat();
        let (child, parent) = (text_of(&row, 1), text_of(&row, 2));
        let count = if let Some(Value::Integer(count)) = row.first() { *count } else { 0 };
        Ok((
            count,
            format!(
                "FOREIGN KEY constraint failed: a row of table {child} has no parent in table {parent}"
            ),
        ))
    }

    /// Runs an import so that it changes everything or nothing, also inside a transaction.
    pub(crate) fn atomically<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, ShellError>,
    ) -> Result<T, ShellError> {
        let unchanged = |error: ShellError| error.ended("Nothing was imported");
        if self.in_transaction() {
            self.run("SAVEPOINT import")?;
            let result = work(self).map_err(|error| error.with_note("Nothing was imported"));
            if result.is_ok() || self.run("ROLLBACK TO import").is_ok() {
                self.run("RELEASE import")?;
            }
            return result;
        }
        // Unlike `BEGIN IMMEDIATE`, this takes the lock whatever the database's settings are.
        self.run("BEGIN EXCLUSIVE")?;
        let result =
            work(self).map_err(unchanged).and_then(|value| self.commit_import().map(|()| value));
        self.roll_back();
        result
    }

    fn commit_import(&mut self) -> Result<(), ShellError> {
        if self.explains_interrupted_commit {
            self.catch_interrupts().map_err(|failure| failure.to_string())?;
        }
        let Err(mut error) = self.run("COMMIT") else { return Ok(()) };
        if !error.is_refusal() {
            return Err(error);
        }
        // SQLite does not say which deferred key has failed.
        if error.message.starts_with("FOREIGN KEY")
            && let Ok((1.., problem)) = self.orphans()
        {
            error.message = problem;
        }
        Err(error.ended("Nothing was imported"))
    }

    /// Runs `work` on one state of the database: that of the open transaction, if there is one.
    pub(crate) fn on_snapshot<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, ShellError>,
    ) -> Result<T, ShellError> {
        if self.in_transaction() {
            return work(self);
        }
        self.run("BEGIN READONLY")?;
        let result = work(self);
        self.roll_back();
        result
    }

    /// Rolls back the current transaction, if any.
    pub(super) fn roll_back(&mut self) {
        if let Some(stream) = &mut self.stream {
            self.runtime.block_on(stream.roll_back());
        }
    }

    /// Runs `work` until it completes or the user interrupts it. `may_commit` says whether its
    /// changes could then still be applied.
    fn call<T>(
        &mut self,
        may_commit: bool,
        work: impl AsyncFnOnce(&mut EmbeddedStream) -> Result<T, StreamError>,
    ) -> Result<T, ShellError> {
        let Some(stream) = &mut self.stream else {
            return Err(no_database_message(&self.client.layout()).into());
        };
        let announcer = (!self.explains_interrupted_commit).then_some(&self.client);
        let result = self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = wait_for_interrupt(self.interrupts.as_mut(), announcer) => None,
                result = work(stream) => Some(result),
            }
        });
        if let Some(result) = result {
            return Ok(result?);
        }
        // It is unknown whether the statement ran, so its transaction must never be committed.
        let was_in_transaction = self.in_transaction();
        self.roll_back();
        let interrupted = ShellError::from("interrupted".to_owned());
        Err(match (may_commit, was_in_transaction) {
            (true, _) => ShellError::outcome_unknown(
                "interrupted: outcome unknown; the statement may have been applied, or may still be",
            ),
            (false, true) => interrupted.rolled_back(),
            (false, false) => interrupted,
        })
    }

    /// Runs an internal query with a short timeout, ignoring errors.
    pub(super) fn try_query(&self, sql: &str, timeout: Duration) -> Option<client::Rows> {
        self.database.as_ref()?;
        let client = self.client.timeout(timeout);
        self.runtime.block_on(client.query(sql, ())).ok()
    }
}

/// Completes on Ctrl-C, if that is caught. With a `client`, prints a notice if the wait is long.
async fn wait_for_interrupt(interrupts: Option<&mut Signal>, client: Option<&Client>) {
    let Some(interrupts) = interrupts else { return std::future::pending().await };
    let Some(client) = client else { return interrupts.recv().await.unwrap_or_default() };
    if tokio::time::timeout(WAIT_NOTICE_DELAY, interrupts.recv()).await.is_ok() {
        return;
    }
    let view = client.view();
    let reason = match (&view.current_server, view.connection_errors().as_str()) {
        (Some(_), _) => String::new(),
        (None, "") => ": no node is reachable".to_owned(),
        (None, problems) => format!(": no node is reachable ({problems})"),
    };
    // The escape sequence erases a progress line.
    eprintln!("\r\x1b[Kstill waiting{}; press Ctrl-C to stop waiting", printable(&reason));
    interrupts.recv().await;
}

fn not_found_message(layout: &Layout, database: &str, shard: Option<&str>) -> String {
    let shards: Vec<&LayoutShard> =
        layout.shards.iter().filter(|shard| shard.database == database).collect();
    match shard {
        Some(shard) if !shards.is_empty() => {
            let names: Vec<&str> = shards.iter().map(|shard| shard.name.as_str()).collect();
            let names = names.join(", ");
            format!("database '{database}' has no shard '{shard}'; available shards: {names}")
        }
        _ => format!("database '{database}' does not exist; {}", available_databases(layout)),
    }
}

fn no_database_message(layout: &Layout) -> String {
    format!("no database selected; choose one with .use DATABASE; {}", available_databases(layout))
}

fn available_databases(layout: &Layout) -> String {
    let mut names: Vec<&str> = layout.shards.iter().map(|shard| shard.database.as_str()).collect();
    names.dedup();
    match names.as_slice() {
        [] => "there are no databases yet: create one with `quorate db create NAME`".to_owned(),
        [one] => format!("available database: {one}"),
        several => format!("available databases: {}", several.join(", ")),
    }
}
