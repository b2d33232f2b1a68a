//! The proxy's pool of cluster clients, one per token.
//!
//! The cluster validates a token on connection and again on each use. A rejected client stays in
//! the pool briefly, so that repeated requests with a bad token do not each reach the cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_client::{Client, ConnectError, Options, ReadConsistency};
use quorate_node::client::Layout;
use tokio::sync::OnceCell;

use super::Remote;
use crate::auth::admin_token::has_admin_format;

/// Maximum number of clients. One with a request or an open transaction is never evicted, because
/// the commit needs its session. If all have one, a new token must wait.
pub(super) const CLIENTS_MAX: usize = 4096;
/// Maximum number of clients that have neither. At the limit, an unauthenticated one is evicted, or
/// else the least recently used. The evicted token's reads may then go back in time.
const UNUSED_MAX: usize = 256;
/// A client is dropped after this long without a request, even if a transaction was left open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a rejection by the cluster is cached.
const REJECTION_TTL: Duration = Duration::from_secs(2);
/// Interval between checks for idle clients.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// The hash of a token, or `None` for anonymous requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TokenKey(Option<[u8; 32]>);

impl TokenKey {
    pub(super) fn of(token: Option<&str>) -> Self {
        Self(token.map(|token| blake3::hash(token.as_bytes()).into()))
    }

    /// The hash, or zeros if there is no token.
    pub(crate) fn bytes(self) -> [u8; 32] {
        self.0.unwrap_or_default()
    }

    /// Whether there is no token.
    pub(super) fn is_anonymous(self) -> bool {
        self.0.is_none()
    }
}

/// Cluster clients by token.
pub(super) struct ClientPool {
    /// Options for new clients, except for the token.
    options: Options,
    slots: Mutex<BTreeMap<TokenKey, Slot>>,
    /// Lets a new client find the cluster when the servers in `options` are down.
    last_layout: Mutex<Arc<Layout>>,
}

struct Slot {
    /// Initialized on first use, which resolves the host names.
    client: Arc<OnceCell<Client>>,
    last_used: Instant,
    /// When the cluster's rejection was first observed.
    rejected_at: Option<Instant>,
}

impl ClientPool {
    pub(super) fn new(options: Options) -> Self {
        Self { options, slots: Mutex::default(), last_layout: Mutex::default() }
    }

    /// The seed servers, for messages.
    pub(super) fn servers(&self) -> String {
        let servers = self.options.servers.iter().map(|(host, port)| format!("{host}:{port}"));
        servers.collect::<Vec<_>>().join(", ")
    }

    /// The default read consistency.
    pub(super) fn default_consistency(&self) -> ReadConsistency {
        self.options.read_consistency
    }

    /// Returns the client for a token, creating it if needed. It may not be connected yet. `None`
    /// if the pool is full.
    ///
    /// # Errors
    /// No server's host name resolves, or TLS cannot be set up.
    pub(super) async fn client(
        &self,
        key: TokenKey,
        token: Option<&str>,
    ) -> Result<Option<Client>, ConnectError> {
        let Some(cell) = self.cell(key, Instant::now()) else { return Ok(None) };
        if let Some(client) = cell.get() {
            return Ok(Some(client.clone()));
        }
        let options = Options {
            token: token.map(str::to_owned),
            token_is_local: self.options.token_is_local && token.is_some_and(has_admin_format),
            known_layout: self.remember_layout(),
            ..self.options.clone()
        };
        let connect = || Client::connect_lazy(options, "", None);
        // Spawn, so that a slow DNS lookup survives a cancelled request and the next one can use
        // its result.
        let task = tokio::spawn(async move { cell.get_or_try_init(connect).await.cloned() });
        task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())).map(Some)
    }

    /// Adds an existing client, unless its token already has one.
    pub(super) fn insert(&self, key: TokenKey, client: Client) {
        if let Some(cell) = self.cell(key, Instant::now()) {
            let _ = cell.set(client);
        }
    }

    /// Returns the client for a token if it already exists.
    pub(super) fn existing(&self, key: TokenKey) -> Option<Client> {
        self.slots().get(&key).and_then(|slot| slot.client.get().cloned())
    }

    /// Returns `None` if the pool is full.
    fn cell(&self, key: TokenKey, now: Instant) -> Option<Arc<OnceCell<Client>>> {
        let mut slots = self.slots();
        if let Some(slot) = slots.get_mut(&key)
            && !slot.rejection_expired(now)
        {
            slot.last_used = now;
            return Some(Arc::clone(&slot.client));
        }
        let mut evicted = Vec::from_iter(slots.remove(&key));
        let unused = slots.iter().filter(|(_, slot)| slot.is_unused());
        let ranked = unused.map(|(key, slot)| (slot.is_authenticated(), slot.last_used, *key));
        let mut victims = Vec::from_iter(ranked);
        let room = CLIENTS_MAX.checked_sub(slots.len() - victims.len() + 1)?;
        victims.sort_unstable();
        victims.truncate(victims.len().saturating_sub(room.min(UNUSED_MAX - 1)));
        evicted.extend(victims.iter().filter_map(|(.., key)| slots.remove(key)));
        let slot = Slot { client: Arc::default(), last_used: now, rejected_at: None };
        let cell = Arc::clone(&slot.client);
        slots.insert(key, slot);
        drop(slots);
        drop(evicted);
        Some(cell)
    }

    /// Records and returns the newest layout that any client has received.
    fn remember_layout(&self) -> Arc<Layout> {
        let newest = (self.slots().values())
            .filter_map(|slot| Some(slot.client.get()?.view().layout))
            .filter(|layout| layout.cluster.is_some())
            .max_by_key(|layout| layout.version);
        let mut last = self.last_layout.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(newest) = newest {
            *last = newest;
        }
        Arc::clone(&last)
    }

    /// Drops the clients that have been idle for too long. A borrowed client counts as in use.
    fn sweep(&self, now: Instant) {
        self.remember_layout();
        let idle = |slot: &mut Slot| {
            if slot.is_borrowed() {
                slot.last_used = now;
            }
            now.saturating_duration_since(slot.last_used) >= IDLE_TIMEOUT
        };
        let evicted: Vec<(TokenKey, Slot)> =
            self.slots().extract_if(.., |_, slot| idle(slot)).collect();
        drop(evicted);
    }

    fn slots(&self) -> MutexGuard<'_, BTreeMap<TokenKey, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Whether a request or a subscriber has the client, or is about to get it.
    fn is_borrowed(&self) -> bool {
        Arc::strong_count(&self.client) > 1 || self.client.get().is_some_and(Client::is_shared)
    }

    fn is_unused(&self) -> bool {
        // In this order, because a transaction is recorded before its request returns the client.
        !self.is_borrowed() && !self.client.get().is_some_and(Client::has_open_transaction)
    }

    fn rejection_expired(&mut self, now: Instant) -> bool {
        let refused = |client: &Client| client.watch().borrow().rejection_reason.is_some();
        if !self.client.get().is_some_and(refused) {
            return false;
        }
        let since = *self.rejected_at.get_or_insert(now);
        now.saturating_duration_since(since) >= REJECTION_TTL
    }

    fn is_authenticated(&self) -> bool {
        self.client.get().is_some_and(|client| {
            let view = client.watch();
            let view = view.borrow();
            view.rejection_reason.is_none() && view.layout.cluster.is_some()
        })
    }
}

