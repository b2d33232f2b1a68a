//! The state machine that a driver sees: the cluster and its host behind one interface.

use std::sync::Arc;

use quorate_cluster::Cluster;

use super::host::ShardHost;
use super::{Input, LocalPeers, NodeConfig, Output, State};
use crate::backup::{BackupReport, Stamp};
use crate::client::Layout;
use crate::configuration::{Configuration, QuorateRules};
use crate::ids::{ClusterId, LogId, NodeId};
use crate::raft::Raft;
use crate::shard::Shard;
use crate::storage::Recovered;
use crate::time::{Time, WallTime};

/// One node of a cluster. See the crate's documentation for the contract.
#[derive(Debug)]
pub struct Node {
    pub(super) cluster: Cluster,
    pub(super) host: ShardHost,
}

impl Node {
    /// Creates a node from the `recovered` storage state. All its randomness derives from `seed`.
    /// The first outputs are available immediately.
    #[must_use]
    pub fn new(config: NodeConfig, recovered: Recovered, seed: [u8; 32], now: Time) -> Self {
        let mut cluster = Cluster::new(config.cluster.clone(), &QuorateRules, recovered, seed, now);
        let mut host = ShardHost::new(config, cluster.view().identity.process(), now);
        host.complete_turn(&mut cluster);
        Self { cluster, host }
    }

    /// Processes one input at time `now`. The caller must drain [`Node::poll_output`] afterwards.
    pub fn handle(&mut self, now: Time, input: Input) {
        let Self { cluster, host } = self;
        if cluster.is_stopped() {
            return;
        }
        host.begin_input(now);
        match input {
            Input::Cluster(input) => cluster.handle(now, input, host),
            input => {
                cluster.begin_turn(now);
                host.drain(cluster);
                host.route(cluster, input);
            }
        }
        host.complete_turn(cluster);
    }

    /// Sets the wall-clock time of the next input. It labels log entries and backups, and is
    /// ignored unless [`NodeConfig::backup`] is set.
    pub fn set_wall_clock(&mut self, wall: WallTime) {
        self.host.backups.set_wall_clock(wall);
    }

    /// The time of day with which the latest input labelled entries, if this node backs up.
    #[must_use]
    pub fn time_of_day(&self) -> Option<Stamp> {
        self.host.common.shards.wall()
    }

    /// The latest report about the continuous backup of the shard with this log.
    #[must_use]
    pub fn backup_report(&self, log: LogId) -> Option<&BackupReport> {
        self.host.backups.report(log)
    }

    /// The next output, or `None` when all are drained.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.host.common.out.pop_front()
    }

    /// When the [`Timer`](crate::ClusterInput::Timer) input is due; `None` once stopped.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Time> {
        self.cluster.next_timeout()
    }

    /// The id by which the cluster knows this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.cluster.id()
    }

    /// This run of the node.
    #[must_use]
    pub fn process(&self) -> crate::sql::ServerProcess {
        self.cluster.view().identity.process()
    }

    /// The node's current state in the cluster lifecycle.
    #[must_use]
    pub fn state(&self) -> State {
        self.cluster.state()
    }

    /// The local Raft instance of the configuration log, once the node has a cluster.
    #[must_use]
    pub fn configuration_log(&self) -> Option<&Raft> {
        self.cluster.view().raft
    }

    /// The local copy of the shard with this log, if any.
    #[must_use]
    pub fn shard(&self, log: LogId) -> Option<&Shard> {
        self.host.common.shards.shard(log)
    }

    /// The cluster layout for clients; `None` until the node has a configuration.
    #[must_use]
    pub fn layout(&self) -> Option<Layout> {
        let config = self.configuration()?;
        let layout = crate::layout::from_config(config, |log| self.host.known_owners.get(log));
        Some(Layout { is_sender_impaired: self.cluster.should_be_avoided(), ..layout })
    }

    /// The members that run on this machine, and how its clients reach them.
    #[must_use]
    pub fn local_peers(&self) -> &LocalPeers {
        self.host.local_peers.table()
    }

    /// The applied cluster configuration.
    #[must_use]
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.cluster.configuration()
    }

    /// The cluster id, once it is durable.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.cluster_id()
    }

    /// The newest committed configuration that this node knows: the applied one, or a newer one
    /// relayed after the node's removal.
    #[must_use]
    pub fn latest_config(&self) -> Option<&Arc<Configuration>> {
        self.cluster.view().latest_config()
    }

    /// The local shard copies, by log.
    pub fn shards(&self) -> impl Iterator<Item = (LogId, &Shard)> {
        self.host.common.shards.iter()
    }

    /// How short of space this node or a connected peer is.
    #[must_use]
    pub fn space_level(&self, node: NodeId) -> crate::space::SpaceLevel {
        self.host.common.shards.space_level(node)
    }

    /// Whether a local shard runs no timers, and does not wait for its turn to wake.
    #[must_use]
    pub fn is_shard_dormant(&self, log: LogId) -> bool {
        !self.host.common.shards.is_awake(log) && !self.host.common.shards.is_waiting(log)
    }
}
