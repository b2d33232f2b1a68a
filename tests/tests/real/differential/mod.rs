//! Generated scripts give the same results on one Hrana stream as on plain SQLite, and leave the
//! same content in every copy.
//!
//! `QUORATE_DIFFERENTIAL_SEEDS=100..200` selects other scripts.

mod script;

use std::ops::Range;
use std::time::Duration;

use quorate_tests::{Lab, Node, await_copies_online, await_verified, eventually};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ffi};
use serde_json::{Value, json};

use script::Step;

const DEADLINE: Duration = Duration::from_secs(60);
const SCRIPT_LENGTH: usize = 250;
const COUNTERS: &str = "SELECT last_insert_rowid(), changes(), total_changes()";

/// What a client observes of one statement.
#[derive(PartialEq, Debug)]
enum Observed {
    Rows {
        columns: Vec<String>,
        rows: Vec<Vec<String>>,
        affected: u64,
    },
    /// The name of the primary result code.
    Error(String),
}

struct Stream<'n> {
    node: &'n Node,
    path: String,
    baton: Value,
}

impl<'n> Stream<'n> {
    fn new(node: &'n Node, database: &str) -> Self {
        Self { node, path: format!("/db/{database}/v3/pipeline"), baton: Value::Null }
    }

    fn send(&mut self, requests: &[Value]) -> Vec<Value> {
        let body = json!({ "baton": self.baton, "requests": requests });
        let mut reply = self.node.post_ok(&self.path, &body).expect("a response");
        self.baton = reply["baton"].take();
        serde_json::from_value(reply["results"].take()).expect("results")
    }

    fn query(&mut self, sql: &str) -> Observed {
        observe(&self.send(&[execute(sql)])[0])
    }
}

fn execute(sql: &str) -> Value {
    json!({ "type": "execute", "stmt": { "sql": sql } })
}

fn observe(result: &Value) -> Observed {
    if let Some(code) = result["error"]["code"].as_str() {
        return Observed::Error(code.split('_').take(2).collect::<Vec<_>>().join("_"));
    }
    let result = &result["response"]["result"];
    let list = |value: &Value| value.as_array().expect("an array").clone();
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let value = |value: &Value| match text(&value["type"]).as_str() {
        "null" => "NULL".to_owned(),
        "integer" => text(&value["value"]),
        "float" => format!("{:?}", value["value"].as_f64().expect("a number")),
        "text" => format!("{:?}", text(&value["value"])),
        _ => format!("{} bytes", text(&value["base64"]).trim_end_matches('=').len() * 3 / 4),
    };
    Observed::Rows {
        columns: list(&result["cols"]).iter().map(|column| text(&column["name"])).collect(),
        rows: list(&result["rows"])
            .iter()
            .map(|row| list(row).iter().map(value).collect())
            .collect(),
        affected: result["affected_row_count"].as_u64().expect("a count"),
    }
}

fn run_plain(sqlite: &Connection, sql: &str) -> rusqlite::Result<Observed> {
    let mut statement = sqlite.prepare(sql)?;
    let columns: Vec<_> = statement.columns().map(|column| column.name().to_owned()).collect();
    let (mut cursor, mut rows) = (statement.raw_query(), Vec::new());
    while let Some(row) = cursor.next()? {
        let value = |column| match row.get_ref(column).expect("a column") {
            ValueRef::Null => "NULL".to_owned(),
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Real(number) => format!("{number:?}"),
            ValueRef::Text(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
            ValueRef::Blob(bytes) => format!("{} bytes", bytes.len()),
        };
        rows.push((0..columns.len()).map(value).collect());
    }
    let is_dml = ["INSERT", "UPDATE", "DELETE", "WITH"].iter().any(|word| sql.starts_with(word));
    Ok(Observed::Rows { columns, rows, affected: if is_dml { sqlite.changes() } else { 0 } })
}

/// The observation that corresponds to a result of plain SQLite, and the message of an error.
fn expect(result: rusqlite::Result<Observed>) -> (Observed, String) {
    let (error, message) = match result {
        Ok(rows) => return (rows, String::new()),
        Err(Error::SqliteFailure(error, message)) => (error, message.unwrap_or_default()),
        Err(Error::SqlInputError { error, msg, .. }) => (error, msg),
        Err(other) => panic!("{other}"),
    };
    let code = match error.extended_code.get() & 0xff {
        ffi::SQLITE_ERROR => "SQLITE_UNKNOWN",
        ffi::SQLITE_READONLY => "SQLITE_READONLY",
        ffi::SQLITE_CONSTRAINT => "SQLITE_CONSTRAINT",
        ffi::SQLITE_MISMATCH => "SQLITE_MISMATCH",
        _ => panic!("{error}: {message}"),
    };
    (Observed::Error(code.to_owned()), message)
}

/// One script's stream and its plain SQLite twin.
struct Comparison<'n> {
    stream: Stream<'n>,
    sqlite: Connection,
    /// How far `total_changes()` in `sqlite` is ahead, because of steps that count differently.
    extra_changes: i64,
}

