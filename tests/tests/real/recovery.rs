//! Recovery from a lost quorum with several survivors, and from the continuous backup.

use std::collections::BTreeSet;

use quorate_tests::{
    CheckOutput as _, Checksum, Lab, Node, SETTLE_TIMEOUT, add_user_with_token, add_writer,
    damage_copy, eventually,
};
use serde_json::json;

/// Runs a recovery `command` to see its plan, and then with the flags that it asks for. Returns the
/// output of the second run.
#[track_caller]
pub(crate) fn recover_as_advised(node: &Node, command: &[&str]) -> String {
    let plan = node.run(command).assert(2, &["nothing was changed"]);
    let flags =
        plan.split("again with: ").nth(1).and_then(|rest| rest.lines().next()).expect(&plan);
    let command = command.iter().copied().filter(|word| *word != "--unsafe");
    node.run(&Vec::from_iter(command.chain(flags.split(' ')))).assert(0, &[])
}

/// Creates a database with one row, which all of its copies have. Returns their servers.
fn create(node: &Node, name: &str, flags: &[&str]) -> BTreeSet<String> {
    node.run_ok(&[&["db", "create", name], flags].concat());
    execute(node, name, "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY)");
    execute(node, name, "INSERT OR IGNORE INTO t VALUES (1)");
    eventually("the copies agree", SETTLE_TIMEOUT, || node.run(&["verify", name]).check(0, &[]));
    online(node, name)
}

fn create_on(lab: &Lab, node: &Node, name: &str, servers: &[&str]) {
    let rules = json!({ "clusters": { "*": { "servers": servers } } });
    create(node, name, &["--db-config", &lab.file("rules.json", &rules.to_string())]);
}

fn online(node: &Node, database: &str) -> BTreeSet<String> {
    let (_, view) = node.get(&format!("/db/{database}")).expect("a response");
    let copies = view["shards"]["main"]["copies"].as_object().into_iter().flatten();
    copies.filter(|(_, status)| *status == "ONLINE").map(|(name, _)| name.clone()).collect()
}

#[track_caller]
fn execute(node: &Node, database: &str, sql: &str) {
    eventually(sql, SETTLE_TIMEOUT, || node.execute(database, sql));
}

#[track_caller]
fn assert_writable_with_rows(node: &Node, database: &str, rows: i64) {
    execute(node, database, "INSERT OR IGNORE INTO t VALUES (0)");
    let count = eventually("it is readable", SETTLE_TIMEOUT, || {
        node.query(database, "SELECT count(*) FROM t WHERE id > 0")
    });
    assert_eq!(count[0][0], rows, "{database}");
}

#[test]
fn two_survivors_of_five_bring_back_every_database_that_either_holds() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(5);
    let names = Vec::from_iter((0..10).map(|number| format!("db{number}")));
    let holders = Vec::from_iter(names.iter().map(|it| create(&nodes[0], it, &["--copies", "3"])));
    create_on(&lab, &nodes[0], "left", &["n1", "n2", "n4"]);
    create_on(&lab, &nodes[0], "right", &["n1", "n2", "n5"]);
    create_on(&lab, &nodes[0], "gone", &["n1", "n2", "n3"]);
    let file = lab.path_string("gone.sqlite");
    nodes[0].run_ok(&["backup", "gone", &file]);
    add_writer(&nodes);
    add_user_with_token(&nodes[0], "former", "reader");
    // The server that runs the recovery misses this revocation.
    nodes[4].kill();
    nodes[0].run_ok(&["user", "drop", "former"]);
    nodes[..3].iter_mut().for_each(Node::kill);
    nodes[4].start();
    eventually("the survivors are connected", SETTLE_TIMEOUT, || {
        nodes[4].run(&["recover"]).check(2, &["a new cluster of n4, n5"])
    });

    let output = recover_as_advised(&nodes[4], &["recover", "--unsafe"]);
    assert!(output.contains("gone/main\n  keeps     NOTHING"), "{output}");
    lab.await_cluster(&nodes[3..]);
    assert_eq!(nodes[4].get("/admin/users/former").expect("a response").0, 404);
    nodes[4].run(&["status"]).assert(0, &["quorate restore"]);
    nodes[4].run_ok(&["restore", "gone", &file, "--yes"]);
    ["left", "right", "gone"].iter().for_each(|it| assert_writable_with_rows(&nodes[3], it, 1));
    nodes[0].start_with_new_identity();
    for (name, holders) in names.iter().zip(holders) {
        // The last three databases burden n1 and n2, so a copy may have moved to a survivor since.
        if output.contains(&format!("{name}/main has no content")) {
            assert!(!holders.contains("n4") && !holders.contains("n5"), "{name}: {output}");
            continue;
        }
        assert_writable_with_rows(&nodes[3], name, 1);
        eventually("it has three copies again", SETTLE_TIMEOUT, || match online(&nodes[3], name) {
            copies if copies.len() == 3 => Ok(()),
            copies => Err(format!("{name}: {copies:?}")),
        });
    }
}

