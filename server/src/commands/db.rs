//! The `db` and `sql` commands, and output helpers shared with other commands.

use std::io::Write as _;
use std::path::Path;
use std::{fs, io};

use comfy_table::{ContentArrangement, Table, presets};
use serde_json::Value;

use crate::api_client::Client;
use crate::cli::{Db, ForeignKeys, Sql};
use crate::commands::{committed_version, db_configure};
use crate::exit::Failure;
use crate::http::{Args, DatabaseRequest, DatabaseView, SqlBody, SqlResponse};
use crate::output::terminal;
use crate::output::terminal::{confirm, printable};

const FOREIGN_KEYS_OFF: &str = "PRAGMA foreign_keys = OFF";

/// Runs `quorate db`.
pub(crate) fn db(args: &Db) -> Result<(), Failure> {
    match args {
        Db::Create { name, db_config, foreign_keys, target } => {
            let config = db_config.as_deref().map(read_text_file).transpose()?;
            let request = DatabaseRequest::Create { name: name.clone(), config };
            let version = committed_version(Client::find(target)?.post("/admin/db", &request)?)?;
            if *foreign_keys == ForeignKeys::Off {
                disable_foreign_keys(&Client::find(target)?, name).inspect_err(|_| {
                    eprintln!(
                        "database {name} was created, but foreign keys may still be on; for each \
                         shard, run: quorate sql {name}/SHARD \"{FOREIGN_KEYS_OFF}\""
                    );
                })?;
            }
            println!("created database {name} (configuration version {version})");
            Ok(())
        }
        Db::Drop { name, yes, target } => {
            if !yes && terminal::is_interactive() {
                let question = format!("drop database {name} on all servers?");
                confirm(&question, "pass --yes to drop it")?;
            }
            let request = DatabaseRequest::Drop { name: name.clone() };
            let version = committed_version(Client::find(target)?.post("/admin/db", &request)?)?;
            println!("dropped database {name} (configuration version {version})");
            Ok(())
        }
        Db::Config { name, file, drop, dry_run, yes, json, target } => {
            let change = db_configure::ConfigChangeOptions {
                file: file.as_deref(),
                drop,
                dry_run: *dry_run,
                yes: *yes,
            };
            db_configure::config(name, &change, *json, target)
        }
        Db::List { json, target } => {
            let databases: Vec<DatabaseView> = Client::find(target)?.get("/db")?;
            let text = if *json { pretty_json(&databases)? } else { format_databases(&databases) };
            print(&text)
        }
    }
}

/// Turns foreign keys off in every shard. The setting is part of a shard's replicated content.
fn disable_foreign_keys(client: &Client, database: &str) -> Result<(), Failure> {
    const TIMEOUT_SECONDS: u64 = 30;
    let view: DatabaseView = client.get(&format!("/db/{database}"))?;
    let body = SqlBody {
        sql: Some(FOREIGN_KEYS_OFF.to_owned()),
        timeout_ms: Some(TIMEOUT_SECONDS * 1000),
        ..SqlBody::default()
    };
    for shard in view.shards.keys() {
        let path = format!("/db/{database}/execute?shard={shard}");
        client.sql::<SqlResponse>(&path, &body, TIMEOUT_SECONDS)?;
    }
    Ok(())
}

/// Reads a file named on the command line.
///
/// # Errors
/// [`Failure::Usage`] if it cannot be read.
pub(crate) fn read_text_file(file: &Path) -> Result<String, Failure> {
    fs::read_to_string(file).map_err(|error| Failure::Usage(format!("{}: {error}", file.display())))
}

pub(crate) fn format_databases(databases: &[DatabaseView]) -> String {
    if databases.is_empty() {
        return "no databases; create one with `quorate db create NAME`\n".to_owned();
    }
    let mut table = table(&["DATABASE", "SHARD", "OWNER", "COPIES"]);
    for database in databases {
        if let Some(server) = &database.awaited_from {
            let row = format!("waiting for {server} to import it from its previous cluster");
            table.add_row([database.name.as_str(), "-", "-", &row]);
        }
        for (name, shard) in &database.shards {
            let copies: Vec<String> =
                shard.copies.iter().map(|(server, status)| format!("{server} {status}")).collect();
            let owner = match (&shard.owner, &shard.caretaker, &shard.static_owner) {
                (Some(owner), _, Some(_)) => format!("{owner} (static)"),
                (Some(owner), _, None) => owner.clone(),
                (None, Some(caretaker), Some(owner)) => {
                    format!("{owner} (static, down: no inserts; acting owner {caretaker})")
                }
                (None, ..) => "none".to_owned(),
            };
            let awaited = shard.awaited.iter().map(|server| format!("{server} awaited"));
            let copies: Vec<String> = copies.into_iter().chain(awaited).collect();
            table.add_row([database.name.as_str(), name, &owner, &copies.join(", ")]);
        }
    }
    format!("{table}\n")
}

