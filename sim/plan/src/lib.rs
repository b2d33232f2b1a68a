//! Draws the plan of a simulated run from its seed, and does not know how a run is executed.
//!
//! A plan has the hosts, the enabled kinds of faults, and their rates. The whole plan is drawn before the run starts. `--verbose` prints it.
#![forbid(unsafe_code)]

mod action;
pub mod addresses;
mod backup;
mod case;
pub mod clock;
mod databases;
mod dense;
mod failover;
mod feed;
pub mod hash;
mod hosts;
mod knobs;
mod liveness;
mod merges;
mod partition_shapes;
pub mod partitions;
mod placement;
mod profile;
pub mod random;
mod scenario;
mod schedule;
mod sessions;
mod single_failures;
pub mod tables;
mod targeted;
mod upgrade;
pub mod words;

pub use action::{
    Action, CrashPoint, DatabaseRequest, FatalRequest, OperatorRequest, RestoreSource, SwapStep,
    TriggeredAction,
};
pub use backup::{BackupPlan, KeyPlan, WrongClockPlan};
pub use case::{Case, RANDOM_FAULTS, RandomFault};
pub use databases::{ClientPlan, ClientWorkload, DatabasePlan, IsolatedHost};
pub use failover::{AppPlan, AppWorkload, FailoverPlan};
pub use feed::FeedPlan;
pub use hosts::{AddressKnowledge, Credentials, HostPlan};
pub use knobs::SmallLimits;
pub use liveness::LivenessPlan;
pub use merges::MergePlan;
pub use placement::PlacementPlan;
pub use profile::Profile;
pub use scenario::{Chapter, Scenario};
pub use schedule::{ScheduledAction, schedule};
pub use sessions::{SessionPlan, UNLIMITED_SESSION_TTL};
pub use upgrade::UpgradePlan;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use quorate_node::ClusterLimits;
use quorate_node::NodeLimits;
use quorate_node::configuration::Defaults;
use quorate_node::{Limits, Timings};

use crate::clock::MS;
use crate::random::{MILLION, RngStream, SimRng};

/// The delays and fault rates of the network. Probabilities are in parts per million.
#[derive(Clone, Debug, Default)]
pub struct NetworkPlan {
    /// The minimum base delay between two hosts, in microseconds.
    pub delay_min_us: u64,
    /// The maximum base delay between two hosts, in microseconds.
    pub delay_max_us: u64,
    /// The maximum jitter, as a percentage of the base delay.
    pub jitter_percent: u32,
    /// The probability that a datagram is lost, per receiver.
    pub loss_ppm: u32,
    /// The probability that a datagram is duplicated.
    pub duplicate_ppm: u32,
    /// The probability that a datagram is delayed by up to 50 ms.
    pub reorder_ppm: u32,
    /// The probability that a datagram is corrupted, truncated or replaced by noise.
    pub mangle_ppm: u32,
    /// The probability that an old datagram is replayed, up to 10 s later.
    pub replay_ppm: u32,
    /// The probability that a stream packet needs a retransmission, which delays it and its
    /// successors by 0.2 to 1 s.
    pub retransmit_ppm: u32,
    /// The probability that a dial fails.
    pub dial_fail_ppm: u32,
    /// The time after which a blocked stream is reset, in milliseconds.
    pub give_up_ms: u64,
}

impl NetworkPlan {
    /// The maximum latency of a message in the absence of faults, in microseconds.
    pub fn latency_max_us(&self) -> u64 {
        self.delay_max_us * u64::from(100 + self.jitter_percent) / 100
    }
}

/// The latencies and fault rates of the disks.
#[derive(Clone, Debug)]
pub struct DiskPlan {
    /// The minimum duration of a sync, in microseconds.
    pub sync_min_us: u64,
    /// The maximum normal duration of a sync, in microseconds.
    pub sync_max_us: u64,
    /// The probability that a sync takes up to a second longer, in parts per million.
    pub hiccup_ppm: u32,
    /// The probability per input that a process crashes partway through the outputs, in parts per
    /// million.
    pub crash_ppm: u32,
    /// Whether the disks lose writes that they have reported as durable. See [`Case::lying_disks`].
    pub lies: bool,
}

