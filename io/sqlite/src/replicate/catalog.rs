//! Replicates `ALTER TABLE` as the schema text that it produced.
//!
//! Adding a constraint or a column scans the table, and the outcome can depend on the clock or on
//! `random()`. A follower that repeated the scan could reject a committed entry. Instead it edits
//! `sqlite_schema` as described in <https://www.sqlite.org/lang_altertable.html#otheralter>. The
//! edit is an ordinary script.

use rusqlite::Connection;

/// Makes `sqlite_schema` read-only again and discards the connection's parsed schema.
pub(crate) const RELOAD: &str = "PRAGMA writable_schema = RESET";

/// Makes other connections reload the schema. `PRAGMA schema_version` can only set an absolute
/// value, and the current value differs between copies.
pub(crate) const BUMP_VERSION: &str =
    "CREATE VIEW _quorate_alter AS SELECT 1; DROP VIEW _quorate_alter";

/// The schema before or after an `ALTER TABLE`.
pub(crate) struct Catalog {
    /// Number of columns of the altered table; 0 once it has been renamed.
    columns: i64,
    /// Type, name and SQL text of each object. A restored file may hold text that is not UTF-8.
    objects: Vec<[Vec<u8>; 3]>,
}

impl Catalog {
    pub(crate) fn read(conn: &Connection, table: &str) -> rusqlite::Result<Self> {
        let count = "SELECT count(*) FROM pragma_table_xinfo(?1, 'main')";
        let columns = conn.query_row(count, [table], |row| row.get(0))?;
        let objects = conn
            .prepare(
                "SELECT CAST(type AS BLOB), CAST(name AS BLOB), CAST(sql AS BLOB)
                 FROM sqlite_schema WHERE sql IS NOT NULL ORDER BY rowid",
            )?
            .query_map([], |row| Ok([row.get(0)?, row.get(1)?, row.get(2)?]))?
            .collect::<Result<_, _>>()?;
        Ok(Self { columns, objects })
    }

    /// The script that turns this schema into `after`.
    ///
    /// Returns `None` for `DROP COLUMN` and `RENAME TO`, which change more than schema text.
    /// Neither validates rows, so followers run the original statement.
    pub(crate) fn script_to(&self, after: &Self) -> Option<String> {
        (after.columns >= self.columns).then(|| self.text_changes(after))
    }

    /// The script that stores the text of each object that differs in `after`.
    pub(crate) fn text_changes(&self, after: &Self) -> String {
        let changed = self.objects.iter().zip(&after.objects).filter(|(old, new)| old != new);
        edit_script(changed.map(|(_, object)| object.each_ref().map(Vec::as_slice)))
    }
}

/// The script that replaces the definition of `table`, with a final semicolon.
pub(super) fn replace_table_sql(table: &str, sql: &str) -> String {
    edit_script([["table", table, sql].map(str::as_bytes)].into_iter()) + ";"
}

/// The script that stores new SQL text for objects, each given as type, name and text.
fn edit_script<'o>(objects: impl Iterator<Item = [&'o [u8]; 3]>) -> String {
    let updates: Vec<String> = objects
        .map(|object| {
            let [kind, name, sql] = object.map(literal);
            format!("UPDATE sqlite_schema SET sql = {sql} WHERE type = {kind} AND name = {name};")
        })
        .collect();
    format!("{BUMP_VERSION}; PRAGMA writable_schema = ON; {} {RELOAD}", updates.concat())
}

/// An SQL expression whose value is exactly this text.
pub(super) fn literal(text: &[u8]) -> String {
    match std::str::from_utf8(text) {
        Ok(text) => format!("'{}'", text.replace('\'', "''")),
        Err(_) => {
            let digits: Vec<String> = text.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("CAST(x'{}' AS TEXT)", digits.concat())
        }
    }
}
