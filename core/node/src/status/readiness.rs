//! Decides whether a node should receive traffic, from its conditions.
//!
//! A node is held back by a problem that another node does not have: it is starting, draining,
//! unhealthy or catching up. Otherwise it is ready if it can serve a shard, with or without a
//! coordinator. A [lost](Cause::is_shard_loss) shard holds no node back, because no other node could
//! serve it either, and the operator needs the nodes to recover it.

use std::collections::BTreeSet;

use serde::Deserialize;
use thiserror::Error;

use super::cause::Cause;
use super::condition::{Blocked, Condition, ShardName, Subject};
use super::inspector::Inspector;
use crate::configuration::{
    Configuration, ConfigurationQueries as _, Rejection, ShardQueries as _,
};
use crate::ids::{LogId, NodeId};
use crate::{NoQuorum, State};

/// The kind of traffic that a readiness check asks about.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadyFor {
    /// Both reads and writes.
    #[default]
    Write,
    /// Reads at each database's configured consistency.
    Read,
}

/// Why a node is not ready. Names no database, because the check is unauthenticated.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum NotReady {
    /// The node has the condition with this code.
    #[error("{0}; see `quorate status`")]
    Condition(&'static str),
    /// The node is starting or stopping.
    #[error("not an active member: {0}")]
    NotMember(State),
    /// The cluster does not admit the node.
    #[error("join refused: {}", crate::wording::rejection(.0))]
    JoinRefused(Box<Rejection>),
    /// The node stays only until no log needs its vote.
    #[error("an operator has removed this server from the cluster")]
    Removed,
    /// The configuration log has no leader.
    #[error("NoQuorum: {}", crate::wording::no_quorum(.0))]
    NoQuorum(NoQuorum),
    /// The cluster has not reached its initial size.
    #[error("--expect {expected}: {missing} more servers must join")]
    Expecting {
        /// The number of servers that the cluster waits for.
        expected: u32,
        /// The number of servers that have not joined.
        missing: u32,
    },
    /// This many of the servers that a new cluster has waited for do not vote yet.
    #[error("--expect: {0} more servers must become voters")]
    AwaitingVoters(usize),
    /// The node may be about to replace its databases with those of another cluster.
    #[error("joining another cluster, which may replace this node's databases")]
    MergePending,
    /// The node's configuration predates its start or its return.
    #[error("catching up with the cluster configuration")]
    ConfigurationBehind,
    /// This many local copies are behind another server's.
    #[error("catching up: {0} of this node's copies are synchronizing")]
    CatchingUp(usize),
    /// The requested database does not exist.
    #[error("no such database")]
    UnknownDatabase,
    /// Shards cannot serve the requested kind of traffic.
    #[error("{unavailable} of {total} shards are unavailable; see `quorate status --db`")]
    Unavailable {
        /// The number of such shards.
        unavailable: usize,
        /// The number of shards checked.
        total: usize,
    },
}

impl From<&Cause> for NotReady {
    fn from(cause: &Cause) -> Self {
        match *cause {
            Cause::NotMember { state } => Self::NotMember(state),
            Cause::JoinRefused { ref reason } => Self::JoinRefused(Box::new(reason.clone())),
            Cause::Removed { .. } => Self::Removed,
            Cause::NoQuorum { ref details } => Self::NoQuorum(details.clone()),
            Cause::ServersExpected { missing, expected } => Self::Expecting { expected, missing },
            Cause::MergePending => Self::MergePending,
            Cause::ConfigurationBehind => Self::ConfigurationBehind,
            _ => Self::Condition(cause.kind().code),
        }
    }
}

/// The inputs of the readiness rule.
struct Facts<'a> {
    /// The server name of the node that is checked.
    server: &'a str,
    config: Option<&'a Configuration>,
    /// The conditions that the node has found, and those of shards that its peers report.
    conditions: &'a [Condition],
    has_coordinator: bool,
    /// Whether the node has restarted and knows as much as its peers, but there is no coordinator to
    /// accept it back.
    is_unconfirmed: bool,
    /// Whether any server is healthy and responds.
    has_healthy_server: bool,
}

