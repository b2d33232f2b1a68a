//! Handles another process that runs with this node's id, on a clone of its data directory.
//!
//! Normally a peer that remembers this node's writes detects the stale process. If no such peer is
//! reachable, the two decide between themselves. A process stops if the other is an active member
//! of the same cluster and has a history that this directory lacks, provided that either:
//!
//! - this directory was copied from the other's current incarnation, which has written since, or
//! - this process is inactive, its log is no longer, and the other was not started on an outdated
//!   copy of this directory.
//!
//! Otherwise nothing shows which one is right, so both keep running and the adapter warns the
//! operator. A node that is a quorum by itself never stops, even while it is starting: it may have
//! acknowledged writes that the other lacks.

use std::collections::BTreeMap;

use super::rollback_check::stale_reason;
use crate::history::WriteMark;
use crate::ids::LinkId;
use crate::marks::sometimes;
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::wire::{Hello, Packet, StaleReason};
use crate::{Context, Event, Output, StopReason, View, wire};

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

    /// Introduces this node, with its durable count of `writes`, to a process with the same id.
    pub(crate) fn on_link_up(&mut self, cx: &mut Context, writes: u64, link: LinkId) {
        if !cx.identity.incarnation_durable()
            || self.opened.len() >= cx.options.cluster_limits.duplicate_links_max
        {
            return cx.out.push_back(Output::Close(link));
        }
        self.opened.insert(link, cx.now);
        cx.send_packet(link, &Packet::Hello(Hello { writes, ..cx.hello() }));
    }

    /// Returns the reason to stop, if the other process has precedence.
    pub(crate) fn on_packet(
        &mut self,
        cx: &mut Context,
        writes: u64,
        link: LinkId,
        bytes: &[u8],
    ) -> Option<StopReason> {
        match wire::decode_packet(bytes) {
            Ok(Packet::Hello(hello)) => {
                if let Some(reason) = stale_compared_to(cx, writes, &hello) {
                    sometimes!(StaleDirectory);
                    cx.send_packet(link, &Packet::Stale(reason));
                    return Some(StopReason::StaleDisk(reason));
                }
                // Keep the link open: the other process may still report that it is the stale one.
            }
            Ok(Packet::Stale(reason)) => {
                cx.emit(Event::StalePeer { peer: cx.id(), reason });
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
        cx.out.push_back(Output::Close(link));
    }

    /// Closes these links periodically, so that the comparison is repeated with the current state.
    pub(crate) fn close_old(&mut self, cx: &mut Context) {
        let (now, limit) = (cx.now, cx.options.timings.link_timeout());
        for (link, _) in self.opened.extract_if(.., |_, at| now.since(*at) > limit) {
            cx.out.push_back(Output::Close(link));
        }
    }
}

/// Why this process must stop in favor of the one that sent `hello`, by the rule at the top.
fn stale_compared_to(cx: &View, writes: u64, hello: &Hello) -> Option<StaleReason> {
    let is_same_cluster = cx.is_own_cluster(hello.committed.map(|it| it.cluster));
    let mark = WriteMark { incarnation: hello.incarnation, writes: hello.writes };
    let history = cx.identity.history(writes);
    // Tests: `neither_clone_stops_until_one_is_an_active_member`,
    // `server_that_is_a_quorum_alone_never_yields_to_its_clone`.
    let is_quorum = |raft: &Raft| Quorum::of(raft.membership()).is_met(|node| node == cx.id());
    if !hello.is_active
        || !is_same_cluster
        || cx.raft.is_some_and(is_quorum)
        || history.contains(mark)
    {
        return None;
    }
    let is_copy = mark.incarnation != cx.identity.incarnation()
        && history.incarnations.contains(&mark.incarnation);
    // Test: `node_does_not_yield_to_a_clone_with_a_shorter_log`.
    let is_behind = !cx.is_active_member()
        && !history.has_outlived(mark.incarnation)
        && hello.last_index >= cx.raft.map(|raft| raft.last_index()).unwrap_or_default();
    (is_copy || is_behind).then(|| stale_reason(history, mark))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::LocalNode;

    #[test]
    fn a_silent_link_to_a_duplicate_is_closed() {
        let (mut node, mut duplicates) = (LocalNode::fixture(), DuplicateLinks::default());
        duplicates.on_link_up(&mut node.context(), 0, LinkId(1));
        assert!(duplicates.contains(LinkId(1)));
        node.now = node.now + node.options.timings.link_timeout() * 2;
        duplicates.close_old(&mut node.context());
        assert!(matches!(node.outputs()[..], [Output::Packet(..), Output::Close(_)]));
    }
}
