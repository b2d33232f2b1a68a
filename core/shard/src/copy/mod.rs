//! The local copy of a shard: its engine, its progress through the log, and its repair.
//!
//! Every engine call passes through [`LocalCopy`]. Any of them may fail, and the copy may be found
//! broken or be replaced at any time. It then drops its calls in flight, which the caller must pass
//! on to those who made them: see [`LocalCopy::take_abandoned`].

mod apply;
mod backoff;
mod catch_up;
mod engine;
mod full_sync;
mod open;
mod recovery;
mod restore;
mod runs;
mod stall_detector;
mod survival;
mod sync;
mod trust;
mod verify;

use std::collections::VecDeque;

use super::api::EngineCall;
use super::environment::Environment;
use super::identity::CopyIdentity;
use super::session::SessionTable;
use quorate_engine::Fault;
use quorate_raft::ids::{Generation, Index};
use quorate_raft::storage::CopyTrust;
use quorate_raft::time::Time;
use quorate_raft::{Message, Raft};
use quorate_sql::Position;

pub(super) use apply::{ApplyGroup, ApplyStep};
pub(super) use engine::PendingEngineCall;
pub use restore::RestoreInstall;
pub(super) use trust::DISPUTED_MESSAGE;

/// The state of the copy's engine.
#[derive(Clone, PartialEq, Debug)]
enum CopyState {
    /// Will be opened at `until`.
    Closed { until: Time },
    /// The open call is in flight.
    Opening,
    /// The engine has opened the copy and accepts calls.
    Open,
    /// Must be replaced; reopening would not help.
    Broken(Fault),
    /// Being replaced. The new copy is opened once the log record that names it is durable.
    Swapping(full_sync::PendingSwap),
    /// A restore entry was reached, and its staged file is being installed.
    Restoring(restore::RestoreInstall),
}

/// The shard state that the copy borrows.
pub(super) struct CopyContext<'a> {
    pub raft: &'a mut Raft,
    pub env: &'a Environment,
}

/// The state of a shard's SQLite file on this node.
#[derive(Debug)]
pub struct LocalCopy {
    state: CopyState,
    /// The live copy's generation. `None` until the first copy is created.
    generation: Option<Generation>,
    /// The identity that the copy must have. `None` disables the check.
    identity: Option<CopyIdentity>,
    /// Appended entries are ignored until a full sync completes.
    awaits_full_sync: bool,
    apply_state: apply::ApplyState,
    runs: runs::IncomingRuns,
    sessions: SessionTable,
    catch_up: catch_up::CatchUp,
    trim: sync::Trim,
    restore: restore::Restore,
    recovery: recovery::Recovery,
    trust: trust::Trust,
    verify: verify::Verification,
    /// Calls that the driver has not taken yet.
    calls: VecDeque<EngineCall>,
    /// The next result of [`LocalCopy::take_abandoned`].
    has_abandoned_calls: bool,
    /// Since when writes have been failing although the copy opens, and the latest fault.
    write_fault: Option<(Time, Fault)>,
    /// The first corruption that a read found in the live copy, and when. Writes may never touch
    /// the affected pages.
    corruption: Option<(Time, Fault)>,
    /// Set while engine calls are failing.
    backoff: backoff::FailureBackoff,
    /// When the copy was last opened.
    open_since: Time,
}

impl LocalCopy {
    /// A closed copy that is due to be opened. `record` is `None` if it does not exist yet.
    pub(super) fn new(
        env: &Environment,
        record: Option<(Generation, CopyTrust)>,
        identity: Option<CopyIdentity>,
    ) -> Self {
        let (generation, trust) = record.unzip();
        Self {
            state: CopyState::Closed { until: env.now },
            generation,
            identity,
            awaits_full_sync: false,
            apply_state: apply::ApplyState::default(),
            runs: runs::IncomingRuns::default(),
            sessions: SessionTable::default(),
            catch_up: catch_up::CatchUp::default(),
            trim: sync::Trim::default(),
            restore: restore::Restore::default(),
            recovery: recovery::Recovery::default(),
            trust: trust::Trust::new(trust, env.now, env.limits.scrub_interval),
            verify: verify::Verification::default(),
            calls: VecDeque::new(),
            has_abandoned_calls: false,
            write_fault: None,
            corruption: None,
            backoff: backoff::FailureBackoff::default(),
            open_since: env.now,
        }
    }

