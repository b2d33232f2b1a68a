//! The JSON of a node's `/status` endpoint.

use serde::Deserialize;

/// The subset of `/status` that tests use.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct View {
    /// The id of the node that responded.
    pub node: String,
    /// The name of the node that responded.
    pub name: String,
    /// The node's lifecycle state, such as `member`.
    pub state: String,
    /// The id of the node's cluster, or `None` while it has none.
    pub cluster: Option<String>,
    /// The version of the cluster configuration that the node has applied.
    pub version: u64,
    /// The id of the coordinator.
    pub coordinator: Option<String>,
    /// The cluster's servers, sorted by name.
    pub servers: Vec<Server>,
    /// Present while the cluster has no quorum.
    pub no_quorum: Option<NoQuorum>,
    /// Peers with which a handshake was rejected, by either side.
    pub refused: Vec<String>,
    /// The reason why the node's join request was rejected.
    pub join_refused: Option<String>,
    /// The quorum of the configuration log.
    pub quorum: Quorum,
    /// Present while the cluster has fewer servers than `--expect` requires.
    pub expect: Option<Expect>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// One server of the cluster.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct Server {
    /// The id of the node, as in that node's own [`View::node`].
    pub id: String,
    /// The name by which commands refer to the server.
    pub name: String,
    /// The server's role: `master` or `replica`.
    pub role: String,
    /// Whether the server remains a member while it is down: `static` or `dynamic`.
    pub registration: String,
    /// The server's health: `ONLINE`, `AWAY` or `UNREACHABLE`.
    pub status: String,
    /// The address for peer connections.
    pub address: String,
    /// The address of the HTTP API.
    pub http: Option<String>,
    /// Whether the server is a voter.
    pub voter: bool,
    /// Whether the server is the tie-breaker.
    pub tie_breaker: bool,
}

/// Details of a lost quorum.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct NoQuorum {
    /// The voters that the responding node cannot reach.
    pub missing: Vec<String>,
    /// The tie-breaker, if its return alone would restore the quorum.
    pub tie_breaker: Option<String>,
    /// The number of voters.
    pub voters: u32,
}

/// The quorum of the configuration log.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct Quorum {
    /// The number of voters.
    pub voters: u32,
    /// The number of votes in a quorum.
    pub needed: u32,
    /// Whether a joint-consensus membership change is in progress.
    pub joint: bool,
}

/// Progress towards the cluster size given by `--expect`.
#[derive(Clone, PartialEq, Debug, Deserialize)]
pub struct Expect {
    /// The number of servers still missing.
    pub missing: u32,
    /// The expected number of servers.
    pub expected: u32,
}

impl View {
    /// Finds a server by name.
    #[must_use]
    pub fn server(&self, name: &str) -> Option<&Server> {
        self.servers.iter().find(|s| s.name == name)
    }

    /// The name of the coordinator.
    #[must_use]
    pub fn coordinator_name(&self) -> Option<&str> {
        let id = self.coordinator.as_deref()?;
        self.servers.iter().find(|s| s.id == id).map(|s| s.name.as_str())
    }

    /// The name of the tie-breaker.
    #[must_use]
    pub fn tie_breaker(&self) -> Option<&str> {
        self.servers.iter().find(|s| s.tie_breaker).map(|s| s.name.as_str())
    }

    /// The names of the servers that have `status`.
    #[must_use]
    pub fn with_status(&self, status: &str) -> Vec<&str> {
        self.servers.iter().filter(|s| s.status == status).map(|s| s.name.as_str()).collect()
    }
}
