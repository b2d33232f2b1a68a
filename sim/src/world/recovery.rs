//! Simulates `quorate recover --unsafe`: an operator abandons a cluster that has permanently lost
//! its quorum and starts a new one from a survivor.

use std::collections::BTreeMap;

use quorate_core::raft::Membership;
use quorate_core::sql::Position;
use quorate_core::{
    ClusterId, Generation, Index, LogId, Recovery, StorageOp, Term, recover_unsafe,
};

use super::{SimEvent, World};
use crate::checks::Ledger;
use crate::counts::Count;
use crate::disk::{DirId, Directory};
use crate::liveness::electability::can_elect;
use crate::network::MS;
use crate::outcome::CheckResult;
use crate::trace::trace_host;

impl World {
    /// Recovers each cluster that has permanently lost its quorum, with a probability of one half.
    pub(super) fn recover_lost_clusters(&mut self) -> CheckResult {
        if self.budget_exceeded_by.is_none() {
            return Ok(());
        }
        let clusters: Vec<ClusterId> = self.checks.ledgers().iter().map(|l| l.cluster).collect();
        for cluster in clusters {
            let members = self.members(cluster);
            let directories = members.iter().map(|(_, dir)| self.disks.get(*dir));
            let logs: Vec<_> =
                directories.filter(|d| !d.abstains()).map(|d| (d.node, &d.written_log)).collect();
            if can_elect(&logs) || self.checks.is_abandoned(cluster) || self.rng.fault.one_in(2) {
                continue;
            }
            // Choose the survivor with the most up-to-date readable log, as `quorate recover`
            // advises.
            let is_readable = |(_, dir): &(usize, DirId)| !self.disks.get(*dir).has_corrupt_logs();
            let last_entry = |dir: &DirId| {
                let log = &self.disks.get(*dir).durable_log;
                (log.last_term(), log.last_index())
            };
            if let Some((host, dir)) =
                members.into_iter().filter(is_readable).max_by_key(|(_, dir)| last_entry(dir))
            {
                self.recover(host, dir, cluster)?;
            }
        }
        Ok(())
    }

    /// The hosts that may still take part in a cluster, up or down.
    fn members(&self, cluster: ClusterId) -> Vec<(usize, DirId)> {
        let hosts = self.hosts.iter().enumerate().filter(|(_, host)| !host.is_gone);
        let with_dir = hosts.filter_map(|(index, host)| host.dir.map(|dir| (index, dir)));
        let takes_part =
            |dir: &Directory| dir.retired.is_none() && dir.written_log.cluster == Some(cluster);
        with_dir.filter(|(_, dir)| takes_part(self.disks.get(*dir))).collect()
    }

    fn recover(&mut self, host: usize, dir: DirId, from: ClusterId) -> CheckResult {
        self.kill(host, false, None)?;
        let into = ClusterId(self.rng.node.bits128());
        let state = &self.disks.get(dir).durable;
        if state.identity.cluster != Some(from) {
            return Ok(());
        }
        let boot = self.hosts[host].boot;
        let restart_at = self.now + self.rng.fault.between(1, 1_000) * MS;
        self.queue.push(restart_at, SimEvent::Start { host, boot });
        let live = state.logs.iter().filter_map(|(log, state)| Some((*log, state.live_copy()?)));
        let live: Vec<(LogId, Generation)> = live.collect();
        let volume = &self.disks.get(dir).volume;
        let position_of = |copy: (LogId, Generation)| {
            Some((copy.0, volume.position(copy).filter(|_| volume.is_intact(copy))?))
        };
        let copies: BTreeMap<LogId, Position> = live.into_iter().filter_map(position_of).collect();
        let Ok(Recovery { ops, configuration, .. }) = recover_unsafe(state, &copies, into) else {
            return Ok(());
        };
        trace_host!(
            self,
            host,
            Process,
            "host {host} runs an unsafe recovery: {from:?} is replaced by {into:?}"
        );
        self.trace.narrate(self.now, |narrator| narrator.on_unsafe_recovery(host));
        self.counts.add(Count::Recoveries);
        let mut state = state.clone();
        let ends: BTreeMap<LogId, (Index, Term)> = self.disks.get(dir).shard_ends();
        ops.iter().for_each(|op| state.apply(op));
        let base = ops.iter().find_map(|op| match op {
            StorageOp::Snapshot { log: LogId::CONFIGURATION, snapshot, .. } => {
                Some((snapshot.index, snapshot.term))
            }
            _ => None,
        });
        if let Some((index, term)) = base {
            let survivor = Membership::single_voter(state.identity.node, configuration.version);
            self.checks
                .record_recovery(from, Ledger::recovered(configuration, index, term, survivor));
        }
        let mut volume = self.disks.get(dir).volume.clone();
        volume.log_store().map_or(Ok(()), |store| store.append(&ops))?;
        self.disks.get_mut(dir).retire();
        let directory = Directory::on(volume, state);
        for (log, shadow) in &directory.durable_shards {
            // The survivor's copy may be ahead of its log, in which case the copy determines the
            // content.
            let end = ends.get(log).copied().unwrap_or_default();
            let copy = copies.get(log).filter(|copy| copy.index > end.0);
            let end = copy.map_or(end, |copy| (copy.index, copy.term));
            let abandoned = self.checks.shard(from, *log);
            let ledger = Ledger::carried_over(shadow, abandoned.map(|g| (g, end)), into)?;
            self.checks.add_shard_ledger(ledger);
        }
        self.hosts[host].dir = Some(self.disks.add(directory));
        Ok(())
    }
}
