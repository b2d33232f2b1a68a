//! Backup and restore: a restored file replaces the content of every copy, LSNs keep increasing,
//! and a server that is killed during a restore converges.

use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};
use serde_json::{Value, json};

use crate::databases::{SETTLE_TIMEOUT, data_dir, post, with_database};

fn run(node: &Node, sql: &str) {
    let response = post(node, "/db/demo/execute", &json!({ "sql": sql }));
    assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
}

fn with_rows(lab: &Lab) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    run(&nodes[0], "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)");
    fill(&nodes[0], 3000);
    nodes
}

fn fill(node: &Node, rows: u32) {
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
         INSERT INTO big (v) SELECT hex(randomblob(300)) FROM n"
    );
    run(node, &sql);
}

/// Waits until every copy has `rows` rows and `quorate verify` finds them equal. Returns the
/// verified LSN.
fn await_equal_copies(lab: &Lab, nodes: &[Node], rows: u64) -> u64 {
    eventually("all copies are equal and have the expected rows", SETTLE_TIMEOUT, || {
        for node in nodes {
            let sql = "SELECT count(*) FROM big";
            let (code, body) = post(node, "/db/demo/query", &json!({ "sql": sql }))?;
            if code != 200 || body["results"][0]["rows"][0][0] != json!(rows) {
                return Err(format!("{}: {code} {body}", node.name));
            }
        }
        let (code, report) =
            lab.run(1, &["verify", "demo", "--json", "--data", &data_dir(&nodes[0])]);
        let report: Value =
            serde_json::from_str(&report).map_err(|error| format!("{error}: {report}"))?;
        let servers = report[0]["copies"].as_object().map_or(0, |copies| copies.len());
        let lsn = report[0]["copies"].as_object().and_then(|c| c.values().next()?["lsn"].as_u64());
        match lsn {
            Some(lsn) if code == 0 && servers == nodes.len() => Ok(lsn),
            _ => Err(format!("{code}: {report}")),
        }
    })
}

fn archived_count(node: &Node) -> usize {
    let dir = node.data.join("backup/databases/demo");
    std::fs::read_dir(dir).map_or(0, |listed| listed.count())
}

#[test]
fn backup_from_any_node_contains_all_acknowledged_writes() {
    let lab = Lab::loopback();
    let nodes = with_rows(&lab);
    for round in 0..6_u32 {
        let node_at = |number: u32| &nodes[usize::try_from(number % 3).expect("small")];
        fill(node_at(round), 3000);
        let file = lab.path(&format!("{round}.sqlite"));
        let name = file.display().to_string();
        let (code, output) =
            lab.run(1, &["backup", "demo", &name, "--data", &data_dir(node_at(round + 1))]);
        assert_eq!(code, 0, "{output}");
        let kept = rusqlite::Connection::open(&file).expect("the backup opens");
        let count = kept.query_row("SELECT count(*) FROM big", [], |row| row.get::<_, u32>(0));
        assert_eq!(count, Ok(3000 * (round + 2)), "round {round}: {output}");
    }
}

#[test]
fn restore_reaches_all_servers_even_if_one_is_killed() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab);
    let file = lab.path("demo.sqlite").display().to_string();
    let (code, output) = lab.run(1, &["backup", "demo", &file, "--data", &data_dir(&nodes[0])]);
    assert_eq!(code, 0, "{output}");
    run(&nodes[0], "DELETE FROM big WHERE id > 10");
    fill(&nodes[1], 500);
    let before = await_equal_copies(&lab, &nodes, 510);
    // Without a terminal there is no confirmation prompt, so `--yes` is required.
    let args = ["restore", "demo", &file, "--data", &data_dir(&nodes[1])];
    let (code, output) = lab.run(1, &args);
    assert!(code == 2 && output.contains("--yes"), "{code} {output}");
    assert_eq!(await_equal_copies(&lab, &nodes, 510), before, "nothing may be appended to the log");
    let (code, output) = lab.run(1, &[&args[..], &["--yes"]].concat());
    assert!(code == 0 && output.contains("as of entry"), "{code} {output}");
    let after = await_equal_copies(&lab, &nodes, 3000);
    assert!(after > before, "{after} {before}");
    eventually("every node has archived its old copy", Duration::from_secs(10), || {
        let kept: Vec<usize> = nodes.iter().map(archived_count).collect();
        if kept == [1, 1, 1] { Ok(()) } else { Err(format!("{kept:?}")) }
    });
    // Kill each server in turn during a restore.
    for victim in 0..3_usize {
        run(&nodes[0], "DELETE FROM big WHERE id > 20");
        let target = (victim + 1) % 3;
        let dir = data_dir(&nodes[target]);
        let wait = Duration::from_millis(40 * (victim as u64 + 1));
        let (code, output) = std::thread::scope(|scope| {
            let args = ["restore", "demo", &file, "--yes", "--data", &dir];
            let lab = &lab;
            let restoring = scope.spawn(move || lab.run(1, &args));
            std::thread::sleep(wait);
            nodes[victim].kill();
            restoring.join().expect("the restore thread finishes")
        });
        nodes[victim].start();
        // If the restore was rejected or its outcome is unknown, repeating it is safe.
        if code != 0 {
            assert!([1, 4, 5].contains(&code), "{code} {output}");
            eventually("the restore succeeds", SETTLE_TIMEOUT, || {
                let args = ["restore", "demo", &file, "--yes", "--data", &dir];
                let (code, output) = lab.run(1, &args);
                if code == 0 { Ok(()) } else { Err(format!("{code} {output}")) }
            });
        }
        await_equal_copies(&lab, &nodes, 3000);
        fill(&nodes[victim], 7);
        await_equal_copies(&lab, &nodes, 3007);
    }
}

#[test]
fn invalid_restore_requests_change_nothing() {
    let lab = Lab::loopback();
    let nodes = with_rows(&lab);
    let dir = data_dir(&nodes[2]);
    let before = await_equal_copies(&lab, &nodes, 3000);
    let bad = lab.path("bad.sqlite");
    std::fs::write(&bad, [&b"SQLite format 3\0"[..], &[9; 9000]].concat()).expect("written");
    let bad = bad.display().to_string();
    let (code, output) = lab.run(1, &["restore", "demo", &bad, "--yes", "--data", &dir]);
    assert!(code == 1 && output.contains("nothing was changed"), "{code} {output}");
    let text = lab.file("text.sqlite", "this is no database");
    let (code, output) = lab.run(1, &["restore", "demo", &text, "--yes", "--data", &dir]);
    assert!(code == 2 && output.contains("not a SQLite database"), "{code} {output}");
    let nowhere = ["restore", "demo/no", &bad, "--yes", "--data", &dir];
    let (code, output) = lab.run(1, &nowhere);
    assert!(code == 1 && output.contains("no shard 'no'"), "{code} {output}");
    // A request without a token is rejected.
    let refused = nodes[2].exchange(
        b"POST /db/demo/restore HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\nconnection: close\r\n\r\nabc",
        Duration::from_secs(5),
    );
    assert!(refused.as_ref().is_ok_and(|output| output.starts_with("HTTP/1.1 401")), "{refused:?}");
    assert_eq!(
        await_equal_copies(&lab, &nodes, 3000),
        before,
        "nothing may be appended to the log"
    );
    for node in &nodes {
        assert_eq!(archived_count(node), 0);
        for shard in
            std::fs::read_dir(node.data.join("shards")).expect("the shards directory exists")
        {
            let entries = std::fs::read_dir(shard.expect("listed").path()).expect("a directory");
            assert_eq!(entries.count(), 1, "a rejected restore must leave no files");
        }
    }
}
