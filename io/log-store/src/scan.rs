//! The recovery scan: reads the segments, finds the end of the log, and detects corruption.
//!
//! The [module documentation](super) defines the terms and explains the reasoning.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_raft::ids::NodeId;

use super::error::StoreError;
use super::finding::{CorruptionFinding, Loss};
use super::frame::{BLOCK, FIRST_FRAME, FrameHeader, FrameKind, SegmentHeader, payload_offset};
use super::fs::FileSystem;
use super::item::{Batch, Change, RetainedSegment, decode_changes, decode_entry};
use super::segment::{self, RetryBudget, Segment, SegmentData};
use super::state::{PayloadLocation, StoreState};

/// The last data frame, if nothing proves that it was synced.
#[derive(Debug)]
pub(super) struct UnprovenFrame {
    pub(super) batch: Batch,
    pub(super) base: PayloadLocation,
}

/// The end of a segment's synced frames, where its trailer belongs.
#[derive(Clone, Debug)]
pub(super) struct Tail {
    pub(super) header: SegmentHeader,
    /// The offset that follows the last frame.
    pub(super) offset: u64,
    /// The frame number that follows the last frame.
    pub(super) number: u64,
    /// The manifest of the last frame, which the next frame or trailer mirrors.
    pub(super) manifest: Vec<u8>,
}

impl Tail {
    /// The end of a segment without frames.
    pub(super) fn start(header: SegmentHeader) -> Self {
        Self { header, offset: FIRST_FRAME, number: header.first_frame, manifest: Vec::new() }
    }
}

/// The result of scanning a log directory.
pub(super) struct ScanResult {
    /// The node id in the segment headers, if any is readable.
    pub(super) node: Option<NodeId>,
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
    /// The frame number that follows the last synced frame.
    pub(super) next_frame: u64,
    /// The last frame, if it must be rewritten. Its number is `next_frame`.
    pub(super) unproven: Option<UnprovenFrame>,
    /// `None` if the newest segment has no readable header.
    pub(super) tail: Option<Tail>,
    /// Older segments that lack an intact trailer marking a successor.
    pub(super) unmarked: Vec<Tail>,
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
        let header = segment.header(number, &mut retries)?;
        segment.salt = header.map_or(0, |header| header.salt);
        all.insert(number, (segment, header));
    }
    let Some(&oldest) = all.keys().next() else { return Ok(None) };
    let has_checkpoint =
        |(_, header): &(Segment, Option<SegmentHeader>)| header.is_some_and(|h| h.checkpoint);
    let base = all.iter().rev().find(|(_, s)| has_checkpoint(s)).map_or(oldest, |(n, _)| *n);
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
    let first = content.recover_frame(FIRST_FRAME, header.first_frame);
    let changes = first.and_then(|frame| decode_changes(frame.manifest));
    let retained = changes.into_iter().flatten().find_map(|change| match change {
        Change::Checkpoint(checkpoint) => Some(checkpoint.retained),
        _ => None,
    });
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
    unmarked: Vec<Tail>,
    newer_release_at: Option<(PathBuf, u64)>,
}

