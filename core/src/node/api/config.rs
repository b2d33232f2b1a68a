//! The settings that a node is started with.

use std::net::SocketAddr;
use std::time::Duration;

use crate::backup::BackupSettings;
use crate::budget::MemoryBudget;
use crate::configuration::{Addresses, Defaults, RecipientKeys, Registration, Role};
use crate::ids::ClusterId;
use crate::node::{LocalAccess, NodeLimits, SeedSource};
use crate::raft::Limits;
use crate::shard::ShardLimits;
use crate::versions::SqliteVersion;

/// The node's timer intervals and timeouts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Timings {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout. Each timeout is drawn at random between the minimum and this.
    pub election_max: Duration,
    /// A server that no voter has heard from for this long is considered unreachable.
    pub max_no_heartbeat: Duration,
    /// How long a new node searches for a cluster before it may bootstrap one.
    pub bootstrap_wait: Duration,
    /// How long a new node waits for a peer with a smaller id to bootstrap first.
    pub defer_wait: Duration,
    /// The multicast announcement interval while searching for a cluster.
    pub announce_seeking: Duration,
    /// The multicast announcement interval of a member.
    pub announce_member: Duration,
    /// The initial redial backoff. It doubles up to eight times this value.
    pub redial: Duration,
    /// The retry interval for joins and other coordinator requests. Request timeouts are multiples
    /// of it.
    pub retry: Duration,
    /// The timeout for a graceful shutdown, after which the node stops anyway.
    pub leave: Duration,
    /// If a timer fires later than this, the node assumes that its process was paused and does not
    /// count the delay against its peers.
    pub pause: Duration,
}

impl Timings {
    /// How long a graceful shutdown waits for open transactions. The rest of its time remains for
    /// handing over leadership.
    pub(crate) fn drain(&self) -> Duration {
        self.leave / 2
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            max_no_heartbeat: Duration::from_secs(5),
            bootstrap_wait: Duration::from_millis(500),
            defer_wait: Duration::from_millis(1_500),
            announce_seeking: Duration::from_millis(100),
            announce_member: Duration::from_millis(1_000),
            redial: Duration::from_millis(100),
            retry: Duration::from_millis(500),
            leave: Duration::from_secs(10),
            pause: Duration::from_millis(300),
        }
    }
}

/// The settings that a node is started with.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The server name. `None` keeps the previous name, or uses `node-` and the short node id.
    pub name: Option<String>,
    /// The group name.
    pub group: String,
    /// Whether the cluster password is the public default, which authenticates no peer.
    pub default_password: bool,
    /// Shared with members on the same host, so that local clients can fail over to them.
    pub local_access: Option<LocalAccess>,
    /// The advertised addresses; [`Input::AddressesChanged`](super::Input::AddressesChanged)
    /// replaces them.
    pub addresses: Addresses,
    /// Whether peers should dial the source IP of this node's announcements instead of the
    /// advertised IP. The source IP is known to work between the two hosts, unlike one picked from
    /// several interfaces. `false` if an operator chose the address.
    pub use_announce_source_ip: bool,
    /// Addresses of possible peers (the TCP/IP member list); [`Input::Seeds`](super::Input::Seeds)
    /// replaces them.
    pub seeds: Vec<SocketAddr>,
    /// The sources of `seeds` and their state; [`Input::Seeds`](super::Input::Seeds) replaces them.
    pub seed_sources: Vec<SeedSource>,
    /// Whether to send and process multicast announcements.
    pub multicast: bool,
    /// Cluster-wide defaults, used if this node bootstraps the cluster.
    pub defaults: Defaults,
    /// Timer intervals and timeouts.
    pub timings: Timings,
    /// Raft limits on replication and log retention.
    pub limits: Limits,
    /// Limits on the node's own tables and queues.
    pub node_limits: NodeLimits,
    /// Resource limits for local shard copies. `None` if the adapter has no SQL engine, so the node
    /// holds no copies.
    pub shards: Option<ShardLimits>,
    /// The budget for SQL requests in progress, which the driver may share with its listeners.
    pub request_memory: MemoryBudget,
    /// The SQLite version that its engines use.
    pub sqlite_version: SqliteVersion,
    /// The cluster into which this node imports its databases after its former cluster dissolved
    /// ([`StopReason::Dissolved`](super::StopReason::Dissolved)). Another cluster may hold an
    /// outdated reservation for fewer databases and must not be joined. `None` allows any cluster.
    pub import_target: Option<ClusterId>,
    /// Options for joining a cluster.
    pub join: JoinOptions,
    /// Continuous backup of the shards that this node owns; `None` disables it.
    pub backup: Option<BackupSettings>,
    /// The keys to which this node expects the backup to be encrypted. They count towards the
    /// cluster's first setting, after which the node uses the cluster's keys.
    pub backup_recipients: RecipientKeys,
}

/// An operator's choices about how a node joins a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinOptions {
    /// Whether conflicting databases may be archived without an operator's request.
    pub auto_archive: bool,
    /// The addresses given with `--join`; [`Input::Seeds`](super::Input::Seeds) replaces them. They
    /// identify the cluster whose data the operator wants, and are dialled only if they are also
    /// seeds.
    pub targets: Vec<SocketAddr>,
    /// The role to request once after each start. A replica never bootstraps a cluster.
    pub role: Option<Role>,
    /// The registration to request after joining, unless the cluster lists this server by name.
    pub registration: Option<Registration>,
}

impl Default for JoinOptions {
    fn default() -> Self {
        Self { auto_archive: true, targets: Vec::new(), role: None, registration: None }
    }
}

impl NodeConfig {
    /// A configuration for a node on `127.0.0.1:port` with every default: for tests and examples.
    #[must_use]
    pub fn loopback(group: &str, port: u16) -> Self {
        Self {
            name: None,
            group: group.to_owned(),
            default_password: false,
            local_access: None,
            addresses: Addresses {
                node: SocketAddr::from(([127, 0, 0, 1], port)),
                client: None,
                http: None,
            },
            use_announce_source_ip: false,
            seeds: Vec::new(),
            seed_sources: Vec::new(),
            multicast: true,
            defaults: Defaults::default(),
            timings: Timings::default(),
            limits: Limits::default(),
            node_limits: NodeLimits::default(),
            shards: None,
            request_memory: MemoryBudget::default(),
            sqlite_version: SqliteVersion(3_054_001),
            import_target: None,
            join: JoinOptions::default(),
            backup: None,
            backup_recipients: RecipientKeys::default(),
        }
    }
}
