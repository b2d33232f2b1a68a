//! Opens the copy, and checks that the log continues from its position.

use super::{CopyContext, CopyState, LocalCopy, PendingEngineCall};
use crate::api::EngineCallKind;
use crate::environment::committed_term;
use crate::identity::CopyIdentity;
use crate::session::SessionTable;
use quorate_engine::{Fault, MetadataRecord};
use quorate_raft::ids::{Generation, Index, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::storage::Soundness;
use quorate_raft::time::Time;
use quorate_sql::Position;

impl LocalCopy {
    /// When a closed copy is opened again.
    pub(crate) fn reopens_at(&self) -> Option<Time> {
        let CopyState::Closed { until } = self.state else { return None };
        Some(until)
    }

    pub(crate) fn open_if_due(&mut self, cx: &mut CopyContext) {
        let CopyState::Closed { until } = self.state else { return };
        if cx.env.now < until {
            return;
        }
        if self.trust.record().soundness == Soundness::Released {
            let reason =
                "the copy was deleted, because the shard had moved away or to make room".to_owned();
            return self.mark_broken(cx, Fault::Missing(reason));
        }
        let create = self.generation.is_none();
        let base = cx.raft.snapshot().index;
        if create && cx.raft.abstains() {
            // Creating a copy would overwrite one whose record was lost.
            return self.mark_broken(cx, Fault::Missing("the damaged log records none".to_owned()));
        }
        if create && base > Index::ZERO {
            let reason =
                format!("the log is compacted up to entry {base}, and there is no copy yet");
            self.mark_broken(cx, Fault::Missing(reason));
            return;
        }
        assert!(self.apply_state.pending_calls.is_empty(), "a closed copy has no calls in flight");
        self.state = CopyState::Opening;
        self.apply_state.epoch += 1;
        // An empty copy is created only if the log is complete (checked above).
        let generation = self.generation.unwrap_or(Generation(1));
        self.submit(PendingEngineCall::Open, EngineCallKind::Open { generation, create });
    }

    pub(crate) fn on_opened(
        &mut self,
        cx: &mut CopyContext,
        position: Position,
        metadata: &[MetadataRecord],
    ) {
        match self.complete_call() {
            PendingEngineCall::Open => {}
            PendingEngineCall::Inspect => return,
            _ => unreachable!("engine responses arrive in call order"),
        }
        assert_eq!(self.state, CopyState::Opening, "any other state discards the open call");
        if self.generation.is_none() {
            self.generation = Some(Generation(1));
            cx.raft.record_copy(Generation(1), self.trust.record());
        }
        let stored = CopyIdentity::from_records(metadata);
        if let (Some(actual), Some(expected)) = (&stored, &self.identity)
            && actual != expected
        {
            sometimes!(CopyDiverged);
            self.mark_broken(cx, Fault::Foreign(format!("found {actual}, expected {expected}")));
            return;
        }
        self.apply_state.has_identity = stored.is_some();
        let (index, base) = (position.index, cx.raft.snapshot().index);
        // Damage to the WAL can take back what was synced. The log must then keep what it has, even if the
        // copy cannot continue from it. Test: `log_is_kept_once_the_copy_has_lost_what_it_had_synced`.
        if self.apply_state.synced.index > index {
            self.apply_state.synced = position;
        }
        if index < base {
            let reason = format!(
                "the copy ends at entry {index}, but the log is compacted up to entry {base}"
            );
            self.mark_broken(cx, Fault::Conflict { at: position, reason });
            return;
        }
        let last = cx.raft.last_index();
        let alone = cx.raft.membership().voters().into_iter().eq([cx.raft.node()]);
        if index > last && alone && !cx.raft.abstains() {
            // No peer can supply the missing entries, and new entries would reuse their indexes.
            // Also prevent an older copy from replacing this one.
            self.restore.min_replacement_index = index;
            let reason = format!(
                "the copy is ahead of the log, which ends at entry {last}; the data directory may \
                 have been copied while in use. Run `quorate db recover` to continue from the \
                 copies"
            );
            self.mark_broken(cx, Fault::Conflict { at: position, reason });
            return;
        }
        let Some(sessions) = SessionTable::load(metadata) else {
            let reason = "its session records were written by a newer version".to_owned();
            return self.mark_broken(cx, Fault::Unreadable { at: position, reason });
        };
        self.sessions = sessions;
        self.runs.reset(last);
        self.state = CopyState::Open;
        self.open_since = cx.env.now;
        let state = &mut self.apply_state;
        (state.position, state.opened) = (position, position);
        // The opened content may exist only in the page cache. Count as durable only what was
        // synced earlier, including compacted entries: compaction never passes the sync point.
        let base = cx.raft.snapshot();
        if state.synced.index < base.index {
            state.synced = Position { index: base.index, term: base.term };
        }
        state.applied = index;
        cx.raft.learn_committed(index, position.term);
        // The copy may be ahead of the log. Its last entry is then checked once the log has it.
        let state = &mut self.apply_state;
        state.next = index.min(cx.raft.commit()).next();
        if let Some(term) = committed_term(cx.raft, index).filter(|term| *term != position.term) {
            self.mark_diverged(cx, position, term);
        } else if self.trust.is_outvoted() {
            self.yield_to_majority(cx);
        }
    }

    /// Marks the copy as broken because the log has a different entry at the copy's `position`.
    pub(super) fn mark_diverged(&mut self, cx: &mut CopyContext, position: Position, term: Term) {
        sometimes!(CopyDiverged);
        let reason = format!("the log has an entry of term {term} at this index");
        self.mark_broken(cx, Fault::Conflict { at: position, reason });
    }
}
