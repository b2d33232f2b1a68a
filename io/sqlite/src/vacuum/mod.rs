//! `VACUUM`, `PRAGMA auto_vacuum` and `PRAGMA incremental_vacuum`.
//!
//! `VACUUM` changes the layout of a file but not its content (see [`rebuild`]), so it need not be
//! atomic with a log entry, and copies stay equal whether or not they have run it.
//!
//! The owner rebuilds its file first, so that the client learns of any failure, and then proposes
//! an entry that asks the followers to do the same. A follower rebuilds its file after committing
//! that entry. A marker file records the request until then, so that it survives a restart or a
//! lack of disk space.

mod command;
mod rebuild;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_engine::{Fault, SqlLimits, Work};
use quorate_sql::{Rows, SqlError, SqlErrorKind};
use rusqlite::{Connection, ffi};
use tracing::{info, warn};

pub(crate) use self::command::VacuumCommand;
pub(crate) use self::rebuild::{used_bytes, vacuum_into};
use super::SqliteEngine;
use super::auto_vacuum::AutoVacuum;
use super::checksum::damage::DamageWatch;
use super::errors::{ExecError, fault};
use super::execute::executor::Executor;
use super::files::open::{sync_directory, with_suffix};
use super::replicate::effects;

/// The delay before a follower retries a failed rebuild. It doubles up to the maximum.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);
/// A follower's rebuild has no effective time limit, but only one with a limit can be interrupted.
const FOLLOWER_TIME_MS: u64 = 30 * 86_400_000;

/// The executor's state for these statements.
#[derive(Default)]
pub(crate) struct VacuumState {
    /// The mode that `PRAGMA auto_vacuum` has chosen for the next `VACUUM`.
    next_mode: Option<AutoVacuum>,
    /// The result of the rebuild that preceded the current batch.
    pub(crate) rebuilt: Option<Result<AutoVacuum, SqlError>>,
}

/// A rebuild that a committed entry has requested.
pub(crate) struct PendingVacuum {
    mode: AutoVacuum,
    due: Instant,
    delay: Duration,
}

impl PendingVacuum {
    pub(crate) fn new(mode: AutoVacuum) -> Self {
        Self { mode, due: Instant::now(), delay: RETRY_DELAY }
    }

    /// Cleans up after a rebuild of the copy at `path` that a crash interrupted, and returns the
    /// request that its marker file records.
    pub(crate) fn recover(path: &Path) -> Option<Self> {
        rebuild::remove_scratch(path);
        let text = std::fs::read_to_string(marker(path)).ok()?;
        AutoVacuum::parse(&text).map(Self::new)
    }

    /// Writes the marker file. Best effort, since the request concerns only disk space.
    pub(crate) fn record(path: &Path, mode: AutoVacuum) {
        let marker = marker(path);
        let written = std::fs::write(&marker, mode.to_string());
        if written.and_then(|()| std::fs::File::open(&marker)?.sync_all()).is_ok() {
            let _ = sync_directory(path);
        }
    }
}

fn marker(path: &Path) -> PathBuf {
    with_suffix(path, "-vacuum-pending")
}

