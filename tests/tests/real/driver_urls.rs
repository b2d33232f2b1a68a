//! Driver URLs that lack their trailing slash. Requires npm.

use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    CREATE_T, CheckOutput as _, Lab, Proxy, SETTLE_TIMEOUT, add_writer, await_rows, exchange, url,
    with_database_on,
};
use serde_json::json;

#[test]
fn url_without_its_slash_never_reaches_the_default_database() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--default-database", "demo"]));
    let node = &nodes[0];
    // This name looks like a protocol version.
    node.run_ok(&["db", "create", "v2"]);
    node.sql("v2", CREATE_T).assert(0, &[]);
    let token = add_writer(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, "")]);
    let addresses = [node.http().unwrap(), proxy.address.clone()];

    let (program, script) = script(Language::JavaScript, "slash.mjs");
    let args = [script.to_str().unwrap(), &token, &addresses[0], &addresses[1]];
    lab.run_program(1, &program, &args).assert(0, &["all done"]);

    let bearer = format!("Bearer {token}");
    let posts = "v1/execute v1/batch v2/pipeline v3/pipeline v3/cursor v3-protobuf/pipeline";
    let posts = posts.split(' ').map(|path| ("POST", path));
    for (method, path) in posts.chain([("GET", "v3"), ("GET", "v3-protobuf")]) {
        for address in &addresses {
            let send = || exchange(address, method, &format!("/db/{path}"), &bearer, "");
            let (code, body) = lab.inside(1, send).unwrap();
            assert!(code == 404 && body.contains("trailing slash"), "{path}: {code} {body}");
        }
    }
    assert_eq!(node.get("/db/v2").unwrap().1["name"], "v2");
    await_rows(&nodes, "v2", "SELECT count(*) FROM t", &json!([[2]]), SETTLE_TIMEOUT);
    await_rows(&nodes, "demo", "SELECT count(*) FROM t", &json!([[0]]), SETTLE_TIMEOUT);
}
