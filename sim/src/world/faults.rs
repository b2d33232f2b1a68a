//! Executes the scheduled actions and injects faults.

use std::collections::BTreeMap;

use quorate_node::engine::memory::MemoryEngine;

use quorate_node::shard::CopyIdentity;
use quorate_node::space::DiskSpace;
use quorate_node::{Generation, LogId, Node, RecoveredLog};

use super::budget::Loss;
use super::fault_record::Trouble;
use super::{PendingCrash, SimEvent, World};
use crate::checks::damage;
use crate::counts::Count;
use crate::disk::{DirId, Directory};
use crate::outcome::CheckResult;
use crate::plan::Action;
use crate::plan::clock::MS;
use crate::plan::partitions::Partition;
use crate::plan::random::{RngStream, RngStreams, SimRng};
use crate::plan::words::Words;
use crate::storage::Damage;
use crate::trace::{trace_event, trace_host};
use crate::view::TraceEvent;

impl World {
    pub(super) fn perform_action(&mut self, action: Action) -> CheckResult {
        let action = match action {
            Action::IsolateLeader { id, which, sends, hears, lasts } => {
                let Some(host) = self.leader_of(which) else { return Ok(()) };
                let (leader, all) = (1 << host, u32::MAX);
                let (from, to) = if sends { (all, leader) } else { (leader, all) };
                let both = !sends && !hears;
                Action::Partition { id, from, to, both, datagrams: true, streams: true, lasts }
            }
            action => action,
        };
        let words = Words(&self.plan.hosts);
        match action {
            // Such a request is never sent.
            Action::Request { host, .. }
                if !self.hosts[host].is_up() || self.hosts[host].paused => {}
            Action::Request { host, .. } => {
                self.trace.narrate(self.now, |narrator| narrator.on_action(&action));
                trace_host!(self, host, Operators, "{}", words.action(&action));
            }
            _ => trace_event!(self, TraceEvent::Fault(&action), "FAULT {}", words.action(&action)),
        }
        if let Some(service) = &mut self.service {
            service.record_fault(&action, self.now);
        }
        match action {
            Action::Partition { id, from, to, both, datagrams, streams, lasts } => {
                let cut = Partition::one_way(id, from, to, datagrams, streams);
                self.network.partitions.begin(if both { cut.both_ways() } else { cut });
                self.counts.add(Count::Partitions);
                self.schedule_in(lasts, SimEvent::Heal(id));
            }
            Action::Pause { host, lasts } => self.pause(host, lasts),
            Action::Crash { hosts, power, down } => self.crash_many(hosts, power, down)?,
            Action::CrashAt { host, moment, skip, down } => {
                self.hosts[host].pending_crash = Some(PendingCrash { moment, skip, down });
            }
            Action::Install { host, is_new } => self.hosts[host].has_new_release = is_new,
            Action::Wipe { host, down } => self.wipe(host, down)?,
            Action::Lose { host } => {
                if self.hosts[host].is_up() && self.stays_away(host, false) {
                    self.counts.add(Count::ServersLost);
                    self.kill(host, true, None)?;
                }
            }
            Action::BackUp { host } => {
                if let Some(dir) = self.hosts[host].dir {
                    self.disks.get_mut(dir).back_up();
                }
            }
            Action::Restore { host, copy } => self.roll_back_directory(host, copy)?,
            Action::Clone { host } => self.clone_disk(host)?,
            Action::StartSnapshot { host, id, side, lasts } => {
                if let Some(spare) = self.start_snapshot(host)
                    && side != 0
                {
                    let side = side | 1 << spare;
                    let cut = Partition::one_way(id, side, !side, true, true);
                    self.network.partitions.begin(cut.both_ways());
                    self.counts.add(Count::Partitions);
                    self.schedule_in(lasts, SimEvent::Heal(id));
                }
            }
            Action::FailDisk { host, down } => self.fail_disk(host, down)?,
            Action::SlowDisk { host, extra, lasts } => {
                self.hosts[host].disk_delay = extra;
                self.schedule_in(lasts, SimEvent::DiskRecovered(host));
            }
            Action::FillDisk { host, lasts } => {
                self.hosts[host].disk_full = true;
                self.schedule_in(lasts, SimEvent::DiskSpaceFreed(host));
            }
            Action::TakeSpace { host, leaves, lasts } => self.take_space(host, leaves, lasts),
            Action::SlowEngines { host, extra, lasts } => {
                self.hosts[host].engine_delay = extra;
                self.schedule_in(lasts, SimEvent::EnginesRecovered(host));
            }
            Action::HangEngines { host, lasts } => {
                let until = (self.now + lasts).min(self.plan.faults_until);
                self.hosts[host].engines_hang_until = until;
            }
            Action::HangReads { host, lasts } => {
                let until = (self.now + lasts).min(self.plan.faults_until);
                self.hosts[host].reads_hang_until = until.max(self.hosts[host].reads_hang_until);
            }
            Action::PoisonEntry { host } => self.poison_entry(host),
            Action::FatalRequest(fault) => self.fatal.arm(fault),
            Action::CorruptCopy { host, which } => self.corrupt_copy(host, which),
            Action::DamageCopy { host, which, row } => self.damage_copy(host, which, row),
            Action::MisplaceCopy { host, which, other, down } => {
                self.misplace_copy(host, (which, other), down)?;
            }
            Action::CorruptLog { host, which, back, more, records } => {
                self.corrupt_log(host, which, (back, more), records);
            }
            Action::Trigger { mark, skip, strike } => self.triggers.add_trigger(mark, skip, strike),
            Action::Drift { host, ppm } => {
                self.hosts[host].disturb_clock(|clock| clock.set_rate(self.now, ppm));
                self.reset_timer(host);
            }
            Action::Jump { host, ahead } => {
                self.hosts[host].disturb_clock(|clock| clock.jump(self.now, ahead));
                self.hosts[host].jumped_at = self.now;
                self.faults.note(host, Trouble::Stopped, self.now);
                self.reset_timer(host);
            }
            Action::SlowLinks { host, extra, lasts } => {
                self.network.slow[host] = extra;
                self.schedule_in(lasts, SimEvent::LinksRecovered(host));
            }
            Action::NarrowLinks { host, bytes_per_second, lasts } => {
                self.network.bottlenecks.narrow(host, bytes_per_second, self.now + lasts);
            }
            Action::DropLargePackets { host, bytes_max, outbound, inbound, lasts } => {
                let until = self.now + lasts;
                self.network.bottlenecks.limit_size(host, [outbound, inbound], bytes_max, until);
            }
            Action::Reset { host, one_in } => {
                self.faults.note(host, Trouble::BadLinks, self.now);
                let process = self.process_of(host);
                for (link, _) in self.network.links.of_process(process) {
                    if self.network.rng.one_in(one_in) {
                        self.counts.add(Count::Resets);
                        self.network.reset(&mut self.queue, self.now, link);
                    }
                }
            }
            Action::Request { host, order } => self.send_operator_request(host, order)?,
            Action::Reseed { seed } => {
                self.rng = RngStreams::new(seed);
                self.network.rng = SimRng::new(seed, RngStream::Network);
            }
            Action::IsolateLeader { .. } => unreachable!("it was converted to a partition above"),
        }
        self.record_faults();
        Ok(())
    }

