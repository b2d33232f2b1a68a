//! `quorate verify`: comparing the content of all copies.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_tests::{Lab, Node, StopOnDrop, eventually};
use serde_json::{Value, json};

use crate::databases::{SETTLE_TIMEOUT, data_dir, post, sql, with_database};

fn verify(lab: &Lab, node: &Node, args: &[&str]) -> (i32, String) {
    lab.run(1, &[&["verify", "demo", "--data", &data_dir(node)], args].concat())
}

/// The database files of all copies on a node.
fn copies(node: &Node) -> Vec<PathBuf> {
    let list = |dir: PathBuf| {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let dirs = list(node.data.join("shards")).into_iter().flat_map(list);
    dirs.map(|dir| dir.join("copy.sqlite")).filter(|file| file.exists()).collect()
}

#[test]
fn verify_compares_at_one_lsn_under_load_and_detects_a_modified_copy() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let stop = AtomicBool::new(false);
    let writes = std::thread::scope(|scope| {
        let (nodes, stop) = (&nodes, &stop);
        let writer = scope.spawn(move || {
            let mut writes = 0;
            while !stop.load(Ordering::Relaxed) {
                let body = json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": [writes] });
                let response = post(&nodes[1], "/db/demo/execute", &body);
                assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
                writes += 1;
            }
            writes
        });
        let stop_guard = StopOnDrop(stop);
        let mut lsns = Vec::new();
        for index in [0, 1, 2, 0, 1] {
            let (code, output) = verify(&lab, &nodes[index], &["--json"]);
            assert_eq!(code, 0, "{output}");
            let report: Value = serde_json::from_str(&output).expect("JSON");
            assert_eq!(report[0]["equal"], true, "{output}");
            let copies = report[0]["copies"].as_object().expect("copies").clone();
            assert_eq!(copies.len(), 3, "{output}");
            assert!(copies.values().all(|copy| *copy == copies["n1"]), "{output}");
            lsns.push(copies["n1"]["lsn"].as_u64().expect("a number"));
        }
        drop(stop_guard);
        assert!(
            lsns.windows(2).all(|two| two[0] < two[1]),
            "the verified LSN must advance: {lsns:?}"
        );
        writer.join().expect("the writer")
    });
    assert!(writes > 5, "{writes}");
    let (code, output) = verify(&lab, &nodes[0], &["--shard", "main"]);
    assert_eq!((code, output.matches(" equal").count()), (0, 3), "{output}");

    // Modify one copy while its node is down.
    nodes[2].kill();
    for file in copies(&nodes[2]) {
        let copy = rusqlite::Connection::open(file).expect("a database");
        copy.execute("UPDATE t SET number = -1 WHERE id = 1", []).expect("changed");
    }
    let away = eventually("verify reports the missing copy", SETTLE_TIMEOUT, || {
        match verify(&lab, &nodes[0], &[]) {
            (11, output) => Ok(output),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(away.contains("no answer") && away.contains("demo/main"), "{away}");
    nodes[2].start();
    let output =
        eventually("all copies respond", SETTLE_TIMEOUT, || match verify(&lab, &nodes[0], &[]) {
            (code, output) if !output.contains("no answer") => Ok((code, output)),
            other => Err(format!("{other:?}")),
        });
    assert_eq!(output.0, 11, "{output:?}");
    let line =
        |name: &str| output.1.lines().find(|line| line.contains(name)).expect("the server's line");
    assert!(line(" n3 ").contains("DIFFERENT"), "{}", output.1);
    assert!(line(" n1 ").contains("equal") && line(" n2 ").contains("equal"), "{}", output.1);
    let (code, output) = sql(&lab, &nodes[0], "demo", "INSERT INTO t (number) VALUES (0)");
    assert_eq!(code, 0, "writes must still work: {output}");

    for (args, expected, part) in [
        (&["verify", "nothing"][..], 1, "there is no database 'nothing'"),
        (&["verify", "demo/nothing"], 1, "has no shard 'nothing'"),
        (&["verify", "de.mo"], 2, "invalid database name"),
    ] {
        let (code, output) = lab.run(1, &[args, &["--data", &data_dir(&nodes[0])]].concat());
        assert!(code == expected && output.contains(part), "{args:?}: {code} {output}");
    }
}
