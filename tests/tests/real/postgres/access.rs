//! Users, TLS, metrics, and clients at the wrong port.

use quorate_tests::{
    CheckOutput as _, Lab, RESPONSE_TIMEOUT, SETTLE_TIMEOUT, add_user_with_token, add_writer,
    eventually, with_database_on,
};

use super::raw::Raw;
use super::{PROXY_PORT, Site, node_port};
use crate::tls::Authority;

/// The first host of a bridged lab.
const HOST: &str = "10.77.0.1";

#[test]
fn users_have_the_rights_that_they_have_elsewhere() {
    let site = Site::start(1);
    let node = &site.nodes[0];
    let reader = add_user_with_token(node, "viewer", "reader");
    for port in site.ports() {
        let log_in =
            |database, password| Raw::open(&site.lab, port).log_in("app", database, password);
        assert_eq!(log_in("demo", "wrong"), "E 28P01");
        assert_eq!(log_in("demo", ""), "E 28P01");
        assert_eq!(log_in("typo", &site.token), "E 3D000");
        assert_eq!(log_in("demo/main", &site.token), "Z I");

        let mut viewer = Raw::open(&site.lab, port);
        assert_eq!(viewer.log_in("viewer", "demo", &reader), "Z I");
        assert_eq!(viewer.query("DELETE FROM t"), "E 42501|Z I");
        assert_eq!(viewer.query("BEGIN; SELECT 1 AS n"), "C BEGIN|T n:20|D 1|C SELECT 1|Z T");
        assert_eq!(viewer.query("DELETE FROM t"), "E 25006|Z E");
    }

    let connections = Vec::from_iter(site.ports().map(|port| Raw::connect(&site, port)));
    node.run_ok(&["user", "drop", "app"]);
    for mut raw in connections {
        let answer = raw.query("DELETE FROM t");
        assert!(["E 28000", "E 42501|Z I"].contains(&answer.as_str()), "{answer} {}", raw.error);
    }

    node.run_with(
        &["user", "add", "ada", "--role", "writer", "--password-stdin"],
        &[],
        "a long password\n",
    )
    .assert(0, &[]);
    let mut ada = Raw::open(&site.lab, node_port(0));
    assert_eq!(ada.log_in("ada", "demo", "a long password"), "Z I");
    assert_eq!(
        Raw::open(&site.lab, node_port(0)).log_in("root", "demo", "a long password"),
        "E 28P01"
    );
    assert_eq!(
        Raw::open(&site.lab, PROXY_PORT).log_in("ada", "demo", "a long password"),
        "E 28P01"
    );
    let request =
        format!("GET /metrics HTTP/1.0\r\nauthorization: Bearer {}\r\n\r\n", node.admin_token());
    eventually("one client is counted", SETTLE_TIMEOUT, || {
        (0, node.exchange(request.as_bytes(), RESPONSE_TIMEOUT)?)
            .check(0, &["quorate_postgres_clients 1\n"])
    });
}

#[test]
fn other_hosts_are_asked_for_a_password_only_over_tls() {
    let lab = Lab::bridged(2);
    let open = ["start", "--data", &lab.path_string("refused"), "--postgres", ":5432"];
    let (code, _, output) = lab.run_with(
        1,
        &open,
        &[("QUORATE_ALLOW_PLAINTEXT", "false"), ("HOME", &lab.path_string(""))],
        "",
    );
    assert!(code != 0 && output.contains("--allow-plaintext"), "{output}");

    let authority = Authority::new(&lab, "ca");
    let pair = authority.sign(&lab, "n1", &["localhost", "127.0.0.1", HOST], 2099);
    let mut node = lab.node(1).with([
        "--postgres",
        ":5432",
        "--tls-cert",
        &pair.certificate,
        "--tls-key",
        &pair.key,
    ]);
    node.start();
    eventually("the node is up", SETTLE_TIMEOUT, || {
        node.run(&["db", "create", "demo"]).check(0, &[])
    });
    let psql = |host: usize, options: &str| {
        let target = format!("host={HOST} dbname=demo user=app {options}");
        lab.run_program(host, "psql".as_ref(), &[&target, "--no-password", "-Atc", "SELECT 6 * 7"])
    };
    let verified = format!("sslmode=verify-full sslrootcert={}", authority.file);
    // Without users, only the node's own machine is admitted.
    let admin = format!("password={}", node.admin_token());
    psql(1, &format!("sslmode=disable {admin}")).assert(0, &["42"]);
    psql(1, "password=guess").assert(2, &["admin token"]);
    psql(2, &format!("{verified} {admin}")).assert(2, &["FATAL"]);

    let token = add_writer(std::slice::from_ref(&node));
    psql(2, &format!("{verified} password={token}")).assert(0, &["42"]);
    psql(2, &verified).assert(2, &["no password supplied"]);
    psql(2, "sslmode=disable").assert(2, &["requires TLS"]);
}

#[test]
fn psql_is_turned_away_from_the_other_ports() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes(1));
    let (http, client) = (nodes[0].http().unwrap(), nodes[0].client().unwrap());
    for (address, message) in
        [(&*http, "--postgres"), (&client, "--postgres"), ("127.0.0.1:2434", "closed")]
    {
        for mode in ["prefer", "disable"] {
            let target = format!("postgresql://{address}/demo?sslmode={mode}&connect_timeout=5");
            lab.run_program(1, "psql".as_ref(), &[&target, "-c", "SELECT 1"]).assert(2, &[message]);
        }
    }
}
