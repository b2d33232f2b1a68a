//! Answers one question: is that peer up?
//!
//! Three kinds of evidence bear on it. They differ in who can know them, and so in what they may
//! decide:
//!
//! | Evidence | Known to | May decide |
//! |---|---|---|
//! | The link: [`PeerStatus`] | This node alone | Where to send a request, whom to wait for, what status says |
//! | Progress in one log: `Raft::is_active`, `Raft::is_caught_up` | That log's leader | Its voters, its tie-breaker and its next leader |
//! | The committed record: `Server::status`, `Server::impairment` | Every node, after a delay | Where copies go, and whether an owner gives up its shards |
//!
//! A broken link says nothing about which end has failed, so a [`PeerStatus`] alone never removes a
//! server or a vote. The coordinator turns links into the committed record: silence by what all
//! voters have heard (`failure_detector`), and slowness by what all servers have measured
//! (`health`).

use crate::ids::NodeId;
use crate::{State, View};

/// The status of another node, as its link shows it. For this node itself, the link counts as
/// perfect.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct PeerStatus {
    /// A usable link exists, so packets can be sent. A dead peer's link stays until it times out.
    pub is_connected: bool,
    /// It is connected, is in no other cluster, and was heard within two election timeouts.
    pub is_reachable: bool,
    /// It is another node, and answers probes in time. Unlike being heard, that shows that the link
    /// works in both directions and for large packets, which a forwarded request needs.
    pub is_answering: bool,
    /// It has introduced itself, has missed fewer than four keepalives, and is neither shutting
    /// down nor damaged. It is then worth waiting for it to apply a change.
    pub is_responsive: bool,
    /// It has announced a graceful shutdown.
    pub is_shutting_down: bool,
    /// Its log is damaged, so it votes nowhere.
    pub is_damaged: bool,
}

impl View<'_> {
    /// The status of `node`, which may be this node.
    #[inline]
    pub fn peer(&self, node: NodeId) -> PeerStatus {
        if node == self.id() {
            return PeerStatus {
                is_connected: true,
                is_reachable: true,
                is_answering: false,
                is_responsive: true,
                is_shutting_down: self.state == State::Leaving,
                is_damaged: self.raft.is_some_and(|raft| raft.abstains()),
            };
        }
        let Some(link) = self.links.primary_link(node) else { return PeerStatus::default() };
        let info = link.info.as_ref().or_else(|| self.links.info(node));
        let (silence, timings) = (self.now.since(link.last_heard), &self.options.timings);
        let is_foreign =
            self.raft.is_some() && link.cluster().is_some() && !self.is_own_cluster(link.cluster());
        let is_working = !is_foreign && info.is_some_and(|info| !info.leaving && !info.damaged);
        PeerStatus {
            is_connected: true,
            is_reachable: !is_foreign && silence < timings.election_max * 2,
            is_answering: !self.links.routes.overdue.contains(&node),
            is_responsive: is_working && silence < timings.keepalive_interval() * 4,
            is_shutting_down: info.is_some_and(|info| info.leaving),
            is_damaged: info.is_some_and(|info| info.damaged),
        }
    }
}
