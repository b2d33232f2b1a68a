//! Keeps a request that crashes the server that runs it from crashing all of them.
//!
//! The sender of a request cannot tell a crash from a broken connection. It only records the
//! process that has left an attempt unanswered. The node that routes the next attempt judges from
//! its own links which of those processes are gone.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// One run of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerProcess {
    /// The server.
    pub node: NodeId,
    /// The number of its [`Incarnation`](crate::Incarnation).
    pub incarnation: u64,
}

/// The processes that have left an attempt of a request unanswered, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Suspects(Vec<ServerProcess>);

impl Suspects {
    /// A request is not run again once this many of its suspects have crashed.
    pub const CRASHES_MAX: usize = 2;
    /// Older suspects are forgotten.
    const LENGTH_MAX: usize = 8;

    /// Records that `process` has left an attempt unanswered.
    pub fn add(&mut self, process: ServerProcess) {
        self.0.retain(|known| *known != process);
        self.0.push(process);
        self.truncate();
    }

    /// Forgets all but the latest suspects. A client may send any number.
    pub(crate) fn truncate(&mut self) {
        if let Some(excess @ 1..) = self.0.len().checked_sub(Self::LENGTH_MAX) {
            self.0 = self.0.split_off(excess);
        }
    }

    /// Whether the request may run, given which processes are known to be alive.
    #[must_use]
    pub fn permit_running(&self, is_alive: impl Fn(ServerProcess) -> bool) -> bool {
        self.0.iter().filter(|process| !is_alive(**process)).count() < Self::CRASHES_MAX
    }
}
