//! Finite disks. Shard logs, copies, WALs and partial files take space, and so does another program.
//!
//! The checks: a node never fills its disk, and a shard refuses writes for lack of space only if
//! servers that it needs would lack room even without any retention.

use quorate_node::engine::{Engine as _, ExecuteResult, Fault};
use quorate_node::raft::{Payload, size_of_entry};
use quorate_node::shard::{EngineCallKind, Shard};
use quorate_node::space::{DiskSpace, SpaceLevel};
use quorate_node::sql::{Op, Reply, RequestError, SqlError};
use quorate_node::transfer::CopyCall;
use quorate_node::{Index, Input, LogId, Node, NodeId, StorageOp};

use super::clients::PendingRequest;
use super::{ProcessId, SimEvent, World};
use crate::checks::quorum::is_quorum;
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, ensure};
use crate::plan::clock::MS;

/// The interval between periodic measurements.
const MEASURE_INTERVAL: u64 = 100 * MS;
/// How long a node may act on a shortage that has ended. Its report can be lost with a link.
const STALE_FOR: u64 = 30_000 * MS;
/// The size to which an operator enlarges the disks when faults end.
const AMPLE_BYTES: u64 = 1 << 40;
/// How many entries without data fit into the log reserve, which exists for them. It holds more
/// than this on a real disk of 64 MiB.
const CONTROL_ENTRIES_PER_RESERVE: u64 = 1_000;

/// The most that a byte of effects adds to a copy in memory and its WAL.
const GROWTH_PER_EFFECT_BYTE_MAX: u64 = 32;

/// The state of a host's finite disk.
#[derive(Debug, Default)]
pub(crate) struct HostSpace {
    /// The bytes that another program takes.
    foreign_bytes: u64,
    /// The size of the log store, which includes compacted entries until they are reclaimed.
    store_bytes: u64,
    /// The size of the entries in the logs at the last measurement.
    entry_bytes: u64,
    /// The last measurement that was delivered, and the process that got it.
    delivered: Option<(u32, DiskSpace)>,
    /// When the disk last lacked room for reasons other than retention.
    last_tight: Option<u64>,
    /// When the process first found the disk full, if it started so and has not reclaimed space yet.
    full_at_start: Option<u64>,
    /// When an injected fault last made a write of a statement fail with `ENOSPC`.
    last_injected: Option<u64>,
    /// The log whose engine reply directly follows the measurement that is being delivered.
    reply_follows: Option<LogId>,
}

impl HostSpace {
    /// Whether the engine of `log` has a reply that waits for the delivery of a measurement.
    pub(super) fn delays_reply(&self, log: LogId) -> bool {
        self.reply_follows == Some(log)
    }

    /// Records that a statement met an injected lack of space, which no measurement shows.
    pub(super) fn on_injected_shortage(&mut self, now: u64) {
        self.last_injected = Some(now);
    }
}

impl World {
    /// The size of a host's disk until faults end, if it is finite.
    fn planned_disk_bytes(&self, host: usize) -> Option<u64> {
        let is_large =
            self.plan.placement.as_ref().is_some_and(|it| it.large_disks >> host & 1 == 1);
        Some(self.plan.databases.as_ref()?.disk_bytes? * if is_large { 5 } else { 1 })
    }

    /// The size of a host's disk, if it is finite.
    fn disk_bytes(&self, host: usize) -> Option<u64> {
        let bytes = self.planned_disk_bytes(host)?;
        Some(if self.fault_free.is_some() { AMPLE_BYTES } else { bytes })
    }

