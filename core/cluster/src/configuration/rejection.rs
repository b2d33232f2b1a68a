//! The reasons for rejecting a configuration change.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::CopyStatus;
use crate::ids::{ClusterId, ConfigVersion, LogId};
use crate::version::{ClusterVersion, Release};

/// Why a command was rejected. A rejected command changes nothing, and every node that applies it
/// gets the same result.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Rejection {
    /// Another server has this name.
    #[error(
        "the name '{name}' is taken by the server at {holder}; choose another with --name, or \
         stop that server: once it is recorded as away, a node without databases replaces it"
    )]
    DuplicateName {
        /// The name.
        name: String,
        /// The address of the server that has the name.
        holder: SocketAddr,
    },
    /// The server name is invalid.
    #[error("'{name}' is not a server name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadName {
        /// The name.
        name: String,
    },
    /// No such server.
    #[error("there is no server '{server}' in the cluster; `quorate status` lists them")]
    UnknownServer {
        /// The name or id that was given.
        server: String,
    },
    /// The change would leave no master.
    #[error("'{name}' is the last master: make another server a master first")]
    LastMaster {
        /// The server.
        name: String,
    },
    /// A cluster-wide limit on servers or merges is reached.
    #[error(
        "the cluster is full: it has {max} servers, including those that are away or have a \
         pending import; remove one first"
    )]
    ClusterFull {
        /// The limit.
        max: usize,
    },
    /// Fewer servers than `--expect` have been members at once.
    #[error(
        "the cluster expects {expected} servers before its first database is created (--expect), \
         but has {present}; start more servers"
    )]
    ExpectNotMet {
        /// The number given with `--expect`.
        expected: u32,
        /// The current number of servers.
        present: u32,
    },
    /// The database name is invalid.
    #[error("'{name}' is not a database name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadDatabaseName {
        /// The name, truncated.
        name: String,
    },
    /// A database of this name exists, ignoring case.
    #[error("the database '{name}' already exists")]
    DatabaseExists {
        /// The existing database's name.
        name: String,
    },
    /// No such database.
    #[error("there is no database '{name}'")]
    UnknownDatabase {
        /// The name that was given.
        name: String,
    },
    /// A cluster with databases cannot dissolve without importing or archiving them.
    #[error("this cluster holds databases and cannot dissolve")]
    HoldsDatabases,
    /// A merge is in progress. A cluster with an open offer cannot dissolve, and one that is about
    /// to dissolve admits no server.
    #[error("this cluster is merging with another; retry when the merge has finished")]
    MergeInProgress,
    /// The cluster to dissolve into no longer exists.
    #[error("cannot merge into cluster {into}: it has been dissolved or abandoned")]
    TargetDissolved {
        /// The target cluster.
        into: ClusterId,
    },
    /// This cluster has dissolved.
    #[error("this cluster has dissolved into {into}")]
    Dissolved {
        /// The cluster that its servers join.
        into: ClusterId,
    },
    /// The remaining masters would have no quorum.
    #[error(
        "without '{name}' the remaining masters would have no quorum (unavailable: {}); restart \
         or remove those servers first", missing.join(", ")
    )]
    MastersAway {
        /// The server to be removed or demoted.
        name: String,
        /// The unavailable masters.
        missing: Vec<String>,
    },
    /// The database was dropped and another was created under its name.
    #[error(
        "the database '{name}' was dropped and recreated in the meantime; nothing was changed; \
         check it and retry"
    )]
    DatabaseRecreated {
        /// The name.
        name: String,
    },
    /// The database limit is reached.
    #[error("the cluster has reached its limit of {max} databases; drop one first")]
    TooManyDatabases {
        /// The limit.
        max: usize,
    },
    /// The per-database shard limit would be exceeded.
    #[error("database '{database}' would have {requested} shards, but the limit is {max}")]
    TooManyShards {
        /// The database.
        database: String,
        /// The resulting number of shards.
        requested: usize,
        /// The limit.
        max: usize,
    },
    /// The cluster-wide shard limit would be exceeded.
    #[error("the cluster would have {requested} shards, but the limit is {max}; drop some first")]
    TooManyLogs {
        /// The resulting number of shards.
        requested: usize,
        /// The limit.
        max: usize,
    },
    /// The encoded configuration or command would be too large to replicate.
    #[error(
        "the cluster configuration would take {bytes} bytes, but the limit is {max}; drop \
         databases or shards, or list fewer servers in them"
    )]
    ConfigTooLarge {
        /// The resulting size in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The shard name is invalid.
    #[error(
        "'{shard}' is not a shard name for '{database}': 1 to 64 letters, digits, '-' and '_' are \
         allowed, 'internal' and 'index' are not"
    )]
    BadShardName {
        /// The database.
        database: String,
        /// The name, truncated.
        shard: String,
    },
    /// A shard of this name exists, ignoring case.
    #[error("the database '{database}' already has a shard '{shard}'")]
    ShardExists {
        /// The database.
        database: String,
        /// The existing shard's name.
        shard: String,
    },
    /// No such shard.
    #[error("there is no shard '{shard}' in the database '{database}'")]
    UnknownShard {
        /// The database.
        database: String,
        /// The name that was given.
        shard: String,
    },
    /// The `main` shard cannot be dropped.
    #[error("the shard 'main' cannot be dropped; drop the database '{database}' instead")]
    MainShard {
        /// The database.
        database: String,
    },
    /// A shard's server list is empty.
    #[error(
        "the shard '{shard}' of '{database}' has an empty server list; add a server name or \
         \"*\""
    )]
    EmptyPlacement {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// A shard lists more servers than a cluster can have.
    #[error(
        "the shard '{shard}' of '{database}' lists {requested} servers; a cluster has at most {max}"
    )]
    PlacementTooLarge {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The number of entries in the list.
        requested: usize,
        /// The limit.
        max: usize,
    },
    /// None of a shard's listed servers is in the cluster.
    #[error(
        "the shard '{shard}' of '{database}' lists only servers that are not in the cluster ({}); \
         start one of them first, or list another", servers.join(", ")
    )]
    NoListedServerExists {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The listed servers.
        servers: Vec<String>,
    },
    /// A shard is placed only on replicas.
    #[error(
        "the shard '{shard}' of '{database}' has no master among its servers: list one, or make one \
         of them a master"
    )]
    NoMaster {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// A shard that is new or moves needs an online master.
    #[error(
        "no master of the shard '{shard}' of '{database}' is online: start {} first",
        away.join(" or ")
    )]
    NoMasterOnline {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The masters that are away.
        away: Vec<String>,
    },
    /// The static owner is not in the shard's server list.
    #[error(
        "the owner '{owner}' of the shard '{shard}' of '{database}' is not in its server list; \
         add it"
    )]
    OwnerNotListed {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The owner.
        owner: String,
    },
    /// A replica cannot own a shard.
    #[error(
        "'{owner}' cannot own the shard '{shard}' of '{database}': it is a replica; name a master"
    )]
    OwnerIsReplica {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The owner.
        owner: String,
    },
    /// A quorum that could never be met.
    #[error(
        "{key} {requested} of the shard '{shard}' of '{database}' can never be met: the shard is \
         placed on at most {max_masters} masters"
    )]
    QuorumTooLarge {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// `writeQuorum` or `readQuorum`.
        key: String,
        /// The requested quorum.
        requested: u32,
        /// The largest number of masters that the shard could have.
        max_masters: usize,
    },
    /// No other master is known to hold a complete copy of a shard on this server.
    #[error(
        "'{server}' may be the last master with a complete copy of the shard '{shard}' of \
         '{database}'; bring another copy online first, or drop the shard"
    )]
    LastCopy {
        /// The server.
        server: String,
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// The log belongs to no shard.
    #[error("log {} belongs to no shard; its shard was dropped", log.0)]
    UnknownLog {
        /// The log.
        log: LogId,
    },
    /// The shard is not placed on this server.
    #[error("'{server}' has no copy of the shard '{shard}' of '{database}'")]
    NoCopy {
        /// The server.
        server: String,
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// The change of copy status is not allowed.
    #[error("the copy of '{shard}' of '{database}' on '{server}' is {from} and cannot become {to}")]
    InvalidCopyTransition {
        /// The server.
        server: String,
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The current status.
        from: CopyStatus,
        /// The requested status.
        to: CopyStatus,
    },
    /// A copy on a server that is away cannot become active.
    #[error("'{server}' is away, so its copies cannot serve requests")]
    ServerAway {
        /// The server.
        server: String,
    },
    /// The shard's copies changed after the request was made.
    #[error(
        "the copies of the shard '{shard}' of '{database}' changed in configuration version \
         {revised}, but the request is based on version {observed}; retry"
    )]
    StaleCopyStatus {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
        /// The version that changed them.
        revised: ConfigVersion,
        /// The version that the request is based on.
        observed: ConfigVersion,
    },
    /// A shard is both dropped and named in the new rules.
    #[error(
        "the shard '{shard}' of '{database}' cannot be dropped because the new rules still name it"
    )]
    DroppedAndNamed {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// Both clusters have databases of these names.
    #[error(
        "database names are in use or reserved in both clusters: {}; one side must archive or drop \
         its database of each name",
        names.join(", ")
    )]
    NamesTaken {
        /// The names, at most [`Rejection::NAMES_MAX`].
        names: Vec<String>,
    },
    /// The database name is reserved for an import.
    #[error(
        "the database name '{name}' is reserved for an import by server '{server}' from cluster \
         {cluster}; start that server, or release the name with `quorate db drop {name}`"
    )]
    NameReserved {
        /// The name.
        name: String,
        /// The importing server's name.
        server: String,
        /// The source cluster.
        cluster: ClusterId,
    },
    /// Another importing server has the same name.
    #[error(
        "another server named '{name}' has a pending import from cluster {cluster}; restart this \
         server with another --name, start the other one first, or release its databases with \
         `quorate db drop`"
    )]
    ServerNameReserved {
        /// The server's name.
        name: String,
        /// The other server's cluster.
        cluster: ClusterId,
    },
    /// A cluster with a pending import cannot merge into another.
    #[error(
        "this cluster cannot merge into another while it waits for '{server}' to import databases \
         from cluster {cluster}; start that server, or release its databases with `quorate db \
         drop`"
    )]
    ImportPending {
        /// The importing server's name.
        server: String,
        /// The source cluster.
        cluster: ClusterId,
    },
    /// A shard to be imported is unusable, or there is no disk space for a second copy.
    #[error(
        "cannot import this cluster's databases into the other cluster: the only copy of the \
         shard '{shard}' of '{database}' is unusable, or there is no disk space to duplicate it. \
         See `quorate status` and the log, then free disk space, restore the database from a \
         backup, or drop it"
    )]
    CopyUnusable {
        /// The database.
        database: String,
        /// The shard.
        shard: String,
    },
    /// This cluster has no reservation for the joining server's databases.
    #[error(
        "this cluster has no import reservation for the databases of cluster {cluster}; the node \
         waits for the one that has. To join without them, restart \
         with --new-identity (their files stay under backup/clusters)"
    )]
    NotReserved {
        /// The cluster that has dissolved.
        cluster: ClusterId,
    },
    /// The source cluster was already absorbed or abandoned.
    #[error(
        "cluster {cluster} was already merged into this one or abandoned by a recovery, so its \
         databases cannot be imported"
    )]
    AlreadyMerged {
        /// The source cluster.
        cluster: ClusterId,
    },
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
    /// The user or token name is invalid.
    #[error(
        "'{name}' is not a valid user or token name: use 1 to 64 letters, digits, '-', '_', '.' \
         and '@', starting with a letter or a digit"
    )]
    BadUserName {
        /// The name, truncated.
        name: String,
    },
    /// The user already exists.
    #[error(
        "the user '{name}' already exists; change it with `quorate user role`, `password` or \
         `token`"
    )]
    UserExists {
        /// The user name.
        name: String,
    },
    /// No such user.
    #[error("there is no user '{name}'; `quorate user list` lists them")]
    UnknownUser {
        /// The name that was given, truncated.
        name: String,
    },
    /// The first user must be an admin, or users could not be managed over the network.
    #[error(
        "cannot add '{name}': the first user must be an admin of the whole cluster; add one with \
         `quorate user add NAME --role admin`"
    )]
    FirstUser {
        /// The name.
        name: String,
    },
    /// A pattern of databases is malformed.
    #[error(
        "invalid pattern '{pattern}': expected a database's name, or the start of names followed \
         by '*'"
    )]
    BadPattern {
        /// The pattern that was given, truncated.
        pattern: String,
    },
    /// A user or token has too many patterns.
    #[error("more than {max} databases are named; use a pattern such as 'tenant_*'")]
    TooManyGrants {
        /// The limit.
        max: usize,
    },
    /// The user has no role for exactly this pattern.
    #[error("the user '{user}' has no grant for '{pattern}'; `quorate user list` lists them")]
    UnknownGrant {
        /// The user.
        user: String,
        /// The pattern that was given, truncated.
        pattern: String,
    },
    /// A key was added to a cluster that has no users.
    #[error(
        "signed tokens need a cluster with users; first run `quorate user add NAME --role admin`"
    )]
    KeyWithoutUsers,
    /// A key has that name or that value.
    #[error("the key '{name}' already exists; `quorate key list` lists the keys")]
    KeyExists {
        /// The name of the existing key.
        name: String,
    },
    /// No such key.
    #[error("there is no key '{name}'; `quorate key list` lists them")]
    UnknownKey {
        /// The name that was given, truncated.
        name: String,
    },
    /// The key limit is reached.
    #[error("the cluster has reached its limit of {max} keys; drop one first")]
    TooManyKeys {
        /// The limit.
        max: usize,
    },
    /// The change would leave users without an admin.
    #[error(
        "'{name}' is the last admin; first promote another user with `quorate user role NAME \
         admin`"
    )]
    LastAdmin {
        /// The user.
        name: String,
    },
    /// The user limit is reached.
    #[error("the cluster has reached its limit of {max} users; drop one first")]
    TooManyUsers {
        /// The limit.
        max: usize,
    },
    /// The password hash is not a valid Argon2id PHC string.
    #[error(
        "the password hash of '{name}' is not a valid Argon2id hash; set the password through a \
         node, which hashes it"
    )]
    BadPasswordHash {
        /// The user.
        name: String,
    },
    /// The user has a token of that name.
    #[error(
        "the user '{user}' already has a token '{token}'; choose another name with --name, or \
         drop that token first"
    )]
    TokenExists {
        /// The user.
        user: String,
        /// The token's name.
        token: String,
    },
    /// The user has no such token.
    #[error("the user '{user}' has no token '{token}'; `quorate user list` lists them")]
    UnknownToken {
        /// The user.
        user: String,
        /// The name that was given, truncated.
        token: String,
    },
    /// The user's token limit is reached.
    #[error("the user '{user}' has reached the limit of {max} tokens; drop one first")]
    TooManyTokens {
        /// The user.
        user: String,
        /// The limit.
        max: usize,
    },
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
    #[error(
        "the cluster has users but still uses the public default password, so it admits no new \
         node from another host; restart every node with the same --password-file"
    )]
    DefaultPassword,
    /// A replica was chosen as the tie-breaker.
    #[error(
        "{name} is a replica and has no vote; run `quorate server set-role {name} master` first"
    )]
    TieBreakerIsReplica {
        /// The server's name.
        name: String,
    },
    /// A cluster with databases cannot be rebuilt from a backup.
    #[error(
        "the cluster has databases, and no restore of it is in progress; restore a whole cluster \
         into a new one, or single databases with `quorate restore DB --from`"
    )]
    RestorationNeedsEmptyCluster,
    /// The cluster is being rebuilt from another backup or time.
    #[error(
        "the cluster is being restored from another cluster or to another time; repeat the \
         interrupted command, or drop all databases to start over"
    )]
    OtherRestoration,
    /// The recipients of the backup exceed their limits.
    #[error("a backup can be encrypted to at most {max} public keys")]
    TooManyRecipients {
        /// The maximum number of keys.
        max: usize,
    },
    /// The zone name is invalid.
    #[error("'{name}' is not a zone name: 1 to 64 letters, digits, '-' and '_' are allowed")]
    BadZoneName {
        /// The name, truncated.
        name: String,
    },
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
    TooManyCopies {
        /// The database.
        database: String,
        /// Its number of copies.
        copies: usize,
        /// The masters that are not leaving.
        masters: usize,
    },
    /// A database that commits in one zone asks for too few copies.
    #[error(
        "database '{database}' has {copies} copies, but \"commitInZone\" needs {needed} in one \
         zone; set \"copies\" to at least {needed}, or \"commitInZone\" to false"
    )]
    TooFewCopiesForZone {
        /// The database.
        database: String,
        /// Its number of copies.
        copies: usize,
        /// The copies that its zone needs.
        needed: usize,
    },
    /// A database's zone has too few masters.
    #[error(
        "{shard} needs {needed} of its masters in {}, but would have {}; start more \
         servers with --zone, or change \"zone\" or \"commitInZone\"",
        .zone.as_ref().map_or("one zone".to_owned(), |zone| format!("zone '{zone}'")),
        masters_by_zone(.zones)
    )]
    ZoneTooSmall {
        /// The shard, as `DB/SHARD`.
        shard: String,
        /// The database's zone; `None` if no server has one.
        zone: Option<String>,
        /// The masters that it needs there.
        needed: usize,
        /// How many masters in each zone could hold the shard.
        zones: BTreeMap<String, usize>,
    },
    /// A server was to leave, but its copies could only move into zones that have enough votes.
    #[error(
        "without '{server}', {database}/{shard} would survive the loss of fewer zones; first start \
         another server in its zone or in a new one. To give up that protection instead, run \
         `quorate server remove {server}`"
    )]
    ZoneNeeded {
        /// The server.
        server: String,
        /// The database name.
        database: String,
        /// The shard name.
        shard: String,
    },
    /// A database was to commit in a zone to which it has not spread.
    #[error(
        "{shard} has no copy in zone '{zone}' yet; first raise \"copies\" so that some spread there, \
         and change \"zone\" once they are complete"
    )]
    NoCopyInZone {
        /// The shard, as `DB/SHARD`.
        shard: String,
        /// The new zone.
        zone: String,
    },
    /// Two changes to the settings of a database have overlapped.
    #[error(
        "another request has changed the settings of '{name}' meanwhile; check them and try again"
    )]
    SettingsChanged {
        /// The database.
        name: String,
    },
    /// A node was to join with a release that does not support the cluster's version.
    #[error(
        "the cluster has version {version}, but release {release} supports {}; run the release of \
         the cluster's other servers", .release.versions
    )]
    ReleaseUnsupported {
        /// The node's release.
        release: Release,
        /// The cluster's version.
        version: ClusterVersion,
    },
    /// An upgrade was to be finalized before it has reached every server.
    #[error(
        "cluster version {version} is not supported by {}; start each with the new release, or use \
         `quorate server remove` for one that will not return", .servers.join(", ")
    )]
    UpgradeIncomplete {
        /// The requested version.
        version: ClusterVersion,
        /// The servers that lack it.
        servers: Vec<String>,
    },
    /// The cluster version was to be lowered.
    #[error(
        "the cluster has version {version}, which cannot be lowered; to go back, restore a backup from \
         before the upgrade was finalized"
    )]
    Downgrade {
        /// The cluster's version.
        version: ClusterVersion,
    },
    /// Two clusters that both have databases differ in their versions.
    #[error(
        "the clusters have versions {older} and {newer}; upgrade the older one, and run `quorate \
         upgrade finalize` there"
    )]
    VersionsDiffer {
        /// The lower version.
        older: ClusterVersion,
        /// The higher version.
        newer: ClusterVersion,
    },
    /// A feature was to be used before the cluster version allows it.
    #[error(
        "this needs cluster version {needed}; nothing was changed. Upgrade all servers, and then run \
         `quorate upgrade finalize`"
    )]
    NotFinalized {
        /// The feature's version.
        needed: ClusterVersion,
    },
    /// A text is not the origin of a web page.
    #[error(
        "'{origin}' is not an origin: expected SCHEME://HOST[:PORT] in lowercase, without a path, or *"
    )]
    BadOrigin {
        /// The text, truncated.
        origin: String,
    },
    /// The list of allowed origins is too long.
    #[error("at most {max} origins can be allowed")]
    TooManyOrigins {
        /// The maximum number.
        max: usize,
    },
}

fn masters_by_zone(zones: &BTreeMap<String, usize>) -> String {
    let counts = Vec::from_iter(zones.iter().map(|(zone, count)| format!("{count} in '{zone}'")));
    if counts.is_empty() { "none in any zone".to_owned() } else { counts.join(", ") }
}

impl Rejection {
    /// The maximum number of names listed in one rejection.
    pub const NAMES_MAX: usize = 16;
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
pub fn check_zone_name(name: &str) -> Result<(), Rejection> {
    check_server_name(name)
        .map_err(|_| Rejection::BadZoneName { name: name.chars().take(80).collect() })
}
