//! The shared state that a component needs, for testing it without a `Node`.

use std::collections::VecDeque;

use quorate_cluster::Cluster;

use crate::context::Context;
use crate::shards::registry::ShardRegistry;
use crate::{NodeConfig, Output};
use crate::{NodeId, Recovered, Time};

/// A node with id 1 that has no links and no cluster.
pub(crate) struct Fixture {
    pub now: Time,
    pub config: NodeConfig,
    cluster: Cluster,
    out: VecDeque<Output>,
    shards: ShardRegistry,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let (config, now) = (NodeConfig::loopback("demo", 2434), Time::ZERO);
        let recovered = Recovered::fresh(NodeId(1));
        let mut cluster = Cluster::new(
            config.cluster.clone(),
            &crate::configuration::QuorateRules,
            recovered,
            [0; 32],
            now,
        );
        cluster.complete_turn();
        let shards = ShardRegistry::new(&config, now);
        Self { now, config, cluster, out: VecDeque::new(), shards }
    }

    pub(crate) fn context(&mut self) -> Context<'_> {
        let mut shared = self.cluster.share();
        (shared.view.now, shared.view.options) = (self.now, &self.config);
        Context::new(shared, &self.config, &mut self.out, &mut self.shards)
    }

    /// Removes and returns the outputs emitted so far.
    pub(crate) fn outputs(&mut self) -> Vec<Output> {
        self.out.drain(..).collect()
    }
}
