//! The segmented log on disk: appending frames, rolling to a new segment, and writing checkpoints.
//!
//! All calls are synchronous and made by one thread (see [`super::writer`]). Other threads read
//! through [`DurableState`].

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use quorate_raft::ids::NodeId;
use quorate_raft::storage::{Identity, Recovered, Window};
use quorate_raft::version::{ClusterVersion, Versions};

use super::checkpoint::{CheckpointPlan, Purpose};
use super::error::{StoreError, check_format};
use super::finding::CorruptionFinding;
use super::frame::{
    FIRST_FRAME, SegmentHeader, encode_frame, encode_trailer, frame_bytes, payload_offset,
};
use super::fs::FileSystem;
use super::item::{Batch, Change};
use super::scan::{ScanResult, Tail, UnprovenFrame, scan};
use super::segment::Segment;
use super::shared::DurableState;
use super::state::{FrameChanges, PayloadLocation, StoreState};
use super::{Options, checkpoint, identity, segment};

/// Maximum number of quarantined segments kept while corruption is unrepaired. The newest are kept.
const QUARANTINED_MAX: usize = 32;

/// The segment that is being written.
struct ActiveSegment {
    segment: Segment,
    tail: Tail,
    buffer: Vec<u8>,
}

impl ActiveSegment {
    /// The offset that would follow the trailer of `batch`.
    fn end_after(&self, batch: &Batch, manifest: &[u8]) -> u64 {
        let frame = frame_bytes(batch.bytes.len() + manifest.len() + self.tail.manifest.len());
        self.tail.offset + frame + frame_bytes(manifest.len())
    }

    /// Writes the next frame without a sync, and returns the location of its payload.
    fn write_frame(
        &mut self,
        batch: &Batch,
        manifest: Vec<u8>,
    ) -> Result<PayloadLocation, StoreError> {
        let Tail { header, offset, number, manifest: mirror } = &self.tail;
        let pos = header.position(*offset, *number);
        encode_frame(&mut self.buffer, pos, [&batch.bytes, &manifest, mirror]);
        self.segment.write(&self.buffer, pos.offset)?;
        let (offset, number) = (pos.offset + self.buffer.len() as u64, pos.number + 1);
        self.tail = Tail { header: *header, offset, number, manifest };
        Ok(PayloadLocation { segment: pos.segment, offset: payload_offset(pos.offset) })
    }

    /// Writes a trailer after the last frame, without a sync.
    fn write_trailer(&mut self, continues: bool) -> Result<(), StoreError> {
        let Tail { header, offset, number, manifest } = &self.tail;
        encode_trailer(&mut self.buffer, header.position(*offset, *number), continues, manifest);
        self.segment.write(&self.buffer, *offset)
    }
}

/// The log, open for writing.
pub(super) struct SegmentedLog {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    options: Options,
    shared: Arc<RwLock<DurableState>>,
    active: ActiveSegment,
    poisoned_by: Option<Arc<StoreError>>,
}

