//! Continuous backup on complete nodes.

use super::space::has_condition;
use super::*;
use quorate_node::backup::{
    AuditFailure, BackupCall, BackupOp, BackupOutput, BackupResult, BackupSettings, Catalog,
    ClockDoubt, Loss, Manifest, ManifestName, Replay, ReplayEnd, RestoreTarget, Segment,
    SegmentName, SnapshotFailure, SnapshotName, Verdict, Watermark,
};
use quorate_node::configuration::{RecipientKeys, RecipientSource};
use quorate_node::engine::Fault;
use quorate_node::{Time, WallTime};

/// A backup store for one timeline.
#[derive(Default)]
pub(crate) struct TestStore {
    unreachable: bool,
    /// The number of requests to delete, if they are refused.
    refused_deletes: Option<usize>,
    watermark_puts: usize,
    /// Earlier calls are executed only then.
    pub(crate) hangs_until: Time,
    /// The timeline, if there are several. Each of the others has a store in `others`.
    only: Option<LogId>,
    others: BTreeMap<LogId, Self>,
    snapshots: BTreeMap<SnapshotName, Vec<u8>>,
    segments: BTreeMap<SegmentName, Segment>,
    watermarks: BTreeMap<NodeId, Vec<Watermark>>,
    manifests: BTreeMap<ManifestName, Manifest>,
    /// The timelines that were deleted because their shards were dropped.
    deleted: BTreeSet<LogId>,
    calls: usize,
    /// The keys of every snapshot, segment and manifest, in order.
    keys: Vec<RecipientKeys>,
    /// The servers that see an empty directory instead of the store.
    blind: BTreeSet<String>,
    /// How many seconds each server's wall clock is ahead, by name.
    clocks: BTreeMap<String, i64>,
}

const DAY: i64 = 24 * 3600;

impl TestStore {
    pub(crate) fn wall(now: Time) -> WallTime {
        WallTime(1_800_000_000_000_000 + now.0 / 1_000)
    }

    /// The wall clock of one machine.
    pub(crate) fn wall_of(&self, machine: &Machine, now: Time) -> WallTime {
        let ahead = machine.config.name.as_ref().and_then(|name| self.clocks.get(name));
        WallTime(Self::wall(now).0.saturating_add_signed(ahead.unwrap_or(&0) * 1_000_000))
    }

    pub(crate) fn is_segment(call: &BackupCall) -> bool {
        matches!(call.op, BackupOp::PutSegment(..))
    }

    pub(crate) fn execute(&mut self, machine: &Machine, call: BackupCall) -> BackupResult {
        self.calls += 1;
        if let BackupOp::PutSnapshot(..) | BackupOp::PutSegment(..) | BackupOp::PutManifest(..) =
            call.op
        {
            self.keys.push(call.recipients.keys.clone());
        }
        let mut output = BackupOutput::Done;
        match call.op {
            _ if self.unreachable => {
                return BackupResult { id: call.id, outcome: Err("unreachable".to_owned()) };
            }
            BackupOp::Prune(..) | BackupOp::Check(_)
                if let Some(count) = &mut self.refused_deletes =>
            {
                *count += 1;
                return BackupResult { id: call.id, outcome: Err("cannot delete".to_owned()) };
            }
            BackupOp::List(ref timeline)
            | BackupOp::PutSegment(ref timeline, _)
            | BackupOp::PutSnapshot(ref timeline, ..)
            | BackupOp::Audit(ref timeline, _)
                if self.only.is_some_and(|log| log != timeline.log) =>
            {
                return self.others.entry(timeline.log).or_default().execute(machine, call);
            }
            BackupOp::List(_) => output = BackupOutput::Listed(self.catalog()),
            BackupOp::PutSegment(_, segment) => _ = self.segments.insert(segment.name(), segment),
            BackupOp::PutSnapshot(timeline, live, ..)
                if machine.corrupt_on_read.contains(&(timeline.log, live)) =>
            {
                output = BackupOutput::CorruptCopy(live, Fault::Corrupt("malformed".into()));
            }
            BackupOp::PutSnapshot(timeline, live, taken, uptime, is_confirmed) => {
                let copy = &machine.files[&timeline.log].generations[&live];
                let name = SnapshotName {
                    at: copy.position(),
                    uptime,
                    taken,
                    is_confirmed,
                    keys: call.recipients.id(),
                };
                self.snapshots.insert(name, copy.to_file());
                output = BackupOutput::Snapshot(name);
            }
            BackupOp::Audit(_, audit) => {
                let is_blind = self.blind.contains(machine.config.name.as_ref().unwrap());
                let loss = match self.snapshots.contains_key(&audit.snapshot) && !is_blind {
                    true => audit.check_segments(self.catalog(), |_| Ok::<_, ()>(true)).unwrap(),
                    false => Some(Loss::MissingSnapshot(audit.snapshot)),
                };
                let intact = Verdict::Intact { objects: 1, bytes: 0 };
                output = BackupOutput::Audited(loss.map_or(intact, Verdict::Lost));
            }
            BackupOp::Prune(_, keep) => {
                let obsolete = self.catalog().before(keep);
                self.snapshots.retain(|name, _| !obsolete.snapshots.contains(name));
                self.segments.retain(|name, _| !obsolete.segments.contains(name));
            }
            BackupOp::PutWatermarks(_, node, marks) => {
                self.watermark_puts += 1;
                self.watermarks.insert(node, marks);
            }
            BackupOp::ListManifests(_) => {
                output = BackupOutput::Manifests(self.manifests.keys().copied().collect());
            }
            BackupOp::ListOtherClusters(own) => {
                let others = self.manifests.iter().filter(|(_, it)| it.cluster != own);
                let others = others.map(|(name, manifest)| (name.time, manifest.cluster));
                output = BackupOutput::Clusters(others.collect());
            }
            BackupOp::PutManifest(name, manifest) => {
                self.manifests.insert(name, Manifest::clone(&manifest));
            }
            BackupOp::FindManifest(_, name) => {
                let found = self.manifests.contains_key(&name).then_some(name);
                output = BackupOutput::Manifests(found.into_iter().collect());
            }
            BackupOp::PutOrigin(..) | BackupOp::Sweep(_) | BackupOp::Check(_) => {}
            BackupOp::PruneManifests(keep, _) => {
                let kept: Vec<_> = self.manifests[&keep].timelines().collect();
                for (_, old) in self.manifests.extract_if(..keep, |_, _| true) {
                    let dropped = old.timelines().filter(|timeline| !kept.contains(timeline));
                    self.deleted.extend(dropped.map(|timeline| timeline.log));
                }
            }
        }
        BackupResult { id: call.id, outcome: Ok(output) }
    }

