//! Keeps requests alive while they make progress, and interrupts those that no client awaits.
//!
//! A request's timeout limits how long it *waits*: for an owner, a quorum or the write lock. How
//! long it may *run* is limited by [`super::ShardLimits::statement_timeout`]. The shard probes the
//! engine about every request that has been running for a while. If the engine is working on it,
//! the shard extends its deadline and reports progress. Each hop towards the client extends its own
//! deadline and passes the report on. A hop that no longer awaits the request cancels it instead.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::api::Supervision;
use super::apply::PendingEngineCall;
use super::{EngineCallKind, RequestId, Shard, ShardRequest};
use crate::ids::Index;
use crate::sql::Loss;
use crate::sql::Op;
use crate::sql::RequestError;
use crate::time::Time;

/// The interval between probes while requests are running.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// A request does not time out for this long after it has made progress.
pub const PROGRESS_GRACE: Duration = Duration::from_secs(10);

/// The requests that are running, and the progress to report.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// `None` while nothing is running.
    pub next_probe: Option<Time>,
    /// The requests that were running at the last probe.
    running: BTreeSet<RequestId>,
    /// Those that were also running at the probe before.
    slow: BTreeSet<RequestId>,
    /// The commit index at the last probe.
    commit: Index,
    /// Set when a write makes progress.
    writer_busy_until: Time,
    reports: VecDeque<RequestId>,
}

impl Shard {
    /// The next request that has made progress. Its requester extends its deadline by
    /// [`PROGRESS_GRACE`], or calls [`Shard::cancel`].
    pub fn next_progress(&mut self) -> Option<RequestId> {
        self.progress.reports.pop_front()
    }

    /// Interrupts a running request whose client is gone. Commits are never interrupted.
    pub fn cancel(&mut self, now: Time, id: RequestId) {
        self.now = now;
        if self.reads.running().any(|running| running == id) {
            self.call(EngineCallKind::Supervise(Supervision::InterruptQuery(id)));
        } else if self.transactions.locked_request() == Some(id) {
            self.abort_locked(Loss::aborted("its client stopped waiting for a statement"));
        } else if let [write] = self.unproposed_writes()
            && write.id == id
            && !matches!(write.op, Op::Commit(..))
        {
            self.fail_executing(&RequestError::TimedOut);
        }
        self.drive();
    }

    /// The writes that are being executed or sent in chunks, and can still be rolled back.
    fn unproposed_writes(&self) -> &[ShardRequest] {
        match self.apply_state.pending_calls.front() {
            Some(PendingEngineCall::Execute { writes, .. }) => writes,
            _ => self.runs.outgoing_writes(),
        }
    }

    /// Probes the engine if that is due.
    pub(super) fn watch_progress(&mut self) {
        let has_calls = !self.apply_state.pending_calls.is_empty() && self.raft.is_leader();
        let is_abandoned = self.is_running_abandoned_call();
        let has_reads = self.reads.running().next().is_some();
        let is_replicating = self.writer.open.is_some() || self.runs.is_sending();
        if !has_calls && !is_abandoned && !has_reads && !is_replicating {
            self.progress.next_probe = None;
            return;
        }
        let now = self.now;
        let due = *self.progress.next_probe.get_or_insert_with(|| {
            self.progress.running.clear();
            now + PROBE_INTERVAL
        });
        if now < due {
            return;
        }
        self.progress.next_probe = Some(now + PROBE_INTERVAL);
        let (executing, replicating) = (self.executing_requests(), self.replicating_requests());
        let all = executing.iter().chain(&replicating).copied().chain(self.reads.running());
        let running: BTreeSet<RequestId> = all.collect();
        self.progress.slow = &running & &self.progress.running;
        self.progress.running = running;
        let commit = self.raft.commit();
        if std::mem::replace(&mut self.progress.commit, commit) < commit {
            self.report_progress(replicating);
        }
        let is_silent = now.since(self.apply_state.last_response) >= PROBE_INTERVAL;
        if is_abandoned {
            self.call(EngineCallKind::Supervise(Supervision::InterruptWriter));
        }
        if !self.progress.slow.is_empty() || has_calls && is_silent {
            self.call(EngineCallKind::Supervise(Supervision::Probe));
        }
    }

    /// Whether a transaction that is open or making progress holds the write lock.
    pub(super) fn is_write_locked(&self) -> bool {
        self.transactions.is_locked() || self.now < self.progress.writer_busy_until
    }

    /// Handles the answer to a probe.
    pub(super) fn on_active(&mut self, writer: bool, mut requests: Vec<RequestId>) {
        if writer {
            if !self.apply_state.stalled {
                self.apply_state.last_activity = self.now;
            }
            requests.extend(self.executing_requests());
        }
        self.report_progress(requests);
    }

    /// Extends the deadlines of the slow requests among `requests`, and reports their progress.
    fn report_progress(&mut self, mut requests: Vec<RequestId>) {
        requests.retain(|id| self.progress.slow.contains(id));
        if requests.iter().any(|id| self.reads.running().all(|read| read != *id)) {
            self.progress.writer_busy_until = self.now + PROBE_INTERVAL * 4;
        }
        let until = self.now + PROGRESS_GRACE;
        let extend = |id: RequestId, deadline: &mut Time| {
            if requests.contains(&id) {
                *deadline = until.max(*deadline);
            }
        };
        for call in &mut self.apply_state.pending_calls {
            if let PendingEngineCall::Execute { writes, .. } = call {
                writes.iter_mut().for_each(|write| extend(write.id, &mut write.deadline));
            }
        }
        for write in self.runs.outgoing_writes_mut() {
            extend(write.id, &mut write.deadline);
        }
        for result in self.writer.open.iter_mut().flat_map(|batch| &mut batch.results) {
            extend(result.id, &mut result.deadline);
        }
        if let Some(request) = self.transactions.locked_request_mut() {
            extend(request.id, &mut request.deadline);
        }
        self.progress.reports.extend(requests);
    }

    /// The requests that have been submitted to the engine's writer.
    fn executing_requests(&self) -> Vec<RequestId> {
        let writes = self.apply_state.pending_calls.iter().flat_map(|call| match call {
            PendingEngineCall::Execute { writes, .. } => &writes[..],
            _ => &[],
        });
        writes.map(|write| write.id).chain(self.transactions.locked_request()).collect()
    }

    /// The requests that have been executed and wait for their effects to be committed.
    fn replicating_requests(&self) -> Vec<RequestId> {
        let open = self.writer.open.iter().flat_map(|batch| &batch.results).map(|result| result.id);
        open.chain(self.runs.outgoing_writes().iter().map(|write| write.id)).collect()
    }

    /// Whether the writer is running statements whose result will be discarded. No further
    /// statements are submitted until it has finished, so an interrupt cannot hit another request.
    pub(super) fn is_running_abandoned_call(&self) -> bool {
        self.apply_state.pending_calls.iter().any(|call| match call {
            PendingEngineCall::Execute { writes, .. } => writes.is_empty(),
            PendingEngineCall::Step(..) => !self.transactions.is_locked(),
            _ => false,
        })
    }
}
