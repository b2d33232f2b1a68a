//! The change feed: pages, streams and the command, and standard clients while nodes are killed.

mod consumers;

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use quorate_tests::drivers::{Browser, browser};
use quorate_tests::{
    CheckOutput as _, HttpClient, Lab, Node, Process, Proxy, add_user_with_token, add_writer,
    await_copies_online, await_verified, eventually, exchange, insert_all, is_duplicate_row,
    peak_resident_kb, tool_path, under_load, url, with_database,
};
use serde_json::{Value, json};

use super::balancer::{BALANCER, NGINX, await_readiness, nginx, start_balancer};

const DEADLINE: Duration = Duration::from_secs(120);

fn configure(node: &Node, flags: &[&str]) {
    node.run_ok(&[&["db", "config", "demo", "--yes"], flags].concat());
}

fn with_feed(lab: &Lab, count: usize) -> Vec<Node> {
    let nodes = with_database(lab, count);
    configure(&nodes[0], &["--change-feed", "on"]);
    await_copies_online(&nodes);
    page(&nodes[0], "");
    nodes
}

#[track_caller]
fn page(node: &Node, query: &str) -> Value {
    eventually("a page is returned", DEADLINE, || {
        match node.get(&format!("/db/demo/changes?{query}"))? {
            (200, page) => Ok(page),
            other => Err(format!("{other:?}")),
        }
    })
}

/// The query that continues `page`.
fn after(page: &Value) -> String {
    format!("after={}", page["next"].as_str().expect("a position"))
}

/// The row events from the start of `query` on, and the last page.
fn read_all(node: &Node, query: &str) -> (Vec<Value>, Value) {
    let (mut rest, mut changes) = (query.split('&'), Vec::new());
    let mut start = rest.next().expect("a start").to_owned();
    loop {
        let page = page(node, &rest.clone().fold(start, |query, part| query + "&" + part));
        changes.extend_from_slice(page["changes"].as_array().expect("a list"));
        if page["more"] == false {
            return (changes, page);
        }
        start = after(&page);
    }
}

#[track_caller]
fn await_error(node: &Node, query: &str, status: u16, kind: &str) {
    eventually(kind, DEADLINE, || match node.get(&format!("/db/demo/changes?{query}"))? {
        (actual, body) if actual == status && body["kind"] == kind => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[track_caller]
fn await_consumers(node: &Node, count: usize) {
    eventually("the consumers are counted", DEADLINE, || {
        let (status, text) = node.get("/metrics")?;
        (status, text.to_string()).check(200, &[&format!("quorate_feed_consumers {count}")])
    });
}

fn open_streams(node: &Node, token: &str, count: usize) -> Vec<TcpStream> {
    let headers = format!("accept: text/event-stream\r\nauthorization: Bearer {token}\r\n");
    let request = format!("GET /db/demo/changes HTTP/1.0\r\n{headers}\r\n");
    let streams = node.connections(count, request.as_bytes()).expect("connections");
    await_consumers(node, count);
    streams
}

/// A program that prints one JSON value per line.
struct Consumer {
    _process: Process,
    output: PathBuf,
}

impl Consumer {
    fn start(lab: &Lab, name: &str, command: &mut Command) -> Self {
        let output = lab.path(&format!("{name}.out"));
        Self { _process: Process::spawn_logged(command, &output), output }
    }

    fn in_browser(lab: &Lab, url: &str, client: &str) -> Self {
        let Browser { node, script, chromium } = browser("feed.mjs");
        let mut command = lab.program_command(1, &node);
        Self::start(lab, client, command.args([script, chromium]).args([url, client]))
    }

    /// Waits until the output so far passes `test`, and returns it.
    #[track_caller]
    fn await_lines(&self, test: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        eventually(&format!("{} has the expected lines", self.output.display()), DEADLINE, || {
            let text = fs::read_to_string(&self.output).expect("text");
            let lines = Vec::from_iter(text.lines().flat_map(serde_json::from_str));
            if test(&lines) { Ok(lines) } else { Err(format!("it ends with {:?}", lines.last())) }
        })
    }
}

fn count_events(lines: &[Value], name: &str) -> usize {
    lines.iter().filter(|line| line["event"] == name).count()
}

#[test]
fn first_read_of_a_recreated_database_succeeds_at_the_proxy() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let token = format!("Bearer {}", add_writer(&nodes));
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, "")]);
    let send = |(method, path, body)| proxy.send(&lab, method, path, &token, body).unwrap();
    let query = ("POST", "/db/demo/query", r#"{"sql": "SELECT 1"}"#);
    for read in [query, ("GET", "/db/demo/changes", "")] {
        send(query).assert(200, &[]);
        nodes[0].run_ok(&["db", "drop", "demo", "--yes"]);
        nodes[0].run_ok(&["db", "create", "demo", "--change-feed", "on"]);
        nodes[0].run_ok(&["sql", "demo", "CREATE TABLE t (a)"]);
        send(read).assert(200, &[]);
    }
}