    fn catalog(&self) -> Catalog {
        let snapshots = self.snapshots.keys().copied().collect();
        Catalog { snapshots, segments: self.segments.keys().copied().collect() }
    }

    /// The keys of the table as of `time`, and why the replay ended.
    fn keys_at(&self, time: Time) -> (Vec<i64>, Option<ReplayEnd>) {
        let (keys, replay) = self.replay_to(time);
        assert_eq!(replay.doubt(&self.catalog()), None);
        (keys, replay.end())
    }

    fn replay_to(&self, time: Time) -> (Vec<i64>, Replay) {
        let (target, catalog) = (RestoreTarget::Time(Self::wall(time)), self.catalog());
        let snapshot = target.snapshot_in(&catalog).expect("a snapshot precedes the target");
        let mut engine = MemoryEngine::from_file(&self.snapshots[&snapshot]).unwrap();
        let mut replay = Replay::new(snapshot, target);
        for name in catalog.chain(snapshot.at.index) {
            replay.feed(&self.segments[&name], &mut engine).unwrap();
        }
        (engine.table("t").into_keys().collect(), replay)
    }
}

/// `count` servers that back up the database `demo`, and its log.
fn backed_up(count: usize, configure: impl Fn(&mut Machine)) -> (World, LogId) {
    let mut world = machines(count, &Defaults::default());
    let all: Vec<usize> = (0..count).collect();
    for machine in &mut world.machines {
        machine.config.backup = Some(BackupSettings::default());
        configure(machine);
    }
    start_members(&mut world, &all, &all);
    create_demo_with_table(&mut world, 0, &Settings::default());
    world.run(SECOND * 3);
    let log = log(&world, 0, "demo");
    (world, log)
}

/// Inserts keys, and returns a time between them and any later write.
fn insert_until(world: &mut World, at: usize, keys: std::ops::Range<i64>) -> Time {
    insert_keys(world, at, keys);
    let time = world.now;
    world.run(STEP);
    time
}

#[test]
fn new_owner_uploads_what_its_predecessor_left_with_the_original_times() {
    reaches!(BackupResumed);
    let (mut world, log) = backed_up(3, |machine| {
        machine.keep_short_log();
        machine.config.limits.window.entries_max = 2;
    });
    let first = owner(&world, log);
    let other = (first + 1) % 3;
    world.store.unreachable = true;
    let early = insert_until(&mut world, first, 0..20);
    let late = insert_until(&mut world, first, 20..40);
    world.run(SECOND * 3);
    let (_, report) = world.status(other).backup.shards.remove(0);
    assert_eq!(report.error.as_deref(), Some("unreachable"));
    world.kill(first);
    world.store.unreachable = false;
    world.run(SECOND * 5);
    insert_keys(&mut world, other, 40..41);
    world.run(SECOND * 3);

    assert_eq!(world.store.snapshots.len(), 1, "the followers have retained the entries");
    assert_eq!(world.store.keys_at(early), (rows(0..20), Some(ReplayEnd::Reached)));
    assert_eq!(world.store.keys_at(late), (rows(0..40), Some(ReplayEnd::Reached)));
    assert_eq!(world.store.keys_at(world.now), (rows(0..41), None));
    assert_eq!(world.status(other).backup.shards[0].1.error, None);
    assert!(world.shard(other, log).log().snapshot().index > Index(20), "the hold has moved on");
}

#[test]
fn replay_drops_the_chunks_of_a_transaction_that_an_election_has_cut_short() {
    let (mut world, log) = backed_up(3, |machine| {
        let limits = machine.config.shards.as_mut().unwrap();
        (limits.entry_bytes_max, limits.run_chunk_bytes) = (40, 3);
    });
    let first = owner(&world, log);
    let other = (first + 1) % 3;
    let large = Work::new((100..300).flat_map(|key| insert(key).into_statements()).collect());
    world.sql(first, "demo", Op::Write, large);
    world.wait(SECOND, |w| w[other].engine(log).is_open());
    world.kill(first);
    world.run(SECOND * 5);
    insert_keys(&mut world, other, 0..1);
    world.run(SECOND * 3);
    assert_eq!(world.store.snapshots.len(), 1, "the chunks are in the segments");
    assert_eq!(world.store.keys_at(world.now), (rows(0..1), None));
}

