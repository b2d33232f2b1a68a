//! `quorate proxy`: clients without cluster support see no errors when nodes fail.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    CheckOutput as _, Lab, Node, Proxy, Running, SETTLE_TIMEOUT, add_user_with_token,
    await_copies_online, await_exact_ids, eventually, exchange, under_load, with_user,
};
use serde_json::{Value, json};

use super::databases::restart_killed;

/// The number of concurrent writers.
const WRITERS: usize = 8;

/// The value of `--url`, with `nodes` as seeds.
pub(super) fn seed_url(nodes: &[Node], database: &str) -> String {
    let seeds: Vec<String> =
        nodes.iter().map(|node| node.client().expect("a client address")).collect();
    format!("quorate://{}{database}", seeds.join(","))
}

fn bearer(token: &str) -> String {
    format!("Bearer {token}")
}

/// Kills, freezes and restarts one node at a time for `PROXY_SECONDS` (default 10), and until each
/// kind of fault has occurred.
fn inject_faults(lab: &Lab, nodes: &mut [Node]) {
    let seconds = std::env::var("PROXY_SECONDS").ok().and_then(|text| text.parse().ok());
    let (duration, started) = (Duration::from_secs(seconds.unwrap_or(10)), Instant::now());
    let mut round = 0_usize;
    while started.elapsed() < duration || round < 4 {
        let index = round % nodes.len();
        match round % 4 {
            0 => {
                nodes[index].kill();
                thread::sleep(Duration::from_millis(700));
                nodes[index].start();
            }
            // One freeze is shorter than the client's response timeout, the other longer.
            1 => nodes[index].freeze_for(Duration::from_millis(600)),
            2 => {
                assert_eq!(nodes[index].stop(), 0);
                nodes[index].start();
            }
            _ => nodes[index].freeze_for(Duration::from_secs(4)),
        }
        // Inject one fault at a time: wait for full recovery first.
        lab.await_cluster(&*nodes);
        await_copies_online(nodes);
        await_more_rows(&nodes[index]);
        round += 1;
    }
}

/// Waits until the writers have added 30 rows, so that the next fault meets running writers.
fn await_more_rows(node: &Node) {
    let mut first = None;
    eventually("the writers make progress", SETTLE_TIMEOUT, || {
        let query = json!({ "sql": "SELECT count(*) FROM t" });
        let rows = node.post_ok("/db/demo/query", &query)?["results"][0]["rows"][0][0].as_u64();
        let rows = rows.expect("a count");
        let added = rows.saturating_sub(*first.get_or_insert(rows));
        if added >= 30 { Ok(()) } else { Err(format!("{added} new rows")) }
    });
}

/// Writes and reads back rows over plain HTTP while `running`. Returns the acknowledged ids and
/// the longest latency.
fn write(
    address: &str,
    token: &str,
    writer: usize,
    running: Running<'_>,
) -> Result<(Vec<i64>, Duration), String> {
    let (mut acknowledged, mut longest) = (Vec::new(), Duration::ZERO);
    let mut send = |path: &str, body: Value| {
        let started = Instant::now();
        let response = exchange(address, "POST", path, &bearer(token), &body.to_string());
        longest = longest.max(started.elapsed());
        match response? {
            (200, body) => serde_json::from_str::<Value>(&body).map_err(|e| e.to_string()),
            other => Err(format!("{other:?}")),
        }
    };
    while running() {
        let id = i64::try_from(writer * 1_000_000 + acknowledged.len()).expect("a row");
        let insert = json!({ "sql": "INSERT INTO t VALUES (?, ?, 0)", "args": [id, writer] });
        send("/db/demo/execute", insert).map_err(|error| format!("row {id}: {error}"))?;
        acknowledged.push(id);
        let count_query =
            json!({ "sql": "SELECT count(*) FROM t WHERE writer = ?", "args": [writer] });
        let seen = send("/db/demo/query", count_query)?["results"][0]["rows"][0][0].as_u64();
        if seen != Some(acknowledged.len() as u64) {
            return Err(format!("wrote {} rows but read {seen:?}", acknowledged.len()));
        }
    }
    Ok((acknowledged, longest))
}

