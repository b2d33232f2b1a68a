//! The native client protocol: server selection strategies, clients that stop reading, and TLS.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quorate_client::wire::{Hello, frame};
use quorate_client::{Client, Error, ReadConsistency};
use quorate_node::client::ToServer;
use quorate_node::sql::{Consistency, Op, Request, Statement, Statements};
use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, connect, eventually, peak_resident_kb,
    resident_kb, url, with_user,
};
use serde_json::json;

use super::tls::{Authority, LOCAL_NAMES, start_tls_node};

fn metrics(node: &Node) -> String {
    let (code, text) = node.get("/metrics").expect("a response");
    assert_eq!(code, 200, "{text}");
    text.as_str().expect("text").to_owned()
}

/// The number of requests that a node has served on its client port.
fn requests_served(node: &Node) -> u64 {
    let text = metrics(node);
    let line = text.lines().find(|line| line.starts_with("quorate_client_requests_total "));
    line.and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a number")
}

pub(super) fn request_counts(nodes: &[Node]) -> Vec<u64> {
    nodes.iter().map(requests_served).collect()
}

/// The number of requests that each node has served since the counts in `before`.
pub(super) fn request_counts_since(before: &[u64], nodes: &[Node]) -> Vec<u64> {
    request_counts(nodes).iter().zip(before).map(|(now, before)| now - before).collect()
}

/// Opens several `clients` in turn and runs `reads` queries on each. Returns how many each node
/// served.
fn count_reads_per_node(
    lab: &Lab,
    nodes: &[Node],
    url: &str,
    clients: u32,
    reads: u32,
) -> Vec<u64> {
    let before = request_counts(nodes);
    lab.run_async(1, async || {
        for _ in 0..clients {
            let client = connect(url).await;
            for _ in 0..reads {
                client.query("SELECT 1", ()).await.expect("the query succeeds");
            }
        }
    });
    request_counts_since(&before, nodes)
}

/// Waits until one client has used all nodes in `used`, then runs 60 queries. Returns how many
/// each node served.
fn count_round_robin_reads(lab: &Lab, nodes: &[Node], url: &str, used: Range<usize>) -> Vec<u64> {
    lab.run_async(1, async || {
        let (initial, started) = (request_counts(nodes), Instant::now());
        let client = connect(url).await;
        // The client connects to the servers gradually.
        while request_counts_since(&initial, nodes)[used.clone()].contains(&0) {
            let counts = request_counts_since(&initial, nodes);
            assert!(started.elapsed() < SETTLE_TIMEOUT, "{counts:?}");
            client.query("SELECT 1", ()).await.expect("the query succeeds");
        }
        let before = request_counts(nodes);
        for _ in 0..60 {
            client.query("SELECT 1", ()).await.expect("the query succeeds");
        }
        request_counts_since(&before, nodes)
    })
}

#[test]
fn strategies_distribute_requests_and_prefer_the_local_data_center() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url_with = |query: &str| url(&nodes, &format!("token={token}&{query}"));
    let sticky = count_reads_per_node(&lab, &nodes, &url_with("strategy=sticky"), 1, 60);
    let per_request =
        count_round_robin_reads(&lab, &nodes, &url_with("strategy=round-robin-request"), 0..3);
    println!("60 requests of one client: sticky {sticky:?}, round-robin-request {per_request:?}");
    assert_eq!(sticky.iter().filter(|count| **count == 60).count(), 1, "{sticky:?}");
    assert!(per_request.iter().all(|count| (15..=25).contains(count)), "{per_request:?}");
    let per_connect =
        count_reads_per_node(&lab, &nodes, &url_with("strategy=round-robin-connect"), 30, 2);
    println!("60 requests of 30 clients: round-robin-connect {per_connect:?}");
    assert!(per_connect.iter().all(|count| *count > 0), "{per_connect:?}");

    // Put n2 and n3 in the client's data center.
    let output = nodes[0].run(&["db", "config", "demo", "--json"]).assert(0, &[]);
    let view: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    let mut config = view["settings"].clone();
    config["zones"] = json!({
        "rome": { "servers": ["n1"] },
        "austin": { "servers": ["n2", "n3"] },
    });
    let file = lab.file("centers.json", &config.to_string());
    nodes[0].run_ok(&["db", "config", "demo", "--file", &file, "--yes"]);
    let from_rome = |query: &str| url([&nodes[0]], &format!("token={token}&{query}"));
    let austin_url = from_rome("data-center=austin&strategy=round-robin-request");
    // The seed is in another data center. The client discovers its local servers and switches to
    // them.
    let counts = count_round_robin_reads(&lab, &nodes, &austin_url, 1..3);
    println!("60 requests from the data center of n2 and n3: {counts:?}");
    assert_eq!(counts[0], 0, "{counts:?}");
    assert!(counts[1] >= 20 && counts[2] >= 20, "{counts:?}");
    // When one local server fails, the client uses the other.
    lab.run_async(1, async || {
        let client = connect(&austin_url).await.timeout(SETTLE_TIMEOUT);
        client.query("SELECT 1", ()).await.expect("the query succeeds");
        nodes[1].kill();
        // The client may use n1 until it has connected to n3.
        let (initial, started) = (requests_served(&nodes[2]), Instant::now());
        while requests_served(&nodes[2]) == initial {
            let server = client.view().current_server;
            assert!(started.elapsed() < SETTLE_TIMEOUT, "the client still uses {server:?}");
            client.query("SELECT 1", ()).await.expect("the query succeeds");
        }
        let before = requests_served(&nodes[0]);
        for _ in 0..30 {
            client.query("SELECT 1", ()).await.expect("n3 responds");
        }
        assert_eq!(requests_served(&nodes[0]), before);
    });
    // Without a local server the client uses a remote one, and switches back when one returns.
    nodes[2].kill();
    lab.run_async(1, async || {
        let client = connect(&austin_url).await.timeout(SETTLE_TIMEOUT);
        let local = client.read_consistency(ReadConsistency::Local);
        local.query("SELECT 1", ()).await.expect("n1 responds");
        nodes[1].start();
        eventually("n2 is up", SETTLE_TIMEOUT, || nodes[1].run(&["status"]).check(0, &[]));
        let started = Instant::now();
        while requests_served(&nodes[1]) == 0 {
            let server = local.view().current_server;
            assert!(started.elapsed() < SETTLE_TIMEOUT, "the client still uses {server:?}");
            local.query("SELECT 1", ()).await.expect("the query succeeds");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!("the client returned to its data center {:?} after n2 came up", started.elapsed());
    });
}

