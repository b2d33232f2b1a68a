//! A benchmark of the simulator's event loop: hosts only exchange messages, without nodes or
//! checks.
//!
//! It uses the same queue, streams, clocks, RNGs and event hash as [`crate::world`], with a counter
//! in place of each node. That makes it comparable with general-purpose simulators; see
//! `quorate-sim bench --beside-madsim`.

use bytes::Bytes;
use quorate_core::{LinkId, NodeId, Time};

use crate::clock::Clock;
use crate::hash::Fingerprint;
use crate::network::{HOSTS_MAX, LinkRef, MS, Network, Side, StreamPacket, address, host_at};
use crate::plan::{ClockPlan, NetworkPlan, Plan};
use crate::queue::Queue;
use crate::random::{RngStream, SimRng};
use crate::world::{NEVER, ProcessId, SimEvent, first_due};

/// The parameters of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Job {
    /// The number of hosts, at most [`HOSTS_MAX`].
    pub hosts: usize,
    /// The message size in bytes. Sizes below 8 are rounded up.
    pub bytes: usize,
    /// The interval at which each host sends to every other host, in milliseconds.
    pub every_ms: u64,
    /// The simulated duration in milliseconds.
    pub duration_ms: u64,
}

impl Job {
    /// The number of rounds that each host sends.
    pub(crate) fn rounds(&self) -> u64 {
        self.duration_ms / self.every_ms.max(1)
    }

    /// The total number of messages.
    pub(crate) fn messages(&self) -> u64 {
        let hosts = self.hosts as u64;
        self.rounds() * hosts * hosts.saturating_sub(1)
    }
}

/// The result of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BenchResult {
    /// The number of delivered messages.
    pub arrived: u64,
    /// The simulated duration in nanoseconds.
    pub simulated_ns: u64,
    /// The hash of every event and every random draw.
    pub hash: u64,
}

/// A host that sends and counts messages instead of running a node.
#[derive(Debug)]
struct BenchHost {
    clock: Clock,
    links: Vec<LinkId>,
    /// When the next round is due, in local time and in world time.
    next: Option<(Time, u64)>,
    /// The number of rounds sent.
    rounds: u64,
    /// The number of messages received and the sum of their round numbers.
    received: (u64, u64),
}

impl BenchHost {
    /// Schedules the next round `ms` milliseconds after the local time `after`.
    fn schedule_round(&mut self, after: Time, ms: u64) {
        let next = Time(after.0 + ms * MS);
        self.next = Some((next, self.clock.world(next)));
    }
}

/// The hosts, network and event queue of the benchmark.
#[derive(Debug)]
pub(crate) struct MessageBench {
    job: Job,
    now: u64,
    hosts: Vec<BenchHost>,
    due: [u64; HOSTS_MAX],
    clocks: ClockPlan,
    network: Network,
    queue: Queue<SimEvent>,
    fingerprint: Fingerprint,
    clock_rng: SimRng,
}

impl MessageBench {
    /// Sets up the benchmark, with every host dialing those before it. Messages take 1 to 10 ms.
    pub(crate) fn new(seed: u64, job: Job) -> Self {
        let base_plan = Plan::fault_free(seed, job.hosts, job.duration_ms);
        let plan = NetworkPlan {
            delay_min_us: 1_000,
            delay_max_us: 1_000,
            jitter_percent: 900,
            ..base_plan.network
        };
        let mut clock_rng = SimRng::new(seed, RngStream::Clocks);
        let drift = base_plan.clocks.drift_ppm;
        let hosts = (0..job.hosts.min(HOSTS_MAX)).map(|_| {
            let clock = Clock::draw(&mut clock_rng, drift);
            BenchHost { clock, links: Vec::new(), next: None, rounds: 0, received: (0, 0) }
        });
        let hosts: Vec<BenchHost> = hosts.collect();
        let mut network = Network::new(seed, plan);
        let mut queue = Queue::default();
        for host in 0..hosts.len() {
            for other in 0..host {
                network.dial(&mut queue, 0, ProcessId { host, boot: 1 }, address(other), None);
            }
        }
        Self {
            job,
            now: 0,
            hosts,
            due: [NEVER; HOSTS_MAX],
            clocks: base_plan.clocks,
            network,
            queue,
            fingerprint: Fingerprint::default(),
            clock_rng,
        }
    }