    /// Measures a host's disk, if it is finite.
    pub(super) fn measure(&mut self, host: usize) -> Option<DiskSpace> {
        let (total_bytes, dir) = (self.disk_bytes(host)?, self.hosts[host].dir?);
        let directory = self.disks.get(dir);
        let (mut entry_bytes, mut needed_entry_bytes) = (0, 0);
        let planned = DiskSpace { free_bytes: 0, total_bytes: self.planned_disk_bytes(host)? };
        let control_entry_bytes = planned.reserve() / CONTROL_ENTRIES_PER_RESERVE;
        let node = self.hosts[host].node.as_ref();
        for (log, stored) in directory.durable.logs.range(LogId(LogId::CONFIGURATION.0 + 1)..) {
            let shard = node.and_then(|node| node.shard(*log));
            let synced = shard.map_or(Index::ZERO, |shard| shard.copy().synced().index);
            for entry in &stored.entries {
                let bytes = match entry.payload {
                    Payload::Data(_) => size_of_entry(entry) as u64,
                    Payload::Empty | Payload::Membership(_) => control_entry_bytes,
                };
                entry_bytes += bytes;
                needed_entry_bytes += if entry.index > synced { bytes } else { 0 };
            }
        }
        let files = directory.volume.copy_bytes();
        let shards = directory.durable_shards.len() as u64;
        let reserve = DiskSpace { free_bytes: 0, total_bytes }.reserve();
        let space = &mut self.hosts[host].space;
        space.store_bytes += entry_bytes.saturating_sub(space.entry_bytes);
        space.entry_bytes = entry_bytes;
        if let Some(store) = self.disks.get_mut(dir).volume.log_store() {
            space.store_bytes = store.measure(total_bytes, space.foreign_bytes);
        }
        let others = space.foreign_bytes + files;
        // Two reserves, a margin for the largest write, and what each log keeps for a follower.
        if others + needed_entry_bytes + (3 + shards) * reserve > total_bytes {
            space.last_tight = Some(self.now);
        }
        let free_bytes = total_bytes.saturating_sub(others + space.store_bytes);
        Some(DiskSpace { free_bytes, total_bytes })
    }

    /// Measures a host's finite disk, unless it has files, which run out of space by themselves.
    fn measure_imitation(&mut self, host: usize) -> Option<DiskSpace> {
        if self.tier.has_files() { None } else { self.measure(host) }
    }

    /// Tells a node about its disk, if that is finite and has changed.
    pub(super) fn report_space(&mut self, host: usize) -> CheckResult {
        let Some(space) = self.measure(host) else { return Ok(()) };
        let state = &mut self.hosts[host];
        let delivered = Some((state.boot, space));
        if state.space.delivered.is_none_or(|(boot, _)| boot != state.boot) {
            state.space.full_at_start = (space.spare() < space.reserve()).then_some(self.now);
        }
        if !state.is_up() || std::mem::replace(&mut state.space.delivered, delivered) == delivered {
            return Ok(());
        }
        ensure(space.free_bytes > 0, "disk-filled", || {
            format!("host {host} has used up its disk, and could not write its log")
        })?;
        self.deliver(host, Input::DiskSpace(space), false)
    }

    /// Delivers the measurement that precedes an engine reply with a footprint.
    pub(super) fn report_space_before_reply(&mut self, host: usize, log: LogId) -> CheckResult {
        self.hosts[host].space.reply_follows = Some(log);
        let result = self.report_space(host);
        self.hosts[host].space.reply_follows = None;
        result
    }

    /// Measures all disks and checks the shards that refuse writes. Repeats itself.
    pub(super) fn measure_disks(&mut self) -> CheckResult {
        self.schedule_in(MEASURE_INTERVAL, SimEvent::MeasureDisks);
        (0..self.hosts.len()).try_for_each(|host| self.report_space(host))?;
        for (host, node) in self.running().filter(|(host, _)| !self.hosts[*host].paused) {
            let mut owned = node.shards().filter(|(_, shard)| shard.log().is_leader());
            owned.try_for_each(|(log, shard)| self.check_shortage((host, node), log, shard))?;
        }
        Ok(())
    }

    /// Makes another program take all but `sixteenths` of a reserve from a host's disk.
    ///
    /// Entries that the node has submitted count as written. They are measured only once they are
    /// durable, but the node cannot take them back, and a file system allocates them before the sync.
    pub(super) fn take_space(&mut self, host: usize, sixteenths: u64, lasts: u64) {
        let Some(space) = self.measure(host) else { return };
        if self.fault_free.is_some() {
            return;
        }
        let pending = self.directory_of(host).into_iter().flat_map(|it| &it.pending);
        let entries = pending.flat_map(|batch| &batch.ops).flat_map(|op| match op {
            StorageOp::Append { log, entries } if *log != LogId::CONFIGURATION => &entries[..],
            _ => &[],
        });
        let data = entries.filter(|entry| matches!(entry.payload, Payload::Data(_)));
        let submitted: u64 = data.map(|entry| size_of_entry(entry) as u64).sum();
        let bytes = space.free_bytes.saturating_sub(submitted + space.reserve() * sixteenths / 16);
        self.hosts[host].space.foreign_bytes += bytes;
        self.counts.add(Count::SpaceTaken);
        self.schedule_in(lasts, SimEvent::SpaceReturned { host, bytes });
    }

