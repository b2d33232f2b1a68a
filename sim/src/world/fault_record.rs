//! Records until when each kind of injected fault was in force on each host. Checks ask this record,
//! and not a node, whether a refusal had a cause.

use std::collections::BTreeSet;

use quorate_node::configuration::{Configuration, CopyStatus};
use quorate_node::{Command, LogId, NodeId, Soundness};

use super::World;
use super::console::Console;
use crate::checks::ShardKey;
use crate::disk::{Directory, ShadowLog};
use crate::plan::clock::MS;
use crate::plan::clock::millis;
use crate::plan::partitions::HOSTS_MAX;

/// How often the faults in force are recorded. Each is also recorded when it begins.
const SAMPLE_INTERVAL: u64 = 100 * MS;
/// The longest pause between retransmissions, plus the longest dial that fails.
const RECONNECT_MAX: u64 = 5_000 * MS;

/// Something that keeps a host from working normally.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trouble {
    /// Its process is down or paused, or its clock jumps.
    Stopped,
    /// All of its links are slow, narrow or being reset.
    BadLinks,
    /// Its log is slow or hangs.
    SlowDisk,
    /// Its engines are slow or hang.
    SlowEngine,
    /// Its disk is full or returns errors.
    FailingDisk,
    /// One of its logs or copies is damaged, or its directory is stale.
    Damage,
    /// It receives the file of a copy, after a fault or at an operator's request.
    Transfer,
}

impl Trouble {
    pub(super) const ALL: &[Self] = &[
        Self::Stopped,
        Self::BadLinks,
        Self::SlowDisk,
        Self::SlowEngine,
        Self::FailingDisk,
        Self::Damage,
        Self::Transfer,
    ];
}

/// The time until which each trouble has lasted, or 0 if it never occurred.
#[derive(Debug, Default)]
pub(super) struct FaultRecord {
    hosts: [[u64; Trouble::ALL.len()]; HOSTS_MAX],
    next_sample: u64,
}

impl FaultRecord {
    pub(super) fn note(&mut self, host: usize, trouble: Trouble, until: u64) {
        let known = &mut self.hosts[host][trouble as usize];
        *known = until.max(*known);
    }

    /// Whether `host` has had one of these `troubles` after `since`.
    pub(super) fn had(&self, host: usize, troubles: &[Trouble], since: u64) -> bool {
        troubles.iter().any(|it| self.hosts[host][*it as usize] > since)
    }
}

impl World {
    /// Records the faults in force, if that is due.
    pub(super) fn sample_faults(&mut self) {
        if self.now >= self.faults.next_sample {
            self.record_faults();
        }
    }

    /// Records the faults in force.
    pub(super) fn record_faults(&mut self) {
        let (now, until) = (self.now, self.now + SAMPLE_INTERVAL);
        self.faults.next_sample = until;
        for (index, host) in self.hosts.iter().enumerate() {
            let (network, reads_hang) = (&self.network, host.reads_hang_until > now);
            let in_force = [
                (Trouble::Stopped, host.dir.is_some() && !host.is_up() || host.paused),
                (
                    Trouble::BadLinks,
                    network.slow[index] > 0 || network.bottlenecks.affects(index, now),
                ),
                (
                    Trouble::SlowDisk,
                    host.disk_delay > 0 || reads_hang || host.disk_busy_until > until,
                ),
                (
                    Trouble::SlowEngine,
                    host.engine_delay > 0 || reads_hang || host.engines_hang_until > now,
                ),
                (Trouble::FailingDisk, host.disk_full || self.was_tight(index, now)),
                (Trouble::Damage, self.directory_of(index).is_some_and(|it| self.is_damaged(it))),
            ];
            for (trouble, _) in in_force.into_iter().filter(|(_, applies)| *applies) {
                self.faults.note(index, trouble, until);
            }
            for other in 0..index {
                if !self.network.can_connect(index, other) {
                    self.network.note_disturbance(index, other, until);
                }
            }
        }
    }

    fn is_damaged(&self, directory: &Directory) -> bool {
        let is_bad = |(log, stored): (&_, &quorate_node::RecoveredLog)| {
            // A damaged value puts the intact copies in doubt too.
            let is_doubted =
                stored.trust.soundness != Soundness::Sound && self.has_damaged_values();
            is_doubted || directory.has_intact_copy(*log) == Some(false)
        };
        self.poison.is_some()
            || self.has_lost_or_damaged
                && (directory.has_corrupt_logs()
                    || directory.abstains()
                    || self.disks.is_ambiguous(directory.node)
                    || directory.durable.logs.iter().any(is_bad))
    }

