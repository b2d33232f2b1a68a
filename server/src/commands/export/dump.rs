//! Writes one state of the database as SQL, in the format of `sqlite3`.

use std::fmt::Write as _;

use quorate_node::sql::Value;
use quorate_node::sql::lexer::{Token, lexemes};

use super::table::{for_each_batch, select, stored_columns};
use crate::commands::row_format::text_of;
use crate::commands::script::dump::HEADER;
use crate::commands::script::literals::{identifier, literal, quoted};
use crate::commands::script::statement::is_complete;
use crate::commands::shell::errors::ShellError;
use crate::commands::shell::session::Session;

/// Output is written in pieces of at least this many bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// The parts of a database that a dump has.
#[derive(Default)]
pub(crate) struct DumpOptions {
    pub(crate) data_only: bool,
    pub(crate) preserve_rowids: bool,
    /// `LIKE` patterns for the objects to dump, in which `\` escapes. Empty means all.
    pub(crate) patterns: Vec<String>,
}

/// A row of `sqlite_schema`.
struct SchemaObject {
    /// `table`, `virtual`, `shadow`, `view`, `index` or `trigger`.
    kind: String,
    name: String,
    sql: String,
    has_rowid: bool,
}

/// Collects the lines of a dump into larger writes.
struct Output<'w> {
    buffer: String,
    write: &'w mut dyn FnMut(&str) -> Result<(), String>,
}

impl Output<'_> {
    fn line(&mut self, text: &str) -> Result<(), ShellError> {
        self.buffer += text;
        self.buffer.push('\n');
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), ShellError> {
        Ok((self.write)(&std::mem::take(&mut self.buffer))?)
    }
}

/// Passes the text of a dump to `write`. If it fails, the text lacks its `COMMIT`, so loading it has
/// no effect.
pub(crate) fn run(
    session: &mut Session,
    options: &DumpOptions,
    write: &mut dyn FnMut(&str) -> Result<(), String>,
) -> Result<(), ShellError> {
    session.on_snapshot(|session| dump(session, options, Output { buffer: String::new(), write }))
}

fn dump(
    session: &mut Session,
    options: &DumpOptions,
    mut output: Output<'_>,
) -> Result<(), ShellError> {
    let objects = schema(session, &options.patterns)?;
    if objects.is_empty() && !options.patterns.is_empty() {
        return Err(
            format!("no table matches {}", options.patterns.join(" ").replace('\\', "")).into()
        );
    }
    if options.data_only {
        let has_rows = |object: &&SchemaObject| matches!(&*object.kind, "table" | "virtual");
        let tables = objects.iter().filter(has_rows).filter(|table| !is_system(&table.name));
        let (indexes, tables): (Vec<_>, Vec<_>) =
            tables.partition(|it| content_table(it).is_some());
        if let Some(index) =
            indexes.iter().find(|it| content_table(it).is_some_and(|it| it.is_empty()))
        {
            let name = &index.name;
            return Err(format!(
                "the full-text index {name} has no content, so only a dump with the schema can hold it"
            )
            .into());
        }
        for table in tables {
            dump_rows(session, table, options, &mut output)?;
        }
        // Triggers may or may not have indexed those rows.
        for name in indexes.iter().map(|index| identifier(&index.name)) {
            output.line(&format!("INSERT INTO {name}({name}) VALUES('rebuild');"))?;
        }
        return output.flush();
    }
    HEADER.iter().try_for_each(|line| output.line(line))?;
    let (system, objects): (Vec<_>, Vec<_>) = objects.iter().partition(|o| is_system(&o.name));
    let of_kind = |kinds: &'static [&str]| objects.iter().filter(|o| kinds.contains(&&*o.kind));
    for table in of_kind(&["table", "shadow"]) {
        output.line(&terminated(&table.sql))?;
        dump_rows(session, table, options, &mut output)?;
    }
    // Other statistics tables exist only in some builds of SQLite.
    for table in system {
        match table.name.as_str() {
            "sqlite_sequence" => output.line("DELETE FROM sqlite_sequence;")?,
            "sqlite_stat1" => output.line("ANALYZE sqlite_master;")?,
            _ => continue,
        }
        dump_rows(session, table, &DumpOptions::default(), &mut output)?;
    }
    for table in of_kind(&["virtual"]) {
        let (name, sql) = (quoted(&table.name, '\''), quoted(&table.sql, '\''));
        output.line(&format!(
            "PRAGMA writable_schema=ON;\nINSERT INTO sqlite_master(type,name,tbl_name,rootpage,sql)\
             VALUES('table',{name},{name},0,{sql});\nPRAGMA writable_schema=OFF;"
        ))?;
    }
    for object in of_kind(&["view"]).chain(of_kind(&["index", "trigger"])) {
        output.line(&terminated(&object.sql))?;
    }
    if options.patterns.is_empty() {
        for pragma in ["application_id", "user_version"] {
            let rows = session.run(&format!("PRAGMA {pragma}"))?.rows;
            if let Some(Value::Integer(value @ (..=-1 | 1..))) =
                rows.first().and_then(|row| row.first())
            {
                output.line(&format!("PRAGMA {pragma}={value};"))?;
            }
        }
    }
    output.line("COMMIT;")?;
    output.flush()
}

