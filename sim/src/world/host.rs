//! A simulated host, with its clock, data directory and node process.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use quorate_node::{
    ConfigVersion, Generation, Index, Input, LinkId, LogId, Node, NodeId, Term, Time,
};

use super::ProcessId;
use super::engines::SimEngine;
use super::files::FileCalls;
use crate::checks::ReportedConfig;
use crate::checks::leadership::Leadership;
use crate::disk::DirId;
use crate::plan::clock::Clock;
use crate::plan::{CrashPoint, HostPlan};

/// A crash that is waiting for its crash point.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingCrash {
    pub moment: CrashPoint,
    /// The number of occurrences of the crash point still to skip.
    pub skip: u32,
    /// The downtime before the restart, in nanoseconds.
    pub down: u64,
}

/// The Raft state of a node in one log when it was last checked.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct ObservedRaftState {
    pub term: Term,
    /// Whether the node was leader.
    pub is_leader: bool,
    pub commit: Index,
}

/// A simulated machine, with the process of the node that runs on it.
#[derive(Debug, Default)]
pub(crate) struct Host {
    pub plan: HostPlan,
    pub clock: Clock,
    /// The node's last timeout in local time and in world time. Cached because it rarely changes,
    /// and cleared when the clock does.
    cached_timeout: Option<(Time, u64)>,
    /// The data directory, once it has been created.
    pub dir: Option<DirId>,
    /// The node, while the process is running.
    pub node: Option<Node>,
    /// The last state that the running node has reported.
    pub state: Option<quorate_node::State>,
    /// The number of times that the host has been started.
    pub boot: u32,
    /// Whether the process is paused.
    pub paused: bool,
    /// When the process last resumed from a pause.
    pub resumed_at: u64,
    /// When the clock last jumped. Timeouts that were pending then may have expired early.
    pub jumped_at: u64,
    /// The inputs that arrived while the process was paused.
    pub inbox: VecDeque<Input>,
    /// The last checked state of the configuration log.
    pub seen: ObservedRaftState,
    /// The last checked state of each shard's log.
    pub seen_shards: BTreeMap<LogId, ObservedRaftState>,
    /// The logs that the node led after its last input.
    pub leaderships: BTreeMap<LogId, Leadership>,
    /// When the last packet from each node arrived.
    pub last_received: BTreeMap<NodeId, u64>,
    /// The number of appends in the directory that this process has been told are durable.
    pub appends_synced: u64,
    /// For each peer, the appends before a keepalive that the node may not have stored yet, and the
    /// time at which it arrived.
    pub witnessing: BTreeMap<NodeId, (u64, u64)>,
    /// The write counts that this process knows of.
    pub write_counts: super::safeguards::WriteCounts,
    /// The sleeping shards for which this process answers shared heartbeats.
    pub answered_sleepers: super::safeguards::AnsweredSleepers,
    /// The generation that the node last recorded as the live copy of each shard.
    pub live_generations: BTreeMap<LogId, Generation>,
    /// The engine of each open copy.
    pub engines: BTreeMap<LogId, SimEngine>,
    /// The reads that the node lets its driver run directly.
    pub permits: quorate_node::ReadPermits,
    /// The processes that read the node's copies themselves.
    pub applications: super::local_reads::Applications,
    /// The pending file operations of each copy.
    pub file_calls: BTreeMap<LogId, FileCalls>,
    /// Whether engines currently fail for lack of disk space.
    pub disk_full: bool,
    /// The usage of the disk, if it is finite.
    pub space: super::space::HostSpace,
    /// The extra latency of each engine call, in nanoseconds.
    pub engine_delay: u64,
    /// The time until which all engine calls hang.
    pub engines_hang_until: u64,
    /// Queries and reads of the log hang until this time.
    pub reads_hang_until: u64,
    /// The process that has a hung read, and when its first one began.
    pub hung_read: Option<(ProcessId, u64)>,
    /// When an engine was last seen executing a batch.
    pub executing_at: u64,
    /// The configuration version that the node acts on, and since when.
    pub config_since: (ConfigVersion, u64),
    /// The configuration that this process last reported.
    pub reported_config: ReportedConfig,
    /// A crash that is waiting for its crash point.
    pub pending_crash: Option<PendingCrash>,
    /// In an upgrade: whether the next start uses the new release.
    pub has_new_release: bool,
    /// Whether the host will never be restarted.
    pub is_gone: bool,
    /// The addresses of the cluster that the host's former cluster dissolved into.
    pub merge_targets: Vec<SocketAddr>,
    /// Whether the disk has failed, so that no write becomes durable.
    pub disk_failed: bool,
    /// The discovery provider has not answered since the process started.
    pub provider_failing: bool,
    /// The extra latency of each sync, in nanoseconds.
    pub disk_delay: u64,
    /// When the last queued sync completes. Syncs complete in order.
    pub disk_busy_until: u64,
    /// The links that the node considers open.
    pub links: Vec<LinkId>,
    /// The number of dials in progress.
    pub dials: usize,
    /// The number of consecutive timer inputs without time advancing, used to detect busy loops.
    pub spins: u32,
    /// The codes of the conditions that the process has logged.
    pub logged_conditions: std::collections::BTreeSet<String>,
}

impl Host {
    pub(crate) fn new(plan: HostPlan, clock: Clock) -> Self {
        Self { plan, clock, ..Self::default() }
    }

    /// The earliest world time at which the host's clock reads at least `local`.
    pub(crate) fn world_time(&mut self, local: Time) -> u64 {
        if let Some((cached, world)) = self.cached_timeout
            && cached == local
        {
            debug_assert_eq!(world, self.clock.world(local), "the cached timeout is stale");
            return world;
        }
        let world = self.clock.world(local);
        self.cached_timeout = Some((local, world));
        world
    }

    /// Modifies the clock and invalidates the cached timeout.
    pub(crate) fn disturb_clock(&mut self, disturb: impl FnOnce(&mut Clock)) {
        self.cached_timeout = None;
        disturb(&mut self.clock);
    }

    /// Whether the process is running, even if paused.
    pub(crate) fn is_up(&self) -> bool {
        self.node.is_some()
    }
}
