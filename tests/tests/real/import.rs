//! Database import: a single-server cluster that joins another cluster keeps its databases.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_tests::{
    Lab, Node, Progress, Running, SETTLE_TIMEOUT, await_verified, eventually, under_load,
};
use serde_json::Value;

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

/// Creates the database `name` on `node` and inserts `rows`.
fn create_database(node: &Node, name: &str, rows: Range<i64>) {
    node.run_ok(&["db", "create", name]);
    node.execute(name, TABLE).expect("acknowledged");
    for id in rows {
        node.execute(name, &format!("INSERT INTO t VALUES ({id}, '{name}')"))
            .expect("acknowledged");
    }
}

/// The row ids in the node's local copy.
fn local_ids(node: &Node, database: &str) -> Result<BTreeSet<i64>, String> {
    let rows = node.query(database, "SELECT id FROM t")?;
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
        create_database(&nodes[index], name, 0..20);
    }
    let writes = names.map(|_| Progress::default());
    let write = |index: usize, running: Running<'_>| -> BTreeSet<i64> {
        let insert = |id: &i64| {
            nodes[index].execute(names[index], &format!("INSERT INTO t VALUES ({id}, 'w')"))
        };
        let acknowledged = (1000..).take_while(|_| running()).filter(|id| insert(id).is_ok());
        acknowledged.inspect(|_| writes[index].record()).collect()
    };
    let acked = under_load(3, write, || {
        lab.heal();
        lab.await_cluster(&nodes);
        writes.iter().for_each(|writes| writes.await_more(20));
    });
    for (name, acked) in names.iter().zip(&acked) {
        let initial: BTreeSet<i64> = (0..20).collect();
        await_ids(&nodes, name, |local_ids| {
            local_ids.is_superset(&initial) && local_ids.is_superset(acked)
        });
        await_verified(&nodes[0], name);
    }
    // Every database is writable through every node.
    for (number, node) in nodes.iter().enumerate() {
        for name in names {
            node.execute(name, &format!("INSERT INTO t VALUES ({}, 'after')", -1 - number as i64))
                .unwrap();
        }
    }
    for name in names {
        await_ids(&nodes, name, |local_ids| (-3..0).all(|id| local_ids.contains(&id)));
    }
    let (code, output) = nodes[0].run(&["db", "list"]);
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
    create_database(&nodes[0], "demo", 0..5);
    create_database(&nodes[2], "demo", 100..105);
    create_database(&nodes[2], "solo", 0..5);
    // Make the last log entry one that does not modify the copy.
    nodes[2].run_ok(&["verify", "solo"]);
    lab.heal();
    for node in &nodes {
        eventually(&format!("{} reports the name conflict", node.name), SETTLE_TIMEOUT, || {
            let output = name_conflicts(node)?;
            let reason = output.first().and_then(|clash| clash[1].as_str()).unwrap_or_default();
            let is_reported =
                reason.contains("demo") && !reason.contains("solo") && reason.contains("drop");
            if is_reported { Ok(()) } else { Err(format!("{output:?}")) }
        });
        let (_, table) = node.run(&["status"]);
        assert!(table.contains("SPLIT") && table.contains("demo"), "{table}");
    }
    nodes[0].execute("demo", "INSERT INTO t VALUES (6, 'here')").unwrap();
    nodes[2].execute("demo", "INSERT INTO t VALUES (106, 'there')").unwrap();
    nodes[2].run_ok(&["db", "drop", "demo", "--yes"]);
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
    for (subdir, depth, prefix) in steps {
        // On a busy machine the poll can miss a short-lived file, so retry.
        let caught = (0..5).any(|_| kill_during_import_step(subdir, depth, prefix));
        assert!(caught, "{prefix} was never observed");
    }
}

/// Kills the importing node as soon as the given file appears, and checks that the import completes
/// after a restart. Returns false if the file was never observed.
fn kill_during_import_step(subdir: &str, depth: usize, prefix: &str) -> bool {
    let lab = Lab::bridged(3);
    let mut nodes = start_isolated_clusters(&lab, &[2, 1]);
    create_database(&nodes[0], "demo", 0..5);
    create_database(&nodes[2], "solo", 0..0);
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)
             INSERT INTO t (v) SELECT hex(randomblob(2000)) FROM n";
    for _ in 0..20 {
        nodes[2].execute("solo", fill).expect("acknowledged");
    }
    lab.heal();
    let dir = nodes[2].data.join(subdir);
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
    await_verified(&nodes[0], "solo");
    nodes[1].execute("solo", "INSERT INTO t VALUES (1000000, 'after')").expect("acknowledged");
    await_ids(&nodes, "solo", |local_ids| local_ids.len() == 8_001);
    assert!(!nodes[2].data.join("FOLLOWS").exists());
    true
}
