//! The simulated world: hosts, disks, network and time, driven by a single event queue.
//!
//! This module holds the state and the main loop. The submodules add the event handlers to
//! [`World`].

mod act;
mod ambush;
mod archives;
mod attempts;
mod clients;
mod deliver;
mod engines;
mod event;
mod failover;
mod fair;
mod files;
mod host;
mod orders;
mod outputs;
mod peace;
mod poison;
mod probes;
mod process;
mod recovery;
mod restores;
mod sessions;
mod shown;
mod snapshot_reads;
mod steps;
mod streams;
mod workload;

pub use clients::{Client, Clients};
pub use engines::Pump;
pub use event::{RunRef, What};
pub use failover::{Failover, Happening};
pub use files::FileCalls;
pub use host::{Armed, Host, Seen};
pub use orders::Issued;
pub use peace::Peace;
pub use probes::{Probe, Probes};

use quorate_core::StopReason;

use self::ambush::Ambushes;
use crate::checks::Checks;
use crate::clock::Clock;
use crate::counts::{Count, Counts};
use crate::disk::Disks;
use crate::hash::Fingerprint;
use crate::network::{HOSTS_MAX, Network};
use crate::outcome::{Report, Verdict, Violation};
use crate::plan::{Due, Plan, schedule};
use crate::queue::Queue;
use crate::random::{Dice, Stream};
use crate::trace::{Trace, tell};
use crate::view::{Kind, Lane, Told};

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
    pub schedule: Vec<Due>,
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
    pub issued: Vec<Issued>,
    /// The direct clients.
    pub clients: Clients,
    /// The shard backups that operators have made, oldest first.
    pub backups: Vec<Vec<u8>>,
    poison: Option<poison::Poison>,
    /// The probe writes of the fault-free phase.
    pub probes: Probes,
    /// Set once the fault-free phase has begun.
    pub peace: Option<Peace>,
    queue: Queue<What>,
    print: Fingerprint,
    disk_dice: Dice,
    clock_dice: Dice,
    node_dice: Dice,
    fault_dice: Dice,
    engine_dice: Dice,
    client_dice: Dice,
    session_dice: Dice,
    failover: Option<Failover>,
    late: Vec<outputs::Late>,
    /// A host that has reached its crash point and crashes after the current input's outputs.
    dying: Option<usize>,
    ambushes: Ambushes,
    /// The host whose node received the last input.
    acting: usize,
    /// The stop reason of each node that has asked to stop and has not been shut down yet.
    stopped: [Option<StopReason>; HOSTS_MAX],
}

