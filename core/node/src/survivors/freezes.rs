//! The logs in which this node neither votes nor acknowledges, because they are being recovered.
//!
//! A recovery compares the ends of the survivors' logs. If a missing server returned just
//! afterwards, the old log could regain its quorum and acknowledge a write that the chosen copy
//! lacks. A *freeze* prevents that: to the other replicas, a frozen one looks partitioned.
//!
//! A log is frozen first by a lease, which a planning node requests and which is held only in
//! memory. Once the configuration shows that the recovery has taken place, the log is closed for
//! good.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{LogId, NodeId};
use crate::recovery::Freeze;
use crate::time::Time;

/// How long a requested freeze lasts. It covers a survey and a commit, and ends by itself so that a
/// planning node that fails leaves nothing frozen.
///
/// Test: `survivors_acknowledge_nothing_until_an_abandoned_plan_has_expired`.
const LEASE: Duration = Duration::from_secs(30);

#[derive(Default, Debug)]
pub(crate) struct Freezes {
    /// The request of each planning node, and its expiry.
    leases: BTreeMap<NodeId, (Freeze, Time)>,
    /// The local logs that a recovery has closed for good. They are kept until the new ones have
    /// started, so that another recovery can still choose among them.
    closed: BTreeSet<LogId>,
}

impl Freezes {
    /// Grants `planner` a lease, which replaces its previous one. Returns false if another node is
    /// replacing the cluster.
    ///
    /// Two successors would split the survivors. Each planner needs a lease from all of them, so at
    /// most one gets that far. Test: `simultaneous_recoveries_do_not_split_the_survivors`.
    pub(super) fn grant(&mut self, now: Time, planner: NodeId, freeze: Freeze) -> bool {
        if self.leases.iter().any(|(node, (it, _))| *node != planner && *it == Freeze::Cluster) {
            return false;
        }
        self.leases.insert(planner, (freeze, now + LEASE));
        debug_assert!(
            self.leases.values().filter(|(it, _)| *it == Freeze::Cluster).count() <= 1,
            "at most one node may replace the cluster"
        );
        true
    }

    pub(super) fn release(&mut self, planner: NodeId) {
        self.leases.remove(&planner);
    }

    /// Drops the leases that have run out, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        self.leases.extract_if(.., |_, (_, until)| *until <= now).count() > 0
    }

    /// The time at which the next lease runs out.
    pub(crate) fn next(&self) -> Option<Time> {
        self.leases.values().map(|(_, until)| *until).min()
    }

    /// Whether `log` has to be frozen now.
    pub(crate) fn contains(&self, log: LogId) -> bool {
        self.closed.contains(&log)
            || self.leases.values().any(|(freeze, _)| match freeze {
                Freeze::Shards(logs) => logs.contains(&log),
                Freeze::Cluster => true,
            })
    }

    /// Freezes `log` for good. Returns whether it was open until now.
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
