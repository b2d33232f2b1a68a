//! Authentication and authorization: users, roles, passwords and tokens.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_tests::{CheckOutput as _, Lab, Node, add_token, eventually, exchange, files_under};
use serde_json::json;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PASSWORD: &str = "correct horse battery";

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}\r\n")
}

/// Sends a request with the header lines in `credentials`; see [`Node::request`].
fn send_request(
    node: &Node,
    method: &str,
    path: &str,
    credentials: &str,
    body: &str,
) -> Result<(u16, String), String> {
    let headers = format!("host: localhost\r\n{credentials}content-type: application/json\r\n");
    let timeout = if path == "/events" { Duration::from_millis(500) } else { WAIT_TIMEOUT };
    node.request(method, path, &headers, body, timeout)
}

#[track_caller]
fn status(node: &Node, method: &str, path: &str, credentials: &str, body: &str) -> u16 {
    send_request(node, method, path, credentials, body).expect("a response").0
}

/// Starts a cluster of `count` nodes with the database `demo`, the admin `ada`, the writer `bob`
/// and the reader `eve`.
fn with_users(lab: &Lab, count: usize) -> Vec<Node> {
    let nodes = lab.cluster(count);
    nodes[0].run_ok(&["db", "create", "demo"]);
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"]);
    for (name, role) in [("ada", "admin"), ("bob", "writer"), ("eve", "reader")] {
        nodes[0].run_ok(&["user", "add", name, "--role", role]);
    }
    nodes
}

