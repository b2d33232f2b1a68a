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

use quorate_node::{ClusterId, NodeId, Status};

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
    use std::path::Path;

    /// The files that may use a node, because they run it, aim faults and requests at it, or compare
    /// its decisions with the facts. The names are separated by spaces.
    const USING_NODES: [(&str, &str); 4] = [
        ("liveness", ""),
        ("../checks/src", "leadership lib"),
        (
            "world",
            "backups clients console convergence damage deliver engines faults follow_up host \
             interactive layouts leadership mod operator outputs placement poison process recovery \
             restores safeguards space streams triggers votes wall_clocks",
        ),
        ("world/failover", "faults liveness server"),
    ];

    #[test]
    fn checks_cannot_look_into_a_node() {
        for (directory, exempt) in USING_NODES {
            let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(directory);
            let paths = files.read_dir().unwrap().map(|entry| entry.unwrap().path());
            for path in paths.filter(|it| it.is_file()) {
                let name = path.file_stem().unwrap().to_str().unwrap();
                let source = std::fs::read_to_string(&path).unwrap();
                let source = source.split("mod tests {").next().unwrap();
                let uses = source.split("\nuse ").skip(1).filter_map(|it| it.split(';').next());
                let imports =
                    Vec::from_iter(uses.flat_map(|it| it.split(|c: char| !c.is_alphanumeric())));
                let accesses =
                    ["::Node::", ".node(", ".running()", "].node", ".node.as_", ".node else"];
                let uses_node = ["Node", "Shard", "Raft"].iter().any(|it| imports.contains(it))
                    || accesses.iter().any(|it| source.contains(it));
                assert!(
                    !uses_node || exempt.split(' ').any(|it| it == name),
                    "{path:?} uses a node"
                );
                assert!(!source.contains("marks::") || name == "triggers", "{path:?} uses a mark");
                assert!(!imports.contains(&"World") || directory.starts_with("world"), "{path:?}");
            }
        }
    }
}