#[test]
fn unreachable_store_holds_a_bounded_log_and_then_gets_a_new_snapshot() {
    reaches!(BackupAfterCompaction);
    let (mut world, log) = backed_up(1, |machine| machine.keep_short_log().retain_bytes_max = 500);
    let (archived, calls) = (world.shard(0, log).log().commit(), world.store.calls);
    world.store.unreachable = true;
    insert_keys(&mut world, 0, 0..100);
    world.run(SECOND * 120);
    assert!(world.shard(0, log).log().snapshot().index > archived);
    assert!(world.store.calls - calls < 40, "retries back off");
    assert!(has_condition(&world, 0, "backup_interrupted"));
    world.store.unreachable = false;
    world.run(SECOND * 20);
    assert!(!has_condition(&world, 0, "backup_interrupted"));
    insert_keys(&mut world, 0, 100..101);
    world.run(SECOND * 2);
    assert_eq!(world.store.catalog().ranges().len(), 2);
    assert_eq!(world.store.keys_at(world.now).0, rows(0..101));
}

#[test]
fn failed_upload_is_forgotten_once_a_snapshot_has_made_it_unnecessary() {
    let (mut world, log) = backed_up(3, |machine| machine.keep_short_log().retain_bytes_max = 500);
    let owner = owner(&world, log);
    world.store.unreachable = true;
    insert_keys(&mut world, owner, 0..2);
    world.run(SECOND * 5);
    insert_keys(&mut world, owner, 2..100);
    world.run(SECOND * 30);
    world.store.unreachable = false;
    // A write follows the mark of the snapshot's comparison, so that the snapshot ends the log.
    let last = world.shard(owner, log).log().last_index();
    world.wait(SECOND * 60, |world| world.shard(owner, log).log().last_index() > last);
    insert_keys(&mut world, owner, 100..101);
    world.wait(SECOND * 60, |world| !has_condition(world, owner, "backup_failing"));
    assert_eq!(world.store.keys_at(world.now).0, rows(0..101));
}

#[test]
fn store_that_hangs_is_reported_until_it_answers() {
    reaches!(BackupStoreHangs);
    for keys in [0..0, 0..3] {
        let (mut world, _) = backed_up(3, |_| {});
        world.store.hangs_until = world.now + SECOND * 40;
        insert_keys(&mut world, 0, keys.clone());
        world.run(SECOND * 15);
        assert!(!has_condition(&world, 0, "backup_failing"), "a slow store is not failing");
        world.run(SECOND * 15);
        assert!((0..3).all(|at| has_condition(&world, at, "backup_failing")));
        world.run(SECOND * 15);
        assert_eq!(world.status(0).conditions, []);
        assert_eq!(world.store.keys_at(world.now).0, rows(keys));
    }
}

#[test]
fn coordinator_without_shards_reports_a_manifest_that_it_cannot_store() {
    let (mut world, _) = backed_up(3, |_| {});
    world.store.unreachable = true;
    assert_dropped(&mut world, 0, "demo");
    world.run(SECOND * 5);
    assert!((0..3).all(|at| has_condition(&world, at, "backup_manifest_failing")));
    world.store.unreachable = false;
    world.wait(SECOND * 30, |world| world.status(0).conditions.is_empty());
}

#[test]
fn manifest_error_ends_when_the_coordinator_begins_to_wait_for_keys() {
    let mut world = machines(2, &Defaults::default());
    (0..2).for_each(|at| world[at].config.backup = Some(BackupSettings::default()));
    world[1].config.backup_recipients = key_set("a");
    world.store.unreachable = true;
    start_members(&mut world, &[0], &[0]);
    world.wait(SECOND * 5, |world| has_condition(world, 0, "backup_manifest_failing"));
    start_members(&mut world, &[1], &[0, 1]);
    world.store.unreachable = false;
    world.wait(SECOND * 30, |world| world.status(0).conditions.is_empty());
}

#[test]
fn server_without_a_backup_is_named_before_any_shard_is_reported() {
    let mut world = machines(2, &Defaults::default());
    world[0].config.backup = Some(BackupSettings::default());
    start_members(&mut world, &[0, 1], &[0, 1]);
    world.wait(SECOND * 5, |world| has_condition(world, 0, "backup_off"));
}

/// One server with eight idle databases beside `demo`, whose store has become unreachable. Returns
/// the bytes that 50 rows add to a log; the server retains three times as much for the backup.
fn outage_beside_idle_databases() -> (World, LogId, u64) {
    let (mut world, log) = backed_up(1, |machine| {
        machine.keep_short_log().retain_bytes_max = 1 << 30;
    });
    let before = world.shard(0, log).log().appended_bytes();
    insert_keys(&mut world, 0, 0..50);
    let bytes = world.shard(0, log).log().appended_bytes() - before;
    world.store.only = Some(log);
    for number in 0..8 {
        assert_matches!(
            world.call(0, SECOND, create(&format!("d{number}"))),
            CommandReply::Done { .. }
        );
    }
    world[0].config.backup.as_mut().unwrap().backlog_bytes = bytes * 3;
    world.restart(0);
    world.run(SECOND * 5);
    world.store.unreachable = true;
    (world, log, bytes)
}

#[test]
fn idle_databases_leave_the_whole_backlog_to_one_that_is_written() {
    let (mut world, log, _) = outage_beside_idle_databases();
    let archived = world.shard(0, log).log().commit();
    insert_keys(&mut world, 0, 50..150);
    world.run(SECOND * 10);
    assert!(world.shard(0, log).log().snapshot().index <= archived);
    assert!(!has_condition(&world, 0, "backup_interrupted"));
}

