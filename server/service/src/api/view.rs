//! JSON types of the HTTP API: the node's status and the cluster layout.
//!
//! The node serializes these types and the CLI deserializes them. They must never contain secrets.

use quorate_node::configuration::Rights;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_backup_store::wall_clock;
use quorate_node::configuration::{
    Configuration, ConfigurationQueries as _, CopyStatus, HostState, Registration, Role, Server,
    ServerStatus, ShardRef,
};
use quorate_node::transfer::CopyReport;
use quorate_node::{
    Blocked, BootstrapBlocker, Cause, Condition, ConditionReport, RecoveryAdvice, SeedSource,
    StuckShard,
};
use quorate_node::{Counters, LogId, NoQuorum, NodeId, State, Status};
use quorate_runtime::Layout;
use serde::{Deserialize, Serialize};

use super::backup::BackupView;
use super::cluster_stats::ClusterStats;
use super::copy_status::{CopyStatusView, copy_views};

/// The warning, and the error for writes, while the cluster is being rebuilt from a backup.
pub const RESTORING: &str = "the cluster accepts no writes until `quorate restore-cluster` \
    has finished; if that was interrupted, run it again";

/// The response of `/status`: a node's view of itself and the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StatusView {
    /// ID of the responding node, as 32 hexadecimal digits.
    pub node: String,
    pub name: String,
    pub software: String,
    pub state: State,
    pub group: String,
    /// Cluster ID, as 32 hexadecimal digits.
    pub cluster: Option<String>,
    /// Applied version of the cluster configuration; 0 if there is none.
    pub version: u64,
    /// ID of the coordinator, if known.
    pub coordinator: Option<String>,
    /// The cluster's servers, sorted by name.
    pub servers: Vec<ServerView>,
    pub databases: Vec<String>,
    /// The number of shards whose copies are being moved or rebuilt, until their voters have changed.
    pub moving: usize,
    /// The quorum of the configuration log.
    pub quorum: QuorumView,
    pub preferred_tie_breakers: Vec<String>,
    pub restoring: bool,
    /// The public keys to which the continuous backup is encrypted.
    pub backup_recipients: Vec<String>,
    /// Everything that is wrong, most urgent first.
    pub conditions: Vec<ConditionReport>,
    /// Details if the quorum is lost.
    pub no_quorum: Option<NoQuorum>,
    /// Shards that still need this node's vote after an operator removed it.
    pub needed_by: Vec<String>,
    /// Peers whose handshake with this node was recently refused, by either side.
    pub refused: Vec<SocketAddr>,
    /// The discovery sources and the outcome of their latest lookups.
    pub discovery: Vec<SeedSource>,
    /// Why discovery keeps this node from bootstrapping a cluster, if it does.
    pub bootstrap_blocker: Option<BootstrapBlocker>,
    /// The reason the cluster refused this node's join request.
    pub join_refused: Option<String>,
    /// Set while the node cannot join because the cluster it found has no quorum.
    pub join_advice: Option<RecoveryAdvice>,
    /// IDs of other clusters in this group that could not be merged automatically.
    pub split_with: Vec<String>,
    /// Cluster ID and reason, for each cluster in `split_with` where a database import is blocked.
    pub clashes: Vec<(String, String)>,
    /// Progress towards the `--expect` server count.
    pub expect: Option<ExpectView>,
    /// Part of the log is unreadable, so the node does not vote.
    pub damaged: bool,
    /// The incarnation number: how often this data directory has been started.
    pub start: Option<u64>,
    /// Position of the configuration log.
    pub log: LogView,
    /// The incomplete copies, with reason and progress.
    pub copies: Vec<CopyStatusView>,
    /// Shards that are unavailable because no online server has a copy.
    pub unserved: Vec<UnservedShard>,
    /// Shards where no reachable copy can apply the log.
    pub stuck: Vec<StuckShard>,
    /// Continuous backup, if any server has it enabled.
    pub backup: Option<BackupView>,
    /// Protocol counters since the node started.
    pub counters: Counters,
    pub warnings: Vec<String>,
    /// The requested cluster statistics.
    #[serde(flatten, default)]
    pub gathered: ClusterStats,
}

/// A shard with no available copy.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct UnservedShard {
    pub database: String,
    pub shard: String,
    /// The reason, with advice.
    pub why: String,
}

