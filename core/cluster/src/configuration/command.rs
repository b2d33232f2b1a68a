//! The commands of the configuration log, and the pure function that applies them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{
    Addresses, AllowedOrigins, Configuration, CopyStatus, DatabaseRules, Defaults, Impairment,
    ImportAttempt, ImportReservation, ImportedDatabase, PlacementStep, RecipientKeys,
    RecipientSource, Registration, Rejection, Restoration, RestorationStep, Role, Server,
    ServerStatus, ShardRules, SigningChange, UserChange,
};
use crate::ids::{ClusterId, ClusterSecret, ConfigVersion, DatabaseId, Incarnation, LogId, NodeId};
use crate::version::ClusterVersion;

/// Why a server is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RemoveReason {
    /// A dynamic server that no voter has heard from within the timeout.
    Unreachable,
    /// A dynamic server that shut down gracefully.
    Left,
    /// An operator removed it.
    Operator,
}

/// An operator's change to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OperatorChange {
    /// Remove the server.
    Remove,
    /// Make the server a master or a replica.
    Role(Role),
    /// Register the server as static or dynamic.
    Registration(Registration),
    /// Move the server's copies elsewhere, and then remove it.
    Leave,
}

/// A new status for one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyUpdate {
    /// The shard's log.
    pub log: LogId,
    /// The server with the copy.
    pub node: NodeId,
    /// The new status: see [`CopyStatus::may_become`].
    pub status: CopyStatus,
    /// The configuration version that the update is based on. It is invalid if the shard's copies
    /// have changed since, for example because the server went away.
    pub observed_version: ConfigVersion,
}