/// The inaccuracy of clocks and timers.
#[derive(Clone, Debug)]
pub struct ClockPlan {
    /// The maximum clock drift in either direction, in parts per million.
    pub drift_ppm: u32,
    /// The maximum delay with which a timer fires, in microseconds.
    pub lateness_us: u64,
}

impl ClockPlan {
    /// The delay with which a timer set for `due` fires, in nanoseconds. It is a hash of `due`, so
    /// repeated calls agree and consume no randomness.
    pub fn lateness(&self, due: u64) -> u64 {
        let spread = due.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        (spread * self.lateness_us * 1_000) >> 24
    }
}

/// The frequency and mix of scheduled faults.
#[derive(Clone, Debug, Default)]
pub struct FaultPlan {
    /// The mean interval between faults, in milliseconds.
    pub every_ms: u64,
    /// The relative weights of [`FaultPlan::KINDS`]. A weight of 0 disables that kind.
    pub weights: [u32; FaultPlan::KINDS.len()],
}

impl FaultPlan {
    /// The kinds of faults.
    pub const KINDS: [&'static str; 18] = [
        "partition",
        "one-way",
        "isolate",
        "datagrams-only",
        "streams-only",
        "pause",
        "long-pause",
        "crash",
        "crash-at-write",
        "crash-many",
        "wipe",
        "restore",
        "clone",
        "disk-failure",
        "slow-disk",
        "clock",
        "slow-links",
        "reset",
    ];
}

/// The frequency and mix of cluster-level operator requests.
#[derive(Clone, Debug, Default)]
pub struct OperatorPlan {
    /// The mean interval between requests in milliseconds, or 0 for none.
    pub every_ms: u64,
    /// The relative weights of [`OperatorPlan::KINDS`].
    pub weights: [u32; OperatorPlan::KINDS.len()],
}

