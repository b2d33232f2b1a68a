//! Corruption tests. Durable data that is corrupted, removed or substituted must be reported, never
//! silently dropped, and no file contents may cause a panic.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_core::raft::{Entry, Index, Payload, Snapshot};
use quorate_core::{Incarnation, LogId, NodeId, Recovered, StorageOp, Term, Window};

use super::model::{HistoryStep, batches, history, materialize};
use super::sim_fs::SimFs;
use super::{Opened, StoreError, append, entries_op, find_run, log_dir, open, segments, small};
use crate::log_store::directory::open_log;
use crate::log_store::item::Batch;
use crate::log_store::log::read_only;
use crate::test_util::TestRng;

/// Writes a history across several segments and either closes the store cleanly or leaves it as
/// after a crash. Returns the file system and the states that recovery may yield without
/// corruption.
fn write_history(history: &[Vec<HistoryStep>], close: bool) -> (SimFs, Vec<Recovered>) {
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
        opened.log.seal(true).unwrap();
        return (fs, states[states.len() - 1..].to_vec());
    }
    (fs, states[states.len() - 2..].to_vec())
}

#[derive(Default, Debug)]
struct Outcomes {
    harmless: u64,
    reported: u64,
    open_errors: u64,
}

impl Outcomes {
    fn assert_all_occurred(&self) {
        assert!(self.harmless > 0 && self.reported > 0 && self.open_errors > 0, "{self:?}");
    }

    /// Opens a tampered directory and checks that any loss is reported, both now and at the next
    /// start.
    fn check(&mut self, fs: &SimFs, allowed: &[Recovered], context: &str) {
        let read = read_only(fs, &log_dir(), Window::UNLIMITED);
        let opened = match open(fs, &small()) {
            Ok(opened) => opened,
            Err(StoreError::IdentityUnreadable { .. } | StoreError::WrongLog { .. }) => {
                let fails_again = open(fs, &small()).is_err();
                assert!(fails_again, "{context}: the first open failed but the second succeeded");
                self.open_errors += 1;
                return;
            }
            Err(error) => panic!("{context}: {error}"),
        };
        let loaded = &opened.recovered;
        let read = read.expect(context).expect("there is a log");
        assert!(&read.0 == loaded, "{context}: read-only open gives a different state");
        if allowed.contains(loaded) {
            self.harmless += 1;
        } else {
            self.reported += 1;
            assert!(!opened.findings.is_empty(), "{context}: silent data loss");
            assert_reported(&opened, allowed, context);
        }
        // The corruption is reported again, even after further writes.
        let mut log = opened.log;
        let rewrite = StorageOp::Identity(loaded.identity.clone());
        append(&mut log, &[rewrite]).expect(context);
        drop(log);
        let reopened = open(fs, &small()).expect(context);
        assert!(
            &reopened.recovered == loaded,
            "{context}: the next start recovers a different state"
        );
    }
}

/// Asserts that every part of the state is either intact or reported as damaged. A log may be
/// missing entirely only if the affected logs are unknown, in which case the configuration log must
/// be damaged.
fn assert_reported(opened: &Opened, allowed: &[Recovered], context: &str) {
    let loaded = &opened.recovered;
    let damaged = |log: &LogId| loaded.logs.get(log).is_some_and(|stored| stored.damaged);
    let unknown = opened.findings.iter().any(|finding| finding.logs.is_none());
    assert!(
        !unknown || damaged(&LogId::CONFIGURATION),
        "{context}: affected logs are unknown but the configuration log is not damaged"
    );
    let is_reported = allowed.iter().any(|state| {
        let mut logs = state.logs.keys().chain(loaded.logs.keys());
        let same_logs = logs.all(|log| match loaded.logs.get(log) {
            Some(stored) => stored.damaged || state.logs.get(log) == Some(stored),
            None => unknown,
        });
        let same_peers =
            loaded.peer_incarnations == state.peer_incarnations || damaged(&LogId::CONFIGURATION);
        loaded.identity == state.identity && same_logs && same_peers
    });
    assert!(is_reported, "{context}: a loss was not reported");
}

