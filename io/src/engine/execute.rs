//! Executes a batch of transactions inside one SQLite transaction. A transaction that fails is
//! rolled back on its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_core::engine::{
    ConnectionState, Fault, Outcome, Rights, Rows, SqlError, SqlErrorKind, SqlLimits, Statement,
    Transaction,
};
use rusqlite::config::DbConfig;

use super::capture::{Listen, Mark, Trouble};
use super::describe::described;
use super::effects;
use super::errors::{Stop, fault, refusal};
use super::executor::Executor;
use super::ffi::{has_deferred_violations, memory};
use super::merging::naming;
use super::open::{BACK, BEGIN_WRITING, FLUSH, FLUSHED, RELEASE, ROLLBACK, SAVEPOINT};
use super::statement::{FOREIGN_KEY_CODE, ResultBytes, bind, set_lengths};
use super::text::{Token, Tokens};

/// The result of a batch.
pub(super) struct Batch {
    pub(super) outcomes: Vec<Outcome>,
    /// Empty if nothing was written, in which case no SQLite transaction is open.
    pub(super) effects: Vec<u8>,
}

/// How one transaction of a batch ended.
enum End {
    /// It has an outcome, and the batch continues.
    Answer(Outcome),
    /// Deferred to a later batch: its effects do not fit after the earlier ones, a full-text index
    /// had to be merged first, or its rows must be normalized.
    Left,
    /// It failed, and SQLite rolled back the whole batch. Without an error it is deferred.
    Lost(Option<SqlError>),
}

impl End {
    /// Adds the client's connection state to the reply, if there is a reply.
    fn report(&mut self, state: ConnectionState) {
        match self {
            Self::Answer(outcome) => state.report(outcome),
            Self::Lost(Some(error)) => state.report_in_error(error),
            Self::Left | Self::Lost(None) => {}
        }
    }
}

/// The first transaction of a batch was rolled back because its effects, including the writes of
/// these full-text indexes, exceed the size of an entry.
struct Overfull {
    error: SqlError,
    indexes: Vec<String>,
}

/// How one pass over the transactions ended.
enum Run {
    /// The outcomes so far. Any remaining transactions are deferred because of the size or time
    /// limit.
    Done(Vec<Outcome>),
    /// The transaction at this index rolled back the earlier ones.
    Lost(usize, Option<SqlError>),
}

impl Executor {
    /// Runs as many of the transactions as fit. If anything was written, the SQLite transaction
    /// stays open.
    pub(super) fn batch(
        &mut self,
        transactions: &[Transaction],
        limits: &SqlLimits,
    ) -> Result<Batch, Fault> {
        self.set_lengths_for(limits)?;
        let foreign_keys = self.foreign_keys;
        let mut upto = transactions.len();
        let mut offender = None;
        // After a full rollback, rerun only the transactions before the offender. The offender gets
        // its error, and later transactions are deferred to the next call.
        let outcomes = loop {
            match self.run(&transactions[..upto], limits)? {
                Run::Done(mut outcomes) => {
                    if let Some(error) = offender
                        && outcomes.len() == upto
                    {
                        outcomes.push(Err(error));
                    }
                    break outcomes;
                }
                Run::Lost(at, error) => {
                    self.forget_batch(foreign_keys)?;
                    upto = at;
                    offender = error;
                }
            }
        };
        let effects = self.take_effects()?;
        Ok(Batch { outcomes, effects })
    }

    pub(super) fn set_lengths_for(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        if self.lengths_for != limits.memory_bytes {
            set_lengths(&self.conn, limits).map_err(|error| fault(&error))?;
            self.lengths_for = limits.memory_bytes;
        }
        Ok(())
    }