impl OperatorPlan {
    /// The kinds of operator requests.
    pub const KINDS: [&'static str; 6] =
        ["remove", "set-role", "set-registration", "create-database", "drop-database", "stop"];
}

/// All parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed of the run.
    pub seed: u64,
    /// The probability that a fault is injected although it exceeds the fault budget, in parts per
    /// million. After such a fault, the run need not end healthy.
    pub excess_ppm: u32,
    /// Whether an operator also cancels all the work of a host to which it sends a request.
    pub cancels_work: bool,
    /// Whether an operator chooses other tie-breakers after each request.
    pub chooses_tie_breakers: bool,
    /// Set if the cluster places the copies.
    pub placement: Option<PlacementPlan>,
    /// The hosts, including late starters and spares.
    pub hosts: Vec<HostPlan>,
    /// The timeouts and intervals of the nodes.
    pub timings: Timings,
    /// The Raft batch and snapshot limits of the nodes.
    pub limits: Limits,
    /// The limits on the nodes' own tables and queues.
    pub node_limits: NodeLimits,
    /// The limits of each node's lifecycle.
    pub cluster_limits: ClusterLimits,
    /// Values that replace limits in the rest of the plan when the run starts.
    pub small_limits: SmallLimits,
    /// The cluster defaults with which a node bootstraps.
    pub defaults: Defaults,
    /// The time in nanoseconds at which faults stop and the fault-free phase begins.
    pub faults_until: u64,
    /// A partition that exists from the start: the bit mask of one side, and the time at which it
    /// heals.
    pub initial_partition: Option<(u32, u64)>,
    /// The latencies and fault rates of the network.
    pub network: NetworkPlan,
    /// The latencies and fault rates of the disks.
    pub disks: DiskPlan,
    /// How the clocks of the hosts deviate from the true time.
    pub clocks: ClockPlan,
    /// The kinds of faults that are injected, and how often.
    pub faults: FaultPlan,
    /// The mean interval between shaped partitions (ring, bridge, swizzle or isolated leader) in
    /// milliseconds, or 0 for none.
    pub shape_every_ms: u64,
    /// The mean interval between brief crashes, pauses and partitions in milliseconds, or 0 for none.
    pub brief_fault_every_ms: u64,
    /// The mean interval between log corruptions in milliseconds, or 0 for none.
    pub log_corruption_every_ms: u64,
    /// The mean interval between misplaced copies in milliseconds, or 0 for none.
    pub misplace_every_ms: u64,
    /// The mean interval between snapshots of data directories in milliseconds, or 0 for none.
    pub snapshot_every_ms: u64,
    /// The mean interval between triggers on coverage marks in milliseconds, or 0 for none.
    pub trigger_every_ms: u64,
    /// The number of triggers that depose a leader when a coverage mark is reached.
    pub election_triggers: u64,
    /// The cluster-level operator requests.
    pub workload: OperatorPlan,
    /// The databases, engines and direct clients, or `None` if nodes hold no copies.
    pub databases: Option<DatabasePlan>,
    /// The failover clients. Requires databases.
    pub failover: Option<FailoverPlan>,
    /// How clusters with conflicting databases merge.
    pub merges: MergePlan,
    /// Continuous backup, if it is enabled.
    pub backup: Option<BackupPlan>,
    /// The faults that stay while the service is judged, if any.
    pub liveness: Option<LivenessPlan>,
    /// Set if the hosts begin with the previous release.
    pub upgrade: Option<UpgradePlan>,
    /// Actions that tests add to the generated schedule.
    pub script: Vec<ScheduledAction>,
    /// The indexes of direct clients that send no requests.
    pub idle_clients: BTreeSet<usize>,
    /// An explicit schedule, or `None` to generate one.
    pub schedule: Option<Vec<ScheduledAction>>,
}

