//! An immutable snapshot file that other servers read in chunks.

use std::fs::File;
use std::path::PathBuf;

use bytes::Bytes;
use quorate_engine::Fault;
use quorate_raft::ids::{Generation, LogId};
use quorate_sql::Position;
use quorate_transfer::{ChunkData, ChunkHash};

use super::{CopyFiles, FILE, OUTGOING, disk_space, fresh_dir, remove_dir, remove_on_error};
use quorate_sqlite::{PageSize, io_fault, snapshot_unsynced};
use quorate_system::storage_meter::MeteredFile as _;

/// The zstd compression level, chosen for speed.
const COMPRESSION_LEVEL: i32 = 1;

/// A snapshot file, which is deleted on drop, or an uploaded file, which is not.
#[derive(Debug)]
pub struct OutgoingFile {
    dir: Option<PathBuf>,
    path: PathBuf,
    file: File,
    at: Position,
    bytes: u64,
    page_size: PageSize,
}

impl OutgoingFile {
    /// Takes a snapshot of the live copy while writes continue.
    ///
    /// # Errors
    /// The copy cannot be read, or the snapshot cannot be written.
    pub fn take(
        files: &CopyFiles,
        log: LogId,
        live: Generation,
        export: u64,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Self, Fault> {
        let dir = files.shard(log).join(format!("{OUTGOING}{export}"));
        fresh_dir(&dir)?;
        let path = dir.join(FILE);
        let from = files.copy(log, live);
        let fits = disk_space::check_for_file(&dir, &from);
        // Keep checking, since other writers share the disk.
        let has_space = || disk_space::missing(&dir, 0).is_ok_and(|missing| missing == 0);
        let snapshot = fits
            .and_then(|()| snapshot_unsynced(&from, &path, |_| has_space() && should_continue()))
            .map_err(|fault| disk_space::check(&dir, 0).err().unwrap_or(fault));
        let mut file = remove_on_error(&dir, snapshot.and_then(|at| Self::open(path, at)))?;
        file.dir = Some(dir);
        Ok(file)
    }

    fn open(path: PathBuf, at: Position) -> Result<Self, Fault> {
        let file = File::open(&path).map_err(|error| io_fault(&path, &error))?;
        let bytes = file.metadata().map_err(|error| io_fault(&path, &error))?.len();
        let page_size = PageSize::of(&file, &path)?;
        Ok(Self { dir: None, path, file, at, bytes, page_size })
    }

    /// Opens an uploaded file. It is not deleted on drop.
    ///
    /// # Errors
    /// The file no longer exists or cannot be read.
    pub fn from_upload(files: &CopyFiles, log: LogId, upload: u64) -> Result<Self, Fault> {
        Self::open(files.upload(log, upload), Position::default())
    }

    /// The log position of the content.
    #[must_use]
    pub fn position(&self) -> Position {
        self.at
    }

    /// The size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads a chunk. Its content is omitted if its hash equals `known`.
    ///
    /// # Errors
    /// The read failed, or a page is damaged.
    pub fn read(
        &self,
        offset: u64,
        len: u32,
        known: Option<ChunkHash>,
        compress: bool,
    ) -> Result<(ChunkHash, ChunkData), Fault> {
        let mut bytes = vec![0; len as usize];
        self.page_size.read_verified(
            (&self.path, None),
            (offset, &mut bytes),
            |offset, into| {
                self.file.read_metered(into, offset).map_err(|error| io_fault(&self.path, &error))
            },
        )?;
        Ok(encode_chunk(bytes, known, compress))
    }

    /// Creates an empty file for the content at position `at`. Fill it with
    /// [`OutgoingFile::append`].
    pub(super) fn begin(dir: PathBuf, at: Position, page_size: PageSize) -> Result<Self, Fault> {
        fresh_dir(&dir)?;
        let path = dir.join(FILE);
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).open(&path);
        let file = file.map_err(|error| io_fault(&path, &error))?;
        Ok(Self { dir: Some(dir), path, file, at, bytes: 0, page_size })
    }

    /// Appends the next part of the content.
    pub(super) fn append(&mut self, part: &[u8]) -> Result<(), Fault> {
        let written = self.file.write_metered(part, self.bytes);
        written.map_err(|error| io_fault(&self.path, &error))?;
        self.bytes += part.len() as u64;
        Ok(())
    }
}

/// Hashes a chunk and encodes it for transfer: omitted if `known`, compressed if that is smaller.
pub(super) fn encode_chunk(
    bytes: Vec<u8>,
    known: Option<ChunkHash>,
    compress: bool,
) -> (ChunkHash, ChunkData) {
    let hash = *blake3::hash(&bytes).as_bytes();
    if known == Some(hash) {
        return (hash, ChunkData::Unchanged);
    }
    let compressed =
        compress.then(|| zstd::bulk::compress(&bytes, COMPRESSION_LEVEL)).and_then(Result::ok);
    match compressed.filter(|compressed| compressed.len() < bytes.len()) {
        Some(compressed) => (hash, ChunkData::Compressed(Bytes::from(compressed))),
        None => (hash, ChunkData::Plain(Bytes::from(bytes))),
    }
}

impl Drop for OutgoingFile {
    fn drop(&mut self) {
        // Leftovers are removed on the next startup.
        let _ = self.dir.as_deref().map(remove_dir);
    }
}
