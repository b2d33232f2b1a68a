//! Starts the logs that begin with existing content: those of the shards that this node brings from its
//! former cluster, and of a shard that is recovered on this node.

use quorate_cluster::AfterPersist;
use std::collections::BTreeMap;
use std::time::Duration;

use super::pending::PendingLogs;
use crate::configuration::{ImportOrigin, RecoveredContent};
use crate::context::{Context, View};
use crate::engine::Fault;
use crate::ids::{Generation, Index, LogId};
use crate::raft::{Entry, Payload, Snapshot};
use crate::recovery::SurvivingCopy;
use crate::shard::CopyIdentity;
use crate::sql::Position;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::time::Time;
use crate::transfer::CopyCall;
use crate::{Event, Output, State};

const IMPORT_BACKOFF: Duration = Duration::from_secs(3);

/// How often a recovery checks whether the surviving copy has applied its log.
const SALVAGE_INTERVAL: Duration = Duration::from_millis(20);

const IMPORTED_GENERATION: Generation = Generation(1);

/// The shards that this node has yet to import.
#[derive(Default, Debug)]
pub(crate) struct Imports {
    pending: BTreeMap<LogId, Import>,
}

#[derive(Debug)]
struct Import {
    first_entry: Entry,
    origin: ImportOrigin,
    /// The entry of the configuration log at which this node learned of the import.
    ordered_at: Index,
    /// When to start the file import; `None` while it is in flight.
    due: Option<Time>,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

impl Import {
    fn fail(&mut self, cx: &mut Context, log: LogId, reason: String) {
        (self.due, self.failure) = (Some(cx.now + IMPORT_BACKOFF), Some(reason.clone()));
        let (database, shard) = cx.shards.name_of(log);
        cx.emit(Event::ImportFailed { database, shard, reason });
    }

    /// Applies the rest of the former log to its copy, and returns the copy's generation once that is
    /// done. Fails if it ends before the `promised` entry, because another copy may then be better.
    fn salvage(&self, cx: &mut Context, promised: Index) -> Result<Option<Generation>, String> {
        // After a restart, the former log must not rejoin its peers with the forced commits.
        let (now, is_durable) = (cx.now, cx.persist.commit() >= self.ordered_at);
        let local = cx.shards.touch(self.origin.log).ok_or("the copy no longer exists")?;
        let is_complete = is_durable && local.salvage(now);
        match local.recovery_report().copy {
            SurvivingCopy::Reaches { end, .. } if end.index >= promised && is_complete => {
                Ok(local.generation())
            }
            _ if let Some(fault) = local.write_fault() => Err(fault.to_string()),
            SurvivingCopy::Opening | SurvivingCopy::Reaches { .. } if !is_complete => Ok(None),
            _ => {
                let cause = local.blocked_reason().unwrap_or("its log ends earlier".to_owned());
                Err(format!("the copy does not reach entry {promised}: {cause}"))
            }
        }
    }
}

impl Imports {
    pub(super) fn add(&mut self, cx: &View, log: LogId, first_entry: Entry, origin: ImportOrigin) {
        let ordered_at = cx.raft.map(|raft| raft.applied()).unwrap_or_default();
        let import = Import { first_entry, origin, ordered_at, due: Some(cx.now), failure: None };
        self.pending.insert(log, import);
    }

    /// Why the recovery that starts `log` has failed so far.
    pub(crate) fn failure(&self, log: LogId) -> Option<&String> {
        self.pending.get(&log).filter(|it| it.origin.recovered.is_some())?.failure.as_ref()
    }

    /// The logs that have a [failure](Self::failure).
    pub(crate) fn failed(&self) -> impl Iterator<Item = LogId> {
        self.pending.keys().copied().filter(|log| self.failure(*log).is_some())
    }

    pub(super) fn contains(&self, log: LogId) -> bool {
        self.pending.contains_key(&log)
    }

    /// Gives up the imports of the logs that match `filter`, and returns those logs.
    pub(super) fn cancel(&mut self, filter: impl Fn(&LogId) -> bool) -> Vec<LogId> {
        self.pending.extract_if(.., |log, _| filter(log)).map(|(log, _)| log).collect()
    }

