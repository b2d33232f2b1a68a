//! Simulated streams. Packets arrive in order, and those in flight are lost when a stream breaks.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use quorate_node::wire::PacketKind;
use quorate_node::{LinkId, NodeId};

use super::{MS, Network};
use crate::queue::Queue;
use crate::view::MessageId;
use crate::world::{ProcessId, SimEvent};

/// An end of a link: 0 is the dialer and 1 the acceptor.
pub(crate) type Side = usize;

/// A handle to a link. It becomes invalid when both ends have closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkRef {
    slot: u32,
    generation: u32,
}

impl LinkRef {
    /// The id by which the node at `side` knows the link.
    pub(crate) fn id(self, side: Side) -> LinkId {
        LinkId((u64::from(self.generation) << 24) | (u64::from(self.slot) << 1) | side as u64)
    }

    /// The link and the end that a node's link id refers to.
    pub(crate) fn from_id(id: LinkId) -> (Self, Side) {
        let slot = u32::try_from((id.0 >> 1) & 0x7f_ffff).unwrap_or(u32::MAX);
        let generation = u32::try_from(id.0 >> 24).unwrap_or(u32::MAX);
        (Self { slot, generation }, usize::from(id.0 & 1 == 1))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EndState {
    /// The handshake has not completed at this end.
    Connecting,
    Open,
    Closed,
}

/// A stream between two processes.
#[derive(Debug)]
pub(crate) struct Link {
    generation: u32,
    /// The process at each end.
    pub ends: [ProcessId; 2],
    /// The authenticated node id at each end.
    pub nodes: [NodeId; 2],
    /// The address that was dialed.
    pub addr: SocketAddr,
    state: [EndState; 2],
    /// The earliest time for the next arrival at each end, which keeps packets in order.
    /// [Low-priority packets](PacketKind::is_low_priority) are ordered separately.
    next_arrival: [[u64; 2]; 2],
    /// Whether the link is broken, so that packets in flight are lost.
    dead: bool,
    stalled: [VecDeque<StreamPacket>; 2],
    stalled_since: [u64; 2],
}

/// A packet in flight on a stream.
#[derive(Clone, Debug)]
pub(crate) struct StreamPacket {
    /// Whether it is a pre-vote request, which must not change the receiver's term or vote.
    pub pre_vote: bool,
    /// For a keepalive, the number of appends that its sender knew to be durable. Otherwise zero.
    pub appends: u64,
    /// The packet's id in the recording, if the run is recorded.
    pub trace_id: Option<MessageId>,
    /// The packet as its sender has encoded it.
    pub bytes: Bytes,
}

/// The notification that a process receives when its end of a link goes down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CloseNotice {
    /// The established link is down.
    Down(ProcessId),
    /// The dial failed before the handshake completed.
    NeverUp(ProcessId, SocketAddr),
    /// No notification is needed.
    Nothing,
}

/// The number of packets that may queue up behind a partition before the stream is reset.
const STALLED_MAX: usize = 2_000;

#[derive(Debug, Default)]
pub(crate) struct Links {
    links: Vec<Link>,
    free: Vec<u32>,
}

impl Links {
    /// The link, unless both ends have closed.
    pub(crate) fn get(&self, link: LinkRef) -> Option<&Link> {
        self.links.get(link.slot as usize).filter(|l| l.generation == link.generation)
    }

    fn get_mut(&mut self, link: LinkRef) -> Option<&mut Link> {
        self.links.get_mut(link.slot as usize).filter(|l| l.generation == link.generation)
    }

    fn add(&mut self, ends: [ProcessId; 2], nodes: [NodeId; 2], addr: SocketAddr) -> LinkRef {
        let link = Link {
            generation: 0,
            ends,
            nodes,
            addr,
            state: [EndState::Connecting; 2],
            next_arrival: [[0; 2]; 2],
            dead: false,
            stalled: [VecDeque::new(), VecDeque::new()],
            stalled_since: [0; 2],
        };
        if let Some(slot) = self.free.pop() {
            let entry = &mut self.links[slot as usize];
            let generation = entry.generation;
            *entry = Link { generation, ..link };
            return LinkRef { slot, generation };
        }
        self.links.push(link);
        let slot = u32::try_from(self.links.len() - 1).unwrap_or(u32::MAX);
        LinkRef { slot, generation: 0 }
    }

