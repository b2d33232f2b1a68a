//! The simulated world: hosts, disks, network and time, driven by a single event queue.
//!
//! This module holds the state and the main loop. The submodules add the event handlers to
//! [`World`].

mod archives;
mod attempts;
mod clients;
mod convergence;
mod deliver;
mod engines;
mod event;
mod failover;
mod faults;
mod files;
mod host;
mod interactive;
mod operator;
mod outputs;
mod poison;
mod probes;
mod process;
mod read_watermark;
mod recovery;
mod restores;
mod sessions;
mod snapshot_reads;
mod stale_directories;
mod streams;
mod triggers;
mod workload;

pub use clients::{DirectClient, DirectClients};
pub use convergence::FaultFreePhase;
pub use engines::SimEngine;
pub use event::{ProcessId, SimEvent};
pub use failover::{FailoverClients, FailoverEvent};
pub use files::FileCalls;
pub use host::{Host, ObservedRaftState, PendingCrash};
pub use operator::IssuedCommand;
pub use probes::{Probe, Probes};

use quorate_core::StopReason;

use self::triggers::Ambushes;
use crate::checks::Checks;
use crate::clock::Clock;
use crate::counts::{Count, Counts};
use crate::disk::Disks;
use crate::hash::Fingerprint;
use crate::network::{HOSTS_MAX, Network};
use crate::outcome::{CheckResult, Report, Violation};
use crate::plan::{Plan, ScheduledAction, schedule};
use crate::queue::Queue;
use crate::random::{RngStream, SimRng};
use crate::trace::{Trace, trace_event};
use crate::view::{EventKind, Lane, TraceEvent};

/// The time of a timer that never fires.
pub(crate) const NEVER: u64 = u64::MAX;
/// The number of events between full sweeps of the invariants.
const SWEEP_EVERY: u64 = 1_000;
/// The event limit of a run. Only a livelock reaches it.
const EVENTS_MAX: u64 = 20_000_000;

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
pub struct World {
    /// The parameters of the run.
    pub plan: Plan,
    /// The scheduled faults and operator requests.
    pub schedule: Vec<ScheduledAction>,
    /// The simulated time in nanoseconds.
    pub now: u64,
    /// The hosts.
    pub hosts: Vec<Host>,
    /// When the timer of each host is due.
    due: [u64; HOSTS_MAX],
    /// All directories.
    pub disks: Disks,
    /// The network.
    pub network: Network,
    /// The invariant checks.
    pub checks: Checks,
    /// The event counters.
    pub counts: Counts,
    /// The trace output.
    pub trace: Trace,
    /// All operator commands issued so far, indexed by command id.
    pub issued: Vec<IssuedCommand>,
    /// The direct clients.
    pub clients: DirectClients,
    /// The shard backups that operators have made, oldest first.
    pub backups: Vec<Vec<u8>>,
    poison: Option<poison::Poison>,
    /// The probe writes of the fault-free phase.
    pub probes: Probes,
    /// Set once the fault-free phase has begun.
    pub fault_free: Option<FaultFreePhase>,
    queue: Queue<SimEvent>,
    fingerprint: Fingerprint,
    disk_rng: SimRng,
    clock_rng: SimRng,
    node_rng: SimRng,
    fault_rng: SimRng,
    engine_rng: SimRng,
    client_rng: SimRng,
    session_rng: SimRng,
    failover: Option<FailoverClients>,
    deferred_checks: Vec<outputs::DeferredCheck>,
    /// A host that has reached its crash point and crashes after the current input's outputs.
    crashing: Option<usize>,
    triggers: Ambushes,
    /// The host whose node received the last input.
    last_active_host: usize,
    /// The stop reason of each node that has asked to stop and has not been shut down yet.
    stopped: [Option<StopReason>; HOSTS_MAX],
}

