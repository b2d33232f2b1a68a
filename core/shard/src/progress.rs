//! Keeps requests alive while they make progress, and interrupts those that no client awaits.
//!
//! A request's timeout limits how long it *waits*: for an owner, a quorum or the write lock. How
//! long it may *run* is limited by [`super::ShardLimits::statement_timeout`]. The shard probes the
//! engine about every request that has been running for a while. If the engine is working on it,
//! the shard extends its deadline and reports progress. Each hop towards the client extends its own
//! deadline and passes the report on. A hop that no longer awaits the request cancels it instead.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{EngineCallKind, RequestId, Supervision};
use super::copy::LocalCopy;
use super::environment::Environment;
use super::reads::Reads;
use super::transactions::Transactions;
use super::writer::{UPKEEP_REQUEST, Writer};
use quorate_raft::Raft;
use quorate_raft::ids::Index;
use quorate_raft::time::Time;
pub use quorate_sql::limits::PROGRESS_GRACE;

/// The interval between probes while requests are running.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// After a write has made progress, it counts as holding the write lock for this many probe
/// intervals, so that a few probes that are late or find no progress do not end that.
const WRITER_BUSY_PROBES: u32 = 4;

/// The shard state that [`Progress`] borrows.
pub(super) struct ProgressContext<'a> {
    pub raft: &'a Raft,
    pub env: &'a Environment,
    pub copy: &'a mut LocalCopy,
    pub writer: &'a mut Writer,
    pub transactions: &'a mut Transactions,
    pub reads: &'a Reads,
}

/// The requests that are running, and the progress to report.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// `None` while nothing is running.
    next_probe: Option<Time>,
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

impl Progress {
    /// The next request that has made progress.
    pub(super) fn next_progress(&mut self) -> Option<RequestId> {
        self.reports.pop_front()
    }

    pub(super) fn next_probe(&self) -> Option<Time> {
        self.next_probe
    }

    /// Probes the engine if that is due.
    pub(super) fn watch_progress(&mut self, cx: &mut ProgressContext) {
        let has_calls = !cx.copy.pending_calls().is_empty();
        let is_abandoned = cx.writer.is_running_abandoned_call(cx.copy, cx.transactions);
        let has_reads = cx.reads.running().next().is_some();
        let is_replicating = cx.writer.is_replicating();
        if !has_calls && !is_abandoned && !has_reads && !is_replicating {
            self.next_probe = None;
            return;
        }
        let now = cx.env.now;
        let due = *self.next_probe.get_or_insert_with(|| {
            self.running.clear();
            now + PROBE_INTERVAL
        });
        if now < due {
            return;
        }
        self.next_probe = Some(now + PROBE_INTERVAL);
        let (executing, replicating) =
            (executing_requests(cx.writer, cx.transactions), cx.writer.replicating_requests());
        let all = executing.iter().chain(&replicating).copied().chain(cx.reads.running());
        let running: BTreeSet<RequestId> = all.collect();
        self.slow = &running & &self.running;
        self.running = running;
        let commit = cx.raft.commit();
        if std::mem::replace(&mut self.commit, commit) < commit {
            self.report_progress(cx, replicating);
        }
        let is_silent = now.since(cx.copy.last_response()) >= PROBE_INTERVAL;
        if is_abandoned {
            cx.copy.call(EngineCallKind::Supervise(Supervision::InterruptWriter));
        }
        if !self.slow.is_empty() || has_calls && is_silent {
            cx.copy.call(EngineCallKind::Supervise(Supervision::Probe));
        }
    }

    /// Whether a write that is making progress has the engine's writer.
    pub(super) fn is_writer_working(&self, env: &Environment) -> bool {
        env.now < self.writer_busy_until
    }

    /// Handles the answer to a probe.
    pub(super) fn on_active(
        &mut self,
        cx: &mut ProgressContext,
        writer: bool,
        mut requests: Vec<RequestId>,
    ) {
        if writer {
            requests.extend(executing_requests(cx.writer, cx.transactions));
        }
        self.report_progress(cx, requests);
    }

    /// Extends the deadlines of the slow requests among `requests`, and reports their progress.
    fn report_progress(&mut self, cx: &mut ProgressContext, mut requests: Vec<RequestId>) {
        requests.retain(|id| self.slow.contains(id));
        if requests.iter().any(|id| cx.reads.running().all(|read| read != *id)) {
            self.writer_busy_until = cx.env.now + PROBE_INTERVAL * WRITER_BUSY_PROBES;
        }
        let until = cx.env.now + PROGRESS_GRACE;
        let extend = |id: RequestId, deadline: &mut Time| {
            if requests.contains(&id) {
                *deadline = until.max(*deadline);
            }
        };
        cx.writer.extend_deadlines(extend);
        if let Some(request) = cx.transactions.locked_request_mut() {
            extend(request.id, &mut request.deadline);
        }
        // The node cancels a request that has no waiting client.
        self.reports.extend(requests.into_iter().filter(|id| *id != UPKEEP_REQUEST));
    }
}

/// The requests that have been submitted to the engine's writer.
fn executing_requests(writer: &Writer, transactions: &Transactions) -> Vec<RequestId> {
    let writes = writer.executing_writes().iter().map(|write| write.id);
    writes.chain(transactions.locked_request()).collect()
}
