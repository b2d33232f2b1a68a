//! Finds the addresses of other nodes in member lists, DNS, EC2 and Kubernetes, without knowing which
//! are members.
//!
//! Every source implements `Provider` and is polled for as long as the node runs. The addresses are
//! only hints: the handshake authenticates peers, and membership changes only through Raft. The
//! core decides what a failing source means for bootstrapping.
#![forbid(unsafe_code)]

mod dns;
mod ec2;
mod kubernetes;
mod poller;
mod srv_query;

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_cluster::{SeedSource, SeedSourceKind, SeedSourceState};

pub use poller::{SeedUpdate, poll};
use quorate_config::{
    Ec2Config, Interfaces, KubernetesConfig, Members, ProviderConfig, TooManyCandidates,
};

/// Addresses, or a message for the operator with the cause and the next step. The message contains
/// no credentials, and nothing that varies between attempts: it is logged whenever it changes.
type LookupResult = Result<Vec<SocketAddr>, String>;

/// A source of node addresses.
trait Provider: Debug + Send + Sync {
    /// The name shown in logs and in the status.
    fn name(&self) -> String;

    /// Returns the current addresses. Finding none is an error. May block for a bounded time.
    fn lookup(&self) -> LookupResult;

    /// Groups the sorted result of a lookup by server. Several ports of one host are one server, and
    /// so is a name that has not resolved. A host may have an address of each family, so only one
    /// family is counted.
    fn servers(&self, addresses: &[SocketAddr]) -> Vec<Vec<SocketAddr>> {
        let (v4, v6): (Vec<_>, Vec<_>) = by_host(addresses).partition(|host| host[0].is_ipv4());
        let hosts = if v4.len() >= v6.len() { v4 } else { v6 };
        if hosts.len() > 1 { hosts } else { vec![addresses.to_vec()] }
    }
}

fn by_host(addresses: &[SocketAddr]) -> impl Iterator<Item = Vec<SocketAddr>> {
    addresses.chunk_by(|a, b| a.ip() == b.ip()).map(<[_]>::to_vec)
}

/// The IP addresses in a member list, by server.
#[derive(Debug)]
struct StaticAddresses(Vec<Vec<SocketAddr>>);

impl Provider for StaticAddresses {
    fn name(&self) -> String {
        "listed addresses".to_owned()
    }

    fn lookup(&self) -> LookupResult {
        Ok(self.0.concat())
    }

    fn servers(&self, _: &[SocketAddr]) -> Vec<Vec<SocketAddr>> {
        self.0.clone()
    }
}

/// The discovery sources of a node.
#[derive(Clone, Debug, Default)]
pub struct Sources(Vec<(SeedSourceKind, Arc<dyn Provider>)>);

impl Sources {
    /// Adds a member list. Each name is a separate source, so a slow one does not delay the rest.
    ///
    /// # Errors
    /// [`TooManyCandidates`] if the list expands to too many addresses.
    pub fn add_members(
        &mut self,
        members: &Members,
        kind: SeedSourceKind,
    ) -> Result<(), TooManyCandidates> {
        let candidates = members.expand()?;
        // Entries with different ports are different servers, even on one host.
        let mut servers = Vec::new();
        for member in &members.list {
            let entry = Members { list: vec![member.clone()], ..members.clone() }.expand()?;
            servers.extend(by_host(&entry.addresses));
        }
        servers.sort_unstable();
        servers.dedup();
        if !servers.is_empty() {
            self.0.push((kind, Arc::new(StaticAddresses(servers))));
        }
        for (name, ports) in candidates.hosts {
            let interfaces = members.interfaces.clone();
            self.0.push((kind, Arc::new(dns::HostName { name, ports, interfaces })));
        }
        Ok(())
    }

    /// Adds a provider. `default_port` applies to addresses for which it knows no port.
    pub fn add_provider(&mut self, config: ProviderConfig, default_port: u16) {
        let provider: Arc<dyn Provider> = match config {
            ProviderConfig::Dns { name, port } => Arc::new(dns::HostName {
                name,
                ports: vec![port.unwrap_or(default_port)],
                interfaces: Interfaces::default(),
            }),
            ProviderConfig::Srv(name) => Arc::new(dns::SrvName(name)),
            ProviderConfig::Ec2(config) => Arc::new(ec2::Ec2::new(config, default_port)),
            ProviderConfig::Kubernetes(config) => {
                Arc::new(kubernetes::Kubernetes::new(config, default_port))
            }
        };
        self.0.push((SeedSourceKind::Provider, provider));
    }

    /// Whether there are no sources.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The state of the sources before the first lookup.
    pub fn pending(&self) -> Vec<SeedSource> {
        let pending = self.0.iter().map(|(kind, provider)| SeedSource {
            name: provider.name(),
            kind: *kind,
            state: SeedSourceState::Pending,
        });
        pending.collect()
    }
}

/// The provider that `<auto-detection>` selects: Kubernetes in a pod with a service account, EC2 on
/// an instance with a role. On EC2 hardware this blocks while it asks the metadata service.
#[must_use]
pub fn detect_provider() -> Option<ProviderConfig> {
    if kubernetes::is_in_pod() {
        return Some(ProviderConfig::Kubernetes(KubernetesConfig::default()));
    }
    ec2::is_instance_with_role().then(|| ProviderConfig::Ec2(Ec2Config::default()))
}

/// The value of the first of these environment variables that is set and not empty.
fn first_env(names: &[&str]) -> Option<String> {
    names.iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stands_for_as_many_servers_as_it_has_hosts() {
        let servers = |addresses: &[&str]| {
            let addresses = Vec::from_iter(addresses.iter().map(|it| it.parse().unwrap()));
            dns::SrvName(String::new()).servers(&addresses).len()
        };
        assert_eq!(servers(&[]), 1);
        assert_eq!(servers(&["10.0.0.1:1", "10.0.0.1:2", "[fd00::1]:1"]), 1);
        assert_eq!(servers(&["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1", "[fd00::2]:1"]), 2);
        assert_eq!(servers(&["[fd00::1]:1", "[fd00::2]:1", "[fd00::3]:1"]), 3);
    }
}
