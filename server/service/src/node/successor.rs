//! Moves the data directory into the cluster that `quorate recover --unsafe` has made of its own.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_copies::CopyFiles;
use quorate_log_store::{self as log_store, DataDir, OfflineView, StoreError};
use quorate_node::engine::Engine as _;
use quorate_node::raft::{Index, Snapshot};
use quorate_node::recovery::enter_successor;
use quorate_node::sql::Position;
use quorate_node::{LogId, Recovered, Window};
use tracing::warn;

use crate::Error;

/// Makes one atomic write. After a crash before it, another survivor sends the snapshot again.
pub(super) fn enter(dir: &DataDir, snapshot: &Snapshot) -> Result<(), Error> {
    let unusable = |error: StoreError| Error::Storage(error.to_string());
    let OfflineView { mut recovered, reader, .. } =
        dir.read(Window::default()).map_err(unusable)?;
    let mut copies = BTreeMap::new();
    if recovered.logs.values().any(|log| log.damaged) {
        add_unrecorded_logs(&mut recovered, dir.path());
        copies = copy_positions(&recovered, dir.path());
        read_past_gaps(&mut recovered, &copies, &reader);
    }
    let ops = enter_successor(&recovered, &copies, snapshot).map_err(Error::refused)?;
    dir.append_offline(&ops).map_err(unusable)?;
    warn!("an operator has recovered the cluster; continuing under its new id");
    Ok(())
}

/// Returns the position of each shard's live copy. An unreadable copy is reported and skipped,
/// since the node could not use it either.
fn copy_positions(recovered: &Recovered, data: &Path) -> BTreeMap<LogId, Position> {
    let files = CopyFiles::new(data);
    let mut copies = BTreeMap::new();
    for (log, state) in &recovered.logs {
        let Some(generation) = state.live_copy() else { continue };
        match files.open(*log, generation) {
            Ok(copy) => _ = copies.insert(*log, copy.position()),
            Err(fault) => warn!(log = log.0, %fault, "a copy is unreadable"),
        }
    }
    copies
}

/// Extends each corrupt log past the gaps that its copy covers.
///
/// Normal startup reads a log only up to the first missing entry. Entries up to the copy's position
/// are not needed, and after a power failure the newest writes may exist only in the log beyond
/// such a gap. This keeps every readable entry up to the first gap after the copy's position.
fn read_past_gaps(
    recovered: &mut Recovered,
    copies: &BTreeMap<LogId, Position>,
    reader: &log_store::Reader,
) {
    for (log, state) in &mut recovered.logs {
        let Some(copy) = copies.get(log) else { continue };
        let next = copy.index.next();
        let read = reader.read(*log, next..Index(u64::MAX), usize::MAX);
        let read = read
            .inspect_err(|error| warn!(%error, "log entries are unreadable"))
            .unwrap_or_default();
        let consecutive = read.into_iter().zip(next.0..).take_while(|(e, i)| e.index.0 == *i);
        state.entries.retain(|entry| entry.index < next);
        state.entries.extend(consecutive.map(|(entry, _)| entry));
    }
}

/// Adds the logs of which only a copy's files are left.
fn add_unrecorded_logs(recovered: &mut Recovered, data: &Path) {
    let directories = std::fs::read_dir(data.join("shards")).into_iter().flatten().flatten();
    for id in directories.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        recovered.logs.entry(LogId(id)).or_default().damaged = true;
    }
}
