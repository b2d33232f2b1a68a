//! Tells the operator on standard error how a slow or troubled store is getting on.
//!
//! These are whole lines instead of a bar, because a restore is often read in a log.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::DecimalBytes;
use quorate_backup_store::{Observer, StoreEvent};

/// The least time between two lines of a kind.
const INTERVAL: Duration = Duration::from_secs(5);

struct State {
    received: u64,
    last_progress: Instant,
    last_trouble: Option<Instant>,
}

pub(super) fn observer() -> Observer {
    let state =
        Mutex::new(State { received: 0, last_progress: Instant::now(), last_trouble: None });
    Arc::new(move |event| {
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        match event {
            StoreEvent::Received(bytes) => {
                state.received += bytes as u64;
                if state.last_progress.elapsed() >= INTERVAL {
                    state.last_progress = Instant::now();
                    eprintln!("downloaded {}", DecimalBytes(state.received));
                }
            }
            StoreEvent::Trouble(reason) => {
                if state.last_trouble.is_none_or(|at| at.elapsed() >= INTERVAL) {
                    state.last_trouble = Some(Instant::now());
                    eprintln!(
                        "note: a request to the backup store has failed ({reason}); retrying for some minutes"
                    );
                }
            }
        }
    })
}
