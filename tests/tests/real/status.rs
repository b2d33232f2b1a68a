//! `quorate status`: owners and copies, and latencies and message counts between servers.

use quorate_tests::{CheckOutput as _, Lab, Node, Pty, SETTLE_TIMEOUT, eventually, with_database};
use serde_json::{Value, json};

fn status(node: &Node, parts: &[&str]) -> (i32, String) {
    node.run(&[&["status"], parts].concat())
}

fn status_json(node: &Node, parts: &[&str]) -> Value {
    let output = status(node, &[parts, &["--json"]].concat()).assert(0, &[]);
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{error}: {output}"))
}

fn insert_row(node: &Node) -> Result<(u16, Value), String> {
    node.post("/db/demo/execute", &json!({ "sql": "INSERT INTO t (number) VALUES (1)" }))
}

/// The symbol shown for a server's copy of the main shard.
fn mark(report: &Value, server: &str) -> String {
    let copies = report["shards"][0]["copies"].as_array().expect("copies").clone();
    let copy = copies.iter().find(|copy| copy["server"] == server).expect("a copy");
    copy["mark"].as_str().expect("a mark").to_owned()
}

fn pair<'a>(report: &'a Value, part: &str, from: &str, to: &str) -> &'a Value {
    let pairs = report[part].as_array().expect("pairs");
    pairs.iter().find(|pair| pair["from"] == from && pair["to"] == to).unwrap_or(&Value::Null)
}

fn owner(nodes: &[Node]) -> usize {
    let report = status_json(&nodes[0], &["--db"]);
    let owner = report["shards"][0]["owner"].as_str().expect("an owner").to_owned();
    nodes.iter().position(|node| node.name == owner).expect("one of the nodes")
}

#[test]
fn every_node_reports_shards_and_stats_and_a_dead_node_is_not_shown_as_zero() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let all_online = |node: &Node| {
        let report = status_json(node, &["--db", "demo"]);
        let marks: Vec<String> = ["n1", "n2", "n3"].map(|name| mark(&report, name)).to_vec();
        let owners = marks.iter().filter(|mark| *mark == "X").count();
        let copies = marks.iter().filter(|mark| *mark == "o").count();
        if (owners, copies) == (1, 2) { Ok(report) } else { Err(report.to_string()) }
    };
    for node in &nodes {
        let report = eventually("all copies are online", SETTLE_TIMEOUT, || all_online(node));
        let shard = &report["shards"][0];
        assert_eq!((&shard["database"], &shard["writes"]), (&json!("demo"), &json!("yes")));
        assert_eq!(shard["write_quorum"], json!({ "rule": "majority", "copies": 2, "of": 3 }));
        assert_eq!(mark(&report, shard["owner"].as_str().unwrap()), "X");
        assert_eq!(report.get("latency"), None, "only the requested sections may appear");
    }
    for _ in 0..50 {
        assert_eq!(insert_row(&nodes[1]).map(|response| response.0), Ok(200));
    }

    let owner_index = owner(&nodes);
    let (dead, queried) = (nodes[owner_index].name.clone(), (owner_index + 1) % 3);
    let before = status_json(&nodes[queried], &["--latency", "--messages"]);
    for other in nodes.iter().filter(|node| node.name != dead) {
        let measured = &pair(&before, "latency", &dead, &other.name)["measured"];
        assert!(measured["acknowledged"].as_u64() >= Some(20), "{before}");
        assert!((1..2_000_000).contains(&measured["average_us"].as_u64().unwrap()), "{before}");
        assert!(measured["worst_us"].as_u64() >= measured["average_us"].as_u64(), "{before}");
        let reverse = pair(&before, "latency", &other.name, &dead);
        assert_eq!(*reverse, Value::Null, "a non-owner measures no latency: {before}");
    }
    assert_eq!(insert_row(&nodes[queried]).map(|response| response.0), Ok(200));
    let after = status_json(&nodes[queried], &["--all"]);
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.name != from.name) {
            let total = |report: &Value, direction: &str| {
                let pair = pair(report, "messages", &from.name, &to.name);
                pair[direction]["total"]["messages"].as_u64().expect("a number")
            };
            for direction in ["sent", "received"] {
                assert!(total(&before, direction) > 0, "{before}");
                assert!(
                    total(&after, direction) > total(&before, direction),
                    "the counters must increase: {after}"
                );
            }
            assert!(total(&after, "received") <= total(&after, "sent") + 100, "{after}");
        }
    }
    let kinds = &pair(&after, "messages", &dead, &nodes[queried].name)["sent"]["kinds"];
    assert!(kinds["entries"]["messages"].as_u64() >= Some(20), "{kinds}");

    nodes[owner_index].kill();
    let moved = |dead_mark: &str| {
        let report = status_json(&nodes[queried], &["--all"]);
        let shard = &report["shards"][0];
        let owner = shard["owner"].as_str().unwrap_or_default().to_owned();
        let moved = !owner.is_empty() && owner != dead && mark(&report, &owner) == "X";
        let moved = moved && mark(&report, &dead) == dead_mark && shard["writes"] == "yes";
        if moved { Ok((report.clone(), owner)) } else { Err(report.to_string()) }
    };
    let (report, new_owner) =
        eventually("another node becomes the owner", SETTLE_TIMEOUT, || moved("-"));
    assert_eq!(report["unanswered"], json!([{ "server": dead, "why": "unreachable" }]));
    assert_eq!(
        pair(&report, "messages", &dead, &new_owner)["sent"],
        Value::Null,
        "a dead node's counters must be null, not zero: {report}"
    );
    assert!(!pair(&report, "messages", &new_owner, &dead)["sent"].is_null(), "{report}");
    assert_eq!(pair(&report, "latency", &dead, &new_owner)["measured"], Value::Null, "{report}");

    let output = status(&nodes[queried], &["--db", "--latency", "--messages"]).assert(0, &[]);
    let heading = output.lines().find(|line| line.trim_start().starts_with("AWAY"));
    assert!(heading.is_some(), "the dead node's column must be marked AWAY:\n{output}");
    assert!(output.contains(&format!("NO ANSWER: {dead} (unreachable)")), "{output}");
    assert!(!output.contains("REGISTRATION"), "the server table was not requested:\n{output}");
    let row = output.lines().find(|line| line.starts_with("main")).expect("the shard's row");
    // Compare whole cells: the new owner's may be the last on the line.
    let has = |cell: &str| row.split_whitespace().any(|value| value == cell);
    assert!(has("yes") && has("X") && has("-"), "{row}");
    assert!(!row.contains('?'), "{row}");
}

