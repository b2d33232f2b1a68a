//! A cache of deliveries that do not change their receiver.
//!
//! Most deliveries are such no-ops, and recur in many states. The result depends only on the
//! receiver's state and the message, so it is computed once.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::network::{Envelope, is_obsolete};
use crate::state::{Host, State, digest};

/// A thread clears its cache when it reaches this size.
const KNOWN_MAX: usize = 1 << 20;

thread_local! {
    /// The responses to each no-op delivery, keyed by a hash of search, receiver and message.
    static KNOWN: RefCell<HashMap<u64, Vec<Envelope>>> = RefCell::default();
}

/// Source of unique search IDs.
static SEARCHES: AtomicU64 = AtomicU64::new(0);

/// One search's handle to the cache.
#[derive(Debug)]
pub(crate) struct NoOpCache {
    search: u64,
}

impl Default for NoOpCache {
    fn default() -> Self {
        Self { search: SEARCHES.fetch_add(1, Ordering::Relaxed) }
    }
}

impl NoOpCache {
    fn key(&self, host: &Host, envelope: &Envelope, lease_expired: bool) -> u64 {
        digest(&(self.search, host.digest, envelope, lease_expired))
    }

    /// Records that a delivery left the receiver unchanged and produced `responses`.
    pub(crate) fn record(
        &self,
        host: &Host,
        envelope: &Envelope,
        lease_expired: bool,
        responses: Vec<Envelope>,
    ) {
        KNOWN.with_borrow_mut(|known| {
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(self.key(host, envelope, lease_expired), responses);
        });
    }

    /// Whether a delivery is known to change nothing: the receiver is unaffected, and its responses
    /// are already in flight or would be ignored.
    pub(crate) fn is_no_op(&self, state: &State, envelope: &Envelope, lease_expired: bool) -> bool {
        let key = self.key(state.host(envelope.to), envelope, lease_expired);
        let is_redundant = |response: &Envelope| {
            let receiver = state.hosts.iter().find(|(id, _)| *id == response.to);
            receiver.is_none_or(|(_, peer)| is_obsolete(&response.message, peer))
                || state.network.has(response)
        };
        KNOWN.with_borrow(|known| {
            known.get(&key).is_some_and(|responses| responses.iter().all(is_redundant))
        })
    }
}