    /// Takes the captured effects. If there are none, also rolls back the SQLite transaction.
    pub(super) fn take_effects(&mut self) -> Result<Vec<u8>, Fault> {
        let effects = {
            let mut capture = self.capture();
            capture.listen = Listen::Closed;
            if capture.is_empty() { Vec::new() } else { capture.take() }
        };
        if effects.is_empty() && !self.conn.is_autocommit() {
            self.undo()?;
        }
        Ok(effects)
    }

    fn run(&mut self, transactions: &[Transaction], limits: &SqlLimits) -> Result<Run, Fault> {
        self.capture().start(limits.effect_bytes);
        self.begin()?;
        let mut outcomes = Vec::with_capacity(transactions.len());
        let begun = Instant::now();
        for (at, transaction) in transactions.iter().enumerate() {
            if at > 0 && begun.elapsed() >= Duration::from_millis(limits.batch_ms) {
                break;
            }
            let mut end = self.transaction(transaction, limits)?;
            if let (_, Some(_)) = ConnectionState::split(&transaction.statements) {
                end.report(self.counters.current());
            }
            match end {
                End::Answer(outcome) => outcomes.push(outcome),
                End::Left => break,
                End::Lost(error) => return Ok(Run::Lost(at, error)),
            }
            if self.capture().needs_normalizing() {
                break;
            }
        }
        Ok(Run::Done(outcomes))
    }

    pub(super) fn begin(&mut self) -> Result<(), Fault> {
        self.own(BEGIN_WRITING).map_err(|error| fault(&error))?;
        if self.stale {
            self.refresh().map_err(|error| fault(&error))?;
        }
        Ok(())
    }

    /// Resets cached state after a batch was rolled back.
    pub(super) fn forget_batch(&mut self, foreign_keys: bool) -> Result<(), Fault> {
        if self.foreign_keys != foreign_keys {
            self.set_foreign_keys(foreign_keys).map_err(|error| fault(&error))?;
        }
        if self.schema_changed {
            self.forget_schema();
            self.schema_changed = false;
        }
        self.stale = true;
        Ok(())
    }

    /// Rolls back the open SQLite transaction, if any.
    pub(super) fn undo(&mut self) -> Result<(), Fault> {
        self.listen(Listen::Closed);
        if !self.conn.is_autocommit() {
            memory::unlimited(|| self.own(ROLLBACK)).map_err(|error| fault(&error))?;
        }
        Ok(())
    }

    /// Runs one transaction, and rolls it back if it fails.
    fn transaction(&mut self, transaction: &Transaction, limits: &SqlLimits) -> Result<End, Fault> {
        let indexes = match self.attempt(transaction, &[], limits)? {
            Ok(end) => return Ok(end),
            Err(Overfull { indexes, .. }) => indexes,
        };
        if self.merge(&indexes, limits)? {
            return Ok(End::Left);
        }
        let again = self.attempt(transaction, &indexes, limits)?;
        Ok(again.unwrap_or_else(|Overfull { error, indexes }| {
            End::Answer(Err(naming(error, &indexes)))
        }))
    }

