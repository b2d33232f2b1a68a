//! The state machine for one node's copy of one shard: a Raft replica and the SQL engine it drives.
//!
//! The Raft leader owns the shard and is the only node that runs write transactions. (While a
//! static owner is unreachable, another leader acts as a caretaker and rejects inserts.) The owner
//! runs writes in batches, inside one open SQLite transaction. The effects of a batch become a log
//! entry. When Raft commits that entry, the owner commits the SQLite transaction and replies. Other
//! copies apply the entries. Invariants:
//!
//! * A transaction runs only on a copy that has applied every entry in its log, including one from
//!   the owner's current term.
//! * An open SQLite transaction belongs to one entry of one term. It is rolled back if the term
//!   changes or a different entry takes that index.
//! * No request in a batch is answered before its entry is committed, not even an error or a read.
//! * Any engine call may fail. The copy is then reopened and resumes from its stored position.

mod answers;
mod api;
mod catch_up;
mod copy;
mod entry;
mod failing;
mod follow;
mod interactive;
mod name;
mod reads;
mod recovery;
mod restore;
mod retain;
mod schema_gate;
mod seal;
mod session;
mod silence;
mod snapshots;
#[cfg(test)]
mod tests;
mod types;
mod verify;
mod writer;

use std::collections::VecDeque;
use std::time::Duration;

pub use api::{
    Answer, Call, CallKind, Consistency, CopyHash, Read, Reply, RequestId, ShardError, ShardLimits,
    SnapshotAccess, SqlKind, StaticOwner, Terms, Token, Write,
};
pub use entry::{effects, is_mark, records, restores};
pub use interactive::Step;
pub use name::Name;
pub use restore::{Placing, RestoreState};
pub use session::{Kept, Session};
pub(crate) use snapshots::too_many_snapshots;
pub use types::{
    Delivery, Hashed, Mark, NoHash, Once, Ran, Records, SessionId, ShardId, StageId, TransactionId,
    Upload,
};

use crate::engine::{Fault, Position};
use crate::ids::{Generation, Index, NodeId, Term};
use crate::raft::{
    Body, Change, ChangeError, Entry, LogRead, Message, Raft, ReadId, Ticket, Unreadable,
};
use crate::storage::StorageOp;
use crate::time::Time;

/// How often pending requests are checked for expired deadlines.
const SWEEP: Duration = Duration::from_millis(50);
/// Minimum time between leadership transfer attempts, and between write pauses.
const HANDOVER: Duration = Duration::from_secs(5);

/// The state of the copy's engine, as known to the shard.
#[derive(Clone, PartialEq, Debug)]
enum CopyState {
    /// Will be opened at `until`.
    Closed { until: Time },
    /// The open call is in flight.
    Opening,
    /// Accepts calls.
    Open,
    /// Must be replaced; reopening would not help.
    Broken(Fault),
    /// Being replaced. The new copy is opened once the log record that names it is durable.
    Swapping(copy::Swap),
    /// A restore entry was reached, and its staged file is being installed.
    Placing(restore::Placing),
}

/// One node's copy of one shard.
#[derive(Debug)]
pub struct Shard {
    raft: Raft,
    limits: ShardLimits,
    terms: Terms,
    now: Time,
    copy: CopyState,
    /// No further writes are run. See [`Shard::seal`].
    sealed: bool,
    /// Appended entries are ignored until a full sync completes.
    awaits_copy: bool,
    /// The live copy's generation. `None` until the first copy is created.
    generation: Option<Generation>,
    /// The identity that the copy must have. `None` disables the check.
    name: Option<Name>,
    writer: writer::Writer,
    follow: follow::Follow,
    catch_up: catch_up::CatchUp,
    retain: retain::Retain,
    reads: reads::Reads,
    restore: restore::Restore,
    recovery: recovery::Recovery,
    sessions: session::Sessions,
    verify: verify::Verify,
    calls: VecDeque<Call>,
    replies: VecDeque<(RequestId, Reply)>,
    /// The term in which this replica leads, as of the last check.
    led: Option<Term>,
    /// When this replica last gained or lost leadership.
    office_since: Time,
    /// Since when this replica has been leading without a writable copy.
    lame: Option<Time>,
    /// Since when writes have been failing although the copy opens, and the latest fault.
    ails: Option<(Time, Fault)>,
    /// Set while engine calls are failing.
    failing: failing::FailureBackoff,
    /// When the copy was last opened.
    open_since: Time,
    /// The earliest time for the next leadership transfer.
    next_handover: Time,
    /// Writes are paused until this time, so that another copy can catch up.
    rests: Time,
    /// The earliest time for the next write pause.
    next_rest: Time,
    next_sweep: Option<Time>,
}

