//! Values that each copy computes for itself. `Copies::finish` compares the rows of three copies
//! directly and runs `integrity_check` on each.

use super::*;

const INSERT_JSON: &str = "INSERT INTO t(a) VALUES(json('[1]'))";

/// Runs `sql` on the copy's file while the schema text has `from` replaced by `to`. This leaves
/// stored values and index entries as another version of SQLite might have computed them.
fn write_with_expression(copy: &SqliteEngine, from: &str, to: &str, sql: &str) {
    let edit = |from: &str, to: &str| {
        format!(
            "PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = replace(sql, '{from}', '{to}');
             PRAGMA writable_schema = RESET;"
        )
    };
    let conn = open_checksumming(copy.path());
    conn.execute_batch(&format!("{} {sql}; {}", edit(from, to), edit(to, from))).unwrap();
}

/// The follower's expressions give other results, as those of another build might.
#[test]
fn followers_take_stored_values_from_the_owner() {
    for options in ["", "WITHOUT ROWID", "STRICT"] {
        let mut copies = Copies::with(&[
            &format!(
                "CREATE TABLE t(s REAL AS (a + 1) STORED UNIQUE NOT NULL, v INT AS (s * 2) UNIQUE,
                   k INTEGER PRIMARY KEY, a INT, u TEXT AS (v || k) STORED, note TEXT) {options}"
            ),
            "CREATE INDEX i ON t(s / 2) WHERE u NOT NULL",
        ]);
        let edit = "PRAGMA writable_schema = ON;
            UPDATE sqlite_schema SET sql = replace(sql, 'a + 1', 'a + 2'); PRAGMA writable_schema = RESET";
        open_checksumming(copies.follower.path()).execute_batch(edit).unwrap();
        reopen(&mut copies.follower);
        for write in [
            "INSERT INTO t(k, a) VALUES(1, 10), (2, 20), (3, 30)",
            "UPDATE t SET note = 'x'",
            "CREATE INDEX j ON t(u)",
            "UPDATE t SET a = a + 5 WHERE k > 1",
            "UPDATE t SET k = 7 WHERE k = 1",
            "REPLACE INTO t(k, a) VALUES(4, 25)",
            "DELETE FROM t WHERE k = 3",
        ] {
            copies.outcome(&[write]).unwrap();
            let all = "SELECT * FROM t ORDER BY k";
            assert_eq!(query(&copies.follower, all), query(&copies.owner, all), "{write}");
            assert_eq!(query(&copies.follower, "PRAGMA integrity_check"), [[text("ok")]]);
        }
        copies.rejects(&["UPDATE t SET s = 1"], SqlErrorKind::Statement, "generated column");
    }
}

