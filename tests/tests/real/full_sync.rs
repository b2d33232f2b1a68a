//! Full sync: a missing or corrupt copy is fetched from another server while writes continue, and
//! the old copy is archived only after its replacement is complete.

use std::path::PathBuf;
use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};
use serde_json::json;

use crate::databases::{SETTLE_TIMEOUT, await_exact_ids, data_dir, post, with_database};

/// Inserts `count` rows of 2 kB, with ids starting at `from`.
fn fill(node: &Node, from: i64, count: i64) {
    let rows: Vec<serde_json::Value> = (from..from + count)
        .map(|id| {
            let sql = "INSERT INTO big VALUES (?, hex(randomblob(1000)))";
            json!({ "sql": sql, "args": [id] })
        })
        .collect();
    for chunk in rows.chunks(200) {
        let body = json!({ "statements": chunk });
        let response = post(node, "/db/demo/execute", &body);
        assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
    }
}

fn with_rows(lab: &Lab, count: i64) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    let table = json!({ "sql": "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)" });
    assert_eq!(post(&nodes[0], "/db/demo/execute", &table).map(|a| a.0), Ok(200));
    fill(&nodes[0], 0, count);
    nodes
}

/// The directories of the copies in a node's data directory.
fn generations(node: &Node) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for shard in std::fs::read_dir(node.data.join("shards")).expect("the shards directory exists") {
        for copy in std::fs::read_dir(shard.expect("listed").path()).expect("a directory") {
            found.push(copy.expect("listed").path());
        }
    }
    found.sort();
    found
}

fn archived_copies(node: &Node) -> Vec<PathBuf> {
    let dir = node.data.join("backup/databases/demo");
    let Ok(listed) = std::fs::read_dir(dir) else { return Vec::new() };
    listed.map(|entry| entry.expect("listed").path()).collect()
}

/// Waits until all three copies are online and have `rows` rows.
fn await_all_rows(lab: &Lab, nodes: &[Node], rows: i64) {
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data_dir(&nodes[0])]);
        if list.matches("ONLINE").count() == 3 { Ok(()) } else { Err(list) }
    });
    for node in nodes {
        eventually(&format!("{} has all rows", node.name), SETTLE_TIMEOUT, || {
            let sql = "SELECT count(*), sum(length(v)) FROM big";
            let (code, body) = post(node, "/db/demo/query", &json!({ "sql": sql }))?;
            let row = &body["results"][0]["rows"][0];
            if code == 200 && *row == json!([rows, rows * 2000]) {
                Ok(())
            } else {
                Err(body.to_string())
            }
        });
    }
}

#[test]
fn missing_or_corrupt_copy_is_replaced_while_writes_continue() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab, 2000);
    await_all_rows(&lab, &nodes, 2000);
    // A missing copy.
    assert_eq!(nodes[2].stop(), 0);
    for copy in generations(&nodes[2]) {
        std::fs::remove_dir_all(copy).expect("removed");
    }
    nodes[2].start();
    fill(&nodes[0], 2000, 500);
    await_all_rows(&lab, &nodes, 2500);
    let log = nodes[2].log();
    assert!(log.contains("the database file is missing"), "{log}");
    assert!(archived_copies(&nodes[2]).is_empty(), "a missing copy leaves nothing to archive");
    // A corrupt copy is archived, not deleted.
    assert_eq!(nodes[2].stop(), 0);
    let live = generations(&nodes[2]);
    assert_eq!(live.len(), 1, "{live:?}");
    std::fs::write(live[0].join("copy.sqlite"), b"this is no database").expect("written");
    nodes[2].start();
    fill(&nodes[1], 2500, 500);
    await_all_rows(&lab, &nodes, 3000);
    eventually("the old copy is archived", Duration::from_secs(10), || {
        let (archived, live) = (archived_copies(&nodes[2]), generations(&nodes[2]));
        if archived.len() == 1 && live.len() == 1 {
            Ok(())
        } else {
            Err(format!("{archived:?} {live:?}"))
        }
    });
    let archived = archived_copies(&nodes[2]).remove(0).join("copy.sqlite");
    assert_eq!(std::fs::read(archived).expect("kept"), b"this is no database");
    await_exact_ids(&nodes, &std::collections::BTreeSet::new());
}

