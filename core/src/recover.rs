//! `recover --unsafe`: turns one survivor of a lost quorum into a single-server cluster with a new
//! cluster ID.
//!
//! This is unsafe because writes that only the missing servers acknowledged are lost. The
//! survivor's whole log is kept, committed or not, so that every acknowledged write that reached it
//! survives.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::configuration::{self, ConfigCommand, Configuration, Rejection};
use crate::history::LOST_WRITES_GAP;
use crate::ids::{ClusterId, Index, LogId, NodeId, Term};
use crate::raft::{Entry, Membership, Payload, Snapshot};
use crate::sql::Position;
use crate::storage::{HardState, Recovered, RecoveredLog, StorageOp};

/// The gap between the survivor's last term and the new cluster's first. The abandoned servers may
/// have reached later terms, and no new entry may share an index and term with one of theirs,
/// because consistency tokens and sessions are identified that way.
const TERM_GAP: u64 = 1 << 32;

/// The writes that perform a recovery, and a summary for the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// The storage operations, to be persisted atomically.
    pub ops: Vec<StorageOp>,
    /// The abandoned cluster.
    pub from: ClusterId,
    /// The new cluster.
    pub into: ClusterId,
    /// The last surviving entry of each log. Anything later is lost.
    pub last: Vec<(LogId, Index, Term)>,
    /// The survivor's commit index in the configuration log.
    pub commit: Index,
    /// The surviving node.
    pub survivor: NodeId,
    /// The last configuration in the survivor's log, which lists the abandoned servers.
    pub before: Configuration,
    /// The configuration of the new cluster.
    pub configuration: Configuration,
}

/// Why a data directory cannot be recovered.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RecoverError {
    /// The directory never belonged to a cluster.
    #[error(
        "nothing to recover: this data directory never belonged to a cluster; start the node \
         normally"
    )]
    NoCluster,
    /// The node never received the cluster configuration.
    #[error("this data directory has no cluster configuration; recover another server instead")]
    NoConfiguration,
    /// The configuration log is corrupt, and what is left of it does not describe the shards.
    #[error(
        "the configuration log in this data directory is corrupt; recover another server instead. \
         If there is none, start a new node with an empty directory and use `quorate restore` to \
         load the SQLite databases under shards/ in this one"
    )]
    Damaged,
    /// The node is not a server in its own latest configuration.
    #[error("this node is no longer a server of its cluster: {0}")]
    NotServer(#[from] Rejection),
}

