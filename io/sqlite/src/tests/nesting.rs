//! Statements and schemas whose depths multiply. A failure of these tests is a stack overflow.

use super::*;
use crate::ffi::stack::TOO_DEEP;

/// Runs `test` on a thread like those of a node.
fn on_worker(test: impl FnOnce() + Send + 'static) {
    crate::task::sql_thread("test").spawn(test).unwrap().join().unwrap();
}

/// A query of `count` chained common table expressions, each of which computes `column` from `a`.
fn chained_query(count: usize, column: &str) -> String {
    let link = |n: usize| format!(", c{n}(a) AS (SELECT {column} FROM c{})", n - 1);
    let links: String = (1..=count).map(link).collect();
    format!("WITH c0(a) AS (SELECT a FROM t){links} SELECT a FROM c{count}")
}

/// `count` statements from `template`, in which `@` is the statement's number and `#` the one before.
fn chain(count: usize, template: &str) -> Vec<String> {
    let link = |n: usize| template.replace('@', &n.to_string()).replace('#', &(n - 1).to_string());
    (1..=count).map(link).collect()
}

fn run_all(copies: &mut Copies, statements: &[String]) {
    copies.run(&Vec::from_iter(statements.iter().map(String::as_str)));
}

fn with_one_row() -> Copies {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "INSERT INTO t VALUES(0)",
        "CREATE VIEW v0 AS SELECT a FROM t",
    ]);
    // The stack must end these statements, however slow the machine is.
    copies.limits.time_ms = 600_000;
    copies
}

#[test]
fn chained_expressions_get_their_result() {
    on_worker(|| {
        let (mut copies, sql) =
            (with_one_row(), chained_query(8, &format!("a{}", "+1".repeat(500))));
        assert_eq!(query(&copies.follower, &sql), [[int(4_000)]]);
        assert_eq!(copies.run(&[&sql])[0].rows, [[int(4_000)]]);
    });
}

#[test]
fn expansion_of_views_ends_at_the_time_limit() {
    on_worker(|| {
        let mut copies = with_one_row();
        let view = format!("CREATE VIEW v@ AS SELECT a{} AS a FROM v#", "+1".repeat(200));
        run_all(&mut copies, &chain(200, &view));
        copies.limits.time_ms = 50;
        copies.rejects(&["INSERT INTO t SELECT a FROM v200"], SqlErrorKind::Timeout, "timed out");
    });
}

fn nested(open: &str, inner: &str, close: &str, depth: usize) -> String {
    format!("{}{inner}{}", open.repeat(depth), close.repeat(depth))
}

/// Queries whose expressions are too deep once their common table expressions are expanded.
fn too_deep_queries() -> [String; 5] {
    let columns = [
        format!("a{}", "+1".repeat(900)),
        format!("a{}", " OR random()".repeat(900)),
        nested("abs(", "a", ")", 400),
        nested("random()+(", "a", ")", 600),
        nested("CASE WHEN ", "a", " THEN 1 END", 300),
    ];
    columns.map(|column| chained_query(45, &column))
}

/// Runs `test` on a node's stack, and on a smaller one. An application's thread may have such a
/// stack, and the limits follow it.
fn on_each_stack(test: fn()) {
    on_worker(test);
    std::thread::Builder::new().stack_size(2 << 20).spawn(test).unwrap().join().unwrap();
}

fn assert_result_or_error(copies: &Copies, sql: &str) {
    let outcome = copies.follower.reader().unwrap().query(&transaction(&[sql]), &copies.limits);
    if let Err(error) = outcome.unwrap().1.result {
        assert_eq!(error.kind, SqlErrorKind::Statement, "{error}: {}", &sql[..80]);
    }
}

#[test]
fn deep_conditions_get_their_result_or_an_error() {
    on_each_stack(|| {
        let copies = with_one_row();
        for sql in too_deep_queries() {
            assert_result_or_error(&copies, &(sql + " WHERE a"));
        }
    });
}

#[test]
fn nesting_of_any_kind_gets_its_result_or_an_error() {
    on_each_stack(|| {
        let mut copies = with_one_row();
        copies.run(&[
            "CREATE VIRTUAL TABLE f5 USING fts5(a)",
            "CREATE VIRTUAL TABLE f4 USING fts4(a)",
        ]);
        let compound = format!("a FROM t{} UNION ALL SELECT a", " UNION SELECT 1".repeat(3));
        let others = [
            chained_query(900, &compound),
            format!("SELECT {}", nested("(SELECT ", "1", ")", 100_000)),
            format!("SELECT json('{}')", nested("[", "1", "]", 100_000)),
            format!("SELECT json_set('{{}}', '${}', 1)", ".a".repeat(100_000)),
            format!("SELECT 'a' REGEXP '{}'", nested("(", "a", ")", 5_000)),
            format!("SELECT '{0}' LIKE '{1}b'", "a".repeat(1_000), "%a".repeat(1_000)),
            format!("SELECT * FROM f5('{}')", nested("(a NOT ", "b", ")", 100_000)),
            format!("SELECT * FROM f4 WHERE a MATCH '{}'", nested("(a NOT ", "b", ")", 100_000)),
        ];
        let too_deep = too_deep_queries();
        too_deep.iter().chain(&others).for_each(|sql| assert_result_or_error(&copies, sql));
        let insert = format!("INSERT INTO t {}", too_deep[0]);
        copies.rejects(&[&insert], SqlErrorKind::Statement, TOO_DEEP);
        let porters = "porter ".repeat(500_000);
        copies.refused(&[&format!("CREATE VIRTUAL TABLE p USING fts5(a, tokenize = '{porters}')")]);
        copies.run(&["INSERT INTO t VALUES(1)"]);
        copies.finish();
    });
}

