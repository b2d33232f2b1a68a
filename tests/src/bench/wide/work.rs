//! The SQL that `bench wide` times, in SQLite's and in PostgreSQL's dialect.

use fastrand::Rng;
use quorate_client::{Statement, Value};

const BLOB_BYTES: usize = 1_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Sqlite,
    Postgres,
}

impl Dialect {
    pub(super) fn pick<T>(self, sqlite: T, postgres: T) -> T {
        if self == Self::Sqlite { sqlite } else { postgres }
    }
}

/// How a client sends its statements.
#[derive(Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub(super) enum Mode {
    /// Each commits by itself, and is sent once the one before it has been answered.
    #[default]
    Autocommit,
    /// The same, in one transaction.
    Transaction,
    /// In one transaction, in the quickest way that the interface has for ordinary statements.
    Bulk,
}

/// One piece of work at one size.
#[derive(Default)]
pub(super) struct Work {
    /// Runs once on each system.
    pub(super) setup: Vec<String>,
    /// Runs before each measurement, on its connection.
    pub(super) reset: Vec<String>,
    pub(super) mode: Mode,
    pub(super) timed: Vec<Statement>,
    /// A query whose result must be equal on all systems afterwards, as those of `timed` must be.
    pub(super) check: &'static str,
    /// If not zero, several clients send the statements, each to the next of this many databases.
    /// PostgreSQL has a schema for each.
    pub(super) databases: usize,
}

impl Work {
    /// Whether it needs an interface that has connections.
    pub(super) fn needs_connection(&self) -> bool {
        self.mode == Mode::Transaction || self.reset.iter().any(|sql| sql.contains(" TEMP "))
    }

    /// Whether a driver's `executemany` can send it.
    pub(super) fn is_uniform(&self) -> bool {
        self.mode == Mode::Bulk && self.timed.iter().all(|it| it.sql == self.timed[0].sql)
    }
}

/// Builds the work for a size.
type Build = fn(Dialect, usize) -> Work;

/// The name of each work, its smaller size, and its statements. The larger size is ten times that.
pub(super) const WORKS: [(&str, usize, Build); 23] = [
    ("point reads", 500, |_, n| reads(10_000, point_reads("t", n))),
    ("distinct reads", 500, |_, n| {
        let read = |i| Statement::new(format!("SELECT name FROM t WHERE id = {}", key(i, 10_000)));
        reads(10_000, (0..n).map(read).collect())
    }),
    ("single inserts", 100, |_, n| Work { mode: Mode::Autocommit, ..load(&[], inserts(n)) }),
    ("transaction", 1_000, |_, n| Work { mode: Mode::Transaction, ..load(&[], inserts(n)) }),
    ("bulk inserts", 10_000, |_, n| load(&[], inserts(n))),
    ("distinct inserts", 1_000, |_, n| {
        let insert =
            |i| Statement::new(format!("INSERT INTO t VALUES ({i}, 'name {i}', {})", i % 97));
        load(&[], (0..n).map(insert).collect())
    }),
    ("indexed inserts", 10_000, |_, n| {
        load(&["CREATE INDEX by_name ON t (name)", "CREATE INDEX by_n ON t (n, id)"], inserts(n))
    }),
    ("unordered keys", 10_000, unordered_keys),
    ("triggers", 5_000, triggers),
    ("full-text inserts", 2_000, full_text_inserts),
    ("full-text search", 100, full_text_search),
    ("aggregates", 50_000, |_, n| {
        let sql = "SELECT n, count(*), max(id) FROM t WHERE name LIKE '%7%' GROUP BY n ORDER BY n";
        reads(n, vec![Statement::new(sql); 5])
    }),
    ("long result", 50_000, |_, n| reads(n, vec![Statement::new("SELECT * FROM t ORDER BY id")])),
    ("wide result", 10_000, wide_result),
    ("blob writes", 5, blob_writes),
    ("blob reads", 5, blob_reads),
    ("index build", 50_000, |_, n| {
        let reset = vec!["DROP INDEX IF EXISTS by_name".to_owned()];
        Work { reset, ..reads(n, vec![Statement::new("CREATE INDEX by_name ON t (name, n)")]) }
    }),
    ("migration", 20_000, migration),
    ("DDL among tables", 200, ddl_among_tables),
    ("schema creation", 200, schema_creation),
    ("reads beside temp", 1_000, |_, n| beside_temp(n, point_reads("t", 1_000))),
    ("reads of temp", 1_000, |_, n| beside_temp(n, point_reads("scratch", 1_000))),
    ("many databases", 10, many_databases),
];

