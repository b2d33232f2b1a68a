//! Carries progress reports from the node to a connection, and cancellations back.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc;

/// Further reports are dropped. Each is repeated many times before its request would time out.
const REPORTS_MAX: usize = 512;

/// The progress reports and cancellations of one connection, by request ID.
pub(super) struct ProgressRelay {
    reports_tx: mpsc::Sender<u64>,
    pub(super) reports: mpsc::Receiver<u64>,
    cancelled: Arc<Mutex<BTreeSet<u64>>>,
}

impl ProgressRelay {
    pub(super) fn new() -> Self {
        let (reports_tx, reports) = mpsc::channel(REPORTS_MAX);
        Self { reports_tx, reports, cancelled: Arc::default() }
    }

    /// The listener to submit with request `id`.
    pub(super) fn listener(&self, id: u64) -> impl Fn() -> bool + Send + Sync + use<> {
        let (reports_tx, cancelled) = (self.reports_tx.clone(), Arc::clone(&self.cancelled));
        move || {
            let _ = reports_tx.try_send(id);
            !lock(&cancelled).contains(&id)
        }
    }

    /// Cancels a request when it next makes progress.
    pub(super) fn cancel(&self, id: u64) {
        lock(&self.cancelled).insert(id);
    }

    /// Forgets a request that has completed.
    pub(super) fn complete(&self, id: u64) {
        lock(&self.cancelled).remove(&id);
    }
}

fn lock(ids: &Mutex<BTreeSet<u64>>) -> MutexGuard<'_, BTreeSet<u64>> {
    ids.lock().unwrap_or_else(PoisonError::into_inner)
}
