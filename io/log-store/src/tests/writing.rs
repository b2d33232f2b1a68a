//! Tests of the writer thread (ordering, group commit, limits and failures) and of reading entries
//! back.

use std::sync::RwLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use quorate_raft::ids::{LogId, PersistId, Term};
use quorate_raft::storage::StorageOp;
use quorate_raft::{Index, Payload, Snapshot};

use super::sim_fs::{Faults, SimFs};
use super::{append, entries_op, find_run, open, read_shared, segments, small};
use crate as store;
use crate::shared::DurableState;
use crate::writer::Writer;
use crate::{Completion, Options, StoreError};

const LOG: LogId = LogId(4);

fn entries(from: u64, to: u64, bytes: usize) -> StorageOp {
    entries_op(LOG.0, from..=to, 0x77, bytes)
}

/// A writer whose thread is blocked in the first batch's completion until the test releases it.
struct PausedWriter {
    fs: SimFs,
    writer: Writer,
    completions: Receiver<Completion>,
    resume: Sender<()>,
}

fn paused(options: &Options) -> PausedWriter {
    let fs = SimFs::new();
    let log = open(&fs, options).unwrap().log;
    let (tx, completions) = channel();
    let (resume, gate) = channel::<()>();
    let mut first = true;
    let complete = move |completion: Completion| {
        tx.send(completion).expect("the test is receiving");
        if std::mem::take(&mut first) {
            gate.recv().expect("the test releases the thread");
        }
    };
    let writer = Writer::start(log, options.clone(), complete).expect("a thread");
    writer.submit(PersistId(1), &[entries(1, 1, 10)]).expect("the thread runs");
    let first = completions.recv().expect("the first completes");
    assert_eq!(first.id, PersistId(1));
    first.result.unwrap();
    PausedWriter { fs, writer, completions, resume }
}

impl PausedWriter {
    /// Submits batch `id`, which holds the entry with that index.
    fn submit(&self, id: u64, bytes: usize) {
        self.writer.submit(PersistId(id), &[entries(id, id, bytes)]).expect("the thread runs");
    }
}

#[test]
fn queued_batches_share_one_write_and_sync_and_complete_in_order() {
    let paused = paused(&Options::default());
    let (_, syncs, writes) = paused.fs.counts();
    (2..=100).for_each(|id| paused.submit(id, 100));
    paused.resume.send(()).expect("the thread is paused");
    for id in 2..=100 {
        let completion = paused.completions.recv().expect("every batch completes");
        assert_eq!(completion.id, PersistId(id));
        completion.result.unwrap();
        if id == 2 {
            let (_, syncs_now, writes_now) = paused.fs.counts();
            assert_eq!((syncs_now - syncs, writes_now - writes), (1, 2), "a frame and its trailer");
        }
    }
    let PausedWriter { fs, writer, .. } = paused;
    drop(writer);
    fs.lose_power(1);
    let recovered = open(&fs, &small()).unwrap().recovered;
    assert_eq!(recovered.logs[&LOG].entries.len(), 100);
}

#[test]
fn group_size_is_limited() {
    let paused = paused(&Options { group_bytes_max: 1000, ..Options::default() });
    let (_, syncs, _) = paused.fs.counts();
    (2..=9).for_each(|id| paused.submit(id, 400));
    paused.resume.send(()).expect("the thread is paused");
    let results: Vec<_> =
        (2..=9).map(|_| paused.completions.recv().expect("it completes")).collect();
    assert!(results.iter().all(|completion| completion.result.is_ok()));
    assert_eq!(paused.fs.counts().1 - syncs, 4, "two batches per group");
}

#[test]
fn failed_sync_fails_all_later_batches_in_order() {
    let paused = paused(&Options::default());
    paused.fs.set_faults(Faults::fail_sync(paused.fs.counts().1));
    paused.submit(2, 10);
    paused.resume.send(()).expect("the thread is paused");
    for id in 2..=6 {
        if id > 2 {
            paused.submit(id, 10);
        }
        let completion = paused.completions.recv().expect("every batch completes");
        assert_eq!(completion.id, PersistId(id));
        let error = completion.result.expect_err("the sync failed");
        assert!(error.to_string().contains("input/output error"), "{error}");
        assert_eq!(matches!(error, StoreError::Poisoned(_)), id > 2);
    }
}

#[test]
fn invalid_batch_fails_later_batches_but_not_earlier_ones() {
    let paused = paused(&Options::default());
    let StorageOp::Append { log, mut entries } = entries(3, 5, 10) else { unreachable!() };
    entries.swap(0, 1);
    let bad = [StorageOp::Append { log, entries }];
    paused.submit(2, 10);
    paused.writer.submit(PersistId(3), &bad).expect("the thread runs");
    paused.writer.submit(PersistId(4), &[self::entries(3, 3, 10)]).expect("the thread runs");
    paused.resume.send(()).expect("the thread is paused");
    let results: Vec<_> =
        (2..=4).map(|_| paused.completions.recv().expect("it completes")).collect();
    assert!(results[0].result.is_ok());
    assert!(matches!(results[1].result, Err(StoreError::BadBatch { id: PersistId(3), .. })));
    assert!(matches!(results[2].result, Err(StoreError::Poisoned(_))));
    let PausedWriter { fs, writer, .. } = paused;
    drop(writer);
    let recovered = open(&fs, &small()).unwrap().recovered;
    assert_eq!(recovered.logs[&LOG].entries.len(), 2);
}

