//! Alembic migrations, through the real SQLAlchemy driver.

use quorate_tests::Lab;
use quorate_tests::drivers::{Language, script};
use serde_json::json;

use super::databases::{rows, sql, with_database};

#[test]
fn rebuilding_a_parent_table_never_empties_its_children() {
    let (python, script) = script(Language::Python, "alembic_rebuild.py");
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let run = |statement| {
        let (code, output) = sql(&lab, node, "demo", statement);
        assert_eq!(code, 0, "{statement}: {output}");
    };
    run("CREATE TABLE a(id INTEGER PRIMARY KEY, x TEXT)");
    run("CREATE TABLE b(a INTEGER REFERENCES a(id) ON DELETE CASCADE)");
    run("INSERT INTO a VALUES(1, 'x')");
    run("INSERT INTO b VALUES(1)");
    let address = format!("{}/db/demo", node.http().expect("an address"));
    let token = std::fs::read_to_string(node.data.join("admin.token")).expect("the admin token");
    let args = [script.to_str().expect("a UTF-8 path"), &address, token.trim()];
    let state = "SELECT a, x, (SELECT sum(\"notnull\") FROM pragma_table_info('a') WHERE name = 'x') FROM a, b";

    let (code, output) = lab.run_program(1, &python, &args);
    assert_eq!(rows(node, state), Ok(vec![json!([1, "x", 0])]), "{output}");
    assert!(code != 0 && output.contains("PRAGMA foreign_keys = OFF"), "{output}");

    run("PRAGMA foreign_keys = OFF");
    // The driver creates this table before it begins a transaction.
    run("DROP TABLE _alembic_tmp_a");
    let (code, output) = lab.run_program(1, &python, &args);
    assert_eq!(code, 0, "{output}");
    assert_eq!(rows(node, state), Ok(vec![json!([1, "x", 1])]));
}