#[test]
fn stored_values_that_depend_on_the_json_subtype_are_those_of_sqlite() {
    for options in ["", "WITHOUT ROWID", "STRICT"] {
        let schema = [
            &format!(
                "CREATE TABLE t(k INT PRIMARY KEY DEFAULT (random()), a TEXT DEFAULT (json('[1]')),
                   v TEXT AS (\"JSON_object\"('k', a)), s TEXT AS (v) STORED) {options}"
            ),
            "CREATE TABLE source(a)",
            &format!("CREATE TRIGGER copy AFTER INSERT ON source BEGIN {INSERT_JSON}; END"),
        ];
        let (mut copies, plain) = (Copies::with(&schema), open_plain(":memory:"));
        plain.execute_batch(&schema.join(";")).unwrap();
        for write in [
            &[INSERT_JSON][..],
            &["INSERT INTO t DEFAULT VALUES"],
            &["INSERT INTO source VALUES(1)"],
            &["UPDATE t SET k = -k"],
            &["UPDATE t SET a = json(a)"],
            &[INSERT_JSON, "DELETE FROM t", INSERT_JSON, "ALTER TABLE t ADD z INT"],
        ] {
            copies.run(write);
            plain.execute_batch(&write.join(";")).unwrap();
            let stored = "SELECT s FROM t ORDER BY s";
            assert_eq!(query(&copies.follower, stored), plain_rows(&plain, stored).rows);
        }
        copies.finish();
    }
}

/// Also fails if a new SQLite adds a JSON function that reads subtypes and is not yet listed.
#[test]
fn every_json_function_gives_the_same_stored_value_on_all_copies() {
    let mut copies = Copies::new();
    let names = "SELECT DISTINCT name FROM pragma_function_list
                 WHERE type = 's' AND (name GLOB 'json*' OR name = 'subtype')";
    let mut tested = 0;
    for row in query(&copies.owner, names) {
        let Value::Text(name) = &row[0] else { panic!("{row:?}") };
        for arguments in ["a", "'[0]', a", "'[0]', '$[0]', a, '$[#]', a"] {
            let create = format!("CREATE TABLE t(a, s AS ({name}({arguments})) STORED)");
            let index = format!("CREATE INDEX i ON t({name}({arguments}))");
            if copies.outcome(&["DROP TABLE IF EXISTS t", &create, &index, INSERT_JSON]).is_ok() {
                assert_eq!(
                    query(&copies.owner, "PRAGMA integrity_check"),
                    [[text("ok")]],
                    "{index}"
                );
                assert_eq!(dump(&copies.owner), dump(&copies.follower), "{create}");
                tested += 1;
            }
        }
    }
    assert!(tested > 30, "{tested}");
}

#[test]
fn a_constraint_that_normalized_rows_violate_fails_only_that_transaction() {
    for constraint in ["UNIQUE", "CHECK (id = 1 OR s NOT LIKE '%[1]\"%')"] {
        let mut copies = Copies::with(&[
            &format!(
                "CREATE TABLE t(id INTEGER PRIMARY KEY, a, s AS (json_array(a)) {constraint})"
            ),
            "CREATE TABLE other(a)",
            "INSERT INTO t(a) VALUES('[1]')",
        ]);
        let other = transaction(&["INSERT INTO other VALUES(1)"]);
        let failing = transaction(&["ALTER TABLE other ADD b", INSERT_JSON]);
        let batch = [other.clone(), failing.clone(), other];
        let mut outcomes = Vec::new();
        while outcomes.len() < batch.len() {
            outcomes.extend(copies.batch(&batch[outcomes.len()..]));
        }
        let [Ok(_), Err(error), Ok(_)] = &outcomes[..] else { panic!("{outcomes:?}") };
        assert_kind(error, Constraint, "rolled back");

        copies.owner.begin(&copies.limits).unwrap();
        assert_eq!(copies.owner.step(&failing).unwrap().outcome.error(), None);
        let finished = copies.owner.finish().unwrap();
        assert!(finished.outcomes[0].result.is_err() && finished.effects.is_empty());

        copies.run(&["INSERT INTO t(a) VALUES(2)", "INSERT INTO other VALUES(1)"]);
        assert_eq!(query(&copies.follower, "SELECT count(*) FROM other"), [[int(3)]]);
        copies.finish();
    }
}

#[test]
fn expression_and_partial_indexes_match_their_rows() {
    for index in [
        "(json_array(a))",
        "(a) WHERE json_array(a) = '[[1]]'",
        "(a) WHERE json_array(a) <> '[[1]]'",
        "(upper(a) COLLATE NOCASE) WHERE a LIKE '[%'",
    ] {
        let mut copies =
            Copies::with(&["CREATE TABLE t(a TEXT)", &format!("CREATE INDEX i ON t{index}")]);
        copies.run(&[INSERT_JSON, INSERT_JSON]);
        copies.run(&["UPDATE t SET a = json(a)"]);
        copies.run(&["DELETE FROM t WHERE rowid = 1"]);
        copies.finish();
    }
}

#[test]
fn an_index_mismatch_inside_a_transaction_does_not_fail_the_copy() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "CREATE INDEX i ON t(a) WHERE json_array(a) <> '[[1]]'",
    ]);
    copies.rejects(&[INSERT_JSON, "DELETE FROM t WHERE rowid = 1"], Unsupported, "Commit before");
    copies.run(&[INSERT_JSON]);
    copies.finish();
}

