//! Raft for one log, as a pure state machine that does not know what the entries mean. It runs the
//! configuration log and every shard log.
//!
//! It follows Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm* (extended
//! version), with these features from Ongaro's thesis: pre-vote (9.6), check-quorum (6.2),
//! leadership transfer (3.10), learners (4.2.1), joint consensus (4.3), read index (6.4) and leases
//! (6.4.1).
//!
//! The main difference is the [`Quorum`]: a majority, or exactly half of the voters if they include
//! the *tie-breaker*. This makes single-server changes unsafe, so every change of the voters or the
//! tie-breaker uses joint consensus.
//!
//! The caller drives a [`Raft`] as follows:
//!
//! ```text
//! receive, tick, propose, change, link_lost, persisted    feed inputs
//! flush(now)                                              once after a group of inputs
//! take_batch, then persisted(ticket)                      write to disk
//! next_message                                            send to peers
//! next_read, then log_read(result)                        read old entries from disk
//! take_restored, take_committed                           apply to the state machine
//! ```
//!
//! The public modules hold what every layer above shares with Raft: identifiers, time, the durable
//! state of a data directory, the status of a shard's copy, and coverage marks.
#![forbid(unsafe_code)]

pub mod history;
pub mod ids;
pub mod marks;
pub mod shards;
pub mod storage;
pub mod time;
pub mod version;

mod change;
mod close;
mod election;
mod fetch;
mod latency;
mod lease;
mod locks;
mod log;
mod log_types;
#[cfg(feature = "model")]
mod model;
mod outbox;
mod pace;
mod progress;
mod quorum;
mod read;
mod repair;
mod replication;
mod sleep;
mod stored;
#[cfg(test)]
mod tests;
mod types;
mod write_queue;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_core::Rng as _;
use thiserror::Error;

use crate::ids::{Generation, LogId};
use crate::storage::{CopyTrust, HardState, RecoveredLog, StorageOp, Window};
use crate::time::Time;
use lease::{Grants, Lease};
use log::Log;
use outbox::{DurabilityBarrier, Outbox};
use progress::Progress;
use read::Reads;

pub use change::{ChangeError, MembershipChange};
pub use fetch::UnreadableEntry;
pub use latency::Latency;
pub use lease::LEASE;
#[cfg(feature = "model")]
pub use model::TimerEvent;
pub use outbox::Ticket;
pub use pace::Paces;
pub use quorum::Quorum;
pub use read::ReadError;
pub use sleep::SleepPoint;
pub use types::{
    Body, ConfigVersion, Entry, Index, LogRead, Membership, Message, NodeId, Payload, ReadId,
    Snapshot, Term, VoterSet, size_of_entry,
};
pub use write_queue::{LogBatch, WriteQueue};

/// Maximum size of an entry's data, in bytes.
pub const ENTRY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of the entries in one append message. A larger entry is sent alone.
const APPEND_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of entries in one append message.
const APPEND_COUNT_MAX: usize = 1024;
/// How long a shard's leader delays announcing a new commit index, so that the next entry can carry
/// it. Client responses do not wait for followers to apply, and a separate round trip per commit
/// would cost as much as replicating the entry.
const COMMIT_NOTIFY_DELAY: Duration = Duration::from_millis(2);
/// Maximum number of unacknowledged append messages per member.
const IN_FLIGHT_MAX: usize = 64;
/// A follower ignores entries while this many batches are being persisted. It exceeds the window.
const FOLLOWER_BATCHES_MAX: usize = IN_FLIGHT_MAX + 16;

/// Limits on replication and memory use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of entries in one append message; at least 1.
    pub append_count_max: usize,
    /// Maximum size of the entries in one append message. A larger entry is sent alone.
    pub append_bytes_max: usize,
    /// Maximum number of unacknowledged append messages per member; at least 1.
    pub in_flight_max: usize,
    /// The same when the entries come from disk; at least 1.
    pub fetched_in_flight_max: usize,
    /// Maximum number of uncommitted entries on a leader.
    pub uncommitted_max: u64,
    /// A leader rejects proposals while this many batches are being persisted. A follower's
    /// backlog is bounded by a little more than the default send window.
    pub batches_max: usize,
    /// Maximum number of pending reads.
    pub reads_max: usize,
    /// Number of compacted memberships to remember.
    pub past_memberships_max: usize,
    /// Number of entries applied since the last snapshot at which the caller takes a new one.
    pub entries_before_snapshot: u64,
    /// How many entries stay in memory with [`SnapshotData::External`]. Otherwise all do.
    pub window: Window,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            append_count_max: APPEND_COUNT_MAX,
            append_bytes_max: APPEND_BYTES_MAX,
            in_flight_max: IN_FLIGHT_MAX,
            fetched_in_flight_max: 8,
            uncommitted_max: 16 * 1024,
            batches_max: 256,
            reads_max: 4096,
            past_memberships_max: 16,
            entries_before_snapshot: 256,
            window: Window::default(),
        }
    }
}