    /// Whether anything can have made the copy of a shard on `host` unusable: damage, a missing
    /// file, or its replacement by a fetched or restored one.
    pub(super) fn may_have_broken_copy(&self, host: usize, log: LogId) -> bool {
        let mut ledgers = self.checks.shards().filter(|it| it.log == log);
        self.has_damaged_values()
            || self.faults.had(host, &[Trouble::Damage, Trouble::Transfer], 0)
            || self.directory_of(host).and_then(|it| it.has_intact_copy(log)) != Some(true)
            || ledgers.any(|it| !it.stages.is_empty())
    }

    /// The earliest end of a fault that can still have an effect at `time`. Nodes have to notice that
    /// a link is half open, and then replace it.
    pub(super) fn aftermath_start(&self, time: u64) -> u64 {
        time.saturating_sub(millis(self.plan.timings.max_no_heartbeat) * MS + RECONNECT_MAX)
    }

    /// The hosts that have a directory of `node`. A clone shares the id of its original.
    pub(super) fn hosts_of(&self, node: NodeId) -> impl Iterator<Item = usize> {
        (0..self.hosts.len())
            .filter(move |it| self.directory_of(*it).is_some_and(|it| it.node == node))
    }

    /// Whether an operator has asked the process on `host` to stop.
    pub(super) fn is_asked_to_stop(&self, host: usize) -> bool {
        let process = self.process_of(host);
        self.issued.iter().any(|it| it.process == process && matches!(it.command, Command::Stop))
    }

    /// Whether `node` has served a shard ever `since`, without any of these `troubles`, and with a
    /// working link to the host `from`.
    pub(super) fn has_served(
        &self,
        (node, from): (NodeId, usize),
        (cluster, log): ShardKey,
        troubles: &[Trouble],
        since: u64,
    ) -> bool {
        let Some(ledger) = self.checks.config_ledger(cluster) else { return false };
        let is_in_service = |config: &Configuration| {
            config.servers.contains_key(&node)
                && config
                    .shard_of(log)
                    .is_none_or(|it| it.shard.copies.get(&node) == Some(&CopyStatus::Online))
        };
        let works = |host| {
            !self.faults.had(host, troubles, since)
                && !self.network.was_disturbed(from, host, since)
                && !self.is_asked_to_stop(host)
        };
        self.hosts_of(node).next().is_some()
            && self.hosts_of(node).all(works)
            && ledger.configs_since(since).all(is_in_service)
    }

    /// Whether any member of a shard's log has failed to [serve](Self::has_served) it for another.
    pub(super) fn had_troubled_member(
        &self,
        shard: ShardKey,
        troubles: &[Trouble],
        since: u64,
    ) -> bool {
        let committed =
            self.checks.shard(shard.0, shard.1).and_then(|it| it.commit_membership.as_ref());
        let written = self.logs_on_disk(shard).filter_map(|(_, log)| log.membership());
        let members = BTreeSet::from_iter(written.chain(committed).flat_map(|it| it.members()));
        let mut hosts = members.iter().flat_map(|it| self.hosts_of(*it)).peekable();
        hosts.peek().is_none()
            || hosts.any(|from| {
                members.iter().any(|it| !self.has_served((*it, from), shard, troubles, since))
            })
    }

    /// The log of a shard on each running server that has it.
    pub(super) fn logs_on_disk(
        &self,
        (cluster, log): ShardKey,
    ) -> impl Iterator<Item = (Console<'_>, &ShadowLog)> {
        let members =
            self.consoles().filter(move |it| it.directory.written_log.cluster == Some(cluster));
        members.filter_map(move |it| Some((it, it.directory.written(log)?)))
    }
}

#[cfg(test)]
impl World {
    /// Three servers and their shard, after a run without faults that has outlasted its start.
    pub(super) fn after_calm_run() -> (Self, ShardKey) {
        let plan = crate::plan::Plan::fault_free(1, 3, 20_000).with_database();
        let mut world =
            Self::new(plan, &crate::storage::MemoryTier, Default::default(), Default::default());
        assert!(world.run(super::EVENTS_MAX).is_clean());
        let shard = world.shard_at(0, "db0", "main").expect("the database exists");
        (world, shard)
    }
}
