//! Online changes to a database's configuration: preview, confirmation and validation.

use quorate_tests::{CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, eventually, with_database};
use serde_json::{Value, json};

fn db_view(node: &Node) -> Value {
    let output = node.run(&["db", "config", "demo", "--json"]).assert(0, &[]);
    serde_json::from_str(&output).expect("JSON")
}

#[test]
fn config_changes_are_previewed_and_dropping_data_needs_confirmation() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let node = &nodes[1];
    let initial = db_view(node);
    assert_eq!(initial["settings"]["writeQuorum"], "majority", "{initial}");
    assert_eq!(initial["settings"]["shards"]["*"]["servers"], json!(["*"]), "{initial}");
    assert_eq!(initial["shards"]["main"]["copies"]["n3"], "ONLINE", "{initial}");

    node.run(&["db", "show", "demo"]).assert(0, &["n3 ONLINE", "writeQuorum", "majority"]);

    // Applying the displayed configuration is a no-op.
    let same = lab.file("same.json", &initial["settings"].to_string());
    node.run(&["db", "config", "demo", "--file", &same]).assert(0, &["nothing would change"]);

    // A real change: previewed, rejected without `--yes`, then applied.
    let changed = r#"{ "writeQuorum": "all", "clusters": {
        "notes": { "servers": ["n1", "n2"] }, "*": { "servers": ["<NEW_NODE>"] } } }"#;
    let file = lab.file("changed.json", changed);
    let change = ["db", "config", "demo", "--file", &file];
    node.run(&[&change[..], &["--dry-run"]].concat())
        .assert(0, &["writeQuorum: \"all\" (was \"majority\")", "demo/notes: is new; on n1, n2"]);
    node.run(&change).assert(2, &["nothing was changed: pass --yes"]);
    assert_eq!(db_view(node)["settings"], initial["settings"]);
    node.run(&[&change[..], &["--yes"]].concat()).assert(0, &["changes applied"]);
    let current = db_view(node);
    assert_eq!(current["settings"]["writeQuorum"], "all", "{current}");
    assert_eq!(current["settings"]["shards"]["notes"]["servers"], json!(["n1", "n2"]), "{current}");
    for statement in ["CREATE TABLE n (id INTEGER PRIMARY KEY)", "INSERT INTO n VALUES (1), (2)"] {
        nodes[2].run_ok(&["sql", "demo/notes", statement]);
    }
    let (code, output) = nodes[2].sql("demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "the existing shard must keep working: {output}");

    // Move a shard.
    let file = lab.file("moved.json", &changed.replace(r#"["n1", "n2"]"#, r#"["n3", "n2"]"#));
    node.run(&["db", "config", "demo", "--file", &file, "--yes"])
        .assert(0, &["demo/notes: on n3; no longer on n1"]);
    eventually("the copy is on n3", SETTLE_TIMEOUT, || {
        let current = db_view(&nodes[0]);
        if current["shards"]["notes"]["copies"] == json!({ "n2": "ONLINE", "n3": "ONLINE" }) {
            return Ok(());
        }
        Err(current.to_string())
    });

    // Omitting a shard keeps it. Dropping it reports the data that would be lost.
    node.run(&["db", "config", "demo", "--file", &same, "--yes"])
        .assert(0, &["shard notes is not listed, so it is kept"]);
    let drop = ["db", "config", "demo", "--drop", "notes"];
    node.run(&[&drop[..], &["--dry-run"]].concat()).assert(
        0,
        &["!!! demo/notes WILL BE DROPPED WITH ITS DATA on", "holds 2 rows in 1 table: n"],
    );
    // If owners or placements are still changing, the preview is stale and the drop is rejected.
    eventually("notes is dropped", SETTLE_TIMEOUT, || {
        match node.run(&[&drop[..], &["--yes"]].concat()) {
            (0, _) => Ok(()),
            (_, output) if output.contains("has changed since the preview") => Err(output),
            other => panic!("{other:?}"),
        }
    });
    node.sql("demo/notes", "SELECT 1").assert(1, &["has no shard 'notes'"]);
    let (code, output) = node.sql("demo", "SELECT id FROM t");
    assert!(code == 0 && output.contains('1'), "{code} {output}");

    check_invalid_configs(&lab, node);
    check_http_preview(node);
}

/// An invalid configuration reports every problem and changes nothing.
fn check_invalid_configs(lab: &Lab, node: &Node) {
    let before = db_view(node);
    let wrong = r#"{ "clusters": { "far": { "servers": ["nowhere"] },
        "own": { "servers": ["n1"], "owner": "n2" },
        "much": { "servers": ["n1", "n2"], "writeQuorum": 3 } } }"#;
    let file = lab.file("wrong.json", wrong);
    let output = node.run(&["db", "config", "demo", "--file", &file, "--yes"]).assert(1, &[]);
    let parts = [
        "the shard 'far' of 'demo' lists only servers that are not in the cluster (nowhere)",
        "the owner 'n2' of the shard 'own' of 'demo' is not in its server list",
        "writeQuorum 3 of the shard 'much' of 'demo' can never be met",
    ];
    for part in parts {
        assert!(output.contains(part), "{part}: {output}");
    }
    let broken = lab.file("broken.json", "{ \"writeQuorum\":\n \"most\" }");
    node.run(&["db", "config", "demo", "--file", &broken, "--yes"])
        .assert(2, &[":2: writeQuorum: invalid value \"most\""]);
    node.run(&["db", "config", "demo", "--file", "/nowhere.json"]).assert(2, &["/nowhere.json"]);
    node.run(&["db", "config", "demo", "--drop", "main", "--yes"])
        .assert(1, &["the shard 'main' cannot be dropped"]);
    node.run(&["db", "config", "nothing", "--drop", "x", "--yes"])
        .assert(1, &["there is no database 'nothing'"]);
    node.run(&["db", "config", "nothing"]).assert(1, &["there is no database 'nothing'"]);
    assert_eq!(db_view(node), before);
}

