//! Moves a survivor's data directory into the cluster that replaces its own.
//!
//! The node keeps its id and the logs of its shards, and with them every promise that it has made
//! there. A shard that still has a quorum can therefore simply continue. Only the cluster id and
//! the configuration log change. The new id keeps the abandoned servers out if they return.
//!
//! Both change in one atomic write, so a crash leaves the node wholly in one cluster or the other.

use std::collections::BTreeMap;

use super::RecoveryError;
use quorate_configuration::Configuration;
use quorate_raft::history::LOST_WRITES_GAP;
use quorate_raft::ids::LogId;
use quorate_raft::storage::{HardState, Recovered, RecoveredLog, StorageOp};
use quorate_raft::{Entry, Snapshot};
use quorate_sql::Position;

/// The writes that follow `StopReason::Recovered`, to be persisted
/// atomically.
///
/// `copies` gives the position of each readable live copy. It is needed only if records are lost.
///
/// # Errors
/// [`RecoveryError::NoConfiguration`] if `snapshot` is not that of a successor.
/// [`RecoveryError::ConfigurationDamaged`] if the directory has a log that the recovery did not
/// know of, and whose id the new cluster would give to another shard.
pub fn enter_successor(
    stored: &Recovered,
    copies: &BTreeMap<LogId, Position>,
    snapshot: &Snapshot,
) -> Result<Vec<StorageOp>, RecoveryError> {
    let config: Option<Configuration> = quorate_codec::decode(&snapshot.data).ok().flatten();
    let config = config.ok_or(RecoveryError::NoConfiguration)?;
    let predecessor = config.predecessor.ok_or(RecoveryError::NoConfiguration)?;
    if stored.logs.keys().any(|log| *log > predecessor.last_log) {
        return Err(RecoveryError::ConfigurationDamaged);
    }
    let mut identity = stored.identity.clone();
    identity.cluster = Some(config.cluster);
    let log = LogId::CONFIGURATION;
    let state = HardState { term: snapshot.term, vote: None, commit: snapshot.index };
    let mut ops = vec![
        StorageOp::Identity(identity),
        StorageOp::Snapshot { log, snapshot: snapshot.clone(), reset: true },
        StorageOp::HardState { log, state },
    ];
    // A node that has lost records may have forgotten votes and acknowledgements, so it abstains.
    // If the plan needs this one, it has closed every log in which the node took part, and those
    // promises no longer matter. The logs are rebuilt only so that their content can be salvaged.
    // Test: `survivor_with_a_corrupt_log_is_recovered_from_its_copy`.
    //
    // Damage that the plan did not know of remains, so the node abstains and is replaced as usual.
    if predecessor.damaged.contains(&stored.identity.node)
        && stored.logs.values().any(|log| log.damaged)
    {
        for (log, state) in stored.logs.range(log.next()..) {
            ops.push(StorageOp::DropLog { log: *log });
            ops.extend(copies.get(log).into_iter().flat_map(|copy| rebuild(*log, state, *copy)));
        }
        ops.push(StorageOp::AcceptLoss);
    }
    // A peer that remembers a higher write count of this directory would take it for a restored
    // one, and make the node stop. The operator has accepted the directory as it is, so the count
    // jumps past any that it can have reported.
    let began_at = stored.identity.incarnations.last().map_or(0, |last| last.writes_before);
    let writes = stored.write_count.max(began_at);
    ops.push(StorageOp::WriteCount(writes.saturating_add(LOST_WRITES_GAP)));
    Ok(ops)
}

/// Restarts a corrupt log from its copy, with the readable entries that directly follow. The
/// recovery has closed that log, so it needs neither a vote nor members.
fn rebuild(log: LogId, stored: &RecoveredLog, copy: Position) -> Vec<StorageOp> {
    let Some((generation, trust)) = stored.copy_record() else { return Vec::new() };
    let snapshot = Snapshot { index: copy.index, term: copy.term, ..Snapshot::default() };
    let mut ops = vec![
        StorageOp::Copy { log, generation, trust },
        StorageOp::Snapshot { log, snapshot, reset: true },
    ];
    let entries = readable_suffix(stored, copy);
    if !entries.is_empty() {
        ops.push(StorageOp::Append { log, entries });
    }
    ops
}

/// The entries of a corrupt log that follow the copy's position, up to the first gap.
fn readable_suffix(log: &RecoveredLog, copy: Position) -> Vec<Entry> {
    let readable = log.entries.iter().skip_while(|entry| entry.index <= copy.index);
    let consecutive = readable.zip(copy.index.next().0..).take_while(|(e, i)| e.index.0 == *i);
    let intact = consecutive.take_while(|(entry, _)| !log.lost.contains(&entry.index));
    intact.map(|(entry, _)| entry.clone()).collect()
}
