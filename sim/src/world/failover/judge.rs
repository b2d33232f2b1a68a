//! Final checks for failover clients. After faults end, each client must complete a write and learn
//! the current layout, and no rejected write may have been applied.

use std::collections::BTreeSet;

use quorate_core::{ClusterId, State};

use crate::counts::Count;
use crate::outcome::Verdict;
use crate::world::{Probe, World};

/// The reason why a client has not converged.
pub(in crate::world) enum HeldUp {
    /// A known, acceptable reason.
    Named(&'static str),
    /// A liveness failure, with its description.
    Wrong(String),
}

impl World {
    /// The reasons why clients have not converged although the cluster has.
    pub(in crate::world) fn clients_held_up(&self, probes: &[Probe]) -> Vec<HeldUp> {
        let Some(failover) = &self.failover else { return Vec::new() };
        let clusters: BTreeSet<ClusterId> =
            self.running().filter_map(|(_, node)| node.cluster()).collect();
        let one = clusters.len() <= 1;
        let apps = (0..failover.apps.len()).filter_map(|which| self.held_up(which, one, probes));
        apps.collect()
    }

    /// Why a client has not converged, or `None` if it has.
    fn held_up(&self, which: usize, one: bool, probes: &[Probe]) -> Option<HeldUp> {
        let failover = self.failover.as_ref()?;
        let app = &failover.apps[which];
        if let Err(why) = &app.at_rest {
            let database = format!("db{}", app.plan.database);
            let takes = probes.iter().any(|(host, _, log)| {
                let node = self.hosts[*host].node.as_ref();
                let document = node.and_then(|node| node.configuration());
                let shard = document.and_then(|document| document.shard(&database, app.plan.shard));
                shard.is_some_and(|shard| shard.shard.log == *log)
            });
            return Some(match () {
                () if !takes => HeldUp::Named("client-of-a-shard-without-writes"),
                () if !one => HeldUp::Named("client-between-clusters"),
                () if !self.knows_somebody(which) => HeldUp::Named("client-knows-no-member"),
                () => HeldUp::Wrong(format!(
                    "client {which} has not completed its final write: {why}"
                )),
            });
        }
        if !one {
            return None;
        }
        let host = app.used.and_then(|node| self.host_of(node))?;
        let told = self.hosts[host].node.as_ref()?.layout()?;
        let machine = app.machine.as_ref()?;
        let seen = machine.layout();
        let mut lines = app.lines.values().filter_map(|line| failover.lines.get(line));
        if !lines.any(|line| line.host == host && line.host_open) {
            return None;
        }
        let owners = told.shards.iter().all(|shard| {
            let known = seen.shards.iter().find(|known| known.log == shard.log);
            // A shard that the client does not know may have been dropped in a newer version.
            known.map_or(seen.version > told.version, |known| known.term >= shard.term)
        });
        // The client may be ahead of a host that has not rejoined its cluster.
        let newest = seen.cluster == told.cluster && seen.version >= told.version && owners;
        if !newest {
            return Some(HeldUp::Wrong(format!(
                "client {which} has layout version {} of {:?}, but its server on host {host} has \
                 version {} of {:?} (owners up to date: {owners})",
                seen.version, seen.cluster, told.version, told.cluster
            )));
        }
        let (told, seen) = (&failover.ends[host].copies, machine.copies());
        (told != seen).then(|| {
            HeldUp::Wrong(format!(
                "client {which} has copy statuses {seen:?}, but its server on host {host} reports \
                 {told:?}"
            ))
        })
    }

    /// Whether a client knows the address of any running cluster member.
    fn knows_somebody(&self, which: usize) -> bool {
        let Some(app) = self.failover.as_ref().map(|failover| &failover.apps[which]) else {
            return false;
        };
        let layout = app.machine.as_ref().map(|machine| machine.layout());
        let listed = layout.into_iter().flat_map(|layout| &layout.servers);
        let listed: Vec<_> = listed.filter_map(|server| server.address).collect();
        self.running().any(|(host, node)| {
            let known = app.plan.seeds.contains(&host)
                || listed.contains(&super::wire::client_address(host));
            // A node that is trying to join may still carry the id of a cluster that removed it.
            let is_in = matches!(node.state(), State::Member | State::Returning);
            known && is_in && node.cluster().is_some()
        })
    }

    /// Checks rejected writes and the linearizability of register histories at the end of the run.
    pub(in crate::world) fn judge_clients(&mut self) -> Verdict {
        let Some(failover) = &self.failover else { return Ok(()) };
        for key in &failover.refused {
            self.checks.nobody_holds(*key)?;
        }
        let (judged, skipped) = failover.histories.judge(|(cluster, log)| {
            let ledger = self.checks.shard(cluster, log);
            ledger.is_some_and(|ledger| ledger.content.replaced().next().is_some())
        })?;
        for _ in 0..judged {
            self.counts.add(Count::HistoriesJudged);
        }
        for _ in 0..skipped {
            self.counts.add(Count::HistoriesSkipped);
        }
        Ok(())
    }
}