/// Over HTTP, a change that no longer matches its preview is rejected.
fn check_http_preview(node: &Node) {
    let (code, initial) = node.get("/db/demo").expect("a response");
    assert_eq!((code, &initial["settings"]["autoSync"]), (200, &json!(true)), "{initial}");
    let patch = |request| node.send("PATCH", "/db/demo", &request).expect("a response");
    let settings = json!({ "autoSync": false });
    let (code, preview) = patch(json!({ "settings": settings, "dry_run": true }));
    let moves = &preview["plan"]["moves"];
    assert_eq!((code, &moves["settings"]), (200, &json!(["autoSync: false (was true)"])));
    let other = json!({ "settings": ["something else"], "shards": [] });
    let (code, output) = patch(json!({ "settings": settings, "expect": other }));
    assert_eq!((code, &output["kind"]), (409, &json!("conflict")), "{output}");
    let (code, output) = patch(json!({ "settings": settings, "expect": moves }));
    assert_eq!(code, 200, "{output}");
    let (code, output) = node.get("/db/nothing").expect("a response");
    assert_eq!(code, 404, "{output}");
}

#[test]
fn set_owner_moves_the_shard_to_a_static_owner() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    for owner in ["n3", "n1"] {
        nodes[1]
            .run(&["server", "set-owner", "demo", owner])
            .assert(0, &[&format!("{owner} is the static owner of demo")]);
        nodes[1].run(&["db", "list"]).assert(0, &[&format!("{owner} (static)")]);
    }
    nodes[1].run_ok(&["server", "set-owner", "demo", "--none"]);
    let (_, output) = nodes[1].run(&["db", "list"]);
    assert!(!output.contains("static"), "{output}");
    let cases: [(&[&str], i32, &str); 5] = [
        (&["server", "set-owner", "demo", "n9"], 1, "there is no server 'n9' in the cluster"),
        (&["server", "set-owner", "demo/far", "n1"], 1, "there is no shard 'far'"),
        (&["server", "set-owner", "nothing", "n1"], 1, "there is no database 'nothing'"),
        (&["server", "set-owner", "de.mo", "n1"], 2, "invalid database name"),
        (&["server", "set-owner", "demo"], 2, "<SERVER>"),
    ];
    for (args, expected, part) in cases {
        nodes[0].run(args).assert(expected, &[part]);
    }
}

