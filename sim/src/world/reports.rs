//! Checks what the nodes tell balancers and operators once the faults have ended: readiness, the log
//! and the next steps. A run does not end while one of them misleads.

use quorate_node::LogId;
use quorate_node::configuration::{Configuration, ConfigurationQueries as _, ShardRef};
use quorate_node::{Cause, ConditionReport, NotReady, Severity};

use super::World;
use super::console::Console;

impl World {
    /// Describes each report that contradicts the facts. `is_healthy` says that every shard works.
    pub(super) fn misleading_reports(&self, is_healthy: bool) -> Vec<String> {
        let problem = |server: Console<'_>| {
            let config = server.configuration()?;
            if !server.is_member() {
                return None;
            }
            let problem = (self.wrong_readiness(server, config, is_healthy))
                .or_else(|| self.wrong_advice(server))
                .or_else(|| self.wrong_predecessor(server, config))?;
            Some(format!("host {} {problem}", server.host))
        };
        self.consoles().filter_map(problem).collect()
    }

    fn wrong_readiness(
        &self,
        server: Console<'_>,
        config: &Configuration,
        is_healthy: bool,
    ) -> Option<String> {
        let accepts_writes = |shard: ShardRef<'_>| {
            self.probes.has_succeeded(&(server.host, config.cluster, shard.shard.log))
        };
        let has_leader = |shard: ShardRef<'_>| {
            // A leadership counts only while packets from a quorum bear it out.
            self.consoles().any(|it| {
                it.directory.written_log.cluster == Some(config.cluster)
                    && self.hosts[it.host].leaderships.contains_key(&shard.shard.log)
            })
        };
        let has_engines = self.plan.databases.is_some();
        if !has_engines {
            return None;
        }
        config.databases.keys().find_map(|name| {
            let reason = server.write_readiness(name).err()?;
            let is_wrong = match reason {
                NotReady::NoQuorum(_) => config.shards_of(name).all(accepts_writes),
                NotReady::CatchingUp(_) => !config.shards_of(name).any(has_leader),
                _ => false,
            };
            (is_healthy || is_wrong).then(|| format!("is not ready for {name}: {reason}"))
        })
    }

    fn wrong_advice(&self, server: Console<'_>) -> Option<String> {
        let listed = ConditionReport::of_all(&server.conditions());
        let conflict = listed.iter().find(|it| it.code == "log_conflict");
        if conflict.is_some() && listed.iter().any(|it| it.next_step.contains("--unsafe")) {
            return Some(format!("advises a recovery during a conflict: {listed:?}"));
        }
        let urgent = conflict.or(listed.first()).filter(|it| it.severity == Severity::Critical)?;
        let is_logged = self.hosts[server.host].logged_conditions.contains(&urgent.code);
        (!is_logged).then(|| format!("has not logged {urgent}"))
    }

    fn wrong_predecessor(&self, server: Console<'_>, config: &Configuration) -> Option<String> {
        let is_named = |it: &Cause| matches!(it, Cause::BackupOfOtherCluster { .. });
        let is_reported = server.conditions().iter().any(|it| is_named(&it.cause));
        let exists = config.last_log == LogId::CONFIGURATION
            && self.store.other_clusters(config.cluster).next().is_some();
        (is_reported != exists)
            .then(|| format!("reports another cluster's backup: {is_reported}, expected: {exists}"))
    }
}
