//! The settings that a node's lifecycle is started with.

use std::net::SocketAddr;
use std::time::Duration;

use crate::SeedSource;
use crate::configuration::{Addresses, Defaults, Registration, Role};
use crate::raft::Limits;
use crate::version::Release;

/// The settings that a [`Cluster`](crate::Cluster) is started with.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The server name. `None` keeps the previous name, or uses `node-` and the short node id.
    pub name: Option<String>,
    /// The release that the node runs: [`Release::CURRENT`], except in simulations.
    pub release: Release,
    /// The name that, with the password, determines which nodes form a cluster.
    pub group: String,
    /// Whether the password was generated for this node's Unix user, because none was given. A node
    /// that rejects it then belongs to another user, and does not prevent this one from bootstrapping.
    pub generated_password: bool,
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
    /// The servers that the sources name, each with the addresses at which it may listen. A name that
    /// does not resolve has none. [`Input::Seeds`](super::Input::Seeds) replaces them.
    pub listed_servers: Vec<Vec<SocketAddr>>,
    /// Whether to send and process multicast announcements.
    pub multicast: bool,
    /// Cluster-wide defaults, used if this node bootstraps the cluster.
    pub defaults: Defaults,
    /// Timer intervals and timeouts.
    pub timings: Timings,
    /// Raft limits on replication and log retention.
    pub limits: Limits,
    /// Options for joining a cluster.
    pub join: JoinOptions,
    /// Limits on links, dials and requests to the coordinator.
    pub cluster_limits: ClusterLimits,
}

impl ClusterOptions {
    /// The options of a node on `127.0.0.1:port` with every default: for tests and examples.
    #[must_use]
    pub fn loopback(group: &str, port: u16) -> Self {
        let node = SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            name: None,
            release: Release::CURRENT,
            group: group.to_owned(),
            generated_password: false,
            addresses: Addresses::of_node(node),
            use_announce_source_ip: false,
            seeds: Vec::new(),
            seed_sources: Vec::new(),
            listed_servers: Vec::new(),
            multicast: true,
            defaults: Defaults::default(),
            timings: Timings::default(),
            limits: Limits::default(),

            join: JoinOptions::default(),
            cluster_limits: ClusterLimits::default(),
        }
    }
}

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
    /// After a server has been unreachable for this long, the databases with a number of copies
    /// replace its copies.
    pub replace_after: Duration,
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
    /// By how much a timer may be early or late without consequence: a small part of a heartbeat
    /// interval.
    pub(crate) fn timer_slack(&self) -> Duration {
        self.heartbeat / 4
    }

    /// For how long a server must be on time after an outage before its shards return to it.
    pub(crate) fn failback_delay(&self) -> Duration {
        self.max_no_heartbeat * 2
    }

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
            replace_after: Duration::from_secs(600),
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

/// An operator's choices about how a node joins a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinOptions {
    /// Whether conflicting databases may be archived without an operator's request.
    pub auto_archive: bool,
    /// The role to request once after each start. A replica never bootstraps a cluster.
    pub role: Option<Role>,
    /// The registration to request after joining, unless the cluster lists this server by name.
    pub registration: Option<Registration>,
    /// The [zone](crate::configuration::Server::zone) to record for this server; `None` for no
    /// zone.
    pub zone: Option<String>,
}

impl Default for JoinOptions {
    fn default() -> Self {
        Self { auto_archive: true, role: None, registration: None, zone: None }
    }
}

/// The bounds on the lifecycle's tables. They are fields so that the simulator can make them small.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterLimits {
    /// Maximum number of links. Further ones are closed.
    pub links_max: usize,
    /// Maximum number of links per peer: one in each direction, and a replacement for each.
    pub links_per_peer_max: usize,
    /// Maximum number of links to processes with this node's id.
    pub duplicate_links_max: usize,
    /// Maximum number of peers whose data directories are remembered. Servers are never forgotten.
    pub peer_incarnations_max: usize,
    /// Maximum number of concurrent dials to seeds. A seed range may expand to thousands of unused
    /// addresses, each taking seconds to time out.
    pub seed_dials_max: usize,
    /// Maximum number of concurrent dials to addresses from announcements, which are
    /// unauthenticated.
    pub announced_dials_max: usize,
    /// Maximum number of remembered addresses whose inbound handshake failed.
    pub refused_peers_max: usize,
    /// Maximum number of nodes whose announcements are remembered.
    pub sightings_max: usize,
    /// Maximum number of pending requests to the coordinator.
    pub commands_max: usize,
    /// Maximum number of log entries with waiting requesters on the coordinator.
    pub awaited_entries_max: usize,
    /// Maximum number of incomplete copies on a server to which the coordinator moves another.
    pub arrivals_max: usize,
}

impl Default for ClusterLimits {
    fn default() -> Self {
        Self {
            links_max: 512,
            links_per_peer_max: 4,
            duplicate_links_max: 4,
            peer_incarnations_max: 1024,
            seed_dials_max: 256,
            announced_dials_max: 64,
            refused_peers_max: 64,
            sightings_max: 256,
            commands_max: 256,
            awaited_entries_max: 4096,
            arrivals_max: 8,
        }
    }
}
