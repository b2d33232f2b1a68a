//! Receives a copy from a donor, chunk by chunk.
//!
//! An interrupted transfer resumes by hashing the partial file. That file must therefore be deleted
//! as soon as a sync of it fails: the lost data stays readable in the page cache, and later syncs
//! do not report the error again.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_engine::{Engine as _, Fault};
use quorate_raft::ids::{Generation, LogId};
use quorate_shard::StageId;
use quorate_sql::Position;
use quorate_transfer::{ChunkData, ChunkHash, ChunkLayout};

use super::{CopyFiles, FILE, INCOMING, disk_space, make_dir, remove_dir, rename, sync};
use quorate_sqlite::task::Task;
use quorate_sqlite::{SqliteEngine, io_fault, verify_file};
use quorate_system::storage_meter::MeteredFile as _;

/// Bytes written between background syncs. This shortens the final sync and avoids stalling other
/// writers on the disk.
const FLUSH_BYTES: u64 = 8 * 1024 * 1024;

/// A partial file and the hashes of the chunks that it already holds.
type Resumed = (IncomingFile, Vec<ChunkHash>);

/// A file that is being received.
#[derive(Debug)]
pub struct IncomingFile {
    files: CopyFiles,
    log: LogId,
    dir: PathBuf,
    path: PathBuf,
    file: File,
    /// The length of the file when the transfer began.
    resumed_bytes: u64,
    /// The length and hash of each chunk that has replaced older content, by offset.
    replaced: BTreeMap<u64, (u32, ChunkHash)>,
    unflushed: u64,
    flusher: Flusher,
}

/// Syncs a file in the background while it is being written.
#[derive(Debug)]
struct Flusher {
    file: Arc<File>,
    dir: PathBuf,
    task: Option<Task<Result<(), Fault>>>,
    /// The outcome of the syncs that have ended.
    result: Result<(), Fault>,
}

impl Flusher {
    /// Creates a flusher for `file` in directory `dir`.
    fn new(file: &File, dir: &Path) -> std::io::Result<Self> {
        let (file, dir) = (Arc::new(file.try_clone()?), dir.to_owned());
        Ok(Self { file, dir, task: None, result: Ok(()) })
    }

    /// Starts a sync, unless one is running or has failed. Returns whether it did.
    fn flush(&mut self) -> bool {
        if self.task.as_ref().is_some_and(|task| !task.is_finished()) || self.join().is_err() {
            return false;
        }
        let (file, dir) = (Arc::clone(&self.file), self.dir.clone());
        let sync = move || {
            discard_on_error(&dir, file.sync_data().map_err(|error| io_fault(&dir, &error)))
        };
        // Without a thread, the final sync covers the data.
        self.task = Task::start("snapshot-flush", sync).ok();
        true
    }

    /// Waits for the running sync. The caller must propagate an error, because the kernel reports
    /// it only once and the final sync may succeed.
    fn join(&mut self) -> Result<(), Fault> {
        if let Some(task) = self.task.take() {
            let panicked = |_| Err(Fault::Io("the snapshot flush thread panicked".to_owned()));
            self.result = task.join().unwrap_or_else(panicked);
        }
        self.result.clone()
    }
}

impl Drop for Flusher {
    /// Waits for pending syncs, so that a resumed transfer cannot reuse a file whose sync is about
    /// to fail.
    fn drop(&mut self) {
        // On failure the file has already been deleted.
        let _ = self.join();
    }
}

/// Returns the result of a sync, after deleting `dir` if it failed.
fn discard_on_error(dir: &Path, result: Result<(), Fault>) -> Result<(), Fault> {
    if result.is_err() {
        remove_dir(dir)?;
    }
    result
}

