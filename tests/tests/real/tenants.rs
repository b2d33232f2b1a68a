//! Access per database, signed tokens, `ps` and `cancel`, and the audit log. The scenarios are in
//! `tenants.py`, where PyJWT issues the tokens.

use quorate_tests::{
    CheckOutput as _, Lab, Proxy, add_writer, await_copies_online, quorate, tool_path,
    with_database_on,
};

use super::proxy::seed_url;

/// Runs a scenario against the last of `count` nodes, and returns the logs of all of them.
fn run(scenario: &str, count: usize) -> String {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let nodes = with_database_on(&lab, lab.nodes_with(count, ["--backup-to", &store]));
    add_writer(&nodes);
    nodes[0].run_ok(&["user", "drop", "app"]);
    await_copies_online(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &["--to", &seed_url(&nodes, "")]);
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
fn running_work_is_listed_and_ended_by_cancel_or_revocation() {
    let log = run("activity", 3);
    assert_logged(&log, &["audit: cancellation requested", "\"user\":\"app\""]);
}
