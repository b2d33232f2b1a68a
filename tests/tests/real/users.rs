//! Authentication and authorization: users, roles, passwords and tokens.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_tests::{HttpClient, Lab, Node, eventually};
use serde_json::json;

const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a change must reach a connected node.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
const PASSWORD: &str = "correct horse battery";

fn data(node: &Node) -> String {
    node.data.display().to_string()
}

/// Runs a command against `node` with its admin token, asserts success, and returns standard
/// output.
#[track_caller]
pub(super) fn run(lab: &Lab, node: &Node, args: &[&str]) -> String {
    let (code, output, errors) =
        lab.run_with(1, &[args, &["--data", &data(node)]].concat(), &[], "");
    assert_eq!(code, 0, "{args:?}: {output}{errors}");
    output
}

/// Creates a token called `name` for `user` and returns it.
#[track_caller]
pub(super) fn token(lab: &Lab, node: &Node, user: &str, name: &str) -> String {
    let output = run(lab, node, &["user", "token", "add", user, "--name", name]);
    let token = output.trim().to_owned();
    assert!(
        token.starts_with("quorate_") && token.len() == 51,
        "the output must be only the token: {output}"
    );
    token
}

fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}\r\n")
}

/// Sends a request with the header lines in `credentials`. Returns the status code and the raw response.
fn send_request(
    node: &Node,
    method: &str,
    path: &str,
    credentials: &str,
    body: &str,
) -> Result<(u16, String), String> {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\n{credentials}content-type: application/json\r\n\
         content-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    let timeout = if path == "/events" { Duration::from_millis(500) } else { WAIT_TIMEOUT };
    let response = node.exchange(request.as_bytes(), timeout)?;
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok());
    code.map(|code| (code, response.clone())).ok_or(response)
}

#[track_caller]
fn status(node: &Node, method: &str, path: &str, credentials: &str, body: &str) -> u16 {
    send_request(node, method, path, credentials, body).expect("a response").0
}

/// Starts a cluster of `count` nodes with the database `demo`, the admin `ada`, the writer `bob`
/// and the reader `eve`.
fn with_users(lab: &Lab, count: usize) -> Vec<Node> {
    let mut nodes = lab.nodes(count);
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    run(lab, &nodes[0], &["db", "create", "demo"]);
    run(lab, &nodes[0], &["sql", "demo", "CREATE TABLE t (id INTEGER PRIMARY KEY)"]);
    for (name, role) in [("ada", "admin"), ("bob", "writer"), ("eve", "reader")] {
        run(lab, &nodes[0], &["user", "add", name, "--role", role]);
    }
    nodes
}