impl SqliteEngine {
    /// Rebuilds the file if the first transaction asks for that. Returns the transactions to
    /// execute now: one that may rebuild the file runs alone.
    pub(super) fn rebuild_before<'b>(
        &mut self,
        batch: &'b [Work],
        limits: &SqlLimits,
    ) -> Result<&'b [Work], Fault> {
        self.executor.vacuum.rebuilt = None;
        let command = |transaction: &Work| {
            let [statement] = transaction.statements() else {
                return None;
            };
            if statement.describe { None } else { VacuumCommand::parse(&statement.sql) }
        };
        let Some(first) = batch.first().and_then(command) else {
            let end = batch.iter().position(|transaction| command(transaction).is_some());
            return Ok(&batch[..end.unwrap_or(batch.len())]);
        };
        let current = AutoVacuum::of(&self.viewer).map_err(fault)?;
        let result = match first {
            VacuumCommand::Vacuum => {
                self.rebuild(self.executor.vacuum.next_mode.unwrap_or(current), limits.time_ms)?
            }
            // As in SQLite, the mode of a new database changes without a VACUUM.
            VacuumCommand::SetMode(mode)
                if mode != current && is_new(&self.viewer).map_err(fault)? =>
            {
                self.rebuild(mode, limits.time_ms)?
            }
            _ => return Ok(&batch[..1]),
        };
        self.executor.vacuum.rebuilt = Some(result);
        Ok(&batch[..1])
    }

    /// The time until a pending vacuum is due, if there is one. It then runs with the next apply,
    /// sync or [`Self::release_idle_resources`].
    #[must_use]
    pub fn vacuum_delay(&self) -> Option<Duration> {
        Some(self.pending_vacuum.as_ref()?.due.saturating_duration_since(Instant::now()))
    }

    /// Runs the rebuild that an entry has requested, if one is due. No transaction may be open.
    pub(super) fn run_pending_vacuum(&mut self) -> Result<(), Fault> {
        let Some(pending) = self.pending_vacuum.take_if(|pending| pending.due <= Instant::now())
        else {
            return Ok(());
        };
        let result = self.rebuild(pending.mode, FOLLOWER_TIME_MS);
        // Otherwise the copy could fail again each time that it is reopened.
        if let Err(error) = result.inspect_err(|_| self.cancel_pending_vacuum())? {
            let (path, retry_s) = (self.path.display(), pending.delay.as_secs());
            warn!(%path, %error, retry_s, "vacuum postponed");
            let (due, delay) = (Instant::now() + pending.delay, pending.delay * 2);
            let delay = delay.min(RETRY_DELAY_MAX);
            self.pending_vacuum = Some(PendingVacuum { due, delay, ..pending });
        }
        Ok(())
    }

    fn cancel_pending_vacuum(&mut self) {
        self.pending_vacuum = None;
        let _ = std::fs::remove_file(marker(&self.path));
    }

    /// Rebuilds the file with `mode`. After an [`SqlError`] the file is as it was.
    fn rebuild(
        &mut self,
        mode: AutoVacuum,
        time_ms: u64,
    ) -> Result<Result<AutoVacuum, SqlError>, Fault> {
        self.executor.watch.begin(time_ms);
        let damage = DamageWatch::start();
        let result = rebuild::rebuild(&self.path, mode, &self.executor.watch);
        let result = damage.check(Ok(())).map_err(ExecError::Fault).and(result);
        // A checkpoint shrinks the file. If a reader prevents that, a later sync does it.
        let result = match result {
            Ok(()) => self.syncer.truncate_idle_wal().map(|()| Ok(mode)),
            Err(ExecError::Sql(error)) => self.syncer.truncate_idle_wal().map(|()| Err(error)),
            Err(ExecError::Fault(fault)) => Err(fault),
        };
        // The request counts as making progress until here.
        self.executor.watch.end();
        let result = result?;
        if result.is_ok() {
            info!(path = %self.path.display(), "vacuum completed");
            self.cancel_pending_vacuum();
            self.executor.vacuum.next_mode = None;
            self.executor.forget_schema();
            self.applier_stale = true;
        }
        Ok(result)
    }
}

/// Whether the database has nothing but Quorate's internal tables.
fn is_new(conn: &Connection) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM sqlite_schema WHERE name NOT GLOB '_quorate*'";
    Ok(!conn.prepare(sql)?.exists([])?)
}

impl Executor {
    /// Runs `command` in the open transaction, and records it for the followers.
    pub(crate) fn vacuum_statement(&mut self, command: VacuumCommand) -> Result<Rows, ExecError> {
        if let Some(rebuilt) = self.vacuum.rebuilt.take() {
            let mode = rebuilt.map_err(ExecError::Sql)?;
            self.capture().add(|out| effects::put_vacuum(out, mode));
            return Ok(Rows::default());
        }
        match command {
            VacuumCommand::Vacuum => {
                return Err(ExecError::Sql(SqlError::new(
                    SqlErrorKind::Statement,
                    ffi::SQLITE_ERROR,
                    "cannot VACUUM from within a transaction",
                )));
            }
            VacuumCommand::SetMode(mode) => self.vacuum.next_mode = Some(mode),
            VacuumCommand::ReleasePages(pages) => {
                self.statements.authorizer.set_enforcing(false);
                let released = release_pages(&self.conn, pages);
                self.statements.authorizer.set_enforcing(true);
                if released.map_err(|error| self.statements.map_error(&error))? {
                    self.capture().add(|out| effects::put_release_pages(out, pages));
                }
            }
        }
        Ok(Rows::default())
    }
}

/// Runs `PRAGMA incremental_vacuum`, and returns whether the file is in a mode in which that works.
pub(crate) fn release_pages(conn: &Connection, pages: u32) -> rusqlite::Result<bool> {
    if AutoVacuum::of(conn)? != AutoVacuum::Incremental {
        return Ok(false);
    }
    let mut statement = conn.prepare(&format!("PRAGMA main.incremental_vacuum({pages})"))?;
    // Each step releases one page.
    let mut rows = statement.raw_query();
    while rows.next()?.is_some() {}
    Ok(true)
}