impl Comparison<'_> {
    fn step(&mut self, step: &Step) -> Result<(), String> {
        let definition = match step {
            Step::Sql(sql) => return self.compare(sql),
            Step::FullText(sql) => {
                let (actual, (expected, _)) =
                    (self.stream.query(sql), expect(run_plain(&self.sqlite, sql)));
                if actual != expected {
                    return Err(format!("{actual:?}\nSQLite: {expected:?}"));
                }
                self.sqlite.execute_batch("SAVEPOINT flush; RELEASE flush").expect("a flush");
                return self.align_counters();
            }
            Step::AlterColumn(definition) => definition,
        };
        // Like libSQL, replace the text in the schema.
        let table = format!("CREATE TABLE u(id INTEGER PRIMARY KEY, name {definition})");
        let edit = format!(
            "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = '{}' WHERE name = 'u';
             PRAGMA writable_schema = RESET; CREATE VIEW reload AS SELECT 1; DROP VIEW reload",
            table.replace('\'', "''")
        );
        self.sqlite.execute_batch(&edit).expect("an edited schema");
        let sql = format!("ALTER TABLE u ALTER COLUMN name TO name {definition}");
        match self.stream.query(&sql) {
            Observed::Error(code) => Err(format!("{sql}: {code}")),
            Observed::Rows { .. } => self.align_counters(),
        }
    }

    /// Gives the change counters the same values on both sides again.
    fn align_counters(&mut self) -> Result<(), String> {
        let Observed::Rows { rows, .. } = self.stream.query("SELECT total_changes()") else {
            return Err("total_changes() failed".to_owned());
        };
        let total: i64 = rows[0][0].parse().expect("a number");
        self.extra_changes = self.sqlite.total_changes().cast_signed() - total;
        self.compare("INSERT INTO log VALUES (0, 0)")
    }

    /// Compares the result of `sql`, and the state of the connection after it.
    fn compare(&mut self, sql: &str) -> Result<(), String> {
        let results =
            self.stream.send(&[execute(sql), execute(COUNTERS), json!({"type": "get_autocommit"})]);
        let (expected, message) = expect(run_plain(&self.sqlite, sql));
        let actual = observe(&results[0]);
        let actual_message = results[0]["error"]["message"].as_str().unwrap_or_default();
        if actual != expected || !actual_message.contains(&message) {
            return Err(format!("{actual:?} {actual_message}\nSQLite: {expected:?} {message}"));
        }
        let counters = format!("{COUNTERS} - {} AS \"total_changes()\"", self.extra_changes);
        let expected = (expect(run_plain(&self.sqlite, &counters)).0, self.sqlite.is_autocommit());
        let actual = (observe(&results[1]), results[2]["response"]["is_autocommit"] == true);
        if actual != expected {
            return Err(format!("after {message:?}: {actual:?}\nSQLite: {expected:?}"));
        }
        Ok(())
    }
}

