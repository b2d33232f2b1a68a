//! The hosts of a run and the configuration of their nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use quorate_core::configuration::{AutoRemove, Defaults, Registration, Role};

use crate::network::{MS, address};
use crate::random::{Dice, Stream};

/// The settings that must match for two nodes to connect. Only equality matters, so each is a
/// number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Credentials {
    /// Identifies the group name.
    pub group: u8,
    /// Identifies the password.
    pub password: u8,
    /// Identifies the encryption settings.
    pub encryption: u8,
}

impl Credentials {
    /// The group name.
    #[must_use]
    pub fn group_name(self) -> String {
        format!("group-{}", self.group)
    }
}

/// How a starting node learns its own address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Whereabouts {
    /// An operator configured the address.
    Told,
    /// The node detects the correct address among its host's interfaces.
    Found,
    /// The host has no address yet. The node learns it this many nanoseconds after each start.
    Late(u64),
}

/// The plan for one host.
#[derive(Clone, Debug)]
pub struct HostPlan {
    /// The host's index.
    pub place: usize,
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
    pub whereabouts: Whereabouts,
    /// The credentials that it authenticates with.
    pub credentials: Credentials,
    /// Whether the node is restarted after a graceful shutdown.
    pub returns_after_leaving: bool,
    /// Whether a directory that is rejected as stale is replaced by an empty one.
    pub renews_stale: bool,
    /// The time in nanoseconds until which it runs an older release, or 0 if it never does.
    pub upgraded_at: u64,
}

impl HostPlan {
    /// A host with default settings.
    #[must_use]
    pub fn plain(place: usize) -> Self {
        Self {
            place,
            name: Some(format!("n{place}")),
            start_at: Some(0),
            multicast: true,
            seeds: Vec::new(),
            provider_outage: None,
            whereabouts: Whereabouts::Found,
            credentials: Credentials { group: 0, password: 0, encryption: 0 },
            returns_after_leaving: true,
            renews_stale: true,
            upgraded_at: 0,
        }
    }
}

impl fmt::Display for HostPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {} '{}'", self.place, self.name.as_deref().unwrap_or("(by id)"))?;
        match self.start_at {
            Some(at) => write!(f, " starts at {} ms", at / MS)?,
            None => write!(f, " spare for clones")?,
        }
        let Credentials { group, password, encryption } = self.credentials;
        write!(f, " group {group} password {password} encryption {encryption}")?;
        write!(f, " multicast {} seeds {:?}", self.multicast, self.seeds)?;
        write!(f, " address {:?}", self.whereabouts)?;
        if let Some(outage) = self.provider_outage {
            write!(f, " provider outage {} ms", outage / MS)?;
        }
        match self.upgraded_at {
            0 => Ok(()),
            at => write!(f, " older release until {} ms", at / MS),
        }
    }
}

/// The number of spare hosts, which stay empty until a directory is cloned to them.
const SPARES: usize = 2;

/// How the nodes of a run discover each other.
#[derive(Clone, Copy)]
enum Finding {
    Multicast,
    List,
    Both,
    Mixed,
}

/// Occasionally draws an unusual cluster size: one or two hosts, or ten and more.
fn unusual(seed: u64) -> Option<usize> {
    let mut dice = Dice::new(seed ^ 0x512e, Stream::Plan);
    dice.one_in(12).then(|| dice.pick(&[1, 2, 2, 10, 12, 15]))
}

/// In some runs, addresses are configured explicitly or become known late.
fn place(seed: u64, hosts: &mut [HostPlan]) {
    let mut dice = Dice::new(seed ^ 0xadd7, Stream::Plan);
    let (told, late) = (dice.one_in(4), dice.one_in(4));
    for host in hosts {
        host.whereabouts = match (told, late && dice.one_in(2)) {
            (_, true) => Whereabouts::Late(dice.below(5_000 * MS)),
            (true, false) => Whereabouts::Told,
            (false, false) => Whereabouts::Found,
        };
    }
}

/// In some runs, complete seed lists come from a discovery provider that fails at first.
fn provider_outages(seed: u64, hosts: &mut [HostPlan]) {
    let mut dice = Dice::new(seed ^ 0xd15c, Stream::Plan);
    if !dice.one_in(6) {
        return;
    }
    for host in hosts.iter_mut().filter(|host| host.seeds.contains(&address(host.place))) {
        host.provider_outage = Some(dice.below(6_000 * MS));
    }
}

