//! Cluster-wide statistics: shard owners, copies, replication latency and traffic. One node
//! collects them from all servers and serves them as JSON for `quorate status`.
//!
//! Values from a server that did not respond are reported as unknown, never as zero.

use std::collections::BTreeMap;

use quorate_node::configuration::{Configuration, CopyStatus, QuorumRule, ServerStatus, ShardRef};
use quorate_node::raft::Latency;
use quorate_node::stats::{NodeStats, OwnedShard, PacketCount, StatsUnavailable, Traffic};
use quorate_node::wire::PacketKind;
use quorate_node::{Blocked, Condition, ShardName, Subject};
use quorate_node::{LogId, NodeId, Status};
use serde::{Deserialize, Serialize};

use super::copy_status::{CopyStatusView, Progress, copy_status, copy_views};

/// The requested sections of the cluster statistics.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ClusterStats {
    /// The shards, sorted by database and name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<Vec<ShardRow>>,
    /// Replication latency for each pair of owner and follower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency: Option<Vec<PairLatency>>,
    /// Traffic for each ordered pair of servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<Vec<PairMessages>>,
    /// Servers that did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<UnresponsiveServer>,
}

/// A server that did not respond.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct UnresponsiveServer {
    pub server: String,
    pub why: String,
}

/// Status of one shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ShardRow {
    pub database: String,
    pub shard: String,
    /// The server that reports owning the shard. `None` if no responding server does.
    pub owner: Option<String>,
    /// The owner's Raft term.
    pub term: Option<u64>,
    /// Whether the shard currently accepts writes.
    pub writes: WriteAvailability,
    /// The reason, if writes are restricted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Seconds since the last scrub. `None` if there was none since the owner's node started.
    pub scrubbed_seconds: Option<u64>,
    /// Copies that must store a write.
    pub write_quorum: QuorumView,
    /// Copies that must agree on a read.
    pub read_quorum: QuorumView,
    /// The copies, sorted by server name.
    pub copies: Vec<CopyCell>,
    /// Servers that the shard is placed on but that are not cluster members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<String>,
}

/// Whether a shard accepts writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WriteAvailability {
    Yes,
    /// Inserts are rejected because the static owner is down.
    NoInserts,
    No,
    /// A server that may be the owner did not respond.
    Unknown,
}

/// A shard's read or write quorum.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct QuorumView {
    /// The configured rule: `majority`, `all` or a number.
    pub rule: String,
    /// Number of copies that the rule requires.
    pub copies: usize,
    /// Number of voters, as the owner reports it. Without an owner, the number of masters.
    pub of: usize,
}

/// One copy of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CopyCell {
    /// Name of the server that holds the copy.
    pub server: String,
    /// A symbol from [`COPY_LEGEND`], or the percentage received of a full sync.
    pub mark: String,
    /// The copy's status in the cluster configuration.
    pub status: String,
    /// Progress of a running full sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
}

/// Legend of the copy symbols.
pub const COPY_LEGEND: [(&str, &str); 7] = [
    ("X", "owner"),
    ("o", "copy"),
    ("s", "catching up"),
    ("b", "backing up"),
    ("-", "not available"),
    ("off", "set offline"),
    ("?", "server not responding"),
];

/// Replication latency from an owner to one follower.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PairLatency {
    pub from: String,
    pub to: String,
    /// The owner's measurements. `None` if it did not respond.
    pub measured: Option<LatencyView>,
}

/// A follower's acknowledgement latency over the last minute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LatencyView {
    /// Number of acknowledged messages that carried entries.
    pub acknowledged: u64,
    /// Average time from sending a message until it is known to be durable, in microseconds.
    pub average_us: Option<u64>,
    /// Maximum of that time, in microseconds.
    pub worst_us: Option<u64>,
    /// Age of the oldest unacknowledged message, in microseconds.
    pub waiting_us: u64,
    /// Number of unacknowledged entries.
    pub behind: u64,
}

