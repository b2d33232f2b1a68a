//! Generates SQL scripts from a seed. Statements need not succeed: errors are compared too.

use quorate_tests::Grammar;

/// A statement for both databases.
pub(super) enum Step {
    /// The same text for both.
    Sql(String),
    /// A write to a full-text index, which Quorate flushes at once and SQLite at a later statement.
    /// Flushing moves the change counters, so these are not compared.
    FullText(String),
    /// libSQL's `ALTER COLUMN`, which gives the column `u.name` this type and these constraints.
    AlterColumn(String),
}

/// Placeholders and their alternatives.
const CHOICES: [(&str, &[&str]); 16] = [
    // All of these have the columns `k`, `a` and `b`.
    ("table", &["t1", "t2", "t3", "tmp"]),
    ("n", &["0", "1", "2", "3", "4", "5", "6", "7", "8"]),
    ("word", &["'red'", "'Red'", "'green'", "'blue sky'", "'5'", "'é'", "''"]),
    (
        "value",
        &["{n}", "{n}", "{word}", "NULL", "2.5", "x'00ff'", "last_insert_rowid()", "changes()"],
    ),
    ("key", &["{n}", "{n}", "1{n}", "NULL"]),
    ("type", &["", "INTEGER", "TEXT", "REAL", "NUMERIC", "TEXT COLLATE NOCASE"]),
    ("on", &["ON", "OFF"]),
    ("conflict", &["", "", "", "OR IGNORE", "OR REPLACE", "OR ABORT", "OR FAIL", "OR ROLLBACK"]),
    ("where", &["k = {n}", "k > {n}", "a IS {value}", "b LIKE 'r%'", "k % 2", "1"]),
    ("returning", &["", "", "RETURNING k, a, b"]),
    (
        "constraint",
        &[
            "",
            "",
            "UNIQUE",
            "NOT NULL",
            "DEFAULT {n}",
            "CHECK (a <> 3)",
            "UNIQUE ON CONFLICT REPLACE",
        ],
    ),
    (
        "reference",
        &[
            "",
            "",
            "REFERENCES p",
            "REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE",
            "REFERENCES p ON DELETE SET NULL",
            "REFERENCES p DEFERRABLE INITIALLY DEFERRED",
        ],
    ),
    ("generated", &["", ", g AS (a || b)", ", g {type} AS (k * 2) STORED"]),
    (
        "columns",
        &[
            "(k INTEGER PRIMARY KEY, a {type} {constraint}, b {type} {reference}{generated})",
            "(k INTEGER PRIMARY KEY AUTOINCREMENT, a {type} {constraint}, b {type}{generated})",
            "(k {type} PRIMARY KEY, a {type} {constraint}, b {reference}{generated}) WITHOUT ROWID",
            "(k, a {type} {constraint}, b {type} {reference}{generated})",
            "(k INTEGER PRIMARY KEY, a INTEGER {constraint}, b ANY) STRICT",
        ],
    ),
    (
        "action",
        &[
            "INSERT INTO log VALUES (last_insert_rowid(), changes())",
            "UPDATE {table} SET a = {value} WHERE k = {n}",
            "INSERT INTO t1(k, a, b) SELECT max(k) + 1, {n}, 1 FROM t1 HAVING count(*) < 6",
            "SELECT RAISE(ABORT, 'refused') WHERE (SELECT count(*) FROM log) % 3 = 0",
            "SELECT RAISE(IGNORE) WHERE (SELECT count(*) FROM log) % 2",
            "SELECT RAISE(FAIL, 'stopped') WHERE (SELECT count(*) FROM t2) > 2",
        ],
    ),
    (
        "setting",
        &[
            "recursive_triggers",
            "ignore_check_constraints",
            "case_sensitive_like",
            "legacy_alter_table",
            "secure_delete",
            "reverse_unordered_selects",
            "foreign_keys",
        ],
    ),
];

const SETUP: [&str; 11] = [
    "CREATE TABLE p(id INTEGER PRIMARY KEY)",
    "INSERT INTO p VALUES (1), (2), (3), (4), (5)",
    "CREATE TABLE log(x, y)",
    "CREATE TABLE u(id INTEGER PRIMARY KEY, name TEXT)",
    "CREATE VIRTUAL TABLE f5 USING fts5(body)",
    "CREATE VIRTUAL TABLE f4 USING fts4(body)",
    "CREATE VIRTUAL TABLE r USING rtree(id, x, y)",
    "CREATE TABLE t1{columns}",
    "CREATE TABLE t2{columns}",
    "CREATE TABLE t3{columns}",
    "CREATE TABLE IF NOT EXISTS tmp{columns}",
];

