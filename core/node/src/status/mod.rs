//! Status, statistics and readiness reported to operators and peers.
//!
//! Everything that is wrong is a [`condition::Condition`] in one list, [`super::Node::conditions`].
//! `quorate status`, the log, readiness, the metrics, the alert rules, the console and the playground
//! all derive from it, and know no individual cause.
//!
//! To add a condition:
//!
//! 1. Declare its data, code, severity, what it blocks and its meaning in [`cause`].
//! 2. Write its message and next step in [`wording`].
//! 3. Push it in [`server_checks`] or [`shard_checks`]. Checks run twice a second, so keep those
//!    for a healthy shard cheap. Report only what this node knows: [`monitor`] sends it to the other
//!    servers. Whatever makes a shard refuse writes needs a condition whose subject is that shard.
//! 4. Run `QUORATE_RECORD=1 cargo test reference`, which adds it to the manual.

mod advice;
pub(crate) mod cause;
pub(crate) mod condition;
pub(crate) mod departure;
mod gaps;
mod inspector;
pub(crate) mod monitor;
pub(crate) mod process;
pub(crate) mod readiness;
mod report;
mod server_checks;
mod shard_checks;
pub(crate) mod stats;
mod wording;

use quorate_cluster::Cluster;

use self::condition::Condition;
use self::departure::{Departure, QuorumLoss};
use self::inspector::Inspector;
use self::readiness::{NotReady, ReadyFor};
use super::host::ShardHost;
use super::{Node, Status};
use crate::ids::{Generation, LogId, NodeId};
use crate::stats::{NodeStats, Traffic};
use crate::time::Time;

impl Node {
    /// This node's status, for operators.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        self.inspector().status(now)
    }

    /// Everything that is wrong with this node, its cluster and the servers that it can reach, most
    /// urgent first. Empty if all is well.
    #[must_use]
    pub fn conditions(&self) -> Vec<Condition> {
        self.inspector().conditions()
    }

    /// Checks that this node can serve `traffic`, in general or for every shard of `database`.
    ///
    /// # Errors
    /// The first reason why it cannot.
    pub fn readiness(&self, traffic: ReadyFor, database: Option<&str>) -> Result<(), NotReady> {
        self.inspector().readiness(traffic, database)
    }

    /// The quorums that exist now and that `departure` would end, if any. Servers that have sent
    /// [`Command::AnnounceStop`](super::Command::AnnounceStop) count as stopped.
    #[must_use]
    pub fn quorum_loss(&self, departure: &Departure) -> Option<QuorumLoss> {
        self.inspector().quorum_loss(departure)
    }

    /// This node's statistics, combined with the adapter's `traffic` counters.
    #[must_use]
    pub fn stats(&self, now: Time, traffic: Vec<(NodeId, Traffic)>) -> NodeStats {
        self.inspector().stats(now, traffic)
    }

    /// The requests and transactions that this node is running.
    #[must_use]
    pub fn activity(&self, now: Time) -> Vec<crate::activity::Activity> {
        self.host.sql.activity(now, &self.host.common.shards)
    }

    /// The local copy to read for a backup. A copy that has stopped qualifies only while
    /// the shard is stuck; otherwise another server has a better one.
    #[must_use]
    pub fn backup_source(&self, log: LogId) -> Option<Generation> {
        let local = self.shard(log)?;
        let generation = local.generation()?;
        let is_source = match local.trust_report(self.host.now).obstacle {
            Some(_) => self.inspector().stuck_shard(log).is_some(),
            None => local.is_open(),
        };
        is_source.then_some(generation)
    }

    pub(super) fn inspector(&self) -> Inspector<'_> {
        self.host.inspector(&self.cluster)
    }
}

impl ShardHost {
    pub(super) fn inspector<'a>(&'a self, cluster: &'a Cluster) -> Inspector<'a> {
        Inspector {
            view: self.common.view(cluster),
            cluster,
            lifecycle: cluster.diagnostics(self),
            backups: &self.backups,
            copies: &self.copies,
            imports: &self.imports,
            monitor: &self.monitor,
            process: &self.process,
            shards: &self.common.shards,
        }
    }
}
