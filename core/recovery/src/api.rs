//! The request for a recovery, its plan and its errors. The HTTP API uses these types as they are.
//!
//! A recovery takes two requests. The first changes nothing, and returns a plan for the operator to
//! read. The second repeats the plan's id and names the servers that are stopped. The node keeps
//! nothing in between: it plans again, and proceeds only if the id is the same.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use quorate_configuration::Rejection;
use quorate_raft::ids::{ConfigVersion, LogId};
use quorate_sql::Position;

/// A request to plan a recovery, or to carry a plan out.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecoveryRequest {
    /// Whether the survivors may become a new cluster, if that is necessary.
    pub may_replace_cluster: bool,
    /// The shards to consider, each as `DB` or `DB/SHARD`. All are considered if this is empty, or
    /// if the cluster is replaced.
    pub shards: BTreeSet<String>,
    /// Where the continuous backup of each shard ends. The caller reads it, because only it has the
    /// keys.
    pub backups: BTreeMap<LogId, BackupEnd>,
    /// The servers that the operator has confirmed to be stopped.
    pub stopped: BTreeSet<String>,
    /// The [`RecoveryPlan::id`] of the plan to carry out. Without it nothing changes.
    pub approved: Option<u32>,
}

/// The last restorable entry of one log in the continuous backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupEnd {
    /// The id of the cluster that stored it.
    pub cluster: String,
    /// The position of the last entry that can be restored.
    pub end: Position,
}

/// The changes that a recovery would make.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// A checksum of what the plan keeps and gives up, to be passed as
    /// [`RecoveryRequest::approved`].
    pub id: u32,
    /// Set if the survivors become a new cluster.
    pub cluster: Option<ClusterPlan>,
    /// The nodes whose logs were compared.
    pub survivors: BTreeSet<String>,
    /// The servers that the operator must confirm to be stopped.
    pub missing: BTreeSet<String>,
    /// The shards that have no quorum.
    pub shards: Vec<ShardPlan>,
    /// The number of shards that are left alone because they have one.
    pub unaffected: usize,
    /// The number of shards that an earlier recovery is still starting.
    pub starting: usize,
    /// The databases that stop committing in their zone, because too little of it is left.
    pub leaving_zone: Vec<String>,
    /// The replicas that become masters, because no master is left.
    pub promoted: Vec<String>,
    /// The servers whose drain ends, because the new cluster may need their copies.
    #[serde(default)]
    pub undrained: Vec<String>,
    /// The offline copies that return to service, each as `DB/SHARD on SERVER`.
    #[serde(default)]
    pub resumed: Vec<String>,
    /// Whether a survivor has a continuous backup, so that the caller should supply its ends.
    pub has_backup: bool,
}

/// The replacement of a cluster by a new one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterPlan {
    /// The id of the cluster that is replaced.
    pub id: String,
    /// The servers of the new cluster.
    pub servers: BTreeSet<String>,
    /// The server with the newest configuration, which supplies the users, revocations and
    /// settings.
    pub configuration_from: String,
    /// The version of that configuration.
    pub configuration_version: ConfigVersion,
}

/// The recovery of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardPlan {
    /// The name of the database to which the shard belongs.
    pub database: String,
    /// The name of the shard within its database.
    pub shard: String,
    /// The id of the cluster whose history of the shard is continued.
    pub cluster: String,
    /// The log of that history.
    pub log: LogId,
    /// The source of its content.
    pub source: Source,
    /// The copies that are archived, best first.
    pub archived: Vec<CopyPlan>,
    /// The survivors whose logs end later than the source, but whose files cannot be used. An
    /// operator may still salvage rows from such a file.
    pub unusable: BTreeSet<String>,
    /// The missing servers that may hold later writes.
    pub missing: BTreeSet<String>,
}

/// The source of the content of a recovered shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// The best surviving copy, with the entries of its log applied.
    Copy(CopyPlan),
    /// The backup, up to this entry. The shard waits until the caller has restored it.
    Backup(Position),
    /// Nothing has survived. The shard waits until a file is restored.
    Nothing,
}

/// A surviving copy of a shard, as the plan has compared it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyPlan {
    /// The name of the server that holds the copy.
    pub server: String,
    /// The last entry that it can supply.
    pub end: Position,
    /// Whether its file is damaged, or other copies contradict it.
    pub is_damaged: bool,
}

/// Why a recovery was refused. Nothing has changed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RecoveryError {
    /// The node cannot plan for the cluster.
    #[error(
        "this node has no usable cluster configuration; run the command on a server that has its data"
    )]
    NoConfiguration,
    /// The surviving configuration does not describe the shards.
    #[error(
        "the configuration log is corrupt, and lacks shards that exist; start the other servers. If \
         there are none, start a new node with an empty directory and use `quorate restore` to load \
         the SQLite databases under shards/ in this one"
    )]
    ConfigurationDamaged,
    /// The cluster must be replaced, and the request does not allow that.
    #[error("the cluster itself has no quorum; run `quorate recover --unsafe`")]
    ClusterLost,
    /// The same, because a server whose log is damaged can start no log in this cluster.
    #[error(
        "the best copy of a shard is on {0}, whose log is damaged; run `quorate recover --unsafe`, \
         which can use it"
    )]
    SourceDamaged(String),
    /// The best copy of a shard is on a node that has been removed or replaced.
    #[error(
        "the best copy of a shard is on {0}, which is no longer a server of the cluster; let it \
         rejoin, or stop it to recover without that copy"
    )]
    SourceRemoved(String),
    /// A peer belongs to the successor of this cluster.
    #[error("this cluster has already been recovered; this server is about to follow")]
    AlreadyRecovered,
    /// The request names a shard that does not exist.
    #[error("there is no database or shard '{0}'; see `quorate db list`")]
    UnknownShard(String),
    /// A node is running, but has not reported to this one.
    #[error(
        "{0} seems to be running, but does not answer this node; repair the network, or stop it"
    )]
    Silent(String),
    /// A survivor cannot tell yet what one of its copies holds.
    #[error("{0} is still opening its copies; try again")]
    Opening(String),
    /// Another recovery is being planned or carried out.
    #[error("another recovery is in progress; try again in half a minute")]
    Busy,
    /// The operator has not confirmed all missing servers.
    #[error(
        "{0} may still be serving behind a partition; make sure that they are stopped, and confirm \
         that with --stopped {0}"
    )]
    NotStopped(String),
    /// The approved plan no longer holds.
    #[error(
        "the servers or their copies have changed since the plan was made; run the command again, \
         and stop the applications first if this recurs"
    )]
    PlanChanged,
    /// The configuration does not admit the recovery.
    #[error(transparent)]
    Refused(#[from] Rejection),
}

impl RecoveryError {
    /// Whether the same request may succeed in a moment.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Silent(_) | Self::Opening(_) | Self::Busy)
    }
}
