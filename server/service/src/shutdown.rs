//! The graceful shutdown of the HTTP port, for nodes and proxies.
//!
//! The port drains before the node leaves its cluster, so that every accepted request runs on a
//! full member.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::{info, warn};

/// The longest time that [`Phase::Draining`] lasts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The progress of a shutdown. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Phase {
    #[default]
    Serving,
    /// `/readyz` fails and each response closes its connection, but everything is still served.
    Announced,
    /// New connections are refused, and the others end after their requests.
    Draining,
    /// Requests can no longer run.
    Stopped,
}

/// A handle to the shutdown of this process.
#[derive(Clone, Default)]
pub struct Shutdown(Arc<Shared>);

#[derive(Default)]
struct Shared {
    phase: watch::Sender<Phase>,
    /// The number of listeners and connections that the drain waits for.
    awaited: watch::Sender<isize>,
}

impl Shutdown {
    /// Enters `phase`, unless the shutdown is already further.
    pub fn advance(&self, phase: Phase) {
        self.0.phase.send_modify(|current| *current = phase.max(*current));
    }

    pub(crate) fn has_begun(&self) -> bool {
        *self.0.phase.borrow() > Phase::Serving
    }

    /// Waits until the shutdown has reached `phase` or a later one.
    pub(crate) async fn reached(&self, phase: Phase) {
        let _ = self.0.phase.subscribe().wait_for(|current| *current >= phase).await;
    }

    /// Makes the drain wait until the guard is dropped.
    pub(crate) fn track(&self) -> DrainGuard {
        DrainGuard::new(self, 1)
    }

    /// Exempts the caller's connection from the drain, so that its request can wait for the end of
    /// the shutdown.
    pub(crate) fn exempt_connection(&self) -> DrainGuard {
        DrainGuard::new(self, -1)
    }

    /// Waits until the shutdown is announced, gives load balancers `delay` to notice, and drains.
    pub(crate) async fn drain(&self, delay: Duration) {
        self.reached(Phase::Announced).await;
        tokio::time::sleep(delay).await;
        info!("draining HTTP connections");
        self.advance(Phase::Draining);
        let mut awaited = self.0.awaited.subscribe();
        if tokio::time::timeout(DRAIN_TIMEOUT, awaited.wait_for(|count| *count <= 0)).await.is_err()
        {
            let connections = *self.0.awaited.borrow();
            warn!(connections, "HTTP requests are still running; stopping anyway");
        }
    }
}

/// Changes the count that the drain waits for, until it is dropped.
pub(crate) struct DrainGuard {
    shutdown: Shutdown,
    change: isize,
}

impl DrainGuard {
    fn new(shutdown: &Shutdown, change: isize) -> Self {
        shutdown.0.awaited.send_modify(|count| *count += change);
        Self { shutdown: shutdown.clone(), change }
    }
}

impl Drop for DrainGuard {
    fn drop(&mut self) {
        self.shutdown.0.awaited.send_modify(|count| *count -= self.change);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn drain_waits_for_all_connections_except_the_one_that_requested_it() {
        let shutdown = Shutdown::default();
        let (client, _operator) = (shutdown.track(), shutdown.track());
        let _exempt = shutdown.exempt_connection();
        shutdown.advance(Phase::Announced);
        let mut drain = std::pin::pin!(shutdown.drain(Duration::ZERO));
        tokio::select! {
            biased;
            () = &mut drain => panic!("a client is still connected"),
            () = shutdown.reached(Phase::Draining) => drop(client),
        }
        tokio::time::timeout(DRAIN_TIMEOUT / 2, drain).await.expect("the drain ends");
    }
}
