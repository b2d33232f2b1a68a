//! Decides whether a node should receive traffic, from its conditions.
//!
//! A node is held back by a problem that another node does not have, such as a copy that is behind.
//! A shard that is unavailable everywhere counts only if no other shard is available: otherwise one
//! database would take every node out of service.

use std::collections::BTreeSet;

use serde::Deserialize;
use thiserror::Error;

use super::cause::Cause;
use super::condition::{Blocked, Condition, ShardName, Subject};
use super::inspector::Inspector;
use crate::configuration::Rejection;
use crate::ids::NodeId;
use crate::node::{NoQuorum, State};

/// The kind of traffic that a readiness check asks about.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadyFor {
    /// Reads and writes.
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
    #[error("join refused: {0}")]
    JoinRefused(Box<Rejection>),
    /// The node stays only until no log needs its vote.
    #[error("an operator has removed this server from the cluster")]
    Removed,
    /// The configuration log has no leader.
    #[error("NoQuorum: {0}")]
    NoQuorum(NoQuorum),
    /// The cluster has not reached its initial size.
    #[error("--expect {expected}: {missing} more servers must join")]
    Expecting {
        /// The initial size.
        expected: u32,
        /// The number of servers that have not joined.
        missing: u32,
    },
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

impl Inspector<'_> {
    /// See [`Node::readiness`](crate::node::Node::readiness).
    pub(super) fn readiness(
        &self,
        traffic: ReadyFor,
        database: Option<&str>,
    ) -> Result<(), NotReady> {
        let (mut conditions, me) = (self.own_conditions(database), self.server_name());
        let is_selected = |name: &str| database.is_none_or(|database| database == name);
        conditions.retain(|c| c.subject.shard().is_none_or(|name| is_selected(&name.database)));
        // A slow server is better than none.
        let is_alternative = |node: &NodeId| {
            self.cluster.impairment(*node).is_none() && self.cluster.is_responsive(*node)
        };
        if !self.cluster_config.is_some_and(|config| config.servers.keys().any(is_alternative)) {
            conditions.retain(|c| !matches!(c.cause, Cause::ServerUnhealthy { .. }));
        }
        let holds_back = |condition: &&Condition| {
            let is_local = condition.subject == Subject::Cluster
                || condition.subject.server() == Some(me.as_str());
            let blocks_writes = traffic == ReadyFor::Write && condition.blocks(Blocked::Writes);
            is_local && (blocks_writes || condition.blocks(Blocked::Readiness))
        };
        let (of_copies, of_node): (Vec<_>, Vec<_>) =
            conditions.iter().filter(holds_back).partition(|c| c.subject.shard().is_some());
        if let Some(condition) = of_node.first() {
            return Err(NotReady::from(&condition.cause));
        }
        let config = self.cluster_config.ok_or(NotReady::ConfigurationBehind)?;
        if database.is_some_and(|name| !config.databases.contains_key(name)) {
            return Err(NotReady::UnknownDatabase);
        }
        if let Some(condition) = of_copies.iter().find(|c| c.cause != Cause::CopyCatchingUp) {
            return Err(NotReady::from(&condition.cause));
        }
        if !of_copies.is_empty() {
            return Err(NotReady::CatchingUp(of_copies.len()));
        }
        self.add_peer_conditions(&mut conditions);
        let is_unavailable = |condition: &Condition, name: &ShardName| match traffic {
            ReadyFor::Write => condition.blocks(Blocked::Writes),
            ReadyFor::Read => {
                let shard = config.shard(&name.database, &name.shard);
                condition.blocks(Blocked::Reads)
                    || condition.blocks(Blocked::LinearizableReads)
                        && shard.is_some_and(|shard| shard.reads_are_linearizable())
            }
        };
        let unavailable = conditions.iter().filter_map(|condition| match &condition.subject {
            Subject::Shard(name) if is_selected(&name.database) => {
                is_unavailable(condition, name).then_some(name)
            }
            _ => None,
        });
        let unavailable = unavailable.collect::<BTreeSet<_>>().len();
        let total =
            database.map_or(config.databases.shard_count(), |it| config.shards_of(it).count());
        if unavailable > 0 && (unavailable == total || database.is_some()) {
            return Err(NotReady::Unavailable { unavailable, total });
        }
        Ok(())
    }
}
