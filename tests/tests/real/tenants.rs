//! Access per database, signed tokens, `ps` and `cancel`, and the audit log. The scenarios are in
//! `tenants.py`, where PyJWT issues the tokens.

use quorate_tests::{
    CheckOutput as _, Lab, Proxy, SETTLE_TIMEOUT, add_user_with_token, add_writer,
    await_copies_online, eventually, quorate, tool_path, with_database_on, with_user,
};

use super::proxy::seed_url;

/// Runs a scenario against the last of `count` nodes, and returns the logs of all of them.
fn run(scenario: &str, count: usize) -> String {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let nodes = with_database_on(
        &lab,
        lab.nodes_with(
            count,
            ["--backup-to", &store, "--sql-memory", "200", "--max-result-size", "20"],
        ),
    );
    add_writer(&nodes);
    nodes[0].run_ok(&["user", "drop", "app"]);
    await_copies_online(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let node = &nodes[count - 1];
    let args = [
        lab.file("tenants.py", include_str!("tenants.py")),
        scenario.to_owned(),
        quorate().display().to_string(),
        nodes[0].data_dir(),
        format!("http://{}", node.http().expect("an HTTP port")),
        format!("http://{}", proxy.address),
        format!("quorate://{}", node.client().expect("a client port")),
    ];
    let args = args.each_ref().map(String::as_str);
    lab.run_program(1, &tool_path("python"), &args).assert(0, &["all done"]);
    nodes.iter().map(|node| node.log()).collect()
}

#[track_caller]
fn assert_logged(log: &str, parts: &[&str]) {
    let is_match = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(log.lines().any(is_match), "no line has {parts:?}");
}

#[test]
fn every_route_admits_only_its_role_and_hides_other_databases() {
    let log = run("routes", 1);
    assert_logged(&log, &["audit: database change", "admin token", "address=", "other_tenant"]);
    assert_logged(&log, &["audit: database operation", "owner", "address=", "GET /db/demo/backup"]);
    assert_logged(&log, &["audit: user change", "basic", "***"]);
    assert_logged(&log, &["audit: login failed", "address="]);
    assert!(!log.contains("a password\"") && !log.contains("quorate_unknown"));
}

#[test]
fn drivers_proxy_and_shell_hide_other_databases() {
    let log = run("interfaces", 1);
    assert_logged(&log, &["audit: access denied", "viewer", "address=", "other_tenant"]);
}

#[test]
fn signed_tokens_end_with_their_key_a_revocation_or_their_database() {
    run("revocation", 2);
}

#[test]
fn revocations_follow_a_database_that_is_restored_into_another_cluster() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let mut old = lab.nodes_with(1, ["--backup-to", &store, "--backup-interval", "200ms"]);
    old = with_database_on(&lab, old);
    let mut new = [lab.named("other", 1).with(["--group", "other"])];
    lab.start(&mut new);
    let args = [
        lab.file("tenants.py", include_str!("tenants.py")),
        "restored".to_owned(),
        quorate().display().to_string(),
        old[0].data_dir(),
        format!("http://{}", new[0].http().expect("an HTTP port")),
        new[0].data_dir(),
        store,
    ];
    let args = args.each_ref().map(String::as_str);
    lab.run_program(1, &tool_path("python"), &args).assert(0, &["all done"]);
}

#[test]
fn running_work_is_listed_and_ended_by_cancel_or_revocation() {
    let log = run("activity", 3);
    assert_logged(&log, &["audit: cancellation requested", "\"user\":\"app\""]);
}

#[test]
fn sessions_and_downloads_belong_to_their_user() {
    run("ownership", 1);
}

#[test]
fn other_tokens_do_not_end_a_transaction_at_the_proxy() {
    run("crowd", 1);
}

#[test]
fn one_user_cannot_take_all_readers_memory_or_spools() {
    run("resources", 1);
}

#[test]
fn database_has_its_own_quota_and_statement_timeout() {
    run("limits", 2);
}

#[test]
fn anonymous_connections_give_way_and_a_user_leaves_some_for_others() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 1);
    let other = add_user_with_token(&nodes[0], "other", "reader");
    // The port gets a quarter of the files.
    nodes[0].launcher = ["prlimit", "--nofile=256"].map(String::from).into();
    nodes[0].kill();
    lab.start(&mut nodes);
    let node = &nodes[0];
    let headers = |token: &str| format!("host: node\r\nauthorization: Bearer {token}\r\n");
    let is_served = |token: &str| {
        let response = node.request("GET", "/db", &headers(token), "", SETTLE_TIMEOUT);
        response.expect("a response").0 == 200
    };
    let _idle = node.connections(200, b"GET /healthz HTTP/1.1\r\nhost: node\r\n\r\n").unwrap();
    assert!(is_served(&token));
    node.await_log("closing connections that have not authenticated", SETTLE_TIMEOUT);

    let request = format!("GET /db HTTP/1.1\r\n{}\r\n", headers(&token));
    let _held = node.connections(100, request.as_bytes()).unwrap();
    eventually("the user's share is used up", SETTLE_TIMEOUT, || {
        if is_served(&token) { Err("it is served".to_owned()) } else { Ok(()) }
    });
    assert!(is_served(&other));
}
