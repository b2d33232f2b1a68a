//! Builds the status for operators.

use super::inspector::Inspector;
use crate::Status;
use crate::time::Time;

impl Inspector<'_> {
    /// Assembles the node's view of itself and its cluster. See
    /// [`Node::status`](crate::Node::status).
    pub(super) fn status(&self, now: Time) -> Status {
        let raft = self.raft;
        let config = self.cluster_config;
        let age_ms = |at: &Time| u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
        let logs = || config.into_iter().flat_map(|config| config.shards()).map(|it| it.shard.log);
        Status {
            process: self.identity.process(),
            node: self.id(),
            name: self.name(),
            state: self.state,
            group: self.options.group.clone(),
            cluster: self.identity.known_cluster(),
            term: raft.map(|r| r.term()).unwrap_or_default(),
            coordinator: raft.and_then(|r| r.leader()),
            configuration: config.cloned(),
            voters: raft.map(|r| r.membership().voters().into_iter().collect()).unwrap_or_default(),
            tie_breaker: raft.and_then(|r| r.membership().incoming.tie_breaker),
            joint: raft.is_some_and(|r| r.membership().is_joint()),
            conditions: self.conditions(),
            no_quorum: self.lifecycle.no_quorum.clone(),
            needed_by: self.lifecycle.needed_by.clone().unwrap_or_default(),
            heard_ms: self
                .lifecycle
                .last_heard
                .iter()
                .map(|(node, at)| (*node, age_ms(at)))
                .collect(),
            unreachable: self.lifecycle.unreachable_servers.clone(),
            refused: self.lifecycle.refused_addresses.clone(),
            seed_sources: self.options.seed_sources.clone(),
            bootstrap_blocker: self.lifecycle.bootstrap_blocker,
            join_refused: self.lifecycle.join_refusal.cloned(),
            join_advice: self.lifecycle.join_advice.clone(),
            split_with: self.lifecycle.splits.keys().copied().collect(),
            clashes: (self.lifecycle.splits.iter())
                .filter_map(|(other, clash)| Some((*other, clash.as_ref()?.to_string())))
                .collect(),
            expect: self.expected_servers(),
            damaged: raft.is_some_and(|r| r.abstains())
                || self.shards.iter().any(|(_, shard)| shard.log().abstains()),
            start: self.identity.durable_incarnation(),
            last_index: raft.map(|r| r.last_index().0).unwrap_or_default(),
            commit: raft.map(|r| r.commit().0).unwrap_or_default(),
            copies: self.copies.known_copies(self, self.shards),
            own_copies: self.copies.receiver.local_copy_statuses(self.shards),
            owners: logs()
                .filter_map(|log| Some((log, self.shards.reports.owner(self, log)?)))
                .collect(),
            stuck: logs().filter_map(|log| self.stuck_shard(log)).collect(),
            backup: self.backups.status(self),
            counters: self.lifecycle.counters,
        }
    }
}
