//! Reference model of a shard's content, computed from the committed entries independently of the
//! copies.

use std::collections::BTreeMap;

use quorate_node::engine::memory::{MemoryEngine, RowChange};
use quorate_node::engine::{ContentHash, Effect, Engine as _};
use quorate_node::raft::{Entry, Payload};
use quorate_node::shard::{LogAction, LogDecoder, StageId};
use quorate_node::sql::{Position, Value};
use quorate_node::{Index, Term, shard};

use super::damage;
use super::row_history::RowHistory;
use super::sessions::SessionModel;
use super::workloads::{APPENDS, BANK, COUNTERS, GENERATED, REGISTERS};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::storage::Tier;

/// Files staged for a restore, keyed by the stage id that the restore entry refers to.
pub type StagedFiles = BTreeMap<StageId, MemoryEngine>;

/// Returns the stage that a shard log entry restores, or `None` if it is not a restore entry.
pub fn restored_stage(payload: &Payload) -> Option<StageId> {
    let Payload::Data(data) = payload else { return None };
    shard::restored_stage(data)
}

/// The expected content of a shard: a hash for every position, and the full content at the last
/// position and before each restore.
#[derive(Clone, Debug, Default)]
pub struct ShardContent {
    /// The storage whose effects the entries hold.
    pub(super) tier: &'static dyn Tier,
    /// The content after the last committed entry.
    pub last: MemoryEngine,
    /// The index of each restore entry, with the content that it replaced.
    pre_restore: Vec<(Index, MemoryEngine)>,
    /// The term and content hash at each position that a copy can be at.
    hashes: BTreeMap<Index, (Term, [u8; 32])>,
    /// The hash of what the model leaves out, from the first copy that was audited at an index.
    unmodelled: BTreeMap<Index, u64>,
    /// The total balance of the bank table (`None` if it does not exist), from each index on.
    sums: Vec<(Index, Option<i64>)>,
    /// The value of each register, from each index on.
    registers: BTreeMap<i64, Vec<(Index, Option<Value>)>>,
    pub(super) rows: RowHistory,
    /// The expected session records, which copies store with the content.
    pub sessions: SessionModel,
    /// Whether an owner has computed a committed write from a damaged value. The model has the write
    /// that an intact owner would have made.
    pub has_damaged_write: bool,
    decoder: LogDecoder,
    /// The effects in the chunks of the unfinished run.
    chunks: Vec<u8>,
}

impl ShardContent {
    /// Applies the next committed entry. Reports:
    /// - `committed-effects-inapplicable`: the entry's effects do not apply to the preceding
    ///   content.
    /// - `balance-not-conserved`: the total balance of the accounts changed.
    /// - `generated-id-too-low`: a generated id does not exceed all that its table had.
    /// - `restore-of-unstaged-file`: the entry restores a file that was never staged.
    /// - Any violation of the session invariants.
    pub(crate) fn apply_entry(&mut self, entry: &Entry, stages: &StagedFiles) -> CheckResult {
        let at = Position { index: entry.index, term: entry.term };
        let inapplicable = |reason: String| {
            let detail = format!("entry {} of term {}: {reason}", at.index, at.term);
            Violation::new("committed-effects-inapplicable", detail)
        };
        let decoded = self.decoder.decode(at, &entry.payload);
        let decoded = decoded.map_err(|error| inapplicable(error.to_string()))?;
        if decoded.abandons_run {
            self.chunks.clear();
        }
        let effects = match decoded.action {
            LogAction::Skip | LogAction::Mark(_) => return Ok(()),
            LogAction::Restore(stage) => return self.replace(at, stage, stages),
            LogAction::ApplyChunk(chunk) => {
                self.chunks.extend_from_slice(&chunk);
                return Ok(());
            }
            LogAction::Apply(_, effects) => effects,
            LogAction::CommitRun(_) => std::mem::take(&mut self.chunks).into(),
        };
        let records = match &entry.payload {
            Payload::Data(data) => shard::records(data),
            Payload::Empty | Payload::Membership(_) => None,
        };
        let effect = self.tier.model_effect(Effect { at, effects }, &mut self.last);
        let Effect { effects, .. } = effect.map_err(|fault| inapplicable(fault.to_string()))?;
        let intact = damage::remove_from_effects(&effects);
        self.has_damaged_write |= intact.is_some();
        let effect = Effect { at, effects: intact.unwrap_or(effects) };
        let changes =
            RowChange::decode(&effect).map_err(|fault| inapplicable(fault.to_string()))?;
        self.record_changes(at, changes)?;
        self.last.apply(&[effect], &[]).map_err(|fault| inapplicable(fault.to_string()))?;
        self.last.sync().map_err(|fault| inapplicable(fault.to_string()))?;
        if let Some(records) = records {
            self.sessions.apply_records(at, &records)?;
        }
        self.sessions.check_counters(at, self.last.rows(COUNTERS))?;
        self.record_position(at);
        self.check_balance_conserved(at)
    }

