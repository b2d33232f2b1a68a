//! The Hrana protocol: unmodified libSQL drivers against real nodes, and requests that no driver
//! would send.
//!
//! The driver scripts in the `hrana` directory contain their own assertions. This file provides the
//! cluster that they run against.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use quorate_tests::drivers::{Language, script};
use quorate_tests::{CheckOutput as _, Lab, Node, RESPONSE_TIMEOUT, SETTLE_TIMEOUT, eventually};
use serde_json::{Value, json};

/// A cluster with the database `demo`, a writer's token and a reader's token.
struct Cluster {
    lab: Lab,
    nodes: Vec<Node>,
    writer: String,
    reader: String,
}

impl Cluster {
    fn new(count: usize) -> Self {
        let lab = Lab::loopback();
        let mut nodes =
            lab.nodes_with(count, ["--max-request-size", "8", "--idle-transaction-timeout", "10"]);
        lab.start(&mut nodes);
        let run = |args: &[&str]| nodes[0].run_ok(args).trim().to_owned();
        run(&["db", "create", "demo"]);
        for (name, role) in [("ada", "admin"), ("bob", "writer"), ("eve", "reader")] {
            run(&["user", "add", name, "--role", role]);
        }
        let (writer, reader) =
            (run(&["user", "token", "add", "bob"]), run(&["user", "token", "add", "eve"]));
        let cluster = Self { lab, nodes, writer, reader };
        for node in &cluster.nodes {
            eventually("the node knows the database and the users", SETTLE_TIMEOUT, || {
                let response = cluster.execute(node, "SELECT 1");
                let is_ok = response["results"][0]["type"] == "ok";
                if is_ok { Ok(()) } else { Err(response.to_string()) }
            });
        }
        cluster
    }

    /// Returns the owner of `demo` and some other node.
    fn owner_and_non_owner(&self) -> (&Node, &Node) {
        let owner = eventually("the database has an owner", SETTLE_TIMEOUT, || {
            let (code, body) = send(&self.nodes[0], "GET", "/db/demo", &self.reader, "");
            let body: Value = serde_json::from_str(&body).map_err(|e| format!("{code} {e}"))?;
            let owner = body["shards"]["main"]["owner"].as_str().map(str::to_owned);
            owner.ok_or_else(|| body.to_string())
        });
        let is_owner = |node: &&Node| node.name == owner;
        let find = |owns: bool| self.nodes.iter().find(|node| is_owner(node) == owns);
        (find(true).expect("the owner"), find(false).expect("another"))
    }

    /// Runs a driver's script against the owner and another node.
    fn run_script(&self, language: Language, name: &str) {
        let (program, script) = script(language, name);
        let (owner, other) = self.owner_and_non_owner();
        let url = |node: &Node| format!("http://{}/db/demo", node.http().expect("an address"));
        // The JavaScript driver resolves relative URLs, which drops everything after the last
        // slash.
        let slash = if language == Language::JavaScript { "/" } else { "" };
        let (owner, other) = (url(owner) + slash, url(other) + slash);
        let script = script.to_str().expect("a UTF-8 path");
        let args = [script, &owner, &other, &self.writer];
        self.lab.run_program(1, &program, &args).assert(0, &["all done"]);
    }

    /// Posts JSON as the writer. Returns the status code and the response body.
    fn post(&self, node: &Node, path: &str, body: &Value) -> (u16, Value) {
        let (code, output) = send(node, "POST", path, &self.writer, &body.to_string());
        (code, serde_json::from_str(&output).unwrap_or_else(|e| panic!("{path}: {e}: {output}")))
    }

    fn pipeline(&self, node: &Node, baton: &Value, requests: Value) -> (u16, Value) {
        let body = json!({ "baton": baton, "requests": requests });
        self.post(node, "/db/demo/v3/pipeline", &body)
    }

    fn execute(&self, node: &Node, sql: &str) -> Value {
        let requests = json!([execute(sql), { "type": "close" }]);
        self.pipeline(node, &Value::Null, requests).1
    }
}

/// Sends a request with a bearer token. Returns the status code and the body.
fn send(node: &Node, method: &str, path: &str, token: &str, body: &str) -> (u16, String) {
    // No content type: the Rust driver sends none.
    let headers = format!("host: n\r\nauthorization: Bearer {token}\r\n");
    let response = node.request(method, path, &headers, body, RESPONSE_TIMEOUT);
    let (code, response) = response.expect("a response");
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or((&response, ""));
    assert!(!head.to_ascii_lowercase().contains("\nlocation:"), "redirected: {head}");
    (code, body.to_owned())
}

