//! Executes a batch of transactions inside one SQLite transaction. A transaction that fails is
//! rolled back on its own.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_engine::{Fault, SqlLimits, Work, WriteRights};
use quorate_sql::StatementKind::{Ddl, Vacuum};
use quorate_sql::{ConnectionState, Outcome, Rows, SqlError, SqlErrorKind, StateChange, Statement};
use rusqlite::config::DbConfig;

use super::authorizer::StatementInfo;
use super::brief::cut_short_error;
use super::executor::Executor;
use super::last_change::needs_own_entry;
use super::statement::{ResultBudget, bind, check_token_count, set_length_limit};
use super::temp_schema::{TempLifetime, TempSchema};
use super::workspace::needs_lock;
use crate::errors::{ExecError, fault, refusal};
use crate::feed::{self, SchemaStatement};
use crate::ffi::temp;
use crate::ffi::{brief, memory, take_kept_changes};
use crate::files::open::{
    BEGIN_IMMEDIATE, FLUSH_RELEASE, FLUSH_SAVEPOINT, RELEASE, ROLLBACK, ROLLBACK_TO, SAVEPOINT,
};
use crate::replicate::alter_column::AlterColumn;
use crate::replicate::capture::{CaptureError, CaptureMark, CaptureMode};
use crate::replicate::declare::Declaration;
use crate::replicate::effects;
use crate::replicate::fts_merge::with_fts_advice;
use crate::replicate::sequences::Sequences;
use crate::replicate::spool::CapturedEffects;
use crate::vacuum::VacuumCommand;
use quorate_sql::lexer::{Token, Tokens, first_word};

/// The result of a batch.
pub(crate) struct BatchOutput {
    pub(crate) outcomes: Vec<Outcome>,
    /// See [`ExecuteResult::ends`](quorate_engine::ExecuteResult::ends).
    pub(crate) ends: Vec<u64>,
    /// Empty if nothing was written, in which case no SQLite transaction is open.
    pub(crate) effects: CapturedEffects,
}

/// How one transaction of a batch ended.
enum TransactionEnd {
    /// It has an outcome, and the batch continues.
    Completed(Result<Vec<Rows>, SqlError>),
    /// Deferred to a later batch: its effects do not fit after the earlier ones, a full-text index
    /// had to be merged first, or it must be normalized. Normalizing rolls the transaction back and
    /// applies its effects instead, as a follower would, so that every copy computes the same
    /// generated values and index entries. It needs a batch of its own.
    Deferred,
    /// It failed, and SQLite rolled back the whole batch. Without an error it is deferred.
    BatchRolledBack(Option<SqlError>),
}

/// The first transaction of a batch was rolled back because its effects, including the writes of
/// these full-text indexes, exceed the size of an entry.
struct OversizedFts {
    error: SqlError,
    indexes: Vec<String>,
}

/// How one pass over the transactions ended.
enum PassResult {
    /// The outcomes so far. Any remaining transactions are deferred because of the size or time
    /// limit. With each outcome, the length of the effects after it.
    Done(Vec<Outcome>, Vec<u64>),
    /// The transaction at this index rolled back the earlier ones.
    RolledBack(usize, Option<Outcome>),
}

impl Executor {
    /// Runs as many of the transactions as fit. If anything was written, the SQLite transaction
    /// stays open.
    pub(crate) fn execute_batch(
        &mut self,
        transactions: &[Work],
        limits: &SqlLimits,
    ) -> Result<BatchOutput, Fault> {
        self.update_length_limit(limits)?;
        let foreign_keys = self.foreign_keys;
        let mut count = transactions.len();
        let mut last_error = None;
        // After a full rollback, rerun only the transactions before the one that caused it. That
        // one gets its error, and later transactions are deferred to the next call.
        let (outcomes, ends) = loop {
            match self.run_pass(&transactions[..count], limits)? {
                PassResult::Done(mut outcomes, ends) => {
                    if let Some(error) = last_error
                        && outcomes.len() == count
                    {
                        outcomes.push(error);
                    }
                    break (outcomes, ends);
                }
                PassResult::RolledBack(index, error) => {
                    self.reset_after_rollback(foreign_keys)?;
                    count = index;
                    last_error = error;
                }
            }
        };
        self.last_change.on_executed(&transactions[..outcomes.len()]);
        let effects = self.take_effects()?;
        Ok(BatchOutput { outcomes, ends, effects })
    }