#[test]
fn stale_stored_values_are_replaced_on_all_copies() {
    for assignment in ["z = rowid", "z = z", "z = 7", "r = r, z = 7"] {
        let mut copies = Copies::new();
        copies
            .run(&["CREATE TABLE t(r REAL, z, s TEXT AS (r * 1) STORED UNIQUE, y AS (z) STORED)"]);
        for copy in [&copies.owner, &copies.follower] {
            let insert = "INSERT INTO t VALUES(1.0 / 3, 1), (2.0 / 3, 1)";
            write_with_expression(copy, "r * 1", "round(r, 5)", insert);
        }
        copies.run(&[&format!("UPDATE t SET {assignment}")]);
        for copy in [&copies.owner, &copies.follower] {
            assert_eq!(query(copy, "SELECT count(*) FROM t WHERE s = r || ''"), [[int(2)]]);
            assert_eq!(query(copy, "PRAGMA integrity_check"), [[text("ok")]]);
        }
    }
}

#[test]
fn ordinary_generated_columns_keep_transactions_batched() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(s AS (v + 1) STORED, [A b] DEFAULT (json_array(1)), v AS (\"a B\" ->> 0))",
    ]);
    let write = transaction(&["INSERT INTO t DEFAULT VALUES", "UPDATE t SET [a b] = '[2]'"]);
    assert_eq!(copies.batch(&[write.clone(), write]).len(), 2);
    copies.finish();
}

#[test]
fn checksums_and_the_content_hash_cover_stored_values() {
    for expression in ["a + 1", "json_array(a + 1)"] {
        for write in ["UPDATE t SET a = 5", "DELETE FROM t"] {
            let mut copies = Copies::new();
            let create = format!("CREATE TABLE t(a, s AS ({expression}) STORED)");
            copies.run(&[&create, "INSERT INTO t VALUES(1), (2)"]);
            let damage = "UPDATE t SET a = a WHERE a = 2";
            write_with_expression(&copies.follower, "a + 1", "a + 2", damage);
            assert_ne!(copies.owner.content_hash(), copies.follower.content_hash());

            let executed = copies.execute(&[write]);
            let entry = Effect { at: at(2), effects: executed.effects };
            let fault = copies.follower.apply(&[entry], &[]).unwrap_err();
            let Fault::Conflict { reason, .. } = &fault else { panic!("{fault}") };
            assert!(reason.contains("with the entry's key"), "{fault}");
        }
    }
}

#[test]
fn defaults_and_affinities_give_the_same_values() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a DEFAULT (random()), b DEFAULT CURRENT_TIMESTAMP, c TEXT DEFAULT (1.0 / 3))",
        "INSERT INTO t DEFAULT VALUES",
        "INSERT INTO t DEFAULT VALUES",
    ]);
    for column in ["d REAL DEFAULT 1", "e TEXT DEFAULT 0.10", "f INT DEFAULT '7'", "g DEFAULT -0.0"]
    {
        copies.run(&[
            &format!("ALTER TABLE t ADD {column}"),
            "UPDATE t SET a = random() WHERE rowid = 1",
        ]);
    }
    copies.run(&["CREATE INDEX i ON t(d, e, f, g)", "ALTER TABLE t DROP COLUMN a", "REINDEX"]);
    copies.finish();
}