#[test]
fn any_corrupt_byte_is_harmless_or_reported() {
    for (close, seed) in [(true, 21), (false, 22), (true, 23), (false, 24)] {
        let (fs, allowed) = write_history(&history(seed, 24), close);
        let mut outcomes = Outcomes::default();
        for path in segments(&fs) {
            for offset in (0..fs.content(&path).len()).step_by(61) {
                let corrupted = fs.copy();
                corrupted.tamper(&path, |bytes| bytes[offset] ^= 0x10);
                let context = format!("byte {offset} of {}, closed: {close}", path.display());
                outcomes.check(&corrupted, &allowed, &context);
            }
        }
        outcomes.assert_all_occurred();
    }
}

#[test]
fn lost_or_misplaced_block_is_harmless_or_reported() {
    let (fs, allowed) = write_history(&history(31, 30), true);
    let mut outcomes = Outcomes::default();
    for path in segments(&fs) {
        let blocks = fs.content(&path).len() / 4096;
        for block in 0..blocks {
            let range = block * 4096..(block + 1) * 4096;
            let lost = fs.copy();
            lost.tamper(&path, |bytes| bytes[range.clone()].fill(0));
            outcomes.check(&lost, &allowed, &format!("block {block} of {path:?} zeroed"));
            // Truncating the newest segment's tail and seal is undetectable, unless the file
            // becomes shorter than its initial size.
            if Some(&path) != segments(&fs).last() || range.start < 8192 {
                let cut = fs.copy();
                cut.tamper(&path, |bytes| bytes.truncate(range.start));
                outcomes.check(&cut, &allowed, &format!("{path:?} cut at block {block}"));
            }
            let misplaced = fs.copy();
            misplaced.tamper(&path, |bytes| bytes.copy_within(range, (blocks / 2) * 4096));
            outcomes.check(&misplaced, &allowed, &format!("block {block} of {path:?} copied"));
        }
    }
    assert!(outcomes.harmless > 0 && outcomes.reported > 0, "{outcomes:?}");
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
    let (fs, allowed) = runs.find(|(fs, _)| interesting(fs)).expect("a suitable history");
    let paths = segments(&fs);
    let mut outcomes = Outcomes::default();
    for path in &paths {
        let missing = fs.copy();
        missing.force_remove(path);
        outcomes.check(&missing, &allowed, &format!("{path:?} is missing"));
        for other in paths.iter().filter(|other| *other != path) {
            let exchanged = fs.copy();
            let content = fs.content(other);
            exchanged.tamper(path, |bytes| bytes.clone_from(&content));
            outcomes.check(&exchanged, &allowed, &format!("{path:?} holds {other:?}"));
        }
    }
    assert_eq!(outcomes.harmless, 0, "{outcomes:?}");
}

#[test]
fn rolled_back_segment_is_reported() {
    // Restoring an older version of a segment removes its last frames. This looks like a torn write
    // unless a seal or a later segment proves otherwise.
    let (fs, allowed) = write_history(&history(51, 40), true);
    let mut outcomes = Outcomes::default();
    let paths = segments(&fs);
    for path in &paths[..paths.len() - 1] {
        let content = fs.content(path);
        let mut blocks = (0..content.len()).step_by(4096).rev();
        let is_frame = |offset: &usize| content[*offset..].starts_with(b"QFR1");
        let last = blocks.by_ref().filter(is_frame).nth(1).expect("the last but one");
        let early = fs.copy();
        early.tamper(path, |bytes| bytes[last..].fill(0));
        outcomes.check(&early, &allowed, &format!("{path:?} ends early"));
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
        opened.log.seal(true).unwrap();
    }
    fs
}

fn corrupt_entry(fs: &SimFs, fill: u8) {
    let (path, offset) = position_of(fs, fill);
    fs.tamper(&path, |bytes| bytes[offset + 30] = 0);
}

#[test]
fn corrupt_payload_damages_only_the_logs_it_modified() {
    let fs = three_entries(false);
    corrupt_entry(&fs, 0x52);
    let loaded = open(&fs, &small()).expect("the identity is readable");
    assert_eq!(loaded.findings.len(), 1);
    assert_eq!(loaded.findings[0].logs, Some(vec![LogId(2)]));
    assert!(loaded.recovered.logs[&LogId(2)].damaged);
    assert!(!loaded.recovered.logs[&LogId(1)].damaged);
    assert_eq!(loaded.recovered.logs[&LogId(1)].entries.len(), 2);
}