    pub(crate) fn update_length_limit(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        if self.memory_limit != limits.memory_bytes {
            set_length_limit(&self.conn, limits).map_err(fault)?;
            self.memory_limit = limits.memory_bytes;
        }
        Ok(())
    }

    /// Takes the captured effects. If there are none, also rolls back the SQLite transaction.
    pub(crate) fn take_effects(&mut self) -> Result<CapturedEffects, Fault> {
        self.set_capture_mode(CaptureMode::Off);
        let is_empty = self.capture().is_empty();
        let effects = if is_empty { CapturedEffects::default() } else { self.capture().take() };
        if effects.is_empty() && !self.conn.is_autocommit() {
            self.rollback()?;
            if self.temp.in_use {
                self.reset_after_rollback(self.foreign_keys)?;
            }
        }
        Ok(effects)
    }

    fn run_pass(&mut self, transactions: &[Work], limits: &SqlLimits) -> Result<PassResult, Fault> {
        self.capture().start(limits);
        self.begin()?;
        let mut outcomes = Vec::with_capacity(transactions.len());
        let mut ends = Vec::with_capacity(transactions.len());
        let started = Instant::now();
        for (index, transaction) in transactions.iter().enumerate() {
            if index > 0 && started.elapsed() >= Duration::from_millis(limits.batch_ms) {
                break;
            }
            let is_alone = needs_own_entry(transaction);
            if is_alone && index > 0 {
                break;
            }
            let end = self.run_transaction(transaction, limits)?;
            let temp = self.temp.new_image.take();
            let outcome = |result: Result<Vec<Rows>, SqlError>| {
                let state = transaction.state.as_ref().map(|_| StateChange {
                    temp: if result.is_ok() { temp } else { None },
                    failed_with_changes: self.failed_with_changes,
                    ..self.counters.current().report()
                });
                Outcome { result, state }
            };
            match end {
                TransactionEnd::Completed(result) => outcomes.push(outcome(result)),
                TransactionEnd::Deferred => break,
                TransactionEnd::BatchRolledBack(error) => {
                    return Ok(PassResult::RolledBack(index, error.map(Err).map(outcome)));
                }
            }
            let capture = self.capture();
            ends.push(if capture.is_empty() { 0 } else { capture.size() });
            if is_alone || capture.needs_normalizing() || capture.exceeds_limit() {
                break;
            }
        }
        Ok(PassResult::Done(outcomes, ends))
    }

    pub(crate) fn begin(&mut self) -> Result<(), Fault> {
        self.reload_statistics().map_err(fault)?;
        self.run_internal(BEGIN_IMMEDIATE).map_err(fault)?;
        (self.temp, self.ignored_checks) = (TempSchema::default(), false);
        if self.stale {
            self.refresh().map_err(fault)?;
        }
        Ok(())
    }

    /// Resets cached state after a batch was rolled back.
    pub(crate) fn reset_after_rollback(&mut self, foreign_keys: bool) -> Result<(), Fault> {
        if self.foreign_keys != foreign_keys {
            self.set_foreign_keys(foreign_keys).map_err(fault)?;
        }
        if self.schema_changed {
            self.forget_schema();
            self.schema_changed = false;
        }
        self.stale = true;
        Ok(())
    }

    /// Rolls back the open SQLite transaction, if any.
    pub(crate) fn rollback(&mut self) -> Result<(), Fault> {
        self.set_capture_mode(CaptureMode::Off);
        self.capture().discard();
        if !self.conn.is_autocommit() {
            memory::unlimited(|| self.run_internal(ROLLBACK)).map_err(fault)?;
        }
        Ok(())
    }