#[test]
fn view_that_is_too_deep_fails_only_its_own_queries() {
    on_worker(|| {
        let (open, close) = ("1+(".repeat(600), ")".repeat(600));
        for (count, select) in [
            (45, format!("SELECT a{} AS a FROM v#", "+1".repeat(900))),
            (300, format!("SELECT {open}(SELECT a FROM v#){close} AS a")),
        ] {
            let mut copies = with_one_row();
            run_all(&mut copies, &chain(count, &format!("CREATE VIEW v@ AS {select}")));
            copies.rejects(
                &[&format!("SELECT * FROM v{count}")],
                SqlErrorKind::Statement,
                TOO_DEEP,
            );
            reopen(&mut copies.owner);
            reopen(&mut copies.follower);
            copies.run(&[
                "CREATE TABLE u(a)",
                "INSERT INTO u VALUES(1)",
                "INSERT INTO t VALUES(1)",
            ]);
            copies.swap();
            copies.run(&[&format!("DROP VIEW v{count}")]);
        }
    });
}

#[test]
fn generated_columns_that_are_too_deep_are_refused() {
    on_worker(|| {
        let mut copies = with_one_row();
        let table = |count| {
            let columns = chain(count, &format!("c@ AS (c#{})", "+1".repeat(500))).join(", ");
            format!("CREATE TABLE g(c0, {columns}, UNIQUE(c{count}))")
        };
        copies.rejects(&[&table(200)], SqlErrorKind::Statement, TOO_DEEP);
        copies.run(&[&table(4), "INSERT INTO g VALUES(1)", "UPDATE g SET c0 = 2"]);
        assert_eq!(query(&copies.follower, "SELECT c4 FROM g"), [[int(2_002)]]);
        copies.finish();
    });
}

/// Each level compiles the next one from within a deep expression or a statement of its own.
#[test]
fn chains_of_triggers_cascades_and_virtual_tables_end_in_an_error() {
    on_worker(|| {
        let script = |first: &str, link: &str| first.to_owned() + &chain(1_100, link).concat();
        let triggers = script(
            "CREATE TABLE t0(a);",
            "CREATE TABLE t@(a); CREATE TRIGGER g@ AFTER INSERT ON t# BEGIN INSERT INTO t@ VALUES(1); END;",
        );
        let cascades = script(
            "CREATE TABLE t0(a PRIMARY KEY);",
            "CREATE TABLE t@(a PRIMARY KEY REFERENCES t# ON DELETE CASCADE);",
        );
        for (script, sql) in [(triggers, "INSERT INTO t0 VALUES(1)"), (cascades, "DELETE FROM t0")]
        {
            let mut copies = Copies::restored(&format!("BEGIN; {script} COMMIT"));
            copies.rejects(&[sql], SqlErrorKind::Statement, "deep");
        }
        let mut copies = Copies::new();
        copies.run(&[
            "CREATE VIEW v AS SELECT 1 AS rowid, 'a' AS a",
            "CREATE VIRTUAL TABLE f USING fts4(a, content=v)",
            "DROP VIEW v",
            "CREATE VIEW v AS SELECT rowid, a FROM f",
        ]);
        assert!(read(&copies.follower, &["SELECT * FROM f"]).is_err());
    });
}

#[test]
fn statement_whose_tokens_would_be_listed_is_limited() {
    let mut copies = with_one_row();
    let commas = ",".repeat(1_000_001);
    for start in ["ALTER TABLE t", "SAVEPOINT", "SELECT * FROM sqlite_schema"] {
        copies.rejects(&[&format!("{start} {commas}")], TooLarge, "tokens");
    }
    copies.run(&[&format!("SELECT 'price_list'{}", "/**/".repeat(1_000_001))]);
}

#[test]
fn small_thread_of_an_application_runs_no_local_read() {
    let has_room = |bytes: usize| {
        let thread = std::thread::Builder::new().stack_size(bytes);
        thread.spawn(crate::ffi::stack::has_room).unwrap().join().unwrap()
    };
    assert!(!has_room(256 << 10) && has_room(1 << 20));
}
