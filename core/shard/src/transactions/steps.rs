//! Runs the steps of a transaction in its workspace.
//!
//! Some of the keys that a step needs are known only once it has run. Its result is then withheld until
//! it has them, and until it is clear that no [commit](super::commits) which its snapshot lacks could alter
//! it. If one could, the journal and the step are repeated on a snapshot that has that commit.

use std::hash::Hash as _;
use std::sync::Arc;

use super::commits::{Missing, Reading};
use super::locks::{Key, Need};
use super::profiles::{Profile, shape_of};
use super::table::{Action, Phase, Running, TransactionContext, Transactions, Withheld};
use crate::api::RequestId;
use crate::reads::{Read, SnapshotAccess};
use quorate_engine::{
    Fingerprint, PrivateOptions, PrivateResult, PrivateStep, SnapshotKey, SqlLimits, TableEnd,
    Touched, Work,
};
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{
    Consistency, Failover, Journal, JournalStep, Loss, Position, RequestError, SqlError, Statement,
    StatementKind, Statements, TransactionId, Value,
};

/// A step without the lock is repeated at most this often. Each repetition may touch other rows.
const REPETITIONS_MAX: u8 = 3;
/// A larger query gets no key, because hashing it would delay the node.
const QUERY_BYTES_MAX: usize = 16 * 1024;
/// A transaction that holds this many keys takes none for further rows that it reads.
const KEYS_MAX: usize = 8 * Fingerprint::ROWS_MAX;

/// The state of a transaction that runs in a workspace.
#[derive(Debug, Default)]
pub(super) struct Private {
    /// Whether it may write without the lock.
    pub is_concurrent: bool,
    /// Whether it has asked for the lock, or has it and has begun to write.
    pub wants_lock: bool,
    pub journal: Arc<Journal>,
    /// A query did not fit in the journal, so the results are known to hold only at `at`.
    pub is_incomplete: bool,
    /// Whether only the writer can tell if its results still hold under the lock.
    pub needs_writer: bool,
    /// Whether a step has run on a snapshot that lacked an earlier commit.
    pub has_skipped_commits: bool,
    /// The state of the copy on which the last step ran.
    pub at: Option<Position>,
    /// The entry that its snapshot must have.
    pub needed: Index,
    pub workspace: Option<SnapshotKey>,
    /// When a step has last run there. The result may have been withheld for long.
    pub ran_at: Time,
    /// The [rowids](PrivateOptions::ends) that its last step has continued from.
    ends: Vec<TableEnd>,
    /// Whether its client has the result of a step that uses data.
    pub has_read: bool,
    pub has_written: bool,
    /// The shape of the first such step, and whether that has returned rows, once it has run.
    pub first: Option<(Fingerprint, Option<bool>)>,
    /// Whether transactions like it have written.
    pub expects_write: bool,
    /// Whether the profile of `first` has been told if the transaction writes.
    is_profiled: bool,
    /// The writes of its steps.
    pub written: Touched,
}

/// Whether a step does more than describe statements or manage savepoints.
fn uses_data(step: &Statements) -> bool {
    let uses_data = |it: &Statement| !it.describe && it.kind() != StatementKind::Savepoint;
    step.statements().iter().any(uses_data)
}

/// Whether a workspace can tell what the result of `step` depends on. Anything else needs the engine's
/// writer, or is checked only there.
fn suits_workspace(step: &Statements) -> bool {
    use StatementKind::{Dml, Query, Savepoint, With};
    let uses_rows =
        |it: &Statement| it.describe || matches!(it.kind(), Query | With | Dml | Savepoint);
    step.unchanged_since.is_none()
        && step.state.as_ref().is_none_or(|state| !quorate_sql::temp::has_objects(&state.temp))
        && step.statements().iter().all(uses_rows)
}