#[test]
fn http_writes_apply_exactly_once_without_errors_during_faults() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let results = under_load(
        WRITERS,
        |writer, running| lab.inside(1, || write(&proxy.address, &token, writer, running)),
        || inject_faults(&lab, &mut nodes),
    );
    let errors: Vec<&String> =
        results.iter().filter_map(|written| written.as_ref().err()).collect();
    assert!(errors.is_empty(), "{errors:?}\n{}", proxy.log());
    let written: BTreeSet<i64> =
        results.iter().flatten().flat_map(|(ids, _)| ids.clone()).collect();
    let longest = results.iter().flatten().map(|(_, longest)| *longest).max().unwrap_or_default();
    println!("plain HTTP: {} writes, 0 errors, longest stall {longest:?}", written.len());
    assert!(written.len() > 100, "{}", written.len());
    await_exact_ids(&nodes, &written);
}

#[test]
fn javascript_driver_sees_no_errors_during_faults() {
    run_javascript_writers_during_faults("http");
}

#[test]
fn javascript_driver_sees_no_errors_over_websocket_during_faults() {
    run_javascript_writers_during_faults("ws");
}

fn run_javascript_writers_during_faults(scheme: &str) {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let (program, script) = script(Language::JavaScript, "writers.mjs");
    let url = format!("{scheme}://{}/db/demo/", proxy.address);
    let mut command = lab.program_command(1, &program);
    command.arg(script).args([&url, &token, &WRITERS.to_string()]);
    let mut driver =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("node runs");
    inject_faults(&lab, &mut nodes);
    drop(driver.stdin.take());
    let output = driver.wait_with_output().expect("the driver exits");
    let report = String::from_utf8_lossy(&output.stdout);
    let report: Value = serde_json::from_str(&report).unwrap_or_else(|e| panic!("{e}: {report}"));
    assert_eq!(report["errors"], json!([]), "{}", proxy.log());
    let acknowledged = report["acknowledged"].as_array().into_iter().flatten();
    let written: BTreeSet<i64> = acknowledged.filter_map(Value::as_i64).collect();
    println!(
        "@libsql/client: {} writes, 0 errors, longest stall {} ms",
        written.len(),
        report["longest_ms"]
    );
    assert!(written.len() > 100, "{}", written.len());
    await_exact_ids(&nodes, &written);
}

#[test]
fn transaction_is_replayed_after_owner_failure_unless_its_results_differ() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let authorization = bearer(&token);
    let request = |baton: &Value, statements: &[&str]| {
        let execute = |sql: &&str| json!({ "type": "execute", "stmt": { "sql": sql } });
        let requests: Vec<Value> = statements.iter().map(execute).collect();
        let body = json!({ "baton": baton, "requests": requests }).to_string();
        let output = proxy
            .send(&lab, "POST", "/db/demo/v3/pipeline", &authorization, &body)
            .expect("a response")
            .assert(200, &[]);
        serde_json::from_str::<Value>(&output).expect("JSON")
    };
    let codes = |response: &Value| -> Vec<String> {
        let result = |result: &Value| result["error"]["code"].as_str().unwrap_or("ok").to_owned();
        response["results"].as_array().into_iter().flatten().map(result).collect()
    };
    let mut acknowledged = BTreeSet::new();
    for id in [1_i64, 2] {
        let insert = format!("INSERT INTO t VALUES ({id}, 0, random()) RETURNING number");
        let read = "SELECT count(*) FROM t WHERE id = 21";
        let response = request(&Value::Null, &["BEGIN CONCURRENT", read, &insert]);
        assert_eq!(codes(&response), ["ok", "ok", "ok"]);
        // Other streams do not see uncommitted rows.
        let other = request(&Value::Null, &[&format!("SELECT count(*) FROM t WHERE id = {id}")]);
        assert_eq!(other["results"][0]["response"]["result"]["rows"][0][0]["value"], "0");
        let owner = owner(&mut nodes);
        owner.kill();
        // Without the lock, another stream gets ahead of the replay. In the first round it changes what was read.
        let other = request(&Value::Null, &[&format!("INSERT INTO t VALUES ({}, 0, 0)", id + 20)]);
        assert_eq!(codes(&other), ["ok"], "{other}");
        acknowledged.insert(id + 20);
        let response = request(&response["baton"], &["COMMIT"]);
        if id == 1 {
            assert_eq!(codes(&response), ["TRANSACTION_LOST"], "{response}");
            assert!(response.to_string().contains("different results"), "{response}");
        } else {
            assert_eq!(codes(&response), ["ok"], "{response}");
            acknowledged.insert(id);
        }
        let insert = format!("INSERT INTO t VALUES ({}, 0, 0)", id + 10);
        let response = request(&response["baton"], &["BEGIN", &insert]);
        assert_eq!(
            codes(&response),
            ["ok", "ok"],
            "a new transaction must start at the new owner: {response}"
        );
        let response = request(&response["baton"], &["COMMIT"]);
        assert_eq!(codes(&response), ["ok"], "{response}");
        acknowledged.insert(id + 10);
        restart_killed(&mut nodes);
        lab.await_cluster(&nodes);
        await_copies_online(&nodes);
    }
    // The owner does not respond to the commit in time. The proxy retries until it knows the
    // outcome, and replays the transaction if the commit was not applied.
    let insert = "INSERT INTO t VALUES (3, 0, 0)";
    let response = request(&Value::Null, &["BEGIN", insert]);
    assert_eq!(codes(&response), ["ok", "ok"]);
    let frozen = owner(&mut nodes);
    frozen.freeze();
    let response = request(&response["baton"], &["COMMIT"]);
    frozen.thaw();
    assert_eq!(codes(&response), ["ok"], "{response}");
    acknowledged.insert(3);
    await_exact_ids(&nodes, &acknowledged);
}