/// Method, path, body and required role of each endpoint: 0 none, 1 reader, 2 writer, 3 admin.
const PATHS: [(&str, &str, &str, usize); 32] = [
    ("GET", "/", "", 0),
    ("GET", "/overview", "", 1),
    ("GET", "/healthz", "", 0),
    ("GET", "/readyz", "", 0),
    ("GET", "/status", "", 1),
    ("GET", "/layout", "", 1),
    ("GET", "/events", "", 1),
    ("GET", "/metrics", "", 1),
    ("GET", "/db", "", 1),
    ("GET", "/db/demo", "", 1),
    ("GET", "/db/demo/copies", "", 1),
    ("GET", "/nowhere", "", 1),
    ("POST", "/db/demo/query", r#"{"sql": "SELECT 1"}"#, 1),
    ("POST", "/db/demo/query?shard=main", r#"{"sql": "SELECT 1"}"#, 1),
    ("POST", "/db/demo/execute", r#"{"sql": "INSERT INTO t DEFAULT VALUES"}"#, 2),
    ("POST", "/db/demo/session", "{}", 2),
    ("POST", "/db/demo/execute?shard=main", r#"{"sql": "DELETE FROM t"}"#, 2),
    ("GET", "/v2", "", 0),
    ("GET", "/db/demo/v3", "", 0),
    ("POST", "/db/demo/v2/pipeline", r#"{"requests": []}"#, 1),
    ("POST", "/db/demo//v1/execute/", r#"{"stmt": {"sql": "SELECT 1"}}"#, 1),
    ("POST", "/v1/execute", r#"{"stmt": {"sql": "INSERT INTO t DEFAULT VALUES"}}"#, 2),
    ("POST", "/db/demo/verify", "{}", 3),
    ("POST", "/db/demo/sync", "{}", 3),
    ("GET", "/db/demo/backup", "", 3),
    ("POST", "/db/demo/restore", "{}", 3),
    ("DELETE", "/db/nosuch", "", 3),
    ("PATCH", "/db/nosuch", "{}", 3),
    ("DELETE", "/admin/servers/nosuch", "", 3),
    ("GET", "/admin/users", "", 3),
    ("DELETE", "/admin/users/nosuch", "", 3),
    // Must be last, because it stops the node.
    ("POST", "/admin/stop", "{}", 3),
];

#[test]
fn every_endpoint_enforces_its_required_role() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    let admin_secret = node.admin_token();
    let token = |user: &str| bearer(&add_token(node, user, "t"));
    // Each credential header with the role level that it grants.
    let credentials = [
        (String::new(), 0),
        ("authorization: Digest x\r\n".to_owned(), 0),
        (bearer("quorate_wrong"), 0),
        (token("eve"), 1),
        (token("bob"), 2),
        (token("ada"), 3),
        (bearer(&admin_secret), 3),
    ];
    for (method, path, body, needed) in PATHS {
        for (number, (credentials, level)) in credentials.iter().enumerate() {
            let Ok((code, output)) = send_request(node, method, path, credentials, body) else {
                assert!(path == "/admin/stop" && *level == 3, "{method} {path}: no response");
                continue;
            };
            let role_name = ["", "reader", "writer", "admin"][needed];
            match (*level >= needed, *level) {
                (true, _) => {
                    assert!(![401, 403, 429].contains(&code), "{method} {path} {number}: {output}");
                    let expected = if path == "/nowhere" { 404 } else { code };
                    assert!(code == expected && code != 405, "{method} {path}: {output}");
                }
                // Missing or invalid credentials.
                (false, 0) => {
                    let rate_limited = code == 429 && number == 2;
                    assert!(code == 401 || rate_limited, "{method} {path} {number}: {output}");
                    assert!(rate_limited || output.contains("www-authenticate"), "{output}");
                }
                (false, _) => {
                    assert_eq!(code, 403, "{method} {path} {number}: {output}");
                    assert!(output.contains(&format!("requires the {role_name} role")), "{output}");
                }
            }
        }
    }
}

#[test]
fn token_that_is_given_for_its_name_is_not_logged() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let token = add_token(&nodes[0], "bob", "second");
    nodes[0].run(&["user", "token", "drop", "bob", &token]).assert(1, &["not its name"]);
    nodes[0].run_ok(&["user", "token", "drop", "bob", "second"]);
    eventually("the drop is logged", WAIT_TIMEOUT, || match nodes[0].log() {
        log if log.contains("drop-token") => Ok(()),
        log => Err(log),
    });
    assert!(!nodes[0].log().contains(&token));
}

#[test]
fn token_creation_and_revocation_reach_all_nodes() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 3);
    for (number, node) in nodes.iter().enumerate() {
        let name = format!("t{number}");
        let credentials = bearer(&add_token(node, "bob", &name));
        for other in &nodes {
            eventually("the node accepts the token", WAIT_TIMEOUT, || {
                send_request(other, "GET", "/status", &credentials, "")?.check(200, &[])
            });
        }
        node.run_ok(&["user", "token", "drop", "bob", &name]);
        for other in &nodes {
            eventually("the node rejects the token", WAIT_TIMEOUT, || {
                send_request(other, "GET", "/status", &credentials, "")?.check(401, &[])
            });
        }
        assert_eq!(
            status(node, "GET", "/status", &credentials, ""),
            401,
            "the revoking node must reject the token"
        );
    }
}

#[test]
fn node_that_may_have_missed_a_new_token_asks_for_a_retry() {
    let lab = Lab::loopback();
    let mut nodes = with_users(&lab, 3);
    let get = |node: &Node, token: &str| send_request(node, "GET", "/status", &bearer(token), "");
    // The node replies once it has applied this change, and so has stored the earlier ones.
    add_token(&nodes[2], "eve", "first");
    nodes[2].kill();
    eventually("the other nodes have a coordinator", 6 * WAIT_TIMEOUT, || {
        nodes[0].run(&["user", "role", "eve", "writer"]).check(0, &[])
    });
    let new = add_token(&nodes[0], "bob", "new");
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes[2].start();
    eventually("the node asks for a retry", 3 * WAIT_TIMEOUT, || {
        get(&nodes[2], &new)?.check(503, &["has not caught up"])
    });
    nodes[..2].iter_mut().for_each(Node::start);
    eventually("the node accepts the token", 6 * WAIT_TIMEOUT, || {
        let response = get(&nodes[2], &new)?;
        assert_ne!(response.0, 401, "{response:?}");
        response.check(200, &[])
    });
}

#[test]
fn revoking_write_access_stops_open_transactions_and_pipelines() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let (node, credentials) = (&nodes[0], bearer(&add_token(&nodes[0], "bob", "t")));
    let pipeline = |baton: &serde_json::Value, statements: &[&str]| {
        let execute = |sql: &&str| json!({ "type": "execute", "stmt": { "sql": sql } });
        let requests: Vec<_> = statements.iter().map(execute).collect();
        let body = json!({ "baton": baton, "requests": requests }).to_string();
        let output = send_request(node, "POST", "/db/demo/v2/pipeline", &credentials, &body)?
            .assert(200, &[]);
        let (_, response) = output.split_once("\r\n\r\n").ok_or("no body")?;
        serde_json::from_str::<serde_json::Value>(response).map_err(|error| error.to_string())
    };
    let opened =
        pipeline(&json!(null), &["BEGIN", "INSERT INTO t VALUES (1)"]).expect("a response");
    assert_eq!(opened["results"][1]["type"], "ok", "{opened}");
    node.run_ok(&["user", "role", "bob", "reader"]);
    let more = ["INSERT INTO t VALUES (2)", "COMMIT"];
    let response = pipeline(&opened["baton"], &more).expect("a response");
    let types = [&response["results"][0]["type"], &response["results"][1]["type"]];
    assert_eq!(types, ["error", "error"], "{response}");
    assert!(response["results"][0]["error"]["message"].to_string().contains("bob"), "{response}");

    // Each statement is slow, so the user is dropped between two of them.
    node.run_ok(&["user", "role", "bob", "writer"]);
    let slow = "INSERT INTO t SELECT 10 + count(*) FROM t, (WITH RECURSIVE n(i) AS (VALUES(1) \
                UNION ALL SELECT i + 1 FROM n WHERE i < 300000) SELECT max(i) FROM n)";
    let response = std::thread::scope(|scope| {
        let pending = scope.spawn(|| pipeline(&json!(null), &[slow; 100]));
        eventually("the first statement is applied", WAIT_TIMEOUT, || {
            let output = node.run_ok(&["sql", "demo", "SELECT count(*) FROM t", "--json"]);
            let rows: serde_json::Value = serde_json::from_str(&output).expect("JSON");
            if rows["results"][0]["rows"][0][0] == 0 { Err(output) } else { Ok(()) }
        });
        node.run_ok(&["user", "drop", "bob"]);
        pending.join().expect("the request thread finishes")
    });
    let response =
        response.expect("a prompt response, because the remaining statements are skipped");
    let results = response["results"].as_array().expect("results");
    assert!(results[0]["type"] == "ok" && results[99]["type"] == "error", "{response}");
}

#[test]
fn event_stream_ends_when_its_token_is_revoked_or_expires() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let credentials = bearer(&add_token(&nodes[0], "eve", "t"));
    let request =
        format!("GET /events HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{credentials}\r\n");
    let stream = &mut nodes[0].connections(1, request.as_bytes()).expect("a stream").remove(0);
    stream.set_read_timeout(Some(Duration::from_secs(5))).expect("the timeout is set");
    eventually("the initial layout arrives", WAIT_TIMEOUT, || {
        let mut start = [0; 4096];
        let length = stream.peek(&mut start).map_err(|error| error.to_string())?;
        let start = String::from_utf8_lossy(&start[..length]);
        if start.contains("event: layout") { Ok(()) } else { Err(start.into_owned()) }
    });
    nodes[0].run_ok(&["user", "token", "drop", "eve", "t"]);
    let mut received = Vec::new();
    std::io::Read::read_to_end(stream, &mut received).expect("the stream ends");
    let received = String::from_utf8_lossy(&received);
    assert_eq!(
        received.matches("event: ").count(),
        1,
        "only the initial layout may be sent: {received}"
    );
    let expires = ["user", "token", "add", "eve", "--expires", "5s"];
    let credentials = bearer(nodes[0].run_ok(&expires).trim());
    let request =
        format!("GET /events HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{credentials}\r\n");
    let mut stream = nodes[0].connections(1, request.as_bytes()).expect("a stream").remove(0);
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("the timeout is set");
    let mut received = String::new();
    std::io::Read::read_to_string(&mut stream, &mut received)
        .expect("the idle stream ends when the token expires");
    assert!(
        received.starts_with("HTTP/1.1 200") && received.contains("event: layout"),
        "{received}"
    );
}

/// Whether any file under `dir` contains `needle`.
fn any_file_contains(dir: &Path, needle: &[u8]) -> bool {
    let contains = |bytes: Vec<u8>| bytes.windows(needle.len()).any(|window| window == needle);
    files_under(dir).iter().any(|path| contains(fs::read(path).expect("a file")))
}

#[test]
fn data_directories_and_logs_contain_no_plaintext_secrets() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes_with(2, ["--log", "trace"]);
    lab.start(&mut nodes);
    let add = ["user", "add", "ada", "--role", "admin", "--password-stdin"];
    nodes[0].run_with(&add, &[], &format!("{PASSWORD}\n")).assert(0, &[]);
    let token = add_token(&nodes[0], "ada", "t");
    let basic = ["status", "--user", "ada"];
    nodes[0].run_with(&basic, &[("QUORATE_PASSWORD", PASSWORD)], "").assert(0, &[]);
    assert_eq!(status(&nodes[1], "GET", "/status", &bearer(&token), ""), 200);
    let admin_auth = bearer(&nodes[1].admin_token());
    for path in ["/status", "/layout", "/metrics", "/admin/users", "/db"] {
        let (_, output) =
            send_request(&nodes[1], "GET", path, &admin_auth, "").expect("a response");
        assert!(!output.contains(&token) && !output.contains("argon2"), "{path}: {output}");
    }
    // Stop the nodes so that their files no longer change.
    nodes.iter_mut().for_each(Node::kill);
    for node in &nodes {
        assert!(any_file_contains(&node.data, b"$argon2id$"), "the password hash must be stored");
        for secret in [&token[8..], PASSWORD] {
            assert!(
                !any_file_contains(&node.data, secret.as_bytes()),
                "a secret is stored in {:?}",
                node.data
            );
            assert!(!node.log().contains(secret), "a secret is in the log of {}", node.name);
        }
        assert!(!node.log().contains("$argon2id$"), "the password hash is in the log");
    }
}

