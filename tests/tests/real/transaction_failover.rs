//! Interactive transactions of a real driver see no errors through `quorate proxy` while nodes stop
//! or crash. Requires npm.

use std::collections::BTreeMap;
use std::process::Stdio;

use quorate_client::ReadConsistency;
use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    Lab, Node, Proxy, SETTLE_TIMEOUT, await_copies_online, await_exact_ids, connect, eventually,
    ids, url, with_user,
};
use serde_json::{Value, json};

use super::proxy::{owner, seed_url};

/// Waits until `node` has applied some more transactions.
fn await_progress(node: &Node) {
    let count = || ids(node).map(|ids| ids.len());
    let before = eventually("the table is readable", SETTLE_TIMEOUT, count);
    eventually("more transactions commit", SETTLE_TIMEOUT, || match count()? {
        now if now >= before + 5 => Ok(()),
        now => Err(format!("{now} rows")),
    });
}

/// Runs `transactions.mjs` on `rows` during three rounds of `disrupt`. Checks that it sees no
/// error, and that exactly its committed transactions were applied.
fn run_transactions_during(rows: &str, disrupt: impl Fn(&mut [Node], usize)) {
    let (program, script) = script(Language::JavaScript, "transactions.mjs");
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let mut command = lab.program_command(1, &program);
    command.arg(script).args([&format!("http://{}/db/demo/", proxy.address), &token, rows]);
    let mut driver =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("node runs");
    for round in 0..3 {
        await_progress(&nodes[0]);
        disrupt(&mut nodes, round);
        lab.await_cluster(&nodes);
        await_copies_online(&nodes);
    }
    await_progress(&nodes[0]);
    drop(driver.stdin.take());
    let output = driver.wait_with_output().expect("the driver exits");
    let report: Value = serde_json::from_slice(&output.stdout).expect("a JSON report");
    assert_eq!(report["errors"], json!([]), "{}", proxy.log());
    assert_ne!(report["reads"], 0);

    let committed: Vec<(i64, i64, i64)> =
        serde_json::from_value(report["committed"].clone()).expect("rows");
    let mut counts = BTreeMap::new();
    for (id, counter, value) in &committed {
        let count = counts.entry(*counter).or_insert(0);
        *count += 1;
        assert_eq!(value, count, "row {id} must continue counter {counter}");
    }
    await_exact_ids(&nodes, &committed.iter().map(|(id, ..)| *id).collect());
    let url = url(&nodes, &format!("token={token}"));
    lab.run_async(1, async || {
        let client = connect(&url).await.read_consistency(ReadConsistency::Linearizable);
        let stored = client.fetch::<(i64, i64, i64)>("SELECT * FROM t ORDER BY id", ()).await;
        assert_eq!(stored.expect("the rows are read"), committed);
        let stored = client.fetch::<(i64, i64)>("SELECT * FROM counters WHERE value > 0", ()).await;
        assert_eq!(BTreeMap::from_iter(stored.expect("the rows are read")), counts);
    });
}

#[test]
fn rolling_restart_causes_no_errors_in_contended_transactions() {
    run_transactions_during("shared", |nodes, round| {
        assert_eq!(nodes[round].stop(), 0);
        nodes[round].start();
    });
}

fn kill_the_owner(nodes: &mut [Node], _round: usize) {
    let killed = owner(nodes);
    killed.kill();
    let name = killed.name.clone();
    await_progress(nodes.iter().find(|node| node.name != name).expect("a survivor"));
    nodes.iter_mut().filter(|node| node.name == name).for_each(Node::start);
}

#[test]
fn killing_the_owner_causes_no_errors_in_transactions_on_disjoint_rows() {
    run_transactions_during("disjoint", kill_the_owner);
}

#[test]
fn killing_the_owner_causes_no_errors_in_transactions_that_hand_the_lock_on() {
    run_transactions_during("rapid", kill_the_owner);
}
