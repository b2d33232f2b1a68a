//! Passes a request to cancel, which arrives on a connection of its own, to the one that it names.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// The two numbers that only a connection's client knows.
pub(crate) type Key = (i32, i32);

/// Whether the client of a connection has asked to cancel its statement.
#[derive(Clone, Default)]
pub struct Cancellation(watch::Sender<bool>);

impl Cancellation {
    /// Whether it has.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        *self.0.borrow()
    }

    pub(crate) async fn requested(&self) {
        let _ = self.0.subscribe().wait_for(|it| *it).await;
    }

    /// Forgets a request that was meant for an earlier statement.
    pub(crate) fn reset(&self) {
        self.0.send_if_modified(std::mem::take);
    }
}

/// The connections of one port.
#[derive(Clone, Default)]
pub struct Cancellations(Arc<Mutex<HashMap<Key, Cancellation>>>);

/// The entry of a connection, until this is dropped.
pub(crate) struct Registration {
    all: Cancellations,
    pub(crate) key: Key,
    pub(crate) cancellation: Cancellation,
}

impl Cancellations {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Cancellation>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does nothing if no connection has this key.
    pub fn cancel(&self, key: Key) {
        if let Some(cancellation) = self.lock().get(&key) {
            cancellation.0.send_replace(true);
        }
    }

    pub(crate) fn register(&self) -> std::io::Result<Registration> {
        let random = || getrandom::u32().map(u32::cast_signed).map_err(std::io::Error::other);
        // Drivers take the first number for a process id.
        let (key, cancellation) = ((random()? & i32::MAX, random()?), Cancellation::default());
        self.lock().insert(key, cancellation.clone());
        Ok(Registration { all: self.clone(), key, cancellation })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.all.lock().remove(&self.key);
    }
}
