//! The segmented log on disk: appending frames, rolling to a new segment, and writing checkpoints.
//!
//! All calls are synchronous and made by one thread (see [`super::writer`]). Other threads read
//! through [`DurableState`].

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use quorate_core::{Identity, NodeId, Recovered, Window};

use super::checkpoint::CheckpointPlan;
use super::error::{StoreError, check_format};
use super::frame::{BLOCK, FrameKind, SegmentHeader, encode_frame, frame_bytes_max};
use super::fs::FileSystem;
use super::item::{Batch, WriteSet};
use super::scan::{CorruptionFinding, ScanResult, UnprovenFrame, scan};
use super::segment::Segment;
use super::shared::DurableState;
use super::state::{FrameChanges, PayloadLocation, StoreState};
use super::{Options, checkpoint, segment};

/// Maximum number of quarantined segments kept while corruption is unrepaired. The newest are kept.
const QUARANTINED_MAX: usize = 32;

/// The segment that is being written.
struct ActiveSegment {
    header: SegmentHeader,
    segment: Segment,
    /// The offset of the next frame.
    offset: u64,
}

/// The log, open for writing.
pub(super) struct SegmentedLog {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    options: Options,
    shared: Arc<RwLock<DurableState>>,
    active: ActiveSegment,
    next_frame: u64,
    sealed: bool,
    poisoned_by: Option<Arc<StoreError>>,
    buffer: Vec<u8>,
}

/// A segment under construction. It is written, synced and renamed before anything depends on it.
struct NewSegment {
    segment: Segment,
    header: SegmentHeader,
    offset: u64,
    next_frame: u64,
    /// The changes and locations of its frames.
    changes: Vec<FrameChanges>,
    buffer: Vec<u8>,
}

impl SegmentedLog {
    fn new(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        options: Options,
        state: DurableState,
        active: ActiveSegment,
    ) -> Self {
        let (dir, shared) = (dir.to_owned(), Arc::new(RwLock::new(state)));
        let next_frame = active.header.first_frame + active.header.initial_frames;
        let (sealed, poisoned_by, buffer) = (true, None, Vec::new());
        Self { fs, dir, options, shared, active, next_frame, sealed, poisoned_by, buffer }
    }

    /// Creates the log of a new data directory, containing only the identity.
    pub(super) fn create(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        identity: Identity,
        options: Options,
    ) -> Result<Self, StoreError> {
        remove_unfinished(&*fs, dir)?;
        let header = SegmentHeader::first(identity.node, random_u64()?);
        let state = StoreState { identity: Some(identity), ..StoreState::default() };
        let mut shared = DurableState { state, ..DurableState::default() };
        let mut new_segment = NewSegment::new(&*fs, dir, header)?;
        checkpoint::write(&shared, &CheckpointPlan::default(), |batch| {
            new_segment.write_frame(batch)
        })?;
        let (active, changes) = new_segment.finish(&*fs, dir, &options)?;
        shared.add_segment(&active.segment, header.number, &changes);
        Ok(Self::new(fs, dir, options, shared, active))
    }