#[test]
fn math_functions_give_the_same_values() {
    let mut copies = Copies::new();
    for name in ["sin", "tan", "acos", "sinh", "exp", "ln", "log2", "sqrt", "ceil", "round"] {
        copies.run(&[
            &format!("CREATE TABLE {name}(a REAL, s AS ({name}(a)) STORED, v AS (pow(s, 0.3)))"),
            &format!("CREATE INDEX {name}_i ON {name}(v, {name}(a) || '') WHERE s > 0"),
            &format!("INSERT INTO {name} VALUES(1.0 / 3), (-0.0), (2), ('7'), (1e308), (random())"),
            &format!("UPDATE {name} SET a = a / 7 WHERE rowid % 2"),
        ]);
    }
    copies.finish();
}

/// Existing indexes hold these results. If an update of `libm` changes one, the format has changed.
#[test]
fn math_functions_give_the_same_bits_on_every_platform() {
    type Reference = fn(f64) -> f64;
    let functions: [(&str, Reference); 21] = [
        ("acos(x / 9)", |x| (x / 9.0).acos()),
        ("acosh(x + 1)", |x| (x + 1.0).acosh()),
        ("asin(x / 9)", |x| (x / 9.0).asin()),
        ("asinh(x)", f64::asinh),
        ("atan(x)", f64::atan),
        ("atan2(x, 3)", |x| x.atan2(3.0)),
        ("atanh(x / 9)", |x| (x / 9.0).atanh()),
        ("cos(radians(x))", |x| x.to_radians().cos()),
        ("cosh(x)", f64::cosh),
        ("exp(x)", f64::exp),
        ("ln(x)", f64::ln),
        ("log(3, x)", |x| x.log(3.0)),
        ("log10(x)", f64::log10),
        ("log2(x)", f64::log2),
        ("mod(x, 0.3)", |x| x % 0.3),
        ("pow(x, 0.3)", |x| x.powf(0.3)),
        ("sin(x)", f64::sin),
        ("sinh(x)", f64::sinh),
        ("sqrt(x)", f64::sqrt),
        ("tan(x)", f64::tan),
        ("tanh(x)", f64::tanh),
    ];
    let copies = Copies::with(&[
        "CREATE TABLE t AS WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 2000)
         SELECT i / 251.0 AS x FROM n",
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "INSERT INTO f SELECT (rowid % 7) || ' ' || (rowid % 61) FROM t",
    ]);
    let mut hasher = blake3::Hasher::new();
    let mut reals = |sql: &str| -> Vec<f64> {
        let real = |value| if let Value::Real(real) = value { real } else { panic!("{sql}") };
        let reals = Vec::from_iter(query(&copies.follower, sql).into_iter().flatten().map(real));
        reals.iter().for_each(|real| _ = hasher.update(&real.to_le_bytes()));
        reals
    };
    let arguments = reals("SELECT x FROM t");
    for (call, reference) in functions {
        for (x, result) in arguments.iter().zip(reals(&format!("SELECT {call} FROM t"))) {
            let expected = reference(*x);
            assert!((result - expected).abs() <= expected.abs() * 1e-12, "{call} of {x}: {result}");
        }
    }
    reals("SELECT bm25(f) FROM f('3 OR 17 OR 40')");
    assert_eq!(hasher.finalize().to_hex()[..16], *"c4a3651115cf5fbc");
    let exact = "SELECT pow(10, 15) = 1e15 AND pow(2, -3) = 0.125 AND log10(1000) = 3 \
        AND log2(1024) = 10 AND exp(0) = 1 AND ln(1) = 0 AND cos(pi()) = -1";
    assert_eq!(query(&copies.follower, exact), [[int(1)]]);
}

#[test]
fn restore_rebuilds_indexes_that_another_math_library_computed() {
    for index in ["(cos(x))", "(x) WHERE cos(x) <= 1"] {
        let other = index.replace("cos(x)", "cos(x) * 1.0000000000000002");
        let mut copies = Copies::restored(&format!(
            "CREATE TABLE t(x); INSERT INTO t VALUES(0), (0.5); CREATE INDEX i ON t{other};
             PRAGMA writable_schema = ON;
             UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t{index}' WHERE name = 'i'"
        ));
        let lookup = "SELECT x FROM t INDEXED BY i WHERE cos(x) <= 1 AND cos(x) = 1";
        assert_eq!(query(&copies.follower, lookup), [[int(0)]], "{index}");
        copies.run(&["DELETE FROM t"]);
    }
}