/// Traffic from one server to another. Each side counts from its own start.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct PairMessages {
    pub from: String,
    pub to: String,
    /// The sender's counters. `None` if it did not respond.
    pub sent: Option<SentTraffic>,
    /// The receiver's counters. `None` if it did not respond.
    pub received: Option<MessageCounts>,
}

/// A server's outbound counters for one peer.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SentTraffic {
    /// Written to the socket.
    #[serde(flatten)]
    pub written: MessageCounts,
    /// Waiting to be written.
    pub queued: PacketCount,
    /// Discarded because the link closed.
    pub dropped: PacketCount,
    /// Number of links established between the two servers.
    pub links: u64,
}

/// Message and byte counts.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct MessageCounts {
    /// Sum over all kinds.
    pub total: PacketCount,
    /// Counts by message kind, omitting kinds with no messages.
    pub kinds: BTreeMap<String, PacketCount>,
}

impl MessageCounts {
    pub fn of(counts: &[PacketCount; PacketKind::COUNT]) -> Self {
        let kinds = PacketKind::ALL.into_iter().zip(counts);
        let kinds = kinds.filter(|(_, count)| count.messages > 0);
        Self {
            total: counts.iter().copied().sum(),
            kinds: kinds.map(|(kind, count)| (kind.name().to_owned(), *count)).collect(),
        }
    }
}

impl From<Latency> for LatencyView {
    fn from(latency: Latency) -> Self {
        let average_us = latency.average_us();
        Self {
            acknowledged: latency.acknowledged,
            average_us,
            worst_us: average_us.map(|_| latency.worst_us),
            waiting_us: latency.waiting_us,
            behind: latency.behind,
        }
    }
}

/// The sections to include.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StatsSections {
    /// The shard section: `Some(None)` for all databases, `Some(Some(name))` for one.
    pub shards: Option<Option<String>>,
    pub latency: bool,
    /// Whether to include the section on traffic between the servers.
    pub messages: bool,
}

/// Builds [`ClusterStats`] from the servers' responses and the local node's state.
pub struct ClusterStatsBuilder<'a> {
    configuration: &'a Configuration,
    status: &'a Status,
    servers: BTreeMap<NodeId, Result<NodeStats, StatsUnavailable>>,
    /// For each shard: the highest term in which a server reports owning it, and that server.
    owners: BTreeMap<LogId, (OwnedShard, NodeId)>,
    /// For each shard: the most urgent condition that blocks its writes, or else its inserts.
    obstacles: BTreeMap<&'a ShardName, &'a Condition>,
}

impl<'a> ClusterStatsBuilder<'a> {
    pub fn new(
        configuration: &'a Configuration,
        status: &'a Status,
        servers: Vec<(NodeId, Result<NodeStats, StatsUnavailable>)>,
    ) -> Self {
        let servers: BTreeMap<_, _> = servers.into_iter().collect();
        let mut owners: BTreeMap<LogId, (OwnedShard, NodeId)> = BTreeMap::new();
        for (node, stats) in &servers {
            for owned in stats.iter().flat_map(|stats| &stats.owned) {
                if owners.get(&owned.log).is_none_or(|(known, _)| known.term < owned.term) {
                    owners.insert(owned.log, (owned.clone(), *node));
                }
            }
        }
        let mut obstacles = BTreeMap::new();
        for blocked in [Blocked::Writes, Blocked::Inserts] {
            for condition in status.conditions.iter().filter(|c| c.blocks(blocked)) {
                if let Subject::Shard(name) = &condition.subject {
                    obstacles.entry(name).or_insert(condition);
                }
            }
        }
        Self { configuration, status, servers, owners, obstacles }
    }

