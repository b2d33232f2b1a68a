//! Backup and restore: a restored file replaces the content of every copy, LSNs keep increasing,
//! and a server that is killed during a restore converges.

use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, eventually, list_dir, with_database,
};
use serde_json::{Value, json};

fn with_rows(lab: &Lab) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    nodes[0]
        .execute("demo", "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)")
        .expect("acknowledged");
    fill(&nodes[0], 3000);
    nodes
}

fn fill(node: &Node, rows: u32) {
    let sql = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
         INSERT INTO big (v) SELECT hex(randomblob(300)) FROM n"
    );
    node.execute("demo", &sql).expect("acknowledged");
}

/// Waits until every copy has `rows` rows and `quorate verify` finds them equal. Returns the
/// verified LSN.
fn await_equal_copies(nodes: &[Node], rows: u64) -> u64 {
    eventually("all copies are equal and have the expected rows", SETTLE_TIMEOUT, || {
        for node in nodes {
            let count = node.query("demo", "SELECT count(*) FROM big")?;
            if count != [json!([rows])] {
                return Err(format!("{}: {count:?}", node.name));
            }
        }
        let (code, report) = nodes[0].run(&["verify", "demo", "--json"]);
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

#[test]
fn backup_from_any_node_contains_all_acknowledged_writes() {
    let lab = Lab::loopback();
    let nodes = with_rows(&lab);
    for round in 0..6_u32 {
        let node_at = |number: u32| &nodes[usize::try_from(number % 3).expect("small")];
        fill(node_at(round), 3000);
        let file = lab.path(&format!("{round}.sqlite"));
        let name = file.display().to_string();
        let output = node_at(round + 1).run(&["backup", "demo", &name]).assert(0, &[]);
        let backup = rusqlite::Connection::open(&file).expect("the backup opens");
        let count = backup.query_row("SELECT count(*) FROM big", [], |row| row.get::<_, u32>(0));
        assert_eq!(count, Ok(3000 * (round + 2)), "round {round}: {output}");
    }
}

#[test]
fn restore_reaches_all_servers_even_if_one_is_killed() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab);
    let file = lab.path_string("demo.sqlite");
    nodes[0].run_ok(&["backup", "demo", &file]);
    nodes[0].execute("demo", "DELETE FROM big WHERE id > 10").unwrap();
    fill(&nodes[1], 500);
    let before = await_equal_copies(&nodes, 510);
    // Without a terminal there is no confirmation prompt, so `--yes` is required.
    nodes[1].run(&["restore", "demo", &file]).assert(2, &["--yes"]);
    assert_eq!(await_equal_copies(&nodes, 510), before, "nothing may be appended to the log");
    nodes[1].run(&["restore", "demo", &file, "--yes"]).assert(0, &["as of entry"]);
    let after = await_equal_copies(&nodes, 3000);
    assert!(after > before, "{after} {before}");
    eventually("every node has archived its old copy", Duration::from_secs(10), || {
        let archived: Vec<usize> = nodes.iter().map(|node| node.archived_copies().len()).collect();
        if archived == [1, 1, 1] { Ok(()) } else { Err(format!("{archived:?}")) }
    });
    // Kill each server in turn during a restore.
    for victim in 0..3_usize {
        nodes[0].execute("demo", "DELETE FROM big WHERE id > 20").unwrap();
        let target = (victim + 1) % 3;
        let target_dir = nodes[target].data_dir();
        let args = ["restore", "demo", &file, "--yes", "--data", &target_dir];
        let wait = Duration::from_millis(40 * (victim as u64 + 1));
        let (code, output) = std::thread::scope(|scope| {
            let restoring = scope.spawn(|| lab.run(1, &args));
            std::thread::sleep(wait);
            nodes[victim].kill();
            restoring.join().expect("the restore thread finishes")
        });
        nodes[victim].start();
        // If the restore was rejected or its outcome is unknown, repeating it is safe.
        if code != 0 {
            assert!([1, 4, 5].contains(&code), "{code} {output}");
            eventually("the restore succeeds", SETTLE_TIMEOUT, || lab.run(1, &args).check(0, &[]));
        }
        await_equal_copies(&nodes, 3000);
        fill(&nodes[victim], 7);
        await_equal_copies(&nodes, 3007);
    }
}

#[test]
fn invalid_restore_requests_change_nothing() {
    let lab = Lab::loopback();
    let nodes = with_rows(&lab);
    let before = await_equal_copies(&nodes, 3000);
    let bad = lab.path("bad.sqlite");
    std::fs::write(&bad, [&b"SQLite format 3\0"[..], &[9; 9000]].concat()).expect("written");
    let bad = bad.display().to_string();
    nodes[2].run(&["restore", "demo", &bad, "--yes"]).assert(1, &["nothing was changed"]);
    let text = lab.file("text.sqlite", "this is no database");
    nodes[2].run(&["restore", "demo", &text, "--yes"]).assert(2, &["not a SQLite database"]);
    nodes[2].run(&["restore", "demo/no", &bad, "--yes"]).assert(1, &["no shard 'no'"]);
    // A request without a token is rejected.
    let refused = nodes[2].exchange(
        b"POST /db/demo/restore HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\nconnection: close\r\n\r\nabc",
        Duration::from_secs(5),
    );
    assert!(refused.as_ref().is_ok_and(|output| output.starts_with("HTTP/1.1 401")), "{refused:?}");
    assert_eq!(await_equal_copies(&nodes, 3000), before, "nothing may be appended to the log");
    for node in &nodes {
        assert_eq!(node.archived_copies().len(), 0);
        for shard in list_dir(node.data.join("shards")) {
            assert_eq!(list_dir(shard).len(), 1, "a rejected restore must leave no files");
        }
    }
}