/// Where the state machine's data is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotData {
    /// Each snapshot contains the whole state. Used for the configuration log.
    Inline,
    /// The state is stored outside the log, in a shard's copy. A snapshot only marks where the log
    /// starts. A follower that lacks earlier entries acknowledges nothing until it has received a
    /// copy.
    External,
}

/// The fixed settings of a [`Raft`] instance.
#[derive(Clone, Debug)]
pub struct RaftSettings {
    /// The ID of the node that runs this instance.
    pub node: NodeId,
    /// The ID of the log that this instance replicates.
    pub log: LogId,
    /// Where the state machine's data is stored.
    pub snapshot_data: SnapshotData,
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Minimum election timeout. A follower rejects candidates for this long after it has heard its leader.
    pub election_min: Duration,
    /// The upper end of the range from which election timeouts are drawn.
    pub election_max: Duration,
    /// Replication and memory limits.
    pub limits: Limits,
}

/// A node's Raft role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Replicates the leader's log.
    Follower,
    /// Collects pre-votes, without having increased its term.
    PreCandidate,
    /// Has begun a new term, and asks the voters to elect it.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
}

/// Why a proposal was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ProposeError {
    /// This node is not the leader.
    #[error("not the leader")]
    NotLeader,
    /// A leadership transfer is in progress. Retry on the new leader.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// Too many entries are uncommitted, because the quorum or the local disk is too slow.
    #[error("too many entries are waiting to be committed")]
    Busy,
    /// The data exceeds [`ENTRY_BYTES_MAX`].
    #[error("the entry is too large")]
    TooLarge,
}

/// Why a leadership transfer was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TransferError {
    /// This node is not the leader.
    #[error("not the leader")]
    NotLeader,
    /// The target is this node, or is not a voter in the incoming voter set.
    #[error("the target is not a voter")]
    NotVoter,
}

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
enum RoleState {
    Follower,
    /// `votes` holds the real votes from a campaign in the current term, so that late ones still
    /// count.
    PreCandidate {
        granted: BTreeSet<NodeId>,
        refused: BTreeSet<NodeId>,
        votes: BTreeSet<NodeId>,
    },
    Candidate {
        granted: BTreeSet<NodeId>,
        refused: BTreeSet<NodeId>,
    },
    Leader(Box<LeaderState>),
}

#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
struct LeaderState {
    progress: BTreeMap<NodeId, Progress>,
    /// The leader's own durable index.
    durable: Index,
    /// The index of the leader's first entry in this term.
    term_start: Index,
    /// The latest heartbeat round sent.
    round: u64,
    reads: Reads,
    lease: Lease,
    transfer: Option<Transfer>,
    /// Whether the next flush has new entries or a new commit index to send.
    unsent: bool,
    /// When to announce the commit index, unless new entries carry it first.
    notify_commit_at: Option<Time>,
    /// The first heartbeat round that has the current [notice](locks).
    notice_round: u64,
    check_quorum: Time,
    heartbeat: Time,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    to: NodeId,
    deadline: Time,
    sent: bool,
}

/// One node's Raft state machine for one log.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
pub struct Raft {
    settings: RaftSettings,
    rng: ChaCha8Rng,
    log: Log,
    term: Term,
    vote: Option<NodeId>,
    commit: Index,
    /// The commit index most recently queued for persistence.
    commit_written: Index,
    applied: Index,
    restored: Option<Snapshot>,
    /// The leader's snapshot index, if this node needs an external copy at that index to continue.
    snapshot_needed: Option<Index>,
    /// The durable index of the local log.
    durable_index: Index,
    fetches: fetch::Fetches,
    stored: stored::Stored,
    /// Total size of all appended entries, including those recovered at startup.
    appended_bytes: u64,
    role_state: RoleState,
    leader: Option<NodeId>,
    /// When the leader was last heard from.
    leader_heard: Option<Time>,
    grants: Grants,
    lock_notice: locks::LockNotice,
    /// See [`Raft::follows_sleeper`]. Void without a leader.
    is_leader_asleep: bool,
    election_deadline: Time,
    abstains: bool,
    /// Whether the replica stays out of the protocol. See [`Raft::set_frozen`].
    is_frozen: bool,
    campaigns: u64,
    paces: Paces,
    /// The last term in which this node gave way to another pre-candidate.
    yielded_in: Term,