impl World {
    /// Creates the initial state of a run.
    #[must_use]
    pub fn new(plan: Plan, fingerprint: Fingerprint, trace: Trace) -> Self {
        let seed = plan.seed;
        let mut clock_rng = SimRng::new(seed, RngStream::Clocks);
        let mut queue = Queue::default();
        let mut hosts = Vec::new();
        for (index, host) in plan.hosts.iter().enumerate() {
            let drift = u64::from(plan.clocks.drift_ppm);
            let ppm = i32::try_from(clock_rng.below(2 * drift + 1)).unwrap_or(0);
            let ppm = ppm - i32::try_from(drift).unwrap_or(0);
            let clock = Clock::new(clock_rng.below(1 << 50), ppm);
            hosts.push(Host::new(host.clone(), clock));
            if let Some(at) = host.start_at {
                queue.push(at, SimEvent::Start { host: index, run: 0 });
            }
            if host.upgraded_at > 0 {
                queue.push(host.upgraded_at, SimEvent::Upgrade(index));
            }
        }
        let schedule = schedule(&plan);
        for (index, due) in schedule.iter().enumerate() {
            queue.push(due.at, SimEvent::Scheduled(index));
        }
        let direct_clients = plan.clients();
        for client_index in (0..direct_clients.len())
            .filter(|client_index| !plan.idle_clients.contains(client_index))
        {
            queue.push(2_000_000_000, SimEvent::ClientTurn(client_index));
        }
        queue.push(plan.faults_until, SimEvent::EndFaults);
        Self {
            schedule,
            now: 0,
            hosts,
            due: [NEVER; HOSTS_MAX],
            disks: Disks::default(),
            network: Network::new(seed, plan.network.clone()),
            checks: Checks::default(),
            counts: Counts::default(),
            trace,
            issued: Vec::new(),
            clients: DirectClients::of(direct_clients),
            backups: Vec::new(),
            poison: None,
            probes: Probes::default(),
            fault_free: None,
            queue,
            fingerprint,
            disk_rng: SimRng::new(seed, RngStream::Disks),
            clock_rng,
            node_rng: SimRng::new(seed, RngStream::Nodes),
            // The schedule has already used the fault stream, so draws made while executing a fault
            // use a different seed.
            fault_rng: SimRng::new(seed ^ 0x5eed, RngStream::Faults),
            engine_rng: SimRng::new(seed, RngStream::Engines),
            client_rng: SimRng::new(seed, RngStream::Clients),
            session_rng: SimRng::new(seed, RngStream::Sessions),
            failover: FailoverClients::of(&plan),
            deferred_checks: Vec::new(),
            triggers: Ambushes::default(),
            last_active_host: 0,
            crashing: None,
            stopped: [const { None }; HOSTS_MAX],
            plan,
        }
    }

