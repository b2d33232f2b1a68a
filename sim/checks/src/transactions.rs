//! Serializability of interactive transactions, judged by what their clients saw.
//!
//! A [`Transcript`] is replayed on the committed history by an interpreter of its own, so the check
//! depends neither on the owner's journal nor on its engine.

use quorate_node::engine::memory::RowChange;
use quorate_node::sql::{Position, Rows, Statement, Value};
use quorate_node::{Index, Term};

use super::content::ShardContent;
use super::row_history::RowHistory;
use super::workloads::{GENERATED, ShardProgress};
use super::{Checks, ShardKey};
use crate::outcome::{CheckResult, ensure};

/// The steps of a transaction, with the results that its client has seen.
#[derive(Clone, Debug, Default)]
pub struct Transcript {
    /// The shard's progress before `BEGIN` was sent.
    before: ShardProgress,
    /// The owner's term, and the shard's progress, when the client learned that it had begun.
    begun: Option<(Term, ShardProgress)>,
    statements: Vec<(Statement, Rows)>,
}

/// How a transaction has ended.
#[derive(Clone, Copy, Debug)]
pub enum Ending {
    /// With a commit at this position.
    Committed(Position),
    /// With `SQLITE_BUSY_SNAPSHOT`.
    Conflict {
        /// Whether none of its results depends on a row, apart from generated ids.
        is_blind: bool,
    },
    /// In any other way.
    Other,
}

impl Transcript {
    /// The transcript of a transaction that begins after its shard has got as far as `before`.
    pub fn new(before: ShardProgress) -> Self {
        Self { before, ..Self::default() }
    }

    /// Notes the term in which the transaction began, and how far its shard had got.
    pub fn record_begin(&mut self, term: Option<Term>, progress: ShardProgress) {
        self.begun = term.map(|term| (term, progress));
    }

    /// Appends statements that have succeeded.
    pub fn record(&mut self, statements: Vec<Statement>, results: &[Rows]) {
        self.statements.extend(statements.into_iter().zip(results.iter().cloned()));
    }

    /// Whether a statement has changed a row.
    pub fn has_written(&self) -> bool {
        self.statements.iter().any(|(_, rows)| rows.affected > 0)
    }

    fn generated_ids(&self) -> impl Iterator<Item = i64> {
        let generates = |statement: &Statement| statement.sql.contains("(v) VALUES");
        let inserts = self.statements.iter().filter(move |(statement, _)| generates(statement));
        inserts.filter_map(|(_, rows)| rows.last_insert_rowid)
    }

    /// The changes that the statements make to `state`, if they have the recorded results there.
    /// Unless the transaction `has_committed`, a generated id may follow those of commits that have failed.
    fn replay(
        &self,
        history: &RowHistory,
        state: usize,
        has_committed: bool,
    ) -> Option<Vec<RowChange>> {
        let mut changes = Vec::<RowChange>::new();
        for (statement, seen) in &self.statements {
            let row = |table: &str, key: i64| {
                let own = changes.iter().rfind(|it| it.table == table && it.key == key);
                own.map_or_else(|| history.row(state, table, key).cloned(), |it| it.value.clone())
            };
            let arg = |n: usize| match statement.args[n] {
                Value::Integer(integer) => integer,
                _ => unreachable!("workloads bind only integers"),
            };
            let words = Vec::from_iter(statement.sql.split(' '));
            let (rows, write) = match words[..] {
                ["SELECT", "random()", ..] => continue,
                ["SELECT", "v", "FROM", table, ..] => {
                    (Vec::from_iter(row(table, arg(0)).map(|value| vec![value])), None)
                }
                ["SELECT", "k,", "v", "FROM", table, ..] => {
                    let pair = |key| Some(vec![Value::Integer(key), row(table, key)?]);
                    (history.keys(table).filter_map(pair).collect(), None)
                }
                ["UPDATE", table, .., "AND", "v", "=", "?"] => {
                    let matches = row(table, arg(1)) == Some(Value::Integer(arg(2)));
                    (Vec::new(), matches.then(|| (table, arg(1), Value::Integer(arg(0)))))
                }
                ["UPDATE", table, "SET", "v", "=", operand, ..] => {
                    let value = row(table, arg(1)).map(|old| match (operand, old) {
                        ("v", Value::Integer(old)) => Value::Integer(old + arg(0)),
                        _ => Value::Integer(arg(0)),
                    });
                    let returned = if words.contains(&"RETURNING") { value.clone() } else { None };
                    let rows = Vec::from_iter(returned.map(|value| vec![value]));
                    (rows, value.map(|value| (table, arg(1), value)))
                }
                ["INSERT", "INTO", table, ..] => {
                    let key = seen.last_insert_rowid.filter(|key| row(table, *key).is_none())?;
                    let next = || {
                        let own = changes.iter().filter(|it| it.table == table).map(|it| it.key);
                        let stored = history.keys(table).rfind(|key| row(table, *key).is_some());
                        own.chain(stored).max().map_or(1, |largest| largest + 1)
                    };
                    if table == GENERATED && (key < next() || has_committed && key > next()) {
                        return None;
                    }
                    (Vec::new(), Some((table, key, statement.args.last()?.clone())))
                }
                _ => unreachable!("no workload runs {statement:?} in a transaction"),
            };
            if rows != seen.rows || seen.affected != u64::from(write.is_some()) {
                return None;
            }
            let write = write.filter(|(table, key, new)| row(table, *key).as_ref() != Some(new));
            changes.extend(write.map(|(table, key, value)| RowChange {
                table: table.to_owned(),
                key,
                value: Some(value),
            }));
        }
        Some(changes)
    }

