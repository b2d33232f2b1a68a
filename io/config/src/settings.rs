//! A node's settings, merged from both configuration files with all defaults applied.

use std::time::Duration;

use quorate_cluster::Timings;
use quorate_configuration::{AutoRemove, Defaults};

use super::database::DatabaseConfig;
use super::error::{ConfigError, Location};
use super::hazelcast::{Group, Hazelcast, Multicast, Network, SymmetricEncryption};
use super::interfaces::Interfaces;
use super::members::Members;
use super::note::{Note, Notes};
use super::ports::Port;
use super::provider::ProviderConfig;
use super::public_address::PublicAddress;
use super::secret::Secret;
use super::timings;

/// The settings that a node starts with. Command-line flags and environment variables may override
/// individual fields.
///
/// # Mapping Hazelcast properties to timings
///
/// `Timings::default()` applies unless the file sets one of these:
///
/// - `hazelcast.max.no.heartbeat.seconds` becomes [`Timings::max_no_heartbeat`] unchanged.
/// - `hazelcast.wait.seconds.before.join`, or else `<multicast-timeout-seconds>`, becomes
///   [`Timings::bootstrap_wait`], raised to at least two announcement intervals so that discovery can
///   succeed. [`Timings::defer_wait`], for which a node defers to a node with a smaller id, is one
///   second longer, because that node may have started later and waits just as long.
///   `hazelcast.max.wait.seconds.before.join` limits the sum of both.
/// - `hazelcast.heartbeat.interval.seconds` is scaled. Hazelcast uses heartbeats only for failure
///   detection, but Quorate's are Raft heartbeats, and an election starts after 3 to 6 missed ones.
///   OrientDB's 5 s would leave the cluster without a leader for 15 to 30 s after a crash. The
///   value is therefore divided by 50 and clamped to between 100 ms and 1 s. Heartbeats are then at
///   least as frequent as configured, and a slow network can still be given more time.
/// - The heartbeat timeout must tolerate lost heartbeats, or healthy servers are removed (Hazelcast
///   issue 6108). A timeout at or below the interval is an error. One below three intervals, or
///   below three times the maximum election timeout, is a warning. If the file sets only the
///   interval, the timeout is six intervals (OrientDB's ratio), but at least Quorate's default of 5
///   s.
/// - `hazelcast.max.join.seconds` and the merge delays have no effect. A node retries joining
///   indefinitely, and clusters with the same group name are compared as soon as they discover each
///   other.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The name that, with the password, determines which nodes form a cluster.
    pub group: String,
    /// The group's password, with which nodes authenticate each other, if the file has one.
    pub password: Option<Secret>,
    /// Additional key derivation input from `<symmetric-encryption>`, if it is enabled. All fields
    /// except `algorithm` must be equal on every node of a cluster.
    pub encryption: Option<SymmetricEncryption>,
    /// The port on which to listen for peers.
    pub port: Port,
    /// Sorted ranges of source ports for outgoing connections. Empty means any port.
    pub outbound_ports: Vec<(u16, u16)>,
    /// Whether to set `SO_REUSEADDR`, so that a recently closed port can be bound again
    /// immediately.
    pub reuse_address: bool,
    /// Which of the host's addresses may be used.
    pub interfaces: Interfaces,
    /// The address advertised to peers, if it differs from the listening address.
    pub public_address: Option<PublicAddress>,
    /// Multicast discovery, or `None` if it is disabled.
    pub multicast: Option<Multicast>,
    /// The TCP/IP member list, if one is enabled.
    pub members: Option<Members>,
    /// The DNS, EC2 and Kubernetes discovery providers.
    pub providers: Vec<ProviderConfig>,
    /// Whether a detected cloud provider replaces multicast.
    pub auto_detect: bool,
    /// Timeout for connecting to a peer.
    pub connect_timeout: Duration,
    /// The cluster-wide defaults that apply if this node bootstraps the cluster.
    pub defaults: Defaults,
    /// The quorums, roles and shards from the database configuration file, or their defaults.
    pub database: DatabaseConfig,
    /// The node's timeouts and intervals, adjusted by the Hazelcast properties.
    pub timings: Timings,
}

impl Settings {
    /// Builds the settings from the two optional files and returns notes about their values.
    /// Without a `hazelcast.xml`, the settings match the file that OrientDB ships (multicast to
    /// 235.1.1.1:2434), except that Quorate's group name and faster timings apply.
    ///
    /// # Errors
    /// [`ConfigError::HeartbeatTimeoutTooShort`]. Everything else was validated when the files were
    /// parsed.
    pub fn new(
        hazelcast: Option<Hazelcast>,
        database: Option<DatabaseConfig>,
    ) -> Result<(Self, Vec<Note>), ConfigError> {
        let mut notes = Notes::default();
        let hazelcast = hazelcast.unwrap_or_default();
        let timings = timings::from_hazelcast(&hazelcast, &mut notes)?;
        let database = database.unwrap_or_default();
        let auto_remove = auto_remove(&hazelcast, &database, &mut notes);
        let expect = hazelcast.properties.initial_min_cluster_size.as_ref();
        let defaults = database.defaults(auto_remove, expect.map_or(0, |setting| setting.value));
        let members = Members::from_hazelcast(&hazelcast);
        let Hazelcast { group: Group { name: group, password }, network, .. } = hazelcast;
        let Network { port, outbound_ports, reuse_address, .. } = network;
        let settings = Self {
            group,
            password,
            encryption: Some(network.encryption).filter(|encryption| encryption.enabled),
            port,
            outbound_ports,
            reuse_address,
            interfaces: network.interfaces,
            public_address: network.public_address,
            multicast: Some(network.join.multicast).filter(|multicast| multicast.enabled),
            members,
            providers: network.join.providers,
            auto_detect: network.join.auto_detect,
            connect_timeout: network.join.tcp_ip.connection_timeout,
            defaults,
            database,
            timings,
        };
        Ok((settings, notes.finish()))
    }
}

/// Returns the value of the Hazelcast property, and warns if the database JSON overrides it. The
/// JSON takes precedence because it is replicated at bootstrap.
fn auto_remove(
    hazelcast: &Hazelcast,
    database: &DatabaseConfig,
    notes: &mut Notes,
) -> Option<AutoRemove> {
    let property = hazelcast.properties.auto_remove.as_ref()?;
    if let Some(json) = database.auto_remove.as_ref().filter(|json| json.value != property.value) {
        let Location { file, line, .. } = &json.location;
        let message =
            format!("ignored: overridden by autoRemoveOfflineServers on line {line} of {file}");
        notes.warn(property.location.clone(), message);
    }
    Some(property.value)
}
