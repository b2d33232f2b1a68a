//! Divides the subscriptions to `/events` among the users.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_node::budget::is_within_share;

/// The number of open subscriptions of each user. `None` stands for the clients without a share: the
/// admin token, and local ones while there are no users.
#[derive(Debug)]
pub(crate) struct Subscribers {
    limit: u64,
    counts: Mutex<BTreeMap<Option<String>, u64>>,
}

/// One subscription, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Subscription {
    all: Arc<Subscribers>,
    user: Option<String>,
}

impl Subscribers {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: limit as u64, counts: Mutex::default() })
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<Option<String>, u64>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if the limit or the [share](is_within_share) of `user` is used up.
    pub(crate) fn admit(self: &Arc<Self>, user: Option<&str>) -> Option<Subscription> {
        let (user, mut counts) = (user.map(str::to_owned), self.counts());
        let own = counts.get(&user).map_or(1, |count| count + 1);
        let held = if user.is_some() { own } else { 0 };
        is_within_share(held, counts.values().sum::<u64>() + 1, self.limit).then(|| {
            counts.insert(user.clone(), own);
            Subscription { all: Arc::clone(self), user }
        })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut counts = self.all.counts();
        if let Some(count @ 2..) = counts.remove(&self.user) {
            counts.insert(self.user.take(), count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_subscriptions_for_the_next() {
        let subscribers = Subscribers::new(64);
        let take_all = |user| Vec::from_iter(std::iter::from_fn(|| subscribers.admit(user)));
        let held = [Some("a"), Some("b"), None].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [48, 12, 4]);
        drop(held);
        assert!(subscribers.counts().is_empty());
    }
}