/// Runs `quorate sql`.
pub(crate) fn sql(args: &Sql) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let mut body = SqlBody { timeout_ms: Some(args.timeout * 1000), ..SqlBody::default() };
    match (args.statements.as_slice(), args.args.is_empty()) {
        ([sql], _) => {
            body.sql = Some(sql.clone());
            body.args =
                Some(Args::List(args.args.iter().map(|text| parse_parameter(text)).collect()));
        }
        (several, true) => {
            let statement =
                |sql: &String| crate::http::StatementBody { sql: sql.clone(), args: None };
            body.statements = several.iter().map(statement).collect();
        }
        (_, false) => {
            let problem =
                "--arg requires a single statement; with several, write the values in the SQL";
            return Err(Failure::Usage(problem.to_owned()));
        }
    }
    if args.linearizable {
        body.consistency = Some(crate::http::ConsistencyBody::Linearizable);
    }
    body.token = args.since.clone();
    let endpoint = if args.query { "query" } else { "execute" };
    let of = shard.map(|shard| format!("?shard={shard}")).unwrap_or_default();
    let path = format!("/db/{database}/{endpoint}{of}");
    let answer: SqlResponse = Client::find(&args.target)?.sql(&path, &body, args.timeout)?;
    let text = if args.json { pretty_json(&answer)? } else { format_results(&answer) };
    print(&text)
}

/// Parses `DB` or `DB/SHARD`.
///
/// # Errors
/// [`Failure::Usage`] if a name is empty or has invalid characters.
pub(crate) fn parse_database_name(given: &str) -> Result<(&str, Option<&str>), Failure> {
    let (database, shard) = match given.split_once('/') {
        Some((database, shard)) => (database, Some(shard)),
        None => (given, None),
    };
    let is_valid = |text: &str| {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        !text.is_empty() && text.chars().all(is_valid)
    };
    if is_valid(database) && shard.is_none_or(is_valid) {
        return Ok((database, shard));
    }
    Err(Failure::Usage(format!(
        "invalid database name '{given}': expected DB or DB/SHARD, using letters, digits, '-' and \
         '_'"
    )))
}

/// Converts an `--arg` value to `null`, a number or text. Only canonical numbers are converted, so
/// that a TEXT column stores exactly the input: `01067`, `+49`, `1.50` and `1e3` remain text.
fn parse_parameter(text: &str) -> Value {
    if text == "null" {
        return Value::Null;
    }
    let integer = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
    // Require a decimal point and no exponent, because SQLite formats exponents differently.
    let is_plain = text.chars().all(|c| matches!(c, '0'..='9' | '.' | '-'));
    let real = text.parse::<f64>().ok().filter(|real| is_plain && format!("{real:?}") == text);
    integer.map(Value::from).or(real.map(Value::from)).unwrap_or_else(|| Value::from(text))
}

fn format_results(answer: &SqlResponse) -> String {
    let mut text = String::new();
    for result in &answer.results {
        if result.columns.is_empty() {
            let rows = if result.affected == 1 { "row" } else { "rows" };
            text += &format!("{} {rows} affected\n", result.affected);
            continue;
        }
        let mut shown =
            table(&result.columns.iter().map(|name| printable(name)).collect::<Vec<_>>());
        for row in &result.rows {
            shown.add_row(row.iter().map(cell));
        }
        let rows = if result.rows.len() == 1 { "row" } else { "rows" };
        text += &format!("{shown}\n{} {rows}\n", result.rows.len());
    }
    text
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}

pub(crate) fn table(head: &[impl AsRef<str>]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(head.iter().map(AsRef::as_ref));
    table
}

pub(crate) fn pretty_json(value: &impl serde::Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value);
    text.map(|text| text + "\n").map_err(|error| Failure::Refused(error.to_string()))
}

pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other
            .map_err(|error| Failure::Refused(format!("cannot write to standard output: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use rusqlite::types::Value as Stored;
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_round_trip_through_text_column() {
        for (text, number) in [
            ("7", true),
            ("-9223372036854775808", true),
            ("0", true),
            ("1.5", true),
            ("-0.25", true),
            ("1.0", true),
            ("01067", false),
            ("+4930123", false),
            ("1.50", false),
            (".5", false),
            ("5.", false),
            ("1e3", false),
            ("1e16", false),
            ("1.5e16", false),
            ("0.00001", false),
            ("-0", false),
            ("9223372036854775808", false),
            ("123456789012345678901234567890", false),
            ("0.1234567890123456789", false),
            ("inf", false),
            ("NaN", false),
            (" 7", false),
            ("", false),
            ("Ada", false),
        ] {
            let given = parse_parameter(text);
            assert_eq!(given.is_number(), number, "{text}: {given}");
            let stored = match (given.as_i64(), given.as_f64()) {
                (Some(integer), _) => Stored::Integer(integer),
                (None, Some(real)) => Stored::Real(real),
                (None, None) => Stored::Text(given.as_str().unwrap().to_owned()),
            };
            let conn = Connection::open_in_memory().unwrap();
            conn.execute_batch("CREATE TABLE t (a TEXT)").unwrap();
            conn.execute("INSERT INTO t VALUES (?)", [stored]).unwrap();
            let actual: String = conn.query_row("SELECT a FROM t", [], |row| row.get(0)).unwrap();
            assert_eq!(actual, text, "value stored in a TEXT column");
        }
        assert_eq!(parse_parameter("null"), json!(null));
    }
}
