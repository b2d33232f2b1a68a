//! How two clusters of one group become one.
//!
//! | File | Question | Runs on |
//! |---|---|---|
//! | `remote` | Which other clusters are there, and which survives a merge? | Every member |
//! | `search` | Has this node looked for that cluster itself? | Every member |
//! | `absorption` | When is an empty cluster told to dissolve? | The surviving coordinator |
//! | `import` | When does this cluster move its databases to another? | The source's coordinator |
//! | `conflict` | Which databases may be archived for that? | The source's coordinator |
//! | `dissolution` | When does a node of a dissolved cluster move on? | That node |
//! | `split` | Which clusters will not merge without an operator? | Every member |
//!
//! # The three kinds of merge
//!
//! Nodes that start while they cannot reach each other bootstrap separate clusters. Two Raft logs
//! cannot be combined, so every merge ends in the same way: one cluster commits its *dissolution*
//! in its own log, its nodes stop, and the driver starts new nodes that join the other cluster
//! (`dissolution`). The kinds differ in what becomes of the dissolving cluster's databases.
//!
//! 1. **Absorption** (`absorption`): it has none. The surviving cluster takes the initiative. It commits
//!    an offer, and then asks the other to dissolve.
//! 2. **Import** (`import`): it has databases and a single server. This *source* takes the
//!    initiative, because it has to stop writing first. It reserves the names of its databases in
//!    the *target*, dissolves, and brings the files along when it joins.
//! 3. **Conflict resolution** (`conflict`): names collide, or both clusters have several servers.
//!    This is an import with a preparation. The source decides which of its databases to archive
//!    instead of importing them, shrinks to one server, and then runs the import.
//!
//! `remote` chooses between the first two, and a plan made by `conflict` overrides that choice. If
//! none applies, both clusters keep running and report a *split*.
//!
//! One rule in `configuration::apply` keeps concurrent merges apart: a cluster cannot dissolve
//! while it has an open offer or holds a reservation. A cluster that has promised to take in
//! another is therefore still there when the other's servers arrive, unless the promise was
//! withdrawn first.
//!
//! # What is durable
//!
//! Offers, reservations and dissolutions are in the configuration. All state in this module is in
//! memory and local to one node, so a restarted node or a new coordinator starts without it. A rule
//! whose violation would lose data must rest on the configuration, not on that state.

mod absorption;
mod conflict;
mod dissolution;
mod import;
mod remote;
mod search;
mod split;

use std::collections::BTreeSet;

use crate::View;
use crate::ids::{LinkId, LogId};
use crate::lifecycle::{Action, InFlight, LifecycleContext};
use crate::time::Time;
use crate::wire::CoordinatorResponse;

pub(crate) use self::dissolution::{follow_dissolution, stop_reason};
pub(crate) use self::search::ignores;

/// The most addresses of the surviving cluster that a dissolution carries. `configuration::apply`
/// keeps no more than this. They only help the new nodes find that cluster.
const SURVIVOR_ADDRESSES_MAX: usize = 16;

/// A node's part in the merges of its cluster.
#[derive(Default, Debug)]
pub(crate) struct Merging {
    pub absorption: absorption::MergeState,
    pub import: import::ImportSource,
    pub splits: split::Splits,
    /// When this node stops at the latest. Set once it has applied its cluster's dissolution.
    pub dissolution_deadline: Option<Time>,
}

impl Merging {
    pub(crate) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        let mut merging = Self::default();
        merging.import.resolver = conflict::Resolver::new(now, logs_at_start);
        merging
    }

    pub(crate) fn update_splits(&mut self, cx: &mut LifecycleContext) {
        split::update(&mut self.splits, cx, &self.import);
    }

    /// Handles the response to a request. Does nothing unless a merge awaits request `id`.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        id: u64,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        if self.import.in_flight.take_if(|request| request.id == id).is_some() {
            return self.import.on_response(cx, response);
        }
        self.absorption.on_response(cx, id, response);
        None
    }

    /// Stops waiting for the responses that would have arrived on `link`.
    pub(crate) fn link_down(&mut self, link: LinkId) {
        self.import.in_flight.take_if(|request| request.link == link);
        self.import.resolver.comparisons.link_down(link);
        self.absorption.link_down(link);
    }

    /// Advances all three kinds of merge. Runs on the coordinator.
    pub(crate) fn coordinate(&mut self, cx: &mut LifecycleContext) {
        self.absorption.drive(cx, self.import.resolver.plan().is_some());
        // After the dissolution the shards must stay sealed until the node stops. The import would
        // take its entry, which is no longer pending, for rejected, and unseal them.
        if !self.has_dissolved() {
            self.import.drive(cx);
        }
    }

    pub(crate) fn has_dissolved(&self) -> bool {
        self.dissolution_deadline.is_some()
    }

    /// Records that the applied configuration holds the cluster's dissolution.
    pub(crate) fn on_dissolved(&mut self, cx: &View) {
        self.dissolution_deadline.get_or_insert(dissolution::stop_deadline(cx));
    }

    /// Whether the cluster has dissolved, and no member needs this node to learn of that.
    pub(crate) fn may_stop(&self, cx: &mut LifecycleContext) -> bool {
        self.dissolution_deadline
            .is_some_and(|deadline| cx.now >= deadline || dissolution::are_members_gone(cx))
    }
}