    pub(super) fn return_space(&mut self, host: usize, bytes: u64) {
        let space = &mut self.hosts[host].space;
        space.foreign_bytes = space.foreign_bytes.saturating_sub(bytes);
    }

    /// Clears the rest of the disk if a directory that was just restored does not fit on it.
    pub(super) fn make_room_for_directory(&mut self, host: usize) {
        if self.measure(host).is_some_and(|space| space.spare() == 0) {
            let space = &mut self.hosts[host].space;
            (space.foreign_bytes, space.store_bytes) = (0, space.entry_bytes);
        }
    }

    /// Starts to carry out [`quorate_node::Output::ReclaimSpace`].
    pub(super) fn start_reclaiming(&mut self, host: usize, spare_bytes: u64) {
        let delay = self.hosts[host].disk_busy_until.saturating_sub(self.now) + MS;
        self.schedule_in(delay, SimEvent::SpaceReclaimed(self.process_of(host), spare_bytes));
    }

    pub(super) fn finish_reclaiming(
        &mut self,
        process: ProcessId,
        spare_bytes: u64,
    ) -> CheckResult {
        let volume = self.hosts[process.host].dir.map(|dir| &mut self.disks.get_mut(dir).volume);
        if let Some(store) = volume.and_then(|volume| volume.log_store()) {
            store.reclaim(spare_bytes);
        }
        self.measure(process.host);
        let state = &mut self.hosts[process.host].space;
        (state.store_bytes, state.full_at_start) = (state.entry_bytes, None);
        let Some(space) = self.measure(process.host) else { return Ok(()) };
        self.hosts[process.host].space.delivered = Some((process.boot, space));
        self.deliver(process.host, Input::SpaceReclaimed(space), false)
    }

    /// The fault of an engine call that would write into the second half of the log reserve.
    pub(super) fn engine_space_fault(
        &mut self,
        (host, log): (usize, LogId),
        kind: &EngineCallKind,
    ) -> Option<Fault> {
        let EngineCallKind::Apply(entries, _) = kind else { return None };
        let bytes: u64 = entries.iter().map(|entry| entry.effects.len() as u64).sum();
        let space = self.measure_imitation(host)?;
        if bytes == 0 {
            return None;
        }
        let room = space.free_bytes.saturating_sub(space.reserve() / 2);
        if room >= bytes * GROWTH_PER_EFFECT_BYTE_MAX {
            return None;
        }
        let open = (log, self.open_generation(host, log)?);
        let copy = self.disks.get(self.hosts[host].dir?).volume.content(open)?;
        let mut trial = copy.clone();
        trial.apply(entries, &[]).ok()?;
        (trial.disk_bytes() > copy.disk_bytes() + room).then(no_space)
    }

    /// Rolls back and fails an executed batch whose pages reach into the second half of the log
    /// reserve. The node cannot know their size in advance, and relies on the engine for this. The
    /// SQLite engine already stops at the start of the reserve.
    pub(super) fn refuse_without_room(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        executed: ExecuteResult,
    ) -> Result<ExecuteResult, Fault> {
        let space = executed.footprint.and_then(|_| self.measure_imitation(host));
        if space.is_none_or(|space| space.free_bytes >= space.reserve() / 2) {
            return Ok(executed);
        }
        let open = self.open_generation(host, log);
        if let Some(copy) =
            open.and_then(|open| self.disks.get_mut(dir).volume.in_memory((log, open)))
        {
            copy.rollback()?;
        }
        let error = SqlError::disk_full("not enough disk space for the transaction".to_owned());
        Ok(ExecuteResult::without_effects(vec![Err(error).into(); executed.outcomes.len().max(1)]))
    }

