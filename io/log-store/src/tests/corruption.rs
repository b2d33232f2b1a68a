//! Corruption tests. One corrupt block costs at most the data of some entries. Any greater loss must
//! be reported, never silently dropped, and no file contents may cause a panic.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_raft::ids::{ClusterId, LogId, Term};
use quorate_raft::storage::{Recovered, StorageOp, Window};
use quorate_raft::{Entry, Index, Payload, Snapshot};

use super::model::{HistoryStep, batches, history, materialize};
use super::sim_fs::{Faults, SimFs};
use super::{Opened, StoreError, append, entries_op, find_run, log_dir, open, segments, small};
use crate::Loss;
use crate::directory::open_log;
use crate::frame::{FrameHeader, SegmentHeader, encode_frame};
use crate::log::read_only;
use quorate_system::test_rng::TestRng;

/// Writes a history across several segments and either closes the store cleanly or leaves it as
/// after a kill. Returns the file system and its state.
fn write_history(history: &[Vec<HistoryStep>], close: bool) -> (SimFs, Recovered) {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    let (ops, states) = materialize(&opened.recovered, history);
    for (i, batch) in ops.iter().enumerate() {
        if i == history.len() / 2 {
            opened = open(&fs, &small()).unwrap();
        }
        append(&mut opened.log, batch).unwrap();
    }
    if close {
        opened.log.sync_trailer().unwrap();
    }
    (fs, states[states.len() - 1].clone())
}

#[derive(Default, Debug)]
struct Outcomes {
    harmless: u64,
    entries_lost: u64,
    /// The logs are damaged, or the open fails.
    reported: u64,
}

impl Outcomes {
    /// Opens a tampered directory and checks that any loss is reported, both now and at the next
    /// start.
    fn check(&mut self, fs: &SimFs, written: &Recovered, context: &str) {
        let read = read_only(fs, &log_dir(), Window::UNLIMITED);
        let opened = match open(fs, &small()) {
            Ok(opened) => opened,
            Err(StoreError::IdentityUnreadable { .. } | StoreError::WrongLog { .. }) => {
                let fails_again = open(fs, &small()).is_err();
                assert!(fails_again, "{context}: the first open failed but the second succeeded");
                assert_eq!(written.identity.cluster, None, "{context}: a member has a spare");
                self.reported += 1;
                return;
            }
            Err(error) => panic!("{context}: {error}"),
        };
        let loaded = &opened.recovered;
        let read = read.expect(context).expect("there is a log");
        assert!(&read.0 == loaded, "{context}: read-only open gives a different state");
        assert_eq!(loaded.identity, written.identity, "{context}");
        let is_damaged = loaded.logs.get(&LogId::CONFIGURATION).is_some_and(|log| log.damaged);
        assert!(loaded == written || !opened.findings.is_empty(), "{context}: silent data loss");
        if loaded == written {
            self.harmless += 1;
        } else if is_damaged {
            self.reported += 1;
            assert!(loaded.logs.values().all(|log| log.damaged), "{context}");
        } else {
            self.entries_lost += 1;
            assert_only_entries_are_lost(loaded, written, context);
        }
        let mut log = opened.log;
        let rewrite = StorageOp::Identity(loaded.identity.clone());
        append(&mut log, &[rewrite]).expect(context);
        drop(log);
        let reopened = open(fs, &small()).expect(context);
        assert!(
            &reopened.recovered == loaded,
            "{context}: the next start recovers a different state"
        );
        assert_eq!(reopened.findings.is_empty(), !is_damaged, "{context}: {:?}", reopened.findings);
    }

    fn assert_no_record_was_lost(&self) {
        assert!(self.harmless > 0 && self.entries_lost > 0 && self.reported == 0, "{self:?}");
    }
}

/// Asserts that repairing the lost entries, which must be data of shards, gives the written state.
fn assert_only_entries_are_lost(loaded: &Recovered, written: &Recovered, context: &str) {
    let mut repaired = loaded.clone();
    for (log, stored) in &loaded.logs {
        for placeholder in stored.entries.iter().filter(|e| stored.lost.contains(&e.index)) {
            let mut originals = written.logs[log].entries.iter();
            let entry = originals.find(|e| e.index == placeholder.index).expect(context).clone();
            assert_eq!(placeholder.term, entry.term, "{context}");
            let is_data = matches!(entry.payload, Payload::Data(_));
            assert!(is_data && *log != LogId::CONFIGURATION, "{context}");
            repaired.apply(&StorageOp::Repair { log: *log, entry });
        }
    }
    assert!(repaired == *written, "{context}: a loss was not reported");
}