impl IncomingFile {
    /// Starts or resumes receiving a copy. Also returns the hashes of the chunks that are already
    /// present.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn begin(files: &CopyFiles, log: LogId, layout: ChunkLayout) -> Result<Resumed, Fault> {
        Self::begin_in(files, log, files.shard(log).join(INCOMING), layout)
    }

    /// Like [`IncomingFile::begin`], for a restore file that is to be staged.
    ///
    /// # Errors
    /// As for [`IncomingFile::begin`].
    pub fn begin_stage(
        files: &CopyFiles,
        log: LogId,
        stage: StageId,
        layout: ChunkLayout,
    ) -> Result<Resumed, Fault> {
        Self::begin_in(files, log, files.staging(log, stage), layout)
    }

    fn begin_in(
        files: &CopyFiles,
        log: LogId,
        dir: PathBuf,
        layout: ChunkLayout,
    ) -> Result<Resumed, Fault> {
        make_dir(&dir)?;
        let path = dir.join(FILE);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(&path).map_err(|error| io_fault(&path, &error))?;
        let file_len = file.metadata().map_err(|error| io_fault(&path, &error))?.len();
        files.ensure_space(log, &dir, layout.bytes.saturating_sub(file_len))?;
        let flusher = Flusher::new(&file, &dir).map_err(|error| io_fault(&path, &error))?;
        let incoming = Self {
            files: files.clone(),
            log,
            dir,
            path,
            file,
            resumed_bytes: file_len,
            replaced: BTreeMap::new(),
            unflushed: 0,
            flusher,
        };
        let hashes = incoming.hash_existing_chunks(layout)?;
        Ok((incoming, hashes))
    }

    fn hash_existing_chunks(&self, layout: ChunkLayout) -> Result<Vec<ChunkHash>, Fault> {
        let fault = |error: std::io::Error| io_fault(&self.path, &error);
        let file_len = self.file.metadata().map_err(fault)?.len();
        if file_len > layout.bytes {
            self.file.set_len(layout.bytes).map_err(fault)?;
        }
        let mut buffer = vec![0; layout.chunk as usize];
        let mut hashes = Vec::new();
        for chunk in 0..layout.chunks() {
            let (offset, len) = layout.chunk_range(chunk);
            if offset + u64::from(len) > file_len {
                break;
            }
            let part = &mut buffer[..len as usize];
            self.file.read_metered(part, offset).map_err(fault)?;
            hashes.push(*blake3::hash(part).as_bytes());
        }
        Ok(hashes)
    }

    /// Verifies a chunk against its hash and writes it.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the chunk is invalid, or another fault if it cannot be written.
    pub fn write(
        &mut self,
        offset: u64,
        len: u32,
        hash: ChunkHash,
        data: &ChunkData,
    ) -> Result<(), Fault> {
        let unpacked;
        let bytes: &[u8] = match data {
            ChunkData::Plain(bytes) => bytes,
            ChunkData::Compressed(bytes) => {
                let invalid = |error| invalid_chunk(&format!("it cannot be decompressed: {error}"));
                unpacked = zstd::bulk::decompress(bytes, len as usize).map_err(invalid)?;
                &unpacked
            }
            ChunkData::Unchanged => return Err(invalid_chunk("it has no content")),
        };
        if bytes.len() != len as usize || *blake3::hash(bytes).as_bytes() != hash {
            return Err(invalid_chunk("its length or hash does not match"));
        }
        // Other writers may have used up the space since the transfer began. Archives are evicted
        // only when the transfer is restarted.
        disk_space::check(&self.dir, u64::from(len))?;
        self.file.write_metered(bytes, offset).map_err(|error| io_fault(&self.path, &error))?;
        if offset < self.resumed_bytes {
            self.replaced.insert(offset, (len, hash));
        }
        self.unflushed += u64::from(len);
        if self.unflushed >= FLUSH_BYTES && self.flusher.flush() {
            self.unflushed = 0;
        }
        Ok(())
    }

    /// Reads back the chunks that have replaced older content. If such a write is lost, the pages of
    /// an earlier snapshot remain, and their checksums are valid.
    fn check_replaced_chunks(&self) -> Result<(), Fault> {
        let mut chunk = Vec::new();
        for (offset, (len, hash)) in &self.replaced {
            chunk.resize(*len as usize, 0);
            let read = self.file.read_metered(&mut chunk, *offset);
            read.map_err(|error| io_fault(&self.path, &error))?;
            if blake3::hash(&chunk).as_bytes() != hash {
                let path = quorate_sqlite::fault_path(&self.path);
                return Err(Fault::Io(format!("{path}: the write at byte {offset} was lost")));
            }
        }
        Ok(())
    }

    /// Syncs the file, checks that it is a copy at position `at`, and renames it to generation
    /// `to`.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the check fails; the file is then deleted. After other faults, its
    /// durable part is kept for resuming.
    pub fn finish(self, bytes: u64, at: Position, to: Generation) -> Result<(), Fault> {
        self.check_replaced_chunks()?;
        let Self { files, log, dir, path, file, mut flusher, .. } = self;
        flusher.join()?;
        discard_on_error(&dir, file.sync_all().map_err(|error| io_fault(&path, &error)))?;
        drop(file);
        let checked = check_copy(&path, bytes, at);
        if let Err(fault @ Fault::Corrupt(_)) = checked {
            remove_dir(&dir)?;
            return Err(fault);
        }
        checked?;
        discard_on_error(&dir, sync(&path).and_then(|()| sync(&dir)))?;
        let target = files.shard(log).join(to.to_string());
        // Any existing directory was never recorded as live, since `to` follows the live
        // generation.
        remove_dir(&target)?;
        rename(&dir, &target)?;
        // The transfer may also have created the shard's directory and the one above it.
        files.sync_shard_path(log)
    }

    /// Syncs the file, checks that it is a valid copy, and keeps it as `stage`.
    ///
    /// # Errors
    /// The file is invalid, or it cannot be read or written.
    pub fn finish_stage(self, bytes: u64, stage: StageId) -> Result<(), Fault> {
        self.check_replaced_chunks()?;
        let Self { files, log, dir, path, file, mut flusher, .. } = self;
        flusher.join()?;
        discard_on_error(&dir, file.sync_all().map_err(|error| io_fault(&path, &error)))?;
        drop(file);
        check_length(&path, bytes)?;
        files.finish_staging(log, stage)
    }
}

/// Checks the file's length and pages, and that it opens as a copy at position `at`.
fn check_copy(path: &Path, bytes: u64, at: Position) -> Result<(), Fault> {
    check_length(path, bytes)?;
    verify_file(path)?;
    let mut engine = SqliteEngine::open(path)?;
    // The shard reads the metadata first. If it is corrupt, fail now so that another donor is used.
    engine.metadata()?;
    let position = engine.position();
    if position != at {
        let (actual, expected) = (position.index, at.index);
        return Err(Fault::Corrupt(format!(
            "the received copy is at entry {actual}, expected {expected}"
        )));
    }
    Ok(())
}

fn check_length(path: &Path, bytes: u64) -> Result<(), Fault> {
    let actual = path.metadata().map_err(|error| io_fault(path, &error))?.len();
    if actual == bytes {
        return Ok(());
    }
    Err(Fault::Corrupt(format!("the received file has {actual} bytes, expected {bytes}")))
}

fn invalid_chunk(reason: &str) -> Fault {
    Fault::Corrupt(format!("received an invalid chunk: {reason}"))
}

#[cfg(test)]
mod tests;