#[test]
fn pages_are_the_same_at_every_node_and_at_the_proxy() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_error(&nodes[1], "", 409, "feed-off");
    configure(&nodes[0], &["--change-feed", "on"]);
    let start = after(&page(&nodes[1], ""));
    let script =
        "CREATE TABLE kinds (k TEXT PRIMARY KEY, v); INSERT INTO t VALUES (1, 2, 3), (4, 5, 6);
        INSERT INTO kinds VALUES ('big', 9007199254740993), ('blob', x'00ff'), ('huge', 1e999)";
    let statements = Vec::from_iter(script.split(';').map(|sql| json!({ "sql": sql })));
    nodes[0].post_ok("/db/demo/execute", &json!({ "statements": statements })).unwrap();
    nodes[0].execute("demo", "UPDATE t SET number = NULL WHERE id = 1").unwrap();

    let (changes, end) = read_all(&nodes[0], &start);
    let mut update = changes[5].clone();
    assert_eq!(update["source"]["position"].take(), end["next"]);
    assert!(update["ts_ms"].take().is_u64() && changes.len() == 6);
    assert!(update["source"]["lsn"].take().is_u64());
    let expected = json!({
        "op": "u", "ts_ms": null, "transaction": { "id": "7", "total_order": 1 },
        "before": { "id": 1, "writer": 2, "number": 3 },
        "after": { "id": 1, "writer": 2, "number": null },
        "source": {
            "db": "demo", "shard": "main", "table": "t", "key": { "id": 1 }, "position": null, "last": true,
            "lsn": null,
        },
    });
    assert_eq!(update, expected);
    let typed = |it: &Value| json!([it["after"]["v"], it["source"]["types"]["after"]["v"]]);
    let expected = json!([["9007199254740993", "integer"], ["AP8=", "blob"], ["Infinity", "real"]]);
    assert_eq!(Value::from_iter(changes[2..5].iter().map(typed)), expected);
    assert_eq!(page(&nodes[0], &start)["schemas"][0]["key"], json!(["k"]));
    for node in &nodes {
        assert_eq!(read_all(node, &format!("{start}&limit=2")).0, changes);
        let (selected, _) = read_all(node, &format!("{start}&tables=T"));
        let ends = Value::from_iter(selected.iter().map(|it| it["source"]["last"].clone()));
        assert_eq!(ends, json!([false, true, true]));
    }

    let snapshot = page(&nodes[2], "snapshot=true&tables=t");
    assert_eq!((&snapshot["reset"], &snapshot["next"]), (&json!(true), &end["next"]));
    assert_eq!(snapshot["changes"][0]["after"], changes[5]["after"]);
    for query in ["after=7", &start[..start.len() - 1], "tables=", "limit=0", "unknown=1"] {
        assert_eq!(nodes[0].get(&format!("/db/demo/changes?{query}")).unwrap().0, 400, "{query}");
    }
    let printed =
        ["INSERT t  id=4 writer=5 number=6", "UPDATE t  id=1 number=3 -> NULL", "--after"];
    nodes[1].run(&["changes", "demo"]).assert(0, &printed);

    let token = format!("Bearer {}", add_writer(&nodes));
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, "")]);
    let path = format!("/db/demo/changes?{start}");
    let (status, body) = proxy.send(&lab, "GET", &path, &token, "").unwrap();
    assert_eq!((status, serde_json::from_str(&body).unwrap()), (200, page(&nodes[0], &start)));
    assert_eq!(proxy.send(&lab, "GET", &path, "Bearer quorate_unknown", "").unwrap().0, 401);

    // A node that cannot know whether there are further changes does not claim that there are none.
    nodes[..2].iter_mut().for_each(Node::kill);
    assert_eq!(nodes[2].get(&format!("/db/demo/changes?{}", after(&end))).unwrap().0, 503);
}

