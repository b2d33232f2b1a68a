//! Another process that runs with this node's id, on a copy of its directory.
//!
//! Whoever remembers the starts of this node finds out which of the two is the old one (see `links`).
//! Where nobody else is in reach they settle it between them: who takes no part gives way to who
//! takes part in their cluster since a start that its own directory does not know, with a log that
//! goes no less far. Neither gives way where both take part or none does: nothing tells which of them
//! is the right one, and it is for an operator, who is told by the adapter. Nor does one that decides
//! alone, though it takes no part while it starts: it may have acknowledged what the other one lacks.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::context::{Context, View};
use super::dialer::Dialer;
use super::{Event, Output, State, StopReason};
use crate::ids::LinkId;
use crate::marks::sometimes;
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::wire::{self, Acknowledged, Hello, Packet, StaleReason};

/// Links to such processes at one time.
const TWINS_MAX: usize = 4;

/// The links to other processes that use this node's id.
#[derive(Default, Debug)]
pub(super) struct Twins {
    /// To processes that run with this node's own id, and since when: see `twin`.
    twins: BTreeMap<LinkId, Time>,
}

impl Twins {
    pub(super) fn contains(&self, link: LinkId) -> bool {
        self.twins.contains_key(&link)
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        self.twins.remove(&link);
    }

    pub(super) fn on_twin_up(
        &mut self,
        cx: &mut Context<'_>,
        dialer: &mut Dialer,
        link: LinkId,
        dialed: Option<SocketAddr>,
    ) {
        if let Some(addr) = dialed {
            dialer.met_twin(cx.now, addr, cx.config.timings.redial);
        }
        if !cx.identity.started() || self.twins.len() >= TWINS_MAX {
            cx.out.push_back(Output::Close { link });
            return;
        }
        self.twins.insert(link, cx.now);
        let hello = Packet::Hello(hello_to_twin(cx));
        cx.send_packet(link, &hello);
    }

    /// Returns the reason to stop, if the other process has precedence.
    pub(super) fn on_twin_packet(
        &mut self,
        cx: &mut Context<'_>,
        link: LinkId,
        bytes: &[u8],
    ) -> Option<StopReason> {
        match wire::decode_packet(bytes) {
            Ok(Packet::Hello(hello)) => {
                if let Some(reason) = gives_way_to(cx, &hello) {
                    sometimes!(StaleDirectory);
                    cx.send_packet(link, &Packet::Stale(reason));
                    return Some(StopReason::StaleDisk(reason));
                }
                // The link stays: the other one may have to say that it is the old one.
            }
            Ok(Packet::Stale(reason)) => {
                let event = Event::StalePeer { peer: cx.id(), reason };
                cx.out.push_back(Output::Event(event));
                self.close_twin(cx, link);
            }
            Ok(_) => cx.counters.messages_dropped += 1,
            Err(_) => {
                cx.counters.packets_bad += 1;
                self.close_twin(cx, link);
            }
        }
        None
    }

    fn close_twin(&mut self, cx: &mut Context<'_>, link: LinkId) {
        self.twins.remove(&link);
        cx.out.push_back(Output::Close { link });
    }

    /// They are met anew from time to time: what they take part in may change.
    pub(super) fn close_old_twins(&mut self, cx: &mut Context<'_>) {
        let (now, limit) = (cx.now, cx.config.timings.silence());
        let old = self.twins.iter().filter(|(_, up)| now.since(**up) > limit);
        let old: Vec<LinkId> = old.map(|(link, _)| *link).collect();
        old.into_iter().for_each(|link| self.close_twin(cx, link));
    }
}

/// Whoever takes part vouches for its start as others would, and for its log.
fn hello_to_twin(cx: &View<'_>) -> Hello {
    let raft = cx.raft.filter(|_| takes_part(cx));
    let acknowledged = raft.zip(cx.identity.cluster).map(|(raft, cluster)| Acknowledged {
        cluster,
        term: raft.term(),
        index: raft.last_index(),
    });
    Hello { remembered: acknowledged.map(|_| cx.identity.start()), acknowledged, ..cx.hello() }
}

fn takes_part(cx: &View<'_>) -> bool {
    let led = cx.raft.is_some_and(|raft| raft.leader().is_some());
    led && cx.state == State::Member
}

/// Whether this node is a quorum by itself.
fn decides_alone(cx: &View<'_>) -> bool {
    let me = cx.id();
    let alone = |raft: &Raft| Quorum::of(raft.membership()).is_met(|node| node == me);
    cx.raft.is_some_and(alone)
}

fn gives_way_to(cx: &View<'_>, hello: &Hello) -> Option<StaleReason> {
    if takes_part(cx) || decides_alone(cx) {
        return None;
    }
    let theirs = hello.acknowledged.filter(|a| Some(a.cluster) == cx.identity.cluster)?;
    let held = cx.raft.map(|raft| raft.last_index()).unwrap_or_default();
    let start = hello.remembered.filter(|start| !cx.identity.knows_start(*start))?;
    (theirs.index >= held).then_some(StaleReason::UnknownStart(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_silent_link_to_a_duplicate_is_closed() {
        let (mut node, mut twins) = (Fixture::new(), Twins::default());
        twins.on_twin_up(&mut node.context(), &mut Dialer::default(), LinkId(1), None);
        assert!(twins.contains(LinkId(1)));
        node.now = node.now + node.config.timings.silence() * 2;
        twins.close_old_twins(&mut node.context());
        assert!(matches!(node.outputs()[..], [Output::Packet { .. }, Output::Close { .. }]));
    }
}
