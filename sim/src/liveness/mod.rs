//! The requirements that apply after the last fault, and the [service] under permanent ones.
//!
//! A run that stayed within its fault budget must end [healthy], without exception. In any
//! other run, the servers must [name their outages](outages). Both checks see only the disks, the
//! committed logs, and the replies to status requests and probe writes.

pub(crate) mod electability;
mod gaps;
pub(crate) mod healthy;
pub(crate) mod outages;
mod placement;
pub(crate) mod service;

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{ClusterId, NodeId, Status};

use crate::checks::Checks;
use crate::disk::Directory;
use crate::plan::Credentials;

/// A server that is running.
#[derive(Debug)]
pub(crate) struct RunningServer<'a> {
    pub host: usize,
    pub directory: &'a Directory,
    /// Its reply to a status request.
    pub status: Status,
}

impl RunningServer<'_> {
    pub(crate) fn id(&self) -> NodeId {
        self.directory.node
    }

    /// The cluster that its directory belongs to.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.directory.durable.identity.cluster
    }
}

/// The running servers, grouped by the credentials with which they can connect to each other.
pub(crate) type Groups<'a> = BTreeMap<Credentials, Vec<RunningServer<'a>>>;

/// The state of a run that is observable outside its nodes.
#[derive(Debug)]
pub(crate) struct Observation<'a> {
    pub groups: Groups<'a>,
    /// The committed history of every log.
    pub ledgers: &'a Checks,
    /// Whether the hosts have engines. Without them, no shard is ever opened.
    pub has_engines: bool,
    /// The servers that are gone for good, and that the operator leaves in the configuration.
    pub lost: BTreeSet<NodeId>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn checks_cannot_look_into_a_node() {
        let sources = [
            include_str!("electability.rs"),
            include_str!("gaps.rs"),
            include_str!("healthy.rs"),
            include_str!("outages.rs"),
            include_str!("service.rs"),
        ];
        let imports = sources
            .iter()
            .flat_map(|source| source.lines())
            .filter(|line| line.starts_with("use "));
        for word in imports.flat_map(|line| line.split(|c: char| !c.is_alphanumeric())) {
            assert!(!["Node", "Shard", "Raft", "World"].contains(&word), "{word} is imported");
        }
    }
}