    outbox: Outbox,
    /// The number of logs on this node that share the memory budget for entries.
    local_log_count: usize,
    /// The first committed index at which a leader sent a conflicting entry.
    committed_conflict: Option<Index>,
}

impl Raft {
    /// Restores a node from its recovered log.
    ///
    /// A node with a damaged log *abstains*: it does not vote, acknowledge or campaign, because it
    /// no longer knows what it has promised.
    #[must_use]
    pub fn new(
        settings: RaftSettings,
        recovered: RecoveredLog,
        rng: ChaCha8Rng,
        now: Time,
    ) -> Self {
        let RecoveredLog { hard_state, snapshot, on_disk, entries, lost, damaged, .. } = recovered;
        let restored = (snapshot.index > Index::ZERO).then(|| snapshot.clone());
        let applied = snapshot.index;
        let in_memory: usize = entries.iter().map(size_of_entry).sum();
        let appended_bytes = on_disk.bytes + in_memory as u64;
        let mut log = Log::new(snapshot, on_disk, entries);
        let durable_index = log.last_index();
        // The hard state may be older than the log: its commit index is a lower bound, and the term
        // is at least that of the last entry.
        let commit = hard_state.commit.max(applied).min(log.last_index());
        let is_external = settings.snapshot_data == SnapshotData::External;
        assert!(is_external || lost.is_empty(), "only the entries of a shard can be lost");
        log.set_lost(lost);
        log.evict_lost(commit);
        let term = hard_state.term.max(log.last_term());
        let vote = if term == hard_state.term { hard_state.vote } else { None };
        let mut raft = Self {
            outbox: Outbox::new(settings.limits.in_flight_max),
            settings,
            rng,
            log,
            term,
            vote,
            commit,
            commit_written: commit,
            applied,
            restored,
            snapshot_needed: None,
            durable_index,
            fetches: fetch::Fetches::default(),
            stored: stored::Stored::default(),
            appended_bytes,
            role_state: RoleState::Follower,
            leader: None,
            leader_heard: None,
            grants: Grants::new(now),
            lock_notice: locks::LockNotice::default(),
            is_leader_asleep: false,
            election_deadline: now,
            abstains: damaged,
            is_frozen: false,
            campaigns: 0,
            paces: Paces::default(),
            yielded_in: Term::default(),
            local_log_count: 1,
            committed_conflict: None,
        };
        raft.reset_election(now);
        let voters = raft.log.membership().voters();
        if !raft.abstains && voters == BTreeSet::from([raft.settings.node]) {
            // A sole voter can campaign immediately. The tie-breaker of two voters could also win
            // alone, but must wait, because the other node may be the leader.
            raft.election_deadline = now;
        }
        raft
    }

    /// The initial hard state and entries of a new log: a membership with `node` as sole voter,
    /// followed by `data`. They must be durable before the log is announced to any peer.
    #[must_use]
    pub fn bootstrap_log(
        node: NodeId,
        data: Bytes,
        version: ConfigVersion,
    ) -> (HardState, Vec<Entry>) {
        let term = Term(1);
        let membership = Payload::Membership(Membership::single_voter(node, version));
        let entries = vec![
            Entry { index: Index(1), term, payload: membership },
            Entry { index: Index(2), term, payload: Payload::Data(data) },
        ];
        (HardState { term, vote: Some(node), commit: Index(2) }, entries)
    }

