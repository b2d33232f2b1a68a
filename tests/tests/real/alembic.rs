//! Alembic migrations, through the real SQLAlchemy driver.

use quorate_tests::drivers::{Language, script};
use quorate_tests::{CheckOutput as _, Lab, with_database};
use serde_json::json;

#[test]
fn rebuilding_a_parent_table_never_empties_its_children() {
    let (python, script) = script(Language::Python, "alembic_rebuild.py");
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let run = |statement: &str| node.run_ok(&["sql", "demo", statement]);
    run("CREATE TABLE a(id INTEGER PRIMARY KEY, x TEXT)");
    run("CREATE TABLE b(a INTEGER REFERENCES a(id) ON DELETE CASCADE)");
    run("INSERT INTO a VALUES(1, 'x')");
    run("INSERT INTO b VALUES(1)");
    let address = format!("{}/db/demo", node.http().expect("an address"));
    let token = node.admin_token();
    let args = [script.to_str().expect("a UTF-8 path"), &address, &token];
    let state = "SELECT a, x, (SELECT sum(\"notnull\") FROM pragma_table_info('a') WHERE name = 'x') FROM a, b";

    let (code, output) = lab.run_program(1, &python, &args);
    assert_eq!(node.query("demo", state), Ok(vec![json!([1, "x", 0])]), "{output}");
    assert!(code != 0 && output.contains("PRAGMA foreign_keys = OFF"), "{output}");

    run("PRAGMA foreign_keys = OFF");
    // The driver creates this table before it begins a transaction.
    run("DROP TABLE _alembic_tmp_a");
    lab.run_program(1, &python, &args).assert(0, &[]);
    assert_eq!(node.query("demo", state), Ok(vec![json!([1, "x", 1])]));
}