    /// The host that leads the `which`th log among those that have a leader, wrapping around.
    fn leader_of(&self, which: usize) -> Option<usize> {
        let mut leaders = BTreeMap::new();
        for (host, host_state) in self.hosts.iter().enumerate() {
            let Some(node) = &host_state.node else { continue };
            let configuration = node.configuration_log().map(|log| (LogId::CONFIGURATION, log));
            let shards = node.shards().map(|(log, shard)| (log, shard.log()));
            for (log, raft) in configuration.into_iter().chain(shards) {
                if raft.is_leader() {
                    leaders.insert(log, host);
                }
            }
        }
        leaders.values().nth(which.checked_rem(leaders.len())?).copied()
    }

    fn crash_many(&mut self, hosts: u32, power: bool, down: u64) -> CheckResult {
        let mut stagger = 0;
        for host in 0..self.hosts.len() {
            if hosts & (1 << host) != 0 {
                self.kill(host, power, Some(down + stagger))?;
                stagger += self.rng.fault.between(0, 1_000) * MS;
            }
        }
        Ok(())
    }

    /// Selects a live copy on `host`.
    fn select_copy(&self, host: usize, which: usize) -> Option<(DirId, LogId, Generation)> {
        self.copy_of(host, self.select_log(host, which)?)
    }

