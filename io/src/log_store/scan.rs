//! The recovery scan: reads the segments, finds the end of the log, and detects corruption.
//!
//! The [module documentation](super) defines the terms and explains the reasoning.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_core::{LogId, NodeId};

use super::error::StoreError;
use super::frame::{BLOCK, FrameHeader, FrameKind, SegmentHeader};
use super::fs::FileSystem;
use super::item::{Change, RetainedSegment, WriteSet, decode_changes};
use super::segment::{self, RetryBudget, Segment, SegmentData};
use super::state::{Damage, PayloadLocation, StoreState};

/// Describes durable data that is corrupt or missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptionFinding {
    /// The segment file.
    pub path: PathBuf,
    /// The offset in bytes.
    pub offset: u64,
    /// A description of the problem.
    pub problem: &'static str,
    /// The affected logs, or `None` if they cannot be determined.
    pub logs: Option<Vec<LogId>>,
}

impl std::fmt::Display for CorruptionFinding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at byte {}: {}", self.path.display(), self.offset, self.problem)?;
        match &self.logs {
            Some(logs) if logs.is_empty() => {
                f.write_str("; affects the node identity or peer incarnations")
            }
            None => f.write_str("; all logs may be affected"),
            Some(logs) => {
                let logs: Vec<String> = logs.iter().map(|log| log.0.to_string()).collect();
                write!(f, "; affects log {}", logs.join(", "))
            }
        }
    }
}

/// The last data frame, if nothing proves that it was synced.
#[derive(Clone, Debug)]
pub(super) struct UnprovenFrame {
    pub(super) payload: Vec<u8>,
    pub(super) changes: Vec<Change>,
    pub(super) write_set: WriteSet,
    pub(super) base: PayloadLocation,
}

/// The end of the last readable segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    pub(super) header: SegmentHeader,
    /// The offset that follows its last frame.
    pub(super) offset: u64,
}

/// The result of scanning a log directory.
pub(super) struct ScanResult {
    /// The node id in the segment headers.
    pub(super) node: NodeId,
    /// The state after applying all frames except the unproven one.
    pub(super) state: StoreState,
    pub(super) findings: Vec<CorruptionFinding>,
    /// Whether any corruption is visible in the files themselves, rather than known only from an
    /// earlier damage record.
    pub(super) has_new_damage: bool,
    /// The segments from the last checkpoint onwards, and those that it retains.
    pub(super) segments: BTreeMap<u64, Segment>,
    /// Obsolete segments that a crash left behind.
    pub(super) leftovers: Vec<Segment>,
    /// The frame number that follows the last frame.
    pub(super) next_frame: u64,
    /// The last frame, if it must be rewritten. Its number is `next_frame - 1`.
    pub(super) unproven: Option<UnprovenFrame>,
    /// `None` if the newest segment has no readable header.
    pub(super) tail: Option<Tail>,
    /// Older segments that lack the seal marking a successor because of a crash, each with its next
    /// frame number.
    pub(super) unmarked: Vec<(Tail, u64)>,
    /// The location of the first frame that was presumably written by a newer release.
    pub(super) newer_release_at: Option<(PathBuf, u64)>,
}

/// Scans all segments in `dir`. Returns `None` if there are none.
pub(super) fn scan(fs: &dyn FileSystem, dir: &Path) -> Result<Option<ScanResult>, StoreError> {
    let names = fs.list(dir).map_err(StoreError::io("list", dir))?;
    let numbers: Vec<u64> = names.iter().filter_map(|name| segment::parse_name(name)).collect();
    let mut all = BTreeMap::new();
    let mut retries = RetryBudget::new(fs);
    for number in numbers {
        let mut segment = segment::open(fs, dir, number, false)?;
        // Treat a header that does not match its file name as missing.
        let header = segment.header(&mut retries)?.filter(|header| header.number == number);
        segment.salt = header.map_or(0, |header| header.salt);
        all.insert(number, (segment, header));
    }
    if all.is_empty() {
        return Ok(None);
    }
    let has_checkpoint =
        |(_, header): &(Segment, Option<SegmentHeader>)| header.is_some_and(|h| h.checkpoint);
    let Some(base) = all.iter().rev().find(|(_, s)| has_checkpoint(s)).map(|(number, _)| *number)
    else {
        return Err(StoreError::IdentityUnreadable {
            dir: dir.to_owned(),
            reason: "no segment has a readable checkpoint".to_owned(),
        });
    };
    let mut used = all.split_off(&base);
    let (retained, checkpoint) = retained_by(used.get(&base), &mut retries)?;
    for RetainedSegment { number, .. } in &retained {
        used.extend(all.remove(number).map(|segment| (*number, segment)));
    }
    let leftovers = all.into_values().map(|(segment, _)| segment).collect();
    Scanner::new(dir, &used, base, retained, checkpoint, retries).run(used, leftovers).map(Some)
}

