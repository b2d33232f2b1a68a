//! A compact mirror of a log on disk, cheap enough for the checks to consult at every event.

use std::sync::Arc;

use quorate_node::raft::{Entry, Membership, Payload};
use quorate_node::shard::{is_chunk, is_mark};
use quorate_node::{ClusterId, HardState, Index, LogId, Recovered, StorageOp, Term};

use crate::plan::hash::{mix, mix_bytes};

/// The term and payload hash of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntrySummary {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// Whether the entry carries content.
    pub has_content: bool,
    /// The hash of the payload.
    pub hash: u64,
}

impl EntrySummary {
    pub(crate) fn of(entry: &Entry) -> Self {
        let hash = match &entry.payload {
            Payload::Empty => 1,
            Payload::Data(bytes) => mix_bytes(2, bytes),
            Payload::Membership(membership) => hash_membership(membership),
        };
        Self { term: entry.term, has_content: has_content(entry), hash }
    }
}

/// Whether a shard log entry advances the position of the copies that apply it.
fn has_content(entry: &Entry) -> bool {
    match &entry.payload {
        Payload::Data(data) => !is_mark(data) && !is_chunk(data),
        Payload::Empty | Payload::Membership(_) => false,
    }
}

fn hash_membership(membership: &Membership) -> u64 {
    let mut hash = mix(3, membership.version.0);
    let voter_sets = std::iter::once(&membership.incoming).chain(membership.outgoing.as_ref());
    for voter_set in voter_sets {
        let tie_breaker = voter_set.tie_breaker.map_or(0, |id| id.0);
        let voters = voter_set.voters.iter().map(|id| id.0);
        for id in std::iter::once(tie_breaker).chain(voters) {
            hash = mix_bytes(hash, &id.to_le_bytes());
        }
        hash = mix(hash, voter_set.voters.len() as u64);
    }
    for id in &membership.learners {
        hash = mix_bytes(hash, &id.0.to_le_bytes());
    }
    hash
}

/// The destructive effects of a storage operation on a log.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct LogChange {
    /// The index from which existing entries were removed, if any were.
    pub truncated: Option<Index>,
    /// Whether a membership entry was removed.
    pub reverted: bool,
}

/// A compact mirror of a log. Unlike the real log, it keeps summaries of compacted entries so that
/// they can still be compared.
#[derive(Clone, Debug)]
pub struct ShadowLog {
    /// The log that this models.
    pub log: LogId,
    /// The term, vote and commit index.
    pub hard: HardState,
    /// The cluster the directory belongs to.
    pub cluster: Option<ClusterId>,
    /// The last index covered by the snapshot.
    pub base: Index,
    /// The term of the last entry covered by the snapshot.
    pub base_term: Term,
    /// The index of the first summarized entry.
    first: Index,
    summaries: Vec<EntrySummary>,
    /// Memberships of the snapshot and of the entries, oldest first.
    memberships: Vec<(Index, Arc<Membership>)>,
    /// The membership in force before the first change since [`ShadowLog::begin_event`].
    previous: Option<Option<Arc<Membership>>>,
    /// Whether entries and a hard state, respectively, are left over from an interrupted bootstrap.
    /// The node must replace both before it joins a cluster.
    leftover: (bool, bool),
    /// The log's base when the process started or last installed a snapshot. The node does not know
    /// the memberships of earlier entries.
    base_at_start: Index,
}

impl ShadowLog {
    /// A log without a snapshot or entries.
    pub fn empty(log: LogId, cluster: Option<ClusterId>) -> Self {
        Self {
            log,
            hard: HardState::default(),
            cluster,
            base: Index::ZERO,
            base_term: Term::ZERO,
            first: Index(1),
            summaries: Vec::new(),
            memberships: Vec::new(),
            previous: None,
            leftover: (false, false),
            base_at_start: Index::ZERO,
        }
    }

    /// Creates the mirror of `log` in a recovered state.
    pub fn of(recovered: &Recovered, log: LogId) -> Self {
        let mut shadow = Self::empty(log, recovered.identity.cluster);
        if let Some(log) = recovered.logs.get(&log) {
            shadow.hard = log.hard_state;
            if log.snapshot.index > Index::ZERO {
                shadow.install(log.snapshot.index, log.snapshot.term, &log.snapshot.membership);
            }
            for entry in &log.entries {
                shadow.push(entry);
            }
        }
        shadow.previous = None;
        shadow
    }

    /// The index at which the log ends.
    pub fn last_index(&self) -> Index {
        Index(self.first.0 + self.summaries.len() as u64 - 1)
    }

    /// The term at that index.
    pub fn last_term(&self) -> Term {
        self.summaries.last().map_or(self.base_term, |summary| summary.term)
    }

    /// The summary of the entry at `index`, even if it has been compacted.
    pub(crate) fn summary(&self, index: Index) -> Option<EntrySummary> {
        let offset = index.0.checked_sub(self.first.0)?;
        self.summaries.get(usize::try_from(offset).ok()?).copied()
    }

