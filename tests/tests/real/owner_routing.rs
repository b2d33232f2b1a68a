//! Native clients send their requests to the shard's owner, if they can reach it safely.

use std::time::Instant;

use quorate_client::{Client, ReadConsistency};
use quorate_tests::faults::prefer_owner;
use quorate_tests::{
    CREATE_T, CheckOutput as _, Lab, Node, Piped, SETTLE_TIMEOUT, add_writer, await_listed_online,
    client_library, connect, eventually, url, with_database, with_database_on, with_user,
};

use super::client_strategies::{request_counts, request_counts_since};
use super::tls::{Authority, LOCAL_NAMES};

const ROUNDS: u64 = 10;

async fn write_and_read(client: &Client) {
    for _ in 0..ROUNDS {
        client.execute("INSERT INTO t VALUES (NULL, 0, 0)", ()).await.expect("the write succeeds");
        client.query("SELECT count(*) FROM t", ()).await.expect("the read succeeds");
    }
}

/// Waits until `nodes[index]` gets all of the client's requests.
async fn await_only_server(client: &Client, nodes: &[Node], index: usize) {
    let started = Instant::now();
    loop {
        let before = request_counts(nodes);
        write_and_read(client).await;
        let counts = request_counts_since(&before, nodes);
        if counts[index] == counts.iter().sum::<u64>() {
            return;
        }
        assert!(started.elapsed() < 2 * SETTLE_TIMEOUT, "{counts:?}");
    }
}

#[test]
fn requests_follow_the_owner_and_local_reads_stay() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    prefer_owner(&lab, &nodes, 1);
    let url = url(&nodes[..1], &format!("token={token}&timeout-ms=60000"));
    lab.run_async(1, async || {
        let client = connect(&url).await;
        await_only_server(&client, &nodes, 1).await;
        let before = request_counts(&nodes);
        let local = client.read_consistency(ReadConsistency::Local);
        local.query("SELECT 1", ()).await.unwrap();
        assert_eq!(request_counts_since(&before, &nodes), [1, 0, 0]);

        prefer_owner(&lab, &nodes, 2);
        await_only_server(&client, &nodes, 2).await;

        let count = async || client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await;
        let rows = count().await.unwrap().0;
        let mut transaction = client.begin().await.unwrap();
        transaction.execute("INSERT INTO t VALUES (NULL, 0, 0)", ()).await.unwrap();
        nodes[2].kill();
        transaction.commit().await.unwrap();
        assert_eq!(count().await.unwrap().0, rows + 1);
    });
}

/// Runs a transaction of seven statements for each line of its input.
const TRANSACTIONS: &str = r#"
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=60)
for line in sys.stdin:
    db.execute("BEGIN IMMEDIATE")
    for id in range(3):
        db.execute("SELECT * FROM t WHERE id = ?", (id,)).fetchone()
    db.execute("UPDATE t SET number = number + 1 WHERE id = ?", (1,))
    db.execute("INSERT INTO t VALUES (NULL, ?, 0) RETURNING id", (1,)).fetchone()
    db.commit()
    print("done", flush=True)
"#;

#[test]
fn library_sends_one_request_per_statement_to_the_owner() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    prefer_owner(&lab, &nodes, 1);
    client_library();
    // The admin token of one node leads to an owner on the same host.
    let (url, data) = (url(&nodes[..1], ""), nodes[0].data_dir());
    let file = lab.file("demo.quorate", &format!("url = {url}\ntoken-file = {data}/admin.token"));
    let command = lab.command(1, &["run", "--", "/usr/bin/python3", "-c", TRANSACTIONS, &file]);
    let mut program = Piped::start(command);
    eventually("a transaction takes seven requests to the owner", SETTLE_TIMEOUT, || {
        let before = request_counts(&nodes);
        program.send_and_await("", |line| line.trim() == "done");
        let counts = request_counts_since(&before, &nodes);
        if counts == [0, 7, 0] { Ok(()) } else { Err(format!("{counts:?}")) }
    });
}

#[test]
fn owner_on_another_host_is_used_only_if_the_url_and_the_network_allow_it() {
    let lab = Lab::bridged(4);
    let mut nodes = with_database_on(&lab, lab.nodes_with(3, ["--client", "0.0.0.0:2424"]));
    let token = add_writer(&nodes);
    prefer_owner(&lab, &nodes, 1);
    let url = |host: &str| {
        let tls = if host == "127.0.0.1" { "" } else { "&tls=off" };
        format!("quorate://{host}/demo?token={token}&timeout-ms=60000{tls}")
    };
    let stays_at_first_node = async |client: &Client| {
        let before = request_counts(&nodes);
        write_and_read(client).await;
        assert_eq!(request_counts_since(&before, &nodes)[1..], [0, 0]);
        assert_eq!(client.view().connection_errors(), "");
    };
    // Packets from host 4 to the owner vanish.
    lab.ip(4, "neigh replace 10.77.0.2 lladdr 02:00:00:00:00:99 dev eth0");
    lab.run_async(4, async || stays_at_first_node(&connect(&url("10.77.0.1")).await).await);
    lab.run_async(1, async || stays_at_first_node(&connect(&url("127.0.0.1")).await).await);
    lab.run_async(1, async || {
        await_only_server(&connect(&url("10.77.0.1")).await, &nodes, 1).await;
    });

    // Failover follows the same rule.
    lab.run_async(1, async || {
        let client = connect(&url("127.0.0.1")).await;
        write_and_read(&client).await;
        nodes[0].kill();
        let mut view = client.watch();
        let explains = view.wait_for(|view| {
            view.connection_errors().matches("cross the network unencrypted").count() == 2
        });
        let view = tokio::time::timeout(SETTLE_TIMEOUT, explains).await.unwrap().unwrap();
        assert_eq!(view.current_server, None);
    });
}

#[test]
fn owner_with_an_untrusted_certificate_causes_no_error() {
    let lab = Lab::loopback();
    let authorities = ["first", "second"].map(|name| Authority::new(&lab, name));
    let node = |(number, authority): (usize, &Authority)| {
        let pair = authority.sign(&lab, &format!("n{number}"), &LOCAL_NAMES, 2099);
        let mut node =
            lab.node(number).with(["--tls-cert", &pair.certificate, "--tls-key", &pair.key]);
        node.start();
        eventually("the node has joined", SETTLE_TIMEOUT, || {
            node.run(&["status"]).check(0, &["coordinator", "n1"])
        });
        node
    };
    let nodes = Vec::from_iter((1..).zip(&authorities).map(node));
    nodes[0].run_ok(&["db", "create", "demo"]);
    await_listed_online(&nodes[0], 2, SETTLE_TIMEOUT);
    nodes[0].sql("demo", CREATE_T).assert(0, &[]);
    let token = add_writer(&nodes);
    // One of the two clients starts at the follower.
    for (node, authority) in nodes.iter().zip(&authorities) {
        let url = url([node], &format!("token={token}&timeout-ms=60000&tls-ca={}", authority.file));
        lab.run_async(1, async || {
            let client = connect(&url).await;
            write_and_read(&client).await;
            let view = client.view();
            assert_eq!(view.layout.name_of(view.current_server.unwrap()), node.name);
            assert_eq!(view.connection_errors(), "");
        });
    }
}
