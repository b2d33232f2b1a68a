//! Quorate with default settings and one database, `bench`.

use std::time::Duration;

use quorate_tests::{HttpClient, Lab, Node, eventually, measure};
use serde_json::json;

use super::{Cluster, STARTUP_TIMEOUT};
use crate::writers::{Error, Http, Writer};

/// How long a copy may take to come online, including a full sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) struct Quorate<'a> {
    pub(crate) nodes: Vec<Node>,
    lab: &'a Lab,
}

impl<'a> Quorate<'a> {
    pub(crate) fn start(lab: &'a Lab) -> Self {
        let mut nodes = lab.nodes(3);
        nodes.iter_mut().for_each(Node::start);
        lab.await_cluster(&nodes);
        let cluster = Self { nodes, lab };
        cluster.cli(0, &["db", "create", "bench"]);
        cluster.cli(0, &["sql", "bench", "CREATE TABLE t (id INTEGER PRIMARY KEY, text TEXT)"]);
        cluster.wait_online(0);
        cluster
    }

    /// Runs a `quorate` command against `server` and returns its standard output.
    pub(crate) fn cli(&self, server: usize, args: &[&str]) -> String {
        let data = self.nodes[server].data.display().to_string();
        let args = [args, &["--data", &data]].concat();
        let (code, stdout, stderr) = self.lab.run_with(1, &args, &[], "");
        assert_eq!(code, 0, "{args:?}: {stdout}{stderr}");
        stdout.trim().to_owned()
    }

    /// Waits until `server` reports a complete, online copy on every node.
    pub(crate) fn wait_online(&self, server: usize) {
        let online = measure(SYNC_TIMEOUT, || {
            let (_, copies) = self.nodes[server].get("/db/bench/copies")?;
            let list = copies.as_array().into_iter().flatten();
            let online = list.filter(|copy| copy["status"] == "ONLINE" && copy["state"] == "whole");
            if online.count() >= self.nodes.len() { Ok(()) } else { Err(copies.to_string()) }
        });
        online.expect("all copies come online");
    }
}

impl Cluster for Quorate<'_> {
    fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::id).collect()
    }

    fn leader(&self) -> usize {
        eventually("the shard has an owner", STARTUP_TIMEOUT, || {
            let (_, database) = self.nodes[0].get("/db/bench")?;
            let owner = &database["shards"]["main"]["owner"];
            self.nodes.iter().position(|node| *owner == node.name).ok_or(database.to_string())
        })
    }

    fn writer(&self, server: usize) -> Result<Writer, Error> {
        Http::to_node(&self.nodes[server]).map(Writer::Http)
    }

    fn rows(&self, server: usize) -> Result<u64, Error> {
        let count = json!({ "sql": "SELECT count(*) FROM t" });
        let (_, response) =
            HttpClient::for_node(&self.nodes[server]).post("/db/bench/query", &count)?;
        Ok(response["results"][0]["rows"][0][0].as_u64().ok_or(response.to_string())?)
    }

    fn kill(&mut self, server: usize) {
        self.nodes[server].kill();
    }
}
