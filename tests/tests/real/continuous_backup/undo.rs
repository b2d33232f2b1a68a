//! Finds a mistaken transaction in the backup, and undoes it.

use quorate_tests::{add_user_with_token, ids};

use super::*;

fn transactions(node: &Node, filters: &[&str]) -> Vec<Value> {
    await_current(node);
    let listed = node.run_ok(&[&["backups", "transactions", "demo", "--json"], filters].concat());
    serde_json::from_str(&listed).expect("JSON")
}

/// Runs `sql`, and returns the ID of its transaction.
fn mistake(node: &Node, sql: &str) -> String {
    node.sql("demo", sql).assert(0, &[]);
    transactions(node, &[]).pop().expect("a transaction")["id"].as_str().expect("an ID").to_owned()
}

/// The commands are those of docs/operations/undo.md.
#[test]
fn delete_without_where_is_found_and_undone_under_eight_writers() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, ["n1", "n2", "n3"].map(|name| store.node(name)).into());
    let token = add_user_with_token(&nodes[0], "ada", "admin");
    await_current(&nodes[0]);
    let (next_id, client) = (AtomicI64::new(0), HttpClient::for_node(&nodes[owner(&nodes)]));
    let order = || {
        let id = next_id.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 'a secret')", "args": [id] });
        eventually("the order is placed", DEADLINE, || {
            match client.post("/db/demo/execute", &body)? {
                (code, response) if code == 200 || is_duplicate_row(&response) => Ok(id),
                other => Err(format!("{other:?}")),
            }
        })
    };
    let await_orders = || {
        let enough = next_id.load(Ordering::Relaxed) + 200;
        eventually("orders are placed", DEADLINE, || {
            (next_id.load(Ordering::Relaxed) >= enough).then_some(()).ok_or(String::new())
        });
    };
    let orders = under_load(
        8,
        |_, running| Vec::from_iter(std::iter::from_fn(|| running().then(order))),
        || {
            await_orders();
            nodes[0]
                .run_with(&["sql", "demo", "DELETE FROM t"], &[("QUORATE_TOKEN", &token)], "")
                .assert(0, &[]);
            await_orders();
            await_current(&nodes[0]);
            let listed = nodes[0].run_ok(&[
                "backups",
                "transactions",
                "demo",
                "--table",
                "t",
                "--min-rows",
                "100",
            ]);
            let [_, line] = Vec::from_iter(listed.lines())[..] else { panic!("{listed}") };
            let [id, _, "ada", "0", "0", deleted, "t"] =
                Vec::from_iter(line.split_whitespace())[..]
            else {
                panic!("{line}")
            };
            assert_eq!(store.ids(&["--before", id]).len().to_string(), deleted);
            nodes[1]
                .run(&["backups", "undo", "demo", id])
                .assert(2, &["PUT BACK", deleted, "--yes"]);
            nodes[1].run(&["backups", "undo", "demo", id, "--yes"]).assert(0, &["undid"]);
            await_orders();
        },
    );
    await_exact_ids(&nodes, &orders.into_iter().flatten().collect());

    // Each transaction that shares its entry has a state of its own before it.
    let all = transactions(&nodes[0], &["--since", "10 minutes ago"]);
    assert!(!json!(all).to_string().contains("secret"));
    let shared = all.iter().find(|it| it["id"].as_str().is_some_and(|id| id.ends_with(".2")));
    let lsn = &shared.expect("eight writers share entries")["lsn"];
    let [first, second] = [1, 2].map(|number| store.ids(&["--before", &format!("{lsn}.{number}")]));
    assert_eq!(second.symmetric_difference(&first).count(), 1);
    nodes[0]
        .run(&["backups", "undo", "demo", &lsn.to_string(), "--yes"])
        .assert(1, &["choose one of"]);
    let output = lab.path_string("none.sqlite");
    store
        .run(&["restore", "demo", "--before", &format!("{lsn}.99"), "--output", &output])
        .assert(1, &["no such transaction"]);
}