/// The node that owns the database.
pub(super) fn owner(nodes: &mut [Node]) -> &mut Node {
    let name = eventually("the database has an owner", SETTLE_TIMEOUT, || {
        let (_, layout) = nodes[0].get("/layout").or_else(|_| nodes[1].get("/layout"))?;
        layout["shards"][0]["owner"].as_str().map(str::to_owned).ok_or(layout.to_string())
    });
    nodes.iter_mut().find(|node| node.name == name).expect("the owner is one of the nodes")
}

/// Runs a driver's test script against two proxies instead of two nodes.
fn run_driver_script(language: Language, name: &str, slash: &str) {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let (program, script) = script(language, name);
    let proxies = ["one", "two"].map(|name| {
        Proxy::start(&lab, name, &["--url", &seed_url(&nodes, ""), "--max-request-size", "8"])
    });
    let urls = proxies.each_ref().map(|proxy| format!("http://{}/db/demo{slash}", proxy.address));
    let args = [script.to_str().expect("a UTF-8 path"), &urls[0], &urls[1], &token];
    lab.run_program(1, &program, &args).assert(0, &["all done"]);
}

#[test]
fn javascript_driver_works_through_a_proxy() {
    run_driver_script(Language::JavaScript, "javascript.mjs", "/");
}

#[test]
fn python_hrana_v1_driver_works_through_a_proxy() {
    run_driver_script(Language::Python, "python1.py", "");
}

#[test]
fn rust_based_python_driver_works_through_a_proxy() {
    run_driver_script(Language::Python, "python3.py", "");
}

/// A pipeline of one statement.
fn pipeline(sql: &str) -> String {
    let stmt = json!({ "type": "execute", "stmt": { "sql": sql } });
    json!({ "requests": [stmt, { "type": "close" }] }).to_string()
}

#[test]
fn proxy_forwards_each_token_for_the_cluster_to_authorize() {
    let lab = Lab::loopback();
    let (nodes, writer) = with_user(&lab, 2);
    let reader = add_user_with_token(&nodes[0], "eyes", "reader");
    let url = seed_url(&nodes, "");
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url]);
    let insert = json!({ "sql": "INSERT INTO t VALUES (1, 1, 1)" }).to_string();
    let count = json!({ "sql": "SELECT count(*) FROM t" }).to_string();
    let (sql, hrana_path) = ("/db/demo/execute", "/db/demo/v2/pipeline");
    let send = |path: &str, authorization: &str, body: &str| {
        proxy.send(&lab, "POST", path, authorization, body).expect("a response")
    };
    for authorization in ["", "Bearer wrong", "Basic YTpi", "Nonsense"] {
        for (path, body) in
            [(sql, &insert), (hrana_path, &pipeline("INSERT INTO t VALUES (1, 1, 1)"))]
        {
            let (code, output) = send(path, authorization, body);
            assert_eq!(code, 401, "{authorization} at {path}: {output}");
            assert!(output.contains("token"), "{output}");
        }
    }
    // A rejection is cached only briefly, so this can take several attempts on a busy machine.
    eventually("the proxy rejects a repeated token without a server", 4 * SETTLE_TIMEOUT, || {
        send(sql, "Bearer wrong", &insert).check(401, &[])?;
        nodes.iter().for_each(Node::freeze);
        let repeated = send(sql, "Bearer wrong", &insert);
        nodes.iter().for_each(Node::thaw);
        repeated.check(401, &[])
    });
    let reader_auth = bearer(&reader);
    send("/db/demo/query", &reader_auth, &count).assert(200, &["[0]"]);
    send(sql, &reader_auth, &insert).assert(403, &["writer role"]);
    let (code, output) =
        send(hrana_path, &reader_auth, &pipeline("INSERT INTO t VALUES (1, 1, 1)"));
    assert!(code == 200 && output.contains("SQLITE_AUTH"), "{code} {output}");
    let steps = ["BEGIN", "SELECT count(*) FROM t", "ROLLBACK"]
        .map(|sql| json!({ "type": "execute", "stmt": { "sql": sql } }));
    let begin = json!({ "requests": steps });
    let (code, output) = send(hrana_path, &reader_auth, &begin.to_string());
    assert!(
        code == 200 && !output.contains("error"),
        "a reader must be able to use a read transaction: {output}"
    );
    assert_eq!(send(sql, &bearer(&writer), &insert).0, 200);

    // The proxy's own token applies only to requests without one, and never to browser requests.
    let with_token = Proxy::start(&lab, "lending", &["--url", &url, "--token", &writer]);
    with_token.send(&lab, "POST", "/db/demo/query", "", &count).unwrap().assert(200, &["[1]"]);
    let (code, output) =
        with_token.send(&lab, "POST", "/db/demo/query", "Bearer wrong", &count).unwrap();
    assert_eq!(code, 401, "an invalid token must not fall back to the proxy's: {output}");
    let browser_request = "/db/demo/query HTTP/1.1\r\norigin: http://elsewhere.example\r\nx-rest:";
    with_token.send(&lab, "POST", browser_request, "", &count).unwrap().assert(401, &["browser"]);
}

