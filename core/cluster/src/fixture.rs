//! The shared state that a component needs, for testing it without a `Cluster`.

use std::collections::VecDeque;

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use crate::api::{ClusterOptions, Counters, Output};
use crate::context::{Context, View};
use crate::identity::LocalIdentity;
use crate::ids::NodeId;
use crate::lifecycle::state::State;
use crate::peers::links::Links;
use crate::storage::Identity;
use crate::time::Time;

/// A started node with id 1 that has no links and no cluster.
pub(crate) struct Fixture {
    pub now: Time,
    pub config: ClusterOptions,
    identity: LocalIdentity,
    links: Links,
    out: VecDeque<Output>,
    rng: ChaCha8Rng,
    counters: Counters,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let config = ClusterOptions::loopback("demo", 2434);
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
        }
    }

    pub(crate) fn context(&mut self) -> Context<'_> {
        let view = View {
            now: self.now,
            config: &self.config,
            identity: &self.identity,
            state: State::Discovering,
            links: &self.links,
            raft: None,
            cluster_config: None,
            relayed_config: None,
        };
        let Self { out, rng, counters, .. } = self;
        Context { view, out, rng, counters }
    }

    /// Removes and returns the outputs emitted so far.
    pub(crate) fn outputs(&mut self) -> Vec<Output> {
        self.out.drain(..).collect()
    }
}