#[test]
fn conflicts_are_named_and_triggers_do_not_run_again() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    let (node, undo) =
        (&nodes[0], |args: &[&str]| nodes[0].run(&[&["backups", "undo", "demo"], args].concat()));
    let setup = [
        "CREATE TABLE total (n)",
        "INSERT INTO total VALUES (0)",
        "CREATE TABLE item (t REFERENCES t ON DELETE CASCADE)",
        "CREATE TRIGGER added AFTER INSERT ON t BEGIN UPDATE total SET n = n + 1; END",
        "CREATE TRIGGER gone AFTER DELETE ON t BEGIN UPDATE total SET n = n - 1; END",
        "INSERT INTO t VALUES (1, 0, 0), (2, 0, 0), (3, 0, 0)",
        "INSERT INTO item VALUES (1), (2)",
    ];
    await_current(node);
    node.run_ok(&[&["sql", "demo"], &setup[..]].concat());
    let id = mistake(node, "DELETE FROM t");
    node.sql("demo", "INSERT INTO t VALUES (2, 9, 9)").assert(0, &[]);
    // Conflicts are reported before the question.
    undo(&[&id]).assert(
        1,
        &["t (id = 2) has a key", "total (rowid = 1) has been changed", "nothing was changed"],
    );
    undo(&[&id, "--yes", "--table", "item"]).assert(1, &["would have no parent"]);
    assert_eq!(ids(node), Ok([2].into()));
    node.sql("demo", "DELETE FROM t").assert(0, &[]);
    undo(&[&id, "--dry-run"]).assert(0, &["no conflicts"]);
    assert_eq!(ids(node), Ok([].into()));
    undo(&[&id, "--yes"]).assert(0, &[]);
    let counts = "SELECT (SELECT count(*) FROM t), (SELECT count(*) FROM item), n FROM total";
    await_rows(&nodes, "demo", counts, &json!([[3, 2, 3]]), SETTLE_TIMEOUT);
    undo(&[&id, "--yes"]).assert(1, &["has already put back", "Nothing was changed"]);

    // The backup does not have this one yet.
    let sql = json!({ "sql": "INSERT INTO t VALUES (4, 0, 0)" });
    let written = HttpClient::for_node(node).post("/db/demo/execute", &sql).expect("a response").1;
    let id = written["lsn"].to_string();
    undo(&[&id, "--yes"]).assert(1, &["--remove-inserted"]);
    undo(&[&id, "--yes", "--remove-inserted"]).assert(0, &[]);
    undo(&["99999.1", "--yes"]).assert(1, &["no such transaction"]);
    let reset = "DELETE FROM serial; DELETE FROM sqlite_sequence";
    let serial = [
        "CREATE TABLE serial (id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "INSERT INTO serial VALUES (1), (7)",
        "DELETE FROM serial WHERE id = 7",
    ];
    node.run_ok(&[&["sql", "demo"], &serial[..]].concat());
    undo(&[&mistake(node, reset), "--yes"]).assert(0, &[]);
    let query = "SELECT (SELECT count(*) FROM t), n, seq FROM total, sqlite_sequence";
    await_rows(&nodes, "demo", query, &json!([[3, 3, 7]]), SETTLE_TIMEOUT);

    let id = mistake(node, "DROP TABLE item");
    assert_eq!(
        transactions(node, &["--table", "ITEM", "--min-rows", "9"])[0]["other"],
        json!(["DROP TABLE item"])
    );
    undo(&[&id, "--yes"]).assert(1, &["DROP TABLE item", "restore --before"]);
}