/// Returns the older segments that a checkpoint retains, or an empty list if it is unreadable.
///
/// If there were read errors, also returns the data as read, which the main pass must use. A second
/// read might succeed, and the pass would then not notice that the list was incomplete.
fn retained_by(
    checkpoint: Option<&(Segment, Option<SegmentHeader>)>,
    retries: &mut RetryBudget<'_>,
) -> Result<(Vec<RetainedSegment>, Option<SegmentData>), StoreError> {
    let Some((segment, Some(header))) = checkpoint else { return Ok((Vec::new(), None)) };
    let data = segment.read(retries)?;
    let content = LoadedSegment { header: *header, data, end: None, newest: false };
    let retained = match content.inspect(BLOCK, header.first_frame) {
        FrameSlot::Frame(_, changes) => changes.into_iter().find_map(|change| match change {
            Change::Checkpoint(checkpoint) => Some(checkpoint.retained),
            _ => None,
        }),
        _ => None,
    };
    let had_read_errors = !content.data.bad_blocks.is_empty();
    Ok((retained.unwrap_or_default(), had_read_errors.then_some(content.data)))
}

/// The main pass over the retained segments and all segments from the last checkpoint onwards.
struct Scanner<'a> {
    dir: &'a Path,
    headers: BTreeMap<u64, Option<SegmentHeader>>,
    /// The number of the segment with the last checkpoint.
    base: u64,
    /// The earlier segments that the checkpoint retains. `ends` has the end frame of each.
    retained: Vec<RetainedSegment>,
    ends: BTreeMap<u64, u64>,
    /// The checkpoint segment as first read, if that read had errors.
    checkpoint: Option<SegmentData>,
    retries: RetryBudget<'a>,
    state: StoreState,
    findings: Vec<CorruptionFinding>,
    /// The files in which corruption was found.
    corrupt_files: BTreeSet<PathBuf>,
    next_frame: u64,
    unproven: Option<UnprovenFrame>,
    tail: Option<Tail>,
    unmarked: Vec<(Tail, u64)>,
    newer_release_at: Option<(PathBuf, u64)>,
}

/// What was found at a position where a frame is expected.
enum FrameSlot {
    Frame(FrameHeader, Vec<Change>),
    Seal {
        continues: bool,
    },
    /// An intact header with a corrupt payload.
    BadPayload(FrameHeader),
    /// A frame with valid checksums that this release cannot decode. A torn write cannot look like
    /// this.
    Undecodable(FrameHeader),
    Nothing,
}

impl<'a> Scanner<'a> {
    fn new(
        dir: &'a Path,
        used: &BTreeMap<u64, (Segment, Option<SegmentHeader>)>,
        base: u64,
        retained: Vec<RetainedSegment>,
        checkpoint: Option<SegmentData>,
        retries: RetryBudget<'a>,
    ) -> Self {
        Self {
            dir,
            base,
            ends: retained.iter().map(|retained| (retained.number, retained.end)).collect(),
            retained,
            checkpoint,
            retries,
            headers: used.iter().map(|(number, (_, header))| (*number, *header)).collect(),
            state: StoreState::default(),
            findings: Vec::new(),
            corrupt_files: BTreeSet::new(),
            next_frame: 0,
            unproven: None,
            tail: None,
            unmarked: Vec::new(),
            newer_release_at: None,
        }
    }

