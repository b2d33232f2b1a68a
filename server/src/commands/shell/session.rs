//! A shell session: its connection, current database and statement execution.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::client::{Layout, LayoutShard};
use quorate_core::configuration::MAIN;
use quorate_core::engine::ConnectionState;
use quorate_io::client::{Client, Error, Rows, SqlErrorKind};
use tokio::runtime::Runtime;

use super::connect::ShellConnection;
use super::errors::ShellError;
use super::output::OutputMode;
use super::server_tracker::ServerTracker;
use super::statement::first_word;
use crate::exit::Failure;
use crate::hrana::sets_foreign_keys;
use crate::output::terminal::printable;

/// Timeout for the first layout.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(2);
/// A notice is printed if a statement takes longer than this.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(1);
/// First keywords of statements that are tried as reads.
const READ_KEYWORDS: [&str; 5] = ["SELECT", "WITH", "VALUES", "EXPLAIN", "PRAGMA"];
/// First keywords of transaction control statements.
const TRANSACTION_KEYWORDS: [&str; 6] =
    ["BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"];
const TRANSACTIONS_UNSUPPORTED: &str = "transactions are not supported in the shell, which \
    commits each statement separately. To run several statements atomically, use `quorate sql \
    DATABASE STATEMENT STATEMENT ...`; to load a whole SQLite database, use `quorate restore \
    DATABASE FILE`";
const FOREIGN_KEYS_UNSUPPORTED: &str = "foreign_keys is a database-wide setting and cannot be set \
    in the shell; nothing was changed. To change it for all clients, use `quorate sql DATABASE \
    \"PRAGMA foreign_keys = off\"`; to load a whole SQLite database, use `quorate restore \
    DATABASE FILE`";

/// A shell's connection and settings.
pub(super) struct Session {
    pub(super) runtime: Runtime,
    client: Client,
    /// The local node's data directory, if the shell connected through it.
    pub(super) data: Option<PathBuf>,
    /// The current database, if one is selected.
    database: Option<String>,
    shard: Option<String>,
    pub(super) mode: OutputMode,
    pub(super) timer: bool,
    /// Ctrl-C interrupts the running statement instead of exiting.
    pub(super) interruptible: bool,
    tracker: ServerTracker,
    /// The change counters of the statements run since the database was selected.
    connection: Cell<ConnectionState>,
}

impl Session {
    pub(super) fn new(
        runtime: Runtime,
        connected: ShellConnection,
        mode: OutputMode,
    ) -> Result<Self, Failure> {
        let ShellConnection { client, database, shard, data } = connected;
        let mut watch = client.watch();
        let layout = watch.wait_for(|view| view.layout.cluster.is_some());
        runtime.block_on(async { _ = tokio::time::timeout(LAYOUT_TIMEOUT, layout).await });
        let tracker = ServerTracker::new(&client.view());
        let mut session = Self {
            runtime,
            client,
            data,
            database: None,
            shard: None,
            mode,
            timer: false,
            interruptible: false,
            tracker,
            connection: Cell::default(),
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
            self.database = Some((*only).to_owned());
            self.client = self.client.database(only);
        }
    }

    /// Selects a database or one of its shards.
    ///
    /// # Errors
    /// It does not exist. The message lists the alternatives.
    pub(super) fn use_shard(&mut self, database: &str, shard: Option<&str>) -> Result<(), String> {
        let layout = self.layout();
        if layout.cluster.is_some() && layout.shard(database, shard).is_none() {
            return Err(not_found_message(&layout, database, shard));
        }
        self.connection.take();
        let client = self.client.database(database);
        self.client = shard.map_or_else(|| client.clone(), |shard| client.shard(shard));
        (self.database, self.shard) = (Some(database.to_owned()), shard.map(str::to_owned));
        Ok(())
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

    /// The interactive prompt.
    pub(super) fn prompt(&self) -> String {
        let database = match (&self.database, &self.shard) {
            (None, _) => "(no database)".to_owned(),
            (Some(database), None) => database.clone(),
            (Some(database), Some(shard)) => format!("{database}/{shard}"),
        };
        let node = self.node().unwrap_or_else(|| "(no node)".to_owned());
        printable(&format!("{database}@{node}> "))
    }

    /// Runs a statement and returns its rows and duration.
    pub(super) fn run(&self, sql: &str) -> Result<(Rows, Duration), ShellError> {
        if self.database.is_none() {
            return Err(no_database_message(&self.layout()).into());
        }
        if TRANSACTION_KEYWORDS.contains(&first_word(sql).as_str()) {
            return Err(TRANSACTIONS_UNSUPPORTED.to_owned().into());
        }
        if sets_foreign_keys(sql) {
            // SQLite dumps start with this pragma and expect it to affect only their connection.
            return Err(FOREIGN_KEYS_UNSUPPORTED.to_owned().into());
        }
        let began = Instant::now();
        let mut state = self.connection.get();
        let rows = self.runtime.block_on(async {
            tokio::select! {
                rows = execute(&self.client, &mut state, sql) => {
                    rows.map_err(|error| ShellError::from_client(&error, &self.layout()))
                }
                () = self.wait_for_interrupt(), if self.interruptible => Err(ShellError::outcome_unknown(
                    "interrupted: outcome unknown; the statement may have been applied, or may \
                     still be"
                )),
            }
        });
        self.connection.set(state);
        Ok((rows?, began.elapsed()))
    }

    /// Completes on Ctrl-C. Prints a notice if the wait is long.
    async fn wait_for_interrupt(&self) {
        let mut interrupted = std::pin::pin!(async {
            if tokio::signal::ctrl_c().await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        tokio::select! {
            () = &mut interrupted => return,
            () = tokio::time::sleep(WAIT_NOTICE_DELAY) => {}
        }
        let view = self.client.view();
        let reason = match (&view.current_server, view.connection_errors().as_str()) {
            (Some(_), _) => String::new(),
            (None, "") => ": no node is reachable".to_owned(),
            (None, problems) => format!(": no node is reachable ({problems})"),
        };
        eprintln!("still waiting{}; press Ctrl-C to stop waiting", printable(&reason));
        interrupted.await;
    }

    /// Runs an internal query with a short timeout, ignoring errors.
    pub(super) fn try_query(&self, sql: &str, timeout: Duration) -> Option<Rows> {
        self.database.as_ref()?;
        let client = self.client.timeout(timeout);
        self.runtime.block_on(client.query(sql, ())).ok()
    }
}

/// Runs `sql` as a read if it looks like one, and retries it as a write if it turns out to write.
async fn execute(client: &Client, state: &mut ConnectionState, sql: &str) -> Result<Rows, Error> {
    if READ_KEYWORDS.contains(&first_word(sql).as_str()) {
        match client.run_with_state(state, sql, false).await {
            Err(Error::Sql(error)) if error.kind == SqlErrorKind::ReadOnly => {}
            // The local copy may lag and lack a new column.
            Err(Error::Sql(error))
                if error.kind == SqlErrorKind::Statement && first_word(sql) == "WITH" => {}
            result => return result,
        }
    }
    client.run_with_state(state, sql, true).await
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
