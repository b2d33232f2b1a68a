//! `quorate sql`: runs one transaction through the HTTP API of a node.

mod results;

use std::io::{self, BufReader};

use clap::Args;
use quorate_service::api::sql::{ConsistencyBody, SqlArgs, SqlBody, SqlResponse, StatementBody};
use quorate_sqlite::is_query;
use serde::de::DeserializeSeed as _;
use serde_json::Value;

use self::results::Printer;
use super::row_format::FormatArgs;
use super::script::statement::split;
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::{print, print_json};

/// Arguments of `quorate sql`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate sql demo \"CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)\"
  quorate sql demo \"INSERT INTO t (name) VALUES (?)\" --arg Ada
  quorate sql demo/client_usa \"SELECT * FROM t\" --csv
  quorate sql demo \"CREATE INDEX by_name ON t (name)\"

Several statements, in one argument or in many, run as one transaction. If all of them are
queries, they run as a read, which sees every acknowledged write or fails.")]
pub(crate) struct Sql {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// Statements to run as one transaction
    #[arg(required = true, value_name = "STATEMENT")]
    statements: Vec<String>,
    /// Value for the next `?` parameter (single statement only): `null`, a number (7, -1.5) or
    /// text. Numbers in non-canonical form (007, +7, 1.50, 1e3) are bound as text
    #[arg(long = "arg", value_name = "VALUE", allow_hyphen_values = true)]
    args: Vec<String>,
    /// Run as a read, and refuse statements that write
    #[arg(long)]
    query: bool,
    /// Run as a read that a quorum confirms, so that it does not rely on the servers' clocks
    #[arg(long)]
    linearizable: bool,
    /// Run as a read of the node's copy as it is. It needs no quorum, and may be stale
    #[arg(long, conflicts_with_all = ["linearizable", "since"])]
    local: bool,
    /// Run as a read of data at least as new as this consistency token ("token" in --json output)
    #[arg(long, value_name = "TOKEN", conflicts_with = "linearizable")]
    since: Option<String>,
    /// How long to wait for the write lock, an owner or a quorum, in seconds. A running statement
    /// is limited only by the node's --statement-timeout
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
    #[command(flatten)]
    format: FormatArgs,
    /// Print the response of the HTTP API, with counts and the consistency token. For the rows
    /// alone, use --mode json
    #[arg(long, conflicts_with_all = ["mode", "csv", "no_header"])]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Sql) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let mut body = SqlBody { timeout_ms: Some(args.timeout * 1000), ..SqlBody::default() };
    let statements = args.statements.iter().flat_map(|text| split(text));
    let statements = Vec::from_iter(statements.map(|statement| statement.text.to_owned()));
    match (statements.as_slice(), args.args.is_empty()) {
        ([], _) => return Err(Failure::refused("no SQL statement was given")),
        ([sql], _) => {
            body.sql = Some(sql.clone());
            let values = args.args.iter().map(|text| parse_parameter(text));
            body.args = Some(SqlArgs::List(values.collect()));
        }
        (several, true) => {
            let statement = |sql: &String| StatementBody { sql: sql.clone(), args: None };
            body.statements = several.iter().map(statement).collect();
        }
        (_, false) => {
            let problem =
                "--arg requires a single statement; with several, write the values in the SQL";
            return Err(Failure::usage(problem));
        }
    }
    if args.linearizable {
        body.consistency = Some(ConsistencyBody::Linearizable);
    } else if args.local {
        body.consistency = Some(ConsistencyBody::Local);
    }
    body.token = args.since.clone();
    let is_read = args.query
        || body.consistency.is_some()
        || args.since.is_some()
        || statements.iter().all(|sql| is_query(sql));
    let endpoint = if is_read { "query" } else { "execute" };
    let query = shard.map(|shard| format!("?shard={shard}")).unwrap_or_default();
    let path = format!("/db/{database}/{endpoint}{query}");
    let response = Client::find(&args.target)?.sql_stream(&path, &body, args.timeout)?;
    let is_streamed = response.content_length().is_none();
    let mut response = BufReader::new(response.into_reader());
    if !args.json {
        let mut json = serde_json::Deserializer::from_reader(response);
        return Printer::new(&args.format.format())
            .deserialize(&mut json)
            .map_err(incomplete_output);
    }
    if is_streamed {
        // Indenting would need the whole result in memory.
        return match io::copy(&mut response, &mut io::stdout().lock()) {
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                Err(incomplete_output(error))
            }
            _ => print("\n"),
        };
    }
    print_json(&serde_json::from_reader::<_, SqlResponse>(response).map_err(incomplete_output)?)
}

fn incomplete_output(cause: impl std::fmt::Display) -> Failure {
    Failure::OutcomeUnknown(format!(
        "the statements have run, but their output is incomplete: {cause}"
    ))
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

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use rusqlite::types::Value as Stored;
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_round_trip_through_text_column() {
        let numbers = ["7", "-9223372036854775808", "0", "1.5", "-0.25", "1.0"];
        let texts = "01067|+4930123|1.50|.5|5.|1e3|1e16|1.5e16|0.00001|-0|9223372036854775808|\
                     123456789012345678901234567890|0.1234567890123456789|inf|NaN| 7||Ada";
        for text in numbers.into_iter().chain(texts.split('|')) {
            let parsed = parse_parameter(text);
            assert_eq!(parsed.is_number(), numbers.contains(&text), "{text}: {parsed}");
            let stored = match (parsed.as_i64(), parsed.as_f64()) {
                (Some(integer), _) => Stored::Integer(integer),
                (None, Some(real)) => Stored::Real(real),
                (None, None) => Stored::Text(parsed.as_str().unwrap().to_owned()),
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
