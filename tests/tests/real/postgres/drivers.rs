//! Real clients, at each of three nodes and through the proxy.
//!
//! Without a file of statements, a driver's program checks the features that are its own.

use quorate_tests::drivers::Language;

use super::differential::{answers, compare};
use super::{PROXY_PORT, Site};

/// Statements, and how their answers begin. The format is that of [`super::differential`].
const COMMON: [(&str, &str); 25] = [
    ("DROP TABLE IF EXISTS c", "ok"),
    (
        "CREATE TABLE c (id INTEGER PRIMARY KEY, s TEXT NOT NULL UNIQUE, r REAL CHECK (r > 0), p INT REFERENCES c)",
        "ok",
    ),
    ("INSERT INTO c (s, r) VALUES ($1, $2) RETURNING id, s\ts61\tr2.5", "ok\ti1\ts61"),
    ("SELECT count(*), sum(id), avg(r) FROM c WHERE s = $1\ts61", "ok\ti1\ti1\tr2.5"),
    ("INSERT INTO c (s) VALUES (NULL)", "error\t23502"),
    ("INSERT INTO c (s, r) VALUES ('b', -1)", "error\t23514"),
    ("INSERT INTO c (s, p) VALUES ('b', 9)", "error\t23503"),
    ("SELECT * FROM missing", "error\t42P01"),
    ("SELECT relname FROM pg_class", "error\t42P01"),
    ("BEGIN", "ok"),
    ("INSERT INTO c (s) VALUES ($1)\ts62", "ok"),
    ("INSERT INTO c (s) VALUES ($1)\ts61", "error\t23505"),
    ("SELECT 1", "error\t25P02"),
    // Some drivers report that this has rolled back.
    ("COMMIT", ""),
    ("SELECT count(*) FROM c", "ok\ti1"),
    ("BEGIN", "ok"),
    ("INSERT INTO c (s) VALUES ('b')", "ok"),
    ("SAVEPOINT s", "ok"),
    ("INSERT INTO c (s) VALUES ('b')", "error\t23505"),
    ("ROLLBACK TO s", "ok"),
    ("COMMIT", "ok"),
    ("SELECT group_concat(s, '') FROM c", "ok\ts6162"),
    ("CREATE TRIGGER g AFTER INSERT ON c BEGIN SELECT 1; DELETE FROM c WHERE id = 1; END", "ok"),
    (
        "SELECT count(*), (SELECT name FROM sqlite_schema WHERE type = 'trigger') FROM c",
        "ok\ti2\ts67",
    ),
    ("PRAGMA user_version", "ok\ti0"),
];

fn check_driver(site: &Site, program: &str) {
    for port in site.ports() {
        let lines = COMMON.map(|(line, _)| line.to_owned());
        for ((line, expected), answer) in COMMON.iter().zip(answers(site, port, program, &lines)) {
            assert!(answer.starts_with(expected), "port {port}, {line}: {answer}");
        }
        site.run(port, "psql -c 'DROP TABLE IF EXISTS x' -c \"CREATE TABLE x (id INTEGER PRIMARY KEY, s TEXT UNIQUE, \
            at TIMESTAMPTZ, day DATE, key UUID, price DECIMAL(10, 2), flag BOOLEAN, data BLOB)\"");
        site.run(port, program);
        compare(site, port, program);
    }
}

fn check_python(driver: &str) {
    let site = Site::start(3);
    site.install(Language::Python);
    check_driver(&site, &format!("python/venv/bin/python python/drivers.py {driver}"));
}

fn check_javascript(drivers: &[&str]) {
    let site = Site::start(3);
    site.install(Language::JavaScript);
    for driver in drivers {
        check_driver(&site, &format!("node javascript/drivers.mjs {driver}"));
    }
}

fn check_go(driver: &str) {
    let site = Site::start(3);
    site.run(PROXY_PORT, "go vet $CLIENTS/drivers.go; test -z \"$(gofmt -l $CLIENTS)\"; go build $CLIENTS/drivers.go");
    check_driver(&site, &format!("./drivers {driver}"));
}

fn check_script(name: &str) {
    let site = Site::start(3);
    for port in site.ports() {
        site.run(port, &format!("$CLIENTS/{name}"));
    }
}

#[test]
fn psql() {
    check_script("psql.sh");
}

#[test]
fn psycopg() {
    check_python("psycopg");
}

/// These run in `.ci/full`.
mod others {
    use super::*;

    #[test]
    fn pgbench() {
        check_script("pgbench.sh");
    }

    #[test]
    fn pandas() {
        let site = Site::start(3);
        site.install(Language::Python);
        for port in site.ports() {
            site.run(port, "python/venv/bin/python python/frames.py");
        }
    }

    #[test]
    fn psycopg2() {
        check_python("psycopg2");
    }

    #[test]
    fn asyncpg() {
        check_python("asyncpg");
    }

    #[test]
    fn psqlodbc() {
        check_python("odbc");
    }

    #[test]
    fn node_postgres() {
        check_javascript(&["pg"]);
    }

    #[test]
    fn postgres_js() {
        check_javascript(&["postgres", "postgres3"]);
    }

    #[test]
    fn pgjdbc() {
        let site = Site::start(3);
        site.run(PROXY_PORT, "javac -Xlint:all,-path -Werror -d . $CLIENTS/Driver.java");
        check_driver(&site, "java -cp $CLASSPATH:. -Duser.timezone=Asia/Tokyo Driver");
    }

    #[test]
    fn pgx() {
        check_go("pgx");
    }

    #[test]
    fn lib_pq() {
        check_go("pq");
    }
}