fn execute(sql: &str) -> Value {
    json!({ "type": "execute", "stmt": { "sql": sql } })
}

/// The value in the first row and column of a pipeline's result number `index`.
fn first_value(response: &Value, index: usize) -> &Value {
    &response["results"][index]["response"]["result"]["rows"][0][0]["value"]
}

fn error_code(response: &Value, index: usize) -> &str {
    response["results"][index]["error"]["code"].as_str().unwrap_or("no error")
}

#[test]
fn javascript_driver_works_at_owner_and_non_owner() {
    Cluster::new(3).run_script(Language::JavaScript, "javascript.mjs");
}

#[test]
fn python_hrana_v1_driver_works_at_owner_and_non_owner() {
    Cluster::new(3).run_script(Language::Python, "python1.py");
}

#[test]
fn rust_based_python_driver_works_at_owner_and_non_owner() {
    Cluster::new(3).run_script(Language::Python, "python3.py");
}

#[test]
fn committing_a_lost_transaction_fails_in_the_driver() {
    Cluster::new(2).run_script(Language::Python, "lost.py");
}

#[test]
fn read_only_connection_survives_a_node_restart() {
    let mut cluster = Cluster::new(1);
    for sql in ["CREATE TABLE t (a)", "INSERT INTO t VALUES (7)"] {
        assert_eq!(error_code(&cluster.execute(&cluster.nodes[0], sql), 0), "no error");
    }
    let address = cluster.nodes[0].http().expect("an address");
    let (program, script) = script(Language::Python, "restarted.py");
    let mut command = cluster.lab.program_command(1, &program);
    command.arg(script).arg(format!("http://{address}/db/demo")).arg(&cluster.writer);
    let mut driver = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python");
    let mut output = BufReader::new(driver.stdout.take().expect("a stdout pipe"));
    let mut line = String::new();
    output.read_line(&mut line).expect("a line");
    assert_eq!(line, "has read\n");
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    eventually("the node serves the database again", SETTLE_TIMEOUT, || {
        let new_address = cluster.nodes[0].http()?;
        assert_eq!(new_address, address, "the node must keep its address");
        let response = cluster.nodes[0].get("/db/demo")?;
        let response =
            response.1["shards"]["main"]["owner"].as_str().map(|_| ()).ok_or("no owner yet");
        response.map_err(str::to_owned)
    });
    driver.stdin.take().expect("a stdin pipe").write_all(b"go on\n").expect("written");
    line.clear();
    output.read_line(&mut line).expect("a line");
    assert!(driver.wait().expect("the driver exits").success() && line == "all done\n", "{line}");
}

#[test]
fn urls_with_extra_slashes_or_no_database_are_routed_correctly() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let body = json!({ "requests": [execute("SELECT 7"), { "type": "close" }] });
    for path in [
        "/db/demo/v2/pipeline",
        "/db/demo//v3/pipeline",
        "/db/demo/v3/pipeline/",
        "//db//demo//v2//pipeline//",
        "/v2/pipeline",
        "//v3/pipeline",
    ] {
        let (code, response) = cluster.post(node, path, &body);
        assert!(code == 200 && first_value(&response, 0) == "7", "{path}: {code} {response}");
    }
    let stmt = json!({ "stmt": { "sql": "SELECT 8" } });
    let (code, response) = cluster.post(node, "/db/demo//v1/execute/", &stmt);
    assert!(code == 200 && response["result"]["rows"][0][0]["value"] == "8", "{response}");
    // Version probes need no token.
    for path in ["/v1", "/v2", "/v3", "/db/demo/v2", "/db/demo//v3/"] {
        assert_eq!(send(node, "GET", path, "", "").0, 200, "{path}");
    }
    for path in ["/v3-protobuf", "/v4", "/db/demo/v3-protobuf"] {
        assert_eq!(send(node, "GET", path, &cluster.reader, "").0, 404, "{path}");
    }
    assert_eq!(send(node, "GET", "/v2/pipeline", &cluster.reader, "").0, 405);
    // With two databases there is no implicit default, and the error explains that.
    node.run_ok(&["db", "create", "other"]);
    for (path, part) in [
        ("/v2/pipeline", "--default-database"),
        ("/db/v2/pipeline", "has a trailing slash"),
        ("/db/nosuch/v2/pipeline", "database 'nosuch' does not exist"),
    ] {
        let (code, response) = cluster.post(node, path, &body);
        let output = response["message"].as_str().unwrap_or_default();
        assert!(code == 404 && output.contains(part), "{path}: {response}");
        assert_eq!(response["code"], "UNKNOWN_DATABASE");
    }
}