#[test]
fn frozen_server_times_out_quickly_and_lost_quorum_names_the_missing_servers() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    nodes[2].freeze();
    let started = std::time::Instant::now();
    let frozen = status_json(&nodes[0], &["--db"]);
    assert!(started.elapsed().as_secs() < 9, "{:?}", started.elapsed());
    let unanswered = &frozen["unanswered"][0];
    assert_eq!(unanswered["server"], "n3", "{frozen}");
    assert!(["?", "-"].contains(&mark(&frozen, "n3").as_str()), "{frozen}");
    nodes[2].thaw();
    nodes[1].kill();
    nodes[2].kill();
    let report = eventually("the shard is reported as not writable", SETTLE_TIMEOUT, || {
        let report = status_json(&nodes[0], &["--db"]);
        let reason = report["shards"][0]["why"].as_str().unwrap_or_default().to_owned();
        let is_reported = report["shards"][0]["writes"] == "no" && reason.contains("no owner");
        if is_reported { Ok(reason) } else { Err(report.to_string()) }
    });
    assert!(report.contains("n2") && report.contains("n3") && !report.contains("n1"), "{report}");
    let output = status(&nodes[0], &["--db"]).assert(0, &["WRITES: demo/main is not writable"]);
    let row = output.lines().find(|line| line.starts_with("main")).expect("the shard's row");
    assert!(row.contains(" NO "), "{row}");
}

#[test]
fn invalid_flags_and_parameters_list_the_valid_ones() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    for (args, expected, part) in [
        (&["--db", "nothing"][..], 1, "database 'nothing' does not exist; run `quorate db list`"),
        (&["--latencies"], 2, "'--latency'"),
        (&["--db", "demo", "more"], 2, "unexpected argument 'more'"),
        (&["--interval", "2", "--db"], 2, "--watch"),
    ] {
        status(&nodes[0], args).assert(expected, &[part]);
    }
    let (code, output) = nodes[0].get("/status?latencies=true").expect("a response");
    let error = output["error"].as_str().unwrap_or_default();
    assert!(code == 400 && error.contains("messages=true"), "{code} {output}");
    let (code, output) = nodes[0].get("/status?db=demo&latency=true").expect("a response");
    assert!(code == 200 && output["shards"][0]["writes"] == "yes", "{code} {output}");
    assert_eq!(output["latency"], json!([]), "a single node has no peer latencies");
    let render = |columns: u16| {
        let command = nodes[0].command(&["status", "--all"]);
        let mut terminal = Pty::start(command, (columns, 60));
        terminal.wait_for_screen("KIND");
        assert!(terminal.wait_for_exit().success());
        terminal.screen()
    };
    for columns in [80, 160] {
        let screen = render(columns);
        assert!(screen.contains("database demo") && screen.contains("X owner"), "{screen}");
    }
    let metrics = nodes[0].exchange(
        b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
        SETTLE_TIMEOUT,
    );
    let metrics = metrics.expect("a response");
    assert!(metrics.contains("\nquorate_shards_owned 1\n"), "{metrics}");
    assert!(metrics.contains("\nquorate_shards_refusing_writes 0\n"), "{metrics}");
}
