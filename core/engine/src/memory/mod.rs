//! An in-memory engine with fault injection, for tests and the simulator.
//!
//! It supports a small subset of SQLite's statements:
//!
//! * `CREATE TABLE t (k INTEGER PRIMARY KEY, v)` and `DROP TABLE t`
//! * `INSERT [OR REPLACE | OR ROLLBACK] INTO t (k, v) VALUES (?, ?)`
//! * `INSERT INTO t (v) VALUES (?)`, which generates the key
//! * `UPDATE t SET v = [v +] ? WHERE k = ? [AND v = ?]`
//! * `UPDATE t SET v = v + ? WHERE k = ? RETURNING v`
//! * `SELECT random()`
//! * `DELETE FROM t WHERE k = ?`
//! * `SELECT v FROM t WHERE k = ?` and `SELECT k, v FROM t ORDER BY k`
//!
//! State is modified in place, with an undo log for the open transaction and for unsynced commits.
//! The cost of a call therefore depends on the size of its changes, not of the copy.

mod feed;

mod inputs;
mod interactive;
mod outline;
mod sql;
mod workspace;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    ContentHash, Effect, Engine, ExecuteResult, Fault, Footprint, MetadataRecord, Reader,
    SnapshotKey, SqlLimits, StepResult, Trimmed, WriteRights,
};
use crate::Work;
use crate::feed::TABLE as FEED_TABLE;
use quorate_sql::{Outcome, Position, Rows, SqlError, SqlErrorKind, Statements, Value};

use inputs::Sources;
use interactive::Interactive;
use workspace::Workspace;

/// The outcome of `transaction`. This engine leaves a client's connection state as it is.
fn outcome_of(transaction: &Statements, result: Result<Vec<Rows>, SqlError>) -> Outcome {
    Outcome { result, state: transaction.state.as_ref().map(|state| state.report()) }
}

type Tables = BTreeMap<String, BTreeMap<i64, Value>>;

/// The disk space that each row and each table is assumed to take.
const ROW_BYTES: u64 = 32;

/// One replicated change. A table's rows are deleted before it is dropped, so that every change is
/// reversible.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
enum Change {
    Create(String),
    Drop(String),
    Row { table: String, key: i64, before: Option<Value>, after: Option<Value> },
}

/// The new value of a row, or `None` if it is deleted.
#[derive(Clone, PartialEq, Debug)]
pub struct RowChange {
    /// The name of the table that contains the row.
    pub table: String,
    /// The key of the row within its table.
    pub key: i64,
    /// The value after the change, or `None` if the row is deleted.
    pub value: Option<Value>,
}

impl RowChange {
    /// The changes to the rows of clients in an entry's effects, in order.
    ///
    /// # Errors
    /// The effects do not come from a [`MemoryEngine`].
    pub fn decode(effect: &Effect) -> Result<Vec<Self>, Fault> {
        let changes = decode(effect.at, &effect.effects)?;
        let rows = changes.into_iter().filter_map(|change| match change {
            Change::Row { table, key, after, .. } => Some(Self { table, key, value: after }),
            Change::Create(_) | Change::Drop(_) => None,
        });
        Ok(rows.filter(|row| row.table != FEED_TABLE).collect())
    }
}

/// The shard's metadata records, by key.
type Metadata = BTreeMap<u64, Bytes>;

/// Undo information for one commit.
#[derive(Clone, Debug)]
struct Commit {
    before: Position,
    changes: Vec<Change>,
    /// The previous values of the metadata records that the commit changed.
    metadata: Vec<(u64, Option<Bytes>)>,
}

/// An in-memory copy of a shard.
#[derive(Clone, Debug, Default)]
pub struct MemoryEngine {
    at: Position,
    /// The tables, including uncommitted changes.
    tables: Tables,
    metadata: Metadata,
    /// The sum of the digests of all committed rows and tables, so that it can be updated
    /// incrementally.
    checksum: u128,
    open: Option<Vec<Change>>,
    /// Set if the open transaction is interactive.
    interactive: Option<Interactive>,
    /// The unread part of the open transaction's effects, if they are spooled.
    spool: Option<Bytes>,
    /// The chunks received so far. They are applied together when they are committed.
    chunks: Option<Vec<u8>>,
    /// Committed since the last sync, oldest first.
    unsynced: Vec<Commit>,
    /// The size of the imagined database file, which never shrinks.
    file_bytes: u64,
    /// The size of the imagined WAL, without the open transaction.
    wal_bytes: u64,
    /// Frozen copies that serve read snapshots.
    snapshots: BTreeMap<SnapshotKey, MemoryEngine>,
    workspaces: BTreeMap<SnapshotKey, Workspace>,
    sources: Sources,
    /// A fault to inject into the next call, other than a query.
    pub fail: Option<Fault>,
}

