//! An application's functions, options and authorizer, on connections that other clients share.

use std::sync::Arc;

use quorate_sql::application::{
    Answers, Application, Callbacks, Definitions, Feature, Function, Operand,
};
use quorate_sql::{ConnectionState, Statement};

use super::*;
use crate::files::open::{ConnectionRole, connect};

/// `lower` returns 7 and `rows` the size of its group. `same` returns its argument, and so does `effect`, which is
/// not deterministic. The time zone is nine hours ahead.
fn definitions() -> Definitions {
    let function = |name: &str| Function {
        name: name.to_owned(),
        arity: None,
        flags: if name == "effect" { 0 } else { Function::DETERMINISTIC },
        is_aggregate: name == "rows",
        is_fallback: name == "upper",
    };
    let functions = ["lower", "upper", "same", "rows", "effect", Function::UTC_OFFSET];
    let functions = functions.map(function).to_vec();
    Definitions { functions, collations: vec!["rtrim".into()], modules: vec!["json_each".into()] }
}

fn request(statement: Statement, callbacks: Callbacks) -> Work {
    let mut request = Work::new(vec![Statement { callbacks: Some(callbacks.into()), ..statement }]);
    let application =
        Application::new(&definitions(), Feature::QuotedStringsInDml as u8, [].into())
            .map(Arc::new);
    request.state = Some(ConnectionState { application, ..ConnectionState::default() });
    request
}

/// Sends `sql` until it lacks no answer, which must take at most ten passes.
fn converge(sql: &str, mut send: impl FnMut(Work) -> SqlResult) -> Result<Vec<Value>, SqlError> {
    let mut answers = Answers::default();
    for _ in 0..10 {
        let callbacks = Callbacks { answers: Some(answers.clone()), authorized: None };
        let calls = match send(request(Statement::new(sql), callbacks)) {
            Err(SqlError { missing: Some(calls), .. }) => calls.0,
            result => return Ok(result?.remove(0).rows.concat()),
        };
        for call in calls {
            let value = match (call.name.as_str(), call.rows().unwrap()) {
                ("same", rows) => rows[0][0].value.clone(),
                ("rows", rows) => int(rows.len().try_into().unwrap()),
                (Function::UTC_OFFSET, _) => int(9 * 3600),
                _ => int(7),
            };
            answers.results.insert(call.key(), vec![Operand { value, subtype: 0 }]);
        }
    }
    panic!("{sql} takes too many passes");
}

fn run(copies: &mut Copies, sql: &str) -> Result<Vec<Value>, SqlError> {
    converge(sql, |request| copies.batch(&[request]).remove(0))
}

#[test]
fn function_takes_precedence_for_its_own_client_only() {
    let mut copies = Copies::with(&[
        "CREATE VIEW v AS SELECT lower('A'), upper('b')",
        "CREATE TABLE t(a NOT NULL DEFAULT (same(random())))",
    ]);
    for _ in 0..2 {
        assert_eq!(copies.run(&["SELECT * FROM v"])[0].rows, [[text("a"), text("B")]]);
        assert_eq!(run(&mut copies, "SELECT * FROM v").unwrap(), [int(7), text("B")]);
        copies.run(&["SELECT \"x\""]);
        assert!(run(&mut copies, "SELECT \"x\"").unwrap_err().message.contains("no such column"));
    }
    run(&mut copies, "INSERT INTO t DEFAULT VALUES").unwrap();
    run(&mut copies, "CREATE TABLE u AS SELECT same(a) AS a FROM t").unwrap();
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM t NATURAL JOIN u"), [[int(1)]]);
    copies.finish();
}

#[test]
fn aggregate_gets_each_complete_group() {
    let mut copies = Copies::new();
    let groups = "SELECT rows(same(value)) FROM generate_series(1, 5) GROUP BY value % 2";
    assert_eq!(run(&mut copies, groups).unwrap(), [int(2), int(3)]);
    assert_eq!(run(&mut copies, "SELECT rows() WHERE 0").unwrap(), [int(0)]);
    let failing = Statement::new("SELECT rows(json(column1)) FROM (VALUES (1), ('x'))");
    let error = copies.batch(&[request(failing, Callbacks::default())]).remove(0).unwrap_err();
    assert_eq!(error.message, "malformed JSON");
}