    fn free_if_ended(&mut self, link: LinkRef) {
        let entry = &mut self.links[link.slot as usize];
        if entry.state == [EndState::Closed; 2] {
            entry.generation += 1;
            self.free.push(link.slot);
        }
    }

    /// The links of a process, each with the process's own end.
    pub(crate) fn of_process(&self, process: ProcessId) -> Vec<(LinkRef, Side)> {
        let mut found = Vec::new();
        for (slot, link) in self.links.iter().enumerate() {
            let slot = u32::try_from(slot).unwrap_or(u32::MAX);
            let this = LinkRef { slot, generation: link.generation };
            for side in 0..2 {
                if link.ends[side] == process && link.state[side] != EndState::Closed {
                    found.push((this, side));
                }
            }
        }
        found
    }
}

impl Network {
    /// Opens a link after successful authentication. Each end is notified after its own delay.
    pub(crate) fn open(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        ends: [ProcessId; 2],
        nodes: [NodeId; 2],
        addr: SocketAddr,
    ) {
        let link = self.links.add(ends, nodes, addr);
        for side in 0..2 {
            let at =
                now + self.delay(ends[side].host, ends[1 - side].host) + self.rng.below(2 * MS);
            if let Some(entry) = self.links.get_mut(link) {
                entry.next_arrival[side] = [at + 1; 2];
            }
            queue.push(at, SimEvent::LinkUp { link, side });
        }
    }

    /// Completes the handshake at one end. Returns the process to notify, unless that end has
    /// closed in the meantime.
    pub(crate) fn complete_handshake(&mut self, link: LinkRef, side: Side) -> Option<ProcessId> {
        let entry = self.links.get_mut(link)?;
        if entry.state[side] != EndState::Connecting {
            return None;
        }
        entry.state[side] = EndState::Open;
        Some(entry.ends[side])
    }

    /// Sends a packet. It is silently lost if the link is down, which the sender may not know yet.
    pub(crate) fn send(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        id: LinkId,
        packet: StreamPacket,
    ) {
        let (link, side) = LinkRef::from_id(id);
        let to = 1 - side;
        let Some(entry) = self.links.get(link) else { return };
        if entry.dead || entry.state[side] != EndState::Open || entry.state[to] == EndState::Closed
        {
            return;
        }
        let (from_host, to_host) = (entry.ends[side].host, entry.ends[to].host);
        let (ends, bytes) = ((from_host, to_host), packet.bytes.len());
        let waits = !entry.stalled[to].is_empty() || self.bottlenecks.drops(ends, bytes, now);
        if waits || !self.partitions.stream_open(from_host, to_host) {
            return self.stall(queue, now, link, to, packet);
        }
        let mut at = self.bottlenecks.pass(ends, bytes, now) + self.delay(from_host, to_host);
        if !self.fault_free && self.rng.chance(self.plan.retransmit_ppm) {
            at += self.rng.between(200 * MS, 1_000 * MS);
            self.note_disturbance(from_host, to_host, at);
        }
        if !self.fault_free && PacketKind::of(&packet.bytes).is_low_priority() {
            // Delay low-priority packets so that others can overtake them.
            let extra = self.delay(from_host, to_host);
            at += self.rng.below(extra.max(1));
        }
        self.schedule_arrival(queue, link, to, at, packet);
    }

    fn schedule_arrival(
        &mut self,
        queue: &mut Queue<SimEvent>,
        link: LinkRef,
        side: Side,
        at: u64,
        packet: StreamPacket,
    ) {
        if let Some(entry) = self.links.get_mut(link) {
            let next_arrival = &mut entry.next_arrival[side]
                [usize::from(PacketKind::of(&packet.bytes).is_low_priority())];
            let at = at.max(*next_arrival);
            *next_arrival = at + 1;
            queue.push(at, SimEvent::Packet { link, side, packet });
        }
    }

    fn stall(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        link: LinkRef,
        to: Side,
        packet: StreamPacket,
    ) {
        let wait = self.rng.between(100 * MS, 300 * MS);
        let Some(entry) = self.links.get_mut(link) else { return };
        if entry.stalled[to].is_empty() {
            entry.stalled_since[to] = now;
            queue.push(now + wait, SimEvent::Retransmit { link, side: to });
        }
        entry.stalled[to].push_back(packet);
        if entry.stalled[to].len() > STALLED_MAX {
            self.reset(queue, now, link);
        }
    }

