//! The shared state that a component needs, for testing it without a `Node`.

use std::collections::VecDeque;

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use crate::ids::NodeId;
use crate::node::context::{Context, View};
use crate::node::identity::LocalIdentity;
use crate::node::peers::links::Links;
use crate::node::shards::index::ShardIndex;
use crate::node::shards::registry::ShardRegistry;
use crate::node::{Counters, NodeConfig, Output, State};
use crate::storage::Identity;
use crate::time::Time;

/// A started node with id 1 that has no links and no cluster.
pub(in crate::node) struct Fixture {
    pub now: Time,
    pub config: NodeConfig,
    identity: LocalIdentity,
    links: Links,
    out: VecDeque<Output>,
    rng: ChaCha8Rng,
    counters: Counters,
    shards: ShardRegistry,
    shard_index: ShardIndex,
}

impl Fixture {
    pub(in crate::node) fn new() -> Self {
        let config = NodeConfig::loopback("demo", 2434);
        let mut identity = LocalIdentity::new(Identity::new(NodeId(1)), &config, 0, 0);
        identity.mark_incarnation_durable();
        Self {
            now: Time::ZERO,
            config,
            identity,
            links: Links::default(),
            out: VecDeque::new(),
            rng: ChaCha8Rng::from_seed([0; 32]),
            counters: Counters::default(),
            shards: ShardRegistry::default(),
            shard_index: ShardIndex::default(),
        }
    }

    pub(in crate::node) fn context(&mut self) -> Context<'_> {
        let view = View {
            now: self.now,
            config: &self.config,
            identity: &self.identity,
            state: State::Discovering,
            links: &self.links,
            raft: None,
            cluster_config: None,
            relayed_config: None,
            shard_index: &self.shard_index,
        };
        let Self { out, rng, counters, shards, .. } = self;
        Context { view, out, rng, counters, shards }
    }

    /// Removes and returns the outputs emitted so far.
    pub(in crate::node) fn outputs(&mut self) -> Vec<Output> {
        self.out.drain(..).collect()
    }
}
