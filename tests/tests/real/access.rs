//! Access control by default: generated passwords, the proxy's token, TLS, and settings that would
//! otherwise be ignored.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Proxy, RESPONSE_TIMEOUT, SETTLE_TIMEOUT, add_writer, eventually,
    quorate, with_database, with_database_on,
};
use serde_json::json;

use super::defaults::default_node;
use super::tls::{Authority, LOCAL_NAMES, start_tls_node};

const NOBODY: u32 = 65534;
const AS_NOBODY: [&str; 4] = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"];

/// Runs `quorate` without the permission for plain text that a lab gives its programs.
fn run_by_default(lab: &Lab, host: usize, args: &[&str]) -> (i32, String) {
    let binary = quorate().display().to_string();
    let args = [&["-u", "QUORATE_ALLOW_PLAINTEXT", &binary], args].concat();
    lab.run_program(host, Path::new("env"), &args)
}

/// A default node of another Unix user, whose home directory is `home` in the lab.
fn node_of_another_user(lab: &Lab, number: usize) -> Node {
    let (home, binary) = (lab.path("home"), lab.path("quorate"));
    fs::set_permissions(lab.path(""), Permissions::from_mode(0o755))
        .expect("the home directory is prepared");
    fs::create_dir(&home).expect("the home directory is prepared");
    chown(&home, Some(NOBODY), Some(NOBODY)).expect("the home directory is prepared");
    // That user may be unable to enter the directory of the build.
    fs::copy(quorate(), &binary).expect("the home directory is prepared");
    let mut node = default_node(lab, number, 1);
    let variable = format!("HOME={}", home.display());
    node.launcher = AS_NOBODY.iter().chain(&["env", &variable]).map(ToString::to_string).collect();
    (node.data, node.binary) = (home.join("data"), binary);
    node
}

#[test]
fn another_user_gets_a_cluster_of_its_own_until_it_is_given_the_password_file() {
    let lab = Lab::loopback();
    let ours = with_database_on(&lab, vec![default_node(&lab, 1, 1), default_node(&lab, 2, 1)]);
    let mut theirs = node_of_another_user(&lab, 3);
    theirs.start();
    assert_ne!(lab.await_cluster([&theirs]).cluster, lab.await_cluster(&ours).cluster);
    theirs.sql("demo", "SELECT * FROM t").assert(1, &["demo"]);
    eventually("it is told which file it needs", SETTLE_TIMEOUT, || {
        theirs.run(&["status"]).check(0, &["~/.quorate/password", "--password-file"])
    });

    theirs.kill();
    let copy = lab.file("copy", &fs::read_to_string(lab.path(".quorate/password")).unwrap());
    theirs.start_with(&["--password-file", &copy, "--bind", "127.0.0.1"]);
    lab.await_cluster(ours.iter().chain([&theirs]));
}

#[test]
fn another_host_does_not_join_a_node_that_listens_without_a_password() {
    let lab = Lab::bridged(2);
    let mut nodes = [1, 2].map(|n| default_node(&lab, n, n).with(["--bind", "0.0.0.0"]));
    fs::create_dir(lab.path("home")).unwrap();
    nodes[1].launcher = vec!["env".to_owned(), format!("HOME={}", lab.path_string("home"))];
    let first = lab.start(&mut nodes[..1]);
    assert_ne!(lab.start(&mut nodes[1..]).cluster, first.cluster);
    nodes[1].await_log("pass a copy of their user's ~/.quorate/password", SETTLE_TIMEOUT);
    lab.await_cluster(&nodes[..1]);
}

