//! Simulated streams. Packets arrive in order, and those in flight are lost when a stream breaks.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use quorate_core::wire::PacketKind;
use quorate_core::{LinkId, NodeId};

use super::{MS, Network};
use crate::queue::Queue;
use crate::view::Mark;
use crate::world::{RunRef, What};

/// An end of a link: 0 is the dialer and 1 the acceptor.
pub type Side = usize;

/// A handle to a link. It becomes invalid when both ends have closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LinkRef {
    place: u32,
    generation: u32,
}

impl LinkRef {
    /// The id by which the node at `side` knows the link.
    #[must_use]
    pub fn id(self, side: Side) -> LinkId {
        LinkId((u64::from(self.generation) << 24) | (u64::from(self.place) << 1) | side as u64)
    }

    /// The link and the end that a node's link id refers to.
    #[must_use]
    pub fn of(id: LinkId) -> (Self, Side) {
        let place = u32::try_from((id.0 >> 1) & 0x7f_ffff).unwrap_or(u32::MAX);
        let generation = u32::try_from(id.0 >> 24).unwrap_or(u32::MAX);
        (Self { place, generation }, usize::from(id.0 & 1 == 1))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// The handshake has not completed at this end.
    Coming,
    Open,
    Closed,
}

/// A stream between two processes.
#[derive(Debug)]
pub struct Link {
    generation: u32,
    /// The process at each end.
    pub ends: [RunRef; 2],
    /// The authenticated node id at each end.
    pub nodes: [NodeId; 2],
    /// The address that was dialed.
    pub addr: SocketAddr,
    state: [End; 2],
    /// The earliest time for the next arrival at each end, which keeps packets in order.
    /// [Low-priority packets](PacketKind::may_wait) are ordered separately.
    horizon: [[u64; 2]; 2],
    /// Whether the link is broken, so that packets in flight are lost.
    dead: bool,
    stalled: [VecDeque<Parcel>; 2],
    stalled_since: [u64; 2],
}

/// A packet in flight on a stream.
#[derive(Clone, Debug)]
pub struct Parcel {
    /// Whether it is a pre-vote request, which must not change the receiver's term or vote.
    pub pre_vote: bool,
    /// The packet's id in the recording, if the run is recorded.
    pub mark: Option<Mark>,
    /// The encoded packet.
    pub bytes: Bytes,
}

/// The result of a packet reaching the end of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival {
    /// It is delivered to this process.
    Here(RunRef),
    /// It is lost because the link is down.
    Lost,
}

/// The notification that a process receives when its end of a link goes down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    /// The established link is down.
    Down(RunRef),
    /// The dial failed before the handshake completed.
    NeverUp(RunRef, SocketAddr),
    /// No notification is needed.
    Nothing,
}

/// The number of packets that may queue up behind a partition before the stream is reset.
const STALLED_MAX: usize = 2_000;

/// All streams.
#[derive(Debug, Default)]
pub struct Links {
    links: Vec<Link>,
    free: Vec<u32>,
}

impl Links {
    /// The link, unless both ends have closed.
    #[must_use]
    pub fn get(&self, link: LinkRef) -> Option<&Link> {
        self.links.get(link.place as usize).filter(|l| l.generation == link.generation)
    }

    fn get_mut(&mut self, link: LinkRef) -> Option<&mut Link> {
        self.links.get_mut(link.place as usize).filter(|l| l.generation == link.generation)
    }

    fn add(&mut self, ends: [RunRef; 2], nodes: [NodeId; 2], addr: SocketAddr) -> LinkRef {
        let link = Link {
            generation: 0,
            ends,
            nodes,
            addr,
            state: [End::Coming; 2],
            horizon: [[0; 2]; 2],
            dead: false,
            stalled: [VecDeque::new(), VecDeque::new()],
            stalled_since: [0; 2],
        };
        if let Some(place) = self.free.pop() {
            let held = &mut self.links[place as usize];
            let generation = held.generation;
            *held = Link { generation, ..link };
            return LinkRef { place, generation };
        }
        self.links.push(link);
        let place = u32::try_from(self.links.len() - 1).unwrap_or(u32::MAX);
        LinkRef { place, generation: 0 }
    }

