//! The calls to the backup store that are in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::backup::BackupOp;
use crate::ids::{LinkId, LogId, Term};
use crate::raft::size_of_entry;
use crate::time::Time;

/// The issuer of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Caller {
    Upload(LogId, Term),
    Maintenance(LogId, Term),
    Watermarks,
    Manifests(Term),
    /// The coordinator's deletions.
    Upkeep(Term),
    Predecessor,
    Check,
    /// The audit with this ID, of the owner behind the link or of this node.
    Audit(Option<LinkId>, u64),
}

/// The calls in flight, by ID, each with its start and the whole MiB that it sends.
#[derive(Default, Debug)]
pub(super) struct Calls {
    running: BTreeMap<u64, (Caller, Time, u32)>,
    last_id: u64,
}

/// The work that waits for calls which the store should have answered by now.
#[derive(Default, Debug)]
pub(super) struct Overdue {
    shards: BTreeSet<LogId>,
    /// Whether the watermarks, the manifests or all upload slots are blocked.
    affects_all: bool,
    manifests: bool,
}

impl Calls {
    /// Returns the ID of a new call.
    pub(super) fn begin(&mut self, now: Time, caller: Caller, op: &BackupOp) -> u64 {
        let bytes = match op {
            BackupOp::PutSegment(_, segment) => segment.entries.iter().map(size_of_entry).sum(),
            _ => 0_usize,
        };
        self.last_id += 1;
        let mebibytes = u32::try_from(bytes >> 20).unwrap_or_default();
        self.running.insert(self.last_id, (caller, now, mebibytes));
        self.last_id
    }

    pub(super) fn end(&mut self, id: u64) -> Option<Caller> {
        self.running.remove(&id).map(|(caller, ..)| caller)
    }

    pub(super) fn count(&self, filter: impl Fn(&Caller) -> bool) -> usize {
        self.running.values().filter(|(caller, ..)| filter(caller)).count()
    }

    /// Finds the calls that have taken longer than `patience`. They keep their slots, because
    /// repeating a request to a store that hangs would only block more of the driver's threads.
    pub(super) fn overdue(&self, now: Time, patience: Duration, uploads_max: usize) -> Overdue {
        let (mut overdue, mut uploads) = (Overdue::default(), 0);
        let is_late =
            |(_, since, size): &&(Caller, Time, u32)| now.since(*since) > patience * (size + 1);
        for (caller, ..) in self.running.values().filter(is_late) {
            match caller {
                Caller::Upload(log, _) => {
                    uploads += 1;
                    overdue.shards.insert(*log);
                }
                Caller::Watermarks => overdue.affects_all = true,
                Caller::Manifests(_) => (overdue.affects_all, overdue.manifests) = (true, true),
                Caller::Maintenance(..)
                | Caller::Upkeep(_)
                | Caller::Audit(..)
                | Caller::Predecessor
                | Caller::Check => {}
            }
        }
        overdue.affects_all |= uploads >= uploads_max;
        overdue
    }
}

impl Overdue {
    pub(super) fn is_empty(&self) -> bool {
        !self.affects_all && self.shards.is_empty()
    }

    pub(super) fn affects(&self, log: LogId) -> bool {
        self.affects_all || self.shards.contains(&log)
    }

    pub(super) fn affects_manifests(&self) -> bool {
        self.manifests
    }
}
