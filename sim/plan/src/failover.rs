//! The plan for failover clients, which run the real client state machine over simulated
//! connections.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::client::{ClientConfig, ClientLimits, ServiceLimits, Strategy};
use quorate_node::configuration::{MAIN, QuorumRule};
use quorate_node::sql::Consistency;

use self::AppWorkload::{Appends, Bank, Counters, Registers};
use super::databases::SHARDS;
use super::{DatabasePlan, HostPlan, zero_or_up_to};
use crate::clock::MS;
use crate::random::SimRng;

/// The minimum session lifetime in runs with failover clients, chosen to allow for slow networks.
const SESSION_TTL_MIN: Duration = Duration::from_secs(1);

/// Half of the clients have the default strategy. The others make servers forward their requests.
const STRATEGIES: [Strategy; 4] =
    [Strategy::Sticky, Strategy::Owner, Strategy::RoundRobinRequest, Strategy::Owner];

/// The workload of a failover client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppWorkload {
    /// Reads, writes and compare-and-swaps registers.
    Registers,
    /// Inserts rows with unique keys.
    Appends,
    /// Adds to a counter with each write.
    Counters,
    /// Transfers money between accounts and reads all balances.
    Bank,
}

/// An application process with its own failover client.
#[derive(Clone, Debug)]
pub struct AppPlan {
    /// The kind of operations that the application submits.
    pub workload: AppWorkload,
    /// The number of its database.
    pub database: u8,
    /// The name of its shard.
    pub shard: &'static str,
    /// The mean interval between requests, in milliseconds.
    pub every_ms: u64,
    /// Two request timeouts in milliseconds. Each request picks one at random.
    pub timeouts_ms: [u64; 2],
    /// The maximum number of requests that the application has in flight.
    pub concurrency: usize,
    /// Two read consistency levels. Each read picks one at random.
    pub read_levels: [Consistency; 2],
    /// The strategy for choosing a server.
    pub strategy: Strategy,
    /// The data center that the client is configured with.
    pub data_center: Option<&'static str>,
    /// The hosts whose addresses the client starts with.
    pub seeds: Vec<usize>,
    /// The host whose partitions also apply to this client, or `None` if partitions between nodes
    /// do not affect it.
    pub colocated_with: Option<usize>,
    /// The start time in nanoseconds.
    pub start_at: u64,
    /// The maximum number of requests that the client accepts at once.
    pub requests_max: usize,
    /// The interval between pings: [`quorate_node::client::ClientConfig::ping_interval`].
    pub ping: Duration,
    /// How long a connection may be silent: [`quorate_node::client::ClientConfig::idle_timeout`].
    pub idle_timeout: Duration,
    /// The longest delay between retries: [`quorate_node::client::ClientConfig::backoff_max`].
    pub backoff_max: Duration,
    /// The drift of its clock in parts per million.
    pub drift_ppm: i32,
    /// Whether the client authenticates as a user that no server knows.
    pub unknown_user: bool,
}

/// The failover clients of a run and their faults.
#[derive(Clone, Debug, Default)]
pub struct FailoverPlan {
    /// The applications, each of which has its own client.
    pub apps: Vec<AppPlan>,
    /// The limits of every client.
    pub client_limits: ClientLimits,
    /// The servers' limits for each connection.
    pub service_limits: ServiceLimits,
    /// The mean interval between client faults in milliseconds, or 0 for none.
    pub fault_every_ms: u64,
    /// The relative weights of [`FailoverPlan::FAULTS`].
    pub fault_weights: [u32; FailoverPlan::FAULTS.len()],
    /// The probability that sending a message breaks the connection, in parts per million.
    pub reset_ppm: u32,
    /// The probability that a message is delayed by up to a second, in parts per million.
    pub late_ppm: u32,
    /// The probability that a connection still delivers in-flight messages after the client closes
    /// it, in parts per million.
    pub after_close_ppm: u32,
    /// The number of operations on a register before clients move to the next, which keeps
    /// histories short.
    pub register_max: usize,
    /// The numbers of the databases whose default reads are linearizable throughout the run.
    pub linearizable: Vec<u8>,
    /// If set, the bank's applications run only transfers that take the lock and generate an id. None may
    /// fail from this time on, in nanoseconds.
    pub never_fails_from: Option<u64>,
}