    /// Retries the packets blocked by a partition, or resets the stream if they have waited too
    /// long.
    pub(crate) fn retransmit(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        link: LinkRef,
        side: Side,
    ) {
        let Some(entry) = self.links.get_mut(link) else { return };
        if entry.dead || entry.state[side] == EndState::Closed {
            entry.stalled[side].clear();
            return;
        }
        let (from, to) = (entry.ends[1 - side].host, entry.ends[side].host);
        let waited = now - entry.stalled_since[side];
        let is_dropped =
            |packet: &StreamPacket| self.bottlenecks.drops((from, to), packet.bytes.len(), now);
        if self.partitions.stream_open(from, to) && !entry.stalled[side].iter().any(is_dropped) {
            let waiting = std::mem::take(&mut entry.stalled[side]);
            let at = now + self.delay(from, to);
            for packet in waiting {
                self.schedule_arrival(queue, link, side, at, packet);
            }
        } else if waited > self.plan.give_up_ms * MS {
            self.reset(queue, now, link);
        } else {
            let retry_at = now + (waited / 2).clamp(100 * MS, 2_000 * MS);
            queue.push(retry_at, SimEvent::Retransmit { link, side });
        }
    }

    /// The process to which a packet that reaches one end is delivered, unless the link is down.
    pub(crate) fn arrival(&self, link: LinkRef, side: Side) -> Option<ProcessId> {
        let entry = self.links.get(link)?;
        (!entry.dead && entry.state[side] == EndState::Open).then_some(entry.ends[side])
    }

    /// Breaks a link, losing the packets in flight. Each end notices after its own delay, and
    /// sometimes one end stays half-open for much longer.
    pub(crate) fn reset(&mut self, queue: &mut Queue<SimEvent>, now: u64, link: LinkRef) {
        let half_open = self.rng.one_in(4).then(|| self.rng.index(2));
        let late = self.rng.between(200 * MS, self.plan.give_up_ms * MS);
        let soon = [self.rng.below(5 * MS), self.rng.below(5 * MS)];
        let Some(entry) = self.links.get_mut(link) else { return };
        entry.dead = true;
        for (side, soon) in soon.into_iter().enumerate() {
            entry.stalled[side].clear();
            if entry.state[side] != EndState::Closed {
                let wait = if half_open == Some(side) { late } else { soon };
                queue.push(now + wait, SimEvent::LinkDown { link, side });
            }
        }
    }

    /// Closes one end of a link. If `silent`, as in a power loss, the other end only notices after
    /// a timeout.
    pub(crate) fn close(
        &mut self,
        queue: &mut Queue<SimEvent>,
        now: u64,
        link: LinkRef,
        side: Side,
        silent: bool,
    ) {
        let Some(entry) = self.links.get(link) else { return };
        let other = 1 - side;
        let (from, to) = (entry.ends[side].host, entry.ends[other].host);
        let late = self.rng.between(500 * MS, self.plan.give_up_ms * MS);
        let abrupt = self.rng.one_in(4);
        let delay = self.delay(from, to);
        let open = self.partitions.stream_open(from, to);
        let Some(entry) = self.links.get_mut(link) else { return };
        if entry.state[side] == EndState::Closed {
            return;
        }
        entry.state[side] = EndState::Closed;
        entry.stalled[other].clear();
        entry.dead |= abrupt;
        let wait = if silent || !open { late } else { delay };
        if entry.state[other] != EndState::Closed {
            let last = entry.next_arrival[other].into_iter().max().unwrap_or_default();
            let at = if entry.dead { now + wait } else { (now + wait).max(last) };
            queue.push(at, SimEvent::LinkDown { link, side: other });
        }
        self.links.free_if_ended(link);
    }

    /// Closes an end that has noticed the link is down, and returns the notification for its
    /// process.
    pub(crate) fn mark_down(&mut self, link: LinkRef, side: Side) -> CloseNotice {
        let Some(entry) = self.links.get_mut(link) else { return CloseNotice::Nothing };
        let notice = match entry.state[side] {
            EndState::Closed => return CloseNotice::Nothing,
            EndState::Open => CloseNotice::Down(entry.ends[side]),
            EndState::Connecting if side == 0 => CloseNotice::NeverUp(entry.ends[side], entry.addr),
            EndState::Connecting => CloseNotice::Nothing,
        };
        entry.state[side] = EndState::Closed;
        self.links.free_if_ended(link);
        notice
    }
}