/// Identifies a query by its text and arguments.
fn query_key(step: &Statements) -> Fingerprint {
    Fingerprint::build(|hasher| {
        for statement in step.statements() {
            statement.sql.hash(hasher);
            for value in statement.args.iter().chain(statement.named.iter().map(|(_, it)| it)) {
                match value {
                    Value::Null => 0_u8.hash(hasher),
                    Value::Integer(integer) => integer.hash(hasher),
                    Value::Real(real) => real.to_bits().hash(hasher),
                    Value::Text(text) => text.hash(hasher),
                    Value::Blob(blob) | Value::RawText(blob) => blob.hash(hasher),
                }
            }
        }
    })
}

impl Transactions {
    /// The profile of the transaction's first statement, and how many of the last eight like it wrote.
    fn prediction(&self, private: &Private) -> (Profile, u32) {
        let Some((shape, has_rows)) = private.first else { return (Profile::default(), 0) };
        let profile = self.profiles.get(shape);
        (profile, profile.writers(has_rows))
    }

    /// Tells the profile of the transaction's first statement whether it writes, once.
    pub(super) fn learn_outcome(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        writes: bool,
    ) {
        if let Some(private) = self.private_mut(id)
            && let Some((shape, has_rows)) = private.first
            && !std::mem::replace(&mut private.is_profiled, true)
        {
            let record = |it: &mut Profile| it.record_outcome(has_rows == Some(true), writes);
            self.profiles.update(shape, cx.limits.profiles_max, record);
        }
    }

    /// Consults the profile of `step` if that is the transaction's first.
    fn predict(&mut self, cx: &TransactionContext, id: TransactionId, step: &Statements) {
        let open = self.open.get_mut(&id).and_then(|open| open.private_mut());
        let is_first = |it: &&mut Private| it.first.is_none() && !it.has_read && uses_data(step);
        let Some(private) = open.filter(is_first) else { return };
        let shape = shape_of(step);
        let profile = self.profiles.get(shape);
        (private.first, private.expects_write) = (Some((shape, None)), profile.has_written);
        if private.is_concurrent && profile.keeps_conflicting() {
            sometimes!(ConflictingTransactionLocked);
            private.is_concurrent = false;
            self.counters.conflict_escalations += 1;
            self.profiles.update(shape, cx.limits.profiles_max, |it| it.record_validation(false));
        }
        // As in SQLite, the snapshot dates from the first read.
        self.close_workspace(id);
    }

    /// Whether the journal has room for `bytes` more.
    fn has_room(&self, cx: &TransactionContext, private: &Private, bytes: usize) -> bool {
        let spare = cx.limits.all_journals_bytes_max.saturating_sub(self.journal_bytes);
        !private.is_incomplete
            && bytes <= spare
            && private.journal.bytes() + bytes <= cx.limits.journal_bytes_max
    }

    /// Runs a step, or makes it wait for the keys that it is known to need.
    pub(super) fn run_step(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
    ) {
        let step = &running.request.transaction;
        self.predict(cx, id, step);
        let (holds_lock, held_since) = (self.holds_lock(id), self.locks.held_since(id));
        let Some(private) = self.private_mut(id) else { unreachable!("{id} has a workspace") };
        private.wants_lock |= step.writes() && (holds_lock || !private.is_concurrent);
        let Some(private) = self.private(id) else { return };
        let fits = self.has_room(cx, private, JournalStep::bytes_of(step));
        let stays = match held_since {
            Some(since) if holds_lock && private.wants_lock => {
                let is_young = cx.now.since(since) < cx.limits.lock_in_workspace_time;
                fits && is_young && !private.needs_writer && suits_workspace(step)
            }
            _ => fits || step.is_query() && !private.has_written,
        };
        if !stays {
            return self.escalate(cx, id, running);
        }
        let needs = match private.is_concurrent && !private.wants_lock {
            _ if holds_lock || running.goes_ahead && !private.wants_lock => Vec::new(),
            true if step.writes() => {
                let end = self.profiles.get(shape_of(step)).end;
                self.missing_keys(id, Vec::from_iter(end.map(Key::End)))
            }
            true => Vec::new(),
            false => self.lock_if_wanted(private),
        };
        match needs.is_empty() {
            true => self.run_in_workspace(cx, id, running),
            false => self.wait(cx, id, running, needs),
        }
    }