#[test]
fn lsn_orders_the_events_of_a_row_across_snapshots_and_resets() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let (node, backup) = (&nodes[0], lab.path_string("backup.sqlite"));
    insert_all(node, 0..1);
    node.run_ok(&["backup", "demo", &backup]);
    let lsn = |event: &Value| event["source"]["lsn"].as_u64().expect("an integer");
    let mut numbers = Vec::new();
    let resets: [&[&[&str]]; 4] = [
        &[],
        &[&["restore", "demo", &backup, "--yes"]],
        &[&["db", "config", "demo", "--change-feed-tables", "t", "--yes"]],
        &[
            &["db", "drop", "demo", "--yes"],
            &["db", "create", "demo", "--from", &backup, "--change-feed", "on"],
        ],
    ];
    for commands in resets {
        commands.iter().for_each(|command| _ = node.run_ok(command));
        // A write follows the owner's change of the feed.
        node.sql("demo", "REPLACE INTO t VALUES (0, 0, 0)").assert(0, &[]);
        let snapshot = page(node, "snapshot=true");
        node.sql("demo", "REPLACE INTO t VALUES (0, 1, 1)").assert(0, &[]);
        numbers.push(lsn(&snapshot["changes"][0]));
        numbers.extend(read_all(node, &after(&snapshot)).0.iter().map(lsn));
        assert_eq!(numbers.last(), Some(&lsn(&page(node, "snapshot=true")["changes"][0])));
    }
    assert!(numbers.len() == 12 && numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    assert!(numbers[11] < 1 << 53);
}

#[test]
fn rows_only_fails_at_each_migration_that_makes_earlier_rows_invalid() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    insert_all(&nodes[0], 0..2);
    let rebuild = "CREATE TABLE new_t (id INTEGER PRIMARY KEY, a, b);
        INSERT INTO new_t SELECT id, writer, 1 FROM t; DROP TABLE t; ALTER TABLE new_t RENAME TO t";
    for (script, code) in [
        (
            "CREATE INDEX i ON t (writer); ALTER TABLE t ADD note; CREATE TABLE u (a); DROP TABLE u",
            0,
        ),
        (rebuild, 1),
        ("ALTER TABLE t ADD c DEFAULT 7", 1),
        ("ALTER TABLE t RENAME c TO d", 1),
        ("ALTER TABLE t ALTER COLUMN d TO d TEXT", 1),
        ("ALTER TABLE t DROP d", 1),
        ("ALTER TABLE t RENAME TO u", 1),
        ("CREATE TABLE t AS SELECT * FROM u", 0),
        ("DROP TABLE t", 1),
    ] {
        let start = format!("--{}", after(&page(&nodes[0], "")));
        let statements = Vec::from_iter(script.split(';').map(|sql| json!({ "sql": sql })));
        nodes[0].post_ok("/db/demo/execute", &json!({ "statements": statements })).unwrap();
        let read = ["changes", "demo", "--json", "--rows-only", "--tables", "t"];
        let (actual, output) = nodes[0].run(&[&read[..], &[&start]].concat());
        assert_eq!(
            (actual, output.contains("with --snapshot")),
            (code, code == 1),
            "{script}: {output}"
        );
        if script == rebuild {
            let rows = nodes[0].run_ok(&[&read[..], &["--snapshot"]].concat());
            assert_eq!(rows.lines().count(), 2, "{rows}");
        }
    }
}