impl Shard {
    /// Creates the shard from its Raft replica and the stored `generation` of its copy. If the copy
    /// has an identity record, it must match `name`. The call to open the engine is queued
    /// immediately.
    #[must_use]
    pub fn new(
        raft: Raft,
        (generation, name): (Option<Generation>, Option<Name>),
        limits: ShardLimits,
        now: Time,
    ) -> Self {
        let retain = retain::Retain::new(&raft, now);
        let mut shard = Self {
            raft,
            limits,
            terms: Terms::default(),
            now,
            copy: CopyState::Closed { until: now },
            sealed: false,
            awaits_copy: false,
            generation,
            name,
            writer: writer::Writer::default(),
            follow: follow::Follow::default(),
            catch_up: catch_up::CatchUp::default(),
            retain,
            reads: reads::Reads::default(),
            restore: restore::Restore::default(),
            recovery: recovery::Recovery::default(),
            sessions: session::Sessions::default(),
            verify: verify::Verify::default(),
            calls: VecDeque::new(),
            replies: VecDeque::new(),
            led: None,
            office_since: now,
            lame: None,
            ails: None,
            failing: failing::FailureBackoff::default(),
            open_since: now,
            next_handover: now,
            rests: now,
            next_rest: now,
            next_sweep: None,
        };
        shard.drive();
        shard
    }

    /// The shard's Raft replica.
    #[must_use]
    pub fn log(&self) -> &Raft {
        &self.raft
    }

    /// The last entry with content that the engine has committed in the copy.
    #[must_use]
    pub fn position(&self) -> Position {
        self.follow.position
    }

    /// The last position that is durable in the copy. The log may be compacted up to it.
    #[must_use]
    pub fn synced(&self) -> Position {
        self.follow.synced
    }

