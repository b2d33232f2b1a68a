//! `.dump`: writes one state of the database as SQL, in the format of `sqlite3`.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};

use quorate_core::sql::{Statement, Value};

use super::dot::text_of;
use super::errors::ShellError;
use super::session::Session;
use crate::commands::script::dump::HEADER;
use crate::commands::script::literals::{blob_literal, quoted};
use crate::commands::script::statement::is_complete;
use crate::output::print;
use crate::output::progress::Progress;

/// Output is written in pieces of at least this many bytes.
const BUFFER_BYTES: usize = 64 * 1024;

/// The arguments of `.dump`.
#[derive(Default)]
struct DumpOptions<'a> {
    data_only: bool,
    preserve_rowids: bool,
    /// `LIKE` patterns for the objects to dump. Empty means all.
    patterns: Vec<&'a str>,
}

/// A row of `sqlite_schema`.
struct SchemaObject {
    /// `table`, `virtual`, `shadow`, `view`, `index` or `trigger`.
    kind: String,
    name: String,
    sql: String,
    has_rowid: bool,
}

/// Buffers the text of a dump before it is written to standard output.
struct Output {
    buffer: String,
    written: u64,
    progress: Option<Progress>,
}

impl Output {
    fn line(&mut self, text: &str) -> Result<(), ShellError> {
        self.buffer += text;
        self.buffer.push('\n');
        if self.buffer.len() >= BUFFER_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), ShellError> {
        let text = std::mem::take(&mut self.buffer);
        self.written += text.len() as u64;
        if let Some(progress) = &self.progress {
            progress.set_position(self.written);
        }
        Ok(print(&text).map_err(|failure| failure.to_string())?)
    }
}

/// Runs `.dump`. If it fails, the output lacks its `COMMIT`, so loading it has no effect.
pub(super) fn run(session: &mut Session, arguments: &[&str]) -> Result<(), ShellError> {
    let mut options = DumpOptions::default();
    for argument in arguments {
        match argument.strip_prefix('-').map(|option| option.trim_start_matches('-')) {
            Some("data-only") => options.data_only = true,
            Some("preserve-rowids") => options.preserve_rowids = true,
            Some(_) => return Err(format!("unknown option {argument}; see .help").into()),
            None => options.patterns.push(argument),
        }
    }
    if session.in_transaction() {
        return dump(session, &options);
    }
    session.run("BEGIN READONLY")?;
    let result = dump(session, &options);
    session.roll_back();
    result
}