/// A change to the cluster configuration, stored in one entry of the configuration log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConfigCommand {
    /// Creates the cluster. Always the first command.
    Bootstrap {
        /// The new cluster's id.
        cluster: ClusterId,
        /// The new cluster's secret.
        secret: ClusterSecret,
        /// The group name.
        group: String,
        /// The first server.
        node: NodeId,
        /// The first server's name.
        name: String,
        /// The first server's addresses.
        addresses: Addresses,
        /// The first server's current incarnation.
        incarnation: Incarnation,
        /// The cluster-wide defaults, from the first server's database configuration file.
        defaults: Box<Defaults>,
        /// The clusters that the first server has left through a committed dissolution.
        dissolved_from: Vec<ClusterId>,
    },
    /// Adds a server, or updates the name and addresses of an existing one.
    Join {
        /// The server's id.
        node: NodeId,
        /// The server's name.
        name: String,
        /// The server's addresses.
        addresses: Addresses,
        /// The server's current incarnation, as known to the coordinator.
        incarnation: Option<Incarnation>,
        /// The clusters that the server has left through a committed dissolution, oldest first.
        dissolved_from: Vec<ClusterId>,
        /// The server's id in the last of them, if it imports that cluster's databases.
        importer_id: Option<NodeId>,
    },
    /// Records a server as online or away.
    SetStatus {
        /// The server.
        node: NodeId,
        /// The new status.
        status: ServerStatus,
        /// The new addresses; `None` keeps the current ones.
        addresses: Option<Addresses>,
        /// The current incarnation, if the server is online.
        incarnation: Option<Incarnation>,
    },
    /// Applies an operator's change to a server. Rejected if the server no longer has the name that
    /// the operator gave.
    Operator {
        /// The server.
        node: NodeId,
        /// The name that the operator gave; `None` if the operator gave an id.
        name: Option<String>,
        /// The change.
        change: OperatorChange,
    },
    /// Removes a server.
    Remove {
        /// The server.
        node: NodeId,
        /// Why it is removed.
        reason: RemoveReason,
    },
    /// Makes a server a master or a replica.
    SetRole {
        /// The server.
        node: NodeId,
        /// The new role.
        role: Role,
    },
    /// Registers a server as static or dynamic.
    SetRegistration {
        /// The server.
        node: NodeId,
        /// The new registration.
        registration: Registration,
    },
    /// Creates a database. The initial voters of each shard are its online masters.
    CreateDatabase {
        /// The database name.
        name: String,
        /// A random id chosen by the proposer.
        id: DatabaseId,
        /// The settings and shard rules.
        rules: Box<DatabaseRules>,
    },
    /// Drops a database with all its shards, or a name reserved for an import.
    DropDatabase {
        /// The database name.
        name: String,
    },
    /// Replaces a database's rules. Newly named shards are created. Existing shards that the rules
    /// omit follow `*` unless they are listed in `drop`, so an accidental omission loses no data.
    Configure {
        /// The database name.
        name: String,
        /// The expected database id, which guards against a recreated database.
        id: DatabaseId,
        /// The complete new rules.
        rules: Box<DatabaseRules>,
        /// The shards to drop. The rules must not name them.
        drop: BTreeSet<String>,
        /// The [checksum](DatabaseRules::checksum) of the rules from which these were derived. It keeps
        /// the command from undoing a change that came in between.
        based_on: Option<u32>,
    },
    /// Adds a shard to a database.
    AddShard {
        /// The database name.
        name: String,
        /// The expected database id.
        id: DatabaseId,
        /// The shard name.
        shard: String,
        /// The shard's rules. Unset ones are inherited from the database.
        rules: Box<ShardRules>,
    },
    /// Drops a shard.
    DropShard {
        /// The database name.
        name: String,
        /// The expected database id.
        id: DatabaseId,
        /// The shard name.
        shard: String,
    },
    /// Sets or clears a shard's static owner.
    SetOwner {
        /// The database name.
        name: String,
        /// The expected database id.
        id: DatabaseId,
        /// The shard name.
        shard: String,
        /// The owner's server name. The shard must be placed on it.
        owner: Option<String>,
    },
    /// Sets the status of copies, normally at the request of their shards' leader. No other command
    /// brings an existing copy `ONLINE`. An invalid update is skipped, and rejects the command only
    /// if no other has an effect.
    SetCopies(Vec<CopyUpdate>),
    /// An operator takes a copy `OFFLINE`, or returns it to `NOT_AVAILABLE` so that it can come
    /// online again.
    SetOffline {
        /// The shard's log.
        log: LogId,
        /// The server with the copy.
        node: NodeId,
        /// `true` to take the copy offline, `false` to return it.
        offline: bool,
    },
    /// Records that a shard's log has started, and that these first voters need not initialize it any
    /// more. Sent by the shard's leader after it has committed an entry of its own term.
    LogInitialized {
        /// The shard's log.
        log: LogId,
        /// The nodes that hold the log, including the leader, or that have lost their vote.
        nodes: BTreeSet<NodeId>,
    },
    /// Offers to absorb `cluster`. This cluster cannot dissolve while the offer stands.
    Absorb {
        /// The cluster to absorb.
        cluster: ClusterId,
    },
    /// Withdraws an offer, for example because both clusters made one and this one has the larger
    /// id.
    WithdrawAbsorb {
        /// The cluster that received the offer.
        cluster: ClusterId,
    },
    /// Records that another cluster has committed its dissolution into this one.
    Absorbed {
        /// The dissolved cluster.
        cluster: ClusterId,
    },
    /// Reserves database names for an import from a single-server cluster. This cluster cannot
    /// dissolve while the reservation stands.
    Reserve {
        /// The source cluster.
        cluster: ClusterId,
        /// The importer and its databases.
        reservation: Box<ImportReservation>,
    },
    /// Releases a reservation because the source cluster will not import.
    Release {
        /// The source cluster.
        cluster: ClusterId,
        /// The source's latest request. A newer reservation is not released.
        attempt: ImportAttempt,
    },
    /// Dissolves this single-server cluster, so that its server imports the databases into another.
    DissolveImporting {
        /// The target cluster.
        into: ClusterId,
        /// The addresses of the target's servers.
        addresses: Vec<SocketAddr>,
        /// The databases that the target has reserved. They must match this cluster's exactly.
        databases: Vec<ImportedDatabase>,
    },
    /// Dissolves this empty cluster. Its servers join another with new ids.
    Dissolve {
        /// The cluster to join.
        into: ClusterId,
        /// The addresses of that cluster's servers.
        addresses: Vec<SocketAddr>,
    },
    /// `recover --unsafe`: the surviving servers continue under a new cluster id.
    Recover {
        /// The new cluster id.
        cluster: ClusterId,
        /// The surviving servers. All others are removed.
        survivors: BTreeSet<NodeId>,
    },
    /// Adds, changes or drops a user.
    User {
        /// The user name.
        name: String,
        /// The change.
        change: UserChange,
    },
    /// As `DissolveImporting`, but some databases are archived instead of imported.
    DissolveArchiving {
        /// The cluster to join.
        into: ClusterId,
        /// The addresses of its servers.
        addresses: Vec<SocketAddr>,
        /// The databases it has reserved. They must be exactly those that are not archived.
        databases: Vec<ImportedDatabase>,
        /// The databases to archive.
        archived: BTreeSet<DatabaseId>,
    },
    /// Deletes the record that a cluster has ended, so that an operator can merge the two.
    Readmit {
        /// The other cluster.
        cluster: ClusterId,
    },
    /// Changes which signed tokens are accepted.
    Signing(SigningChange),
    /// Sets [`Configuration::tie_breakers`] to these masters.
    SetTieBreakers(Vec<String>),
    /// Begins or finishes rebuilding the cluster from a backup.
    Restoration(Restoration, RestorationStep),
    /// Sets [`Configuration::backup_recipients`].
    SetBackupRecipients(RecipientKeys, RecipientSource),
    /// Records that a server is unhealthy, or that its probation is over.
    SetImpairment {
        /// The server.
        node: NodeId,
        /// The verdict.
        impairment: Option<Impairment>,
    },
    /// Records the zone that a server was started with.
    SetZone {
        /// The server.
        node: NodeId,
        /// Its zone.
        zone: Option<String>,
    },
    /// Records whether a server's disk lacks room for further copies.
    SetShortOfSpace {
        /// The server.
        node: NodeId,
        /// Whether it lacks room.
        is_short: bool,
    },
    /// Gives new shards that cannot start other first voters, and a new log id. A shard that has
    /// started in the meantime is skipped.
    RestartShards(Vec<LogId>),
    /// Adds and drops copies of the databases that have a number of them. Invalid steps are skipped.
    Place(Vec<PlacementStep>),
    /// The leader of these shards reports that their voters have followed a move. A shard whose copies
    /// have changed since `observed_version` is skipped.
    MovesEnded {
        /// The shards' logs.
        logs: Vec<LogId>,
        /// The configuration version that the report is based on.
        observed_version: ConfigVersion,
    },
    /// Continues shards that have lost their quorum, each under a new log id.
    RecoverShards {
        /// The shards, and what they continue from.
        shards: Vec<super::ShardRecovery>,
        /// The servers that are not running.
        absent: BTreeSet<NodeId>,
    },
    /// Raises the cluster version, if every server supports the new one.
    Finalize(ClusterVersion),
    /// Sets [`Configuration::allowed_origins`].
    SetAllowedOrigins(AllowedOrigins),
}