#[test]
fn one_command_recovers_all_shards_without_a_quorum_and_no_others() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(5);
    create_on(&lab, &nodes[0], "a", &["n1", "n2", "n3"]);
    create_on(&lab, &nodes[0], "b", &["n1", "n2", "n4"]);
    create_on(&lab, &nodes[0], "c", &["n1", "n3", "n4"]);
    nodes[..2].iter_mut().for_each(Node::kill);
    lab.wait_until(&nodes[4], "shows both as away", |view| view.with_status("AWAY").len() == 2);
    nodes[4].run(&["db", "recover", "d"]).assert(1, &["no database or shard 'd'"]);
    nodes[4].run(&["db", "recover", "c", "--unsafe"]).assert(1, &["nothing to recover"]);
    nodes[4].run(&["db", "recover", "--unsafe", "--stopped", "n1"]).assert(2, &["--stopped n1,n2"]);
    let output = recover_as_advised(&nodes[4], &["db", "recover"]);
    for part in
        ["a/main\n  keeps     the copy on n3", "b/main\n  keeps     the copy on n4", "1 left alone"]
    {
        assert!(output.contains(part), "{output}");
    }
    ["a", "b", "c"].iter().for_each(|name| assert_writable_with_rows(&nodes[4], name, 1));
}

#[test]
fn shards_continue_from_a_backup_that_ends_later_than_every_survivor() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let mut nodes = lab.nodes_with(3, ["--backup-to", &store]);
    lab.start(&mut nodes);
    create(&nodes[0], "behind", &[]);
    create_on(&lab, &nodes[0], "elsewhere", &["n1", "n2"]);
    nodes[2].kill();
    for name in ["behind", "elsewhere"] {
        execute(&nodes[0], name, "INSERT OR IGNORE INTO t VALUES (2)");
        nodes[0].run_ok(&["backups", "snapshot", name]);
    }
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes[2].start();
    eventually("the node makes a plan", SETTLE_TIMEOUT, || {
        nodes[2].run(&["recover", "--ignore-backup"]).check(2, &["the copy on n3", "NOTHING"])
    });
    let output = recover_as_advised(&nodes[2], &["recover", "--unsafe"]);
    assert_eq!(output.matches("keeps     the backup").count(), 2, "{output}");
    ["behind", "elsewhere"].iter().for_each(|name| assert_writable_with_rows(&nodes[2], name, 2));
}

#[test]
fn recovery_from_a_damaged_copy_is_repeated_from_the_backup() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let mut nodes = lab.nodes_with(3, ["--backup-to", &store]);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["server", "set-tie-breaker", "n2"]);
    create_on(&lab, &nodes[0], "pair", &["n2", "n3"]);
    execute(&nodes[0], "pair", "CREATE TABLE IF NOT EXISTS unread AS SELECT 'kettle' AS item");
    nodes[0].run_ok(&["verify", "pair"]);
    nodes[0].run_ok(&["backups", "snapshot", "pair"]);
    nodes[1..].iter_mut().for_each(Node::kill);
    // The copy still opens, so the damage shows only when the recovery duplicates it.
    damage_copy(&nodes[2].newest_copy(), (b"kettle", b"broken"), |at| at[0], Checksum::Stale);
    nodes[2].start();

    let first = ["db", "recover", "pair", "--ignore-backup"];
    eventually("the plan keeps the copy", SETTLE_TIMEOUT, || {
        nodes[0].run(&first).check(2, &["keeps     the copy on n3"])
    });
    let (_, output) = nodes[0].run(&[&first[..], &["--unsafe", "--stopped", "n2"]].concat());
    assert!(output.contains("has not started"), "{output}");
    eventually("the failure is reported", SETTLE_TIMEOUT, || {
        let (_, status) = nodes[0].run(&["status"]);
        status.contains("n3 cannot complete the recovery").then_some(()).ok_or(status)
    });
    let output = recover_as_advised(&nodes[0], &["db", "recover", "pair"]);
    assert!(output.contains("keeps     the backup"), "{output}");
    assert_writable_with_rows(&nodes[0], "pair", 1);
    assert_eq!(nodes[0].query("pair", "SELECT item FROM unread").unwrap()[0][0], "kettle");
}

#[test]
fn servers_that_a_recovery_has_left_behind_stop_for_good_and_keep_their_data() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    create(&nodes[0], "shop", &[]);
    nodes[2].kill();
    execute(&nodes[0], "shop", "INSERT OR IGNORE INTO t VALUES (2)");
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes[2].start();
    eventually("the node makes a plan", SETTLE_TIMEOUT, || {
        nodes[2].run(&["recover"]).check(2, &["the copy on n3"])
    });
    recover_as_advised(&nodes[2], &["recover", "--unsafe"]);
    // The second time, they remember it without meeting the new cluster.
    for _ in 0..2 {
        nodes[..2].iter_mut().for_each(Node::start);
        assert_eq!([0, 1].map(|at| nodes[at].exit_code()), [6, 6]);
        if nodes[2].is_running() {
            nodes[2].kill();
        }
    }

    nodes[2].start();
    let log = nodes[0].log();
    let flags = log.rsplit("usual settings and `").next().and_then(|it| it.split('`').next());
    nodes[0].start_with(&Vec::from_iter(flags.expect("the next step").split(' ')));
    eventually("the node makes a plan", SETTLE_TIMEOUT, || {
        nodes[0].run(&["recover"]).check(2, &["the copy on n1"])
    });
    let file = lab.path_string("saved.sqlite");
    nodes[0].run_ok(&["backup", "shop", &file, "--allow-stale"]);
    recover_as_advised(&nodes[0], &["recover", "--unsafe"]);
    let file = lab.path_string("complete.sqlite");
    nodes[0].run_ok(&["backup", "shop", &file]);
    nodes[2].run_ok(&["db", "create", "saved", "--from", &file]);
    assert_writable_with_rows(&nodes[2], "saved", 2);

    nodes[0].kill();
    nodes[..2].iter_mut().for_each(Node::start_with_new_identity);
    lab.await_cluster(&nodes);
    assert_writable_with_rows(&nodes[0], "shop", 1);
}
