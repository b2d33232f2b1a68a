//! The database part of a plan: engine behaviour, clients, and operator requests that concern
//! databases.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::Window;
use quorate_node::configuration::{
    DatabaseRules, ExecutionMode, MAIN, PlacementRule, QuorumRule, Role, Settings, ShardRules,
    SqlSettings, WILDCARD,
};
use quorate_node::shard::ShardLimits;

use super::{FeedPlan, HostPlan, SessionPlan, SmallLimits, knobs, zero_or_up_to};
use crate::clock::MS;
use crate::random::SimRng;

/// The number of database names that operators choose from.
pub(super) const DATABASES: u8 = 4;
/// The shards that a database may have.
pub(super) const SHARDS: [&str; 3] = [MAIN, "s1", "s2"];

/// The workload of a direct client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientWorkload {
    /// Inserts rows with unique keys.
    Appends,
    /// Transfers money between accounts and reads all balances.
    Bank,
    /// Reads, writes and compare-and-swaps registers.
    Registers,
}

/// The workloads that clients draw from. Appends are twice as likely as the others.
const WORKLOAD_MIX: [ClientWorkload; 4] = [
    ClientWorkload::Appends,
    ClientWorkload::Appends,
    ClientWorkload::Bank,
    ClientWorkload::Registers,
];

/// A direct client, which submits requests to nodes without going through the network.
#[derive(Clone, Debug)]
pub struct ClientPlan {
    /// The kind of operations that the client submits.
    pub workload: ClientWorkload,
    /// The number of its database.
    pub database: u8,
    /// The name of its shard.
    pub shard: &'static str,
    /// The mean interval between requests, in milliseconds.
    pub every_ms: u64,
    /// The request timeout in milliseconds.
    pub timeout_ms: u64,
    /// Whether it prefers the same host as long as that host is up.
    pub sticky: bool,
    /// The host that it uses first.
    pub home: usize,
    /// Set if the client sends its writes in sessions.
    pub sessions: Option<SessionPlan>,
}

/// A host that starts partitioned from the others. It bootstraps a single-server cluster, creates a
/// database, and imports it into the other cluster once the partition heals.
#[derive(Clone, Debug)]
pub struct IsolatedHost {
    /// The index of the host that starts partitioned.
    pub host: usize,
    /// When the partition heals, in nanoseconds.
    pub until: u64,
    /// The number of its database. The other cluster also has database 0, so that name conflicts
    /// and blocks the import.
    pub database: u8,
    /// The rules of its database.
    pub rules: DatabaseRules,
    /// When an operator drops the conflicting database, if ever.
    pub drop_at: Option<u64>,
}

/// The number of an isolated host's database, chosen not to conflict with any other.
fn own_database(host: usize) -> u8 {
    10 + u8::try_from(host).unwrap_or(0)
}

/// The database-related parameters of a run.
#[derive(Clone, Debug, Default)]
pub struct DatabasePlan {
    /// The batch, queue and retention limits of shards.
    pub limits: ShardLimits,
    /// Each node's memory budget for requests in bytes, if it is not the default.
    pub request_memory: Option<usize>,
    /// Whether applications read the copies on their hosts.
    pub has_local_reads: bool,
    /// The size of each disk, if it is finite.
    pub disk_bytes: Option<u64>,
    /// How much of each shard log is kept in memory.
    pub window: Window,
    /// The minimum duration of an engine call, in microseconds.
    pub call_min_us: u64,
    /// The maximum normal duration of an engine call, in microseconds.
    pub call_max_us: u64,
    /// The probability that a call takes up to a second longer, in parts per million.
    pub hiccup_ppm: u32,
    /// The probability that a query in a snapshot waits up to 200 ms for a reader, in parts per
    /// million.
    pub busy_readers_ppm: u32,
    /// The probability that a commit takes up to 100 ms longer, in parts per million.
    pub slow_commits_ppm: u32,
    /// Whether most interactive transfers are deferred and read for a long time before they write.
    pub has_long_readers: bool,
    /// Whether nearly all writes are short transactions, which queue for the lock and hand it on.
    pub has_lock_queue: bool,
    /// The probability that a call fails, in parts per million.
    pub fail_ppm: u32,
    /// The mean interval between scheduled engine faults in milliseconds, or 0 for none.
    pub fault_every_ms: u64,
    /// The relative weights of [`DatabasePlan::FAULTS`].
    pub fault_weights: [u32; DatabasePlan::FAULTS.len()],
    /// The mean interval between operator requests in milliseconds, or 0 to only create the initial
    /// databases.
    pub request_every_ms: u64,
    /// The relative weights of [`DatabasePlan::REQUESTS`].
    pub request_weights: [u32; DatabasePlan::REQUESTS.len()],
    /// The rules of the initial databases.
    pub databases: Vec<DatabaseRules>,
    /// The clients that submit requests directly to nodes.
    pub clients: Vec<ClientPlan>,
    /// The change feed of every database, if there is one.
    pub feed: Option<FeedPlan>,
    /// The hosts that start isolated.
    pub isolated_hosts: Vec<IsolatedHost>,
    /// The mean interval between backups or restores in milliseconds, or 0 for none.
    pub restore_every_ms: u64,
    /// The mean interval between crashes aimed at the replacement of a copy in milliseconds, or 0
    /// for none.
    pub swap_crash_every_ms: u64,
    /// The mean interval between resync requests in milliseconds, or 0 for none.
    pub sync_every_ms: u64,
}