#[test]
fn function_never_meets_an_index_a_generated_column_or_a_check() {
    let mut copies = Copies::with(&[
        "CREATE TABLE i(a)",
        "CREATE INDEX full ON i(lower(a))",
        "CREATE TABLE p(a)",
        "CREATE INDEX partial ON p(a) WHERE lower(a) = 7",
        "CREATE TABLE g(a, b AS (lower(a)))",
        "CREATE TABLE c(a CHECK (a > lower('A')))",
        "INSERT INTO i VALUES('A')",
        "INSERT INTO p VALUES('A')",
    ]);
    for table in ["i", "p"] {
        let found = run(
            &mut copies,
            &format!("SELECT lower(a) FROM {table} WHERE lower(a) = 7 AND a > ''"),
        );
        assert_eq!(found.unwrap(), [int(7)]);
    }
    let inserts = ["i", "p", "g", "c"].map(|table| format!("INSERT INTO {table}(a) VALUES('b')"));
    let others = [
        "DELETE FROM i WHERE a",
        "REINDEX",
        "SELECT b FROM g",
        "CREATE INDEX x ON c(lower(a))",
        "CREATE TABLE x(a CHECK (lower(a)))",
    ];
    for sql in inserts.iter().map(String::as_str).chain(others) {
        assert_kind(&run(&mut copies, sql).expect_err(sql), Unsupported, "function lower");
    }
    copies.finish();
}

#[test]
fn collation_or_module_of_the_application_is_refused_by_name() {
    let mut copies = Copies::with(&["CREATE TABLE t(a COLLATE rtrim)"]);
    for (sql, name) in
        [("SELECT 1 FROM t WHERE a = 'x'", "rtrim"), ("SELECT 1 FROM json_each(1)", "json_each")]
    {
        copies.run(&[sql]);
        assert_kind(&run(&mut copies, sql).expect_err(sql), Unsupported, name);
    }
}

#[test]
fn placeholder_ends_neither_the_transaction_nor_the_pass() {
    let mut copies = Copies::with(&["CREATE TABLE t(a NOT NULL UNIQUE, b CHECK (b NOT NULL))"]);
    copies.begin();
    for rows in [
        "SELECT same(value), json_object(same(''||value), 0) IS 0 FROM generate_series(1, 1000)",
        "VALUES(same(-1), same(-2))",
    ] {
        let step = |request| copies.owner.step(&request).unwrap().outcome.result;
        converge(&format!("INSERT OR ROLLBACK INTO t {rows}"), step).unwrap();
    }
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM t"), [[int(1001)]]);
}

#[test]
fn placeholder_never_drives_a_loop() {
    let sum = "WITH RECURSIVE n(i, stop) AS (SELECT same(1), same(5) UNION ALL \
               SELECT i + 1, stop FROM n WHERE stop IS NULL OR i < stop) SELECT sum(i) FROM n";
    assert_eq!(run(&mut Copies::new(), sum).unwrap(), [int(15)]);
}

#[test]
fn query_returns_its_new_rows_before_a_call_with_effects() {
    let copies = Copies::new();
    let mut reader = copies.owner.reader().unwrap();
    let sql = "SELECT iif(value % 3, value, effect(value)) FROM generate_series(1, 7)";
    let (mut answers, mut parts) = (Answers::default(), Vec::new());
    for seen in [0, 2, 5] {
        answers.rows_seen = Some(seen);
        let callbacks = Callbacks { answers: Some(answers.clone()), authorized: None };
        let request = request(Statement::new(sql), callbacks);
        let rows = reader.query(&request, &default_limits()).unwrap().1.result.unwrap().remove(0);
        for call in rows.missing.iter().flat_map(|it| &it.0) {
            answers.results.insert(call.key(), call.rows().unwrap().remove(0));
        }
        parts.push((rows.rows.concat(), rows.missing.is_some()));
    }
    let part = |values: &[i64], is_partial| (values.iter().copied().map(int).collect(), is_partial);
    assert_eq!(parts, [part(&[1, 2], true), part(&[3, 4, 5], true), part(&[6, 7], false)]);
}

#[test]
fn local_time_is_the_applications() {
    let sql = "SELECT time('2020-01-01', 'localtime'), time('2020-01-01', 'utc'), \
               count(time(value, 'unixepoch', 'localtime')) FROM generate_series(1, 1000)";
    let found = run(&mut Copies::new(), sql).unwrap();
    assert_eq!(found, [text("09:00:00"), text("15:00:00"), int(1000)]);
}

