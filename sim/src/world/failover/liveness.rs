//! Final checks for failover clients. After faults end, each client must complete a write and learn
//! the current layout, and no rejected write may have been applied.

use std::collections::BTreeSet;

use quorate_core::{ClusterId, State};

use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::world::{Probe, World};

/// The reason why a client has not converged.
pub(in crate::world) enum ClientStall {
    /// A known, acceptable reason.
    Expected(&'static str),
    /// A liveness failure, with its description.
    Unexpected(String),
}

impl World {
    /// The reasons why clients have not converged although the cluster has.
    pub(in crate::world) fn stalled_clients(&self, probes: &[Probe]) -> Vec<ClientStall> {
        let Some(failover) = &self.failover else { return Vec::new() };
        let clusters: BTreeSet<ClusterId> =
            self.running().filter_map(|(_, node)| node.cluster()).collect();
        let single_cluster = clusters.len() <= 1;
        let apps = (0..failover.apps.len())
            .filter_map(|app_index| self.client_stall(app_index, single_cluster, probes));
        apps.collect()
    }

    /// Why a client has not converged, or `None` if it has.
    fn client_stall(
        &self,
        app_index: usize,
        single_cluster: bool,
        probes: &[Probe],
    ) -> Option<ClientStall> {
        let failover = self.failover.as_ref()?;
        let app = &failover.apps[app_index];
        if let Err(reason) = &app.final_write {
            let database = format!("db{}", app.plan.database);
            let accepts_writes = probes.iter().any(|(host, _, log)| {
                let node = self.node(*host);
                let config = node.and_then(|node| node.configuration());
                let shard = config.and_then(|config| config.shard(&database, app.plan.shard));
                shard.is_some_and(|shard| shard.shard.log == *log)
            });
            return Some(match () {
                () if !accepts_writes => ClientStall::Expected("client-of-a-shard-without-writes"),
                () if !single_cluster => ClientStall::Expected("client-between-clusters"),
                () if !self.knows_a_member(app_index) => {
                    ClientStall::Expected("client-knows-no-member")
                }
                () => ClientStall::Unexpected(format!(
                    "client {app_index} has not completed its final write: {reason}"
                )),
            });
        }
        if !single_cluster {
            return None;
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
            return Some(ClientStall::Unexpected(format!(
                "client {app_index} has layout version {} of {:?}, but its server on host {host} \
                 has version {} of {:?} (owners up to date: {owners})",
                seen.version, seen.cluster, on_host.version, on_host.cluster
            )));
        }
        let (on_host, seen) = (&failover.servers[host].copies, client.copies());
        (on_host != seen).then(|| {
            ClientStall::Unexpected(format!(
                "client {app_index} has copy statuses {seen:?}, but its server on host {host} \
                 reports {on_host:?}"
            ))
        })
    }

    /// Whether a client knows the address of any running cluster member.
    fn knows_a_member(&self, app_index: usize) -> bool {
        let Some(app) = self.failover.as_ref().map(|failover| &failover.apps[app_index]) else {
            return false;
        };
        let layout = app.client.as_ref().map(|client| client.layout());
        let listed = layout.into_iter().flat_map(|layout| &layout.servers);
        let listed: Vec<_> = listed.filter_map(|server| server.address).collect();
        self.running().any(|(host, node)| {
            let known = app.plan.seeds.contains(&host)
                || listed.contains(&super::connections::client_address(host));
            // A node that is trying to join may still carry the id of a cluster that removed it.
            let is_member = matches!(node.state(), State::Member | State::Returning);
            known && is_member && node.cluster().is_some()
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
