//! Converts a database configuration file to the rules stored in the cluster configuration.

use quorate_configuration as core;
use quorate_configuration::{
    DatabaseRules, IGNORED_SHARD_NAMES, PlacementRule, Settings, SqlSettings, WILDCARD,
};

use super::types::{DatabaseConfig, QuorumRule, ShardRules};

impl DatabaseConfig {
    /// Returns the rules for a command that creates or configures a database: the top-level
    /// settings overridden by `*`, plus each named shard. OrientDB's `internal` and `index` hold no
    /// data and are omitted.
    ///
    /// `newNodeStrategy` and `autoRemoveOfflineServers` are not included. Membership does not
    /// depend on a database, so they are cluster-wide and come from the file of the node that
    /// bootstraps the cluster ([`DatabaseConfig::defaults`]).
    #[must_use]
    pub fn rules(&self) -> DatabaseRules {
        let empty = ShardRules::default();
        let wildcard = self.shards.get(WILDCARD).unwrap_or(&empty);
        let everywhere = vec![PlacementRule::NewNode];
        let data_centers = self.data_centers.iter();
        let settings = Settings {
            write_quorum: quorum(wildcard.write_quorum.unwrap_or(self.write_quorum)),
            commits_in_zone: self.commits_in_zone
                || self.write_quorum == QuorumRule::LocalDataCenter,
            copies: self.copies,
            zone: self.zone.clone(),
            read_quorum: quorum(wildcard.read_quorum.unwrap_or(self.read_quorum)),
            read_your_writes: wildcard.read_your_writes.unwrap_or(self.read_your_writes),
            host_settings: SqlSettings {
                concurrent_transactions: self.concurrent_transactions,
                max_megabytes: self.max_megabytes,
                statement_timeout_ms: self.statement_timeout_ms,
                change_feed: self.change_feed.clone(),
                execution_mode: self.execution_mode,
            }
            .encoded(),
            auto_deploy: self.auto_deploy,
            roles: self.servers.clone(),
            placements: placement_rules(&wildcard.servers).unwrap_or(everywhere),
            owner: wildcard.owner.clone(),
            data_centers: data_centers
                .map(|(name, dc)| (name.clone(), dc.servers.clone()))
                .collect(),
        };
        let is_reserved =
            |name: &str| IGNORED_SHARD_NAMES.iter().any(|n| n.eq_ignore_ascii_case(name));
        let named = self.shards.iter().filter(|(name, _)| *name != WILDCARD && !is_reserved(name));
        let shards = named.map(|(name, rules)| (name.clone(), shard(rules))).collect();
        DatabaseRules { settings, shards }
    }
}

fn shard(rules: &ShardRules) -> core::ShardRules {
    core::ShardRules {
        placements: placement_rules(&rules.servers),
        owner: rules.owner.clone(),
        write_quorum: rules.write_quorum.map(quorum),
        read_quorum: rules.read_quorum.map(quorum),
        read_your_writes: rules.read_your_writes,
    }
}

/// Converts a `servers` list. An empty list becomes `None`, which inherits.
fn placement_rules(servers: &[PlacementRule]) -> Option<Vec<PlacementRule>> {
    (!servers.is_empty()).then(|| servers.to_vec())
}

fn quorum(rule: QuorumRule) -> core::QuorumRule {
    match rule {
        QuorumRule::Count(count) => core::QuorumRule::Count(count),
        QuorumRule::Majority | QuorumRule::LocalDataCenter => core::QuorumRule::Majority,
        QuorumRule::All => core::QuorumRule::All,
    }
}