    /// The index up to which every entry is applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.follow.applied
    }

    /// Whether the copy has applied everything that was committed while it had no leader.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.catch_up.is_reached(self.applied())
    }

    /// Whether the configuration marks the copy as `ONLINE`.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.terms.online
    }

    /// The fault that makes the copy unusable until it is replaced, if any.
    #[must_use]
    pub fn broken(&self) -> Option<&Fault> {
        match &self.copy {
            CopyState::Broken(fault) => Some(fault),
            CopyState::Closed { .. }
            | CopyState::Opening
            | CopyState::Open
            | CopyState::Swapping(_)
            | CopyState::Placing(_) => None,
        }
    }

    /// The fault with which writes have been failing for at least the grace period, although the
    /// copy can be opened. A full disk is the typical cause.
    #[must_use]
    pub fn ails(&self) -> Option<&Fault> {
        let (since, fault) = self.ails.as_ref()?;
        (self.now.since(*since) >= self.limits.patience).then_some(fault)
    }

    /// Whether this replica currently runs write transactions.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.raft.is_settled_leader()
            && !self.raft.is_transferring()
            && self.copy == CopyState::Open
    }

    /// Updates the shard's policy after a configuration change.
    pub fn set_terms(&mut self, now: Time, terms: Terms) {
        self.now = now;
        self.terms = terms;
        self.raft.set_logs_here(self.terms.shards_here);
        self.drive();
    }

    /// Handles a Raft message from a peer.
    pub fn receive(&mut self, now: Time, from: NodeId, message: Message) {
        let entries = matches!(&message.body, Body::Append { entries, .. } if !entries.is_empty());
        if entries && self.awaits_copy {
            return;
        }
        self.now = now;
        self.catch_up.receive(&self.raft, &message);
        self.raft.receive(now, from, message);
        self.drive();
    }

    /// Handles an expired timer.
    pub fn tick(&mut self, now: Time) {
        self.now = now;
        if now >= self.raft.next_timeout() {
            self.raft.tick(now);
        }
        self.drive();
    }

    /// When [`Shard::tick`] must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let mut due = self.raft.next_timeout();
        if let CopyState::Closed { until } = self.copy {
            due = due.min(until);
        }
        let parts =
            [self.next_sweep, self.follow.due(), self.interactive_due(), self.reads.next_expiry()];
        parts.into_iter().flatten().fold(due, Time::min)
    }

    /// Reports that a storage batch of the log is durable.
    pub fn persisted(&mut self, now: Time, ticket: Ticket) {
        self.now = now;
        self.raft.persisted(now, ticket);
        self.swap_is_durable(ticket.sequence);
        self.drive();
    }

    /// Proposes a Raft membership change.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing was appended.
    pub fn change(&mut self, now: Time, change: Change) -> Result<Index, ChangeError> {
        self.now = now;
        let done = self.raft.change(now, change);
        self.drive();
        done
    }

    /// Transfers leadership to `to` because this node is shutting down.
    pub fn hand_over(&mut self, now: Time, to: NodeId) {
        self.now = now;
        self.end_interactive("ownership of the shard is being transferred to another server");
        // Fails if the target is not a voter. The peers then elect a leader after this node stops.
        let _ = self.raft.transfer(now, to);
        self.drive();
    }

    /// Pauses writes until `until` or [`Shard::go_on`], so that a nearly current copy can catch up
    /// and come online. Rate-limited, because clients wait during the pause.
    pub fn rest(&mut self, now: Time, until: Time) {
        if now >= self.next_rest {
            (self.rests, self.next_rest) = (until, now + HANDOVER);
        }
    }

    /// Whether writes are paused so that another copy can catch up.
    #[must_use]
    pub fn is_resting(&self, now: Time) -> bool {
        now < self.rests
    }

    /// Ends the write pause because the other copy has caught up.
    pub fn go_on(&mut self, now: Time) {
        self.now = now;
        self.rests = now;
        self.drive();
    }

    /// Reports that the last link to `peer` has closed.
    pub fn link_lost(&mut self, now: Time, peer: NodeId) {
        self.now = now;
        self.raft.link_lost(now, peer);
        self.drive();
    }

    /// Reports that `peer` has restarted and may have lost the end of its log.
    pub fn restarted(&mut self, peer: NodeId) {
        self.raft.restarted(peer);
    }

    /// Reports that a link to `peer` has opened.
    pub fn link_open(&mut self, now: Time, peer: NodeId) {
        self.now = now;
        self.raft.link_open(now, peer);
        self.drive();
    }

    /// Reports that this process was suspended.
    pub fn paused(&mut self, now: Time) {
        self.now = now;
        self.raft.paused(now);
        self.drive();
    }

    /// Handles an engine response. Calls are answered once each and in order until one fails.
    /// Queries (answered exactly once) and hashes (at most once) may arrive out of order.
    pub fn answer(&mut self, now: Time, epoch: u64, answer: Answer) {
        self.now = now;
        if epoch == self.follow.epoch && !matches!(answer, Answer::Queried(..) | Answer::Hashed(..))
        {
            self.engine_answers();
        }
        match answer {
            Answer::Queried(id, result) => {
                if let Err(fault @ Fault::Corrupt(_)) = &result
                    && epoch == self.follow.epoch
                {
                    self.note_damage(fault.clone());
                }
                self.on_queried(id, result);
            }
            Answer::Hashed(mark, result) => self.verify.on_hashed(epoch, mark, result),
            _ if epoch != self.follow.epoch => {}
            Answer::Opened(position, notes) => self.on_opened(position, &notes),
            Answer::Executed(executed) => self.on_executed(executed),
            Answer::Begun => self.on_begun(),
            Answer::Stepped(stepped) => self.on_stepped(stepped),
            Answer::Committed | Answer::Applied | Answer::RolledBack => self.on_carried_out(),
            Answer::Synced(position) => self.on_synced(position),
            Answer::Failed(fault) => self.on_failed(fault),
        }
        self.drive();
    }

    /// Sends buffered messages. Call once after each round of events.
    pub fn flush(&mut self, now: Time) {
        self.raft.flush(now);
    }

    /// The next storage batch to persist.
    pub fn take_batch(&mut self, now: Time) -> Option<(Ticket, Vec<StorageOp>)> {
        let batch = self.raft.take_batch(now)?;
        self.swap_is_written(batch.0.sequence);
        Some(batch)
    }

    /// The next Raft message that is ready to send.
    pub fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.raft.next_message()
    }

    /// The next request to read log entries from disk. Report the result with [`Shard::log_read`].
    pub fn next_read(&mut self) -> Option<LogRead> {
        self.raft.next_read()
    }

    /// Reports the result of a log read.
    pub fn log_read(&mut self, now: Time, id: ReadId, result: Result<Vec<Entry>, Unreadable>) {
        self.now = now;
        self.raft.log_read(now, id, result);
        self.drive();
    }

    /// The index of a persisted entry that cannot be read back. Each is reported once.
    pub fn take_unreadable(&mut self) -> Option<Index> {
        self.raft.take_unreadable()
    }

    /// The next call to the engine.
    pub fn next_call(&mut self) -> Option<Call> {
        self.calls.pop_front()
    }

    /// The next reply to a request.
    pub fn next_reply(&mut self) -> Option<(RequestId, Reply)> {
        self.replies.pop_front()
    }

    /// Lets each component make whatever progress it can.
    fn drive(&mut self) {
        self.expire_snapshots();
        self.open_if_due();
        self.watch_engine();
        self.heal();
        self.watch_office();
        self.catch_up.observe(&self.raft);
        self.follow_log();
        self.seek_restore();
        self.resolve();
        self.put_wanted();
        self.drive_interactive();
        self.start_batch();
        self.serve_reads();
        self.sweep();
        self.care_for_ownership();
        self.compact_log();
        self.refuse_if_broken();
    }

    /// Clears the write fault once the copy has stayed open for the grace period. Without this, an
    /// idle copy would never recover, since it has no write that could succeed.
    fn heal(&mut self) {
        let fails = self.ails.is_some() || self.failing.is_active();
        if !fails || self.copy != CopyState::Open || self.follow.silent {
            return;
        }
        if self.now.since(self.open_since) >= self.limits.patience {
            self.ails = None;
            if self.is_at_rest() {
                self.failing.reset();
            }
        }
    }

    fn call(&mut self, what: CallKind) {
        self.calls.push_back(Call { epoch: self.follow.epoch, what });
    }

    fn reply(&mut self, id: RequestId, reply: Reply) {
        self.replies.push_back((id, reply));
    }

    fn fail(&mut self, id: RequestId, error: ShardError) {
        self.reply(id, Reply::Failed(error));
    }

    fn not_owner(&self) -> ShardError {
        let me = self.raft.node();
        ShardError::NotOwner { owner: self.raft.leader().filter(|leader| *leader != me) }
    }

    /// Handles a change of leadership or term: rolls back the open transaction and, if this replica
    /// no longer leads, fails the requests that it has not appended.
    fn watch_office(&mut self) {
        let leads = self.raft.is_leader().then(|| self.raft.term());
        if leads == self.led {
            return;
        }
        self.led = leads;
        self.office_since = self.now;
        self.lame = None;
        self.undo_open();
        if leads.is_none() {
            self.send_away_waiting();
        }
    }

    /// Transfers leadership to the preferred owner, or to any peer if this copy cannot be written.
    ///
    /// The second case waits an extra grace period so that the fault is reported first. Until the
    /// configuration prefers another owner, the successor would transfer leadership straight back.
    /// A transfer to the preferred owner lets an open interactive transaction finish and blocks new
    /// ones.
    fn care_for_ownership(&mut self) {
        self.writer.hands_over = false;
        let now = self.now;
        if !self.raft.is_settled_leader() || self.raft.is_transferring() {
            return;
        }
        if self.copy == CopyState::Open && self.ails.is_none() {
            self.lame = None;
        } else if self.lame.is_none() {
            self.lame = Some(now);
        }
        if now < self.next_handover {
            return;
        }
        let me = self.raft.node();
        let lame = |patience| self.lame.is_some_and(|since| now.since(since) >= patience);
        let patience = self.limits.patience;
        let successor = match self.terms.preferred {
            Some(node) if node != me && self.raft.is_caught_up(now, node) => Some(node),
            _ if self.recovery.defers_handover(now) => None,
            _ if lame(patience * 2) => self.raft.best_successor(now, |_| true),
            _ => None,
        };
        let Some(successor) = successor else { return };
        if !lame(patience)
            && (self.writer.interactive.is_some() || self.follow.holds_up_a_hand_over())
        {
            self.writer.hands_over = true;
            return;
        }
        self.next_handover = now + HANDOVER;
        // Fails if the successor is not a voter, in which case this replica keeps leading.
        let _ = self.raft.transfer(now, successor);
    }
}
