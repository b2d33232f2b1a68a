//! Simulated multicast. For each receiver, a datagram is independently lost, duplicated, delayed or
//! corrupted.

use std::net::SocketAddr;

use bytes::Bytes;

use super::{MS, MULTICAST_PORT, Network, address};
use crate::queue::Queue;
use crate::view::{MessageId, TransitFault};
use crate::world::SimEvent;

/// The number of datagrams kept for replay.
const REPLAY_BUFFER_MAX: usize = 64;

impl Network {
    /// Multicasts a datagram to all `hosts` hosts, including the sender. Returns the number of
    /// deliveries that were lost or corrupted.
    pub(crate) fn multicast(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        from: usize,
        hosts: usize,
        (trace_id, bytes): (Option<MessageId>, &Bytes),
    ) -> u64 {
        let mut damaged = 0;
        let source = SocketAddr::new(address(from).ip(), MULTICAST_PORT);
        if !self.fault_free && self.plan.replay_ppm > 0 {
            self.keep_for_replay(bytes);
        }
        for to in 0..hosts {
            if to != from && !self.partitions.datagram_open(from, to) {
                continue;
            }
            let mut at = now + self.delay(from, to);
            let (mut trace_id, mut bytes) = (trace_id, bytes.clone());
            let with_fault = |trace_id: Option<MessageId>, fault| {
                trace_id.map(|trace_id| trace_id.with_fault(fault))
            };
            if !self.fault_free {
                if self.rng.chance(self.plan.loss_ppm) {
                    damaged += 1;
                    continue;
                }
                if self.rng.chance(self.plan.reorder_ppm) {
                    at += self.rng.below(50 * MS);
                }
                if self.rng.chance(self.plan.duplicate_ppm) {
                    let late = at + self.rng.below(20 * MS);
                    let (trace_id, bytes) =
                        (with_fault(trace_id, TransitFault::Duplicated), bytes.clone());
                    queue.push(late, SimEvent::Datagram { to, from: source, trace_id, bytes });
                }
                if self.rng.chance(self.plan.mangle_ppm) {
                    damaged += 1;
                    bytes = self.mangle(&bytes);
                    trace_id = with_fault(trace_id, TransitFault::Mangled);
                }
                if self.rng.chance(self.plan.replay_ppm) {
                    let old = self.replay_buffer[self.rng.index(self.replay_buffer.len())].clone();
                    let late = at + self.rng.below(10_000 * MS);
                    let trace_id = with_fault(trace_id, TransitFault::Replayed);
                    queue.push(late, SimEvent::Datagram { to, from: source, trace_id, bytes: old });
                }
            }
            queue.push(at, SimEvent::Datagram { to, from: source, trace_id, bytes });
        }
        damaged
    }

    fn keep_for_replay(&mut self, bytes: &Bytes) {
        if self.replay_buffer.len() < REPLAY_BUFFER_MAX {
            self.replay_buffer.push(bytes.clone());
        } else {
            let slot = self.rng.index(REPLAY_BUFFER_MAX);
            self.replay_buffer[slot] = bytes.clone();
        }
    }

    /// Corrupts a datagram by flipping bits, truncating it, padding it, or replacing it with noise.
    fn mangle(&mut self, bytes: &Bytes) -> Bytes {
        let mut changed = bytes.to_vec();
        match self.rng.below(4) {
            0 => {
                for _ in 0..self.rng.between(1, 4) {
                    let slot = self.rng.index(changed.len());
                    if let Some(byte) = changed.get_mut(slot) {
                        *byte ^= 1 << self.rng.below(8);
                    }
                }
            }
            1 => changed.truncate(self.rng.index(changed.len().max(1))),
            2 => {
                let more = self.rng.between(1, 1_500);
                changed.extend((0..more).map(|_| 0xa5));
            }
            _ => {
                let length = self.rng.index(64);
                changed.clear();
                for _ in 0..length {
                    changed.push(u8::try_from(self.rng.below(256)).unwrap_or(0));
                }
            }
        }
        Bytes::from(changed)
    }
}