    /// The needs of a transaction that writes only with the lock, and does not have that.
    fn lock_if_wanted(&self, private: &Private) -> Vec<Need> {
        let may_write = !private.has_read && self.prediction(private).1 > 0;
        Vec::from_iter((private.wants_lock || may_write).then_some(Need::Take(Key::Shard)))
    }

    /// The needs of a concurrent transaction that wants to hold `keys`.
    fn missing_keys(&self, id: TransactionId, mut keys: Vec<Key>) -> Vec<Need> {
        keys.retain(|key| self.locks.holder(*key) != Some(id));
        let mut needs = Vec::from_iter(keys.into_iter().map(Need::Take));
        // The holder of the lock may move any end.
        needs.extend(needs.iter().any(|it| it.needs_order()).then_some(Need::Pass(Key::Shard)));
        needs
    }

    /// Submits a step to the transaction's workspace.
    pub(super) fn run_in_workspace(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
    ) {
        // Its first step may have failed while it waited for a write, which this one must wait for too.
        if self
            .private(id)
            .and_then(|it| it.workspace)
            .is_some_and(|key| !self.workspaces.contains(&key))
        {
            self.close_workspace(id);
        }
        let (holds_lock, request) = (self.holds_lock(id), &running.request);
        let Some(open) = self.open.get_mut(&id) else { unreachable!("{id} is open") };
        let (is_replayable, may_insert) = (open.connection.is_some(), open.may_insert);
        let Some(private) = open.private_mut() else { unreachable!("{id} has a workspace") };
        let fresh = private.needed.max(cx.submitted);
        let index = private.workspace.is_none().then_some(fresh);
        let key = *private.workspace.get_or_insert_with(|| {
            self.count += 1;
            SnapshotKey(self.count)
        });
        let is_firm = holds_lock && private.wants_lock;
        private.ends.clear();
        if is_firm || private.is_concurrent && self.locks.writers().any(|holder| holder == id) {
            let snapshot = index.or(private.at.map(|at| at.index)).unwrap_or(private.needed);
            private.ends = self.commits.ends(snapshot.max(private.needed), is_replayable);
            private.ends.retain(|end| is_firm || self.locks.holder(Key::End(end.key)) == Some(id));
        }
        let mut step = match request.op.begins() {
            Some(_) => Work::default().on_behalf_of(&request.transaction),
            None => request.transaction.clone(),
        };
        step.may_insert = may_insert;
        let limits = step.limits(&cx.limits.sql_limits(cx.policy, id.term().unwrap_or_default()));
        let effect_bytes = limits.effect_bytes.min(cx.limits.workspace_bytes_max);
        let time_ms = match u64::try_from(cx.limits.lock_in_workspace_time.as_millis()) {
            Ok(time_ms) if is_firm => limits.time_ms.min(time_ms),
            _ => limits.time_ms,
        };
        let options = PrivateOptions {
            limits: SqlLimits { effect_bytes, spool_bytes: 0, time_ms, ..limits },
            may_write: is_firm || private.is_concurrent && !holds_lock && !private.is_incomplete,
            is_writer: is_firm || private.has_written,
            ends: private.ends.clone(),
            inputs: running.withheld.as_ref().and_then(|it| it.step.result.inputs.clone()),
        };
        let read = Read {
            id: request.id,
            transaction: step.after(Arc::clone(&private.journal)),
            consistency: Consistency::Local,
            snapshot: Some(SnapshotAccess::Workspace(key, Box::new(options))),
            deadline: request.deadline,
        };
        self.queries.insert(request.id, (id, key));
        self.actions.push_back(Action::PrivateStep(index, read));
        self.set_running(id, Running { phase: Phase::Executing, ..running });
    }