const COLUMNS: &str = "(id INTEGER PRIMARY KEY, name TEXT, n INTEGER)";
const TOTALS: &str = "SELECT count(*), sum(n), sum(length(name)) FROM t";

/// The `i`th of a sequence of scattered keys from 1 to `rows`.
fn key(i: usize, rows: usize) -> i64 {
    (i * 7919 % rows + 1) as i64
}

fn owned(statements: &[&str]) -> Vec<String> {
    statements.iter().map(|&sql| sql.to_owned()).collect()
}

/// Inserts `values`, which are expressions of `i`, for each `i` from 1 to `rows`.
pub(super) fn fill(table: &str, rows: usize, values: &str) -> String {
    format!(
        "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {rows}) \
         INSERT INTO {table} SELECT {values} FROM s"
    )
}

fn filled(kind: &str, table: &str, rows: usize) -> Vec<String> {
    let values = "i, 'name ' || (i % 9973 * 7919 % 100003), i % 97";
    vec![format!("CREATE {kind} {table} {COLUMNS}"), fill(table, rows, values)]
}

fn reads(rows: usize, timed: Vec<Statement>) -> Work {
    Work { setup: filled("TABLE", "t", rows), timed, check: TOTALS, ..Work::default() }
}

fn point_reads(table: &str, count: usize) -> Vec<Statement> {
    let sql = format!("SELECT name FROM {table} WHERE id = ?");
    (0..count).map(|i| Statement::with(&sql, [Value::Integer(key(i, 1_000))])).collect()
}

fn inserts(count: usize) -> Vec<Statement> {
    let insert = |i: usize| {
        let (id, name) = (i as i64, Value::Text(format!("name {}", key(i, 100_003))));
        let args = [Value::Integer(id), name, Value::Integer(id % 97)];
        Statement::with("INSERT INTO t VALUES (?, ?, ?)", args)
    };
    (0..count).map(insert).collect()
}

/// Loads a new table `t`, for which the statements `objects` run first.
fn load(objects: &[&str], timed: Vec<Statement>) -> Work {
    let create = format!("CREATE TABLE t {COLUMNS}");
    let reset = owned(&[&["DROP TABLE IF EXISTS t", &create], objects].concat());
    Work { reset, mode: Mode::Bulk, timed, check: TOTALS, ..Work::default() }
}

fn unordered_keys(_: Dialect, rows: usize) -> Work {
    let mut random = Rng::with_seed(1);
    let insert = |i: usize| {
        let args =
            [Value::Text(format!("{:032x}", random.u128(..))), Value::Integer(i as i64 % 97)];
        Statement::with("INSERT INTO t VALUES (?, ?)", args)
    };
    let reset =
        owned(&["DROP TABLE IF EXISTS t", "CREATE TABLE t (name TEXT PRIMARY KEY, n INTEGER)"]);
    Work { reset, ..load(&[], (0..rows).map(insert).collect()) }
}

