//! The hosts of a run and the configuration of their nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use quorate_node::configuration::{AutoRemove, Defaults, Registration, Role};

use crate::addresses::address;
use crate::clock::MS;
use crate::random::{RngStream, SimRng};

/// The settings that must match for two nodes to connect. Only equality matters, so each is a
/// number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Credentials {
    /// Identifies the group name.
    pub group: u8,
    /// Stands for the password: hosts with equal numbers have the same one.
    pub password: u8,
    /// Identifies the encryption settings.
    pub encryption: u8,
}

impl Credentials {
    /// The group name that a node with these credentials is configured with.
    pub fn group_name(self) -> String {
        format!("group-{}", self.group)
    }
}

/// How a starting node learns its own address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AddressKnowledge {
    /// An operator configured the address.
    Configured,
    /// The node detects the correct address among its host's interfaces.
    #[default]
    Detected,
    /// The host has no address yet. The node learns it this many nanoseconds after each start.
    Late(u64),
}

/// The plan for one host.
#[derive(Clone, Debug, Default)]
pub struct HostPlan {
    /// The index of this host among those of the run.
    pub index: usize,
    /// The configured server name, or `None` to derive it from the node id.
    pub name: Option<String>,
    /// The time of its first start, or `None` for a spare host that only runs a cloned directory.
    pub start_at: Option<u64>,
    /// Whether it uses multicast.
    pub multicast: bool,
    /// The configured seed addresses.
    pub seeds: Vec<SocketAddr>,
    /// If set, `seeds` come from a provider that fails for this many nanoseconds after each start.
    pub provider_outage: Option<u64>,
    /// How the node learns its own address.
    pub address_knowledge: AddressKnowledge,
    /// The credentials that it authenticates with.
    pub credentials: Credentials,
    /// Whether the node is restarted after a graceful shutdown.
    pub returns_after_leaving: bool,
    /// Whether a directory that is rejected as stale is replaced by an empty one.
    pub replaces_stale_directory: bool,
}

impl HostPlan {
    /// A host with default settings.
    pub fn plain(index: usize) -> Self {
        Self {
            index,
            name: Some(format!("n{index}")),
            start_at: Some(0),
            multicast: true,
            returns_after_leaving: true,
            replaces_stale_directory: true,
            ..Self::default()
        }
    }
}

impl fmt::Display for HostPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {} '{}'", self.index, self.name.as_deref().unwrap_or("(by id)"))?;
        match self.start_at {
            Some(at) => write!(f, " starts at {} ms", at / MS)?,
            None => write!(f, " spare for clones")?,
        }
        let Credentials { group, password, encryption } = self.credentials;
        write!(f, " group {group} password {password} encryption {encryption}")?;
        write!(f, " multicast {} seeds {:?}", self.multicast, self.seeds)?;
        write!(f, " address {:?}", self.address_knowledge)?;
        if let Some(outage) = self.provider_outage {
            write!(f, " provider outage {} ms", outage / MS)?;
        }
        Ok(())
    }
}

/// The number of spare hosts, which stay empty until a directory is cloned to them.
const SPARES: usize = 2;

/// How the nodes of a run discover each other.
#[derive(Clone, Copy)]
enum DiscoveryMode {
    Multicast,
    List,
    Both,
    Mixed,
}

/// Occasionally draws an unusual cluster size: one or two hosts, or ten and more.
fn unusual_size(seed: u64) -> Option<usize> {
    let mut rng = SimRng::new(seed ^ 0x512e, RngStream::Plan);
    rng.one_in(12).then(|| rng.pick(&[1, 2, 2, 10, 12, 15]))
}

/// In some runs, addresses are configured explicitly or become known late.
fn draw_address_knowledge(seed: u64, hosts: &mut [HostPlan]) {
    let mut rng = SimRng::new(seed ^ 0xadd7, RngStream::Plan);
    let (configured, late) = (rng.one_in(4), rng.one_in(4));
    for host in hosts {
        host.address_knowledge = match (configured, late && rng.one_in(2)) {
            (_, true) => AddressKnowledge::Late(rng.below(5_000 * MS)),
            (true, false) => AddressKnowledge::Configured,
            (false, false) => AddressKnowledge::Detected,
        };
    }
}