#[test]
fn idle_log_gives_way_when_the_backlogs_together_exceed_the_budget() {
    let (mut world, log, bytes) = outage_beside_idle_databases();
    insert_keys(&mut world, 0, 50..175);
    world.run(SECOND * 10);
    fill(&mut world, 0, "other", 0..50);
    world.run(SECOND * 10);
    let backlog = |log| world.shard(0, log).backlog_bytes();
    let (first, second) = (backlog(log), backlog(super::log(&world, 0, "other")));
    assert!(second > bytes / 2 && first + second <= bytes * 3, "{first} + {second} of {bytes}");
    assert!(has_condition(&world, 0, "backup_interrupted"));
}

#[test]
fn both_sides_of_a_restore_entry_are_restorable() {
    reaches!(BackupAfterRestore);
    let (mut world, _) = backed_up(3, |_| {});
    let before = insert_until(&mut world, 0, 0..5);
    assert_restored(&restore::restore(&mut world, 0, restore::file(50..55)));
    world.run(SECOND * 3);
    insert_keys(&mut world, 0, 55..56);
    world.run(SECOND * 2);
    assert_eq!(world.store.keys_at(before), (rows(0..5), Some(ReplayEnd::Reached)));
    assert_eq!(world.store.keys_at(world.now), (rows(50..56), None));
}

#[test]
fn points_directly_after_a_restore_are_restorable() {
    let (mut world, _) = backed_up(3, |_| {});
    // The segment with this write delays the next one by a whole interval.
    let before = insert_until(&mut world, 0, 0..1);
    world.run(SECOND / 4);
    assert_restored(&restore::restore(&mut world, 0, restore::file(50..55)));
    let times = [55, 56, 57].map(|key| (key, insert_until(&mut world, 0, key..key + 1)));
    world.run(SECOND * 3);
    assert_eq!(world.store.keys_at(before).0, rows(0..1));
    for (key, time) in times {
        assert_eq!(world.store.keys_at(time).0, rows(50..key + 1));
    }
    assert_eq!(world.store.snapshots.len(), 2);
}

#[test]
fn pruning_keeps_the_whole_retention_period() {
    reaches!(BackupPruned);
    let (mut world, _) = backed_up(1, |machine| {
        let settings = machine.config.backup.as_mut().unwrap();
        (settings.snapshot_interval, settings.retention) = (SECOND * 3, SECOND * 10);
    });
    let mut times = Vec::new();
    for key in 0..40 {
        times.push(insert_until(&mut world, 0, key..key + 1));
        world.run(SECOND);
    }
    world.run(SECOND / 2);
    for (key, time) in (0..).zip(times).skip(31) {
        assert_eq!(world.store.keys_at(time).0, rows(0..key + 1));
    }
    assert!(world.store.snapshots.len() <= 5 && world.store.segments.len() <= 15);
}

#[test]
fn manifests_are_pruned_however_often_they_are_renewed() {
    let (mut world, _) = backed_up(1, |machine| {
        let settings = machine.config.backup.as_mut().unwrap();
        (settings.snapshot_interval, settings.retention) = (settings.interval / 2, SECOND * 5);
    });
    world.run(SECOND * 30);
    assert!(world.store.manifests.len() <= 10, "{}", world.store.manifests.len());
}

#[test]
fn failure_of_a_pruning_that_is_no_longer_due_is_forgotten() {
    let (mut world, _) = backed_up(1, |machine| {
        let settings = machine.config.backup.as_mut().unwrap();
        (settings.snapshot_interval, settings.retention) = (SECOND * 3, SECOND * 10);
    });
    insert_keys(&mut world, 0, 0..1);
    world.run(SECOND * 5);
    world.store.unreachable = true;
    world.run(SECOND * 12);
    assert!(has_condition(&world, 0, "backup_request_failing"));
    world.store.clocks.insert("n0".to_owned(), -DAY);
    world.run(SECOND * 2);
    world.store.unreachable = false;
    world.wait(SECOND * 40, |world| !has_condition(world, 0, "backup_request_failing"));
    assert!(world.store.snapshots.len() > 1, "nothing was pruned");
}

#[test]
fn store_that_refuses_deletes_is_named_at_the_start_and_asked_ever_less_often() {
    let (mut world, _) = backed_up(3, |_| {});
    world.store.refused_deletes = Some(0);
    world.restart(1);
    world.run(SECOND * 300);
    assert!((0..3).all(|at| has_condition(&world, at, "backup_request_failing")));
    assert!(!has_condition(&world, 0, "backup_failing"));
    assert_matches!(world.store.refused_deletes, Some(1..=10));
}

#[test]
fn refused_pruning_delays_no_snapshot_and_is_never_critical() {
    let (mut world, _) = backed_up(1, |machine| {
        let settings = machine.config.backup.as_mut().unwrap();
        (settings.snapshot_interval, settings.retention) = (SECOND * 3, SECOND * 5);
        settings.failure_patience = SECOND * 10;
    });
    world.store.refused_deletes = Some(0);
    for key in 0..40 {
        insert_keys(&mut world, 0, key..key + 1);
        world.run(SECOND);
    }
    assert!(world.store.snapshots.len() >= 10, "{}", world.store.snapshots.len());
    let codes = Vec::from_iter(world.status(0).conditions.iter().map(|it| it.kind().code));
    assert_eq!(codes, ["backup_request_failing"]);
    world.store.refused_deletes = None;
    world.wait(SECOND * 20, |world| world.status(0).conditions.is_empty());
    assert!(world.store.snapshots.len() <= 3);
}

