//! A cluster that mixes x86-64 nodes with the release's build for ARM64, which runs under QEMU.
//!
//! Each copy computes its own index entries and virtual columns, so both processors must agree in
//! every bit. QEMU does not reorder memory accesses as an ARM processor may.

use std::process::Command;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, SETTLE_TIMEOUT, add_writer, await_copies_online,
    await_verified, eventually, url, with_database_on,
};
use serde_json::{Value, json};

use super::local_reads::requests_served;

/// Kernels for ARM64 have pages of 4, 16 or 64 KiB.
const PAGE_BYTES: [&str; 2] = ["4096", "65536"];
const SCHEMA: [&str; 7] = [
    "CREATE TABLE numbers (x REAL, text TEXT, embedding F32_BLOB(3),
        stored AS (exp(sin(x)) * x + ln(1 + x)) STORED, computed AS (pow(x, 0.3) * x + atan(x)))",
    "CREATE INDEX by_math ON numbers (computed, tan(x), x * x + x, log10(x), CAST(x AS TEXT))",
    "CREATE INDEX by_text ON numbers (text COLLATE NOCASE, CAST(text AS REAL), soundex(text))",
    "CREATE INDEX by_distance ON numbers (vector_distance_cos(embedding, vector32('[0.3, 0.1, 0.7]')),
        vector_distance_l2(embedding, vector32('[1, 2, 3]')))",
    "CREATE VIRTUAL TABLE words USING fts5(text, tokenize = 'porter unicode61')",
    "CREATE VIRTUAL TABLE old_words USING fts4(text)",
    "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
];
const WRITES: [&str; 5] = [
    "WITH RECURSIVE n(i, x) AS (SELECT 1, 0.7 UNION ALL SELECT i + 1, abs(random() % 1000003) / 977.0 + 0.1
        FROM n WHERE i < 300)
     INSERT INTO numbers (x, text, embedding)
     SELECT x, x || ' résumés ' || char(200 + i) || iif(i % 3, ' running', ' runs and runs'),
        vector32(json_array(x, sqrt(x), cos(x))) FROM n",
    "UPDATE numbers SET x = x / 3 WHERE rowid % 4 = 0",
    "INSERT INTO words SELECT text FROM numbers",
    "INSERT INTO old_words SELECT text FROM numbers",
    "INSERT INTO boxes SELECT NULL, x, x * 1.1 FROM numbers",
];
const QUERIES: [&str; 6] = [
    "PRAGMA integrity_check",
    "SELECT quote(sum(computed)), quote(avg(stored)), quote(total(x * x + x)), median(x) FROM numbers",
    "SELECT quote(computed), quote(acosh(1 + x)), format('%.17g', x), julianday(x * 1e6, 'unixepoch'),
        hex(vector16(embedding)), hex(vector8(embedding)), vector_extract(embedding) FROM numbers",
    "SELECT rowid, quote(vector_distance_cos(embedding, vector32('[3, 1, 2]'))) AS d FROM numbers ORDER BY d",
    "SELECT rowid, quote(bm25(words)) FROM words WHERE words MATCH 'run OR résumé' ORDER BY rank, rowid",
    "SELECT (SELECT count(*) FROM old_words WHERE text MATCH 'résumés'), sum(id) FROM boxes WHERE low < 99",
];

fn binary() -> String {
    std::env::var("QUORATE_ARM64_BIN").expect("the path of the binary for ARM64")
}

