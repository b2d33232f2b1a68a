//! The lock table: who holds which key, and the one queue of the requests that wait.
//!
//! Every hold is exclusive. Work that may share a key, like a batch, only *passes* it: it waits until the
//! key is free, and then joins the writer's queue, whose order protects it from later holders.

use std::collections::{BTreeMap, VecDeque};

use crate::api::ShardRequest;
use quorate_engine::Fingerprint;
use quorate_raft::time::Time;
use quorate_sql::{Grant, Op, TransactionId};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Key {
    /// The write lock. Its holder may write to any table, so it also excludes the holders of ends.
    Shard,
    /// The largest rowid of a table, on which a generated one depends.
    End(Fingerprint),
    /// A row, or a query, which stands for the rows that it has not found.
    Row(Fingerprint),
    /// The transaction with this number holds it while its commit has no log entry.
    Commit(u64),
}

/// A request to hold a key, or to wait until it is free.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Need {
    Take(Key),
    Pass(Key),
}

impl Need {
    fn key(self) -> Key {
        let (Self::Take(key) | Self::Pass(key)) = self;
        key
    }

    /// Whether it must follow all earlier writes, including those whose changes are not known.
    pub(super) fn needs_order(self) -> bool {
        matches!(self, Self::Take(Key::Shard | Key::End(_)))
    }

    fn excludes(self, other: Self) -> bool {
        self.key() == other.key()
            && (self, other) != (Self::Pass(self.key()), Self::Pass(self.key()))
    }
}

/// A request in the queue. It gets all that it needs at once.
#[derive(Debug)]
pub(super) struct Waiter {
    pub request: ShardRequest,
    pub needs: Vec<Need>,
    /// The transaction that holds one of those keys.
    pub blocker: Option<TransactionId>,
    /// Since when it has had that blocker.
    pub since: Time,
}

impl Waiter {
    /// The open transaction whose request this is.
    pub(super) fn transaction(&self) -> Option<TransactionId> {
        self.request.op.transaction()
    }

    /// Whether it takes or passes the write lock.
    pub(super) fn writes(&self) -> bool {
        self.needs.iter().any(|need| need.key() == Key::Shard)
    }
}

/// Whether the rest of the shard lets a waiter go on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Now,
    /// Not yet, and later writes must not pass it.
    InTurn,
    /// Not yet, and others may pass it.
    Aside,
}

/// Why a waiter leaves the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Exit {
    Granted,
    /// Its blocker waits for it, directly or not.
    Deadlock,
}

/// The keys of one transaction.
#[derive(Debug)]
struct Hold {
    keys: Vec<Key>,
    /// When it took the first.
    since: Time,
}

#[derive(Debug, Default)]
pub(super) struct Locks {
    holders: BTreeMap<Key, TransactionId>,
    holds: BTreeMap<TransactionId, Hold>,
    queue: VecDeque<Waiter>,
    /// Whether [`Self::next_exit`] has to look at the queue.
    is_unsettled: bool,
}

impl Locks {
    pub(super) fn holder(&self, key: Key) -> Option<TransactionId> {
        self.holders.get(&key).copied()
    }

    /// The transactions that hold the write lock or the end of a table.
    pub(super) fn writers(&self) -> impl Iterator<Item = TransactionId> {
        let ordered = self.holders.iter().take_while(|(key, _)| Need::Take(**key).needs_order());
        ordered.map(|(_, holder)| *holder)
    }

    pub(super) fn keys_of(&self, id: TransactionId) -> &[Key] {
        self.holds.get(&id).map_or(&[], |hold| &hold.keys)
    }

    pub(super) fn held_since(&self, id: TransactionId) -> Option<Time> {
        self.holds.get(&id).map(|hold| hold.since)
    }

    pub(super) fn waiters(&self) -> impl ExactSizeIterator<Item = &Waiter> {
        self.queue.iter()
    }

    /// Gives `id` the keys that it wants to take. They must be free.
    pub(super) fn grant(&mut self, now: Time, id: TransactionId, needs: &[Need]) {
        for need in needs {
            let Need::Take(key) = *need else { continue };
            match self.holders.insert(key, id) {
                Some(holder) => assert_eq!(holder, id, "{key:?} has one holder"),
                None => {
                    let hold =
                        self.holds.entry(id).or_insert(Hold { keys: Vec::new(), since: now });
                    hold.keys.push(key);
                }
            }
        }
    }

    /// Counts the time for which `id` has held its keys, and kept others waiting, from `now`.
    pub(super) fn restart_clocks(&mut self, now: Time, id: TransactionId) {
        self.holds.entry(id).and_modify(|hold| hold.since = now);
        self.queue.iter_mut().filter(|it| it.blocker == Some(id)).for_each(|it| it.since = now);
    }

    /// Frees all keys of `id`.
    pub(super) fn release(&mut self, id: TransactionId) {
        for key in self.holds.remove(&id).into_iter().flat_map(|hold| hold.keys) {
            self.holders.remove(&key);
            self.is_unsettled = true;
        }
    }