#[test]
fn backup_that_keeps_failing_becomes_critical_on_every_server() {
    let (mut world, _) = backed_up(3, |machine| {
        machine.config.backup.as_mut().unwrap().failure_patience = SECOND * 60;
    });
    world.store.unreachable = true;
    insert_keys(&mut world, 0, 0..1);
    world.run(SECOND * 55);
    assert!(has_condition(&world, 0, "backup_failing") && !has_condition(&world, 0, "backup_down"));
    world.run(SECOND * 10);
    assert!((0..3).all(|at| has_condition(&world, at, "backup_down")));
    world.store.unreachable = false;
    world.wait(SECOND * 40, |world| world.status(0).conditions.is_empty());
}

#[test]
fn idle_shard_stays_current_through_watermarks_alone() {
    let (mut world, log) = backed_up(3, |_| {});
    let (segments, idle_since) = (world.store.segments.len(), world.now);
    world.run(SECOND * 200);
    let (owner, puts) = (owner(&world, log), world.store.watermark_puts);
    world.run(Watermark::PAUSE_MAX * 2);
    assert_matches!(world.store.watermark_puts - puts, 1 | 2);
    let mark = world.store.watermarks[&world.id(owner)][0];
    assert_eq!(mark.index, world.shard(owner, log).log().commit());
    assert!(mark.time > TestStore::wall(idle_since + SECOND * 190 + Watermark::PAUSE_MAX));
    assert_eq!((world.store.snapshots.len(), world.store.segments.len()), (1, segments));
}

#[test]
fn write_ends_the_pause_of_the_watermarks() {
    let (mut world, log) = backed_up(3, |_| {});
    world.run(SECOND * 150);
    let written = insert_until(&mut world, 0, 0..1);
    world.run(SECOND * 7);
    let mark = world.store.watermarks[&world.id(owner(&world, log))][0];
    assert!(mark.time > TestStore::wall(written));
}

#[test]
fn last_writes_before_a_drop_or_a_shutdown_are_uploaded() {
    for drop in [true, false] {
        let (mut world, _) = backed_up(1, |_| {});
        insert_keys(&mut world, 0, 0..1);
        world.run(SECOND / 4);
        insert_keys(&mut world, 0, 1..3);
        if drop {
            assert_dropped(&mut world, 0, "demo");
        } else {
            world.stop(0);
            world.await_stop(SECOND, 0);
        }
        assert_eq!(world.store.keys_at(world.now).0, rows(0..3));
    }
}

#[test]
fn rolled_back_server_does_not_continue_the_backup() {
    let (mut world, _) = backed_up(1, |_| {});
    let (disk, files) = (world[0].disk.clone(), world[0].files.clone());
    insert_keys(&mut world, 0, 0..5);
    world.run(SECOND * 2);
    world.kill(0);
    (world[0].disk, world[0].files) = (disk, files);
    world.start(0);
    world.run(SECOND * 2);
    insert_keys(&mut world, 0, 100..110);
    world.run(SECOND * 30);
    let error = world.status(0).backup.shards.remove(0).1.error;
    assert!(error.unwrap().contains("another backup location"));
    assert_eq!(world.store.keys_at(world.now).0, rows(0..5));
}

#[test]
fn copy_found_corrupt_by_a_backup_snapshot_is_replaced() {
    let settings = BackupSettings { snapshot_interval: SECOND * 10, ..BackupSettings::default() };
    let (mut world, log) = backed_up(3, |machine| machine.config.backup = Some(settings));
    let at = owner(&world, log);
    insert_keys(&mut world, at, 0..3);
    let (live, snapshots) = (world.generation(at, log).unwrap(), world.store.snapshots.len());
    world[at].corrupt_on_read.insert((log, live));
    world.run(SECOND * 30);
    assert_ne!(world.generation(at, log), Some(live));
    assert!(world.store.snapshots.len() > snapshots);
    assert_eq!(world.store.keys_at(world.now).0, rows(0..3));
}

fn audit_failure(world: &mut World, at: usize) -> Option<AuditFailure> {
    world.status(at).backup.shards.remove(0).1.audit
}

#[test]
fn lost_segment_is_uploaded_again_and_a_lost_store_gets_a_snapshot() {
    reaches!(BackupLossFound);
    let (mut world, _) = backed_up(3, |_| {});
    let first = insert_until(&mut world, 0, 0..1);
    world.run(SECOND * 2);
    let lost = *world.store.segments.last_key_value().unwrap().0;
    insert_keys(&mut world, 0, 1..2);
    world.run(SECOND * 2);
    world.store.segments.remove(&lost);
    world.run(SECOND * 35);
    assert_eq!((world.store.keys_at(first).0, world.store.snapshots.len()), (rows(0..1), 1));

    (world.store.snapshots, world.store.segments) = Default::default();
    world.run(SECOND * 35);
    assert_eq!((world.store.keys_at(world.now).0, world.store.snapshots.len()), (rows(0..2), 1));
    assert_eq!(audit_failure(&mut world, 0), None);
}

#[test]
fn store_that_one_peer_cannot_see_stays_failing_without_uploads() {
    reaches!(BackupUnreadableByPeer);
    let (mut world, log) = backed_up(3, |_| {});
    let blind = (owner(&world, log) + 1) % 3;
    let (objects, id) = (world.store.catalog(), world.id(blind));
    world.store.blind.insert(format!("n{blind}"));
    world.run(SECOND * 62);
    for _ in 0..10 {
        let failure = audit_failure(&mut world, 0);
        assert!(matches!(failure, Some(AuditFailure::Unreadable { server, .. }) if server == id));
        world.run(SECOND * 7);
    }
    world.store.blind.clear();
    world.run(SECOND * 35);
    assert_eq!((audit_failure(&mut world, 0), world.store.catalog()), (None, objects));
}

