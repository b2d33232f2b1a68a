//! Applies committed entries to the copy, and handles opening the copy and engine failures.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::entry::{self, Content};
use super::session::Sessions;
use super::{CallKind, CopyState, Delivery, Name, RequestId, Shard, TransactionId, Write};
use crate::engine::{Effect, Fault, Note, Position};
use crate::faults;
use crate::ids::{Generation, Index, Term};
use crate::marks::sometimes;
use crate::raft::{Entry, Payload, Unreadable};
use crate::time::Time;

/// How long a follower may delay committed entries in order to apply several in one SQLite
/// transaction. Writers do not wait for this, and a waiting read ends the delay.
const APPLIED_WITHIN: Duration = Duration::from_millis(5);
/// A follower stops delaying once this many committed entries are waiting.
const HELD_BACK_MAX: u64 = 64;

/// An engine call in flight.
#[derive(Debug)]
pub(super) enum Order {
    Open,
    /// Runs `writes` in `term` at log time `time`. `writes` is emptied if the requests have been
    /// failed in the meantime.
    Execute {
        writes: Vec<Write>,
        term: Term,
        time: u64,
    },
    /// Begins an interactive transaction.
    Begin(TransactionId),
    /// Runs a step of an interactive transaction.
    Step(TransactionId, RequestId),
    /// Commits the open SQLite transaction, whose entry is already committed in the log.
    Commit {
        at: Position,
    },
    /// Applies committed entries.
    Apply {
        at: Position,
        through: Index,
    },
    /// Rolls back the open SQLite transaction.
    Rollback,
    /// Makes the copy durable.
    Sync,
}

/// The copy's progress through the log.
#[derive(Debug, Default)]
pub(super) struct Follow {
    /// Incremented whenever the copy is opened or abandoned, to discard stale engine responses.
    pub epoch: u64,
    /// Engine calls in flight, oldest first.
    pub orders: VecDeque<Order>,
    /// When the engine last completed a call or was idle.
    pub answered: Time,
    /// The engine of this owner has not responded for too long.
    pub silent: bool,
    /// Set when an apply call is slow. Another server is a better owner until this index is
    /// applied.
    pub busy: Option<Index>,
    /// The next entry to submit to the engine.
    pub next: Index,
    /// The last entry with content that is committed in the copy.
    pub position: Position,
    /// The copy contains its identity record, or the record has been submitted.
    pub named: bool,
    /// Every entry up to this index is applied.
    pub applied: Index,
    /// The last entry that this node acknowledged to a client. It may not be applied yet, so local
    /// reads wait for it.
    pub told: Index,
    /// The last position that is durable in the copy.
    pub synced: Position,
    /// Bytes of effects submitted since the last sync was requested.
    pub unsynced_bytes: u64,
    /// When entries were last submitted to the engine.
    given: Time,
    /// Committed entries are being delayed so that they can be applied together.
    held_back: bool,
    /// The copy's position when it was opened.
    pub opened: Position,
    /// Entries read back from disk because they are no longer in memory.
    fetched: VecDeque<Entry>,
}

impl Follow {
    /// When delayed entries must be submitted, if there are any.
    pub(super) fn due(&self) -> Option<Time> {
        self.held_back.then(|| self.given + APPLIED_WITHIN)
    }

    /// The copy's index once all calls in flight have completed.
    fn given_to(&self) -> Index {
        let given = self.orders.iter().rev().find_map(|order| match order {
            Order::Commit { at } | Order::Apply { at, .. } => Some(at.index),
            _ => None,
        });
        given.unwrap_or(self.position.index)
    }

    pub(super) fn executes(&self) -> bool {
        self.orders.iter().any(|order| matches!(order, Order::Execute { .. }))
    }

