//! Imports databases from the data directory's previous identity as the content of shards.
//!
//! The previous node's files were moved aside intact, and are only read. Its log store identifies
//! the live copy and the last entry with content. A copy that lacks that entry is rejected, because
//! it should have been complete before it was moved.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use quorate_configuration::ImportOrigin;
use quorate_engine::{Fault, MetadataRecord};
use quorate_raft::ids::{Generation, Index, LogId, NodeId};
use quorate_raft::storage::{RecoveredLog, Window};
use quorate_raft::{Entry, Payload};
use quorate_shard::{is_chunk, is_mark};
use quorate_sql::Position;

use super::{
    CopyFiles, FILE, archive_eviction, disk_space, fresh_dir, remove_dir, remove_on_error, rename,
    staged, sync,
};
use quorate_log_store::{self as log_store, OfflineView, Reader, StoreError};
use quorate_sqlite::{check_recoverable, fault_path, snapshot_to, write_position};
use quorate_system::lock;

/// The live copy of one of the previous node's logs.
#[derive(Clone, Copy, Debug)]
struct LiveCopy {
    generation: Generation,
    /// The last entry with content.
    last: Index,
}

/// A cache of the previous node's state, which is read once and used for many shards.
#[derive(Debug, Default)]
pub struct PreviousNodeCache(Mutex<Option<PreviousNode>>);

/// A previous node's id, directory and live copies.
type PreviousNode = (NodeId, PathBuf, BTreeMap<LogId, LiveCopy>);

impl PreviousNodeCache {
    /// The directory of the origin's node, and the live copy of its log.
    fn lookup(
        &self,
        data: &Path,
        origin: ImportOrigin,
    ) -> Result<(PathBuf, Option<LiveCopy>), Fault> {
        let mut cached = lock(&self.0);
        let previous = match cached.take() {
            Some(known) if known.0 == origin.node => known,
            _ => read_previous_node(data, origin.node)?,
        };
        let (_, path, live) = cached.insert(previous);
        Ok((path.clone(), live.get(&origin.log).copied()))
    }
}

fn read_previous_node(data: &Path, node: NodeId) -> Result<PreviousNode, Fault> {
    let to_fault = |error: StoreError| Fault::Io(error.to_string());
    let path = log_store::find_archive(data, node).map_err(to_fault)?.ok_or_else(|| {
        Fault::Missing(format!("the files of previous node {node} under backup/clusters"))
    })?;
    // Only one index per log is needed, and it is usually the last entry.
    let window = Window { entries_max: 1, bytes_max: 0 };
    let OfflineView { recovered, reader, .. } =
        log_store::read_only(&path, window).map_err(to_fault)?;
    let mut live = BTreeMap::new();
    for (log, recovered_log) in &recovered.logs {
        if let Some(generation) = recovered_log.copy {
            let last = last_content(&reader, *log, recovered_log).map_err(to_fault)?;
            live.insert(*log, LiveCopy { generation, last });
        }
    }
    Ok((node, path, live))
}

/// The index of a log's last entry with content. Verification marks and chunks do not count.
fn last_content(reader: &Reader, log: LogId, stored: &RecoveredLog) -> Result<Index, StoreError> {
    let mut index = stored.entries.last().map_or(Index::ZERO, |entry| entry.index);
    while index > stored.snapshot.index {
        let entries = reader.read(log, index..index.next(), usize::MAX)?;
        let has_content = |entry: &Entry| matches!(&entry.payload, Payload::Data(d) if !is_mark(d) && !is_chunk(d));
        if entries.iter().any(has_content) {
            return Ok(index);
        }
        index = index.previous();
    }
    Ok(Index::ZERO)
}

impl CopyFiles {
    /// Checks that duplicates of these live copies fit on the disk, if necessary by evicting
    /// archives.
    ///
    /// # Errors
    /// [`Fault::Full`] with the shortfall, or [`Fault::Io`] if the free space cannot be determined.
    pub fn check_import_space(&self, copies: &[(LogId, Generation)]) -> Result<(), Fault> {
        let files = copies.iter().map(|(log, live)| self.copy(*log, *live));
        // Count the WAL too.
        let files = files.flat_map(|path| [path.with_file_name(format!("{FILE}-wal")), path]);
        let lengths = files.map(|path| path.metadata().map_or(0, |metadata| metadata.len()));
        self.check_space_after_eviction(lengths.sum())
    }

    /// Durably installs the previous node's copy of `origin` as generation `to` of `log`, at
    /// position `at`. Idempotent.
    ///
    /// # Errors
    /// [`Fault::Missing`] if the source does not exist, [`Fault::Corrupt`] if it is corrupt or
    /// incomplete, or another fault if a read or write fails.
    pub fn import(
        &self,
        previous_node: &PreviousNodeCache,
        to: (LogId, Generation),
        origin: ImportOrigin,
        start: (Position, &[MetadataRecord]),
    ) -> Result<(), Fault> {
        let (path, live) = previous_node.lookup(&self.data, origin)?;
        let old_files = CopyFiles::new(&path);
        let Some(live) = live else {
            let dir = old_files.shard(origin.log);
            return Err(Fault::Missing(format!("a copy in {}", fault_path(&dir))));
        };
        self.adopt(&old_files.copy(origin.log, live.generation), live.last, to, start)
    }

    /// Durably installs the copy in the file `from` as generation `to` of `log`, at position `at`. The
    /// copy may be open, and must contain entry `last` of its own log. Idempotent.
    ///
    /// # Errors
    /// As for [`Self::import`].
    pub fn adopt(
        &self,
        from: &Path,
        last: Index,
        (log, to): (LogId, Generation),
        (at, records): (Position, &[MetadataRecord]),
    ) -> Result<(), Fault> {
        if !from.exists() {
            return Err(Fault::Missing(fault_path(from).to_string()));
        }
        check_recoverable(from)?;
        let shard = self.shard(log);
        let (temp_dir, target) =
            (shard.join(format!("{}{to}", staged::PLACING)), shard.join(to.to_string()));
        fresh_dir(&temp_dir)?;
        let fits = self.ensure_space_for(log, &temp_dir, from);
        // Keep checking, since other writers share the disk.
        let has_space = || archive_eviction::ensure_space(&self.data, None, &temp_dir, 0).is_ok();
        let copied = fits
            .and_then(|()| snapshot_to(from, &temp_dir.join(FILE), |_| has_space()))
            .map_err(|fault| disk_space::check(&temp_dir, 0).err().unwrap_or(fault));
        let position = remove_on_error(&temp_dir, copied)?;
        if position.index < last {
            let path = fault_path(from);
            return Err(Fault::Corrupt(format!(
                "{path} is incomplete: it ends at entry {}, but its log ends at entry {last}",
                position.index
            )));
        }
        write_position(&temp_dir.join(FILE), at, records)?;
        sync(&temp_dir)?;
        // A directory left by an interrupted attempt was never opened, so it can be replaced.
        remove_dir(&target)?;
        rename(&temp_dir, &target)?;
        self.sync_shard_path(log)
    }
}

#[cfg(test)]
mod tests;