/// A server's recorded status, corrected by the responding node's own observation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ServerHealth {
    /// Up, as far as the responding node knows.
    Online,
    /// Recorded as down in the cluster configuration.
    Away,
    /// Not responding, and there is no quorum to record that.
    Unreachable,
}

/// A server in the status.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ServerView {
    /// Node ID, as 32 hexadecimal digits.
    pub id: String,
    /// Server name, unique in the cluster.
    pub name: String,
    pub role: Role,
    pub registration: Registration,
    pub zone: Option<String>,
    /// The number of copies that are placed on it.
    pub copies: usize,
    /// How many of them the cluster is moving or rebuilding there.
    pub arriving: usize,
    /// If it is being drained: the number of copies that have yet to move elsewhere.
    pub draining: Option<usize>,
    /// Whether it is up.
    pub status: ServerHealth,
    /// The address at which other nodes reach it.
    pub address: SocketAddr,
    /// The address at which native clients reach it, if it advertises one.
    pub client: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    /// Whether it votes in the configuration log.
    pub voter: bool,
    pub coordinator: bool,
    /// Whether it is the tie-breaker, with which exactly half of the voters form a quorum.
    pub tie_breaker: bool,
    /// Whether it is the responding node.
    pub answering: bool,
    /// Milliseconds since the responding node last heard from it. `None` if it has not since
    /// starting.
    pub heard_ms: Option<u64>,
}

/// The quorum of the configuration log.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct QuorumView {
    pub voters: u32,
    /// Size of a majority.
    pub needed: u32,
    /// Whether one vote fewer is enough if it includes the tie-breaker.
    pub tie_breaker_counts: bool,
    /// Whether a joint-consensus membership change is in progress.
    pub joint: bool,
}

/// Progress towards the `--expect` server count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpectView {
    pub missing: u32,
    pub expected: u32,
}

/// Position of the configuration log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogView {
    pub term: u64,
    pub last: u64,
    pub commit: u64,
}

impl StatusView {
    /// Builds the view from core's status and the process-level `warnings`.
    pub fn new(status: &Status, mut warnings: Vec<String>) -> Self {
        let configuration = status.configuration.as_deref();
        let restoring =
            configuration.is_some_and(|config| HostState::of(config).restoration.is_some());
        warnings.extend(restoring.then(|| RESTORING.to_owned()));
        Self {
            node: status.node.to_string(),
            name: status.name.clone(),
            software: env!("CARGO_PKG_VERSION").to_owned(),
            state: status.state,
            group: status.group.clone(),
            cluster: status.cluster.map(|c| c.to_string()),
            version: configuration.map_or(0, |c| c.version.0),
            coordinator: status.coordinator.map(|c| c.to_string()),
            servers: configuration.map(|c| servers(c, status)).unwrap_or_default(),
            databases: configuration
                .map(|c| c.databases.keys().cloned().collect())
                .unwrap_or_default(),
            moving: configuration.map_or(0, |c| c.shards().filter(|it| it.shard.is_moving).count()),
            quorum: quorum(status),
            preferred_tie_breakers: configuration
                .map(|c| c.tie_breakers.clone())
                .unwrap_or_default(),
            restoring,
            backup_recipients: status.backup.recipients.iter().cloned().collect(),
            conditions: ConditionReport::of_all(&status.conditions),
            no_quorum: status.no_quorum.clone(),
            needed_by: needed_by(status),
            refused: status.refused.clone(),
            discovery: status.seed_sources.clone(),
            bootstrap_blocker: status.bootstrap_blocker,
            join_refused: status.join_refused.as_ref().map(quorate_node::wording::rejection),
            join_advice: status.join_advice.clone(),
            split_with: status.split_with.iter().map(ToString::to_string).collect(),
            clashes: status.clashes.iter().map(|(c, why)| (c.to_string(), why.clone())).collect(),
            expect: status.expect.map(|(missing, expected)| ExpectView { missing, expected }),
            damaged: status.damaged,
            start: status.start.map(|s| s.number),
            log: LogView { term: status.term.0, last: status.last_index, commit: status.commit },
            copies: configuration
                .map(|c| incomplete_copies(c, &status.copies, &status.unreachable))
                .unwrap_or_default(),
            unserved: status.conditions.iter().filter_map(unserved).collect(),
            stuck: status.stuck.clone(),
            backup: BackupView::new(status, wall_clock()),
            counters: status.counters,
            warnings,
            gathered: ClusterStats::default(),
        }
    }
}