    fn free_if_ended(&mut self, link: LinkRef) {
        let held = &mut self.links[link.place as usize];
        if held.state == [End::Closed; 2] {
            held.generation += 1;
            self.free.push(link.place);
        }
    }

    /// The links of a process, each with the process's own end.
    pub fn of_run(&self, by: RunRef) -> Vec<(LinkRef, Side)> {
        let mut found = Vec::new();
        for (place, link) in self.links.iter().enumerate() {
            let place = u32::try_from(place).unwrap_or(u32::MAX);
            let this = LinkRef { place, generation: link.generation };
            for side in 0..2 {
                if link.ends[side] == by && link.state[side] != End::Closed {
                    found.push((this, side));
                }
            }
        }
        found
    }
}

impl Network {
    /// Opens a link after successful authentication. Each end is notified after its own delay.
    pub fn open(
        &mut self,
        queue: &mut Queue<What>,
        now: u64,
        ends: [RunRef; 2],
        nodes: [NodeId; 2],
        addr: SocketAddr,
    ) {
        let link = self.links.add(ends, nodes, addr);
        for side in 0..2 {
            let at =
                now + self.delay(ends[side].host, ends[1 - side].host) + self.dice.below(2 * MS);
            if let Some(held) = self.links.get_mut(link) {
                held.horizon[side] = [at + 1; 2];
            }
            queue.push(at, What::LinkUp { link, side });
        }
    }

    /// Completes the handshake at one end. Returns the process to notify, unless that end has
    /// closed in the meantime.
    pub fn is_up(&mut self, link: LinkRef, side: Side) -> Option<RunRef> {
        let held = self.links.get_mut(link)?;
        if held.state[side] != End::Coming {
            return None;
        }
        held.state[side] = End::Open;
        Some(held.ends[side])
    }

    /// Sends a packet. It is silently lost if the link is down, which the sender may not know yet.
    pub fn send(&mut self, queue: &mut Queue<What>, now: u64, id: LinkId, parcel: Parcel) {
        let (link, side) = LinkRef::of(id);
        let to = 1 - side;
        let Some(held) = self.links.get(link) else { return };
        if held.dead || held.state[side] != End::Open || held.state[to] == End::Closed {
            return;
        }
        let (from_host, to_host) = (held.ends[side].host, held.ends[to].host);
        let waits = !held.stalled[to].is_empty();
        if waits || !self.cuts.stream_open(from_host, to_host) {
            return self.stall(queue, now, link, to, parcel);
        }
        let mut at = now + self.delay(from_host, to_host);
        if !self.peace && self.dice.chance(self.plan.retransmit_ppm) {
            at += self.dice.between(200 * MS, 1_000 * MS);
        }
        if !self.peace && PacketKind::of(&parcel.bytes).may_wait() {
            // Delay low-priority packets so that others can overtake them.
            let more = self.delay(from_host, to_host);
            at += self.dice.below(more.max(1));
        }
        self.arrive(queue, link, to, at, parcel);
    }

    fn arrive(
        &mut self,
        queue: &mut Queue<What>,
        link: LinkRef,
        side: Side,
        at: u64,
        parcel: Parcel,
    ) {
        if let Some(held) = self.links.get_mut(link) {
            let horizon =
                &mut held.horizon[side][usize::from(PacketKind::of(&parcel.bytes).may_wait())];
            let at = at.max(*horizon);
            *horizon = at + 1;
            queue.push(at, What::Packet { link, side, parcel });
        }
    }

    fn stall(
        &mut self,
        queue: &mut Queue<What>,
        now: u64,
        link: LinkRef,
        to: Side,
        parcel: Parcel,
    ) {
        let wait = self.dice.between(100 * MS, 300 * MS);
        let Some(held) = self.links.get_mut(link) else { return };
        if held.stalled[to].is_empty() {
            held.stalled_since[to] = now;
            queue.push(now + wait, What::Retransmit { link, side: to });
        }
        held.stalled[to].push_back(parcel);
        if held.stalled[to].len() > STALLED_MAX {
            self.reset(queue, now, link);
        }
    }