    /// Recovers the log in `dir` and starts a new segment. Returns `None` if there is no log. Fails
    /// if the log belongs to a node other than `expected`.
    pub(super) fn open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        expected: Option<NodeId>,
        options: Options,
    ) -> Result<Option<(Self, Vec<CorruptionFinding>)>, StoreError> {
        let Some(scanned) = scan(&*fs, dir)? else { return Ok(None) };
        check_format(dir, expected, Some(scanned.node))?;
        if let Some((path, offset)) = scanned.newer_release_at {
            return Err(StoreError::NewerRelease { path, offset });
        }
        check_identity(dir, &scanned)?;
        // What was just read may exist only in the page cache. Sync the directory entries here; the
        // last frame is made durable by rewriting it below.
        remove_unfinished(&*fs, dir)?;
        fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
        let ScanResult { node, state, findings, segments, mut leftovers, .. } = scanned;
        let ScanResult { next_frame, unproven, tail, unmarked, has_new_damage, .. } = scanned;
        let number = segments.keys().next_back().map_or(1, |last| last + 1);
        let window = options.window;
        let mut shared = DurableState { state, segments, window };
        // If new corruption was found, keep the leftovers: the checkpoint that replaced them may be
        // the corrupt part.
        if !has_new_damage {
            // One of them may have been due for quarantine when the process crashed.
            let is_damaged = shared.state.damage.any();
            leftovers.iter_mut().for_each(|segment| segment.had_read_errors |= is_damaged);
            remove_segments(&*fs, dir, leftovers);
        }
        let end = next_frame;
        let mut header = SegmentHeader {
            number,
            first_frame: next_frame - u64::from(unproven.is_some()),
            previous_salt: tail.map_or(0, |tail| tail.header.salt),
            ..SegmentHeader::first(node, random_u64()?)
        };
        if let Some(mut last) = shared.segments.last_entry() {
            last.get_mut().end = header.first_frame;
        }
        let plan = checkpoint::plan(&shared, &options);
        header.checkpoint = plan.is_some();
        let mut new_segment = NewSegment::new(&*fs, dir, header)?;
        if let Some(plan) = &plan {
            checkpoint::write(&shared, plan, |batch| new_segment.write_frame(batch))?;
        }
        new_segment.write_damage_record(&shared.state)?;
        if let Some(UnprovenFrame { payload: bytes, changes, write_set, .. }) = unproven {
            new_segment.write_frame(&Batch { bytes, changes, write_set })?;
        }
        let (active, changes) = new_segment.finish(&*fs, dir, &options)?;
        let obsolete = plan.map(|plan| plan.obsolete).unwrap_or_default();
        let ends = unmarked.into_iter().chain(tail.map(|tail| (tail, end)));
        for (tail, end) in ends.filter(|(tail, _)| !obsolete.contains(&tail.header.number)) {
            mark_continued(&*fs, dir, &tail.header, tail.offset, end)?;
        }
        shared.add_segment(&active.segment, number, &changes);
        // Prune earlier quarantined segments before this start adds new ones.
        prune_quarantined(&*fs, dir, shared.state.damage.any());
        remove_segments(&*fs, dir, shared.take_segments(&obsolete));
        Ok(Some((Self::new(fs, dir, options, shared, active), findings)))
    }

    /// Returns the node that owns this log.
    pub(super) fn node(&self) -> NodeId {
        self.active.header.node
    }

    /// Returns the state that other threads read.
    pub(super) fn shared(&self) -> Arc<RwLock<DurableState>> {
        Arc::clone(&self.shared)
    }

    /// Writes `group` as one frame, with one write and one sync. The first error poisons the log,
    /// because the contents on disk are unknown after a failed sync.
    pub(super) fn append(&mut self, group: &Batch) -> Result<(), StoreError> {
        if let Some(earlier) = &self.poisoned_by {
            return Err(StoreError::Poisoned(Arc::clone(earlier)));
        }
        self.try_append(group).inspect_err(|error| self.poison(error))
    }

    /// Makes every later append fail with this reason.
    pub(super) fn poison(&mut self, reason: &StoreError) {
        self.poisoned_by.get_or_insert_with(|| Arc::new(reason.clone()));
    }

    /// Writes a seal, which proves that the last frame was synced so that its later corruption is
    /// detected. Without `sync` this is one write to the page cache. A crash before writeback
    /// merely leaves the last frame unproven.
    pub(super) fn seal(&mut self, sync: bool) -> Result<(), StoreError> {
        if self.poisoned_by.is_some() || (self.sealed && !sync) {
            return Ok(());
        }
        self.try_seal(sync).inspect_err(|error| self.poison(error))
    }

    fn try_append(&mut self, group: &Batch) -> Result<(), StoreError> {
        let need = frame_bytes_max(group.bytes.len());
        if self.active.offset + need > self.options.segment_bytes && self.active.offset > BLOCK {
            self.roll()?;
        }
        let pos = self.active.header.position(self.active.offset, self.next_frame);
        let header_len =
            encode_frame(&mut self.buffer, pos, FrameKind::Data, &group.write_set, &group.bytes);
        let end = pos.offset + self.buffer.len() as u64;
        if end > self.active.segment.size {
            let size = self.options.allocation(end);
            self.active.segment.extend(size)?;
        }
        self.active.segment.write(&self.buffer, pos.offset)?;
        self.active.segment.sync()?;
        self.active.offset = end;
        self.next_frame += 1;
        self.sealed = false;
        let base = PayloadLocation { segment: pos.segment, offset: pos.offset + header_len };
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        group.changes.iter().for_each(|change| shared.state.apply(change, base));
        drop(shared);
        self.buffer.shrink_to(self.options.group_bytes_max);
        Ok(())
    }

    fn try_seal(&mut self, sync: bool) -> Result<(), StoreError> {
        let pos = self.active.header.position(self.active.offset, self.next_frame);
        let kind = FrameKind::Seal { continues: false };
        encode_frame(&mut self.buffer, pos, kind, &WriteSet::default(), &[]);
        self.active.segment.write(&self.buffer, pos.offset)?;
        if sync {
            self.active.segment.sync()?;
        }
        self.sealed = true;
        Ok(())
    }

    /// Starts the next segment, beginning with a checkpoint if one is worthwhile.
    fn roll(&mut self) -> Result<(), StoreError> {
        let mut header = SegmentHeader {
            number: self.active.header.number + 1,
            first_frame: self.next_frame,
            previous_salt: self.active.header.salt,
            ..SegmentHeader::first(self.active.header.node, random_u64()?)
        };
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut last) = shared.segments.last_entry() {
            // Record the segment's final size, which counts towards the space that a checkpoint
            // frees.
            last.get_mut().size = self.active.segment.size;
            last.get_mut().end = self.next_frame;
        }
        drop(shared);
        let shared = self.shared.read().unwrap_or_else(PoisonError::into_inner);
        let plan = checkpoint::plan(&shared, &self.options);
        header.checkpoint = plan.is_some();
        let mut new_segment = NewSegment::new(&*self.fs, &self.dir, header)?;
        if let Some(plan) = &plan {
            checkpoint::write(&shared, plan, |batch| new_segment.write_frame(batch))?;
            new_segment.write_damage_record(&shared.state)?;
        }
        drop(shared);
        self.next_frame = new_segment.next_frame;
        let (next, changes) = new_segment.finish(&*self.fs, &self.dir, &self.options)?;
        let obsolete = plan.map(|plan| plan.obsolete).unwrap_or_default();
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        shared.add_segment(&next.segment, next.header.number, &changes);
        let removed = shared.take_segments(&obsolete);
        drop(shared);
        let previous = std::mem::replace(&mut self.active, next);
        self.sealed = true;
        if !obsolete.contains(&previous.header.number) {
            let end = self.active.header.first_frame;
            mark_continued(&*self.fs, &self.dir, &previous.header, previous.offset, end)?;
        }
        remove_segments(&*self.fs, &self.dir, removed);
        Ok(())
    }
}

