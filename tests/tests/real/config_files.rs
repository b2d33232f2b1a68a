//! Configuration files: OrientDB's defaults load unchanged, and invalid files give precise errors.

use std::path::PathBuf;

use quorate_tests::{CheckOutput as _, Lab, Node};

fn testdata_path(name: &str) -> String {
    let path = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../io/config/src/testdata"));
    path.join(name).display().to_string()
}

#[test]
fn orientdb_default_files_load_unchanged() {
    let lab = Lab::bridged(2);
    let flags = [
        ("--config", "orientdb-2.2-hazelcast.xml"),
        ("--db-config", "orientdb-2.2-db-config.json"),
    ];
    let configure = |node: Node| {
        flags.iter().fold(node, |n, (flag, file)| n.with([*flag, &testdata_path(file)]))
    };
    let mut nodes: Vec<Node> = (1..=2).map(|number| configure(lab.node(number))).collect();
    let view = lab.start(&mut nodes);
    assert!(view.servers.iter().all(|s| s.role == "master" && s.registration == "static"));
    assert!(view.warnings.iter().any(|w| w.starts_with("PASSWORD")), "{:?}", view.warnings);
    assert!(nodes[0].log().contains("a cluster password that everyone knows"));
}

/// Invalid files, each with the fragments that its error must contain: the line, the element, the
/// problem, and what is allowed.
const INVALID_FILES: [(&str, [&str; 4]); 9] = [
    ("port.xml", ["port.xml:5:", "hazelcast/network/port", "24x4", "from 1 to 65535"]),
    ("boolean.xml", ["boolean.xml:4:", "multicast/@enabled", "ture", "true, yes, on"]),
    ("two-joiners.xml", ["two-joiners.xml:5:", "join/tcp-ip", "both enabled", "enabled=\"false\""]),
    (
        "duplicate-group.xml",
        ["duplicate-group.xml:4:", "hazelcast/group", "duplicate of", "line 2"],
    ),
    ("aws-zone.xml", ["aws-zone.xml:5:", "join/aws", "availability zone", "\"eu-west-1\""]),
    ("multicast-group.xml", ["-group.xml:4:", "multicast-group", "192.168.1.1", "224.0.0.0"]),
    (
        "heartbeat-limit.xml",
        ["-limit.xml:4:", "max.no.heartbeat", "heartbeat interval (5 s)", "set it to 15"],
    ),
    ("member-range.xml", ["member-range.xml:5:", "tcp-ip/members", "9-2:2434", "last octet"]),
    ("cut-off.xml", ["cut-off.xml:3:", "network", "never closed", "</network> is missing"]),
];

#[test]
fn invalid_files_give_precise_errors_and_start_nothing() {
    let lab = Lab::loopback();
    let data = lab.path_string("data");
    for (file, parts) in INVALID_FILES {
        let file = testdata_path(&format!("broken/{file}"));
        let output = lab.run(1, &["start", "--config", &file, "--data", &data]).assert(2, &parts);
        assert_eq!(output.lines().count(), 1, "the error must be a single line: {output}");
    }
    assert!(!lab.path("data").exists(), "no data directory may be created");
}

#[test]
fn missing_file_and_foreign_directory_are_rejected_with_advice() {
    let lab = Lab::loopback();
    let nowhere = lab.path_string("nowhere.xml");
    lab.run(1, &["start", "--config", &nowhere]).assert(2, &[&nowhere, "check the path"]);
    let other = lab.path("other");
    std::fs::create_dir(&other).expect("a directory");
    std::fs::write(other.join("precious"), "mine").expect("a file");
    let data = other.display().to_string();
    lab.run(1, &["start", "--data", &data]).assert(2, &["'precious'"]);
    lab.run(1, &["new-identity", "--data", &data]).assert(2, &["not a Quorate data directory"]);
    assert!(other.join("precious").exists(), "the existing file must not be moved");
}