    /// Runs one transaction, and rolls it back if it fails.
    fn run_transaction(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<TransactionEnd, Fault> {
        let indexes = match self.attempt(transaction, &[], limits)? {
            Ok(end) => return Ok(end),
            Err(OversizedFts { indexes, .. }) => indexes,
        };
        if self.merge(&indexes, limits)? {
            return Ok(TransactionEnd::Deferred);
        }
        let retried = self.attempt(transaction, &indexes, limits)?;
        Ok(retried.unwrap_or_else(|OversizedFts { error, indexes }| {
            TransactionEnd::Completed(Err(with_fts_advice(error, &indexes)))
        }))
    }

    /// Runs a transaction once, with automatic merging disabled for the full-text indexes
    /// `merge_disabled`.
    fn attempt(
        &mut self,
        transaction: &Work,
        merge_disabled: &[String],
        limits: &SqlLimits,
    ) -> Result<Result<TransactionEnd, OversizedFts>, Fault> {
        let state = transaction.state.as_ref();
        // VACUUM does not involve temporary objects, and its entry must not be normalized.
        let uses_state = |_: &&ConnectionState| self.vacuum.rebuilt.is_none();
        let lifetime = TempLifetime::of(state.filter(uses_state), transaction.statements().len());
        self.counters.load(Some(state.cloned().unwrap_or_default()));
        self.override_foreign_keys(state.and_then(|state| state.foreign_keys)).map_err(fault)?;
        self.failed_with_changes = false;
        let mark = self.capture().begin_transaction();
        // If nothing was written before, a full rollback is enough and no savepoint is needed.
        let is_first = self.capture().is_empty();
        if !is_first {
            self.run_internal(SAVEPOINT).map_err(fault)?;
        }
        let sequences = Arc::clone(&self.sequences);
        let (foreign_keys, virtual_tables) = (self.foreign_keys, self.has_virtual_tables);
        self.watch.begin(limits.time_ms);
        let result = memory::limited(limits.memory_bytes, || {
            if let Some(order) = transaction.feed_order() {
                return self.follow_feed_order(order, limits);
            }
            let merge_disabled = self.disable_auto_merge(merge_disabled)?;
            self.statements.authorizer.set_enforcing(true);
            self.open_temp_schema(lifetime)?;
            let mut rows = match transaction.journal() {
                Some(journal) => {
                    self.run_journal(journal, &transaction.limits(limits)).map(|()| Vec::new())?
                }
                None => self.run_statements(transaction, limits)?,
            };
            self.restore_auto_merge(&merge_disabled)?;
            self.append_to_feed(limits).map_err(|error| with_statement_index(error, rows.len()))?;
            if transaction.wants_feed_position {
                feed::report_position((&self.conn, &self.statements), &mut rows)?;
            }
            Ok(rows)
        });
        // Disarm the time limit, so that it cannot interrupt the cleanup below.
        self.watch.end();
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::Off);
        let failure = match result {
            Ok(_) if !is_first && self.capture().exceeds_limit() => None,
            Ok(_) if !is_first && self.capture().needs_normalizing() => None,
            Ok(rows) => {
                if !is_first {
                    self.run_internal(RELEASE).map_err(fault)?;
                }
                return Ok(Ok(TransactionEnd::Completed(Ok(rows))));
            }
            Err(ExecError::Fault(fault)) => return Err(fault),
            Err(ExecError::Sql(_)) if self.capture().needs_own_batch() => None,
            // The effects of the failed step are gone already, so the capture cannot tell.
            Err(ExecError::Sql(SqlError { kind: SqlErrorKind::TooLarge, .. }))
                if !is_first && transaction.journal().is_some() =>
            {
                None
            }
            Err(ExecError::Sql(error)) => Some(error),
        };
        let rolled_back = self.conn.is_autocommit();
        let candidates =
            failure.as_ref().map_or_else(Vec::new, |error| self.oversized_fts_candidates(error));
        self.rollback_transaction(mark, is_first)?;
        if self.foreign_keys != foreign_keys {
            self.set_foreign_keys(foreign_keys).map_err(fault)?;
        }
        self.sequences = sequences;
        self.has_virtual_tables = virtual_tables;
        let Some(error) = failure else {
            return Ok(Ok(match rolled_back {
                true => TransactionEnd::BatchRolledBack(None),
                false => TransactionEnd::Deferred,
            }));
        };
        let indexes = self.filter_fts_indexes(candidates)?;
        Ok(match (is_first, rolled_back) {
            (true, _) if !indexes.is_empty() => Err(OversizedFts { error, indexes }),
            // Merging is tried when the transaction is retried as the first of a batch.
            (false, true) if !indexes.is_empty() => Ok(TransactionEnd::BatchRolledBack(None)),
            (false, false) if !indexes.is_empty() => Ok(TransactionEnd::Deferred),
            (false, true) => Ok(TransactionEnd::BatchRolledBack(Some(error))),
            _ => Ok(TransactionEnd::Completed(Err(error))),
        })
    }

