//! This node's identity, and which parts of it are durable.

use std::ops::Deref;

use crate::ClusterOptions;
use crate::history::History;
use crate::ids::{ClusterId, Incarnation, ServerProcess};
use crate::storage::{Identity, StorageOp};
use crate::version::ClusterVersion;

/// The stored [`Identity`] and the current run of the process. Dereferences to the former.
#[derive(Debug)]
pub struct LocalIdentity {
    identity: Identity,
    incarnation: Incarnation,
    /// Whether this incarnation is durable. The node contacts no peer before that.
    incarnation_durable: bool,
    /// Whether the cluster id in the identity is durable. It is not advertised before that.
    cluster_durable: bool,
}

impl LocalIdentity {
    /// Adds a new incarnation to the recovered identity, whose directory has the count `writes`.
    pub(super) fn new(
        mut identity: Identity,
        config: &ClusterOptions,
        nonce: u64,
        writes: u64,
    ) -> Self {
        let number = identity.incarnations.last().map_or(0, |s| s.number).saturating_add(1);
        let incarnation =
            Incarnation { number, nonce, release: config.release, writes_before: writes };
        identity.incarnations.push(incarnation);
        if identity.incarnations.len() > Identity::INCARNATIONS_MAX {
            identity.incarnations.remove(0);
        }
        let member = identity.cluster.is_some();
        if member && config.name.is_some() {
            // Persist the name, so that a later start without one keeps it.
            identity.name.clone_from(&config.name);
        }
        Self { identity, incarnation, incarnation_durable: false, cluster_durable: member }
    }

    /// This run of the process.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The history of the directory, whose durable write count is `writes`.
    pub(super) fn history(&self, writes: u64) -> History<'_> {
        History { incarnations: &self.identity.incarnations, writes }
    }

    /// This run, as others identify it.
    pub fn process(&self) -> ServerProcess {
        ServerProcess { node: self.identity.node, incarnation: self.incarnation.number }
    }

    /// Whether the incarnation is durable. The node contacts no peer before that.
    pub(crate) fn incarnation_durable(&self) -> bool {
        self.incarnation_durable
    }

    /// This run of the process, once it is durable.
    pub fn durable_incarnation(&self) -> Option<Incarnation> {
        self.incarnation_durable.then_some(self.incarnation)
    }

    /// The cluster id, once it is durable and may be advertised.
    pub fn known_cluster(&self) -> Option<ClusterId> {
        if self.cluster_durable { self.identity.cluster } else { None }
    }

    /// Records the cluster that this node bootstrapped or joined. It is not durable yet.
    pub(super) fn enter_cluster(&mut self, cluster: ClusterId, name: String) {
        assert!(self.identity.cluster.is_none(), "a node enters at most one cluster");
        assert!(self.incarnation_durable, "entered a cluster before the incarnation was durable");
        self.identity.cluster = Some(cluster);
        self.identity.name = Some(name);
        self.identity.import = None;
    }

    /// Records the cluster's version. Returns the write for that, if the version has risen.
    pub(super) fn raise_version(&mut self, version: ClusterVersion) -> Option<StorageOp> {
        (version > self.identity.cluster_version).then(|| {
            self.identity.cluster_version = version;
            self.storage_op()
        })
    }

    /// The write that makes the current identity durable.
    pub(super) fn storage_op(&self) -> StorageOp {
        StorageOp::Identity(self.identity.clone())
    }

    pub(super) fn mark_incarnation_durable(&mut self) {
        assert!(!self.incarnation_durable, "the incarnation is written once");
        self.incarnation_durable = true;
    }

    pub(super) fn mark_cluster_durable(&mut self) {
        assert!(self.identity.cluster.is_some(), "there is no cluster id to be durable");
        self.cluster_durable = true;
    }
}

impl Deref for LocalIdentity {
    type Target = Identity;

    fn deref(&self) -> &Identity {
        &self.identity
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn the_cluster_is_reported_only_once_it_is_durable() {
        let config = ClusterOptions::loopback("demo", 1);
        let mut identity = LocalIdentity::new(Identity::new(NodeId(1)), &config, 7, 0);
        identity.mark_incarnation_durable();
        identity.enter_cluster(ClusterId(5), "a".to_owned());
        assert_eq!(identity.known_cluster(), None);
        identity.mark_cluster_durable();
        assert_eq!(identity.known_cluster(), Some(ClusterId(5)));
    }
}
