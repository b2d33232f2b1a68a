//! A database that is created with content appears whole, or leaves nothing.

use std::io::Write as _;
use std::net::TcpStream;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_insert, eventually, list_dir, with_database,
};
use serde_json::json;

fn await_status(node: &Node, path: &str, expected: u16) {
    eventually(&format!("{path} returns {expected}"), SETTLE_TIMEOUT, || {
        node.get(path)?.0.eq(&expected).then_some(()).ok_or("not yet".to_owned())
    });
}

/// Begins to import `app` from a file of `bytes` bytes, of which nothing is sent yet.
fn begin_import(lab: &Lab, node: &Node, bytes: usize) -> TcpStream {
    let (address, token) = (node.http().expect("an address"), node.admin_token());
    let mut socket = lab.inside(1, || TcpStream::connect(&address)).expect("a connection");
    let request = format!(
        "POST /db/app/import HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n\
         content-length: {bytes}\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).expect("written");
    await_status(node, "/db/app", 200);
    socket
}

#[test]
fn database_accepts_no_write_until_it_is_imported_and_goes_with_its_server() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let backup = lab.path_string("demo.sqlite");
    nodes[0].run_ok(&["backup", "demo", &backup]);
    let file = std::fs::read(backup).expect("a backup");

    let _interrupted = begin_import(&lab, &nodes[2], file.len());
    await_status(&nodes[0], "/db/app", 200);
    nodes[2].kill();
    await_status(&nodes[0], "/db/app", 404);

    let mut socket = begin_import(&lab, &nodes[0], file.len());
    await_status(&nodes[1], "/db/app", 200);
    for node in &nodes[..2] {
        let body = json!({ "sql": "CREATE TABLE early (v)" });
        let (code, error) = node.post("/db/app/execute", &body).expect("a response");
        assert!(code == 503 && error.to_string().contains("being imported"), "{code} {error}");
    }
    nodes[1].run(&["db", "list"]).assert(0, &["being imported"]);
    socket.write_all(&file).expect("written");
    eventually("the content is there", SETTLE_TIMEOUT, || {
        nodes[1].execute("app", "INSERT INTO t DEFAULT VALUES")
    });
}

#[test]
fn failed_imports_keep_the_archive_of_a_dropped_database() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    await_insert(node, 1, SETTLE_TIMEOUT);
    node.run_ok(&["db", "drop", "demo", "--yes"]);
    let await_no_copies = || {
        eventually("no copy is left", SETTLE_TIMEOUT, || {
            match list_dir(node.data.join("shards")) {
                left if left.is_empty() => Ok(()),
                left => Err(format!("{left:?}")),
            }
        });
    };
    await_no_copies();
    let archives = node.archived_copies();
    let bad = lab.path_string("bad.sqlite");
    std::fs::write(&bad, [&b"SQLite format 3\0"[..], &[9; 9000]].concat()).expect("written");
    for _ in 0..4 {
        node.run(&["db", "create", "demo", "--from", &bad]).assert(1, &["nothing was changed"]);
    }
    await_no_copies();
    assert_eq!((archives.len(), &archives), (1, &node.archived_copies()));
    let archive = archives[0].join("copy.sqlite").display().to_string();
    node.run_ok(&["db", "create", "demo", "--from", &archive]);
    assert_eq!(node.query("demo", "SELECT id FROM t"), Ok(vec![json!([1])]));
}

#[test]
fn quota_applies_to_restores_imports_and_clones() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let (node, file) = (&nodes[0], lab.path_string("demo.sqlite"));
    node.run_ok(&["db", "create", "small", "--max-size", "1"]);
    for megabytes in [2, 7] {
        let fill = format!("REPLACE INTO t (id, number) VALUES (1, zeroblob({megabytes}000000))");
        node.run_ok(&["sql", "demo", &fill]);
        let _ = std::fs::remove_file(&file);
        node.run_ok(&["backup", "demo", &file]);
        for command in [
            &["restore", "small", &file, "--yes"][..],
            &["db", "create", "new", "--max-size", "1", "--from", &file],
            &["db", "create", "new", "--max-size", "1", "--from-db", "demo"],
        ] {
            node.run(command).assert(1, &["quota of 1 MB"]);
        }
    }
    // Free pages do not count.
    node.run_ok(&["sql", "demo", "DELETE FROM t"]);
    node.run_ok(&["db", "create", "new", "--max-size", "3", "--from-db", "demo"]);
}