#[test]
fn corrupt_byte_costs_at_most_the_data_of_an_entry() {
    let mut outcomes = Outcomes::default();
    for (close, seed) in [(true, 21), (false, 22), (true, 23), (false, 24)] {
        let (fs, written) = write_history(&history(seed, 24), close);
        for path in segments(&fs) {
            let content = fs.content(&path);
            // Headers and manifests are small, so they are sampled more densely than data.
            let is_filler = |offset: usize| [0, 0xAB, 0xCD].contains(&content[offset]);
            let step = |offset: usize| if is_filler(offset) { 509 } else { 7 };
            for offset in (0..content.len()).filter(|offset| offset % step(*offset) == 0) {
                let corrupted = fs.copy();
                corrupted.tamper(&path, |bytes| bytes[offset] ^= 0x10);
                let context = format!("byte {offset} of {}, closed: {close}", path.display());
                outcomes.check(&corrupted, &written, &context);
            }
        }
    }
    outcomes.assert_no_record_was_lost();
}

#[test]
fn lost_or_misplaced_block_costs_at_most_the_data_of_its_entries() {
    let (fs, written) = write_history(&history(31, 30), true);
    let mut outcomes = Outcomes::default();
    for path in segments(&fs) {
        let blocks = fs.content(&path).len() / 4096;
        for block in 0..blocks {
            let range = block * 4096..(block + 1) * 4096;
            let lost = fs.copy();
            lost.tamper(&path, |bytes| bytes[range.clone()].fill(0));
            outcomes.check(&lost, &written, &format!("block {block} of {path:?} zeroed"));
            let misplaced = fs.copy();
            misplaced.tamper(&path, |bytes| bytes.copy_within(range, (blocks / 2) * 4096));
            outcomes.check(&misplaced, &written, &format!("block {block} of {path:?} copied"));
        }
    }
    outcomes.assert_no_record_was_lost();
}

#[test]
fn lost_run_of_blocks_is_harmless_or_reported() {
    let (fs, written) = write_history(&history(31, 30), true);
    let (newest, trailer) = position_of_trailer(&fs);
    let mut outcomes = Outcomes::default();
    for path in segments(&fs) {
        // Losing the last frames together with the trailer is undetectable, unless the file becomes
        // shorter than its initial size.
        let end = if path == newest { trailer } else { fs.content(&path).len() };
        for start in (0..end).step_by(4096) {
            let lost = fs.copy();
            lost.tamper(&path, |bytes| bytes[start..end.min(start + 3 * 4096)].fill(0));
            outcomes.check(&lost, &written, &format!("{path:?} zeroed from {start}"));
            if path != newest || start <= 8192 {
                let cut = fs.copy();
                cut.tamper(&path, |bytes| bytes.truncate(start));
                outcomes.check(&cut, &written, &format!("{path:?} cut at {start}"));
            }
        }
    }
    assert!(outcomes.reported > 0, "{outcomes:?}");
}

#[test]
fn missing_or_substituted_segment_is_reported() {
    // Find a history with retained segments and with gaps left by reclaimed ones.
    let interesting = |fs: &SimFs| {
        let paths = segments(fs);
        let numbers: Vec<u64> = paths.iter().map(|path| segment_number(path)).collect();
        paths.len() >= 4 && numbers.windows(2).any(|pair| pair[1] > pair[0] + 1)
    };
    let mut runs = (41..200).map(|seed| write_history(&history(seed, 60), true));
    let (fs, written) = runs.find(|(fs, _)| interesting(fs)).expect("a suitable history");
    let paths = segments(&fs);
    let mut outcomes = Outcomes::default();
    for path in &paths {
        let missing = fs.copy();
        missing.force_remove(path);
        outcomes.check(&missing, &written, &format!("{path:?} is missing"));
        for other in paths.iter().filter(|other| *other != path) {
            let exchanged = fs.copy();
            let content = fs.content(other);
            exchanged.tamper(path, |bytes| bytes.clone_from(&content));
            outcomes.check(&exchanged, &written, &format!("{path:?} holds {other:?}"));
        }
    }
    assert_eq!(outcomes.harmless, 0, "{outcomes:?}");
}

#[test]
fn rolled_back_segment_is_reported() {
    // Restoring an older version of a segment removes its last frames. This looks like a torn write
    // unless a trailer or a later segment proves otherwise.
    let (fs, written) = write_history(&history(51, 40), true);
    let mut outcomes = Outcomes::default();
    let paths = segments(&fs);
    for path in &paths[..paths.len() - 1] {
        let content = fs.content(path);
        let mut blocks = (0..content.len()).step_by(4096).rev();
        let is_frame = |offset: &usize| content[*offset..].starts_with(b"QFR1");
        let last = blocks.by_ref().filter(is_frame).nth(1).expect("the last but one");
        let early = fs.copy();
        early.tamper(path, |bytes| bytes[last..].fill(0));
        outcomes.check(&early, &written, &format!("{path:?} ends early"));
    }
    assert!(outcomes.harmless == 0 && outcomes.reported > 0, "{outcomes:?}");
}

