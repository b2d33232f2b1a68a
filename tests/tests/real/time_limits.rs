//! Timeouts limit waiting, not work, at the owner, at a node that forwards and through the proxy.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_tests::{
    Lab, Node, Proxy, SETTLE_TIMEOUT, add_writer, await_copies_online, eventually, exchange, url,
    with_database_on,
};
use serde_json::{Value, json};

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

struct Cluster {
    proxy: Proxy,
    nodes: Vec<Node>,
    lab: Lab,
    bearer: String,
}

impl Cluster {
    fn start(statement_timeout: &str) -> Self {
        let (lab, [flag, seconds]) = (Lab::loopback(), ["--request-timeout", "3"]);
        let flags = [flag, seconds, "--statement-timeout", statement_timeout];
        let nodes = with_database_on(&lab, lab.nodes_with(2, flags));
        let bearer = format!("Bearer {}", add_writer(&nodes));
        await_copies_online(&nodes);
        // One attempt of the proxy lasts 3 s, and its reply must not race with the deadline.
        let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, ""), flag, "4"]);
        Self { proxy, nodes, lab, bearer }
    }

    fn addresses(&self) -> Vec<String> {
        let nodes = self.nodes.iter().map(|node| node.http().expect("an HTTP port"));
        nodes.chain([self.proxy.address.clone()]).collect()
    }

    /// Runs a script and returns its error code, or `ok`.
    fn run(&self, address: &str, script: &str) -> String {
        let body = pipeline(script);
        let post = || exchange(address, "POST", "/db/demo/v3/pipeline", &self.bearer, &body);
        let (_, response) = self.lab.inside(1, post).expect("a response");
        let response: Value = serde_json::from_str(&response).expect("JSON");
        let result = &response["results"][0];
        let code = result["error"]["code"].as_str().or(result["type"].as_str());
        code.map_or_else(|| response.to_string(), str::to_owned)
    }

    /// Sends a script without reading the response.
    fn send(&self, address: &str, script: &str) -> TcpStream {
        let (body, bearer) = (pipeline(script), &self.bearer);
        let mut socket = self.lab.inside(1, || TcpStream::connect(address)).expect("a connection");
        let head = format!(
            "POST /db/demo/v3/pipeline HTTP/1.1\r\nhost: localhost\r\nauthorization: {bearer}"
        );
        write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
            .expect("a request");
        socket
    }

    fn await_code(&self, address: &str, script: &str, expected: &str) {
        eventually(&format!("{script} gives {expected}"), SETTLE_TIMEOUT, || {
            let code = self.run(address, script);
            if code == expected { Ok(()) } else { Err(code) }
        });
    }
}

fn pipeline(script: &str) -> String {
    json!({ "requests": [{ "type": "sequence", "sql": script }, { "type": "close" }] }).to_string()
}

#[test]
fn statement_runs_until_the_statement_timeout() {
    let cluster = Cluster::start("5");
    let (addresses, write) = (cluster.addresses(), format!("INSERT INTO t (id) {ENDLESS}"));
    let cases = [(&addresses[0], &write[..]), (&addresses[1], &write), (&addresses[2], ENDLESS)];
    for (address, script) in cases {
        eventually("the statement reaches its own limit", SETTLE_TIMEOUT, || {
            let started = Instant::now();
            let code = cluster.run(address, script);
            let is_limit =
                code == "TRANSACTION_TIMEOUT" && started.elapsed() >= Duration::from_secs(5);
            if is_limit { Ok(()) } else { Err(code) }
        });
    }
}

#[test]
fn waiters_get_busy_until_the_client_of_an_endless_write_disconnects() {
    let cluster = Cluster::start("3600");
    let (addresses, write) = (cluster.addresses(), format!("INSERT INTO t (id) {ENDLESS}"));
    let in_transaction = format!("BEGIN; {write}");
    for (holder, waiter, script) in [(1, 2, &write), (2, 0, &in_transaction)] {
        let socket = cluster.send(&addresses[holder], script);
        cluster.await_code(&addresses[waiter], "DELETE FROM t", "SQLITE_BUSY");
        drop(socket);
        cluster.await_code(&addresses[waiter], "DELETE FROM t", "ok");
    }
}