#[test]
fn consumer_of_a_quiet_table_outlasts_the_pruning_of_other_tables() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 2);
    let execute = |sql: &str| drop(nodes[0].execute("demo", sql).unwrap());
    execute("CREATE TABLE other (v)");
    execute("INSERT INTO other VALUES (1), (2)");
    configure(&nodes[0], &["--change-feed-max-size", "1"]);
    let values = |start: &Value, flags: &str| {
        let (changes, end) = read_all(&nodes[1], &format!("{}&tables=other{flags}", after(start)));
        (Vec::from_iter(changes.iter().map(|change| change["after"]["v"].clone())), end)
    };
    let (start, listing) =
        (page(&nodes[0], ""), page(&nodes[0], "snapshot=true&tables=other&limit=2"));
    for id in 0..30 {
        execute(&format!("INSERT INTO t VALUES ({id}, 0, randomblob(100000))"));
    }
    await_error(&nodes[1], &after(&start), 410, "position-pruned");
    let before_rename = page(&nodes[0], "");
    execute("INSERT INTO other VALUES (3)");
    execute("ALTER TABLE t RENAME TO u");
    execute("INSERT INTO other VALUES (4)");

    assert_eq!(values(&start, "").0, [3, 4]);
    assert_eq!(values(&listing, "&limit=2").0, [2, 3, 4]);
    for table in ["t", "u"] {
        let query = format!("{}&tables={table}", after(&before_rename));
        await_error(&nodes[1], &query, 410, "position-pruned");
    }
    assert_eq!(read_all(&nodes[1], "after=earliest").0.len(), 1);
}

#[test]
fn table_that_is_not_captured_is_refused() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let refuses = |query: &str| {
        eventually(query, DEADLINE, || {
            let (status, body) = nodes[0].get(&format!("/db/demo/changes?{query}"))?;
            (status, body.to_string()).check(400, &["does not capture"])
        });
    };
    nodes[0].execute("demo", "CREATE VIEW v AS SELECT 1").unwrap();
    nodes[0].execute("demo", "CREATE VIRTUAL TABLE words USING fts5(text)").unwrap();
    ["tables=v", "tables=t,WORDS", "tables=words&snapshot=true"].into_iter().for_each(refuses);
    refuses(&format!("tables=v&{}", after(&page(&nodes[0], "tables=created_later"))));
    configure(&nodes[0], &["--change-feed-tables", "t"]);
    refuses("tables=other");
    refuses(&format!("tables=other&{}", after(&page(&nodes[0], ""))));
    nodes[0].run(&["changes", "demo", "--tables", "other"]).assert(1, &["does not capture"]);
}

#[test]
fn stalled_consumer_does_not_delay_pruning_and_gone_positions_are_reported() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 2);
    configure(&nodes[0], &["--change-feed-max-size", "1"]);
    let start = after(&page(&nodes[0], ""));
    let _stalled = Vec::from_iter(nodes.iter().map(|it| open_streams(it, &it.admin_token(), 1)));
    for _ in 0..100 {
        nodes[0].execute("demo", "REPLACE INTO t VALUES (1, 0, randomblob(100000))").unwrap();
    }
    await_error(&nodes[1], &start, 410, "position-pruned");
    nodes[1].run(&["changes", "demo", &format!("--{start}")]).assert(1, &["pruned", "--snapshot"]);
    let rows_only = ["changes", "demo", "--snapshot", "--rows-only", &format!("--{start}")];
    nodes[1].run(&rows_only).assert(1, &["invalid"]);
    let snapshot = page(&nodes[1], &format!("{start}&snapshot=true"));
    assert_eq!((&snapshot["reset"], &snapshot["changes"][0]["op"]), (&json!(true), &json!("r")));

    // The owner prunes a feed that is neither written nor read.
    insert_all(&nodes[0], 2..3);
    configure(&nodes[0], &["--change-feed-max-age", "1s"]);
    await_error(&nodes[1], &after(&snapshot), 410, "position-pruned");

    let end = after(&page(&nodes[0], ""));
    configure(&nodes[0], &["--change-feed", "off"]);
    await_error(&nodes[0], &end, 409, "feed-off");
    configure(&nodes[0], &["--change-feed", "on"]);
    await_error(&nodes[1], &end, 410, "position-unknown");
    await_verified(&nodes[0], "demo");
}

#[test]
fn stalled_consumers_of_large_rows_take_bounded_memory() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    let start = after(&page(&nodes[0], ""));
    nodes[0].execute("demo", "INSERT INTO t VALUES (1, 0, randomblob(7000000))").unwrap();
    let before_kb = peak_resident_kb(nodes[0].id());
    let headers =
        format!("accept: text/event-stream\r\nauthorization: Bearer {}", nodes[0].admin_token());
    let stalled = [&start[..], "snapshot=true"].map(|query| {
        let request = format!("GET /db/demo/changes?{query} HTTP/1.0\r\n{headers}\r\n\r\n");
        nodes[0].connections(40, request.as_bytes()).unwrap()
    });
    for stream in stalled.iter().flatten() {
        stream.set_read_timeout(Some(DEADLINE)).and_then(|()| stream.peek(&mut [0])).unwrap();
    }
    let grown_kb = peak_resident_kb(nodes[0].id()) - before_kb;
    // It grows by 330 to 400 MB. A copy for each consumer would take over 720 MB.
    assert!(grown_kb < 550_000, "each of the 80 has a copy of 9 MB: {grown_kb} kB");
    drop(stalled);
    let (changes, _) = read_all(&nodes[0], &start);
    assert_eq!(changes[0]["after"]["number"].as_str().map(str::len), Some(9_333_336));
}

