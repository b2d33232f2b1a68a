//! Derives a shard's [`ShardPolicy`] from the configuration and from the state of its servers.

use std::sync::Arc;

use quorate_cluster::{Cluster, Fitness};

use super::registry::ShardRegistry;
use crate::ClusterVersion;
use crate::configuration::{
    CopyStatus, DatabaseRecord, ExecutionMode, ShardQueries as _, ShardRef, SqlSettings,
};
use crate::context::View;
use crate::feed::{FeedOrder, FeedSettings};
use crate::ids::NodeId;
use crate::shard::{ShardPolicy, StaticOwner, shard_id};
use crate::shards::sqlite_versions::SqliteVersions;
use crate::space::SpaceLevel;
use crate::sync::reports::Reports;
use crate::transfer::CopyState;

/// The state that a policy depends on.
pub(super) struct PolicyInputs<'a> {
    pub cx: &'a View<'a>,
    pub shards: &'a ShardRegistry,
    pub reports: &'a Reports,
    pub cluster: &'a Cluster,
    pub sqlite_versions: &'a SqliteVersions,
}

impl PolicyInputs<'_> {
    pub(super) fn policy_of(&self, shard: ShardRef<'_>) -> ShardPolicy {
        let is_impaired = self.cluster.health(self.cx.id()).impairment.is_some();
        // An impaired owner that is cut off from the coordinator may know of no other candidate.
        let returned = shard.away_masters().filter(|node| {
            is_impaired && shard.shard.owner.is_none() && self.has_returned(shard, *node)
        });
        let eligible = shard.candidates().into_iter().chain(returned);
        let eligible = eligible.filter(|node| self.may_lead(shard, *node));
        // By an outdated order of preference, the successor would hand the shard straight back.
        let stays = self.cluster.is_config_outdated() && shard.shard.owner.is_none();
        let rank = |node: &NodeId| (self.rank(shard, *node), stays && *node != self.cx.id());
        let settings = SqlSettings::of(&shard.database.settings);
        let quota_bytes = settings.quota_bytes();
        let feed =
            DatabaseRecord::of(shard.database).map(|&DatabaseRecord { feed_version: version }| {
                // The feed does not count towards the quota, but keeps no more than that.
                let settings = settings.change_feed.clone().map(|feed| FeedSettings {
                    max_bytes: feed.max_bytes.min(quota_bytes.unwrap_or(u64::MAX)),
                    ..feed
                });
                let predecessor = shard.config.predecessor.as_ref();
                let predecessor =
                    predecessor.filter(|it| shard.shard.log <= it.last_log).map(|it| it.cluster);
                Arc::new(FeedOrder { shard: shard_id(shard), predecessor, version, settings })
            });
        ShardPolicy {
            shard: Some(shard_id(shard)),
            write_quorum: shard.write_quorum(),
            away_masters: shard.away_masters().collect(),
            surviving_masters: shard.surviving_masters().collect(),
            asynchronous: settings.execution_mode == ExecutionMode::Asynchronous,
            preferred: eligible.min_by_key(rank),
            is_impaired,
            online: shard.shard.copies.get(&self.cx.id()) == Some(&CopyStatus::Online),
            awaits_start: shard.awaits_start(),
            has_leases: shard.config.cluster_version >= ClusterVersion::SAFE_DEFAULTS,
            packs_images: shard.config.cluster_version >= ClusterVersion::SAFE_DEFAULTS,
            has_authors: shard.config.cluster_version >= ClusterVersion::SAFE_DEFAULTS,
            static_owner: self.static_owner_of(shard),
            local_shard_count: self.shards.len(),
            ddl_refusal: self.sqlite_versions.ddl_refusal(self.cx, shard),
            concurrent_transactions: settings.concurrent_transactions,
            quota_bytes,
            feed,
            statement_timeout_ms: settings.statement_timeout_ms,
            secret: shard.config.secret,
        }
    }

    /// Whether a server that is listed as away has a healthy copy and a later configuration.
    fn has_returned(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        let report = self.reports.report(shard.shard.log, node);
        report.is_some_and(|report| report.state == CopyState::Healthy)
            && self.cx.links.info(node).is_some_and(|info| info.version > shard.config.version)
    }

    /// Whether `node` is not shutting down and could take over the shard immediately.
    fn may_lead(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        !self.cluster.is_shutting_down(node) && !self.is_busy(shard, node)
    }

    /// Whether a copy is still opening or is applying a slow entry, which would delay it as the
    /// owner.
    fn is_busy(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        let log = shard.shard.log;
        if node == self.cx.id() {
            return self
                .shards
                .shard(log)
                .is_some_and(|local| local.copy().is_apply_slow(self.cx.now));
        }
        let report = self.reports.report(log, node);
        report.is_some_and(|report| report.state == CopyState::Opening)
    }

    /// The static owner of a shard, if that is not this node.
    fn static_owner_of(&self, shard: ShardRef<'_>) -> Option<StaticOwner> {
        let name = shard.shard.owner.clone()?;
        if shard.may_own(self.cx.id()) {
            return None;
        }
        let node = shard.preferred_owner().filter(|node| self.may_lead(shard, *node));
        Some(StaticOwner { name, node })
    }

    /// Ranks `node` as the owner of `shard`; the lowest is preferred. A slow server is better than a
    /// full one. A static owner keeps a shard for as long as it can write at all, because no other
    /// server may insert.
    fn rank(&self, shard: ShardRef<'_>, node: NodeId) -> (SpaceLevel, Fitness, SpaceLevel) {
        let level = self.shards.space_level(node);
        let (level, fitness) = match shard.is_static_owner(node) {
            true if level < SpaceLevel::Exhausted => (SpaceLevel::Ample, Fitness::Healthy),
            _ => (level, self.cluster.health(node).fitness),
        };
        (level.max(SpaceLevel::Low), fitness, level)
    }
}
