//! Collects statistics from all servers, with a timeout. The results are only reported; no decision
//! depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::context::{Context, view};
use super::{CommandError, Node, Output, Reply};
use crate::ids::{CommandId, LinkId, NodeId};
use crate::measures::{Measures, NoMeasures, Owned, Traffic};
use crate::raft::Latency;
use crate::time::Time;
use crate::wire::Packet;

/// The maximum number of concurrent collections.
const GATHERING_MAX: usize = 16;
/// The maximum number of requests waiting for this node's own statistics.
const OWED_MAX: usize = 64;

/// A collection that was started on this node.
#[derive(Debug)]
struct Gathering {
    id: CommandId,
    until: Time,
    /// The servers that have not responded, with the link of each request; `None` for this node.
    waiting: BTreeMap<NodeId, Option<LinkId>>,
    told: BTreeMap<NodeId, Result<Measures, NoMeasures>>,
}

/// A requester waiting for this node's statistics.
#[derive(Clone, Copy, Debug)]
enum Asker {
    /// A local collection, by number.
    Own(u64),
    /// A peer's collection.
    Peer { link: LinkId, id: u64 },
}

/// Outgoing and incoming statistics requests.
#[derive(Default, Debug)]
pub(super) struct Measuring {
    last: u64,
    gathering: BTreeMap<u64, Gathering>,
    /// Requesters that all get a response when the adapter delivers the traffic counters.
    owed: Vec<Asker>,
}

impl Measuring {
    pub(super) fn next(&self) -> Option<Time> {
        self.gathering.values().map(|gathering| gathering.until).min()
    }

    /// Requests statistics from every server, and replies when all have responded or the timeout
    /// expires.
    pub(super) fn gather_measures(
        &mut self,
        cx: &mut Context<'_>,
        id: CommandId,
        timeout: Duration,
    ) {
        if self.gathering.len() >= GATHERING_MAX {
            cx.reply(id, Reply::Failed(CommandError::Busy));
            return;
        }
        self.last += 1;
        let (number, me) = (self.last, cx.id());
        let waiting = BTreeMap::from([(me, None)]);
        let until = cx.now + timeout;
        let mut gathering = Gathering { id, until, waiting, told: BTreeMap::new() };
        let servers = cx.document.into_iter().flat_map(|document| document.servers.keys());
        for node in servers.copied().filter(|node| *node != me) {
            match cx.links.usable(node) {
                Some(link) => {
                    cx.send_packet(link, &Packet::Measure { id: number });
                    gathering.waiting.insert(node, Some(link));
                }
                None => {
                    gathering.told.insert(node, Err(NoMeasures::OutOfReach));
                }
            }
        }
        self.gathering.insert(number, gathering);
        self.owe_measures(cx, Asker::Own(number));
    }

    pub(super) fn on_measure(&mut self, cx: &mut Context<'_>, link: LinkId, peer: NodeId, id: u64) {
        if cx.is_server(peer) {
            self.owe_measures(cx, Asker::Peer { link, id });
        } else {
            cx.counters.messages_dropped += 1;
        }
    }

    fn owe_measures(&mut self, cx: &mut Context<'_>, asker: Asker) {
        // Requests above the limit are dropped and time out at the requester.
        if self.owed.len() < OWED_MAX {
            self.owed.push(asker);
            if self.owed.len() == 1 {
                cx.out.push_back(Output::CountTraffic);
            }
        }
    }

    /// Responds to all waiting requesters now that the traffic counters are available.
    pub(super) fn on_traffic(&mut self, cx: &mut Context<'_>, measures: &Measures) {
        for asker in std::mem::take(&mut self.owed) {
            match asker {
                Asker::Own(number) => {
                    self.on_measured(cx, (None, cx.id()), number, measures.clone())
                }
                Asker::Peer { link, id } if cx.links.all.contains_key(&link) => {
                    let measures = Box::new(measures.clone());
                    cx.send_packet(link, &Packet::Measured { id, measures });
                }
                Asker::Peer { .. } => {}
            }
        }
    }

