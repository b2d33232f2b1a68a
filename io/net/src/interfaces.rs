//! Lists the host's network addresses and selects those to use for multicast and to advertise.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use quorate_config::Patterns;

/// What the links have shown about the reachability of a local address. Ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reachability {
    /// Another host has connected to this address.
    Inbound,
    /// This node has connected to another host from this address.
    Outbound,
    /// No link has used this address.
    Unknown,
}

/// One address of one interface.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct HostAddress {
    /// The OS index of the interface. It changes when the interface is recreated.
    pub(crate) index: u32,
    /// The OS name of the interface, such as `eth0`.
    pub(crate) name: String,
    /// One address of the interface, which may have several.
    pub(crate) ip: IpAddr,
    /// Whether the interface is up and has a carrier.
    pub(crate) up: bool,
    /// Whether the interface is point-to-point, such as a tunnel.
    pub(crate) point_to_point: bool,
}

/// An interface on which to join the multicast group and send to it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MulticastInterface {
    /// The OS index of the interface.
    pub(crate) index: u32,
    /// The source address of outgoing datagrams.
    pub(crate) ip: Ipv4Addr,
    /// The OS name of the interface, such as `eth0`.
    pub(crate) name: String,
}

/// Lists the host's current addresses.
pub(crate) fn list() -> io::Result<Vec<HostAddress>> {
    let mut hosts: Vec<HostAddress> = if_addrs::get_if_addrs()?
        .into_iter()
        .map(|interface| HostAddress {
            index: interface.index.unwrap_or(0),
            up: interface.is_oper_up(),
            point_to_point: interface.is_p2p(),
            ip: interface.ip(),
            name: interface.name,
        })
        .collect();
    // The sort is stable, so an interface's primary address stays ahead of any floating address.
    hosts.sort_by_key(|host| host.index);
    Ok(hosts)
}

/// The addresses of the interface called `name`, with the primary one first.
#[must_use]
pub fn interface_addresses(name: &str) -> Vec<IpAddr> {
    list().into_iter().flatten().filter(|host| host.name == name).map(|host| host.ip).collect()
}

/// Selects the interfaces for multicast, each with its first matching address.
///
/// - Bound to loopback: only the loopback interface.
/// - Bound to a specific address: the interface of that address.
/// - Otherwise: every interface that is up and allowed by the filter, except loopback and tunnels.
///
/// A host without any network uses loopback, so that its nodes still find each other.
pub(crate) fn for_multicast(
    hosts: &[HostAddress],
    bind: IpAddr,
    filter: &Patterns,
) -> BTreeSet<MulticastInterface> {
    let usable = |loopback: bool| {
        let mut chosen = BTreeSet::new();
        for host in hosts.iter().filter(|h| h.up && h.ip.is_loopback() == loopback) {
            let IpAddr::V4(ip) = host.ip else { continue };
            let seen = chosen.iter().any(|c: &MulticastInterface| c.index == host.index);
            let eligible = match bind {
                IpAddr::V4(bound) if !bound.is_unspecified() && !loopback => bound == ip,
                _ => loopback || (filter.allows(host.ip) && !host.point_to_point),
            };
            if eligible && !seen {
                let (index, name) = (host.index, host.name.clone());
                chosen.insert(MulticastInterface { index, ip, name });
            }
        }
        chosen
    };
    if bind.is_loopback() {
        return usable(true);
    }
    let has_network = hosts.iter().any(|h| h.up && h.ip.is_ipv4() && !h.ip.is_loopback());
    usable(!has_network && bind.is_unspecified())
}