impl Plan {
    /// Generates a plan that enables a random subset of all faults.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Plan);
        let timings = timings(&mut rng);
        let excess_ppm = if rng.one_in(5) { 300_000 } else { 0 };
        let hosts = hosts::draw(seed, &mut rng, excess_ppm > 0);
        let mut defaults = hosts::defaults(&mut rng, &hosts);
        let faults_until = rng.between(10_000, 60_000) * MS;
        let all = (1_u32 << hosts.len()) - 1;
        let initial_partition = rng.one_in(4).then(|| {
            let side = u32::try_from(rng.bits() & u64::from(all)).unwrap_or(0);
            (side, rng.between(1_000, 20_000) * MS)
        });
        let mut databases = databases::draw(&mut SimRng::new(seed, RngStream::Databases), &hosts);
        let mut extra_rng = SimRng::new(seed ^ 0x10e, RngStream::Databases);
        if extra_rng.one_in(3) {
            databases = databases
                .map(|plan| plan.with_isolated_hosts(&mut extra_rng, &hosts, faults_until));
        }
        if let Some(plan) = &mut databases {
            plan.restore_every_ms =
                if extra_rng.one_in(2) { extra_rng.between(500, 6_000) } else { 0 };
            plan.swap_crash_every_ms =
                if extra_rng.one_in(2) { extra_rng.between(300, 5_000) } else { 0 };
        }
        let merges = MergePlan::draw(seed, databases.as_mut());
        let mut sync_rng = SimRng::new(seed ^ 0x5749, RngStream::Databases);
        if let Some(plan) = &mut databases {
            plan.sync_every_ms = if sync_rng.one_in(4) { sync_rng.between(200, 5_000) } else { 0 };
            if sync_rng.one_in(6) {
                // A stored reply is about twenty bytes.
                plan.limits.session_bytes_max = sync_rng.pick(&[0, 10, 50, 200]);
            }
        }
        let mut chunk_rng = SimRng::new(seed ^ 0xc4a2, RngStream::Databases);
        if let Some(plan) = &mut databases
            && chunk_rng.one_in(3)
        {
            // The effects of one row are about twenty bytes.
            plan.limits.entry_bytes_max = chunk_rng.pick(&[10, 30, 30]);
            plan.limits.run_chunk_bytes = chunk_rng.pick(&[5, 12, 40]);
        }
        let mut sessions = SimRng::new(seed ^ 0x5e55, RngStream::Sessions);
        if !sessions.one_in(3) {
            databases = databases.map(|plan| plan.with_sessions(&mut sessions));
        }
        let mut small_limits = knobs::draw(seed);
        let mut contention = SimRng::new(seed, RngStream::Contention);
        if let Some(plan) = &mut databases
            && contention.one_in(5)
        {
            plan.add_contention(&mut contention, &mut small_limits);
        }
        let mut clients = SimRng::new(seed, RngStream::Failover);
        let mut failover = match &mut databases {
            Some(plan) if clients.one_in(2) => Some(FailoverPlan::draw(&mut clients, plan, &hosts)),
            _ => None,
        };
        let first_app = failover.as_ref().and_then(|plan| plan.apps.first().cloned());
        if let (Some(plan), Some(template)) = (&mut failover, first_app)
            && SimRng::new(seed ^ 0x57a9, RngStream::Failover).one_in(6)
        {
            plan.apps.push(AppPlan { unknown_user: true, ..template });
        }
        let mut overload = SimRng::new(seed, RngStream::Overload);
        if let Some(plan) = &mut databases
            && overload.one_in(4)
        {
            plan.shrink_session_table(&mut overload, failover.as_ref().map_or(&[], |f| &f.apps));
        }
        if let Some(plan) = &mut databases
            && overload.one_in(6)
        {
            // An eighth of it is for tiny requests, which have about 200 bytes.
            plan.request_memory = Some(overload.pick(&[4_000, 16_000]));
        }
        let mut space = SimRng::new(seed, RngStream::Space);
        if let Some(plan) = &mut databases
            && space.one_in(4)
        {
            plan.disk_bytes = Some(space.pick(&[48_000, 96_000, 256_000]));
            if space.one_in(2) {
                // Only a lack of space makes these logs short.
                let defaults = quorate_node::shard::ShardLimits::default();
                plan.limits.retain_bytes = defaults.retain_bytes;
                plan.limits.retain_bytes_max = defaults.retain_bytes_max;
            }
        }
        let mut feed = SimRng::new(seed, RngStream::Feed);
        if let Some(plan) = &mut databases
            && feed.one_in(4)
        {
            plan.feed = Some(FeedPlan::draw(&mut feed, plan.clients.len()));
        }
        if databases.as_ref().is_some_and(|plan| !plan.isolated_hosts.is_empty()) {
            // An isolated host cannot bootstrap if it has to wait for other servers.
            defaults.expect = 0;
        }
        if excess_ppm == 0 {
            let starting = hosts.iter().filter(|host| host.start_at.is_some()).count();
            defaults.expect = defaults.expect.min(u32::try_from(starting).unwrap_or(0));
        }
        // A quarter of the runs enable each of these faults.
        let interval = |salt: u64, low, high| {
            let mut rng = SimRng::new(seed ^ salt, RngStream::Plan);
            if rng.one_in(4) { rng.between(low, high) } else { 0 }
        };
        let has_placement =
            databases.is_some() && SimRng::new(!seed, RngStream::Placement).one_in(3);
        Self {
            seed,
            placement: has_placement.then(|| PlacementPlan::draw(seed, hosts.len())),
            excess_ppm,
            cancels_work: seed % 4 == 1,
            chooses_tie_breakers: seed % 5 == 3,
            timings,
            limits: limits(&mut rng),
            node_limits: NodeLimits::default(),
            cluster_limits: ClusterLimits::default(),
            small_limits,
            defaults,
            faults_until,
            initial_partition,
            databases,
            failover,
            merges,
            backup: BackupPlan::draw(seed, hosts.len()),
            liveness: None,
            upgrade: None,
            script: Vec::new(),
            idle_clients: BTreeSet::new(),
            schedule: None,
            network: network(&mut rng),
            disks: disks(&mut rng),
            clocks: clocks(&mut rng),
            faults: faults(&mut rng),
            shape_every_ms: interval(0x5a9e, 1_000, 10_000),
            brief_fault_every_ms: 0,
            log_corruption_every_ms: interval(0x7077, 2_000, 20_000),
            misplace_every_ms: interval(0x3159, 2_000, 20_000),
            snapshot_every_ms: interval(0x01dd, 2_000, 10_000),
            trigger_every_ms: interval(0xa3b5, 200, 5_000),
            election_triggers: interval(0xe1ec, 40, 160),
            workload: workload(&mut rng),
            hosts,
        }
    }

    /// The hosts that start on their own, that is, all but the spares.
    pub fn starting(&self) -> impl Iterator<Item = &HostPlan> {
        self.hosts.iter().filter(|host| host.start_at.is_some())
    }

    /// A mistake in the settings of the hosts that exceeds the fault budget, if there is one. Groups may
    /// share a network, as long as no host or client is pointed at another group.
    pub fn misconfiguration(&self) -> Option<&'static str> {
        let first = self.hosts.first()?.credentials;
        let is_foreign = |host: &HostPlan| host.credentials != first;
        let is_pointed_across = self.hosts.iter().any(|host| {
            !host.seeds.is_empty() || is_foreign(host) && host.credentials.group == first.group
        }) || self
            .apps()
            .iter()
            .flat_map(|app| &app.seeds)
            .any(|host| is_foreign(&self.hosts[*host]));
        if self.hosts.iter().any(is_foreign) && is_pointed_across {
            return Some("hosts with different credentials");
        }
        let expected = usize::try_from(self.defaults.expect).unwrap_or(usize::MAX);
        let group_size = |host: &HostPlan| {
            self.starting().filter(|it| it.credentials == host.credentials).count()
        };
        self.starting()
            .any(|host| group_size(host) < expected)
            .then_some("too few servers for --expect")
    }

    /// The direct clients. A run without databases has none.
    pub fn clients(&self) -> &[ClientPlan] {
        self.databases.as_ref().map_or(&[], |databases| &databases.clients)
    }

    /// The change feed, if databases have one.
    pub fn feed(&self) -> Option<&FeedPlan> {
        self.databases.as_ref()?.feed.as_ref()
    }

    /// The applications with a failover client, if the run has any.
    pub fn apps(&self) -> &[AppPlan] {
        self.failover.as_ref().map_or(&[], |failover| &failover.apps)
    }

    /// Adds one default database and a direct client for each workload.
    #[must_use]
    pub fn with_database(mut self) -> Self {
        self.databases = Some(DatabasePlan::fault_free());
        self
    }

    /// Adds failover clients for every workload, which know all hosts.
    #[must_use]
    pub fn with_failover(mut self) -> Self {
        self.failover = Some(FailoverPlan::fault_free(self.hosts.len()));
        self
    }

    /// A plan with default settings and no faults, for tests and benchmarks.
    pub fn fault_free(seed: u64, hosts: usize, duration_ms: u64) -> Self {
        let mut plan = Self::from_seed(seed);
        plan.hosts = (0..hosts).map(HostPlan::plain).collect();
        plan.excess_ppm = MILLION;
        plan.timings = Timings::default();
        plan.limits = Limits::default();
        plan.small_limits.clear();
        plan.defaults = Defaults::default();
        plan.faults_until = duration_ms * MS;
        plan.initial_partition = None;
        plan.databases = None;
        plan.failover = None;
        plan.backup = None;
        plan.merges = MergePlan::default();
        plan.network = NetworkPlan {
            delay_min_us: 100,
            delay_max_us: 500,
            jitter_percent: 50,
            give_up_ms: 5_000,
            ..NetworkPlan::default()
        };
        plan.disks = DiskPlan {
            sync_min_us: 200,
            sync_max_us: 2_000,
            hiccup_ppm: 0,
            crash_ppm: 0,
            lies: false,
        };
        plan.clocks = ClockPlan { drift_ppm: 50, lateness_us: 200 };
        plan.faults = FaultPlan::default();
        (plan.shape_every_ms, plan.log_corruption_every_ms) = (0, 0);
        (plan.misplace_every_ms, plan.trigger_every_ms) = (0, 0);
        (plan.snapshot_every_ms, plan.election_triggers) = (0, 0);
        plan.workload = OperatorPlan::default();
        (plan.cancels_work, plan.chooses_tie_breakers, plan.placement) = (false, false, None);
        plan
    }
}