fn needed_by(status: &Status) -> Vec<String> {
    let name = |log: &LogId| {
        let shard = status.configuration.as_deref().and_then(|config| config.shard_of(*log));
        match shard {
            Some(shard) => format!("{}/{}", shard.database_name, shard.name),
            None => "the configuration".to_owned(),
        }
    };
    status.needed_by.iter().map(name).collect()
}

fn incomplete_copies(
    configuration: &Configuration,
    copies: &[(LogId, NodeId, CopyReport)],
    unreachable: &[NodeId],
) -> Vec<CopyStatusView> {
    let mut all = copy_views(configuration, copies, unreachable);
    all.retain(|copy| copy.state != "whole");
    all
}

fn unserved(condition: &Condition) -> Option<UnservedShard> {
    if !condition.blocks(Blocked::Reads) || matches!(condition.cause, Cause::ShardStuck { .. }) {
        return None;
    }
    let ConditionReport { database, shard, message, next_step, .. } = condition.report();
    let why = format!("{message}. {next_step}");
    Some(UnservedShard { database: database?, shard: shard?, why })
}

fn servers(configuration: &Configuration, status: &Status) -> Vec<ServerView> {
    let mut arriving: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in configuration.shards().flat_map(ShardRef::arrivals) {
        *arriving.entry(node).or_default() += 1;
    }
    let view = |(id, server): (&NodeId, &Server)| ServerView {
        zone: server.zone.clone(),
        copies: configuration.databases.copies_on(*id),
        arriving: arriving.get(id).copied().unwrap_or(0),
        draining: server.is_draining.then(|| configuration.shards_to_move(*id).count()),
        id: id.to_string(),
        name: server.name.clone(),
        role: server.role,
        registration: server.registration,
        status: match server.status {
            ServerStatus::Online if status.unreachable.contains(id) => ServerHealth::Unreachable,
            ServerStatus::Online => ServerHealth::Online,
            ServerStatus::Away => ServerHealth::Away,
        },
        address: server.addresses.node,
        client: server.addresses.client,
        http: server.addresses.http,
        voter: status.voters.contains(id),
        coordinator: status.coordinator == Some(*id),
        tie_breaker: status.tie_breaker == Some(*id),
        answering: status.node == *id,
        heard_ms: status.heard_ms.get(id).copied(),
    };
    let mut all: Vec<ServerView> = configuration.servers.iter().map(view).collect();
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

fn quorum(status: &Status) -> QuorumView {
    let voters = u32::try_from(status.voters.len()).unwrap_or(u32::MAX);
    QuorumView {
        voters,
        needed: if voters == 0 { 0 } else { voters / 2 + 1 },
        tie_breaker_counts: voters >= 2 && voters % 2 == 0 && status.tie_breaker.is_some(),
        joint: status.joint,
    }
}

fn shards(
    configuration: &Configuration,
    layout: &Layout,
    databases: &[String],
) -> Vec<LayoutShard> {
    let shard = |shard: ShardRef<'_>| {
        let owner = layout.owners.get(&shard.shard.log);
        let copy = |(node, status): (&NodeId, &CopyStatus)| LayoutCopy {
            server: configuration.name_of(*node),
            status: status.to_string(),
        };
        LayoutShard {
            database: shard.database_name.to_owned(),
            shard: shard.name.to_owned(),
            owner: owner.map(|(node, _)| configuration.name_of(*node)),
            term: owner.map(|(_, term)| term.0).unwrap_or_default(),
            copies: shard.shard.copies.iter().map(copy).collect(),
        }
    };
    databases.iter().flat_map(|name| configuration.shards_of(name)).map(shard).collect()
}