#[test]
fn file_of_another_database_is_not_accepted_as_a_copy() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab, 500);
    await_all_rows(&lab, &nodes, 500);
    let (code, output) = lab.run(1, &["db", "create", "other", "--data", &data_dir(&nodes[0])]);
    assert_eq!(code, 0, "{output}");
    // Same schema, more rows: only the file's metadata distinguishes it from the correct one.
    for sql in [
        "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)",
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 900) \
         INSERT INTO big SELECT i, hex(randomblob(1000)) FROM n",
    ] {
        let response = post(&nodes[0], "/db/other/execute", &json!({ "sql": sql }));
        assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
    }
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data_dir(&nodes[0])]);
        if list.matches("ONLINE").count() == 6 { Ok(()) } else { Err(list) }
    });
    assert_eq!(nodes[2].stop(), 0);
    let live = generations(&nodes[2]);
    let [demo, other] = live.as_slice() else { panic!("{live:?}") };
    assert!(demo.ends_with("shards/1/1") && other.ends_with("shards/2/1"), "{live:?}");
    std::fs::remove_dir_all(demo).expect("removed");
    std::fs::create_dir(demo).expect("made");
    for file in std::fs::read_dir(other).expect("the directory exists") {
        let file = file.expect("listed");
        std::fs::copy(file.path(), demo.join(file.file_name())).expect("copied");
    }
    nodes[2].start();
    eventually("the wrong file is archived and replaced", SETTLE_TIMEOUT, || {
        let (archived, live) = (archived_copies(&nodes[2]), generations(&nodes[2]));
        if archived.len() == 1 && live.len() == 2 {
            Ok(())
        } else {
            Err(format!("{archived:?} {live:?}"))
        }
    });
    let log = nodes[2].log();
    assert!(log.contains("the database file belongs to a different shard: found log 2"), "{log}");
    await_exact_ids(&nodes, &std::collections::BTreeSet::new());
    let sql = json!({ "sql": "SELECT count(*) FROM big" });
    let (_, body) = post(&nodes[2], "/db/demo/query", &sql).expect("a response");
    assert_eq!(body["results"][0]["rows"][0], json!([500]));
}

#[test]
fn sync_command_forces_a_full_sync_and_backup_writes_a_sqlite_file() {
    let lab = Lab::loopback();
    let nodes = with_rows(&lab, 500);
    await_all_rows(&lab, &nodes, 500);
    let dir = data_dir(&nodes[1]);
    let (code, output) = lab.run(1, &["sync", "demo", "--data", &dir]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("demo/main is up to date"), "{output}");
    let (code, output) = lab.run(1, &["sync", "demo", "--full", "--data", &dir]);
    assert!(code == 0 && output.contains("is up to date"), "{output}");
    assert_eq!(generations(&nodes[1]).len(), 1);
    let (code, output) = lab.run(1, &["sync", "demo", "--full", "--force", "--data", &dir]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("starting a full sync"), "{output}");
    eventually("the old copy is archived", Duration::from_secs(10), || {
        let (archived, live) = (archived_copies(&nodes[1]), generations(&nodes[1]));
        if archived.len() == 1 && live.len() == 1 {
            Ok(())
        } else {
            Err(format!("{archived:?} {live:?}"))
        }
    });
    await_all_rows(&lab, &nodes, 500);
    let (code, output) = lab.run(1, &["verify", "demo", "--data", &dir]);
    assert_eq!(code, 0, "{output}");
    let (code, output) = lab.run(1, &["sync", "other", "--data", &dir]);
    assert!(code != 0 && output.contains("there is no database 'other'"), "{code} {output}");
    let (code, output) = lab.run(1, &["sync", "demo", "--shard", "no", "--data", &dir]);
    assert!(code != 0 && output.contains("no shard 'no'"), "{code} {output}");
    let (code, output) = post(&nodes[1], "/db/demo/sync?shard=no", &json!({})).expect("a response");
    assert!(code == 404 && output.to_string().contains("no shard 'no'"), "{code} {output}");
    // Backups, and their error cases.
    let file = lab.path("demo.sqlite").display().to_string();
    let (code, output) = lab.run(1, &["backup", "demo", &file, "--data", &dir]);
    assert!(code == 0 && !output.contains("warning"), "{code} {output}");
    let head = std::fs::read(&file).expect("the backup exists");
    assert!(head.starts_with(b"SQLite format 3\0"), "{} bytes", head.len());
    assert!(head.len() > 500 * 2000, "{} bytes", head.len());
    let (code, output) = lab.run(1, &["backup", "demo", &file, "--data", &dir]);
    assert!(code == 2 && output.contains("already exists"), "{code} {output}");
    let (code, output) = lab.run(1, &["backup", "other", "x.sqlite", "--data", &dir]);
    assert!(code != 0 && output.contains("there is no database 'other'"), "{code} {output}");
    let (code, output) = lab.run(1, &["backup", "demo/no", "x.sqlite", "--data", &dir]);
    assert!(code != 0 && output.contains("no shard 'no'"), "{code} {output}");
}