#[test]
fn node_that_has_not_joined_yet_ends_no_event_source() {
    let lab = Lab::bridged(2);
    let listeners = ["--http", "0.0.0.0:2480", "--client", "0.0.0.0:2424"];
    let stream = |host, address: &str, path: &str| {
        // The helper has no parameter for further headers.
        let headers = "Bearer quorate_user\r\naccept: text/event-stream";
        eventually("a response", DEADLINE, || {
            lab.inside(host, || exchange(address, "GET", path, headers, ""))
        })
    };
    let proxy = Proxy::start(
        &lab,
        "proxy",
        &["--url", "quorate://127.0.0.1:2424", "--request-timeout", "1"],
    );
    for expected in ["3", "1"] {
        let mut node =
            lab.named(&format!("n{expected}"), 1).with(listeners).with(["--expect", expected]);
        node.start();
        lab.wait_until(&node, "has founded a cluster", |view| view.coordinator_name().is_some());
        for (host, address) in [(2, "10.77.0.1:2480"), (1, "127.0.0.1:2480"), (1, &proxy.address)] {
            stream(host, address, "/db/bank/changes").assert(200, &["event: wait"]);
        }
        stream(2, "10.77.0.1:2480", "/events").assert(200, &["event: wait"]);
        if expected == "3" {
            let page =
                || exchange("10.77.0.1:2480", "GET", "/db/bank/changes", "Bearer quorate_user", "");
            lab.inside(2, page).unwrap().assert(503, &["retry later"]);
            assert_eq!(node.get("/db/bank/changes").unwrap().0, 503);
        } else {
            node.run_ok(&["db", "create", "bank"]);
            eventually("a refusal is final", DEADLINE, || {
                stream(2, "10.77.0.1:2480", "/db/bank/changes").check(403, &["no users"])
            });
        }
    }
}

#[test]
fn stream_ends_when_its_user_is_dropped() {
    let lab = Lab::loopback();
    let nodes = with_feed(&lab, 1);
    add_writer(&nodes);
    let token = add_user_with_token(&nodes[0], "viewer", "reader");
    let streams = open_streams(&nodes[0], &token, 2);
    nodes[0].run_ok(&["user", "drop", "viewer"]);
    insert_all(&nodes[0], 0..1);
    await_consumers(&nodes[0], 0);
    for stream in streams {
        let text = std::io::read_to_string(stream).unwrap();
        assert!(text.contains("\"kind\":") && !text.contains("\"op\""), "{text}");
    }
}

