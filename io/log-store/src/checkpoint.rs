//! Checkpoints, which reclaim disk space.
//!
//! A checkpoint writes the store's state as the first frames of a new segment. Mostly dead segments
//! are then removed, and their live entries are *carried over* into the checkpoint. All other
//! segments are retained and listed in it. The cost of a checkpoint is therefore bounded by the
//! space it frees and by [`Options::carry_bytes_max`], regardless of how much the logs hold.

use quorate_raft::storage::StorageOp;

use super::Options;
use super::error::StoreError;
use super::frame::{BLOCK, FIRST_FRAME};
use super::item::{Batch, Change, Checkpoint, RetainedSegment};
use super::shared::DurableState;

/// A checkpoint starts a new frame once the current one reaches this size.
const FRAME_BYTES: usize = 4 * 1024 * 1024;
/// A routine checkpoint may write at most this fraction (1/n) of the bytes that it frees.
const ROUTINE_COST_DIVISOR: u64 = 4;
/// The allowance for frame headers and manifests, as a fraction (1/n) of a checkpoint's contents.
const OVERHEAD_DIVISOR: u64 = 8;

/// The segments that a checkpoint will free or keep, and the entries that it must rewrite.
#[derive(Default)]
pub(super) struct CheckpointPlan {
    /// The segments that become obsolete once the checkpoint is durable.
    pub(super) obsolete: Vec<u64>,
    /// The segments that remain needed.
    retained: Vec<RetainedSegment>,
    /// The live entries of the obsolete segments.
    carried: Vec<Batch>,
}

/// The purpose of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// A new segment begins anyway. The checkpoint may write a quarter of what it frees.
    Routine,
    /// Corrupt segments must be replaced, whatever that costs.
    Repair,
    /// The disk is short of space. The checkpoint may write nearly as much as it frees, but at most
    /// this many bytes.
    Reclaim(u64),
}

/// Plans a checkpoint, or returns `None` if it would free too little for its purpose.
///
/// A checkpoint removes every corrupt segment, which leaves each record with two intact copies
/// again.
pub(super) fn plan(
    shared: &DurableState,
    options: &Options,
    purpose: Purpose,
) -> Option<CheckpointPlan> {
    // An intact segment is a candidate if at most `live_quarters` quarters of it are live, because
    // its live entries must be written again. A shortage of space justifies more of that.
    let (live_quarters, carry_bytes_max) = match purpose {
        Purpose::Routine | Purpose::Repair => (1, options.carry_bytes_max),
        Purpose::Reclaim(bytes_max) => (3, options.carry_bytes_max.min(bytes_max)),
    };
    let live = shared.state.live_bytes();
    let mut candidates: Vec<(bool, u64, u64, u64)> = shared
        .segments
        .iter()
        .map(|(number, current)| {
            (!current.is_corrupt, live.get(number).copied().unwrap_or(0), *number, current.size)
        })
        .filter(|(intact, live, _, size)| !intact || *live <= size / 4 * live_quarters)
        .collect();
    // Corrupt segments sort first and are exempt from the carry limit, but count towards the total
    // cost.
    candidates.sort_unstable();
    let mut cost = 0;
    candidates.retain(|(intact, live, ..)| {
        cost += if *intact { *live } else { 0 };
        !intact || cost <= carry_bytes_max
    });
    let freed: u64 = candidates.iter().map(|(.., size)| size).sum();
    let carried: u64 = candidates.iter().map(|(_, live, ..)| live).sum();
    let cost = carried + shared.state.metadata_bytes();
    let is_worthwhile = match purpose {
        Purpose::Routine => {
            freed >= options.checkpoint_bytes_min && cost <= freed / ROUTINE_COST_DIVISOR
        }
        Purpose::Repair => true,
        // The new segment has headers, manifests and a trailer, and is allocated in steps.
        Purpose::Reclaim(_) => {
            freed > options.allocation(FIRST_FRAME + cost + cost / OVERHEAD_DIVISOR + 2 * BLOCK)
        }
    };
    if !is_worthwhile {
        return None;
    }
    let mut plan = CheckpointPlan::default();
    for (intact, _, number, _) in candidates {
        match read_live_entries(shared, number) {
            Ok(batches) => {
                plan.carried.extend(batches);
                plan.obsolete.push(number);
            }
            // Retain the segment, so that a later read of the entry reports the error.
            Err(error) => {
                tracing::error!(%error, "cannot read live entries of an old log segment; keeping it");
                if !intact {
                    return None;
                }
            }
        }
    }
    for (&number, segment) in shared.segments.iter().filter(|(n, _)| !plan.obsolete.contains(n)) {
        plan.retained.push(RetainedSegment { number, salt: segment.salt, end: segment.end });
    }
    (purpose == Purpose::Repair || !plan.obsolete.is_empty()).then_some(plan)
}

/// Reads the live entries of a segment into batches, verifying each checksum.
fn read_live_entries(shared: &DurableState, segment: u64) -> Result<Vec<Batch>, StoreError> {
    let mut batches = Vec::new();
    let mut batch = Batch::default();
    for (log, stored) in &shared.state.logs {
        for (meta, location) in stored.entries.in_segment(segment) {
            let unreadable = || shared.unreadable_error(*log, meta.index, location);
            match shared.entry(*log, &meta, location)? {
                Some(entry) => batch.push_carried(*log, &entry).map_err(|_| unreadable())?,
                None => {
                    // An empty location was reported when it was first carried over.
                    if location.len > 0 {
                        tracing::error!(error = %unreadable(), "cannot read log entries");
                    }
                    batch.push_unreadable(*log, meta);
                }
            }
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
    shared: &DurableState,
    plan: &CheckpointPlan,
    mut write_frame: impl FnMut(&Batch) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let state = &shared.state;
    // Ignore entries after a gap. Otherwise the retained segments could fill the gap with truncated
    // entries.
    let logs = state.logs.iter().map(|(log, stored)| {
        let base = stored.snapshot.as_ref().map(|snapshot| snapshot.index).unwrap_or_default();
        (*log, stored.entries.last_contiguous(base))
    });
    let checkpoint = Checkpoint { retained: plan.retained.clone(), logs: logs.collect() };
    let mut batch = Batch::of(Change::Checkpoint(checkpoint));
    // Cannot fail, because it has no entries.
    batch.extend(&Batch::encode(&metadata_ops(shared)).unwrap_or_default());
    write_frame(&batch)?;
    plan.carried.iter().filter(|batch| !batch.changes.is_empty()).try_for_each(write_frame)
}

fn metadata_ops(shared: &DurableState) -> Vec<StorageOp> {
    let state = &shared.state;
    let mut ops: Vec<StorageOp> = Vec::new();
    ops.extend(state.identity.clone().map(StorageOp::Identity));
    ops.push(StorageOp::WriteCount(state.write_count));
    for (&peer, record) in &state.peers {
        ops.push(StorageOp::Peer { peer, record: record.clone() });
    }
    for (&log, stored) in &state.logs {
        ops.push(StorageOp::HardState { log, state: stored.hard_state });
        ops.extend(stored.copy.map(|(generation, trust)| StorageOp::Copy {
            log,
            generation,
            trust,
        }));
        // Clear `reset`: replaying it here would discard the entries in the retained segments.
        let snapshot = stored.snapshot.clone();
        ops.extend(snapshot.map(|snapshot| StorageOp::Snapshot { log, snapshot, reset: false }));
    }
    ops
}
