//! Divides a port's connections among its clients.
//!
//! A connection is *anonymous* until it authenticates. When the port is full, anonymous connections
//! are closed to make room. Each user has a [share](is_within_share) of the port, so authenticated
//! connections leave room too.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_net::Source;
use quorate_node::budget::is_within_share;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// A connection has this long to authenticate before it may be closed for another.
const GRACE: Duration = Duration::from_secs(1);
/// How often a full port looks for a connection to close.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The connections of one port.
#[derive(Debug)]
pub(super) struct Slots {
    limit: u32,
    free: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    last_id: u64,
    sources: HashMap<Source, SourceState>,
    /// The number of authenticated connections.
    authenticated: u64,
    /// Their number for each user.
    users: HashMap<String, u64>,
    last_warning: Option<Instant>,
}

#[derive(Debug, Default)]
struct SourceState {
    open: u32,
    /// Oldest first, with the time of acceptance and the signal to close.
    anonymous: BTreeMap<u64, (Instant, watch::Sender<bool>)>,
}

impl Slots {
    pub(super) fn new(limit: u32) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(usize::try_from(limit).unwrap_or(usize::MAX)));
        Arc::new(Self { limit, free, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a slot. Returns `None` if `from` is a remote host with three quarters of them.
    pub(super) async fn acquire(self: &Arc<Self>, from: IpAddr) -> Option<Slot> {
        let host = Source::from(from);
        let open = self.state().sources.get(&host).map_or(0, |host| host.open);
        if open >= self.limit / 4 * 3 && !from.to_canonical().is_loopback() {
            return None;
        }
        let permit = loop {
            if let Ok(permit) = Arc::clone(&self.free).try_acquire_owned() {
                break permit;
            }
            self.evict(Instant::now());
            let freed =
                tokio::time::timeout(RETRY_INTERVAL, Arc::clone(&self.free).acquire_owned());
            if let Ok(permit) = freed.await {
                break permit.ok()?;
            }
        };
        let (evict, evicted) = watch::channel(false);
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        let entry = state.sources.entry(host).or_default();
        entry.open += 1;
        entry.anonymous.insert(id, (Instant::now(), evict));
        let (slots, is_authenticated, user) = (Arc::clone(self), false.into(), Mutex::default());
        Some(Slot { slots, id, host, evicted, is_authenticated, user, _permit: permit })
    }

    /// Closes the oldest anonymous connection of the host that has the most.
    fn evict(&self, now: Instant) {
        let mut state = self.state();
        let most = state.sources.iter_mut().max_by_key(|(_, host)| host.anonymous.len());
        let Some((source, host)) = most else { return };
        let oldest = host.anonymous.first_entry().filter(|it| now - it.get().0 >= GRACE);
        let Some((source, oldest)) = oldest.map(|oldest| (*source, oldest.remove())) else {
            return;
        };
        oldest.1.send_replace(true);
        if state.last_warning.is_none_or(|at| now - at >= WARNING_INTERVAL) {
            state.last_warning = Some(now);
            tracing::warn!(
                ?source,
                "a port is full; closing connections that have not authenticated"
            );
        }
    }

    /// Waits until all connections have ended.
    pub(super) async fn ended(&self) {
        let _ = self.free.acquire_many(self.limit).await;
    }
}

/// The place of one connection, which is free again once this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    id: u64,
    host: Source,
    evicted: watch::Receiver<bool>,
    is_authenticated: AtomicBool,
    user: Mutex<Option<String>>,
    _permit: OwnedSemaphorePermit,
}

impl Slot {
    /// Records that the connection has authenticated, as `user` if it counts against a share.
    /// Returns false if that share is used up. Only the first success counts.
    pub(crate) fn authenticate(&self, user: Option<&str>) -> bool {
        if self.is_authenticated.load(Ordering::Relaxed) {
            return true;
        }
        let mut state = self.slots.state();
        if let Some(user) = user {
            let held = state.users.get(user).map_or(1, |held| held + 1);
            if !is_within_share(held, state.authenticated + 1, self.slots.limit.into()) {
                return false;
            }
            state.users.insert(user.to_owned(), held);
            *self.user.lock().unwrap_or_else(PoisonError::into_inner) = Some(user.to_owned());
        }
        state.authenticated += 1;
        state.sources.entry(self.host).or_default().anonymous.remove(&self.id);
        self.is_authenticated.store(true, Ordering::Relaxed);
        true
    }

    /// Completes if the connection must be closed to make room for another.
    pub(crate) async fn evicted(&self) {
        if self.evicted.clone().wait_for(|is_evicted| *is_evicted).await.is_err() {
            std::future::pending().await
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state();
        state.authenticated -= u64::from(*self.is_authenticated.get_mut());
        if let Some(user) = self.user.get_mut().unwrap_or_else(PoisonError::into_inner).take()
            && let Some(held @ 2..) = state.users.remove(&user)
        {
            state.users.insert(user, held - 1);
        }
        let host = state.sources.entry(self.host).or_default();
        host.anonymous.remove(&self.id);
        host.open -= 1;
        if host.open == 0 {
            state.sources.remove(&self.host);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn acquire(slots: &Arc<Slots>, from: &str) -> Option<Slot> {
        slots.acquire(from.parse().unwrap()).now_or_never().flatten()
    }

    #[tokio::test]
    async fn remote_host_gets_three_quarters_of_the_slots() {
        let slots = Slots::new(4);
        for same_host in [["192.0.2.1", "::ffff:192.0.2.1"], ["2001:db8::1", "2001:db8::2"]] {
            let held = [0, 1, 0, 1].map(|n| acquire(&slots, same_host[n]));
            assert_eq!(held.iter().flatten().count(), 3);
            assert!(acquire(&slots, "2001:db8:0:1::1").is_some(), "a different /64 prefix");
        }
        assert!([(); 4].map(|()| acquire(&slots, "127.0.0.1")).iter().all(Option::is_some));
        assert!(slots.state().sources.is_empty());
    }

    #[tokio::test]
    async fn oldest_anonymous_connection_of_the_busiest_host_gives_way() {
        let slots = Slots::new(4);
        let held = ["192.0.2.1", "192.0.2.2", "192.0.2.2", "192.0.2.2"]
            .map(|from| acquire(&slots, from).unwrap());
        let evicted = || held.each_ref().map(|slot| slot.evicted().now_or_never().is_some());
        assert!(held[1].authenticate(Some("ada")));
        slots.evict(Instant::now() - GRACE);
        assert_eq!(evicted(), [false; 4]);
        slots.evict(Instant::now() + GRACE);
        assert_eq!(evicted(), [false, false, true, false]);
    }

    #[tokio::test]
    async fn user_leaves_slots_for_others() {
        let slots = Slots::new(16);
        let mut held: Vec<Slot> = (0..16).filter_map(|_| acquire(&slots, "127.0.0.1")).collect();
        assert_eq!(held.iter().filter(|slot| slot.authenticate(Some("ada"))).count(), 12);
        assert!(held[14].authenticate(Some("bob")) && held[15].authenticate(None));
        held.clear();
        assert!(slots.state().users.is_empty() && slots.state().authenticated == 0);
    }
}