#[test]
fn second_undo_is_refused_although_the_rows_have_changed_and_moved() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    let node = &nodes[0];
    let undo = |id: &str, table: &str| {
        node.run(&["backups", "undo", "demo", id, "--table", table, "--yes"])
    };
    await_current(node);
    for (table, key, definition) in [
        ("alias", "k", "TABLE alias (k INTEGER PRIMARY KEY, v REAL)"),
        ("spare", "k", "TABLE spare (g AS (v || k) STORED, k INT PRIMARY KEY, v TEXT)"),
        ("keyed", "k", "TABLE keyed (v REAL, k PRIMARY KEY) WITHOUT ROWID"),
        ("plain", "rowid", "TABLE plain (v)"),
        ("words", "rowid", "VIRTUAL TABLE words USING fts5(v)"),
    ] {
        let insert = |rows: &str| format!("INSERT INTO {table} ({key}, v) VALUES {rows}");
        node.run_ok(&["sql", "demo", &format!("CREATE {definition}"), &insert("(1, 7), (2, 8)")]);
        let id = mistake(node, &format!("DELETE FROM {table}"));
        // Neither a part of the rows nor their keys alone count as an undo.
        node.run_ok(&["sql", "demo", &insert("(1, 7), (2, 0)")]);
        mistake(node, &format!("UPDATE {table} SET {key} = {key} + 10"));
        undo(&id, table).assert(0, &[]);
        // The backup is unlikely to have the first undo when the second begins.
        let moved = format!("UPDATE {table} SET v = 9, {key} = {key} + 100 WHERE {key} < 10");
        node.run_ok(&["sql", "demo", &moved]);
        undo(&id, table).assert(1, &["has already put back", table]);
        let count = format!("SELECT count(*) FROM {table}");
        await_rows(&nodes, "demo", &count, &json!([[4]]), SETTLE_TIMEOUT);
    }

    node.sql("demo", "INSERT INTO t VALUES (1, 0, 0)").assert(0, &[]);
    let id = mistake(node, "DELETE FROM t");
    undo(&id, "t").assert(0, &[]);
    node.run_ok(&["restore", "demo", "--before", &mistake(node, "SELECT 1"), "--yes"]);
    await_current(node);
    undo(&id, "t").assert(0, &[]);
    assert_eq!(ids(node), Ok([1].into()));
}

#[test]
fn transaction_of_several_entries_is_listed_and_undone() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let nodes = with_database_on(&lab, vec![store.node("n1")]);
    await_current(&nodes[0]);
    nodes[0]
        .sql("demo", "INSERT INTO t SELECT value, 0, 0 FROM generate_series(1, 100)")
        .assert(0, &[]);
    let id = mistake(&nodes[0], "UPDATE t SET number = randomblob(100000)");
    let time = transactions(&nodes[0], &[]).pop().expect("a transaction")["time"].take();
    let found = transactions(&nodes[0], &["--since", time.as_str().expect("a time")]);
    assert_eq!(Vec::from_iter(found.iter().map(|it| &it["tables"]["t"]["updated"])), [100]);
    nodes[0].run(&["backups", "undo", "demo", &id, "--yes"]).assert(0, &[]);
    await_rows(
        &nodes,
        "demo",
        "SELECT count(*) FROM t WHERE number = 0",
        &json!([[100]]),
        SETTLE_TIMEOUT,
    );
}

#[test]
fn store_is_listed_without_a_quorum_and_its_times_can_be_restored() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let mut nodes = with_database_on(&lab, ["n1", "n2", "n3"].map(|name| store.node(name)).into());
    nodes[0].run_ok(&["db", "create", "gone"]);
    insert_and_back_up(&nodes[0], 1);
    nodes[0].run_ok(&["db", "drop", "gone", "--yes"]);
    let restore = |time: &str| {
        let file = lab.path_string("restored.sqlite");
        store.run(&["restore", "demo", "--at", time, "--output", &file]).assert(0, &[]);
        fs::remove_file(file).expect("removed");
    };
    restore("now");
    restore(
        nodes[0].get("/status").expect("a status").1["backup"]["shards"][0]["since"]
            .as_str()
            .expect("a time"),
    );
    eventually("the drop is stored", DEADLINE, || {
        store.run(&["backups", "list"]).check(0, &["dropped"])
    });
    nodes.iter_mut().for_each(Node::kill);
    nodes[0].start();
    let listed = eventually("the store is listed", DEADLINE, || nodes[0].get("/admin/backups")).1;
    let names = Vec::from_iter(
        listed.as_array().expect("a list").iter().map(|it| json!([it["database"], it["ended"]])),
    );
    assert_eq!(names, [json!(["demo", null]), json!(["gone", "dropped"])]);
}