impl MemoryEngine {
    /// Simulates a process crash, which discards the open transaction.
    pub fn kill(&mut self) {
        self.discard_open();
        self.fail = None;
        self.snapshots.clear();
        self.workspaces.clear();
        self.sources = Sources::default();
    }

    /// The snapshot with this key, which is taken now if it does not exist.
    pub fn snapshot(&mut self, key: SnapshotKey) -> &mut Self {
        self.snapshots.entry(key).or_insert_with(|| Self {
            at: self.at,
            tables: self.tables.clone(),
            open: self.open.clone(),
            ..Self::default()
        })
    }

    /// Releases a snapshot or a workspace, and returns whether it existed.
    pub fn close_snapshot(&mut self, key: SnapshotKey) -> bool {
        self.snapshots.remove(&key).is_some() || self.workspaces.remove(&key).is_some()
    }

    /// Simulates a power failure, which also discards unsynced commits.
    pub fn lose_power(&mut self) {
        self.lose_power_after(0);
    }

    /// Simulates a power failure that only the first `kept` unsynced commits survive.
    pub fn lose_power_after(&mut self, kept: usize) {
        self.lose_after(kept);
        self.unsynced.clear();
    }

    /// Simulates a failed sync that only the first `kept` unsynced commits survive. They remain
    /// unsynced.
    pub fn lose_after(&mut self, kept: usize) {
        self.kill();
        while self.unsynced.len() > kept
            && let Some(commit) = self.unsynced.pop()
        {
            self.undo(&commit.changes);
            for (key, value) in commit.metadata.into_iter().rev() {
                put(&mut self.metadata, key, value);
            }
            self.at = commit.before;
        }
    }