/// Method, path, body and required role of each endpoint: 0 none, 1 reader, 2 writer, 3 admin.
const PATHS: [(&str, &str, &str, usize); 30] = [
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
    ("POST", "/admin/db", r#"{"todo": "drop", "name": "nosuch"}"#, 3),
    ("POST", "/admin/db/preview", r#"{"todo": "drop", "name": "nosuch"}"#, 3),
    ("POST", "/admin/server", r#"{"server": "nosuch", "todo": "remove"}"#, 3),
    ("GET", "/users", "", 3),
    ("POST", "/users", r#"{"todo": "drop", "user": "nosuch"}"#, 3),
    // Must be last, because it stops the node.
    ("POST", "/admin/stop", "{}", 3),
];

#[test]
fn every_endpoint_enforces_its_required_role() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    let own = fs::read_to_string(node.data.join("admin.token")).expect("a token");
    let token = |user: &str| bearer(&token(&lab, node, user, "t"));
    // Each credential header with the role level that it grants.
    let credentials = [
        (String::new(), 0),
        ("authorization: Digest x\r\n".to_owned(), 0),
        (bearer("quorate_wrong"), 0),
        (token("eve"), 1),
        (token("bob"), 2),
        (token("ada"), 3),
        (bearer(own.trim()), 3),
    ];
    for (method, path, body, needed) in PATHS {
        for (number, (credentials, level)) in credentials.iter().enumerate() {
            if path == "/admin/stop" && number == credentials.len() {
                continue; // The node has already stopped.
            }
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
fn token_creation_and_revocation_reach_all_nodes_promptly() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 3);
    let mut slowest = Duration::ZERO;
    for (number, node) in nodes.iter().enumerate() {
        let name = format!("t{number}");
        let credentials = bearer(&token(&lab, node, "bob", &name));
        let begin = Instant::now();
        for other in &nodes {
            eventually("the node accepts the token", PROPAGATION_TIMEOUT, || {
                match send_request(other, "GET", "/status", &credentials, "")? {
                    (200, _) => Ok(()),
                    (_, output) => Err(output),
                }
            });
            slowest = slowest.max(begin.elapsed());
        }
        run(&lab, node, &["user", "token", "drop", "bob", &name]);
        for other in &nodes {
            eventually("the node rejects the token", PROPAGATION_TIMEOUT, || {
                match send_request(other, "GET", "/status", &credentials, "")? {
                    (401, _) => Ok(()),
                    (_, output) => Err(output),
                }
            });
        }
        assert_eq!(
            status(node, "GET", "/status", &credentials, ""),
            401,
            "the revoking node must reject the token"
        );
    }
    println!("a new token reached all three nodes within {slowest:?}");
}

#[test]
fn revoking_write_access_stops_open_transactions_and_pipelines() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let (node, credentials) = (&nodes[0], bearer(&token(&lab, &nodes[0], "bob", "t")));
    let pipeline = |baton: &serde_json::Value, statements: &[&str]| {
        let execute = |sql: &&str| json!({ "type": "execute", "stmt": { "sql": sql } });
        let requests: Vec<_> = statements.iter().map(execute).collect();
        let body = json!({ "baton": baton, "requests": requests }).to_string();
        let (code, output) =
            send_request(node, "POST", "/db/demo/v2/pipeline", &credentials, &body)?;
        assert_eq!(code, 200, "{output}");
        let (_, response) = output.split_once("\r\n\r\n").ok_or("no body")?;
        serde_json::from_str::<serde_json::Value>(response).map_err(|error| error.to_string())
    };
    let opened =
        pipeline(&json!(null), &["BEGIN", "INSERT INTO t VALUES (1)"]).expect("a response");
    assert_eq!(opened["results"][1]["type"], "ok", "{opened}");
    run(&lab, node, &["user", "role", "bob", "reader"]);
    let more = ["INSERT INTO t VALUES (2)", "COMMIT"];
    let response = pipeline(&opened["baton"], &more).expect("a response");
    let types = [&response["results"][0]["type"], &response["results"][1]["type"]];
    assert_eq!(types, ["error", "error"], "{response}");
    assert!(response["results"][0]["error"]["message"].to_string().contains("bob"), "{response}");

    // Each statement is slow, so the user is dropped between two of them.
    run(&lab, node, &["user", "role", "bob", "writer"]);
    let slow = "INSERT INTO t SELECT 10 + count(*) FROM t, (WITH RECURSIVE n(i) AS (VALUES(1) \
                UNION ALL SELECT i + 1 FROM n WHERE i < 300000) SELECT max(i) FROM n)";
    let response = std::thread::scope(|scope| {
        let pending = scope.spawn(|| pipeline(&json!(null), &[slow; 100]));
        eventually("the first statement is applied", WAIT_TIMEOUT, || {
            let output = run(&lab, node, &["sql", "demo", "SELECT count(*) FROM t", "--json"]);
            let rows: serde_json::Value = serde_json::from_str(&output).expect("JSON");
            if rows["results"][0]["rows"][0][0] == 0 { Err(output) } else { Ok(()) }
        });
        run(&lab, node, &["user", "drop", "bob"]);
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
    let credentials = bearer(&token(&lab, &nodes[0], "eve", "t"));
    let request =
        format!("GET /events HTTP/1.1\r\nhost: n\r\nconnection: close\r\n{credentials}\r\n");
    let mut streams = nodes[0].connections(1, request.as_bytes()).expect("a stream");
    std::thread::sleep(Duration::from_millis(200));
    run(&lab, &nodes[0], &["user", "token", "drop", "eve", "t"]);
    let stream = &mut streams[0];
    stream.set_read_timeout(Some(Duration::from_secs(5))).expect("the timeout is set");
    let mut received = Vec::new();
    std::io::Read::read_to_end(stream, &mut received).expect("the stream ends");
    let received = String::from_utf8_lossy(&received);
    assert_eq!(
        received.matches("event: layout").count(),
        1,
        "only the initial layout may be sent: {received}"
    );
    let expires = ["user", "token", "add", "eve", "--expires", "5s"];
    let credentials = bearer(run(&lab, &nodes[0], &expires).trim());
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
    let entries =
        fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    entries.into_iter().any(|path| {
        if path.is_dir() {
            return any_file_contains(&path, needle);
        }
        let bytes = fs::read(&path).expect("a file");
        bytes.windows(needle.len()).any(|window| window == needle)
    })
}

#[test]
fn data_directories_and_logs_contain_no_plaintext_secrets() {
    let lab = Lab::loopback();
    let mut nodes: Vec<Node> = (1..=2).map(|n| lab.node(n).with(["--log", "trace"])).collect();
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    let dir = data(&nodes[0]);
    let add = ["user", "add", "ada", "--role", "admin", "--password-stdin", "--data", &dir];
    let (code, output, errors) = lab.run_with(1, &add, &[], &format!("{PASSWORD}\n"));
    assert_eq!(code, 0, "{output}{errors}");
    let token = token(&lab, &nodes[0], "ada", "t");
    let basic = ["status", "--user", "ada", "--data", &dir];
    let (code, output, errors) = lab.run_with(1, &basic, &[("QUORATE_PASSWORD", PASSWORD)], "");
    assert_eq!(code, 0, "{output}{errors}");
    assert_eq!(status(&nodes[1], "GET", "/status", &bearer(&token), ""), 200);
    let own = bearer(fs::read_to_string(nodes[1].data.join("admin.token")).expect("one").trim());
    for path in ["/status", "/layout", "/metrics", "/users", "/db"] {
        let (_, output) = send_request(&nodes[1], "GET", path, &own, "").expect("a response");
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
    let dir = data(&nodes[1]);
    let password = |args: &[&str], input: &str| {
        let args = [&["user", "password", "bob", "--data", &dir], args].concat();
        let (code, output, errors) = lab.run_with(1, &args, &[], input);
        (code, output + &errors)
    };
    let insert = ["sql", "demo", "INSERT INTO t DEFAULT VALUES", "--user", "bob", "--data", &dir];
    let as_bob = |secret: &str| lab.run_with(1, &insert, &[("QUORATE_PASSWORD", secret)], "");
    assert_eq!(as_bob(PASSWORD).0, 12, "bob has no password yet");
    let (code, output) = password(&["--password-stdin"], "short\n");
    assert!(code == 1 && output.contains("8 to 1024 bytes"), "{code} {output}");
    let (code, output) = password(&["--password-stdin"], "");
    assert!(code == 2 && output.contains("standard input"), "{code} {output}");
    let (code, output) = password(&[], "");
    assert!(code == 2 && output.contains("--password-stdin"), "{code} {output}");
    let (code, output) = password(&["--password-stdin"], &format!("{PASSWORD}\n"));
    assert_eq!(code, 0, "{output}");
    for secret in [PASSWORD, PASSWORD] {
        let (code, output, errors) = as_bob(secret);
        assert_eq!(code, 0, "{output}{errors}");
    }
    let (code, _, errors) = as_bob("wrong password");
    assert!(code == 12 && errors.contains("not those of a user"), "{code} {errors}");
    let (code, _, errors) = lab.run_with(1, &insert, &[], "");
    assert!(code == 2 && errors.contains("QUORATE_PASSWORD"), "{code} {errors}");
    for node in &mut nodes {
        node.kill();
        node.start();
    }
    eventually("the password works after a restart", Duration::from_secs(30), || {
        match as_bob(PASSWORD) {
            (0, ..) => Ok(()),
            (code, output, errors) => Err(format!("{code} {output}{errors}")),
        }
    });
    let (code, output) = password(&["--password-stdin"], "another password\n");
    assert_eq!(code, 0, "{output}");
    assert_eq!(as_bob(PASSWORD).0, 12, "the cached old password must be invalidated");
    assert_eq!(as_bob("another password").0, 0);
    let (code, output) = password(&["--none"], "");
    assert_eq!(code, 0, "{output}");
    assert_eq!(as_bob("another password").0, 12);
}

#[test]
fn cross_origin_requests_cannot_use_a_browsers_cached_password() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    let set = ["user", "password", "ada", "--password-stdin", "--data", &data(node)];
    let (code, output, errors) = lab.run_with(1, &set, &[], &format!("{PASSWORD}\n"));
    assert_eq!(code, 0, "{output}{errors}");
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
            let (code, output) =
                send_request(node, "POST", path, &credentials, body).expect("a response");
            assert!(code == 403 && output.contains("browser"), "{path}: {code} {output}");
        }
    }
    let (code, output) = send_request(
        node,
        "POST",
        "/db/demo/query",
        basic_auth,
        r#"{"sql": "SELECT count(*) FROM t"}"#,
    )
    .expect("the node is still running");
    assert!(code == 200 && output.contains("[[0]]"), "nothing may have been written: {output}");
    // Browsers never attach a bearer token automatically, so a page that sends one is authorized.
    let token = bearer(&token(&lab, node, "bob", "t")) + "origin: http://elsewhere.example\r\n";
    assert_eq!(status(node, "POST", "/db/demo/execute", &token, insert), 200);
}

#[test]
fn password_guessing_is_rate_limited_without_blocking_tokens() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let good = bearer(&token(&lab, &nodes[0], "bob", "t"));
    // Send `ada:wrong` in parallel, more often than the rate limit allows.
    let guess = "authorization: Basic YWRhOndyb25n\r\n";
    let codes: Vec<u16> = std::thread::scope(|scope| {
        let send_request = || status(&nodes[0], "GET", "/status", guess, "");
        let threads: Vec<_> = (0..40).map(|_| scope.spawn(send_request)).collect();
        threads.into_iter().map(|thread| thread.join().expect("a response")).collect()
    });
    let count = |code| codes.iter().filter(|c| **c == code).count();
    assert_eq!(count(401) + count(429), 40, "{codes:?}");
    assert!((1..=12).contains(&count(401)), "expected a burst of ten, plus any refill: {codes:?}");
    let again = || send_request(&nodes[0], "GET", "/status", guess, "").expect("a response");
    // The rate limiter may have refilled by one attempt.
    let (code, output) = Some(again()).filter(|(code, _)| *code != 401).unwrap_or_else(again);
    assert!(code == 429 && output.contains("retry-after: "), "{output}");
    assert_eq!(
        status(&nodes[0], "GET", "/status", &good, ""),
        200,
        "a valid token from the same address must still work"
    );
}

#[test]
fn users_are_managed_over_http_and_invalid_changes_get_specific_errors() {
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    let node = &nodes[0];
    let admin = bearer(&token(&lab, node, "ada", "t"));
    let change = |body: serde_json::Value| {
        let (code, output) =
            send_request(node, "POST", "/users", &admin, &body.to_string()).expect("a response");
        assert_eq!(code, 200, "{output}");
        output
    };
    let output = change(json!({"todo": "add-token", "user": "eve", "expires_seconds": 1}));
    assert!(output.contains(r#""name":"token-1""#), "{output}");
    let secret =
        output.split("quorate_").nth(1).and_then(|rest| rest.split('"').next()).expect("one");
    let credentials = bearer(&format!("quorate_{secret}"));
    eventually("the token expires", Duration::from_secs(5), || {
        let (code, output) = send_request(node, "GET", "/status", &credentials, "")?;
        if code == 401 && output.contains("has expired") { Ok(()) } else { Err(output) }
    });
    for (body, part) in [
        (json!({"todo": "add", "user": "ada", "role": "reader"}), "'ada' already"),
        (
            json!({"todo": "add", "user": "a:b", "role": "reader"}),
            "'a:b' is not a valid user or token name",
        ),
        (json!({"todo": "drop", "user": "ada"}), "'ada' is the last admin"),
        (json!({"todo": "set-role", "user": "ada", "role": "writer"}), "'ada' is the last admin"),
        (json!({"todo": "set-role", "user": "zoe", "role": "writer"}), "no user 'zoe'"),
        (json!({"todo": "add-token", "user": "ada", "name": "t"}), "already has a token 't'"),
        (json!({"todo": "drop-token", "user": "eve", "name": "x"}), "no token 'x'"),
    ] {
        let output = change(body.clone());
        assert!(
            output.contains(r#""outcome":"refused""#) && output.contains(part),
            "{body}: {output}"
        );
    }
    for body in ["", "{}", r#"{"todo": "add"}"#, r#"{"todo": "add", "user": "x", "role": "root"}"#]
    {
        let (code, output) =
            send_request(node, "POST", "/users", &admin, body).expect("a response");
        assert!((400..=422).contains(&code) && output.contains("error"), "{body}: {output}");
    }
    let listed = run(&lab, node, &["user", "list"]);
    for part in ["ada", "admin", "bob", "writer", "eve", "reader", "token-1", "expired"] {
        assert!(listed.contains(part), "{part} is missing in\n{listed}");
    }
    let output = change(json!({"todo": "add-token", "user": "eve", "name": "token-1"}));
    assert!(
        output.contains(r#""outcome":"done""#),
        "an expired token's name must be reusable: {output}"
    );
    for name in ["bob", "eve"] {
        run(&lab, node, &["user", "drop", name]);
    }
    let output = run(&lab, node, &["user", "drop", "ada"]);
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
    let all = nodes.iter().map(data).collect::<Vec<_>>();
    for (number, data) in all.iter().enumerate() {
        eventually("a local client is admitted", Duration::from_secs(40), || {
            match lab.run(number + 1, &["status", "--data", data]) {
                (0, output) if output.contains("n1") && output.contains("n2") => Ok(()),
                (code, output) => Err(format!("{code}: {output}")),
            }
        });
    }
    let own = nodes[0].data.join("admin.token").display().to_string();
    let run_remotely = |args: &[&str]| {
        lab.run(2, &[args, &["--http", "http://10.77.0.1:2480", "--data", "none"]].concat())
    };
    for more in
        [&["status"][..], &["status", "--token-file", &own], &["stop", "--token-file", &own]]
    {
        let (code, output) = run_remotely(more);
        assert!(
            code == 12 && output.contains("quorate user add NAME"),
            "{more:?}: {code} {output}"
        );
    }
    let fetch = |path: &'static str| {
        let (client, path) = (HttpClient::for_node(&nodes[1]), path);
        client.inside(move || {
            let agent: ureq::Agent =
                ureq::Agent::config_builder().http_status_as_error(false).build().into();
            let url = format!("http://10.77.0.1:2480{path}");
            agent.get(&url).call().map(|response| response.status().as_u16()).expect("a response")
        })
    };
    assert_eq!(
        (fetch("/healthz"), fetch("/readyz")),
        (200, 200),
        "health checks need no credentials"
    );
    assert_eq!((fetch("/layout"), fetch("/events"), fetch("/db")), (403, 403, 403));
    let (code, output) = lab.run(2, &["user", "add", "ada", "--role", "admin", "--data", &all[1]]);
    assert_eq!(code, 0, "{output}");
    let (code, token, errors) =
        lab.run_with(2, &["user", "token", "add", "ada", "--data", &all[1]], &[], "");
    assert_eq!(code, 0, "{errors}");
    eventually("a remote client with a token is admitted", PROPAGATION_TIMEOUT, || {
        match run_remotely(&["status", "--token", token.trim()]) {
            (0, _) => Ok(()),
            (_, output) => Err(output),
        }
    });
    let (code, output) = run_remotely(&["status"]);
    assert!(code == 12 && output.contains("authentication required: send"), "{code} {output}");
    let (code, output) = run_remotely(&["status", "--token", "quorate_wrong"]);
    assert!(code == 12 && output.contains("not those of a user"), "{code} {output}");
    assert_eq!(fetch("/layout"), 401);
}

#[test]
fn no_users_notice_appears_only_when_the_last_user_is_dropped() {
    const NO_USERS: &str = "no users remain";
    let lab = Lab::loopback();
    let nodes = with_users(&lab, 1);
    run(&lab, &nodes[0], &["user", "add", "zoe", "--role", "admin"]);
    let own = token(&lab, &nodes[0], "zoe", "t");
    let output = run(&lab, &nodes[0], &["user", "drop", "zoe", "--token", &own]);
    assert!(output.contains("dropped user zoe") && !output.contains(NO_USERS), "{output}");
    let list = run(&lab, &nodes[0], &["user", "list", "--json"]);
    let left: Vec<serde_json::Value> = serde_json::from_str(&list).expect("a list");
    // The admin is listed first and can only be dropped last.
    let names = left.iter().rev().map(|user| user["user"].as_str().expect("a name"));
    let received =
        names.map(|name| run(&lab, &nodes[0], &["user", "drop", name]).contains(NO_USERS));
    let received: Vec<bool> = received.collect();
    assert_eq!(
        received.iter().position(|received| *received),
        Some(received.len() - 1),
        "{received:?}"
    );
}
