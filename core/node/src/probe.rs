//! The internal state of a [`Node`] that scenario tests observe or disturb. Drivers must not use it.

use std::collections::BTreeMap;

use quorate_cluster::{Cluster, HostInput};

use crate::configuration::ConfigCommand;
use crate::raft::Membership;
use crate::shard::{RestoreState, Shard};
use crate::sql::Position;
use crate::{Condition, LogId, Node, NodeId, StuckShard, Term};

/// Reads a node's internal state.
#[derive(Clone, Copy, Debug)]
pub struct Probe<'a>(pub &'a Node);

impl<'a> Probe<'a> {
    /// The lifecycle on which the node runs.
    pub fn cluster(self) -> &'a Cluster {
        &self.0.cluster
    }

    /// The result of the node's own checks, including conditions that have only just begun.
    pub fn own_conditions(self) -> Vec<Condition> {
        self.0.inspector().own_conditions(&[])
    }

    /// Why the shard is stuck, if it is.
    pub fn stuck_shard(self, log: LogId) -> Option<StuckShard> {
        self.0.inspector().stuck_shard(log)
    }

    /// The logs of the shards that are not idle.
    pub fn awake_logs(self) -> Vec<LogId> {
        self.0.host.common.shards.awake_logs()
    }

    /// Whether the shard waits for its turn to wake.
    pub fn is_waiting(self, log: LogId) -> bool {
        self.0.host.common.shards.is_waiting(log)
    }

    /// How often a shard has been borrowed in order to change it.
    pub fn touches(self) -> u64 {
        self.0.host.common.shards.touches()
    }

    /// The last reported leader and term of each shard.
    pub fn owners(self) -> &'a BTreeMap<LogId, (NodeId, Term)> {
        self.0.host.common.shards.owners()
    }

    /// The owner and the voters of a shard, according to the reports of its copies.
    pub fn reported(self, log: LogId) -> (Option<NodeId>, Option<&'a Membership>) {
        let (view, reports) = (self.0.inspector(), &self.0.host.common.shards.reports);
        (reports.owner(&view, log), reports.voters(&view, log))
    }

    /// Whether the node sends a snapshot of the shard.
    pub fn is_donor_for(self, log: LogId) -> bool {
        self.0.host.copies.exports.is_donor_for(log)
    }

    /// The position of the entry of the restore that this node leads, once it is proposed.
    pub fn restore_entry(self, log: LogId) -> Option<Position> {
        match self.0.shard(log)?.restore_state(self.0.host.restores.stage(log)?)? {
            RestoreState::Proposed(at) => Some(*at),
            _ => None,
        }
    }
}

/// Changes a node's internal state between two inputs.
#[derive(Debug)]
pub struct Tamper<'a>(pub &'a mut Node);

impl<'a> Tamper<'a> {
    /// Borrows a shard and wakes it. Its outputs are collected with the next input.
    pub fn shard(self, log: LogId) -> Option<&'a mut Shard> {
        self.0.host.common.shards.touch(log)
    }

    /// Borrows a shard without waking it.
    pub fn sleeping_shard(self, log: LogId) -> Option<&'a mut Shard> {
        self.0.host.common.shards.bookkeeping(log)
    }

    /// Lets the heartbeat rounds of all sleeping owners advance.
    pub fn advance_rounds(self) {
        self.0.host.common.shards.advance_rounds();
    }

    /// Asks the coordinator for a change in the node's name.
    pub fn request_change(self, command: ConfigCommand) {
        self.0.cluster.handle_host(HostInput::Change(command.into()), &());
    }
}
