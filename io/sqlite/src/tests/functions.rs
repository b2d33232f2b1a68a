//! The replacement SQL functions match SQLite's built-in ones and run in bounded time.

use std::time::Duration;

use proptest::prelude::*;
use rusqlite::Connection;

use super::*;
use crate::ffi::functions;

const CALLS: [&str; 6] = [
    "instr(?1, ?2)",
    "replace(?1, ?2, ?3)",
    "trim(?1, ?2)",
    "ltrim(?1, ?2)",
    "rtrim(?1, ?2)",
    "unhex(?1, ?2)",
];

/// Two connections: one with SQLite's built-in functions and one with the replacements.
fn connections(encoding: &str) -> [Connection; 2] {
    let open = || {
        let conn = open_plain(":memory:");
        conn.execute_batch(&format!("PRAGMA encoding = '{encoding}'; CREATE TABLE t(a)")).unwrap();
        conn
    };
    let replaced = open();
    functions::install(&replaced).unwrap();
    [open(), replaced]
}

/// Texts over a small alphabet, so that matches are likely, with multi-byte and truncated
/// characters.
fn bytes() -> impl Strategy<Value = Vec<u8>> {
    let part = prop::sample::select(vec![
        &b"a"[..],
        b"a",
        b"b",
        b" ",
        b"3",
        b"F",
        "\u{e9}".as_bytes(),
        "\u{20ac}".as_bytes(),
        "\u{20ad}".as_bytes(),
        "\u{1f600}".as_bytes(),
        b"\xc3",
        b"\xa9",
        b"\xe2\x82",
        b"\xff",
        b"\0",
    ]);
    let parts = prop::collection::vec(part, 0..8).prop_map(|parts| parts.concat());
    // Runs of continuation bytes that are longer than any valid character.
    let broken = prop::sample::select(vec![b'a', 0x80, 0x80, 0x81, 0xf0]);
    prop_oneof![4 => parts, 1 => prop::collection::vec(broken, 0..9)]
}

/// A value as an SQL literal.
fn value() -> impl Strategy<Value = String> {
    let hex = |bytes: Vec<u8>| -> String {
        format!("x'{}'", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    };
    prop_oneof![
        8 => bytes().prop_map(move |bytes| format!("CAST({} AS TEXT)", hex(bytes))),
        3 => bytes().prop_map(hex),
        1 => Just("NULL".to_owned()),
        1 => (-30_i64..400).prop_map(|number| number.to_string()),
        1 => (-30_i32..40).prop_map(|number| format!("{:?}", f64::from(number) / 8.0)),
    ]
}

/// Evaluates each of [`CALLS`] on three literals, with SQLite's functions and with their replacements.
fn assert_replacements_match([first, second, third]: [&str; 3], encoding: &str) {
    let [builtin, replaced] = connections(encoding);
    for call in CALLS {
        // Also read the argument types afterwards, since a call must not change them.
        let sql = format!(
            "SELECT quote(CAST({call} AS BLOB)) || typeof({call}) || typeof(?1) || typeof(?2)
               FROM (SELECT {first} AS a, {second} AS b, {third} AS c)"
        );
        let sql = sql.replace("?1", "a").replace("?2", "b").replace("?3", "c");
        let evaluate = |conn: &Connection| conn.query_row(&sql, [], |row| row.get::<_, String>(0));
        assert_eq!(evaluate(&builtin), evaluate(&replaced), "{sql}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn replacement_functions_match_sqlite(
        values in prop::array::uniform3(value()),
        encoding in prop::sample::select(vec!["UTF-8", "UTF-8", "UTF-16le"]),
    ) {
        assert_replacements_match(values.each_ref().map(String::as_str), encoding);
    }
}

#[test]
fn replacement_functions_match_sqlite_on_stray_bytes() {
    let empty = "CAST(x'' AS TEXT)";
    // A BLOB of half a character.
    assert_replacements_match(["CAST(x'6161' AS TEXT)", "x'61'", empty], "UTF-16le");
    // A character of four bytes, followed by one more continuation byte.
    let overlong = "CAST(x'f09f9880a9' AS TEXT)";
    assert_replacements_match([overlong, overlong, empty], "UTF-8");
}

#[test]
fn replacement_functions_work_in_schema_expressions() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a TEXT CHECK (instr(a, '@') > 1),
           b GENERATED ALWAYS AS (replace(a, '@', ' at ')) STORED,
           c GENERATED ALWAYS AS (trim(a, 'xy')) VIRTUAL)",
        "CREATE UNIQUE INDEX i ON t(rtrim(a, 'x')) WHERE instr(a, 'q') = 0",
        "INSERT INTO t(a) VALUES('x@yx')",
    ]);
    let row = [text("x@yx"), text("x at yx"), text("@")];
    assert_eq!(query(&copies.follower, "SELECT * FROM t"), [row]);
    copies.rejects(&["INSERT INTO t(a) VALUES('x')"], Constraint, "");
    // Other programs that open the file use SQLite's built-in functions.
    let plain = open_plain(copies.owner.path());
    let query_sql = "SELECT count(*) FROM t WHERE rtrim(a, 'x') = 'x@y' AND instr(a, 'q') = 0";
    assert_eq!(plain.query_row(query_sql, [], |row| row.get(0)), Ok(1));
    assert_eq!(plain.query_row("PRAGMA integrity_check", [], |r| r.get(0)), Ok("ok".to_owned()));
    drop(plain);
    copies.finish();
}