impl FailoverPlan {
    /// The kinds of client faults.
    pub const FAULTS: [&'static str; 5] =
        ["client-cut", "client-deaf", "client-mute", "client-resets", "client-clock"];

    /// A plan with clients for every workload, default timeouts and no client faults.
    pub fn fault_free(hosts: usize) -> Self {
        let defaults = ClientConfig::new(Vec::new());
        let app = |(index, workload): (usize, AppWorkload)| AppPlan {
            workload,
            database: 0,
            shard: MAIN,
            every_ms: 20,
            timeouts_ms: [10_000; 2],
            concurrency: 3,
            read_levels: [Consistency::AsConfigured, Consistency::Linearizable],
            strategy: STRATEGIES[index % STRATEGIES.len()],
            data_center: None,
            seeds: (0..hosts).collect(),
            colocated_with: None,
            start_at: 5_000 * MS,
            requests_max: defaults.requests_max,
            ping: defaults.ping_interval,
            idle_timeout: defaults.idle_timeout,
            backoff_max: defaults.backoff_max,
            drift_ppm: 50,
            unknown_user: false,
        };
        let tasks = [Registers, Appends, Counters, Bank, Registers];
        let apps = tasks.into_iter().enumerate().map(app).collect();
        Self { apps, register_max: 40, ..Self::default() }
    }

    /// Draws the failover clients and adjusts the database plan to suit them.
    pub(super) fn draw(rng: &mut SimRng, plan: &mut DatabasePlan, hosts: &[HostPlan]) -> Self {
        // Register histories cannot be checked across restores or database changes, so half of the
        // runs have neither.
        if rng.one_in(2) {
            plan.restore_every_ms = 0;
            for (kind, weight) in DatabasePlan::REQUESTS.iter().zip(&mut plan.request_weights) {
                if matches!(*kind, "drop" | "configure" | "drop-shard") {
                    *weight = 0;
                }
            }
        }
        let reconfigures = plan.request_every_ms > 0
            && DatabasePlan::REQUESTS
                .iter()
                .zip(&plan.request_weights)
                .any(|(kind, weight)| matches!(*kind, "drop" | "configure") && *weight > 0);
        // A session that expires before its first request arrives would let clients make no
        // progress.
        let limits = &mut plan.limits;
        limits.session_time_to_live = limits.session_time_to_live.max(SESSION_TTL_MIN);
        let mut linearizable = Vec::new();
        for (number, rules) in (0_u8..).zip(&mut plan.databases) {
            let named = hosts.iter().filter_map(|host| host.name.clone());
            let mut centers: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for name in named {
                let center = rng.pick(&[None, Some("a"), Some("b")]);
                if let Some(center) = center {
                    centers.entry(center.to_owned()).or_default().push(name);
                }
            }
            rules.settings.data_centers = centers;
            let strict = rng.one_in(2);
            if strict {
                rules.settings.read_quorum = QuorumRule::Count(2);
            }
            if strict && !reconfigures {
                linearizable.push(number);
            }
        }
        let many = rng.one_in(6);
        let count = if many { rng.between(8, 16) } else { rng.between(1, 5) };
        let starting: Vec<usize> =
            hosts.iter().filter(|host| host.start_at.is_some()).map(|host| host.index).collect();
        let every_ms = rng.pick(&[15, 40, 100]) * count;
        let apps = (0..count).map(|_| app(rng, plan, &starting, every_ms)).collect();
        let fault_weights = Self::FAULTS.map(|_| zero_or_up_to(rng, 10));
        Self {
            apps,
            fault_every_ms: if rng.one_in(3) { 0 } else { rng.between(300, 5_000) },
            fault_weights,
            reset_ppm: zero_or_up_to(rng, 5_000),
            late_ppm: zero_or_up_to(rng, 20_000),
            after_close_ppm: rng.pick(&[0, 500_000, 1_000_000]),
            register_max: rng.pick(&[12, 24, 40]),
            linearizable,
            ..Self::default()
        }
    }
}

fn app(rng: &mut SimRng, plan: &DatabasePlan, hosts: &[usize], every_ms: u64) -> AppPlan {
    let database = rng.index(plan.databases.len());
    let named = |name: &&'static str| plan.databases[database].shards.contains_key(*name);
    let shards: Vec<&'static str> = SHARDS.into_iter().filter(named).chain([MAIN]).collect();
    let seeds = rng.subset(hosts.iter().copied());
    let seeds = if seeds.is_empty() { hosts.to_vec() } else { seeds };
    let idle_timeout = rng.pick(&[250, 700, 1_500]);
    use Consistency::{AsConfigured, Linearizable, Local};
    let read_levels = [AsConfigured, AsConfigured, Linearizable, Local];
    AppPlan {
        workload: rng.pick(&[Registers, Registers, Registers, Appends, Counters, Bank]),
        database: u8::try_from(database).unwrap_or(0),
        shard: rng.pick(&shards),
        every_ms,
        timeouts_ms: [rng.pick(&[40, 150, 700, 3_000]), rng.pick(&[700, 3_000, 10_000, 30_000])],
        concurrency: rng.pick(&[1, 1, 3, 8]),
        read_levels: [rng.pick(&read_levels), rng.pick(&read_levels)],
        strategy: rng.pick(&STRATEGIES),
        data_center: rng.pick(&[None, None, Some("a"), Some("b")]),
        seeds,
        colocated_with: (!rng.one_in(3)).then(|| rng.pick(hosts)),
        start_at: rng.between(0, 6_000) * MS,
        requests_max: rng.pick(&[2, 16, 4_096]),
        ping: Duration::from_millis(idle_timeout / 3),
        idle_timeout: Duration::from_millis(idle_timeout),
        backoff_max: Duration::from_millis(rng.pick(&[50, 300, 1_000])),
        drift_ppm: i32::try_from(rng.below(40_001)).unwrap_or(0) - 20_000,
        unknown_user: false,
    }
}
