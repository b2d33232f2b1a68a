//! Statements in `tests/lifecycle.md` that no other test covers.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::Instant;

use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, hazelcast_xml, quorate, with_database_on,
};
use serde_json::Value;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real");

#[test]
fn every_test_in_the_conformance_table_exists() {
    let rows = include_str!("../../lifecycle.md").lines();
    let cells = rows.filter_map(|row| row.split('|').nth(3));
    let tests: Vec<_> = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(tests.len() > 30);
    for test in tests {
        let (module, name) = test.rsplit_once("::").expect(test);
        let file = format!("{DIRECTORY}/{}.rs", module.replace("::", "/"));
        let source = std::fs::read_to_string(file).expect(test);
        assert!(source.contains(&format!("#[test]\nfn {name}()")), "{test}");
    }
}

#[test]
fn peer_traffic_is_encrypted_with_and_without_symmetric_encryption_config() {
    let fragment = "<symmetric-encryption enabled='true'><algorithm>PBEWithMD5AndDES</algorithm>\
        <salt>s</salt><password>p</password><iteration-count>19</iteration-count>\
        </symmetric-encryption>";
    for network in ["", fragment] {
        let lab = Lab::loopback();
        let file = lab.file("hazelcast.xml", &hazelcast_xml("orientdb", "orientdb", network));
        let nodes = lab.nodes_with(3, ["--config", &file]);
        let nodes = with_database_on(&lab, nodes);
        let (script, binary) = (format!("{DIRECTORY}/capture.py"), quorate().to_str().unwrap());
        let insert = "INSERT INTO t (number) VALUES ('confidential')";
        let data = nodes[0].data_dir();
        let args = [&script, "confidential", binary, "sql", "demo", insert, "--data", &data];
        let ports = lab.run_program(1, Path::new("python3"), &args).assert(0, &[]);
        // The write was replicated, but is readable only in the client's plain HTTP request.
        let readable: BTreeSet<_> = ports.lines().map(|port| format!("127.0.0.1:{port}")).collect();
        assert_eq!(readable, [nodes[0].http().unwrap()].into());
    }
}

#[test]
fn a_crash_is_pushed_to_clients_and_only_unregistered_servers_are_removed() {
    let lab = Lab::loopback();
    let config = r#"{"newNodeStrategy": "dynamic", "servers": {"*": "master", "n4": "master"}}"#;
    let config = lab.file("db.json", config);
    let nodes = lab.nodes_with(5, ["--db-config", &config]);
    let mut nodes = with_database_on(&lab, nodes);
    let request = b"GET /events HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n";
    let stream = nodes[0].connections(1, request).unwrap().remove(0);
    stream.set_read_timeout(Some(SETTLE_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(stream).lines();
    let mut wait_for = |condition: &dyn Fn(&Value) -> bool| {
        let (start, mut layout) = (Instant::now(), Value::Null);
        while !condition(&layout) {
            assert!(start.elapsed() < 2 * SETTLE_TIMEOUT, "{layout}");
            if let Some(json) = lines.next().unwrap().unwrap().strip_prefix("data: ") {
                layout = serde_json::from_str(json).unwrap();
            }
        }
    };
    let copy = |layout: &Value, server: &str| {
        let mut copies = layout["shards"][0]["copies"].as_array().into_iter().flatten();
        let copy = copies.find(|copy| copy["server"] == server);
        copy.map_or(Value::Null, |copy| copy["status"].clone())
    };
    wait_for(&|layout| copy(layout, "n5") == "ONLINE");
    nodes[3].kill();
    nodes[4].kill();
    wait_for(&|layout| {
        let servers = &layout["servers"];
        let kept = servers[3]["name"] == "n4" && servers[3]["status"] == "AWAY";
        kept && servers[4].is_null()
            && copy(layout, "n5").is_null()
            && copy(layout, "n1") == "ONLINE"
    });
}
