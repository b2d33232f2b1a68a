//! Advisory locks with which concurrent transactions queue instead of conflicting.
//!
//! A transaction that has seen rows *claims* what its result depends on, as far as that is known: the
//! rows that it has read or changed, and the query itself, which stands for the rows that it has not
//! found. Another transaction that wants to observe the same, or to commit a change to those rows, waits
//! until the first has ended. Transactions that change a row without looking at it never wait for each
//! other, so increments commit in one batch.
//!
//! An insert claims its row, or the [end](super::ends) of its table if the key is generated.
//!
//! Other writers respect only ends, and a wait may be cut short. That can only cause a conflict.

use std::collections::{BTreeMap, VecDeque};

use quorate_engine::Fingerprint;
use quorate_raft::ids::Index;
use quorate_sql::TransactionId;

/// Why a transaction wants keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// To keep others from changing them.
    Observe,
    /// To change them. Several transactions may do that at once.
    Commit,
}

/// Why a transaction cannot have its keys yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Blocked {
    /// It has been added to the waiters.
    Waiting,
    /// The holder waits for it, directly or not.
    Deadlock,
}

#[derive(Debug, Default)]
struct Entry {
    holder: Option<TransactionId>,
    /// The number of commits in flight that change the key.
    committers: u32,
    /// The last entry that was committed under the key, or that changed it.
    changed: Index,
}

impl Entry {
    fn is_unused(&self) -> bool {
        self.holder.is_none() && self.committers == 0
    }
}

/// The claims of a shard's transactions.
#[derive(Debug, Default)]
pub(super) struct Claims {
    entries: BTreeMap<Fingerprint, Entry>,
    held: BTreeMap<TransactionId, Vec<(Fingerprint, Purpose)>>,
    /// The changes that unused entries are kept for, oldest first.
    remembered: VecDeque<(Fingerprint, Index)>,
    /// In order of arrival, each with the holder that it waits for. `None` stands for commits.
    waiters: Vec<(TransactionId, Option<TransactionId>)>,
    has_changed: bool,
}

impl Claims {
    /// Gives `id` all of `keys`, or none if an active transaction holds one. Returns the last index
    /// at which one of them has changed.
    pub(super) fn acquire(
        &mut self,
        id: TransactionId,
        keys: &[Fingerprint],
        purpose: Purpose,
        is_active: impl Fn(TransactionId) -> bool,
    ) -> Result<Index, Blocked> {
        let mut holders = keys.iter().filter_map(|key| self.entries.get(key)?.holder);
        if let Some(holder) = holders.find(|holder| *holder != id && is_active(*holder)) {
            return Err(self.wait(id, Some(holder)));
        }
        let (mut changed, mut has_committers) = (Index::ZERO, false);
        let held = self.held.entry(id).or_default();
        for key in keys {
            let entry = self.entries.entry(*key).or_default();
            changed = changed.max(entry.changed);
            has_committers |= entry.committers > 0;
            match purpose {
                Purpose::Observe if entry.holder.replace(id) == Some(id) => continue,
                Purpose::Observe => {}
                Purpose::Commit => entry.committers += 1,
            }
            held.push((*key, purpose));
        }
        // It holds the keys already, so that no further commit can overtake it.
        if has_committers && purpose == Purpose::Observe {
            return Err(self.wait(id, None));
        }
        Ok(changed)
    }

    fn wait(&mut self, id: TransactionId, holder: Option<TransactionId>) -> Blocked {
        if holder.is_some_and(|holder| self.depends_on(holder, id)) {
            return Blocked::Deadlock;
        }
        match self.waiters.iter_mut().find(|(waiter, _)| *waiter == id) {
            Some((_, awaited)) => *awaited = holder,
            None => self.waiters.push((id, holder)),
        }
        Blocked::Waiting
    }

    /// Whether `id` is `other` or waits for it, directly or not.
    pub(super) fn depends_on(&self, id: TransactionId, other: TransactionId) -> bool {
        let awaited = std::iter::successors(Some(id), |id| self.awaited_by(*id));
        awaited.take(self.waiters.len() + 1).any(|id| id == other)
    }

    /// The number of keys that `id` holds.
    pub(super) fn count(&self, id: TransactionId) -> usize {
        self.held.get(&id).map_or(0, Vec::len)
    }

    /// The holder that `id` waits for.
    pub(super) fn awaited_by(&self, id: TransactionId) -> Option<TransactionId> {
        self.waiters.iter().find(|(waiter, _)| *waiter == id)?.1
    }

    /// Whether `id` holds the keys that it has asked for, and waits for the commits that change
    /// them.
    pub(super) fn awaits_only_commits(&self, id: TransactionId) -> bool {
        self.waiters.contains(&(id, None))
    }

