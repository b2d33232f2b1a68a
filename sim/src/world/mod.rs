//! The simulated world: hosts, disks, network and time, driven by a single event queue.
//!
//! This module holds the state and the main loop. The submodules add the event handlers to
//! [`World`].

mod archives;
mod attempts;
mod backup_keys;
mod backups;
mod budget;
mod call;
mod clients;
mod console;
mod convergence;
mod damage;
mod deadlines;
mod deliver;
mod direct_reads;
mod direct_steps;
mod engines;
mod event;
mod failover;
mod fatal_requests;
mod fault_record;
mod faults;
mod feed;
mod files;
mod follow_up;
mod fresh_reads;
mod host;
mod interactive;
mod intruder;
mod layouts;
mod leadership;
mod loads;
mod local_reads;
mod operator;
mod outputs;
mod owner_commands;
mod placement;
mod poison;
mod probes;
mod process;
mod recovery;
mod recovery_backups;
mod refusals;
mod reports;
mod restores;
mod safeguards;
mod sessions;
mod snapshot_reads;
mod space;
mod stale_directories;
mod storage;
mod streams;
mod triggers;
mod upgrades;
mod votes;
mod wall_clocks;
mod workload;
mod workspaces;

pub(crate) use event::{ProcessId, SimEvent};
pub(crate) use probes::Probe;

use quorate_node::ClusterInput;
use quorate_node::{Input, Node, StopReason};

use self::clients::DirectClients;
use self::convergence::FaultFreePhase;
use self::failover::{FailoverClients, FailoverEvent};
use self::host::{Host, ObservedRaftState, PendingCrash};
use self::operator::IssuedCommand;
use self::probes::Probes;
use self::triggers::Triggers;
use crate::checks::{Checks, check_bound, check_window};
use crate::counts::{Count, Counts};
use crate::disk::Disks;
use crate::fingerprint::Fingerprint;
use crate::liveness::service::Service;
use crate::network::Network;
use crate::outcome::{CheckResult, Report, Violation, ensure};
use crate::plan::clock::Clock;
use crate::plan::partitions::HOSTS_MAX;
use crate::plan::random::RngStreams;
use crate::plan::{Plan, ScheduledAction, schedule};
use crate::queue::Queue;
use crate::storage::Tier;
use crate::trace::{Trace, trace_event};
use crate::view::{EventKind, Lane, TraceEvent};

/// The time of a timer that never fires.
pub(crate) const NEVER: u64 = u64::MAX;
/// The number of events between full sweeps of the invariants.
const SWEEP_EVERY: u64 = 1_000;
/// The event limit of a run. Only a livelock reaches it.
pub(crate) const EVENTS_MAX: u64 = 20_000_000;

/// The host whose timer fires first, and the time.
pub(crate) fn first_due(due: &[u64]) -> (usize, u64) {
    let mut first = (0, NEVER);
    for (host, due) in due.iter().enumerate() {
        if *due < first.1 {
            first = (host, *due);
        }
    }
    first
}