    /// Whether a leadership transfer should wait for the executing batch: it commits an interactive
    /// transaction, or contains a long statement that the next owner would have to restart.
    pub(super) fn holds_up_a_hand_over(&self) -> bool {
        let holds_up = |write: &Write| {
            matches!(write.delivery, Delivery::Finishes(..)) || write.transaction.is_indivisible()
        };
        self.orders.iter().any(|order| match order {
            Order::Execute { writes, .. } => writes.iter().any(holds_up),
            _ => false,
        })
    }
}

impl Shard {
    pub(super) fn open_if_due(&mut self) {
        let CopyState::Closed { until } = self.copy else { return };
        if self.now < until {
            return;
        }
        let create = self.generation.is_none();
        let base = self.raft.snapshot().index;
        if create && base > Index::ZERO {
            let reason =
                format!("the log is compacted up to entry {base}, and there is no copy yet");
            self.break_copy(Fault::Missing(reason));
            return;
        }
        self.copy = CopyState::Opening;
        self.follow.epoch += 1;
        self.follow.orders.push_back(Order::Open);
        // An empty copy is created only if the log is complete (checked above).
        let generation = self.generation.unwrap_or(Generation(1));
        self.call(CallKind::Open { generation, create });
    }

    pub(super) fn on_opened(&mut self, position: Position, notes: &[Note]) {
        if !matches!(self.follow.orders.pop_front(), Some(Order::Open)) {
            unreachable!("engine responses arrive in call order");
        }
        if self.generation.is_none() {
            self.generation = Some(Generation(1));
            self.raft.record_copy(Generation(1));
        }
        let named = Name::of(notes);
        if let (Some(other), Some(name)) = (&named, &self.name)
            && other != name
        {
            sometimes!(CopyDiverged);
            self.break_copy(Fault::Foreign(format!("found {other}, expected {name}")));
            return;
        }
        self.follow.named = named.is_some();
        let (index, base) = (position.index, self.raft.snapshot().index);
        if index < base {
            let reason = format!(
                "the copy ends at entry {index}, but the log is compacted up to entry {base}"
            );
            self.break_copy(Fault::Conflict { at: position, reason });
            return;
        }
        let last = self.raft.last_index();
        let alone = self.raft.membership().voters().into_iter().eq([self.raft.node()]);
        if index > last && alone && !self.raft.abstains() {
            // No peer can supply the missing entries, and new entries would reuse their indexes.
            // Also prevent an older copy from replacing this one.
            self.restore.at_least = index;
            let reason = format!(
                "the copy is ahead of the log, which ends at entry {last}; the data directory may \
                 have been copied while in use. See `quorate recover --help` to continue from the \
                 copies"
            );
            self.break_copy(Fault::Conflict { at: position, reason });
            return;
        }
        let lost = faults::active(faults::Fault::SessionsLostInCopy)
            && self.generation > Some(Generation(1));
        match Sessions::load(if lost { &[] } else { notes }) {
            Some(sessions) => self.sessions = sessions,
            None => {
                let reason = "its session records were written by a newer version".to_owned();
                self.break_copy(Fault::Unreadable { at: position, reason });
                return;
            }
        }
        self.copy = CopyState::Open;
        self.open_since = self.now;
        let follow = &mut self.follow;
        (follow.position, follow.opened) = (position, position);
        // The opened content may exist only in the page cache. Count as durable only what was
        // synced earlier, including compacted entries: compaction never passes the sync point.
        let base = self.raft.snapshot();
        if follow.synced.index < base.index {
            follow.synced = Position { index: base.index, term: base.term };
        }
        if follow.synced.index > index {
            follow.synced = position;
        }
        follow.applied = index;
        self.raft.learn_committed(index, position.term);
        // The copy may be ahead of the log. Its last entry is then checked once the log has it.
        let follow = &mut self.follow;
        follow.next = index.min(self.raft.commit()).next();
        if let Some(term) = self.term_of(index).filter(|term| *term != position.term) {
            self.diverged(position, term);
        }
    }

    /// The term of a *committed* entry, or of the log's snapshot index.
    pub(super) fn term_of(&self, index: Index) -> Option<Term> {
        self.raft.term_at(index).filter(|_| index <= self.raft.commit())
    }