fn triggers(dialect: Dialect, rows: usize) -> Work {
    let body = "BEGIN INSERT INTO audit VALUES (new.id, new.name);";
    let trigger = "CREATE TRIGGER audited AFTER INSERT ON t FOR EACH ROW";
    let mut work = load(
        &["DROP TABLE IF EXISTS audit", "CREATE TABLE audit (id INTEGER, name TEXT)"],
        inserts(rows),
    );
    match dialect {
        Dialect::Sqlite => work.reset.push(format!("{trigger} {body} END")),
        Dialect::Postgres => {
            let function = "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql";
            work.setup.push(format!("{function} AS '{body} RETURN NULL; END'"));
            work.reset.push(format!("{trigger} EXECUTE FUNCTION audit()"));
        }
    }
    Work { check: "SELECT count(*), sum(length(name)) FROM audit", ..work }
}

fn full_text_table(dialect: Dialect) -> Vec<String> {
    owned(match dialect {
        Dialect::Sqlite => &["CREATE VIRTUAL TABLE t USING fts5(body)"],
        Dialect::Postgres => &[
            "CREATE TABLE t (body TEXT)",
            "CREATE INDEX words ON t USING gin (to_tsvector('simple', body))",
        ],
    })
}

fn full_text_inserts(dialect: Dialect, rows: usize) -> Work {
    let mut random = Rng::with_seed(1);
    let insert = |_| {
        let words = Vec::from_iter((0..20).map(|_| format!("w{}", random.u32(..20_000))));
        Statement::with("INSERT INTO t VALUES (?)", [Value::Text(words.join(" "))])
    };
    let reset = [owned(&["DROP TABLE IF EXISTS t"]), full_text_table(dialect)].concat();
    let check = "SELECT count(*), sum(length(body)) FROM t";
    Work { reset, check, ..load(&[], (0..rows).map(insert).collect()) }
}

fn full_text_search(dialect: Dialect, count: usize) -> Work {
    let words = [997, 1009, 4999, 20_011].map(|period| format!("' w' || (i % {period})"));
    let mut setup = full_text_table(dialect);
    setup.push(fill("t", 20_000, &words.join(" || ")));
    setup.extend(dialect.pick(None, Some("SELECT gin_clean_pending_list('words')".to_owned())));
    let matches =
        dialect.pick("t MATCH ?", "to_tsvector('simple', body) @@ to_tsquery('simple', ?)");
    let sql = format!("SELECT body FROM t WHERE {matches} ORDER BY length(body), body LIMIT 10");
    let search = |i| Statement::with(&sql, [Value::Text(format!("w{}", key(i, 997)))]);
    let timed = (0..count).map(search).collect();
    Work { setup, timed, check: "SELECT count(*) FROM t", ..Work::default() }
}

fn wide_result(_: Dialect, rows: usize) -> Work {
    let columns = String::from_iter((0..10).map(|c| format!(", n{c} INTEGER, s{c} TEXT")));
    let values = String::from_iter((0..10).map(|c| format!(", i * {c}, 'text {c} of ' || i")));
    let create = format!("CREATE TABLE t (id INTEGER PRIMARY KEY{columns})");
    Work {
        setup: vec![create, fill("t", rows, &format!("i{values}"))],
        timed: vec![Statement::new("SELECT * FROM t ORDER BY id")],
        check: "SELECT count(*) FROM t",
        ..Work::default()
    }
}

fn blob_table(dialect: Dialect) -> String {
    format!("CREATE TABLE t (id INTEGER PRIMARY KEY, data {})", dialect.pick("BLOB", "BYTEA"))
}

fn blob(seed: usize) -> Vec<u8> {
    let mut bytes = vec![0; BLOB_BYTES];
    Rng::with_seed(seed as u64).fill(&mut bytes);
    bytes
}

fn blob_writes(dialect: Dialect, count: usize) -> Work {
    let sql = "INSERT INTO t VALUES (?, ?)";
    let insert = |i| Statement::with(sql, [Value::Integer(i as i64), Value::Blob(blob(i))]);
    Work {
        reset: vec!["DROP TABLE IF EXISTS t".to_owned(), blob_table(dialect)],
        timed: (0..count).map(insert).collect(),
        check: "SELECT data FROM t WHERE id IN (0, 4) ORDER BY id",
        ..Work::default()
    }
}

