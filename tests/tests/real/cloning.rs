//! `quorate db create --from-db`.

use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, await_insert, under_load, with_database,
};

#[test]
fn clone_of_a_database_without_a_quorum_must_be_allowed_to_be_stale() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(5);
    let on = |name, servers: &[&str]| {
        lab.file(
            name,
            &serde_json::json!({ "clusters": { "*": { "servers": servers } } }).to_string(),
        )
    };
    nodes[0].run_ok(&["db", "create", "demo", "--db-config", &on("old", &["n1", "n4", "n5"])]);
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE notes AS SELECT 'a note' AS text"]);
    quorate_tests::await_verified(&nodes[0], "demo");
    nodes[3].kill();
    nodes[4].kill();
    lab.wait_until(&nodes[0], "has recorded the losses", |it| it.with_status("AWAY").len() == 2);
    let placement = on("new", &["n1", "n2", "n3"]);
    let clone = ["db", "create", "copy", "--from-db", "demo", "--db-config", &placement];
    nodes[0].run(&clone).assert(4, &["--allow-stale"]);
    nodes[0].run(&[&clone[..], &["--allow-stale"]].concat()).assert(0, &["may lack"]);
    nodes[0].run(&["sql", "copy", "SELECT * FROM notes"]).assert(0, &["a note"]);
}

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
    let without_notes =
        serde_json::json!({ "from": "demo", "settings": { "shards": { "main": {} } } });
    let refused = nodes[0].post_ok("/db/other/clone", &without_notes).unwrap_err();
    assert!(refused.contains("must include the shard notes"), "{refused}");
    assert!(!nodes[0].run_ok(&["db", "list"]).contains("other"));
}
