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
use crate::network::{Arrival, HOSTS_MAX, LinkRef, MS, Network, Parcel, Side, address, host_at};
use crate::plan::{ClockPlan, NetworkPlan, Plan};
use crate::queue::Queue;
use crate::random::{Dice, Stream};
use crate::world::{NEVER, RunRef, What, first_due};

/// The parameters of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Job {
    /// The number of hosts, at most [`HOSTS_MAX`].
    pub hosts: usize,
    /// The message size in bytes. Sizes below 8 are rounded up.
    pub bytes: usize,
    /// The interval at which each host sends to every other host, in milliseconds.
    pub every_ms: u64,
    /// The simulated duration in milliseconds.
    pub for_ms: u64,
}

impl Job {
    /// The number of rounds that each host sends.
    #[must_use]
    pub fn rounds(&self) -> u64 {
        self.for_ms / self.every_ms.max(1)
    }

    /// The total number of messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        let hosts = self.hosts as u64;
        self.rounds() * hosts * hosts.saturating_sub(1)
    }
}

/// The result of the benchmark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Done {
    /// The number of delivered messages.
    pub arrived: u64,
    /// The simulated duration in nanoseconds.
    pub simulated_ns: u64,
    /// The hash of every event and every random draw.
    pub hash: u64,
}

/// A host that sends and counts messages instead of running a node.
#[derive(Debug)]
struct Messenger {
    clock: Clock,
    links: Vec<LinkId>,
    /// When the next round is due, in local time and in world time.
    next: Option<(Time, u64)>,
    /// The number of rounds sent.
    rounds: u64,
    /// The number of messages received and the sum of their round numbers.
    received: (u64, u64),
}

impl Messenger {
    /// Schedules the next round `ms` milliseconds after the local time `after`.
    fn wait(&mut self, after: Time, ms: u64) {
        let next = Time(after.0 + ms * MS);
        self.next = Some((next, self.clock.world(next)));
    }
}

/// The hosts, network and event queue of the benchmark.
#[derive(Debug)]
pub struct Messengers {
    job: Job,
    now: u64,
    hosts: Vec<Messenger>,
    due: [u64; HOSTS_MAX],
    clocks: ClockPlan,
    network: Network,
    queue: Queue<What>,
    print: Fingerprint,
    clock_dice: Dice,
}

impl Messengers {
    /// Sets up the benchmark, with every host dialing those before it. Messages take 1 to 10 ms.
    #[must_use]
    pub fn new(seed: u64, job: Job) -> Self {
        let calm = Plan::calm(seed, job.hosts, job.for_ms);
        let plan = NetworkPlan {
            delay_min_us: 1_000,
            delay_max_us: 1_000,
            jitter_percent: 900,
            ..calm.network
        };
        let mut clock_dice = Dice::new(seed, Stream::Clocks);
        let drift = calm.clocks.drift_ppm;
        let hosts = (0..job.hosts.min(HOSTS_MAX)).map(|_| {
            let ppm = i32::try_from(clock_dice.below(2 * u64::from(drift) + 1)).unwrap_or(0);
            let ppm = ppm - i32::try_from(drift).unwrap_or(0);
            let clock = Clock::new(clock_dice.below(1 << 50), ppm);
            Messenger { clock, links: Vec::new(), next: None, rounds: 0, received: (0, 0) }
        });
        let hosts: Vec<Messenger> = hosts.collect();
        let mut network = Network::new(seed, plan);
        let mut queue = Queue::default();
        for host in 0..hosts.len() {
            for other in 0..host {
                network.dial(&mut queue, 0, RunRef { host, run: 1 }, address(other), None);
            }
        }
        Self {
            job,
            now: 0,
            hosts,
            due: [NEVER; HOSTS_MAX],
            clocks: calm.clocks,
            network,
            queue,
            print: Fingerprint::default(),
            clock_dice,
        }
    }

    /// Runs the benchmark to completion.
    pub fn run(&mut self) -> Done {
        while self.step() {}
        Done {
            arrived: self.hosts.iter().map(|host| host.received.0).sum(),
            simulated_ns: self.now,
            hash: self.print.hash(),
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
        self.print.word(at);
        if timer < event {
            self.print.word(host as u64);
            self.timer(host);
        } else if let Some((_, what)) = self.queue.pop() {
            self.happens(what);
        }
        self.print.word(self.network.dice.hash().wrapping_add(self.clock_dice.hash()));
        self.print.end_event();
        true
    }

    fn happens(&mut self, what: What) {
        match what {
            What::Packet { link, side, parcel } => self.packet(link, side, &parcel.bytes),
            What::Knock { by, addr, .. } => {
                let Some(host) = host_at(addr) else { return };
                let ends = [by, RunRef { host, run: 1 }];
                let nodes = ends.map(|end| NodeId(end.host as u128));
                self.network.open(&mut self.queue, self.now, ends, nodes, addr);
            }
            What::LinkUp { link, side } => {
                let Some(by) = self.network.is_up(link, side) else { return };
                let held = &mut self.hosts[by.host];
                held.links.push(link.id(side));
                if held.links.len() + 1 == self.job.hosts {
                    held.wait(held.clock.local(self.now), self.job.every_ms);
                }
                self.reset_timer(by.host);
            }
            // The benchmark injects no faults.
            _ => {}
        }
    }

    fn packet(&mut self, link: LinkRef, side: Side, bytes: &Bytes) {
        let Arrival::Here(by) = self.network.arrives(link, side) else { return };
        self.print.word(0x200 + by.host as u64);
        let (count, sum) = &mut self.hosts[by.host].received;
        *count += 1;
        let number = bytes.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        *sum = sum.wrapping_add(number);
        self.reset_timer(by.host);
    }

    /// Sends one round of messages to all peers.
    fn timer(&mut self, host: usize) {
        self.due[host] = NEVER;
        let held = &mut self.hosts[host];
        held.rounds += 1;
        match held.next.take() {
            Some((at, _)) if held.rounds < self.job.rounds() => held.wait(at, self.job.every_ms),
            _ => {}
        }
        for &link in &held.links {
            let mut message = vec![0; self.job.bytes.max(8)];
            message[..8].copy_from_slice(&held.rounds.to_le_bytes());
            self.print.bytes(&message);
            let parcel = Parcel { pre_vote: false, mark: None, bytes: Bytes::from(message) };
            self.network.send(&mut self.queue, self.now, link, parcel);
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

    const JOB: Job = Job { hosts: 5, bytes: 64, every_ms: 100, for_ms: 2_000 };

    #[test]
    fn every_message_arrives_once_and_in_time() {
        let mut messengers = Messengers::new(1, JOB);
        let done = messengers.run();
        assert_eq!(done.arrived, JOB.messages());
        let sum = 4 * JOB.rounds() * (JOB.rounds() + 1) / 2;
        assert!(messengers.hosts.iter().all(|host| host.received.1 == sum));
        assert!((2_000 * MS..2_100 * MS).contains(&done.simulated_ns), "{}", done.simulated_ns);
    }

    #[test]
    fn same_seed_gives_the_same_run() {
        let run = |seed| Messengers::new(seed, JOB).run();
        assert_eq!(run(1), run(1));
        assert_ne!(run(1).hash, run(2).hash);
    }
}