/// The option `content` of a full-text index that does not store its text.
fn content_table(table: &SchemaObject) -> Option<String> {
    let words = (table.kind == "virtual").then(|| lexemes(&table.sql))?;
    let option =
        words.windows(3).find(|it| it[0].names("content") && it[1].token == Token::Other('='));
    Some(option?[2].name().into_owned())
}

fn is_system(name: &str) -> bool {
    name.starts_with("sqlite_")
}

/// The objects that match a pattern or belong to a table that does, in the order of their creation.
fn schema(session: &mut Session, patterns: &[String]) -> Result<Vec<SchemaObject>, ShellError> {
    let matches = |pattern: &String| {
        let pattern = quoted(pattern, '\'');
        // A shadow table's name is that of its virtual table, an underscore and a word.
        format!(
            "s.name LIKE {pattern} ESCAPE '\\' OR s.tbl_name LIKE {pattern} ESCAPE '\\' \
             OR t.type = 'shadow' \
             AND rtrim(s.name, replace(s.name, '_', '')) LIKE {pattern} || '_' ESCAPE '\\'"
        )
    };
    let filters: Vec<String> = patterns.iter().map(matches).collect();
    let filter = if filters.is_empty() { "1".to_owned() } else { filters.join(" OR ") };
    let sql = format!(
        "WITH t AS MATERIALIZED (SELECT * FROM pragma_table_list WHERE schema = 'main') \
         SELECT coalesce(t.type, s.type), s.name, s.sql, t.wr FROM main.sqlite_schema AS s \
         LEFT JOIN t ON s.type = 'table' AND t.name = s.name \
         WHERE s.sql IS NOT NULL AND s.name NOT LIKE '\\_quorate%' ESCAPE '\\' AND ({filter}) \
         ORDER BY s.rowid"
    );
    let object = |row: &Vec<Value>| SchemaObject {
        kind: text_of(row, 0).to_owned(),
        name: text_of(row, 1).to_owned(),
        sql: text_of(row, 2).to_owned(),
        has_rowid: row.get(3) == Some(&Value::Integer(0)),
    };
    Ok(session.run(&sql)?.rows.iter().map(object).collect())
}

/// Appends a semicolon to a definition, which may end inside a comment.
fn terminated(sql: &str) -> String {
    let mut candidates = [";", "\n;", "*/;"].into_iter().map(|end| format!("{sql}{end}"));
    candidates.find(|text| is_complete(text)).unwrap_or_else(|| format!("{sql};"))
}

fn dump_rows(
    session: &mut Session,
    table: &SchemaObject,
    options: &DumpOptions,
    output: &mut Output<'_>,
) -> Result<(), ShellError> {
    let (columns, free_rowid) = stored_columns(session, &table.name)?;
    let mut columns = Vec::from_iter(columns.iter().map(|column| quoted(&column.name, '"')));
    let mut head = format!("INSERT INTO {}", identifier(&table.name));
    if options.preserve_rowids
        && table.has_rowid
        && let Some(rowid) = free_rowid
    {
        columns.insert(0, rowid.to_owned());
        let _ = write!(head, "({})", columns.join(","));
    }
    for_each_batch(session, &select(&table.name, &columns), |rows| {
        rows.iter().try_for_each(|row| {
            output.line(&format!(
                "{head} VALUES({});",
                Vec::from_iter(row.iter().map(literal)).join(",")
            ))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn definition_that_ends_in_a_comment_is_terminated() {
        for (comment, end) in [("", ";"), (" -- c", "\n;"), (" /* c", "*/;")] {
            let sql = format!("CREATE VIEW v AS SELECT 1{comment}");
            assert_eq!(terminated(&sql), format!("{sql}{end}"));
        }
    }
}
