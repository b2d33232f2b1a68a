//! Checks the safety invariants that must hold under any fault, and does not know the simulated world.
//!
//! The checks rely on the disks and on the messages sent, not on the status that nodes report, and
//! they compute quorums independently of core. Incremental checks run after every event, and a full
//! sweep runs periodically. Each check takes plain values, so tests can feed it an invalid history.
//!
//! [`disk`] and [`storage`] model what the nodes have stored, and [`outcome`] is the result of a run.
#![forbid(unsafe_code)]

mod backup;
mod cluster_config;
mod consensus;
mod content;
pub mod copies;
#[cfg(test)]
mod copy_tests;
pub mod counts;
pub mod damage;
pub mod disk;
mod feed;
mod formats;
pub mod leadership;
mod ledger;
pub mod linearizability;
pub mod log_store;
mod manifests;
mod messages;
pub mod outcome;
pub mod quorum;
mod row_history;
pub mod session_guarantees;
#[cfg(test)]
mod session_tests;
mod sessions;
pub mod storage;
mod storage_ops;
mod sweep;
#[cfg(test)]
mod tests;
pub mod transactions;
pub mod votes;
pub mod workloads;
pub mod write_counts;

pub use backup::{Location, StoredTimeline};
pub use cluster_config::ReportedConfig;
pub use consensus::RaftView;
pub use content::{ShardContent, StagedFiles, restored_stage, sum_integers};
pub use feed::{EventNumbers, ListedRows, Mirror};
pub use formats::PreviousFormats;
pub use ledger::{Ledger, archived_shards};
pub use manifests::StoredManifests;
pub use sessions::{OperationIntent, RequestKey};

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::Configuration;
use quorate_node::raft::{Raft, size_of_entry};
use quorate_node::{ClusterId, ConfigVersion, Index, LogId, NodeId, Term};
use quorate_sim_plan as plan;

use crate::outcome::{CheckResult, ensure};
use crate::storage::Tier;

/// Identifies a shard across clusters.
pub type ShardKey = (ClusterId, LogId);

/// The state of all invariant checks.
#[derive(Debug, Default)]
pub struct Checks {
    /// The storage whose effects the shards' entries hold.
    tier: &'static dyn Tier,
    ledgers: Vec<Ledger>,
    /// The ledgers of shard logs.
    shards: BTreeMap<(ClusterId, LogId), Ledger>,
    /// Every vote that was ever sent.
    votes: BTreeMap<(NodeId, LogId, Term), NodeId>,
    /// The history of client requests and replies.
    clients: BTreeMap<ShardKey, workloads::ClientHistory>,
    copies: copies::CopyHistory,
    /// The hashes that copies with a damaged value have given to comparisons.
    damaged_hashes: BTreeSet<[u8; 32]>,
    /// The simulated time in nanoseconds.
    pub now: u64,
    /// The configuration versions with which operator commands were acknowledged.
    acknowledged: Vec<(ClusterId, ConfigVersion)>,
    /// Clusters abandoned by an unsafe recovery, each with the cluster that replaced it.
    abandoned: Vec<(ClusterId, ClusterId)>,
}

/// The maximum number of outputs that one input may produce.
pub const OUTPUTS_MAX: usize = 4_096;
/// The maximum number of pending write batches per node.
pub const PENDING_MAX: usize = 512;
/// The maximum number of concurrent dials per node.
pub const DIALS_MAX: usize = 256;

impl Checks {
    /// The checks of a run whose nodes store their data in `tier`.
    pub fn new(tier: &'static dyn Tier) -> Self {
        Self { tier, ..Self::default() }
    }

    /// The ledger of a cluster's configuration log, created on first use.
    pub(crate) fn config_ledger_mut(&mut self, cluster: ClusterId) -> &mut Ledger {
        let known = self.ledgers.iter().position(|ledger| ledger.cluster == cluster);
        let index = known.unwrap_or_else(|| {
            self.ledgers.push(Ledger::new(cluster, LogId::CONFIGURATION));
            self.ledgers.len() - 1
        });
        &mut self.ledgers[index]
    }