#[test]
fn proxy_lends_its_token_only_to_its_own_user() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let data = nodes[0].data_dir();
    let script = r#"exec 3<> "/dev/tcp/${0/://}"
        printf 'POST %s HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%s' \
            "$1" ${#2} "$2" >&3
        head -n 1 <&3"#;
    let (plain, hrana) = (r#"{"sql": "DELETE FROM t"}"#, r#"{"statements": ["DELETE FROM t"]}"#);
    for (flags, expected) in [(&[][..], " 401 "), (&["--lend-token"], " 200 ")] {
        let proxy = Proxy::start(&lab, "proxy", &[&["--data", &data], flags].concat());
        for (path, body) in [("/db/demo/execute", plain), ("/db/demo/", hrana)] {
            proxy.send(&lab, "POST", path, "", body).unwrap().assert(200, &[]);
            let request = ["bash", "-c", script, &proxy.address, path, body];
            let args = [&AS_NOBODY[1..], &request].concat();
            lab.run_program(1, Path::new(AS_NOBODY[0]), &args).assert(0, &[expected]);
        }
    }
}

#[test]
fn token_crosses_a_network_without_tls_only_on_request() {
    let lab = Lab::bridged(2);
    let data = lab.path_string("unused");
    for listener in [
        &["start", "--data", &data, "--http", "0.0.0.0:2480"][..],
        &["start", "--data", &data, "--client", "10.77.0.1:2424"],
        &["proxy", "--url", "quorate://127.0.0.1", "--listen", "0.0.0.0:8081"],
    ] {
        run_by_default(&lab, 1, listener).assert(2, &["--tls-cert", "--allow-plaintext"]);
    }
    let open = ["--http", "0.0.0.0:2480", "--client", "0.0.0.0:2424"];
    let nodes = with_database_on(&lab, lab.nodes_with(1, open));
    let token = add_writer(&nodes);
    for url in ["http://10.77.0.1:2480", "10.77.0.1:2480", "quorate://10.77.0.1"] {
        let target = ["--url", url, "--token", &token];
        for command in [&["sql", "demo", "SELECT 1"][..], &["shell", "demo"]] {
            let args = [command, &target].concat();
            run_by_default(&lab, 2, &args).assert(2, &["cross the network unencrypted"]);
            run_by_default(&lab, 2, &[&args[..], &["--allow-plaintext"]].concat()).assert(0, &[]);
            // The host's own address is no network.
            run_by_default(&lab, 1, &args).assert(0, &[]);
        }
        run_by_default(&lab, 2, &[&["proxy"], &target[..]].concat()).assert(2, &["unencrypted"]);
    }
    let url = "quorate://10.77.0.1?tls=off";
    run_by_default(&lab, 2, &["db", "list", "--url", url, "--token", &token]).assert(0, &["demo"]);
}

#[test]
fn request_runs_on_the_database_that_it_names_or_on_none() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--default-database", "demo"]));
    let node = &nodes[0];
    node.run_ok(&["db", "create", "tenant"]);
    node.run_ok(&["sql", "tenant", "CREATE TABLE t (id INTEGER PRIMARY KEY)"]);
    let url = format!("quorate://{}/demo", node.client().unwrap());
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url]);
    let sql = "INSERT INTO t DEFAULT VALUES";
    let pipeline = json!({ "requests": [{ "type": "execute", "stmt": { "sql": sql } }] });
    for address in [node.http().unwrap(), proxy.address.clone()] {
        for (path, namespace, status) in [
            ("/v2/pipeline", "tenant", 200),
            ("/db/tenant/v3/pipeline", "tenant", 200),
            ("/v2/pipeline", "nosuch", 404),
            ("/v2/pipeline", "", 404),
            ("/db/demo/v2/pipeline", "tenant", 400),
            ("/db/demo/execute", "tenant", 400),
            ("/db/demo/v2/pipeline?shard=other", "demo", 400),
        ] {
            let body = if path.ends_with("execute") { &json!({ "sql": sql }) } else { &pipeline };
            let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
            let agent = config.timeout_global(Some(RESPONSE_TIMEOUT)).build().new_agent();
            let request = agent.post(format!("http://{address}{path}"));
            let request = request.header("authorization", format!("Bearer {}", node.admin_token()));
            let response =
                lab.inside(1, || request.header("x-namespace", namespace).send_json(body));
            assert_eq!(response.unwrap().status(), status, "{address}{path} in '{namespace}'");
        }
    }
    let count = "SELECT format('<%d>', count(*)) FROM t";
    node.sql("tenant", count).assert(0, &["<4>"]);
    node.sql("demo", count).assert(0, &["<0>"]);
}

#[test]
fn setting_that_would_be_ignored_starts_and_creates_nothing() {
    let lab = Lab::loopback();
    let data = lab.path_string("unused");
    for (content, problem) in [
        ("<group><password>${group.password}</password></group>", "is undefined"),
        ("<group><password>$ENC{c2FsdA==:531:aHVzaA==}</password></group>", "encrypted"),
        ("<advanced-network enabled='true'><join/></advanced-network>", "to <network>"),
    ] {
        let file = lab.file("hazelcast.xml", &format!("<hazelcast>{content}</hazelcast>"));
        lab.run(1, &["start", "--data", &data, "--config", &file]).assert(2, &[problem]);
    }
    lab.run_with(1, &["start", "--data", &data], &[("QUORATE_BACKUP_URL", "/backups")], "")
        .assert(2, &["did you mean QUORATE_BACKUP_TO?"]);
    let nodes = with_database(&lab, 1);
    for (key, meant) in [("read_quorum", "readQuorum"), ("writequorum", "writeQuorum")] {
        let file = lab.file("db.json", &json!({ key: "all" }).to_string());
        lab.run(1, &["start", "--data", &data, "--db-config", &file]).assert(2, &[meant]);
        nodes[0].run(&["db", "create", "other", "--db-config", &file]).assert(2, &[meant]);
        nodes[0].run(&["db", "config", "demo", "--file", &file, "--yes"]).assert(2, &[meant]);
    }
    assert!(!lab.path("unused").exists() && !nodes[0].run_ok(&["db", "list"]).contains("other"));
}

#[test]
fn node_is_not_ready_until_its_expired_certificate_is_renewed() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let node = start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2021));
    node.run(&["status", "--wait", "0"]).assert(4, &["certificate has expired"]);
    authority.sign(&lab, "n1", &LOCAL_NAMES, 2099);
    node.send_sighup();
    node.run_ok(&["status", "--wait"]);
}
