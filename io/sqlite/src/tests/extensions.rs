//! `REGEXP`, the percentile and vector functions, Geopoly and `dbstat`.

use super::*;

/// Checks an expression on the write path and on the read path.
#[track_caller]
pub(super) fn evaluates(copies: &mut Copies, expression: &str, expected: Value) {
    let (sql, expected) = (format!("SELECT {expression}"), [[expected]]);
    assert_eq!(copies.run(&[&sql])[0].rows, expected, "{sql}");
    assert_eq!(query(&copies.follower, &sql), expected, "{sql}");
}

#[track_caller]
pub(super) fn fails(copies: &mut Copies, expression: &str, message: &str) {
    copies.rejects(&[&format!("SELECT {expression}")], SqlErrorKind::Statement, message);
}

#[test]
fn regexp_matches_within_its_limits() {
    let mut copies = Copies::new();
    for (expression, expected) in [
        ("'ab' REGEXP '^a'", int(1)),
        ("regexp('^b', 'ab')", int(0)),
        ("'AB' REGEXP '(?i)b$'", int(1)),
        ("'é' REGEXP '^.$'", int(1)),
        (r"12 REGEXP '^\d{2}$'", int(1)),
        ("NULL REGEXP 'a'", Value::Null),
        ("'a' REGEXP NULL", Value::Null),
        ("hex(zeroblob(500)) REGEXP '^(0+)+1'", int(0)),
        ("sum('ab' REGEXP column1) FROM (VALUES ('a'), ('c'), ('b'))", int(2)),
    ] {
        evaluates(&mut copies, expression, expected);
    }
    fails(&mut copies, "'a' REGEXP '('", "invalid pattern");
    fails(&mut copies, "'a' REGEXP '(a{1000}){1000}'", "invalid pattern");
    fails(&mut copies, "hex(zeroblob(1000000)) REGEXP '0{1000}1'", "the limit for this pattern");
}

#[test]
fn percentile_functions_are_available() {
    let mut copies = Copies::new();
    let values = "FROM (VALUES (1), (2), (3), (10))";
    evaluates(&mut copies, &format!("median(column1) {values}"), Value::Real(2.5));
    evaluates(&mut copies, &format!("percentile(column1, 100) {values}"), Value::Real(10.0));
}

/// The expected values come from the npm package `libsql`.
#[test]
fn vector_functions_agree_with_libsql() {
    let mut copies = Copies::new();
    for (expression, expected) in [
        ("hex(vector(' [1, 2] '))", "0000803F00000040"),
        ("hex(vector64('[1,2]'))", "000000000000F03F000000000000004002"),
        ("hex(vector32(vector64('[1,2]')))", "0000803F00000040"),
        ("hex(vector(x'0000803f01'))", "0000803F"),
        ("hex(vector8('[1,-2,0.3]'))", "FF00C300C1C0403C000000C0000104"),
        ("hex(vector16('[0.9999,1e-5,65519,70000,-1e-9]'))", "003CA800FF7B007C008005"),
        ("hex(vectorb16('[1,-2,0.3]'))", "803F00C0993E06"),
        ("hex(vector1bit('[1,0,1,1,1,1,1,1,1]'))", "FD01001703"),
        ("vector_extract(vector8('[1,-2,0.3]'))", "[1,-2,0.294118]"),
        ("vector_extract(vector1bit('[1,-2,0.3]'))", "[1,-1,1]"),
        ("vector_extract(vector('[]'))", "[]"),
        ("vector_extract('[0.1,1e10,1234567,1e-7,-0]')", "[0.1,1e+10,1.23457e+06,1e-07,0]"),
        ("vector_extract('[1e5,0.0001,123456.5,1e39]')", "[100000,0.0001,123457,Inf]"),
        ("vector_extract(vector64('[3.14159265,-2.5e-5]'))", "[3.14159,-2.5e-05]"),
        ("typeof(vector_distance_cos('[0,0]', '[3,4]'))", "null"),
    ] {
        evaluates(&mut copies, expression, text(expected));
    }
    for (expression, expected) in [
        ("vector_distance_cos('[1,2]', '[3,4]')", 0.01613008975982666),
        ("vector_distance_cos(vector64('[1,2]'), vector64('[3,4]'))", 0.01613008975982666),
        ("vector_distance_cos('[0.1,0.7,0.33]', '[0.9,0.25,0.61]')", 0.46435436606407166),
        ("vector_distance_cos(vector1bit('[1,-2,0.3]'), vector1bit('[4,5,-0.7]'))", 2.0),
        ("vector_distance_l2(vector16('[1,-2,0.3]'), vector16('[4,5,-0.7]'))", 7.681177616119385),
        ("vector_distance_l2('[1,2]', '[3,5]')", 3.605551242828369),
    ] {
        evaluates(&mut copies, expression, Value::Real(expected));
    }
    for (expression, message) in [
        ("vector(NULL)", "vector: unexpected value type: got NULL, expected TEXT or BLOB"),
        ("vector('1')", "vector: must start with '['"),
        ("vector('[1')", "vector: must end with ']'"),
        ("vector('[1]x')", "vector: non-space symbols after closing ']' are forbidden"),
        ("vector('[1,]')", "vector: invalid float at position 1: ''"),
        ("vector('[inf]')", "vector: invalid float at position 0: 'inf'"),
        ("vector(x'0000803f09')", "vector: unexpected binary type: 9"),
        ("vector(x'0000803f02')", "must be divisible by 8 (excluding 'type'-byte): length=4"),
        ("vector_distance_cos('[1]', '[3,4]')", "must have the same length: 1 != 2"),
        ("vector_distance_l2('[1]', vector64('[3]'))", "must have the same type: 1 != 2"),
    ] {
        fails(&mut copies, expression, message);
    }
}

