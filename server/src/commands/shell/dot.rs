//! The shell's dot commands.

use std::path::Path;

use quorate_node::sql::Value;
use quorate_service::escape::printable;

use super::errors::ShellError;
use super::interpreter::Interpreter;
use super::session::Session;
use super::settings::{parse_switch, unescaped};
use super::{cluster_tables, files};
use crate::args::parse_database_name;
use crate::commands::input::{Input, TextEncoding};
use crate::commands::row_format::{OutputMode, text_of};
use crate::commands::script::literals::quoted;
use crate::output::table;

/// Name, arguments and help text of each command.
pub(super) const COMMANDS: [(&str, &str, &str); 28] = [
    (".bail", "on|off", "stop a script at its first error (the default), or go on"),
    (".changes", "on|off", "show the number of changed rows after each statement"),
    (".databases", "", "list databases with their shards, owners and copies"),
    (".dump", "[TABLE...]", "write the database as SQL; --data-only, --preserve-rowids"),
    (".echo", "on|off", "show each statement and command before its result"),
    (".headers", "on|off", "show the names of the columns"),
    (".help", "", "show this help"),
    (".import", "FILE TABLE", "load CSV, TSV or JSON; see .import --help"),
    (".indexes", "[TABLE]", "list the indexes of all tables, or of one"),
    (".layout", "", "show the owner (X) and copies (o) of each shard"),
    (".mode", "MODE", "set the output format, such as table, line, json or csv"),
    (".nullvalue", "TEXT", "show NULL as this text"),
    (".once", "FILE", "write the next result to a file"),
    (".output", "[FILE]", "write all results to a file, or to standard output again"),
    (".pager", "on|off", "show long results in $PAGER (the default on a terminal)"),
    (".print", "TEXT...", "show this text"),
    (".quit", "[CODE]", "exit the shell (or type exit, or press Ctrl-D)"),
    (".read", "FILE", "run the SQL and dot commands in a file; --encoding NAME"),
    (".schema", "[TABLE]", "show the CREATE statements of all tables, or of one"),
    (".separator", "COL [ROW]", "set the separators of lists, CSV and .import"),
    (".servers", "", "list the cluster's servers and mark the one in use"),
    (".sync", "", "show the sync status of each copy of the database"),
    (".tables", "[PATTERN]", "list tables and views"),
    (".timeout", "MS", "wait this long for the write lock"),
    (".timer", "on|off", "show how long each statement takes"),
    (".use", "DB[/SHARD]", "switch to another database or shard"),
    (".version", "", "show the version of this shell"),
    (".width", "N...", "set the least widths of columns; negative ones align right"),
];

/// Other names that `sqlite3` has for commands.
const ALIASES: [(&str, &str); 3] =
    [(".exit", ".quit"), (".fullschema", ".schema"), (".indices", ".indexes")];

/// Switches of `sqlite3` that are always off here, which scripts set as a precaution.
const ALWAYS_OFF: [&str; 7] =
    [".binary", ".crlf", ".eqp", ".explain", ".scanstats", ".stats", ".trace"];

/// Commands of `sqlite3` that have no meaning here, with what to use instead.
const REPLACED: [(&[&str], &str); 5] = [
    (&[".open"], ".use DATABASE"),
    (&[".backup", ".save", ".clone"], "`quorate backup`"),
    (&[".restore"], "`quorate restore`"),
    (&[".excel"], "`quorate export --format xlsx`"),
    (&[".shell", ".system", ".cd"], "the shell that starts this one"),
];

/// SQL condition that excludes SQLite's and Quorate's internal tables, and those in which a virtual
/// table keeps its data.
const USER_OBJECTS: &str = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name NOT LIKE '\\_quorate%' ESCAPE '\\' \
     AND tbl_name NOT IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";