/// Drops idle clients periodically, for as long as the proxy runs.
pub(crate) async fn sweep(remote: Arc<Remote>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        remote.pool.sweep(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool() -> ClientPool {
        ClientPool::new(Options::new(vec![("127.0.0.1".to_owned(), 1)]))
    }

    #[test]
    fn each_token_has_its_own_client() {
        let (pool, now) = (pool(), Instant::now());
        let [one, two] = ["one", "two"].map(|token| TokenKey::of(Some(token)));
        let cell = |key| pool.cell(key, now).unwrap();
        let first = cell(one);
        assert!(Arc::ptr_eq(&first, &cell(one)));
        assert!(!Arc::ptr_eq(&first, &cell(two)));
        assert!(!Arc::ptr_eq(&first, &cell(TokenKey::of(None))));
        assert_ne!(
            TokenKey::of(None),
            TokenKey::of(Some("")),
            "an empty token differs from no token"
        );
    }

    #[test]
    fn pool_is_bounded_and_evicts_least_recently_used() {
        let (pool, now) = (pool(), Instant::now());
        let key = |number: usize| TokenKey::of(Some(&number.to_string()));
        let at = |number: usize| now + Duration::from_millis(number as u64);
        (0..UNUSED_MAX).for_each(|n| drop(pool.cell(key(n), at(n))));
        // Touch the first client, so that the second is the least recently used.
        pool.cell(key(0), at(UNUSED_MAX));
        pool.cell(key(UNUSED_MAX), at(UNUSED_MAX + 1));
        assert_eq!(pool.slots().len(), UNUSED_MAX);
        assert!(pool.slots().contains_key(&key(0)) && !pool.slots().contains_key(&key(1)));
        pool.sweep(at(UNUSED_MAX) + IDLE_TIMEOUT);
        assert_eq!(pool.slots().len(), 1, "all other clients have expired");
    }

    #[test]
    fn client_in_use_is_never_evicted() {
        let (pool, now) = (pool(), Instant::now());
        let key = |number: usize| TokenKey::of(Some(&number.to_string()));
        let mut held = Vec::from_iter((0..CLIENTS_MAX).map(|_| Arc::new(OnceCell::new())));
        for (number, client) in held.iter().map(Arc::clone).enumerate() {
            pool.slots().insert(key(number), Slot { client, last_used: now, rejected_at: None });
        }
        pool.sweep(now + IDLE_TIMEOUT);
        assert!(pool.cell(key(CLIENTS_MAX), now).is_none());
        held.pop();
        assert!(pool.cell(key(CLIENTS_MAX), now).is_some());
        assert!(Arc::ptr_eq(&held[0], &pool.cell(key(0), now).unwrap()));
        assert_eq!(pool.slots().len(), CLIENTS_MAX);
    }
}