#[test]
fn lowered_limits_hold_for_their_own_client_only() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a, b, c, a_column_whose_name_is_longer_than_the_limit DEFAULT 1)",
        "INSERT INTO t(a) VALUES(1)",
        &format!("ALTER TABLE t ADD added DEFAULT '{}'", "x".repeat(99)),
    ]);
    for (number, value, sql) in [
        (0, 0, "SELECT length(hex(zeroblob(50)))"),
        (0, 40, "UPDATE t SET a = zeroblob(50)"),
        (0, 30, "SELECT * FROM t"),
        (2, 3, "SELECT * FROM t"),
        (5, 10, "UPDATE t SET a = (SELECT count(*) FROM t, t, t, t, t, t, t, t, t, t, t, t)"),
    ] {
        let mut limited = Work::new(vec![Statement::new(sql)]);
        let application = Application::new(&Definitions::default(), 0, [(number, value)].into());
        let application = application.map(Arc::new);
        limited.state = Some(ConnectionState { application, ..ConnectionState::default() });
        let results = copies.batch(&[limited, Work::new(vec![Statement::new(sql)])]);
        assert!(results[0].is_err() && results[1].is_ok(), "{sql}: {results:?}");
    }
    copies.finish();
}

#[test]
fn statement_needs_only_the_actions_that_were_authorized() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let (mut reader, sql) = (copies.owner.reader().unwrap(), "SELECT * FROM t");
    let mut send = |statement, authorized| {
        let request = request(statement, Callbacks { answers: None, authorized: Some(authorized) });
        reader.query(&request, &default_limits()).unwrap().1.result
    };
    let actions =
        send(Statement::described(sql), Vec::new()).unwrap().remove(0).description.unwrap().actions;
    assert_eq!(Vec::from_iter(actions.iter().map(|it| it.code)), [21, 20]);
    let mut keys = Vec::from_iter(actions.iter().map(|it| it.key()));
    keys.sort_unstable();
    send(Statement::new(sql), keys.clone()).unwrap();
    copies.run(&["ALTER TABLE t ADD secret"]);
    assert_eq!(send(Statement::new(sql), keys).unwrap_err().code, rusqlite::ffi::SQLITE_SCHEMA);
}

#[test]
fn limits_that_clients_report_are_the_engines() {
    use rusqlite::limits::Limit as L;
    #[rustfmt::skip]
    let all = [
        L::SQLITE_LIMIT_LENGTH, L::SQLITE_LIMIT_SQL_LENGTH, L::SQLITE_LIMIT_COLUMN, L::SQLITE_LIMIT_EXPR_DEPTH,
        L::SQLITE_LIMIT_COMPOUND_SELECT, L::SQLITE_LIMIT_VDBE_OP, L::SQLITE_LIMIT_FUNCTION_ARG,
        L::SQLITE_LIMIT_ATTACHED, L::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, L::SQLITE_LIMIT_VARIABLE_NUMBER,
        L::SQLITE_LIMIT_TRIGGER_DEPTH, L::SQLITE_LIMIT_WORKER_THREADS,
    ];
    let conn = connect(":memory:".as_ref(), ConnectionRole::Executor).unwrap();
    assert_eq!(all.map(|it| conn.limit(it).unwrap()), quorate_sql::limits::SQLITE_LIMITS);
}

#[test]
#[cfg(target_os = "linux")]
fn clients_know_the_version_and_the_compile_options() {
    use quorate_sql::limits::{SQLITE_OPTIONS, SQLITE_VERSION};
    let (text, number) = SQLITE_VERSION;
    assert_eq!((text.to_str().unwrap(), number), (rusqlite::version(), rusqlite::version_number()));
    let conn = rusqlite::Connection::open_in_memory().unwrap();
    let mut options: Vec<String> = Vec::new();
    conn.pragma_query(None, "compile_options", |row| row.get(0).map(|it| options.push(it)))
        .unwrap();
    // The last two come with the feature `sqlite-debug`.
    let of_build = ["ATOMIC", "COMPILER", "DEBUG", "ENABLE_EXPLAIN_COMMENTS"];
    options.retain(|it| !of_build.iter().any(|start| it.starts_with(start)));
    assert_eq!(options, Vec::from_iter(SQLITE_OPTIONS.iter().map(|it| it.to_str().unwrap())));
}