/// Runs one dot command and returns its output, or `None` if the shell should exit.
pub(super) fn run(shell: &mut Interpreter<'_>, line: &str) -> Result<Option<String>, ShellError> {
    let words = split_words(line)?;
    let Some((command, rest)) = words.split_first() else { return Ok(Some(String::new())) };
    if ALWAYS_OFF.contains(command) && matches!(rest, [state] if parse_switch(state) == Some(false))
    {
        return Ok(Some(String::new()));
    }
    let (command, session) = (resolve_command(command)?, &mut *shell.session);
    if shell.settings.change(command, rest)? {
        return Ok(Some(String::new()));
    }
    let output = match (command, rest) {
        (".dump", arguments) => {
            files::dump(session, shell.settings, arguments).map(|()| String::new())?
        }
        (".import", arguments) => files::import(session, shell.settings, arguments)?,
        (".read", [path]) => return read(shell, path, TextEncoding::default()),
        (".read", ["--encoding", name, path] | [path, "--encoding", name]) => {
            return read(shell, path, TextEncoding::parse(name)?);
        }
        (".print", words) => unescaped(&words.join(" ")) + "\n",
        (".timeout", [time]) if time.parse::<u32>().is_ok() => {
            session.run(&format!("PRAGMA busy_timeout = {time}")).map(|_| String::new())?
        }
        (".databases", []) => cluster_tables::databases(&session.layout()),
        (".servers", []) => cluster_tables::servers(&session.layout(), session.node().as_deref()),
        (".layout", []) => cluster_tables::layout(&session.layout()),
        (".sync", []) => sync(session)?,
        (".tables", [] | [_]) => tables(session, rest.first().unwrap_or(&"%"))?,
        (".indexes", [] | [_]) => indexes(session, rest.first().copied())?,
        // Rails and Laravel pass these options of `sqlite3`.
        (".schema", [] | ["--nosys" | "--indent"]) => schema(session, None)?,
        (".schema", [name] | ["--nosys" | "--indent", name]) => schema(session, Some(name))?,
        (".use", [name]) => {
            let (database, shard) =
                parse_database_name(name).map_err(|failure| failure.to_string())?;
            session.use_shard(database, shard)?;
            String::new()
        }
        (".mode", []) => format!("{}\n", shell.settings.format.mode.name()),
        (".help", []) => help(),
        (".version", []) => format!("quorate {}\n", env!("CARGO_PKG_VERSION")),
        (".quit", [] | ["0"]) => return Ok(None),
        (".quit", [code]) if let Ok(code) = code.parse::<u8>() => {
            session.roll_back();
            std::process::exit(code.into())
        }
        (command, _) => return Err(usage(command).into()),
    };
    Ok(Some(output))
}

fn read(
    shell: &mut Interpreter<'_>,
    path: &str,
    encoding: TextEncoding,
) -> Result<Option<String>, ShellError> {
    let input = Input::open(Path::new(path), encoding)?;
    Ok(shell.run_script(&input).map_err(|error| error.in_file(path))?.then(String::new))
}

/// Splits a command into words, which may be enclosed in single or double quotes. A final semicolon
/// is dropped, unless the command takes any text.
fn split_words(line: &str) -> Result<Vec<&str>, String> {
    let (mut words, mut rest) = (Vec::new(), line.trim());
    let command = resolve_command(rest.split_whitespace().next().unwrap_or_default());
    if !matches!(command, Ok(".separator" | ".print" | ".nullvalue")) {
        rest = rest.trim_end_matches(';').trim_end();
    }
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
    if let Some((_, name)) = ALIASES.iter().find(|(alias, _)| *alias == input) {
        return Ok(name);
    }
    if let Some((_, instead)) = REPLACED.iter().find(|(names, _)| names.contains(&input)) {
        return Err(format!("this shell has no {input}; use {instead}"));
    }
    let matches: Vec<&str> =
        names().filter(|name| input.len() > 1 && name.starts_with(input)).collect();
    match matches.as_slice() {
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
    text += &format!("Modes: {}.\n", OutputMode::names().join(" "));
    text + "Any other input is SQL and ends with a semicolon. Outside BEGIN and COMMIT, each\n\
         statement is its own transaction. It is applied exactly once, even if a node fails.\n"
}

fn tables(session: &mut Session, pattern: &str) -> Result<String, ShellError> {
    let sql = format!(
        "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND {USER_OBJECTS} AND \
         name LIKE {} ORDER BY name",
        quoted(pattern, '\'')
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_accept_unambiguous_prefixes() {
        assert_eq!(resolve_command(".q"), Ok(".quit"));
        assert_eq!(resolve_command(".exit"), Ok(".quit"));
        assert_eq!(resolve_command(".sc"), Ok(".schema"));
        assert!(resolve_command(".s").unwrap_err().contains(".schema or .separator or .servers"));
        assert!(resolve_command(".").unwrap_err().contains(".help"));
        assert!(resolve_command(".nope").unwrap_err().contains("'.nope'"));
    }

    #[test]
    fn arguments_may_be_quoted() {
        assert_eq!(
            split_words(".import  'a b.csv' \"t's\";").unwrap(),
            [".import", "a b.csv", "t's"]
        );
        assert_eq!(split_words(".separator ;").unwrap(), [".separator", ";"]);
        assert!(split_words(".read 'a").is_err());
    }

    #[test]
    fn every_command_has_usage_and_help() {
        for (name, arguments, _) in COMMANDS {
            assert!(usage(name).contains(arguments) && help().contains(name), "{name}");
        }
    }
}
