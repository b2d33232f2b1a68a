//! The shell and the proxy fail over with nothing but one node's data directory.

use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, Proxy, add_user_with_token, await_copies_online,
    await_exact_ids, with_database_on,
};
use serde_json::json;

use super::defaults::default_node;

fn insert_sql(id: i64) -> String {
    format!("INSERT INTO t (id) VALUES ({id});")
}

/// Inserts a row with the request that a libSQL driver sends.
#[track_caller]
fn insert_through(lab: &Lab, proxy: &Proxy, authorization: &str, id: i64) {
    let execute = json!({ "type": "execute", "stmt": { "sql": insert_sql(id) } });
    let body = json!({ "requests": [execute, { "type": "close" }] }).to_string();
    let (code, response) =
        proxy.send(lab, "POST", "/db/demo/v2/pipeline", authorization, &body).expect("a response");
    assert!(code == 200 && !response.contains("error"), "{code} {response}");
}

/// Inserts rows 1 and 2 from one shell on the first node, which is killed in between.
fn kill_first_node_under_a_shell(nodes: &mut [Node]) {
    await_copies_online(nodes);
    let mut shell = Piped::start(nodes[0].command(&["shell", "demo"]));
    shell.send(&insert_sql(1));
    await_exact_ids(nodes, &[1].into());
    nodes[0].kill();
    shell.send(&insert_sql(2));
    shell.finish().assert(0, &[]);
    await_exact_ids(&nodes[1..], &[1, 2].into());
}

#[test]
fn the_shell_fails_over_between_default_nodes() {
    let lab = Lab::loopback();
    let mut nodes = with_database_on(&lab, (1..=3).map(|n| default_node(&lab, n, 1)).collect());
    kill_first_node_under_a_shell(&mut nodes);

    // The other nodes accept that token for SQL only, and no made-up one.
    let token = format!("{}/admin.token", nodes[0].data_dir());
    let (code, output) = nodes[1].run(&["db", "create", "x", "--token-file", &token]);
    assert!(code != 0 && output.contains("token"), "{output}");
    let forged = ["shell", "demo", "--data", &nodes[1].data_dir(), "--token", &"a".repeat(64)];
    let (code, _, errors) = lab.run_with(1, &forged, &[], "SELECT 1;");
    assert!(code != 0 && errors.contains("does not belong"), "{errors}");
}

#[test]
fn the_proxy_and_the_shell_fail_over_with_a_password_and_users() {
    let lab = Lab::loopback();
    let password = lab.file("password", "secret\n");
    let nodes = (1..=3).map(|n| default_node(&lab, n, 1).with(["--password-file", &password]));
    let mut nodes = with_database_on(&lab, nodes.collect());
    let token = add_user_with_token(&nodes[0], "ada", "admin");
    let proxy = Proxy::start(&lab, "proxy", &["--data", &nodes[0].data_dir()]);
    assert_eq!(proxy.send(&lab, "GET", "/readyz", "", "").expect("a response").0, 200);
    kill_first_node_under_a_shell(&mut nodes);
    insert_through(&lab, &proxy, "", 3);
    // The proxy first sees this token when the only node that it was given is down.
    insert_through(&lab, &proxy, &format!("Bearer {token}"), 4);
    await_exact_ids(&nodes[1..], &[1, 2, 3, 4].into());
}