/// Returns 0 half of the time and otherwise a value from 1 to `max`.
///
/// This is swarm testing: each seed enables about half of the faults, so that all combinations
/// occur and common faults do not always mask rare ones.
fn zero_or_up_to(rng: &mut SimRng, max: u32) -> u32 {
    if rng.one_in(2) { 0 } else { u32::try_from(rng.between(1, u64::from(max))).unwrap_or(0) }
}

fn timings(rng: &mut SimRng) -> Timings {
    let defaults = Timings::default();
    let max_no_heartbeat = Duration::from_millis(rng.pick(&[1_500, 3_000, 5_000, 5_000]));
    let pause = if rng.one_in(4) { Duration::from_millis(150) } else { defaults.pause };
    let leave = Duration::from_millis(rng.pick(&[2_000, 10_000]));
    Timings { max_no_heartbeat, pause, leave, ..defaults }
}

/// Draws small limits, so that short runs also exercise single-entry appends, full replication
/// windows and snapshots.
fn limits(rng: &mut SimRng) -> Limits {
    let defaults = Limits::default();
    Limits {
        append_count_max: rng.pick(&[1, 2, 5, defaults.append_count_max]),
        in_flight_max: rng.pick(&[1, 2, defaults.in_flight_max]),
        entries_before_snapshot: rng.pick(&[3, 10, 40, defaults.entries_before_snapshot]),
        ..defaults
    }
}

