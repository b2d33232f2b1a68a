//! Log replication: appends, snapshots, heartbeats and the commit rule.

use super::progress::ProgressState;
use super::{
    Body, COMMIT_NOTIFY_DELAY, DurabilityBarrier, Entry, Index, NodeId, Payload, Raft, RoleState,
    Snapshot, SnapshotData, Term, size_of_entry,
};
use crate::marks::sometimes;
use crate::storage::StorageOp;
use crate::time::Time;

/// A leader sent an entry that conflicts with a committed one.
struct CommittedEntryConflict;

impl Raft {
    /// Appends an entry in the leader's current term.
    pub(super) fn append_own(&mut self, payload: Payload) -> Index {
        assert!(self.is_leader(), "only a leader creates entries");
        let index = self.log.last_index().next();
        let entry = Entry { index, term: self.term, payload };
        self.push(entry.clone());
        let log = self.settings.log;
        self.outbox.write_log(StorageOp::Append { log, entries: vec![entry] });
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.unsent = true;
        }
        index
    }

    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev_index: Index,
        prev_term: Term,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        if prev_index < self.log.snapshot().index {
            // Everything up to the snapshot is committed, so the leader can continue from the
            // commit index.
            let matched = self.commit;
            self.send(from, Body::Appended { matched }, DurabilityBarrier::Log);
            return;
        }
        if self.log.term_at(prev_index) != Some(prev_term) {
            sometimes!(prev_index > self.log.last_index(), AppendAfterGap);
            let (hint_index, hint_term) = self.log.find_possible_match(prev_index, prev_term);
            let refused = Body::AppendRefused { prev_index, hint_index, hint_term };
            self.send(from, refused, DurabilityBarrier::HardState);
            return;
        }
        if let Some(lost) = self.first_lost().filter(|lost| *lost <= prev_index) {
            let (hint_index, hint_term) = self.log.find_possible_match(lost.previous(), prev_term);
            let refused = Body::AppendRefused { prev_index, hint_index, hint_term };
            self.send(from, refused, DurabilityBarrier::HardState);
            return;
        }
        let consecutive = entries.iter().zip(prev_index.0 + 1..).all(|(e, i)| e.index.0 == i);
        let last_term = entries.iter().try_fold(prev_term, |t, e| (e.term >= t).then_some(e.term));
        if !consecutive || last_term.is_none_or(|last| last > self.term) {
            // No correct leader sends this, so ignore the whole message.
            return;
        }
        // A leader probes a stalled follower with further entries, beyond its window.
        if !entries.is_empty() && self.outbox.in_flight() >= crate::FOLLOWER_BATCHES_MAX {
            return;
        }
        let matched = Index(prev_index.0 + entries.len() as u64);
        if let Err(CommittedEntryConflict) = self.append_new(entries) {
            return;
        }
        assert!(
            self.first_lost().is_none_or(|lost| lost > matched),
            "a lost entry is acknowledged"
        );
        self.commit_to(commit.min(matched));
        self.send(from, Body::Appended { matched }, DurabilityBarrier::Log);
    }

    /// Appends the entries that the log lacks, truncating any that conflict.
    fn append_new(&mut self, mut entries: Vec<Entry>) -> Result<(), CommittedEntryConflict> {
        let existing =
            entries.iter().take_while(|e| self.log.term_at(e.index) == Some(e.term)).count();
        let new = entries.split_off(existing);
        self.repair(entries);
        let Some(first) = new.first() else { return Ok(()) };
        if first.index <= self.commit {
            self.committed_conflict.get_or_insert(first.index);
            return Err(CommittedEntryConflict);
        }
        if first.index <= self.log.last_index() {
            assert!(!self.is_leader(), "a leader never truncates its log");
            sometimes!(LogTruncated);
            sometimes!(self.log.membership_index() >= first.index, MembershipTruncated);
            self.log.truncate(first.index);
            self.outbox.truncated(first.index);
            self.durable_index = self.durable_index.min(first.index.previous());
            self.fetches.log_changed();
        }
        for entry in &new {
            self.push(entry.clone());
        }
        let log = self.settings.log;
        self.outbox.write_log(StorageOp::Append { log, entries: new });
        Ok(())
    }

    fn push(&mut self, entry: Entry) {
        self.appended_bytes += size_of_entry(&entry) as u64;
        self.log.push(entry);
    }

    pub(super) fn commit_to(&mut self, index: Index) {
        assert!(index <= self.log.last_index(), "the commit index must be within the log");
        self.commit = self.commit.max(index);
        self.log.evict_lost(self.commit);
    }

    pub(super) fn on_install(&mut self, from: NodeId, snapshot: Snapshot) {
        if snapshot.index <= self.commit {
            let matched = self.commit;
            self.send(from, Body::Appended { matched }, DurabilityBarrier::Log);
            return;
        }
        let matched = snapshot.index;
        if self.log.term_at(snapshot.index) == Some(snapshot.term) {
            // The log already has the snapshot's entries; only the commit index was behind.
            self.commit_to(snapshot.index);
        } else if self.settings.snapshot_data == SnapshotData::External {
            sometimes!(SnapshotRequired);
            self.snapshot_needed = Some(snapshot.index);
            return;
        } else {
            self.reset_to_snapshot(snapshot);
        }
        self.send(from, Body::Appended { matched }, DurabilityBarrier::Log);
    }

    /// Discards all entries and restarts the log at `snapshot`.
    pub(super) fn reset_to_snapshot(&mut self, snapshot: Snapshot) {
        assert!(!self.is_leader(), "a leader never discards its log");
        self.log.reset(snapshot.clone());
        self.outbox.truncated(snapshot.index.next());
        self.durable_index = snapshot.index;
        self.fetches.log_changed();
        self.commit = snapshot.index;
        self.applied = snapshot.index;
        self.restored = Some(snapshot.clone());
        let log = self.settings.log;
        self.outbox.write_log(StorageOp::Snapshot { log, snapshot, reset: true });
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        // The leader caps `commit` at this node's match index.
        self.commit_to(commit.min(self.log.last_index()));
        self.send(from, Body::HeartbeatReply { round }, DurabilityBarrier::HardState);
    }

    pub(super) fn on_appended(&mut self, now: Time, from: NodeId, matched: Index) {
        let last = self.log.last_index();
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        if matched > last {
            return;
        }
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        progress.mark_active(now);
        progress.on_appended(now, matched);
        progress.update_catch_up(now, self.commit);
        self.advance_commit(now);
        self.continue_transfer();
        self.send_entries(now, from, false);
    }

    pub(super) fn on_append_refused(
        &mut self,
        now: Time,
        from: NodeId,
        prev_index: Index,
        hint_index: Index,
        hint_term: Term,
    ) {
        let (hint, _) = self.log.find_possible_match(hint_index, hint_term);
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        progress.mark_active(now);
        if progress.on_rejected(prev_index, hint) {
            self.send_entries(now, from, true);
        }
    }

    pub(super) fn on_heartbeat_reply(&mut self, now: Time, from: NodeId, round: u64) {
        let (last, heartbeat) = (self.log.last_index(), self.settings.heartbeat);
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(progress) = leading.progress.get_mut(&from) else { return };
        progress.mark_active(now);
        // A round that has not begun confirms nothing.
        let mut began = None;
        if round <= leading.round {
            progress.round = progress.round.max(round);
            began = leading.lease.start_of(round);
        }
        progress.on_heartbeat_reply(now, heartbeat);
        let behind = progress.matched < last;
        // Probe even if there is no entry to send: only a rejection reveals that a snapshot was
        // lost. A member that has the whole log leaves this state only by acknowledging one.
        let probing = matches!(progress.state, ProgressState::Probe { .. });
        began.into_iter().for_each(|began| self.extend_lease(from, began));
        self.serve_reads();
        if behind || probing {
            self.send_entries(now, from, probing);
        }
    }

    /// Sends `to` the entries that it lacks, up to the in-flight limit. With `even_empty`, sends
    /// the commit index even if there are no entries.
    pub(super) fn send_entries(&mut self, now: Time, to: NodeId, mut even_empty: bool) {
        loop {
            let (commit, last) = (self.commit, self.log.last_index());
            let limits = self.settings.limits;
            let RoleState::Leader(leading) = &mut self.role_state else { return };
            let Some(progress) = leading.progress.get_mut(&to) else { return };
            let prev_index = progress.next.previous();
            let can_send = match progress.state {
                ProgressState::Probe { sent } => sent.is_none(),
                ProgressState::Replicate => progress.in_flight < limits.in_flight_max,
                ProgressState::Read { .. } | ProgressState::Install { .. } => false,
            };
            if !can_send || (progress.next > last && !even_empty) {
                return;
            }
            let slice =
                self.log.slice(progress.next, limits.append_count_max, limits.append_bytes_max);
            let lost = slice.is_none() && self.fetches.is_unreadable(progress.next);
            let prev_term = if lost { None } else { self.log.term_at(prev_index) };
            let Some(prev_term) = prev_term else {
                self.send_snapshot(now, to);
                return;
            };
            let entries = match (slice, progress.state) {
                (Some(entries), _) => entries,
                (None, ProgressState::Replicate) => {
                    self.read_for(to);
                    return;
                }
                // A probe needs no entries.
                (None, _) => Vec::new(),
            };
            let more = match &mut progress.state {
                ProgressState::Probe { sent } => {
                    *sent = Some(now);
                    false
                }
                ProgressState::Replicate => {
                    progress.on_send(now, entries.len(), limits.in_flight_max);
                    progress.next <= last
                }
                ProgressState::Read { .. } | ProgressState::Install { .. } => false,
            };
            let body = Body::Append { prev_index, prev_term, entries, commit };
            self.send(to, body, DurabilityBarrier::NoWait);
            even_empty = false;
            if !more {
                return;
            }
        }
    }

    fn send_snapshot(&mut self, now: Time, to: NodeId) {
        if !self.counts_as_active(now, to) {
            return;
        }
        let snapshot = Box::new(self.snapshot_to_send());
        let until = snapshot.index;
        if let RoleState::Leader(leading) = &mut self.role_state
            && let Some(progress) = leading.progress.get_mut(&to)
        {
            progress.state = ProgressState::Install { until };
            progress.next = until.next();
        }
        self.send(to, Body::Install { snapshot }, DurabilityBarrier::NoWait);
    }

    pub(super) fn tick_leader(&mut self, now: Time) {
        self.shorten_lease_wait(now, None);
        let beat = self.next_heartbeat(now);
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        if now >= leading.heartbeat {
            leading.heartbeat = beat;
            self.send_heartbeats(now);
        }
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        leading.unsent |= leading.notify_commit_at.is_some_and(|at| now >= at);
        if leading.transfer.is_some_and(|transfer| now >= transfer.deadline) {
            sometimes!(TransferTimedOut);
            leading.transfer = None;
        }
        if now < leading.check_quorum {
            return;
        }
        leading.check_quorum = beat;

        if self.check_quorum(now) {
            self.continue_change(now);
        }
    }

    /// Makes a leader step down if no quorum has answered it in time. Returns whether it still
    /// leads.
    pub fn check_quorum(&mut self, now: Time) -> bool {
        if self.is_leader() && !self.quorum_met(|node| self.counts_as_active(now, node)) {
            sometimes!(LeaderWithoutQuorum);
            self.step_down(now);
        }
        self.is_leader()
    }

    /// The next heartbeat time. Shard logs align theirs, so that a node sends one packet per peer
    /// for all of them.
    fn next_heartbeat(&self, now: Time) -> Time {
        match self.settings.snapshot_data {
            SnapshotData::External => now.after_multiple(self.settings.heartbeat),
            SnapshotData::Inline => now + self.settings.heartbeat,
        }
    }

    pub(super) fn send_heartbeats(&mut self, now: Time) {
        let (commit, has_locks) = (self.commit, self.has_locks());
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        leading.round += 1;
        let round = leading.round;
        leading.lease.begin_round(round, now);
        let members: Vec<(NodeId, Index)> =
            leading.progress.iter().map(|(m, p)| (*m, p.matched)).collect();
        for (member, matched) in members {
            let body = Body::Heartbeat { commit: commit.min(matched), round, has_locks };
            self.send(member, body, DurabilityBarrier::NoWait);
        }
    }

    /// Whether this leader is holding back its commit index, so that the next entry can carry it.
    #[must_use]
    pub fn has_unannounced_commit(&self) -> bool {
        matches!(&self.role_state, RoleState::Leader(leading) if leading.notify_commit_at.is_some())
    }

    /// Sends such a commit index with the next flush, because reads at a follower wait for it.
    pub fn announce_commit(&mut self) {
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.unsent |= leading.notify_commit_at.is_some();
        }
    }

    /// Holds such a commit index back `until` then, because the caller expects to propose another
    /// entry.
    pub fn postpone_commit_announcement(&mut self, until: Time) {
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.notify_commit_at = leading.notify_commit_at.map(|at| at.max(until));
        }
    }

    /// Commits the highest index stored on a quorum, if that entry is from the current term (Raft
    /// paper, section 5.4.2), and no earlier leader may still have a lease.
    pub(super) fn advance_commit(&mut self, now: Time) {
        let me = self.settings.node;
        let RoleState::Leader(leading) = &self.role_state else { return };
        if leading.lease.has_rivals() {
            return;
        }
        let match_index = |node: NodeId| {
            if node == me {
                return leading.durable;
            }
            leading.progress.get(&node).map_or(Index::ZERO, |p| p.matched)
        };
        let quorum = self.quorum();
        // Fast path: usually no quorum is past the commit index, which takes only one pass to
        // check.
        if !quorum.is_met(|node| match_index(node) > self.commit) {
            return;
        }
        let index = quorum.index(match_index);
        let own_term = self.log.term_at(index) == Some(self.term);
        sometimes!(index > self.commit && !own_term, EarlierTermOnQuorum);
        if index <= self.commit || !own_term {
            return;
        }
        self.commit_to(index);
        self.serve_reads();
        let external = self.settings.snapshot_data == SnapshotData::External;
        if let RoleState::Leader(leading) = &mut self.role_state {
            if external {
                leading.notify_commit_at.get_or_insert(now + COMMIT_NOTIFY_DELAY);
            } else {
                leading.unsent = true;
            }
        }
        self.continue_change(now);
    }
}