    /// Runs the benchmark to completion.
    pub(crate) fn run(&mut self) -> BenchResult {
        while self.step() {}
        BenchResult {
            arrived: self.hosts.iter().map(|host| host.received.0).sum(),
            simulated_ns: self.now,
            hash: self.fingerprint.hash(),
        }
    }

    /// Processes one event. Returns false when none are left.
    fn step(&mut self) -> bool {
        let (host, timer) = first_due(&self.due[..self.hosts.len()]);
        let event = self.queue.next_at().unwrap_or(NEVER);
        let at = timer.min(event);
        if at == NEVER {
            return false;
        }
        self.now = self.now.max(at);
        self.fingerprint.word(at);
        if timer < event {
            self.fingerprint.word(host as u64);
            self.timer(host);
        } else if let Some((_, payload)) = self.queue.pop() {
            self.handle_event(payload);
        }
        self.fingerprint.word(self.network.rng.hash().wrapping_add(self.clock_rng.hash()));
        self.fingerprint.end_event();
        true
    }

    fn handle_event(&mut self, payload: SimEvent) {
        match payload {
            SimEvent::Packet { link, side, packet } => self.packet(link, side, &packet.bytes),
            SimEvent::DialArrives { process, addr, .. } => {
                let Some(host) = host_at(addr) else { return };
                let ends = [process, ProcessId { host, boot: 1 }];
                let nodes = ends.map(|end| NodeId(end.host as u128));
                self.network.open(&mut self.queue, self.now, ends, nodes, addr);
            }
            SimEvent::LinkUp { link, side } => {
                let Some(process) = self.network.complete_handshake(link, side) else { return };
                let host_state = &mut self.hosts[process.host];
                host_state.links.push(link.id(side));
                if host_state.links.len() + 1 == self.job.hosts {
                    host_state.schedule_round(host_state.clock.local(self.now), self.job.every_ms);
                }
                self.reset_timer(process.host);
            }
            // The benchmark injects no faults.
            _ => {}
        }
    }

    fn packet(&mut self, link: LinkRef, side: Side, bytes: &Bytes) {
        let Some(process) = self.network.arrival(link, side) else { return };
        self.fingerprint.word(0x200 + process.host as u64);
        let (count, sum) = &mut self.hosts[process.host].received;
        *count += 1;
        let number = bytes.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        *sum = sum.wrapping_add(number);
        self.reset_timer(process.host);
    }

    /// Sends one round of messages to all peers.
    fn timer(&mut self, host: usize) {
        self.due[host] = NEVER;
        let host_state = &mut self.hosts[host];
        host_state.rounds += 1;
        match host_state.next.take() {
            Some((at, _)) if host_state.rounds < self.job.rounds() => {
                host_state.schedule_round(at, self.job.every_ms)
            }
            _ => {}
        }
        for &link in &host_state.links {
            let mut message = vec![0; self.job.bytes.max(8)];
            message[..8].copy_from_slice(&host_state.rounds.to_le_bytes());
            self.fingerprint.bytes(&message);
            let packet =
                StreamPacket { pre_vote: false, trace_id: None, bytes: Bytes::from(message) };
            self.network.send(&mut self.queue, self.now, link, packet);
        }
        self.reset_timer(host);
    }

    /// Recomputes a host's timer, as the simulator does after each input to a node.
    fn reset_timer(&mut self, host: usize) {
        let Some((_, due)) = self.hosts[host].next else {
            self.due[host] = NEVER;
            return;
        };
        self.due[host] = due.max(self.now).saturating_add(self.clocks.lateness(due));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: Job = Job { hosts: 5, bytes: 64, every_ms: 100, duration_ms: 2_000 };

    #[test]
    fn every_message_arrives_once_and_in_time() {
        let mut bench = MessageBench::new(1, JOB);
        let result = bench.run();
        assert_eq!(result.arrived, JOB.messages());
        let sum = 4 * JOB.rounds() * (JOB.rounds() + 1) / 2;
        assert!(bench.hosts.iter().all(|host| host.received.1 == sum));
        assert!((2_000 * MS..2_100 * MS).contains(&result.simulated_ns), "{}", result.simulated_ns);
    }

    #[test]
    fn same_seed_gives_the_same_run() {
        let run = |seed| MessageBench::new(seed, JOB).run();
        assert_eq!(run(1), run(1));
        assert_ne!(run(1).hash, run(2).hash);
    }
}