    /// The fault of a file operation that would write into the log reserve.
    pub(super) fn file_space_fault(
        &mut self,
        host: usize,
        log: LogId,
        call: &CopyCall,
    ) -> Option<Fault> {
        let creates_file = matches!(
            call,
            CopyCall::Write { .. }
                | CopyCall::Finish { .. }
                | CopyCall::Import { .. }
                | CopyCall::StageUpload { .. }
                | CopyCall::FinishStage { .. }
                | CopyCall::InstallStaged { .. }
        );
        let space = creates_file.then(|| self.measure_imitation(host)).flatten()?;
        // The new file is assumed to be as large as the largest copy of the shard.
        let (log, written) = match call {
            CopyCall::Import { origin, .. } => (origin.log, 0),
            CopyCall::Write { len, .. } => (log, u64::from(*len)),
            // A restored file may come from another shard, and be much larger.
            CopyCall::StageUpload { .. }
            | CopyCall::FinishStage { .. }
            | CopyCall::InstallStaged { .. } => {
                let files = self.backups.iter().filter_map(|file| self.tier.read_file(file));
                (log, files.map(|copy| copy.disk_bytes()).max().unwrap_or(0))
            }
            _ => (log, 0),
        };
        let copies = self.disks.iter().flat_map(|(_, directory)| directory.copies(log));
        let bytes = copies.map(|copy| copy.disk_bytes() - copy.wal_bytes()).max();
        (space.spare() <= written.max(bytes.unwrap_or_default())).then(no_space)
    }

    pub(super) fn was_tight(&self, host: usize, since: u64) -> bool {
        // A stalled process or disk has not reclaimed what it could.
        let state = &self.hosts[host];
        let is_stalled = state.paused
            || state.disk_failed
            || state.resumed_at + STALE_FOR > since && state.resumed_at > 0;
        // A new process cannot tell that retention is the only problem until it has reclaimed space.
        state.space.last_tight.is_some_and(|at| is_stalled || at + STALE_FOR >= since)
            || state.space.full_at_start.is_some_and(|at| at + STALE_FOR >= since)
    }

    /// Checks that a write was not refused while every disk had room.
    pub(super) fn check_space_refusal(
        &mut self,
        request: &PendingRequest,
        reply: &Reply,
    ) -> CheckResult {
        if !matches!(reply, Reply::Failed(RequestError::Sql(error)) if error.is_disk_full()) {
            return Ok(());
        }
        self.counts.add(Count::RequestsWithoutSpace);
        // A session repeats the answer to an earlier attempt.
        let is_new = matches!(request.op, Some(Op::Write | Op::Commit(_, _, None, _)));
        let was_injected = |host: usize| self.hosts[host].space.last_injected >= Some(request.at);
        let is_justified = (0..self.hosts.len())
            .any(|host| was_injected(host) || self.was_tight(host, request.at));
        ensure(!is_new || is_justified, "refused-despite-room", || {
            format!("{reply:?}, but only retention fills the disks")
        })
    }

    /// Checks that an owner that reports a lack of space has no quorum with room.
    fn check_shortage(
        &self,
        (host, node): (usize, &Node),
        log: LogId,
        shard: &Shard,
    ) -> CheckResult {
        let lacking = shard.servers_without_room();
        if lacking.is_empty() {
            return Ok(());
        }
        for (host, other) in self.running().filter(|(_, other)| lacking.contains(&other.id())) {
            // A clone has the same id as its original.
            let has_id = |host: &usize| {
                self.hosts[*host].dir.is_some_and(|dir| self.disks.get(dir).node == other.id())
            };
            let is_tight =
                (0..self.hosts.len()).filter(has_id).any(|h| self.was_tight(h, self.now));
            ensure(is_tight, "refused-despite-room", || {
                format!("{log:?} refuses writes because of host {host}, which only retention fills")
            })?;
        }
        let membership = shard.log().membership();
        let now = self.hosts[host].clock.local(self.now);
        let has_room = |id: NodeId| !lacking.contains(&id) && shard.log().is_active(now, id);
        let voters = membership.voters();
        let rule = node.latest_config().and_then(|config| config.shard_of(log));
        let needed = rule.map_or(usize::MAX, |shard| shard.write_quorum().copies(voters.len()));
        let could_write = node.space_level(node.id()) < SpaceLevel::Full
            && !membership.is_joint()
            && is_quorum(membership, &has_room)
            && voters.iter().filter(|id| has_room(**id)).count() >= needed;
        ensure(!could_write, "refused-despite-quorum", || {
            format!("{log:?} refuses writes because of {lacking:?}, but a quorum has room")
        })
    }
}

fn no_space() -> Fault {
    Fault::Full("no space left on device".to_owned())
}
