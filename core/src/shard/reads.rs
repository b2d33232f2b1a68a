//! Local and linearizable reads. Linearizable reads use Raft's ReadIndex protocol.

use std::collections::{BTreeMap, VecDeque};

use super::snapshots::Snapshots;
use super::writer::Batch;
use super::{
    CallKind, Consistency, CopyState, Read, Reply, RequestId, Shard, ShardError, SnapshotAccess,
};
use crate::engine::{Fault as EngineFault, Outcome, Position};
use crate::faults::{self, Fault};
use crate::ids::Index;
use crate::snapshot_read::SnapshotKey;
use crate::time::Time;

/// A request that waits for a quorum to confirm this replica's leadership.
#[derive(Debug)]
enum Asking {
    Read(Read),
    /// A batch that changed nothing. It needs no entry, only proof that it saw the latest state.
    Batch(Batch),
}

/// Reads in progress.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Waiting for the next ReadIndex round.
    asking: Vec<Asking>,
    /// The ReadIndex round in flight: its token and its requests.
    asked: Option<(u64, Vec<Asking>)>,
    tokens: u64,
    /// Reads that wait for the copy to apply an index.
    waiting: BTreeMap<(Index, RequestId), Read>,
    /// Queries submitted to the engine, in execution order, with the minimum index each must see.
    running: VecDeque<(RequestId, Index)>,
    /// The first corruption that a read found in the live copy, and when. Writes may never touch
    /// the affected pages.
    damage: Option<(Time, EngineFault)>,
    snapshots: Snapshots,
}

impl Reads {
    pub(super) fn any(&self) -> bool {
        !self.asking.is_empty() || self.asked.is_some() || !self.waiting.is_empty()
    }

    /// Removes and returns the reads that wait for the copy.
    pub(super) fn take_waiting(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.waiting).into_keys().map(|(_, id)| id).collect()
    }

    /// When the next snapshot expires.
    pub(super) fn next_expiry(&self) -> Option<Time> {
        self.snapshots.next_expiry()
    }

    fn count(&self) -> usize {
        let asked = self.asked.as_ref().map_or(0, |(_, list)| list.len());
        self.asking.len() + asked + self.waiting.len()
    }
}

impl Shard {
    /// Runs a read-only transaction. See [`Shard::next_reply`] for the reply.
    pub fn read(&mut self, now: Time, read: Read) {
        self.now = now;
        let linearizable = !read.consistency.any_copy_will_do();
        if let Some(SnapshotAccess::Existing(key)) = read.snapshot {
            self.read_snapshot(key, read);
        } else if linearizable && !self.raft.is_leader() {
            let error = self.not_owner();
            self.fail(read.id, error);
        } else if !linearizable && !self.terms.online {
            let reason = "the local copy is not online yet".to_owned();
            self.fail(read.id, ShardError::Unavailable(reason));
        } else if self.reads.count() >= self.limits.queue_max {
            self.fail(read.id, ShardError::Busy);
        } else {
            match read.consistency {
                // Unresolved consistency levels get the strongest guarantee.
                Consistency::Linearizable
                | Consistency::Holding(_)
                | Consistency::AsConfigured
                | Consistency::Since(_) => {
                    self.reads.asking.push(Asking::Read(read));
                }
                Consistency::Local => self.wait_for(self.follow.told, read),
                // A read with a token must be at least as fresh as one without.
                Consistency::AtLeast(position) => {
                    self.wait_for(position.index.max(self.follow.told), read);
                }
            }
        }
        self.drive();
    }

    /// Queues a read of an open snapshot, which does not have to wait for any log entry.
    fn read_snapshot(&mut self, key: SnapshotKey, read: Read) {
        self.expire_snapshots();
        match self.reads.snapshots.touch(self.now, key) {
            Err(error) => self.fail(read.id, error),
            Ok(_) if self.reads.count() >= self.limits.queue_max => {
                self.fail(read.id, ShardError::Busy);
            }
            Ok(_) => self.wait_for(Index::ZERO, read),
        }
    }