#[test]
fn store_that_keeps_nothing_gets_ever_fewer_uploads() {
    let (mut world, _) = backed_up(1, |_| {});
    world.store.blind.insert("n0".to_owned());
    world.run(SECOND * 600);
    assert!(matches!(audit_failure(&mut world, 0), Some(AuditFailure::Lost(_))));
    assert!((3..=8).contains(&world.store.snapshots.len()), "{}", world.store.snapshots.len());
}

#[test]
fn snapshot_is_stored_on_request_through_any_node() {
    let (mut world, log) = backed_up(3, |_| {});
    let request = |world: &mut World, at| {
        let (database, timeout) = ("demo".to_owned(), SECOND * 5);
        let id = world.command(at, Command::BackupSnapshot { database, shard: None, timeout });
        world.run(SECOND * 6);
        world[at].replies[&id].clone()
    };
    insert_keys(&mut world, 0, 0..3);
    for at in 0..3 {
        let reply = request(&mut world, at);
        let newest = *world.store.snapshots.last_key_value().unwrap().0;
        assert_eq!(
            (reply, world.store.snapshots.len()),
            (CommandReply::BackupSnapshot(newest), at + 2)
        );
        assert_eq!(newest.at, world.shard(at, log).position());
    }
    world.store.unreachable = true;
    let failure = SnapshotFailure::Failed("unreachable".to_owned());
    assert_eq!(request(&mut world, 0), CommandReply::Failed(failure.into()));
}

/// Writes a row per second and takes a snapshot every other one. The owner's clock is `ahead`
/// during rows 2 to 5. Returns the time after each row.
fn write_with_wrong_clock(servers: usize, ahead: i64, restart: bool) -> (World, Vec<Time>) {
    let (mut world, log) = backed_up(servers, |machine| {
        machine.config.backup.as_mut().unwrap().snapshot_interval = SECOND * 2;
    });
    let (at, mut times) = (owner(&world, log), Vec::new());
    for key in 0..8 {
        if let 2 | 6 = key {
            world.store.clocks.insert(format!("n{at}"), if key == 2 { ahead } else { 0 });
            if restart {
                world.kill(at);
                world.start(at);
                world.run(SECOND * 3);
            }
        }
        times.push(insert_until(&mut world, at, key..key + 1));
        world.run(SECOND * 3 / 2);
    }
    assert!(world.store.snapshots.len() >= 5, "snapshots continue");
    (world, times)
}

#[test]
fn outvoted_clock_changes_no_restore() {
    reaches!(WallClockOutvoted);
    for (servers, ahead) in [(2, 8 * DAY), (2, -8 * DAY), (3, 8 * DAY), (3, -8 * DAY)] {
        let (world, times) = write_with_wrong_clock(servers, ahead, false);
        for (key, time) in (0..).zip(times) {
            assert_eq!(world.store.replay_to(time).0, rows(0..key + 1));
        }
    }
}

#[test]
fn wrong_clock_of_a_lone_server_prunes_nothing_and_is_noticed_by_a_restore() {
    reaches!(WallClockJumped);
    for (ahead, restart) in [(8 * DAY, false), (-8 * DAY, false), (8 * DAY, true), (-8 * DAY, true)]
    {
        let (world, times) = write_with_wrong_clock(1, ahead, restart);
        for (key, time) in (0..).zip(times) {
            let (keys, replay) = world.store.replay_to(time);
            let doubt = replay.doubt(&world.store.catalog());
            let is_noticed = matches!(doubt, Some(ClockDoubt::Omitted(_) | ClockDoubt::WentBack));
            // Nothing distinguishes a start with a clock that is ahead from a long stop.
            let is_undetectable = restart && ahead > 0 && (2..6).contains(&key);
            let is_right = keys == rows(0..key + 1);
            assert!(
                is_right || restart && is_noticed || is_undetectable,
                "{ahead} {key}: {keys:?}"
            );
        }
    }
}

#[test]
fn only_a_snapshot_that_a_second_server_confirms_lets_others_be_pruned() {
    let (mut world, log) = backed_up(3, |machine| {
        let settings = machine.config.backup.as_mut().unwrap();
        (settings.snapshot_interval, settings.retention) = (SECOND * 2, SECOND * 4);
    });
    let (first, mut keys) = (owner(&world, log), 0..);
    let mut write_for = |world: &mut World, seconds| {
        for key in keys.by_ref().take(seconds) {
            assert_done(&write(world, first, insert(key)));
            world.run(SECOND);
        }
    };
    // The second copy descends from the owner's, so only the third can confirm either.
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    write_for(&mut world, 3);
    [second, third].into_iter().for_each(|at| world.kill(at));
    world.start_without_files(second);
    world.wait(SECOND * 20, |w| w.shard(first, log).is_owner() && w.shard(second, log).is_open());
    write_for(&mut world, 15);
    let confirmed =
        |world: &World| Vec::from_iter(world.store.snapshots.keys().map(|s| s.is_confirmed));
    assert_matches!(confirmed(&world)[..], [true, false, false, false, false, ..]);
    world.start(third);
    write_for(&mut world, 15);
    assert!(confirmed(&world).iter().all(|is_confirmed| *is_confirmed), "{:?}", confirmed(&world));
}