    /// Takes the request that a call to the workspace `key` has answered, if it is still awaited.
    fn take_answered(&mut self, id: TransactionId, key: SnapshotKey) -> Option<Running> {
        let open = self.open.get_mut(&id);
        let open = open.filter(|open| open.private().is_some_and(|it| it.workspace == Some(key)));
        let running = open.and_then(|open| open.running.take());
        match running {
            Some(_) => self.changed.push_back(id),
            None => self.close_snapshot(Some(key)),
        }
        running
    }

    /// Handles the result of [`Action::PrivateStep`], which ran on the state at `at`.
    pub(crate) fn on_private_step(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        (at, result): (Position, PrivateResult),
    ) {
        let Some((id, key)) = self.finish_query(request) else { return };
        let Some(mut running) = self.take_answered(id, key) else { return };
        self.workspaces.insert(key);
        // The commit whose rowids have displaced those in the journal may still fail.
        if matches!(result, PrivateResult::Diverged(_))
            && let Some(commit) = self.private(id).and_then(|it| self.commits.source_of(&it.ends))
        {
            self.close_workspace(id);
            return self.run_after(cx, id, running, commit);
        }
        let holds_lock = self.holds_lock(id);
        let Some(private) = self.private_mut(id) else { return };
        private.ran_at = cx.now;
        let error = match result {
            _ if private.is_incomplete && private.at != Some(at) => SqlError::unrecorded_conflict(),
            // The writer has higher limits, and its results do not have to repeat.
            PrivateResult::Ran(step) if holds_lock && private.wants_lock && !repeats(&step) => {
                self.close_workspace(id);
                return self.escalate(cx, id, running);
            }
            PrivateResult::NeedsLock => return self.escalate(cx, id, running),
            PrivateResult::Diverged(error) => error,
            PrivateResult::Ran(step) => {
                sometimes!(private.at.is_some_and(|before| before != at), JournalRebased);
                if !private.has_read
                    && let Some((_, has_rows)) = &mut private.first
                {
                    let mut results = step.result.outcome.result.iter().flatten();
                    *has_rows = Some(results.any(|result| !result.rows.is_empty()));
                }
                if let Some(earlier) = running.withheld.take() {
                    let record =
                        |it: &mut Profile| it.record_wait(earlier.step.digest != step.digest);
                    let shape = shape_of(&running.request.transaction);
                    self.profiles.update(shape, cx.limits.profiles_max, record);
                    self.close_snapshot(earlier.workspace);
                }
                running.withheld = Some(Box::new(Withheld { at, step, workspace: None }));
                return self.settle(cx, id, running);
            }
        };
        if let Some(running) = self.fall_back(cx, id, running) {
            self.end_in_conflict(cx, id, running, error);
        }
    }