    /// The ledger of a cluster's configuration log, if it exists.
    pub fn config_ledger(&self, cluster: ClusterId) -> Option<&Ledger> {
        self.ledgers.iter().find(|ledger| ledger.cluster == cluster)
    }

    /// The committed configuration of a cluster.
    pub fn config(&self, cluster: ClusterId) -> Option<&Configuration> {
        self.config_ledger(cluster)?.config()
    }

    /// The ledger of any log of a cluster, created on first use.
    pub fn ledger_mut(&mut self, cluster: ClusterId, log: LogId) -> &mut Ledger {
        if log == LogId::CONFIGURATION {
            return self.config_ledger_mut(cluster);
        }
        self.shards.entry((cluster, log)).or_insert_with(|| Ledger::new(cluster, log).on(self.tier))
    }

    /// The ledger of any log of a cluster, if it exists.
    pub fn ledger(&self, cluster: ClusterId, log: LogId) -> Option<&Ledger> {
        if log == LogId::CONFIGURATION {
            self.config_ledger(cluster)
        } else {
            self.shard(cluster, log)
        }
    }

    /// The ledger of a shard's log, if it exists.
    pub fn shard(&self, cluster: ClusterId, log: LogId) -> Option<&Ledger> {
        self.shards.get(&(cluster, log))
    }

    /// The ledgers of all shards in all clusters.
    pub fn shards(&self) -> impl Iterator<Item = &Ledger> {
        self.shards.values()
    }

    /// Continues the logs of the shards of `from` in its successor, when a survivor enters that. Until
    /// then, the survivor may have extended those in which it is a quorum by itself.
    pub fn carry_over_shards(&mut self, from: ClusterId, into: ClusterId) {
        let shared = self.config(into).and_then(|it| Some(it.predecessor.as_ref()?.last_log));
        let progress = |it: &Ledger| (it.commit(), it.entries.len(), it.leaders.len());
        let ahead = self.shards().filter(|it| {
            it.cluster == from
                && Some(it.log) <= shared
                && self.shard(into, it.log).map(progress) < Some(progress(it))
        });
        for mut ledger in Vec::from_iter(ahead.cloned()) {
            ledger.cluster = into;
            self.shards.insert((into, ledger.log), ledger);
        }
    }

    /// Records an unsafe recovery, which abandons cluster `from` and starts the one in `ledger`.
    pub fn record_recovery(&mut self, from: ClusterId, ledger: Ledger) {
        self.abandoned.push((from, ledger.cluster));
        self.ledgers.push(ledger);
    }

    /// Whether the cluster was abandoned by an unsafe recovery.
    pub fn is_abandoned(&self, cluster: ClusterId) -> bool {
        self.abandoned.iter().any(|(from, _)| *from == cluster)
    }

    /// The configuration ledgers of all clusters, in order of creation.
    pub fn ledgers(&self) -> &[Ledger] {
        &self.ledgers
    }
}

/// Checks that the length of a queue is within its bound.
/// Reports `queue-unbounded` if it is not.
pub fn check_bound(node: NodeId, items: &str, length: usize, bound: usize) -> CheckResult {
    ensure(length <= bound, "queue-unbounded", || {
        format!("{node:?} has {length} {items}, but the limit is {bound}")
    })
}

/// Checks the size that a log reports for its entries in memory, which decides their eviction.
/// Reports `window-miscounted` if it is wrong.
pub fn check_window(log: LogId, raft: &Raft) -> CheckResult {
    let entries = (0..=raft.last_index().0).rev().map_while(|index| raft.entry(Index(index)));
    let (actual, reported) = (entries.map(size_of_entry).sum::<usize>(), raft.window_bytes());
    // The entries before a lost one are in memory too, but the sum stops there.
    let is_partial = raft.first_lost().is_some() && actual < reported;
    ensure(actual == reported || is_partial, "window-miscounted", || {
        format!("{:?} has {actual} bytes of {log:?} in memory, but counts {reported}", raft.node())
    })
}
