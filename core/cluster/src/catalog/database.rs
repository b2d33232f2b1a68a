//! The configuration types for databases, shards and copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::configuration::{HostValue, Role, Server};
use crate::ids::{ClusterId, ConfigVersion, DatabaseId, Index, LogId, NodeId};
use crate::raft::Membership;
pub use crate::raft::shards::{CopyStatus, IGNORED_SHARD_NAMES, MAIN, WILDCARD};

/// How many copies must take part in a write or a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum QuorumRule {
    /// A fixed number; 0 counts as 1.
    Count(u32),
    /// N/2+1 of the voters. With an even N this is one more than Raft needs with the tie-breaker.
    #[default]
    Majority,
    /// Every voter, however many there are.
    All,
}

impl QuorumRule {
    /// The number of copies required when there are `voters` voters. Never 0; a fixed count may
    /// exceed `voters`.
    #[must_use]
    pub fn copies(self, voters: usize) -> usize {
        match self {
            Self::Count(count) => usize::try_from(count).unwrap_or(usize::MAX).max(1),
            Self::Majority => voters / 2 + 1,
            Self::All => voters.max(1),
        }
    }
}

/// An entry in a shard's server list, as written by an operator.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum PlacementRule {
    /// The server of this name, even if it is not in the cluster yet.
    Server(String),
    /// `<NEW_NODE>`: every server that is not listed by name.
    NewNode,
}

/// The settings of a database. Shards may override the quorums and `readYourWrites`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// How many copies must have a write on disk before it is acknowledged.
    pub write_quorum: QuorumRule,
    /// The read quorum. With 1, reads use the local copy; with more, they are linearizable.
    pub read_quorum: QuorumRule,
    /// Whether a client sees its own writes on every server.
    pub read_your_writes: bool,
    /// Whether a server automatically fetches a copy of each shard placed on it.
    pub auto_deploy: bool,
    /// Roles in this database by server name, with `*` for all others. A replica of the cluster is
    /// always a replica here too.
    pub roles: BTreeMap<String, Role>,
    /// `servers` of `*`: the placement of shards that have none of their own.
    #[serde(rename = "places")]
    pub placements: Vec<PlacementRule>,
    /// `owner` of `*`: the static owner of those shards.
    pub owner: Option<String>,
    /// `dataCenters`: server names by data centre. Clients prefer servers in their own.
    pub data_centers: BTreeMap<String, Vec<String>>,
    /// `copies`: `<NEW_NODE>` stands not for all other servers, but for as many masters as make this
    /// number. The cluster chooses them.
    pub copies: Option<u8>,
    /// `zone`: the zone whose servers are preferred as owners.
    pub zone: Option<String>,
    /// `localDataCenter`: only the masters in [`Self::zone`] vote.
    pub commits_in_zone: bool,
    /// The settings that only the host understands, such as a limit on the size. `None` for its
    /// defaults.
    pub host_settings: Option<HostValue>,
}

impl Settings {
    /// The voters that a database needs in its zone if it [commits there](Self::commits_in_zone).
    pub const ZONE_VOTERS_MIN: usize = 3;

    /// The data centre that lists `server`, or else its own zone.
    #[must_use]
    pub fn zone_of<'a>(&'a self, server: &'a Server) -> Option<&'a str> {
        let listing = self.data_centers.iter().find(|(_, names)| names.contains(&server.name));
        listing.map(|(center, _)| center).or(server.zone.as_ref()).map(String::as_str)
    }

    /// Whether `server` is in [`Self::zone`], or there is none.
    #[must_use]
    pub fn is_at_home(&self, server: &Server) -> bool {
        self.zone.is_none() || self.zone_of(server) == self.zone.as_deref()
    }

    /// Renames a server in the placement, the owner, the roles and the data centre lists.
    pub(crate) fn rename_server(&mut self, from: &str, to: &str) {
        rename_in(&mut self.placements, from, to, PlacementRule::Server);
        rename_owner(&mut self.owner, from, to);
        match self.roles.remove(from) {
            Some(role) => self.roles.insert(to.to_owned(), role),
            None => self.roles.remove(to),
        };
        self.data_centers.values_mut().for_each(|names| rename_in(names, from, to, |name| name));
    }
}

/// If `list` has an entry for the server `from`, renames it and drops any previous entry for `to`.
pub(crate) fn rename_in<T: PartialEq>(
    list: &mut Vec<T>,
    from: &str,
    to: &str,
    entry: fn(String) -> T,
) {
    let (old, new) = (entry(from.to_owned()), entry(to.to_owned()));
    if list.contains(&old) {
        list.retain(|item| *item != new);
        list.iter_mut().filter(|item| **item == old).for_each(|item| *item = entry(to.to_owned()));
    }
}

pub(crate) fn rename_owner(owner: &mut Option<String>, from: &str, to: &str) {
    if owner.as_deref() == Some(from) {
        *owner = Some(to.to_owned());
    }
}

impl Default for Settings {
    /// The defaults of OrientDB 2.2: every shard on every server, majority writes and local reads.
    fn default() -> Self {
        Self {
            write_quorum: QuorumRule::Majority,
            read_quorum: QuorumRule::Count(1),
            read_your_writes: true,
            auto_deploy: true,
            roles: BTreeMap::from([(WILDCARD.to_owned(), Role::Master)]),
            placements: vec![PlacementRule::NewNode],
            owner: None,
            data_centers: BTreeMap::new(),
            copies: None,
            zone: None,
            commits_in_zone: false,
            host_settings: None,
        }
    }
}