/// Added in turn to 4096², each 1 would be lost to rounding. Only the one in the same lane is.
#[test]
fn distances_add_their_terms_in_a_fixed_order() {
    let (a, b) = (format!("[4096{}]", ",1".repeat(31)), format!("[0{}]", ",0".repeat(31)));
    let expected = Value::Real((4096.0_f32 * 4096.0 + 30.0).sqrt().into());
    evaluates(&mut Copies::new(), &format!("vector_distance_l2('{a}', '{b}')"), expected);
}

#[test]
fn series_agree_with_libsql() {
    let mut copies = Copies::new();
    for (source, expected) in [
        ("generate_series('1', 3.7)", "[1,2,3]"),
        ("generate_series(10, 1, -4)", "[10,6,2]"),
        ("generate_series(1, 2, 0)", "[1,2]"),
        ("generate_series(3, 1)", "[]"),
        ("generate_series(1, NULL)", "[]"),
        ("generate_series(1 << 63, 1 << 63, -1)", "[-9223372036854775808]"),
        ("(SELECT * FROM generate_series(5) LIMIT 2)", "[5,6]"),
        ("(VALUES (1), (2)), generate_series(1, column1)", "[1,1,2]"),
    ] {
        evaluates(&mut copies, &format!("json_group_array(value) FROM {source}"), text(expected));
    }
    fails(&mut copies, "* FROM generate_series", "first argument");
    copies.run(&["CREATE TABLE t AS SELECT * FROM generate_series(1, 9)"]);
    copies.limits.time_ms = 50;
    copies.rejects(&["SELECT count(*) FROM generate_series(1, 1 << 62)"], Timeout, "timed out");
}

/// Up to SQLite 3.45, the trigram tokenizer stopped at a NUL.
#[test]
fn full_text_indexes_of_an_older_tokenizer_are_rebuilt_on_restore() {
    let table = |name| {
        format!(
            "CREATE VIRTUAL TABLE {name} USING fts5(body, tokenize=trigram);
             INSERT INTO {name} VALUES('head');
             UPDATE {name}_content SET c0 = 'head' || char(0) || 'tail';"
        )
    };
    let copies = Copies::restored(&["f", "g"].map(table).concat());
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM f('tail'), g('tail')"), [[int(1)]]);
}

#[test]
fn nearest_vectors_are_found_in_both_spellings() {
    let mut copies =
        Copies::with(&["CREATE TABLE v(id, e)", "INSERT INTO v VALUES(1, '[1,0]'), (2, '[0,1]')"]);
    for distance in [
        "vector_distance_cos(vector32(e), vector32('[0.1,0.9]'))",
        "vec_distance_cosine(e, '[0.1,0.9]')",
        "vec_distance_l2(vec_f32(e), '[0.1,0.9]')",
    ] {
        let sql = format!("SELECT id FROM v ORDER BY {distance}");
        assert_eq!(query(&copies.follower, &sql), [[int(2)], [int(1)]], "{sql}");
    }
    evaluates(&mut copies, "vector_distance_cos('[1,0]', '[0,1]')", Value::Real(1.0));
}