    /// The number of commits that a power failure could lose.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Whether a transaction is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open.is_some() || self.chunks.is_some()
    }

    /// The position that is certain to survive a power failure.
    #[must_use]
    pub fn synced_at(&self) -> Position {
        self.unsynced.first().map_or(self.at, |oldest| oldest.before)
    }

    /// Serializes the committed content.
    #[must_use]
    pub fn to_file(&self) -> Vec<u8> {
        let content = (self.at, self.committed_tables(), &self.metadata);
        quorate_codec::encode(&content)
    }

    /// Loads a durable copy from the output of [`MemoryEngine::to_file`]. Returns `None` if it is
    /// invalid.
    #[must_use]
    pub fn from_file(bytes: &[u8]) -> Option<Self> {
        let ((at, tables, metadata), rest): ((Position, Tables, Metadata), &[u8]) =
            quorate_codec::take(bytes).ok()?;
        rest.is_empty().then(|| Self::from_tables(at, tables, metadata))
    }

    /// Creates a durable copy at `at`. `tables` holds the rows of each table by key, and `metadata`
    /// the values of the metadata records.
    #[must_use]
    pub fn from_tables(at: Position, tables: Tables, metadata: Metadata) -> Self {
        let copy = Self { at, checksum: checksum_of(&tables), tables, metadata, ..Self::default() };
        Self { file_bytes: copy.used_bytes(), ..copy }
    }

    /// The disk space that the copy would take as a file and a WAL.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.file_bytes + self.wal_bytes + self.open.as_deref().map_or(0, changed_bytes)
    }

    /// The part of [`MemoryEngine::disk_bytes`] that [`Engine::trim`] frees.
    #[must_use]
    pub fn wal_bytes(&self) -> u64 {
        self.wal_bytes
    }

    /// The size of the content, including uncommitted changes.
    fn used_bytes(&self) -> u64 {
        self.tables.values().map(|rows| (1 + rows.len() as u64) * ROW_BYTES).sum()
    }

    /// The committed metadata records.
    #[must_use]
    pub fn committed_metadata(&self) -> &BTreeMap<u64, Bytes> {
        &self.metadata
    }

    /// Returns a durable copy of the committed data, with its position and metadata replaced.
    #[must_use]
    pub fn with_position(&self, at: Position, metadata: &[MetadataRecord]) -> Self {
        let mut copy = self.clone();
        copy.kill();
        copy.unsynced.clear();
        copy.metadata = metadata.iter().map(|record| (record.key, record.value.clone())).collect();
        // The new file is written without a WAL.
        (copy.at, copy.wal_bytes) = (at, 0);
        copy
    }

    /// The committed rows of a table.
    #[must_use]
    pub fn table(&self, name: &str) -> BTreeMap<i64, Value> {
        self.committed_tables().remove(name).unwrap_or_default()
    }

    /// The insertions that would create all committed rows of clients.
    #[must_use]
    pub fn all_rows(&self) -> Vec<RowChange> {
        let tables = self.committed_tables().into_iter().filter(|(name, _)| name != FEED_TABLE);
        let rows = tables.flat_map(|(table, rows)| {
            let change = move |(key, v)| RowChange { table: table.clone(), key, value: Some(v) };
            rows.into_iter().map(change)
        });
        rows.collect()
    }

    fn committed_tables(&self) -> Tables {
        let mut committed = self.tables.clone();
        self.open.iter().flatten().rev().for_each(|change| revert(&mut committed, change));
        committed
    }

    /// Looks up a row, including uncommitted changes.
    #[must_use]
    pub fn row(&self, table: &str, key: i64) -> Option<&Value> {
        self.tables.get(table)?.get(&key)
    }

    /// The rows of a table, including uncommitted changes; `None` if the table does not exist.
    #[must_use]
    pub fn rows(&self, table: &str) -> Option<&BTreeMap<i64, Value>> {
        self.tables.get(table)
    }

    fn undo(&mut self, changes: &[Change]) {
        for change in changes.iter().rev() {
            revert(&mut self.tables, change);
            self.checksum = self.checksum.wrapping_sub(checksum_delta(change));
        }
    }

    fn discard_open(&mut self) {
        (self.interactive, self.spool, self.chunks) = (None, None, None);
        let changes = self.open.take().unwrap_or_default();
        changes.iter().rev().for_each(|change| revert(&mut self.tables, change));
    }

    /// Silently corrupts a row, as a faulty disk might.
    pub fn corrupt_row(&mut self, table: &str, key: i64) {
        let value = Value::Text("spoiled".to_owned());
        if let Some(rows) = self.tables.get_mut(table) {
            let before = rows.insert(key, value.clone());
            let (table, after) = (table.to_owned(), Some(value));
            let change = Change::Row { table, key, before, after };
            self.checksum = self.checksum.wrapping_add(checksum_delta(&change));
        }
    }

    /// Hashes the committed content as a concurrent reader would. Not subject to fault injection.
    #[must_use]
    pub fn hash(&self) -> ContentHash {
        let mut hash = [0; 32];
        hash[..16].copy_from_slice(&self.checksum.to_le_bytes());
        ContentHash { at: self.at, hash }
    }

    /// The values of all rows, including uncommitted changes.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        self.tables.values().flat_map(BTreeMap::values)
    }

    /// Changes values as damage that passes every checksum would. `change` gets the table, key and
    /// value of each row, and of each version of it that a rollback or power failure could restore.
    pub fn change_values(&mut self, change: impl Fn(&str, i64, &mut Value)) {
        for (table, rows) in &mut self.tables {
            rows.iter_mut().for_each(|(key, value)| change(table, *key, value));
        }
        let unsynced = self.unsynced.iter_mut().map(|commit| &mut commit.changes);
        for undo in unsynced.chain(&mut self.open).flatten() {
            if let Change::Row { table, key, before, after } = undo {
                before.iter_mut().chain(after).for_each(|value| change(table, *key, value));
            }
        }
        self.checksum = checksum_of(&self.committed_tables());
    }

    fn take_fault(&mut self) -> Result<(), Fault> {
        let Some(fault) = self.fail.take() else { return Ok(()) };
        self.discard_open();
        Err(fault)
    }

    fn require_no_transaction(&self, call: &'static str) -> Result<(), Fault> {
        match self.open.is_some() || self.chunks.is_some() {
            true => Err(Fault::Misuse { call, state: "a transaction is open" }),
            false => Ok(()),
        }
    }

    /// Runs one transaction of a batch and records its changes in `changes`, even if it fails.
    fn run_in_batch(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
        changes: &mut Vec<Change>,
    ) -> Result<Vec<Rows>, SqlError> {
        let Some(journal) = transaction.journal() else {
            let context = (limits.rights, &mut self.sources.unrecorded(limits));
            return sql::run(&mut self.tables, transaction, context, changes);
        };
        let mut open = Interactive::new(&transaction.limits(limits));
        let repeated = open.repeat((&mut self.tables, &mut self.sources), journal);
        *changes = open.changes;
        repeated.map(|()| Vec::new())
    }

    /// The result for the open transaction. Effects beyond the size of an entry are spooled.
    fn execute_result(&mut self, outcomes: Vec<Outcome>, limits: &SqlLimits) -> ExecuteResult {
        let mut effects = self.open.as_ref().map_or_else(Bytes::new, encode);
        let spools = limits.spool_bytes > 0 && effects.len() > limits.effect_bytes;
        self.spool = spools.then(|| effects.split_off(limits.effect_bytes));
        let spooled = self.spool.as_ref().map_or(0, |spool| spool.len() as u64);
        let measured = if limits.measures_footprint { self.open.as_deref() } else { None };
        let footprint = measured.map(|changes| Footprint {
            wal_bytes: changed_bytes(changes),
            growth_bytes: self.used_bytes().saturating_sub(self.file_bytes),
            enlarges: self.used_bytes() > self.file_bytes,
            free_page_bytes: self.file_bytes.saturating_sub(self.used_bytes()),
        });
        ExecuteResult { outcomes, effects, ends: Vec::new(), spooled, footprint }
    }

    fn add_to_checksum(&mut self, changes: &[Change]) {
        for change in changes {
            self.checksum = self.checksum.wrapping_add(checksum_delta(change));
        }
    }

    /// Commits `changes`, which must already be applied to `tables`.
    fn record_commit(&mut self, at: Position, changes: Vec<Change>, metadata: &[MetadataRecord]) {
        self.add_to_checksum(&changes);
        self.file_bytes = self.file_bytes.max(self.used_bytes());
        self.wal_bytes += changed_bytes(&changes);
        let records = &mut self.metadata;
        let previous = metadata.iter().map(|MetadataRecord { key, value }| {
            let value = Some(value.clone()).filter(|value| !value.is_empty());
            (*key, put(records, *key, value))
        });
        let metadata = previous.collect();
        self.unsynced.push(Commit { before: self.at, changes, metadata });
        self.at = at;
    }

    fn apply_each(
        &mut self,
        entries: &[Effect],
        applied: &mut Vec<Change>,
    ) -> Result<Position, Fault> {
        let mut reached = self.at;
        for Effect { at, effects } in entries.iter().filter(|entry| entry.at.index > self.at.index)
        {
            for change in decode(*at, effects)? {
                apply_change(&mut self.tables, *at, &change)?;
                applied.push(change);
            }
            reached = *at;
        }
        Ok(reached)
    }
}