impl World {
    /// Creates the initial state of a run.
    #[must_use]
    pub fn new(plan: Plan, print: Fingerprint, trace: Trace) -> Self {
        let seed = plan.seed;
        let mut clock_dice = Dice::new(seed, Stream::Clocks);
        let mut queue = Queue::default();
        let mut hosts = Vec::new();
        for (place, host) in plan.hosts.iter().enumerate() {
            let drift = u64::from(plan.clocks.drift_ppm);
            let ppm = i32::try_from(clock_dice.below(2 * drift + 1)).unwrap_or(0);
            let ppm = ppm - i32::try_from(drift).unwrap_or(0);
            let clock = Clock::new(clock_dice.below(1 << 50), ppm);
            hosts.push(Host::new(host.clone(), clock));
            if let Some(at) = host.start_at {
                queue.push(at, What::Start { host: place, run: 0 });
            }
            if host.upgraded_at > 0 {
                queue.push(host.upgraded_at, What::Upgrade(place));
            }
        }
        let schedule = schedule(&plan);
        for (place, due) in schedule.iter().enumerate() {
            queue.push(due.at, What::Act(place));
        }
        let users = plan.clients();
        for which in (0..users.len()).filter(|which| !plan.idle_clients.contains(which)) {
            queue.push(2_000_000_000, What::Client(which));
        }
        queue.push(plan.safety, What::Peace);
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
            clients: Clients::of(users),
            backups: Vec::new(),
            poison: None,
            probes: Probes::default(),
            peace: None,
            queue,
            print,
            disk_dice: Dice::new(seed, Stream::Disks),
            clock_dice,
            node_dice: Dice::new(seed, Stream::Nodes),
            // The schedule has already used the fault stream, so draws made while executing a fault
            // use a different seed.
            fault_dice: Dice::new(seed ^ 0x5eed, Stream::Faults),
            engine_dice: Dice::new(seed, Stream::Engines),
            client_dice: Dice::new(seed, Stream::Clients),
            session_dice: Dice::new(seed, Stream::Sessions),
            failover: Failover::of(&plan),
            late: Vec::new(),
            ambushes: Ambushes::default(),
            acting: 0,
            dying: None,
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
                Ok(false) => break self.end().err(),
                Err(violation) => break Some(violation),
            }
        };
        if let Some(violation) = &violation {
            tell!(self, Told::In(Lane::World, Kind::Violation), "VIOLATION {violation}");
        }
        let peace = self.peace.take();
        Report {
            seed: self.plan.seed,
            events: self.print.events(),
            simulated_ms: self.now / 1_000_000,
            hash: self.hash(),
            violated_at: violation.as_ref().map_or(0, |_| self.now),
            violation,
            converged_ms: peace.as_ref().and_then(|p| p.converged_ms),
            reasons: peace.map(|p| p.tally).unwrap_or_default().into_reasons(),
            counts: self.counts.by_name(),
            ..Report::default()
        }
    }

    /// Processes one event. Returns false when the run is over.
    fn step(&mut self) -> Result<bool, Violation> {
        let (host, timer) = first_due(&self.due[..self.hosts.len()]);
        let event = self.queue.next_at().unwrap_or(NEVER);
        let at = timer.min(event);
        if at == NEVER || self.peace.as_ref().is_some_and(|p| p.over || at > p.deadline) {
            return Ok(false);
        }
        if self.print.events() >= EVENTS_MAX {
            let detail = format!(
                "the run reached the limit of {EVENTS_MAX} events at {} ms",
                self.now / 1_000_000
            );
            return Err(Violation::new("event-limit-exceeded", detail));
        }
        self.now = self.now.max(at);
        self.checks.now = self.now;
        self.print.word(at);
        if timer < event {
            self.print.word(host as u64);
            self.timer(host)?;
        } else if let Some((_, what)) = self.queue.pop() {
            self.happens(what)?;
        }
        if !self.ambushes.is_empty() {
            self.spring()?;
        }
        self.print.word(self.draws());
        self.print.end_event();
        if self.print.events().is_multiple_of(SWEEP_EVERY) {
            self.sweep()?;
        }
        Ok(true)
    }

    fn happens(&mut self, what: What) -> Verdict {
        match what {
            What::Datagram { to, from, mark, bytes } => self.datagram(to, from, mark, bytes),
            What::Packet { link, side, parcel } => self.packet(link, side, parcel),
            What::Upgrade(host) => self.upgrade(host),
            What::Knock { by, addr, mark } => self.knock(by, addr, mark),
            What::LinkUp { link, side } => self.link_up(link, side),
            What::LinkDown { link, side } => self.link_down(link, side),
            What::Retransmit { link, side } => {
                self.network.retransmit(&mut self.queue, self.now, link, side);
                Ok(())
            }
            What::DialFailed { by, addr, error } => self.dial_failed(by, addr, error),
            What::Refused { by, from } => self.refused(by, from),
            What::Synced { dir, by } => self.synced(dir, by),
            What::Engine { by, log } => self.engine(by, log),
            What::Files { by, log } => self.files(by, log),
            What::Query { by, log, call } => self.query(by, log, *call),
            What::Client(which) => self.client(which),
            What::Once { operation, turn } => self.once(operation, turn),
            What::Emptied(host) => {
                self.hosts[host].full = false;
                Ok(())
            }
            What::HastenEngines(host) => {
                self.hosts[host].engines_slow = 0;
                Ok(())
            }
            What::Traffic(by) => self.traffic(by),
            What::LogRead { dir, by, log, read } => self.log_read(dir, by, log, read),
            What::Failover(happening) => self.failover(happening),
            What::Act(place) => self.act(place),
            What::Heal(id) => {
                self.network.cuts.heal(id);
                tell!(self, Told::Healed(id), "partition {id} is healed");
                Ok(())
            }
            What::Hasten(host) => {
                self.network.slow[host] = 0;
                Ok(())
            }
            What::HastenDisk(host) => {
                self.hosts[host].disk_slow = 0;
                Ok(())
            }
            What::Start { host, run } => self.start_if(host, run),
            What::Located(by) => self.located(by),
            What::ProviderRecovered(by) => self.provider_recovered(by),
            What::Renew(by) => self.take_the_place(by),
            What::Resume(by) => self.resume(by),
            What::Peace => self.make_peace(),
            What::Watch => self.watch(),
            What::Rescue => self.rescue(),
        }
    }

    fn sweep(&mut self) -> Verdict {
        self.counts.add(Count::Sweeps);
        if self.print.events().is_multiple_of(20 * SWEEP_EVERY) {
            self.checks.all_answers_hold()?;
        }
        self.checks.sweep(&self.disks)
    }

    fn end(&mut self) -> Verdict {
        self.sweep()?;
        self.checks.all_answers_hold()?;
        self.judge_clients()?;
        self.judge()
    }

    /// The combined hash of all random draws so far.
    fn draws(&self) -> u64 {
        self.network
            .dice
            .hash()
            .wrapping_add(self.disk_dice.hash())
            .wrapping_add(self.clock_dice.hash())
            .wrapping_add(self.node_dice.hash())
            .wrapping_add(self.fault_dice.hash())
            .wrapping_add(self.engine_dice.hash())
            .wrapping_add(self.client_dice.hash())
            .wrapping_add(self.session_dice.hash())
            .wrapping_add(self.failover.as_ref().map_or(0, Failover::draws))
    }

    /// The hash of every event and every random draw so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.print.hash()
    }

    /// Ends the run and returns its fingerprint and trace.
    #[must_use]
    pub fn into_parts(mut self) -> (Fingerprint, Trace) {
        self.note_under_way();
        (self.print, self.trace)
    }

    fn is_now(&self, by: RunRef) -> bool {
        self.hosts[by.host].run == by.run && self.hosts[by.host].is_up()
    }

    fn run_of(&self, host: usize) -> RunRef {
        RunRef { host, run: self.hosts[host].run }
    }
}