    /// Answers a step that has run, unless it has to wait for a key or for a commit, or run again.
    pub(super) fn settle(&mut self, cx: &TransactionContext, id: TransactionId, running: Running) {
        let (Some(private), Some(withheld)) = (self.private(id), &running.withheld) else {
            unreachable!("{id} has run a step in its workspace");
        };
        let (step, touched) = (&running.request.transaction, &withheld.step.touched);
        let holds_lock = self.holds_lock(id);
        // It may be unable to repeat such a step, so no commit must be left for it to catch up with.
        let is_opaque = !repeats(&withheld.step)
            || !suits_workspace(step)
            || !self.has_room(cx, private, JournalStep::bytes_of(step));
        let (needs, depends_on) = match holds_lock {
            _ if running.request.op.begins().is_some() => (Vec::new(), Vec::new()),
            true if is_opaque => (Vec::new(), vec![Fingerprint::ANYTHING]),
            true => (Vec::new(), touched.depends_on.clone()),
            false if running.goes_ahead || private.is_incomplete => (Vec::new(), Vec::new()),
            false if private.is_concurrent => {
                let (ends, rows) = (&touched.taken_ends, self.rows_of(id, private, step, withheld));
                let keys =
                    ends.iter().copied().map(Key::End).chain(rows.iter().copied().map(Key::Row));
                // A row with a generated id has no key, but may collide in a unique index.
                let searched = if ends.is_empty() { &[][..] } else { &touched.depends_on };
                (self.missing_keys(id, keys.collect()), [ends, searched, &rows].concat())
            }
            false => (self.lock_if_wanted(private), Vec::new()),
        };
        sometimes!(needs.contains(&Need::Take(Key::Shard)), FirstReadRepeatedUnderLock);
        if needs.iter().any(|need| need.needs_order()) || !self.locks.are_free(Some(id), &needs) {
            if let [end] = touched.taken_ends[..] {
                let record = |it: &mut Profile| it.end = Some(end);
                self.profiles.update(shape_of(step), cx.limits.profiles_max, record);
            }
            return self.wait(cx, id, running, needs);
        }
        let snapshot = withheld.at.index;
        let reading = Reading {
            snapshot,
            depends_on: &depends_on,
            ends: &private.ends,
            is_strict: holds_lock,
        };
        let is_outdated = snapshot < private.needed && (holds_lock || !depends_on.is_empty());
        let unknown = is_outdated.then_some(Missing::Entry(private.needed));
        let missing = self.commits.missing(&reading).max(unknown);
        sometimes!(holds_lock && missing.is_some(), SuccessorWaited);
        self.locks.grant(cx.now, id, &needs);
        match missing {
            Some(_) if !holds_lock && running.repetitions >= REPETITIONS_MAX => {
                self.accept(cx, id, running, false)
            }
            Some(commit) => {
                sometimes!(
                    !holds_lock && matches!(commit, Missing::Entry(_)),
                    StepRepeatedUnderClaims
                );
                self.run_after(cx, id, running, commit);
            }
            None => self.accept(cx, id, running, holds_lock && !is_opaque),
        }
    }

    /// Makes a step wait until `commit` has an entry, or repeats it on a snapshot that has that entry.
    fn run_after(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        mut running: Running,
        commit: Missing,
    ) {
        let index = match commit {
            Missing::Pending(number) => {
                return self.wait(cx, id, running, vec![Need::Pass(Key::Commit(number))]);
            }
            Missing::Entry(index) => index,
        };
        let Some(private) = self.private_mut(id) else { return };
        private.needed = private.needed.max(index);
        running.repetitions = running.repetitions.saturating_add(1);
        match running.withheld.as_mut().filter(|it| !it.step.result.changed && !private.has_written)
        {
            Some(withheld) if withheld.workspace.is_none() => {
                withheld.workspace = private.workspace.take()
            }
            _ => self.close_workspace(id),
        }
        self.run_in_workspace(cx, id, running);
    }

    /// The rows and the query that protect the result of a step of a concurrent transaction.
    fn rows_of(
        &self,
        id: TransactionId,
        private: &Private,
        step: &Statements,
        ran: &Withheld,
    ) -> Vec<Fingerprint> {
        let PrivateStep { result, touched, .. } = &ran.step;
        let mut results = result.outcome.result.iter().flatten();
        let observes = results.any(|rows| !rows.columns.is_empty() && rows.description.is_none());
        let writers = if result.changed { u32::MAX } else { self.prediction(private).1 };
        let mut rows = touched.inserted.clone();
        if observes && writers > 0 && !self.profiles.get(shape_of(step)).waits_in_vain() {
            let is_small_query = step.is_query() && step.bytes() <= QUERY_BYTES_MAX;
            rows.extend(private.written.rows.iter().chain(&touched.rows));
            rows.extend(is_small_query.then(|| query_key(step)));
            // Keys are exclusive, so transactions that mostly read would wait for each other whenever
            // their queries overlap. Test: `transactions_that_mostly_read_claim_no_rows`.
            if writers > 1 && self.locks.keys_of(id).len() < KEYS_MAX {
                rows.extend(&touched.read);
            }
        }
        rows
    }