impl Engine for MemoryEngine {
    fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    fn position(&self) -> Position {
        self.at
    }

    fn metadata(&mut self) -> Result<Vec<MetadataRecord>, Fault> {
        self.take_fault()?;
        let records = self.metadata.clone().into_iter();
        Ok(records.map(|(key, value)| MetadataRecord { key, value }).collect())
    }

    fn execute(&mut self, batch: &[Work], limits: &SqlLimits) -> Result<ExecuteResult, Fault> {
        self.take_fault()?;
        self.require_no_transaction("execute")?;
        let (mut batch_changes, mut bytes, mut outcomes) = (Vec::new(), 0, Vec::new());
        for transaction in batch {
            // Execution takes no time here, so only a zero time budget cuts the batch short.
            if (limits.batch_ms == 0 || bytes > limits.effect_bytes) && !outcomes.is_empty() {
                break;
            }
            let mut changes = Vec::new();
            let outcome = self.run_in_batch(transaction, limits, &mut changes).and_then(|rows| {
                if encode(&changes).len() as u64 > limits.transaction_bytes() {
                    let statement = transaction.statements().len();
                    return Err(SqlError { statement, ..limits.too_large() });
                }
                let own = self.write_feed(transaction.feed_order(), limits, &mut changes)?;
                Ok(if own.is_empty() { rows } else { own })
            });
            let size = if outcome.is_ok() { encode(&changes).len() } else { 0 };
            let deferred =
                outcome.is_ok() && !batch_changes.is_empty() && bytes + size > limits.effect_bytes;
            if outcome.is_err() || deferred {
                changes.drain(..).rev().for_each(|change| revert(&mut self.tables, &change));
            }
            if deferred && outcome.is_ok() {
                break;
            }
            bytes += if outcome.is_ok() { size } else { 0 };
            batch_changes.extend(changes);
            outcomes.push(outcome_of(transaction, outcome));
        }
        self.open = (!batch_changes.is_empty()).then_some(batch_changes);
        Ok(self.execute_result(outcomes, limits))
    }