    /// Selects one of the shards that have a copy on `host`.
    pub(super) fn select_log(&self, host: usize, which: usize) -> Option<LogId> {
        let logs = &self.disks.get(self.hosts[host].dir?).durable.logs;
        let has_copy = |(log, stored): (&LogId, &RecoveredLog)| stored.live_copy().map(|_| *log);
        let logs: Vec<_> = logs.iter().filter_map(has_copy).collect();
        logs.get(which % logs.len().max(1)).copied()
    }

    /// The live copy of a shard on `host`.
    pub(super) fn copy_of(&self, host: usize, log: LogId) -> Option<(DirId, LogId, Generation)> {
        let dir = self.hosts[host].dir?;
        Some((dir, log, self.disks.get(dir).durable.logs.get(&log)?.live_copy()?))
    }

    /// Corrupts the file of a copy.
    fn corrupt_copy(&mut self, host: usize, which: usize) {
        let Some((dir, log, generation)) = self.select_copy(host, which) else { return };
        if !self.inflict(host, Loss::Copy(log), "a corrupt copy") {
            return;
        }
        self.with_volume(dir, |it, context| it.damage((log, generation), Damage::File, context));
        self.counts.add(Count::CopiesCorrupted);
        trace_host!(self, host, Copies(log), "host {host}: the copy of {log:?} is corrupted");
    }

    /// Kills a host's process and replaces one of its copies with a copy of another shard.
    fn misplace_copy(
        &mut self,
        host: usize,
        (which, other): (usize, usize),
        down: u64,
    ) -> CheckResult {
        if self.select_copy(host, which).is_none() || self.hosts[host].node.is_none() {
            return Ok(());
        }
        self.kill(host, false, Some(down))?;
        // The crash may have completed a pending switch to another generation, so select again.
        let Some((dir, log, generation)) = self.select_copy(host, which) else { return Ok(()) };
        let name = |copy: &MemoryEngine| copy.committed_metadata().get(&CopyIdentity::KEY).cloned();
        let config = self.committed_config(dir);
        let Some(origin) = config.map(|config| config.origin) else { return Ok(()) };
        let identity = CopyIdentity::new(origin, log).to_record().value;
        let room = self.measure(host).map_or(u64::MAX, DiskSpace::spare);
        let live_copies = self.disks.iter().flat_map(|(_, directory)| {
            let live = directory.durable.logs.iter();
            live.filter_map(move |(log, stored)| {
                Some((&directory.volume, (*log, stored.live_copy()?)))
            })
        });
        // A copy that was never written to has no shard name, so it would not count as misplaced.
        let fits = |copy: &MemoryEngine| {
            name(copy).is_some_and(|name| name != identity)
                && copy.disk_bytes() <= room
                && !damage::affects(copy)
        };
        let others = Vec::from_iter(live_copies.filter(|(volume, copy)| {
            volume.is_intact(*copy) && volume.content(*copy).is_some_and(fits)
        }));
        let other = others.get(other % others.len().max(1));
        let Some(other) = other.and_then(|(volume, copy)| volume.take_image(*copy)) else {
            return Ok(());
        };
        if !self.inflict(host, Loss::Copy(log), "a misplaced copy") {
            return Ok(());
        }
        self.disks.get_mut(dir).volume.misplace((log, generation), other);
        self.counts.add(Count::CopiesMisplaced);
        trace_host!(
            self,
            host,
            Copies(log),
            "host {host}: the copy of {log:?} is replaced by a copy of another shard"
        );
        Ok(())
    }

    /// Corrupts log entries, and with `records` their metadata too.
    fn corrupt_log(&mut self, host: usize, which: usize, spacing: (usize, usize), records: bool) {
        let Some(dir) = self.hosts[host].dir else { return };
        let directory = self.disks.get(dir);
        let member = directory.durable.identity.cluster.is_some() && directory.retired.is_none();
        if !member || self.hosts[host].is_gone {
            return;
        }
        let logs: Vec<LogId> = directory.durable.logs.keys().copied().collect();
        let Some(log) = logs.get(which % logs.len().max(1)).copied() else { return };
        if !self.inflict(host, Loss::Log, "a corrupt log") {
            return;
        }
        let (directory, mut context) = self.directory_in_context(dir);
        if directory.corrupt_entries(log, spacing, records, &mut context) {
            self.counts.add(Count::LogsCorrupted);
            trace_host!(self, host, Disk(log), "host {host}: entries of {log:?} are corrupted");
        }
    }