/// A data frame whose manifest is known.
struct RecoveredFrame<'a> {
    manifest: &'a [u8],
    /// The frame's header, or `None` if the manifest had to be taken from its mirror.
    header: Option<FrameHeader>,
    /// The offset of the next frame.
    next: u64,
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
        let node = first.map(|header| header.node);
        for (number, (mut segment, header)) in used {
            if number == self.base {
                self.check_retained();
                if header.is_some_and(|header| !header.checkpoint) {
                    self.record_loss(&segment.path, 0, "no segment has a readable checkpoint");
                }
            }
            self.check_link(&segment, number, header, previous);
            match header {
                Some(header) => self.scan_segment(&mut segment, header)?,
                None => {
                    self.record_loss(&segment.path, 0, "segment header is unreadable");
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
                None => self.record_loss(&path, 0, "a required segment is missing"),
                Some(Some(header)) if header.salt != salt => {
                    let problem = "segment does not match the one recorded in the checkpoint";
                    self.record_loss(&path, 0, problem);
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
            self.record_loss(&path, 0, "segment is missing");
        } else if let (Some(prev), Some(header)) = (prev_header, header)
            && prev.salt != header.previous_salt
        {
            let problem = "segment does not follow the previous segment";
            self.record_loss(&segment.path, 0, problem);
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
        for offset in [0, BLOCK].into_iter().filter(|offset| !content.has_header_at(*offset)) {
            self.record(&segment.path, offset, "segment header is corrupt", Loss::Nothing);
        }
        let mut tail = Tail::start(header);
        while end.is_none_or(|end| tail.number < end)
            && let Some(next) = self.scan_frame(segment, &content, &tail)
        {
            tail = next;
        }
        self.next_frame = tail.number;
        let trailer =
            content.frame_at(tail.offset, tail.number).filter(|f| f.kind != FrameKind::Data);
        // Only the newest segment needs this check, because the others have a known frame count.
        // Record the loss after applying the frames: an identity among them may not have been the
        // latest.
        if newest && trailer.is_none() && length < header.size {
            self.unproven = None;
            self.record_loss(&segment.path, length, "segment is truncated");
        }
        let is_marked = trailer.is_some_and(|trailer| {
            trailer.kind == FrameKind::Seal { continues: true }
                && trailer.mirror.read(&content.data.bytes).is_some()
        });
        if end == Some(tail.number) && !is_marked {
            self.unmarked.push(tail.clone());
        }
        self.tail = Some(tail);
        Ok(())
    }

    /// Processes the frame that follows `tail`. Returns the new tail, or `None` at the end.
    fn scan_frame(
        &mut self,
        segment: &Segment,
        content: &LoadedSegment,
        tail: &Tail,
    ) -> Option<Tail> {
        let Tail { header, offset, number, .. } = *tail;
        let Some(frame) = content.recover_frame(offset, number) else {
            return self.scan_gap(segment, content, tail);
        };
        let Some(changes) = decode_changes(frame.manifest) else {
            // A torn write cannot have a valid checksum.
            self.newer_release_at.get_or_insert_with(|| (segment.path.clone(), offset));
            self.record_loss(&segment.path, offset, "frame cannot be decoded by this release");
            return None;
        };
        let bytes = &content.data.bytes;
        let base = PayloadLocation { segment: header.number, offset: payload_offset(offset) };
        let payload = frame.header.and_then(|header| header.payload.read(bytes));
        let had_read_error = content.has_read_error(offset, frame.next - offset);
        if !had_read_error && !content.proves_synced(number, frame.next) {
            // Without an intact payload, this is a torn write.
            let batch = Batch { bytes: payload?.to_vec(), changes };
            self.unproven = Some(UnprovenFrame { batch, base });
            return None;
        }
        let mirror = frame.header.and_then(|header| header.mirror.read(bytes));
        if payload.is_none() || mirror.is_none() {
            let problem = match had_read_error {
                true => "disk read error within a frame",
                false => "frame checksum mismatch",
            };
            self.record(&segment.path, offset, problem, content.loss_in(&changes, base));
        }
        if header.number < self.base {
            // A damage record that still applies was repeated after the checkpoint.
            changes.iter().for_each(|change| self.state.apply_retained(change, base));
        } else {
            if !self.state.damaged && changes.contains(&Change::Damaged(true)) {
                let (path, problem) =
                    (segment.path.clone(), "corruption was found earlier in an older segment");
                self.findings.push(CorruptionFinding {
                    path,
                    offset,
                    problem,
                    loss: Loss::Records,
                });
            }
            changes.iter().for_each(|change| self.state.apply(change, base));
        }
        let manifest = frame.manifest.to_vec();
        Some(Tail { header, offset: frame.next, number: number + 1, manifest })
    }

    /// Processes a position after `tail` at which no manifest is known. Returns the position of the
    /// next readable frame, or `None` at the end.
    fn scan_gap(
        &mut self,
        segment: &Segment,
        content: &LoadedSegment,
        tail: &Tail,
    ) -> Option<Tail> {
        let Tail { header, offset, number, .. } = *tail;
        let proven = || content.proves_synced(number, offset + BLOCK);
        let found = content.frame_at(offset, number);
        let extent = found.map_or(BLOCK, |frame| frame.next_offset() - offset);
        let problem = match found.map(|frame| frame.kind) {
            // The next segment exists, although its header is unreadable.
            Some(FrameKind::Seal { continues: true })
                if !content.newest && content.end.is_none() =>
            {
                return None;
            }
            Some(FrameKind::Seal { continues }) if !proven() => {
                if continues {
                    let path = segment::segment_path(self.dir, header.number + 1);
                    self.record_loss(&path, 0, "the newest segment is missing");
                }
                return None;
            }
            // The block may have held a frame, possibly the last one that was synced.
            _ if content.has_read_error(offset, extent) => "disk read error where a frame may be",
            _ if proven() => "frame is missing or corrupt, and so is its mirror",
            // A torn write or the end of the log. Nothing after it was ever synced.
            _ => return None,
        };
        self.record_loss(&segment.path, offset, problem);
        let next = content.find_later_frame(offset + BLOCK, number)?;
        Some(Tail { header, offset: next.offset, number: next.number, manifest: Vec::new() })
    }

    fn record_loss(&mut self, path: &Path, offset: u64, problem: &'static str) {
        self.state.record_loss();
        self.record(path, offset, problem, Loss::Records);
    }

    fn record(&mut self, path: &Path, offset: u64, problem: &'static str, loss: Loss) {
        self.corrupt_files.insert(path.to_owned());
        self.findings.push(CorruptionFinding { path: path.to_owned(), offset, problem, loss });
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
            .find(|frame| frame.number > number)
    }

    /// Whether the block at `offset` is an intact copy of the segment's header.
    fn has_header_at(&self, offset: u64) -> bool {
        let block = usize::try_from(offset).ok().and_then(|offset| self.data.bytes.get(offset..));
        block.and_then(SegmentHeader::decode) == Some(self.header)
    }

    /// Returns the header at `offset`, if it is that of frame `number` or of a trailer in its place.
    fn frame_at(&self, offset: u64, number: u64) -> Option<FrameHeader> {
        let found = FrameHeader::decode(&self.header, &self.data.bytes, offset);
        found.filter(|frame| frame.number == number)
    }

    /// Finds the manifest of data frame `number` at `offset`, in the frame or in its successor.
    fn recover_frame(&self, offset: u64, number: u64) -> Option<RecoveredFrame<'_>> {
        let bytes = &self.data.bytes;
        let header = self.frame_at(offset, number).filter(|frame| frame.kind == FrameKind::Data);
        if let Some(frame) = header
            && let Some(manifest) = frame.manifest.read(bytes)
        {
            return Some(RecoveredFrame { manifest, header, next: frame.next_offset() });
        }
        let next = self.find_later_frame(offset + BLOCK, number)?;
        // A trailer that follows a lost frame has nothing to mirror.
        let manifest = next.mirror.read(bytes).filter(|mirror| !mirror.is_empty())?;
        let recovered = RecoveredFrame { manifest, header: None, next: next.offset };
        (next.number == number + 1).then_some(recovered)
    }

    /// Checks each item of a corrupt frame.
    fn loss_in(&self, changes: &[Change], base: PayloadLocation) -> Loss {
        let lost = changes.iter().filter_map(|change| {
            let (Change::Entry(log, meta, span) | Change::Carried(log, meta, span)) = change else {
                return None;
            };
            let start = usize::try_from(base.location(*span).offset).ok()?;
            let item = self.data.bytes.get(start..start + usize::try_from(span.len).ok()?);
            let is_intact = item.and_then(|item| decode_entry(item, *log, meta.index)).is_some();
            (!is_intact && span.len > 0 && meta.restated.is_none()).then_some((*log, meta.index))
        });
        let lost: Vec<_> = lost.collect();
        if lost.is_empty() { Loss::Nothing } else { Loss::Entries(lost) }
    }
}
