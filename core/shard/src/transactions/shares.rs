//! Divides the limits on open transactions among users, so that none can shut out the others.

use std::collections::BTreeMap;

use super::table::Transactions;
use quorate_capacity::budget::is_within_share;
use quorate_raft::time::Time;
use quorate_sql::{TransactionId, UserId};

/// The snapshots of a copy or of a node by user, each with the time since which it has been idle.
pub struct SnapshotShares(BTreeMap<UserId, Vec<(Time, TransactionId)>>);

impl SnapshotShares {
    /// The reason for ending the snapshot from [`Self::excess_for`].
    pub const EXCEEDED: &str = "its user had more than its share of the server's read snapshots";

    /// Ignores the transactions that may write.
    pub fn new(open: impl Iterator<Item = (Time, TransactionId)>) -> Self {
        let mut by_user = BTreeMap::<_, Vec<_>>::new();
        for (idle_since, id) in open.filter(|(_, id)| id.holder().is_some()) {
            by_user.entry(id.user).or_default().push((idle_since, id));
        }
        Self(by_user)
    }

    pub(super) fn held_by(&self, user: UserId) -> usize {
        self.0.get(&user).map_or(0, Vec::len)
    }

    /// The least recently used snapshot of the user that has the most, if giving its place to
    /// `user` evens out their shares.
    pub fn excess_for(&self, user: UserId) -> Option<TransactionId> {
        let largest = self.0.values().max_by_key(|share| share.len());
        let largest = largest.filter(|share| share.len() > self.held_by(user) + 1)?;
        largest.iter().min().map(|(_, id)| *id)
    }
}

impl Transactions {
    /// Whether `user` may begin another transaction that may write, given a limit of `max` for all.
    /// Unlike a snapshot, such a transaction is never ended to make room.
    pub(super) fn has_room_for(&self, user: UserId, max: usize) -> bool {
        let fits =
            |held: usize| is_within_share(held as u64, self.open.len() as u64 + 1, max as u64);
        let held = || match user {
            UserId::ADMIN_TOKEN => 0,
            _ => self.open.keys().filter(|id| id.user == user).count(),
        };
        // Counting is needless while one user could hold them all.
        fits(self.open.len()) || fits(held())
    }
}