#[test]
fn passwords_can_be_set_changed_and_removed_and_survive_a_restart() {
    let lab = Lab::loopback();
    let mut nodes = with_users(&lab, 2);
    let dir = nodes[1].data_dir();
    let password = |args: &[&str], input: &str| {
        let args = [&["user", "password", "bob", "--data", &dir], args].concat();
        let (code, output, errors) = lab.run_with(1, &args, &[], input);
        (code, output + &errors)
    };
    let insert = ["sql", "demo", "INSERT INTO t DEFAULT VALUES", "--user", "bob", "--data", &dir];
    let as_bob = |secret: &str| lab.run_with(1, &insert, &[("QUORATE_PASSWORD", secret)], "");
    assert_eq!(as_bob(PASSWORD).0, 12, "bob has no password yet");
    password(&["--password-stdin"], "short\n").assert(1, &["8 to 1024 bytes"]);
    password(&["--password-stdin"], "").assert(2, &["standard input"]);
    password(&[], "").assert(2, &["--password-stdin"]);
    password(&["--password-stdin"], &format!("{PASSWORD}\n")).assert(0, &[]);
    for secret in [PASSWORD, PASSWORD] {
        as_bob(secret).assert(0, &[]);
    }
    as_bob("wrong password").assert(12, &["not those of a user"]);
    lab.run_with(1, &insert, &[], "").assert(2, &["QUORATE_PASSWORD"]);
    nodes.iter_mut().for_each(Node::restart);
    // A node may serve SQL before it accepts changes of the configuration.
    lab.await_cluster(&nodes);
    eventually("the password works after a restart", Duration::from_secs(30), || {
        as_bob(PASSWORD).check(0, &[])
    });
    password(&["--password-stdin"], "another password\n").assert(0, &[]);
    assert_eq!(as_bob(PASSWORD).0, 12, "the cached old password must be invalidated");
    assert_eq!(as_bob("another password").0, 0);
    password(&["--none"], "").assert(0, &[]);
    assert_eq!(as_bob("another password").0, 12);
}