    /// Releases a snapshot. Succeeds even if it no longer exists.
    pub fn close_snapshot(&mut self, now: Time, id: RequestId, key: SnapshotKey) {
        self.now = now;
        self.reads.snapshots.close(key);
        self.reply(id, Reply::Done { at: Position::default(), rows: Vec::new() });
        self.drive();
    }

    /// The number of open read snapshots.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.reads.snapshots.count()
    }

    pub(super) fn expire_snapshots(&mut self) {
        for key in self.reads.snapshots.expire(self.now, self.copy == CopyState::Open) {
            self.call(CallKind::CloseSnapshot(key));
        }
    }

    /// Whether the engine is currently running this read, as opposed to an earlier one.
    #[must_use]
    pub fn is_reading(&self, id: RequestId) -> bool {
        self.reads.running.front().is_some_and(|(first, _)| *first == id)
    }

    fn wait_for(&mut self, index: Index, read: Read) {
        self.reads.waiting.insert((index, read.id), read);
    }

    /// Queues a batch without changes. It is answered once a quorum confirms that this replica was
    /// still the leader when the batch ran.
    pub(super) fn confirm(&mut self, batch: Batch) {
        self.reads.asking.push(Asking::Batch(batch));
    }

    pub(super) fn serve_reads(&mut self) {
        self.take_confirmed();
        if self.reads.asked.is_none() && !self.reads.asking.is_empty() {
            self.reads.tokens += 1;
            let token = self.reads.tokens;
            if faults::active(Fault::ReadIndexSkipped) {
                return self.trust_itself();
            }
            // Fails until the leader has committed an entry in its term; retried on the next call.
            if self.raft.read(token).is_ok() {
                self.reads.asked = Some((token, std::mem::take(&mut self.reads.asking)));
                // A single voter confirms its own leadership immediately.
                self.take_confirmed();
            }
        }
        self.run_reads();
    }

    /// Injected fault: serves reads without confirming leadership.
    fn trust_itself(&mut self) {
        let commit = self.raft.commit();
        for asking in std::mem::take(&mut self.reads.asking) {
            match asking {
                Asking::Read(read) => self.wait_for(commit, read),
                Asking::Batch(batch) => self.acknowledge(batch.at, batch.runs),
            }
        }
        self.run_reads();
    }

    /// Advances the requests whose ReadIndex round has completed.
    fn take_confirmed(&mut self) {
        while let Some((token, index)) = self.raft.take_read() {
            let Some((_, confirmed)) = self.reads.asked.take_if(|(asked, _)| *asked == token)
            else {
                continue;
            };
            for asking in confirmed {
                match asking {
                    // Leadership is confirmed, so this log contains every committed entry.
                    Asking::Read(read) => match read.consistency {
                        Consistency::Holding(at) if !self.may_hold(at) => {
                            self.fail_stale(&read, at)
                        }
                        // The token's entry may be uncommitted: it came from an owner that does not
                        // wait for the commit, or from another history whose position happens to
                        // match.
                        Consistency::Holding(at) => self.wait_for(index.max(at.index), read),
                        _ => self.wait_for(index, read),
                    },
                    Asking::Batch(batch) => self.acknowledge(batch.at, batch.runs),
                }
            }
        }
    }

    fn run_reads(&mut self) {
        while self.copy == CopyState::Open && self.reads.running.len() < self.limits.queries_max {
            let applied = self.follow.applied;
            let first = self.reads.waiting.first_entry().filter(|e| e.key().0 <= applied);
            let Some(read) = first.map(|entry| entry.remove()) else { return };
            // The copy may be ahead of the log, so only a conflicting entry proves the token stale.
            if let Consistency::AtLeast(at) | Consistency::Holding(at) = read.consistency
                && self.term_of(at.index).is_some_and(|term| term != at.term)
            {
                self.fail_stale(&read, at);
                continue;
            }
            self.start_query(read);
        }
    }

    fn start_query(&mut self, Read { id, transaction, snapshot, .. }: Read) {
        let key = snapshot.map(|access| self.reads.snapshots.start_query(self.now, id, access));
        let call = match key {
            None => CallKind::Query(id, transaction),
            Some(Ok(key)) => CallKind::QuerySnapshot(id, key, transaction),
            Some(Err(error)) => return self.fail(id, error),
        };
        let at_least = match snapshot {
            Some(SnapshotAccess::Existing(_)) => Index::ZERO,
            Some(SnapshotAccess::Open(_)) | None => self.follow.position.index,
        };
        self.reads.running.push_back((id, at_least));
        self.call(call);
    }

    /// Whether the leader's log may contain the entry. Compacted entries are assumed to match.
    fn may_hold(&self, at: Position) -> bool {
        at.index < self.raft.snapshot().index || self.raft.term_at(at.index) == Some(at.term)
    }

    fn fail_stale(&mut self, read: &Read, at: Position) {
        self.fail(read.id, ShardError::TokenOfAnotherHistory { at });
    }

    /// Records that corruption was found in the live copy.
    pub fn note_damage(&mut self, fault: EngineFault) {
        self.reads.damage.get_or_insert((self.now, fault));
    }

    /// Forgets recorded corruption because the copy is being replaced.
    pub(super) fn forget_damage(&mut self) {
        self.reads.damage = None;
    }

    /// When corruption was first found in the copy, and the fault. The copy keeps serving its
    /// intact data. Call [`Shard::distrust`] once another server is known to have a healthy copy.
    #[must_use]
    pub fn damage(&self) -> Option<&(Time, EngineFault)> {
        self.reads.damage.as_ref().filter(|_| self.broken().is_none())
    }

    pub(super) fn on_queried(
        &mut self,
        id: RequestId,
        result: Result<(Position, Outcome), EngineFault>,
    ) {
        let place = self.reads.running.iter().position(|(running, _)| *running == id);
        let Some((_, index)) = place.and_then(|at| self.reads.running.remove(at)) else { return };
        let position = result.as_ref().ok().map(|(at, _)| *at);
        let reply = match result {
            // The copy was replaced before the query ran, and the new one has not caught up yet.
            Ok((at, _)) if at.index < index => {
                let reason =
                    format!("the copy was just replaced and has not applied entry {index} yet");
                Reply::Failed(ShardError::Unavailable(reason))
            }
            Ok((at, Ok(rows))) => Reply::Done { at, rows },
            Ok((_, Err(error))) => Reply::Failed(ShardError::Sql(error)),
            Err(fault) => Reply::Failed(ShardError::Unavailable(fault.to_string())),
        };
        let reply = self.reads.snapshots.finish_query(self.now, id, position, reply);
        self.reply(id, reply);
    }

    /// Fails all requests that wait for leadership confirmation.
    pub(super) fn send_away_asking(&mut self, error: &ShardError) {
        let asked = self.reads.asked.take().map(|(_, list)| list).unwrap_or_default();
        let asking = std::mem::take(&mut self.reads.asking);
        for asking in asked.into_iter().chain(asking) {
            match asking {
                Asking::Read(read) => self.fail(read.id, error.clone()),
                Asking::Batch(batch) => self.fail_all(&batch.runs, error),
            }
        }
    }

    pub(super) fn sweep_reads(&mut self) {
        let now = self.now;
        let mut late = Vec::new();
        let mut keep = |asking: &mut Asking| match asking {
            Asking::Read(read) => {
                if now >= read.deadline {
                    late.push(read.id);
                }
                now < read.deadline
            }
            Asking::Batch(batch) => {
                batch.runs.retain(|run| {
                    if now >= run.deadline {
                        late.push(run.id);
                    }
                    now < run.deadline
                });
                !batch.runs.is_empty()
            }
        };
        self.reads.asking.retain_mut(&mut keep);
        if let Some((_, asked)) = &mut self.reads.asked {
            asked.retain_mut(&mut keep);
        }
        self.reads.waiting.retain(|_, read| {
            if now >= read.deadline {
                late.push(read.id);
            }
            now < read.deadline
        });
        late.into_iter().for_each(|id| self.fail(id, ShardError::TimedOut));
    }
}