    fn begin(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        self.take_fault()?;
        self.begin_interactive(limits)
    }

    fn step(&mut self, statements: &Work) -> Result<StepResult, Fault> {
        self.take_fault()?;
        self.step_interactive(statements)
    }

    fn finish(&mut self) -> Result<ExecuteResult, Fault> {
        self.take_fault()?;
        self.finish_interactive()
    }

    fn read_spool(&mut self, bytes: usize) -> Result<Bytes, Fault> {
        self.take_fault()?;
        let misuse = Fault::Misuse { call: "read_spool", state: "no effects are spooled" };
        let spool = self.spool.as_mut().ok_or(misuse)?;
        Ok(spool.split_to(bytes.min(spool.len())))
    }

    fn apply_chunk(&mut self, chunk: &Effect) -> Result<(), Fault> {
        self.take_fault()?;
        if self.chunks.is_none() {
            self.require_no_transaction("apply_chunk")?;
        }
        self.chunks.get_or_insert_default().extend_from_slice(&chunk.effects);
        Ok(())
    }

    fn commit(&mut self, at: Position, metadata: &[MetadataRecord]) -> Result<(), Fault> {
        self.take_fault()?;
        let misuse = |state| Fault::Misuse { call: "commit", state };
        if self.interactive.is_some() {
            return Err(misuse("a transaction is not finished"));
        }
        if at.index <= self.at.index {
            return Err(misuse("the copy is already at or past that position"));
        }
        if let Some(chunks) = self.chunks.take() {
            return self.apply(&[Effect { at, effects: chunks.into() }], metadata);
        }
        self.spool = None;
        let changes = self.open.take().ok_or(misuse("no transaction is open"))?;
        self.record_commit(at, changes, metadata);
        Ok(())
    }

    fn rollback(&mut self) -> Result<(), Fault> {
        self.take_fault()?;
        self.discard_open();
        Ok(())
    }

    fn apply(&mut self, entries: &[Effect], metadata: &[MetadataRecord]) -> Result<(), Fault> {
        self.take_fault()?;
        self.require_no_transaction("apply")?;
        let mut applied = Vec::new();
        match self.apply_each(entries, &mut applied) {
            Ok(at) => {
                let metadata = if at == self.at { &[] } else { metadata };
                self.record_commit(at, applied, metadata);
                Ok(())
            }
            Err(fault) => {
                applied.iter().rev().for_each(|change| revert(&mut self.tables, change));
                Err(fault)
            }
        }
    }

    fn sync(&mut self) -> Result<Position, Fault> {
        self.take_fault()?;
        self.unsynced.clear();
        Ok(self.at)
    }

    fn trim(&mut self) -> Result<Trimmed, Fault> {
        self.take_fault()?;
        self.require_no_transaction("trim")?;
        self.wal_bytes = 0;
        let free_page_bytes = self.file_bytes.saturating_sub(self.used_bytes());
        Ok(Trimmed { is_complete: true, free_page_bytes })
    }

    fn content_hash(&mut self) -> Result<ContentHash, Fault> {
        self.take_fault()?;
        Ok(self.hash())
    }
}