fn segment_number(path: &Path) -> u64 {
    let name = path.file_stem().and_then(|name| name.to_str()).expect("a segment's name");
    u64::from_str_radix(name, 16).expect("hexadecimal")
}

fn entry(log: u64, index: u64, fill: u8) -> Vec<StorageOp> {
    vec![entries_op(log, index..=index, fill, 100)]
}

/// Finds the run of `fill` bytes, which must occur in only one frame.
fn position_of(fs: &SimFs, fill: u8) -> (PathBuf, usize) {
    let run = |path: PathBuf| find_run(&fs.content(&path), fill).map(|offset| (path, offset));
    segments(fs).into_iter().find_map(run).expect("the run exists")
}

fn three_entries(close: bool) -> SimFs {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &entry(1, 1, 0x51)).unwrap();
    append(&mut opened.log, &entry(2, 1, 0x52)).unwrap();
    append(&mut opened.log, &entry(1, 2, 0x53)).unwrap();
    if close {
        opened.log.sync_trailer().unwrap();
    }
    fs
}

fn corrupt_entry(fs: &SimFs, fill: u8) {
    let (path, offset) = position_of(fs, fill);
    fs.tamper(&path, |bytes| bytes[offset + 30] = 0);
}

/// Zeroes the block with the run of `fill` bytes and the next one, which holds its mirror.
fn destroy_record(fs: &SimFs, fill: u8) -> PathBuf {
    let (path, offset) = position_of(fs, fill);
    fs.tamper(&path, |bytes| bytes[offset / 4096 * 4096..][..8192].fill(0));
    path
}

/// Like [`three_entries`], for a member of a cluster, and with a fourth entry.
fn member_with_entries() -> (SimFs, Recovered) {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    opened.recovered.identity.cluster = Some(ClusterId(5));
    append(&mut opened.log, &[StorageOp::Identity(opened.recovered.identity.clone())]).unwrap();
    for (log, index, fill) in [(1, 1, 0x51), (2, 1, 0x52), (1, 2, 0x53), (1, 3, 0x54)] {
        append(&mut opened.log, &entry(log, index, fill)).unwrap();
    }
    (fs, opened.recovered)
}

fn lost(opened: &Opened, log: u64) -> Vec<u64> {
    let stored = &opened.recovered.logs[&LogId(log)];
    assert!(!stored.damaged, "{:?}", opened.findings);
    stored.lost.iter().map(|index| index.0).collect()
}

#[test]
fn lost_entry_keeps_its_place_until_it_is_repaired() {
    let fs = three_entries(false);
    corrupt_entry(&fs, 0x51);
    let opened = open(&fs, &small()).unwrap();
    let losses: Vec<&Loss> = opened.findings.iter().map(|finding| &finding.loss).collect();
    assert_eq!(losses, [&Loss::Entries(vec![(LogId(1), Index(1))])]);
    let mut opened = open(&fs, &small()).unwrap();
    assert_eq!(opened.findings, [], "the corruption is reported once");
    assert_eq!((lost(&opened, 1), lost(&opened, 2)), (vec![1], vec![]));
    let intact = open(&three_entries(true), &small()).unwrap().recovered.logs;
    let entry = intact[&LogId(1)].entries[0].clone();
    append(&mut opened.log, &[StorageOp::Repair { log: LogId(1), entry }]).unwrap();
    assert_eq!(open(&fs, &small()).unwrap().recovered.logs, intact);
}

#[test]
fn corrupt_segment_stays_in_use_if_there_is_no_space_to_rewrite_it() {
    let fs = SimFs::new();
    let options = super::Options { segment_bytes: 1 << 20, ..small() };
    let mut log = open(&fs, &options).unwrap().log;
    append(&mut log, &entry(1, 1, 0x51)).unwrap();
    append(&mut log, &[entries_op(1, 2..=2, 0x52, 200_000)]).unwrap();
    corrupt_entry(&fs, 0x51);
    let path = segments(&fs)[0].clone();
    let space = Some(fs.content(&path).len() + 100_000);
    fs.set_faults(Faults { space, ..Faults::default() });
    assert_eq!(lost(&open(&fs, &options).unwrap(), 1), [1]);
    assert!(segments(&fs).contains(&path));
}