/// A named set of shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Database {
    /// The unique id. A database recreated under the same name gets a new one.
    pub id: DatabaseId,
    /// The configuration version that created it.
    pub created: ConfigVersion,
    /// The settings for all shards.
    pub settings: Settings,
    /// The record that the host's [rules](crate::configuration::HostRules::database_record) keep about it.
    pub host_record: Option<HostValue>,
    /// The shards by name, always including [`MAIN`]. Unchanged shards are shared between
    /// configuration versions.
    pub shards: BTreeMap<String, Arc<Shard>>,
}

impl Database {
    /// The role of `server` in this database: its [configured](Self::configured_role) one, unless the
    /// database commits in another zone.
    #[must_use]
    pub fn role_of(&self, server: &Server) -> Role {
        match self.settings.commits_in_zone && !self.settings.is_at_home(server) {
            true => Role::Replica,
            false => self.configured_role(server),
        }
    }

    /// Master only if both the cluster and the database say so.
    #[must_use]
    pub fn configured_role(&self, server: &Server) -> Role {
        match server.role {
            Role::Replica => Role::Replica,
            Role::Master => role_of_name(&self.settings, &server.name),
        }
    }
}

/// The role that `settings` give to a server name, ignoring its role in the cluster.
pub(crate) fn role_of_name(settings: &Settings, name: &str) -> Role {
    let listed = settings.roles.get(name).or_else(|| settings.roles.get(WILDCARD));
    listed.copied().unwrap_or(Role::Master)
}

/// An entry in a shard's server list, as stored in the configuration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacementEntry {
    /// A server listed by name. The entry stays while that server is away, removed or not yet
    /// joined.
    Named(String),
    /// A server added through `<NEW_NODE>`. The entry is deleted when the server is removed, or when
    /// the cluster moves its copy.
    Joined(NodeId),
    /// The `<NEW_NODE>` marker. Joining servers are inserted before it.
    NewNode,
}

/// The unit of placement and replication: one SQLite file with its own Raft log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shard {
    /// The log id, which is never reused in this cluster.
    pub log: LogId,
    /// The servers that should hold a copy, in order. Each server and the `<NEW_NODE>` marker
    /// appear at most once.
    pub placements: Vec<PlacementEntry>,
    /// The name of the static owner, which is always in `placements`. While that server is away,
    /// the shard has no owner.
    pub owner: Option<String>,
    /// Replaces [`Settings::write_quorum`] for this shard, if it is set.
    pub write_quorum: Option<QuorumRule>,
    /// Replaces [`Settings::read_quorum`] for this shard, if it is set.
    pub read_quorum: Option<QuorumRule>,
    /// Replaces [`Settings::read_your_writes`] for this shard, if it is set.
    pub read_your_writes: Option<bool>,
    /// The status of the copy on each server in `placements`.
    pub copies: BTreeMap<NodeId, CopyStatus>,
    /// The configuration version that last changed `copies`. Status requests based on an earlier
    /// version are rejected.
    pub revised: ConfigVersion,
    /// Whether a move has begun, and the log's voters are not known to have followed it yet.
    pub is_moving: bool,
    /// The servers whose copies that move has dropped. They may still vote, and so must not leave.
    pub outgoing: BTreeSet<NodeId>,
    /// How the log is bootstrapped. `None` once no initial voter may still initialize it.
    pub bootstrap: Option<ShardBootstrap>,
    /// The masters that were running when the shard was last recovered. See
    /// [`ShardRef::surviving_masters`](crate::configuration::ShardRef::surviving_masters).
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub survivors: BTreeSet<NodeId>,
}

/// The location of a shard's initial content: in the importer's former data directory, or after the
/// recovery of a shard, in the survivor's copy of the former log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ImportOrigin {
    /// The cluster in which the content was written.
    pub cluster: ClusterId,
    /// The importer's id in the source cluster.
    pub node: NodeId,
    /// The shard's log in the source cluster.
    pub log: LogId,
    /// The content, if this is a recovery.
    pub recovered: Option<RecoveredContent>,
}

/// The bootstrap state of a shard's log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardBootstrap {
    /// The membership in the log's first entry. It never changes.
    pub first: Membership,
    /// The initial voters that may still write the first entry. The set only shrinks, and the
    /// bootstrap state is deleted when it becomes empty.
    pub pending_voters: BTreeSet<NodeId>,
    /// Whether the log has had a leader, which implies that a quorum of the initial voters holds
    /// it.
    pub led: bool,
    /// The cluster in which the shard was created without content. `None` if it may have had any.
    pub empty_in: Option<ClusterId>,
    /// The imported content that the log starts from, held by the only initial voter. `None` for an
    /// empty shard.
    pub origin: Option<ImportOrigin>,
}

/// The initial content of the new log of a recovered shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum RecoveredContent {
    /// The survivor's copy of the former log, which must reach at least this entry.
    Copy(Index),
    /// Nothing yet. No server opens the new log until an operator has uploaded a file, so the shard
    /// acknowledges no write that the file would replace.
    Awaited,
    /// The file with this number that was uploaded to the survivor.
    Upload(u64),
}
