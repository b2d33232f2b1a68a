//! Counts the changes in effects. It keeps nothing of the content of a row.

use std::collections::BTreeMap;

use quorate_engine::Fault;
use quorate_sql::Position;
use quorate_sql::lexer::{Token, lexemes, statements};

use super::deleted::DeletedRows;
use super::{Undo, UndoError};
use crate::replicate::effects::{DecodeError, Segment, SegmentStream};

/// The changes to the rows of one table.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, serde::Serialize)]
pub struct RowCounts {
    /// The number of rows inserted.
    pub inserted: u64,
    /// The number of rows whose values an update has changed.
    pub updated: u64,
    /// The number of rows deleted, also by `REPLACE`.
    pub deleted: u64,
}

/// The changes of one transaction, including those of its triggers and foreign keys.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Summary {
    /// By the name of the table.
    pub tables: BTreeMap<String, RowCounts>,
    /// The changes of the schema, each as an action such as `DROP TABLE`, and a name if that is known.
    pub schema: Vec<(String, String)>,
    /// Whether a restore has replaced the whole content.
    pub is_restore: bool,
    /// The tables in which it has inserted all rows that the [watched](Summarizer::watching) undo would.
    pub put_back: Vec<String>,
}

impl Summary {
    /// Whether it has changed nothing that a user sees.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Summarizes the transactions of one entry, one after another.
#[derive(Default)]
pub struct Summarizer {
    stream: SegmentStream,
    /// The tables that have been declared since the last script, with the counts of the current transaction.
    declared: Vec<(String, RowCounts)>,
    summary: Summary,
    watched: DeletedRows,
}

impl Summarizer {
    /// A summarizer that also fills in [`Summary::put_back`].
    pub fn watching(undo: &Undo) -> Result<Self, UndoError> {
        Ok(Self { watched: DeletedRows::of(undo)?, ..Self::default() })
    }

    /// Forgets the effects so far, to begin another entry.
    pub fn reset(&mut self) {
        self.watched.take_returned();
        *self = Self { watched: std::mem::take(&mut self.watched), ..Self::default() };
    }

    /// Adds further effects of the entry at `at` to the current transaction.
    pub fn feed(&mut self, at: Position, bytes: &[u8]) -> Result<(), Fault> {
        let Self { stream, declared, summary, watched } = self;
        let fed = stream.feed(bytes, |segment| {
            match segment {
                Segment::Table { name, .. } => {
                    declared.push((name.to_owned(), RowCounts::default()))
                }
                Segment::Insert { table, rowid, values } => {
                    declared[table].1.inserted += 1;
                    watched.note(&declared[table].0, rowid, &values);
                }
                Segment::Update { table, .. } => declared[table].1.updated += 1,
                Segment::Delete { table, .. } => declared[table].1.deleted += 1,
                Segment::Script(sql) => {
                    collect(declared, summary);
                    declared.clear();
                    summary.schema.extend(schema_changes(sql));
                }
                _ => {}
            }
            Ok(())
        });
        fed.map_err(|error: DecodeError| Fault::Unreadable { at, reason: error.to_string() })
    }

    /// Ends the current transaction.
    pub fn take(&mut self) -> Summary {
        collect(&mut self.declared, &mut self.summary);
        self.summary.schema.dedup();
        self.summary.put_back = self.watched.take_returned();
        std::mem::take(&mut self.summary)
    }
}

fn collect(declared: &mut [(String, RowCounts)], summary: &mut Summary) {
    for (name, counts) in declared {
        let counts = std::mem::take(counts);
        if counts != RowCounts::default() && !is_internal(name) {
            let sum = summary.tables.entry(name.clone()).or_default();
            sum.inserted += counts.inserted;
            sum.updated += counts.updated;
            sum.deleted += counts.deleted;
        }
    }
}

/// Whether a table belongs to SQLite or to Quorate, as those of the statistics and of the change feed do.
pub(super) fn is_internal(table: &str) -> bool {
    table.starts_with("sqlite_") || table.starts_with("_quorate")
}

/// The changes that a script makes to the user's schema. Its text may have values, so only names are taken.
pub(super) fn schema_changes(script: &str) -> impl Iterator<Item = (String, String)> {
    statements(script).into_iter().filter_map(|sql| {
        let words = lexemes(sql);
        let verb = ["CREATE", "ALTER", "DROP"]
            .into_iter()
            .find(|it| words.first().is_some_and(|word| word.token.is(it)));
        let Some(verb) = verb else {
            // Most forms of `ALTER TABLE` are replicated as an edit of the schema's text.
            let is_edit = words.iter().take(6).any(|it| it.is_name() && it.names("sqlite_schema"));
            let is_query = words.first()?.token.is("select") || words.first()?.token.is("analyze");
            return (is_edit && !is_query).then(|| ("ALTER TABLE".to_owned(), String::new()));
        };
        let kinds = ["TABLE", "INDEX", "VIEW", "TRIGGER"];
        let (at, kind) = (1..words.len())
            .find_map(|at| Some((at, kinds.iter().find(|it| words[at].token.is(it))?)))?;
        let mut rest = &words[at + 1..];
        if rest.first()?.token.is("if") {
            rest = &rest[rest.iter().position(|it| it.token.is("exists"))? + 1..];
        }
        let name = match rest {
            [_, dot, name, ..] if dot.token == Token::Other('.') => name,
            _ => rest.first()?,
        };
        (!is_internal(&name.name())).then(|| (format!("{verb} {kind}"), name.name().into_owned()))
    })
}