    /// Handles a message from an authenticated peer.
    ///
    /// A node with an empty log ignores vote requests: it does not know whether it is a voter, or
    /// what it may have acknowledged before.
    pub fn receive(&mut self, now: Time, from: NodeId, message: Message) {
        if self.is_frozen {
            return;
        }
        if self.abstains {
            let from_leader = matches!(message.body, Body::Heartbeat { .. } | Body::Append { .. });
            if from_leader && message.term >= self.term {
                // Track only the term and the leader, and only in memory.
                self.term = message.term;
                self.leader = Some(from);
                self.leader_heard = Some(now);
            }
            return;
        }
        let is_vote_request = matches!(message.body, Body::Vote { .. } | Body::PreVote { .. });
        if is_vote_request && self.log.last_index() == Index::ZERO {
            return;
        }
        let has_term = !matches!(message.body, Body::AskStored { .. } | Body::Stored { .. });
        if has_term && message.term > self.term && !self.on_higher_term(now, from, &message) {
            return;
        }
        if has_term && message.term < self.term {
            if let Body::PreVoteReply { next, granted } = message.body {
                // A pre-vote is granted from the voter's own term, which may be lower. It must
                // count: that voter may never campaign, so nothing else would raise its term.
                self.on_pre_vote_reply(now, from, next, granted);
            } else {
                self.on_lower_term(from, &message);
            }
            return;
        }
        match message.body {
            Body::PreVote { next, last_index, last_term } => {
                self.on_pre_vote(now, from, next, last_index, last_term);
            }
            Body::PreVoteReply { next, granted } => {
                self.on_pre_vote_reply(now, from, next, granted)
            }
            Body::Vote { last_index, last_term, transfer } => {
                self.on_vote(now, from, last_index, last_term, transfer);
            }
            Body::VoteReply { granted, silence_ms, has_locks } => {
                if granted && !self.is_leader() {
                    self.lock_notice.on_vote(has_locks);
                    self.extend_lease_wait(now, silence_ms);
                }
                self.count_vote(now, from, granted);
            }
            Body::Append { prev_index, prev_term, entries, commit } => {
                self.follow_leader(now, from);
                self.on_append(from, prev_index, prev_term, entries, commit);
            }
            Body::Install { snapshot } => {
                self.follow_leader(now, from);
                self.on_install(from, *snapshot);
            }
            Body::Heartbeat { commit, round, has_locks } => {
                self.follow_leader(now, from);
                self.lock_notice.on_heartbeat(now, has_locks);
                self.grants.record_answer(now);
                self.on_heartbeat(from, commit, round);
            }
            Body::Appended { matched } => self.on_appended(now, from, matched),
            Body::AppendRefused { prev_index, hint_index, hint_term } => {
                self.on_append_refused(now, from, prev_index, hint_index, hint_term);
            }
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(now, from, round),
            Body::TimeoutNow => self.on_timeout_now(now, from),
            Body::AskStored { index, term } => self.on_ask_stored(from, index, term),
            Body::Stored { index } => self.on_stored(from, index),
        }
        if has_term {
            self.shorten_lease_wait(now, Some(from));
        }
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Time) {
        if self.is_leader() {
            self.tick_leader(now);
        } else if now >= self.next_timeout() {
            self.reset_election(now);
            self.campaign_if_voter(now);
        }
    }

