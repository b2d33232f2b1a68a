//! More databases in use than the limit on open files has room for.

use std::thread;

use quorate_tests::{CREATE_T, CheckOutput as _, Lab, SETTLE_TIMEOUT, await_rows};
use serde_json::json;

const DATABASES: usize = 75;
const THREADS: usize = 8;

#[test]
fn idle_copies_are_closed_when_descriptors_run_short() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(2);
    for node in &mut nodes {
        node.launcher = ["prlimit", "--nofile=256:256"].map(str::to_owned).into();
    }
    lab.start(&mut nodes);
    let for_all = |work: &(dyn Fn(&str) + Sync)| {
        thread::scope(|scope| {
            for first in 0..THREADS {
                let names = (first..DATABASES).step_by(THREADS).map(|number| format!("d{number}"));
                scope.spawn(move || names.for_each(|name| work(&name)));
            }
        });
    };
    for name in (0..DATABASES).map(|number| format!("d{number}")) {
        nodes[0].run_ok(&["db", "create", &name]);
        nodes[0].sql(&name, CREATE_T).assert(0, &[]);
    }
    let mut sqls = vec!["ALTER TABLE t ADD COLUMN c", "CREATE INDEX i ON t (c)"];
    sqls.extend(["INSERT INTO t (c) VALUES (1)"; 20]);
    let statements: Vec<_> = sqls.iter().map(|sql| json!({ "sql": sql })).collect();
    let body = json!({ "statements": statements });
    for_all(&|name| _ = nodes[0].post_ok(&format!("/db/{name}/execute"), &body).unwrap());
    let count = "SELECT count(*) FROM t";
    for_all(&|name| await_rows(&nodes, name, count, &json!([[20]]), SETTLE_TIMEOUT));

    // Opening all copies at once needs no more.
    nodes[1].restart();
    for_all(&|name| await_rows(&nodes, name, count, &json!([[20]]), SETTLE_TIMEOUT));
    for node in &nodes {
        let log = node.log();
        assert!(!log.contains("open file") && !log.contains("engine failed"), "{log}");
    }
}