#[test]
fn corrupt_last_frame_is_torn_only_without_its_trailer() {
    for is_with_trailer in [false, true] {
        let fs = three_entries(false);
        corrupt_entry(&fs, 0x53);
        if !is_with_trailer {
            let (path, trailer) = position_of_trailer(&fs);
            fs.tamper(&path, |bytes| bytes[trailer..].fill(0));
        }
        let opened = open(&fs, &small()).unwrap();
        assert_eq!(opened.findings.len(), usize::from(is_with_trailer));
        assert_eq!(lost(&opened, 1), Vec::from_iter(is_with_trailer.then_some(2)));
        assert_eq!(
            opened.recovered.logs[&LogId(1)].entries.len(),
            1 + usize::from(is_with_trailer)
        );
    }
}

#[test]
fn read_error_is_never_a_torn_write() {
    let fs = three_entries(false);
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &[entries_op(1, 3..=3, 0x54, 13_000)]).unwrap();
    drop(opened);
    let (path, trailer) = position_of_trailer(&fs);
    fs.tamper(&path, |bytes| bytes[trailer..].fill(0));
    fs.add_bad_sector(&path, position_of(&fs, 0x54).1 + 6000);
    for _ in 0..2 {
        assert_eq!(lost(&open(&fs, &small()).unwrap(), 1), [3]);
    }
}

#[test]
fn transient_read_error_is_not_damage() {
    let intact = open(&three_entries(true), &small()).unwrap().recovered.logs;
    // The segment header, a frame header, and the end of the segment.
    for offset in [0, 8192, 16 << 10] {
        let fs = three_entries(true);
        for path in segments(&fs) {
            let last = fs.content(&path).len() - 1;
            fs.add_transient_bad_sector(&path, offset.min(last), 3);
        }
        let loaded = open(&fs, &small()).expect("the error is transient");
        assert_eq!(loaded.findings, []);
        assert_eq!(loaded.recovered.logs, intact);
    }
}

#[test]
fn segment_with_read_errors_is_quarantined_until_the_next_start() {
    let fs = three_entries(true);
    let (path, offset) = position_of(&fs, 0x52);
    let content = fs.content(&path);
    fs.add_bad_sector(&path, offset);
    let quarantined = path.with_extension("seg.unread");
    assert_eq!(lost(&open(&fs, &small()).unwrap(), 2), [1]);
    assert!(!segments(&fs).contains(&path), "no checkpoint was written");
    assert_eq!(fs.content(&quarantined), content);
    assert_eq!(lost(&open(&fs, &small()).unwrap(), 2), [1]);
    assert!(!fs.names(&log_dir()).iter().any(|name| quarantined.ends_with(name)));
}

#[test]
fn bad_sector_costs_at_most_the_data_of_its_entries() {
    let (fs, written) = write_history(&history(33, 30), true);
    let trailer = position_of_trailer(&fs);
    let mut outcomes = Outcomes::default();
    for path in segments(&fs) {
        for offset in (0..fs.content(&path).len()).step_by(4096) {
            let bad = fs.copy();
            bad.add_bad_sector(&path, offset + 600);
            let context = format!("{path:?} cannot be read at {offset}");
            // The block of the last trailer might have held one more frame.
            match (path.clone(), offset) == trailer {
                true => Outcomes::default().check(&bad, &written, &context),
                false => outcomes.check(&bad, &written, &context),
            }
        }
    }
    outcomes.assert_no_record_was_lost();
}

#[test]
fn lost_manifest_and_mirror_damage_all_logs_until_the_loss_is_accepted() {
    let (fs, _) = member_with_entries();
    let path = destroy_record(&fs, 0x52);
    let mut opened = open(&fs, &small()).unwrap();
    assert_eq!(opened.findings[0].loss, Loss::Records);
    let mut max_segments = 0;
    for index in 1..200 {
        let short_lived = [entry(3, 1, 3), vec![StorageOp::DropLog { log: LogId(3) }]].concat();
        append(&mut opened.log, &short_lived).unwrap();
        append(&mut opened.log, &entry(7, index, 1)).unwrap();
        max_segments = max_segments.max(segments(&fs).len());
        if index % 40 == 0 {
            opened = open(&fs, &small()).unwrap();
            let damaged = opened.recovered.logs.iter().filter(|(_, stored)| stored.damaged);
            assert_eq!(damaged.map(|(log, _)| log.0).collect::<Vec<_>>(), [0, 1, 7]);
            assert_eq!(opened.findings.len(), 1, "{:?}", opened.findings);
        }
    }
    assert!(!segments(&fs).contains(&path), "the corrupt segment was not reclaimed");
    assert!(max_segments < 20, "{max_segments} segments");
}