    fn run(
        mut self,
        used: BTreeMap<u64, (Segment, Option<SegmentHeader>)>,
        leftovers: Vec<Segment>,
    ) -> Result<ScanResult, StoreError> {
        let mut segments = BTreeMap::new();
        let mut previous: Option<(u64, Option<SegmentHeader>)> = None;
        let first = self.headers.values().flatten().next();
        let node = first.map_or(NodeId(0), |header| header.node);
        for (number, (mut segment, header)) in used {
            if number == self.base {
                self.check_retained();
            }
            self.check_link(&segment, number, header, previous);
            match header {
                Some(header) => self.scan_segment(&mut segment, header)?,
                None => {
                    self.record_loss(&segment.path, 0, "segment header is unreadable", None);
                    self.tail = None;
                }
            }
            previous = Some((number, header));
            segment.end = self.end_of(number).unwrap_or(self.next_frame);
            segment.is_corrupt = self.corrupt_files.contains(&segment.path);
            segments.insert(number, segment);
        }
        if self.tail.is_none() {
            // The number of frames in the unreadable segment is unknown, so skip more than it could
            // hold.
            self.next_frame += 1 << 32;
        }
        Ok(ScanResult {
            node,
            state: self.state,
            findings: self.findings,
            has_new_damage: !self.corrupt_files.is_empty(),
            newer_release_at: self.newer_release_at,
            segments,
            leftovers,
            next_frame: self.next_frame,
            unproven: self.unproven,
            tail: self.tail,
            unmarked: self.unmarked,
        })
    }