    fn rollback_transaction(&mut self, mark: CaptureMark, is_first: bool) -> Result<(), Fault> {
        self.capture().rollback_to(mark);
        if self.schema_changed {
            self.forget_schema();
        }
        let rolled_back = self.conn.is_autocommit();
        let result = memory::unlimited(|| {
            if is_first {
                if !rolled_back {
                    self.run_internal(ROLLBACK)?;
                }
                self.run_internal(BEGIN_IMMEDIATE)
            } else if rolled_back {
                Ok(())
            } else {
                self.run_internal(ROLLBACK_TO)?;
                // Otherwise the pragma would stay on for the other transactions of the batch.
                self.conn.execute_batch("PRAGMA defer_foreign_keys = OFF")?;
                self.run_internal(RELEASE)
            }
        });
        result.map_err(fault)
    }

    /// Runs a transaction's statements and its final checks.
    fn run_statements(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<Vec<Rows>, ExecError> {
        self.last_change.check(transaction).map_err(ExecError::Sql)?;
        let statements = transaction.statements();
        let mut budget = ResultBudget::new(limits, transaction);
        let mut results = Vec::with_capacity(statements.len());
        let mut flags = TransactionFlags {
            is_single_statement: statements.len() == 1,
            ..TransactionFlags::default()
        };
        self.within_quota(statements, limits, |executor| {
            for (index, statement) in statements.iter().enumerate() {
                let result = executor.run_statement(statement, limits, &mut budget, &mut flags);
                results.push(result.map_err(|error| with_statement_index(error, index))?);
            }
            let finished = executor.finish_transaction(&flags, limits);
            finished.map_err(|error| with_statement_index(error, statements.len()))
        })?;
        Ok(results)
    }

    pub(crate) fn run_statement(
        &mut self,
        statement: &Statement,
        limits: &SqlLimits,
        budget: &mut ResultBudget,
        flags: &mut TransactionFlags,
    ) -> Result<Rows, ExecError> {
        check_token_count(&statement.sql)?;
        let mut dispatch = |executor: &mut Self| {
            executor.with_settings(statement, |executor| {
                executor.statements.application = executor.counters.application(statement);
                let result = executor.dispatch_statement(statement, limits, budget, flags);
                executor.statements.application = None;
                result
            })
        };
        if statement.describe || !is_create_index(&statement.sql) {
            let result = dispatch(self);
            return result.map_err(|error| self.abort_on_index_mismatch(error));
        }
        // SQLite treats an unknown double-quoted name as a string literal. If such a column were
        // added later, the index would no longer match its table. Other DDL keeps this legacy
        // behaviour because many schemas rely on it.
        let dqs_option = DbConfig::SQLITE_DBCONFIG_DQS_DDL;
        self.conn.set_db_config(dqs_option, false).map_err(fault)?;
        let created = dispatch(self);
        self.conn.set_db_config(dqs_option, true).map_err(fault)?;
        created
    }

    fn dispatch_statement(
        &mut self,
        statement: &Statement,
        limits: &SqlLimits,
        budget: &mut ResultBudget,
        flags: &mut TransactionFlags,
    ) -> Result<Rows, ExecError> {
        // Clear a flag left by an earlier statement.
        self.capture().take_inserted();
        // Compiling can make a virtual table read its shadow tables, but never changes a row.
        self.set_capture_mode(CaptureMode::All);
        // Merely compiling `PRAGMA defer_foreign_keys` sets it, also for the rest of the batch.
        // Test: `compiled_pragma_does_not_reach_the_next_transaction`.
        flags.defers |=
            statement.describe || first_word(statement.sql.trim()).eq_ignore_ascii_case("explain");
        if statement.describe {
            return self.statements.describe(&self.conn, &statement.sql, limits);
        }
        if self.private.is_some() && matches!(statement.kind(), Ddl | Vacuum) {
            return Err(needs_lock());
        }
        let ddl = SchemaStatement { sql: &statement.sql, altered: None, rewrites: false };
        if let Some(alter) = AlterColumn::parse(&statement.sql) {
            flags.schema = true;
            let ddl = SchemaStatement { altered: Some(&alter.table), rewrites: true, ..ddl };
            return self.with_schema_events(ddl, |executor| {
                let rows = executor.alter_column(&alter)?;
                executor.check_generated_columns(&alter.table).map(|()| rows)
            });
        }
        if let Some(table) = Declaration::parse(&statement.sql) {
            flags.schema = true;
            return self.with_schema_events(ddl, |it| it.declare_virtual_table(&table, limits));
        }
        if let Some(command) = VacuumCommand::parse(&statement.sql) {
            return self.vacuum_statement(command);
        }
        let (mut prepared, info) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
        if info.adds_rows && limits.rights == WriteRights::Caretaker {
            return Err(refusal(
                SqlErrorKind::OwnerOnly,
                "only the shard's static owner may insert rows",
            ));
        }
        self.check_private((&prepared, &statement.sql), &info)?;
        self.check_brief(&info)?;
        bind(&mut prepared, statement, limits)?;
        if let Some(reply) = &info.pragma_reply {
            return Ok(reply.to_rows());
        }
        if let Some((setting, value)) = &info.setting {
            let mut settings = self.counters.settings();
            let rows = settings.run_pragma(*setting, value.as_deref());
            self.counters.set_settings(settings);
            return Ok(rows);
        }
        flags.inserts |= info.inserts;
        flags.sequences |= info.writes_sequences;
        flags.writes |= info.writes;
        self.statistics_changed |= info.analyzes || info.writes_statistics;
        if let Some((name, value)) = &info.pragma {
            drop(prepared);
            let (name, value) = (name.clone(), value.clone());
            return self.pragma(&name, value.as_deref(), statement, limits, budget, flags);
        }
        if info.changes_schema || info.analyzes || info.reindexes {
            drop(prepared);
            flags.schema |= info.changes_schema;
            let mut run = |it: &mut Self| it.schema_statement(statement, &info, limits, budget);
            if info.analyzes {
                return run(self);
            }
            let ddl = SchemaStatement { altered: info.altered.as_deref(), ..ddl };
            let run = |it: &mut Self| it.keeping_children(info.dropped.as_deref(), flags, run);
            return self.with_schema_events(ddl, run);
        }
        if info.nested_changes_call {
            self.align_changes()?;
        }
        let captured = self.capture().size();
        let mut run = || self.statements.run(&self.conn, &mut prepared, budget);
        let run = || self.noting_dependencies(&info, &mut run);
        // The quota does not limit a query, whether or not it is sent together with writes.
        let run = || temp::exempt_if(!info.writes, run);
        let run = || self.counters.track(&self.conn, info.writes, run);
        let (result, created_table) = self.capturing_stat_tables(run);
        drop(prepared);
        self.schema_changed |= created_table;
        self.statements.check_withheld(&self.counters)?;
        if let Err(ExecError::Sql(error)) = &result {
            self.failed_with_changes = take_kept_changes(&self.conn)
                && error.kind == SqlErrorKind::Constraint
                && (self.temp.in_use || self.capture().size() != captured);
            // The statement did not reach its update of `sqlite_sequence`, but followers will.
            flags.sequences |= self.failed_with_changes;
        }
        let mut rows = self.check_brief(&info).and(result)?;
        self.check_capture()?;
        if self.conn.is_autocommit() {
            // Only a failing statement may end the SQLite transaction, and then the batch is rerun.
            let message = "a statement unexpectedly ended the batch's SQLite transaction";
            return Err(Fault::Io(message.into()).into());
        }
        if info.writes {
            rows.affected = self.conn.changes();
            if self.capture().take_inserted() {
                rows.last_insert_rowid = Some(self.conn.last_insert_rowid());
            }
        }
        Ok(rows)
    }

    /// Cuts an attempt short if its statement could hold up the thread, or changes more than rows. Call
    /// before and after every statement, so that a costly function is noted whenever SQLite compiles it.
    fn check_brief(&self, info: &StatementInfo) -> Result<(), ExecError> {
        let needs_worker = self.statements.authorizer.is_costly(info)
            || info.nested_changes_call
            || info.writes_statistics
            || info.changes_schema;
        if needs_worker && brief::cut_short() {
            Err(ExecError::Sql(cut_short_error()))
        } else {
            Ok(())
        }
    }

    /// Prepares the connection for a trigger that calls `changes()`.
    fn align_changes(&self) -> Result<(), ExecError> {
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::Ignore);
        let aligned = self.counters.align_changes(&self.conn);
        self.set_capture_mode(CaptureMode::All);
        self.statements.authorizer.set_enforcing(true);
        aligned.map_err(|error| self.statements.map_error(&error))
    }