#[test]
fn submit_never_waits_for_the_disk() {
    let paused = paused(&Options::default());
    (2..=100).for_each(|id| paused.submit(id, 1 << 20));
    assert_eq!(paused.writer.queued_batches(), 99);
    paused.resume.send(()).expect("the thread is paused");
    for id in 2..=100 {
        assert_eq!(paused.completions.recv().expect("it completes").id, PersistId(id));
    }
}

#[test]
fn submit_fails_after_the_thread_has_exited() {
    let log = open(&SimFs::new(), &small()).unwrap().log;
    let complete = |_| panic!("deliberate panic in the callback");
    let writer = Writer::start(log, small(), complete).expect("a thread");
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        match writer.submit(PersistId(1), &[entries(1, 1, 10)]) {
            Err(StoreError::Closed) => break,
            other => other.expect("nothing else can fail"),
        }
        assert!(Instant::now() < deadline, "the writer thread did not exit");
    }
}

#[test]
fn frame_has_its_trailer_before_its_batches_complete() {
    let fs = SimFs::new();
    let log = open(&fs, &small()).unwrap().log;
    let (tx, completions) = channel();
    // Simulate a kill during the completion: the writes are visible, but the store was not closed.
    let complete = move |_| tx.send(fs.copy()).expect("the test listens");
    let writer = Writer::start(log, small(), complete).expect("a thread");
    writer.submit(PersistId(1), &[entries(1, 1, 64)]).expect("the thread runs");
    let after_kill = completions.recv().expect("it completes");
    let path = segments(&after_kill).pop().expect("at least one segment");
    let offset = find_run(&after_kill.content(&path), 0x77).expect("the entry");
    after_kill.tamper(&path, |bytes| bytes[offset] = 0);
    let recovered = open(&after_kill, &small()).expect("the identity is readable").recovered;
    assert_eq!(recovered.logs[&LOG].lost, [Index(1)].into(), "mistaken for a torn write");
}

fn read(shared: &RwLock<DurableState>, from: u64, to: u64) -> Vec<u64> {
    let locations = read_shared(shared).locations(LOG, Index(from)..Index(to), usize::MAX);
    locations.iter().map(|(index, ..)| index.0).collect()
}

#[test]
fn entries_are_read_across_segments_and_checkpoints() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let (tx, completions) = channel();
    let complete = move |completion| tx.send(completion).expect("the test listens");
    let (opened, _) = store::open(temp.path(), small(), complete).expect("new");
    let submit = |id: u64, ops: &[StorageOp]| {
        opened.submit(PersistId(id), ops).expect("the thread runs");
        completions.recv().expect("it completes").result.expect("the write succeeds");
    };
    for index in 1..=100 {
        submit(index, &[entries(index, index, 2000)]);
    }
    let indexes = |from: u64, to: u64| -> Vec<u64> {
        let read = opened.reader().read(LOG, Index(from)..Index(to), usize::MAX).expect("readable");
        assert!(read.iter().all(|e| matches!(&e.payload, Payload::Data(d) if d.len() == 2000)));
        read.iter().map(|entry| entry.index.0).collect()
    };
    assert_eq!(indexes(1, 101), (1..=100).collect::<Vec<_>>());
    assert_eq!(indexes(40, 43), [40, 41, 42]);
    assert_eq!(indexes(99, 200), [99, 100]);
    assert_eq!(indexes(7, 7), [0; 0]);
    let snapshot = Snapshot { index: Index(90), term: Term(1), ..Snapshot::default() };
    submit(101, &[StorageOp::Snapshot { log: LOG, snapshot, reset: false }]);
    let before = opened.log_bytes();
    for index in 101..=140 {
        submit(index + 1, &[entries(index, index, 2000)]);
    }
    assert!(opened.log_bytes() < before, "no checkpoint was made");
    assert_eq!(indexes(1, 200), (91..=140).collect::<Vec<_>>());
    drop(opened);
    let (opened, recovered) = store::open(temp.path(), small(), |_| {}).unwrap();
    let all = opened.reader().read(LOG, Index(0)..Index(u64::MAX), usize::MAX).expect("readable");
    assert_eq!(all, recovered.logs[&LOG].entries);
    assert_eq!(all.len(), 50);
}

#[test]
fn only_durable_entries_are_read() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &[entries(1, 3, 10)]).unwrap();
    let shared = opened.log.shared();
    assert_eq!(read(&shared, 0, 9), [1, 2, 3]);
    fs.set_faults(Faults::fail_sync(fs.counts().1));
    append(&mut opened.log, &[entries(4, 5, 10)]).expect_err("the sync fails");
    assert_eq!(read(&shared, 0, 9), [1, 2, 3]);
}

#[test]
fn entry_corrupted_after_writing_is_not_returned() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let (tx, completions) = channel();
    let complete = move |completion| tx.send(completion).expect("the test listens");
    let (opened, _) = store::open(temp.path(), Options::default(), complete).expect("new");
    opened.submit(PersistId(1), &[entries(1, 2, 500)]).expect("the thread runs");
    completions.recv().expect("it completes").result.expect("the write succeeds");
    let path = temp.path().join("log/0000000000000001.seg");
    let mut bytes = std::fs::read(&path).expect("the segment exists");
    let offset = find_run(&bytes, 0x77).expect("the entry");
    bytes[offset] = 0;
    std::fs::write(&path, bytes).expect("write the corrupted segment");
    let error = opened
        .reader()
        .read(LOG, Index(1)..Index(3), usize::MAX)
        .expect_err("the entry is corrupt");
    assert!(matches!(error, StoreError::EntryUnreadable { index: 1, .. }), "{error}");
    assert_eq!(opened.reader().read(LOG, Index(2)..Index(3), usize::MAX).unwrap().len(), 1);
}