/// The complete state of one simulation run.
#[derive(Debug)]
pub(crate) struct World {
    /// The parameters of the run.
    pub plan: Plan,
    /// The storage of the nodes.
    tier: &'static dyn Tier,
    /// The scheduled faults and operator requests.
    schedule: Vec<ScheduledAction>,
    /// The simulated time in nanoseconds.
    pub now: u64,
    /// The simulated machines, by host index.
    pub hosts: Vec<Host>,
    /// When the timer of each host is due.
    due: [u64; HOSTS_MAX],
    /// The data directories of all hosts.
    pub disks: Disks,
    network: Network,
    /// The state of the checks that judge the run's invariants.
    pub checks: Checks,
    /// Set in an upgrade.
    previous_formats: Option<crate::checks::PreviousFormats>,
    /// How often each counted event has occurred in this run.
    counts: Counts,
    /// The output to which the run's events are traced.
    trace: Trace,
    /// All operator commands issued so far, indexed by command id.
    issued: Vec<IssuedCommand>,
    clients: DirectClients,
    consumers: feed::Consumers,
    /// The shard backups that operators have made, oldest first.
    backups: Vec<Vec<u8>>,
    /// The store for continuous backup.
    store: backups::BackupStore,
    poison: Option<poison::Poison>,
    fatal: fatal_requests::FatalRequests,
    /// The probe writes of the fault-free phase.
    probes: Probes,
    recoveries: recovery::Recoveries,
    refusals: refusals::Refusals,
    imports: loads::Imports,
    faults: fault_record::FaultRecord,
    /// Set in a liveness run.
    service: Option<Service>,
    /// The first fault that exceeded the budget.
    budget_exceeded_by: Option<&'static str>,
    /// Whether a lasting fault has been injected.
    has_lost_or_damaged: bool,
    allowance: budget::Allowance,
    compared_damage: damage::ComparedDamage,
    votes: votes::Votes,
    /// Set once the fault-free phase has begun.
    fault_free: Option<FaultFreePhase>,
    queue: Queue<SimEvent>,
    fingerprint: Fingerprint,
    rng: RngStreams,
    failover: Option<FailoverClients>,
    deferred_checks: Vec<outputs::DeferredCheck>,
    /// A host that has reached its crash point and crashes after the current input's outputs.
    crashing: Option<usize>,
    triggers: Triggers,
    /// The host whose node received the last input.
    last_active_host: usize,
    /// The stop reason of each node that has asked to stop and has not been shut down yet.
    stopped: [Option<StopReason>; HOSTS_MAX],
}

impl World {
    /// Creates the initial state of a run.
    pub(crate) fn new(
        plan: Plan,
        tier: &'static dyn Tier,
        fingerprint: Fingerprint,
        trace: Trace,
    ) -> Self {
        let mut plan = plan.with_small_limits_applied();
        tier.adapt(&mut plan);
        let seed = plan.seed;
        let mut rng = RngStreams::new(seed);
        let mut queue = Queue::default();
        let mut hosts = Vec::new();
        for (index, host) in plan.hosts.iter().enumerate() {
            let clock = Clock::draw(&mut rng.clock, plan.clocks.drift_ppm);
            hosts.push(Host::new(host.clone(), clock));
            if let Some(at) = host.start_at {
                queue.push(at, SimEvent::Start { host: index, boot: 0 });
            }
        }
        let schedule = schedule(&plan);
        for (index, due) in
            schedule.iter().enumerate().filter(|(_, due)| tier.supports(&due.action))
        {
            queue.push(due.at, SimEvent::Scheduled(index));
        }
        let direct_clients = plan.clients();
        for client in (0..direct_clients.len()).filter(|i| !plan.idle_clients.contains(i)) {
            queue.push(2_000_000_000, SimEvent::ClientTurn(client));
        }
        let consumers = plan.feed().map_or(0, |feed| feed.pauses_ms.len());
        for consumer in 0..consumers.min(direct_clients.len()) {
            queue.push(2_000_000_000, SimEvent::ConsumerTurn(consumer));
        }
        if plan.databases.as_ref().is_some_and(|plan| plan.disk_bytes.is_some()) {
            queue.push(0, SimEvent::MeasureDisks);
        }
        queue.push(plan.faults_until, SimEvent::EndFaults);
        Self {
            schedule,
            now: 0,
            hosts,
            due: [NEVER; HOSTS_MAX],
            disks: Disks::default(),
            network: Network::new(seed, plan.network.clone()),
            previous_formats: plan.upgrade.map(crate::checks::PreviousFormats::new),
            checks: Checks::new(tier),
            tier,
            counts: Counts::default(),
            trace,
            issued: Vec::new(),
            clients: DirectClients::of(direct_clients),
            consumers: feed::Consumers::default(),
            backups: Vec::new(),
            store: backups::BackupStore::new(seed),
            poison: None,
            fatal: fatal_requests::FatalRequests::default(),
            probes: Probes::default(),
            recoveries: recovery::Recoveries::default(),
            refusals: refusals::Refusals::default(),
            imports: loads::Imports::default(),
            faults: fault_record::FaultRecord::default(),
            service: plan.liveness.map(|liveness| Service::new(liveness, plan.faults_until)),
            budget_exceeded_by: plan.misconfiguration(),
            has_lost_or_damaged: false,
            allowance: Default::default(),
            compared_damage: damage::ComparedDamage::default(),
            votes: votes::Votes::default(),
            fault_free: None,
            queue,
            fingerprint,
            rng,
            failover: FailoverClients::of(&plan),
            deferred_checks: Vec::new(),
            triggers: Triggers::default(),
            last_active_host: 0,
            crashing: None,
            stopped: [const { None }; HOSTS_MAX],
            plan,
        }
    }