/// In some runs, complete seed lists come from a discovery provider that fails at first.
fn provider_outages(seed: u64, hosts: &mut [HostPlan]) {
    let mut rng = SimRng::new(seed ^ 0xd15c, RngStream::Plan);
    if !rng.one_in(6) {
        return;
    }
    for host in hosts.iter_mut().filter(|host| host.seeds.contains(&address(host.index))) {
        host.provider_outage = Some(rng.below(6_000 * MS));
    }
}

/// Draws the hosts. Only if the plan `may_exceed` its budget do their credentials differ.
pub(super) fn draw(seed: u64, rng: &mut SimRng, may_exceed: bool) -> Vec<HostPlan> {
    let usual = usize::try_from(rng.between(3, 9)).unwrap_or(3);
    let count = unusual_size(seed).unwrap_or(usual);
    use DiscoveryMode::{Both, List, Mixed, Multicast};
    let discovery = rng.pick(&[Multicast, Multicast, List, Both, Mixed]);
    let late = rng.one_in(2);
    let mixed_credentials = rng.one_in(4) && may_exceed;
    let spread = rng.pick(&[50, 50, 500, 3_000]);
    let mut hosts = Vec::new();
    for index in 0..count {
        let mut host = HostPlan::plain(index);
        let is_late = late && index >= 2 && rng.one_in(3);
        let range = if is_late { 20_000 } else { spread };
        host.start_at = Some(rng.below(range * MS));
        // Seed lists are complete, so they include the spare hosts.
        let seeds = || (0..count + SPARES).map(address).collect();
        (host.multicast, host.seeds) = match discovery {
            Multicast => (true, Vec::new()),
            List => (false, seeds()),
            Both => (true, seeds()),
            Mixed if index == 0 || rng.one_in(2) => (true, seeds()),
            Mixed => (true, vec![address(0)]),
        };
        if mixed_credentials && index >= 2 && rng.one_in(3) {
            let wrong = rng.index(3);
            let differs = |field| u8::from(wrong == field);
            host.credentials =
                Credentials { group: differs(0), password: differs(1), encryption: differs(2) };
        }
        host.returns_after_leaving = rng.one_in(2);
        host.replaces_stale_directory = rng.one_in(2);
        hosts.push(host);
    }
    names(rng, &mut hosts);
    spares(rng, &mut hosts);
    draw_address_knowledge(seed, &mut hosts);
    provider_outages(seed, &mut hosts);
    hosts
}

/// Occasionally gives two hosts the same name, or leaves a host without one.
fn names(rng: &mut SimRng, hosts: &mut [HostPlan]) {
    if rng.one_in(4) {
        let (one, other) = (rng.index(hosts.len()), rng.index(hosts.len()));
        hosts[one].name = hosts[other].name.clone();
    }
    if rng.one_in(8) {
        let index = rng.index(hosts.len());
        hosts[index].name = None;
    }
}

/// Adds the spare hosts.
fn spares(rng: &mut SimRng, hosts: &mut Vec<HostPlan>) {
    for _ in 0..SPARES {
        let template = rng.index(hosts.len());
        let mut spare = hosts[template].clone();
        spare.index = hosts.len();
        spare.start_at = None;
        hosts.push(spare);
    }
}

pub(super) fn defaults(rng: &mut SimRng, hosts: &[HostPlan]) -> Defaults {
    let new_node_strategy =
        rng.pick(&[Registration::Static, Registration::Dynamic, Registration::Dynamic]);
    let mut roles = BTreeMap::from([("*".to_owned(), Role::Master)]);
    if rng.one_in(3) {
        for name in hosts.iter().filter_map(|host| host.name.clone()) {
            if rng.one_in(3) {
                roles.insert(name, rng.pick(&[Role::Master, Role::Replica, Role::Replica]));
            }
        }
    }
    if rng.one_in(10) {
        roles.insert("*".to_owned(), Role::Replica);
    }
    let after = AutoRemove::AfterMs(rng.between(500, 10_000));
    let auto_remove =
        rng.pick(&[AutoRemove::Immediately, AutoRemove::Immediately, after, AutoRemove::Never]);
    let expect = if rng.one_in(4) { u32::try_from(rng.between(2, 4)).unwrap_or(2) } else { 0 };
    Defaults { new_node_strategy, roles, auto_remove, expect }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::Plan;

    #[test]
    fn runs_have_one_to_fifteen_hosts() {
        let started = |seed| Plan::from_seed(seed).starting().count();
        let sizes: BTreeSet<usize> = (0..1_000).map(started).collect();
        assert_eq!(sizes, (1..=10).chain([12, 15]).collect());
    }
}