#[test]
fn corrupt_last_frame_is_torn_without_a_seal_and_damage_with_one() {
    for close in [false, true] {
        let fs = three_entries(close);
        corrupt_entry(&fs, 0x53);
        let loaded = open(&fs, &small()).expect("the identity is readable");
        assert_eq!(loaded.findings.is_empty(), !close);
        assert_eq!(loaded.recovered.logs[&LogId(1)].damaged, close);
        assert_eq!(loaded.recovered.logs[&LogId(1)].entries.len(), 1);
    }
}

#[test]
fn read_error_is_damage_and_never_a_torn_write() {
    // Test a middle frame and the last frame, which has no proof of being synced.
    for (fill, log, intact_count) in [(0x52, 2, 2), (0x53, 1, 1)] {
        let fs = three_entries(false);
        let (path, offset) = position_of(&fs, fill);
        fs.add_bad_sector(&path, offset);
        for _ in 0..2 {
            // The frame's header is in the same block, so the affected state is unknown.
            let error =
                open(&fs, &small()).err().expect("the lost frame may have held the identity");
            let message = error.to_string();
            assert!(message.contains("disk read error"), "{message}");
        }
        // If the header is readable, the other logs remain usable.
        let fs = three_entries(false);
        let mut opened = open(&fs, &small()).unwrap();
        append(&mut opened.log, &[entries_op(log, 2..=2, 0x54, 9000)]).unwrap();
        drop(opened);
        let (path, offset) = position_of(&fs, 0x54);
        fs.add_bad_sector(&path, offset + 8000);
        for _ in 0..3 {
            let loaded = open(&fs, &small()).expect("the identity is readable");
            assert!(loaded.recovered.logs[&LogId(log)].damaged);
            let other = LogId(3 - log);
            assert!(!loaded.recovered.logs[&other].damaged);
            assert_eq!(loaded.recovered.logs[&other].entries.len(), intact_count);
            assert_eq!(loaded.findings[0].logs, Some(vec![LogId(log)]));
        }
    }
}