    /// Checks that a statement's changes were fully captured and are within the size limit.
    pub(crate) fn check_capture(&self) -> Result<(), ExecError> {
        let mut capture = self.capture();
        capture.flush_blob_write(&self.conn);
        match capture.capture_error() {
            Some(CaptureError::Memory) => {
                let message = "out of memory while capturing the statement's changes";
                let of_node = crate::tenant::take_refusal().map(ExecError::Sql);
                Err(of_node.unwrap_or_else(|| refusal(SqlErrorKind::Memory, message)))
            }
            Some(CaptureError::Table(message)) => Err(refusal(SqlErrorKind::Unsupported, message)),
            Some(CaptureError::Overflow(error)) => Err(ExecError::Sql(error.clone())),
            None => Ok(()),
        }
    }

    /// Runs the checks and flushes that end a transaction.
    pub(crate) fn finish_transaction(
        &mut self,
        flags: &TransactionFlags,
        limits: &SqlLimits,
    ) -> Result<(), ExecError> {
        self.statements.authorizer.set_enforcing(false);
        self.check_foreign_keys(flags)?;
        if flags.writes && self.has_virtual_tables {
            self.flush_virtual_tables()?;
        }
        self.close_temp_schema(limits.packs_images)?;
        if self.sequences.has_table() && (flags.inserts || flags.sequences || flags.schema) {
            self.capture_sequences(flags)?;
        }
        self.check_capture()?;
        self.watch.check_deadline(limits.time_ms)
    }