/// A segment under construction. It is written, synced and renamed before anything depends on it.
struct NewSegment {
    active: ActiveSegment,
    /// The changes and locations of its frames.
    changes: Vec<FrameChanges>,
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
        Self { fs, dir, options, shared, active, poisoned_by: None }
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
        match Self::try_open(Arc::clone(&fs), dir, expected, options.clone(), true) {
            // Without the space for a checkpoint, leave even a corrupt segment to a later one.
            Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {
                Self::try_open(fs, dir, expected, options, false)
            }
            opened => opened,
        }
    }

    fn try_open(
        fs: Arc<dyn FileSystem>,
        dir: &Path,
        expected: Option<NodeId>,
        options: Options,
        may_checkpoint: bool,
    ) -> Result<Option<(Self, Vec<CorruptionFinding>)>, StoreError> {
        let Some(mut scanned) = scan(&*fs, dir)? else { return Ok(None) };
        if scanned.node.is_some() {
            check_format(dir, expected, scanned.node)?;
        }
        if let Some((path, offset)) = scanned.newer_release_at {
            return Err(StoreError::NewerRelease { path, offset });
        }
        let node = recover_identity(&*fs, dir, &mut scanned)?;
        check_format(dir, expected, Some(node))?;
        // What was just read may exist only in the page cache. Sync the directory entries here; the
        // last frame is made durable by rewriting it below.
        remove_unfinished(&*fs, dir)?;
        fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
        let ScanResult { state, findings, segments, mut leftovers, .. } = scanned;
        let ScanResult { next_frame, unproven, tail, unmarked, has_new_damage, .. } = scanned;
        let number = segments.keys().next_back().map_or(1, |last| last + 1);
        let window = options.window;
        let mut shared = DurableState { state, segments, window };
        // If new corruption was found, keep the leftovers: the checkpoint that replaced them may be
        // the corrupt part.
        if !has_new_damage {
            // One of them may have been due for quarantine when the process crashed.
            let is_damaged = shared.state.damaged;
            leftovers.iter_mut().for_each(|segment| segment.had_read_errors |= is_damaged);
            remove_segments(&*fs, dir, leftovers);
        }
        let mut header = SegmentHeader {
            number,
            first_frame: next_frame,
            previous_salt: tail.as_ref().map_or(0, |tail| tail.header.salt),
            ..SegmentHeader::first(node, random_u64()?)
        };
        if let Some(mut last) = shared.segments.last_entry() {
            last.get_mut().end = header.first_frame;
        }
        let repairs = has_new_damage && !shared.state.damaged;
        let purpose = if repairs { Purpose::Repair } else { Purpose::Routine };
        let plan = may_checkpoint.then(|| checkpoint::plan(&shared, &options, purpose)).flatten();
        header.checkpoint = plan.is_some();
        let mut new_segment = NewSegment::new(&*fs, dir, header)?;
        if let Some(plan) = &plan {
            checkpoint::write(&shared, plan, |batch| new_segment.write_frame(batch))?;
        }
        new_segment.write_damage_record(&shared.state)?;
        if let Some(UnprovenFrame { batch, .. }) = unproven {
            new_segment.write_frame(&batch)?;
        }
        let (active, changes) = new_segment.finish(&*fs, dir, &options)?;
        let obsolete = plan.map(|plan| plan.obsolete).unwrap_or_default();
        let ends = unmarked.into_iter().chain(tail);
        for tail in ends.filter(|tail| !obsolete.contains(&tail.header.number)) {
            mark_continued(&*fs, dir, tail)?;
        }
        shared.add_segment(&active.segment, number, &changes);
        // Prune earlier quarantined segments before this start adds new ones.
        prune_quarantined(&*fs, dir, shared.state.damaged);
        remove_segments(&*fs, dir, shared.take_segments(&obsolete));
        Ok(Some((Self::new(fs, dir, options, shared, active), findings)))
    }

    /// Returns the node that owns this log.
    pub(super) fn node(&self) -> NodeId {
        self.active.tail.header.node
    }

    /// Returns the cluster version in the node's identity.
    pub(super) fn cluster_version(&self) -> ClusterVersion {
        let shared = self.shared.read().unwrap_or_else(PoisonError::into_inner);
        shared.state.identity.as_ref().map_or(Versions::SUPPORTED.oldest, |it| it.cluster_version)
    }

    /// Returns the state that other threads read.
    pub(super) fn shared(&self) -> Arc<RwLock<DurableState>> {
        Arc::clone(&self.shared)
    }

    /// Writes `group` as one frame, with one sync, and adds its trailer. The first error poisons the log,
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

    /// Makes the last trailer durable. Until then, a power failure leaves the last frame unproven.
    pub(super) fn sync_trailer(&mut self) -> Result<(), StoreError> {
        if self.poisoned_by.is_some() {
            return Ok(());
        }
        self.active.segment.sync().inspect_err(|error| self.poison(error))
    }

    /// Frees the space of compacted entries now, using at most `bytes_max` more meanwhile.
    pub(super) fn reclaim(&mut self, bytes_max: u64) {
        let size = |log: &Self| {
            let shared = log.shared.read().unwrap_or_else(PoisonError::into_inner);
            shared.segments.values().rev().skip(1).map(|segment| segment.size).sum::<u64>()
                + log.active.segment.size
        };
        while self.poisoned_by.is_none() {
            let (before, number) = (size(self), self.active.tail.header.number);
            match self.roll(Purpose::Reclaim(bytes_max)) {
                Ok(()) if size(self) < before => {}
                Ok(()) => return,
                Err(error) => return self.abandon_segment(number + 1, &error),
            }
        }
    }

    /// Handles a failure to start the segment `number`. Nothing depends on a segment that does not
    /// have its final name yet, so the log then continues in the active one.
    fn abandon_segment(&mut self, number: u64, error: &StoreError) {
        let is_absent =
            |names: Vec<String>| names.iter().all(|name| segment::parse_name(name) != Some(number));
        if self.fs.list(&self.dir).is_ok_and(is_absent)
            && remove_unfinished(&*self.fs, &self.dir).is_ok()
        {
            tracing::debug!(%error, "cannot reclaim log space");
        } else {
            self.poison(error);
        }
    }

    fn try_append(&mut self, group: &Batch) -> Result<(), StoreError> {
        // An older release must refuse the directory before it holds anything of the new version.
        if let Some((new, dir)) = group.identity().zip(self.dir.parent())
            && new.cluster_version > self.cluster_version()
        {
            super::directory::write_format(&*self.fs, dir, new.node, new.cluster_version)?;
        }
        let manifest = group.manifest();
        if self.active.end_after(group, &manifest) > self.options.segment_bytes
            && self.active.tail.offset > FIRST_FRAME
        {
            self.roll(Purpose::Routine)?;
        }
        let end = self.active.end_after(group, &manifest);
        if end > self.active.segment.size {
            self.active.segment.extend(self.options.allocation(end))?;
        }
        let base = self.active.write_frame(group, manifest)?;
        let Tail { offset, manifest, .. } = &self.active.tail;
        assert_eq!(offset + frame_bytes(manifest.len()), end, "the frame has the predicted size");
        self.active.segment.sync()?;
        // The trailer precedes the completion, so a killed process leaves no acknowledged frame
        // unproven. It goes only to the page cache.
        self.active.write_trailer(false)?;
        if let Some(new) = group.identity() {
            identity::write(&*self.fs, &self.dir, new)?;
        }
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        group.changes.iter().for_each(|change| shared.state.apply(change, base));
        drop(shared);
        self.active.buffer.shrink_to(self.options.group_bytes_max);
        Ok(())
    }

    /// Starts the next segment, beginning with a checkpoint if one is worthwhile. To
    /// reclaim space, a segment is started only then.
    fn roll(&mut self, purpose: Purpose) -> Result<(), StoreError> {
        assert!(self.poisoned_by.is_none(), "nothing is written after a failed write");
        let mut header = SegmentHeader {
            number: self.active.tail.header.number + 1,
            first_frame: self.active.tail.number,
            previous_salt: self.active.tail.header.salt,
            ..SegmentHeader::first(self.active.tail.header.node, random_u64()?)
        };
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut last) = shared.segments.last_entry() {
            // Record the segment's final size, which counts towards the space that a checkpoint
            // frees.
            last.get_mut().size = self.active.segment.size;
            last.get_mut().end = self.active.tail.number;
        }
        drop(shared);
        let shared = self.shared.read().unwrap_or_else(PoisonError::into_inner);
        let plan = checkpoint::plan(&shared, &self.options, purpose);
        if plan.is_none() && purpose != Purpose::Routine {
            return Ok(());
        }
        header.checkpoint = plan.is_some();
        let mut new_segment = NewSegment::new(&*self.fs, &self.dir, header)?;
        if let Some(plan) = &plan {
            checkpoint::write(&shared, plan, |batch| new_segment.write_frame(batch))?;
            new_segment.write_damage_record(&shared.state)?;
        }
        drop(shared);
        let (next, changes) = new_segment.finish(&*self.fs, &self.dir, &self.options)?;
        let obsolete = plan.map(|plan| plan.obsolete).unwrap_or_default();
        let mut shared = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        shared.add_segment(&next.segment, next.tail.header.number, &changes);
        let removed = shared.take_segments(&obsolete);
        assert_eq!(removed.len(), obsolete.len(), "a checkpoint replaces existing segments");
        drop(shared);
        let previous = std::mem::replace(&mut self.active, next);
        if !obsolete.contains(&previous.tail.header.number) {
            mark_continued(&*self.fs, &self.dir, previous.tail)?;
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
        let active = ActiveSegment { segment, tail: Tail::start(header), buffer: Vec::new() };
        Ok(Self { active, changes: Vec::new() })
    }

    /// Writes one of the segment's initial frames.
    fn write_frame(&mut self, batch: &Batch) -> Result<(), StoreError> {
        let base = self.active.write_frame(batch, batch.manifest())?;
        self.changes.push((base, batch.changes.clone()));
        self.active.tail.header.initial_frames += 1;
        Ok(())
    }

    /// Records that records were lost, so that it stays known after the corrupt segments are
    /// removed.
    fn write_damage_record(&mut self, state: &StoreState) -> Result<(), StoreError> {
        if state.damaged { self.write_frame(&Batch::of(Change::Damaged(true))) } else { Ok(()) }
    }

    /// Syncs the segment and renames it to its final name. A crash before that leaves a temporary
    /// file, which the next start removes.
    fn finish(
        self,
        fs: &dyn FileSystem,
        dir: &Path,
        options: &Options,
    ) -> Result<(ActiveSegment, Vec<FrameChanges>), StoreError> {
        let Self { mut active, changes } = self;
        let tail = &mut active.tail;
        tail.header.size = options.allocation(tail.offset + frame_bytes(tail.manifest.len()));
        let header = tail.header;
        active.segment.write(&header.encode(), 0)?;
        active.segment.size = tail.offset;
        active.segment.extend(header.size)?;
        active.write_trailer(false)?;
        active.segment.sync()?;
        let path = segment::segment_path(dir, header.number);
        fs.rename(&active.segment.path, &path).map_err(StoreError::io("rename", &path))?;
        fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
        active.segment.path = path;
        Ok((active, changes))
    }
}