    /// Marks the copy as broken because the log has a different entry at the copy's `position`.
    fn diverged(&mut self, position: Position, term: Term) {
        sometimes!(CopyDiverged);
        let reason = format!("the log has an entry of term {term} at this index");
        self.break_copy(Fault::Conflict { at: position, reason });
    }

    /// Submits newly committed entries to the engine.
    pub(super) fn follow_log(&mut self) {
        if self.copy == CopyState::Open {
            let Position { index, term } = self.follow.position;
            self.raft.learn_committed(index, term);
        }
        self.raft.pass_committed();
        // Discard any snapshot that Raft restored. It affects only the log; the copy lags until a
        // full sync replaces it.
        self.raft.take_restored();
        self.take_fetched();
        self.follow.held_back = self.holds_back();
        while !self.follow.held_back
            && self.copy == CopyState::Open
            && self.follow.next <= self.raft.commit()
            && self.follow.orders.len() < self.limits.calls_max
            && !self.follow.executes()
        {
            if !self.give_next() {
                break;
            }
        }
        self.sync_if_due();
        let only_executes = self.follow.orders.len() == 1 && self.follow.executes();
        if only_executes {
            self.pass_over_contentless();
        }
        if (only_executes || self.follow.orders.is_empty()) && self.copy == CopyState::Open {
            self.follow.applied = self.follow.applied.max(self.follow.next.previous());
        }
    }

    /// Skips entries without content, which need no engine call. Otherwise reads, which wait for
    /// the commit index, would be blocked by a long-running batch.
    fn pass_over_contentless(&mut self) {
        while self.follow.next <= self.raft.commit()
            && let Some(entry) = self.raft.entry(self.follow.next)
            && !matches!(entry.payload, Payload::Data(_))
        {
            self.follow.next = self.follow.next.next();
        }
    }

    /// Whether to delay committed entries for batching. Never on the leader, or while a read waits.
    fn holds_back(&self) -> bool {
        let some = self.follow.next <= self.raft.commit();
        let many = self.follow.next.0 + HELD_BACK_MAX <= self.raft.commit().0;
        let early = self.now < self.follow.given + APPLIED_WITHIN;
        some && !many && early && !self.raft.is_leader() && !self.reads.any()
    }

    /// Requests a sync if one is due, which allows the log to be compacted. The sync directly
    /// follows the last submitted call and never runs inside a transaction, because SQLite can
    /// restart its WAL only before the next transaction begins.
    fn sync_if_due(&mut self) {
        if self.writer.open.is_some() || self.writer.interactive.is_some() || self.follow.executes()
        {
            return;
        }
        let (follow, every) = (&self.follow, self.limits.sync_after);
        let behind = follow.given_to().0 - follow.synced.index.0;
        let asked = follow.orders.iter().any(|order| matches!(order, Order::Sync));
        let heavy = follow.unsynced_bytes >= self.limits.sync_after_bytes;
        let failed = self.failing.sync_failed();
        let due = behind >= every || ((heavy || self.sealed || failed) && behind > 0);
        if self.copy == CopyState::Open && due && !asked {
            self.follow.unsynced_bytes = 0;
            self.follow.orders.push_back(Order::Sync);
            self.call(CallKind::Sync);
        }
    }

    /// Collects entries that were read back from disk.
    fn take_fetched(&mut self) {
        match self.raft.take_fetched() {
            Some(Ok(entries)) => self.follow.fetched = entries.into(),
            Some(Err(Unreadable { index })) if self.copy == CopyState::Open => {
                let at = Position { index, term: self.raft.term_at(index).unwrap_or_default() };
                let reason = "the entry cannot be read from disk".to_owned();
                self.restore.at_least = index;
                self.break_copy(Fault::Unreadable { at, reason });
            }
            Some(Err(Unreadable { index })) if self.broken().is_some() => {
                self.recovery.skip_unreadable(index);
            }
            Some(Err(_)) | None => {}
        }
    }

