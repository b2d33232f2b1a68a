//! The shell's dot commands.

use std::fs::File;

use quorate_core::sql::Value;

use super::errors::ShellError;
use super::interpreter::Interpreter;
use super::output::{OutputMode, row_count};
use super::session::Session;
use super::{cluster_tables, dump, import};
use crate::cli::parse_database_name;
use crate::output::table;
use crate::output::terminal::printable;

/// Name, arguments and help text of each command.
pub(super) const COMMANDS: [(&str, &str, &str); 17] = [
    (".databases", "", "list databases with their shards, owners and copies"),
    (".dump", "[TABLE...]", "write the database as SQL; --data-only, --preserve-rowids"),
    (".headers", "on|off", "show the names of the columns in tables and CSV"),
    (".help", "", "show this help"),
    (".import", "FILE TABLE", "load a CSV file; --skip N, --colsep CHAR, --ascii"),
    (".indexes", "[TABLE]", "list the indexes of all tables, or of one"),
    (".layout", "", "show the owner (X) and copies (o) of each shard"),
    (".mode", "MODE", "set the output format: table, json, csv, raw-csv or list"),
    (".quit", "", "exit the shell (or press Ctrl-D)"),
    (".read", "FILE", "run the SQL and dot commands in a file"),
    (".schema", "[TABLE]", "show the CREATE statements of all tables, or of one"),
    (".servers", "", "list the cluster's servers and mark the one in use"),
    (".sync", "", "show the sync status of each copy of the database"),
    (".tables", "", "list tables and views"),
    (".timer", "on|off", "show how long each statement takes"),
    (".use", "DB[/SHARD]", "switch to another database or shard"),
    (".version", "", "show the version of this shell"),
];

/// SQL condition that excludes SQLite's and Quorate's internal tables, and those in which a virtual
/// table keeps its data.
const USER_OBJECTS: &str = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name NOT LIKE '\\_quorate%' ESCAPE '\\' \
     AND tbl_name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";

/// Runs one dot command and returns its output, or `None` if the shell should exit.
pub(super) fn run(shell: &mut Interpreter<'_>, line: &str) -> Result<Option<String>, ShellError> {
    let words = split_words(line)?;
    let Some((command, rest)) = words.split_first() else { return Ok(Some(String::new())) };
    let session = &mut *shell.session;
    let output = match (resolve_command(command)?, rest) {
        (".dump", arguments) => dump::run(session, arguments).map(|()| String::new())?,
        (".import", arguments) => match (import::run(session, arguments)?, session.mode) {
            (rows, OutputMode::Table) => format!("{} imported\n", row_count(rows)),
            _ => String::new(),
        },
        (".read", [path]) => {
            let file = File::open(path).map_err(|error| format!("cannot read {path}: {error}"))?;
            let continues = shell.run_script(file).map_err(|error| error.in_file(path))?;
            return Ok(continues.then(String::new));
        }
        (".databases", []) => cluster_tables::databases(&session.layout()),
        (".servers", []) => cluster_tables::servers(&session.layout(), session.node().as_deref()),
        (".layout", []) => cluster_tables::layout(&session.layout()),
        (".sync", []) => sync(session)?,
        (".tables", []) => tables(session)?,
        (".indexes", [] | [_]) => indexes(session, rest.first().copied())?,
        (".headers", [state @ ("on" | "off")]) => {
            session.headers = *state == "on";
            String::new()
        }
        // Rails and Laravel pass these options of `sqlite3`.
        (".schema", [] | ["--nosys" | "--indent"]) => schema(session, None)?,
        (".schema", [name]) => schema(session, Some(name))?,
        (".use", [name]) => {
            let (database, shard) =
                parse_database_name(name).map_err(|failure| failure.to_string())?;
            session.use_shard(database, shard)?;
            String::new()
        }
        (".mode", []) => format!("{}\n", session.mode.name()),
        (".mode", ["csv"]) if session.is_sqlite3 => {
            session.mode = OutputMode::RawCsv;
            String::new()
        }
        (".mode", [name]) => {
            let modes = OutputMode::NAMES.join(", ");
            session.mode = OutputMode::from_name(name)
                .ok_or_else(|| format!("unknown mode '{name}'; expected one of {modes}"))?;
            String::new()
        }
        (".timer", [state @ ("on" | "off")]) => {
            session.timer = *state == "on";
            String::new()
        }
        (".help", []) => help(),
        (".version", []) => format!("quorate {}\n", env!("CARGO_PKG_VERSION")),
        (".quit", []) => return Ok(None),
        (command, _) => return Err(usage(command).into()),
    };
    Ok(Some(output))
}

/// Splits a command into words, which may be enclosed in single or double quotes.
fn split_words(line: &str) -> Result<Vec<&str>, String> {
    let (mut words, mut rest) = (Vec::new(), line.trim().trim_end_matches(';').trim_end());
    while let Some(first) = rest.chars().next() {
        let (word, tail) = match first {
            '\'' | '"' => rest[1..].split_once(first).ok_or("a closing quote is missing")?,
            _ => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
        };
        words.push(word);
        rest = tail.trim_start();
    }
    Ok(words)
}