/// Selects the address to advertise when listening on all addresses.
///
/// In order of priority, it prefers routable over link-local addresses, physical networks over
/// container bridges, interfaces that are up, addresses that links have used, networks over
/// tunnels, IPv4 over IPv6, and finally the first listed. IPv6 link-local addresses are never used,
/// because their scope id differs from host to host.
///
/// If no address qualifies, returns loopback when the filter is empty and `None` otherwise.
pub(crate) fn best(
    hosts: &[HostAddress],
    bind: IpAddr,
    filter: &Patterns,
    reachability: impl Fn(IpAddr) -> Reachability,
) -> Option<IpAddr> {
    let v4_only = bind.is_ipv4();
    let usable = |host: &&HostAddress| match host.ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => !v4_only && !ip.is_unicast_link_local(),
    };
    let rank = |host: &HostAddress| {
        let link_local = matches!(host.ip, IpAddr::V4(ip) if ip.is_link_local());
        let bridge = is_container_interface(&host.name);
        let reachable = (!host.up, reachability(host.ip));
        let kind = (host.point_to_point, host.ip.is_ipv6());
        (link_local, bridge, reachable, kind)
    };
    let candidates = hosts.iter().filter(|h| !h.ip.is_loopback() && filter.allows(h.ip));
    let chosen = candidates.filter(usable).min_by_key(|h| rank(h)).map(|host| host.ip);
    chosen.or(filter.0.is_empty().then_some(Ipv4Addr::LOCALHOST.into()))
}

/// The address to publish for a client port that listens on `wildcard`, if peers reach this node at
/// `node`. `None` if no other host can reach that port.
pub fn host_for_wildcard(wildcard: IpAddr, node: IpAddr) -> Option<IpAddr> {
    let is_listening = wildcard.is_ipv6() || node.is_ipv4();
    if is_listening && !node.is_loopback() {
        return Some(node);
    }
    let hosts = list().unwrap_or_default();
    let best = best(&hosts, wildcard, &Patterns::default(), |_| Reachability::Unknown);
    best.filter(|ip| node.is_loopback() || !ip.is_loopback())
}

/// Whether the host is on a network, but only by IPv6, so that multicast does not leave it.
#[must_use]
pub fn has_only_ipv6(bind: IpAddr, filter: &Patterns) -> bool {
    let hosts = list().unwrap_or_default();
    let is_routed = |host: &HostAddress| match host.ip {
        IpAddr::V6(ip) => host.up && !ip.is_loopback() && !ip.is_unicast_link_local(),
        IpAddr::V4(_) => false,
    };
    !bind.is_loopback()
        && for_multicast(&hosts, bind, filter).iter().all(|interface| interface.ip.is_loopback())
        && hosts.iter().any(is_routed)
}

/// Returns the loopback address to listen on if the filter allows one and no other local address.
#[must_use]
pub fn loopback_only(filter: &Patterns) -> Option<IpAddr> {
    let is_network = |host: &HostAddress| !host.ip.is_loopback() && filter.allows(host.ip);
    if filter.0.is_empty() || list().ok()?.iter().any(is_network) {
        return None;
    }
    // 127.0.0.2 and above are usable although the OS does not list them.
    let v4 = (1..=u16::MAX).map(u16::to_be_bytes).map(|[c, d]| IpAddr::from([127, 0, c, d]));
    v4.chain([Ipv6Addr::LOCALHOST.into()]).find(|ip| filter.allows(*ip))
}

