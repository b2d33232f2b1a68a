//! The simulated object store for continuous backup. Requests are delayed and reordered, fail, and
//! can take effect after their failure was reported or their process has died.

use std::collections::BTreeMap;

use quorate_core::backup::{
    BackupCall, BackupOp, BackupOutput, BackupResult, BackupSettings, SnapshotName, Timeline,
};
use quorate_core::engine::memory::MemoryEngine;
use quorate_core::engine::{Engine as _, Fault};
use quorate_core::{ClusterId, Index, Input, LogId, Node, Protocol, WallTime};

use super::{ProcessId, SimEvent, World};
use crate::checks::{ShardKey, StoredTimeline};
use crate::counts::Count;
use crate::network::MS;
use crate::outcome::{CheckResult, Violation};
use crate::random::{RngStream, SimRng};
use crate::trace::trace_host;

/// The store that all hosts share.
#[derive(Debug)]
pub(super) struct BackupStore {
    timelines: BTreeMap<ShardKey, StoredTimeline>,
    /// The index that each backup must reach in the fault-free phase.
    targets: BTreeMap<ShardKey, Index>,
    rng: SimRng,
}

/// A request that arrives at the store.
#[derive(Clone, Debug)]
pub(crate) struct StoreRequest {
    call: BackupCall,
    /// The pinned copy, if the call stores a snapshot.
    snapshot: Option<(SnapshotName, MemoryEngine)>,
    /// The node has already been told that the request failed.
    timed_out: bool,
}

impl BackupStore {
    pub(super) fn new(seed: u64) -> Self {
        let rng = SimRng::new(seed ^ 0x5707e, RngStream::Backup);
        Self { timelines: BTreeMap::new(), targets: BTreeMap::new(), rng }
    }
}

fn key(timeline: &Timeline) -> ShardKey {
    (timeline.cluster, timeline.log)
}

impl World {
    /// The wall clock of all hosts. It has no skew, so that the checks can be exact.
    pub(super) fn wall_clock(&self) -> WallTime {
        WallTime(self.now / 1_000)
    }

    /// The backup settings of the release that a host runs.
    pub(super) fn backup_settings(&self, host: usize) -> Option<BackupSettings> {
        let plan = self.plan.backup.filter(|_| self.protocol(host) >= Protocol::BACKUP);
        plan.map(|plan| plan.settings)
    }

    pub(super) fn record_commit_time(&mut self, cluster: ClusterId, log: LogId, commit: Index) {
        if self.plan.backup.is_some() {
            let time = self.wall_clock();
            self.store.timelines.entry((cluster, log)).or_default().record_commit(time, commit);
        }
    }

    fn draw_store_latency(&mut self) -> u64 {
        let max_ms = self.plan.backup.map_or(1, |plan| plan.latency_max_ms);
        1 + self.store.rng.below(if self.fault_free.is_some() { MS } else { max_ms * MS })
    }

    /// Sends a node's call to the store.
    pub(super) fn call_store(&mut self, host: usize, call: BackupCall) {
        let (Some(plan), Some(dir)) = (self.plan.backup, self.hosts[host].dir) else { return };
        let (process, time, id) = (self.process_of(host), self.wall_clock(), call.id);
        let mut snapshot = None;
        if let BackupOp::PutSnapshot(timeline, live) = &call.op {
            let files = self.disks.get_mut(dir).files(timeline.log);
            if files.corrupt.contains(live) {
                let fault = Fault::Corrupt("database disk image is malformed".to_owned());
                let output = BackupOutput::CorruptCopy(*live, fault);
                return self.reply_from_store(process, id, Ok(output));
            }
            let intact = files.is_intact(*live);
            let file = files.copy(*live).filter(|_| intact).map(|copy| copy.to_file());
            let Some(copy) = file.and_then(|file| MemoryEngine::from_file(&file)) else {
                return self.reply_from_store(process, id, Err("the copy is unreadable".into()));
            };
            snapshot = Some((SnapshotName { at: copy.position(), time }, copy));
        }
        let outage = (self.now / MS).checked_div(plan.outage_ms).is_some_and(|n| n % 3 == 2);
        let fails = self.fault_free.is_none() && (outage || self.store.rng.chance(plan.fail_ppm));
        let mut delay = self.draw_store_latency();
        if fails {
            self.counts.add(Count::BackupFailures);
            self.reply_from_store(process, id, Err("the request timed out".into()));
            if outage || self.store.rng.one_in(2) {
                return;
            }
            delay += self.store.rng.below(3_000 * MS);
        }
        let request = Box::new(StoreRequest { call, snapshot, timed_out: fails });
        self.schedule_in(delay, SimEvent::StoreRequest { process, request });
    }