/// Resolves a command name or an unambiguous prefix of one.
fn resolve_command(input: &str) -> Result<&'static str, String> {
    let names = || COMMANDS.iter().map(|(name, ..)| *name);
    if let Some(exact) = names().find(|name| *name == input) {
        return Ok(exact);
    }
    let matches: Vec<&str> =
        names().filter(|name| input.len() > 1 && name.starts_with(input)).collect();
    match matches.as_slice() {
        _ if input == ".exit" => Ok(".quit"),
        [one] => Ok(one),
        [] => Err(format!("unknown command '{input}'; see .help")),
        several => Err(format!("ambiguous command '{input}': could be {}", several.join(" or "))),
    }
}

fn usage(command: &str) -> String {
    match COMMANDS.iter().find(|(name, ..)| *name == command) {
        Some((name, "", _)) => format!("{name} takes no arguments"),
        Some((name, arguments, _)) => format!("usage: {name} {arguments}"),
        None => "unknown command; see .help".to_owned(),
    }
}

fn help() -> String {
    let mut text = String::new();
    for (name, arguments, description) in COMMANDS {
        text += &format!("{:<22} {description}\n", format!("{name} {arguments}"));
    }
    text + "Any other input is SQL and ends with a semicolon. Outside BEGIN and COMMIT, each\n\
         statement is its own transaction. It is applied exactly once, even if a node fails.\n"
}

fn tables(session: &mut Session) -> Result<String, ShellError> {
    let sql = format!(
        "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND {USER_OBJECTS} ORDER \
         BY name"
    );
    let rows = session.run(&sql)?.rows;

    Ok(rows.iter().map(|row| first_column(row) + "\n").collect())
}

fn indexes(session: &mut Session, table: Option<&str>) -> Result<String, ShellError> {
    let sql = format!(
        "SELECT name FROM sqlite_schema WHERE type = 'index' AND {USER_OBJECTS}{} ORDER BY name",
        of_table(table)
    );
    Ok(session.run(&sql)?.rows.iter().map(|row| first_column(row) + "\n").collect())
}

/// The SQL that limits a condition on `sqlite_schema` to one table.
fn of_table(table: Option<&str>) -> String {
    let filter =
        |name: &str| format!(" AND lower(tbl_name) = lower('{}')", name.replace('\'', "''"));
    table.map(filter).unwrap_or_default()
}

fn schema(session: &mut Session, table: Option<&str>) -> Result<String, ShellError> {
    let sql = format!(
        "SELECT sql FROM sqlite_schema WHERE sql IS NOT NULL AND {USER_OBJECTS}{} ORDER BY rowid",
        of_table(table)
    );
    let rows = session.run(&sql)?.rows;
    if rows.is_empty()
        && let Some(name) = table
    {
        return Err(format!("no such table '{name}'; see .tables").into());
    }
    Ok(rows.iter().map(|row| first_column(row) + ";\n").collect())
}

/// Runs `.sync`. Uses the local node's HTTP API, which includes transfer progress, and falls back
/// to the layout.
fn sync(session: &Session) -> Result<String, String> {
    let Some((database, _)) = session.current_shard() else {
        return Err("no database selected; choose one with .use DATABASE".to_owned());
    };
    let reported =
        session.data.as_deref().and_then(|data| cluster_tables::fetch_copies(data, database));
    if let Some(copies) = reported {
        return Ok(cluster_tables::copies(&copies));
    }
    let layout = session.layout();
    let mut output = table(&["SHARD", "SERVER", "STATUS"]);
    for shard in layout.shards.iter().filter(|shard| shard.database == database) {
        for (node, status) in &shard.copies {
            output.add_row([shard.name.clone(), layout.name_of(*node), status.to_string()]);
        }
    }
    Ok(format!("{}\n", output.trim_fmt()))
}

fn first_column(row: &[Value]) -> String {
    printable(text_of(row, 0))
}

/// The text in a column of `row`, or an empty string if it has another type.
pub(super) fn text_of(row: &[Value], column: usize) -> &str {
    if let Some(Value::Text(text)) = row.get(column) { text } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_accept_unambiguous_prefixes() {
        assert_eq!(resolve_command(".q"), Ok(".quit"));
        assert_eq!(resolve_command(".exit"), Ok(".quit"));
        assert_eq!(resolve_command(".sc"), Ok(".schema"));
        assert!(resolve_command(".s").unwrap_err().contains(".schema or .servers or .sync"));
        assert!(resolve_command(".").unwrap_err().contains(".help"));
        assert!(resolve_command(".nope").unwrap_err().contains("'.nope'"));
    }

    #[test]
    fn arguments_may_be_quoted() {
        assert_eq!(
            split_words(".import  'a b.csv' \"t's\";").unwrap(),
            [".import", "a b.csv", "t's"]
        );
        assert!(split_words(".read 'a").is_err());
    }

    #[test]
    fn every_command_has_usage_and_help() {
        for (name, arguments, _) in COMMANDS {
            assert!(usage(name).contains(arguments) && help().contains(name), "{name}");
        }
    }
}
