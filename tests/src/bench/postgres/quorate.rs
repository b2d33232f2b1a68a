//! Three Quorate nodes with default settings.

use std::net::SocketAddr;
use std::process::Command;

use quorate_tests::{Lab, Node, Proxy};

use super::measurement::Measurement;
use super::relay::Relay;
use super::workload::{self, Workload};
use super::{Deployment, Load, Variant, hrana, pgbench, postgresql};
use crate::cluster::Quorate;
use crate::large::terms;

/// Three nodes that also have a port for PostgreSQL's drivers.
pub(super) fn nodes_for_drivers(lab: &Lab) -> Vec<Node> {
    lab.nodes_with(3, ["--postgres", "127.0.0.1:0"])
}

/// One of PostgreSQL's programs, connected to the database `bench` at `node`.
pub(super) fn client(name: &str, node: &Node) -> Command {
    let address: SocketAddr = node.postgres().expect("a port").parse().expect("an address");
    let mut command = Command::new(postgresql::program(name));
    command.env("PGHOST", address.ip().to_string()).env("PGPORT", address.port().to_string());
    command.env("PGUSER", "bench").env("PGPASSWORD", node.admin_token()).env("PGDATABASE", "bench");
    command
}

pub(super) struct Cluster<'a> {
    lab: &'a Lab,
    quorate: Quorate,
    _relays: Vec<Relay>,
}

impl<'a> Cluster<'a> {
    /// Starts and loads the cluster. If `delayed`, the nodes reach each other through relays.
    pub(super) fn start(lab: &'a Lab, mut nodes: Vec<Node>, delayed: bool) -> Self {
        let mut relays = Vec::new();
        if delayed {
            for (node, port) in nodes.iter_mut().zip(2434..) {
                let relay = Relay::start(SocketAddr::from(([127, 0, 0, 1], port)));
                node.flags.push(format!("--port={port}"));
                node.flags.push(format!("--advertise={}", relay.address));
                relays.push(relay);
            }
            // Multicast discovery would reveal the direct addresses.
            let seeds = Vec::from_iter(relays.iter().map(|relay| relay.address.to_string()));
            for node in &mut nodes {
                node.flags.push(format!("--join={}", seeds.join(",")));
            }
        }
        let quorate = Quorate::start_with(lab, nodes);
        let owner = &quorate.nodes[quorate.leader()];
        for sql in workload::sqlite_setup() {
            owner.execute("bench", &sql).expect("load the tables");
        }
        let cluster = Self { lab, quorate, _relays: relays };
        cluster.await_row(workload::CHECK_BALANCES, &workload::BALANCED);
        cluster
    }

    /// Shuts the nodes down gracefully.
    pub(super) fn stop(mut self) {
        for node in &mut self.quorate.nodes {
            node.stop();
        }
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.quorate.nodes
    }

    pub(super) fn owner(&self) -> &Node {
        &self.nodes()[self.quorate.leader()]
    }

    pub(super) fn follower(&self) -> &Node {
        &self.nodes()[(self.quorate.leader() + 1) % self.nodes().len()]
    }

    /// Runs `workload`, and panics if any operation fails or the owner is another one afterwards.
    pub(super) fn run(&self, variant: Variant, workload: Workload, load: Load) -> Measurement {
        let (nodes, owner) = (&self.quorate.nodes, self.quorate.leader());
        let node = &nodes[(owner + usize::from(variant == Variant::NonOwner)) % nodes.len()];
        let proxy = (variant == Variant::Proxy).then(|| {
            let url = format!("quorate://{}", node.client().expect("the client address"));
            Proxy::start(self.lab, "proxy", &["--url", &url])
        });
        let address = match &proxy {
            Some(proxy) => proxy.address.clone(),
            None => node.http().expect("the HTTP address"),
        };
        let servers = Vec::from_iter(nodes.iter().map(Node::id).chain(proxy.iter().map(Proxy::id)));
        let begin =
            if variant == Variant::Concurrent { "BEGIN CONCURRENT" } else { "BEGIN IMMEDIATE" };
        let measurement = if variant == Variant::Pgbench {
            pgbench::run(client("pgbench", node), &self.lab.path(""), workload, load, &servers)
        } else {
            hrana::run((&address, &node.admin_token()), (workload, begin), load, &servers)
        };
        assert_eq!(self.quorate.leader(), owner, "the owner changed during the measurement");
        measurement
    }
}

impl Deployment for Cluster<'_> {
    fn measure(&self, variant: Variant, workload: Workload, load: Load) -> Measurement {
        let before = terms(&self.nodes()[0]);
        let measurement = self.run(variant, workload, load);
        assert_eq!(terms(&self.nodes()[0]), before, "there was an election");
        measurement
    }

    fn query_copies(&self, sql: &str) -> Result<Vec<Vec<i64>>, String> {
        let request = serde_json::json!({ "sql": sql, "consistency": "local" });
        let query = |node: &Node| {
            let mut response = node.post_ok("/db/bench/query", &request)?;
            serde_json::from_value(response["results"][0]["rows"][0].take())
                .map_err(|error| error.to_string())
        };
        self.quorate.nodes.iter().map(query).collect()
    }
}