/// Whether the name suggests a bridge or virtual interface for local containers or virtual
/// machines. These usually have the same address on every host.
pub(crate) fn is_container_interface(name: &str) -> bool {
    const PREFIXES: [&str; 12] = [
        "docker", "veth", "virbr", "cni", "flannel", "podman", "nerdctl", "lxcbr", "lxdbr",
        "incusbr", "vboxnet", "vmnet",
    ];
    // Docker names its bridges "br-" plus 12 hex digits, unlike real ones such as br-lan or br-ex.
    let is_docker_id = |rest: &str| rest.len() == 12 && rest.bytes().all(|b| b.is_ascii_hexdigit());
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_docker_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_bridges_are_recognized_by_name() {
        for name in ["docker0", "br-0123456789ab", "lxcbr0", "vboxnet0", "veth12ab"] {
            assert!(is_container_interface(name), "{name}");
        }
        for name in ["br-lan", "br-ex", "br0", "eth0", "br-mgmt", "bond0"] {
            assert!(!is_container_interface(name), "{name}");
        }
        let hosts = [host(2, "lxcbr0", "10.0.3.1"), host(3, "br-lan", "192.168.1.5")];
        let best = best(&hosts, ANY, &Patterns::default(), |_| Reachability::Unknown);
        assert_eq!(best, "192.168.1.5".parse().ok());
    }

    #[test]
    fn floating_address_is_not_preferred_over_the_primary() {
        // A second address, as added by `keepalived`.
        let hosts = [host(2, "eth0", "10.0.0.12"), host(2, "eth0", "10.0.0.5")];
        let no_filter = Patterns::default();
        assert_eq!(
            best(&hosts, ANY, &no_filter, |_| Reachability::Unknown),
            "10.0.0.12".parse().ok()
        );
        let chosen: Vec<_> =
            for_multicast(&hosts, ANY, &no_filter).into_iter().map(|i| i.ip).collect();
        assert_eq!(chosen, [Ipv4Addr::new(10, 0, 0, 12)]);
    }

    fn host(index: u32, name: &str, ip: &str) -> HostAddress {
        let ip = ip.parse().unwrap();
        HostAddress { index, name: name.into(), ip, up: true, point_to_point: name == "tun0" }
    }

    fn filter(pattern: &str) -> Patterns {
        Patterns(vec![quorate_config::AddressPattern::parse(pattern).unwrap()])
    }

    fn names(chosen: &BTreeSet<MulticastInterface>) -> Vec<&str> {
        chosen.iter().map(|i| i.name.as_str()).collect()
    }

    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

    fn machine() -> Vec<HostAddress> {
        vec![
            host(1, "lo", "127.0.0.1"),
            host(2, "docker0", "172.17.0.1"),
            host(3, "eth0", "10.0.0.7"),
            host(3, "eth0", "10.0.0.8"),
            host(4, "eth1", "192.168.1.2"),
            host(5, "tun0", "10.9.0.1"),
        ]
    }

    #[test]
    fn multicast_interfaces_follow_the_bind_address_and_filter() {
        let no_filter = Patterns::default();
        assert_eq!(names(&for_multicast(&machine(), ANY, &no_filter)), ["docker0", "eth0", "eth1"]);
        let loopback = "127.0.0.1".parse().unwrap();
        assert_eq!(names(&for_multicast(&machine(), loopback, &no_filter)), ["lo"]);
        let eth1 = "192.168.1.2".parse().unwrap();
        assert_eq!(names(&for_multicast(&machine(), eth1, &no_filter)), ["eth1"]);
        assert_eq!(names(&for_multicast(&machine(), ANY, &filter("10.0.*.*"))), ["eth0"]);
        assert_eq!(names(&for_multicast(&machine()[..1], ANY, &no_filter)), ["lo"]);
    }

    #[test]
    fn interface_that_is_down_is_not_used() {
        let mut hosts = machine();
        hosts.iter_mut().filter(|h| h.name == "eth0").for_each(|h| h.up = false);
        let no_filter = Patterns::default();
        assert_eq!(names(&for_multicast(&hosts, ANY, &no_filter)), ["docker0", "eth1"]);
        let eth0 = "10.0.0.7".parse().unwrap();
        assert!(for_multicast(&hosts, eth0, &no_filter).is_empty(), "never falls back to loopback");
    }

    #[test]
    fn best_address_is_on_a_physical_network_allowed_by_the_filter() {
        let no_filter = Patterns::default();
        let best =
            |hosts: &[HostAddress], filter| best(hosts, ANY, filter, |_| Reachability::Unknown);
        assert_eq!(best(&machine(), &no_filter), "10.0.0.7".parse().ok());
        let (eth1, nowhere) = (filter("192.168.1.0-9"), filter("11.*.*.*"));
        assert_eq!(best(&machine(), &eth1), "192.168.1.2".parse().ok());
        assert_eq!(best(&machine(), &nowhere), None);
        assert_eq!(best(&machine()[..1], &no_filter), "127.0.0.1".parse().ok());
    }
}