/// The response of `/layout`: the cluster topology for clients.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LayoutView {
    /// Cluster ID, as 32 hexadecimal digits.
    pub cluster: String,
    pub group: String,
    /// Version of the cluster configuration. Clients keep the highest.
    pub version: u64,
    /// ID of the coordinator.
    pub coordinator: Option<String>,
    /// The coordinator's term. Clients keep the coordinator with the highest term.
    pub term: u64,
    /// The servers, sorted by name.
    pub servers: Vec<LayoutServer>,
    pub databases: Vec<String>,
    /// In a `changes` event: the databases that no longer exist.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dropped: Vec<String>,
    /// Owner and copies of each shard.
    pub shards: Vec<LayoutShard>,
    /// The copies that are not complete, for example because they are still being transferred.
    pub copies: Vec<CopyStatusView>,
}

/// One shard of the layout.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LayoutShard {
    pub database: String,
    pub shard: String,
    /// Name of the owner, as far as the responding node knows.
    pub owner: Option<String>,
    /// The owner's term. Clients keep the owner with the highest term.
    pub term: u64,
    pub copies: Vec<LayoutCopy>,
}

/// One copy of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LayoutCopy {
    /// Name of the server that holds the copy.
    pub server: String,
    /// The copy's status in the cluster configuration, such as `ONLINE`.
    pub status: String,
}

/// One server of the layout.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct LayoutServer {
    /// Node ID, as 32 hexadecimal digits.
    pub id: String,
    /// Server name, unique in the cluster.
    pub name: String,
    pub role: Role,
    pub registration: Registration,
    pub status: ServerStatus,
    /// The address at which other nodes reach it.
    pub address: SocketAddr,
    /// The address at which native clients reach it, if it advertises one.
    pub client: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    /// The DNS name against which to verify its TLS certificate, if that has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate_name: Option<String>,
    /// The data centres that database configurations assign it to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_centers: Vec<String>,
}

impl LayoutView {
    /// Builds the view from the cluster configuration and the node's current layout.
    pub fn of(configuration: &Configuration, layout: &Layout) -> Self {
        Self::of_changes(configuration, layout, configuration.databases.keys().cloned())
    }

    /// The same with only the `changed` databases, which may have been dropped.
    pub fn of_changes(
        configuration: &Configuration,
        layout: &Layout,
        changed: impl IntoIterator<Item = String>,
    ) -> Self {
        let (databases, dropped): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|name| configuration.databases.contains_key(name));
        let view = |(id, server): (&NodeId, &Server)| LayoutServer {
            id: id.to_string(),
            name: server.name.clone(),
            role: server.role,
            registration: server.registration,
            status: server.status,
            address: server.addresses.node,
            client: server.addresses.client,
            http: server.addresses.http,
            certificate_name: server.addresses.certificate_name.clone(),
            data_centers: configuration.data_centers_of(&server.name),
        };
        let mut servers: Vec<LayoutServer> = configuration.servers.iter().map(view).collect();
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            cluster: configuration.cluster.to_string(),
            group: configuration.group.clone(),
            version: configuration.version.0,
            coordinator: layout.coordinator.map(|c| c.to_string()),
            term: layout.term.0,
            servers,
            shards: shards(configuration, layout, &databases),
            databases,
            dropped,
            copies: incomplete_copies(configuration, &layout.copies, &[]),
        }
    }

    /// The view without the databases that are not `visible`.
    pub(crate) fn restricted_to(&self, visible: &Visibility<'_>) -> Self {
        let databases = self.databases.iter().filter(|name| visible.includes(name));
        let shards = self.shards.iter().filter(|shard| visible.includes(&shard.database));
        let copies = self.copies.iter().filter(|copy| visible.includes(&copy.database));
        Self {
            cluster: self.cluster.clone(),
            group: self.group.clone(),
            coordinator: self.coordinator.clone(),
            servers: self.servers.clone(),
            databases: databases.cloned().collect(),
            dropped: self.dropped.iter().filter(|name| visible.includes(name)).cloned().collect(),
            shards: shards.cloned().collect(),
            copies: copies.cloned().collect(),
            ..*self
        }
    }
}

/// The databases whose names a client may learn.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Visibility<'a> {
    All,
    Granted(Rights<'a>),
    Nothing,
}

impl Visibility<'_> {
    pub(crate) fn includes(&self, database: &str) -> bool {
        match self {
            Self::All => true,
            Self::Granted(rights) => rights.role_on(database).is_some(),
            Self::Nothing => false,
        }
    }
}