/// Commits transactions of two rows while each node is killed, and the owner twice more.
fn write_under_kills(nodes: &mut [Node]) -> usize {
    let (clients, next) =
        (Vec::from_iter(nodes.iter().map(HttpClient::for_node)), AtomicI64::new(1));
    let write = || {
        let id = next.fetch_add(1, Ordering::Relaxed);
        let body = json!({ "sql": "INSERT INTO t VALUES (?1, 0, 0), (-?1, 0, 0)", "args": [id] });
        let mut clients = clients.iter().cycle();
        eventually("the rows are inserted", DEADLINE, || {
            match clients.next().expect("a client").post("/db/demo/execute", &body)? {
                (code, response) if code == 200 || is_duplicate_row(&response) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    let worker = |_, is_running: &(dyn Fn() -> bool + Sync)| {
        while is_running() {
            write();
            // Leaves the consumers enough of the machine.
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    under_load(2, worker, || {
        for round in 0..5 {
            let victim = if round < 3 { round } else { super::continuous_backup::owner(nodes) };
            nodes[victim].kill();
            (0..20).for_each(|_| write());
            nodes[victim].start();
            nodes.iter().for_each(|node| await_readiness(node, 200));
        }
    });
    2 * usize::try_from(next.into_inner() - 1).expect("a count")
}

#[test]
fn clients_receive_every_change_once_while_nodes_are_killed_and_a_restore_resets_them() {
    let lab = Lab::loopback();
    let mut nodes = with_feed(&lab, 3);
    let token = add_writer(&nodes);
    insert_all(&nodes[0], 0..1);
    let backup = lab.path_string("backup.sqlite");
    nodes[0].run_ok(&["backup", "demo", &backup]);
    let authorized = format!("proxy_set_header Authorization \"Bearer {token}\";");
    let config = NGINX.replace("proxy_buffering off;", &authorized);
    // All nodes may be killed within `fail_timeout`. A browser gives up after the 502 that follows.
    let config = config.replace("fail_timeout=1s", "max_fails=0");
    let _nginx = start_balancer(&lab, &nodes, ("quorate.conf", &config), nginx);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, &format!("token={token}"))]);

    let feed = |address: &str| format!("http://{address}/db/demo/changes?snapshot=true");
    let script = lab.file("consumer.py", include_str!("consumer.py"));
    let python = |name, address| {
        let mut command = lab.program_command(1, &tool_path("python"));
        Consumer::start(&lab, name, command.args([&script, &feed(address)]))
    };
    let mut command = nodes[0].command(&["changes", "demo", "--follow", "--snapshot", "--json"]);
    let consumers = [
        Consumer::in_browser(&lab, &feed(BALANCER), "chromium"),
        Consumer::in_browser(&lab, &feed(BALANCER), "eventsource"),
        python("httpx-sse", BALANCER),
        python("httpx-sse-at-proxy", &proxy.address),
        Consumer::start(&lab, "command", &mut command),
    ];
    for consumer in &consumers {
        consumer.await_lines(|lines| count_events(lines, "ready") > 0);
    }
    let start = after(&page(&nodes[0], ""));
    let rows = write_under_kills(&mut nodes);
    await_verified(&nodes[0], "demo");
    let (expected, _) = read_all(&nodes[0], &start);
    assert_eq!(expected.len(), rows);
    for consumer in &consumers {
        let mut lines = consumer.await_lines(|lines| lines.contains(&expected[rows - 1]));
        assert_eq!(count_events(&lines, "reset"), 1);
        lines.retain(|line| line["op"] == "c");
        assert!(lines == expected, "{}", consumer.output.display());
    }

    nodes[1].run_ok(&["restore", "demo", &backup, "--yes"]);
    insert_all(&nodes[1], 1..2);
    await_error(&nodes[2], &start, 410, "position-unknown");
    for consumer in &consumers {
        consumer.await_lines(|lines| {
            let since_reset = lines.rsplit(|line| line["event"] == "reset").next().expect("a part");
            since_reset.iter().filter_map(|line| line["after"]["id"].as_i64()).eq([0, 1])
        });
    }
}

#[test]
fn example_page_follows_its_table_across_a_restart() {
    let lab = Lab::loopback();
    let mut nodes = with_feed(&lab, 1);
    let run = |node: &Node, sql| eventually(sql, DEADLINE, || node.execute("demo", sql));
    run(
        &nodes[0],
        "CREATE TABLE tasks (id INTEGER PRIMARY KEY, title TEXT, done INTEGER DEFAULT 0)",
    );
    run(&nodes[0], "INSERT INTO tasks (title) VALUES ('one'), ('two')");
    let mut server = lab.program_command(1, Path::new("node"));
    server.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/live-page/server.mjs"));
    server.env("DATABASE_URL", format!("http://{}/db/demo/", nodes[0].http().unwrap()));
    let server =
        Consumer::start(&lab, "server", server.env("QUORATE_TOKEN", nodes[0].admin_token()));
    eventually("the server listens", DEADLINE, || {
        (0, fs::read_to_string(&server.output).expect("text")).check(0, &["Open http"])
    });
    let page = Consumer::in_browser(&lab, "http://127.0.0.1:3000/", "page");
    page.await_lines(|lines| lines.last() == Some(&json!(["one", "two"])));
    nodes[0].restart();
    run(&nodes[0], "REPLACE INTO tasks VALUES (2, 'three', 1)");
    run(&nodes[0], "DELETE FROM tasks WHERE id = 1");
    page.await_lines(|lines| lines.last() == Some(&json!(["three"])));
}