#[test]
fn client_that_never_reads_is_disconnected_with_bounded_memory() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let address = nodes[0].client().expect("a client address");
    let before = resident_kb(nodes[0].id());
    lab.inside(1, || {
        let mut stream = TcpStream::connect(&address).expect("a connection");
        stream.set_write_timeout(Some(Duration::from_secs(2))).expect("the timeout is set");
        let mut out = BytesMut::new();
        frame(&Hello::new(Some(token.clone())), &mut out);
        // Each response is about 1 MB, so together they exceed the bound below.
        let big = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                   SELECT hex(randomblob(500)) FROM n";
        let statements = vec![Statement::new(big)];
        for id in 0..1000 {
            let request = Request {
                database: "demo".to_owned(),
                shard: None,
                transaction: Statements::new(statements.clone()),
                op: Op::Read(Consistency::Local),
                timeout: Duration::from_secs(60),
            };
            frame(&ToServer::Sql { id, request }, &mut out);
        }
        // The node applies backpressure, so this write may time out.
        let _ = stream.write_all(&out);
        stream.set_read_timeout(Some(SETTLE_TIMEOUT)).expect("the timeout is set");
        stream.peek(&mut [0]).expect("the node greets the client");
        eventually("the client is disconnected", Duration::from_secs(120), || {
            // Other clients are still served.
            nodes[0].run_ok(&["sql", "demo", "SELECT 1"]);
            let is_gone = metrics(&nodes[0]).contains("quorate_clients 0");
            is_gone.then_some(()).ok_or_else(|| "it is connected".to_owned())
        });
        // Up to 256 MiB of responses wait for a client, depending on how fast they are produced.
        let growth_mib = peak_resident_kb(nodes[0].id()).saturating_sub(before) / 1024;
        println!("memory grew by {growth_mib} MiB");
        assert!(growth_mib < 512, "memory grew by {growth_mib} MiB");
        let mut rest = Vec::new();
        // The responses already sent arrive, followed by the end of the stream.
        let result = stream.read_to_end(&mut rest);
        assert!(rest.len() > 1024, "{result:?}");
        assert!(rest.len() < 64 * 1024 * 1024, "{} bytes", rest.len());
    });
}

#[test]
fn client_uses_tls_and_reports_tls_mismatches() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "authority");
    let pair = authority.sign(&lab, "node", &LOCAL_NAMES, 2099);
    let other_authority = Authority::new(&lab, "stranger");
    let nodes = [start_tls_node(&lab, &pair)];
    nodes[0].run_ok(&["db", "create", "demo"]);
    let token = nodes[0].admin_token();
    let plain = format!("timeout-ms=4000&token={token}");
    let tls_url = |ca: &str| url(&nodes, &format!("{plain}&tls=on&tls-ca={ca}"));
    lab.run_async(1, async || {
        let client =
            Client::connect(&tls_url(&authority.file)).await.expect("the certificate is trusted");
        client.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)", ()).await.expect("done");
        let untrusted = Client::connect(&tls_url(&other_authority.file))
            .await
            .expect_err("the certificate is untrusted");
        assert!(untrusted.to_string().contains("certificate"), "{untrusted}");
        let refused =
            Client::connect(&url(&nodes, &plain)).await.expect_err("a plaintext client fails");
        assert!(refused.to_string().contains("tls"), "the error must suggest TLS: {refused}");
        let rows = client.query("SELECT count(*) FROM t", ()).await;
        assert!(matches!(rows, Ok(_) | Err(Error::TimedOut { .. })), "the node must keep serving");
    });
}
