//! Handles another process that runs with this node's id, on a clone of its data directory.
//!
//! Normally a peer that remembers this node's incarnations detects the stale process. If no such
//! peer is reachable, the two decide between themselves. An inactive node stops if the other is an
//! active member of the same cluster, runs an incarnation unknown to this directory, and has a log
//! at least as long.
//!
//! If both or neither are active, nothing shows which one is right, so both keep running and the
//! adapter warns the operator. A node that is a quorum by itself never stops, even while it is
//! starting: it may have acknowledged writes that the other lacks.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::dialer::Dialer;
use crate::ids::LinkId;
use crate::marks::sometimes;
use crate::node::context::{Context, View};
use crate::node::{Event, Output, State, StopReason};
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::wire;
use crate::wire::{Acknowledged, Hello, Packet, StaleReason};

/// The links to other processes that use this node's id.
#[derive(Default, Debug)]
pub(crate) struct DuplicateLinks {
    /// When each link was opened.
    opened: BTreeMap<LinkId, Time>,
}

impl DuplicateLinks {
    pub(crate) fn contains(&self, link: LinkId) -> bool {
        self.opened.contains_key(&link)
    }

    pub(crate) fn link_down(&mut self, link: LinkId) {
        self.opened.remove(&link);
    }

    pub(crate) fn on_link_up(
        &mut self,
        cx: &mut Context,
        dialer: &mut Dialer,
        link: LinkId,
        dialed: Option<SocketAddr>,
    ) {
        if let Some(addr) = dialed {
            dialer.on_duplicate_id(cx.now, addr, cx.config.timings.redial);
        }
        if !cx.identity.incarnation_durable()
            || self.opened.len() >= cx.config.node_limits.duplicate_links_max
        {
            cx.out.push_back(Output::Close { link });
            return;
        }
        self.opened.insert(link, cx.now);
        let hello = Packet::Hello(hello_to_duplicate(cx));
        cx.send_packet(link, &hello);
    }

    /// Returns the reason to stop, if the other process has precedence.
    pub(crate) fn on_packet(
        &mut self,
        cx: &mut Context,
        link: LinkId,
        bytes: &[u8],
    ) -> Option<StopReason> {
        match wire::decode_packet(bytes) {
            Ok(Packet::Hello(hello)) => {
                if let Some(reason) = stale_compared_to(cx, &hello) {
                    sometimes!(StaleDirectory);
                    cx.send_packet(link, &Packet::Stale(reason));
                    return Some(StopReason::StaleDisk(reason));
                }
                // Keep the link open: the other process may still report that it is the stale one.
            }
            Ok(Packet::Stale(reason)) => {
                let event = Event::StalePeer { peer: cx.id(), reason };
                cx.out.push_back(Output::Event(event));
                self.close(cx, link);
            }
            Ok(_) => cx.counters.messages_dropped += 1,
            Err(_) => {
                cx.counters.packets_bad += 1;
                self.close(cx, link);
            }
        }
        None
    }

    fn close(&mut self, cx: &mut Context, link: LinkId) {
        self.opened.remove(&link);
        cx.out.push_back(Output::Close { link });
    }

    /// Closes these links periodically, so that the comparison is repeated with the current state.
    pub(crate) fn close_old(&mut self, cx: &mut Context) {
        let (now, limit) = (cx.now, cx.config.timings.link_timeout());
        for (link, _) in self.opened.extract_if(.., |_, at| now.since(*at) > limit) {
            cx.out.push_back(Output::Close { link });
        }
    }
}

/// An active member includes its own incarnation and log position, as a peer would report them.
fn hello_to_duplicate(cx: &View) -> Hello {
    let raft = cx.raft.filter(|_| is_active_member(cx));
    let acknowledged = raft.zip(cx.identity.cluster).map(|(raft, cluster)| Acknowledged {
        cluster,
        term: raft.term(),
        index: raft.last_index(),
    });
    let remembered = acknowledged.map(|_| cx.identity.incarnation());
    Hello { remembered, acknowledged, ..cx.hello() }
}

fn is_active_member(cx: &View) -> bool {
    let has_leader = cx.raft.is_some_and(|raft| raft.leader().is_some());
    has_leader && cx.state == State::Member
}

fn is_quorum_alone(cx: &View) -> bool {
    let alone = |raft: &Raft| Quorum::of(raft.membership()).is_met(|node| node == cx.id());
    cx.raft.is_some_and(alone)
}

fn stale_compared_to(cx: &View, hello: &Hello) -> Option<StaleReason> {
    if is_active_member(cx) || is_quorum_alone(cx) {
        return None;
    }
    let remote = hello.acknowledged.filter(|a| Some(a.cluster) == cx.identity.cluster)?;
    let last_index = cx.raft.map(|raft| raft.last_index()).unwrap_or_default();
    let incarnation = hello.remembered.filter(|other| !cx.identity.knows_incarnation(*other))?;
    (remote.index >= last_index).then_some(StaleReason::UnknownIncarnation(incarnation))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_silent_link_to_a_duplicate_is_closed() {
        let (mut node, mut duplicates) = (Fixture::new(), DuplicateLinks::default());
        duplicates.on_link_up(&mut node.context(), &mut Dialer::default(), LinkId(1), None);
        assert!(duplicates.contains(LinkId(1)));
        node.now = node.now + node.config.timings.link_timeout() * 2;
        duplicates.close_old(&mut node.context());
        assert!(matches!(node.outputs()[..], [Output::Packet { .. }, Output::Close { .. }]));
    }
}
