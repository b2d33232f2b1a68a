//! etcd with default settings.

use std::time::Duration;

use quorate_tests::{Lab, eventually};
use serde_json::{Value, json};

use super::process::{Servers, ip};
use super::{Cluster, STARTUP_TIMEOUT};
use crate::block_on;
use crate::writers::{Error, Grpc, Writer};

pub(super) const PROGRAM: &str = "etcd";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

pub(super) struct Etcd(Servers);

impl Etcd {
    pub(super) fn start(lab: &Lab) -> Self {
        let url = |server, port| format!("http://{}:{port}", ip(server));
        let members = [0, 1, 2].map(|n| format!("n{n}={}", url(n, PEER_PORT))).join(",");
        let mut servers = Servers::default();
        for server in 0..3 {
            let (client, peer) = (url(server, CLIENT_PORT), url(server, PEER_PORT));
            let args = format!(
                "--name n{server} --data-dir n{server} --logger zap
                 --listen-client-urls {client} --advertise-client-urls {client}
                 --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}
                 --initial-cluster {members} --initial-cluster-state new"
            );
            servers.start(lab, PROGRAM, &args);
        }
        let cluster = Self(servers);
        cluster.leader();
        cluster
    }
}

/// Calls `method` through the JSON gateway of `server`.
fn call(server: usize, method: &str, body: &Value) -> Result<Value, ureq::Error> {
    let request = ureq::post(format!("http://{}:{CLIENT_PORT}/v3/{method}", ip(server)));
    let request = request.config().timeout_global(Some(Duration::from_secs(2))).proxy(None).build();
    request.send_json(body)?.body_mut().read_json()
}

impl Cluster for Etcd {
    fn pids(&self) -> Vec<u32> {
        self.0.pids()
    }

    fn leader(&self) -> usize {
        eventually("etcd elects a leader", STARTUP_TIMEOUT, || {
            let all = (0..3).map(|server| call(server, "maintenance/status", &json!({})));
            let all = all.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
            let leads =
                |s: &Value| s["leader"].is_string() && s["leader"] == s["header"]["member_id"];
            all.iter().position(leads).ok_or_else(|| format!("{all:?}"))
        })
    }

    fn writer(&self, server: usize) -> Result<Writer, Error> {
        block_on(Grpc::connect(&format!("{}:{CLIENT_PORT}", ip(server)))).map(Writer::Etcd)
    }

    fn rows(&self, server: usize) -> Result<u64, Error> {
        // The range from "\0" to "\0", in Base64, selects all keys.
        let range = json!({ "key": "AA==", "range_end": "AA==", "count_only": true });
        Ok(call(server, "kv/range", &range)?["count"].as_str().ok_or("no count")?.parse()?)
    }

    fn kill(&mut self, server: usize) {
        self.0.kill(server);
    }
}
