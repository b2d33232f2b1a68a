//! Database import: a single-server cluster that joins another cluster keeps its databases.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, Over, eventually};
use serde_json::{Value, json};

use super::databases::{SETTLE, data, post, verified};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v TEXT)";

/// Starts one isolated cluster for each size in `groups`.
fn apart(lab: &Lab, groups: &[usize]) -> Vec<Node> {
    let count = groups.iter().sum();
    let mut nodes = lab.nodes(count);
    for number in 1..=count {
        lab.unplug(number);
    }
    let mut first = 0;
    for size in groups {
        let group = first..first + size;
        if *size > 1 {
            let numbers: Vec<usize> = group.clone().map(|place| place + 1).collect();
            lab.cut(&numbers);
        }
        nodes[group.clone()].iter_mut().for_each(Node::start);
        lab.one_cluster(&nodes[group]);
        first += size;
    }
    nodes
}

fn run(node: &Node, database: &str, sql: &str) {
    let answer = post(node, &format!("/db/{database}/execute"), &json!({ "sql": sql }));
    assert_eq!(answer.as_ref().map(|a| a.0), Ok(200), "{}: {answer:?}", node.name);
}

/// Creates the database `name` on `nodes[at]` and inserts `rows`.
fn make(lab: &Lab, nodes: &[Node], at: usize, name: &str, rows: std::ops::Range<i64>) {
    let node = &nodes[at];
    let (code, said) = lab.run(at + 1, &["db", "create", name, "--data", &data(node)]);
    assert_eq!(code, 0, "{said}");
    run(node, name, TABLE);
    for id in rows {
        run(node, name, &format!("INSERT INTO t VALUES ({id}, '{name}')"));
    }
}

/// The row ids in the node's local copy.
fn held(node: &Node, database: &str) -> Result<BTreeSet<i64>, String> {
    let body = json!({ "sql": "SELECT id FROM t" });
    let (code, said) = post(node, &format!("/db/{database}/query"), &body)?;
    if code != 200 {
        return Err(format!("{code}: {said}"));
    }
    let rows = said["results"][0]["rows"].as_array().cloned().unwrap_or_default();
    Ok(rows.iter().filter_map(|row| row[0].as_i64()).collect())
}

fn all_hold(nodes: &[Node], database: &str, test: impl Fn(&BTreeSet<i64>) -> bool) {
    for node in nodes {
        eventually(&format!("{} has all rows of {database}", node.name), SETTLE, || {
            let held = held(node, database)?;
            if test(&held) { Ok(()) } else { Err(format!("{} rows", held.len())) }
        });
    }
}

