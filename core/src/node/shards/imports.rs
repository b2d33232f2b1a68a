//! Installs the shards that this node brings from its former cluster, after it has joined.

use std::collections::BTreeMap;
use std::time::Duration;

use super::pending::PendingLogs;
use crate::configuration::ImportOrigin;
use crate::engine;
use crate::ids::{Generation, Index, LogId};
use crate::node::context::{Context, View};
use crate::node::{Event, Output, State};
use crate::raft::{Entry, Payload, Snapshot};
use crate::shard::CopyIdentity;
use crate::sql::Position;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::time::Time;
use crate::transfer::CopyCall;

const IMPORT_BACKOFF: Duration = Duration::from_secs(3);

const IMPORTED_GENERATION: Generation = Generation(1);

/// The shards that this node has yet to import from its former data directory.
#[derive(Default, Debug)]
pub(crate) struct Imports(BTreeMap<LogId, Import>);

#[derive(Debug)]
struct Import {
    first_entry: Entry,
    origin: ImportOrigin,
    /// When to start the file import; `None` while it is in flight.
    due: Option<Time>,
}

impl Imports {
    pub(super) fn add(&mut self, now: Time, log: LogId, first_entry: Entry, origin: ImportOrigin) {
        self.0.insert(log, Import { first_entry, origin, due: Some(now) });
    }

    pub(super) fn contains(&self, log: LogId) -> bool {
        self.0.contains_key(&log)
    }

    /// Gives up the imports of the logs that match `filter`, and returns those logs.
    pub(super) fn cancel(&mut self, filter: impl Fn(&LogId) -> bool) -> Vec<LogId> {
        self.0.extract_if(.., |log, _| filter(log)).map(|(log, _)| log).collect()
    }

    /// Starts the file imports that are due.
    ///
    /// Imports wait until the cluster has confirmed this incarnation. A data directory restored
    /// from a backup may not know that the import already happened and was followed by more writes.
    /// The shard's own log would not detect that, because this node is its only initial voter.
    pub(crate) fn drive(&mut self, cx: &mut Context) {
        if self.0.is_empty() || cx.state != State::Member {
            return;
        }
        let now = cx.now;
        let origin = cx.cluster_config.map(|config| config.origin);
        for (log, import) in self.0.iter_mut().filter(|(_, i)| i.due.is_some_and(|d| d <= now)) {
            import.due = None;
            let at = Position { index: import.first_entry.index, term: import.first_entry.term };
            let identity = origin.map(|origin| CopyIdentity::new(origin, *log).to_record());
            let metadata = identity.into_iter().collect();
            let (origin, generation) = (import.origin, IMPORTED_GENERATION);
            let call = CopyCall::Import { origin, at, metadata, generation };
            cx.out.push_back(Output::Copy { log: *log, call });
        }
    }

    pub(crate) fn next(&self, cx: &View) -> Option<Time> {
        let due = self.0.values().filter_map(|import| import.due).min();
        due.filter(|_| cx.state == State::Member)
    }

    /// Handles the result of a file import. On success the copy is complete and durable.
    pub(crate) fn on_imported(
        &mut self,
        cx: &mut Context,
        pending: &mut PendingLogs,
        log: LogId,
        result: Result<(), engine::Fault>,
    ) {
        let (database, shard) = cx.shards.name_of(log);
        let Some(import) = self.0.get_mut(&log) else { return };
        if let Err(fault) = result {
            import.due = Some(cx.view.now + IMPORT_BACKOFF);
            let reason = fault.to_string();
            cx.emit(Event::ImportFailed { database, shard, reason });
            return;
        }
        let Some(Import { first_entry, .. }) = self.0.remove(&log) else { return };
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
    cx.persist.initialize(log, op);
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