/// The rule of readiness for `traffic`, in general or for every shard of `database`.
fn decide(facts: &Facts<'_>, traffic: ReadyFor, database: Option<&str>) -> Result<(), NotReady> {
    // Only the owner of a shard can show such a node that its copy is current.
    let traffic = if facts.is_unconfirmed { ReadyFor::Write } else { traffic };
    let is_selected = |name: &ShardName| database.is_none_or(|it| it == name.database);
    let conditions = facts.conditions.iter().filter(|c| c.subject.shard().is_none_or(is_selected));
    let holds_back = |c: &&Condition| {
        let is_local = c.subject == Subject::Cluster || c.subject.server() == Some(facts.server);
        let is_excused = match c.cause {
            // A slow server is better than none.
            Cause::ServerUnhealthy { .. } => !facts.has_healthy_server,
            Cause::NotMember { .. } => facts.is_unconfirmed,
            _ => false,
        };
        is_local && c.blocks(Blocked::Readiness) && !is_excused
    };
    let (catching_up, of_node): (Vec<_>, Vec<_>) =
        conditions.clone().filter(holds_back).partition(|c| c.cause == Cause::CopyCatchingUp);
    if let Some(condition) = of_node.first() {
        return Err(NotReady::from(&condition.cause));
    }
    let config = facts.config.ok_or(NotReady::ConfigurationBehind)?;
    if database.is_some_and(|name| !config.databases.contains_key(name)) {
        return Err(NotReady::UnknownDatabase);
    }
    let blocking = conditions.clone().filter(|c| makes_unavailable(c, traffic, config));
    let unavailable = count_subjects(blocking.clone());
    let lost = count_subjects(blocking.filter(|c| c.cause.is_shard_loss()));
    let total = database.map_or(config.databases.shard_count(), |it| config.shards_of(it).count());
    let no_quorum = conditions
        .map(|condition| &condition.cause)
        .find(|cause| traffic == ReadyFor::Write && matches!(cause, Cause::NoQuorum { .. }));
    let is_ready = match database {
        Some(_) => unavailable == 0,
        None if total == 0 => no_quorum.is_none(),
        // Without a coordinator, the shards may only seem lost because this node is cut off.
        None => unavailable < total || lost == total && facts.has_coordinator,
    };
    // Catching up promises that waiting will help, so it is the reason only if there is no other.
    match is_ready {
        true if catching_up.is_empty() => Ok(()),
        true => Err(NotReady::CatchingUp(catching_up.len())),
        false => Err(no_quorum.map_or(NotReady::Unavailable { unavailable, total }, Into::into)),
    }
}

/// Whether `condition` keeps a shard from serving `traffic`.
fn makes_unavailable(condition: &Condition, traffic: ReadyFor, config: &Configuration) -> bool {
    let Subject::Shard(name) = &condition.subject else { return false };
    match traffic {
        ReadyFor::Write => condition.blocks(Blocked::Writes),
        ReadyFor::Read => {
            let shard = config.shard(&name.database, &name.shard);
            condition.blocks(Blocked::Reads)
                || condition.blocks(Blocked::LinearizableReads)
                    && shard.is_some_and(|shard| !shard.has_stale_reads())
        }
    }
}

fn count_subjects<'a>(conditions: impl Iterator<Item = &'a Condition>) -> usize {
    conditions.map(|condition| &condition.subject).collect::<BTreeSet<_>>().len()
}

impl Inspector<'_> {
    /// Checks that this node can serve `traffic`. See
    /// [`Node::readiness`](crate::Node::readiness).
    pub(super) fn readiness(
        &self,
        traffic: ReadyFor,
        database: Option<&str>,
    ) -> Result<(), NotReady> {
        let config = self.cluster_config.map(|config| &**config);
        let lacks_quorum = self.lifecycle.no_quorum.is_some();
        let selected: Vec<LogId> = match (config, database) {
            (Some(config), Some(name)) => config.shards_of(name).map(|it| it.shard.log).collect(),
            // This node may be cut off, so an idle shard cannot be presumed to work.
            (Some(config), None) if lacks_quorum => {
                config.shards().map(|it| it.shard.log).collect()
            }
            _ => Vec::new(),
        };
        let mut conditions = self.own_conditions(&selected);
        let own = conditions.len();
        self.add_peer_conditions(&mut conditions);
        // The node knows its own state better than its peers do.
        conditions.extract_if(own.., |c| !matches!(c.subject, Subject::Shard(_))).count();
        self.drop_futile_catch_ups(&mut conditions);
        let is_healthy = |node: &NodeId| {
            self.cluster.health(*node).impairment.is_none() && self.peer(*node).is_responsive
        };
        let facts = Facts {
            server: &self.server_name(),
            config,
            conditions: &conditions,
            has_coordinator: self.raft.is_some_and(|raft| raft.leader().is_some()),
            is_unconfirmed: self.state == State::Returning
                && lacks_quorum
                && self.peers_ahead().next().is_none(),
            has_healthy_server: config.is_some_and(|it| it.servers.keys().any(is_healthy)),
        };
        decide(&facts, traffic, database)?;
        if let Some((missing, expected)) = self.own_expected_servers() {
            return Err(NotReady::Expecting { expected, missing });
        }
        match self.expected_voters_missing() {
            0 => Ok(()),
            missing => Err(NotReady::AwaitingVoters(missing)),
        }
    }
}
