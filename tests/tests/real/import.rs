//! Database import: a single-server cluster that joins another cluster keeps its databases.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, StopOnDrop, eventually};
use serde_json::{Value, json};

use crate::databases::{SETTLE_TIMEOUT, await_verified, data_dir, post};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT)";

/// Starts one isolated cluster for each size in `groups`.
fn start_isolated_clusters(lab: &Lab, groups: &[usize]) -> Vec<Node> {
    let count = groups.iter().sum();
    let mut nodes = lab.nodes(count);
    for number in 1..=count {
        lab.unplug(number);
    }
    let mut first = 0;
    for size in groups {
        let group = first..first + size;
        if *size > 1 {
            let numbers: Vec<usize> = group.clone().map(|offset| offset + 1).collect();
            lab.partition(&numbers);
        }
        nodes[group.clone()].iter_mut().for_each(Node::start);
        lab.await_cluster(&nodes[group]);
        first += size;
    }
    nodes
}

fn run(node: &Node, database: &str, sql: &str) {
    let response = post(node, &format!("/db/{database}/execute"), &json!({ "sql": sql }));
    assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{}: {response:?}", node.name);
}

/// Creates the database `name` on `nodes[at]` and inserts `rows`.
fn create_database(
    lab: &Lab,
    nodes: &[Node],
    index: usize,
    name: &str,
    rows: std::ops::Range<i64>,
) {
    let node = &nodes[index];
    let (code, output) = lab.run(index + 1, &["db", "create", name, "--data", &data_dir(node)]);
    assert_eq!(code, 0, "{output}");
    run(node, name, TABLE);
    for id in rows {
        run(node, name, &format!("INSERT INTO t VALUES ({id}, '{name}')"));
    }
}

/// The row ids in the node's local copy.
fn local_ids(node: &Node, database: &str) -> Result<BTreeSet<i64>, String> {
    let body = json!({ "sql": "SELECT id FROM t" });
    let (code, output) = post(node, &format!("/db/{database}/query"), &body)?;
    if code != 200 {
        return Err(format!("{code}: {output}"));
    }
    let rows = output["results"][0]["rows"].as_array().cloned().unwrap_or_default();
    Ok(rows.iter().filter_map(|row| row[0].as_i64()).collect())
}

fn await_ids(nodes: &[Node], database: &str, test: impl Fn(&BTreeSet<i64>) -> bool) {
    for node in nodes {
        eventually(&format!("{} has all rows of {database}", node.name), SETTLE_TIMEOUT, || {
            let local_ids = local_ids(node, database)?;
            if test(&local_ids) { Ok(()) } else { Err(format!("{} rows", local_ids.len())) }
        });
    }
}

#[test]
fn merging_three_single_servers_imports_all_databases() {
    let lab = Lab::bridged(3);
    let nodes = start_isolated_clusters(&lab, &[1, 1, 1]);
    let names = ["africa", "berlin", "china"];
    for (index, name) in names.iter().enumerate() {
        create_database(&lab, &nodes, index, name, 0..20);
    }
    let stop = AtomicBool::new(false);
    let mut acked: Vec<BTreeSet<i64>> = Vec::new();
    std::thread::scope(|scope| {
        let writers: Vec<_> = nodes
            .iter()
            .zip(names)
            .map(|(node, name)| {
                let stop = &stop;
                scope.spawn(move || {
                    let mut acked = BTreeSet::new();
                    for id in 1000.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let sql = format!("INSERT INTO t VALUES ({id}, 'w')");
                        let path = format!("/db/{name}/execute");
                        if let Ok((200, _)) = post(node, &path, &json!({ "sql": sql })) {
                            acked.insert(id);
                        }
                    }
                    acked
                })
            })
            .collect();
        lab.heal();
        let stop_guard = StopOnDrop(&stop);
        lab.await_cluster(&nodes);
        std::thread::sleep(Duration::from_secs(1));
        drop(stop_guard);
        acked = writers.into_iter().map(|w| w.join().expect("a writer")).collect();
    });
    for (name, acked) in names.iter().zip(&acked) {
        let first: BTreeSet<i64> = (0..20).collect();
        await_ids(&nodes, name, |local_ids| {
            local_ids.is_superset(&first) && local_ids.is_superset(acked)
        });
        assert!(acked.len() > 20, "{name}: only {} writes were acknowledged", acked.len());
        await_verified(&lab, &nodes[0], name);
    }
    // Every database is writable through every node.
    for (number, node) in nodes.iter().enumerate() {
        for name in names {
            run(node, name, &format!("INSERT INTO t VALUES ({}, 'after')", -1 - number as i64));
        }
    }
    for name in names {
        await_ids(&nodes, name, |local_ids| (-3..0).all(|id| local_ids.contains(&id)));
    }
    let (code, output) = lab.run(1, &["db", "list", "--data", &data_dir(&nodes[0])]);
    assert!(code == 0 && names.iter().all(|name| output.contains(name)), "{output}");
}