/// Queries that together read all content of `sqlite`, with the exact type of every value.
/// Statistics are left out because their order depends on a hash table.
fn content_queries(sqlite: &Connection) -> Vec<String> {
    let tables = "
        SELECT format('SELECT %s%s FROM \"%w\" ORDER BY 1', iif(wr, '', 'rowid, '),
                      (SELECT group_concat(format('quote(\"%w\")', c.name))
                       FROM pragma_table_xinfo(t.name) c WHERE c.hidden <> 1), name)
        FROM pragma_table_list t
        WHERE schema = 'main' AND type IN ('table', 'virtual') AND name NOT GLOB 'sqlite_s[ct]*'";
    let mut tables = sqlite.prepare(tables).expect("a valid query");
    let tables = tables.query_map([], |row| row.get(0)).expect("the tables");
    let others = [
        "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY name",
        "SELECT count(*) FROM sqlite_temp_schema",
        "SELECT * FROM pragma_integrity_check ORDER BY 1",
        "PRAGMA user_version",
    ];
    tables.map(|sql| sql.expect("a query")).chain(others.map(str::to_owned)).collect()
}

/// Runs the script of `seed` in a new database. The error describes the first difference.
fn run_script(lab: &Lab, nodes: &[Node], seed: u64) -> Result<(), String> {
    let database = format!("seed{seed}");
    nodes[0].run_ok(&["db", "create", &database]);
    await_copies_online(nodes);
    let (_, description) = nodes[0].get(&format!("/db/{database}"))?;
    let follower = &nodes[usize::from(description["shards"]["main"]["owner"] == "n1")];
    let path = lab.path(&format!("{database}.sqlite"));
    let sqlite = Connection::open(&path).expect("a database");
    let settings = "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON";
    sqlite.execute_batch(settings).expect("the settings");
    let stream = Stream::new(follower, &database);
    let mut comparison = Comparison { stream, sqlite, extra_changes: 0 };
    let mut steps = script::generate(seed, SCRIPT_LENGTH);
    steps.extend(["COMMIT", "ROLLBACK"].map(|sql| Step::Sql(sql.to_owned())));
    for (number, step) in steps.iter().enumerate() {
        comparison.step(step).map_err(|difference| {
            let text = |(Step::Sql(sql) | Step::FullText(sql) | Step::AlterColumn(sql)): &Step| {
                format!("{sql};\n")
            };
            steps[..=number].iter().map(text).collect::<String>() + "Quorate: " + &difference
        })?;
    }
    // A new connection has neither the script's settings nor its temporary objects.
    let sqlite = Connection::open(&path).expect("the database");
    // On a read-only connection, which serves reads, `integrity_check` skips CHECK constraints.
    sqlite.execute_batch("PRAGMA ignore_check_constraints = ON").expect("the setting");
    for node in nodes {
        let mut stream = Stream::new(node, &database);
        for sql in content_queries(&sqlite) {
            let (expected, _) = expect(run_plain(&sqlite, &sql));
            eventually(&format!("seed {seed}: {sql} gives {expected:?}"), DEADLINE, || {
                let actual = stream.query(&sql);
                if actual == expected { Ok(()) } else { Err(format!("{actual:?}")) }
            });
        }
    }
    await_verified(&nodes[0], &database);
    Ok(())
}

fn seeds() -> Range<u64> {
    let Ok(range) = std::env::var("QUORATE_DIFFERENTIAL_SEEDS") else { return 0..4 };
    let (first, end) = range.split_once("..").expect("a range such as 100..200");
    first.parse().expect("a seed")..end.parse().expect("a seed")
}

#[test]
fn generated_scripts_match_plain_sqlite() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(3);
    let mut failed = Vec::new();
    for seed in seeds() {
        if let Err(difference) = run_script(&lab, &nodes, seed) {
            eprintln!("-- seed {seed}\n{difference}\n");
            failed.push(seed);
        }
        nodes[0].run_ok(&["db", "drop", &format!("seed{seed}"), "--yes"]);
    }
    assert!(failed.is_empty(), "seeds {failed:?} differ from SQLite");
}