/// Reads the log in `dir` without modifying it.
pub(super) fn read_only(
    fs: &dyn FileSystem,
    dir: &Path,
    window: Window,
) -> Result<Option<(Recovered, Vec<CorruptionFinding>, DurableState)>, StoreError> {
    let Some(mut scanned) = scan(fs, dir)? else { return Ok(None) };
    recover_identity(fs, dir, &mut scanned)?;
    if let Some(frame) = &scanned.unproven {
        frame.batch.changes.iter().for_each(|change| scanned.state.apply(change, frame.base));
    }
    let shared = DurableState { state: scanned.state, segments: scanned.segments, window };
    Ok(Some((shared.recovered()?, scanned.findings, shared)))
}

/// Takes the identity from its spare copy if the latest one in the log may have been lost. Returns
/// the node's id.
fn recover_identity(
    fs: &dyn FileSystem,
    dir: &Path,
    scanned: &mut ScanResult,
) -> Result<NodeId, StoreError> {
    let state = &mut scanned.state;
    let unproven = scanned.unproven.as_ref().and_then(|frame| frame.batch.identity());
    let recorded = if state.identity_may_be_stale { None } else { state.identity.as_ref() };
    if let Some(latest) = unproven.or(recorded) {
        return Ok(latest.node);
    }
    let is_own = |spare: &Identity| scanned.node.is_none_or(|node| node == spare.node);
    let Some(spare) = identity::read(fs, dir).filter(is_own) else {
        let reasons: Vec<String> = scanned.findings.iter().map(ToString::to_string).collect();
        let (dir, reason) = (dir.to_owned(), reasons.join("; "));
        return Err(StoreError::IdentityUnreadable { dir, reason });
    };
    state.damaged = true;
    Ok(state.identity.insert(spare).node)
}

/// Writes a trailer at the `tail` of a segment, recording that a later segment exists. The loss of that segment is
/// then detected.
fn mark_continued(fs: &dyn FileSystem, dir: &Path, tail: Tail) -> Result<(), StoreError> {
    let segment = segment::open(fs, dir, tail.header.number, true)?;
    let mut ended = ActiveSegment { segment, tail, buffer: Vec::new() };
    ended.write_trailer(true)?;
    ended.segment.sync()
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
