//! Tests of space reclamation and its write amplification.

use quorate_raft::ids::{LogId, Term};
use quorate_raft::storage::StorageOp;
use quorate_raft::{Entry, Index, Snapshot};

use super::sim_fs::{Faults, SimFs};
use super::{Opened, append, entries_op, find_run, open, read_shared, segments, small};
use crate::{Options, StoreError};

const BUSY: LogId = LogId(4);
const IDLE: LogId = LogId(5);

fn entry(log: LogId, index: u64, bytes: usize) -> StorageOp {
    entries_op(log.0, index..=index, (index % 251) as u8, bytes)
}

fn compacted(log: LogId, index: u64) -> StorageOp {
    let snapshot = Snapshot { index: Index(index), term: Term(1), ..Snapshot::default() };
    StorageOp::Snapshot { log, snapshot, reset: false }
}

/// Appends entries of one block each, and periodically compacts all but the last `retain`.
fn write(opened: &mut Opened, range: std::ops::Range<u64>, retain: u64) {
    for index in range {
        append(&mut opened.log, &[entry(BUSY, index, 3900)]).unwrap();
        if index % 10 == 0 && index > retain {
            append(&mut opened.log, &[compacted(BUSY, index - retain)]).unwrap();
        }
    }
}

fn all_entries(opened: &Opened, log: LogId) -> Vec<Entry> {
    let shared = opened.log.shared();
    let mut recovered = read_shared(&shared).recovered().expect("readable");
    recovered.logs.remove(&log).map(|log| log.entries).unwrap_or_default()
}

#[test]
fn retained_entries_are_not_rewritten_and_space_is_reclaimed() {
    for retain in [20, 100, 400] {
        let fs = SimFs::new();
        let mut opened = open(&fs, &small()).unwrap();
        write(&mut opened, 1..retain * 2, retain);
        let (before, first) = (fs.bytes_written(), retain * 2);
        write(&mut opened, first..first + 1000, retain);
        // Each block is written twice because of zero-filling. The compactions add 100 frames.
        let minimum = 2 * 1100 * 4096;
        let amplification = (fs.bytes_written() - before) as f64 / f64::from(minimum);
        assert!(amplification < 1.5, "{retain} retained: write amplification {amplification:.2}");
        let on_disk: usize = segments(&fs).iter().map(|path| fs.content(path).len()).sum();
        let live = usize::try_from(retain).unwrap() * 4096;
        // Of a segment's ten blocks, two are headers, one is the checkpoint and one is the trailer.
        assert!(on_disk < live * 2 + (160 << 10), "{on_disk} bytes on disk for {live} live bytes");
        let kept = all_entries(&opened, BUSY).len();
        let reopened = open(&fs, &small()).unwrap();
        assert_eq!(all_entries(&reopened, BUSY).len(), kept);
        assert_eq!(reopened.findings, []);
    }
}

#[test]
fn idle_log_does_not_prevent_reclamation() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    for index in 1..4 {
        append(&mut opened.log, &[entry(IDLE, index, 500)]).unwrap();
    }
    let idle = all_entries(&opened, IDLE);
    write(&mut opened, 1..1000, 30);
    assert!(segments(&fs).len() < 12, "{:?}", segments(&fs));
    assert_eq!(all_entries(&opened, IDLE), idle);
    let reopened = open(&fs, &small()).unwrap();
    assert_eq!(all_entries(&reopened, IDLE), idle);
}

#[test]
fn recreated_log_inherits_nothing_from_its_predecessor() {
    // The dropped log's data is in a segment that is retained for another log, while the segment
    // with the drop is reclaimed.
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    for index in 1..7 {
        append(&mut opened.log, &[entry(BUSY, index, 3900)]).unwrap();
    }
    append(&mut opened.log, &[compacted(IDLE, 50), entry(IDLE, 51, 500)]).unwrap();
    let state = quorate_raft::storage::HardState { term: Term(9), ..Default::default() };
    append(&mut opened.log, &[StorageOp::HardState { log: IDLE, state }]).unwrap();
    append(&mut opened.log, &[StorageOp::DropLog { log: IDLE }]).unwrap();
    for index in 1..40 {
        append(&mut opened.log, &[entry(LogId(6), index, 3900)]).unwrap();
        append(&mut opened.log, &[compacted(LogId(6), index)]).unwrap();
    }
    append(&mut opened.log, &[entry(IDLE, 1, 500)]).unwrap();
    let kept = segments(&fs);
    assert!(kept[0].ends_with("0000000000000001.seg"), "{kept:?}");
    assert!(!kept.iter().any(|path| path.ends_with("0000000000000002.seg")), "{kept:?}");
    let expected = read_shared(&opened.log.shared()).recovered().expect("readable");
    let reopened = open(&fs, &small()).unwrap();
    assert_eq!(reopened.recovered, expected);
    assert_eq!(reopened.recovered.logs[&IDLE].snapshot.index, Index::ZERO);
    assert_eq!(reopened.recovered.logs[&IDLE].hard_state.term, Term::ZERO);
}

