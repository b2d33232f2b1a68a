//! Read-only access to the components whose state a node reports.

use std::ops::Deref;

use super::monitor::Monitor;
use super::report::Reported;
use crate::ids::LogId;
use crate::node::Counters;
use crate::node::context::View;
use crate::node::lifecycle::Lifecycle;
use crate::node::peers::dialer::Dialer;
use crate::node::peers::failure_detector::FailureDetector;
use crate::node::peers::witness::Witness;
use crate::node::persist::PersistQueue;
use crate::node::shards::backups::Backups;
use crate::node::shards::registry::ShardRegistry;
use crate::node::shards::stuck::{StuckShard, stuck_shard};
use crate::node::sync::Copies;

/// A [`View`] plus the components that checks and reports read. It can change nothing.
pub(in crate::node) struct Inspector<'a> {
    pub(super) view: View<'a>,
    pub(super) backups: &'a Backups,
    pub(super) copies: &'a Copies,
    pub(super) counters: &'a Counters,
    pub(super) detector: &'a FailureDetector,
    pub(super) dialer: &'a Dialer,
    pub(super) lifecycle: &'a Lifecycle,
    pub(super) monitor: &'a Monitor,
    pub(super) persist: &'a PersistQueue,
    pub(super) reported: &'a Reported,
    pub(super) shards: &'a ShardRegistry,
    pub(super) witness: &'a Witness,
}

impl<'a> Deref for Inspector<'a> {
    type Target = View<'a>;

    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl Inspector<'_> {
    pub(crate) fn stuck_shard(&self, log: LogId) -> Option<StuckShard> {
        stuck_shard(self, self.shards, self.copies, log)
    }
}