    /// Handles an [`Action::PrivateStep`] that has not run.
    pub(super) fn on_private_failure(
        &mut self,
        cx: &TransactionContext,
        (id, key): (TransactionId, SnapshotKey),
        error: RequestError,
    ) {
        let Some(running) = self.take_answered(id, key) else { return };
        let Some(running) = self.fall_back(cx, id, running) else { return };
        let loss = match error {
            RequestError::TimedOut | RequestError::Busy
                if running.request.op.begins().is_none() =>
            {
                self.set_running(id, running);
                return self.fail_request(cx, id, error);
            }
            RequestError::TransactionLost { reason } => reason,
            RequestError::CopyUnusable(_) => Failover::CopyFailed.into(),
            other => Loss::Aborted(other.to_string()),
        };
        self.end_during(cx, id, running, loss);
    }

    /// Returns a reader to the snapshot of its withheld result, and answers with that. Returns the
    /// request if there is no such snapshot.
    fn fall_back(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        mut running: Running,
    ) -> Option<Running> {
        let Some(older) = running.withheld.as_mut().and_then(|it| it.workspace.take()) else {
            return Some(running);
        };
        sometimes!(ReaderKeptItsSnapshot);
        self.close_workspace(id);
        self.private_mut(id)?.workspace = Some(older);
        self.accept(cx, id, running, false);
        None
    }

    /// Records the withheld result of a step, and answers with it. If it `is_current`, the writer will get the
    /// same result for as long as the transaction holds the lock.
    fn accept(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        running: Running,
        is_current: bool,
    ) {
        let Running { request, withheld: Some(withheld), .. } = running else { return };
        let Withheld { at, step: PrivateStep { result, digest, touched }, .. } = *withheld;
        let Some(private) = self.private(id) else { return };
        let transaction = Statements::clone(&request.transaction);
        let step = JournalStep { transaction, digest, inputs: result.inputs.clone() };
        // Any other step was admitted by its size, and only its inputs can exceed the limit.
        let is_query = step.transaction.is_query();
        let fits = !is_query || result.changed || self.has_room(cx, private, step.bytes());
        // Such a query has revealed nothing, and would not fail in the same way again.
        let is_void = is_query && result.outcome.error().is_some_and(SqlError::is_transient);
        if result.changed {
            self.learn_outcome(cx, id, true);
        }
        let Some(private) = self.open.get_mut(&id).and_then(|open| open.private_mut()) else {
            return;
        };
        (private.at, private.has_written) = (Some(at), private.has_written || result.changed);
        private.has_skipped_commits |= self.commits.has_any_after(at.index);
        private.has_read |= uses_data(&step.transaction);
        private.needs_writer |= !is_current && private.has_read;
        private.written.add_writes(&touched);
        if request.op.begins().is_none() && !is_void {
            self.journal_bytes += if fits { step.bytes() } else { 0 };
            private.is_incomplete |=
                !(fits && Arc::make_mut(&mut private.journal).append(step, usize::MAX));
        }
        self.complete_step(cx, id, &request, result);
    }

    /// Closes the least valuable workspaces while there are too many. Their transactions continue.
    pub(super) fn evict_workspaces(&mut self, cx: &TransactionContext) {
        while self.workspaces.len() > cx.limits.workspaces_max {
            let unused =
                self.open.iter().filter(|(_, open)| open.phase() != Some(Phase::Executing));
            let candidates = unused.filter_map(|(id, open)| {
                open.private()?.workspace.map(|_| (!open.is_firm(), open.idle_since, *id))
            });
            let Some((.., id)) = candidates.min() else { return };
            sometimes!(WorkspaceEvicted);
            self.close_workspace(id);
        }
    }

    pub(super) fn close_workspace(&mut self, id: TransactionId) {
        let key = self.private_mut(id).and_then(|private| private.workspace.take());
        self.close_snapshot(key);
    }
}

/// Whether the writer gives the same result as the workspace, on the same state.
fn repeats(step: &PrivateStep) -> bool {
    step.result.outcome.result.is_ok() && !step.touched.reads_storage
}