    /// The payload of a committed entry; `None` if it is not in memory.
    pub(super) fn payload(&mut self, index: Index) -> Option<Payload> {
        if let Some(entry) = self.raft.entry(index) {
            self.follow.fetched.clear();
            return Some(entry.payload.clone());
        }
        while self.follow.fetched.front().is_some_and(|entry| entry.index < index) {
            self.follow.fetched.pop_front();
        }
        let first = self.follow.fetched.front().filter(|entry| entry.index == index)?;
        Some(first.payload.clone())
    }

    /// Submits the next entry or group of entries. Returns false if the caller must stop, because
    /// an entry is being read from disk or a restore entry was reached.
    fn give_next(&mut self) -> bool {
        let mut apply: Vec<Effect> = Vec::new();
        let mut noted = BTreeMap::new();
        let (mut bytes, limits) = (0, self.limits);
        let mut here = true;
        while self.follow.next <= self.raft.commit() && apply.len() < limits.apply_max {
            let index = self.follow.next;
            let base = self.raft.snapshot().index;
            let Some(term) = self.raft.term_at(index).filter(|_| index > base) else {
                let at = self.follow.position;
                let reason = format!("entry {index} is no longer in the log");
                self.break_copy(Fault::Conflict { at, reason });
                return true;
            };
            let at = Position { index, term };
            if index == self.follow.opened.index && at != self.follow.opened {
                self.diverged(self.follow.opened, at.term);
                return true;
            }
            if index <= self.follow.opened.index {
                self.follow.next = index.next();
                continue;
            }
            if self.writer.open.as_ref().is_some_and(|open| open.at == at) {
                if apply.is_empty() {
                    self.follow.next = index.next();
                    self.commit_open();
                }
                break;
            }
            let Some(payload) = self.payload(index) else {
                here = false;
                self.raft.fetch(index, limits.apply_bytes_max);
                break;
            };
            let Payload::Data(data) = payload else {
                self.follow.next = index.next();
                continue;
            };
            let (records, effects) = match entry::decode(&data) {
                Some(Content::Effects(records, effects)) => (records, effects),
                // Apply the entries collected so far first.
                Some(Content::Mark(_) | Content::Restore(_)) if !apply.is_empty() => break,
                Some(Content::Restore(stage)) => {
                    self.come_to_restore(at, stage);
                    return false;
                }
                Some(Content::Mark(mark)) => {
                    self.at_mark(mark);
                    self.follow.next = index.next();
                    continue;
                }
                None => {
                    let reason = "the entry was written by a newer version".to_owned();
                    self.break_copy(Fault::Unreadable { at, reason });
                    return true;
                }
            };
            let full = bytes + effects.len() > limits.apply_bytes_max;
            if !apply.is_empty() && (full || self.recovery.starts_batch(index)) {
                break;
            }
            // A different entry was committed, so the open batch must be rolled back.
            self.undo_open();
            bytes += effects.len();
            self.follow.unsynced_bytes += effects.len() as u64;
            if !faults::active(faults::Fault::SessionsLostInDelta) {
                self.sessions.apply(at, &records, &mut noted);
            }
            apply.push(Effect { at, effects });
            self.follow.next = index.next();
        }
        if let Some(last) = apply.last() {
            let (at, through) = (last.at, self.follow.next.previous());
            self.follow.given = self.now;
            self.follow.orders.push_back(Order::Apply { at, through });
            let noted = self.notes(noted);
            self.call(CallKind::Apply(apply, noted));
        }
        here
    }