#[test]
fn cross_origin_requests_cannot_use_a_browsers_cached_password() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    node.run_with(&["user", "password", "ada", "--password-stdin"], &[], &format!("{PASSWORD}\n"))
        .assert(0, &[]);
    // Basic credentials for ada. A browser resends them automatically, whichever page makes the
    // request.
    let basic_auth = "authorization: Basic YWRhOmNvcnJlY3QgaG9yc2UgYmF0dGVyeQ==\r\n";
    assert_eq!(status(node, "GET", "/status", basic_auth, ""), 200);
    let insert = r#"{"sql": "INSERT INTO t DEFAULT VALUES"}"#;
    for origin in ["http://elsewhere.example", "null"] {
        let credentials = format!("{basic_auth}origin: {origin}\r\n");
        for (path, body) in [
            ("/db/demo/execute", insert),
            ("/db/demo/v1/execute", r#"{"stmt": {"sql": "INSERT INTO t DEFAULT VALUES"}}"#),
            ("/admin/stop", ""),
        ] {
            let response = send_request(node, "POST", path, &credentials, body);
            response.expect("a response").assert(403, &["browser"]);
        }
    }
    let count = r#"{"sql": "SELECT count(*) FROM t"}"#;
    let response = send_request(node, "POST", "/db/demo/query", basic_auth, count);
    let (code, output) = response.expect("the node is still running");
    assert!(code == 200 && output.contains("[[0]]"), "nothing may have been written: {output}");
    // Browsers never attach a bearer token automatically, so a page that sends one is authorized.
    let token = bearer(&add_token(node, "bob", "t")) + "origin: http://elsewhere.example\r\n";
    assert_eq!(status(node, "POST", "/db/demo/execute", &token, insert), 200);
}

