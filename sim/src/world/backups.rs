//! The simulated object store for continuous backup. Requests are reordered, hang or fail, and
//! can take effect after their failure was reported or their process has died. Objects vanish
//! or are damaged, and one host may see another store or be unable to read.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quorate_node::backup::{
    BackupCall, BackupOp, BackupOutput, BackupResult, Manifest, SnapshotName, Timeline, Verdict,
};
use quorate_node::configuration::HostState;

use quorate_node::engine::Fault;
use quorate_node::{ClusterId, Index, Input, LogId, Term, WallTime};

use super::wall_clocks::WrongClockState;
use super::{ProcessId, SimEvent, World};
use crate::checks::{Location, ShardKey, StoredManifests, StoredTimeline};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::clock::MS;
use crate::plan::random::{RngStream, SimRng};
use crate::trace::trace_host;

/// How long a loss may go unreported: this many audit intervals, which a small budget can stretch,
/// and a time for slow and broken links.
const UNREPORTED_INTERVALS: u32 = 10;
const UNREPORTED_MARGIN: Duration = Duration::from_secs(12);
/// A backup that is further behind does not count as healthy.
const LAG_MAX: Duration = Duration::from_secs(3);

/// How much later than its patience ends a node may report a store that hangs.
const HANG_MARGIN: Duration = Duration::from_secs(2);

/// An upload that waits for the end of an outage.
#[derive(Debug)]
struct HangingUpload {
    process: ProcessId,
    log: LogId,
    /// The simulated times between which it hangs.
    period: Range<u64>,
}

/// The store that all hosts share.
#[derive(Debug)]
pub(super) struct BackupStore {
    pub(super) timelines: BTreeMap<ShardKey, StoredTimeline>,
    /// The manifests of each cluster, in all locations alike.
    manifests: BTreeMap<ClusterId, StoredManifests>,
    /// The index that each backup must reach in the fault-free phase.
    targets: BTreeMap<ShardKey, Index>,
    /// Since when each owner has reported a healthy backup that cannot be restored.
    unreported: BTreeMap<(ShardKey, Term), u64>,
    hanging: Vec<HangingUpload>,
    pub(super) wrong_clock: WrongClockState,
    rng: SimRng,
}

/// A request that arrives at the store.
#[derive(Clone, Debug)]
pub(crate) struct StoreRequest {
    call: BackupCall,
    /// The pinned copy, if the call stores a snapshot.
    snapshot: Option<(SnapshotName, (WallTime, Vec<u8>))>,
    /// The node has already been told that the request failed.
    timed_out: bool,
}

impl BackupStore {
    pub(super) fn new(seed: u64) -> Self {
        let rng = SimRng::new(seed ^ 0x5707e, RngStream::Backup);
        let (timelines, manifests, targets, unreported, wrong_clock) = Default::default();
        Self { timelines, manifests, targets, unreported, hanging: Vec::new(), wrong_clock, rng }
    }

    /// The clusters besides `own` whose newest manifest has a database, each with its time.
    pub(super) fn other_clusters(
        &self,
        own: ClusterId,
    ) -> impl Iterator<Item = (WallTime, ClusterId)> {
        self.manifests.iter().filter_map(move |(cluster, stored)| {
            stored.newest().filter(|it| *cluster != own && !it.databases.is_empty())?;
            Some((stored.listed().last()?.time, *cluster))
        })
    }
}

fn key(timeline: &Timeline) -> ShardKey {
    (timeline.cluster, timeline.log)
}

impl World {
    /// The store that a host sees.
    fn store_location(&self, host: usize) -> Location {
        let is_separate = self.plan.backup.is_some_and(|plan| plan.separate_host == Some(host));
        if is_separate && self.fault_free.is_none() { Location::Separate } else { Location::Shared }
    }

    /// Records the true time of the entries that a node has just appended as a leader.
    pub(super) fn record_proposal_times(&mut self, host: usize) {
        if self.plan.backup.is_none() {
            return;
        }
        let node = self.hosts[host].node.as_ref();
        let Some((node, cluster)) = node.and_then(|node| Some((node, node.cluster()?))) else {
            return;
        };
        let time = self.true_time();
        for (log, shard) in node.shards().filter(|(_, shard)| shard.log().is_leader()) {
            let stored = self.store.timelines.entry((cluster, log)).or_default();
            stored.record_proposal(time, shard.log().term(), shard.log().last_index());
        }
    }