    /// Detects retained segments that are missing or were substituted.
    fn check_retained(&mut self) {
        for RetainedSegment { number, salt, .. } in std::mem::take(&mut self.retained) {
            let path = segment::segment_path(self.dir, number);
            match self.headers.get(&number) {
                None => self.record_loss(&path, 0, "a required segment is missing", None),
                Some(Some(header)) if header.salt != salt => {
                    let problem = "segment does not match the one recorded in the checkpoint";
                    self.record_loss(&path, 0, problem, None);
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the frame number that follows a segment's last frame, if the checkpoint or a later
    /// segment records it.
    fn end_of(&self, number: u64) -> Option<u64> {
        if let Some(retained) = self.ends.get(&number) {
            return Some(*retained);
        }
        let later = self.headers.range(number + 1..);
        later.filter_map(|(_, h)| h.as_ref()).map(|h| h.first_frame).next()
    }

    /// Detects a missing, substituted or reordered segment. Gaps before the last checkpoint are
    /// expected.
    fn check_link(
        &mut self,
        segment: &Segment,
        number: u64,
        header: Option<SegmentHeader>,
        previous: Option<(u64, Option<SegmentHeader>)>,
    ) {
        let Some((prev, prev_header)) = previous else {
            self.next_frame = header.map_or(0, |h| h.first_frame);
            return;
        };
        if number <= self.base {
            // Retained segments were already checked against the checkpoint.
        } else if prev + 1 != number {
            let path = segment::segment_path(self.dir, prev + 1);
            self.record_loss(&path, 0, "segment is missing", None);
        } else if let (Some(prev), Some(header)) = (prev_header, header)
            && prev.salt != header.previous_salt
        {
            let problem = "segment does not follow the previous segment";
            self.record_loss(&segment.path, 0, problem, None);
        }
        if let Some(header) = header {
            self.next_frame = header.first_frame;
        }
    }

    fn scan_segment(
        &mut self,
        segment: &mut Segment,
        header: SegmentHeader,
    ) -> Result<(), StoreError> {
        let cached = if header.number == self.base { self.checkpoint.take() } else { None };
        let data = match cached {
            Some(data) => data,
            None => segment.read(&mut self.retries)?,
        };
        segment.had_read_errors |= !data.bad_blocks.is_empty();
        let length = data.bytes.len() as u64;
        // The next readable segment durably records where this segment's frames end.
        let end = self.end_of(header.number);
        let newest = self.headers.keys().next_back() == Some(&header.number);
        let content = LoadedSegment { header, data, end, newest };
        let mut offset = BLOCK;
        self.next_frame = header.first_frame;
        while end.is_none_or(|end| self.next_frame < end) {
            match self.scan_frame(segment, &content, offset) {
                Some(next) => offset = next,
                None => break,
            }
        }
        let seal = match content.inspect(offset, self.next_frame) {
            FrameSlot::Seal { continues } => Some(continues),
            _ => None,
        };
        // Only the newest segment needs this check, because the others have a known frame count.
        // Record the loss after applying the frames: an identity among them may not have been the
        // latest.
        if newest && seal.is_none() && length < header.size {
            self.unproven = None;
            self.record_loss(&segment.path, length, "segment is truncated", None);
        }
        let tail = Tail { header, offset };
        if end == Some(self.next_frame) && seal != Some(true) {
            self.unmarked.push((tail, self.next_frame));
        }
        self.tail = Some(tail);
        Ok(())
    }

    /// Processes the frame at `offset`. Returns the offset of the next one, or `None` at the end.
    fn scan_frame(
        &mut self,
        segment: &Segment,
        content: &LoadedSegment,
        offset: u64,
    ) -> Option<u64> {
        let expected = self.next_frame;
        let proven = || content.proves_synced(expected, offset + BLOCK);
        match content.inspect(offset, expected) {
            FrameSlot::Frame(frame, changes) => {
                let next = offset + frame.stride();
                let payload_at = offset + u64::from(frame.header_bytes);
                let base = PayloadLocation { segment: frame.segment, offset: payload_at };
                if let [Change::Damaged(recorded)] = &changes[..] {
                    self.apply_damage_record(segment, base, offset, recorded);
                } else if frame.segment < self.base {
                    changes.iter().for_each(|change| self.state.apply_retained(change, base));
                } else if content.proves_synced(expected, next) {
                    changes.iter().for_each(|change| self.state.apply(change, base));
                } else {
                    let payload = frame.payload(&content.data.bytes).unwrap_or_default().to_vec();
                    let write_set = frame.write_set;
                    self.unproven = Some(UnprovenFrame { payload, changes, write_set, base });
                }
                self.next_frame += 1;
                Some(next)
            }
            FrameSlot::BadPayload(frame)
                if content.has_read_error(frame.offset, frame.stride()) =>
            {
                Some(self.skip_corrupt_frame(segment, &frame, "disk read error within a frame"))
            }
            FrameSlot::BadPayload(frame) if proven() => {
                Some(self.skip_corrupt_frame(segment, &frame, "frame checksum mismatch"))
            }
            FrameSlot::Undecodable(frame) => {
                self.newer_release_at.get_or_insert_with(|| (segment.path.clone(), frame.offset));
                let problem = "frame is intact but cannot be decoded by this release";
                Some(self.skip_corrupt_frame(segment, &frame, problem))
            }
            // The next segment exists, although its header is unreadable.
            FrameSlot::Seal { continues: true } if !content.newest && content.end.is_none() => None,
            FrameSlot::Seal { continues } if !proven() => {
                if continues {
                    let path = segment::segment_path(self.dir, content.header.number + 1);
                    self.record_loss(&path, 0, "the newest segment is missing", None);
                }
                None
            }
            // The block may have held a frame, possibly the last one that was synced.
            FrameSlot::Nothing if content.has_read_error(offset, BLOCK) => {
                let problem = "disk read error where a frame may start";
                self.record_loss(&segment.path, offset, problem, None);
                let next = content.find_later_frame(offset + BLOCK, expected)?;
                self.next_frame = next.number;
                Some(next.offset)
            }
            _ if proven() => {
                self.record_loss(&segment.path, offset, "frame is missing or corrupt", None);
                let next = content.find_later_frame(offset + BLOCK, expected)?;
                self.next_frame = next.number;
                Some(next.offset)
            }
            // A torn write or the end of the log. Nothing after it was ever synced.
            _ => None,
        }
    }

    /// Records the loss of a frame whose header is intact, and returns the offset of the next
    /// frame.
    fn skip_corrupt_frame(
        &mut self,
        segment: &Segment,
        frame: &FrameHeader,
        problem: &'static str,
    ) -> u64 {
        let mut write_set = frame.write_set.clone();
        let mut is_needed = true;
        if frame.segment < self.base {
            // Only the entries of a retained segment matter, and the first frame of a checkpoint
            // has none.
            (write_set.identity, write_set.peers) = (false, false);
            let header = self.headers.get(&frame.segment).copied().flatten();
            is_needed = !header.is_some_and(|h| h.checkpoint && h.first_frame == frame.number);
        }
        if is_needed {
            self.record_loss(&segment.path, frame.offset, problem, Some(&write_set));
        }
        self.next_frame += 1;
        frame.offset + frame.stride()
    }

    /// Applies a damage record from an earlier open, and reports it unless the scan has already
    /// found all of that damage. Records from before the last checkpoint are ignored, because
    /// unrepaired damage was recorded again after it.
    fn apply_damage_record(
        &mut self,
        segment: &Segment,
        base: PayloadLocation,
        offset: u64,
        recorded: &Damage,
    ) {
        if base.segment < self.base {
            return;
        }
        let known_before = self.state.damage.clone();
        self.state.damage.merge(recorded);
        if self.state.damage != known_before {
            let (path, problem) =
                (segment.path.clone(), "corruption was found earlier in an older segment");
            let logs = (!recorded.all).then(|| recorded.known_logs().collect());
            self.findings.push(CorruptionFinding { path, offset, problem, logs });
        }
    }

    fn record_loss(
        &mut self,
        path: &Path,
        offset: u64,
        problem: &'static str,
        write_set: Option<&WriteSet>,
    ) {
        self.corrupt_files.insert(path.to_owned());
        self.state.record_loss(write_set.unwrap_or(&WriteSet::unknown()));
        let known = write_set.filter(|write_set| !write_set.everything);
        let logs = known.map(|write_set| write_set.logs.iter().copied().collect());
        self.findings.push(CorruptionFinding { path: path.to_owned(), offset, problem, logs });
    }
}

/// A segment loaded into memory, with what the other segments record about it.
struct LoadedSegment {
    header: SegmentHeader,
    data: SegmentData,
    /// The first frame number of the next readable segment.
    end: Option<u64>,
    newest: bool,
}

impl LoadedSegment {
    /// Whether there was a read error in the `bytes` bytes at `offset`. A torn write does not cause
    /// read errors.
    fn has_read_error(&self, offset: u64, bytes: u64) -> bool {
        self.data.bad_blocks.range(offset..offset + bytes).next().is_some()
    }

    /// Whether there is proof that frame `number` was synced: a later segment, this segment's
    /// header, or an intact frame header at or after offset `from`.
    fn proves_synced(&self, number: u64, from: u64) -> bool {
        !self.newest
            || number < self.header.first_frame + self.header.initial_frames
            || self.find_later_frame(from, number).is_some()
    }

    /// Returns the first frame header at or after offset `from` that was written after frame
    /// `number` was synced.
    fn find_later_frame(&self, from: u64, number: u64) -> Option<FrameHeader> {
        let offsets = (from.div_ceil(BLOCK)..).map(|block| block * BLOCK);
        offsets
            .take_while(|offset| *offset < self.data.bytes.len() as u64)
            .filter_map(|offset| FrameHeader::decode(&self.header, &self.data.bytes, offset))
            .find(|frame| frame.number > number && frame.synced > number)
    }

    /// Inspects `offset`, where frame `expected` should be.
    fn inspect(&self, offset: u64, expected: u64) -> FrameSlot {
        let found = FrameHeader::decode(&self.header, &self.data.bytes, offset);
        let Some(frame) = found.filter(|frame| frame.number == expected) else {
            return FrameSlot::Nothing;
        };
        match (frame.kind, frame.payload(&self.data.bytes)) {
            (FrameKind::Seal { continues }, _) => FrameSlot::Seal { continues },
            (FrameKind::Data, None) => FrameSlot::BadPayload(frame),
            (FrameKind::Data, Some(payload)) => match decode_changes(payload) {
                Some(changes) => FrameSlot::Frame(frame, changes),
                None => FrameSlot::Undecodable(frame),
            },
        }
    }
}