#[test]
fn invalid_requests_get_precise_errors_and_the_proxy_keeps_serving() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let flags = ["--url", &seed_url(&nodes, "/demo"), "--max-request-size", "8"];
    let proxy = Proxy::start(&lab, "proxy", &flags);
    let authorization = bearer(&token);
    let long = "x".repeat(10_000_000);
    let long_sql = json!({ "sql": format!("SELECT '{long}'") }).to_string();
    let (long_pipeline, select) = (pipeline(&format!("SELECT '{long}'")), pipeline("SELECT 7"));
    let ok = json!({ "sql": "SELECT 7" }).to_string();
    let once = json!({ "sql": "SELECT 7", "once": { "session": "s", "sequence": 1 } }).to_string();
    for (method, path, body, code, part) in [
        ("POST", "/db/nosuch/query", ok.as_str(), 404, "nosuch"),
        ("POST", "/db/nosuch/v2/pipeline", &select, 404, "database 'nosuch' does not exist"),
        ("POST", "/db/demo/v3/pipeline", "{\"requests\": 7}", 400, "HRANA_PROTO_ERROR"),
        ("POST", "/db/demo/v3/pipeline", "no JSON", 400, "malformed request"),
        ("POST", "/db/demo/query", "{\"sqll\": 1}", 422, "sqll"),
        ("POST", "/db/demo/query", &long_sql, 413, "longer than"),
        ("POST", "/db/demo/v2/pipeline", &long_pipeline, 413, "longer than"),
        ("POST", "/db/demo/execute", &once, 400, "\\\"once\\\" is not allowed on a proxy"),
        ("POST", "/db/demo/session", "{}", 404, "a proxy serves POST /db/NAME/query"),
        ("GET", "/status", "", 404, "a proxy serves POST /db/NAME/query"),
        ("GET", "/db/demo/query", "", 405, "method not allowed"),
        ("POST", "/db/demo/query?shard=usa", &ok, 404, "usa"),
        ("POST", "/db/demo/v2/pipeline", &pipeline("SELEC 7"), 200, "syntax error"),
        ("POST", "/v2/pipeline", &select, 200, "\"7\""),
        ("GET", "/db/demo/v3", "", 200, "Hrana"),
        ("GET", "/health", "", 200, ""),
        ("GET", "/healthz", "", 200, "ok"),
        ("GET", "/readyz", "", 200, "true"),
        ("GET", "/layout", "", 200, "\"databases\":[\"demo\"]"),
        ("POST", "/db/demo/query", &ok, 200, "[7]"),
    ] {
        let (status, output) =
            proxy.send(&lab, method, path, &authorization, body).expect("a response");
        let output: String = output.chars().take(400).collect();
        assert!(status == code && output.contains(part), "{method} {path}: {status} {output}");
    }
    let flags = ["proxy", "--url", "quorate://127.0.0.1:1", "--listen", &proxy.address];
    lab.run(1, &flags).assert(2, &["in use", "--listen"]);
}

