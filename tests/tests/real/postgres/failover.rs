//! The examples for Java and Go while servers fail, and URLs with several hosts.

use std::time::Duration;

use quorate_tests::{Process, await_copies_online, eventually};
use serde_json::json;

use super::raw::Raw;
use super::{PROXY_PORT, Site, node_port};
use crate::continuous_backup::owner;

const KILLS: usize = 10;
const STOCK: usize = 1_000_000_000;
const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn java_and_go_place_each_order_once_during_ten_kills_of_the_owner() {
    let mut site = Site::start(3);
    let setup = format!(
        "psql -f $ROOT/examples/shop.sql -c 'UPDATE stock SET count = {STOCK}'
         javac -Xlint:all,-path -Werror -d . $ROOT/examples/java/Orders.java
         cp $ROOT/examples/go/orders.go .; go vet orders.go; test -z \"$(gofmt -l orders.go)\"; go build orders.go"
    );
    site.run(PROXY_PORT, &setup);
    let mut programs = [
        ("java", "DATABASE_URL=jdbc:postgresql://$PGHOST:$PGPORT/demo QUORATE_TOKEN=$PGPASSWORD exec java -cp $CLASSPATH:. Orders"),
        ("go", "DATABASE_URL=postgresql://app:$PGPASSWORD@$PGHOST:$PGPORT/demo exec ./orders"),
    ]
    .map(|(name, script)| {
        let log = site.lab.path(&format!("{name}.log"));
        (Process::spawn_logged(&mut site.script(PROXY_PORT, script), &log), log)
    });
    let output = |log: &_| std::fs::read_to_string(log).expect("a log");
    for round in 0..=KILLS {
        for (program, log) in &mut programs {
            let before = output(log).lines().count();
            eventually("orders are placed", TIMEOUT, || {
                assert_eq!(program.child.try_wait().unwrap(), None);
                (output(log).lines().count() > before + 20).then_some(()).ok_or_else(String::new)
            });
        }
        if round < KILLS {
            let owner = owner(&site.nodes);
            site.nodes[owner].kill();
            site.run(PROXY_PORT, "psql -c 'UPDATE stock SET count = count'");
            site.nodes[owner].start();
            site.lab.await_cluster(&site.nodes);
            await_copies_online(&site.nodes);
        }
    }
    let sell_out = "psql -qAtc 'SELECT count FROM stock; UPDATE stock SET count = 0'";
    let left: usize = site.run(PROXY_PORT, sell_out).trim().parse().expect("a count");
    let mut placed = Vec::new();
    for (program, log) in &mut programs {
        assert!(program.await_exit(TIMEOUT).success());
        let id = |line: &str| line.strip_prefix("order ").expect(line).parse::<usize>().unwrap();
        placed.extend(output(log).lines().map(id));
    }
    placed.sort_unstable();
    assert!(placed.iter().copied().eq(1..=STOCK - left), "{} orders, {left} left", placed.len());
    for node in &site.nodes {
        assert_eq!(
            node.query("demo", "SELECT count(*) FROM orders"),
            Ok(vec![json!([placed.len()])])
        );
    }
}

#[test]
fn url_with_several_hosts_passes_over_dead_and_isolated_nodes() {
    let mut site = Site::start(3);
    let first = owner(&site.nodes);
    let order = [first, (first + 1) % 3, (first + 2) % 3];
    let hosts = order.map(|it| format!("127.0.0.1:{}", node_port(it))).join(",");
    let insert = format!(
        "psql 'postgresql://{hosts}/demo?target_session_attrs=read-write' -c 'INSERT INTO t DEFAULT VALUES'"
    );
    site.run(PROXY_PORT, &insert);

    // A transaction at a node does not outlive the owner, and says that it may be repeated.
    let mut open = Raw::connect(&site, node_port(order[1]));
    assert_eq!(open.query("BEGIN; INSERT INTO t DEFAULT VALUES"), "C BEGIN|C INSERT 0 1|Z T");
    site.nodes[first].kill();
    eventually("the next host serves", TIMEOUT, || {
        let output = site.script(PROXY_PORT, &insert).output().expect("bash runs");
        output.status.success().then_some(()).ok_or(format!("{output:?}"))
    });
    assert_eq!(open.query("INSERT INTO t DEFAULT VALUES"), "E 40001|Z E");

    site.nodes[order[1]].kill();
    eventually("the last node refuses", TIMEOUT, || {
        let answer = Raw::open(&site.lab, node_port(order[2])).log_in("app", "demo", &site.token);
        if answer == "E 57P03" { Ok(()) } else { Err(answer) }
    });
}
