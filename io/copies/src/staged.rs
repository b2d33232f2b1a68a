//! The files of a restore: uploaded to this node, staged, and finally installed as a generation.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use quorate_engine::{Fault, MetadataRecord};
use quorate_raft::ids::{Generation, LogId, Term};
use quorate_shard::StageId;
use quorate_sql::Position;
use quorate_transfer::StageSelector;

use super::{
    CopyFiles, FILE, disk_space, exists, fresh_dir, list, name_of, remove_dir, remove_on_error,
    rename, sync,
};
use quorate_sqlite::task::Task;
use quorate_sqlite::{
    AdoptError, adopt, adopt_clone, check_adopted, fault_path, io_fault, write_position,
};

/// The prefix of an uploaded file's directory. Removed on startup.
pub(super) const UPLOAD: &str = "upload-";
/// The prefix of a partly staged file's directory. Removed on startup.
pub(super) const STAGING: &str = "staging-";
const STAGED: &str = "staged-";
/// The prefix of a directory that is being installed as a generation. Removed on startup.
pub(super) const PLACING: &str = "placing-";

/// The maximum size of an upload.
pub const UPLOAD_BYTES_MAX: u64 = 1 << 40;

/// A file that is being uploaded to this node for a restore. Deleted on drop.
#[derive(Debug)]
pub struct UploadFile {
    number: u64,
    files: CopyFiles,
    dir: PathBuf,
    path: PathBuf,
    /// `None` only during drop.
    file: Option<File>,
    bytes: u64,
    foreign_keys: bool,
    is_clone: bool,
}

impl UploadFile {
    /// Creates an empty upload. `number` must not have been used before.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn begin(files: &CopyFiles, log: LogId, number: u64) -> Result<Self, Fault> {
        let dir = files.shard(log).join(format!("{UPLOAD}{number}"));
        fresh_dir(&dir)?;
        let path = dir.join(FILE);
        let file = File::create_new(&path).map_err(|error| io_fault(&path, &error))?;
        Ok(Self {
            number,
            files: files.clone(),
            dir,
            path,
            file: Some(file),
            bytes: 0,
            foreign_keys: true,
            is_clone: false,
        })
    }

    /// Sets whether foreign keys will be enforced if this is a plain SQLite file. A Quorate backup
    /// carries its own setting.
    #[must_use]
    pub fn with_foreign_keys(mut self, on: bool) -> Self {
        self.foreign_keys = on;
        self
    }

    /// Declares that the content is the snapshot of a copy in this cluster, and comes from no client.
    #[must_use]
    pub fn for_clone(mut self) -> Self {
        self.is_clone = true;
        self
    }

    /// The upload's number on this node.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The bytes received so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends the next part. On failure the file is deleted immediately to free its space, since
    /// the client may keep sending for a long time.
    ///
    /// # Errors
    /// The write failed, the disk is full, or the file exceeds [`UPLOAD_BYTES_MAX`].
    pub fn write(&mut self, part: &[u8]) -> Result<(), Fault> {
        let written = self.try_write(part);
        if written.is_err() {
            // Best effort. Truncate first, because an unlinked file keeps its space while it is
            // open.
            let _ = self.file().map(|file| file.set_len(0));
            let _ = remove_dir(&self.dir);
        }
        written
    }

    fn try_write(&mut self, part: &[u8]) -> Result<(), Fault> {
        if self.bytes == 0 {
            // A disk that is full loses these archives within seconds in any case.
            self.files.evict_archives(disk_space::measure(&self.dir)?.spare_to_recover());
        }
        self.bytes += part.len() as u64;
        if self.bytes > UPLOAD_BYTES_MAX {
            return Err(Fault::Full(format!(
                "the uploaded file exceeds the limit of {UPLOAD_BYTES_MAX} bytes"
            )));
        }
        // Evict no archive for the upload itself: it may be invalid, or be read from one of them.
        disk_space::check(&self.dir, part.len() as u64)?;
        self.file()?.write_all(part).map_err(|error| io_fault(&self.path, &error))
    }

    fn file(&self) -> Result<&File, Fault> {
        self.file.as_ref().ok_or_else(|| Fault::Io("the file is closed".into()))
    }

    /// Validates the completed upload and converts it into a copy.
    ///
    /// # Errors
    /// [`AdoptError`].
    pub fn check(&mut self) -> Result<(), AdoptError> {
        let fault = |error| AdoptError::Failed(io_fault(&self.path, &error));
        // Only a sync reports a write that the disk has lost, which the check may then have missed.
        let file = self.file().map_err(AdoptError::Failed)?.try_clone().map_err(fault)?;
        let sync = Task::start("upload-sync", move || file.sync_all()).map_err(fault)?;
        let adopted = if self.is_clone {
            adopt_clone(&self.path)
        } else {
            adopt(&self.path, self.foreign_keys)
        };
        sync.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).map_err(fault)?;
        adopted?;
        // The file may have been replaced, and the old one occupies space while it is open.
        self.file = Some(File::open(&self.path).map_err(|error| io_fault(&self.path, &error))?);
        Ok(())
    }

    /// The size of the used pages of a [checked](Self::check) upload, to which a quota applies.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn used_bytes(&self) -> Result<u64, Fault> {
        let (file, mut header) = (self.file()?, [0; 40]);
        let read = file.read_exact_at(&mut header, 0).and_then(|()| file.metadata());
        let bytes = read.map_err(|error| io_fault(&self.path, &error))?.len();
        // See https://sqlite.org/fileformat.html#the_database_header.
        let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
            1 => 65_536,
            size => u64::from(size),
        };
        let free_pages = u32::from_be_bytes([header[36], header[37], header[38], header[39]]);
        Ok(bytes.saturating_sub(u64::from(free_pages) * page_bytes))
    }
}

