//! The content of a `hazelcast.xml`.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::properties::Properties;
use crate::interfaces::{Interfaces, Patterns};
use crate::members::{Member, Members};
use crate::ports::Port;
use crate::provider::ProviderConfig;
use crate::public_address::PublicAddress;
use crate::secret::Secret;

/// The default group name.
pub const DEFAULT_GROUP: &str = "quorate";

/// A parsed `hazelcast.xml`.
///
/// All elements about discovering and authenticating peers are read. Hazelcast's own data
/// structures are ignored with a [`Note`](crate::Note), and any other enabled element is an error. Disabled blocks
/// are parsed too, but an invalid value in them is only a warning.
///
/// Differences from Hazelcast 3.8's parser:
/// - A boolean must be `true`, `yes`, `on`, `false`, `no` or `off`. Hazelcast treats any unknown
///   word as false.
/// - Values are validated when the file is read, not on first use.
/// - `<group>` defaults to `quorate` without a password, and `<port>` to 2434. Hazelcast uses `dev`
///   and 5701.
///
/// The default is the file that OrientDB ships, minus its properties.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hazelcast {
    /// `<group>`: the name and password that determine which nodes form a cluster.
    pub group: Group,
    /// `<network>`: the addresses, discovery and encryption of the node.
    pub network: Network,
    /// The entries of `<properties>` that Quorate recognizes.
    pub properties: Properties,
}

/// `<group>`: the name and password shared by all nodes of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Group {
    /// `<name>`, `quorate` if missing. 1 to 255 bytes.
    pub name: String,
    /// `<password>`, if present. Never empty.
    pub password: Option<Secret>,
}

/// `<network>`: where a node listens, and how it finds and reaches its peers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Network {
    /// `<port>`. Default: 2434, with auto-increment over 100 ports.
    pub port: Port,
    /// `<outbound-ports>`: sorted ranges of source ports for outgoing connections. Empty means any
    /// port.
    pub outbound_ports: Vec<(u16, u16)>,
    /// `<reuse-address>`: whether to set `SO_REUSEADDR` on the listening socket. Default: true.
    pub reuse_address: bool,
    /// `<public-address>`: the address advertised to peers, if it differs from the listening
    /// address.
    pub public_address: Option<PublicAddress>,
    /// `<interfaces>`. Disabled by default.
    pub interfaces: Interfaces,
    /// `<join>`: the discovery method.
    pub join: Join,
    /// `<symmetric-encryption>`. Disabled by default.
    pub encryption: SymmetricEncryption,
}

/// `<join>`. At most one discovery method is enabled. With none, the node does not look for peers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Join {
    /// `<multicast>`: discovery by announcements on the local network.
    pub multicast: Multicast,
    /// `<tcp-ip>`: discovery from a list of hosts.
    pub tcp_ip: TcpIp,
    /// The enabled `<aws>`, `<kubernetes>` or `<discovery-strategy>` elements.
    pub providers: Vec<ProviderConfig>,
    /// `<auto-detection>` applies: a detected cloud provider replaces multicast.
    pub auto_detect: bool,
}

/// `<multicast>`: the settings of discovery by announcements on the local network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Multicast {
    /// Whether multicast discovery is enabled. Default: false.
    pub enabled: bool,
    /// `loopbackModeEnabled`: whether to use multicast when the node is bound to a loopback
    /// address. Default: false. `IP_MULTICAST_LOOP` stays on regardless, so nodes on the same host
    /// find each other.
    pub loopback: bool,
    /// `<multicast-group>`: the address to which announcements are sent. Default: 224.2.2.3.
    pub group: Ipv4Addr,
    /// `<multicast-port>`: the UDP port of the announcements. Default: 54327.
    pub port: u16,
    /// `<multicast-time-to-live>` in hops, at most 255. Default: 32.
    pub time_to_live: u8,
    /// `<multicast-timeout-seconds>`, if present: how long to look for an existing cluster. Used
    /// only if `hazelcast.wait.seconds.before.join` is absent.
    pub timeout: Option<Duration>,
    /// `<trusted-interfaces>`: the source addresses whose datagrams are accepted. Empty means all.
    pub trusted: Patterns,
}

impl Multicast {
    /// The settings that OrientDB ships, used when no discovery method is configured.
    pub(super) fn orientdb() -> Self {
        Self { enabled: true, group: Ipv4Addr::new(235, 1, 1, 1), port: 2434, ..Self::default() }
    }
}

impl Default for Multicast {
    fn default() -> Self {
        Self {
            enabled: false,
            loopback: false,
            group: Ipv4Addr::new(224, 2, 2, 3),
            port: 54327,
            time_to_live: 32,
            timeout: None,
            trusted: Patterns::default(),
        }
    }
}

/// `<tcp-ip>`: the settings of discovery from a list of hosts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TcpIp {
    /// Whether the member list is enabled. Default: false.
    pub enabled: bool,
    /// `connection-timeout-seconds`. Default: 5 s.
    pub connection_timeout: Duration,
    /// The entries of `<member>`, `<members>` and `<interface>`, merged and deduplicated.
    pub members: Vec<Member>,
}

impl Default for TcpIp {
    fn default() -> Self {
        Self { enabled: false, connection_timeout: Duration::from_secs(5), members: Vec::new() }
    }
}

/// `<symmetric-encryption>`. Traffic between nodes is always encrypted. This element adds its
/// password, salt and iteration count to the derivation of the shared key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SymmetricEncryption {
    /// Whether these settings are added to the key. Default: false.
    pub enabled: bool,
    /// `<algorithm>` as written. It does not affect the cipher.
    pub algorithm: String,
    /// `<salt>`: an input to the shared key, which must be equal on all nodes.
    pub salt: String,
    /// `<password>`: an input to the shared key, in addition to the group's password.
    pub password: Secret,
    /// `<iteration-count>`: at least 1.
    pub iteration_count: u32,
}

impl Default for SymmetricEncryption {
    /// Hazelcast's defaults, which are also the example values in its manual.
    fn default() -> Self {
        Self {
            enabled: false,
            algorithm: "PBEWithMD5AndDES".to_owned(),
            salt: "thesalt".to_owned(),
            password: Secret::new("thepass".to_owned()),
            iteration_count: 19,
        }
    }
}

impl Default for Network {
    fn default() -> Self {
        Self {
            port: Port::default(),
            outbound_ports: Vec::new(),
            reuse_address: true,
            public_address: None,
            interfaces: Interfaces::default(),
            join: Join { multicast: Multicast::orientdb(), ..Join::default() },
            encryption: SymmetricEncryption::default(),
        }
    }
}

impl Default for Group {
    fn default() -> Self {
        Self { name: DEFAULT_GROUP.to_owned(), password: None }
    }
}

impl Members {
    /// Returns the member list of a file, or `None` if `<tcp-ip>` is disabled.
    #[must_use]
    pub fn from_hazelcast(hazelcast: &Hazelcast) -> Option<Self> {
        let network = &hazelcast.network;
        let tcp_ip = Some(&network.join.tcp_ip).filter(|tcp_ip| tcp_ip.enabled)?;
        let tries = hazelcast.properties.tcp_join_port_try_count.as_ref();
        let port_tries = tries.and_then(|tries| u16::try_from(tries.value).ok());
        Some(Self {
            list: tcp_ip.members.clone(),
            port: network.port,
            port_tries: port_tries.unwrap_or(Self::PORT_TRIES),
            interfaces: network.interfaces.clone(),
        })
    }
}
