//! Recognizes the statements of a dump that cannot be run as they are.

use quorate_node::sql::lexer::{Token, Tokens};

use super::literals::LiteralInsert;

/// The first two statements of every dump.
pub(crate) const HEADER: [&str; 2] = ["PRAGMA foreign_keys=OFF;", "BEGIN TRANSACTION;"];

/// Creates `sqlite_sequence` if it is missing. A dump fills that table even if the database no
/// longer has an `AUTOINCREMENT` column.
pub(crate) const CREATE_SEQUENCES: [&str; 2] = [
    "CREATE TABLE \"create sqlite_sequence\"(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "DROP TABLE \"create sqlite_sequence\"",
];

/// Keeps the highest counter of each table.
pub(crate) const MERGE_SEQUENCES: &str = "DELETE FROM sqlite_sequence WHERE rowid IN (SELECT a.rowid \
    FROM sqlite_sequence a JOIN sqlite_sequence b USING (name) WHERE (a.seq, a.rowid) < (b.seq, b.rowid))";

/// The kind of a statement in a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum DumpStatement {
    /// An `INSERT` whose rows consist only of literals.
    Insert(LiteralInsert),
    /// Declares a virtual table by inserting it into `sqlite_schema`. Its shadow tables follow.
    VirtualTable,
    /// `PRAGMA writable_schema`, which surrounds such declarations.
    WritableSchema,
    /// `DELETE FROM sqlite_sequence` in a dump, which is meant only for the dump's own tables. Run
    /// [`CREATE_SEQUENCES`] before it, or in its place if the database has other tables. Then run
    /// [`MERGE_SEQUENCES`] after each insert into that table.
    ClearSequences,
    /// Must not be run: it creates `sqlite_sequence`, or fills a statistics table that SQLite no
    /// longer uses, or comes from Quorate's internal tables in the dump of a backup.
    Skipped,
    Other,
}

/// Classifies the statements of one script, in order.
#[derive(Default)]
pub(crate) struct DumpParser {
    /// How many statements of [`HEADER`] have been seen since the last transaction ended.
    header_seen: usize,
    is_whole: bool,
    has_created_table: bool,
    /// The script has removed rows, so it means to reset their counters.
    has_deleted: bool,
}

impl DumpParser {
    /// A parser for a script that is loaded as a dump, whatever it starts with.
    pub(crate) fn whole() -> Self {
        Self { is_whole: true, ..Self::default() }
    }

    /// Whether the last statement is inside the transaction of a dump.
    pub(crate) fn in_dump(&self) -> bool {
        self.is_whole || self.header_seen == HEADER.len()
    }

    pub(crate) fn classify(&mut self, sql: &str) -> DumpStatement {
        if let Some(next) = HEADER.get(self.header_seen) {
            self.header_seen = if sql.ends_with(next) { self.header_seen + 1 } else { 0 };
        }
        let in_dump = self.in_dump();
        if let Some(insert) = LiteralInsert::parse(sql) {
            return match insert.table.as_str() {
                "sqlite_schema" | "sqlite_master" => DumpStatement::VirtualTable,
                table if in_dump && is_skipped(table) => DumpStatement::Skipped,
                _ => DumpStatement::Insert(insert),
            };
        }
        let after = |words: &[&str]| after(sql, words);
        if after(&["pragma", "writable_schema"])
            .is_some_and(|mut rest| rest.next_significant() == Some(Token::Other('=')))
        {
            return DumpStatement::WritableSchema;
        }
        if !in_dump {
            return DumpStatement::Other;
        }
        if ["commit", "end", "rollback"].iter().any(|word| after(&[word]).is_some()) {
            self.header_seen = 0;
        }
        let created = created_table(sql);
        self.has_created_table |= created.is_some();
        let deleted =
            after(&["delete", "from"]).map(|mut rest| (rest.next_name(), rest.next_significant()));
        let clears_sequences = !self.has_deleted
            && (self.has_created_table || self.header_seen == HEADER.len())
            && matches!(&deleted, Some((Some(table), Some(Token::Semicolon))) if table == "sqlite_sequence");
        self.has_deleted |= deleted.is_some() && !clears_sequences;
        match created {
            Some(table) if table == "sqlite_sequence" || is_skipped(&table) => {
                DumpStatement::Skipped
            }
            _ if clears_sequences => DumpStatement::ClearSequences,
            _ => DumpStatement::Other,
        }
    }
}

/// The rest of `sql`, if it starts with `words`.
fn after<'s>(sql: &'s str, words: &[&str]) -> Option<Tokens<'s>> {
    let mut tokens = Tokens(sql);
    let is_next = |word: &&str| tokens.next_significant().is_some_and(|next| next.is(word));
    words.iter().all(is_next).then_some(tokens)
}

/// The name in a `CREATE TABLE` statement.
pub(super) fn created_table(sql: &str) -> Option<String> {
    after(sql, &["create", "table", "if", "not", "exists"])
        .or_else(|| after(sql, &["create", "table"]))?
        .next_name()
}

fn is_skipped(table: &str) -> bool {
    matches!(table, "sqlite_stat2" | "sqlite_stat3" | "_quorate_meta" | "_quorate_notes")
        || table == quorate_node::feed::TABLE
}

#[cfg(test)]
mod tests {
    use super::DumpStatement::{ClearSequences, Other, Skipped, VirtualTable, WritableSchema};
    use super::*;

    #[test]
    fn statements_are_skipped_only_inside_a_dump() {
        let mut parser = DumpParser::default();
        for (sql, expected) in [
            ("CREATE TABLE _quorate_meta(a);", Other),
            (HEADER[0], Other),
            (HEADER[1], Other),
            ("CREATE TABLE _quorate_meta(a);", Skipped),
            ("INSERT INTO \"_quorate_meta\" VALUES(1);", Skipped),
            ("PRAGMA writable_schema=ON;", WritableSchema),
            ("PRAGMA writable_schema;", Other),
            ("INSERT INTO sqlite_master(type,name)VALUES('table','f');", VirtualTable),
            ("CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);", Skipped),
            ("DELETE FROM sqlite_sequence;", ClearSequences),
            ("DELETE FROM \"sqlite_sequence\";", ClearSequences),
            ("DELETE FROM sqlite_sequence WHERE name = 't';", Other),
            ("DELETE FROM sqlite_sequence;", Other),
            ("COMMIT;", Other),
            ("DELETE FROM sqlite_sequence;", Other),
        ] {
            assert_eq!(parser.classify(sql), expected, "{sql}");
        }
    }
}
