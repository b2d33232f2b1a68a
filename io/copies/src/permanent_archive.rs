//! Permanent archives of databases that were replaced by another cluster's.
//!
//! Unlike other entries in `backup/databases`, such an archive may be the only copy of acknowledged
//! writes. A marker file exempts it from both the retention limit and low-disk eviction.

use std::path::{Path, PathBuf};

use quorate_cluster::ArchivedShard;
use quorate_engine::Fault;

use super::backup::{is_unfinished, shard_of};
use super::{CopyFiles, FILE, archive_copy, exists, list, name_of, sync};
use quorate_sqlite::io_fault;

const MARKER: &str = "KEEP";
const MARKER_TEXT: &str = "This database was archived when its server joined another cluster.\n\
    Quorate never deletes it. To restore it, see `quorate restore --help`.\n";

/// A permanent archive of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Archive {
    /// The name of the database.
    pub database: String,
    /// The name of the shard.
    pub shard: String,
    /// The path of the archived SQLite file.
    pub file: PathBuf,
}

/// Whether the backup in `dir` must be kept. True if that cannot be determined.
pub(super) fn is_permanent(dir: &Path) -> bool {
    exists(&dir.join(MARKER)).unwrap_or(true)
}

impl CopyFiles {
    /// Moves a closed copy to `backup/databases` permanently. Does nothing if it was moved already.
    ///
    /// # Errors
    /// The copy cannot be moved; it remains in place.
    pub fn archive(&self, copy: &ArchivedShard) -> Result<(), Fault> {
        let dir = self.shard(copy.log).join(copy.generation.to_string());
        if !exists(&dir.join(FILE))? {
            return Ok(());
        }
        // The marker is durable first, so the archive never exists without it.
        let marker = dir.join(MARKER);
        std::fs::write(&marker, MARKER_TEXT).map_err(|error| io_fault(&marker, &error))?;
        sync(&marker)?;
        sync(&dir)?;
        let name = (copy.database.clone(), copy.shard.clone());
        archive_copy(&self.data, &dir, &name, copy.generation)
    }

    /// All permanent archives, by database and then by age.
    ///
    /// # Errors
    /// A directory cannot be listed.
    pub fn archives(&self) -> Result<Vec<Archive>, Fault> {
        let mut archives = Vec::new();
        for database in list(&self.data.join("backup/databases"))?.iter().filter(|dir| dir.is_dir())
        {
            for dir in list(database)? {
                if let Some(shard) = shard_of(name_of(&dir))
                    && dir.join(MARKER).exists()
                    && !is_unfinished(&dir)
                {
                    let (database, shard) = (name_of(database).to_owned(), shard.to_owned());
                    archives.push(Archive { database, shard, file: dir.join(FILE) });
                }
            }
        }
        Ok(archives)
    }
}

#[cfg(test)]
mod tests {
    use quorate_raft::ids::{Generation, LogId};

    use super::*;
    use crate::{BACKUPS_MAX, archive_eviction};

    #[test]
    fn permanent_archive_is_exempt_from_retention_and_eviction() {
        let dir = tempfile::tempdir().unwrap();
        let (files, log) = (CopyFiles::new(dir.path()), LogId(1));
        let name = ("demo".to_owned(), "main".to_owned());
        let (database, shard) = name.clone();
        let copy = ArchivedShard { database, shard, log, generation: Generation(1) };
        drop(files.create(log, copy.generation).unwrap());
        files.archive(&copy).unwrap();
        files.archive(&copy).unwrap();
        let archives = files.archives().unwrap();
        assert_eq!(archives.len(), 1);

        for generation in (2..9).map(Generation) {
            drop(files.create(log, generation).unwrap());
            files.archive_old_generations(log, Some(generation), false, &name).unwrap();
        }
        assert!(archives[0].file.exists());
        let backups = list(&dir.path().join("backup/databases/demo")).unwrap();
        let evictable =
            archive_eviction::evictable_archives(dir.path(), Some("demo/main"), dir.path())
                .unwrap();
        assert_eq!((backups.len(), evictable.len()), (BACKUPS_MAX + 1, BACKUPS_MAX));
    }
}