#[test]
fn accepted_loss_is_not_reported_again() {
    let (fs, _) = member_with_entries();
    destroy_record(&fs, 0x52);
    let mut opened = open(&fs, &small()).unwrap();
    let identity = StorageOp::Identity(opened.recovered.identity.clone());
    let ops = [identity, StorageOp::DropLog { log: LogId(1) }, StorageOp::AcceptLoss];
    append(&mut opened.log, &ops).unwrap();
    assert!(open(&fs, &small()).unwrap().recovered.logs.is_empty());
    let opened = open(&fs, &small()).unwrap();
    assert!(opened.recovered.logs.is_empty() && opened.findings.is_empty());
}

#[test]
fn member_knows_its_identity_even_if_no_segment_is_readable() {
    let (fs, written) = member_with_entries();
    segments(&fs).iter().for_each(|path| fs.tamper(path, |bytes| bytes.fill(0x33)));
    for _ in 0..2 {
        let loaded = open(&fs, &small()).unwrap().recovered;
        assert_eq!(loaded.identity, written.identity);
        assert!(loaded.logs[&LogId::CONFIGURATION].damaged);
    }
}

#[test]
fn record_from_a_newer_release_fails_the_open_without_changes() {
    let fs = three_entries(false);
    // Replace the trailer with a frame whose only change is of an unknown variant.
    let (path, trailer) = position_of_trailer(&fs);
    fs.tamper(&path, |bytes| {
        let position = SegmentHeader::decode(bytes).unwrap().position(trailer as u64, 4);
        let mut frame = Vec::new();
        encode_frame(&mut frame, position, [&[], &[1, 99], &[]]);
        bytes[trailer..][..4096].copy_from_slice(&frame);
    });
    let before = segments(&fs);
    let error = open(&fs, &small()).err().expect("the record is unknown");
    assert!(matches!(error, StoreError::NewerRelease { .. }), "{error}");
    assert_eq!(segments(&fs), before);
}

#[test]
fn initial_frame_of_a_segment_is_never_treated_as_torn() {
    let fs = three_entries(false);
    let remove_trailer = || {
        let (path, trailer) = position_of_trailer(&fs);
        fs.tamper(&path, |bytes| bytes[trailer..].fill(0));
    };
    // Opening rewrites the unproven last frame into a new segment.
    remove_trailer();
    drop(open(&fs, &small()).unwrap());
    remove_trailer();
    let newest = segments(&fs).pop().expect("at least one segment");
    let offset = find_run(&fs.content(&newest), 0x53).expect("the frame was rewritten");
    fs.tamper(&newest, |bytes| bytes[offset] = 0);
    assert_eq!(lost(&open(&fs, &small()).unwrap(), 1), [2]);
}

#[test]
fn segment_from_a_cloned_directory_is_reported() {
    let fs = three_entries(true);
    let clone = fs.copy();
    for (fs, fill) in [(&fs, 0x61), (&clone, 0x62)] {
        for index in 3..5 {
            let mut opened = open(fs, &small()).unwrap();
            append(&mut opened.log, &entry(1, index, fill)).unwrap();
            opened.log.sync_trailer().unwrap();
        }
    }
    let paths = segments(&fs);
    assert_eq!(paths, segments(&clone));
    for path in &paths[1..] {
        let mixed = fs.copy();
        mixed.tamper(path, |bytes| *bytes = clone.content(path));
        match open(&mixed, &small()) {
            Err(StoreError::IdentityUnreadable { .. }) => {}
            Err(error) => panic!("{error}"),
            Ok(loaded) => assert!(loaded.recovered.logs[&LogId(1)].damaged, "{path:?}"),
        }
    }
}

#[test]
fn unreadable_identity_fails_the_open_without_changes() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    let mut identity = opened.recovered.identity.clone();
    identity.name = Some("\u{71}".repeat(64));
    append(&mut opened.log, &[StorageOp::Identity(identity)]).unwrap();
    append(&mut opened.log, &entry(1, 1, 0x51)).unwrap();
    destroy_record(&fs, 0x71);
    let before = fs.counts();
    let error = open(&fs, &small()).err().expect("the newest identity is lost");
    assert!(matches!(error, StoreError::IdentityUnreadable { .. }), "{error}");
    assert!(error.to_string().contains("if you can"), "{error}");
    assert_eq!(fs.counts(), before);
}

#[test]
fn log_of_another_node_is_rejected() {
    let (one, other) = (three_entries(true), three_entries(true));
    let path = segments(&one)[0].clone();
    let content = other.content(&path);
    one.tamper(&path, |bytes| bytes.clone_from(&content));
    let error = open(&one, &small()).err().expect("FORMAT names another node");
    assert!(matches!(error, StoreError::WrongLog { found: Some(_), .. }), "{error}");
    one.force_remove(&log_dir());
    let error =
        open(&one, &small()).err().expect("a missing log must not be treated as a new node");
    assert!(matches!(error, StoreError::WrongLog { found: None, .. }), "{error}");
}

