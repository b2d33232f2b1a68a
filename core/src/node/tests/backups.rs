//! Continuous backup on complete nodes.

use super::*;
use crate::backup::{
    BackupCall, BackupOp, BackupOutput, BackupResult, BackupSettings, Catalog, Replay, ReplayEnd,
    RestoreTarget, Segment, SegmentName, SnapshotName, Watermark,
};
use crate::engine::Fault;
use crate::time::{Time, WallTime};

/// A backup store for one timeline.
#[derive(Default)]
pub(super) struct TestStore {
    unreachable: bool,
    snapshots: BTreeMap<SnapshotName, Vec<u8>>,
    segments: BTreeMap<SegmentName, Segment>,
    watermarks: BTreeMap<NodeId, Vec<Watermark>>,
    calls: usize,
}

impl TestStore {
    pub(super) fn wall(now: Time) -> WallTime {
        WallTime(now.0 / 1_000)
    }

    pub(super) fn is_segment(call: &BackupCall) -> bool {
        matches!(call.op, BackupOp::PutSegment(..))
    }

    pub(super) fn execute(
        &mut self,
        now: Time,
        machine: &Machine,
        call: BackupCall,
    ) -> BackupResult {
        self.calls += 1;
        let mut output = BackupOutput::Done;
        match call.op {
            _ if self.unreachable => {
                return BackupResult { id: call.id, outcome: Err("unreachable".to_owned()) };
            }
            BackupOp::List(_) => output = BackupOutput::Listed(self.catalog()),
            BackupOp::PutSegment(_, segment) => _ = self.segments.insert(segment.name(), segment),
            BackupOp::PutSnapshot(timeline, live)
                if machine.corrupt_on_read.contains(&(timeline.log, live)) =>
            {
                output = BackupOutput::CorruptCopy(live, Fault::Corrupt("malformed".into()));
            }
            BackupOp::PutSnapshot(timeline, live) => {
                let copy = &machine.files[&timeline.log].generations[&live];
                let name = SnapshotName { at: copy.position(), time: Self::wall(now) };
                self.snapshots.insert(name, copy.to_file());
                output = BackupOutput::Snapshot(name);
            }
            BackupOp::Prune(_, index) => {
                let obsolete = self.catalog().before(index);
                self.snapshots.retain(|name, _| !obsolete.snapshots.contains(name));
                self.segments.retain(|name, _| !obsolete.segments.contains(name));
            }
            BackupOp::PutWatermarks(_, node, marks) => _ = self.watermarks.insert(node, marks),
        }
        BackupResult { id: call.id, outcome: Ok(output) }
    }

    fn catalog(&self) -> Catalog {
        let snapshots = self.snapshots.keys().copied().collect();
        Catalog { snapshots, segments: self.segments.keys().copied().collect() }
    }

    /// The keys of the table as of `time`, and why the replay ended.
    fn keys_at(&self, time: Time) -> (Vec<i64>, Option<ReplayEnd>) {
        let (target, catalog) = (RestoreTarget::Time(Self::wall(time)), self.catalog());
        let snapshot = target.snapshot_in(&catalog).expect("a snapshot precedes the target");
        let mut engine = MemoryEngine::from_file(&self.snapshots[&snapshot]).unwrap();
        let mut replay = Replay::new(snapshot, target);
        for name in catalog.chain(snapshot.at.index) {
            replay.feed(&self.segments[&name], &mut engine).unwrap();
        }
        (engine.table("t").into_keys().collect(), replay.end())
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
fn unreachable_store_holds_a_bounded_log_and_then_gets_a_new_snapshot() {
    reaches!(BackupAfterCompaction);
    let (mut world, log) = backed_up(1, |machine| machine.keep_short_log().retain_bytes_max = 500);
    let (archived, calls) = (world.shard(0, log).log().commit(), world.store.calls);
    world.store.unreachable = true;
    insert_keys(&mut world, 0, 0..100);
    world.run(SECOND * 120);
    assert!(world.shard(0, log).log().snapshot().index > archived);
    assert!(world.store.calls - calls < 40, "retries back off");
    world.store.unreachable = false;
    world.run(SECOND * 20);
    insert_keys(&mut world, 0, 100..101);
    world.run(SECOND * 2);
    assert_eq!(world.store.catalog().ranges().len(), 2);
    assert_eq!(world.store.keys_at(world.now).0, rows(0..101));
}

#[test]
fn both_sides_of_a_restore_entry_are_restorable() {
    reaches!(BackupAfterRestore);
    let (mut world, _) = backed_up(3, |_| {});
    let before = insert_until(&mut world, 0, 0..5);
    assert_done(&restore::restore(&mut world, 0, restore::file(50..55)));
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
    assert_done(&restore::restore(&mut world, 0, restore::file(50..55)));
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
fn idle_shard_stays_current_through_watermarks_alone() {
    let (mut world, log) = backed_up(3, |_| {});
    let (segments, idle_since) = (world.store.segments.len(), world.now);
    world.run(SECOND * 30);
    let owner = owner(&world, log);
    let mark = world.store.watermarks[&world.id(owner)][0];
    assert_eq!(mark.index, world.shard(owner, log).log().commit());
    assert!(mark.time > TestStore::wall(idle_since + SECOND * 23));
    assert_eq!((world.store.snapshots.len(), world.store.segments.len()), (1, segments));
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
fn entries_have_no_time_while_a_server_runs_an_older_release() {
    let (mut world, _) = backed_up(3, |machine| {
        if machine.config.name.as_deref() == Some("n2") {
            (machine.config.protocol, machine.config.backup) = (Protocol::MERGE, None);
        }
    });
    insert_keys(&mut world, 0, 0..5);
    world.run(SECOND * 2);
    assert!(world.store.segments.keys().all(|name| name.committed == WallTime(0)));
    assert_eq!(world.store.keys_at(world.now).0, rows(0..5));
    assert_eq!(world.status(2).counters.packets_bad, 0);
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