fn dump(session: &mut Session, options: &DumpOptions<'_>) -> Result<(), ShellError> {
    let objects = schema(session, &options.patterns)?;
    if objects.is_empty() && !options.patterns.is_empty() {
        return Err(format!("no table matches {}; see .tables", options.patterns.join(" ")).into());
    }
    let progress = (!io::stdout().is_terminal()).then(|| Progress::new("dumping", None));
    let mut output = Output { buffer: String::new(), written: 0, progress };
    if options.data_only {
        let has_rows = |object: &&SchemaObject| matches!(&*object.kind, "table" | "virtual");
        for table in objects.iter().filter(has_rows).filter(|table| !is_system(&table.name)) {
            dump_rows(session, table, options, &mut output)?;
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

fn is_system(name: &str) -> bool {
    name.starts_with("sqlite_")
}

/// The objects that match a pattern or belong to a table that does, in the order of their creation.
fn schema(session: &mut Session, patterns: &[&str]) -> Result<Vec<SchemaObject>, ShellError> {
    let matches = |pattern: &&str| {
        let pattern = quoted(pattern, '\'');
        // A shadow table's name is that of its virtual table, an underscore and a word.
        format!(
            "s.name LIKE {pattern} OR s.tbl_name LIKE {pattern} OR t.type = 'shadow' \
             AND rtrim(s.name, replace(s.name, '_', '')) LIKE {pattern} || '_'"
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
    options: &DumpOptions<'_>,
    output: &mut Output,
) -> Result<(), ShellError> {
    let info =
        session.run(&format!("PRAGMA main.table_xinfo({})", quoted(&table.name, '\'')))?.rows;
    // Generated and hidden columns take no values. Column 6, `hidden`, is 0 for all others.
    let stored = info.iter().filter(|column| column.get(6) == Some(&Value::Integer(0)));
    let mut columns: Vec<String> = stored.map(|column| quoted(text_of(column, 1), '"')).collect();
    let mut head = format!("INSERT INTO {}", identifier(&table.name));
    let is_taken = |name: &str| info.iter().any(|c| text_of(c, 1).eq_ignore_ascii_case(name));
    if options.preserve_rowids
        && table.has_rowid
        && let Some(rowid) = ["rowid", "_rowid_", "oid"].into_iter().find(|name| !is_taken(name))
    {
        columns.insert(0, rowid.to_owned());
        let _ = write!(head, "({})", columns.join(","));
    }
    // Text need not be UTF-8, so it is read as a BLOB. A final byte tells the two apart.
    let tagged = |column: &String| {
        format!(
            "CASE typeof({column}) WHEN 'text' THEN CAST({column} || 't' AS BLOB) \
             WHEN 'blob' THEN CAST({column} || 'b' AS BLOB) ELSE {column} END"
        )
    };
    let values: Vec<String> = columns.iter().map(tagged).collect();
    // A covering index would change the order of the rows, and with it their new rowids.
    let name = quoted(&table.name, '"');
    let select = format!("SELECT {} FROM main.{name} NOT INDEXED", values.join(", "));
    for_each_row(session, &select, |row| {
        let values: Vec<String> = row.iter().map(literal).collect();
        output.line(&format!("{head} VALUES({});", values.join(",")))
    })
}

/// Runs a query in the current transaction, in pages that are halved until the server can hold one.
fn for_each_row(
    session: &mut Session,
    select: &str,
    mut visit: impl FnMut(&[Value]) -> Result<(), ShellError>,
) -> Result<(), ShellError> {
    let (mut limit, mut offset) = (i64::MAX, 0_i64);
    loop {
        let page = Statement::new(format!("{select} LIMIT {limit} OFFSET {offset}"));
        let mut result = match session.start(page) {
            Err(error) if error.is_too_large && limit > 1 => {
                let count = session.run(&format!("SELECT count(*) FROM ({select})"))?.rows;
                let Some([Value::Integer(count)]) = count.first().map(Vec::as_slice) else {
                    return Err(error);
                };
                limit = (limit.min(count - offset) / 2).max(1);
                continue;
            }
            result => result?,
        };
        let start = offset;
        while let Some(batch) = session.next_batch(&mut result)? {
            for row in &batch {
                visit(row)?;
                offset += 1;
            }
        }
        if offset - start < limit {
            return Ok(());
        }
    }
}

/// Quotes a name unless it is a plain word and no keyword.
fn identifier(name: &str) -> String {
    let is_word = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match is_word && !quorate_io::sqlite::is_keyword(name) {
        true => name.to_owned(),
        false => quoted(name, '"'),
    }
}

/// Spells a value, read as by [`dump_rows`], so that every version of SQLite stores it exactly.
fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => real_literal(*real),
        Value::Text(text) => text_literal(text.as_bytes()),
        Value::RawText(text) => text_literal(text),
        Value::Blob(tagged) => match tagged.split_last() {
            Some((b't', text)) => text_literal(text),
            Some((_, blob)) => blob_literal(blob),
            None => blob_literal(&[]),
        },
    }
}

fn real_literal(real: f64) -> String {
    if real.is_infinite() {
        return if real > 0.0 { "9e999" } else { "-9e999" }.to_owned();
    }
    // SQLite's parser does not always round correctly, so the shortest spelling is used only if it
    // is exact to the 19 digits that the parser reads.
    let precise = format!("{real:.18e}");
    let is_exact = precise.split_once('e').is_some_and(|(digits, _)| digits.ends_with("0000"));
    if is_exact { format!("{real:?}") } else { precise }
}

fn text_literal(bytes: &[u8]) -> String {
    // `sqlite3` drops a carriage return at the end of a line, and stops reading a line at a NUL.
    let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() && c != '\n' && c != '\t');
    match std::str::from_utf8(bytes).ok().filter(is_plain) {
        Some(text) => quoted(text, '\''),
        None => format!("CAST({} AS TEXT)", blob_literal(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_are_exact() {
        for (real, expected) in [
            (1.0, "1.0"),
            (-2.5, "-2.5"),
            (0.1, "1.000000000000000056e-1"),
            (f64::INFINITY, "9e999"),
        ] {
            assert_eq!(real_literal(real), expected);
        }
        assert_eq!(text_literal(b"it's\n"), "'it''s\n'");
        assert_eq!(text_literal(b"a\r\0\xff"), "CAST(x'610d00ff' AS TEXT)");
    }

    #[test]
    fn definition_that_ends_in_a_comment_is_terminated() {
        for (comment, end) in [("", ";"), (" -- c", "\n;"), (" /* c", "*/;")] {
            let sql = format!("CREATE VIEW v AS SELECT 1{comment}");
            assert_eq!(terminated(&sql), format!("{sql}{end}"));
        }
    }
}