/// Templates with their weights. A template may have several statements, one per line.
const TEMPLATES: &[(u32, &str)] = &[
    (16, "INSERT {conflict} INTO {table}(k, a, b) VALUES ({key}, {value}, {n}) {returning}"),
    (
        10,
        "INSERT {conflict} INTO {table}(k, a, b) VALUES ({key}, {n}, {n}), ({key}, {value}, {word})",
    ),
    (
        3,
        "INSERT {conflict} INTO {table}(k, a, b) SELECT k + {n}, a, b FROM {table} ORDER BY 1 LIMIT 3",
    ),
    (4, "INSERT INTO {table}(k, a) VALUES ({n}, {n}) ON CONFLICT DO UPDATE SET b = excluded.a"),
    (8, "UPDATE {conflict} {table} SET a = {value} WHERE {where} {returning}"),
    (3, "UPDATE {conflict} {table} SET k = k + 1, b = {n} WHERE {where}"),
    (4, "DELETE FROM {table} WHERE {where} {returning}"),
    (1, "WITH x AS (SELECT k FROM {table}) DELETE FROM {table} WHERE k IN x"),
    (2, "INSERT OR IGNORE INTO p VALUES ({key})"),
    (2, "DELETE FROM p WHERE id = {n}"),
    (1, "UPDATE p SET id = id + 5 WHERE id = {n}"),
    (8, "SELECT * FROM {table} WHERE {where}"),
    (2, "SELECT * FROM v{n}"),
    (2, "SELECT x.k, y.b, count(*) OVER () FROM {table} x JOIN {table} y USING (a) ORDER BY 1, 2"),
    (1, "SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY name"),
    (1, "SELECT name, sql FROM sqlite_temp_master WHERE name NOT GLOB 'sqlite_*' ORDER BY name"),
    (1, "PRAGMA table_xinfo({table})"),
    (1, "PRAGMA foreign_key_check"),
    (2, "INSERT INTO f5 VALUES ({word})\nSELECT rowid, body FROM f5('red') ORDER BY rank, rowid"),
    (2, "INSERT INTO f4 VALUES ({word})\nSELECT docid FROM f4 WHERE f4 MATCH 'red' ORDER BY 1"),
    (1, "UPDATE f5 SET body = {word} WHERE rowid = {n}\nDELETE FROM f4 WHERE docid = {n}"),
    (1, "INSERT OR REPLACE INTO r VALUES ({key}, {n}, 9)\nSELECT id FROM r WHERE x < 4 ORDER BY 1"),
    (4, "BEGIN"),
    (1, "BEGIN IMMEDIATE"),
    (1, "BEGIN\nPRAGMA defer_foreign_keys = ON"),
    (6, "COMMIT"),
    (3, "ROLLBACK"),
    (3, "SAVEPOINT s{on}"),
    (3, "RELEASE s{on}"),
    (2, "ROLLBACK TO s{on}"),
    (2, "CREATE TABLE IF NOT EXISTS {table}{columns}"),
    (1, "DROP TABLE IF EXISTS {table}\nCREATE TABLE IF NOT EXISTS t1{columns}"),
    (1, "DROP TABLE IF EXISTS t3\nCREATE TABLE t3 AS SELECT k, a, b FROM {table}"),
    (2, "CREATE INDEX i{n} ON {table}(b, a)"),
    (1, "CREATE UNIQUE INDEX i{n} ON {table}(lower(b)) WHERE k > 4"),
    (1, "DROP INDEX i{n}"),
    (1, "CREATE VIEW v{n} AS SELECT k, a FROM {table}"),
    (1, "DROP VIEW IF EXISTS v{n}"),
    (2, "CREATE TRIGGER g{n} AFTER INSERT ON {table} BEGIN {action}; END"),
    (1, "CREATE TRIGGER g{n} BEFORE DELETE ON {table} BEGIN {action}; END"),
    (1, "DROP TRIGGER g{n}"),
    (1, "ALTER TABLE {table} ADD COLUMN c{on} {type} DEFAULT {word}"),
    (1, "ALTER TABLE {table} DROP COLUMN c{on}"),
    (1, "ALTER TABLE {table} RENAME COLUMN cON TO cOFF"),
    (1, "ALTER TABLE t2 RENAME TO t4\nALTER TABLE t4 RENAME TO t2"),
    (1, "ALTER TABLE p RENAME TO q\nALTER TABLE q RENAME TO p"),
    (1, "ALTER COLUMN TEXT DEFAULT {word}"),
    (1, "ALTER COLUMN TEXT CHECK (name IS NOT 'green') {reference}"),
    (2, "INSERT INTO u(id) VALUES (NULL) RETURNING *\nINSERT INTO u(name) VALUES ({word})"),
    (1, "REINDEX {table}"),
    (1, "ANALYZE main"),
    (2, "CREATE TEMP TABLE IF NOT EXISTS tmp{columns}"),
    (1, "CREATE TEMP TABLE {table} AS SELECT k, a, b FROM t1"),
    (1, "DROP TABLE temp.{table}"),
    (1, "CREATE TEMP VIEW v{n} AS SELECT b FROM {table}"),
    (1, "CREATE TEMP TRIGGER g{n} AFTER UPDATE ON main.t1 BEGIN {action}; END"),
    (5, "PRAGMA {setting} = {on}"),
    (1, "PRAGMA {setting}"),
    (1, "PRAGMA query_only = ON\nDELETE FROM {table}\nPRAGMA query_only\nPRAGMA query_only = OFF"),
    (1, "PRAGMA user_version = {n}"),
    (1, "PRAGMA busy_timeout = {n}\nPRAGMA cache_size = -2000\nPRAGMA user_version"),
];

/// The setup, followed by the statements of `length` templates.
pub(super) fn generate(seed: u64, length: usize) -> Vec<Step> {
    let mut random = Grammar::new(seed, &CHOICES);
    let weighted: Vec<&str> =
        TEMPLATES.iter().flat_map(|(weight, template)| (0..*weight).map(|_| *template)).collect();
    let body: Vec<&str> = (0..length).map(|_| random.pick(&weighted)).collect();
    let lines = SETUP.into_iter().chain(body).flat_map(str::lines);
    lines
        .map(|line| match line.strip_prefix("ALTER COLUMN ") {
            Some(definition) => Step::AlterColumn(random.expand(definition).trim().to_owned()),
            None if !line.starts_with("SELECT")
                && (line.contains(" f4 ") || line.contains(" f5 ")) =>
            {
                Step::FullText(random.expand(line))
            }
            None => Step::Sql(random.expand(line)),
        })
        .collect()
}
