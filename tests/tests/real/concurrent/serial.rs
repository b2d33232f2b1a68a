//! Random transactions under faults equal a serial replay. `serial.py` runs and checks them, because
//! this binary links the server's patched SQLite.

use std::path::Path;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, Proxy, SETTLE_TIMEOUT, add_writer, await_copies_online,
    await_verified, eventually, with_database_on,
};

use super::{COMMITS, await_total, total};
use crate::proxy::{owner, seed_url};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/concurrent/serial.py");
/// The host of the clients and the proxy.
const CLIENTS: usize = 1;

/// Waits until more transactions have committed at `nodes` without the write lock.
#[track_caller]
fn await_concurrent_commits(nodes: &[Node]) {
    await_total(nodes, COMMITS, total(nodes, COMMITS) + 30);
}

#[test]
fn random_transactions_under_kills_and_partitions_equal_a_serial_replay() {
    let lab = Lab::bridged(4);
    let node = |host| {
        let [http, client] = [2480, 2424].map(|port| format!("10.77.0.{host}:{port}"));
        lab.node(host).with(["--http", &http, "--client", &client])
    };
    let mut nodes = with_database_on(&lab, (2..=4).map(node).collect());
    let token = add_writer(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let mut command = lab.program_command(CLIENTS, Path::new("python3"));
    command.args([SCRIPT, &token, &proxy.address]);
    command.args(nodes.iter().map(|node| node.http().expect("an address")));
    let clients = Piped::start(command);

    let rounds =
        std::env::var("QUORATE_SERIAL_ROUNDS").map_or(4, |it| it.parse().expect("a count"));
    for round in 0..rounds {
        await_concurrent_commits(&nodes);
        let name = owner(&mut nodes).name.clone();
        nodes.sort_by_key(|node| node.name != name);
        let host = name[1..].parse().expect("a host");
        match round % 4 {
            1 => lab.partition(&[host]),
            // The clients keep sending transactions to an owner that cannot commit them.
            3 => lab.partition(&[host, CLIENTS]),
            _ => nodes[0].kill(),
        }
        if round % 4 == 3 {
            eventually("the majority accepts writes", 2 * SETTLE_TIMEOUT, || {
                nodes[1].execute("demo", "INSERT INTO t VALUES (NULL, 0, 0)")
            });
        } else {
            await_concurrent_commits(&nodes[1..]);
        }
        lab.heal();
        crate::databases::restart_killed(&mut nodes);
        lab.await_cluster(&nodes);
        await_copies_online(&nodes);
    }
    await_concurrent_commits(&nodes);
    println!("{}", clients.finish().assert(0, &["'committed'", "'conflict'"]));
    await_verified(&nodes[0], "demo");
}