    /// The term of the entry at `index`. Index 0 has term 0.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.base {
            return Some(self.base_term);
        }
        self.summary(index).map(|summary| summary.term)
    }

    /// The last entry of a term before `term` that carries content.
    pub fn last_content_before(&self, term: Term) -> Option<Index> {
        let count = self.summaries.partition_point(|summary| summary.term < term);
        let offset = self.summaries[..count].iter().rposition(|summary| summary.has_content)?;
        Some(Index(self.first.0 + offset as u64))
    }

    /// Whether the log or its snapshot contains this entry.
    pub(crate) fn covers(&self, index: Index, term: Term) -> bool {
        match self.summary(index) {
            Some(summary) => summary.term == term,
            None => index <= self.base && self.base > Index::ZERO,
        }
    }

    /// The membership in force: the last in the log, committed or not.
    pub fn membership(&self) -> Option<&Arc<Membership>> {
        self.memberships.last().map(|(_, membership)| membership)
    }

    /// The membership that was in force at `index`.
    pub fn membership_at(&self, index: Index) -> Option<&Arc<Membership>> {
        self.memberships.iter().rev().find(|(at, _)| *at <= index).map(|(_, m)| m)
    }

    /// The first index for which a node that remembers `past_max` compacted memberships still knows
    /// the membership. For earlier entries it uses the membership at this index.
    pub fn remembered_from(&self, past_max: usize) -> Index {
        let compacted =
            self.memberships.iter().filter(|(at, _)| *at > self.base_at_start && *at <= self.base);
        let mut governing = self.membership_at(self.base_at_start);
        let mut changes = vec![self.base_at_start];
        for (at, membership) in compacted {
            if governing.is_none_or(|before| before != membership) {
                changes.push(*at);
                governing = Some(membership);
            }
        }
        changes.get(changes.len().saturating_sub(past_max)).copied().unwrap_or(self.base)
    }

    /// The membership that was in force when [`ShadowLog::begin_event`] was last called.
    pub(crate) fn previous_membership(&self) -> Option<&Arc<Membership>> {
        match &self.previous {
            Some(previous) => previous.as_ref(),
            None => self.membership(),
        }
    }

    /// Records that a process starts on this log.
    pub fn on_process_start(&mut self) {
        self.base_at_start = self.base;
        if self.cluster.is_none() {
            let entries = self.last_index() > Index::ZERO;
            self.leftover = (entries, self.hard != HardState::default());
        }
    }

    /// Whether state from an interrupted bootstrap remains.
    pub(crate) fn has_leftover(&self) -> bool {
        self.leftover != (false, false)
    }

    /// Starts a new event by forgetting the previous membership.
    pub(crate) fn begin_event(&mut self) {
        self.previous = None;
    }

    /// Applies one storage operation, and returns how it has changed the log.
    pub(crate) fn apply(&mut self, op: &StorageOp) -> LogChange {
        match op {
            StorageOp::Identity(identity) => self.cluster = identity.cluster,
            StorageOp::HardState { log, state } if *log == self.log => {
                self.hard = *state;
                self.leftover.1 = false;
            }
            StorageOp::Append { log, entries } if *log == self.log => {
                let Some(first) = entries.first() else { return LogChange::default() };
                let change = self.truncate(first.index);
                self.leftover.0 &= first.index > Index(1);
                for entry in entries {
                    self.push(entry);
                }
                return change;
            }
            StorageOp::Truncate { log, from } if *log == self.log => return self.truncate(*from),
            StorageOp::Snapshot { log, snapshot, reset } if *log == self.log => {
                let change = if *reset {
                    self.truncate(snapshot.index.next())
                } else {
                    LogChange::default()
                };
                self.install(snapshot.index, snapshot.term, &snapshot.membership);
                if *reset {
                    self.base_at_start = self.base;
                }
                return change;
            }
            StorageOp::DropLog { log } if *log == self.log => {
                *self = Self::empty(self.log, self.cluster);
            }
            _ => {}
        }
        LogChange::default()
    }

    fn push(&mut self, entry: &Entry) {
        if self.summaries.is_empty() {
            self.first = entry.index;
        }
        self.summaries.push(EntrySummary::of(entry));
        if let Payload::Membership(membership) = &entry.payload {
            self.keep_previous();
            self.memberships.push((entry.index, Arc::new(membership.clone())));
        }
    }

    fn truncate(&mut self, from: Index) -> LogChange {
        let mut change = LogChange::default();
        let keep = usize::try_from(from.0.saturating_sub(self.first.0)).unwrap_or(usize::MAX);
        if keep < self.summaries.len() {
            change.truncated = Some(from);
            self.summaries.truncate(keep);
        }
        if self.memberships.last().is_some_and(|(at, _)| *at >= from) {
            change.reverted = true;
            self.keep_previous();
            self.memberships.retain(|(at, _)| *at < from);
        }
        change
    }

    fn install(&mut self, index: Index, term: Term, membership: &Membership) {
        self.base = index;
        self.base_term = term;
        let agrees = self.summary(index).is_some_and(|summary| summary.term == term);
        if !agrees {
            // Entries up to the snapshot are from a divergent history. Drop them, leaving no gap
            // after the snapshot.
            let dropped = index.0.saturating_sub(self.first.0).saturating_add(1);
            let dropped = usize::try_from(dropped).unwrap_or(usize::MAX).min(self.summaries.len());
            self.summaries.drain(..dropped);
            self.first = index.next();
        }
        let known = self.membership_at(index).is_some_and(|existing| **existing == *membership);
        if !known {
            self.keep_previous();
            self.memberships.retain(|(at, _)| *at > index);
            self.memberships.insert(0, (index, Arc::new(membership.clone())));
        }
    }

    fn keep_previous(&mut self) {
        if self.previous.is_none() {
            self.previous = Some(self.membership().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::raft::Snapshot;
    use quorate_node::{ConfigVersion, NodeId};

    use super::*;

    const LOG: LogId = LogId::CONFIGURATION;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index: Index(index), term: Term(term), payload: Payload::Empty }
    }

    fn membership(node: u128) -> Membership {
        Membership::single_voter(NodeId(node), ConfigVersion(1))
    }

    fn snapshot(index: u64, term: u64, node: u128, reset: bool) -> StorageOp {
        let (index, term, membership) = (Index(index), Term(term), membership(node));
        let snapshot = Snapshot { index, term, membership, data: Default::default() };
        StorageOp::Snapshot { log: LOG, snapshot, reset }
    }

    fn fresh() -> ShadowLog {
        ShadowLog::of(&Recovered::fresh(NodeId(1)), LOG)
    }

    #[test]
    fn append_truncates_the_suffix_and_reverts_its_membership() {
        let mut log = fresh();
        let mut second = entry(2, 1);
        second.payload = Payload::Membership(membership(2));
        let mut first = entry(1, 1);
        first.payload = Payload::Membership(membership(1));
        log.apply(&StorageOp::Append { log: LOG, entries: vec![first, second, entry(3, 1)] });
        assert_eq!(log.last_index(), Index(3));
        log.begin_event();
        let change = log.apply(&StorageOp::Append { log: LOG, entries: vec![entry(2, 2)] });
        assert_eq!(change, LogChange { truncated: Some(Index(2)), reverted: true });
        assert_eq!((log.last_index(), log.last_term()), (Index(2), Term(2)));
        assert_eq!(**log.membership().expect("the first membership remains"), membership(1));
        assert_eq!(**log.previous_membership().expect("remembered"), membership(2));
    }

    #[test]
    fn compacted_entries_can_still_be_compared() {
        let mut log = fresh();
        log.apply(&StorageOp::Append { log: LOG, entries: (1..=5).map(|i| entry(i, 1)).collect() });
        log.apply(&snapshot(3, 1, 1, false));
        assert_eq!(log.last_index(), Index(5));
        assert!(log.covers(Index(2), Term(1)) && !log.covers(Index(2), Term(2)));
        assert!(log.covers(Index(5), Term(1)) && !log.covers(Index(6), Term(1)));
    }

    #[test]
    fn installed_snapshot_discards_divergent_entries() {
        let mut log = fresh();
        log.apply(&StorageOp::Append { log: LOG, entries: (1..=5).map(|i| entry(i, 1)).collect() });
        log.apply(&snapshot(7, 3, 2, true));
        assert_eq!((log.last_index(), log.last_term()), (Index(7), Term(3)));
        assert!(log.covers(Index(7), Term(3)) && log.covers(Index(4), Term(9)));
        log.apply(&StorageOp::Append { log: LOG, entries: vec![entry(8, 3)] });
        assert_eq!(log.term_at(Index(8)), Some(Term(3)));
    }

    #[test]
    fn node_remembers_the_last_sixteen_compacted_memberships() {
        let mut log = fresh();
        let changed = |i: u64| {
            let payload = Payload::Membership(membership(u128::from(i)));
            Entry { payload, ..entry(2 * i, 1) }
        };
        let entries = (1..=20).flat_map(|i| [entry(2 * i - 1, 1), changed(i)]).collect();
        log.apply(&StorageOp::Append { log: LOG, entries });
        let compact = |index, node| snapshot(index, 1, node, false);
        assert_eq!(log.remembered_from(16), Index::ZERO, "nothing is compacted");
        log.apply(&compact(31, 15));
        assert_eq!(
            log.remembered_from(16),
            Index::ZERO,
            "the initial membership and fifteen changes"
        );
        log.apply(&compact(35, 17));
        assert_eq!(log.remembered_from(16), Index(4));
        log.apply(&compact(40, 20));
        assert_eq!(log.remembered_from(16), Index(10));
        assert_eq!(log.remembered_from(0), Index(40));
        log.on_process_start();
        assert_eq!(
            log.remembered_from(16),
            Index(40),
            "a restarted process knows only the snapshot's membership"
        );
    }
}
