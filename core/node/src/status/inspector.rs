//! Read-only access to the components whose state a node reports.

use std::ops::Deref;

use quorate_cluster::{Cluster, Diagnostics};

use super::monitor::Monitor;
use super::process::ProcessReport;
use crate::StuckShard;
use crate::context::View;
use crate::ids::LogId;
use crate::shards::backups::Backups;
use crate::shards::imports::Imports;
use crate::shards::registry::ShardRegistry;
use crate::shards::stuck::stuck_shard;
use crate::sync::Copies;

/// A [`View`] plus the components that checks and reports read. It can change nothing.
pub(crate) struct Inspector<'a> {
    pub(super) view: View<'a>,
    pub(super) cluster: &'a Cluster,
    pub(super) lifecycle: Diagnostics<'a>,
    pub(super) backups: &'a Backups,
    pub(super) copies: &'a Copies,
    pub(super) imports: &'a Imports,
    pub(super) monitor: &'a Monitor,
    pub(super) process: &'a ProcessReport,
    pub(super) shards: &'a ShardRegistry,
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