impl NewSegment {
    fn new(fs: &dyn FileSystem, dir: &Path, header: SegmentHeader) -> Result<Self, StoreError> {
        let path = segment::unfinished_path(dir, header.number);
        let file = fs.create(&path).map_err(StoreError::io("create", &path))?;
        let (salt, end) = (header.salt, 0);
        let segment =
            Segment { path, file, size: 0, salt, end, is_corrupt: false, had_read_errors: false };
        let next_frame = header.first_frame;
        let (changes, buffer) = (Vec::new(), Vec::new());
        Ok(Self { segment, header, offset: BLOCK, next_frame, changes, buffer })
    }

    /// Writes one of the segment's initial frames.
    fn write_frame(&mut self, batch: &Batch) -> Result<(), StoreError> {
        let pos = self.header.position(self.offset, self.next_frame);
        let header_len =
            encode_frame(&mut self.buffer, pos, FrameKind::Data, &batch.write_set, &batch.bytes);
        self.segment.write(&self.buffer, pos.offset)?;
        let base = PayloadLocation { segment: pos.segment, offset: pos.offset + header_len };
        self.changes.push((base, batch.changes.clone()));
        self.offset += self.buffer.len() as u64;
        self.next_frame += 1;
        self.header.initial_frames += 1;
        Ok(())
    }

    /// Records known corruption, so that it stays known after the corrupt segments are removed.
    fn write_damage_record(&mut self, state: &StoreState) -> Result<(), StoreError> {
        if !state.damage.any() {
            return Ok(());
        }
        // Cannot exceed the batch limit: it takes a few bytes per log.
        let record = Batch::damaged(&state.damage, state.damaged_logs()).unwrap_or_default();
        self.write_frame(&record)
    }

    /// Syncs the segment and renames it to its final name. A crash before that leaves a temporary
    /// file, which the next start removes.
    fn finish(
        mut self,
        fs: &dyn FileSystem,
        dir: &Path,
        options: &Options,
    ) -> Result<(ActiveSegment, Vec<FrameChanges>), StoreError> {
        self.header.size = options.allocation(self.offset);
        self.segment.write(&self.header.encode(), 0)?;
        self.segment.size = self.offset;
        self.segment.extend(self.header.size)?;
        self.segment.sync()?;
        let path = segment::segment_path(dir, self.header.number);
        fs.rename(&self.segment.path, &path).map_err(StoreError::io("rename", &path))?;
        fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
        self.segment.path = path;
        let active =
            ActiveSegment { header: self.header, segment: self.segment, offset: self.offset };
        Ok((active, self.changes))
    }
}

