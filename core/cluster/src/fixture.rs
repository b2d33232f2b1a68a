//! The shared state that a component needs, for testing it without a `Cluster`.

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

use crate::api::{ClusterOptions, Output};
use crate::configuration::{
    ConfigCommand, Configuration, HostRules, HostValue, Rejection, ShardRef,
};
use crate::context::LocalNode;
use crate::identity::LocalIdentity;
use crate::ids::{DatabaseId, NodeId};
use crate::storage::Identity;
use crate::time::Time;
use crate::version::ClusterVersion;

impl LocalNode {
    /// A started node with id 1 that has no links and no cluster.
    pub(crate) fn fixture() -> Self {
        let options = ClusterOptions::loopback("demo", 2434);
        let mut identity = LocalIdentity::new(Identity::new(NodeId(1)), &options, 0, 0);
        identity.mark_incarnation_durable();
        Self::new(options, &(), identity, ChaCha8Rng::from_seed([0; 32]), Time::ZERO)
    }

    /// Removes and returns the outputs emitted so far.
    pub(crate) fn outputs(&mut self) -> Vec<Output> {
        self.out.drain(..).collect()
    }
}

/// A host that keeps one text in the configuration, and restricts access while it has one. It
/// refuses an empty text.
#[derive(Debug)]
pub(crate) struct Secret;

impl Secret {
    pub(crate) fn set(text: &str) -> ConfigCommand {
        let (host_command, needs) = (HostValue::new(&text), ClusterVersion::FIRST);
        ConfigCommand::Host { host_command, needs, is_repeatable: false }
    }

    pub(crate) fn of(config: &Configuration) -> Option<&str> {
        config.host_state.as_ref()?.get().map(String::as_str)
    }
}

impl HostRules for Secret {
    fn apply(
        &self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<Option<HostValue>, Rejection> {
        let ConfigCommand::Host { host_command, .. } = command else {
            return Ok(config.host_state.clone());
        };
        match host_command.get::<String>().ok_or(Rejection::Unreadable)?.as_str() {
            "" => Err(Rejection::Host { host_rejection: HostValue::new(&"empty") }),
            _ => Ok(Some(host_command.clone())),
        }
    }

    fn can_read(&self, config: &Configuration) -> bool {
        config.host_state.is_none() || Self::of(config).is_some()
    }
}

impl ConfigCommand {
    /// Creates a database with the default rules: one shard, placed on every server.
    pub(crate) fn create_database(name: impl Into<String>, id: DatabaseId) -> Self {
        Self::CreateDatabase { name: name.into(), id, rules: Box::default() }
    }
}

/// The choices that a host makes from [`ShardRef::candidates`].
impl ShardRef<'_> {
    pub(crate) fn preferred_leader(self) -> Option<NodeId> {
        self.candidates().first().copied()
    }

    pub(crate) fn preferred_owner(self) -> Option<NodeId> {
        self.preferred_leader().filter(|node| self.may_own(*node))
    }

    pub(crate) fn may_own(self, node: NodeId) -> bool {
        self.shard.owner.is_none() || self.is_static_owner(node)
    }
}