#[test]
fn normalization_does_not_commit_a_foreign_key_violation() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a TEXT, s AS (json_array(a)) UNIQUE)",
        "CREATE TABLE child(x REFERENCES t(S))",
    ]);
    let insert_child = "INSERT INTO child VALUES('[[1]]')";
    copies.rejects(&[INSERT_JSON, insert_child], Constraint, "FOREIGN KEY");
    copies.run(&["INSERT INTO t VALUES('plain')", "INSERT INTO child SELECT s FROM t"]);

    // The update changes the parent key, although it assigns none of its inputs.
    copies.run(&[
        "DROP TABLE child",
        "DROP TABLE t",
        "CREATE TABLE t(a TEXT, z, s AS (json_array(a)) STORED UNIQUE)",
        "CREATE TABLE child(x REFERENCES t(S))",
    ]);
    copies.run(&[INSERT_JSON, insert_child]);
    copies.rejects(&["UPDATE t SET z = 1"], Constraint, "FOREIGN KEY");
    copies.finish();
}

#[test]
fn a_committed_index_mismatch_fails_the_statement_and_reindex_repairs_it() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a, s AS (json(a)) STORED)",
        "CREATE INDEX i ON t(a) WHERE json_array(s) <> '[[1]]'",
        INSERT_JSON,
    ]);
    assert_eq!(query(&copies.owner, "PRAGMA integrity_check"), [[text("ok")]]);
    for copy in [&copies.owner, &copies.follower] {
        write_with_expression(copy, "json_array(s)", "json_array(json(s))", "REINDEX i");
    }
    for write in ["DELETE FROM t", "UPDATE t SET a = '[2]'"] {
        copies.rejects(&[write], Unsupported, "REINDEX");
    }
    copies.owner.view().unwrap().scrub().expect("every copy has this mismatch");
    copies.run(&["REINDEX i"]);
    copies.run(&["DELETE FROM t"]);
    copies.finish();
}

/// A closed copy whose rows were inserted by an engine in which `a * 2` is `a * 3`.
fn written_by_another_engine(directory: &tempfile::TempDir, script: &str) -> std::path::PathBuf {
    let copy = SqliteEngine::create(&directory.path().join("copy.sqlite")).unwrap();
    open_checksumming(copy.path()).execute_batch(script).unwrap();
    let write = "INSERT INTO t VALUES (1), (2); UPDATE _quorate_meta SET engine = 'another'";
    write_with_expression(&copy, "a * 2", "a * 3", write);
    copy.path().to_owned()
}

#[test]
fn opening_rebuilds_the_indexes_of_another_engine() {
    for index in ["(a * 2)", "(v)", "(a) WHERE a * 2 > 2"] {
        let directory = tempfile::tempdir().unwrap();
        let script = format!("CREATE TABLE t(a, v AS (a * 2)); CREATE INDEX \"i i\" ON t{index}");
        let copy = SqliteEngine::open(&written_by_another_engine(&directory, &script)).unwrap();
        assert_eq!(query(&copy, "PRAGMA integrity_check"), [[text("ok")]], "{index}");
    }
}

#[test]
fn rows_that_this_engine_takes_for_duplicates_keep_a_copy_closed() {
    let directory = tempfile::tempdir().unwrap();
    let script = "CREATE TABLE t(a); CREATE UNIQUE INDEX i ON t(a * 2 % 2)";
    let path = written_by_another_engine(&directory, script);
    for _ in 0..2 {
        let fault = SqliteEngine::open(&path).err().unwrap();
        assert!(matches!(&fault, Fault::Io(text) if text.contains("index 'i'")), "{fault}");
    }
}
