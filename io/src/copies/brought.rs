//! Imports databases from the data directory's previous identity as the content of shards.
//!
//! The previous node's files were moved aside intact, and are only read. Its log store identifies
//! the live copy and the last entry with content. A copy that lacks that entry is rejected, because
//! it should have been complete before it was moved.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use quorate_core::configuration::Origin;
use quorate_core::engine::{Fault, Note, Position};
use quorate_core::raft::{Entry, Payload};
use quorate_core::shard::is_mark;
use quorate_core::{Generation, Index, LogId, NodeId, RecoveredLog, Window};

use super::{FILE, Files, make_dir, remove_dir, rename, room, spare, staged, sync};
use crate::engine::{put_position, snapshot_to};
use crate::store::{self, Reader, StoreError, View};

/// The live copy of one of the previous node's logs.
#[derive(Clone, Copy, Debug)]
struct Live {
    generation: Generation,
    /// The last entry with content.
    last: Index,
}

/// A cache of the previous node's state, which is read once and used for many shards.
#[derive(Debug, Default)]
pub struct Former(Mutex<Option<OfNode>>);

/// A previous node's id, directory and live copies.
type OfNode = (NodeId, PathBuf, BTreeMap<LogId, Live>);

impl Former {
    /// The directory of the origin's node, and the live copy of its log.
    fn of(&self, data: &Path, origin: Origin) -> Result<(PathBuf, Option<Live>), Fault> {
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let of_node = match held.take() {
            Some(known) if known.0 == origin.node => known,
            _ => read(data, origin.node)?,
        };
        let (_, path, live) = held.insert(of_node);
        Ok((path.clone(), live.get(&origin.log).copied()))
    }
}

fn read(data: &Path, node: NodeId) -> Result<OfNode, Fault> {
    let failed = |error: StoreError| Fault::Io(error.to_string());
    let path = store::put_aside(data, node).map_err(failed)?.ok_or_else(|| {
        let clusters = data.join("backup/clusters");
        Fault::Missing(format!("the files of previous node {node} under {}", clusters.display()))
    })?;
    // Only one index per log is needed, and it is usually the last entry.
    let window = Window { entries_max: 1, bytes_max: 0 };
    let View { recovered, reader, .. } = store::read_only(&path, window).map_err(failed)?;
    let mut live = BTreeMap::new();
    for (log, held) in &recovered.logs {
        if let Some(generation) = held.copy {
            let last = last_content(&reader, *log, held).map_err(failed)?;
            live.insert(*log, Live { generation, last });
        }
    }
    Ok((node, path, live))
}

/// The index of a log's last entry with content. Verification marks do not count.
fn last_content(reader: &Reader, log: LogId, held: &RecoveredLog) -> Result<Index, StoreError> {
    let mut index = held.entries.last().map_or(Index::ZERO, |entry| entry.index);
    while index > held.snapshot.index {
        let entries = reader.read(log, index..index.next(), usize::MAX)?;
        let content = |entry: &Entry| match &entry.payload {
            Payload::Data(data) => !is_mark(data),
            _ => false,
        };
        if entries.iter().any(content) {
            return Ok(index);
        }
        index = index.previous();
    }
    Ok(Index::ZERO)
}

impl Files {
    /// Checks that duplicates of these live copies fit on the disk, if necessary by evicting
    /// archives.
    ///
    /// # Errors
    /// [`Fault::Full`] with the shortfall, or [`Fault::Io`] if the free space cannot be determined.
    pub fn fit(&self, copies: &[(LogId, Generation)]) -> Result<(), Fault> {
        let files = copies.iter().map(|(log, live)| self.copy(*log, *live));
        // Count the WAL too.
        let length = |path: PathBuf| {
            let wal = path.with_file_name(format!("{FILE}-wal"));
            [path, wal].map(|path| path.metadata().map_or(0, |held| held.len())).iter().sum::<u64>()
        };
        self.could_make_room(files.map(length).sum())
    }

    /// Durably installs the previous node's copy of `origin` as generation `to` of `log`, at
    /// position `at`. Idempotent.
    ///
    /// # Errors
    /// [`Fault::Missing`] if the source does not exist, [`Fault::Corrupt`] if it is corrupt or
    /// incomplete, or another fault if a read or write fails.
    pub fn import(
        &self,
        former: &Former,
        (log, to): (LogId, Generation),
        origin: Origin,
        (at, notes): (Position, &[Note]),
    ) -> Result<(), Fault> {
        let (path, live) = former.of(&self.data, origin)?;
        let there = Files::new(&path);
        let Some(live) = live else {
            return Err(Fault::Missing(format!("a copy in {}", there.shard(origin.log).display())));
        };
        let from = there.copy(origin.log, live.generation);
        if !from.exists() {
            return Err(Fault::Missing(from.display().to_string()));
        }
        let shard = self.shard(log);
        let (made, place) =
            (shard.join(format!("{}{to}", staged::PLACING)), shard.join(to.to_string()));
        remove_dir(&made)?;
        make_dir(&made)?;
        let fits = self.make_room_for(log, &made, &from);
        // Keep checking, since other writers share the disk.
        let has_room = || spare::make_room(&self.data, None, &made, 0).is_ok();
        let taken = fits
            .and_then(|()| snapshot_to(&from, &made.join(FILE), |_| has_room()))
            .map_err(|fault| room::check(&made, 0).err().unwrap_or(fault));
        if taken.is_err() {
            // Report the original fault. The next attempt removes any leftovers.
            let _ = remove_dir(&made);
        }
        let held = taken?;
        if held.index < live.last {
            let (path, last) = (from.display(), live.last);
            return Err(Fault::Corrupt(format!(
                "{path} is incomplete: it ends at entry {}, but its log ends at entry {last}",
                held.index
            )));
        }
        put_position(&made.join(FILE), at, notes)?;
        sync(&made)?;
        // A directory left by an interrupted attempt was never opened, so it can be replaced.
        remove_dir(&place)?;
        rename(&made, &place)?;
        for dir in [shard, self.shards(), self.data.clone()] {
            sync(&dir)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