fn name_conflicts(node: &Node) -> Result<Vec<Value>, String> {
    let (_, status) = node.get("/status")?;
    Ok(status["clashes"].as_array().cloned().unwrap_or_default())
}

#[test]
fn name_conflict_is_reported_as_a_split_until_one_database_is_dropped() {
    let lab = Lab::bridged(3);
    let nodes = start_isolated_clusters(&lab, &[2, 1]);
    create_database(&lab, &nodes, 0, "demo", 0..5);
    create_database(&lab, &nodes, 2, "demo", 100..105);
    create_database(&lab, &nodes, 2, "solo", 0..5);
    // Make the last log entry one that does not modify the copy.
    let (code, output) = lab.run(3, &["verify", "solo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
    lab.heal();
    for (number, node) in nodes.iter().enumerate() {
        eventually(&format!("{} reports the name conflict", node.name), SETTLE_TIMEOUT, || {
            let output = name_conflicts(node)?;
            let reason = output.first().and_then(|clash| clash[1].as_str()).unwrap_or_default();
            let names =
                reason.contains("demo") && !reason.contains("solo") && reason.contains("drop");
            if names { Ok(()) } else { Err(format!("{output:?}")) }
        });
        let (_, table) = lab.run(number + 1, &["status", "--data", &data_dir(node)]);
        assert!(table.contains("SPLIT") && table.contains("demo"), "{table}");
    }
    run(&nodes[0], "demo", "INSERT INTO t VALUES (6, 'here')");
    run(&nodes[2], "demo", "INSERT INTO t VALUES (106, 'there')");
    let (code, output) = lab.run(3, &["db", "drop", "demo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
    lab.await_cluster(&nodes);
    await_ids(&nodes, "solo", |local_ids| *local_ids == (0..5).collect());
    await_ids(&nodes, "demo", |local_ids| local_ids.contains(&6) && !local_ids.contains(&106));
    // Reports about the other cluster expire after a short delay.
    eventually("the name conflict is no longer reported", SETTLE_TIMEOUT, || {
        let output = name_conflicts(&nodes[0])?;
        if output.is_empty() { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Whether an entry whose name starts with `prefix` exists `depth` levels below `dir`.
fn has_entry(dir: &Path, depth: usize, prefix: &str) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else { return false };
    entries.flatten().any(|entry| match depth {
        0 => entry.file_name().to_string_lossy().starts_with(prefix),
        _ => has_entry(&entry.path(), depth - 1, prefix),
    })
}

#[test]
fn import_resumes_after_a_kill_at_every_step() {
    // The file that marks each step: the join marker, the archived old directory, the copy being
    // installed, and the installed copy.
    let steps: [(&str, usize, &str); 4] = [
        ("", 0, "FOLLOWS"),
        ("backup/clusters", 0, "2"),
        ("shards", 1, "placing-"),
        ("shards", 1, "1"),
    ];
    for (under, depth, prefix) in steps {
        // On a busy machine the poll can miss a short-lived file, so retry.
        let caught = (0..5).any(|_| kill_during_import_step(under, depth, prefix));
        assert!(caught, "{prefix} was never observed");
    }
}

/// Kills the importing node as soon as the given file appears, and checks that the import completes
/// after a restart. Returns false if the file was never observed.
fn kill_during_import_step(under: &str, depth: usize, prefix: &str) -> bool {
    let lab = Lab::bridged(3);
    let mut nodes = start_isolated_clusters(&lab, &[2, 1]);
    create_database(&lab, &nodes, 0, "demo", 0..5);
    create_database(&lab, &nodes, 2, "solo", 0..0);
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)
             INSERT INTO t (v) SELECT hex(randomblob(2000)) FROM n";
    for _ in 0..20 {
        run(&nodes[2], "solo", fill);
    }
    lab.heal();
    let dir = nodes[2].data.join(under);
    let exists = || match prefix {
        // The old copy has the same name, so also require that the old directory has been archived.
        "1" => {
            has_entry(&nodes[2].data.join("backup/clusters"), 0, "2")
                && has_entry(&dir, depth, prefix)
        }
        _ => has_entry(&dir, depth, prefix),
    };
    let deadline = Instant::now() + Duration::from_secs(30);
    while !exists() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_micros(200));
    }
    nodes[2].kill();
    std::thread::sleep(Duration::from_millis(300));
    nodes[2].start();
    lab.await_cluster(&nodes);
    await_ids(&nodes, "solo", |local_ids| local_ids.len() == 8_000);
    await_ids(&nodes, "demo", |local_ids| local_ids.len() == 5);
    await_verified(&lab, &nodes[0], "solo");
    run(&nodes[1], "solo", "INSERT INTO t VALUES (1000000, 'after')");
    await_ids(&nodes, "solo", |local_ids| local_ids.len() == 8_001);
    assert!(!nodes[2].data.join("FOLLOWS").exists());
    true
}
