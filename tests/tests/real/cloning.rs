//! `quorate db create --from-db`.

use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, await_insert, under_load, with_database,
};

#[test]
fn clone_has_the_shards_settings_and_rows_of_a_database_that_is_being_written() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let config =
        lab.file("c.json", r#"{ "readQuorum": 2, "maxSize": 9, "clusters": { "notes": {} } }"#);
    nodes[0].run_ok(&["db", "config", "demo", "--file", &config, "--yes"]);
    nodes[0].run_ok(&["sql", "demo/notes", "CREATE TABLE notes AS SELECT 'a note' AS text"]);
    await_insert(&nodes[0], 0, SETTLE_TIMEOUT);
    under_load(
        1,
        |_, running| {
            (1..)
                .take_while(|_| running())
                .for_each(|id| await_insert(&nodes[0], id, SETTLE_TIMEOUT))
        },
        || _ = nodes[1].run_ok(&["db", "create", "copy", "--from-db", "demo"]),
    );
    let is_prefix = nodes[0].query("copy", "SELECT count(*) = max(id) + 1 FROM t");
    assert_eq!(is_prefix, Ok(vec![serde_json::json!([1])]));
    nodes[0].run_ok(&["sql", "copy/notes", "DROP TABLE notes"]);
    nodes[0].run(&["sql", "demo/notes", "SELECT * FROM notes"]).assert(0, &["a note"]);
    nodes[0].run(&["db", "config", "copy"]).assert(0, &["\"readQuorum\": 2", "\"maxSize\": 9"]);
    nodes[0].run(&["db", "create", "copy", "--from-db", "demo"]).assert(1, &["already exists"]);
    nodes[0].run(&["db", "create", "other", "--from-db", "missing"]).assert(1, &["missing"]);
    assert!(!nodes[0].run_ok(&["db", "list"]).contains("other"));
}