#[test]
fn merging_three_single_servers_imports_all_databases() {
    let lab = Lab::wired(3);
    let nodes = apart(&lab, &[1, 1, 1]);
    let names = ["africa", "berlin", "china"];
    for (at, name) in names.iter().enumerate() {
        make(&lab, &nodes, at, name, 0..20);
    }
    let over = AtomicBool::new(false);
    let mut acked: Vec<BTreeSet<i64>> = Vec::new();
    std::thread::scope(|scope| {
        let writers: Vec<_> = nodes
            .iter()
            .zip(names)
            .map(|(node, name)| {
                let over = &over;
                scope.spawn(move || {
                    let mut acked = BTreeSet::new();
                    for id in 1000.. {
                        if over.load(Ordering::Relaxed) {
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
        let ended = Over(&over);
        lab.one_cluster(&nodes);
        std::thread::sleep(Duration::from_secs(1));
        drop(ended);
        acked = writers.into_iter().map(|w| w.join().expect("a writer")).collect();
    });
    for (name, acked) in names.iter().zip(&acked) {
        let first: BTreeSet<i64> = (0..20).collect();
        all_hold(&nodes, name, |held| held.is_superset(&first) && held.is_superset(acked));
        assert!(acked.len() > 20, "{name}: only {} writes were acknowledged", acked.len());
        verified(&lab, &nodes[0], name);
    }
    // Every database is writable through every node.
    for (number, node) in nodes.iter().enumerate() {
        for name in names {
            run(node, name, &format!("INSERT INTO t VALUES ({}, 'after')", -1 - number as i64));
        }
    }
    for name in names {
        all_hold(&nodes, name, |held| (-3..0).all(|id| held.contains(&id)));
    }
    let (code, said) = lab.run(1, &["db", "list", "--data", &data(&nodes[0])]);
    assert!(code == 0 && names.iter().all(|name| said.contains(name)), "{said}");
}

fn clashes(node: &Node) -> Result<Vec<Value>, String> {
    let (_, status) = node.get("/status")?;
    Ok(status["clashes"].as_array().cloned().unwrap_or_default())
}

#[test]
fn name_conflict_is_reported_as_a_split_until_one_database_is_dropped() {
    let lab = Lab::wired(3);
    let nodes = apart(&lab, &[2, 1]);
    make(&lab, &nodes, 0, "demo", 0..5);
    make(&lab, &nodes, 2, "demo", 100..105);
    make(&lab, &nodes, 2, "solo", 0..5);
    // Make the last log entry one that does not modify the copy.
    let (code, said) = lab.run(3, &["verify", "solo", "--data", &data(&nodes[2])]);
    assert_eq!(code, 0, "{said}");
    lab.heal();
    for (number, node) in nodes.iter().enumerate() {
        eventually(&format!("{} reports the name conflict", node.name), SETTLE, || {
            let said = clashes(node)?;
            let why = said.first().and_then(|clash| clash[1].as_str()).unwrap_or_default();
            let names = why.contains("demo") && !why.contains("solo") && why.contains("drop");
            if names { Ok(()) } else { Err(format!("{said:?}")) }
        });
        let (_, table) = lab.run(number + 1, &["status", "--data", &data(node)]);
        assert!(table.contains("SPLIT") && table.contains("demo"), "{table}");
    }
    run(&nodes[0], "demo", "INSERT INTO t VALUES (6, 'here')");
    run(&nodes[2], "demo", "INSERT INTO t VALUES (106, 'there')");
    let (code, said) = lab.run(3, &["db", "drop", "demo", "--data", &data(&nodes[2])]);
    assert_eq!(code, 0, "{said}");
    lab.one_cluster(&nodes);
    all_hold(&nodes, "solo", |held| *held == (0..5).collect());
    all_hold(&nodes, "demo", |held| held.contains(&6) && !held.contains(&106));
    // Reports about the other cluster expire after a short delay.
    eventually("the name conflict is no longer reported", SETTLE, || {
        let said = clashes(&nodes[0])?;
        if said.is_empty() { Ok(()) } else { Err(format!("{said:?}")) }
    });
}

/// Whether an entry whose name starts with `mark` exists `depth` levels below `dir`.
fn lies_there(dir: &Path, depth: usize, mark: &str) -> bool {
    let Ok(entries) = std::fs::read_dir(dir) else { return false };
    entries.flatten().any(|entry| match depth {
        0 => entry.file_name().to_string_lossy().starts_with(mark),
        _ => lies_there(&entry.path(), depth - 1, mark),
    })
}

#[test]
fn import_resumes_after_a_kill_at_every_step() {
    // The file that marks each step: the join marker, the archived old directory, the copy being
    // installed, and the installed copy.
    let moments: [(&str, usize, &str); 4] = [
        ("", 0, "FOLLOWS"),
        ("backup/clusters", 0, "2"),
        ("shards", 1, "placing-"),
        ("shards", 1, "1"),
    ];
    for (under, depth, mark) in moments {
        // On a busy machine the poll can miss a short-lived file, so retry.
        let caught = (0..5).any(|_| is_killed_while(under, depth, mark));
        assert!(caught, "{mark} was never observed");
    }
}

/// Kills the importing node as soon as the given file appears, and checks that the import completes
/// after a restart. Returns false if the file was never observed.
fn is_killed_while(under: &str, depth: usize, mark: &str) -> bool {
    let lab = Lab::wired(3);
    let mut nodes = apart(&lab, &[2, 1]);
    make(&lab, &nodes, 0, "demo", 0..5);
    make(&lab, &nodes, 2, "solo", 0..0);
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)
             INSERT INTO t (v) SELECT hex(randomblob(2000)) FROM n";
    for _ in 0..20 {
        run(&nodes[2], "solo", fill);
    }
    lab.heal();
    let dir = nodes[2].data.join(under);
    let is_there = || match mark {
        // The old copy has the same name, so also require that the old directory has been archived.
        "1" => {
            lies_there(&nodes[2].data.join("backup/clusters"), 0, "2")
                && lies_there(&dir, depth, mark)
        }
        _ => lies_there(&dir, depth, mark),
    };
    let until = Instant::now() + Duration::from_secs(30);
    while !is_there() {
        if Instant::now() > until {
            return false;
        }
        std::thread::sleep(Duration::from_micros(200));
    }
    nodes[2].kill();
    std::thread::sleep(Duration::from_millis(300));
    nodes[2].start();
    lab.one_cluster(&nodes);
    all_hold(&nodes, "solo", |held| held.len() == 8_000);
    all_hold(&nodes, "demo", |held| held.len() == 5);
    verified(&lab, &nodes[0], "solo");
    run(&nodes[1], "solo", "INSERT INTO t VALUES (1000000, 'after')");
    all_hold(&nodes, "solo", |held| held.len() == 8_001);
    assert!(!nodes[2].data.join("FOLLOWS").exists());
    true
}