    /// Builds the requested sections.
    pub fn build(&self, sections: &StatsSections) -> ClusterStats {
        ClusterStats {
            shards: sections.shards.as_ref().map(|database| self.shards(database.as_deref())),
            latency: sections.latency.then(|| self.latency()),
            messages: sections.messages.then(|| self.messages()),
            unanswered: self.unanswered(),
        }
    }

    fn name(&self, node: NodeId) -> String {
        self.configuration.name_of(node)
    }

    fn stats_of(&self, node: NodeId) -> Option<&NodeStats> {
        self.servers.get(&node)?.as_ref().ok()
    }

    /// All servers, sorted by name.
    fn nodes(&self) -> Vec<NodeId> {
        let servers = &self.configuration.servers;
        let mut nodes: Vec<(&str, NodeId)> =
            servers.iter().map(|(node, server)| (server.name.as_str(), *node)).collect();
        nodes.sort_unstable();
        nodes.into_iter().map(|(_, node)| node).collect()
    }

    fn unanswered(&self) -> Vec<UnresponsiveServer> {
        let unresponsive = |node| {
            let why = match self.servers.get(&node) {
                Some(result) => result.as_ref().err()?.to_string(),
                None => "not queried: it has just joined".to_owned(),
            };
            Some(UnresponsiveServer { server: self.name(node), why })
        };
        self.nodes().into_iter().filter_map(unresponsive).collect()
    }

    fn shards(&self, database: Option<&str>) -> Vec<ShardRow> {
        let copies = copy_views(self.configuration, &self.status.copies, &self.status.unreachable);
        let mut by_shard: BTreeMap<(&str, &str), Vec<&CopyStatusView>> = BTreeMap::new();
        for copy in &copies {
            by_shard.entry((&copy.database, &copy.shard)).or_default().push(copy);
        }
        let all = self.configuration.shards();
        let selected =
            all.filter(|shard| database.is_none_or(|database| database == shard.database_name));
        selected
            .map(|shard| {
                let views = by_shard.get(&(shard.database_name, shard.name));
                self.shard(shard, views.map_or(&[][..], Vec::as_slice))
            })
            .collect()
    }

    fn shard(&self, shard: ShardRef<'_>, views: &[&CopyStatusView]) -> ShardRow {
        let owner = self.owners.get(&shard.shard.log);
        let (writes, why) = self.writes(shard);
        let voters = owner.map_or_else(|| shard.masters().count(), |(owned, _)| owned.voters);
        let quorum = |rule: QuorumRule| QuorumView {
            rule: match rule {
                QuorumRule::Majority => "majority".to_owned(),
                QuorumRule::All => "all".to_owned(),
                QuorumRule::Count(count) => count.to_string(),
            },
            copies: rule.copies(voters),
            of: voters,
        };
        let mut copies: Vec<CopyCell> = (shard.shard.copies.iter())
            .map(|(node, status)| self.copy(shard, *node, *status, views))
            .collect();
        copies.sort_by(|a, b| a.server.cmp(&b.server));
        ShardRow {
            database: shard.database_name.to_owned(),
            shard: shard.name.to_owned(),
            owner: owner.map(|(_, node)| self.name(*node)),
            term: owner.map(|(owned, _)| owned.term.0),
            writes,
            why,
            scrubbed_seconds: owner.and_then(|(owned, _)| owned.scrubbed_seconds),
            write_quorum: quorum(shard.write_quorum()),
            read_quorum: quorum(shard.read_quorum()),
            copies,
            awaited: shard.missing_servers().map(str::to_owned).collect(),
        }
    }

