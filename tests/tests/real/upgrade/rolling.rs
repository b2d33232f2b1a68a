//! A rolling upgrade from the binary of the previous release, which `tests/upgrade.sh` builds.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use quorate_tests::{
    CheckOutput as _, Lab, Node, Proxy, add_writer, await_copies_online, await_exact_ids,
    await_verified, copy_dir, eventually, quorate, under_load, url, with_database_on,
};
use serde_json::{Value, json};

use super::{DEADLINE, assert_refused, request};
use crate::continuous_backup::{await_current, take_ids};

/// Clients that never retry, behind a proxy of each release.
struct Load {
    proxies: [String; 2],
    authorization: String,
    next_id: AtomicI64,
    acknowledged: Mutex<BTreeSet<i64>>,
    /// The consumer's position, and the number and row of each event that it has received.
    feed: Mutex<(String, Vec<(i64, i64)>)>,
}

impl Load {
    fn send(&self, proxy: usize, path: &str, body: &Value) -> Value {
        let response = request(
            &self.proxies[proxy % 2],
            &self.authorization,
            &format!("/db/demo/{path}"),
            body,
        );
        response.unwrap_or_else(|error| panic!("{path} {body}: {error}"))
    }

    /// Inserts a row, by one statement or in a transaction, and reads it through the other proxy.
    fn write(&self, proxy: usize) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let insert = format!("INSERT INTO t VALUES ({id}, {proxy}, random() % 1000)");
        let statements = match id % 3 {
            0 => vec![&insert[..]],
            1 => vec!["BEGIN IMMEDIATE", &insert, "COMMIT"],
            _ => vec!["BEGIN CONCURRENT", &insert, "COMMIT"],
        };
        let mut baton = Value::Null;
        for sql in statements {
            let body = json!({ "baton": baton, "requests": [{ "type": "execute", "stmt": { "sql": sql } }] });
            let mut response = self.send(proxy, "v2/pipeline", &body);
            assert_eq!(response["results"][0]["type"], "ok", "{sql}: {response}");
            baton = response["baton"].take();
        }
        self.acknowledged.lock().expect("no client has failed").insert(id);
        let read = json!({ "sql": "SELECT id FROM t WHERE id = ?", "args": [id], "consistency": "linearizable" });
        assert_eq!(self.send(proxy + 1, "query", &read)["results"][0]["rows"], json!([[id]]));
    }

    /// Reads a page of the feed, and returns the number of events so far.
    fn consume(&self) -> usize {
        let (position, events) = &mut *self.feed.lock().expect("the consumer has not failed");
        let page =
            self.send(events.len(), &format!("changes?wait_ms=200&after={position}"), &Value::Null);
        assert_eq!(page["reset"], false);
        for change in page["changes"].as_array().expect("changes") {
            events.push(
                change["source"]["lsn"]
                    .as_i64()
                    .zip(change["after"]["id"].as_i64())
                    .expect("an insert"),
            );
        }
        page["next"].as_str().expect("a position").clone_into(position);
        events.len()
    }

    fn acknowledged(&self) -> BTreeSet<i64> {
        self.acknowledged.lock().expect("no client has failed").clone()
    }

    fn await_progress(&self) {
        let enough = self.acknowledged().len() + 50;
        eventually("writes continue", DEADLINE, || {
            (self.acknowledged().len() >= enough).then_some(()).ok_or(String::new())
        });
    }
}

/// Restarts a node with `binary`, as the documentation says.
fn install(nodes: &mut [Node], index: usize, binary: &Path, load: &Load) {
    assert_eq!(nodes[index].stop(), 0);
    load.await_progress();
    binary.clone_into(&mut nodes[index].binary);
    nodes[index].start();
    nodes[index].run_ok(&["status", "--wait"]);
    await_copies_online(nodes);
    load.await_progress();
}

/// The only node of its release fetches a snapshot from the others, and then owns the shard.
fn fetch_and_own(node: &Node, load: &Load) {
    let move_to = |owner: &str| {
        node.run_ok(&["db", "config", "demo", "--zone", owner, "--yes"]);
        eventually("the shard has moved", DEADLINE, || {
            let shard = &node.get("/db/demo")?.1["shards"]["main"];
            (shard["owner"] == owner).then_some(()).ok_or(shard.to_string())
        });
    };
    move_to("n2");
    let before = node.copy_dirs();
    node.run_ok(&["sync", "demo", "--full", "--force"]);
    assert_ne!(node.copy_dirs(), before);
    move_to(&node.name);
    load.await_progress();
    node.run_ok(&["backups", "snapshot", "demo"]);
    await_verified(node, "demo");
    node.run_ok(&["db", "create", &format!("by_{}", node.name), "--copies", "2"]);
    let status = node.run_ok(&["status"]);
    assert!(status.contains("UPGRADE") && !status.contains("CONFLICT"), "{status}");
}

/// Whether a grant outlasts the drop of its database, as it does until the finalization. A server that
/// applied the new rule early would derive another configuration than its peers.
fn grant_outlasts_drop(node: &Node, user: &str) -> bool {
    let database = &format!("of_{user}");
    node.run_ok(&["db", "create", database]);
    node.run_ok(&["user", "add", user, "--role", "reader", "--db", database]);
    node.run_ok(&["db", "drop", database, "--yes"]);
    node.run_ok(&["user", "list"]).contains(database)
}

/// Restores the backup in `store` with `binary`, and returns the ids or the error.
fn restore(lab: &Lab, binary: &Path, store: &str) -> Result<BTreeSet<i64>, String> {
    let [store, file] = [store, "restored.sqlite"].map(|name| lab.path_string(name));
    lab.run_program(1, binary, &["restore", "demo", "--from", &store, "--output", &file])
        .check(0, &[])?;
    Ok(take_ids(&file))
}