    /// Adds a request to the queue. Replays come first, in the order of their former grants.
    pub(super) fn enqueue(&mut self, now: Time, request: ShardRequest, needs: Vec<Need>) {
        let rank = |request: &ShardRequest| match &request.op {
            Op::Resume(resume) => (false, resume.grant.unwrap_or(Grant::LAST)),
            _ => (true, Grant::LAST),
        };
        // A client with a busy handler leaves the queue for each call of the handler. If it came back at
        // the end, it would never reach the head while others keep writing.
        let is_junior = |other: &&Waiter| {
            rank(&other.request) > rank(&request)
                || rank(&other.request) == rank(&request)
                    && request.transaction.waited_ms > 0
                    && other.request.waited(now) < request.waited(now)
        };
        let place = self.queue.len() - self.queue.iter().rev().take_while(is_junior).count();
        self.queue.insert(place, Waiter { request, needs, blocker: None, since: now });
        self.is_unsettled = true;
    }

    /// Removes the first waiter that `matches`.
    pub(super) fn withdraw(&mut self, matches: impl Fn(&Waiter) -> bool) -> Option<Waiter> {
        let waiter = self.queue.remove(self.queue.iter().position(matches)?);
        self.is_unsettled = true;
        waiter
    }

    /// Puts `request` in the place of the first waiter that `matches`. Returns the request that is
    /// then not in the queue.
    pub(super) fn replace(
        &mut self,
        request: ShardRequest,
        matches: impl Fn(&Waiter) -> bool,
    ) -> Result<ShardRequest, Box<ShardRequest>> {
        match self.queue.iter_mut().find(|waiter| matches(waiter)) {
            Some(waiter) => Ok(std::mem::replace(&mut waiter.request, request)),
            None => Err(Box::new(request)),
        }
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.is_unsettled && !self.queue.is_empty()
    }

    /// Removes the first waiter that can go on. The caller [grants](Self::grant) it its keys.
    pub(super) fn next_exit(
        &mut self,
        now: Time,
        admission: impl Fn(&Waiter) -> Admission,
    ) -> Option<(Waiter, Exit)> {
        // The needs for which earlier requests wait.
        let mut awaited = Vec::new();
        self.is_unsettled = false;
        for place in 0..self.queue.len() {
            let (waiter, before) = (&self.queue[place], awaited.len());
            let (id, admission) = (waiter.transaction(), admission(waiter));
            if admission == Admission::Aside {
                self.is_unsettled = true;
                continue;
            }
            let (mut blocker, mut is_blocked) = (None, false);
            for &need in &waiter.needs {
                let holder = self.holder_against(need, id);
                let is_behind = || awaited[..before].iter().any(|it| need.excludes(*it));
                if holder.is_some() || is_behind() && !id.is_some_and(|id| self.has_priority(id)) {
                    (blocker, is_blocked) = (blocker.or(holder), true);
                    awaited.extend((!awaited.contains(&need)).then_some(need));
                }
            }
            let is_new = std::mem::replace(&mut self.queue[place].blocker, blocker) != blocker;
            let exit = match (id, blocker) {
                (Some(id), Some(holder)) if is_new && self.waits_for(holder, id) => Exit::Deadlock,
                (_, Some(holder)) if is_new => {
                    self.queue[place].since = now;
                    // That may have given a request before this one priority.
                    self.is_unsettled |= self.waiter_of(holder).is_some();
                    continue;
                }
                _ if is_blocked => continue,
                _ if admission == Admission::InTurn => {
                    awaited.push(Need::Take(Key::Shard));
                    self.is_unsettled = true;
                    continue;
                }
                _ => Exit::Granted,
            };
            self.is_unsettled = true;
            return self.queue.remove(place).map(|waiter| (waiter, exit));
        }
        None
    }

    /// Whether `id` can have what it needs without waiting for anyone.
    pub(super) fn are_free(&self, id: Option<TransactionId>, needs: &[Need]) -> bool {
        let is_awaited = |need: Need| {
            self.queue.iter().flat_map(|waiter| &waiter.needs).any(|it| need.excludes(*it))
        };
        needs.iter().all(|need| self.holder_against(*need, id).is_none() && !is_awaited(*need))
    }

    /// A transaction other than `id` that keeps it from having `need`.
    pub(super) fn holder_against(
        &self,
        need: Need,
        id: Option<TransactionId>,
    ) -> Option<TransactionId> {
        match need {
            Need::Take(Key::Shard) => self.writers().find(|holder| Some(*holder) != id),
            _ => self.holder(need.key()).filter(|holder| Some(*holder) != id),
        }
    }

    /// Whether `id` may pass earlier waiters, because they may be waiting for it. The order of the queue
    /// can therefore close no cycle. Test: `request_for_the_lock_is_not_starved_and_closes_no_cycle`.
    fn has_priority(&self, id: TransactionId) -> bool {
        self.writers().any(|holder| holder == id)
            || self.holds.contains_key(&id) && self.queue.iter().any(|it| it.blocker == Some(id))
    }

    pub(super) fn waiter_of(&self, id: TransactionId) -> Option<&Waiter> {
        self.queue.iter().find(|waiter| waiter.transaction() == Some(id))
    }

    /// Whether `id` waits for `other`, directly or not.
    fn waits_for(&self, id: TransactionId, other: TransactionId) -> bool {
        // A blocker that has released its keys since the last pass no longer counts.
        let blocker = |id: &TransactionId| {
            self.waiter_of(*id)?.blocker.filter(|blocker| self.holds.contains_key(blocker))
        };
        std::iter::successors(blocker(&id), blocker).take(self.queue.len()).any(|it| it == other)
    }
}
