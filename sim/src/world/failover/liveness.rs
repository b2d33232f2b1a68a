//! Final checks for failover clients. After faults end, each client must complete a write and learn
//! the current layout, and no rejected write may have been applied.

use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::world::World;

impl World {
    /// Describes the clients that have not converged although the cluster has.
    pub(in crate::world) fn stalled_clients(&self) -> Vec<String> {
        (0..self.plan.apps().len()).filter_map(|app_index| self.client_stall(app_index)).collect()
    }

    /// Why a client has not converged, or `None` if it has.
    fn client_stall(&self, app_index: usize) -> Option<String> {
        let failover = self.failover.as_ref()?;
        let app = &failover.apps[app_index];
        if let Err(reason) = &app.final_write {
            return Some(format!("client {app_index} has not completed its final write: {reason}"));
        }
        let host = app.current_server.and_then(|node| self.host_of(node))?;
        let on_host = self.node(host)?.layout()?;
        let client = app.client.as_ref()?;
        let seen = client.layout();
        let mut connections =
            app.connections.values().filter_map(|connection| failover.connections.get(connection));
        if !connections.any(|connection| connection.host == host && connection.host_open) {
            return None;
        }
        let owners = on_host.shards.iter().all(|shard| {
            let known = seen.shards.iter().find(|known| known.log == shard.log);
            // A shard that the client does not know may have been dropped in a newer version.
            known.map_or(seen.version > on_host.version, |known| known.term >= shard.term)
        });
        // The client may be ahead of a host that has not rejoined its cluster.
        let is_current =
            seen.cluster == on_host.cluster && seen.version >= on_host.version && owners;
        if !is_current {
            return Some(format!(
                "client {app_index} has layout version {} of {:?}, but its server on host {host} \
                 has version {} of {:?} (owners up to date: {owners})",
                seen.version, seen.cluster, on_host.version, on_host.cluster
            ));
        }
        let (on_host, seen) = (&failover.servers[host].copies, client.copies());
        (on_host != seen).then(|| {
            format!(
                "client {app_index} has copy statuses {seen:?}, but its server on host {host} \
                 reports {on_host:?}"
            )
        })
    }

    /// Checks rejected writes and the linearizability of register histories at the end of the run.
    pub(in crate::world) fn check_client_histories(&mut self) -> CheckResult {
        let Some(failover) = &self.failover else { return Ok(()) };
        for key in &failover.rejected_keys {
            self.checks.check_key_absent(*key)?;
        }
        let (checked, skipped) = failover.histories.check(|(cluster, log)| {
            let ledger = self.checks.shard(cluster, log);
            ledger.is_some_and(|ledger| ledger.content.restore_indexes().next().is_some())
        })?;
        self.counts.add_many(Count::HistoriesJudged, checked);
        self.counts.add_many(Count::HistoriesSkipped, skipped);
        Ok(())
    }
}
