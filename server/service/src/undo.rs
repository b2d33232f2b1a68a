//! Finds a transaction in the continuous backup, and undoes it in the live database. The commands and the
//! HTTP API share this.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_backup_store::{
    BackupError, BackupReader, Committed, History, format_time, wall_clock,
};
use quorate_node::sql::application::{Application, Definitions, Feature};
use quorate_node::sql::connection::{Connection, ConnectionError, Transport};
use quorate_node::sql::{Consistency, Op, Reply, Rows, ShardId, Statement, Statements, Value};
use quorate_node::{Index, WallTime};
use quorate_sqlite::{RowCounts, Summary, TablePlan, Undo, UndoError, UndoOutcome};
use serde::Serialize;
use thiserror::Error;
use tokio::runtime::Handle;

/// The time limit of one request. The commit replicates all rows.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// How long an undo waits for the backup to reach the live database, and how often it looks.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(120);
const BACKUP_POLL: Duration = Duration::from_millis(500);
/// The length of the period of a search that has no start.
const PERIOD_MICROS: u64 = 3_600_000_000;

/// The transactions that a search lists.
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    pub since: Option<WallTime>,
    pub until: Option<WallTime>,
    /// All tables if this is empty.
    pub tables: &'a [String],
    pub min_rows: u64,
}

impl Search<'_> {
    /// The period to read. By default, that is the last hour of writes.
    pub fn period(&self, history: &History) -> RangeInclusive<WallTime> {
        let until =
            self.until.unwrap_or_else(|| last_write(history).max(self.since.unwrap_or_default()));
        self.since.unwrap_or(WallTime(until.0.saturating_sub(PERIOD_MICROS)))..=until
    }

    pub fn selects(&self, summary: &Summary) -> bool {
        let is_chosen = |name: &str| {
            self.tables.is_empty() || self.tables.iter().any(|it| it.eq_ignore_ascii_case(name))
        };
        let chosen = summary.tables.iter().filter(|(name, _)| is_chosen(name));
        let rows: u64 = chosen.map(|(_, it)| it.inserted + it.updated + it.deleted).sum();
        // The log does not say how many rows these have removed.
        let is_unbounded = |action: &str| self.min_rows == 0 || action == "DROP TABLE";
        rows >= self.min_rows.max(1)
            || summary.is_restore
            || summary.schema.iter().any(|(action, name)| is_chosen(name) && is_unbounded(action))
    }
}

/// The time of the last write in a backup.
fn last_write(history: &History) -> WallTime {
    let segments = history.catalog.segments.iter();
    let with_times = segments.clone().map(|it| it.committed).max().filter(|it| it.0 > 0);
    with_times.or(segments.map(|it| it.closed).max()).unwrap_or_else(wall_clock)
}

/// A transaction as JSON.
#[derive(Debug, Serialize)]
pub struct TransactionView<'a> {
    pub id: String,
    pub lsn: u64,
    pub time: String,
    /// `None` for an admin token, and for a whole entry.
    pub user: Option<&'a str>,
    /// Whether this is a log entry without labels, which may hold several transactions.
    pub whole_entry: bool,
    pub tables: &'a BTreeMap<String, RowCounts>,
    /// The changes that have no rows, such as `DROP TABLE orders`.
    pub other: Vec<String>,
}

impl<'a> From<&'a Committed> for TransactionView<'a> {
    fn from(Committed { place, time, user, summary }: &'a Committed) -> Self {
        let schema = summary.schema.iter();
        let schema = schema.map(|(action, name)| format!("{action} {name}").trim_end().to_owned());
        let restore = summary.is_restore.then(|| "restore of the whole database".to_owned());
        Self {
            id: place.to_string(),
            lsn: place.index.0,
            time: format_time(*time),
            user: user.as_deref(),
            whole_entry: place.number.is_none(),
            tables: &summary.tables,
            other: schema.chain(restore).collect(),
        }
    }
}

/// The result of an undo, or of its dry run.
#[derive(Debug, Serialize)]
pub struct UndoView {
    pub id: String,
    pub applied: bool,
    pub tables: Vec<TablePlan>,
    /// If there are any, nothing was changed.
    pub conflicts: Vec<String>,
    /// For each table, the number of rows that have their old primary key but another rowid.
    pub renumbered: BTreeMap<String, usize>,
}