    /// Opens a savepoint to make full-text indexes write the changes that they buffer until commit.
    pub(crate) fn flush_virtual_tables(&mut self) -> Result<(), ExecError> {
        self.set_capture_mode(CaptureMode::All);
        let flushed =
            self.run_internal(FLUSH_SAVEPOINT).and_then(|()| self.run_internal(FLUSH_RELEASE));
        self.set_capture_mode(CaptureMode::Off);
        flushed.map_err(|error| self.statements.map_error(&error))?;
        self.check_capture()
    }

    fn capture_sequences(&mut self, flags: &TransactionFlags) -> Result<(), ExecError> {
        let after = Sequences::read_existing(&self.conn);
        let after = after.map_err(|error| self.statements.map_error(&error))?;
        // DDL may also create, rename or drop sequences on followers, so send the whole table
        // unless it is empty before and after. A direct write always sends it: the statement may
        // have deleted a sequence that earlier inserts created on followers.
        let changed = after != *self.sequences || !after.is_empty();
        let all = flags.sequences || (flags.schema && changed);
        let mut capture = self.capture();
        if capture.is_empty() && after == *self.sequences {
            return Ok(());
        }
        capture.add(|out| self.sequences.put_difference(&after, all, out));
        drop(capture);
        self.sequences = Arc::new(after);
        Ok(())
    }

    /// Changes the database's foreign key setting, and records that in the effects.
    pub(crate) fn capture_foreign_keys(&mut self, on: bool) -> Result<(), ExecError> {
        if self.foreign_keys != on {
            self.set_foreign_keys(on).map_err(|error| self.statements.map_error(&error))?;
            self.capture().add(|out| effects::put_foreign_keys(out, on));
        }
        Ok(())
    }
}

/// The kinds of statements that a transaction has run.
#[derive(Clone, Copy, Default)]
pub(crate) struct TransactionFlags {
    pub(crate) writes: bool,
    inserts: bool,
    sequences: bool,
    pub(crate) schema: bool,
    /// `PRAGMA defer_foreign_keys` was used.
    pub(crate) defers: bool,
    /// The value of its latest `PRAGMA foreign_keys`.
    pub(super) foreign_keys: Option<bool>,
    /// A table was dropped while rows of another referred to it.
    pub(super) dropped_parent: bool,
    /// The transaction is known to have only one statement.
    pub(super) is_single_statement: bool,
}

impl TransactionFlags {
    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            writes: self.writes || other.writes,
            inserts: self.inserts || other.inserts,
            sequences: self.sequences || other.sequences,
            schema: self.schema || other.schema,
            defers: self.defers || other.defers,
            foreign_keys: other.foreign_keys.or(self.foreign_keys),
            dropped_parent: self.dropped_parent || other.dropped_parent,
            is_single_statement: false,
        }
    }
}

pub(super) fn with_statement_index(failure: ExecError, index: usize) -> ExecError {
    match failure {
        ExecError::Sql(error) => ExecError::Sql(SqlError { statement: index, ..error }),
        fault @ ExecError::Fault(_) => fault,
    }
}

/// `CREATE INDEX`, or `CREATE UNIQUE INDEX`.
fn is_create_index(sql: &str) -> bool {
    let mut words = Tokens(sql).filter(|token| !matches!(token, Token::Space | Token::Semicolon));
    words.next().is_some_and(|word| word.is("create"))
        && words.find(|word| !word.is("unique")).is_some_and(|word| word.is("index"))
}
