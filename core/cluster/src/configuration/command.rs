//! The commands of the configuration log. [`apply`](super::apply) carries them out.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{
    Addresses, Configuration, CopyStatus, DatabaseRules, Defaults, HostValue, Impairment,
    ImportReservation, ImportedDatabase, PlacementStep, Registration, Rejection, ReservationOrder,
    Role, Server, ServerStatus, ShardRecovery, ShardRules,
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
    /// An operator removed it, or asked it to leave for good.
    Operator,
}

/// An operator's change to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OperatorChange {
    /// Remove the server at once, without moving its copies first.
    Remove,
    /// Make the server a master or a replica.
    Role(Role),
    /// Register the server as static or dynamic.
    Registration(Registration),
    /// Begin to [drain](super::Server::is_draining) the server, or with `false` let it take copies again.
    Drain(bool),
}

/// A new status for one copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyUpdate {
    /// The log of the shard to which the copy belongs.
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
///
/// In the commands about servers, `node` is the server's id. In those about a database, `name` is
/// the database's name, and `id` guards against one that was dropped and created again under that
/// name.
///
/// A new command goes at the end, because a variant is encoded as its position. Besides its arm in
/// `dispatch::transition`, check whether it belongs in `Configuration::check_gate`,
/// `is_operator_command`, `is_unsafe_to_retry` and `may_grow_config`: each has a default that would
/// silently apply.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConfigCommand {
    /// Creates the cluster, with the server that is described here as its only one. Always the
    /// first command.
    Bootstrap {
        cluster: ClusterId,
        secret: ClusterSecret,
        group: String,
        node: NodeId,
        name: String,
        addresses: Addresses,
        incarnation: Incarnation,
        defaults: Box<Defaults>,
        /// The clusters that the server has left through a committed dissolution.
        dissolved_from: Vec<ClusterId>,
    },
    /// Adds a server, or updates the name and addresses of an existing one.
    Join {
        node: NodeId,
        name: String,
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
        node: NodeId,
        status: ServerStatus,
        /// The new addresses; `None` keeps the current ones.
        addresses: Option<Addresses>,
        /// The current incarnation, if the server is online.
        incarnation: Option<Incarnation>,
    },
    /// Applies an operator's change to a server. If the operator gave a `name` instead of an id, it
    /// is rejected once the server no longer has that name.
    Operator { node: NodeId, name: Option<String>, change: OperatorChange },
    /// Removes a server. The `reason` decides how carefully its copies are checked, and whether it
    /// stops.
    Remove { node: NodeId, reason: RemoveReason },
    /// Records that a server is unhealthy, or with `None` that its probation is over.
    SetImpairment { node: NodeId, impairment: Option<Impairment> },
    /// Records the zone that a server was started with.
    SetZone { node: NodeId, zone: Option<String> },
    /// Records whether a server's disk lacks room for further copies.
    SetShortOfSpace { node: NodeId, is_short: bool },
    /// Sets [`Configuration::tie_breakers`] to these masters.
    SetTieBreakers(Vec<String>),

    /// Creates a database, with a random `id` that the proposer has chosen. The initial voters of
    /// each shard are its online masters.
    CreateDatabase { name: String, id: DatabaseId, rules: Box<DatabaseRules> },
    /// Drops a database with all its shards, or a name reserved for an import.
    DropDatabase { name: String },
    /// Replaces a database's rules. Newly named shards are created. Existing shards that the rules
    /// omit follow `*` unless they are listed in `drop`, so an accidental omission loses no data.
    Configure {
        name: String,
        id: DatabaseId,
        rules: Box<DatabaseRules>,
        /// The shards to drop. The rules must not name them.
        drop: BTreeSet<String>,
        /// The [checksum](DatabaseRules::checksum) of the rules from which these were derived. It keeps
        /// the command from undoing a change that came in between.
        based_on: Option<u32>,
    },
    /// Adds a shard to a database. It inherits the rules that are not set.
    AddShard { name: String, id: DatabaseId, shard: String, rules: Box<ShardRules> },
    /// Drops a shard with its data.
    DropShard { name: String, id: DatabaseId, shard: String },
    /// Sets or clears a shard's static owner, by server name. The shard must be placed on it.
    SetOwner { name: String, id: DatabaseId, shard: String, owner: Option<String> },

    /// Sets the status of copies, normally at the request of their shards' leader. No other command
    /// brings an existing copy `ONLINE`. An invalid update is skipped, and rejects the command only
    /// if no other has an effect.
    SetCopies(Vec<CopyUpdate>),
    /// An operator takes the copy on `node` `OFFLINE`, or returns it to `NOT_AVAILABLE` so that it
    /// can come online again.
    SetOffline { log: LogId, node: NodeId, offline: bool },
    /// Records that a shard's log has started, and that `nodes` need not initialize it any more,
    /// because they hold it or have lost their vote. Sent by the shard's leader after it has
    /// committed an entry of its own term.
    LogInitialized { log: LogId, nodes: BTreeSet<NodeId> },
    /// Gives new shards that cannot start other first voters, and a new log id. A shard that has
    /// started in the meantime is skipped.
    RestartShards(Vec<LogId>),
    /// Adds and drops copies of the databases that have a number of them. Invalid steps are skipped.
    Place(Vec<PlacementStep>),
    /// The leader of these shards reports that their voters have followed a move. A shard whose copies
    /// have changed since `observed_version` is skipped.
    MovesEnded { logs: Vec<LogId>, observed_version: ConfigVersion },
    /// Continues shards that have lost their quorum, each under a new log id. `absent` are the
    /// servers that are not running.
    RecoverShards { shards: Vec<ShardRecovery>, absent: BTreeSet<NodeId> },

    /// Offers to absorb `cluster`. This cluster cannot dissolve while the offer stands.
    Absorb { cluster: ClusterId },
    /// Withdraws the offer to `cluster`, for example because both made one and this one has the
    /// larger id.
    WithdrawAbsorb { cluster: ClusterId },
    /// Records that `cluster` has committed its dissolution into this one.
    Absorbed { cluster: ClusterId },
    /// Reserves database names for an import from the single-server `cluster`. This cluster cannot
    /// dissolve while the reservation stands.
    Reserve { cluster: ClusterId, reservation: Box<ImportReservation> },
    /// Releases the reservation of a `cluster` that will not import, unless it is newer than
    /// `attempt`.
    Release { cluster: ClusterId, attempt: ReservationOrder },
    /// Dissolves this empty cluster. Its servers join `into`, at `addresses`, with new ids.
    Dissolve { into: ClusterId, addresses: Vec<SocketAddr> },
    /// Dissolves this single-server cluster, so that its server takes the databases to `into`.
    DissolveImporting {
        into: ClusterId,
        addresses: Vec<SocketAddr>,
        /// The databases that `into` has reserved. They must be exactly those that are not
        /// archived.
        databases: Vec<ImportedDatabase>,
        /// The host's restrictions in the reservation, which must still be the current ones.
        restrictions: Option<HostValue>,
        /// The databases to archive instead, because `into` has others of their names.
        archived: BTreeSet<DatabaseId>,
    },
    /// Deletes the record that `cluster` has ended, so that an operator can merge the two.
    Readmit { cluster: ClusterId },
    /// The `survivors` of a lost quorum continue under the new id `cluster`. All other servers are
    /// removed.
    Recover { cluster: ClusterId, survivors: BTreeSet<NodeId> },

    /// Raises the cluster version, if every server supports the new one.
    Finalize(ClusterVersion),
    /// A change to the host's own part, which its [rules](super::HostRules) carry out.
    Host {
        host_command: HostValue,
        /// The first cluster version whose releases all know the change. It is refused before that.
        needs: ClusterVersion,
        /// Whether it may be sent again while its outcome is unknown, because applying it twice is
        /// harmless.
        is_repeatable: bool,
    },
    /// Records that `node` has run beside the server `holder` under the same name, so that it never
    /// replaces that server. Needs [`ClusterVersion::SAFE_DEFAULTS`].
    RecordNamesake { node: NodeId, holder: NodeId },

    /// Creates a database that is [loading](super::Loads) until `loader` has supplied its content.
    BeginLoad { name: String, id: DatabaseId, rules: Box<DatabaseRules>, loader: NodeId },
    /// Puts a loading database into service.
    FinishLoad { name: String, id: DatabaseId },
    /// Drops a database if it is still loading.
    AbandonLoad { name: String, id: DatabaseId },
}

