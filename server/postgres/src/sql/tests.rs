use proptest::prelude::*;

use super::*;
use crate::error::Code;
use crate::values::Type;

/// Infers with a schema in which a column's first letter tells its type, and `t` has the columns `i` and `s`.
fn infer(sql: &str, work: impl Fn(&Inference<'_>) -> Vec<Option<Type>>) -> String {
    let mut inference = Inference::new(sql);
    loop {
        let (types, mut probes) = (work(&inference), inference.take_probes());
        if probes.is_empty() {
            return Vec::from_iter(types.iter().map(|it| it.map_or("?", Type::name))).join(" ");
        }
        while let Some(probe) = probes.pop() {
            let names = if probe.columns == ["*"] { vec!["i", "s"] } else { probe.columns.clone() };
            let of = |name: &&str| match name.rsplit('.').next()?.as_bytes() {
                b"i" => Some(Some(Type::Int8)),
                b"r" => Some(Some(Type::Float8)),
                b"s" => Some(Some(Type::Text)),
                b"u" => Some(None),
                _ => None,
            };
            let types = inference
                .query(&probe)
                .contains("FROM t")
                .then(|| names.iter().map(of).collect())
                .flatten();
            probes.extend(inference.answer(probe, types));
        }
    }
}

fn columns(count: usize) -> Vec<quorate_sql::Column> {
    table(&vec![("c", ""); count], Vec::new()).columns
}

#[test]
fn parameter_has_a_type_only_if_the_statement_tells_it() {
    for (sql, expected) in [
        ("INSERT INTO t VALUES ($1, $2), ($3, upper($4))", "int8 text int8 text"),
        ("INSERT INTO t VALUES ($1)", "?"),
        ("INSERT OR REPLACE INTO t AS a (s, u, r) VALUES ($2, $3, $1)", "float8 text ?"),
        ("INSERT INTO t(s, i) SELECT $1, $2 WHERE $3 IS NULL", "text int8 ?"),
        (
            "INSERT INTO t(i) VALUES (1) ON CONFLICT (i) DO UPDATE SET s = $1 WHERE excluded.r > $2",
            "text float8",
        ),
        ("UPDATE OR IGNORE t SET s = $1, i = i + $2 WHERE $3 <= t.r", "text numeric float8"),
        (
            "DELETE FROM t WHERE i NOT IN ($1, $2) OR r BETWEEN $3 AND $4 RETURNING s = $5",
            "int8 int8 float8 float8 text",
        ),
        (
            "SELECT * FROM t WHERE s LIKE $1 AND length(s) IS NOT $2 LIMIT $3 OFFSET $4",
            "text int8 int8 int8",
        ),
        ("SELECT CAST($1 AS REAL), $2 || 'x', $3, coalesce($4, i) FROM t", "float8 text ? int8"),
        ("SELECT * FROM t WHERE $1 IS NULL OR s = $1 OR i = $2 OR s = $2", "text ?"),
        (
            "SELECT date($1) FROM t WHERE datetime(s) > $2 AND date(s) = $3",
            "timestamptz timestamptz date",
        ),
        ("SELECT (i + $1) / 2 FROM t WHERE i = $2", "? int8"),
        ("SELECT (SELECT 1 FROM other WHERE s = $1) FROM t", "text"),
        ("SELECT (SELECT count(*) AS s FROM other HAVING s > $1) FROM t", "?"),
        ("SELECT * FROM t, (SELECT 1 UNION SELECT 'a') WHERE i = $1", "?"),
        ("SELECT * FROM t WHERE u = $1 OR CASE WHEN u THEN i ELSE 2.5 END > $2", "? float8"),
    ] {
        let (sql, count) = (rewrite(sql).unwrap(), expected.split(' ').count());
        assert_eq!(infer(&sql, |it| it.parameters(count)), expected, "{sql}");
    }
}

#[test]
fn result_has_the_type_of_its_expression() {
    for (sql, expected) in [
        (
            "SELECT 1, -1.5e-3 x, 'a' AS b, x'00', NULL, i > 1 FROM t",
            "int8 float8 text bytea ? bool",
        ),
        (
            "SELECT DISTINCT count(*), sum(i), sum(r) total, sum(u), max(s), avg(i) OVER w FROM t",
            "int8 int8 float8 numeric text float8",
        ),
        (
            "SELECT i + 1, i * r, u - 1, s || 1, s ->> 'a', (SELECT min(r) FROM t) FROM t",
            "int8 float8 numeric text ? float8",
        ),
        ("SELECT 1, *, 'a' FROM t", "int8 ? ? text"),
        ("WITH c AS (SELECT 1) UPDATE t SET i = 1 RETURNING i + 1, CAST(i AS TEXT)", "int8 text"),
    ] {
        assert_eq!(
            infer(sql, |it| it.results(&columns(expected.split(' ').count()))),
            expected,
            "{sql}"
        );
    }
}

#[test]
fn literals_of_drivers_become_those_of_sqlite() {
    for (sql, expected) in [
        ("SELECT $2, $1, '$1', \"$1\", a$1 -- $1", "SELECT ?2, ?1, '$1', \"$1\", a$1 -- $1"),
        (r"SELECT E'a\\\';''\né\x41\101', 'it''s', 'a\'", "SELECT 'a\\'';''\néAA', 'it''s', 'a\\'"),
        (
            r"VALUES('\x00ff'::bytea,1-'-5'::int,'-Infinity'::float)",
            "VALUES( X'00ff',1-(-5),(-1e999))",
        ),
        (
            "SELECT '2026-12-31T10:00:00+01:00'::timestamptz, '{1}'::int[]",
            "SELECT '2026-12-31 09:00:00', '{1}'::int[]",
        ),
    ] {
        assert_eq!(rewrite(sql).as_deref(), Ok(expected));
    }
    for sql in [
        "SELECT $1::int",
        "SELECT ?",
        "SELECT :a",
        "SELECT @a",
        "SELECT $$a$$",
        "SELECT $0",
        "SELECT E'a\\'",
    ] {
        assert!(rewrite(sql).is_err(), "{sql}");
    }
}

#[test]
fn dialect_that_sqlite_would_misread_is_refused() {
    for sql in [
        "CREATE TABLE t (id SERIAL PRIMARY KEY)",
        "SELECT CAST('2026-12-31' AS DATE)",
        "LISTEN x",
        "SET LOCAL a = 1",
    ] {
        assert_eq!(Command::parse(sql).unwrap_err().code, Code::UNSUPPORTED, "{sql}");
    }
    for sql in
        ["CREATE TABLE t (serial TEXT, a, serial2)", "SELECT CAST(a AS BLOB), a AS date FROM t"]
    {
        assert!(matches!(Command::parse(sql), Ok(Command::Sql(_))), "{sql}");
    }
}

#[test]
fn body_of_a_split_trigger_never_runs_by_itself() {
    const START: &str = "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT CASE WHEN 1 THEN 2 END;";
    let mut trigger = SplitTrigger::default();
    for part in [START, "DELETE FROM t -- a comment"] {
        assert_eq!(trigger.join(part), Ok(None));
    }
    let whole = trigger.join("END;").unwrap().unwrap();
    assert_eq!(whole.replace('\n', ""), format!("{START}DELETE FROM t -- a comment;END;"));

    for last in ["END", "ROLLBACK"] {
        assert_eq!(trigger.join(START), Ok(None));
        assert!(trigger.check_finished().is_err());
        trigger.fail();
        assert!(trigger.join("DELETE FROM t").is_err());
        assert_eq!(trigger.join(last).is_err(), last == "END");
        assert_eq!(trigger.join("DELETE FROM t"), Ok(Some("DELETE FROM t".into())));
    }
}

const WORDS: &str = "select insert into update set delete from where values with as on conflict returning union case when then else end \
    ( ( ) ) , . * + = is not in between and cast coalesce sum over t i $1 $2 1 1e x 'a' E' :: copy to stdin stdout show begin";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn any_text_has_a_meaning_or_an_error(words in prop::collection::vec(prop::sample::select(Vec::from_iter(WORDS.split(' '))), 0..14), noise: String) {
        for text in [words.join(" "), words.concat(), noise].iter().filter_map(|it| rewrite(it).ok()) {
            if let Ok(Command::Sql(sql)) = Command::parse(&text) {
                let count = sql.parameters.len();
                prop_assert_eq!(infer(&text, |it| it.parameters(count)).split_whitespace().count(), count);
                infer(&text, |it| it.results(&columns(2)));
            }
        }
    }
}
