//! Statistics that one node collects: replication latency, traffic per peer, and the shards that it
//! owns.
//!
//! They are for operators and monitoring only. They affect no decision and are not persisted.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::activity::Activity;
use crate::configuration::{Addresses, Configuration};
use crate::ids::{LogId, NodeId, Term};
use crate::load::{LoadSample, ShardLoad};
use crate::packet_kind::PacketKind;
use crate::raft::Latency;
use crate::space::DiskSpace;

/// The statistics of one node.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStats {
    /// The shards that the node owns; at most [`Configuration::LOGS_MAX`].
    pub owned: Vec<OwnedShard>,
    /// Replication latency of each follower, over all shards that the node leads; at most
    /// [`NodeStats::PEERS_MAX`].
    pub followers: Vec<(NodeId, Latency)>,
    /// Traffic per peer; at most [`NodeStats::PEERS_MAX`].
    pub traffic: Vec<(NodeId, Traffic)>,
    /// The node's requests and transactions, if they were asked for; at most
    /// [`Activity::COUNT_MAX`].
    pub activity: Vec<Activity>,
    /// The requests of the node's clients, if they were asked for; at most
    /// [`Configuration::LOGS_MAX`].
    pub load: Vec<ShardLoad>,
    /// Their recent history, if it was asked for; at most [`LoadSample::COUNT_MAX`].
    pub samples: Vec<LoadSample>,
    /// The last measurement of the node's disk.
    pub disk: Option<DiskSpace>,
    /// What the driver has reported about its process.
    pub process: ProcessInfo,
}

/// Facts about a node's process that only its driver knows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProcessInfo {
    /// The release that it runs.
    pub software: Option<String>,
    /// The TLS certificate of its HTTP and client ports.
    pub certificate: Option<Certificate>,
    /// Where it stores the continuous backup.
    pub backup_location: Option<String>,
}

/// The certificate chain that a server presents to its clients.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Certificate {
    /// The path of its file on the server.
    pub file: String,
    /// When the first of its certificates expires, in Unix seconds.
    pub expires: u64,
    /// The DNS names for which it is issued, which may be wildcards; at most [`Self::NAMES_MAX`].
    pub names: Vec<String>,
}

impl Certificate {
    /// The number of names that are kept. Let's Encrypt issues a certificate for at most as many.
    pub const NAMES_MAX: usize = 100;

    /// The name against which clients are to verify this certificate when they reach `server` at
    /// its address. Any of its names would pass, so this is the one that says most about the server:
    /// its own if there is one, and `localhost`, which the certificates of other services may have
    /// too, only if there is no other.
    #[must_use]
    pub fn name_for(&self, server: &str) -> Option<String> {
        // Server names may also have underscores, and hyphens at their ends.
        let label = server.replace('_', "-");
        let label = Some(label.trim_matches('-')).filter(|it| (1..=63).contains(&it.len()));
        let label = label.unwrap_or("server");
        let names = self.names.iter().map(|name| match name.strip_prefix("*.") {
            Some(domain) => format!("{label}.{domain}"),
            None => name.clone(),
        });
        let is_own =
            |name: &str| name.split('.').next().is_some_and(|it| it.eq_ignore_ascii_case(label));
        names
            .filter(|name| name.len() <= Addresses::NAME_BYTES_MAX)
            .min_by_key(|name| (name == "localhost", !is_own(name)))
    }
}

/// The data to collect besides the basic statistics.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StatsDetail {
    /// Only the basic statistics.
    Basic,
    /// [`NodeStats::activity`]: the running requests and open transactions.
    Activity,
    /// [`NodeStats::load`] of all shards, without statements.
    Load,
    /// [`NodeStats::load`] of the database with this name, with its statements.
    Statements(String),
    /// [`NodeStats::samples`]: the recent history of the load.
    Samples,
}

impl NodeStats {
    /// Maximum number of peers in a report.
    pub const PEERS_MAX: usize = Configuration::SERVERS_MAX;

    /// Whether all lists are within their limits.
    pub(crate) fn is_within_bounds(&self) -> bool {
        self.owned.len() <= Configuration::LOGS_MAX
            && self.followers.len() <= Self::PEERS_MAX
            && self.traffic.len() <= Self::PEERS_MAX
            && self.activity.len() <= Activity::COUNT_MAX
            && self.samples.len() <= LoadSample::COUNT_MAX
            && self.load.len() <= Configuration::LOGS_MAX
    }
}

/// Why a server's statistics are unavailable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StatsUnavailable {
    /// There is no link to the server.
    #[error("unreachable")]
    OutOfReach,
    /// The server did not respond in time.
    #[error("timed out")]
    TooLate,
}

/// A shard that a node reports owning.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct OwnedShard {
    /// The log that identifies the shard.
    pub log: LogId,
    /// The term in which the node leads the shard.
    pub term: Term,
    /// The number of voters, which can be lower than the configuration asks for.
    pub voters: usize,
    /// Seconds since the owner's copy was last scrubbed, unless it has not been since its node
    /// started.
    pub scrubbed_seconds: Option<u64>,
}

/// Traffic between two nodes, as counted by one of them since its process started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Packets written to the socket, indexed by [`PacketKind`].
    pub sent: [PacketCount; PacketKind::COUNT],
    /// Complete, authenticated packets read from the socket, indexed by [`PacketKind`].
    pub received: [PacketCount; PacketKind::COUNT],
    /// Packets that are currently waiting to be written.
    pub queued: PacketCount,
    /// Packets that were still queued when their link closed.
    pub dropped: PacketCount,
    /// Number of links opened. Two nodes that dial each other simultaneously open an extra one.
    pub links: u64,
}

/// A count of packets and their size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PacketCount {
    /// The number of packets that were counted.
    pub messages: u64,
    /// Total size before encryption.
    pub bytes: u64,
}

impl std::ops::Add for PacketCount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl std::iter::Sum for PacketCount {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, count| sum + count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_verified_by_the_name_that_says_most_about_its_server() {
        let name = |server, names: &str| {
            let names = names.split_whitespace().map(str::to_owned).collect();
            Certificate { file: String::new(), expires: 0, names }.name_for(server)
        };
        for (server, names, expected) in [
            ("db2", "db.example.com db1.example.com DB2.example.com", Some("DB2.example.com")),
            ("db-0", "db db.default.svc *.db-peers.default.svc", Some("db-0.db-peers.default.svc")),
            ("_a_b", "*.example.com", Some("a-b.example.com")),
            ("", "*.example.com", Some("server.example.com")),
            ("n1", "localhost db.example.com", Some("db.example.com")),
            ("n1", "localhost", Some("localhost")),
            ("n1", "", None),
        ] {
            assert_eq!(name(server, names).as_deref(), expected);
        }
    }
}