/// Plans the recovery of a data directory as the new cluster `into`.
///
/// `copies` gives the position of each readable live copy. A copy can be ahead of its log if the
/// process stopped between recording a new copy and resetting the log. The log is then reset to the
/// copy's position.
///
/// # Errors
/// A [`RecoverError`] if this directory cannot be recovered.
pub fn recover_unsafe(
    recovered: &Recovered,
    copies: &BTreeMap<LogId, Position>,
    into: ClusterId,
) -> Result<Recovery, RecoverError> {
    let from = recovered.identity.cluster.ok_or(RecoverError::NoCluster)?;
    let log = recovered.logs.get(&LogId::CONFIGURATION).ok_or(RecoverError::NoConfiguration)?;
    let mut config: Option<Configuration> = if log.snapshot.index > Index::ZERO {
        quorate_codec::decode(&log.snapshot.data).map_err(|_| RecoverError::Damaged)?
    } else {
        None
    };
    for entry in &log.entries {
        if let Payload::Data(data) = &entry.payload
            && let Some(command) = crate::node::decode_command(data)
        {
            // A command that was rejected originally is rejected again, so errors are expected.
            let _ = configuration::apply(&mut config, &command);
        }
    }
    let survivor = recovered.identity.node;
    if let Some(stored) = &mut config {
        stored.dissolved_into = None;
    }
    let is_damaged = recovered.logs.values().any(|log| log.damaged);
    // A configuration that predates a local shard would give its log's id to another one.
    let is_known = |id: &LogId| config.as_ref().is_some_and(|config| *id <= config.last_log);
    if is_damaged && !recovered.logs.keys().all(is_known) {
        return Err(RecoverError::Damaged);
    }
    let before = config.clone().ok_or(RecoverError::NoConfiguration)?;
    configuration::apply(&mut config, &ConfigCommand::Recover { cluster: into, survivor })?;
    // Reclaim shards that were being moved to abandoned servers.
    let voting = recovered.logs.iter().filter(|(_, log)| membership(log).is_voter(survivor));
    voting.for_each(|(log, _)| configuration::take_over(&mut config, *log, survivor));
    let configuration = config.clone().ok_or(RecoverError::NoConfiguration)?;
    let ahead =
        |id: &LogId, log: &RecoveredLog| copies.get(id).filter(|copy| copy.index > log.end().0);
    // The last surviving position of a log, which may exist only in the copy.
    let surviving_end = |id: &LogId, log: &RecoveredLog| {
        ahead(id, log).map_or(log.end(), |copy| (copy.index, copy.term))
    };
    let (index, term) = log.end();
    let term = first_new_term(log.hard_state.term.max(term));
    let index = index.next();
    let membership = Membership::single_voter(survivor, configuration.version);
    let data = quorate_codec::encode(&config).into();
    let mut identity = recovered.identity.clone();
    identity.cluster = Some(into);
    let id = LogId::CONFIGURATION;
    // Write the identity first. If only a prefix survives a crash, the node belongs to the new
    // cluster but cannot commit yet. In the opposite order it could commit alone in the old
    // cluster.
    let mut ops = vec![StorageOp::Identity(identity)];
    let mut last: BTreeMap<LogId, (Index, Term)> =
        recovered.logs.iter().map(|(id, log)| (*id, surviving_end(id, log))).collect();
    for (log, stored) in &recovered.logs {
        let restarts = *log != id && (is_damaged || lacks_entries(stored, copies.get(log)));
        if restarts {
            ops.push(StorageOp::DropLog { log: *log });
        }
        let kept = configuration.shard_of(*log);
        let uninitialized = stored.entries.is_empty() && stored.snapshot.index == Index::ZERO;
        let bootstrap = kept.and_then(|shard| shard.shard.bootstrap.as_ref());
        if uninitialized && bootstrap.is_some_and(|bootstrap| bootstrap.origin.is_some()) {
            continue; // The import is still pending, and will initialize the log.
        }
        if !kept.is_some_and(|shard| shard.shard.copies.contains_key(&survivor)) {
            continue;
        }
        let (index, term) = if restarts {
            // Restart the corrupt log from the copy, keeping only the readable entries that
            // directly follow.
            let Some((copy, generation)) = copies.get(log).zip(stored.copy) else { continue };
            ops.extend([
                StorageOp::Copy { log: *log, generation, trust: stored.trust },
                reset_to_copy(*log, *copy, survivor, &configuration),
            ]);
            let entries = readable_suffix(stored, *copy);
            let end = entries.last().map_or((copy.index, copy.term), |e| (e.index, e.term));
            ops.extend((!entries.is_empty()).then_some(StorageOp::Append { log: *log, entries }));
            last.insert(*log, end);
            end
        } else {
            if let Some(copy) = ahead(log, stored) {
                ops.push(reset_to_copy(*log, *copy, survivor, &configuration));
            }
            surviving_end(log, stored)
        };
        let term = term.max(stored.end().1).max(stored.hard_state.term);
        ops.extend(make_sole_voter(*log, survivor, (index, term), &configuration));
    }
    let snapshot = Snapshot { index, term, membership, data };
    ops.push(StorageOp::Snapshot { log: id, snapshot, reset: true });
    let state = HardState { term, vote: None, commit: index };
    ops.push(StorageOp::HardState { log: id, state });
    // The operator has accepted this directory, whatever the abandoned servers remember of it.
    let began_at = recovered.identity.incarnations.last().map_or(0, |last| last.writes_before);
    let writes = recovered.write_count.max(began_at);
    ops.push(StorageOp::WriteCount(writes.saturating_add(LOST_WRITES_GAP)));
    ops.extend(is_damaged.then_some(StorageOp::AcceptLoss));
    let last = last.into_iter().map(|(id, (index, term))| (id, index, term)).collect();
    let commit = log.hard_state.commit;
    Ok(Recovery { ops, from, into, last, commit, survivor, before, configuration })
}

/// Whether an entry that the copy still needs is lost.
fn lacks_entries(log: &RecoveredLog, copy: Option<&Position>) -> bool {
    copy.zip(log.lost.last()).is_some_and(|(copy, lost)| *lost > copy.index)
}

/// The latest membership in a log, whether or not it is committed.
fn membership(log: &RecoveredLog) -> &Membership {
    let in_memory = log.entries.iter().rev().find_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some(membership),
        _ => None,
    });
    let on_disk = log.on_disk.memberships.last().map(|(_, membership)| membership);
    in_memory.or(on_disk).unwrap_or(&log.snapshot.membership)
}

/// The new cluster's first term, given the survivor's last.
fn first_new_term(last: Term) -> Term {
    Term(last.0.saturating_add(TERM_GAP))
}

/// The entries of a corrupt log that follow the copy's position, up to the first gap.
fn readable_suffix(log: &RecoveredLog, copy: Position) -> Vec<Entry> {
    let readable = log.entries.iter().skip_while(|entry| entry.index <= copy.index);
    let consecutive = readable.zip(copy.index.next().0..).take_while(|(e, i)| e.index.0 == *i);
    let intact = consecutive.take_while(|(entry, _)| !log.lost.contains(&entry.index));
    intact.map(|(entry, _)| entry.clone()).collect()
}

/// Resets a log to the copy's position.
fn reset_to_copy(
    log: LogId,
    copy: Position,
    survivor: NodeId,
    configuration: &Configuration,
) -> StorageOp {
    let membership = Membership::single_voter(survivor, configuration.version);
    let Position { index, term } = copy;
    let snapshot = Snapshot { index, term, membership, data: bytes::Bytes::new() };
    StorageOp::Snapshot { log, snapshot, reset: true }
}

/// Makes the survivor the sole voter of a shard's log, by appending a membership entry in a new
/// term and committing it with all earlier entries.
fn make_sole_voter(
    log: LogId,
    survivor: NodeId,
    (last, term): (Index, Term),
    configuration: &Configuration,
) -> [StorageOp; 2] {
    let (index, term) = (last.next(), first_new_term(term));
    let membership = Membership::single_voter(survivor, configuration.version);
    let entries = vec![Entry { index, term, payload: Payload::Membership(membership) }];
    let state = HardState { term, vote: None, commit: index };
    [StorageOp::Append { log, entries }, StorageOp::HardState { log, state }]
}