/// Reads the log in `dir` without modifying it.
pub(super) fn read_only(
    fs: &dyn FileSystem,
    dir: &Path,
    window: Window,
) -> Result<Option<(Recovered, Vec<CorruptionFinding>, DurableState)>, StoreError> {
    let Some(mut scanned) = scan(fs, dir)? else { return Ok(None) };
    check_identity(dir, &scanned)?;
    if let Some(frame) = &scanned.unproven {
        frame.changes.iter().for_each(|change| scanned.state.apply(change, frame.base));
    }
    let shared = DurableState { state: scanned.state, segments: scanned.segments, window };
    Ok(Some((shared.recovered()?, scanned.findings, shared)))
}

/// Fails if the latest identity record may have been lost.
fn check_identity(dir: &Path, scanned: &ScanResult) -> Result<(), StoreError> {
    let has_newer_identity =
        scanned.unproven.as_ref().is_some_and(|frame| frame.write_set.identity);
    if has_newer_identity
        || (scanned.state.identity.is_some() && !scanned.state.identity_may_be_stale)
    {
        return Ok(());
    }
    let reasons: Vec<String> = scanned.findings.iter().map(ToString::to_string).collect();
    Err(StoreError::IdentityUnreadable { dir: dir.to_owned(), reason: reasons.join("; ") })
}

/// Writes a seal at the end of a segment, in the position of frame `end`, to record that a later
/// segment exists. The loss of that segment is then detected.
fn mark_continued(
    fs: &dyn FileSystem,
    dir: &Path,
    header: &SegmentHeader,
    offset: u64,
    end: u64,
) -> Result<(), StoreError> {
    let segment = segment::open(fs, dir, header.number, true)?;
    let pos = header.position(offset, end);
    let mut seal = Vec::new();
    encode_frame(&mut seal, pos, FrameKind::Seal { continues: true }, &WriteSet::default(), &[]);
    segment.write(&seal, offset)?;
    segment.sync()
}

/// Removes segments that a checkpoint has made obsolete. Failures are retried at the next start. A
/// segment with read errors is quarantined instead, because it may hold the only copy of some data
/// and may be readable once the disk is repaired.
fn remove_segments(fs: &dyn FileSystem, dir: &Path, removed: Vec<Segment>) {
    let mut quarantined_any = false;
    for Segment { path, had_read_errors, .. } in removed {
        let quarantine_path = segment::quarantine_path_of(&path);
        let result =
            if had_read_errors { fs.rename(&path, &quarantine_path) } else { fs.remove(&path) };
        match result {
            Ok(()) if had_read_errors => {
                quarantined_any = true;
                tracing::error!(
                    path = %quarantine_path.display(),
                    "quarantined a log segment with read errors; it is removed at the next start \
                     that finds no corruption"
                );
            }
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old log segment");
            }
        }
    }
    // Make the rename durable. Under its old name, the next start would remove the segment.
    if quarantined_any && let Err(error) = fs.sync_dir(dir) {
        tracing::warn!(path = %dir.display(), %error, "cannot sync the log directory");
    }
}

/// Removes segments quarantined by earlier starts: all of them if no corruption remains, and
/// otherwise the oldest beyond [`QUARANTINED_MAX`].
fn prune_quarantined(fs: &dyn FileSystem, dir: &Path, is_damaged: bool) {
    // If listing fails, a later start cleans up.
    let mut quarantined = fs.list(dir).unwrap_or_default();
    quarantined.retain(|name| name.ends_with(segment::QUARANTINE_SUFFIX));
    let keep = if is_damaged { QUARANTINED_MAX } else { 0 };
    for name in quarantined.iter().take(quarantined.len().saturating_sub(keep)) {
        let path = dir.join(name);
        match fs.remove(&path) {
            Ok(()) => tracing::info!(path = %path.display(), "removed a quarantined log segment"),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot remove an old log segment");
            }
        }
    }
}

fn remove_unfinished(fs: &dyn FileSystem, dir: &Path) -> Result<(), StoreError> {
    for name in fs.list(dir).map_err(StoreError::io("list", dir))? {
        if name.ends_with(segment::UNFINISHED_SUFFIX) {
            let path = dir.join(name);
            fs.remove(&path).map_err(StoreError::io("remove", &path))?;
        }
    }
    Ok(())
}

pub(super) fn random_u64() -> Result<u64, StoreError> {
    getrandom::u64().map_err(|error| {
        let path = Path::new("the operating system's random number generator");
        StoreError::io("read", path)(std::io::Error::other(error.to_string()))
    })
}