    fn reply_from_store(
        &mut self,
        process: ProcessId,
        id: u64,
        outcome: Result<BackupOutput, String>,
    ) {
        let (delay, result) = (self.draw_store_latency(), Box::new(BackupResult { id, outcome }));
        self.schedule_in(delay, SimEvent::StoreReply { process, result });
    }

    pub(super) fn on_store_reply(
        &mut self,
        process: ProcessId,
        result: BackupResult,
    ) -> CheckResult {
        self.deliver(process.host, Input::Backup(result), false)
    }

    /// Executes and checks a request.
    pub(super) fn on_store_request(
        &mut self,
        process: ProcessId,
        request: StoreRequest,
    ) -> CheckResult {
        let StoreRequest { call: BackupCall { id, op }, snapshot, timed_out } = request;
        let (host, now) = (process.host, self.wall_clock());
        let ledger = |timeline: &Timeline| {
            self.checks.shard(timeline.cluster, timeline.log).ok_or_else(|| {
                Violation::new("uncommitted-entry-archived", format!("{timeline:?} has no log"))
            })
        };
        let (timelines, mut output) = (&mut self.store.timelines, BackupOutput::Done);
        match op {
            BackupOp::List(timeline) => {
                output =
                    BackupOutput::Listed(timelines.entry(key(&timeline)).or_default().catalog());
            }
            BackupOp::PutSegment(timeline, segment) => {
                let (stored, name) = (timelines.entry(key(&timeline)).or_default(), segment.name());
                stored.put_segment(ledger(&timeline)?, segment)?;
                self.counts.add(Count::BackupSegments);
                trace_host!(self, host, Copies(timeline.log), "host {host} backs up {name:?}");
            }
            BackupOp::PutSnapshot(timeline, _) => {
                let Some((name, content)) = snapshot else { return Ok(()) };
                let stored = timelines.entry(key(&timeline)).or_default();
                stored.put_snapshot(ledger(&timeline)?, name, content)?;
                output = BackupOutput::Snapshot(name);
                self.counts.add(Count::BackupSnapshots);
                trace_host!(self, host, Copies(timeline.log), "host {host} backs up {name:?}");
            }
            BackupOp::Prune(timeline, index) => {
                let retention = self.plan.backup.map(|plan| plan.settings.retention.as_micros());
                let retention = u64::try_from(retention.unwrap_or(0)).unwrap_or(u64::MAX);
                let cutoff = WallTime(now.0.saturating_sub(retention));
                timelines.entry(key(&timeline)).or_default().prune(index, cutoff)?;
            }
            BackupOp::PutWatermarks(cluster, _, marks) => {
                for mark in marks {
                    timelines.entry((cluster, mark.log)).or_default().check_watermark(mark)?;
                }
            }
        }
        if !timed_out {
            self.reply_from_store(process, id, Ok(output));
        }
        Ok(())
    }

    /// Describes the shards with a working owner whose backup has not yet reached the commit index
    /// that they had when this was first asked. A shard is exempt if its owner has detected that
    /// its copy is corrupt and no running node has another copy.
    pub(super) fn lagging_backups(&mut self) -> Vec<String> {
        let mut lagging = Vec::new();
        let hosts = self.hosts.iter().filter(|_| self.plan.backup.is_some());
        let nodes = hosts.filter_map(|host| host.node.as_ref());
        for node in nodes.clone() {
            let Some(cluster) = node.cluster() else { continue };
            for (log, shard) in node.shards().filter(|(_, s)| s.is_owner() && !s.is_disputed()) {
                let members = nodes.clone().filter(|member| member.cluster() == Some(cluster));
                let mut copies = members.flat_map(Node::shards).filter(|(id, _)| *id == log);
                if shard.corruption().is_some()
                    && !copies.any(|(_, copy)| copy.is_open() && copy.corruption().is_none())
                {
                    continue;
                }
                let target =
                    *self.store.targets.entry((cluster, log)).or_insert(shard.log().commit());
                let catalog = self.store.timelines.entry((cluster, log)).or_default().catalog();
                let range = catalog.snapshots.last().map(|newest| catalog.range_from(*newest));
                let reached = |end: Index, is_open| is_open && end >= target;
                if !range.is_some_and(|range| reached(range.end.index, !range.ends_with_restore)) {
                    lagging.push(format!("the backup of {log:?} lacks entry {target}: {range:?}"));
                }
            }
        }
        lagging
    }

    /// Restores every backup and compares it with the committed content.
    pub(super) fn check_backups(&mut self) -> CheckResult {
        for ((cluster, log), stored) in &self.store.timelines {
            if let Some(ledger) = self.checks.shard(*cluster, *log) {
                stored.check_restorable(ledger)?;
            }
            let gaps = stored.catalog().ranges().len().saturating_sub(1);
            self.counts.add_many(Count::BackupGaps, gaps as u64);
        }
        Ok(())
    }
}