    /// Starts the file imports that are due.
    ///
    /// Imports wait until the cluster has confirmed this incarnation. A data directory restored
    /// from a backup may not know that the import already happened and was followed by more writes.
    /// The shard's own log would not detect that, because this node is its only initial voter.
    /// The former log of a recovered shard is abandoned at once.
    pub(crate) fn drive(&mut self, cx: &mut Context) {
        if self.pending.is_empty() {
            return;
        }
        let now = cx.now;
        let origin = cx.cluster_config.map(|config| config.origin);
        for (log, import) in
            self.pending.iter_mut().filter(|(_, i)| i.due.is_some_and(|d| d <= now))
        {
            let mut live = None;
            if let Some(RecoveredContent::Copy(promised)) = import.origin.recovered {
                match import.salvage(cx, promised) {
                    Ok(None) => import.due = Some(now + SALVAGE_INTERVAL),
                    Ok(generation) => live = generation,
                    Err(reason) => import.fail(cx, *log, reason),
                }
                if live.is_none() {
                    continue;
                }
            }
            if cx.state != State::Member {
                continue;
            }
            import.due = None;
            let at = Position { index: import.first_entry.index, term: import.first_entry.term };
            let identity = origin.map(|origin| CopyIdentity::new(origin, *log).to_record());
            let metadata = identity.into_iter().collect();
            let (origin, generation) = (import.origin, IMPORTED_GENERATION);
            let call = CopyCall::Import { origin, live, at, metadata, generation };
            cx.out.push_back(Output::Copy { log: *log, call });
        }
    }

    pub(crate) fn next(&self, cx: &View) -> Option<Time> {
        if cx.state != State::Member {
            return None;
        }
        self.pending.values().filter_map(|import| import.due).min()
    }

    /// Handles the result of a file import. On success the copy is complete and durable.
    pub(crate) fn on_imported(
        &mut self,
        cx: &mut Context,
        pending: &mut PendingLogs,
        log: LogId,
        result: Result<(), Fault>,
    ) {
        let (database, shard) = cx.shards.name_of(log);
        let Some(import) = self.pending.get_mut(&log) else { return };
        if let Err(fault) = result {
            if let Some(RecoveredContent::Copy(_)) = import.origin.recovered
                && let Fault::Corrupt(reason) | Fault::Missing(reason) = &fault
                && let Some(source) = cx.shards.touch(import.origin.log)
            {
                // Otherwise the next plan would choose this copy again.
                source.mark_untrusted(Fault::Corrupt(reason.clone()));
            }
            return import.fail(cx, log, fault.to_string());
        }
        let Some(Import { first_entry, .. }) = self.pending.remove(&log) else { return };
        init_log_from_import(cx, pending, log, first_entry);
        cx.emit(Event::ShardImported { database, shard });
    }
}

/// Initializes the log with a snapshot at its first entry, backed by the imported copy. The
/// snapshot is written last: a restart that finds only the hard state and the copy imports
/// again.
fn init_log_from_import(cx: &mut Context, pending: &mut PendingLogs, log: LogId, first: Entry) {
    let Payload::Membership(membership) = first.payload else { return };
    let (index, term) = (first.index, first.term);
    let snapshot = Snapshot { index, term, membership, data: bytes::Bytes::new() };
    let hard_state = HardState { term, vote: None, commit: Index::ZERO };
    cx.persist.write(StorageOp::HardState { log, state: hard_state });
    let (generation, trust) = (IMPORTED_GENERATION, crate::CopyTrust::default());
    cx.persist.write(StorageOp::Copy { log, generation, trust });
    let op = StorageOp::Snapshot { log, snapshot: snapshot.clone(), reset: true };
    cx.persist.push(op, Some(AfterPersist::ShardLogInitialized(log)));
    let copy = Some(IMPORTED_GENERATION);
    let recovered = RecoveredLog { hard_state, snapshot, copy, ..RecoveredLog::default() };
    pending.begin_initializing(log, recovered);
}

/// Whether storage holds nothing of a log except what an import writes before the snapshot.
pub(crate) fn is_uninitialized(recovered: &RecoveredLog) -> bool {
    !recovered.damaged
        && recovered.snapshot.index == Index::ZERO
        && recovered.entries.is_empty()
        && recovered.on_disk.runs.is_empty()
}