#[test]
fn directory_that_has_not_joined_under_the_first_release_opens() {
    let fs = three_entries(true);
    let node = open(&fs, &small()).unwrap().recovered.identity.node;
    let format = format!("quorate cluster version 29\nnode {node}\n");
    fs.tamper(Path::new("/data/FORMAT"), |bytes| *bytes = format.clone().into_bytes());
    assert_eq!(open(&fs, &small()).unwrap().recovered.identity.node, node);
}

#[test]
fn newer_format_is_rejected() {
    let fs = three_entries(true);
    fs.tamper(Path::new("/data/FORMAT"), |it| {
        *it = b"quorate cluster version 99\nnode x\n".to_vec()
    });
    let message = open(&fs, &small()).err().expect("version 99").to_string();
    assert!(message.contains("a newer release that supports version 99"), "{message}");
}

#[test]
fn log_copy_inside_an_entry_is_not_mistaken_for_frames() {
    // The last frame is torn, and its payload contains blocks that are valid frames elsewhere.
    let fs = three_entries(false);
    let copied = fs.content(&segments(&fs)[0]);
    let mut opened = open(&fs, &small()).unwrap();
    let mut aligned = 0;
    for shift in 0..16 {
        let data = [vec![0; 4096 - 96 + shift], copied.clone()].concat();
        let payload = Payload::Data(Bytes::from(data));
        let entry = Entry { index: Index(1), term: Term(1), payload };
        let op = StorageOp::Append { log: LogId(9), entries: vec![entry] };
        append(&mut opened.log, &[op]).unwrap();
        let torn = fs.copy();
        let (path, offset) = position_of_last_frame(&torn);
        let (_, trailer) = position_of_trailer(&torn);
        let tail = &torn.content(&path)[offset..];
        aligned += tail.chunks(4096).filter(|block| block.starts_with(b"QRTSEG")).count();
        torn.tamper(&path, |bytes| {
            bytes[offset + 80] ^= 1;
            bytes[trailer..].fill(0);
        });
        assert_eq!(open(&torn, &small()).unwrap().findings, []);
    }
    assert!(aligned > 0, "no embedded copy was block-aligned");
}

/// Entry 3 of a log is truncated, rewritten and then lost. A checkpoint removes the segment with
/// the lost version but, for another log's sake, retains the segment with the first version.
#[test]
fn truncated_entry_does_not_fill_a_gap() {
    let fs = SimFs::new();
    let entry = |log, index| entries_op(log, index..=index, 0xAB, 4000);
    let mut opened = open(&fs, &small()).unwrap();
    let first: Vec<StorageOp> = (1..4).flat_map(|n| [entry(1, n), entry(2, n)]).collect();
    append(&mut opened.log, &first).unwrap();
    opened.log.sync_trailer().unwrap();
    let mut log = open(&fs, &small()).unwrap().log;
    append(&mut log, &[StorageOp::Truncate { log: LogId(1), from: Index(3) }]).unwrap();
    let (path, start) = position_of_last_frame(&fs);
    append(&mut log, &[entry(1, 3)]).unwrap();
    append(&mut log, &[entry(3, 1)]).unwrap();
    let (_, end) = position_of_last_frame(&fs);
    let identity = opened.recovered.identity.clone();
    append(&mut log, &[StorageOp::Identity(identity)]).unwrap();
    append(&mut log, &[entry(1, 4)]).unwrap();
    log.sync_trailer().unwrap();
    drop(log);
    fs.tamper(&path, |bytes| bytes[start + 4096..end + 4096].fill(0));
    let entries = |opened: &Opened| -> Vec<u64> {
        let stored = &opened.recovered.logs[&LogId(1)];
        assert!(stored.damaged, "the loss is reported");
        stored.entries.iter().map(|entry| entry.index.0).collect()
    };
    let options = super::Options { checkpoint_bytes_min: 0, ..small() };
    assert_eq!(entries(&open(&fs, &options).unwrap()), [1, 2]);
    assert!(!segments(&fs).contains(&path), "no checkpoint was written");
    assert_eq!(entries(&open(&fs, &options).unwrap()), [1, 2]);
}

