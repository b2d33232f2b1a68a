//! A node that is cut off serves no outdated rows, and nothing to a user whose access has ended.

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, add_user_with_token, await_copies_online,
    eventually, exchange, with_database,
};
use serde_json::{Value, json};

use crate::balancer::{BALANCER, NGINX, await_readiness, nginx, start_balancer};

const SELECT: &str = "SELECT id FROM t";

/// A libSQL request with these statements.
fn pipeline(statements: &[&str]) -> Value {
    let requests =
        statements.iter().map(|sql| json!({ "type": "execute", "stmt": { "sql": sql } }));
    json!({ "requests": Vec::from_iter(requests) })
}

#[test]
fn cut_off_node_answers_no_default_read_through_any_interface() {
    let lab = Lab::bridged(3);
    let nodes = with_database(&lab, 3);
    nodes[0].sql("demo", "INSERT INTO t (id) VALUES (100)").assert(0, &[]);
    await_copies_online(&nodes);
    let cut_off = &nodes[2];
    assert_eq!(cut_off.query("demo", SELECT), Ok(vec![json!([100])]));
    lab.unplug(3);
    eventually("the others write", SETTLE_TIMEOUT, || {
        nodes[0].execute("demo", "UPDATE t SET id = 0")
    });

    eventually("the error names the lost quorum", SETTLE_TIMEOUT, || {
        let (status, response) = cut_off.post("/db/demo/query", &json!({ "sql": SELECT }))?;
        assert_eq!(status, 503, "{response}");
        if response["kind"] == "no-quorum" { Ok(()) } else { Err(response.to_string()) }
    });
    let (_, response) =
        cut_off.post("/db/demo/v2/pipeline", &pipeline(&[SELECT])).expect("a response");
    assert_eq!(response["results"][0]["error"]["code"], "NO_QUORUM", "{response}");
    cut_off.sql("demo", SELECT).assert(4, &["no quorum"]);
    let (code, dump, errors) = cut_off.run_with(&["shell", "demo"], &[], ".dump\n");
    assert!(code != 0 && errors.contains("quorum") && !dump.contains("100"), "{dump}{errors}");
    assert_eq!(cut_off.get("/readyz?mode=read").expect("a response").0, 503);

    assert_eq!(cut_off.local_query("demo", SELECT), Ok(vec![json!([100])]));
}

#[test]
fn user_who_is_dropped_during_a_partition_reads_nothing_at_the_cut_off_node() {
    let lab = Lab::bridged(3);
    let mut nodes = with_database(&lab, 3);
    add_user_with_token(&nodes[0], "admin", "admin");
    let token = add_user_with_token(&nodes[0], "former", "admin");
    await_copies_online(&nodes);
    let headers = format!(
        "host: localhost\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\n"
    );
    let local = json!({ "sql": SELECT, "consistency": "local" }).to_string();
    let requests = [
        ("POST", "/db/demo/query", &*local),
        ("GET", "/db/demo/backup?allow_stale=true", ""),
        ("GET", "/db/demo/usage", ""),
        ("GET", "/admin/users", ""),
        ("GET", "/admin/activity", ""),
    ];
    let status = |node: &Node, (method, path, body): (&str, &str, &str)| {
        node.request(method, path, &headers, body, SETTLE_TIMEOUT).map(|(status, _)| status)
    };
    let await_status = |node: &Node, request, expected| {
        eventually(&format!("{request:?} returns {expected}"), SETTLE_TIMEOUT, || {
            match status(node, request)? {
                status if status == expected => Ok(()),
                other => Err(other.to_string()),
            }
        });
    };
    await_status(&nodes[2], requests[0], 200);
    lab.unplug(3);
    lab.wait_until(&nodes[0], "continues without n3", |view| view.with_status("AWAY") == ["n3"]);
    nodes[0].run_ok(&["user", "drop", "former"]);
    requests.into_iter().for_each(|request| await_status(&nodes[2], request, 503));

    nodes[2].restart();
    lab.wait_until(&nodes[2], "has no quorum", |view| view.no_quorum.is_some());
    assert_eq!(requests.map(|request| status(&nodes[2], request)), requests.map(|_| Ok(503)));
    let url = format!("http://{}", nodes[2].http().expect("an HTTP port"));
    let (code, output) = lab.run(3, &["recover", "--unsafe", "--url", &url, "--token", &token]);
    assert!(code != 0 && output.contains("with --data"), "{output}");
    lab.heal();
    await_status(&nodes[2], requests[0], 401);
}

#[test]
fn nginx_passes_over_a_node_that_is_cut_off() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let token = add_user_with_token(&nodes[0], "admin", "admin");
    await_copies_online(&nodes);
    let _balancer = start_balancer(&lab, &nodes, ("quorate.conf", NGINX), nginx);
    // With another password, the node keeps its data and its HTTP port, but reaches no peer.
    assert_eq!(nodes[2].stop(), 0);
    nodes[2].start_with(&["--password-file", &lab.file("other", "another password\n")]);
    lab.wait_until(&nodes[2], "has no quorum", |view| view.no_quorum.is_some());
    nodes[..2].iter().for_each(|node| await_readiness(node, 200));

    for id in 1..=12 {
        let insert = format!("INSERT INTO t (id) VALUES ({id})");
        let body = pipeline(&[&insert, "SELECT count(*) FROM t"]).to_string();
        let post = || {
            exchange(BALANCER, "POST", "/db/demo/v2/pipeline", &format!("Bearer {token}"), &body)
        };
        let (status, response) = lab.inside(1, post).expect("a response");
        let is_counted = response.contains(&format!(r#""value":"{id}""#));
        assert!(status == 200 && is_counted && !response.contains("error"), "{status} {response}");
    }
}