    /// Runs a transaction once, with automatic merging disabled for the full-text indexes
    /// `held_back`.
    fn attempt(
        &mut self,
        transaction: &Transaction,
        held_back: &[String],
        limits: &SqlLimits,
    ) -> Result<Result<End, Overfull>, Fault> {
        let (statements, state) = ConnectionState::split(&transaction.statements);
        self.counters.load(Some(state.unwrap_or_default()));
        let mark = self.capture().mark();
        // If nothing was written before, a full rollback is enough and no savepoint is needed.
        let alone = self.capture().is_empty();
        if !alone {
            self.own(SAVEPOINT).map_err(|error| fault(&error))?;
        }
        let sequences = Arc::clone(&self.sequences);
        let (foreign_keys, virtual_tables) = (self.foreign_keys, self.has_virtual_tables);
        self.watch.begin(limits.time_ms);
        let result = memory::limited(limits.memory_bytes, || {
            let held_back = self.hold_back_merging(held_back)?;
            self.statements.authorizer.guard(true);
            let rows = self.statements_of(statements, limits)?;
            self.allow_merging(&held_back, limits)?;
            Ok(rows)
        });
        // Disarm the time limit, so that it cannot interrupt the cleanup below.
        self.watch.end();
        self.statements.authorizer.guard(false);
        self.listen(Listen::Closed);
        let stop = match result {
            Ok(_) if !alone && self.capture().is_over() => None,
            Ok(_) if !alone && self.capture().needs_normalizing() => None,
            Ok(rows) => {
                if !alone {
                    self.own(RELEASE).map_err(|error| fault(&error))?;
                }
                return Ok(Ok(End::Answer(Ok(rows))));
            }
            Err(Stop::Fault(fault)) => return Err(fault),
            Err(Stop::Sql(error)) => Some(error),
        };
        let lost = self.conn.is_autocommit();
        let overfull = stop.as_ref().map_or_else(Vec::new, |error| self.overfull(error));
        self.undo_one(mark, alone)?;
        if self.foreign_keys != foreign_keys {
            self.set_foreign_keys(foreign_keys).map_err(|error| fault(&error))?;
        }
        self.sequences = sequences;
        self.has_virtual_tables = virtual_tables;
        let Some(error) = stop else { return Ok(Ok(End::Left)) };
        let indexes = self.indexes_of(overfull)?;
        Ok(match (alone, lost) {
            (true, _) if !indexes.is_empty() => Err(Overfull { error, indexes }),
            // Merging is tried when the transaction is retried as the first of a batch.
            (false, true) if !indexes.is_empty() => Ok(End::Lost(None)),
            (false, false) if !indexes.is_empty() => Ok(End::Left),
            (false, true) => Ok(End::Lost(Some(error))),
            _ => Ok(End::Answer(Err(error))),
        })
    }

    fn undo_one(&mut self, mark: Mark, alone: bool) -> Result<(), Fault> {
        self.capture().back_to(mark);
        if self.schema_changed {
            self.forget_schema();
        }
        let lost = self.conn.is_autocommit();
        let undone = memory::unlimited(|| {
            if alone {
                if !lost {
                    self.own(ROLLBACK)?;
                }
                self.own(BEGIN_WRITING)
            } else if lost {
                Ok(())
            } else {
                self.own(BACK)?;
                // Otherwise the pragma would stay on for the other transactions of the batch.
                self.conn.execute_batch("PRAGMA defer_foreign_keys = OFF")?;
                self.own(RELEASE)
            }
        });
        undone.map_err(|error| fault(&error))
    }

    /// Runs a transaction's statements and its final checks.
    fn statements_of(
        &mut self,
        statements: &[Statement],
        limits: &SqlLimits,
    ) -> Result<Vec<Rows>, Stop> {
        let mut bytes = ResultBytes::new(limits);
        let mut results = Vec::with_capacity(statements.len());
        let mut seen = Seen::default();
        for (at, statement) in statements.iter().enumerate() {
            let result = self.statement(statement, limits, &mut bytes, &mut seen);
            results.push(result.map_err(|stop| numbered(stop, at))?);
        }
        self.end(&seen, limits).map_err(|stop| numbered(stop, statements.len()))?;
        Ok(results)
    }

    pub(super) fn statement(
        &mut self,
        statement: &Statement,
        limits: &SqlLimits,
        bytes: &mut ResultBytes,
        seen: &mut Seen,
    ) -> Result<Rows, Stop> {
        if !makes_index(&statement.sql) {
            let result = self.any(statement, limits, bytes, seen);
            return result.map_err(|stop| self.abort_on_index_mismatch(stop));
        }
        // SQLite treats an unknown double-quoted name as a string literal. If such a column were
        // added later, the index would no longer match its table. Other DDL keeps this legacy
        // behaviour because many schemas rely on it.
        let quotes = DbConfig::SQLITE_DBCONFIG_DQS_DDL;
        self.conn.set_db_config(quotes, false).map_err(|error| Stop::Fault(fault(&error)))?;
        let made = self.any(statement, limits, bytes, seen);
        self.conn.set_db_config(quotes, true).map_err(|error| Stop::Fault(fault(&error)))?;
        made
    }