impl DatabasePlan {
    /// The kinds of engine faults.
    pub const FAULTS: [&'static str; 6] =
        ["full", "slow-engine", "hung-engine", "rot", "bad-page", "bad-value"];
    /// The kinds of operator requests.
    pub const REQUESTS: [&'static str; 7] =
        ["create", "drop", "configure", "add-shard", "drop-shard", "set-owner", "set-offline"];

    /// A plan with one default database, one client per workload, and no faults.
    pub fn fault_free() -> Self {
        let client = |workload| ClientPlan {
            workload,
            database: 0,
            shard: MAIN,
            every_ms: 100,
            timeout_ms: 2_000,
            sticky: false,
            home: 0,
            sessions: None,
        };
        Self {
            call_min_us: 20,
            call_max_us: 200,
            databases: vec![DatabaseRules::default()],
            clients: [ClientWorkload::Appends, ClientWorkload::Bank, ClientWorkload::Registers]
                .map(client)
                .to_vec(),
            ..DatabasePlan::default()
        }
    }

    /// Adds clients whose interactive transactions contend for one table, so that they often wait
    /// for each other and find their data changed.
    pub(super) fn add_contention(&mut self, rng: &mut SimRng, small_limits: &mut SmallLimits) {
        let client = ClientPlan {
            workload: ClientWorkload::Bank,
            database: 0,
            shard: MAIN,
            every_ms: rng.pick(&[5, 10, 50]),
            timeout_ms: 2_000,
            sticky: true,
            home: 0,
            sessions: None,
        };
        self.clients.extend(std::iter::repeat_n(client, 4));
        self.busy_readers_ppm = rng.pick(&[0, 20_000, 100_000, 500_000]);
        self.slow_commits_ppm = rng.pick(&[0, 0, 50_000, 300_000]);
        self.has_long_readers = true;
        if !rng.one_in(4) {
            self.limits.interactive_timeout = Duration::from_secs(5);
            self.limits.queue_max = ShardLimits::default().queue_max;
        }
        if rng.one_in(3) {
            small_limits.extend(knobs::draw_one(rng, "shard.journal_bytes_max"));
        }
        // Simulated clients are much slower than those for which the lock is handed on.
        self.limits.lock_in_workspace_time = Duration::from_millis(rng.pick(&[100, 5_000, 5_000]));
    }

    /// Turns the contention into a queue of short transactions. Any other write ends a series of
    /// handovers, and so does a transaction that exceeds a limit, so both become rare.
    pub(super) fn add_lock_queue(&mut self, rng: &mut SimRng, small_limits: &mut SmallLimits) {
        for client in &mut self.clients {
            let has_transactions =
                client.workload == ClientWorkload::Bank && client.sessions.is_none();
            client.every_ms = if has_transactions { 2 } else { client.every_ms.max(300) };
        }
        small_limits.retain(|_, _| rng.one_in(6));
        self.limits.queue_max = ShardLimits::default().queue_max;
        self.limits.interactive_timeout = Duration::from_secs(5);
        self.limits.interactive_idle_timeout = Duration::from_millis(150);
        self.slow_commits_ppm = rng.pick(&[0, 300_000]);
        (self.has_long_readers, self.has_lock_queue) = (false, true);
    }

    /// Adds hosts that start isolated, each with its own database and clients.
    pub(super) fn with_isolated_hosts(
        mut self,
        rng: &mut SimRng,
        hosts: &[HostPlan],
        faults_until: u64,
    ) -> Self {
        let common_credentials = hosts.first().map(|host| host.credentials);
        let eligible = |host: &&HostPlan| {
            host.start_at.is_some() && Some(host.credentials) == common_credentials
        };
        let mut eligible: Vec<&HostPlan> = hosts.iter().filter(eligible).collect();
        let count = rng.pick(&[1, 1, 2]).min(eligible.len().saturating_sub(1));
        for _ in 0..count {
            let host = eligible.remove(rng.index(eligible.len()));
            let heals_at = host.start_at.unwrap_or(0) + rng.between(3_000, 12_000) * MS;
            let conflicts = rng.one_in(5);
            let drop_at = heals_at + rng.between(1_000, 15_000) * MS;
            let rules = if rng.one_in(3) { rules(rng, hosts) } else { DatabaseRules::default() };
            let database = if conflicts { 0 } else { own_database(host.index) };
            let isolated = IsolatedHost {
                host: host.index,
                until: heals_at.min(faults_until),
                database,
                rules,
                drop_at: (conflicts && rng.one_in(2)).then_some(drop_at),
            };
            for _ in 0..rng.between(1, 3) {
                self.clients.push(ClientPlan {
                    workload: rng.pick(&WORKLOAD_MIX),
                    database,
                    shard: MAIN,
                    every_ms: rng.pick(&[20, 50, 200]),
                    timeout_ms: rng.pick(&[300, 2_000]),
                    sticky: true,
                    home: host.index,
                    sessions: None,
                });
            }
            self.isolated_hosts.push(isolated);
        }
        self
    }
}

/// Draws the database plan. Nearly every run has one.
pub(super) fn draw(rng: &mut SimRng, hosts: &[HostPlan]) -> Option<DatabasePlan> {
    if rng.one_in(20) {
        return None;
    }
    let defaults = ShardLimits::default();
    let limits = ShardLimits {
        batch_max: rng.pick(&[1, 3, defaults.batch_max]),
        apply_max: rng.pick(&[1, 4, defaults.apply_max]),
        calls_max: rng.pick(&[1, 2, defaults.calls_max]),
        sync_after: rng.pick(&[1, 5, 20, defaults.sync_after]),
        queue_max: rng.pick(&[2, defaults.queue_max, defaults.queue_max]),
        interactive_timeout: rng.pick(&[Duration::from_millis(400), Duration::from_secs(5)]),
        interactive_idle_timeout: rng.pick(&[Duration::from_millis(150), Duration::from_secs(2)]),
        live_idle_timeout: Duration::from_secs(3),
        scrub_interval: rng.pick(&[
            Duration::from_secs(2),
            Duration::from_secs(8),
            defaults.scrub_interval,
        ]),
        comparisons_max: rng.pick(&[1, defaults.comparisons_max]),
        ..defaults
    };
    let (call_min_us, call_max_us) = rng.pick(&[(10, 100), (50, 2_000), (500, 20_000)]);
    // A damaged value matters only if its row is used before the next comparison.
    let max = |kind| if kind == "bad-value" { 40 } else { 10 };
    let fault_weights = DatabasePlan::FAULTS.map(|kind| zero_or_up_to(rng, max(kind)));
    // Keep requests rare that would end the clients' workload.
    let max = |kind| if matches!(kind, "drop" | "drop-shard") { 2 } else { 10 };
    let request_weights = DatabasePlan::REQUESTS.map(|kind| zero_or_up_to(rng, max(kind)));
    let count = rng.pick(&[1, 1, 1, 2, 3]);
    let databases: Vec<DatabaseRules> = (0..count).map(|_| rules(rng, hosts)).collect();
    let clients = clients(rng, &databases);
    let hiccup_ppm = zero_or_up_to(rng, 10_000);
    let fail_ppm = zero_or_up_to(rng, 30_000);
    let fault_every_ms = if rng.one_in(2) { 0 } else { rng.between(1_000, 10_000) };
    let request_every_ms = if rng.one_in(2) { 0 } else { rng.between(300, 8_000) };
    let (limits, window) = short_logs(rng, limits);
    Some(DatabasePlan {
        limits,
        window,
        call_min_us,
        call_max_us,
        hiccup_ppm,
        fail_ppm,
        fault_every_ms,
        fault_weights,
        request_every_ms,
        request_weights,
        databases,
        clients,
        ..DatabasePlan::default()
    })
}

/// Draws small log windows and retention limits, because a short run would never reach the
/// defaults.
pub(super) fn short_logs(rng: &mut SimRng, limits: ShardLimits) -> (ShardLimits, Window) {
    let defaults = Window::default();
    let entries_max = rng.pick(&[1, 3, 10, defaults.entries_max]);
    let window = Window { entries_max, ..defaults };
    // An entry is a few hundred bytes.
    let retain_bytes = rng.pick(&[0, 400, 4_000, limits.retain_bytes]);
    let retain_age = rng.pick(&[Duration::ZERO, Duration::from_secs(1), Duration::from_secs(5)]);
    let retain_bytes_max = rng.pick(&[1_000, 10_000, limits.retain_bytes_max]).max(retain_bytes);
    let full_sync_threshold = rng.pick(&[1, 10, 100, limits.full_sync_threshold]);
    let chunk_bytes = rng.pick(&[64, 1_000, limits.chunk_bytes]);
    let limits = ShardLimits {
        retain_bytes,
        retain_age,
        retain_bytes_max,
        full_sync_threshold,
        chunk_bytes,
        ..limits
    };
    (limits, window)
}

fn clients(rng: &mut SimRng, databases: &[DatabaseRules]) -> Vec<ClientPlan> {
    let count = rng.pick(&[1, 2, 3, 4, 6]);
    // All clients together send about 5 to 40 requests per second.
    let every_ms = rng.pick(&[25, 50, 100, 200]) * count;
    let client = |_| {
        let database = rng.index(databases.len());
        let named = databases[database].shards.keys().filter_map(|name| static_shard_name(name));
        let shards: Vec<&'static str> = named.chain([MAIN]).collect();
        ClientPlan {
            workload: rng.pick(&WORKLOAD_MIX),
            database: u8::try_from(database).unwrap_or(0),
            shard: rng.pick(&shards),
            every_ms,
            timeout_ms: rng.pick(&[300, 2_000, 2_000, 10_000]),
            sticky: rng.one_in(2),
            home: 0,
            sessions: None,
        }
    };
    (0..count).map(client).collect()
}

fn static_shard_name(name: &str) -> Option<&'static str> {
    SHARDS.into_iter().find(|shard| *shard == name)
}

fn quorum(rng: &mut SimRng) -> QuorumRule {
    let count = QuorumRule::Count(u32::try_from(rng.between(1, 3)).unwrap_or(1));
    rng.pick(&[QuorumRule::Majority, QuorumRule::Majority, QuorumRule::All, count])
}

/// Draws a placement: some of the server names in random order, optionally followed by the rule for
/// new nodes.
fn placement(rng: &mut SimRng, names: &[String]) -> Vec<PlacementRule> {
    let mut remaining = names.to_vec();
    let mut placement = Vec::new();
    let count = rng.index(remaining.len().min(4) + 1);
    for _ in 0..count {
        placement.push(PlacementRule::Server(remaining.remove(rng.index(remaining.len()))));
    }
    if placement.is_empty() || rng.one_in(2) {
        placement.push(PlacementRule::NewNode);
    }
    placement
}

fn owner(rng: &mut SimRng, placement: &[PlacementRule]) -> Option<String> {
    let named = placement.iter().filter_map(|rule| match rule {
        PlacementRule::Server(name) => Some(name),
        PlacementRule::NewNode => None,
    });
    let named: Vec<&String> = named.collect();
    if named.is_empty() || rng.one_in(2) {
        return None;
    }
    Some(named[rng.index(named.len())].clone())
}

/// Draws the rules of one shard.
pub(super) fn shard_rules(rng: &mut SimRng, hosts: &[HostPlan]) -> ShardRules {
    let names = names(hosts);
    let placements = (!rng.one_in(3)).then(|| placement(rng, &names));
    let owner = placements.as_deref().and_then(|placement| owner(rng, placement));
    let write_quorum = if rng.one_in(2) { Some(quorum(rng)) } else { None };
    ShardRules { placements, owner, write_quorum, ..ShardRules::default() }
}

/// Draws the rules of a database. A third of the time they are the defaults.
pub(super) fn rules(rng: &mut SimRng, hosts: &[HostPlan]) -> DatabaseRules {
    if rng.one_in(3) {
        return DatabaseRules::default();
    }
    let names = names(hosts);
    let placements =
        if rng.one_in(2) { vec![PlacementRule::NewNode] } else { placement(rng, &names) };
    let mut roles = BTreeMap::from([(WILDCARD.to_owned(), Role::Master)]);
    if rng.one_in(4)
        && let Some(name) = names.get(rng.index(names.len()))
    {
        roles.insert(name.clone(), Role::Replica);
    }
    let execution_mode =
        if rng.one_in(4) { ExecutionMode::Asynchronous } else { ExecutionMode::Undefined };
    let owner = if rng.one_in(4) { owner(rng, &placements) } else { None };
    let settings = Settings {
        write_quorum: quorum(rng),
        read_quorum: QuorumRule::Count(1),
        roles,
        placements,
        owner,
        host_settings: SqlSettings {
            execution_mode,
            concurrent_transactions: rng.one_in(2),
            ..SqlSettings::default()
        }
        .encoded(),
        ..Settings::default()
    };
    let mut shards = BTreeMap::new();
    for name in &SHARDS[1..] {
        if rng.one_in(3) {
            shards.insert((*name).to_owned(), shard_rules(rng, hosts));
        }
    }
    DatabaseRules { settings, shards }
}

fn names(hosts: &[HostPlan]) -> Vec<String> {
    let mut names: Vec<String> = hosts.iter().filter_map(|host| host.name.clone()).collect();
    names.sort();
    names.dedup();
    names
}