    fn copy(
        &self,
        shard: ShardRef<'_>,
        node: NodeId,
        status: CopyStatus,
        views: &[&CopyStatusView],
    ) -> CopyCell {
        let server = self.name(node);
        let owns = self.owners.get(&shard.shard.log).is_some_and(|(_, owner)| *owner == node);
        let progress = views.iter().find(|copy| copy.server == server);
        let progress = progress.and_then(|copy| copy.progress.clone());
        let mark = match (status, &progress) {
            _ if owns => "X".to_owned(),
            (CopyStatus::Offline, _) => "off".to_owned(),
            _ if self.stats_of(node).is_none() && !self.is_away(node) => "?".to_owned(),
            (CopyStatus::Online, _) => "o".to_owned(),
            (CopyStatus::Backup, _) => "b".to_owned(),
            (_, Some(progress)) => percent(progress),
            (CopyStatus::Synchronizing, None) => "s".to_owned(),
            (CopyStatus::NotAvailable, None) => "-".to_owned(),
        };
        let status = copy_status(status, node, &self.status.unreachable);
        CopyCell { server, mark, status, progress }
    }

    fn is_away(&self, node: NodeId) -> bool {
        let server = self.configuration.servers.get(&node);
        server.is_some_and(|server| server.status == ServerStatus::Away)
    }

    /// Returns whether a shard accepts writes and, if not, why.
    fn writes(&self, shard: ShardRef<'_>) -> (WriteAvailability, Option<String>) {
        if let Some(condition) = self.obstacles.get(&ShardName::from(shard)) {
            let writes = match condition.blocks(Blocked::Writes) {
                true => WriteAvailability::No,
                false => WriteAvailability::NoInserts,
            };
            return (writes, Some(condition.report().message));
        }
        if self.owners.contains_key(&shard.shard.log) {
            return (WriteAvailability::Yes, None);
        }
        // A connected master that timed out may still be the owner.
        let is_late =
            |node: &NodeId| self.servers.get(node) == Some(&Err(StatsUnavailable::TooLate));
        let late = shard.masters().map(|(node, _)| node).filter(is_late);
        let late = Vec::from_iter(late.map(|node| self.name(node))).join(", ");
        match late.is_empty() {
            // If this outlasts an election, a condition gives the reason.
            true => (WriteAvailability::No, Some("the owner is changing".to_owned())),
            false => (
                WriteAvailability::Unknown,
                Some(format!("owner unknown; no response from: {late}")),
            ),
        }
    }

    fn latency(&self) -> Vec<PairLatency> {
        let nodes = self.nodes();
        let mut rows = Vec::new();
        for from in &nodes {
            let stats = self.stats_of(*from);
            for to in nodes.iter().filter(|to| *to != from) {
                let to_follower =
                    |(node, latency): &(NodeId, Latency)| (node == to).then_some(*latency);
                let measured = stats.map(|rows| rows.followers.iter().find_map(to_follower));
                let (from, to) = (self.name(*from), self.name(*to));
                // A server that responded without measurements for `to` does not replicate to it.
                if !matches!(measured, Some(None)) {
                    rows.push(PairLatency {
                        from,
                        to,
                        measured: measured.flatten().map(Into::into),
                    });
                }
            }
        }
        rows
    }

    fn messages(&self) -> Vec<PairMessages> {
        let nodes = self.nodes();
        let traffic_of = |local: NodeId, other: NodeId| {
            let traffic = &self.stats_of(local)?.traffic;
            let found = traffic.iter().find(|(node, _)| *node == other);
            // No counters means that there has never been a link to that server.
            Some(found.map_or_else(Traffic::default, |(_, traffic)| traffic.clone()))
        };
        let pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        pairs
            .filter(|(from, to)| from != to)
            .map(|(from, to)| PairMessages {
                from: self.name(from),
                to: self.name(to),
                sent: traffic_of(from, to).map(|traffic| SentTraffic {
                    written: MessageCounts::of(&traffic.sent),
                    queued: traffic.queued,
                    dropped: traffic.dropped,
                    links: traffic.links,
                }),
                received: traffic_of(to, from).map(|traffic| MessageCounts::of(&traffic.received)),
            })
            .collect()
    }
}

fn percent(progress: &Progress) -> String {
    let percent = progress.done.saturating_mul(100).checked_div(progress.total).unwrap_or_default();
    format!("{}%", percent.min(99))
}