    /// Lets the next waiter have the keys that `id` observes, whose commit is now certain to come
    /// first. They count as changes of that commit from here on.
    pub(super) fn pass_on(&mut self, id: TransactionId) {
        for (key, purpose) in self.held.get_mut(&id).into_iter().flatten() {
            if std::mem::replace(purpose, Purpose::Commit) == Purpose::Observe {
                let entry = self.entries.entry(*key).or_default();
                entry.holder.take_if(|holder| *holder == id);
                entry.committers += 1;
            }
        }
        for (_, awaited) in &mut self.waiters {
            self.has_changed |= awaited.take_if(|holder| *holder == id).is_some();
        }
    }

    pub(super) fn stop_waiting(&mut self, id: TransactionId) {
        self.waiters.retain(|(waiter, _)| *waiter != id);
    }

    /// Releases everything that `id` holds. `changed` is the entry in which it commits, if it does.
    /// That is remembered for up to `remembered_max` keys.
    pub(super) fn release(
        &mut self,
        id: TransactionId,
        changed: Option<Index>,
        remembered_max: usize,
    ) {
        for (key, purpose) in self.held.remove(&id).unwrap_or_default() {
            self.has_changed |= !self.waiters.is_empty();
            let entry = self.entries.entry(key).or_default();
            match purpose {
                Purpose::Observe => _ = entry.holder.take_if(|holder| *holder == id),
                Purpose::Commit => entry.committers -= 1,
            }
            if let Some(index) = changed.filter(|index| *index > entry.changed) {
                entry.changed = index;
                self.remembered.push_back((key, index));
            } else if entry.is_unused() && entry.changed == Index::ZERO {
                self.entries.remove(&key);
            }
        }
        while self.remembered.len() > remembered_max
            && let Some((key, index)) = self.remembered.pop_front()
        {
            let Some(entry) = self.entries.get_mut(&key).filter(|it| it.changed == index) else {
                continue;
            };
            entry.changed = Index::ZERO;
            if entry.is_unused() {
                self.entries.remove(&key);
            }
        }
    }

    pub(super) fn waiters(&self) -> usize {
        self.waiters.len()
    }

    /// Whether a waiter may be able to continue.
    pub(super) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// The waiters whose obstacle may be gone, oldest first.
    pub(super) fn take_waiters_to_retry(&mut self) -> Vec<TransactionId> {
        if !std::mem::take(&mut self.has_changed) {
            return Vec::new();
        }
        let is_gone = |holder: &TransactionId| !self.held.contains_key(holder);
        let unblocked =
            self.waiters.iter().filter(|(_, holder)| holder.as_ref().is_none_or(is_gone));
        unblocked.map(|(waiter, _)| *waiter).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Blocked::{Deadlock, Waiting};
    use super::Purpose::{Commit, Observe};
    use super::*;
    use quorate_raft::ids::{ClusterId, DatabaseId, LogId};
    use quorate_sql::{Home, Position, ShardId, UserId};

    fn id(number: u64) -> TransactionId {
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        TransactionId {
            shard,
            home: Home::Owner(Position::ZERO),
            number,
            user: UserId::ADMIN_TOKEN,
        }
    }

    fn acquire(
        claims: &mut Claims,
        number: u64,
        key: u8,
        purpose: Purpose,
    ) -> Result<u64, Blocked> {
        claims.acquire(id(number), &[Fingerprint::of(key)], purpose, |_| true).map(|index| index.0)
    }

    #[test]
    fn commits_share_a_key_and_an_observer_waits_for_them_without_being_overtaken() {
        let claims = &mut Claims::default();
        assert_eq!([acquire(claims, 1, 0, Commit), acquire(claims, 2, 0, Commit)], [Ok(0); 2]);
        assert_eq!(acquire(claims, 3, 0, Observe), Err(Waiting));
        assert_eq!(acquire(claims, 4, 0, Commit), Err(Waiting));
        [1, 2].into_iter().for_each(|number| claims.release(id(number), Some(Index(7)), 9));
        assert_eq!(claims.take_waiters_to_retry(), [id(3)]);
        assert_eq!(acquire(claims, 3, 0, Observe), Ok(7));
        claims.stop_waiting(id(3));
        claims.release(id(3), None, 9);
        assert_eq!(claims.take_waiters_to_retry(), [id(4)]);
    }

    #[test]
    fn wait_that_would_close_a_cycle_is_refused() {
        let claims = &mut Claims::default();
        (0..3).for_each(|key| assert_eq!(acquire(claims, key.into(), key, Observe), Ok(0)));
        assert_eq!(
            [acquire(claims, 0, 1, Observe), acquire(claims, 1, 2, Commit)],
            [Err(Waiting); 2]
        );
        assert_eq!(acquire(claims, 2, 0, Observe), Err(Deadlock));
    }

    #[test]
    fn only_the_latest_changes_are_remembered() {
        let claims = &mut Claims::default();
        for key in 0..100 {
            acquire(claims, 1, key, Observe).unwrap();
            claims.release(id(1), (key % 2 == 0).then_some(Index(u64::from(key) + 1)), 10);
        }
        assert_eq!((claims.entries.len(), claims.held.len()), (10, 0));
        assert_eq!(
            [acquire(claims, 1, 0, Observe), acquire(claims, 1, 98, Observe)],
            [Ok(0), Ok(99)]
        );
    }
}