#[test]
fn backup_of_a_dropped_database_is_deleted_after_the_retention_period() {
    let (mut world, log) = backed_up(3, |machine| {
        machine.config.backup.as_mut().unwrap().retention = SECOND * 20;
    });
    let (before, dropped_at) = (TestStore::wall(world.now), world.now);
    change(&mut world, 0, drop_database("demo"));
    world.run(SECOND * 19);
    let names = world.store.manifests.keys().copied().collect();
    let databases = |time| {
        let name = ManifestName::current_at(&names, time).unwrap();
        world.store.manifests[&name].databases.len()
    };
    assert_eq!((databases(Some(before)), databases(None)), (1, 0));
    assert!(world.store.deleted.is_empty());
    world.wait(SECOND * 10, |world| world.store.deleted.contains(&log));
    assert!(world.now.since(dropped_at) >= SECOND * 20);
    assert_eq!(world.store.manifests.len(), 1);
}

#[test]
fn lost_manifest_is_stored_again() {
    let (mut world, _) = backed_up(3, |_| {});
    let stored = std::mem::take(&mut world.store.manifests);
    world.wait(SECOND * 40, |world| !world.store.manifests.is_empty());
    assert_eq!(world.store.manifests.last_key_value(), stored.last_key_value());
}

/// A set with one key for each letter.
fn key_set(letters: &str) -> RecipientKeys {
    Arc::new(letters.chars().map(String::from).collect())
}

fn set_keys(world: &mut World, letters: &str) {
    let command =
        HostCommand::SetBackupRecipients(key_set(letters), RecipientSource::Operator).into();
    assert_matches!(change(world, 0, command), CommandReply::Done { .. });
}

fn restart_with_keys(world: &mut World, at: usize, letters: &str) {
    world[at].config.backup_recipients = key_set(letters);
    world.restart(at);
    world.run(SECOND * 5);
}

/// Asserts that something was uploaded since the last call, and all of it to these keys.
#[track_caller]
fn assert_uploaded_to(world: &mut World, letters: &str) {
    let used = BTreeSet::from_iter(std::mem::take(&mut world.store.keys));
    assert_eq!(used, [key_set(letters)].into());
}

fn servers_with_other_keys(world: &World) -> Vec<String> {
    let conditions = world.status(0).conditions.into_iter();
    let differing = conditions.filter(|it| it.kind().code == "backup_recipients_differ");
    differing.map(|condition| condition.subject.to_string()).collect()
}

#[test]
fn server_with_other_keys_or_none_uses_those_of_the_cluster_and_is_named() {
    // One of the three is the first coordinator, and one is the owner.
    for (odd, letters) in ["n0", "n1", "n2"].into_iter().flat_map(|it| [(it, ""), (it, "x")]) {
        let (mut world, _) = backed_up(3, |machine| {
            let is_odd = machine.config.name.as_deref() == Some(odd);
            machine.config.backup_recipients = key_set(if is_odd { letters } else { "ab" });
        });
        insert_keys(&mut world, 0, 0..3);
        world.run(SECOND * 3);
        assert_eq!(world.store.keys_at(world.now).0, rows(0..3));
        assert_uploaded_to(&mut world, "ab");
        assert_eq!(servers_with_other_keys(&world), [odd]);
    }
}

#[test]
fn restart_with_other_keys_or_none_changes_nothing() {
    let (mut world, _) = backed_up(1, |machine| machine.config.backup_recipients = key_set("a"));
    for (key, letters) in [(0, ""), (1, "x")] {
        restart_with_keys(&mut world, 0, letters);
        insert_keys(&mut world, 0, key..key + 1);
        world.run(SECOND * 2);
        assert_uploaded_to(&mut world, "a");
        assert_eq!(servers_with_other_keys(&world), ["n0"]);
    }
}

#[test]
fn new_keys_replace_the_snapshot_and_the_manifest_of_an_idle_cluster() {
    reaches!(BackupRekeyed);
    let (mut world, _) = backed_up(3, |machine| {
        machine.config.backup.as_mut().unwrap().retention = SECOND * 20;
    });
    assert_uploaded_to(&mut world, "");
    for letters in ["a", "b"] {
        let changed = TestStore::wall(world.now);
        set_keys(&mut world, letters);
        world.run(SECOND * 30);
        let (id, store) = (HostState::of(world.config(0)).backup_recipients.id(), &world.store);
        assert_eq!(Vec::from_iter(store.snapshots.keys().map(|name| name.keys)), [id]);
        assert!(store.segments.keys().all(|name| name.closed > changed), "{:?}", store.catalog());
        assert!(store.manifests.values().all(|manifest| manifest.recipients == key_set(letters)));
    }
}

#[test]
fn flag_on_one_server_encrypts_a_backup_that_never_had_keys() {
    let (mut world, log) = backed_up(3, |_| {});
    let other = (owner(&world, log) + 1) % 3;
    restart_with_keys(&mut world, other, "a");
    assert_eq!(HostState::of(world.config(0)).backup_recipients.keys, key_set("a"));
    assert!(world.store.snapshots.last_key_value().unwrap().0.keys.is_some());
}

#[test]
fn server_with_keys_never_uploads_plain_text() {
    let (mut world, _) = backed_up(1, |machine| machine.config.backup_recipients = key_set("a"));
    set_keys(&mut world, "");
    insert_keys(&mut world, 0, 0..3);
    world.run(SECOND * 25);
    assert_uploaded_to(&mut world, "a");
    assert!(has_condition(&world, 0, "backup_failing"));
    assert_eq!(servers_with_other_keys(&world), ["n0"]);
    restart_with_keys(&mut world, 0, "");
    assert_uploaded_to(&mut world, "");
    assert_eq!(world.store.keys_at(world.now).0, rows(0..3));
    assert_eq!(world.status(0).conditions, []);
}