/// Schema changes that use optional functions and modules, given a table `t(a, e)`.
const EXTENDED_SCHEMA: [&str; 12] = [
    "CREATE TABLE u(a CHECK (a REGEXP 'x'), b AS (vector32('[1]')) STORED)",
    "CREATE INDEX by_text ON t(vector_extract(e))",
    "CREATE INDEX matching ON t(a) WHERE a NOT REGEXP 'y'",
    "ALTER TABLE t ADD COLUMN b AS (a REGEXP 'x')",
    "ALTER TABLE t ADD COLUMN c GENERATED ALWAYS AS ([Vector64] /**/ (e))",
    "ALTER TABLE t ADD CHECK (regexp('x', a))",
    "CREATE VIEW middle AS SELECT median(length(a)) FROM t",
    "CREATE TRIGGER area AFTER INSERT ON t BEGIN SELECT geopoly_area(new.a); END",
    "CREATE VIRTUAL TABLE old USING fts3(a)",
    "CREATE VIRTUAL TABLE IF NOT EXISTS main.ft USING \"FTS4\"(a)",
    "CREATE VIRTUAL TABLE shapes USING geopoly(name)",
    "CREATE VIRTUAL TABLE pages USING dbstat",
];
const TABLE: &str = "CREATE TABLE t(a, e)";
const INSERT: &str = "INSERT INTO t(a, e) VALUES('x', '[1,2]')";

#[test]
fn schema_that_uses_extensions_replicates() {
    let mut copies = Copies::new();
    copies.run(&[
        TABLE,
        INSERT,
        "CREATE TABLE median(vector BLOB, regexp TEXT DEFAULT 'median(x)', percentile)",
        "CREATE INDEX ordinary ON median(regexp, vector)",
        "CREATE TABLE copied AS SELECT a REGEXP 'x' AS b FROM t",
        "ALTER TABLE copied ADD COLUMN regexp TEXT",
        "CREATE VIRTUAL TABLE words USING fts5(a)",
    ]);
    copies.run(&EXTENDED_SCHEMA);
    copies.swap();
    copies.run(&[INSERT, "INSERT INTO u(a) VALUES('x')"]);
    copies.rejects(&["INSERT INTO u(a) VALUES('y')"], Constraint, "CHECK");
    copies.finish();
}

#[test]
fn files_that_use_extensions_are_restored() {
    let mut copies = Copies::restored(&format!("{TABLE}; {INSERT}; {}", EXTENDED_SCHEMA.join(";")));
    copies.run(&[INSERT, "INSERT INTO old VALUES('x')"]);
    assert_eq!(query(&copies.follower, "SELECT * FROM middle"), [[Value::Real(1.0)]]);
}

#[test]
fn geopoly_tables_replicate() {
    let mut copies = Copies::with(&["CREATE VIRTUAL TABLE shapes USING geopoly(name)"]);
    for sql in [
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 300)
         INSERT INTO shapes(_shape, name) SELECT geopoly_regular(i * 10, 0, 3, 6), i FROM n",
        "UPDATE shapes SET _shape = geopoly_regular(0, 0, 3, 4) WHERE name = 7",
        "DELETE FROM shapes WHERE name % 2 = 0",
        "ALTER TABLE shapes RENAME TO areas",
    ] {
        copies.run(&[sql]);
        copies.swap();
    }
    let sql = "SELECT name FROM areas WHERE geopoly_overlap(_shape, geopoly_regular(0, 0, 1, 4))";
    assert_eq!(query(&copies.follower, sql), [[int(7)]]);
    copies.run(&["DROP TABLE areas"]);
    copies.finish();
}

#[test]
fn dbstat_reports_pages() {
    let mut copies = Copies::with(&[TABLE, INSERT]);
    evaluates(&mut copies, "sum(pgsize) FROM dbstat WHERE name = 't'", int(4096));
    evaluates(&mut copies, "ncell FROM dbstat('main', 1) WHERE name = 't'", int(1));
}

/// In aggregate mode, the scan of a table is a single step of the query.
#[test]
fn dbstat_is_interrupted_within_a_table() {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    let copies = Copies::with(&[TABLE, INSERT]);
    // Returns the number of progress callbacks before the scan ended, or 0 if it did not end.
    let scan = |interrupt_at: u32| {
        let mut conn = open_plain(copies.owner.path());
        let (calls, scanned) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
        let (counted, result) = (Arc::clone(&calls), Arc::clone(&scanned));
        let record = move |_: &mut rusqlite::functions::Context<'_>| {
            Ok(scanned.swap(counted.load(Relaxed), Relaxed))
        };
        conn.create_scalar_function("scanned", 1, Default::default(), record).unwrap();
        let handle = conn.get_interrupt_handle();
        let progress = move || {
            if calls.fetch_add(1, Relaxed) + 1 == interrupt_at {
                handle.interrupt();
            }
            false
        };
        conn.progress_handler(1, Some(progress)).unwrap();
        let sql = "SELECT scanned(pgsize) FROM dbstat('main', 1) WHERE name = 't'";
        let _ = conn.query_row(sql, [], |_| Ok(()));
        result.load(Relaxed)
    };
    let last_call = scan(0);
    assert!(last_call > 0);
    assert_eq!(scan(last_call), 0);
}
