//! Decides whether a node should receive traffic, from its in-memory state alone.
//!
//! A node is held back by a problem that another node does not have, such as a copy that is behind.
//! A shard that is unavailable everywhere counts only if no other shard is available: otherwise one
//! database would take every node out of service.

use std::collections::BTreeSet;

use serde::Deserialize;
use thiserror::Error;

use crate::configuration::{Configuration, CopyStatus, Rejection, Server, ServerStatus, ShardRef};
use crate::ids::NodeId;
use crate::node::context::{View, view};
use crate::node::peers::failure_detector::FailureDetector;
use crate::node::shards::registry::ShardRegistry;
use crate::node::sync::Copies;
use crate::node::{NoQuorum, Node, SeedSource, SeedSourceKind, SeedSourceState, State};
use crate::raft::{Quorum, Raft};
use crate::transfer::CopyState;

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
    /// A log is corrupt.
    #[error("a log on this node is corrupt; see `quorate status`")]
    Damaged,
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

struct ShardHealth<'a> {
    cx: &'a View<'a>,
    shards: &'a ShardRegistry,
    copies: &'a Copies,
    detector: &'a FailureDetector,
}

impl ShardHealth<'_> {
    /// Whether the copy on `node` is `ONLINE` and is not known to have failed.
    fn has_usable_copy(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        let report = || self.copies.report_of(self.cx, self.shards, shard.shard.log, node);
        shard.shard.copies.get(&node) == Some(&CopyStatus::Online)
            && report().is_none_or(|r| r.state == CopyState::Healthy)
    }

    /// Whether the local copy is behind, and the shard is healthy enough for it to catch up.
    fn is_catching_up(&self, shard: ShardRef<'_>) -> bool {
        let (me, local) = (self.cx.id(), self.shards.shard(shard.shard.log));
        match shard.shard.copies.get(&me) {
            None | Some(CopyStatus::Offline) => return false,
            Some(CopyStatus::NotAvailable) if !shard.database.settings.auto_deploy => return false,
            Some(_) => {}
        }
        if self.has_usable_copy(shard, me) && local.is_some_and(|copy| copy.has_caught_up()) {
            return false;
        }
        // Judge by the configuration: right after a start, some links may still be missing.
        let is_up = |node: NodeId| {
            shard.config.servers.get(&node).is_some_and(|s| s.status == ServerStatus::Online)
        };
        self.has_shard_quorum(shard, is_up)
            && shard.holders().any(|node| node != me && self.has_usable_copy(shard, node))
    }

    /// The local replica of the shard's log, if it is a member and so hears from the leader.
    fn replica_of(&self, shard: ShardRef<'_>) -> Option<&Raft> {
        let raft = self.shards.shard(shard.shard.log)?.log();
        let me = self.cx.id();
        (shard.shard.copies.contains_key(&me) && raft.membership().contains(me)).then_some(raft)
    }

    fn has_shard_quorum(&self, shard: ShardRef<'_>, is_up: impl Fn(NodeId) -> bool) -> bool {
        match self.replica_of(shard) {
            Some(raft) => Quorum::of(raft.membership()).is_met(is_up),
            // Half is enough with the tie-breaker, which only members of the log know.
            None => {
                let voters = expected_voters(shard);
                voters.iter().filter(|node| is_up(**node)).count() * 2 >= voters.len()
            }
        }
    }

    fn can_serve(&self, shard: ShardRef<'_>, traffic: ReadyFor) -> bool {
        let reachable = |node| self.detector.is_reachable(self.cx, node);
        let any_copy = shard.holders().any(|n| reachable(n) && self.has_usable_copy(shard, n));
        if traffic == ReadyFor::Read && !shard.reads_are_linearizable() {
            return any_copy;
        }
        let replica = self.replica_of(shard);
        let has_leader = replica.is_none_or(|raft| raft.leader().is_some());
        if !any_copy || !has_leader || !self.has_shard_quorum(shard, reachable) {
            return false;
        }
        if traffic == ReadyFor::Read {
            return true;
        }
        let voters =
            replica.map_or_else(|| expected_voters(shard), |raft| raft.membership().voters());
        let needed = shard.write_quorum().copies(voters.len());
        voters.iter().filter(|node| reachable(**node)).count() >= needed
    }
}