    /// Records one server's statistics.
    pub(super) fn on_measured(
        &mut self,
        cx: &mut Context<'_>,
        (over, peer): (Option<LinkId>, NodeId),
        number: u64,
        measures: Measures,
    ) {
        let Some(gathering) = self.gathering.get_mut(&number) else { return };
        if gathering.waiting.get(&peer) == Some(&over) {
            gathering.waiting.remove(&peer);
            gathering.told.insert(peer, Ok(measures));
        }
        self.drive_measuring(cx);
    }

    /// Marks the servers that were queried over a closed link as unreachable.
    pub(super) fn measuring_link_down(&mut self, link: LinkId) {
        for gathering in self.gathering.values_mut() {
            let lost = gathering.waiting.extract_if(.., |_, over| *over == Some(link));
            let lost: Vec<NodeId> = lost.map(|(node, _)| node).collect();
            gathering.told.extend(lost.into_iter().map(|node| (node, Err(NoMeasures::OutOfReach))));
        }
    }

    /// Replies for each collection that is complete or has timed out.
    pub(super) fn drive_measuring(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        if self.gathering.is_empty() {
            return;
        }
        let is_due = |_: &u64, of: &mut Gathering| of.waiting.is_empty() || now >= of.until;
        let due: Vec<(u64, Gathering)> = self.gathering.extract_if(.., is_due).collect();
        for (_, Gathering { id, waiting, mut told, .. }) in due {
            told.extend(waiting.into_keys().map(|node| (node, Err(NoMeasures::TooLate))));
            cx.reply(id, Reply::Measured { servers: told.into_iter().collect() });
        }
    }
}

impl Node {
    /// This node's statistics, combined with the adapter's `traffic` counters.
    #[must_use]
    pub fn measures(&self, now: Time, traffic: Vec<(NodeId, Traffic)>) -> Measures {
        let peers_max = Measures::PEERS_MAX;
        let of_servers = traffic.into_iter().filter(|(node, _)| view!(self).is_server(*node));
        let mut followers: BTreeMap<NodeId, Latency> = BTreeMap::new();
        let mut owned = Vec::new();
        for (log, shard) in self.shards().filter(|(_, shard)| shard.log().is_leader()) {
            let (term, refuses) = (shard.log().term(), shard.refuses());
            owned.push(Owned { log, term, refuses });
            for (node, latency) in shard.log().followers(now) {
                let all = followers.entry(node).or_default();
                *all = all.and(latency);
            }
        }
        let followers = followers.into_iter().filter(|(node, _)| view!(self).is_server(*node));
        Measures {
            owned,
            followers: followers.take(peers_max).collect(),
            traffic: of_servers.take(peers_max).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn concurrent_requests_share_one_traffic_count() {
        let (mut node, mut measuring) = (Fixture::new(), Measuring::default());
        for id in [1, 2] {
            measuring.gather_measures(&mut node.context(), CommandId(id), Duration::from_secs(1));
        }
        assert!(matches!(node.outputs()[..], [Output::CountTraffic]));
        measuring.on_traffic(&mut node.context(), &Measures::default());
        assert!(matches!(node.outputs()[..], [Output::Reply { .. }, Output::Reply { .. }]));
        assert_eq!(measuring.next(), None);
    }

    #[test]
    fn a_server_that_misses_the_deadline_is_reported_as_late() {
        let (mut node, mut measuring) = (Fixture::new(), Measuring::default());
        measuring.gather_measures(&mut node.context(), CommandId(1), Duration::from_secs(1));
        node.now = measuring.next().unwrap();
        measuring.drive_measuring(&mut node.context());
        let late = Reply::Measured { servers: vec![(NodeId(1), Err(NoMeasures::TooLate))] };
        assert!(matches!(node.outputs().pop(), Some(Output::Reply { reply, .. }) if reply == late));
    }
}