#[test]
fn default_database_flag_selects_the_database() {
    let lab = Lab::loopback();
    let mut node = lab.node(1).with(["--default-database", "second"]);
    node.start();
    lab.await_cluster([&node]);
    for name in ["first", "second"] {
        assert_eq!(node.run(&["db", "create", name]).0, 0);
    }
    let (writer, nodes) = (node.admin_token(), vec![node]);
    let cluster = Cluster { lab, nodes, reader: String::new(), writer };
    let node = &cluster.nodes[0];
    let stmt = |sql: &str| json!({ "stmt": { "sql": sql } });
    eventually("the databases are ready", SETTLE_TIMEOUT, || {
        let (code, response) =
            cluster.post(node, "/v1/execute", &stmt("CREATE TABLE IF NOT EXISTS s (a)"));
        if code == 200 { Ok(()) } else { Err(response.to_string()) }
    });
    assert_eq!(cluster.post(node, "/db/second/v1/execute", &stmt("SELECT * FROM s")).0, 200);
    let (code, response) = cluster.post(node, "/db/first/v1/execute", &stmt("SELECT * FROM s"));
    assert!(code == 400 && response["code"] == "SQLITE_UNKNOWN", "{code} {response}");
}

#[test]
fn reader_can_read_and_each_writing_statement_is_denied() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    cluster.execute(node, "CREATE TABLE t (a)");
    let request = |requests: Value| {
        let body = json!({ "requests": requests }).to_string();
        let output =
            send(node, "POST", "/db/demo/v2/pipeline", &cluster.reader, &body).assert(200, &[]);
        serde_json::from_str::<Value>(&output).expect("JSON")
    };
    let response = request(json!([
        execute("SELECT count(*) FROM t"),
        execute("INSERT INTO t VALUES (1)"),
        execute("WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x"),
        execute("BEGIN IMMEDIATE"),
        execute("PRAGMA user_version = 3"),
        execute("SELECT count(*) FROM t"),
    ]));
    assert_eq!((first_value(&response, 0), first_value(&response, 5)), (&json!("0"), &json!("0")));
    for index in 1..5 {
        assert_eq!(error_code(&response, index), "SQLITE_AUTH", "{index}: {response}");
    }
    // A reader may run a transactional batch, as long as it does not write.
    let batch = |sql: &str| {
        let ok = |step: usize| json!({ "type": "ok", "step": step });
        let steps = json!([
            { "stmt": { "sql": "BEGIN" } },
            { "stmt": { "sql": sql }, "condition": ok(0) },
            { "stmt": { "sql": "COMMIT" }, "condition": ok(1) },
            { "stmt": { "sql": "ROLLBACK" }, "condition": { "type": "not", "cond": ok(2) } },
        ]);
        json!([{ "type": "batch", "batch": { "steps": steps } }])
    };
    let response = request(batch("SELECT 5"));
    let result = &response["results"][0]["response"]["result"];
    assert_eq!(result["step_results"][1]["rows"][0][0]["value"], "5", "{response}");
    assert_eq!(result["step_errors"], json!([null, null, null, null]));
    let response = request(batch("DELETE FROM t"));
    let errors = &response["results"][0]["response"]["result"]["step_errors"];
    assert_eq!(errors[1]["code"], "SQLITE_AUTH", "{response}");
    // An invalid token fails the whole request.
    let (code, output) = send(node, "POST", "/db/demo/v2/pipeline", "quorate_wrong", "{}");
    let output: Value = serde_json::from_str(&output).expect("JSON");
    assert!(code == 401 && output["code"] == "AUTH_REQUIRED", "{code} {output}");
    assert!(output["message"].is_string());
}