    fn record_changes(&mut self, at: Position, changes: Vec<RowChange>) -> CheckResult {
        self.rows.append(at.index, changes);
        let too_low = self.rows.states_in(at.index).find_map(|(state, changes)| {
            let RowChange { table, key, .. } = &changes[0];
            let mut others = self.rows.keys(table).rev().take_while(|other| other >= key);
            let exists = |other| self.rows.row(state, table, other).is_some();
            (table == GENERATED && others.any(exists)).then_some(key)
        });
        ensure(too_low.is_none(), "generated-id-too-low", || {
            format!("entry {} inserts row {too_low:?}", at.index)
        })
    }

    /// Whether this content has a row for each key of `other`, or had before a restore. No workload
    /// deletes rows.
    pub fn ever_had_keys_of(&self, other: &Self) -> bool {
        let keys = |content: &MemoryEngine| {
            Vec::from_iter(content.all_rows().into_iter().map(|row| (row.table, row.key)))
        };
        let wanted = keys(&other.last);
        let mut states = self.pre_restore.iter().map(|(_, content)| content).chain([&self.last]);
        states.any(|state| {
            let held = keys(state);
            wanted.iter().all(|key| held.binary_search(key).is_ok())
        })
    }

    /// Applies a restore entry: the staged file replaces all content.
    fn replace(&mut self, at: Position, stage: StageId, stages: &StagedFiles) -> CheckResult {
        let Some(staged) = stages.get(&stage) else {
            let detail = format!(
                "entry {} of term {} restores {stage}, which was never staged",
                at.index, at.term
            );
            return Err(Violation::new("restore-of-unstaged-file", detail));
        };
        let before =
            std::mem::replace(&mut self.last, staged.with_position(at, &[]).without_feed());
        self.pre_restore.push((at.index, before));
        self.rows.replace(at.index, self.last.all_rows());
        self.sessions.reset(at, self.last.rows(COUNTERS));
        self.record_position(at);
        self.sums.push((at.index, self.last.rows(BANK).map(|rows| sum_integers(rows.values()))));
        Ok(())
    }

    /// Records the content hash and the register values at a position.
    fn record_position(&mut self, at: Position) {
        self.hashes.insert(at.index, (at.term, self.last.hash().hash));
        let table = self.last.rows(REGISTERS);
        for (key, _) in table.into_iter().flatten() {
            self.registers.entry(*key).or_default();
        }
        for (key, versions) in &mut self.registers {
            let value = table.and_then(|rows| rows.get(key));
            let last = versions.last().and_then(|(_, value)| value.as_ref());
            if last != value {
                versions.push((at.index, value.cloned()));
            }
        }
    }

    fn check_balance_conserved(&mut self, at: Position) -> CheckResult {
        let Some(accounts) = self.last.rows(BANK) else { return Ok(()) };
        let sum = sum_integers(accounts.values());
        let Some(before) = self.sum_at(at.index) else {
            self.sums.push((at.index, Some(sum)));
            return Ok(());
        };
        ensure(before == sum, "balance-not-conserved", || {
            format!("entry {} changed the total balance from {before} to {sum}", at.index)
        })
    }

    /// Returns the current content as the initial state of an imported shard, whose log starts
    /// after `at`.
    pub(crate) fn imported_at(&self, at: Position) -> Self {
        let last = self.last.with_position(at, &[]);
        let registers = self.registers.iter().filter_map(|(key, versions)| {
            let (_, value) = versions.last()?;
            Some((*key, vec![(at.index, value.clone())]))
        });
        let mut sessions = SessionModel::default();
        sessions.reset(at, last.rows(COUNTERS));
        let mut rows = RowHistory::default();
        rows.replace(at.index, last.all_rows());
        Self {
            tier: self.tier,
            sessions,
            rows,
            registers: registers.collect(),
            hashes: BTreeMap::from([(at.index, (at.term, last.hash().hash))]),
            sums: self.sums.last().map(|(_, sum)| (at.index, *sum)).into_iter().collect(),
            last,
            ..Self::default()
        }
    }

