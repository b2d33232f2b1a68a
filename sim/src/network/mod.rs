//! The simulated network: datagrams that may be lost, duplicated, delayed or corrupted, and streams
//! that deliver in order or break.

mod bottlenecks;
mod datagrams;
mod links;
#[cfg(test)]
mod tests;

pub(crate) use links::{CloseNotice, LinkRef, Links, Side, StreamPacket};

use std::net::SocketAddr;

use bytes::Bytes;

use crate::plan::NetworkPlan;
use crate::plan::addresses::{address, host_at};
use crate::plan::clock::MS;
use crate::plan::partitions::{HOSTS_MAX, Partitions};
use crate::plan::random::{RngStream, SimRng};
use crate::queue::Queue;
use crate::view::MessageId;
use crate::world::{ProcessId, SimEvent};

/// The port that multicast datagrams come from.
const MULTICAST_PORT: u16 = 54327;

/// The simulated network of a run.
#[derive(Debug)]
pub(crate) struct Network {
    /// Fault rates and delays.
    pub plan: NetworkPlan,
    /// The partitions that are in effect.
    pub partitions: Partitions,
    /// The stream connections between the hosts.
    pub links: Links,
    /// The RNG for delays and faults.
    pub rng: SimRng,
    /// The base delay between each pair of hosts, in nanoseconds.
    base_delay: [[u32; HOSTS_MAX]; HOSTS_MAX],
    /// The extra delay of each host while its links are slow, in nanoseconds.
    pub slow: [u64; HOSTS_MAX],
    /// The limits on bandwidth and packet size.
    pub bottlenecks: bottlenecks::Bottlenecks,
    /// Until when a fault has blocked or delayed the streams between each pair of hosts.
    disturbed_until: [[u64; HOSTS_MAX]; HOSTS_MAX],
    /// A sample of earlier datagrams, kept for replay.
    replay_buffer: Vec<Bytes>,
    /// Whether the fault-free phase has begun, in which no more faults are injected.
    pub fault_free: bool,
}

impl Network {
    /// Creates the network described by `plan`.
    pub(crate) fn new(seed: u64, plan: NetworkPlan) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Network);
        let mut base_delay = [[0; HOSTS_MAX]; HOSTS_MAX];
        for (from, row) in base_delay.iter_mut().enumerate() {
            for (to, delay) in row.iter_mut().enumerate() {
                let drawn = rng.between(plan.delay_min_us, plan.delay_max_us) * 1_000;
                *delay = if from == to { 10_000 } else { u32::try_from(drawn).unwrap_or(u32::MAX) };
            }
        }
        let slow = [0; HOSTS_MAX];
        let partitions = Partitions::default();
        Self {
            plan,
            partitions,
            links: Links::default(),
            rng,
            base_delay,
            slow,
            bottlenecks: Default::default(),
            disturbed_until: Default::default(),
            replay_buffer: Vec::new(),
            fault_free: false,
        }
    }

    /// Draws the delay of one message.
    fn delay(&mut self, from: usize, to: usize) -> u64 {
        let base = u64::from(self.base_delay[from][to]);
        let jitter = self.rng.below(base * u64::from(self.plan.jitter_percent) / 100 + 1);
        base + jitter + self.slow[from] + self.slow[to]
    }

    /// Whether a stream between two hosts could be opened: both directions must be open.
    pub(crate) fn can_connect(&self, one: usize, other: usize) -> bool {
        self.partitions.stream_open(one, other) && self.partitions.stream_open(other, one)
    }

    /// Records that a fault blocks or delays the streams between two hosts.
    pub(crate) fn note_disturbance(&mut self, one: usize, other: usize, until: u64) {
        let known = &mut self.disturbed_until[one.min(other)][one.max(other)];
        *known = until.max(*known);
    }

    /// Whether a fault has blocked or delayed the streams between two hosts after `since`.
    pub(crate) fn was_disturbed(&self, one: usize, other: usize, since: u64) -> bool {
        one != other && self.disturbed_until[one.min(other)][one.max(other)] > since
    }

    /// Starts a dial, which reaches its target after a network delay.
    pub(crate) fn dial(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        dialer: ProcessId,
        addr: SocketAddr,
        trace_id: Option<MessageId>,
    ) {
        let delay =
            host_at(addr).filter(|to| *to < HOSTS_MAX).map_or(MS, |to| self.delay(dialer.host, to));
        queue.push(now + delay, SimEvent::DialArrives { process: dialer, addr, trace_id });
    }
}