    /// Runs the simulation until it converges, times out, or violates an invariant. Exceeding
    /// `events_max` events is a violation.
    pub(crate) fn run(&mut self, events_max: u64) -> Report {
        self.begin_failover();
        let violation = loop {
            match self.step() {
                Ok(true) if self.fingerprint.events() > events_max => {
                    let ms = self.now / 1_000_000;
                    let detail = format!("the run exceeded {events_max} events at {ms} ms");
                    break Some(Violation::new("event-limit-exceeded", detail));
                }
                Ok(true) => {}
                Ok(false) => break self.final_checks().err(),
                Err(violation) => break Some(violation),
            }
        };
        if let Some(violation) = &violation {
            trace_event!(
                self,
                TraceEvent::InLane(Lane::World, EventKind::Violation),
                "VIOLATION {violation}"
            );
        }
        let fault_free = self.fault_free.take();
        Report {
            seed: self.plan.seed,
            simulated_ms: self.now / 1_000_000,
            hash: self.hash(),
            violated_at: violation.as_ref().map_or(0, |_| self.now),
            violation,
            converged_ms: fault_free.as_ref().and_then(|p| p.converged_ms),
            is_healthy: fault_free.is_some_and(|phase| phase.is_healthy),
            budget_exceeded_by: self.budget_exceeded_by.map(str::to_owned),
            has_database: self.checks.acknowledged_writes() > 0,
            counts: self.counts.by_name(),
            ..Report::default()
        }
    }

    /// Processes one event. Returns false when the run is over.
    fn step(&mut self) -> Result<bool, Violation> {
        let (host, timer) = first_due(&self.due[..self.hosts.len()]);
        let event = self.queue.next_at().unwrap_or(NEVER);
        let at = timer.min(event);
        if at == NEVER
            || self.fault_free.as_ref().is_some_and(|p| p.converged_ms.is_some() || at > p.deadline)
        {
            return Ok(false);
        }
        self.now = self.now.max(at);
        self.checks.now = self.now;
        self.sample_faults();
        self.fingerprint.word(at);
        if timer < event {
            self.fingerprint.word(host as u64);
            self.fire_timer(host)?;
        } else if let Some((_, payload)) = self.queue.pop() {
            self.handle_event(payload)?;
        }
        if !self.triggers.is_empty() {
            self.fire_triggers()?;
        }
        self.sample_conditions();
        self.trace.record_marks(self.now);
        self.fingerprint.word(self.rng_hash());
        self.fingerprint.end_event();
        if self.fingerprint.events().is_multiple_of(SWEEP_EVERY) {
            self.sweep()?;
        }
        Ok(true)
    }