/// Nodes of which the last runs the binary for ARM64. Its commands remain those of this machine.
fn with_emulated_node(lab: &Lab, count: usize, page_bytes: &str) -> Vec<Node> {
    // QEMU 7.2 lacks a socket option that multicast discovery needs.
    let mut nodes = lab.nodes_with(count, ["--join", "127.0.0.1:2434"]);
    for (node, port) in nodes.iter_mut().zip(2434..) {
        node.flags.push(format!("--port={port}"));
    }
    let script = format!(r#"exec qemu-aarch64 -p {page_bytes} "$0" "${{@:2}}""#);
    nodes[count - 1].launcher = ["bash", "-c", &script, &binary()].map(str::to_owned).into();
    nodes
}

fn make_owner(node: &Node) {
    node.run_ok(&["server", "set-owner", "demo", &node.name]);
    eventually("the node owns the shard", SETTLE_TIMEOUT, || {
        let (_, database) = node.get("/db/demo")?;
        let is_owner = database["shards"]["main"]["owner"] == node.name;
        if is_owner { Ok(()) } else { Err(database.to_string()) }
    });
}

fn assert_equal(nodes: &[Node]) {
    await_verified(&nodes[0], "demo");
    for sql in QUERIES {
        let rows = |node: &Node| -> Value {
            let request = json!({ "sql": sql, "consistency": "local" });
            let (status, mut reply) = node.post("/db/demo/query", &request).expect("a reply");
            assert_eq!(status, 200, "{sql}: {reply}");
            reply["results"][0]["rows"].take()
        };
        let expected = if sql == QUERIES[0] { json!([["ok"]]) } else { rows(&nodes[0]) };
        nodes.iter().for_each(|node| assert!(rows(node) == expected, "{}: {sql}", node.name));
    }
}

#[test]
#[ignore = "`.ci/full arm64` runs it with a cross-compiled binary"]
fn copies_are_equal_after_writes_and_transfers_in_both_directions() {
    for page_bytes in PAGE_BYTES {
        let lab = Lab::loopback();
        let mut nodes = with_database_on(&lab, with_emulated_node(&lab, 3, page_bytes));
        await_copies_online(&nodes);
        SCHEMA.iter().for_each(|sql| drop(nodes[0].execute("demo", sql).unwrap()));
        for owner in [0, 2] {
            make_owner(&nodes[owner]);
            WRITES.iter().for_each(|sql| drop(nodes[owner].execute("demo", sql).unwrap()));
            assert_equal(&nodes);
        }
        // With one node stopped, the donor can only be the node of the other architecture.
        assert_eq!(nodes[1].stop(), 0);
        for (donor, receiver) in [(2, 0), (0, 2)] {
            make_owner(&nodes[donor]);
            nodes[receiver].run_ok(&["sync", "demo", "--full", "--force"]);
            WRITES.iter().for_each(|sql| drop(nodes[donor].execute("demo", sql).unwrap()));
        }
        nodes[1].start();
        nodes[2].restart();
        await_copies_online(&nodes);
        assert_equal(&nodes);
    }
}

#[test]
#[ignore = "`.ci/full arm64` runs it with a cross-compiled binary"]
fn client_library_writes_and_reads_the_local_copy() {
    let lab = Lab::loopback();
    let (mut nodes, directory) =
        (with_emulated_node(&lab, 1, PAGE_BYTES[0]), lab.path_string("local"));
    nodes[0]
        .flags
        .extend(["--local-reads=demo:0".into(), format!("--local-reads-dir={directory}")]);
    let nodes = with_database_on(&lab, nodes);
    let (url, token) = (url(&nodes, ""), lab.file("token", &add_writer(&nodes)));
    let pointer = format!("url = {url}\ntoken-file = {token}\nlocal-reads = {directory}");
    let (pointer, program) = (lab.file("demo.quorate", &pointer), lab.path_string("program"));

    // The header is the same for every architecture, but the cross compiler does not search for it.
    let compiled = Command::new("aarch64-linux-gnu-gcc")
        .args([&lab.file("program.c", include_str!("arm64.c")), "-o", &program])
        .args(["-idirafter", "/usr/include", "/usr/lib/aarch64-linux-gnu/libsqlite3.so.0"])
        .output()
        .expect("the cross compiler is installed");
    assert!(compiled.status.success(), "{compiled:?}");
    let mut command = lab.program_command(1, "qemu-aarch64".as_ref());
    command.args([&binary(), "run", "--", "qemu-aarch64", &program, &pointer]);
    let mut program = Piped::start(command);
    let mut run = |sql: &str| program.send_and_await(sql, |_| true);

    assert_eq!(run("INSERT INTO t (id) VALUES (half(14)) RETURNING half(id)"), "3.5");
    nodes[0].sql("demo", "SELECT 'id ' || id FROM t").assert(0, &["id 7"]);
    eventually("a read needs no request", SETTLE_TIMEOUT, || {
        let before = requests_served(&nodes);
        assert_eq!(run("SELECT sum(id) FROM t"), "7");
        if requests_served(&nodes) == before { Ok(()) } else { Err("it has sent one".into()) }
    });
}