impl Node {
    /// Checks that this node can serve `traffic`, in general or for every shard of `database`.
    ///
    /// # Errors
    /// The first reason why it cannot.
    pub fn readiness(&self, traffic: ReadyFor, database: Option<&str>) -> Result<(), NotReady> {
        let config = self.check_membership(traffic)?;
        if database.is_some_and(|name| !config.databases.contains_key(name)) {
            return Err(NotReady::UnknownDatabase);
        }
        let shards =
            || config.shards().filter(|shard| database.is_none_or(|n| n == shard.database_name));
        let health = ShardHealth {
            cx: view!(self),
            shards: &self.shards,
            copies: &self.copies,
            detector: &self.detector,
        };
        let behind = shards().filter(|shard| health.is_catching_up(*shard)).count();
        if behind > 0 {
            return Err(NotReady::CatchingUp(behind));
        }
        let total = shards().count();
        let unavailable = shards().filter(|shard| !health.can_serve(*shard, traffic)).count();
        if unavailable > 0 && (unavailable == total || database.is_some()) {
            return Err(NotReady::Unavailable { unavailable, total });
        }
        Ok(())
    }

    fn check_membership(&self, traffic: ReadyFor) -> Result<&Configuration, NotReady> {
        if self.logs().any(|(_, raft)| raft.abstains()) {
            return Err(NotReady::Damaged);
        }
        if self.state != State::Member {
            let refused = self.joining.refused.clone().map(Box::new);
            return Err(refused.map_or(NotReady::NotMember(self.state), NotReady::JoinRefused));
        }
        if self.was_expelled() {
            return Err(NotReady::Removed);
        }
        if let Some(reason) = self.no_quorum().filter(|_| traffic == ReadyFor::Write) {
            return Err(NotReady::NoQuorum(reason));
        }
        let is_current = |config: &&Configuration| {
            let entry = config.servers.get(&self.id());
            entry.is_some_and(|entry| {
                entry.status == ServerStatus::Online
                    && entry.incarnation == Some(self.identity.incarnation())
            })
        };
        let config = self.cluster_config.as_deref().filter(is_current);
        let config = config.ok_or(NotReady::ConfigurationBehind)?;
        if self.may_archive_databases(config) {
            return Err(NotReady::MergePending);
        }
        let expected = config.defaults.expect;
        let missing =
            expected.saturating_sub(u32::try_from(config.servers.len()).unwrap_or(u32::MAX));
        if !config.expect_met && missing > 0 {
            return Err(NotReady::Expecting { expected, missing });
        }
        Ok(config)
    }

    /// Whether this single server has just started and may yet give way to another cluster.
    fn may_archive_databases(&self, config: &Configuration) -> bool {
        let is_unresolved = |source: &SeedSource| {
            source.kind == SeedSourceKind::Join && source.state == SeedSourceState::Pending
        };
        let has_join_target = self.config.seed_sources.iter().any(is_unresolved)
            || self.config.join.targets.iter().any(|addr| *addr != self.config.addresses.node);
        self.config.join.auto_archive
            && config.never_had_other_members()
            && !config.databases.is_empty()
            && self.merge.resolver.may_merge_at_startup(self.now, has_join_target)
    }
}

/// Estimates a shard's voters from the configuration: its masters, except those that are up and
/// have not received a copy.
fn expected_voters(shard: ShardRef<'_>) -> BTreeSet<NodeId> {
    let votes = |(node, server): &(NodeId, &Server)| {
        server.status == ServerStatus::Away
            || shard.shard.copies.get(node) != Some(&CopyStatus::NotAvailable)
    };
    shard.masters().filter(votes).map(|(node, _)| node).collect()
}