#[test]
fn entries_after_a_reset_survive_reclaiming_the_reset() {
    // A log is reset to a lower index, as when a server joins a younger cluster. The segment with
    // the reset is reclaimed, and those before and after it are retained.
    let fs = SimFs::new();
    let reset = |index| {
        let snapshot = Snapshot { index: Index(index), term: Term(1), ..Snapshot::default() };
        StorageOp::Snapshot { log: IDLE, snapshot, reset: true }
    };
    let busy: Vec<StorageOp> = (1..4).map(|index| entry(BUSY, index, 3900)).collect();
    let idle: Vec<StorageOp> = (2..5).map(|index| entry(IDLE, index, 3900)).collect();
    for ops in [&[&[reset(5)], &busy[..]].concat()[..], &[reset(1)], &idle] {
        let mut log = open(&fs, &small()).unwrap().log;
        append(&mut log, ops).unwrap();
        log.sync_trailer().unwrap();
    }
    let options = Options { checkpoint_bytes_min: 0, ..small() };
    let before = segments(&fs).len();
    let expected = open(&fs, &options).unwrap().recovered;
    assert!(segments(&fs).len() <= before, "no checkpoint was written");
    assert_eq!(expected.logs[&IDLE].entries.len(), 3);
    let reopened = open(&fs, &options).unwrap();
    assert_eq!(reopened.recovered, expected);
}

#[test]
fn corrupt_entry_is_carried_over_as_unreadable() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &[entry(IDLE, 1, 500)]).unwrap();
    let first = segments(&fs)[0].clone();
    let offset = find_run(&fs.content(&first), 1).expect("the entry");
    fs.tamper(&first, |bytes| bytes[offset] = 0);
    write(&mut opened, 1..300, 10);
    assert!(!segments(&fs).contains(&first));
    assert!(segments(&fs).len() < 12);
    let reader = crate::Reader { shared: opened.log.shared() };
    let error = reader.read(IDLE, Index(1)..Index(2), 1000).expect_err("the entry is corrupt");
    assert!(matches!(error, StoreError::EntryUnreadable { index: 1, .. }));
    let reopened = open(&fs, &small()).unwrap();
    assert_eq!(reopened.findings, []);
    assert_eq!(reopened.recovered.logs[&IDLE].lost, [Index(1)].into());
}

#[test]
fn checkpoint_respects_the_carry_limit() {
    let fs = SimFs::new();
    let options = Options { carry_bytes_max: 9000, ..small() };
    let mut opened = open(&fs, &options).unwrap();
    // One live entry of about 4 KB remains in each segment.
    for index in 1..200 {
        append(&mut opened.log, &[entry(BUSY, index, 3900)]).unwrap();
        append(&mut opened.log, &[compacted(BUSY, index)]).unwrap();
        if index % 6 == 0 {
            append(&mut opened.log, &[entry(IDLE, index / 6, 3900)]).unwrap();
        }
    }
    assert!(segments(&fs).len() < 20, "{:?}", segments(&fs));
    assert_eq!(all_entries(&opened, IDLE).len(), 33);
    assert_eq!(all_entries(&open(&fs, &options).unwrap(), IDLE).len(), 33);
}

#[test]
fn bounded_read_returns_what_fits_and_at_least_one_entry() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    write(&mut opened, 1..30, 100);
    let reader = crate::Reader { shared: opened.log.shared() };
    let count = |bytes_max| {
        let read = reader.read(BUSY, Index(3)..Index(20), bytes_max).expect("readable");
        assert_eq!(read.first().map(|e| e.index), Some(Index(3)));
        read.len()
    };
    assert_eq!([count(1), count(3000), count(8000), count(usize::MAX)], [1, 1, 2, 17]);
}

#[test]
fn reclaiming_frees_compacted_entries_without_another_write() {
    let fs = SimFs::new();
    let options = Options { segment_bytes: 1 << 20, carry_bytes_max: 1 << 20, ..small() };
    let on_disk = || segments(&fs).iter().map(|path| fs.content(path).len()).sum::<usize>();
    let mut opened = open(&fs, &options).unwrap();
    write(&mut opened, 1..101, 10);
    let (before, entries) = (on_disk(), all_entries(&opened, BUSY));
    opened.log.reclaim(4096);
    assert_eq!(on_disk(), before, "the live entries exceed what may be moved");
    opened.log.reclaim(u64::MAX);
    assert!(on_disk() < before / 4, "{} of {before} bytes remain", on_disk());
    let written = fs.bytes_written();
    opened.log.reclaim(u64::MAX);
    assert_eq!(fs.bytes_written(), written, "nothing is left to reclaim");
    let reopened = open(&fs, &options).unwrap();
    assert_eq!((all_entries(&reopened, BUSY), &reopened.findings[..]), (entries, &[][..]));
}

#[test]
fn start_skips_a_checkpoint_for_which_there_is_no_space() {
    let (fs, log) = (SimFs::new(), LogId(1));
    let options = Options { segment_bytes: 1 << 20, carry_bytes_max: 1 << 20, ..small() };
    let mut opened = open(&fs, &options).unwrap();
    let ops = [entry(log, 1, 400_000), entry(log, 2, 80_000), compacted(log, 1)];
    append(&mut opened.log, &ops).unwrap();
    let path = segments(&fs)[0].clone();
    let space = Some(fs.content(&path).len() + 40_000);
    fs.set_faults(Faults { space, ..Faults::default() });
    assert_eq!(all_entries(&open(&fs, &options).unwrap(), log).len(), 1);
    assert!(segments(&fs).contains(&path));
    fs.set_faults(Faults::default());
    open(&fs, &options).unwrap();
    assert!(!segments(&fs).contains(&path), "the checkpoint was due");
}