    fn handle_event(&mut self, event: SimEvent) -> CheckResult {
        match event {
            // An event that is addressed to a process is dropped if that process has stopped.
            SimEvent::DialArrives { process, .. }
            | SimEvent::DialFailed { process, .. }
            | SimEvent::Refused { process, .. }
            | SimEvent::Synced { process, .. }
            | SimEvent::Engine { process, .. }
            | SimEvent::Files { process, .. }
            | SimEvent::Query { process, .. }
            | SimEvent::DirectRead { process, .. }
            | SimEvent::DirectStep { process, .. }
            | SimEvent::LogRead { process, .. }
            | SimEvent::StoreReply { process, .. }
            | SimEvent::Task(process)
            | SimEvent::Traffic(process)
            | SimEvent::StorageProbed(process)
            | SimEvent::MeasureReads(process)
            | SimEvent::SpaceReclaimed(process, _)
            | SimEvent::AddressAssigned(process)
            | SimEvent::ProviderRecovered(process)
                if !self.is_alive(process) => {}
            SimEvent::Datagram { to, from, trace_id, bytes } => {
                self.on_datagram(to, from, trace_id, bytes)?;
            }
            SimEvent::Packet { link, side, packet } => self.on_packet(link, side, packet)?,
            SimEvent::DialArrives { process, addr, trace_id } => {
                self.on_dial(process, addr, trace_id)?
            }
            SimEvent::LinkUp { link, side } => self.on_link_up(link, side)?,
            SimEvent::LinkDown { link, side } => self.on_link_down(link, side)?,
            SimEvent::Retransmit { link, side } => {
                self.network.retransmit(&mut self.queue, self.now, link, side)
            }
            SimEvent::DialFailed { process, addr, error } => {
                self.on_dial_failed(process, addr, error)?
            }
            SimEvent::Refused { process, from } => self.deliver(
                process.host,
                Input::Cluster(ClusterInput::PeerRefused { from }),
                false,
            )?,
            SimEvent::Synced { dir, process } => self.complete_sync(dir, process)?,
            SimEvent::Engine { process, log } => self.complete_engine_call(process, log)?,
            SimEvent::Files { process, log } => self.complete_file_call(process, log)?,
            SimEvent::Query { process, log, call } => self.complete_query(process, log, *call)?,
            SimEvent::Task(process) => self.run_task(process)?,
            SimEvent::DirectRead { process, read } => self.complete_direct_read(process, *read)?,
            SimEvent::DirectStep { process, id, step } => {
                self.complete_direct_step(process, id, step)?
            }
            SimEvent::StoreRequest { process, request } => {
                self.on_store_request(process, *request)?
            }
            SimEvent::StoreReply { process, result } => self.on_store_reply(process, *result)?,
            SimEvent::ClientTurn(client) => self.client_turn(client)?,
            SimEvent::LocalRead { host, client, key } => self.read_locally(host, client, key)?,
            SimEvent::ReadBack { client, key } => self.read_back(client, key)?,
            SimEvent::AwaitDrain(host) => self.await_drain(host)?,
            SimEvent::ImportStep(id) => self.step_import(id)?,
            SimEvent::ConsumerTurn(consumer) => self.consumer_turn(consumer)?,
            SimEvent::SessionTurn { operation, turn } => self.session_turn(operation, turn)?,
            SimEvent::DiskSpaceFreed(host) => self.hosts[host].disk_full = false,
            SimEvent::MeasureDisks => self.measure_disks()?,
            SimEvent::SpaceReturned { host, bytes } => self.return_space(host, bytes),
            SimEvent::SpaceReclaimed(process, spare) => self.finish_reclaiming(process, spare)?,
            SimEvent::EnginesRecovered(host) => self.hosts[host].engine_delay = 0,
            SimEvent::MeasureReads(process) => self.measure_reads(process)?,
            SimEvent::StorageProbed(process) => {
                self.deliver(process.host, ClusterInput::StorageProbed.into(), false)?
            }
            SimEvent::Traffic(process) => self.report_traffic(process)?,
            SimEvent::LogRead { dir, process, log, read } => {
                self.complete_log_read(dir, process, log, read)?
            }
            SimEvent::Failover(event) => self.handle_failover_event(event)?,
            SimEvent::Scheduled(index) => {
                self.perform_action(self.schedule[index].action.clone())?
            }
            SimEvent::Heal(id) => {
                self.network.partitions.heal(id);
                trace_event!(self, TraceEvent::Healed(id), "partition {id} is healed");
            }
            SimEvent::LinksRecovered(host) => self.network.slow[host] = 0,
            SimEvent::DiskRecovered(host) => self.hosts[host].disk_delay = 0,
            SimEvent::Start { host, boot } => self.start_if_allowed(host, boot)?,
            SimEvent::AddressAssigned(process) => self.assign_address(process)?,
            SimEvent::ProviderRecovered(process) => self.provider_recovered(process)?,
            SimEvent::Resume(process) => self.resume(process)?,
            SimEvent::EndFaults => self.end_faults()?,
            SimEvent::CheckConvergence => self.check_convergence()?,
            SimEvent::UnsafeRecovery => self.advance_recovery()?,
        }
        Ok(())
    }

