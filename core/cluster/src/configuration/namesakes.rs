//! Keeps a second machine with a server's name from taking that server's place.
//!
//! A new node may replace an absent server of its name, because that is how a server returns after
//! the loss of its disk. A node that has run at the same time as the server cannot be that server. The
//! record of such a *namesake* is in the configuration, so that it outlasts a restart of any of them.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{Applied, Configuration, Rejection, servers};
use crate::ids::{ConfigVersion, NodeId};

/// A node that has asked for the name of a running server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Namesake {
    /// The name that it may not have.
    pub name: String,
    /// The address of the server that had the name.
    pub holder: SocketAddr,
    /// The configuration version that recorded this.
    pub since: ConfigVersion,
}

impl Configuration {
    /// How many namesakes are remembered.
    const NAMESAKES_MAX: usize = 256;

    /// Rejects `name` for a node that has run beside a server of that name. The server need not be
    /// listed now: a dynamic one is not while it restarts.
    pub(crate) fn check_namesake(&self, node: NodeId, name: &str) -> Result<(), Rejection> {
        match self.namesakes.get(&node).filter(|it| it.name == name) {
            Some(it) => Err(Rejection::DuplicateName { name: it.name.clone(), holder: it.holder }),
            None => Ok(()),
        }
    }

    /// Makes `name` available to any node, because an operator has taken it from its server.
    pub(crate) fn release_name(&mut self, name: &str) {
        self.namesakes.retain(|_, it| it.name != name);
    }
}

/// Records that `node` has run beside the server `holder`, under the same name.
pub(crate) fn record(config: &mut Configuration, node: NodeId, holder: NodeId) -> Applied {
    let Some(server) = config.servers.get(&holder) else { return Applied::Unchanged };
    if config.servers.contains_key(&node) || config.check_namesake(node, &server.name).is_err() {
        return Applied::Unchanged;
    }
    let (name, holder) = (server.name.clone(), server.addresses.node);
    config.namesakes.insert(node, Namesake { name, holder, since: config.version.next() });
    servers::forget_oldest(&mut config.namesakes, Configuration::NAMESAKES_MAX, |it| it.since);
    Applied::Changed
}
