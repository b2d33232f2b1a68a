//! Executes audits: reads a shard's newest snapshot and its segments as a restore would, without
//! writing anything to disk.

use std::io::Read as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_core::backup::{Audit, AuditDepth, Loss, SnapshotName, Timeline, Verdict};
use tokio::runtime::Handle;

use super::download::{Download, RANGE_BYTES};
use super::store::damaged;
use super::{BackupError, BackupStore};

/// The highest rate of one audit, in decompressed bytes of a snapshot or stored bytes of segments.
/// The core bounds the average.
const BYTES_PER_SECOND: u32 = 32 << 20;
/// The first bytes of a zstd frame.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The first bytes of a SQLite database.
const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// Reads the objects of one timeline. Blocks, and so must not be used from an asynchronous task.
pub(super) struct Auditor<'a> {
    store: &'a BackupStore,
    timeline: &'a Timeline,
    stopping: &'a AtomicBool,
    /// The time before which nothing more is read; `None` for no limit.
    resume_at: Option<Instant>,
    objects: u64,
    bytes: u64,
}

impl<'a> Auditor<'a> {
    pub(super) fn new(
        store: &'a BackupStore,
        timeline: &'a Timeline,
        stopping: &'a AtomicBool,
    ) -> Self {
        Self { store, timeline, stopping, resume_at: None, objects: 0, bytes: 0 }
    }

    /// Checks an owner's claim, at a limited rate.
    pub(super) fn audit(mut self, audit: Audit) -> Result<Verdict, BackupError> {
        self.resume_at = Some(Instant::now());
        let mut loss = self.check_snapshot(audit.snapshot, audit.depth)?;
        if loss.is_none() && audit.depth > AuditDepth::Probe && audit.end > audit.snapshot.at.index
        {
            let (store, timeline, runtime) = (self.store, self.timeline, Handle::current());
            let catalog = runtime.block_on(store.segments_since(timeline, audit.snapshot))?;
            loss = audit.check_segments(catalog, |name| {
                match runtime.block_on(store.get_segment(timeline, name)) {
                    Ok((_, bytes)) => {
                        (self.objects, self.bytes) = (self.objects + 1, self.bytes + bytes);
                        self.pace(bytes).map(|()| true)
                    }
                    Err(BackupError::Damaged { .. } | BackupError::Missing(_)) => Ok(false),
                    Err(error) => Err(error),
                }
            })?;
        }
        Ok(loss.map_or(Verdict::Intact { objects: self.objects, bytes: self.bytes }, Verdict::Lost))
    }

    /// Reads the start of a snapshot, or all of it at [`AuditDepth::Content`].
    pub(super) fn check_snapshot(
        &mut self,
        name: SnapshotName,
        depth: AuditDepth,
    ) -> Result<Option<Loss>, BackupError> {
        match self.read_snapshot(name, depth) {
            Ok(()) => Ok(None),
            Err(BackupError::Missing(_)) => Ok(Some(Loss::MissingSnapshot(name))),
            Err(BackupError::Damaged { .. }) => Ok(Some(Loss::DamagedSnapshot(name))),
            Err(error) => Err(error),
        }
    }

    fn read_snapshot(&mut self, name: SnapshotName, depth: AuditDepth) -> Result<(), BackupError> {
        let (path, runtime) = (self.store.snapshot_path(self.timeline, name), Handle::current());
        let foreign = || damaged(&path, "it is not a compressed database");
        if depth < AuditDepth::Content {
            let mut start = ZSTD_MAGIC.map(|_| 0);
            let mut download = Download::start(self.store, &runtime, &path, start.len() as u64)?;
            download.read_exact(&mut start).map_err(|error| download.explain(error))?;
            return if start == ZSTD_MAGIC { Ok(()) } else { Err(foreign()) };
        }
        let mut download = Download::start(self.store, &runtime, &path, RANGE_BYTES)?;
        let (mut decoder, mut start) = (zstd::Decoder::new(&mut download)?, [0; 16]);
        let mut read = decoder.read_exact(&mut start).map(|()| start.len() as u64);
        while let Ok(bytes @ 1..) = read {
            self.pace(bytes)?;
            read = std::io::copy(&mut decoder.by_ref().take(1 << 20), &mut std::io::sink());
        }
        drop(decoder);
        (self.objects, self.bytes) = (self.objects + 1, self.bytes + download.received());
        read.map_err(|error| download.explain(error))?;
        if start == *SQLITE_MAGIC { Ok(()) } else { Err(foreign()) }
    }

    /// Waits for as long as `bytes` may take.
    fn pace(&mut self, bytes: u64) -> Result<(), BackupError> {
        if let Some(resume_at) = &mut self.resume_at {
            let now = Instant::now();
            *resume_at = now.max(*resume_at + Duration::from_secs(bytes) / BYTES_PER_SECOND);
            std::thread::sleep(*resume_at - now);
        }
        match self.stopping.load(Ordering::Relaxed) {
            true => Err(BackupError::Local("the node is shutting down".to_owned())),
            false => Ok(()),
        }
    }
}