#[test]
fn burst_of_audits_is_not_a_failing_store() {
    let (mut world, log) = backed_up(1, |machine| machine.config.node_limits.backup_audits_max = 1);
    world.store.only = Some(log);
    for name in ["a", "b", "c"] {
        world.call(0, SECOND, create(name));
    }
    world.run(SECOND * 3);
    // The audits of all shards now fall due together.
    world.restart(0);
    for _ in 0..200 {
        world.run(SECOND / 4);
        let reports = world.status(0).backup.shards;
        assert!(reports.iter().all(|(_, report)| report.audit.is_none()), "{reports:?}");
    }
}

#[test]
fn clock_of_a_rejoined_server_has_one_vote() {
    let mut world = machines(2, &dynamic());
    (0..2).for_each(|at| world[at].config.backup = Some(BackupSettings::default()));
    start_members(&mut world, &[0, 1], &[0, 1]);
    world.run(SECOND * 2);
    world.store.clocks.insert("n1".to_owned(), DAY);
    // It returns under a new identity between two readings of the clocks.
    world.run((world.now + SECOND).after_multiple(SECOND).since(world.now) + STEP * 10);
    world.stop(1);
    world.await_stop(SECOND / 2, 1);
    world[1].archive_directory(Recovered::fresh(NodeId(77 << 96)));
    world.start(1);
    world.converge(SECOND / 2, &[0, 1]);
    world.restart(1);
    world.run(SECOND * 2);
    let time = world.status(0).backup.time.unwrap();
    assert!(time <= TestStore::wall(world.now), "{time:?}");
}

#[test]
fn an_owner_that_is_cut_off_serves_no_later_request_for_a_snapshot() {
    let (mut world, log) = backed_up(3, |_| {});
    let [old, a, b] = [0, 1, 2].map(|n| (owner(&world, log) + n) % 3);
    let request = |world: &mut World| {
        let (database, timeout) = ("demo".to_owned(), SECOND * 8);
        world.command(old, Command::BackupSnapshot { database, shard: None, timeout })
    };
    // The comparison for an earlier request waits for a slow copy, and ends just after the cut.
    world[b].engine = SECOND * 60;
    request(&mut world);
    world.wait(SECOND * 2, |w| w.shard(old, log).copy().is_being_compared());
    world.run(SECOND * 5 - SECOND / 20);
    world.partition(&[old], &[a, b]);
    let id = request(&mut world);
    world.wait(SECOND * 20, |w| w[old].replies.contains_key(&id));
    assert_matches!(world[old].replies[&id], CommandReply::Failed(_));
}

#[test]
fn servers_that_start_without_their_data_report_the_cluster_in_their_backup() {
    let (mut world, _) = backed_up(3, |_| {});
    let expected = Cause::BackupOfOtherCluster { other: world.config(0).cluster };
    for (at, id) in (0..3).zip(70..) {
        world.kill(at);
        world[at].archive_directory(Recovered::fresh(NodeId(id)));
    }
    start_members(&mut world, &[0, 1, 2], &[0, 1, 2]);
    let reports = |w: &World, at| w.node(at).conditions().iter().any(|it| it.cause == expected);
    world.wait(SECOND * 10, |w| (0..3).all(|at| reports(w, at)));
    world.call(0, SECOND * 3, create("first"));
    world.wait(SECOND * 3, |w| !(0..3).any(|at| reports(w, at)));
}

#[test]
fn clock_of_a_wiped_server_has_one_vote_while_its_former_link_looks_open() {
    let mut world = machines(2, &Defaults::default());
    (0..2).for_each(|at| world[at].config.backup = Some(BackupSettings::default()));
    start_members(&mut world, &[0, 1], &[0, 1]);
    world.run(SECOND * 2);
    world.store.clocks.extend([("n1".to_owned(), DAY), ("new".to_owned(), DAY)]);
    world.run(SECOND * 2);
    world.forget_link(1, 0);
    world.kill(1);
    world[1].archive_directory(Recovered::fresh(NodeId(77 << 96)));
    world[1].config.name = Some("new".to_owned());
    world.start(1);
    let is_misled = |w: &World| w.status(0).backup.time.unwrap() > TestStore::wall(w.now);
    assert!(!world.until(SECOND * 3, is_misled));
    assert_eq!(world.config(0).servers.len(), 3);
}

#[test]
fn idle_shard_is_reported_only_with_its_watermark_and_shows_no_lag() {
    let (mut world, log) = backed_up(3, |_| {});
    world.run(SECOND * 40);
    let (owner, mut visits, mut reports) = (owner(&world, log), BTreeSet::new(), BTreeSet::new());
    for _ in 0..150 {
        world.run(SECOND / 10);
        // Each visit updates the uptime.
        visits.insert(world.node(owner).backup_report(log).unwrap().uptime);
        let report = world.node((owner + 1) % 3).backup_report(log).unwrap();
        reports.insert(report.uptime);
        assert!(report.time.since(report.current_until.unwrap()) < SECOND, "{report:?}");
        let stored = world.store.watermarks[&world.id(owner)][0];
        assert!(TestStore::wall(world.now).since(stored.time) < Watermark::PAUSE_MAX + SECOND * 6);
    }
    assert!(visits.len() <= 10 && reports.len() <= 4, "{visits:?}, {reports:?}");
}

#[test]
fn write_ends_the_rest_of_its_archiver() {
    let (mut world, log) = backed_up(3, |_| {});
    let owner = owner(&world, log);
    for key in 0..3 {
        world.run(SECOND);
        world.wait(SECOND * 10, |w| w.node(owner).backup_report(log).unwrap().is_resting);
        insert_keys(&mut world, owner, key..key + 1);
        world.run(SECOND / 2);
        assert_eq!(world.store.keys_at(world.now).0, rows(0..key + 1));
    }
}