impl Drop for UploadFile {
    fn drop(&mut self) {
        // Leftovers are removed on the next startup.
        let _ = remove_dir(&self.dir);
        // Closing frees the space, which can take seconds and must not block the node's thread.
        let file = self.file.take();
        let _ = Task::start("upload-close", move || drop(file));
    }
}

impl CopyFiles {
    /// The file of an upload.
    pub fn upload(&self, log: LogId, number: u64) -> PathBuf {
        self.shard(log).join(format!("{UPLOAD}{number}")).join(FILE)
    }

    pub(super) fn staging(&self, log: LogId, stage: StageId) -> PathBuf {
        self.shard(log).join(format!("{STAGING}{stage}"))
    }

    fn staged(&self, log: LogId, stage: StageId) -> PathBuf {
        self.shard(log).join(format!("{STAGED}{stage}"))
    }

    /// Durably stages a file that was uploaded to this node.
    ///
    /// # Errors
    /// The upload is missing, is not a valid copy, or cannot be copied.
    pub fn stage_upload(&self, log: LogId, stage: StageId, upload: u64) -> Result<(), Fault> {
        let (from, dir) = (self.upload(log, upload), self.staging(log, stage));
        fresh_dir(&dir)?;
        let to = dir.join(FILE);
        remove_on_error(&dir, self.copy_file(log, &from, &to).and_then(|()| sync(&to)))?;
        self.finish_staging(log, stage)
    }

    /// Validates the complete file in the staging directory and marks it as staged.
    pub(super) fn finish_staging(&self, log: LogId, stage: StageId) -> Result<(), Fault> {
        let (dir, to) = (self.staging(log, stage), self.staged(log, stage));
        if let Err(fault) = check_adopted(&dir.join(FILE)).and_then(|()| sync(&dir)) {
            remove_dir(&dir)?;
            return Err(fault);
        }
        // An existing stage has already been reported as durable, so keep that one.
        if exists(&to)? {
            remove_dir(&dir)?
        } else {
            rename(&dir, &to)?
        }
        self.sync_shard_path(log)
    }

    /// Writes the position and metadata records into a staged file, and durably installs it as
    /// generation `to`. The stage is kept. Idempotent.
    ///
    /// # Errors
    /// [`Fault::Missing`] if the stage does not exist, [`Fault::Corrupt`] if it is not a copy, or
    /// another fault if a write fails, in which case the stage is still in place.
    pub fn install_staged(
        &self,
        log: LogId,
        stage: StageId,
        (at, records): (Position, &[MetadataRecord]),
        to: Generation,
    ) -> Result<(), Fault> {
        let path = self.staged(log, stage).join(FILE);
        if !exists(&path)? {
            return Err(Fault::Missing(format!("{} was never staged", fault_path(&path))));
        }
        write_position(&path, at, records)?;
        let shard = self.shard(log);
        let (temp_dir, target) = (shard.join(format!("{PLACING}{to}")), shard.join(to.to_string()));
        fresh_dir(&temp_dir)?;
        // Any existing directory was never recorded as live, since `to` follows the live
        // generation.
        remove_dir(&target)?;
        remove_on_error(&temp_dir, self.link_or_copy(log, &path, &temp_dir.join(FILE)))?;
        sync(&temp_dir.join(FILE))?;
        sync(&temp_dir)?;
        rename(&temp_dir, &target)?;
        sync(&shard)
    }

    /// Removes the staged files that `selector` selects.
    ///
    /// # Errors
    /// A directory cannot be removed.
    pub fn unstage(&self, log: LogId, selector: StageSelector) -> Result<(), Fault> {
        for path in list(&self.shard(log))? {
            let name = name_of(&path);
            let stage_id = name.strip_prefix(STAGED).or_else(|| name.strip_prefix(STAGING));
            if stage_id.and_then(parse).is_some_and(|stage| selector.covers(stage)) {
                remove_dir(&path)?;
            }
        }
        Ok(())
    }

    /// Hard-links `from` to `to`, or copies it if it already has another link. That link may be an
    /// earlier attempt that was archived, and must not change when the new copy is written.
    fn link_or_copy(&self, log: LogId, from: &Path, to: &Path) -> Result<(), Fault> {
        let links = from.metadata().map_err(|error| io_fault(from, &error))?.nlink();
        if links == 1 && std::fs::hard_link(from, to).is_ok() {
            return Ok(());
        }
        self.copy_file(log, from, to)
    }
}

fn parse(name: &str) -> Option<StageId> {
    let (term, number) = name.split_once('-')?;
    Some(StageId { term: Term(term.parse().ok()?), number: number.parse().ok()? })
}

#[cfg(test)]
mod tests;