    /// The index of the last restore entry at or before `at`, or 0 if there is none.
    pub fn last_restore_at(&self, at: Index) -> Index {
        let count = self.pre_restore.partition_point(|(from, _)| *from <= at);
        self.pre_restore[..count].last().map_or(Index::ZERO, |(from, _)| *from)
    }

    /// The indexes of all restore entries.
    pub fn restore_indexes(&self) -> impl Iterator<Item = Index> {
        self.pre_restore.iter().map(|(at, _)| *at)
    }

    /// Whether a key appended at `at` survived until the next restore or, if there is none, until
    /// now.
    pub(crate) fn retains_key(&self, key: i64, at: Index) -> bool {
        let later = self.pre_restore.partition_point(|(from, _)| *from <= at);
        let content = self.pre_restore.get(later).map_or(&self.last, |(_, before)| before);
        content.row(APPENDS, key).is_some()
    }

    /// Whether a key exists now or existed just before any restore.
    pub(crate) fn ever_had_key(&self, key: i64) -> bool {
        let all = self.pre_restore.iter().map(|(_, before)| before).chain([&self.last]);
        all.into_iter().any(|content| content.row(APPENDS, key).is_some())
    }

    /// Like [`Self::check_copy`] for the result of a scrub, whose second half covers what the model
    /// leaves out.
    pub fn check_scrub(&self, subject: &str, mut actual: ContentHash) -> CheckResult {
        actual.hash[16..].fill(0);
        self.check_copy(subject, &actual)
    }

    /// Checks a copy's content hash against the expected hash at the position that it reports.
    /// Reports `copy-ahead` if no content is committed at that position, `copies-differ` if the
    /// term or hash differs.
    pub fn check_copy(&self, subject: &str, actual: &ContentHash) -> CheckResult {
        let at = actual.at;
        if at == Position::default() {
            return Ok(());
        }
        match self.hashes.get(&at.index) {
            Some((term, hash)) if *term == at.term && *hash == actual.hash => Ok(()),
            Some((term, _)) => {
                let detail = format!(
                    "{subject} is at entry {} of term {}, but its content differs from the \
                     committed content at that index (term {term})",
                    at.index, at.term
                );
                Err(Violation::new("copies-differ", detail))
            }
            None => {
                let detail = format!(
                    "{subject} is at entry {} of term {}, which is not committed",
                    at.index, at.term
                );
                Err(Violation::new("copy-ahead", detail))
            }
        }
    }

    /// Checks the hash of what the model leaves out of a copy at `at`.
    /// Reports `copies-differ` if another copy had another one there.
    pub fn check_unmodelled(&mut self, subject: &str, at: Index, hash: u64) -> CheckResult {
        ensure(*self.unmodelled.entry(at).or_insert(hash) == hash, "copies-differ", || {
            format!(
                "{subject} differs from another copy at entry {at}, outside the workloads' tables"
            )
        })
    }

    /// The value of a register at an index.
    pub(crate) fn register_at(&self, key: i64, at: Index) -> Option<&Value> {
        let versions = self.registers.get(&key)?;
        let count = versions.partition_point(|(from, _)| *from <= at);
        versions[..count].last().and_then(|(_, value)| value.as_ref())
    }

    /// The total balance at an index, or `None` if the bank table does not exist there.
    pub(crate) fn sum_at(&self, at: Index) -> Option<i64> {
        let count = self.sums.partition_point(|(from, _)| *from <= at);
        self.sums[..count].last().and_then(|(_, sum)| *sum)
    }

    /// Whether the accounts have ever had this total balance.
    pub(super) fn has_had_total(&self, total: i64) -> bool {
        self.sums.iter().any(|(_, sum)| *sum == Some(total))
    }

    /// The position of a copy that has applied all entries up to `index`: the last of them that
    /// carries content.
    pub fn position_at(&self, index: Index) -> Index {
        self.hashes.range(..=index).next_back().map_or(Index::ZERO, |(at, _)| *at)
    }

    /// The position of a fully caught-up copy.
    pub fn position(&self) -> Position {
        self.last.position()
    }
}

/// Sums the integers among `values`, ignoring other types.
pub fn sum_integers<'a>(values: impl Iterator<Item = &'a Value>) -> i64 {
    let number = |value: &Value| match value {
        Value::Integer(number) => *number,
        _ => 0,
    };
    values.map(number).fold(0, i64::wrapping_add)
}