    fn sweep(&mut self) -> CheckResult {
        self.counts.add(Count::Sweeps);
        if self.fingerprint.events().is_multiple_of(20 * SWEEP_EVERY) {
            self.checks.check_all_replies()?;
        }
        for node in self.hosts.iter().filter_map(|host| host.node.as_ref()) {
            leadership::logs(node).try_for_each(|(log, raft)| check_window(log, raft))?;
            if let Some(raft) = node.configuration_log() {
                let applied = raft.applied().0 - raft.snapshot().index.0;
                let limit = self.plan.limits.entries_before_snapshot;
                ensure(applied <= limit, "log-not-compacted", || {
                    format!("{:?} keeps {applied} applied configuration entries", node.id())
                })?;
            }
        }
        self.check_backup_reports()?;
        self.checks.sweep(&self.disks)
    }

    fn final_checks(&mut self) -> CheckResult {
        self.sweep()?;
        self.checks.check_all_replies()?;
        self.check_client_histories()?;
        self.check_backups()?;
        self.service.as_ref().map_or(Ok(()), Service::check)?;
        self.check_converged()
    }

    /// The combined hash of all random draws so far.
    fn rng_hash(&self) -> u64 {
        let failover = self.failover.as_ref().map_or(0, FailoverClients::rng_hash);
        self.rng.hash().wrapping_add(self.network.rng.hash()).wrapping_add(failover)
    }

    /// The hash of every event and every random draw so far.
    pub(crate) fn hash(&self) -> u64 {
        self.fingerprint.hash()
    }

    /// Ends the run and returns its fingerprint and trace.
    pub(crate) fn into_parts(mut self) -> (Fingerprint, Trace) {
        self.record_in_flight();
        (self.fingerprint, self.trace)
    }

    /// Queues an event to happen in `delay` nanoseconds.
    fn schedule_in(&mut self, delay: u64, event: impl Into<SimEvent>) {
        self.queue.push(self.now + delay, event.into());
    }

    /// Schedules a host's restart in `delay` nanoseconds.
    fn schedule_start(&mut self, host: usize, delay: u64) {
        self.schedule_in(delay, SimEvent::Start { host, boot: self.hosts[host].boot });
    }

    /// The node that runs on a host, if its process is up.
    pub(crate) fn node(&self, host: usize) -> Option<&Node> {
        self.hosts[host].node.as_ref()
    }

    /// Checks that a queue of a host's node is within its bound.
    fn check_bound(&self, host: usize, items: &str, length: usize, bound: usize) -> CheckResult {
        self.node(host).map_or(Ok(()), |node| check_bound(node.id(), items, length, bound))
    }

    fn is_alive(&self, process: ProcessId) -> bool {
        self.hosts[process.host].boot == process.boot && self.hosts[process.host].is_up()
    }

    fn process_of(&self, host: usize) -> ProcessId {
        ProcessId { host, boot: self.hosts[host].boot }
    }
}