#[test]
fn offline_copy_serves_nothing_until_set_online() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let await_copy_status = |wanted: &str| {
        eventually(&format!("the copy is {wanted}"), SETTLE_TIMEOUT, || {
            let status = db_view(&nodes[0])["shards"]["main"]["copies"]["n3"].clone();
            if status == wanted { Ok(()) } else { Err(status.to_string()) }
        });
    };
    nodes[0]
        .run(&["server", "set-offline", "demo", "n3"])
        .assert(0, &["the copy of demo on n3 is offline"]);
    await_copy_status("OFFLINE");
    let (code, output) = nodes[2].sql("demo", "CREATE TABLE more (a)");
    assert_eq!(code, 0, "other copies must serve the request: {output}");
    let (code, output) = nodes[2].run(&["sync", "demo"]);
    assert!(output.contains("is OFFLINE") && output.contains("set-online"), "{code} {output}");
    let cases: [(&[&str], &str); 5] = [
        (&["server", "set-offline", "demo", "n9"], "'n9'"),
        (&["server", "set-offline", "demo/far", "n1"], "there is no shard 'far'"),
        (&["server", "set-offline", "nothing", "n1"], "there is no database 'nothing'"),
        (&["server", "set-offline", "demo", "n2"], ""),
        (
            &["server", "set-offline", "demo", "n1"],
            "'n1' may be the last master with a complete copy",
        ),
    ];
    for (args, part) in cases {
        nodes[0].run(args).assert(i32::from(!part.is_empty()), &[part]);
    }
    for server in ["n2", "n3"] {
        nodes[1].run(&["server", "set-online", "demo", server]).assert(0, &["is enabled"]);
    }
    await_copy_status("ONLINE");
}

#[test]
fn write_quorum_that_needs_further_servers_causes_a_warning() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    for (method, path, quorum) in
        [("PUT", "/db/new", 2), ("PATCH", "/db/demo", 1), ("PATCH", "/db/demo", 2)]
    {
        let body = json!({ "settings": { "writeQuorum": quorum }, "dry_run": true });
        let (_, change) = nodes[0].send(method, path, &body).unwrap();
        assert_eq!(
            change["warnings"].to_string().contains("accepts no writes"),
            quorum > 1,
            "{change}"
        );
    }
}

/// Creates a database, and waits until a write has reached its write quorum.
fn create_writable(node: &Node, name: &str, settings: &Value) {
    eventually("the database accepts writes", SETTLE_TIMEOUT, || {
        node.send("PUT", &format!("/db/{name}"), &json!({ "settings": settings }))?;
        node.sql(name, "PRAGMA user_version = 1").check(0, &[])
    });
}

#[test]
fn server_does_not_leave_if_a_write_quorum_would_end() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 4);
    create_writable(&nodes[0], "fixed", &json!({ "writeQuorum": 4 }));
    create_writable(&nodes[0], "moved", &json!({ "writeQuorum": 3, "copies": 3 }));
    let copies = nodes[0].get("/db/moved").unwrap().1["shards"]["main"]["copies"].take();
    let leaver = nodes.iter().find(|node| copies.get(&node.name).is_some()).unwrap();
    let refusal = "neither removed nor stopped: without";
    leaver
        .run(&["stop", "--leave"])
        .assert(1, &[refusal, "no quorum for writes to fixed/main. Add"]);
    eventually("fixed accepts writes", SETTLE_TIMEOUT, || {
        leaver.sql("fixed", "PRAGMA user_version = 2").check(0, &[])
    });
    leaver.run_ok(&["db", "drop", "fixed", "--yes"]);
    leaver.run(&["stop", "--leave"]).assert(0, &["has left the cluster"]);
}