#[test]
fn proxy_event_stream_reports_every_layout_change() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let mut listener = lab.inside(1, || TcpStream::connect(&proxy.address).expect("connected"));
    listener.set_read_timeout(Some(SETTLE_TIMEOUT)).expect("the timeout is set");
    let get =
        format!("GET /events HTTP/1.1\r\nhost: p\r\nauthorization: {}\r\n\r\n", bearer(&token));
    listener.write_all(get.as_bytes()).expect("sent");
    let mut lines = BufReader::new(listener).lines();
    let mut await_event = |part: &str| {
        let line = lines.by_ref().map(|line| line.expect("a line"));
        let found = line.take(1000).find(|line| line.starts_with("data: ") && line.contains(part));
        assert!(found.is_some(), "no event contains {part}");
    };
    await_event("\"databases\":[\"demo\"]");
    nodes[1].run_ok(&["db", "create", "second"]);
    await_event("\"second\"");
    let mut third = lab.node(3);
    third.start();
    await_event("\"n3\"");
}

#[test]
fn requests_wait_for_a_server_until_their_timeout_and_list_those_tried() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 2);
    // Without the request's own timeout, the HTTP client would give up first.
    let flags = ["--url", "quorate://127.0.0.1:1,127.0.0.1:2", "--request-timeout", "600"];
    let nowhere = Proxy::start(&lab, "nowhere", &flags);
    let started = Instant::now();
    let body = json!({ "sql": "SELECT 1", "timeout_ms": 700 }).to_string();
    let (code, output) =
        nowhere.send(&lab, "POST", "/db/demo/query", &bearer(&token), &body).unwrap();
    let took = started.elapsed();
    assert!(code == 503 && output.contains("127.0.0.1:2"), "{code} {output}");
    assert!(output.contains("nothing-done"), "{output}");
    assert!(took >= Duration::from_millis(700), "{took:?}");
    nowhere.send(&lab, "GET", "/readyz", "", "").unwrap().assert(503, &["no server is reachable"]);
    assert_eq!(nowhere.send(&lab, "GET", "/healthz", "", "").unwrap().0, 200);

    // A proxy can start before its cluster does.
    let url = seed_url(&nodes, "");
    nodes.iter_mut().for_each(Node::kill);
    let proxy = Proxy::start(&lab, "early", &["--url", &url]);
    let insert =
        json!({ "sql": "INSERT INTO t VALUES (5, 5, 5)", "timeout_ms": 60_000 }).to_string();
    let authorization = bearer(&token);
    let response = thread::scope(|scope| {
        let pending =
            scope.spawn(|| proxy.send(&lab, "POST", "/db/demo/execute", &authorization, &insert));
        thread::sleep(Duration::from_secs(2));
        nodes.iter_mut().for_each(Node::start);
        pending.join().expect("the request thread finishes")
    });
    response.expect("a response").assert(200, &[]);
    await_exact_ids(&nodes, &BTreeSet::from([5]));
}

#[test]
fn terminated_proxy_finishes_in_flight_requests() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 2);
    let mut proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let authorization = bearer(&token);
    let insert =
        json!({ "sql": "INSERT INTO t VALUES (9, 9, 9)", "timeout_ms": 30_000 }).to_string();
    assert_eq!(proxy.send(&lab, "GET", "/layout", &authorization, "").unwrap().0, 200);
    nodes.iter().for_each(Node::freeze);
    // An idle connection and an event listener must not delay the shutdown.
    let idle = lab.inside(1, || {
        let mut listener = TcpStream::connect(&proxy.address).expect("connected");
        let get =
            format!("GET /events HTTP/1.1\r\nhost: p\r\nauthorization: {authorization}\r\n\r\n");
        listener.write_all(get.as_bytes()).expect("sent");
        (listener, TcpStream::connect(&proxy.address).expect("connected"))
    });
    let response = thread::scope(|scope| {
        let pending =
            scope.spawn(|| proxy.send(&lab, "POST", "/db/demo/execute", &authorization, &insert));
        thread::sleep(Duration::from_millis(500));
        proxy.terminate();
        eventually("new connections are refused", Duration::from_secs(10), || {
            proxy
                .send(&lab, "GET", "/healthz", "", "")
                .map_or(Ok(()), |response| Err(format!("{response:?}")))
        });
        nodes.iter().for_each(Node::thaw);
        pending.join().expect("the request thread finishes")
    });
    response.expect("a response").assert(200, &[]);
    assert_eq!(proxy.exit_code(), Some(0), "{}", proxy.log());
    drop(idle);
    await_exact_ids(&nodes, &BTreeSet::from([9]));
}
