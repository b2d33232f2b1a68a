//! The behaviour tested in `streams`, through `@libsql/client`. Requires npm.

use quorate_tests::CheckOutput as _;
use quorate_tests::drivers::{Language, script};

use super::streams::Cluster;

#[test]
fn libsql_client_gets_counters_snapshots_and_open_transactions() {
    let (program, script) = script(Language::JavaScript, "streams.mjs");
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    let mut args = vec![script.to_str().unwrap(), &cluster.writer];
    args.extend(addresses.iter().map(String::as_str));
    cluster.lab.run_program(1, &program, &args).assert(0, &["all done"]);
}

#[test]
fn drivers_get_deferred_transactions_savepoints_and_primary_error_codes() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    for (language, name) in
        [(Language::JavaScript, "locking.mjs"), (Language::Python, "savepoint.py")]
    {
        let (program, script) = script(language, name);
        // The node without a copy, and the proxy.
        let args = [script.to_str().unwrap(), &cluster.writer, &addresses[2], &addresses[3]];
        cluster.lab.run_program(1, &program, &args).assert(0, &["all done"]);
    }
}

#[test]
fn plain_begin_takes_the_lock_for_writers_and_not_for_known_readers() {
    let (program, script) = script(Language::JavaScript, "predictions.mjs");
    let cluster = Cluster::start_with(["--idle-lock-timeout=1200", "--request-timeout=30"]);
    let addresses = cluster.addresses();
    let args = [script.to_str().unwrap(), &cluster.writer, &addresses[2], &addresses[3]];
    cluster.lab.run_program(1, &program, &args).assert(0, &["all done"]);
}

#[test]
fn repeating_a_failed_commit_fails_in_the_python_drivers() {
    let (program, script) = script(Language::Python, "failed_commit.py");
    let cluster = Cluster::start();
    cluster.nodes[0].run_ok(&["db", "config", "demo", "--concurrent-transactions", "on", "--yes"]);
    let addresses = cluster.addresses();
    let args = [script.to_str().unwrap(), &cluster.writer, &addresses[2], &addresses[3]];
    cluster.lab.run_program(1, &program, &args).assert(0, &["all done"]);
}
