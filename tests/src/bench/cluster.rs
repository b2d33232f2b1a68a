//! Quorate with default settings and one database, `bench`.

use std::time::Duration;

use quorate_tests::{HttpClient, Lab, Node, check_complete_copies, eventually, measure};
use serde_json::json;

use crate::writers::{Error, Http, Writer};

/// How long a cluster may take to elect a leader on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a copy may take to come online, including a full sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(600);

/// Running servers, numbered from 0. The calling thread must be inside their network namespace.
pub(crate) struct Quorate {
    pub(crate) nodes: Vec<Node>,
}

impl Quorate {
    pub(crate) fn start(lab: &Lab) -> Self {
        Self::start_with(lab, lab.nodes(3))
    }

    pub(crate) fn start_with(lab: &Lab, mut nodes: Vec<Node>) -> Self {
        lab.start(&mut nodes);
        let cluster = Self { nodes };
        cluster.nodes[0].run_ok(&["db", "create", "bench"]);
        cluster.nodes[0].run_ok(&[
            "sql",
            "bench",
            "CREATE TABLE t (id INTEGER PRIMARY KEY, text TEXT)",
        ]);
        cluster.wait_online(0);
        cluster
    }

    /// Waits until `server` reports a complete, online copy on every node.
    pub(crate) fn wait_online(&self, server: usize) {
        let check = || check_complete_copies(&self.nodes[server], "bench", self.nodes.len());
        measure(SYNC_TIMEOUT, check).expect("all copies come online");
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Node::id).collect()
    }

    /// Waits for an owner and returns its number.
    pub(crate) fn leader(&self) -> usize {
        self.owner("bench")
    }

    /// Like [`Self::leader`], for any database.
    pub(crate) fn owner(&self, database: &str) -> usize {
        eventually("the shard has an owner", ELECTION_TIMEOUT, || {
            let (_, database) = self.nodes[0].get(&format!("/db/{database}"))?;
            let owner = &database["shards"]["main"]["owner"];
            self.nodes.iter().position(|node| *owner == node.name).ok_or(database.to_string())
        })
    }

    pub(crate) fn writer(&self, server: usize) -> Result<Writer, Error> {
        Http::to_node(&self.nodes[server]).map(Writer::Http)
    }

    /// Counts the inserted rows on `server`.
    pub(crate) fn rows(&self, server: usize) -> Result<u64, Error> {
        let count = json!({ "sql": "SELECT count(*) FROM t" });
        let (_, response) =
            HttpClient::for_node(&self.nodes[server]).post("/db/bench/query", &count)?;
        Ok(response["results"][0]["rows"][0][0].as_u64().ok_or(response.to_string())?)
    }
}
