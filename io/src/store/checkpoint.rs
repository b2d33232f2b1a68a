//! Checkpoints, which reclaim disk space.
//!
//! A checkpoint writes the store's state as the first frames of a new segment. Mostly dead segments
//! are then removed, and their live entries are *carried over* into the checkpoint. All other
//! segments are retained and listed in it. The cost of a checkpoint is therefore bounded by the
//! space it frees and by [`Options::carry_bytes_max`], regardless of how much the logs hold.

use quorate_core::{LogId, StorageOp};

use super::Options;
use super::error::StoreError;
use super::item::{Batch, Checkpoint, Kept, decode_entry, decode_snapshot};
use super::shared::Shared;

/// A checkpoint starts a new frame once the current one reaches this size.
const FRAME_BYTES: usize = 4 * 1024 * 1024;

/// A planned checkpoint.
#[derive(Default)]
pub(super) struct Plan {
    /// The segments that become obsolete once the checkpoint is durable.
    pub(super) gone: Vec<u64>,
    /// The segments that remain needed.
    kept: Vec<Kept>,
    /// The live entries of the obsolete segments.
    carried: Vec<Batch>,
    /// The snapshots of all logs.
    snapshots: Vec<Batch>,
}

/// Plans a checkpoint, or returns `None` if it would free too little or write more than a quarter
/// of what it frees.
///
/// A corrupt segment must be removed by the checkpoint. The checkpoint does not repeat the log drop
/// that repaired the corruption, so a retained corrupt segment would mark the log as corrupt again.
/// Unrepaired corruption is recorded in the new segment.
pub(super) fn plan(shared: &Shared, options: &Options) -> Option<Plan> {
    let live = shared.state.live_bytes();
    let mut little: Vec<(bool, u64, u64, u64)> = shared
        .segments
        .iter()
        .map(|(number, held)| {
            (!held.rotten, live.get(number).copied().unwrap_or(0), *number, held.size)
        })
        .filter(|(sound, live, _, size)| !sound || *live <= size / 4)
        .collect();
    // Corrupt segments sort first and are exempt from the carry limit, but count towards the total
    // cost.
    little.sort_unstable();
    let mut cost = 0;
    little.retain(|(sound, live, ..)| {
        cost += if *sound { *live } else { 0 };
        !sound || cost <= options.carry_bytes_max
    });
    let freed: u64 = little.iter().map(|(.., size)| size).sum();
    let carried: u64 = little.iter().map(|(_, live, ..)| live).sum();
    let cost = carried + shared.state.small_bytes();
    if freed < options.checkpoint_bytes_min || cost > freed / 4 {
        return None;
    }
    let mut plan = Plan::default();
    match snapshots(shared) {
        Ok(snapshots) => plan.snapshots = snapshots,
        // Keep all segments until a newer snapshot of that log replaces the unreadable one.
        Err(error) => {
            tracing::error!(%error, "cannot read a Raft snapshot; log store checkpoint skipped");
            return None;
        }
    }
    for (sound, _, number, _) in little {
        match carry(shared, number) {
            Ok(batches) => {
                plan.carried.extend(batches);
                plan.gone.push(number);
            }
            // Retain the segment, so that a later read of the entry reports the error.
            Err(error) => {
                tracing::error!(%error, "cannot read live entries of an old log segment; keeping it");
                if !sound {
                    return None;
                }
            }
        }
    }
    let stays = |number: &u64| !plan.gone.contains(number);
    let kept = shared.segments.iter().filter(|(number, _)| stays(number));
    plan.kept = kept
        .map(|(number, segment)| Kept { number: *number, salt: segment.salt, end: segment.end })
        .collect();
    (!plan.gone.is_empty()).then_some(plan)
}

/// Reads the live entries of a segment into batches, verifying each checksum.
fn carry(shared: &Shared, segment: u64) -> Result<Vec<Batch>, StoreError> {
    let mut batches = Vec::new();
    let mut batch = Batch::default();
    for (log, held) in &shared.state.logs {
        for (mark, place) in held.entries.in_segment(segment) {
            let unreadable = || shared.unreadable(*log, mark.index, place);
            let found = decode_entry(&shared.item(place)?);
            let found = found.filter(|(of, entry)| of == log && entry.index == mark.index);
            let (_, entry) = found.ok_or_else(unreadable)?;
            batch.push_carried(*log, &entry).map_err(|_| unreadable())?;
            if batch.bytes.len() >= FRAME_BYTES {
                batches.push(std::mem::take(&mut batch));
            }
        }
    }
    batches.push(batch);
    Ok(batches)
}

/// Emits the checkpoint as batches whose replay rebuilds the state.
pub(super) fn write(
    shared: &Shared,
    plan: &Plan,
    mut frame: impl FnMut(&Batch) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let state = &shared.state;
    let mut batch = Batch::default();
    // Ignore entries after a gap. Otherwise the retained segments could fill the gap with truncated
    // entries.
    let logs = state.logs.iter().map(|(log, held)| {
        let base = held.snapshot.map(|(index, _)| index).unwrap_or_default();
        (*log, held.entries.last_after(base))
    });
    let checkpoint = Checkpoint { kept: plan.kept.clone(), logs: logs.collect() };
    // Cannot exceed the batch limit: it takes a few bytes per segment and log.
    batch.push_checkpoint(checkpoint).unwrap_or_default();
    batch.extend(&Batch::encode(&small(shared)).unwrap_or_default());
    for snapshot in &plan.snapshots {
        batch.extend(snapshot);
        if batch.bytes.len() >= FRAME_BYTES {
            frame(&std::mem::take(&mut batch))?;
        }
    }
    frame(&batch)?;
    plan.carried.iter().filter(|batch| !batch.changes.is_empty()).try_for_each(frame)
}

/// Reads back the snapshot of each log that has one.
fn snapshots(shared: &Shared) -> Result<Vec<Batch>, StoreError> {
    let mut batches = Vec::new();
    for (log, held) in &shared.state.logs {
        let Some((index, place)) = held.snapshot else { continue };
        let found = decode_snapshot(&shared.item(place)?);
        let found = found.filter(|(of, snapshot)| of == log && snapshot.index == index);
        let (log, snapshot) = found.ok_or_else(|| shared.unreadable(*log, index, place))?;
        // Clear `reset`: replaying it here would discard the entries in the retained segments.
        let op = StorageOp::Snapshot { log, snapshot, reset: false };
        batches.push(Batch::encode(&[op]).unwrap_or_default());
    }
    Ok(batches)
}

fn small(shared: &Shared) -> Vec<StorageOp> {
    let state = &shared.state;
    let mut ops: Vec<StorageOp> = Vec::new();
    ops.extend(state.identity.clone().map(StorageOp::Identity));
    for (peer, start) in &state.peer_starts {
        ops.push(StorageOp::PeerStart { peer: *peer, start: *start });
    }
    for (log, held) in &state.logs {
        let log: LogId = *log;
        ops.push(StorageOp::HardState { log, state: held.hard_state });
        ops.extend(held.copy.map(|generation| StorageOp::Copy { log, generation }));
    }
    ops
}