    /// Commits the open batch in SQLite and acknowledges it. The Raft commit is what counts: if the
    /// SQLite commit fails, the copy is reopened and applies the entry from the log.
    fn commit_open(&mut self) {
        let Some(batch) = self.writer.open.take() else { return };
        self.follow.unsynced_bytes += batch.bytes;
        let (at, mut noted) = (batch.at, BTreeMap::new());
        self.sessions.apply(at, &batch.records, &mut noted);
        if batch.is_open() {
            self.follow.orders.push_back(Order::Commit { at });
            let noted = self.notes(noted);
            self.call(CallKind::Commit(at, noted));
        } else {
            let effects = Bytes::new();
            self.follow.orders.push_back(Order::Apply { at, through: at.index });
            let noted = self.notes(noted);
            self.call(CallKind::Apply(vec![Effect { at, effects }], noted));
        }
        self.committed(batch);
    }

    /// The metadata records to write with the next entry, plus the copy's identity if it is
    /// missing.
    fn notes(&mut self, noted: BTreeMap<u64, Bytes>) -> Vec<Note> {
        let unnamed = !std::mem::replace(&mut self.follow.named, true);
        let name = self.name.as_ref().filter(|_| unnamed).map(Name::note);
        name.into_iter().chain(noted.into_iter().map(|(key, value)| Note { key, value })).collect()
    }

    /// Handles a completed commit, apply or rollback.
    pub(super) fn on_carried_out(&mut self) {
        match self.follow.orders.pop_front() {
            Some(Order::Commit { at }) => {
                (self.follow.position, self.follow.applied) = (at, at.index);
                self.ails = None;
            }
            Some(Order::Apply { at, through }) => {
                (self.follow.position, self.follow.applied) = (at, through);
                self.ails = None;
            }
            Some(Order::Rollback) => return,
            _ => unreachable!("engine responses arrive in call order"),
        }
        self.failing.goes_on(false);
    }

    pub(super) fn on_synced(&mut self, position: Position) {
        if !matches!(self.follow.orders.pop_front(), Some(Order::Sync)) {
            unreachable!("engine responses arrive in call order");
        }
        self.follow.synced = position;
        self.failing.goes_on(true);
    }

    /// Handles an engine failure. No later call was run. A failed commit may still have taken
    /// effect, which the position reveals when the copy is reopened.
    pub(super) fn on_failed(&mut self, fault: Fault) {
        let syncing = matches!(self.follow.orders.front(), Some(Order::Sync));
        let wait = self.failing.note_failure(self.now, &fault, syncing, self.limits.reopen);
        if self.copy == CopyState::Open {
            let now = self.now;
            self.ails.get_or_insert_with(|| (now, fault.clone())).1 = fault.clone();
        }
        let retry = self.record_apply_failure(&fault);
        self.abandon_orders();
        match fault {
            _ if retry => self.copy = CopyState::Closed { until: self.now },
            Fault::Full(_) | Fault::Io(_) | Fault::Misuse { .. } => {
                self.copy = CopyState::Closed { until: self.now + wait };
            }
            Fault::Missing(_)
            | Fault::Corrupt(_)
            | Fault::Conflict { .. }
            | Fault::Foreign(_)
            | Fault::Unreadable { .. } => {
                self.copy = CopyState::Broken(fault);
            }
        }
    }

    pub(super) fn break_copy(&mut self, fault: Fault) {
        self.follow.epoch += 1;
        self.abandon_orders();
        self.copy = CopyState::Broken(fault);
    }

    /// Drops all calls in flight. Appended batches wait for their entries to be resolved, and
    /// writes that were not appended are requeued.
    pub(super) fn abandon_orders(&mut self) {
        self.follow.fetched.clear();
        self.forget_interactive("the owner had to reopen its copy");
        for order in std::mem::take(&mut self.follow.orders) {
            match order {
                Order::Execute { writes, .. } => self.requeue(writes),
                // A pending commit is already in the log and will be applied from there.
                Order::Open
                | Order::Begin(_)
                | Order::Step(..)
                | Order::Commit { .. }
                | Order::Apply { .. }
                | Order::Rollback
                | Order::Sync => {}
            }
        }
        if let Some(batch) = self.writer.open.take() {
            self.leave_open(batch);
        }
    }
}