impl Reader for MemoryEngine {
    fn query(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<(Position, Outcome), Fault> {
        // Hide uncommitted changes by reverting them for the duration of the read.
        let open = self.open.take();
        open.iter().flatten().rev().for_each(|change| revert(&mut self.tables, change));
        let mut changes = Vec::new();
        let mut sources = Sources::default();
        let context = (WriteRights::Owner, &mut sources.unrecorded(limits));
        let outcome = match transaction.feed_query() {
            Some(query) => feed::query(&mut self.tables, query).map(|rows| vec![rows]),
            None => sql::run(&mut self.tables, transaction, context, &mut changes),
        };
        changes.iter().rev().for_each(|change| revert(&mut self.tables, change));
        for change in open.iter().flatten() {
            let reapplied = apply_change(&mut self.tables, self.at, change);
            assert_eq!(reapplied, Ok(()), "reapplying uncommitted changes cannot conflict");
        }
        self.open = open;
        let outcome = match outcome {
            Ok(_) if !changes.is_empty() => Err(SqlError::new(
                SqlErrorKind::ReadOnly,
                8,
                "attempt to write a readonly database",
            )),
            other => other,
        };
        Ok((self.at, outcome_of(transaction, outcome)))
    }
}

fn changed_bytes(changes: &[Change]) -> u64 {
    changes.len() as u64 * ROW_BYTES
}

fn encode(changes: &Vec<Change>) -> Bytes {
    quorate_codec::encode(changes).into()
}

fn decode(at: Position, effects: &Bytes) -> Result<Vec<Change>, Fault> {
    if effects.is_empty() {
        return Ok(Vec::new());
    }
    quorate_codec::decode(effects).map_err(|e| Fault::Unreadable { at, reason: e.to_string() })
}

/// Passes the old and new values in `effects` to `change`, which returns whether it has changed one.
/// Returns the new effects, or `None` if they are the same or do not come from a [`MemoryEngine`].
pub fn change_effects(effects: &Bytes, change: impl Fn(&mut Value) -> bool) -> Option<Bytes> {
    let (mut changes, mut is_changed) = (decode(Position::ZERO, effects).ok()?, false);
    for row in &mut changes {
        if let Change::Row { before, after, .. } = row {
            before.iter_mut().chain(after).for_each(|value| is_changed |= change(value));
        }
    }
    is_changed.then(|| encode(&changes))
}

/// Applies a change from another copy, after checking that its before-image matches.
fn apply_change(tables: &mut Tables, at: Position, change: &Change) -> Result<(), Fault> {
    let conflict = |reason: String| Err(Fault::Conflict { at, reason });
    let (Change::Create(table) | Change::Drop(table) | Change::Row { table, .. }) = change;
    match (change, tables.get_mut(table)) {
        (Change::Create(_), None) => _ = tables.insert(table.clone(), BTreeMap::new()),
        (Change::Create(_), Some(_)) => return conflict(format!("table {table} already exists")),
        (_, None) => return conflict(format!("table {table} does not exist")),
        (Change::Drop(_), Some(rows)) if rows.is_empty() => _ = tables.remove(table),
        (Change::Drop(_), Some(_)) => return conflict(format!("table {table} has rows")),
        (Change::Row { key, before, after, .. }, Some(rows)) => {
            if rows.get(key) != before.as_ref() {
                return conflict(format!("row {key} of {table} has an unexpected value"));
            }
            put(rows, *key, after.clone());
        }
    }
    Ok(())
}

/// Reverts the most recently applied change.
fn revert(tables: &mut Tables, change: &Change) {
    match change {
        Change::Create(table) => _ = tables.remove(table),
        Change::Drop(table) => _ = tables.insert(table.clone(), BTreeMap::new()),
        Change::Row { table, key, before, .. } => {
            if let Some(rows) = tables.get_mut(table) {
                put(rows, *key, before.clone());
            }
        }
    }
}

/// Sets or deletes an entry, and returns its previous value.
fn put<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    }
}

fn checksum_of(tables: &Tables) -> u128 {
    let digests = tables.iter().flat_map(|(table, rows)| {
        let rows = rows.iter().map(|(key, value)| Some((*key, value)));
        rows.chain([None]).map(move |row| digest(table, row))
    });
    digests.fold(0, u128::wrapping_add)
}

/// The amount by which a change alters the content checksum.
fn checksum_delta(change: &Change) -> u128 {
    match change {
        Change::Create(table) => digest(table, None),
        Change::Drop(table) => digest(table, None).wrapping_neg(),
        Change::Row { table, key, before, after } => {
            let row_digest = |value: &Option<Value>| {
                value.as_ref().map_or(0, |value| digest(table, Some((*key, value))))
            };
            row_digest(after).wrapping_sub(row_digest(before))
        }
    }
}

/// The 128-bit FNV-1a hash of one row, or of a table's existence.
fn digest(table: &str, row: Option<(i64, &Value)>) -> u128 {
    let mut hash: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    let mut add = |bytes: &[u8]| {
        for byte in bytes.iter().chain(&[0xff]) {
            hash = (hash ^ u128::from(*byte)).wrapping_mul(0x0100_0000_0000_0000_0000_013b);
        }
    };
    add(table.as_bytes());
    if let Some((key, value)) = row {
        add(&key.to_le_bytes());
        match value {
            Value::Null => add(&[0]),
            Value::Integer(number) => add(&[&[1], number.to_le_bytes().as_slice()].concat()),
            Value::Real(number) => add(&[&[2], number.to_le_bytes().as_slice()].concat()),
            Value::Text(text) => add(&[&[3], text.as_bytes()].concat()),
            Value::Blob(bytes) | Value::RawText(bytes) => add(&[&[4], bytes.as_slice()].concat()),
        }
    }
    hash
}

#[cfg(test)]
mod tests;
