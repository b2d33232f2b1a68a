//! What pipelines need: typed events, snapshots that resume, and positions that they can keep.

use std::io::Read as _;
use std::process::Stdio;

use quorate_tests::drivers::{Language, application, script};
use rustix::process::Signal;

use super::*;

#[test]
fn mirrors_in_duckdb_and_through_kafka_connect_survive_migrations() {
    let lab = Lab::loopback();
    let dir = lab.path("mirrors");
    application(Language::Python, "tests/tests/real/change_feed/mirrors", &dir);
    let (alembic, _) = script(Language::Python, "alembic_rebuild.py");
    let nodes = with_feed(&lab, 3);
    let mut args = Vec::from([dir.join("mirrors.py"), alembic].map(|it| it.display().to_string()));
    args.push(add_writer(&nodes));
    args.extend(nodes.iter().map(|node| node.http().unwrap()));
    let args = Vec::from_iter(args.iter().map(String::as_str));
    lab.run_program(1, &dir.join("venv/bin/python"), &args).assert(0, &["all done"]);
}

#[test]
fn value_that_does_not_fit_its_column_stops_a_typed_consumer_unless_it_accepts_null() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let (node, start) = (&nodes[0], after(&page(&nodes[0], "")));
    let run = |sql: &str| node.run_ok(&["sql", "demo", sql]);
    run("CREATE TABLE k (id INT PRIMARY KEY, b BOOLEAN, r REAL, d DECIMAL, s TEXT)");
    run(
        "INSERT INTO k VALUES (9007199254740993, 1, 2, 1.5, 7), (2, 2, 1e999, x'00', CAST(x'ff' AS TEXT))",
    );
    let first = page(node, &format!("{start}&format=typed"));
    let row = json!({ "id": 9_007_199_254_740_993_i64, "b": true, "r": 2.0, "d": "1.5", "s": "7" });
    assert_eq!((&first["changes"][0]["after"], &first["more"]), (&row, &json!(true)));

    let next = format!("{}&format=typed", after(&first));
    await_error(node, &next, 409, "type-mismatch");
    let headers = format!("Bearer {}\r\naccept: text/event-stream", node.admin_token());
    let address = node.http().unwrap();
    let stream = |query: &str| {
        let path = format!("/db/demo/changes?{query}");
        lab.inside(1, || exchange(&address, "GET", &path, &headers, "")).unwrap()
    };
    stream("snapshot=true&format=typed").assert(200, &["9007199254740993", "event: end"]);
    eventually("the refusal is final", DEADLINE, || stream(&next).check(409, &["k.b"]));
    let command = ["changes", "demo", "--json", "--format", "typed"];
    node.run(&command).assert(1, &["k.b", "--on-mismatch null"]);
    node.run_ok(&[&command[..], &["--on-mismatch", "null"]].concat());

    let lenient = page(node, &format!("{next}&on_mismatch=null"));
    let event = &lenient["changes"][0];
    assert_eq!(event["after"], json!({ "id": 2, "b": null, "r": null, "d": null, "s": null }));
    let originals = event["source"]["mismatches"].as_array().unwrap().iter().map(|it| &it["value"]);
    assert_eq!(json!(Vec::from_iter(originals)), json!(["2", "Infinity", "AA==", "/w=="]));
    run("INSERT INTO k (id) VALUES ('key')");
    await_error(
        node,
        &format!("{}&format=typed&on_mismatch=null", after(&lenient)),
        409,
        "type-mismatch",
    );
}

#[test]
fn query_is_continued_by_the_feed_and_a_write_is_found_in_it() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 2);
    for node in &nodes {
        let place = |path, sql| {
            let body = json!({ "sql": sql, "feed": true });
            node.post_ok(path, &body).unwrap()["feed"].take()
        };
        let read = place("/db/demo/query", "SELECT count(*) FROM t");
        let written = place("/db/demo/execute", "INSERT INTO t (writer) VALUES (1), (2)");
        let (changes, end) =
            read_all(node, &format!("after={}", read["position"].as_str().unwrap()));
        assert_eq!((changes.len(), &changes[1]["source"]["lsn"]), (2, &written["lsn"]));
        assert_eq!(written, json!({ "position": end["next"], "lsn": end["lsn"] }));
        assert_eq!(place("/db/demo/execute", "VACUUM"), written);
        let metrics = node.get("/metrics").unwrap().1.to_string();
        assert!(!metrics.split_once("feed_lag_seconds_count ").unwrap().1.starts_with('0'));
    }
}

#[test]
fn command_continues_from_its_position_file_even_within_a_snapshot() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    insert_all(&nodes[0], 0..4);
    let file = lab.path_string("position");
    let command =
        ["changes", "demo", "--snapshot", "--json", "--rows-only", "--position-file", &file];
    let ids = || {
        let id = |line: &str| serde_json::from_str::<Value>(line).unwrap()["after"]["id"].take();
        let output = nodes[0].run_ok(&command);
        Value::from_iter(output.lines().map(id))
    };
    let halfway = page(&nodes[0], "snapshot=true&limit=3");
    assert_eq!([ids(), ids()], [json!([0, 1, 2, 3]), json!([])]);
    insert_all(&nodes[0], 4..5);
    assert_eq!(ids(), json!([4]));
    fs::write(&file, halfway["next"].as_str().unwrap()).unwrap();
    assert_eq!(ids(), json!([2, 3, 4]));
    fs::write(&file, "").unwrap();
    nodes[0].run(&command).assert(1, &["position file", "malformed"]);
}

#[test]
fn command_that_is_stopped_while_it_prints_repeats_no_event() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let fill = "INSERT INTO t (id) SELECT value FROM generate_series(1, 5000)";
    nodes[0].run_ok(&["sql", "demo", fill]);
    let (file, data) = (lab.path_string("position"), nodes[0].data_dir());
    let flags =
        ["changes", "demo", "--after=earliest", "--json", "--rows-only", "--position-file", &file];
    let mut command = lab.command(1, &flags);
    let mut first =
        Process::spawn(command.args(["--follow", "--data", &data]).stdout(Stdio::piped()));
    let mut pipe = first.child.stdout.take().unwrap();
    // The events exceed the pipe's capacity, so the command is still printing.
    let mut printed = String::new();
    (&mut pipe).take(1).read_to_string(&mut printed).unwrap();
    first.signal(Signal::TERM);
    pipe.read_to_string(&mut printed).unwrap();
    assert!(first.await_exit(DEADLINE).success());
    printed += &nodes[0].run_ok(&flags);
    let id = |line: &str| serde_json::from_str::<Value>(line).unwrap()["after"]["id"].take();
    assert!(printed.lines().map(id).eq(1..=5000));
}

#[test]
fn snapshot_lists_large_rows_but_a_page_cannot_end_at_a_very_long_key() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let fill = "INSERT INTO w VALUES (randomblob(400000)), (randomblob(400000))";
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE w (k PRIMARY KEY) WITHOUT ROWID", fill]);
    await_error(&nodes[0], "snapshot=true", 409, "key-too-long");
    let rows = nodes[0].run_ok(&["changes", "demo", "--snapshot", "--rows-only"]);
    assert_eq!(rows.lines().count(), 2);
}
