//! Every interface reports the same conditions, and their next steps work.

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_copies_online, await_rows, eventually,
    exchange, with_database,
};
use serde_json::{Value, json};

fn get(node: &Node, path: &str) -> Result<Value, String> {
    let (code, body) = node.get(path)?;
    if code == 200 { Ok(body) } else { Err(format!("{code} {body}")) }
}

/// Waits until `node` lists a condition with `code` whose text contains `fragment`.
#[track_caller]
fn await_condition(node: &Node, code: &str, fragment: &str) -> Value {
    eventually(&format!("{} lists {code} with '{fragment}'", node.name), SETTLE_TIMEOUT, || {
        let status = get(node, "/status")?;
        let mut all = status["conditions"].as_array().into_iter().flatten();
        let found = all.find(|c| c["code"] == code && c.to_string().contains(fragment));
        found.cloned().ok_or_else(|| status["conditions"].to_string())
    })
}

#[track_caller]
fn await_healthy(nodes: &[Node]) {
    for node in nodes {
        eventually(&format!("{} lists no condition", node.name), SETTLE_TIMEOUT, || {
            let conditions = &get(node, "/status")?["conditions"];
            if *conditions == json!([]) { Ok(()) } else { Err(conditions.to_string()) }
        });
    }
}

/// Waits until the timeline has these events, in this order.
#[track_caller]
fn await_timeline(node: &Node, events: &[&str]) {
    eventually(&format!("the timeline has {events:?}"), SETTLE_TIMEOUT, || {
        let timeline = &get(node, "/overview")?["timeline"];
        let mut all = timeline.as_array().into_iter().flatten();
        let is_complete = events.iter().all(|text| all.any(|event| event["text"] == *text));
        if is_complete { Ok(()) } else { Err(timeline.to_string()) }
    });
}

/// The arguments of the first command in `text` that starts with `quorate SUBCOMMAND`.
#[track_caller]
fn suggested<'a>(text: &'a str, subcommand: &str) -> Vec<&'a str> {
    let prefix = format!("quorate {subcommand} ");
    let command = text.split('`').find(|part| part.starts_with(&prefix)).expect(text);
    command.split(' ').skip(1).collect()
}

/// Creates the database `name` with `rules`, and a table with one row.
fn create(lab: &Lab, nodes: &[Node], name: &str, rules: &Value) {
    let rules = lab.file("rules.json", &rules.to_string());
    nodes[0].run_ok(&["db", "create", name, "--db-config", &rules]);
    execute(&nodes[0], name, "CREATE TABLE IF NOT EXISTS t AS SELECT 1 AS id");
    await_healthy(nodes);
}

#[track_caller]
fn execute(node: &Node, database: &str, sql: &str) {
    eventually(sql, SETTLE_TIMEOUT, || node.execute(database, sql));
}

#[test]
fn the_timeline_records_an_outage_and_removal_is_advised_only_while_it_works() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    nodes[2].kill();
    await_condition(&nodes[0], "server_away", "quorate server remove n3");
    nodes[1].kill();
    await_timeline(&nodes[0], &["Server down: n3", "Problem (server unreachable): n2"]);
    await_timeline(&nodes[0], &["Problem (no quorum): the cluster"]);
    let problems = get(&nodes[0], "/overview").expect("the overview")["problems"].to_string();
    assert!(problems.contains("AWAY: n3") && !problems.contains("server remove"), "{problems}");

    nodes[1].start();
    await_timeline(&nodes[0], &["Resolved (no quorum): the cluster"]);
    let away = await_condition(&nodes[0], "server_away", "quorate server remove n3");
    nodes[0].run_ok(&suggested(away["next_step"].as_str().expect("text"), "server"));
    await_healthy(&nodes[..2]);
}

#[test]
fn a_refusal_by_the_owner_shows_in_every_interface_of_every_node() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(4);
    let shards = json!({ "*": { "servers": ["n1", "n2", "n3"] } });
    create(&lab, &nodes, "strict", &json!({ "writeQuorum": "all", "clusters": shards }));
    nodes[1].kill();
    // The owner, a follower, and a server without a copy.
    for node in [&nodes[0], &nodes[2], &nodes[3]] {
        let condition = await_condition(node, "write_quorum_unmet", "missing: n2");
        assert_eq!(condition["database"], "strict");
        // On a busy machine, an election may replace the condition for a moment.
        eventually("the status table gives the reason", SETTLE_TIMEOUT, || {
            let (_, output) = node.run(&["status", "--db"]);
            let is_marked = output.lines().any(|r| r.starts_with("main") && r.contains(" NO "));
            let is_explained =
                output.contains("WRITES: strict/main") && output.contains("Start n2");
            if is_marked && is_explained { Ok(()) } else { Err(output) }
        });
        eventually("the node is not ready", SETTLE_TIMEOUT, || match node.get("/readyz")? {
            (503, _) => Ok(()),
            (code, body) => Err(format!("{code} {body}")),
        });
        let lines = [
            r#"quorate_conditions{code="write_quorum_unmet",severity="critical"} 1"#,
            r#"quorate_conditions{code="no_quorum",severity="critical"} 0"#,
            "quorate_shards_refusing_writes 1",
        ];
        eventually("the metrics count the condition", SETTLE_TIMEOUT, || {
            let address = node.http()?;
            let (_, metrics) = lab.inside(1, || exchange(&address, "GET", "/metrics", "", ""))?;
            if lines.iter().all(|line| metrics.contains(line)) { Ok(()) } else { Err(metrics) }
        });
    }
    nodes[1].start();
    await_healthy(&nodes);
}

#[test]
fn the_advice_for_an_absent_static_owner_lets_inserts_through() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    nodes[0].run_ok(&["server", "set-owner", "demo", "n3"]);
    nodes[2].kill();
    await_condition(&nodes[1], "static_owner_away", "'n3'");
    let condition = await_condition(&nodes[0], "static_owner_away", "'n3'");
    nodes[0].run_ok(&suggested(condition["next_step"].as_str().expect("text"), "server"));
    execute(&nodes[0], "demo", "INSERT OR IGNORE INTO t (id) VALUES (1)");
}

#[test]
fn the_advice_for_a_shard_that_can_never_elect_an_owner_restores_it() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(5);
    create(&lab, &nodes, "d", &json!({ "clusters": { "*": { "servers": ["n1", "n2", "n3"] } } }));
    nodes[1..3].iter_mut().for_each(Node::kill);
    await_condition(&nodes[0], "shard_no_quorum", "Start n2, n3");
    nodes[1..3].iter_mut().for_each(Node::start_with_new_identity);
    for node in &nodes {
        await_condition(node, "shard_no_quorum", "cannot elect one by itself");
    }
    let advice = nodes[0].run(&["status", "--db"]).assert(0, &["from the best remaining copy"]);
    assert!(!advice.contains("election") && !advice.contains("server remove"), "{advice}");

    let mut command = suggested(&advice, "db recover");
    nodes[0].run(&command).assert(2, &["the copy on n1", "again with: --unsafe"]);
    command.push("--unsafe");
    nodes[0].run(&command).assert(0, &["recovered d/main"]);
    execute(&nodes[4], "d", "UPDATE t SET id = 2 WHERE id = 1");
    await_rows(&nodes, "d", "SELECT id FROM t", &json!([[2]]), SETTLE_TIMEOUT);
    await_healthy(&nodes);
}