#[test]
fn password_guessing_is_rate_limited_without_blocking_tokens() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let good = bearer(&add_token(&nodes[0], "bob", "t"));
    // Send `ada:wrong` in parallel, more often than the rate limit allows.
    let guess = "authorization: Basic YWRhOndyb25n\r\n";
    let is_checked = || {
        let response = send_request(&nodes[0], "GET", "/status", guess, "").expect("a response");
        if response.0 == 401 {
            return true;
        }
        response.assert(429, &["retry-after: "]);
        let code = status(&nodes[0], "GET", "/status", &good, "");
        assert_eq!(code, 200, "a valid token from the same address must still work");
        false
    };
    let started = Instant::now();
    let checked: u64 = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..40).map(|_| scope.spawn(is_checked)).collect();
        threads.into_iter().map(|thread| u64::from(thread.join().expect("a response"))).sum()
    });
    // A burst of ten, and one more every three seconds.
    let allowed = 11 + started.elapsed().as_secs() / 3;
    assert!((1..=allowed.min(39)).contains(&checked), "{checked} guesses of {allowed} allowed");
}

#[test]
fn users_are_managed_over_http_and_invalid_changes_get_specific_errors() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    let admin = bearer(&add_token(node, "ada", "t"));
    let change = |method, path: &str, body: serde_json::Value| {
        send_request(node, method, &format!("/admin/users/{path}"), &admin, &body.to_string())
            .expect("a response")
    };
    let output = change("POST", "eve/tokens", json!({"expires_seconds": 1})).assert(201, &[]);
    assert!(output.contains(r#""name":"token-1""#), "{output}");
    let secret =
        output.split("quorate_").nth(1).and_then(|rest| rest.split('"').next()).expect("one");
    let credentials = bearer(&format!("quorate_{secret}"));
    eventually("the token expires", WAIT_TIMEOUT, || {
        send_request(node, "GET", "/status", &credentials, "")?.check(401, &["has expired"])
    });
    for (method, path, body, status, part) in [
        ("PUT", "ada", json!({"grants": {}}), 409, "'ada' already"),
        ("PUT", "a:b", json!({"grants": {}}), 400, "'a:b' is not a valid user or token name"),
        ("DELETE", "ada", json!({}), 409, "'ada' is the last admin"),
        ("PUT", "ada/grants/*", json!({"role": "writer"}), 409, "'ada' is the last admin"),
        ("PUT", "zoe/grants/*", json!({"role": "writer"}), 404, "no user 'zoe'"),
        ("POST", "ada/tokens", json!({"name": "t"}), 409, "already has a token 't'"),
        ("DELETE", "eve/tokens/x", json!({}), 404, "no token 'x'"),
        ("PUT", "x", json!({}), 422, "grants"),
        ("PUT", "x", json!({"grants": {"*": "root"}}), 422, "root"),
    ] {
        change(method, path, body).assert(status, &[part, "\"kind\""]);
    }
    let listed = node.run_ok(&["user", "list"]);
    for part in ["ada", "admin", "bob", "writer", "eve", "reader", "token-1", "expired"] {
        assert!(listed.contains(part), "{part} is missing in\n{listed}");
    }
    // The name of an expired token can be used again.
    change("POST", "eve/tokens", json!({"name": "token-1"})).assert(201, &[]);
    for name in ["bob", "eve"] {
        node.run_ok(&["user", "drop", name]);
    }
    let output = node.run_ok(&["user", "drop", "ada"]);
    assert!(output.contains("no users remain"), "{output}");
    assert_eq!(
        status(node, "GET", "/status", "", ""),
        200,
        "loopback must need no credentials again"
    );
}

#[test]
fn without_users_only_the_local_machine_may_connect() {
    let lab = Lab::bridged(2);
    let mut nodes = lab.nodes(2);
    // One node listens on all interfaces, the other only on its external address.
    nodes[0].flags.extend(["--http".to_owned(), "0.0.0.0:2480".to_owned()]);
    nodes[1].flags.extend(["--http".to_owned(), "10.77.0.2:2480".to_owned()]);
    nodes.iter_mut().for_each(Node::start);
    for node in &nodes {
        eventually("a local client is admitted", Duration::from_secs(40), || {
            node.run(&["status"]).check(0, &["n1", "n2"])
        });
    }
    let token_file = nodes[0].data.join("admin.token").display().to_string();
    let run_remotely = |args: &[&str]| {
        lab.run(2, &[args, &["--url", "http://10.77.0.1:2480", "--data", "none"]].concat())
    };
    for command in [
        &["status"][..],
        &["status", "--token-file", &token_file],
        &["stop", "--token-file", &token_file],
    ] {
        run_remotely(command).assert(12, &["quorate user add NAME"]);
    }
    let fetch = |path: &str| {
        let response = lab.inside(2, || exchange("10.77.0.1:2480", "GET", path, "", ""));
        response.expect("a response").0
    };
    assert_eq!(
        (fetch("/healthz"), fetch("/readyz")),
        (200, 200),
        "health checks need no credentials"
    );
    assert_eq!((fetch("/layout"), fetch("/events"), fetch("/db")), (403, 403, 403));
    nodes[1].run_ok(&["user", "add", "ada", "--role", "admin"]);
    let token = nodes[1].run_ok(&["user", "token", "add", "ada"]);
    eventually("a remote client with a token is admitted", WAIT_TIMEOUT, || {
        run_remotely(&["status", "--token", token.trim()]).check(0, &[])
    });
    run_remotely(&["status"]).assert(12, &["authentication required: send"]);
    run_remotely(&["status", "--token", "quorate_wrong"]).assert(12, &["not those of a user"]);
    assert_eq!(fetch("/layout"), 401);
}

#[test]
fn no_users_notice_appears_only_when_the_last_user_is_dropped() {
    const NO_USERS: &str = "no users remain";
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    nodes[0].run_ok(&["user", "add", "zoe", "--role", "admin"]);
    let zoe_token = add_token(&nodes[0], "zoe", "t");
    let output = nodes[0].run_ok(&["user", "drop", "zoe", "--token", &zoe_token]);
    assert!(output.contains("dropped user zoe") && !output.contains(NO_USERS), "{output}");
    let list = nodes[0].run_ok(&["user", "list", "--json"]);
    let remaining: Vec<serde_json::Value> = serde_json::from_str(&list).expect("a list");
    // The admin is listed first and can only be dropped last.
    let names = remaining.iter().rev().map(|user| user["user"].as_str().expect("a name"));
    let notices = names.map(|name| nodes[0].run_ok(&["user", "drop", name]).contains(NO_USERS));
    let notices: Vec<bool> = notices.collect();
    assert_eq!(notices.iter().position(|shown| *shown), Some(notices.len() - 1), "{notices:?}");
}