fn blob_reads(dialect: Dialect, count: usize) -> Work {
    let insert = |i| {
        let hex = String::from_iter(blob(i).iter().map(|byte| format!("{byte:02x}")));
        format!("INSERT INTO t VALUES ({i}, {}{hex}')", dialect.pick("x'", "'\\x"))
    };
    let read =
        |i| Statement::with("SELECT data FROM t WHERE id = ?", [Value::Integer(i as i64 % 5)]);
    Work {
        setup: [blob_table(dialect)].into_iter().chain((0..5).map(insert)).collect(),
        timed: (0..count).map(read).collect(),
        check: "SELECT count(*) FROM t",
        ..Work::default()
    }
}

/// Adds and fills a column, and then rebuilds the table as migration tools do.
fn migration(_: Dialect, rows: usize) -> Work {
    let timed = [
        "ALTER TABLE t ADD COLUMN label TEXT",
        "UPDATE t SET label = name || '!'",
        "CREATE TABLE rebuilt (id INTEGER PRIMARY KEY, name TEXT NOT NULL, n INTEGER)",
        "INSERT INTO rebuilt SELECT id, label, n FROM t",
        "DROP TABLE t",
        "ALTER TABLE rebuilt RENAME TO t",
    ];
    let reset = [owned(&["DROP TABLE IF EXISTS t"]), filled("TABLE", "t", rows)].concat();
    Work { reset, ..load(&[], timed.map(Statement::new).into()) }
}

/// 200 statements, which leave the schema as it was.
fn ddl_among_tables(_: Dialect, tables: usize) -> Work {
    let changes = |i| {
        [
            format!("CREATE TABLE new{i} {COLUMNS}"),
            format!("CREATE INDEX new{i}_name ON new{i} (name)"),
            format!("ALTER TABLE new{i} ADD COLUMN label TEXT"),
            format!("DROP TABLE new{i}"),
        ]
    };
    Work {
        setup: (0..tables).map(|i| format!("CREATE TABLE t{i} {COLUMNS}")).collect(),
        timed: (0..50).flat_map(changes).map(Statement::new).collect(),
        check: "SELECT count(*) FROM t0",
        ..Work::default()
    }
}

fn schema_creation(_: Dialect, tables: usize) -> Work {
    let create = |i| Statement::new(format!("CREATE TABLE t{i} {COLUMNS}"));
    let reset = (0..tables).map(|i| format!("DROP TABLE IF EXISTS t{i}")).collect();
    Work { reset, check: "SELECT count(*) FROM t0", ..load(&[], (0..tables).map(create).collect()) }
}

fn beside_temp(rows: usize, timed: Vec<Statement>) -> Work {
    Work { reset: filled("TEMP TABLE", "scratch", rows), ..reads(10_000, timed) }
}

fn many_databases(dialect: Dialect, databases: usize) -> Work {
    let mut work = Work { mode: Mode::Autocommit, databases, ..load(&[], inserts(10_000)) };
    if dialect == Dialect::Postgres {
        let tables = Vec::from_iter((0..databases).map(|i| format!("s{i}.t")));
        work.setup = (0..databases).map(|i| format!("CREATE SCHEMA IF NOT EXISTS s{i}")).collect();
        work.reset = vec![format!("DROP TABLE IF EXISTS {}", tables.join(", "))];
        work.reset.extend(tables.iter().map(|table| format!("CREATE TABLE {table} {COLUMNS}")));
        for (statement, table) in work.timed.iter_mut().zip(tables.iter().cycle()) {
            statement.sql = format!("INSERT INTO {table} VALUES (?, ?, ?)");
        }
        work.check = "SELECT count(*), sum(n), sum(length(name)) FROM s0.t";
    }
    work
}