    /// Retries the packets blocked by a partition, or resets the stream if they have waited too
    /// long.
    pub fn retransmit(&mut self, queue: &mut Queue<What>, now: u64, link: LinkRef, side: Side) {
        let Some(held) = self.links.get_mut(link) else { return };
        if held.dead || held.state[side] == End::Closed {
            held.stalled[side].clear();
            return;
        }
        let (from, to) = (held.ends[1 - side].host, held.ends[side].host);
        let waited = now - held.stalled_since[side];
        if self.cuts.stream_open(from, to) {
            let waiting = std::mem::take(&mut held.stalled[side]);
            let at = now + self.delay(from, to);
            for parcel in waiting {
                self.arrive(queue, link, side, at, parcel);
            }
        } else if waited > self.plan.give_up_ms * MS {
            self.reset(queue, now, link);
        } else {
            let again = now + (waited / 2).clamp(100 * MS, 2_000 * MS);
            queue.push(again, What::Retransmit { link, side });
        }
    }

    /// Decides whether a packet that reaches one end is delivered.
    pub fn arrives(&self, link: LinkRef, side: Side) -> Arrival {
        match self.links.get(link) {
            Some(held) if !held.dead && held.state[side] == End::Open => {
                Arrival::Here(held.ends[side])
            }
            _ => Arrival::Lost,
        }
    }

    /// Breaks a link, losing the packets in flight. Each end notices after its own delay, and
    /// sometimes one end stays half-open for much longer.
    pub fn reset(&mut self, queue: &mut Queue<What>, now: u64, link: LinkRef) {
        let half_open = self.dice.one_in(4).then(|| self.dice.index(2));
        let late = self.dice.between(200 * MS, self.plan.give_up_ms * MS);
        let soon = [self.dice.below(5 * MS), self.dice.below(5 * MS)];
        let Some(held) = self.links.get_mut(link) else { return };
        held.dead = true;
        for (side, soon) in soon.into_iter().enumerate() {
            held.stalled[side].clear();
            if held.state[side] != End::Closed {
                let wait = if half_open == Some(side) { late } else { soon };
                queue.push(now + wait, What::LinkDown { link, side });
            }
        }
    }

    /// Closes one end of a link. If `silent`, as in a power loss, the other end only notices after
    /// a timeout.
    pub fn close(
        &mut self,
        queue: &mut Queue<What>,
        now: u64,
        link: LinkRef,
        side: Side,
        silent: bool,
    ) {
        let Some(held) = self.links.get(link) else { return };
        let other = 1 - side;
        let (from, to) = (held.ends[side].host, held.ends[other].host);
        let late = self.dice.between(500 * MS, self.plan.give_up_ms * MS);
        let abrupt = self.dice.one_in(4);
        let delay = self.delay(from, to);
        let open = self.cuts.stream_open(from, to);
        let Some(held) = self.links.get_mut(link) else { return };
        if held.state[side] == End::Closed {
            return;
        }
        held.state[side] = End::Closed;
        held.stalled[other].clear();
        held.dead |= abrupt;
        let wait = if silent || !open { late } else { delay };
        if held.state[other] != End::Closed {
            let last = held.horizon[other].into_iter().max().unwrap_or_default();
            let at = if held.dead { now + wait } else { (now + wait).max(last) };
            queue.push(at, What::LinkDown { link, side: other });
        }
        self.links.free_if_ended(link);
    }

    /// Closes an end that has noticed the link is down, and returns the notification for its
    /// process.
    pub fn goes_down(&mut self, link: LinkRef, side: Side) -> Ended {
        let Some(held) = self.links.get_mut(link) else { return Ended::Nothing };
        let ended = match held.state[side] {
            End::Closed => return Ended::Nothing,
            End::Open => Ended::Down(held.ends[side]),
            End::Coming if side == 0 => Ended::NeverUp(held.ends[side], held.addr),
            End::Coming => Ended::Nothing,
        };
        held.state[side] = End::Closed;
        self.links.free_if_ended(link);
        ended
    }
}