#[test]
fn malformed_pipeline_is_rejected_before_any_request_runs() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    cluster.execute(node, "CREATE TABLE t (a)");
    let insert = r#"{"type": "execute", "stmt": {"sql": "INSERT INTO t VALUES (1)"}}"#;
    let value = |value: &str| {
        let stmt = format!(r#"{{"sql": "INSERT INTO t VALUES (?)", "args": [{value}]}}"#);
        format!(r#"{{"requests": [{insert}, {{"type": "execute", "stmt": {stmt}}}]}}"#)
    };
    let nested = |depth: usize| {
        let (open, close) = (r#"{"type": "not", "cond": "#.repeat(depth), "}".repeat(depth));
        let step = format!(r#"{{"stmt": {{"sql": "SELECT 1"}}, "condition": {open}1{close}}}"#);
        format!(r#"{{"requests": [{{"type": "batch", "batch": {{"steps": [{step}]}}}}]}}"#)
    };
    for (body, part) in [
        (String::new(), "EOF"),
        ("{".to_owned(), "EOF"),
        ("[]".to_owned(), "malformed request"),
        ("{}".to_owned(), "requests"),
        (format!(r#"{{"requests": [{insert}, {{"type": "explode"}}]}}"#), "explode"),
        (format!(r#"{{"requests": [{insert}, {{"type": "execute"}}]}}"#), "stmt"),
        (format!(r#"{{"requests": [{insert}, 7]}}"#), "malformed request"),
        (value(r#"{"type": "integer", "value": "9223372036854775808"}"#), "64 bits"),
        (value(r#"{"type": "blob", "base64": "*"}"#), "base64"),
        (value(r#"{"type": "money", "value": 1}"#), "money"),
        (nested(100_000), "recursion"),
        (format!(r#"{{"requests": [{}{insert}]}}"#, format!("{insert},").repeat(4096)), "4097"),
    ] {
        let (code, output) = send(node, "POST", "/db/demo/v3/pipeline", &cluster.writer, &body);
        let output: Value = serde_json::from_str(&output).expect("JSON");
        let message = output["message"].as_str().unwrap_or_default();
        assert!(code == 400 && message.contains(part), "{part}: {code} {output}");
        assert_eq!(output["code"], "HRANA_PROTO_ERROR");
    }
    assert_eq!(first_value(&cluster.execute(node, "SELECT count(*) FROM t"), 0), "0");
}

#[test]
fn failed_request_does_not_abort_the_rest_of_the_pipeline() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    cluster.execute(node, "CREATE TABLE t (a)");
    let forward_reference = json!([
        { "stmt": { "sql": "DELETE FROM t" } },
        { "stmt": { "sql": "SELECT 1" }, "condition": { "type": "ok", "step": 1 } },
    ]);
    let large = format!("SELECT length('{}') AS n", "x".repeat(5_000_000));
    let requests = json!([
        execute("INSERT INTO t VALUES (1)"),
        { "type": "batch", "batch": { "steps": forward_reference } },
        { "type": "execute", "stmt": { "sql_id": 7 } },
        { "type": "execute", "stmt": { "sql": "SELECT 1", "sql_id": 7 } },
        { "type": "store_sql", "sql_id": 7, "sql": "SELECT count(*) FROM t" },
        { "type": "store_sql", "sql_id": 7, "sql": "SELECT 2" },
        { "type": "execute", "stmt": { "sql_id": 7 } },
        { "type": "close_sql", "sql_id": 7 },
        { "type": "close_sql", "sql_id": 7 },
        execute(&large),
        { "type": "describe", "sql": "SELECT a, ?1 AS b, :c FROM t" },
        { "type": "describe", "sql": "SELECT * FROM nosuch" },
        { "type": "get_autocommit" },
        { "type": "sequence", "sql": "INSERT INTO t VALUES (2); INSERT INTO t VALUES (3)" },
        execute("SELECT count(*) FROM t"),
        { "type": "close" },
        execute("SELECT 1"),
    ]);
    let (code, response) = cluster.pipeline(node, &Value::Null, requests);
    assert!(code == 200 && response["baton"].is_null(), "{response}");
    let codes: Vec<&str> = (0..17).map(|at| error_code(&response, at)).collect();
    let (ok, proto_error) = ("no error", "HRANA_PROTO_ERROR");
    let mut expected = [ok; 17];
    for index in [1, 2, 3, 5] {
        expected[index] = proto_error;
    }
    [expected[11], expected[16]] = ["SQLITE_UNKNOWN", "STREAM_CLOSED"];
    assert_eq!(codes, expected, "{response}");
    assert_eq!((first_value(&response, 6), first_value(&response, 14)), (&json!("1"), &json!("3")));
    let described = &response["results"][10]["response"]["result"];
    assert_eq!(
        described,
        &json!({
            "params": [{ "name": "?1" }, { "name": ":c" }],
            "cols": [
                { "name": "a", "decltype": null },
                { "name": "b", "decltype": null },
                { "name": ":c", "decltype": null },
            ],
            "is_explain": false,
            "is_readonly": true,
        })
    );
    assert_eq!(response["results"][12]["response"]["is_autocommit"], true);
    // The server drains an oversized request before rejecting it, so that the client receives the
    // error.
    let body = format!(r#"{{"requests": [{}]}}"#, execute(&large.repeat(2)));
    send(node, "POST", "/db/demo/v2/pipeline", &cluster.writer, &body)
        .assert(413, &["REQUEST_TOO_LARGE"]);
}

#[test]
fn baton_works_at_any_node_and_is_bound_to_user_and_database() {
    let cluster = Cluster::new(2);
    let (node, other) = (&cluster.nodes[0], &cluster.nodes[1]);
    let stored = json!([{ "type": "execute", "stmt": { "sql_id": 1 } }]);
    let store = json!([{ "type": "store_sql", "sql_id": 1, "sql": "SELECT 9" }]);
    let (_, opened) = cluster.pipeline(node, &Value::Null, store);
    let baton = &opened["baton"];
    // Outside a transaction, a baton can be used again.
    for node in [node, node, other] {
        let (code, response) = cluster.pipeline(node, baton, stored.clone());
        assert!(code == 200 && first_value(&response, 0) == "9", "{response}");
    }
    for wrong in [json!(""), json!("x"), json!("A".repeat(96))] {
        let (code, output) = cluster.pipeline(node, &wrong, stored.clone());
        assert!(code == 400 && output["code"] == "BATON_INVALID", "{wrong}: {code} {output}");
    }
    let body = json!({ "baton": baton, "requests": stored }).to_string();
    node.run_ok(&["db", "create", "other"]);
    for (database, token) in [("demo", &cluster.reader), ("other", &cluster.writer)] {
        send(node, "POST", &format!("/db/{database}/v3/pipeline"), token, &body)
            .assert(400, &["BATON_INVALID", "another user"]);
    }
}

#[test]
fn stream_reads_its_own_writes_at_a_non_owner() {
    let cluster = Cluster::new(3);
    let (_, other) = cluster.owner_and_non_owner();
    cluster.execute(other, "CREATE TABLE t (a)");
    for number in 1..=100 {
        let insert = execute(&format!("INSERT INTO t VALUES ({number})"));
        let count = execute("SELECT count(*) FROM t");
        let (_, response) = cluster.pipeline(other, &Value::Null, json!([insert, count]));
        assert_eq!(first_value(&response, 1), &json!(number.to_string()), "{response}");
        let requests = json!([execute("SELECT max(a) FROM t"), { "type": "close" }]);
        let (_, response) = cluster.pipeline(other, &response["baton"], requests);
        assert_eq!(first_value(&response, 0), &json!(number.to_string()), "{response}");
    }
}

#[test]
fn cursor_returns_one_json_value_per_line() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let steps = json!([
        { "stmt": { "sql": "SELECT 1 AS a UNION SELECT 2" } },
        { "stmt": { "sql": "SELECT 3" }, "condition": { "type": "error", "step": 0 } },
        { "stmt": { "sql": "SELECT * FROM nosuch" } },
    ]);
    let body = json!({ "baton": null, "batch": { "steps": steps } }).to_string();
    let (code, output) = send(node, "POST", "/db/demo/v3/cursor", &cluster.writer, &body);
    let lines: Vec<Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let types: Vec<&str> = lines.iter().map(|l| l["type"].as_str().unwrap_or("first")).collect();
    let expected = ["first", "step_begin", "row", "row", "step_end", "step_error"];
    assert!(code == 200 && types == expected, "{code} {output}");
    assert_eq!((&lines[1]["step"], &lines[5]["step"]), (&json!(0), &json!(2)));
    assert!(lines[0]["baton"].is_string() && lines[0]["base_url"].is_null());
}

#[test]
fn write_with_an_unknown_outcome_is_reported_as_unknown() {
    let cluster = Cluster::new(3);
    cluster.execute(&cluster.nodes[0], "CREATE TABLE t (a)");
    let (owner, other) = cluster.owner_and_non_owner();
    // The write is forwarded to a frozen owner, which may apply it later.
    owner.freeze();
    let response = cluster.execute(other, "INSERT INTO t VALUES (1)");
    owner.thaw();
    let outcome = error_code(&response, 0);
    let count = eventually("the cluster responds again", SETTLE_TIMEOUT, || {
        let response = cluster.execute(other, "SELECT count(*) FROM t");
        let count = first_value(&response, 0).as_str().map(str::to_owned);
        count.ok_or_else(|| response.to_string())
    });
    match outcome {
        "OUTCOME_UNKNOWN" => {
            let message = response["results"][0]["error"]["message"].as_str().unwrap_or_default();
            assert!(message.contains("outcome unknown"), "{message}");
        }
        "no error" => assert_eq!(count, "1", "the write was acknowledged"),
        // Any other error guarantees that the write was not applied.
        _ => assert_eq!(count, "0", "{response}"),
    }
}

#[test]
fn losing_the_owner_aborts_the_transaction_and_its_later_statements() {
    let mut cluster = Cluster::new(3);
    cluster.execute(&cluster.nodes[0], "CREATE TABLE t (a)");
    let (owner, other) = cluster.owner_and_non_owner();
    let (owner, other) = (owner.name.clone(), other.name.clone());
    let index_of = |cluster: &Cluster, name: &str| {
        cluster.nodes.iter().position(|node| node.name == name).expect("a node")
    };
    let other = index_of(&cluster, &other);
    let requests = json!([execute("BEGIN IMMEDIATE"), execute("INSERT INTO t VALUES (1)")]);
    let (_, begun) = cluster.pipeline(&cluster.nodes[other], &Value::Null, requests);
    assert_eq!(error_code(&begun, 1), "no error", "{begun}");
    let owner = index_of(&cluster, &owner);
    cluster.nodes[owner].kill();
    let requests = json!([
        execute("INSERT INTO t VALUES (2)"),
        execute("INSERT INTO t VALUES (3)"),
        { "type": "get_autocommit" },
        execute("COMMIT"),
        execute("ROLLBACK"),
        execute("SELECT 1"),
    ]);
    let (_, response) = cluster.pipeline(&cluster.nodes[other], &begun["baton"], requests);
    // Later statements of the lost transaction must fail rather than run in autocommit mode.
    assert_eq!(error_code(&response, 0), "TRANSACTION_LOST", "{response}");
    assert_eq!(error_code(&response, 1), "TRANSACTION_LOST");
    let autocommit = &response["results"][2]["response"]["is_autocommit"];
    assert_eq!(autocommit, false, "otherwise a driver would skip the COMMIT that reports the loss");
    assert_eq!(error_code(&response, 3), "TRANSACTION_LOST");
    assert_eq!(
        error_code(&response, 5),
        "no error",
        "the stream must be usable after the transaction: {response}"
    );
    eventually("the remaining nodes accept writes", SETTLE_TIMEOUT, || {
        let insert =
            execute("INSERT INTO t SELECT 9 WHERE NOT EXISTS (SELECT 1 FROM t WHERE a = 9)");
        let (_, response) = cluster.pipeline(&cluster.nodes[other], &Value::Null, json!([insert]));
        if error_code(&response, 0) == "no error" { Ok(()) } else { Err(response.to_string()) }
    });
    let response = cluster.execute(&cluster.nodes[other], "SELECT group_concat(a) FROM t");
    assert_eq!(first_value(&response, 0), "9");
}

#[test]
fn idle_transaction_blocks_other_writers_only_briefly() {
    let cluster = Cluster::new(2);
    let (owner, other) = cluster.owner_and_non_owner();
    cluster.execute(owner, "CREATE TABLE t (a)");
    for (node, elsewhere) in [(owner, other), (other, owner)] {
        let requests = json!([execute("BEGIN"), execute("INSERT INTO t VALUES (1)")]);
        let (_, begun) = cluster.pipeline(node, &Value::Null, requests);
        assert_eq!(error_code(&begun, 1), "no error", "{begun}");
        // The other write waits and then succeeds, without a client retry.
        let response = cluster.execute(elsewhere, "INSERT INTO t VALUES (2)");
        assert_eq!(error_code(&response, 0), "no error", "{response}");
        let (_, late) = cluster.pipeline(
            node,
            &begun["baton"],
            json!([execute("COMMIT"), { "type": "close" }]),
        );
        assert_eq!(error_code(&late, 0), "TRANSACTION_LOST", "{late}");
        // Closing the stream rolls the transaction back immediately.
        let requests = json!([
            execute("BEGIN"),
            execute("INSERT INTO t VALUES (1)"),
            { "type": "close" },
        ]);
        let (_, closed) = cluster.pipeline(node, &Value::Null, requests);
        assert!(closed["baton"].is_null(), "{closed}");
    }
    let response = cluster.execute(other, "SELECT group_concat(a) FROM t");
    assert_eq!(first_value(&response, 0), "2,2");
}