    /// Whether the copy is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.state == CopyState::Open
    }

    /// The epoch of the calls to the engine. It changes whenever the copy is opened.
    pub fn epoch(&self) -> u64 {
        self.apply_state.epoch
    }

    /// The generation of the live copy, or `None` before the first copy is created.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// The last entry with content that the engine has committed in the copy.
    #[must_use]
    pub fn position(&self) -> Position {
        self.apply_state.position
    }

    /// The last position that is durable in the copy. The log may be compacted up to it.
    #[must_use]
    pub fn synced(&self) -> Position {
        self.apply_state.synced
    }

    /// The index up to which every entry is applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.apply_state.applied
    }

    /// Whether the copy has applied everything that was committed while it had no leader.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.catch_up.is_reached(self.applied())
    }

    /// The fault that makes the copy unusable until it is replaced, if any.
    #[must_use]
    pub fn broken(&self) -> Option<&Fault> {
        let CopyState::Broken(fault) = &self.state else { return None };
        Some(fault)
    }

    /// The fault with which writes have been failing for at least the grace period, although the
    /// copy can be opened. A full disk is the typical cause.
    pub(super) fn write_fault(&self, env: &Environment) -> Option<&Fault> {
        let (since, fault) = self.write_fault.as_ref()?;
        (env.now.since(*since) >= env.limits.grace_period).then_some(fault)
    }

    /// Whether the copy is open and its writes are not failing.
    pub(super) fn is_writable(&self) -> bool {
        self.is_open() && self.write_fault.is_none()
    }

    /// The session table, as of the last entry submitted to the engine.
    pub(super) fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// Whether the copy is open and idle, and its file durably contains every entry up to `last`.
    pub(super) fn is_durable_through(&self, last: Index) -> bool {
        let state = &self.apply_state;
        self.is_open()
            && state.pending_calls.is_empty()
            && self.has_submitted(last)
            && state.applied == last
            && state.synced.index >= state.position.index
    }

    /// Whether an engine call or a replacement is in progress.
    pub(super) fn is_busy(&self) -> bool {
        !self.apply_state.pending_calls.is_empty()
            || !self.calls.is_empty()
            || matches!(self.state, CopyState::Swapping(_) | CopyState::Restoring(_))
    }

    /// Whether the copy is healthy and current, and has no engine call to make or to wait for.
    pub(super) fn is_quiescent(&self, raft: &Raft) -> bool {
        let state = &self.apply_state;
        self.is_writable()
            && state.pending_calls.is_empty()
            && state.applied >= raft.commit()
            && state.slow_until.is_none()
            && self.calls.is_empty()
            && !self.backoff.is_active()
            && self.corruption().is_none()
            && !self.awaits_full_sync
    }

    /// Call after every change to the replica.
    pub(super) fn observe_log(&mut self, raft: &Raft) {
        self.catch_up.observe(raft);
    }

    /// Call before the replica handles `message`.
    pub(super) fn observe_message(&mut self, raft: &Raft, message: &Message) {
        self.catch_up.receive(raft, message);
    }
}

#[cfg(test)]
impl LocalCopy {
    /// Switches to `generation` without waiting for its record, and opens it at `until`.
    pub(super) fn replace_at_once(
        &mut self,
        cx: &mut CopyContext,
        generation: Generation,
        until: Time,
    ) {
        self.generation = Some(generation);
        self.mark_broken(cx, Fault::Missing("the copy is being replaced".to_owned()));
        self.state = CopyState::Closed { until };
    }
}