    fn any(
        &mut self,
        statement: &Statement,
        limits: &SqlLimits,
        bytes: &mut ResultBytes,
        seen: &mut Seen,
    ) -> Result<Rows, Stop> {
        // Clear a flag left by an earlier statement.
        self.capture().take_inserted();
        // Compiling can make a virtual table read its shadow tables, but never changes a row.
        self.listen(Listen::All);
        if let Some(sql) = described(&statement.sql) {
            return self.statements.describe(&self.conn, sql, limits);
        }
        let (mut prepared, info) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
        if info.adds && limits.rights == Rights::Caretaker {
            return Err(refusal(
                SqlErrorKind::OwnerOnly,
                "only the shard's static owner may insert rows",
            ));
        }
        bind(&mut prepared, statement, limits)?;
        seen.inserts |= info.inserts;
        seen.sequences |= info.sequences;
        seen.writes |= info.writes;
        if let Some((name, value)) = &info.pragma {
            drop(prepared);
            let (name, value) = (name.clone(), value.clone());
            return self.pragma(&name, value.as_deref(), statement, limits, bytes, seen);
        }
        if info.schema || info.analyzes || info.reindexes {
            drop(prepared);
            seen.schema |= info.schema;
            return self.schema_statement(statement, &info, limits, bytes);
        }
        if info.nested_changes_call {
            self.align_changes()?;
        }
        let run = || self.statements.run(&mut prepared, bytes);
        let result = self.counters.track(&self.conn, info.writes, run);
        drop(prepared);
        let mut rows = result?;
        self.check_capture()?;
        if self.conn.is_autocommit() {
            // Only a failing statement may end the SQLite transaction, and then the batch is rerun.
            return Err(Stop::Fault(Fault::Io(
                "a statement unexpectedly ended the batch's SQLite transaction".into(),
            )));
        }
        if info.writes {
            rows.affected = self.conn.changes();
            if self.capture().take_inserted() {
                rows.last_insert_rowid = Some(self.conn.last_insert_rowid());
            }
        }
        Ok(rows)
    }

    /// Prepares the connection for a trigger that calls `changes()`.
    fn align_changes(&self) -> Result<(), Stop> {
        self.statements.authorizer.guard(false);
        self.listen(Listen::Nothing);
        let aligned = self.counters.align_changes(&self.conn);
        self.listen(Listen::All);
        self.statements.authorizer.guard(true);
        aligned.map_err(|error| self.statements.explain(&error))
    }

    /// Checks that a statement's changes were fully captured and are within the size limit.
    pub(super) fn check_capture(&self) -> Result<(), Stop> {
        let mut capture = self.capture();
        capture.settle(&self.conn);
        match capture.trouble() {
            None => {}
            Some(Trouble::Memory) => {
                return Err(refusal(
                    SqlErrorKind::Memory,
                    "out of memory while capturing the statement's changes",
                ));
            }
            Some(Trouble::Table(message)) => {
                return Err(refusal(SqlErrorKind::Unsupported, message.clone()));
            }
        }
        drop(capture);
        if self.watch.has_given_up() {
            return Err(too_large());
        }
        Ok(())
    }