    /// Runs the simulation until it converges, times out, or violates an invariant.
    pub fn run(&mut self) -> Report {
        self.begin_failover();
        let violation = loop {
            match self.step() {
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
            events: self.fingerprint.events(),
            simulated_ms: self.now / 1_000_000,
            hash: self.hash(),
            violated_at: violation.as_ref().map_or(0, |_| self.now),
            violation,
            converged_ms: fault_free.as_ref().and_then(|p| p.converged_ms),
            reasons: fault_free.map(|p| p.degraded).unwrap_or_default().into_reasons(),
            counts: self.counts.by_name(),
            ..Report::default()
        }
    }

    /// Processes one event. Returns false when the run is over.
    fn step(&mut self) -> Result<bool, Violation> {
        let (host, timer) = first_due(&self.due[..self.hosts.len()]);
        let event = self.queue.next_at().unwrap_or(NEVER);
        let at = timer.min(event);
        if at == NEVER || self.fault_free.as_ref().is_some_and(|p| p.over || at > p.deadline) {
            return Ok(false);
        }
        if self.fingerprint.events() >= EVENTS_MAX {
            let detail = format!(
                "the run reached the limit of {EVENTS_MAX} events at {} ms",
                self.now / 1_000_000
            );
            return Err(Violation::new("event-limit-exceeded", detail));
        }
        self.now = self.now.max(at);
        self.checks.now = self.now;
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
        self.fingerprint.word(self.rng_hash());
        self.fingerprint.end_event();
        if self.fingerprint.events().is_multiple_of(SWEEP_EVERY) {
            self.sweep()?;
        }
        Ok(true)
    }

    fn handle_event(&mut self, payload: SimEvent) -> CheckResult {
        match payload {
            SimEvent::Datagram { to, from, trace_id, bytes } => {
                self.on_datagram(to, from, trace_id, bytes)
            }
            SimEvent::Packet { link, side, packet } => self.on_packet(link, side, packet),
            SimEvent::Upgrade(host) => self.upgrade(host),
            SimEvent::DialArrives { by, addr, trace_id } => self.on_dial(by, addr, trace_id),
            SimEvent::LinkUp { link, side } => self.on_link_up(link, side),
            SimEvent::LinkDown { link, side } => self.on_link_down(link, side),
            SimEvent::Retransmit { link, side } => {
                self.network.retransmit(&mut self.queue, self.now, link, side);
                Ok(())
            }
            SimEvent::DialFailed { by, addr, error } => self.on_dial_failed(by, addr, error),
            SimEvent::Refused { by, from } => self.on_peer_refused(by, from),
            SimEvent::Synced { dir, by } => self.complete_sync(dir, by),
            SimEvent::Engine { by, log } => self.complete_engine_call(by, log),
            SimEvent::Files { by, log } => self.complete_file_call(by, log),
            SimEvent::Query { by, log, call } => self.complete_query(by, log, *call),
            SimEvent::ClientTurn(client_index) => self.client_turn(client_index),
            SimEvent::SessionTurn { operation, turn } => self.session_turn(operation, turn),
            SimEvent::DiskSpaceFreed(host) => {
                self.hosts[host].disk_full = false;
                Ok(())
            }
            SimEvent::EnginesRecovered(host) => {
                self.hosts[host].engines_slow = 0;
                Ok(())
            }
            SimEvent::Traffic(by) => self.report_traffic(by),
            SimEvent::LogRead { dir, by, log, read } => self.complete_log_read(dir, by, log, read),
            SimEvent::Failover(happening) => self.handle_failover_event(happening),
            SimEvent::Scheduled(index) => self.perform_action(index),
            SimEvent::Heal(id) => {
                self.network.partitions.heal(id);
                trace_event!(self, TraceEvent::Healed(id), "partition {id} is healed");
                Ok(())
            }
            SimEvent::LinksRecovered(host) => {
                self.network.slow[host] = 0;
                Ok(())
            }
            SimEvent::DiskRecovered(host) => {
                self.hosts[host].disk_slow = 0;
                Ok(())
            }
            SimEvent::Start { host, run } => self.start_if_allowed(host, run),
            SimEvent::AddressAssigned(by) => self.assign_address(by),
            SimEvent::ProviderRecovered(by) => self.provider_recovered(by),
            SimEvent::ReplaceNode(by) => self.replace_node(by),
            SimEvent::Resume(by) => self.resume(by),
            SimEvent::EndFaults => self.end_faults(),
            SimEvent::CheckConvergence => self.check_convergence(),
            SimEvent::UnsafeRecovery => self.recover_lost_clusters(),
        }
    }

    fn sweep(&mut self) -> CheckResult {
        self.counts.add(Count::Sweeps);
        if self.fingerprint.events().is_multiple_of(20 * SWEEP_EVERY) {
            self.checks.check_all_replies()?;
        }
        self.checks.sweep(&self.disks)
    }

    fn final_checks(&mut self) -> CheckResult {
        self.sweep()?;
        self.checks.check_all_replies()?;
        self.check_client_histories()?;
        self.check_converged()
    }

    /// The combined hash of all random draws so far.
    fn rng_hash(&self) -> u64 {
        self.network
            .rng
            .hash()
            .wrapping_add(self.disk_rng.hash())
            .wrapping_add(self.clock_rng.hash())
            .wrapping_add(self.node_rng.hash())
            .wrapping_add(self.fault_rng.hash())
            .wrapping_add(self.engine_rng.hash())
            .wrapping_add(self.client_rng.hash())
            .wrapping_add(self.session_rng.hash())
            .wrapping_add(self.failover.as_ref().map_or(0, FailoverClients::rng_hash))
    }

    /// The hash of every event and every random draw so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.fingerprint.hash()
    }

    /// Ends the run and returns its fingerprint and trace.
    #[must_use]
    pub fn into_parts(mut self) -> (Fingerprint, Trace) {
        self.record_in_flight();
        (self.fingerprint, self.trace)
    }

    fn is_alive(&self, by: ProcessId) -> bool {
        self.hosts[by.host].run == by.run && self.hosts[by.host].is_up()
    }

    fn process_of(&self, host: usize) -> ProcessId {
        ProcessId { host, run: self.hosts[host].run }
    }
}