/// In some runs, servers undergo a rolling upgrade while faults are injected.
pub(super) fn upgrade(seed: u64, hosts: &mut [HostPlan], safety: u64) {
    let mut dice = Dice::new(seed ^ 0x0bde, Stream::Plan);
    if !dice.one_in(4) {
        return;
    }
    for host in hosts {
        host.upgraded_at = if dice.one_in(3) { 0 } else { dice.between(1, safety - 1) };
    }
}

pub(super) fn draw(seed: u64, dice: &mut Dice) -> Vec<HostPlan> {
    let usual = usize::try_from(dice.between(3, 9)).unwrap_or(3);
    let count = unusual(seed).unwrap_or(usual);
    let finding = dice.pick(&[
        Finding::Multicast,
        Finding::Multicast,
        Finding::List,
        Finding::Both,
        Finding::Mixed,
    ]);
    let late = dice.one_in(2);
    let strangers = dice.one_in(6);
    let spread = dice.pick(&[50, 50, 500, 3_000]);
    let mut hosts = Vec::new();
    for place in 0..count {
        let mut host = HostPlan::plain(place);
        let is_late = late && place >= 2 && dice.one_in(3);
        let range = if is_late { 20_000 } else { spread };
        host.start_at = Some(dice.below(range * MS));
        // Seed lists are complete, so they include the spare hosts.
        let seeds = || (0..count + SPARES).map(address).collect();
        (host.multicast, host.seeds) = match finding {
            Finding::Multicast => (true, Vec::new()),
            Finding::List => (false, seeds()),
            Finding::Both => (true, seeds()),
            Finding::Mixed if place == 0 || dice.one_in(2) => (true, seeds()),
            Finding::Mixed => (true, vec![address(0)]),
        };
        if strangers && place >= 2 && dice.one_in(3) {
            let wrong = dice.index(3);
            let differs = |which| u8::from(wrong == which);
            host.credentials =
                Credentials { group: differs(0), password: differs(1), encryption: differs(2) };
        }
        host.returns_after_leaving = dice.one_in(2);
        host.renews_stale = dice.one_in(2);
        hosts.push(host);
    }
    names(dice, &mut hosts);
    spares(dice, &mut hosts);
    place(seed, &mut hosts);
    provider_outages(seed, &mut hosts);
    hosts
}

/// Occasionally gives two hosts the same name, or leaves a host without one.
fn names(dice: &mut Dice, hosts: &mut [HostPlan]) {
    if dice.one_in(8) {
        let (one, other) = (dice.index(hosts.len()), dice.index(hosts.len()));
        hosts[one].name = hosts[other].name.clone();
    }
    if dice.one_in(8) {
        let place = dice.index(hosts.len());
        hosts[place].name = None;
    }
}

/// Adds the spare hosts.
fn spares(dice: &mut Dice, hosts: &mut Vec<HostPlan>) {
    for _ in 0..SPARES {
        let of = dice.index(hosts.len());
        let mut spare = hosts[of].clone();
        spare.place = hosts.len();
        spare.start_at = None;
        hosts.push(spare);
    }
}

pub(super) fn defaults(dice: &mut Dice, hosts: &[HostPlan]) -> Defaults {
    let new_node_strategy =
        dice.pick(&[Registration::Static, Registration::Dynamic, Registration::Dynamic]);
    let mut roles = BTreeMap::from([("*".to_owned(), Role::Master)]);
    if dice.one_in(3) {
        for name in hosts.iter().filter_map(|host| host.name.clone()) {
            if dice.one_in(3) {
                roles.insert(name, dice.pick(&[Role::Master, Role::Replica, Role::Replica]));
            }
        }
    }
    if dice.one_in(10) {
        roles.insert("*".to_owned(), Role::Replica);
    }
    let after = AutoRemove::AfterMs(dice.between(500, 10_000));
    let auto_remove =
        dice.pick(&[AutoRemove::AtOnce, AutoRemove::AtOnce, after, AutoRemove::Never]);
    let expect = if dice.one_in(4) { u32::try_from(dice.between(2, 4)).unwrap_or(2) } else { 0 };
    Defaults { new_node_strategy, roles, auto_remove, expect }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::plan::Plan;

    #[test]
    fn runs_have_one_to_fifteen_hosts() {
        let started = |seed| {
            let hosts = Plan::of(seed).hosts;
            hosts.iter().filter(|host| host.start_at.is_some()).count()
        };
        let sizes: BTreeSet<usize> = (0..1_000).map(started).collect();
        assert_eq!(sizes, (1..=10).chain([12, 15]).collect());
    }
}