#[test]
fn transient_read_error_is_not_damage() {
    let intact = open(&three_entries(true), &small()).unwrap().recovered.logs;
    // The segment header, a frame header, and the end of the segment.
    for offset in [0, 4096, 16 << 10] {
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
fn segment_with_read_errors_is_quarantined_until_repaired() {
    let options = super::Options { checkpoint_bytes_min: 0, ..small() };
    let fs = three_entries(true);
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &[entries_op(2, 2..=2, 0x54, 9000)]).unwrap();
    opened.log.seal(true).unwrap();
    drop(opened);
    let (path, offset) = position_of(&fs, 0x54);
    let content = fs.content(&path);
    // Past the frame's header, so that the affected log is known.
    fs.add_bad_sector(&path, offset + 8000);
    let quarantined = path.with_extension("seg.unread");
    let is_quarantined = || fs.names(&log_dir()).iter().any(|name| quarantined.ends_with(name));
    for _ in 0..3 {
        let loaded = open(&fs, &options).expect("the identity is readable").recovered;
        assert!(loaded.logs[&LogId(2)].damaged && !loaded.logs[&LogId(1)].damaged);
        assert!(!segments(&fs).contains(&path), "no checkpoint was written");
        assert!(is_quarantined(), "the segment was removed instead of quarantined");
        assert_eq!(fs.content(&quarantined), content);
    }
    let mut opened = open(&fs, &options).unwrap();
    append(&mut opened.log, &[StorageOp::DropLog { log: LogId(2) }]).unwrap();
    assert!(is_quarantined(), "the quarantined segment was removed while the node ran");
    drop(open(&fs, &options).unwrap());
    assert!(!is_quarantined(), "the quarantined segment was not removed");
}

#[test]
fn bad_sector_anywhere_is_harmless_or_reported() {
    let (fs, allowed) = write_history(&history(33, 30), true);
    let mut outcomes = Outcomes::default();
    for path in segments(&fs) {
        for offset in (0..fs.content(&path).len()).step_by(4096) {
            let bad = fs.copy();
            bad.add_bad_sector(&path, offset + 600);
            outcomes.check(&bad, &allowed, &format!("{path:?} cannot be read at {offset}"));
        }
    }
    outcomes.assert_all_occurred();
}

#[test]
fn corrupt_frame_header_damages_all_logs_including_later_ones() {
    let fs = three_entries(false);
    let mut opened = open(&fs, &small()).unwrap();
    let newer = StorageOp::Identity(opened.recovered.identity.clone());
    append(&mut opened.log, &[newer]).unwrap();
    let (path, offset) = position_of(&fs, 0x52);
    // Corrupt the frame's header, which is at the start of its block.
    fs.tamper(&path, |bytes| bytes[offset / 4096 * 4096 + 50] ^= 1);
    let mut opened = open(&fs, &small()).expect("a later identity record exists");
    assert_eq!(opened.findings[0].logs, None);
    append(&mut opened.log, &entry(7, 1, 0x57)).unwrap();
    let loaded = open(&fs, &small()).expect("a later identity record exists").recovered;
    for log in [LogId::CONFIGURATION, LogId(1), LogId(7)] {
        assert!(loaded.logs[&log].damaged, "{log:?}");
    }
}

#[test]
fn record_from_a_newer_release_fails_the_open_without_changes() {
    let fs = three_entries(false);
    // Forge an item with an unknown variant.
    let mut opened = open(&fs, &small()).unwrap();
    let mut batch = Batch::encode(&entry(1, 3, 0x54)).expect("a valid batch");
    batch.bytes[8] = 9;
    let crc = crc32c::crc32c(&batch.bytes[8..]);
    batch.bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    opened.log.append(&batch).unwrap();
    drop(opened);
    let before = segments(&fs);
    let error = open(&fs, &small()).err().expect("the record is unknown");
    assert!(matches!(error, StoreError::NewerRelease { .. }), "{error}");
    assert_eq!(segments(&fs), before);
}

#[test]
fn initial_frame_of_a_segment_is_never_treated_as_torn() {
    // Opening rewrites the unproven last frame into a new segment, with no seal after it.
    let fs = three_entries(false);
    drop(open(&fs, &small()).unwrap());
    let newest = segments(&fs).pop().expect("at least one segment");
    let offset = find_run(&fs.content(&newest), 0x53).expect("the frame was rewritten");
    fs.tamper(&newest, |bytes| bytes[offset] = 0);
    let loaded = open(&fs, &small()).expect("the identity is readable").recovered;
    assert!(loaded.logs[&LogId(1)].damaged);
}

#[test]
fn segment_from_a_cloned_directory_is_reported() {
    let fs = three_entries(true);
    let clone = fs.copy();
    for (fs, fill) in [(&fs, 0x61), (&clone, 0x62)] {
        for index in 3..5 {
            let mut opened = open(fs, &small()).unwrap();
            append(&mut opened.log, &entry(1, index, fill)).unwrap();
            opened.log.seal(true).unwrap();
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
fn dropping_a_damaged_log_repairs_it() {
    let fs = three_entries(true);
    corrupt_entry(&fs, 0x52);
    let mut opened = open(&fs, &small()).expect("the identity is readable");
    let first = segments(&fs)[0].clone();
    for index in 3..60 {
        append(&mut opened.log, &entry(1, index, 1)).unwrap();
    }
    assert!(open(&fs.copy(), &small()).unwrap().recovered.logs[&LogId(2)].damaged);
    append(&mut opened.log, &[StorageOp::DropLog { log: LogId(2) }]).unwrap();
    assert!(!open(&fs, &small()).unwrap().recovered.logs.contains_key(&LogId(2)));
    let mut opened = open(&fs, &small()).unwrap();
    for index in 60..120 {
        append(&mut opened.log, &entry(1, index, 1)).unwrap();
    }
    assert!(!segments(&fs).contains(&first), "no checkpoint was made");
    let loaded = open(&fs, &small()).unwrap();
    assert_eq!(loaded.findings, []);
    assert_eq!(loaded.recovered.logs[&LogId(1)].entries.len(), 119);
}

#[test]
fn damage_is_reported_at_every_start_and_space_is_still_reclaimed() {
    let damaged = |loaded: &Recovered| -> Vec<u64> {
        loaded.logs.iter().filter(|(_, stored)| stored.damaged).map(|(log, _)| log.0).collect()
    };
    // If the frame's header is corrupt, all existing logs and the configuration log are damaged.
    // Otherwise only log 2 is.
    for (header, expected) in [(false, [2].as_slice()), (true, &[0, 1])] {
        let fs = three_entries(true);
        let mut opened = open(&fs, &small()).unwrap();
        let newer = StorageOp::Identity(opened.recovered.identity.clone());
        append(&mut opened.log, &[newer]).unwrap();
        drop(opened);
        let (path, offset) = position_of(&fs, 0x52);
        let offset = if header { offset / 4096 * 4096 + 50 } else { offset + 30 };
        fs.tamper(&path, |bytes| bytes[offset] ^= 1);
        let mut opened = open(&fs, &small()).expect("the identity is readable");
        let mut max_segments = 0;
        for index in 1..400 {
            let short_lived = [entry(3, 1, 3), vec![StorageOp::DropLog { log: LogId(3) }]].concat();
            append(&mut opened.log, &short_lived).unwrap();
            append(&mut opened.log, &entry(1, 2 + index, 1)).unwrap();
            max_segments = max_segments.max(segments(&fs).len());
            if index % 40 == 0 {
                opened = open(&fs, &small()).unwrap();
                assert_eq!(damaged(&opened.recovered), expected, "{index}");
                assert_eq!(opened.findings.len(), 1, "{:?}", opened.findings);
                assert_eq!(opened.findings[0].logs.is_none(), header);
            }
        }
        assert!(!segments(&fs).contains(&path), "the corrupt segment was not reclaimed");
        assert!(max_segments < 20, "{max_segments} segments");
        // An older release cannot decode the damage record and uses the logs listed in its frame
        // header. Simulate that by corrupting the payload.
        let (_, findings, _) = read_only(&fs, &log_dir(), Window::UNLIMITED).unwrap().unwrap();
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        fs.tamper(&finding.path, |bytes| {
            let payload = usize::try_from(finding.offset).expect("short") + 64;
            let last = bytes[payload..payload + 1200].iter_mut().rev().find(|b| **b != 0);
            *last.expect("the record is not empty") ^= 1;
        });
        let loaded = open(&fs, &small()).expect("the identity is readable").recovered;
        assert_eq!(damaged(&loaded), expected);
    }
}

#[test]
fn repaired_log_is_not_damaged_again_by_a_mostly_live_segment() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    append(&mut opened.log, &entry(2, 1, 0x52)).unwrap();
    let payload = Payload::Data(Bytes::from(vec![1; 15 << 10]));
    let big = Entry { index: Index(1), term: Term(1), payload };
    let op = StorageOp::Append { log: LogId(1), entries: vec![big.clone()] };
    append(&mut opened.log, &[op]).unwrap();
    opened.log.seal(true).unwrap();
    drop(opened);
    corrupt_entry(&fs, 0x52);
    let first = segments(&fs)[0].clone();
    let mut opened = open(&fs, &small()).expect("the identity is readable");
    assert!(opened.recovered.logs[&LogId(2)].damaged);
    append(&mut opened.log, &[StorageOp::DropLog { log: LogId(2) }]).unwrap();
    append(&mut opened.log, &entry(2, 1, 0x53)).unwrap();
    // Make the later segments worth a checkpoint, while the first stays full of log 1's live data.
    for _ in 0..40 {
        let short_lived = [entry(3, 1, 3), vec![StorageOp::DropLog { log: LogId(3) }]].concat();
        append(&mut opened.log, &short_lived).unwrap();
    }
    drop(opened);
    for _ in 0..3 {
        let loaded = open(&fs, &small()).unwrap().recovered;
        assert!(!loaded.logs[&LogId(2)].damaged, "the repaired log is damaged again");
        assert_eq!(loaded.logs[&LogId(2)].entries.len(), 1);
        assert_eq!(loaded.logs[&LogId(1)].entries, std::slice::from_ref(&big));
    }
    assert!(!segments(&fs).contains(&first), "no checkpoint was made");
}

#[test]
fn unreadable_identity_fails_the_open_without_changes() {
    let fs = SimFs::new();
    let mut opened = open(&fs, &small()).unwrap();
    let mut identity = opened.recovered.identity.clone();
    identity.name = Some("\u{71}".repeat(64));
    append(&mut opened.log, &[StorageOp::Identity(identity)]).unwrap();
    opened.log.seal(true).unwrap();
    corrupt_entry(&fs, 0x71);
    let before = fs.counts();
    let error = open(&fs, &small()).err().expect("the newest identity is lost");
    assert!(matches!(error, StoreError::IdentityUnreadable { .. }), "{error}");
    assert!(error.to_string().contains("quorate start --new-identity"), "{error}");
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
fn newer_format_is_rejected() {
    let fs = three_entries(true);
    let path = Path::new("/data/FORMAT");
    fs.tamper(path, |bytes| *bytes = b"quorate 99\nnode x\n".to_vec());
    let error = open(&fs, &small()).err().expect("version 99");
    assert!(
        matches!(&error, StoreError::Format { found: loaded, .. } if loaded == "quorate 99"),
        "{error}"
    );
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
        let (path, offset) = position_of_last_frame(&torn, LogId(9));
        let tail = &torn.content(&path)[offset..];
        aligned += tail.chunks(4096).filter(|block| block.starts_with(b"QRTSEG")).count();
        torn.tamper(&path, |bytes| bytes[offset + 70] ^= 1);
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
    opened.log.seal(true).unwrap();
    let mut log = open(&fs, &small()).unwrap().log;
    append(&mut log, &[StorageOp::Truncate { log: LogId(1), from: Index(3) }]).unwrap();
    append(&mut log, &[entry(1, 3)]).unwrap();
    let (path, n) = position_of_last_frame(&fs, LogId(1));
    append(&mut log, &[entry(1, 4)]).unwrap();
    log.seal(true).unwrap();
    drop(log);
    fs.tamper(&path, |bytes| bytes[n + 100] ^= 1);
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
    fs.tamper(&path, |bytes| bytes.truncate(12 << 10));
    assert!(matches!(open(&fs, &options), Err(StoreError::IdentityUnreadable { .. })));
}

#[test]
fn lost_frame_with_many_logs_keeps_the_identity_readable() {
    let fs = SimFs::new();
    let mut log = open(&fs, &small()).unwrap().log;
    let all: Vec<StorageOp> = (1..200).flat_map(|id| entry(id, 1, 0x51)).collect();
    append(&mut log, &all).unwrap();
    log.seal(true).unwrap();
    drop(log);
    corrupt_entry(&fs, 0x51);
    let loaded = open(&fs, &small()).expect("the identity is in an earlier frame");
    let damaged = loaded.recovered.logs[&LogId::CONFIGURATION].damaged;
    assert!(damaged, "the configuration log may be among the affected logs");
}

#[test]
fn corrupt_snapshot_does_not_block_appends() {
    let fs = SimFs::new();
    let options = super::Options { checkpoint_bytes_min: 0, ..small() };
    let mut log = open(&fs, &options).unwrap().log;
    let data = Bytes::from(vec![0x61; 100]);
    let snapshot = Snapshot { index: Index(1), term: Term(1), data, ..Snapshot::default() };
    append(&mut log, &[StorageOp::Snapshot { log: LogId(1), snapshot, reset: true }]).unwrap();
    corrupt_entry(&fs, 0x61);
    for index in 1..60 {
        append(&mut log, &entry(2, index, 0x52)).expect("appends continue");
    }
    assert!(segments(&fs).len() > 1, "no new segment was started");
}

#[test]
fn corruption_in_superseded_data_of_a_retained_segment_is_harmless() {
    let fs = SimFs::new();
    let long = |index| entries_op(1, index..=index, 0xAB, 4000);
    let incarnation = Incarnation::new(3, 0x6161_6161_6161);
    let peer_op = StorageOp::PeerIncarnation { peer: NodeId(7), incarnation };
    let batches = [vec![peer_op], vec![long(1), long(2), long(3)]];
    let mut log = open(&fs, &small()).unwrap().log;
    let path = segments(&fs).pop().expect("at least one segment");
    let offset = next_frame_offset(&fs, &path);
    batches.iter().for_each(|batch| append(&mut log, batch).unwrap());
    log.seal(true).unwrap();
    open(&fs, &small()).unwrap().log.seal(true).unwrap();
    let options = super::Options { checkpoint_bytes_min: 0, ..small() };
    let expected = open(&fs, &options).unwrap().recovered;
    assert!(segments(&fs).contains(&path), "its entries are needed");
    fs.tamper(&path, |bytes| bytes[offset + 80] ^= 1);
    let loaded = open(&fs, &options).unwrap().recovered;
    assert_eq!(loaded, expected);
}

/// Returns the offset at which the next frame will start.
fn next_frame_offset(fs: &SimFs, path: &Path) -> usize {
    let content = fs.content(path);
    let mut blocks = (4096..content.len()).step_by(4096);
    blocks.find(|offset| content[*offset..*offset + 4] != *b"QFR1").unwrap_or(content.len())
}

#[test]
fn missing_successor_seal_is_written_at_the_next_start() {
    let fs = SimFs::new();
    let mut log = open(&fs, &small()).unwrap().log;
    append(&mut log, &entry(1, 1, 0x51)).unwrap();
    log.seal(true).unwrap();
    let first = segments(&fs).pop().expect("at least one segment");
    drop(open(&fs, &small()).unwrap());
    // Simulate a crash just before the seal was written.
    let seal = fs.content(&first).windows(4).rposition(|w| w == b"QFR1").expect("the seal exists");
    fs.tamper(&first, |bytes| bytes[seal..seal + 4096].fill(0));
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
    let reader = crate::log_store::Reader { shared: log.shared() };
    let read = |from| reader.read(LogId(1), Index(from)..Index(9), usize::MAX);
    let indexes: Vec<u64> = read(1).unwrap().iter().map(|entry| entry.index.0).collect();
    assert_eq!(indexes, [1, 2]);
    assert!(matches!(read(3), Err(StoreError::EntryUnreadable { index: 3, .. })));
    assert_eq!(read(4).unwrap().len(), 1);
}

/// Finds the last frame in the newest segment whose header lists `log` first.
fn position_of_last_frame(fs: &SimFs, log: LogId) -> (PathBuf, usize) {
    let path = segments(fs).pop().expect("at least one segment");
    let content = fs.content(&path);
    let blocks = (0..content.len()).step_by(4096).rev();
    let offset = blocks.into_iter().find(|offset| {
        content[*offset..].starts_with(b"QFR1")
            && content[offset + 64..offset + 72] == log.0.to_le_bytes()
    });
    (path, offset.expect("the frame exists"))
}

/// Finds the seal at the end of the newest segment. All frames before it are proven.
fn position_of_seal(fs: &SimFs) -> (PathBuf, usize) {
    let path = segments(fs).pop().expect("at least one segment");
    let content = fs.content(&path);
    let mut blocks = (0..content.len()).step_by(4096).rev();
    let offset = blocks.find(|offset| content[*offset..].starts_with(b"QFR1"));
    (path, offset.expect("the store was closed cleanly"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn random_corruption_is_harmless_or_reported(
        history in batches(),
        seed in any::<u64>(),
        corruptions in 1..6usize,
    ) {
        let (fs, allowed) = write_history(&history, true);
        let (newest, seal) = position_of_seal(&fs);
        let paths = segments(&fs);
        let mut rng = TestRng(seed);
        let mut outcomes = Outcomes::default();
        for _ in 0..20 {
            let corrupted = fs.copy();
            let mut context = String::new();
            for _ in 0..corruptions {
                let path = &paths[rng.below(paths.len())];
                corrupted.tamper(path, |bytes| {
                    let bound = if *path == newest { seal } else { bytes.len() };
                    let offset = rng.below(bound);
                    let end = (offset + 1 + rng.below(64)).min(bound);
                    context += &format!("{path:?} {offset}..{end}; ");
                    for byte in &mut bytes[offset..end] {
                        *byte ^= 1 << rng.below(8);
                    }
                });
            }
            outcomes.check(&corrupted, &allowed, &context);
        }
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