#[test]
#[ignore = "tests/upgrade.sh runs it with the previous release"]
fn upgrade_rollback_and_finalization_fail_no_request() {
    let old =
        &PathBuf::from(std::env::var_os("QUORATE_PREVIOUS_BIN").expect("the previous release"));
    let (lab, new) = (Lab::loopback(), quorate());
    let mut nodes = lab.nodes_with(3, ["--backup-to", &lab.path_string("store"), "--expect", "3"]);
    // The releases differ in what they do without a password.
    let password =
        format!("--password-file={}", lab.file("password", "a password for this test\n"));
    for node in &mut nodes {
        node.binary.clone_from(old);
        node.flags.push(password.clone());
        node.flags.push(format!("--zone={}", node.name));
    }
    let nodes = &mut with_database_on(&lab, nodes)[..];
    nodes[0].run_ok(&["db", "config", "demo", "--change-feed", "on", "--yes"]);
    let authorization = format!("Bearer {}", add_writer(nodes));
    let flags = ["--url", &url(&*nodes, "")];
    let proxies = [(old.as_path(), "old"), (new, "new")]
        .map(|(binary, name)| Proxy::start_binary(&lab, binary, name, &flags));
    let load = &Load {
        proxies: proxies.each_ref().map(|proxy| proxy.address.clone()),
        authorization,
        next_id: AtomicI64::new(0),
        acknowledged: Mutex::default(),
        feed: Mutex::new(("now".to_owned(), Vec::new())),
    };
    lab.inside(1, || load.consume());
    lab.inside(1, || (0..30).for_each(|number| load.write(number)));
    await_current(&nodes[0]);
    let backed_up = load.acknowledged();
    nodes.iter().for_each(Node::freeze);
    copy_dir(&lab.path("store"), &lab.path("old-store"));
    nodes.iter().for_each(Node::thaw);

    let finalize = ["upgrade", "finalize", "--yes"];
    let export = lab.path_string("export.sqlite");
    nodes[0].run_ok(&["backup", "demo", &export]);
    // An import needs commands that the previous release cannot decode.
    let import = ["db", "create", "imported", "--from", &export];
    let operate = || {
        install(nodes, 0, new, load);
        nodes[0].run(&import).assert(1, &["`quorate upgrade finalize`"]);
        assert!(grant_outlasts_drop(&nodes[0], "early"));
        fetch_and_own(&nodes[0], load);
        nodes[0].run(&finalize).assert(1, &["not supported by n2, n3"]);
        install(nodes, 1, new, load);
        fetch_and_own(&nodes[2], load);
        install(nodes, 2, new, load);
        nodes[0].run(&import).assert(1, &["`quorate upgrade finalize`"]);
        assert!(grant_outlasts_drop(&nodes[0], "late"));
        nodes[0].run_ok(&["origins", "set", "https://app.example"]);
        nodes[0].run_ok(&["user", "add", "meanwhile", "--role", "reader"]);

        (0..3).for_each(|index| install(nodes, index, old, load));
        nodes[0].run(&["upgrade", "status"]).assert(0, &["no upgrade is in progress"]);
        let so_far = load.acknowledged();
        await_current(&nodes[0]);
        assert!(restore(&lab, old, "store").expect("restored").is_superset(&so_far));

        (0..3).for_each(|index| install(nodes, index, new, load));
        println!("{}{}", nodes[1].run_ok(&["upgrade", "status"]), nodes[1].run_ok(&finalize));
        nodes[1].run_ok(&import);
        assert!(!grant_outlasts_drop(&nodes[1], "finalized"));
        assert_eq!(nodes[0].stop(), 0);
        nodes[0].binary.clone_from(old);
        assert_refused(&mut nodes[0], "run a newer release");
        new.clone_into(&mut nodes[0].binary);
        nodes[0].start();
        load.await_progress();
    };
    let work = |number| if number == 0 { _ = load.consume() } else { load.write(number) };
    under_load(
        5,
        |number, running| {
            lab.inside(1, || {
                while running() {
                    work(number)
                }
            })
        },
        operate,
    );

    let all = load.acknowledged();
    await_exact_ids(nodes, &all);
    eventually("the consumer catches up", DEADLINE, || {
        let count = lab.inside(1, || load.consume());
        (count == all.len()).then_some(()).ok_or(format!("{count} of {}", all.len()))
    });
    let (_, events) = &*load.feed.lock().expect("the consumer has not failed");
    assert!(events.is_sorted_by(|a, b| a.0 < b.0));
    assert_eq!(BTreeSet::from_iter(events.iter().map(|(_, id)| *id)), all);
    await_verified(&nodes[0], "demo");
    await_current(&nodes[0]);
    assert_eq!(restore(&lab, new, "old-store"), Ok(backed_up));
    assert!(restore(&lab, old, "store").is_err_and(|error| error.contains("run a newer release")));
    let mut older = lab.node(4).with(["--group", "older", &password]);
    older.binary.clone_from(old);
    older.start();
    lab.await_cluster([&older]);
    let rebuild = [
        "restore-cluster",
        "--dry-run",
        "--from",
        &lab.path_string("store"),
        "--data",
        &older.data_dir(),
    ];
    lab.run(1, &rebuild).assert(1, &["the backup has cluster version"]);
    println!("{} transactions, and as many reads and events", all.len());
    assert_eq!(restore(&lab, new, "store"), Ok(all));
}
