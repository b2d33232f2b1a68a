//! The logs in which this node neither votes nor acknowledges, because they are being recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{LogId, NodeId};
use crate::recovery::Freeze;
use crate::time::Time;

/// How long a requested freeze lasts. It covers a survey and a commit, and ends by itself so that a
/// planning node that fails leaves nothing frozen.
const LEASE: Duration = Duration::from_secs(30);

#[derive(Default, Debug)]
pub(crate) struct Freezes {
    /// The request of each planning node, and its expiry.
    leases: BTreeMap<NodeId, (Freeze, Time)>,
    /// The local logs that a recovery has closed for good. They are kept until the new ones have started.
    closed: BTreeSet<LogId>,
}

impl Freezes {
    /// Returns false if another node is replacing the cluster: two successors would split the survivors.
    pub(super) fn grant(&mut self, now: Time, planner: NodeId, freeze: Freeze) -> bool {
        if self.leases.iter().any(|(node, (it, _))| *node != planner && *it == Freeze::Cluster) {
            return false;
        }
        self.leases.insert(planner, (freeze, now + LEASE));
        true
    }

    pub(super) fn release(&mut self, planner: NodeId) {
        self.leases.remove(&planner);
    }

    /// Returns whether a lease has ended.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        self.leases.extract_if(.., |_, (_, until)| *until <= now).count() > 0
    }

    pub(crate) fn next(&self) -> Option<Time> {
        self.leases.values().map(|(_, until)| *until).min()
    }

    pub(crate) fn contains(&self, log: LogId) -> bool {
        self.closed.contains(&log)
            || self.leases.values().any(|(freeze, _)| match freeze {
                Freeze::Shards(logs) => logs.contains(&log),
                Freeze::Cluster => true,
            })
    }

    /// Returns whether the log was open until now.
    pub(crate) fn close(&mut self, log: LogId) -> bool {
        self.closed.insert(log)
    }

    pub(crate) fn forget(&mut self, log: LogId) {
        self.closed.remove(&log);
    }

    pub(crate) fn closed(&self) -> &BTreeSet<LogId> {
        &self.closed
    }
}