    fn wipe(&mut self, host: usize, down: u64) -> CheckResult {
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        if self.hosts[host].is_gone || !self.inflict(host, Loss::Server, "a wiped disk") {
            return Ok(());
        }
        self.kill(host, true, None)?;
        self.counts.add(Count::Wipes);
        self.disks.get_mut(dir).retire();
        self.new_directory(host);
        self.schedule_start(host, down);
        Ok(())
    }

    /// Rolls a host's directory back to a backup and restarts it, provided that peers can detect
    /// the rollback.
    fn roll_back_directory(&mut self, host: usize, copy: usize) -> CheckResult {
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let directory = self.disks.get(dir);
        if self.hosts[host].is_gone || directory.retired.is_some() {
            return Ok(());
        }
        let mut older = directory.backups.iter().rev().skip(copy);
        let detectable = older.find(|old| self.may_roll_back(dir, old));
        let Some(old) = detectable.cloned() else { return Ok(()) };
        if !self.inflict(host, Loss::Identity, "a rolled-back directory") {
            return Ok(());
        }
        self.kill(host, true, None)?;
        self.counts.add(Count::Restores);
        trace_host!(self, host, Disk, "host {host}: data directory rolled back to a backup");
        self.disks.get_mut(dir).restore(old);
        self.make_room_for_directory(host);
        self.schedule_start(host, MS);
        Ok(())
    }

    fn spare_host(&self) -> Option<usize> {
        self.hosts.iter().position(|h| h.plan.start_at.is_none() && h.dir.is_none())
    }

    /// Starts the latest backup of a running host that its peers must refuse, on the spare host that
    /// it returns.
    fn start_snapshot(&mut self, host: usize) -> Option<usize> {
        let (spare, dir) = self.spare_host().zip(self.hosts[host].dir)?;
        let original = self.disks.get(dir);
        if !self.hosts[host].is_up() || original.retired.is_some() {
            return None;
        }
        let mut backups = original.backups.iter().rev();
        let backup = backups.find(|old| self.may_start_beside(dir, old))?.clone();
        if !self.inflict(host, Loss::Identity, "a snapshot beside its original") {
            return None;
        }
        let mut copy = Directory::on(backup.volume, backup.state);
        (copy.appends, copy.is_snapshot) = (backup.appends, true);
        copy.set_corruption(backup.corruption);
        copy.retire();
        self.hosts[spare].dir = Some(self.disks.add(copy));
        self.hosts[spare].plan.name = self.hosts[host].plan.name.clone();
        self.hosts[spare].plan.credentials = self.hosts[host].plan.credentials;
        self.counts.add(Count::SnapshotsStarted);
        trace_host!(self, host, Disk, "a snapshot of host {host} starts on host {spare}");
        self.make_room_for_directory(spare);
        self.schedule_start(spare, MS);
        Some(spare)
    }

    /// Stops a host, clones its directory to a spare host and starts the clone. The original
    /// restarts later, but only if all peers can by then detect it as stale.
    fn clone_disk(&mut self, host: usize) -> CheckResult {
        let Some((spare, dir)) = self.spare_host().zip(self.hosts[host].dir) else { return Ok(()) };
        let directory = self.disks.get(dir);
        let member = directory.durable.identity.cluster.is_some();
        if self.hosts[host].is_gone || directory.retired.is_some() || !member {
            return Ok(());
        }
        if !self.inflict(host, Loss::Identity, "a cloned directory") {
            return Ok(());
        }
        self.kill(host, false, None)?;
        self.counts.add(Count::Clones);
        let state = self.disks.get(dir).durable.clone();
        let volume = self.disks.get(dir).volume.clone();
        self.disks.get_mut(dir).retire();
        let mut copy = Directory::on(volume, state);
        copy.appends = self.disks.get(dir).appends;
        copy.set_corruption(self.disks.get(dir).corruption());
        let copy = self.disks.add(copy);
        self.hosts[spare].dir = Some(copy);
        self.hosts[spare].plan.name = self.hosts[host].plan.name.clone();
        self.hosts[spare].plan.credentials = self.hosts[host].plan.credentials;
        trace_host!(
            self,
            host,
            Disk,
            "the data directory of host {host} is cloned to host {spare}"
        );
        self.schedule_start(spare, MS);
        let down = self.rng.fault.between(500, 20_000) * MS;
        self.schedule_start(host, down);
        Ok(())
    }

    /// The running nodes with their host indexes.
    pub(crate) fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.hosts.iter().enumerate().filter_map(|(host, h)| h.node.as_ref().map(|n| (host, n)))
    }
}