#[test]
fn identity_in_a_truncated_segment_is_not_trusted() {
    let options = super::Options { allocation_bytes: 24 << 10, ..small() };
    let fs = SimFs::new();
    let mut opened = open(&fs, &options).unwrap();
    let mut identity = opened.recovered.identity.clone();
    for name in ["first", "second"] {
        identity.name = Some(name.to_owned());
        append(&mut opened.log, &[StorageOp::Identity(identity.clone())]).unwrap();
    }
    drop(opened);
    let path = segments(&fs).pop().expect("at least one segment");
    fs.tamper(&path, |bytes| bytes.truncate(16 << 10));
    assert!(matches!(open(&fs, &options), Err(StoreError::IdentityUnreadable { .. })));
}

#[test]
fn checkpoint_restates_a_snapshot_that_was_corrupted_meanwhile() {
    let fs = SimFs::new();
    let options = super::Options { checkpoint_bytes_min: 0, ..small() };
    let mut log = open(&fs, &options).unwrap().log;
    let data = Bytes::from(vec![0x61; 100]);
    let snapshot = Snapshot { index: Index(1), term: Term(1), data, ..Snapshot::default() };
    let op = StorageOp::Snapshot { log: LogId(1), snapshot: snapshot.clone(), reset: true };
    append(&mut log, &[op]).unwrap();
    destroy_record(&fs, 0x61);
    for index in 1..60 {
        append(&mut log, &entry(2, index, 0x52)).expect("appends continue");
    }
    let opened = open(&fs, &options).unwrap();
    assert_eq!(opened.findings, []);
    assert_eq!(opened.recovered.logs[&LogId(1)].snapshot, snapshot);
}

#[test]
fn missing_successor_trailer_is_written_at_the_next_start() {
    let fs = SimFs::new();
    let mut log = open(&fs, &small()).unwrap().log;
    append(&mut log, &entry(1, 1, 0x51)).unwrap();
    log.sync_trailer().unwrap();
    let first = segments(&fs).pop().expect("at least one segment");
    drop(open(&fs, &small()).unwrap());
    // Simulate a crash just before the trailer was written.
    let trailer =
        fs.content(&first).windows(4).rposition(|w| w == b"QFR1").expect("the trailer exists");
    fs.tamper(&first, |bytes| bytes[trailer..trailer + 4096].fill(0));
    drop(open(&fs, &small()).unwrap());
    for path in segments(&fs).iter().skip_while(|path| **path != first).skip(1) {
        fs.force_remove(path);
    }
    let loaded = open(&fs, &small());
    assert!(loaded.is_err() || loaded.is_ok_and(|loaded| !loaded.findings.is_empty()), "silent");
}

#[test]
fn bad_sector_affects_only_the_entries_on_it() {
    let fs = SimFs::new();
    let mut log = open(&fs, &small()).unwrap().log;
    let ops = [1, 2, 3, 4].map(|n| entries_op(1, n.into()..=n.into(), 0x60_u8 + n, 5000));
    append(&mut log, &ops).unwrap();
    let (path, n) = position_of(&fs, 0x63);
    fs.add_bad_sector(&path, n + 2500);
    let reader = crate::Reader { shared: log.shared() };
    let read = |from| reader.read(LogId(1), Index(from)..Index(9), usize::MAX);
    let indexes: Vec<u64> = read(1).unwrap().iter().map(|entry| entry.index.0).collect();
    assert_eq!(indexes, [1, 2]);
    assert!(matches!(read(3), Err(StoreError::EntryUnreadable { index: 3, .. })));
    assert_eq!(read(4).unwrap().len(), 1);
}

/// The newest segment, and the offsets of its frames and its trailer, last first.
fn last_frames(fs: &SimFs) -> (PathBuf, Vec<usize>) {
    let path = segments(fs).pop().expect("at least one segment");
    let content = fs.content(&path);
    let header = SegmentHeader::decode(&content).expect("an intact header");
    let is_frame =
        |offset: &usize| FrameHeader::decode(&header, &content, *offset as u64).is_some();
    (path, (0..content.len()).step_by(4096).rev().filter(is_frame).collect())
}

fn position_of_last_frame(fs: &SimFs) -> (PathBuf, usize) {
    let (path, offsets) = last_frames(fs);
    (path, offsets[1])
}

/// Finds the trailer at the end of the newest segment. All frames before it are proven.
fn position_of_trailer(fs: &SimFs) -> (PathBuf, usize) {
    let (path, offsets) = last_frames(fs);
    (path, offsets[0])
}

