//! The shared state that a component needs, for testing it without a `Cluster`.

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use crate::api::{ClusterOptions, Output};
use crate::context::LocalNode;
use crate::identity::LocalIdentity;
use crate::ids::NodeId;
use crate::storage::Identity;
use crate::time::Time;

impl LocalNode {
    /// A started node with id 1 that has no links and no cluster.
    pub(crate) fn fixture() -> Self {
        let options = ClusterOptions::loopback("demo", 2434);
        let mut identity = LocalIdentity::new(Identity::new(NodeId(1)), &options, 0, 0);
        identity.mark_incarnation_durable();
        Self::new(options, identity, ChaCha8Rng::from_seed([0; 32]), Time::ZERO)
    }

    /// Removes and returns the outputs emitted so far.
    pub(crate) fn outputs(&mut self) -> Vec<Output> {
        self.out.drain(..).collect()
    }
}