    /// Whether the entry at `index`, or a later one, leaves a state on which the results hold.
    fn holds_since(&self, history: &RowHistory, index: Index) -> bool {
        history.states_since(index).any(|state| self.replay(history, state, false).is_some())
    }

    fn check_commit(&self, content: &ShardContent, at: Position) -> CheckResult {
        let (history, acknowledged) = (&content.rows, self.before.acknowledged);
        let describe = || format!("committed at {at:?}: {self:?}");
        if !self.has_written() {
            return ensure(self.holds_since(history, acknowledged), "stale-transaction", describe);
        }
        let is_serial = history.states_in(at.index).any(|(state, committed)| {
            self.replay(history, state, true).is_some_and(|changes| committed.starts_with(&changes))
        });
        ensure(is_serial, "not-serializable", describe)?;
        let Some((_, begun)) = self.begun.filter(|(term, _)| *term == at.term) else {
            return Ok(());
        };
        let restored = content.last_restore_at(at.index);
        ensure(restored <= begun.committed, "transaction-outlives-restore", describe)
    }
}

impl Checks {
    /// Checks a transaction that has ended. Reports:
    /// - `not-serializable`: its entry does not contain the changes that its statements make when
    ///   they run alone at some point of that entry, with the results that the client saw. Each
    ///   generated id must follow the largest one at that point.
    /// - `stale-transaction`: no state that includes the writes acknowledged before its `BEGIN` gives
    ///   its results, although it committed or its owner was current.
    /// - `inconsistent-snapshot`: it did not commit, and no committed state gives its results. That
    ///   includes any dirty read. Only a generated id may be larger than it would be there.
    /// - `needless-conflict`: it had a conflict although no commit could have caused one.
    /// - `transaction-outlives-restore`.
    pub fn check_transcript(
        &self,
        shard: ShardKey,
        transcript: &Transcript,
        ending: Ending,
    ) -> CheckResult {
        let Some(content) = self.shards.get(&shard).map(|ledger| &ledger.content) else {
            return Ok(());
        };
        let describe = || format!("{ending:?}: {transcript:?}");
        match ending {
            Ending::Committed(at) => return transcript.check_commit(content, at),
            Ending::Conflict { is_blind } => {
                let overlaps = content.position().index > transcript.before.acknowledged;
                let last = content.rows.keys(GENERATED).next_back();
                let is_overtaken = transcript.generated_ids().any(|id| Some(id) <= last);
                // Its first id follows that of a commit that has failed.
                let is_ahead =
                    transcript.generated_ids().next().is_some_and(|id| id > last.unwrap_or(0) + 1);
                ensure(
                    is_ahead || overlaps && (!is_blind || is_overtaken),
                    "needless-conflict",
                    describe,
                )?;
            }
            Ending::Other => {}
        }
        let is_consistent = transcript.holds_since(&content.rows, Index::ZERO);
        ensure(is_consistent, "inconsistent-snapshot", describe)?;
        let is_current = transcript.holds_since(&content.rows, transcript.before.acknowledged);
        ensure(is_current, "stale-transaction", describe)
    }
}