fn network(rng: &mut SimRng) -> NetworkPlan {
    // A fast LAN, a slow LAN, or a WAN.
    let (delay_min_us, delay_max_us) =
        rng.pick(&[(50, 500), (50, 500), (500, 5_000), (2_000, 40_000)]);
    NetworkPlan {
        delay_min_us,
        delay_max_us,
        jitter_percent: rng.pick(&[10, 50, 300]),
        loss_ppm: zero_or_up_to(rng, 300_000),
        duplicate_ppm: zero_or_up_to(rng, 100_000),
        reorder_ppm: zero_or_up_to(rng, 200_000),
        mangle_ppm: zero_or_up_to(rng, 50_000),
        replay_ppm: zero_or_up_to(rng, 20_000),
        retransmit_ppm: zero_or_up_to(rng, 10_000),
        dial_fail_ppm: zero_or_up_to(rng, 200_000),
        give_up_ms: rng.between(1_000, 20_000),
    }
}

fn disks(rng: &mut SimRng) -> DiskPlan {
    let (sync_min_us, sync_max_us) = rng.pick(&[(50, 500), (500, 5_000), (2_000, 30_000)]);
    DiskPlan {
        sync_min_us,
        sync_max_us,
        hiccup_ppm: zero_or_up_to(rng, 20_000),
        crash_ppm: zero_or_up_to(rng, 1_000),
        lies: false,
    }
}