impl ConfigCommand {
    /// Whether an operator may submit this command, through any server.
    pub(crate) fn is_operator_command(&self) -> bool {
        matches!(
            self,
            Self::Operator { .. }
                | Self::CreateDatabase { .. }
                | Self::BeginLoad { .. }
                | Self::FinishLoad { .. }
                | Self::AbandonLoad { .. }
                | Self::DropDatabase { .. }
                | Self::Configure { .. }
                | Self::AddShard { .. }
                | Self::DropShard { .. }
                | Self::SetOwner { .. }
                | Self::SetOffline { .. }
                | Self::Finalize(_)
                | Self::RecoverShards { .. }
                | Self::SetTieBreakers(_)
                | Self::Host { .. }
        )
    }

    /// Whether the command must not be resent while its outcome is unknown. A second application
    /// would be rejected, or would affect something created in between.
    pub(crate) fn is_unsafe_to_retry(&self) -> bool {
        match self {
            Self::CreateDatabase { .. }
            | Self::BeginLoad { .. }
            | Self::DropDatabase { .. }
            | Self::AddShard { .. }
            | Self::DropShard { .. }
            | Self::RecoverShards { .. } => true,
            Self::Host { is_repeatable, .. } => !is_repeatable,
            Self::Configure { drop, .. } => !drop.is_empty(),
            _ => false,
        }
    }

    /// Whether the host's rules see the command.
    pub(crate) fn concerns_host(&self) -> bool {
        self.may_grow_config() || matches!(self, Self::DropDatabase { .. })
    }

    /// Whether the command can grow the encoded configuration by more than a few bytes.
    pub(crate) fn may_grow_config(&self) -> bool {
        matches!(
            self,
            Self::CreateDatabase { .. }
                | Self::BeginLoad { .. }
                | Self::Configure { .. }
                | Self::AddShard { .. }
                | Self::SetOwner { .. }
                | Self::Operator { .. }
                | Self::Join { .. }
                | Self::SetZone { .. }
                | Self::Reserve { .. }
                | Self::SetTieBreakers(_)
                | Self::Host { .. }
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
    pub(crate) fn or(self, other: Self) -> Self {
        if self == Self::Changed { self } else { other }
    }
}

pub(crate) fn change<T: PartialEq>(field: &mut T, value: T) -> Applied {
    if *field == value {
        return Applied::Unchanged;
    }
    *field = value;
    Applied::Changed
}

pub(crate) fn server_mut(
    config: &mut Configuration,
    node: NodeId,
) -> Result<&mut Server, Rejection> {
    config.servers.get_mut(&node).ok_or_else(|| Rejection::UnknownServer { server: node.short() })
}
