//! Executes audits: reads a shard's newest snapshot and its segments as a restore would, without
//! writing anything to disk.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blake3::Hasher;
use object_store::path::Path;
use quorate_backup::{Audit, AuditDepth, Loss, SnapshotName, Timeline, Verdict};
use tokio::runtime::Handle;

use super::download::{Download, RANGE_BYTES};
use super::encryption::AGE_MAGIC;
use super::error::damaged;
use super::{BackupError, BackupStore};

/// The highest rate of one audit, in decompressed bytes of a snapshot or stored bytes of segments.
/// The core bounds the average.
const BYTES_PER_SECOND: u32 = 32 << 20;
/// The first bytes of a zstd frame.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The first bytes of a SQLite database.
const SQLITE_MAGIC: &[u8; 16] = b"SQLite format 3\0";
/// How many bytes are copied before the pace is checked again.
const PACED_CHUNK_BYTES: u64 = 1 << 20;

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
        let mut loss = self.check_snapshot(audit.snapshot, audit.snapshot_depth())?;
        if loss.is_none() && audit.depth > AuditDepth::Probe && audit.end > audit.snapshot.at.index
        {
            let (store, timeline, runtime) = (self.store, self.timeline, Handle::current());
            let catalog = runtime.block_on(store.segments_since(timeline, audit.snapshot))?;
            loss = audit.check_segments(catalog, |name| {
                match runtime.block_on(store.check_segment(timeline, name)) {
                    Ok(bytes) => {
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
        let is_probe = depth < AuditDepth::Content;
        let range_bytes = if is_probe { ZSTD_MAGIC.len() as u64 } else { RANGE_BYTES };
        let mut download = Download::start(self.store, &runtime, &path, range_bytes)?;
        let checked = match (is_probe, name.keys.is_some()) {
            (true, true) => expect_start(&path, &mut download, AGE_MAGIC),
            (true, false) => expect_start(&path, &mut download, &ZSTD_MAGIC),
            (false, true) => {
                let hash = self.store.snapshot_hash_path(self.timeline, name);
                let (expected, mut hasher) =
                    (runtime.block_on(self.store.get(&hash))?, Hasher::new());
                self.copy(&path, &mut download, &mut hasher).and_then(|()| {
                    let is_intact = expected == hasher.finalize().to_hex().as_bytes();
                    is_intact.then_some(()).ok_or_else(|| damaged(&path, "its hash differs"))
                })
            }
            (false, false) => {
                let mut plain = zstd::Decoder::new(&mut download)?;
                expect_start(&path, &mut plain, SQLITE_MAGIC)
                    .and_then(|()| self.copy(&path, &mut plain, &mut std::io::sink()))
            }
        };
        if !is_probe {
            (self.objects, self.bytes) = (self.objects + 1, self.bytes + download.received());
        }
        checked.map_err(|error| download.explain(error))
    }

    /// Reads the rest of the object at `path`, at a limited rate.
    fn copy(
        &mut self,
        path: &Path,
        from: &mut impl Read,
        to: &mut impl Write,
    ) -> Result<(), BackupError> {
        loop {
            match std::io::copy(&mut from.take(PACED_CHUNK_BYTES), to)
                .map_err(|it| damaged(path, it))?
            {
                0 => return Ok(()),
                bytes => self.pace(bytes)?,
            }
        }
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

fn expect_start(path: &Path, object: &mut impl Read, magic: &[u8]) -> Result<(), BackupError> {
    let mut start = vec![0; magic.len()];
    object.read_exact(&mut start).map_err(|error| damaged(path, error))?;
    if start == magic { Ok(()) } else { Err(damaged(path, "it is not a snapshot")) }
}