impl ConfigCommand {
    /// Creates a database with the default rules: one shard, placed on every server.
    #[must_use]
    pub fn create_database(name: impl Into<String>, id: DatabaseId) -> Self {
        Self::CreateDatabase { name: name.into(), id, rules: Box::default() }
    }

    /// Whether an operator may submit this command, through any server.
    #[must_use]
    pub fn is_operator_command(&self) -> bool {
        matches!(
            self,
            Self::Operator { .. }
                | Self::CreateDatabase { .. }
                | Self::DropDatabase { .. }
                | Self::Configure { .. }
                | Self::AddShard { .. }
                | Self::DropShard { .. }
                | Self::SetOwner { .. }
                | Self::SetOffline { .. }
                | Self::Finalize(_)
                | Self::RecoverShards { .. }
                | Self::User { .. }
                | Self::Signing(_)
                | Self::SetTieBreakers(_)
                | Self::Restoration(..)
                | Self::SetBackupRecipients(..)
                | Self::SetAllowedOrigins(_)
        )
    }

    /// Whether the command must not be resent while its outcome is unknown. A second application
    /// would be rejected, or would affect something created in between.
    #[must_use]
    pub fn is_unsafe_to_retry(&self) -> bool {
        match self {
            Self::CreateDatabase { .. }
            | Self::DropDatabase { .. }
            | Self::AddShard { .. }
            | Self::DropShard { .. }
            | Self::RecoverShards { .. }
            | Self::User { .. }
            | Self::Restoration(_, RestorationStep::Finish(_))
            | Self::Signing(SigningChange::AddKey { .. } | SigningChange::DropKey { .. }) => true,
            Self::Configure { drop, .. } => !drop.is_empty(),
            _ => false,
        }
    }

    /// Whether the command can grow the encoded configuration by more than a few bytes.
    pub(super) fn may_grow_config(&self) -> bool {
        matches!(
            self,
            Self::CreateDatabase { .. }
                | Self::Configure { .. }
                | Self::AddShard { .. }
                | Self::SetOwner { .. }
                | Self::SetRole { .. }
                | Self::Operator { .. }
                | Self::Join { .. }
                | Self::SetZone { .. }
                | Self::Reserve { .. }
                | Self::User { .. }
                | Self::Signing(_)
                | Self::SetTieBreakers(_)
                | Self::Restoration(..)
                | Self::SetBackupRecipients(..)
                | Self::SetAllowedOrigins(_)
        )
    }
}

/// The effect of a successful command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// The configuration changed and has a new version.
    Changed,
    /// The configuration was already in the requested state.
    Unchanged,
}

impl Applied {
    pub(super) fn or(self, other: Self) -> Self {
        if self == Self::Changed { self } else { other }
    }
}

pub(super) fn change<T: PartialEq>(field: &mut T, value: T) -> Applied {
    if *field == value {
        return Applied::Unchanged;
    }
    *field = value;
    Applied::Changed
}

pub(super) fn server_mut(
    config: &mut Configuration,
    node: NodeId,
) -> Result<&mut Server, Rejection> {
    config.servers.get_mut(&node).ok_or_else(|| Rejection::UnknownServer { server: node.short() })
}