    /// Runs the checks and flushes that end a transaction.
    pub(super) fn end(&mut self, seen: &Seen, limits: &SqlLimits) -> Result<(), Stop> {
        if has_deferred_violations(&self.conn) {
            return Err(Stop::Sql(SqlError {
                kind: SqlErrorKind::Constraint,
                code: FOREIGN_KEY_CODE,
                message: "FOREIGN KEY constraint failed at the end of the transaction".into(),
                statement: 0,
            }));
        }
        self.statements.authorizer.guard(false);
        if seen.defers {
            // The pragma would otherwise stay on until the whole batch commits.
            self.conn
                .execute_batch("PRAGMA defer_foreign_keys = OFF")
                .map_err(|error| self.statements.explain(&error))?;
        }
        if seen.writes && self.has_virtual_tables {
            self.flush_virtual_tables()?;
        }
        if self.sequences.exist() && (seen.inserts || seen.sequences || seen.schema) {
            self.note_sequences(seen)?;
        }
        let own = self.capture().own_bytes();
        if own > limits.effect_bytes {
            return Err(too_large());
        }
        if self.watch.is_late() {
            return Err(refusal(
                SqlErrorKind::Timeout,
                format!("the transaction timed out: it ran longer than {} ms", limits.time_ms),
            ));
        }
        Ok(())
    }

    /// Opens a savepoint to make full-text indexes write the changes that they buffer until commit.
    pub(super) fn flush_virtual_tables(&mut self) -> Result<(), Stop> {
        self.listen(Listen::All);
        let flushed = self.own(FLUSH).and_then(|()| self.own(FLUSHED));
        self.listen(Listen::Closed);
        flushed.map_err(|error| self.statements.explain(&error))?;
        self.check_capture()
    }

    fn note_sequences(&mut self, seen: &Seen) -> Result<(), Stop> {
        let after =
            self.sequences.reread(&self.conn).map_err(|error| self.statements.explain(&error))?;
        // DDL may also create, rename or drop sequences on followers, so send the whole table
        // unless it is empty before and after. A direct write always sends it: the statement may
        // have deleted a sequence that earlier inserts created on followers.
        let changed = after != *self.sequences || !after.is_empty();
        let all = seen.sequences || (seen.schema && changed);
        let mut capture = self.capture();
        if capture.is_empty() && after == *self.sequences {
            return Ok(());
        }
        capture.add(|out| {
            self.sequences.put_difference(&after, all, out);
        });
        drop(capture);
        self.sequences = Arc::new(after);
        Ok(())
    }

    /// Turns foreign key enforcement on or off and records that in the effects.
    pub(super) fn note_foreign_keys(&mut self, on: bool) -> Result<(), Stop> {
        if self.foreign_keys != on {
            self.set_foreign_keys(on).map_err(|error| self.statements.explain(&error))?;
            self.capture().add(|out| effects::put_foreign_keys(out, on));
        }
        Ok(())
    }
}

/// The kinds of statements that a transaction has run.
#[derive(Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) writes: bool,
    inserts: bool,
    sequences: bool,
    pub(super) schema: bool,
    /// `PRAGMA defer_foreign_keys` was used.
    pub(super) defers: bool,
}

impl Seen {
    /// The union of both sets of flags.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            writes: self.writes || other.writes,
            inserts: self.inserts || other.inserts,
            sequences: self.sequences || other.sequences,
            schema: self.schema || other.schema,
            defers: self.defers || other.defers,
        }
    }
}

pub(super) fn too_large() -> Stop {
    refusal(
        SqlErrorKind::TooLarge,
        "transaction is too large: its changes exceed the maximum log entry size; split it into \
         smaller transactions",
    )
}

fn numbered(stop: Stop, at: usize) -> Stop {
    match stop {
        Stop::Sql(error) => Stop::Sql(SqlError { statement: at, ..error }),
        fault @ Stop::Fault(_) => fault,
    }
}

/// `CREATE INDEX`, or `CREATE UNIQUE INDEX`.
fn makes_index(sql: &str) -> bool {
    let mut words = Tokens(sql).filter(|token| !matches!(token, Token::Space | Token::Semicolon));
    words.next().is_some_and(|word| word.is("create"))
        && words.find(|word| !word.is("unique")).is_some_and(|word| word.is("index"))
}