fn clocks(rng: &mut SimRng) -> ClockPlan {
    ClockPlan {
        drift_ppm: rng.pick(&[0, 100, 500, 20_000]),
        lateness_us: rng.pick(&[50, 1_000, 15_000]),
    }
}

fn faults(rng: &mut SimRng) -> FaultPlan {
    let weights = FaultPlan::KINDS.map(|kind| {
        // Keep faults that retire a directory rare. Otherwise most clusters would eventually lose
        // their quorum.
        let max = match kind {
            "wipe" | "clone" => 4,
            "restore" => 12,
            "crash-at-write" => 40,
            "crash" | "partition" => 20,
            _ => 10,
        };
        zero_or_up_to(rng, max)
    });
    FaultPlan { every_ms: rng.between(200, 4_000), weights }
}

fn workload(rng: &mut SimRng) -> OperatorPlan {
    let weights = OperatorPlan::KINDS.map(|_| zero_or_up_to(rng, 10));
    let every_ms = match rng.below(6) {
        0 | 1 => 0,
        // Enough requests to force compaction and snapshot transfers.
        2 => rng.between(10, 60),
        _ => rng.between(200, 5_000),
    };
    OperatorPlan { every_ms, weights }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}: faults for {} ms", self.seed, self.faults_until / MS)?;
        writeln!(f, "  faults beyond the budget: {} ppm", self.excess_ppm)?;
        for host in &self.hosts {
            writeln!(f, "  {host}")?;
        }
        if let Some((side, until)) = self.initial_partition {
            writeln!(
                f,
                "  hosts {side:#b} are partitioned from the others until {} ms",
                until / MS
            )?;
        }
        writeln!(f, "  {:?}", self.timings)?;
        writeln!(f, "  {:?}", self.limits)?;
        writeln!(f, "  overridden by small limits: {:?}", self.small_limits)?;
        writeln!(f, "  {:?}", self.defaults)?;
        writeln!(f, "  {:?}", self.network)?;
        writeln!(f, "  {:?}", self.disks)?;
        writeln!(f, "  {:?}", self.clocks)?;
        write!(f, "  a fault every {} ms:", self.faults.every_ms)?;
        list(f, &FaultPlan::KINDS, &self.faults.weights)?;
        writeln!(f, "  a shaped partition every {} ms", self.shape_every_ms)?;
        writeln!(f, "  a brief fault every {} ms", self.brief_fault_every_ms)?;
        writeln!(f, "  a log corruption every {} ms", self.log_corruption_every_ms)?;
        writeln!(f, "  a misplaced copy every {} ms", self.misplace_every_ms)?;
        writeln!(f, "  a snapshot of a data directory every {} ms", self.snapshot_every_ms)?;
        writeln!(f, "  a trigger on a coverage mark every {} ms", self.trigger_every_ms)?;
        writeln!(f, "  {} triggers that force an election", self.election_triggers)?;
        write!(f, "  an operator request every {} ms:", self.workload.every_ms)?;
        list(f, &OperatorPlan::KINDS, &self.workload.weights)?;
        match &self.databases {
            Some(databases) => writeln!(f, "  {databases:?}")?,
            None => writeln!(f, "  no databases")?,
        }
        if let Some(liveness) = &self.liveness {
            writeln!(f, "  {liveness:?}")?;
        }
        if let Some(backup) = &self.backup {
            writeln!(f, "  {backup:?}")?;
        }
        match &self.failover {
            Some(failover) => writeln!(f, "  {failover:?}"),
            None => Ok(()),
        }
    }
}

fn list(f: &mut fmt::Formatter<'_>, kinds: &[&str], weights: &[u32]) -> fmt::Result {
    for (kind, weight) in kinds.iter().zip(weights).filter(|(_, weight)| **weight > 0) {
        write!(f, " {kind} {weight}")?;
    }
    writeln!(f)
}