/// Corrupts `corruptions` random places in the segments of `history`, in each of 20 rounds.
fn check_random_corruption(history: &[Vec<HistoryStep>], seed: u64, corruptions: usize) {
    let (fs, written) = write_history(history, true);
    let (newest, trailer) = position_of_trailer(&fs);
    let paths = segments(&fs);
    let mut rng = TestRng(seed);
    let mut outcomes = Outcomes::default();
    for _ in 0..20 {
        let corrupted = fs.copy();
        let mut context = String::new();
        for _ in 0..corruptions {
            let path = &paths[rng.below(paths.len())];
            corrupted.tamper(path, |bytes| {
                let bound = if *path == newest { trailer } else { bytes.len() };
                let offset = rng.below(bound);
                let end = (offset + 1 + rng.below(64)).min(bound);
                context += &format!("{path:?} {offset}..{end}; ");
                for byte in &mut bytes[offset..end] {
                    *byte ^= 1 << rng.below(8);
                }
            });
        }
        outcomes.check(&corrupted, &written, &context);
    }
}

/// The inputs with which the property below once failed. They are written out because a saved seed
/// would generate other inputs whenever the strategy changes.
#[test]
fn corruption_of_known_hard_histories_is_harmless_or_reported() {
    use HistoryStep::*;
    let cases = [
        (
            vec![
                vec![Append { log: 2, back: 0, count: 2, bytes: 4097 }],
                vec![
                    Snapshot { log: 0, back: 0, reset: true, bytes: 1242 },
                    Append { log: 0, back: 0, count: 2, bytes: 4954 },
                ],
                vec![Identity(0)],
                vec![Append { log: 2, back: 0, count: 1, bytes: 0 }],
                vec![Snapshot { log: 2, back: 0, reset: false, bytes: 0 }],
                vec![Copy(0, 1)],
            ],
            0,
            1,
        ),
        (
            vec![
                vec![Append { log: 0, back: 0, count: 2, bytes: 4112 }],
                vec![Append { log: 2, back: 0, count: 2, bytes: 1457 }],
                vec![Identity(0)],
                vec![DropLog(2)],
                vec![
                    Append { log: 1, back: 0, count: 3, bytes: 5047 },
                    Snapshot { log: 1, back: 0, reset: false, bytes: 1106 },
                ],
                vec![Identity(0)],
            ],
            20_458_230_399_637_133,
            3,
        ),
        (
            vec![
                vec![Truncate { log: 0, back: 0 }],
                vec![Snapshot { log: 1, back: 0, reset: false, bytes: 0 }],
                vec![Snapshot { log: 0, back: 0, reset: false, bytes: 1156 }, DropLog(1)],
                vec![Identity(0)],
                vec![
                    Append { log: 0, back: 0, count: 2, bytes: 4812 },
                    Append { log: 1, back: 0, count: 2, bytes: 2807 },
                ],
            ],
            5_303_171_246_765_634_325,
            1,
        ),
        (
            vec![
                vec![
                    Append { log: 2, back: 0, count: 3, bytes: 4064 },
                    Append { log: 1, back: 0, count: 3, bytes: 4072 },
                ],
                vec![Snapshot { log: 1, back: 2, reset: true, bytes: 0 }],
                vec![Append { log: 1, back: 0, count: 1, bytes: 1587 }],
                vec![Append { log: 1, back: 0, count: 1, bytes: 0 }],
                vec![Identity(0)],
            ],
            1_583_058_591_488_844_662,
            3,
        ),
        (
            vec![
                vec![Identity(0)],
                vec![Identity(0)],
                vec![Snapshot { log: 2, back: 0, reset: false, bytes: 0 }],
                vec![Append { log: 1, back: 0, count: 2, bytes: 2547 }],
                vec![
                    Append { log: 0, back: 0, count: 2, bytes: 2332 },
                    Append { log: 0, back: 0, count: 3, bytes: 3632 },
                ],
                vec![DropLog(2)],
                vec![
                    Append { log: 0, back: 0, count: 1, bytes: 4652 },
                    Append { log: 2, back: 0, count: 1, bytes: 2482 },
                ],
            ],
            0,
            1,
        ),
    ];
    for (history, seed, corruptions) in cases {
        check_random_corruption(&history, seed, corruptions);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn random_corruption_is_harmless_or_reported(
        history in batches(),
        seed in any::<u64>(),
        corruptions in 1..6usize,
    ) {
        check_random_corruption(&history, seed, corruptions);
    }

    #[test]
    fn arbitrary_files_never_panic(
        content in prop::collection::vec(any::<u8>(), 0..20_000),
        keep in 0..20_000usize,
        victim in any::<prop::sample::Index>(),
    ) {
        let (fs, _) = write_history(&history(61, 12), true);
        let paths = segments(&fs);
        fs.tamper(victim.get(paths.as_slice()).as_path(), |bytes| {
            bytes.truncate(keep.min(bytes.len()));
            bytes.extend_from_slice(&content);
        });
        if let Ok((_, findings)) = open_log(Arc::new(fs.clone()), Path::new("/data"), small()) {
            prop_assert!(findings.iter().all(|finding| !finding.to_string().is_empty()));
        }
    }
}