    /// When [`Raft::tick`] is next due.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        match &self.role_state {
            RoleState::Leader(leading) => {
                let due = leading.heartbeat.min(leading.check_quorum);
                let others = [leading.notify_commit_at, self.lease_wait_end()];
                others.into_iter().flatten().fold(due, Time::min)
            }
            _ if self.follows_sleeper() => Time(u64::MAX),
            _ => self.election_deadline,
        }
    }

    /// Reports that the batch identified by `ticket` is durable.
    pub fn persisted(&mut self, now: Time, ticket: Ticket) {
        let last = self.outbox.complete(ticket);
        self.durable_index = self.durable_index.max(last);
        assert!(self.durable_index <= self.log.last_index(), "a truncated entry counts as durable");
        if ticket.term != self.term {
            return;
        }
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.durable = leading.durable.max(last);
            self.advance_commit(now);
        } else if matches!(self.role_state, RoleState::Candidate { .. }) {
            // The batch contained the candidate's own vote, which counts only once it is durable.
            self.count_vote(now, self.settings.node, true);
        }
    }

    /// Appends `data` on the leader, and returns the entry's index and term. The entry is committed
    /// when [`Raft::take_committed`] returns it, and lost if another entry commits at its index.
    ///
    /// # Errors
    /// A [`ProposeError`] if the proposal is rejected. Nothing is appended.
    pub fn propose(&mut self, data: Bytes) -> Result<(Index, Term), ProposeError> {
        if data.len() > ENTRY_BYTES_MAX {
            return Err(ProposeError::TooLarge);
        }
        if self.is_leader() && self.is_backlogged() {
            return Err(ProposeError::Busy);
        }
        match &self.role_state {
            RoleState::Leader(leading) if leading.transfer.is_some() => {
                Err(ProposeError::Transferring)
            }
            RoleState::Leader(_) => Ok((self.append_own(Payload::Data(data)), self.term)),
            _ => Err(ProposeError::NotLeader),
        }
    }

    /// The last index that is both committed and durable on this node. Later entries cannot leave its memory.
    #[must_use]
    pub fn durable_commit(&self) -> Index {
        self.durable_index.min(self.commit)
    }

    /// Whether too many entries are uncommitted, or too many writes in flight, for a proposal.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        let (uncommitted, limits) =
            (self.log.last_index().0 - self.commit.0, &self.settings.limits);
        uncommitted >= limits.uncommitted_max || self.outbox.in_flight() >= limits.batches_max
    }

    /// Sends accumulated entries. Call once after each group of inputs.
    pub fn flush(&mut self, now: Time) {
        self.trim_window();
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        if !std::mem::take(&mut leading.unsent) {
            return;
        }
        leading.notify_commit_at = None;
        let members: Vec<NodeId> = leading.progress.keys().copied().collect();
        for member in members {
            self.send_entries(now, member, true);
        }
    }

    /// The next batch of storage operations to persist. Batches must complete in order.
    pub fn take_batch(&mut self) -> Option<(Ticket, Vec<StorageOp>)> {
        if self.outbox.has_ops() {
            self.write_commit();
        }
        self.outbox.take_batch(self.term, self.log.last_index())
    }

    /// Persists the commit index even if there is nothing else to write, for callers that need it
    /// to survive a restart.
    pub fn write_commit(&mut self) {
        if self.commit > self.commit_written && !self.abstains {
            self.write_hard_state(false);
        }
    }

    /// The next message that is ready to send.
    pub fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.outbox.next_message()
    }

    /// A snapshot to restore the state machine from, before it applies further entries.
    pub fn take_restored(&mut self) -> Option<Snapshot> {
        self.restored.take()
    }

    /// The lowest acceptable snapshot index, if the leader has compacted entries that this node
    /// lacks and a snapshot transfer is required.
    #[must_use]
    pub fn snapshot_needed(&self) -> Option<Index> {
        self.snapshot_needed.filter(|index| *index > self.commit)
    }

    /// Makes `generation` the live copy. It must be complete and durable, with the content at the
    /// committed position `base`.
    ///
    /// Entries after `base` are kept if the log matches it; otherwise the log is reset. The leader
    /// gets no acknowledgement until these changes are durable.
    ///
    /// # Panics
    /// If the log is compacted beyond `base`, which would leave a gap.
    pub fn install_copy(&mut self, (generation, trust): (Generation, CopyTrust), base: Snapshot) {
        let compacted = self.log.snapshot().index;
        assert!(base.index >= compacted, "the log is compacted beyond the copy's position");
        if base.term > self.term {
            // The donor was in a later term, and a log must never end in a term above the current
            // one.
            self.enter_term(base.term);
        }
        // Record the copy first. If only that survives a crash, the log is reconciled with it on
        // startup, whereas a log that starts after its copy's position could not be applied.
        self.record_copy(generation, trust);
        let index = base.index;
        if self.log.term_at(index) == Some(base.term) {
            self.commit_to(index);
        } else {
            // The local log differs from the committed history, so this node must not keep leading
            // with it.
            self.reset_role();
            self.leader = self.leader.filter(|leader| *leader != self.settings.node);
            self.reset_to_snapshot(base);
        }
        if let (Some(leader), RoleState::Follower) = (self.leader, &self.role_state) {
            self.send(leader, Body::Appended { matched: index }, DurabilityBarrier::Log);
        }
    }

    /// Marks an entry as committed because the local copy has applied it, provided that the log
    /// contains it. After a majority restarts, no other node may know that it was committed.
    pub fn learn_committed(&mut self, index: Index, term: Term) {
        if index > self.commit && self.log.term_at(index) == Some(term) {
            self.commit_to(index);
        }
    }

    /// Records `generation`, which must be complete and durable, as the only copy to open from now
    /// on.
    pub fn record_copy(&mut self, generation: Generation, trust: CopyTrust) {
        let log = self.settings.log;
        self.outbox.write_log(StorageOp::Copy { log, generation, trust });
    }

    /// Takes the next committed entry to apply. Each is returned once, in order.
    pub fn take_committed(&mut self) -> Option<Entry> {
        if self.applied >= self.commit {
            return None;
        }
        let next = self.applied.next();
        let entry = self.log.entry(next).cloned();
        self.applied = next;
        Some(entry.unwrap_or_else(|| unreachable!("committed entries must be in memory")))
    }

    /// Marks all committed entries as applied without returning them, and returns their first and
    /// last index. The caller reads them through [`Raft::entry`] or from the store.
    pub fn skip_committed(&mut self) -> Option<(Index, Index)> {
        let next = (self.applied < self.commit).then(|| (self.applied.next(), self.commit));
        self.applied = self.applied.max(self.commit);
        next
    }

    /// Compacts the log up to the applied index. `data` is the state machine's state at that index.
    pub fn compact(&mut self, data: Bytes) {
        self.compact_through(self.applied, data);
    }

    /// Compacts a log with external data up to `index`, or the applied index if that is lower. The
    /// copy must contain those entries durably.
    pub fn compact_to(&mut self, index: Index) {
        debug_assert_eq!(self.settings.snapshot_data, SnapshotData::External);
        self.compact_through(index.min(self.applied), Bytes::new());
    }

    fn compact_through(&mut self, index: Index, data: Bytes) {
        // A damaged log keeps all that is left of it, for a recovery.
        if index <= self.log.snapshot().index || self.abstains || self.is_frozen {
            return;
        }
        assert!(index <= self.commit, "only committed entries are compacted");
        let term = self.log.term_at(index).unwrap_or(Term::ZERO);
        let membership = self.log.membership_at(index).clone();
        let snapshot = Snapshot { index, term, membership, data };
        self.log.compact(snapshot.clone(), self.settings.limits.past_memberships_max);
        self.fetches.log_changed();
        let log = self.settings.log;
        self.outbox.write_log(StorageOp::Snapshot { log, snapshot, reset: false });
    }

    /// Reports that the last link to `peer` has closed, so messages in flight are lost.
    ///
    /// If `peer` was the leader, this node campaigns soon instead of waiting for the election
    /// timeout. One broken link cannot depose the leader, because the other voters still follow
    /// it.
    pub fn link_lost(&mut self, now: Time, peer: NodeId) {
        if let RoleState::Leader(leading) = &mut self.role_state {
            if let Some(progress) = leading.progress.get_mut(&peer) {
                progress.probe();
            }
        } else if self.leader == Some(peer) {
            if std::mem::take(&mut self.is_leader_asleep) {
                self.grants.record_answer(now);
            }
            self.leader = None;
            self.leader_heard = None;
            self.lock_notice.on_leader_left();
            // The other followers may lose their links at the same moment. A random delay of up to
            // half a heartbeat keeps their campaigns apart, and is still far shorter than an
            // election timeout.
            let spread = self.settings.heartbeat / 2;
            self.election_deadline = now + self.random(spread);
        }
    }

    /// Reports that `member` has restarted. Its acknowledgements count towards commits only once it
    /// repeats them.
    pub fn restarted(&mut self, member: NodeId) {
        if let RoleState::Leader(leading) = &mut self.role_state
            && let Some(progress) = leading.progress.get_mut(&member)
        {
            progress.restart();
        }
    }

    /// Reports that a link to `peer` has opened. A leader resumes replication to it.
    pub fn link_open(&mut self, now: Time, peer: NodeId) {
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        if let Some(progress) = leading.progress.get_mut(&peer) {
            progress.probe();
            self.send_entries(now, peer, true);
        }
    }

    /// Sets the factors that stretch the timeouts. A running timeout keeps its length.
    pub fn set_paces(&mut self, paces: &Paces) {
        self.paces.clone_from(paces);
    }

    /// Reports that this process was paused, so that missed messages say nothing about its peers. A
    /// leader treats all members as active; if it was replaced meanwhile, the first response
    /// reveals that.
    pub fn paused(&mut self, now: Time) {
        self.reset_election(now);
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.check_quorum = now + self.settings.election_max;
            for progress in leading.progress.values_mut() {
                progress.last_active = now;
            }
        }
    }

    /// The ID of the node that runs this instance.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.settings.node
    }

    /// The latest term that this node has entered.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// The node voted for in the current term.
    #[must_use]
    pub fn vote(&self) -> Option<NodeId> {
        self.vote
    }

    /// The role that this node has in the current term.
    #[must_use]
    pub fn role(&self) -> Role {
        match self.role_state {
            RoleState::Follower => Role::Follower,
            RoleState::PreCandidate { .. } => Role::PreCandidate,
            RoleState::Candidate { .. } => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Whether this node is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        matches!(self.role_state, RoleState::Leader(_))
    }

    /// Whether this node leads and has committed an entry in its term. Only then is its commit
    /// index known to be current.
    #[must_use]
    pub fn is_established_leader(&self) -> bool {
        matches!(&self.role_state, RoleState::Leader(leading) if self.commit >= leading.term_start)
    }

    /// Whether a leadership transfer is in progress.
    #[must_use]
    pub fn is_transferring(&self) -> bool {
        matches!(&self.role_state, RoleState::Leader(leading) if leading.transfer.is_some())
    }

    /// The leader of the current term, if known.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The highest index that this node knows to be committed.
    #[must_use]
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The last index handed to the state machine.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The last index of the log.
    #[must_use]
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// The current membership: the latest in the log, whether or not it is committed.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        self.log.membership()
    }

    /// Whether this node is a voter in the last committed membership or any later one.
    #[must_use]
    pub fn may_vote(&self) -> bool {
        self.log.may_be_voter(self.settings.node, self.commit)
    }

    /// The index of the current membership's entry.
    #[must_use]
    pub fn membership_index(&self) -> Index {
        self.log.membership_index()
    }

    /// The membership in effect at `index`, which may be compacted. Falls back to the oldest known
    /// membership if that one has been forgotten.
    #[must_use]
    pub fn membership_at(&self, index: Index) -> &Membership {
        self.log.membership_at(index)
    }

    /// An index from which all entries up to `index` have the same term.
    pub fn term_start(&self, index: Index) -> Index {
        self.log.term_start(index)
    }

    /// The term at `index`, for any entry in the log and for the snapshot's index.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The first committed index at which a leader sent a conflicting entry. This means that its
    /// voters lost committed entries, for example because they were restored from backups. The
    /// local log is never overwritten in that case.
    #[must_use]
    pub fn committed_conflict(&self) -> Option<Index> {
        self.committed_conflict
    }

    /// Approximate total size of all appended entries, including those recovered at startup.
    #[must_use]
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Sets the number of logs on this node that share the memory budget for entries.
    pub fn set_local_log_count(&mut self, logs: usize) {
        if logs != std::mem::replace(&mut self.local_log_count, logs) {
            self.trim_window();
        }
    }

    /// Size of the entries in memory, in bytes.
    #[must_use]
    pub fn window_bytes(&self) -> usize {
        self.log.window_bytes()
    }

    /// On the leader, the match indexes of the other active members.
    pub fn active_match_indexes(&self, now: Time) -> impl Iterator<Item = Index> + '_ {
        let members = self.leader_state().into_iter().flat_map(|leading| &leading.progress);
        members.filter(move |(node, _)| self.is_active(now, **node)).map(|(_, p)| p.matched)
    }

    /// The entry at `index`, if it is in memory.
    #[must_use]
    pub fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.entry(index)
    }

    /// The snapshot at which the log starts.
    #[must_use]
    pub fn snapshot(&self) -> &Snapshot {
        self.log.snapshot()
    }

    /// Whether this node abstains because its log is corrupt.
    #[must_use]
    pub fn abstains(&self) -> bool {
        self.abstains
    }

    /// The number of pre-vote rounds that this node has started.
    #[must_use]
    pub fn campaigns(&self) -> u64 {
        self.campaigns
    }

    /// On the leader, the match index of `member`.
    #[must_use]
    pub fn matched(&self, member: NodeId) -> Option<Index> {
        self.progress_of(member).map(|progress| progress.matched)
    }

    /// On the leader, the replication statistics of each other member.
    pub fn followers(&self, now: Time) -> impl Iterator<Item = (NodeId, Latency)> + '_ {
        let last = self.log.last_index();
        let members = self.leader_state().into_iter().flat_map(|leading| &leading.progress);
        members.map(move |(node, progress)| {
            let behind = last.0.saturating_sub(progress.matched.0);
            (*node, progress.latency.summary(now, behind))
        })
    }

    /// On the leader, whether `member` has responded within an election timeout. True for the
    /// leader itself.
    #[must_use]
    pub fn is_active(&self, now: Time, member: NodeId) -> bool {
        let responded = self.progress_of(member).is_some_and(|progress| progress.has_responded);
        self.counts_as_active(now, member) && (responded || member == self.settings.node)
    }

    /// Like [`Raft::is_active`], but for check-quorum: a member counts as active for a while after
    /// an election or a pause, even without a response.
    fn counts_as_active(&self, now: Time, member: NodeId) -> bool {
        let is_recent = |p: &Progress| {
            let RaftSettings { election_max, heartbeat, .. } = self.settings;
            // A member that has not responded yet gets up to twice the time if earlier terms have
            // ended without a commit, because its disk may be slow.
            let backoff = if p.has_responded { 1 } else { self.backoff().min(2) };
            let longest = crate::Paces::silence_max(election_max, heartbeat);
            let timeout = longest.min(election_max * self.paces.of(member).max(backoff));
            p.is_asleep || now.since(p.last_active) <= timeout
        };
        self.is_leader()
            && (member == self.settings.node || self.progress_of(member).is_some_and(is_recent))
    }

    /// On the leader, whether `member` is active and had all committed entries at some point within
    /// the last election timeout. Unlike [`Raft::has_all_committed`], this can hold under
    /// continuous writes.
    #[must_use]
    pub fn is_caught_up(&self, now: Time, member: NodeId) -> bool {
        let caught_up_at = self.progress_of(member).and_then(|progress| progress.caught_up_at);
        let recent = caught_up_at.is_some_and(|at| now.since(at) <= self.settings.election_max);
        self.has_all_committed(now, member) || recent && self.is_active(now, member)
    }

    /// On the leader, whether `member` is active and has every entry that is committed now.
    #[must_use]
    pub fn has_all_committed(&self, now: Time, member: NodeId) -> bool {
        self.is_active(now, member)
            && (member == self.settings.node
                || self.matched(member).is_some_and(|matched| matched >= self.commit))
    }

    fn leader_state(&self) -> Option<&LeaderState> {
        let RoleState::Leader(leading) = &self.role_state else { return None };
        Some(leading)
    }

    fn progress_of(&self, member: NodeId) -> Option<&Progress> {
        self.leader_state()?.progress.get(&member)
    }

    /// Whether the nodes that satisfy `agrees` form a quorum of the current membership.
    fn quorum_met(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.quorum().is_met(agrees)
    }

    /// The quorum rule of the current membership.
    fn quorum(&self) -> Quorum<'_> {
        Quorum::of(self.log.membership())
    }

    /// A random duration below `max`.
    fn random(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos(self.rng.next_u64() % nanos)
    }

    fn reset_election(&mut self, now: Time) {
        let spread = self.settings.election_max.saturating_sub(self.settings.election_min);
        let timeout = self.settings.election_min + self.random(spread);
        let pace = self.leader.map_or_else(|| self.pace(), |leader| self.paces.of(leader));
        self.election_deadline = now + timeout * pace.max(self.backoff());
    }

    /// The factor that suits the round trips of an election.
    fn pace(&self) -> u32 {
        self.paces.of_quorum(self.settings.node, self.quorum())
    }

    /// A factor that doubles, up to four, with each term that has ended without a commit. Round trips do
    /// not show slow disks, which also keep an election from finishing.
    fn backoff(&self) -> u32 {
        let committed = self.log.term_at(self.commit).unwrap_or_default();
        1 << self.term.0.saturating_sub(committed.0 + 1).min(2)
    }

    fn send(&mut self, to: NodeId, body: Body, barrier: DurabilityBarrier) {
        debug_assert_ne!(to, self.settings.node);
        if self.abstains {
            // An abstaining node sends nothing, because none of its claims could be trusted.
            return;
        }
        self.outbox.send(to, Message { term: self.term, body }, barrier);
    }

    /// Persists a changed term or vote.
    fn write_state(&mut self) {
        self.write_hard_state(true);
    }

    fn write_hard_state(&mut self, blocks_messages: bool) {
        assert!(self.commit <= self.log.last_index(), "the commit index must be within the log");
        let state = HardState { term: self.term, vote: self.vote, commit: self.commit };
        self.commit_written = self.commit;
        let log = self.settings.log;
        self.outbox.write_state(StorageOp::HardState { log, state }, blocks_messages);
    }
}
