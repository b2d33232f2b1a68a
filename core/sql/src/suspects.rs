//! Keeps a request that crashes the server that runs it from crashing all of them.
//!
//! The sender of a request cannot tell a crash from a broken connection. It only records the
//! process that has left an attempt unanswered. The node that routes the next attempt judges from
//! its own links which of those processes are gone.
//!
//! Nor can the sender tell whether that process ran the request or only held it, for example while
//! the shard had no owner. So once a request has a suspect, a process runs it only after the sender
//! has named it as the *executor*, and no other process becomes a suspect.

use serde::{Deserialize, Serialize};

pub use quorate_raft::ids::ServerProcess;

/// The processes that may have run an attempt of a request and have left it unanswered.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Suspects {
    /// The suspected processes, oldest first.
    processes: Vec<ServerProcess>,
    /// Boxed, because every request has this field and few have a value.
    executor: Option<Box<ServerProcess>>,
}

impl Suspects {
    /// A request is not run again once this many of its suspects have crashed.
    pub const CRASHES_MAX: usize = 2;
    /// Older suspects are forgotten.
    const LENGTH_MAX: usize = 8;

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty()
    }

    /// Whether `process` may run an attempt that carries these suspects. Otherwise it answers
    /// [`WouldRunOn`](super::RequestError::WouldRunOn).
    #[must_use]
    pub fn may_run_on(&self, process: ServerProcess) -> bool {
        self.is_empty() || self.executor.as_deref() == Some(&process)
    }

    /// Lets `process`, and no other, run the next attempt.
    pub fn set_executor(&mut self, process: ServerProcess) {
        self.executor = Some(Box::new(process));
    }

    /// Records that `process` has left an attempt unanswered, unless it cannot have run it.
    pub fn add(&mut self, process: ServerProcess) {
        if self.may_run_on(process) {
            self.processes.retain(|known| *known != process);
            self.processes.push(process);
            self.truncate();
        }
    }

    /// Forgets all but the latest suspects. A client may send any number.
    pub fn truncate(&mut self) {
        if let Some(excess @ 1..) = self.processes.len().checked_sub(Self::LENGTH_MAX) {
            self.processes = self.processes.split_off(excess);
        }
    }

    /// Whether the request may run, given which processes are known to be alive.
    #[must_use]
    pub fn permit_running(&self, is_alive: impl Fn(ServerProcess) -> bool) -> bool {
        self.processes.iter().filter(|process| !is_alive(**process)).count() < Self::CRASHES_MAX
    }
}