/// Why the rows were not written.
#[derive(Debug, Error)]
pub enum WriteError {
    #[error(transparent)]
    Undo(#[from] UndoError),
    #[error(transparent)]
    Sql(#[from] ConnectionError),
}

/// The last commit of a live shard.
#[derive(Clone, Copy, Debug)]
pub struct LastCommit {
    shard: Option<ShardId>,
    index: Index,
}

impl LastCommit {
    /// # Errors
    /// The shard cannot be read.
    pub async fn read(transport: &mut impl Transport) -> Result<Self, WriteError> {
        let query = Statements::new(vec![Statement::new("SELECT 1")]);
        let response = transport.send(Op::Read(Consistency::Linearizable), query).await;
        if let Reply::Failed(error) = response.reply {
            return Err(ConnectionError::Request(error).into());
        }
        let index = response.reply.applied_at().map(|it| it.index).unwrap_or_default();
        Ok(Self { shard: response.shard, index })
    }

    /// Blocks until `history` has this commit, unless it is that of another log. Only then does it show the
    /// transaction to undo, and every earlier undo of that. Calls `waiting` with the time that has passed.
    ///
    /// # Errors
    /// The backup cannot be listed, or stays behind.
    pub fn await_backup(
        self,
        reader: &BackupReader,
        mut history: History,
        mut waiting: impl FnMut(Duration),
    ) -> Result<History, BackupError> {
        let (started, log) = (Instant::now(), (history.timeline.cluster, history.timeline.log));
        let is_live = self.shard.is_none_or(|it| (it.cluster, it.log) == log);
        while is_live && history.last_index() < self.index {
            if started.elapsed() > BACKUP_TIMEOUT {
                return Err(BackupError::Transaction(format!(
                    "the backup ends at LSN {} and the database at LSN {}, so an earlier undo cannot be ruled out. \
                     `quorate status` shows why the backup is behind",
                    history.last_index(),
                    self.index
                )));
            }
            waiting(started.elapsed());
            std::thread::sleep(BACKUP_POLL);
            history = reader.histories(vec![history.timeline])?.remove(0);
        }
        Ok(history)
    }
}

/// Runs the `undo` of the transaction `id` in one transaction of the live database. Rolls that back unless it
/// `commits` and there are no conflicts. Returns `undo` too, so that it can run after a dry run.
///
/// # Errors
/// A request has failed, or the restored files cannot be read.
pub async fn write(
    (id, undo): (String, Undo),
    commits: bool,
    transport: impl Transport + Send + 'static,
) -> Result<(UndoView, Undo), WriteError> {
    let mut live = Live { runtime: Handle::current(), transport, sql: Connection::default() };
    // The old rows are read from files between the requests.
    let work = tokio::task::spawn_blocking(move || {
        let outcome = live.write(&undo, commits);
        live.runtime.block_on(live.sql.roll_back(&mut live.transport));
        let UndoOutcome { conflicts, renumbered } = outcome?;
        let conflicts = Vec::from_iter(
            conflicts.iter().map(|(subject, problem)| format!("{subject} {problem}")),
        );
        let applied = commits && conflicts.is_empty();
        Ok((UndoView { id, applied, tables: undo.tables(), conflicts, renumbered }, undo))
    });
    work.await
        .unwrap_or(Err(
            ConnectionError::Request(quorate_node::sql::RequestError::OutcomeUnknown).into()
        ))
}

/// A connection to the live database.
struct Live<T> {
    runtime: Handle,
    transport: T,
    sql: Connection,
}

impl<T: Transport> Live<T> {
    fn write(&mut self, undo: &Undo, commits: bool) -> Result<UndoOutcome, WriteError> {
        let has_foreign_keys = self.execute("PRAGMA foreign_keys")?.rows == [[Value::Integer(1)]];
        let without_triggers =
            Application::new(&Definitions::default(), Feature::Triggers as u8, BTreeMap::new());
        self.sql.set_application(without_triggers.map(Arc::new));
        self.sql.set_foreign_keys(false);
        self.execute("BEGIN EXCLUSIVE")?;
        let outcome = undo.run(has_foreign_keys, |statements| {
            let results = self.sql.execute_all(&mut self.transport, statements);
            self.runtime.block_on(results).map_err(WriteError::from)
        })?;
        if commits && outcome.conflicts.is_empty() {
            self.execute("COMMIT")?;
        }
        Ok(outcome)
    }

    fn execute(&mut self, sql: &str) -> Result<Rows, ConnectionError> {
        self.runtime.block_on(self.sql.execute(&mut self.transport, Statement::new(sql)))
    }
}
