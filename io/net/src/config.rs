//! The configuration of the transport, fixed at startup.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::credentials::Credentials;
use quorate_config::Patterns;

/// The default first port for peer connections.
pub const PORT_DEFAULT: u16 = 2434;
/// The default number of ports to try (`port-count` in `hazelcast.xml`).
pub const PORT_COUNT_DEFAULT: u16 = 100;

/// The configuration of the transport. [`NetConfig::new`] provides the defaults.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// The shared secret that both sides of a link must prove they know.
    pub credentials: Credentials,
    /// The address to listen on. `0.0.0.0` means all IPv4 addresses, and `::` all IPv4 and IPv6
    /// addresses.
    pub bind: IpAddr,
    /// The first port to try. 0 lets the OS choose.
    pub port: u16,
    /// Whether to try the next port if one is in use.
    pub port_auto_increment: bool,
    /// The number of ports to try, at least 1. Ignored unless `port_auto_increment` is set.
    pub port_count: u16,
    /// The port to try first, if it is within the range. This is the port of the previous run, so
    /// that peers find a restarted node at its old address.
    pub port_preferred: Option<u16>,
    /// Whether to set `SO_REUSEADDR`, which lets a restarted node bind its port again immediately.
    pub reuse_address: bool,
    /// The allowed source ports of outgoing connections. If empty, the OS chooses.
    pub outbound_ports: Vec<RangeInclusive<u16>>,
    /// The address to advertise, if it differs from the bind address.
    pub public_address: Option<PublicAddress>,
    /// The local addresses that may be used (`<interfaces>`). Empty means all.
    pub interfaces: Patterns,
    /// Multicast discovery, or `None` to disable it.
    pub multicast: Option<MulticastConfig>,
    /// The transport's limits and timeouts for connections, handshakes and queues.
    pub limits: NetLimits,
}

/// An explicitly configured address to advertise to peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicAddress {
    /// The IP address that peers should dial, which need not be a local one.
    pub ip: IpAddr,
    /// The port. `None` means the listening port.
    pub port: Option<u16>,
}

/// Settings for IPv4 multicast announcements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MulticastConfig {
    /// The multicast group address.
    pub group: Ipv4Addr,
    /// The UDP port, the same on all nodes.
    pub port: u16,
    /// The time to live. 1 restricts datagrams to the local network, and 0 to this host.
    pub ttl: u8,
    /// Whether other nodes on this host receive datagrams sent on a non-loopback interface
    /// (`IP_MULTICAST_LOOP`). On the loopback interface they always do.
    pub loopback: bool,
    /// The source addresses whose datagrams are accepted (`<trusted-interfaces>`). Empty means all.
    pub trusted: Patterns,
    /// Interval between interface scans, which rejoin the group on an interface that has come back.
    pub poll_interval: Duration,
}

impl Default for MulticastConfig {
    /// The group and port of OrientDB's default file, with delivery to other nodes on this host.
    fn default() -> Self {
        Self {
            group: Ipv4Addr::new(235, 1, 1, 1),
            port: 2434,
            ttl: 32,
            loopback: true,
            trusted: Patterns::default(),
            poll_interval: Duration::from_secs(1),
        }
    }
}

/// Limits and timeouts of the transport.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NetLimits {
    /// Timeout for opening a TCP connection.
    pub connect_timeout: Duration,
    /// Timeout for the whole handshake.
    pub handshake_timeout: Duration,
    /// Maximum number of concurrent incoming handshakes.
    pub half_open_max: usize,
    /// Maximum number of concurrent incoming handshakes from one IP address.
    pub half_open_per_source_max: usize,
    /// Maximum number of concurrent incoming handshakes from one IPv6 /64. A /64 may be one
    /// attacker or a network of many legitimate hosts, so the limit is high but leaves slots for
    /// other networks.
    pub half_open_per_network_max: usize,
    /// Delay before rejecting a source's first failed handshake. It doubles with each further
    /// failure.
    pub penalty_initial: Duration,
    /// Maximum delay before rejecting a failed handshake.
    pub penalty_max: Duration,
    /// Maximum number of concurrent dials.
    pub dials_max: usize,
    /// Maximum number of open links.
    pub links_max: usize,
    /// Soft limit on the bytes queued for one link. Above it, the link is closed if the peer has
    /// not read for `write_stall_timeout`. At eight times the limit it is closed regardless. The
    /// effective limit is at least two packets of maximum size.
    pub write_queue_bytes_max: usize,
    /// A peer that has accepted no data for this long is considered stalled.
    pub write_stall_timeout: Duration,
    /// How long a closing link may take to deliver its queued packets.
    pub flush_timeout: Duration,
}

impl Default for NetLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            handshake_timeout: Duration::from_secs(5),
            half_open_max: 256,
            half_open_per_source_max: 64,
            half_open_per_network_max: 192,
            penalty_initial: Duration::from_millis(100),
            penalty_max: Duration::from_secs(1),
            dials_max: 512,
            links_max: 1_024,
            write_queue_bytes_max: quorate_system::memory::fit(64 * 1024 * 1024),
            write_stall_timeout: Duration::from_secs(1),
            flush_timeout: Duration::from_secs(2),
        }
    }
}

impl NetConfig {
    /// The defaults: listen on all addresses at the first free port from 2434 to 2533, with
    /// multicast enabled.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self {
            credentials,
            bind: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            port: PORT_DEFAULT,
            port_auto_increment: true,
            port_count: PORT_COUNT_DEFAULT,
            port_preferred: None,
            reuse_address: true,
            outbound_ports: Vec::new(),
            public_address: None,
            interfaces: Patterns::default(),
            multicast: Some(MulticastConfig::default()),
            limits: NetLimits::default(),
        }
    }

    /// The candidate ports: the first one and, with auto-increment, those that follow.
    pub(crate) fn ports(&self) -> RangeInclusive<u16> {
        if !self.port_auto_increment || self.port == 0 {
            return self.port..=self.port;
        }
        self.port..=self.port.saturating_add(self.port_count.max(1) - 1)
    }

    /// The candidate ports in the order to try them.
    pub(crate) fn ports_in_order(&self) -> impl Iterator<Item = u16> + use<> {
        let preferred = self.port_preferred.filter(|port| self.ports().contains(port));
        preferred.into_iter().chain(self.ports().filter(move |port| Some(*port) != preferred))
    }
}

impl PublicAddress {
    /// Returns the socket address, using `bound` if no port is configured.
    pub(crate) fn with_bound_port(self, bound: u16) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or(bound))
    }
}
