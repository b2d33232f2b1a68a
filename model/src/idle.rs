//! A cache of deliveries that do not change their receiver.
//!
//! Most deliveries are such no-ops, and recur in many states. The result depends only on the
//! receiver's state and the message, so it is computed once.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::network::{Letter, is_dead};
use crate::state::{Host, State, digest};

/// A thread clears its cache when it reaches this size.
const KNOWN_MAX: usize = 1 << 20;

thread_local! {
    /// The responses to each no-op delivery, keyed by a hash of search, receiver and message.
    static KNOWN: RefCell<HashMap<u64, Vec<Letter>>> = RefCell::default();
}

/// Source of unique search IDs.
static SEARCHES: AtomicU64 = AtomicU64::new(0);

/// One search's handle to the cache.
#[derive(Debug)]
pub(crate) struct Idle {
    search: u64,
}

impl Default for Idle {
    fn default() -> Self {
        Self { search: SEARCHES.fetch_add(1, Ordering::Relaxed) }
    }
}

impl Idle {
    fn key(&self, host: &Host, letter: &Letter, late: bool) -> u64 {
        digest(&(self.search, host.digest, letter, late))
    }

    /// Records that a delivery left the receiver unchanged and produced `answers`.
    pub(crate) fn note(&self, host: &Host, letter: &Letter, late: bool, answers: Vec<Letter>) {
        KNOWN.with_borrow_mut(|known| {
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(self.key(host, letter, late), answers);
        });
    }

    /// Whether a delivery is known to change nothing: the receiver is unaffected, and its responses
    /// are already in flight or would be ignored.
    pub(crate) fn is_known(&self, state: &State, letter: &Letter, late: bool) -> bool {
        let key = self.key(state.host(letter.to), letter, late);
        let there = |answer: &Letter| {
            let receiver = state.hosts.iter().find(|(id, _)| *id == answer.to);
            receiver.is_none_or(|(_, peer)| is_dead(&answer.message, peer))
                || state.network.has(answer)
        };
        KNOWN.with_borrow(|known| known.get(&key).is_some_and(|answers| answers.iter().all(there)))
    }
}