    pub(super) fn record_commit_time(&mut self, cluster: ClusterId, log: LogId, commit: Index) {
        if self.plan.backup.is_some() {
            let time = self.true_time();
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
        let (process, time, id) = (self.process_of(host), self.true_time(), call.id);
        let mut snapshot = None;
        if let BackupOp::PutSnapshot(timeline, live, taken, uptime, is_confirmed) = &call.op {
            let (volume, copy) = (&mut self.disks.get_mut(dir).volume, (timeline.log, *live));
            let file = match volume.export(copy) {
                Err(fault @ Fault::Corrupt(_)) => {
                    let output = BackupOutput::CorruptCopy(*live, fault);
                    return self.reply_from_store(process, id, Ok(output));
                }
                Ok(file) if !volume.is_misplaced(copy) => Some(file),
                _ => None,
            };
            let Some((at, file)) = volume.position(copy).zip(file) else {
                return self.reply_from_store(process, id, Err("the copy is unreadable".into()));
            };
            let name = SnapshotName {
                at,
                uptime: *uptime,
                taken: *taken,
                is_confirmed: *is_confirmed,
                keys: call.recipients.id(),
            };
            snapshot = Some((name, (time, file)));
        }
        let outage = (self.now / MS).checked_div(plan.outage_ms).is_some_and(|n| n % 3 == 2);
        let hangs = outage && plan.hangs && self.fault_free.is_none();
        let fails =
            self.fault_free.is_none() && !hangs && (outage || self.store.rng.chance(plan.fail_ppm));
        let mut delay = self.draw_store_latency();
        if hangs {
            let period = self.now..(self.now + 1).next_multiple_of(plan.outage_ms * MS);
            delay += period.end - period.start;
            self.counts.add(Count::BackupHangs);
            if let BackupOp::List(timeline) | BackupOp::PutSegment(timeline, _) = &call.op {
                self.store.hanging.push(HangingUpload { process, log: timeline.log, period });
            }
        }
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
        let StoreRequest { call: BackupCall { id, op, .. }, snapshot, timed_out } = request;
        let (host, now) = (process.host, self.true_time());
        let Some(plan) = self.plan.backup else { return Ok(()) };
        let (location, has_faults) = (self.store_location(host), self.fault_free.is_none());
        if let BackupOp::PutSegment(timeline, _) | BackupOp::Audit(timeline, _) = &op
            && has_faults
            && self.store.rng.chance(plan.loss_ppm)
        {
            let stored = self.store.timelines.entry(key(timeline)).or_default();
            stored.at_mut(location).lose(&mut self.store.rng);
            self.store.unreported.retain(|(shard, _), _| *shard != key(timeline));
            self.counts.add(Count::BackupLosses);
            trace_host!(self, host, Copies(timeline.log), "the store of host {host} loses objects");
        }
        let reads = matches!(op, BackupOp::Audit(..) | BackupOp::Prune(..) | BackupOp::Check(_));
        if reads && has_faults && plan.write_only_host == Some(host) {
            if !timed_out {
                self.reply_from_store(process, id, Err("access denied".into()));
            }
            return Ok(());
        }
        let (slack, has_unnoticed_times) = (self.clock_slack(), self.has_unnoticed_times());
        // Pruning survives a wrong wall clock or a wrong monotonic clock, but not both.
        let may_prune_early = has_unnoticed_times && self.disturbs_monotonic_clock(|_| true);
        let ledger = |timeline: &Timeline| {
            self.checks.shard(timeline.cluster, timeline.log).ok_or_else(|| {
                Violation::new("uncommitted-entry-archived", format!("{timeline:?} has no log"))
            })
        };
        let retention = u64::try_from(plan.settings.retention.as_micros()).unwrap_or(0);
        let cutoff = WallTime(if may_prune_early { now.0 } else { now.0 + slack - retention });
        let manifests = &mut self.store.manifests;
        let (timelines, mut output) = (&mut self.store.timelines, BackupOutput::Done);
        match op {
            BackupOp::List(timeline) => {
                let stored = timelines.entry(key(&timeline)).or_default();
                output = BackupOutput::Listed(stored.at(location).listed());
            }
            BackupOp::Audit(timeline, audit) => {
                let verdict =
                    timelines.entry(key(&timeline)).or_default().at(location).audit(audit);
                output = BackupOutput::Audited(verdict);
                trace_host!(
                    self,
                    host,
                    Copies(timeline.log),
                    "host {host}: {audit:?}: {verdict:?}"
                );
            }
            BackupOp::PutSegment(timeline, segment) => {
                let (stored, name) = (timelines.entry(key(&timeline)).or_default(), segment.name());
                stored.put_segment((ledger(&timeline)?, location), segment)?;
                self.counts.add(Count::BackupSegments);
                trace_host!(self, host, Copies(timeline.log), "host {host} backs up {name:?}");
            }
            BackupOp::PutSnapshot(timeline, ..) => {
                let Some((name, content)) = snapshot else { return Ok(()) };
                let stored = timelines.entry(key(&timeline)).or_default();
                stored.put_snapshot((ledger(&timeline)?, location), name, content)?;
                output = BackupOutput::Snapshot(name);
                self.counts.add(Count::BackupSnapshots);
                trace_host!(self, host, Copies(timeline.log), "host {host} backs up {name:?}");
            }
            BackupOp::Prune(timeline, keep) => {
                let objects = timelines.entry(key(&timeline)).or_default().at_mut(location);
                if let Some(loss) = objects.prune(keep, cutoff)? {
                    output = BackupOutput::Audited(Verdict::Lost(loss));
                }
            }
            BackupOp::ListManifests(cluster) => {
                output = BackupOutput::Manifests(manifests.entry(cluster).or_default().listed());
            }
            BackupOp::FindManifest(cluster, name) => {
                let found = manifests.entry(cluster).or_default().listed().take(&name);
                output = BackupOutput::Manifests(found.into_iter().collect());
            }
            BackupOp::PutOrigin(first, former, _) => {
                ensure(self.checks.is_abandoned(former), "backup-pruned-too-far", || {
                    format!("{:?} claims to continue the running {former:?}", first.cluster)
                })?;
            }
            BackupOp::Sweep(sweep) => {
                let is_old = plan.wrong_clock.is_some() || sweep.continued_before <= cutoff;
                ensure(is_old, "backup-pruned-too-far", || {
                    format!("a sweep reaches {:?}; {cutoff:?} is retained", sweep.continued_before)
                })?;
            }
            BackupOp::Check(_) => {}
            BackupOp::ListOtherClusters(own) => {
                output = BackupOutput::Clusters(self.store.other_clusters(own).collect());
            }
            BackupOp::PutManifest(name, manifest) => {
                let ledger = self.checks.config_ledger(manifest.cluster);
                let committed =
                    ledger.and_then(|ledger| ledger.version(name.version)).map(Arc::as_ref);
                manifests.entry(manifest.cluster).or_default().put(name, manifest, committed)?;
            }
            BackupOp::PruneManifests(keep, current) => {
                let stored = manifests.entry(current.cluster).or_default();
                let config = self.checks.config(current.cluster);
                // The times in names are true only if no wall clock is wrong.
                let cutoff = plan.wrong_clock.is_none().then_some(cutoff);
                for timeline in stored.prune((keep, cutoff), &current, config)? {
                    let stored = timelines.entry(key(&timeline)).or_default();
                    *stored.at_mut(location) = Default::default();
                    self.counts.add(Count::BackupTimelinesDeleted);
                }
            }
            BackupOp::PutWatermarks(..) if has_unnoticed_times => {}
            BackupOp::PutWatermarks(cluster, _, marks) => {
                for mut mark in marks {
                    mark.time.0 -= slack;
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
    /// that they had when this was first asked. The cluster is healthy, so no owner is exempt.
    pub(super) fn lagging_backups(&mut self) -> Vec<String> {
        let mut lagging = self.misreported_keys();
        if self.plan.backup.is_none() {
            return lagging;
        }
        let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        for node in nodes {
            let Some(cluster) = node.cluster() else { continue };
            let is_coordinator =
                node.configuration_log().is_some_and(|raft| raft.is_established_leader());
            if is_coordinator
                && let Some(config) = node.configuration()
                && !config.databases.is_empty()
                && self.store.manifests.get(&cluster).and_then(StoredManifests::newest)
                    != Some(&Manifest::of(config))
            {
                lagging.push(format!("the newest manifest of {cluster:?} is not current"));
            }
            for (log, shard) in node.shards().filter(|(_, s)| s.is_owner()) {
                let target =
                    *self.store.targets.entry((cluster, log)).or_insert(shard.log().commit());
                let stored = self.store.timelines.entry((cluster, log)).or_default();
                let objects = stored.at(Location::Shared);
                if !objects.restores(target) {
                    let ranges = objects.intact().ranges();
                    lagging.push(format!("the backup of {log:?} lacks entry {target}: {ranges:?}"));
                }
                let keys = self
                    .checks
                    .config(cluster)
                    .and_then(|config| HostState::of(config).backup_recipients.id());
                if objects.intact().snapshots.last().is_some_and(|newest| newest.keys != keys) {
                    lagging.push(format!("the newest snapshot of {log:?} lacks the keys {keys:?}"));
                }
                if let Some(failure) = node.backup_report(log).and_then(|at| at.audit.as_ref()) {
                    lagging.push(format!("the audit of {log:?} still fails: {failure:?}"));
                }
            }
        }
        lagging
    }

    /// Reports `hanging-store-reported-healthy` if an owner reports no error although one of its
    /// uploads has outlasted its patience.
    fn check_hanging_uploads(&mut self, patience: Duration) -> CheckResult {
        self.store.hanging.retain(|upload| self.now < upload.period.end);
        for HangingUpload { process, log, period } in &self.store.hanging {
            let (index, host) = (process.host, &self.hosts[process.host]);
            let waited = Duration::from_nanos(self.now - period.start.max(host.resumed_at));
            if waited <= patience + HANG_MARGIN
                || host.paused
                || self.process_of(index) != *process
                || self.disturbs_monotonic_clock(|disturbed| disturbed == index)
            {
                continue;
            }
            let Some(node) = &host.node else { continue };
            let term = node.shard(*log).filter(|shard| shard.is_owner()).map(|it| it.log().term());
            let report = node.backup_report(*log).filter(|report| Some(report.term) == term);
            let is_reported = report.is_none_or(|report| report.error.is_some());
            ensure(is_reported, "hanging-store-reported-healthy", || {
                format!("an upload of {log:?} has hung for {waited:?}; host {index} has {report:?}")
            })?;
        }
        Ok(())
    }

    /// Reports `lost-backup-reported-healthy` if an owner has called a backup healthy for longer
    /// than its audits take, although what it claims to have stored cannot be restored.
    pub(super) fn check_backup_reports(&mut self) -> CheckResult {
        let Some(plan) = self.plan.backup else { return Ok(()) };
        self.check_hanging_uploads(plan.settings.store_patience)?;
        let limit = plan.settings.audit_interval * UNREPORTED_INTERVALS + UNREPORTED_MARGIN;
        let earlier = std::mem::take(&mut self.store.unreported);
        for (index, host) in self.hosts.iter().enumerate().filter(|(_, host)| !host.paused) {
            let Some(node) = &host.node else { continue };
            for (log, shard) in node.shards().filter(|(_, shard)| shard.is_owner()) {
                let (Some(cluster), Some(report)) = (node.cluster(), node.backup_report(log))
                else {
                    continue;
                };
                let is_healthy = report.term == shard.log().term()
                    && report.error.is_none()
                    && report.audit.is_none()
                    && report.current_until.is_some_and(|time| report.time.since(time) < LAG_MAX);
                let stored = self.store.timelines.get(&(cluster, log));
                let objects = stored.map(|stored| stored.at(self.store_location(index)));
                if !is_healthy || objects.is_some_and(|objects| objects.restores(report.archived)) {
                    continue;
                }
                let key = ((cluster, log), report.term);
                let since = earlier.get(&key).map_or(self.now, |since| host.resumed_at.max(*since));
                self.store.unreported.insert(key, since);
                let duration = Duration::from_nanos(self.now - since);
                ensure(duration <= limit, "lost-backup-reported-healthy", || {
                    format!("{log:?} has been lost for {duration:?}; host {index} has {report:?}")
                })?;
            }
        }
        Ok(())
    }

    /// Restores every backup and compares it with the committed content.
    pub(super) fn check_backups(&mut self) -> CheckResult {
        for ((cluster, log), stored) in &self.store.timelines {
            if let Some(ledger) = self.checks.shard(*cluster, *log) {
                // A restore rejects such a write, as the intact copies do.
                if ledger.content.has_damaged_write {
                    continue;
                }
                stored.check_restorable(ledger)?;
            }
            if !self.has_unnoticed_times() {
                let [certain, doubted] =
                    stored.check_restores_to_times(self.tier, self.clock_slack())?;
                self.counts.add_many(Count::BackupRestoresToTime, certain);
                self.counts.add_many(Count::BackupRestoresInDoubt, doubted);
            }
            let gaps = stored.at(Location::Shared).intact().ranges().len().saturating_sub(1);
            self.counts.add_many(Count::BackupGaps, gaps as u64);
        }
        Ok(())
    }
}