#[test]
fn server_is_drained_and_removed_by_the_id_that_status_shows() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    create_writable(&nodes[0], "single", &json!({ "copies": 1 }));
    let copies = nodes[0].get("/db/single").unwrap().1["shards"]["main"]["copies"].take();
    let holder = nodes.iter().find(|node| copies.get(&node.name).is_some()).unwrap();
    let other = nodes.iter().find(|node| node.name != holder.name).unwrap();
    holder.run(&["stop"]).assert(1, &["quorate server drain"]);
    let id = holder.get("/status").unwrap().1["node"].as_str().unwrap()[..8].to_owned();
    other.run(&["server", "drain", &id]).assert(0, &["is drained"]);
    other.run(&["status", "--verbose"]).assert(0, &[&id, "drained"]);
    other.run(&["server", "remove", &id]).assert(0, &["was removed"]);
    other.run_ok(&["sql", "single", "CREATE TABLE after_removal (v)"]);
}

#[test]
fn list_names_the_elected_owner_without_a_coordinator() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 5);
    let shards = json!({ "main": { "servers": ["n1", "n2", "n3"] } });
    create_writable(&nodes[0], "three", &json!({ "writeQuorum": 3, "shards": shards }));
    for index in [4, 3, 0] {
        nodes[index].kill();
    }
    eventually("the new owner is listed", SETTLE_TIMEOUT, || {
        // Wakes the shard if it has fallen asleep.
        nodes[1].run(&["sql", "three", "SELECT 1", "--linearizable"]).check(0, &[])?;
        let shard = nodes[1].get("/db/three")?.1["shards"]["main"].take();
        let is_new = matches!(shard["owner"].as_str(), Some("n2" | "n3"));
        if is_new { Ok(()) } else { Err(shard.to_string()) }
    });
}

#[test]
fn ignored_parts_of_a_request_are_reported() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let (node, backup) = (&nodes[0], lab.path_string("backup.sqlite"));
    node.run_ok(&["backup", "demo", &backup]);
    let file = lab.file("config.json", r#"{"newNodeStrategy": "dynamic"}"#);
    let warnings = ["newNodeStrategy is ignored"];
    for source in [&["empty"][..], &["import", "--from", &backup], &["clone", "--from-db", "demo"]]
    {
        let create = [&["db", "create", "--db-config", &file], source].concat();
        node.run_with(&create, &[], "").assert(0, &warnings);
    }
    let output = node.run(&["db", "config", "demo", "--file", &file, "--yes"]).assert(0, &warnings);
    assert_eq!(output.matches(warnings[0]).count(), 1, "{output}");

    // The API ignores nothing. `v2` is also the start of a path of Hrana.
    for (method, path, body, status, kind) in [
        ("PUT", "/db/v2", json!({ "settings": { "writeQuorom": "all" } }), 400, "invalid"),
        ("PATCH", "/db/demo", json!({ "settings": { "shards": { "index": {} } } }), 400, "invalid"),
        ("POST", "/db/demo/execute?shards=other", json!({ "sql": "DROP TABLE t" }), 400, "invalid"),
        ("DELETE", "/db/demo?dry_run=true", json!({}), 400, "invalid"),
        ("DELETE", "/db/demo?shard=other", json!({}), 400, "invalid"),
        ("DELETE", "/db/demo", json!({ "dry_run": true }), 422, "invalid"),
        ("POST", "/db/demo/session", json!({ "shard": "other" }), 422, "invalid"),
        ("PUT", "/db/demo", json!({}), 409, "exists"),
        ("DELETE", "/db/v2", json!({}), 404, "unknown-database"),
    ] {
        let (code, error) = node.send(method, path, &body).unwrap();
        assert_eq!((code, &error["kind"]), (status, &json!(kind)), "{method} {path}: {error}");
    }
    let untyped = format!("host: node\r\nauthorization: Bearer {}\r\n", node.admin_token());
    let sync = node.request("POST", "/db/demo/sync", &untyped, r#"{"ful": true}"#, SETTLE_TIMEOUT);
    sync.unwrap().assert(422, &["ful"]);
    node.sql("demo", "SELECT * FROM t").assert(0, &[]);
}
