//! The reasons for rejecting a configuration change.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{CopyStatus, HostValue};
use crate::ids::{ClusterId, ConfigVersion, LogId};
use crate::version::{ClusterVersion, Release};

/// Why a command was rejected. A rejected command changes nothing, and every node that applies it
/// gets the same result.
///
/// The fields are the values that the message shows. Servers, databases and shards are given by
/// name, and a name that is invalid or unknown is truncated. The messages know nothing of the
/// host's own commands, so a host will want to add the next step to some of them.
///
/// A rejection travels to the requester, which may run the previous release. A new variant
/// therefore goes at the end, and may be sent only to a node whose release knows it.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Rejection {
    /// Another server has this name.
    #[error("the name '{name}' is taken by the server at {holder}")]
    DuplicateName { name: String, holder: SocketAddr },
    /// The server name is invalid.
    #[error("'{name}' is not a server name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadName { name: String },
    /// No server has this name or id.
    #[error("there is no server '{server}' in the cluster")]
    UnknownServer { server: String },
    /// The change would leave no master.
    #[error("'{name}' is the last master: make another server a master first")]
    LastMaster { name: String },
    /// A cluster-wide limit on servers or merges is reached.
    #[error(
        "the cluster is full: it has {max} servers, including those that are away or have a \
         pending import; remove one first"
    )]
    ClusterFull { max: usize },
    /// Fewer servers than expected have been members at once.
    #[error("the cluster expects {expected} servers before its first database, but has {present}")]
    ExpectNotMet { expected: u32, present: u32 },
    /// The database name is invalid.
    #[error("'{name}' is not a database name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadDatabaseName { name: String },
    /// A database of this name exists, ignoring case.
    #[error("the database '{name}' already exists")]
    DatabaseExists { name: String },
    /// No database has this name.
    #[error("there is no database '{name}'")]
    UnknownDatabase { name: String },
    /// A cluster with databases cannot dissolve without importing or archiving them.
    #[error("this cluster holds databases and cannot dissolve")]
    HoldsDatabases,
    /// A merge is in progress. A cluster with an open offer cannot dissolve, and one that is about
    /// to dissolve admits no server.
    #[error("this cluster is merging with another; retry when the merge has finished")]
    MergeInProgress,
    /// The cluster to dissolve into no longer exists.
    #[error("cannot merge into cluster {into}: it has been dissolved or abandoned")]
    TargetDissolved { into: ClusterId },
    /// This cluster has dissolved.
    #[error("this cluster has dissolved into {into}")]
    Dissolved { into: ClusterId },
    /// The remaining masters would have no quorum.
    #[error(
        "without '{name}' the remaining masters would have no quorum (unavailable: {}); restart \
         or remove those servers first", missing.join(", ")
    )]
    MastersAway { name: String, missing: Vec<String> },
    /// The database was dropped and another was created under its name.
    #[error(
        "the database '{name}' was dropped and recreated in the meantime; nothing was changed; \
         check it and retry"
    )]
    DatabaseRecreated { name: String },
    /// The database limit is reached.
    #[error("the cluster has reached its limit of {max} databases; drop one first")]
    TooManyDatabases { max: usize },
    /// The per-database shard limit would be exceeded.
    #[error("database '{database}' would have {requested} shards, but the limit is {max}")]
    TooManyShards { database: String, requested: usize, max: usize },
    /// The cluster-wide shard limit would be exceeded.
    #[error("the cluster would have {requested} shards, but the limit is {max}; drop some first")]
    TooManyLogs { requested: usize, max: usize },
    /// The encoded configuration or command would be too large to replicate.
    #[error(
        "the cluster configuration would take {bytes} bytes, but the limit is {max}; drop \
         databases or shards, or list fewer servers in them"
    )]
    ConfigTooLarge { bytes: usize, max: usize },
    /// The shard name is invalid.
    #[error(
        "'{shard}' is not a shard name for '{database}': 1 to 64 letters, digits, '-' and '_' are \
         allowed, 'internal' and 'index' are not"
    )]
    BadShardName { database: String, shard: String },
    /// A shard of this name exists, ignoring case.
    #[error("the database '{database}' already has a shard '{shard}'")]
    ShardExists { database: String, shard: String },
    /// The database has no shard of this name.
    #[error("there is no shard '{shard}' in the database '{database}'")]
    UnknownShard { database: String, shard: String },
    /// The `main` shard cannot be dropped.
    #[error("the shard 'main' cannot be dropped; drop the database '{database}' instead")]
    MainShard { database: String },
    /// A shard's server list is empty.
    #[error(
        "the shard '{shard}' of '{database}' has an empty server list; add a server name or \
         \"*\""
    )]
    EmptyPlacement { database: String, shard: String },
    /// A shard lists more servers than a cluster can have.
    #[error(
        "the shard '{shard}' of '{database}' lists {requested} servers; a cluster has at most {max}"
    )]
    PlacementTooLarge { database: String, shard: String, requested: usize, max: usize },
    /// None of a shard's listed servers is in the cluster.
    #[error(
        "the shard '{shard}' of '{database}' lists only servers that are not in the cluster ({}); \
         start one of them first, or list another", servers.join(", ")
    )]
    NoListedServerExists { database: String, shard: String, servers: Vec<String> },
    /// A shard is placed only on replicas.
    #[error(
        "the shard '{shard}' of '{database}' has no master among its servers: list one, or make one \
         of them a master"
    )]
    NoMaster { database: String, shard: String },
    /// A shard that is new or moves needs an online master.
    #[error(
        "no master of the shard '{shard}' of '{database}' is online: start {} first",
        away.join(" or ")
    )]
    NoMasterOnline { database: String, shard: String, away: Vec<String> },
    /// The static owner is not in the shard's server list.
    #[error(
        "the owner '{owner}' of the shard '{shard}' of '{database}' is not in its server list; \
         add it"
    )]
    OwnerNotListed { database: String, shard: String, owner: String },
    /// A replica cannot own a shard.
    #[error(
        "'{owner}' cannot own the shard '{shard}' of '{database}': it is a replica; name a master"
    )]
    OwnerIsReplica { database: String, shard: String, owner: String },
    /// A quorum could never be met. `key` is `writeQuorum` or `readQuorum`.
    #[error(
        "{key} {requested} of the shard '{shard}' of '{database}' can never be met: the shard is \
         placed on at most {max_masters} masters"
    )]
    QuorumTooLarge {
        database: String,
        shard: String,
        key: String,
        requested: u32,
        max_masters: usize,
    },
    /// No other master is known to hold a complete copy of a shard on this server.
    #[error(
        "'{server}' may be the last master with a complete copy of the shard '{shard}' of \
         '{database}'; bring another copy online first, or drop the shard"
    )]
    LastCopy { server: String, database: String, shard: String },
    /// The log belongs to no shard.
    #[error("log {} belongs to no shard; its shard was dropped", log.0)]
    UnknownLog { log: LogId },
    /// The shard is not placed on this server.
    #[error("'{server}' has no copy of the shard '{shard}' of '{database}'")]
    NoCopy { server: String, database: String, shard: String },
    /// The change of copy status is not allowed.
    #[error("the copy of '{shard}' of '{database}' on '{server}' is {from} and cannot become {to}")]
    InvalidCopyTransition {
        server: String,
        database: String,
        shard: String,
        from: CopyStatus,
        to: CopyStatus,
    },
    /// A copy on a server that is away cannot become active.
    #[error("'{server}' is away, so its copies cannot serve requests")]
    ServerAway { server: String },
    /// The shard's copies changed after the request was made.
    #[error(
        "the copies of the shard '{shard}' of '{database}' changed in configuration version \
         {revised}, but the request is based on version {observed}; retry"
    )]
    StaleCopyStatus {
        database: String,
        shard: String,
        revised: ConfigVersion,
        observed: ConfigVersion,
    },
    /// A shard is both dropped and named in the new rules.
    #[error(
        "the shard '{shard}' of '{database}' cannot be dropped because the new rules still name it"
    )]
    DroppedAndNamed { database: String, shard: String },
    /// Both clusters have databases of these names, of which at most 16 are listed.
    #[error(
        "database names are in use or reserved in both clusters: {}; one side must archive or drop \
         its database of each name",
        names.join(", ")
    )]
    NamesTaken { names: Vec<String> },
    /// The database name is reserved for an import.
    #[error(
        "the database name '{name}' is reserved for an import by server '{server}' from cluster \
         {cluster}"
    )]
    NameReserved { name: String, server: String, cluster: ClusterId },
    /// Another importing server has the same name.
    #[error("another server named '{name}' has a pending import from cluster {cluster}")]
    ServerNameReserved { name: String, cluster: ClusterId },
    /// A cluster with a pending import cannot merge into another.
    #[error(
        "this cluster cannot merge into another while it waits for '{server}' to import databases \
         from cluster {cluster}"
    )]
    ImportPending { server: String, cluster: ClusterId },
    /// A shard to be imported is unusable, or there is no disk space for a second copy.
    #[error(
        "cannot import this cluster's databases into the other cluster: the only copy of the \
         shard '{shard}' of '{database}' is unusable, or there is no disk space to duplicate it"
    )]
    CopyUnusable { database: String, shard: String },
    /// This cluster has no reservation for the joining server's databases.
    #[error(
        "this cluster has no import reservation for the databases of cluster {cluster}; the node \
         waits for the one that has"
    )]
    NotReserved { cluster: ClusterId },
    /// The source cluster was already absorbed or abandoned.
    #[error(
        "cluster {cluster} was already merged into this one or abandoned by a recovery, so its \
         databases cannot be imported"
    )]
    AlreadyMerged { cluster: ClusterId },
    /// A newer request from the same cluster has been applied.
    #[error("the import request was superseded by a newer one from the same server")]
    StaleAttempt,
    /// Only a single-server cluster with a copy of every shard can import its databases.
    #[error(
        "only a single-server cluster that holds every shard and is its only voter can import its \
         databases; remove the other servers, or wait until their removal completes"
    )]
    NotAlone,
    /// The databases changed after they were reserved.
    #[error("this cluster's databases no longer match the import reservation")]
    ImportMismatch,
    /// A bootstrap command was applied to an existing cluster, or another command before the
    /// bootstrap. Also returned if a cluster requests a reservation from itself.
    #[error(
        "the command is invalid in this state: the cluster is either already bootstrapped or not \
         bootstrapped yet"
    )]
    InvalidBootstrapState,
    /// A running cluster is recorded as dissolved by another cluster.
    #[error(
        "one of the two clusters has recorded the other as dissolved, but that cluster is still \
         running with its databases; probably an old copy of a server's data directory dissolved \
         under its cluster id"
    )]
    RecordedAsDissolved,
    /// A node on another host asked to join a cluster that has users and the default password.
    /// Only a coordinator of release 0.3.0 sends this.
    #[error(
        "the cluster has users but still uses the public default password, so it admits no new \
         node from another host"
    )]
    DefaultPassword,
    /// A replica was chosen as the tie-breaker.
    #[error("{name} is a replica and has no vote")]
    TieBreakerIsReplica { name: String },
    /// The zone name is invalid.
    #[error("'{name}' is not a zone name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadZoneName { name: String },
    /// A database has a number of copies, but leaves the cluster no choice of servers.
    #[error(
        "\"copies\" must be at least 1, and needs \"autoSync\" and \"*\" among the servers \
         of \"*\"; omit that list to let the cluster choose all servers"
    )]
    CopiesNotApplicable,
    /// A database asks for more copies than there are servers to hold them.
    #[error(
        "database '{database}' needs a master for each of its {copies} copies, and would have only \
         {masters}; start {} more, or set \"copies\" to at most {masters}", .copies - .masters
    )]
    TooManyCopies { database: String, copies: usize, masters: usize },
    /// A database that commits in one zone asks for too few copies.
    #[error(
        "database '{database}' has {copies} copies, but \"commitInZone\" needs {needed} in one \
         zone; set \"copies\" to at least {needed}, or \"commitInZone\" to false"
    )]
    TooFewCopiesForZone { database: String, copies: usize, needed: usize },
    /// A database's zone has too few masters. `shard` is `DB/SHARD`, `zone` is `None` if no server
    /// has one, and `zones` counts the masters in each zone that could hold the shard.
    #[error("{shard} needs {needed} of its masters in {}, but would have {}",
        .zone.as_ref().map_or("one zone".to_owned(), |zone| format!("zone '{zone}'")),
        masters_by_zone(.zones))]
    ZoneTooSmall {
        shard: String,
        zone: Option<String>,
        needed: usize,
        zones: BTreeMap<String, usize>,
    },
    /// A server was to be drained, but its copies could only move into zones that have enough votes.
    #[error("without '{server}', {database}/{shard} would survive the loss of fewer zones")]
    ZoneNeeded { server: String, database: String, shard: String },
    /// A database was to commit in a zone to which it has not spread.
    #[error(
        "{shard} has no copy in zone '{zone}' yet; first raise \"copies\" so that some spread there, \
         and change \"zone\" once they are complete"
    )]
    NoCopyInZone { shard: String, zone: String },
    /// Two changes to the settings of a database have overlapped.
    #[error(
        "another request has changed the settings of '{name}' meanwhile; check them and try again"
    )]
    SettingsChanged { name: String },
    /// A node was to join with a release that does not support the cluster's version.
    #[error(
        "the cluster has version {version}, but release {release} supports {}; run the release of \
         the cluster's other servers", .release.versions
    )]
    ReleaseUnsupported { release: Release, version: ClusterVersion },
    /// An upgrade was to be finalized before it has reached every server.
    #[error("cluster version {version} is not supported by {}", .servers.join(", "))]
    UpgradeIncomplete { version: ClusterVersion, servers: Vec<String> },
    /// The cluster version was to be lowered.
    #[error(
        "the cluster has version {version}, which cannot be lowered; to go back, restore a backup from \
         before the upgrade was finalized"
    )]
    Downgrade { version: ClusterVersion },
    /// Two clusters that both have databases differ in their versions.
    #[error("the clusters have versions {older} and {newer}")]
    VersionsDiffer { older: ClusterVersion, newer: ClusterVersion },
    /// The host's [rules](super::HostRules) have refused the command, for a reason that only it can
    /// read.
    #[error("the program that runs on the cluster has refused the change")]
    Host { host_rejection: HostValue },
    /// The host cannot decode its own value in the command. A node stops at such an entry.
    #[error("the change contains a value that this release cannot read")]
    Unreadable,
    /// A feature was to be used before the cluster version allows it.
    #[error("this needs cluster version {needed}; nothing was changed")]
    NotFinalized { needed: ClusterVersion },
    /// The database is [loading](super::Loads).
    #[error("database '{name}' is being imported; try again when that has ended")]
    Loading { name: String },
    /// A load was to be finished after its database had been dropped.
    #[error(
        "the import of '{name}' has ended, because the database was dropped or the importing server \
         was away; nothing was changed"
    )]
    LoadAbandoned { name: String },
}

fn masters_by_zone(zones: &BTreeMap<String, usize>) -> String {
    let counts = Vec::from_iter(zones.iter().map(|(zone, count)| format!("{count} in '{zone}'")));
    if counts.is_empty() { "none in any zone".to_owned() } else { counts.join(", ") }
}

impl Rejection {
    /// The maximum number of names listed in one rejection.
    pub(crate) const NAMES_MAX: usize = 16;
}

/// Validates a server name.
///
/// # Errors
/// [`Rejection::BadName`] unless the name is 1 to 64 ASCII letters, digits, `-` and `_`. Dots are
/// excluded because OrientDB handles them inconsistently in node names.
pub fn check_server_name(name: &str) -> Result<(), Rejection> {
    let valid = (1..=64).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_');
    if valid { Ok(()) } else { Err(Rejection::BadName { name: name.chars().take(80).collect() }) }
}

/// Validates a zone name, which has the same form as a server name.
///
/// # Errors
/// [`Rejection::BadZoneName`].
pub(crate) fn check_zone_name(name: &str) -> Result<(), Rejection> {
    check_server_name(name)
        .map_err(|_| Rejection::BadZoneName { name: name.chars().take(80).collect() })
}