/// SQLite's built-in functions take minutes for most of these, the replacements at most a second.
#[test]
fn no_sql_function_greatly_exceeds_the_time_limit() {
    let mut copies = Copies::new();
    // The assertion below bounds the time. The default limit would fail on a loaded machine.
    let limit = Duration::from_millis(copies.limits.time_ms * 6);
    copies.limits.time_ms *= 6;
    let repeated = |letter: char| format!("replace(hex(zeroblob(1000000)), '0', '{letter}')");
    for (call, expected) in [
        ("instr(x, substr(x, 1, 1000000) || 'b')", int(0)),
        ("instr(CAST(x AS BLOB), CAST(substr(x, 1, 1000000) || 'b' AS BLOB))", int(0)),
        ("length(replace(x, substr(x, 1, 1000000) || 'b', ''))", int(2_000_000)),
        ("length(trim(x, y || 'a'))", int(0)),
        ("length(unhex(x, y))", int(1_000_000)),
        ("length(unhex(replace(x, 'a', ' '), y || ' '))", int(0)),
        ("substr(x, 1, 250000) LIKE '%' || substr(x, 1, 1000) || 'b'", int(0)),
        ("substr(x, 1, 250000) GLOB '*' || substr(x, 1, 1000) || 'b'", int(0)),
    ] {
        let sql = format!(
            "WITH t(x, y) AS (SELECT {}, {}) SELECT {call} FROM t",
            repeated('a'),
            repeated('z')
        );
        let start = cpu_time();
        let rows = copies.run(&[&sql]);
        let elapsed = cpu_time() - start;
        assert_eq!(rows[0].rows, [[expected]], "{call}");
        eprintln!("{call}: {elapsed:?}");
        assert!(elapsed < limit, "{call}: {elapsed:?}");
    }
    let long = "SELECT 'a' LIKE printf('%.*c', 3000, 'a')";
    copies.rejects(&[long], SqlErrorKind::Statement, "too complex");
    copies.finish();
}

/// SQLite 3.40.1 nests the array in both cases. `docs/guide/sqlite-differences.md` shows this example.
#[test]
fn scalar_subquery_drops_the_json_subtype() {
    let copies = Copies::with(&["CREATE TABLE g(x)", "INSERT INTO g VALUES(1), (2)"]);
    let array = "(SELECT json_group_array(x) FROM g)";
    let sql = format!("SELECT json_object('t', {array}), json_object('t', json({array}))");
    assert_eq!(query(&copies.owner, &sql), [[text(r#"{"t":"[1,2]"}"#), text(r#"{"t":[1,2]}"#)]]);
}
