//! Collects statistics from all servers, with a timeout. The results are only reported; no decision
//! depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::inspector::Inspector;
use crate::ClusterError;
use crate::context::Context;
use crate::ids::{CommandId, LinkId, NodeId};
use crate::load::LoadTable;
use crate::raft::Latency;
use crate::stats::{NodeStats, OwnedShard, StatsDetail, StatsUnavailable, Traffic};
use crate::time::Time;
use crate::wire::Packet;
use crate::{CommandError, CommandReply, Output};

#[derive(Debug)]
struct StatsCollection {
    id: CommandId,
    deadline: Time,
    /// The servers that have not responded, with the link of each request; `None` for this node.
    waiting: BTreeMap<NodeId, Option<LinkId>>,
    responses: BTreeMap<NodeId, Result<NodeStats, StatsUnavailable>>,
}

#[derive(Clone, Copy, Debug)]
enum StatsRequester {
    /// A local collection, by number.
    Local(u64),
    /// A peer's collection, with the link and the ID of its request.
    Peer { link: LinkId, id: u64 },
}

#[derive(Default, Debug)]
pub(crate) struct StatsCollector {
    last_id: u64,
    collections: BTreeMap<u64, StatsCollection>,
    /// Requesters that all get a response when the adapter delivers the traffic counters.
    waiters: Vec<(StatsRequester, StatsDetail)>,
}

impl StatsCollector {
    pub(crate) fn next(&self) -> Option<Time> {
        self.collections.values().map(|collection| collection.deadline).min()
    }

    /// Requests statistics from every server, and replies when all have responded or the timeout
    /// expires.
    pub(crate) fn collect(
        &mut self,
        cx: &mut Context,
        id: CommandId,
        timeout: Duration,
        detail: StatsDetail,
    ) {
        if self.collections.len() >= cx.node_config.node_limits.stats_collections_max {
            cx.reply(id, CommandReply::Failed(CommandError::Cluster(ClusterError::Busy)));
            return;
        }
        self.last_id += 1;
        let (number, me) = (self.last_id, cx.id());
        let waiting = BTreeMap::from([(me, None)]);
        let deadline = cx.now + timeout;
        let mut collection = StatsCollection { id, deadline, waiting, responses: BTreeMap::new() };
        let servers = cx.cluster_config.into_iter().flat_map(|config| config.servers.keys());
        for node in servers.copied().filter(|node| *node != me) {
            match cx.links.usable(node) {
                Some(link) => {
                    let detail = detail.clone();
                    cx.send_packet(link, &Packet::StatsRequest { id: number, detail });
                    collection.waiting.insert(node, Some(link));
                }
                None => {
                    collection.responses.insert(node, Err(StatsUnavailable::OutOfReach));
                }
            }
        }
        self.collections.insert(number, collection);
        self.queue(cx, StatsRequester::Local(number), detail);
    }

    pub(crate) fn on_request(
        &mut self,
        cx: &mut Context,
        (link, peer): (LinkId, NodeId),
        id: u64,
        detail: StatsDetail,
    ) {
        if cx.is_server(peer) {
            self.queue(cx, StatsRequester::Peer { link, id }, detail);
        } else {
            cx.counters.messages_dropped += 1;
        }
    }

    fn queue(&mut self, cx: &mut Context, requester: StatsRequester, detail: StatsDetail) {
        // Requests above the limit are dropped and time out at the requester.
        if self.waiters.len() < cx.node_config.node_limits.stats_waiters_max {
            self.waiters.push((requester, detail));
            if self.waiters.len() == 1 {
                cx.out.push_back(Output::CountTraffic);
            }
        }
    }

    /// Whether the next call of [`Self::on_traffic`] needs [`NodeStats::activity`].
    pub(crate) fn needs_activity(&self) -> bool {
        self.waiters.iter().any(|(_, detail)| *detail == StatsDetail::Activity)
    }

    /// Responds to all waiting requesters now that the traffic counters are available.
    pub(crate) fn on_traffic(&mut self, cx: &mut Context, stats: &NodeStats, load: &LoadTable) {
        for (requester, detail) in std::mem::take(&mut self.waiters) {
            let samples = if detail == StatsDetail::Samples { load.samples() } else { Vec::new() };
            let load = match (cx.cluster_config, detail) {
                (Some(config), StatsDetail::Load) => {
                    load.report(config.shards().map(|it| it.shard.log), false)
                }
                (Some(config), StatsDetail::Statements(name)) => {
                    let shards = config.databases.get(&name).map(|it| it.shards.values());
                    load.report(shards.into_iter().flatten().map(|shard| shard.log), true)
                }
                _ => Vec::new(),
            };
            let stats = NodeStats { load, samples, ..stats.clone() };
            match requester {
                StatsRequester::Local(number) => self.on_response(cx, None, cx.id(), number, stats),
                StatsRequester::Peer { link, id } if cx.links.all.contains_key(&link) => {
                    cx.send_packet(link, &Packet::StatsResponse { id, stats: Box::new(stats) });
                }
                StatsRequester::Peer { .. } => {}
            }
        }
    }

    pub(crate) fn on_response(
        &mut self,
        cx: &mut Context,
        via: Option<LinkId>,
        peer: NodeId,
        number: u64,
        stats: NodeStats,
    ) {
        let Some(collection) = self.collections.get_mut(&number) else { return };
        if collection.waiting.get(&peer) == Some(&via) {
            collection.waiting.remove(&peer);
            collection.responses.insert(peer, Ok(stats));
        }
        self.drive(cx);
    }

    /// Marks the servers that were queried over a closed link as unreachable.
    pub(crate) fn link_down(&mut self, link: LinkId) {
        for collection in self.collections.values_mut() {
            let lost = collection.waiting.extract_if(.., |_, via| *via == Some(link));
            collection
                .responses
                .extend(lost.map(|(node, _)| (node, Err(StatsUnavailable::OutOfReach))));
        }
    }

    /// Replies for each collection that is complete or has timed out.
    pub(crate) fn drive(&mut self, cx: &mut Context) {
        let now = cx.now;
        let is_due = |_: &u64, c: &mut StatsCollection| c.waiting.is_empty() || now >= c.deadline;
        for (_, collection) in self.collections.extract_if(.., is_due) {
            let StatsCollection { id, waiting, mut responses, .. } = collection;
            responses
                .extend(waiting.into_keys().map(|node| (node, Err(StatsUnavailable::TooLate))));
            cx.reply(id, CommandReply::Stats { servers: responses.into_iter().collect() });
        }
    }
}

impl Inspector<'_> {
    /// Assembles the statistics of this node. See [`Node::stats`](crate::Node::stats).
    pub(crate) fn stats(&self, now: Time, traffic: Vec<(NodeId, Traffic)>) -> NodeStats {
        let peers_max = NodeStats::PEERS_MAX;
        let server_traffic = traffic.into_iter().filter(|(node, _)| self.is_server(*node));
        let mut followers: BTreeMap<NodeId, Latency> = BTreeMap::new();
        let mut owned = Vec::new();
        for (log, shard) in self.shards.iter().filter(|(_, shard)| shard.log().is_leader()) {
            let scrubbed_seconds = shard.copy().last_scrub().map(|at| now.since(at).as_secs());
            let voters = shard.log().membership().incoming.voters.len();
            owned.push(OwnedShard { log, term: shard.log().term(), voters, scrubbed_seconds });
            for (node, latency) in shard.log().followers(now) {
                let total = followers.entry(node).or_default();
                *total = total.combine(latency);
            }
        }
        let followers = followers.into_iter().filter(|(node, _)| self.is_server(*node));
        NodeStats {
            owned,
            followers: followers.take(peers_max).collect(),
            traffic: server_traffic.take(peers_max).collect(),
            ..NodeStats::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn concurrent_requests_share_one_traffic_count() {
        let (mut node, mut collector) = (Fixture::new(), StatsCollector::default());
        for id in [1, 2] {
            collector.collect(
                &mut node.context(),
                CommandId(id),
                Duration::from_secs(1),
                StatsDetail::Basic,
            );
        }
        assert!(matches!(node.outputs()[..], [Output::CountTraffic]));
        collector.on_traffic(&mut node.context(), &NodeStats::default(), &LoadTable::default());
        assert!(matches!(node.outputs()[..], [Output::Reply { .. }, Output::Reply { .. }]));
        assert_eq!(collector.next(), None);
    }

    #[test]
    fn a_server_that_misses_the_deadline_is_reported_as_late() {
        let (mut node, mut collector) = (Fixture::new(), StatsCollector::default());
        collector.collect(
            &mut node.context(),
            CommandId(1),
            Duration::from_secs(1),
            StatsDetail::Basic,
        );
        node.now = collector.next().unwrap();
        collector.drive(&mut node.context());
        let late =
            CommandReply::Stats { servers: vec![(NodeId(1), Err(StatsUnavailable::TooLate))] };
        assert!(matches!(node.outputs().pop(), Some(Output::Reply { reply, .. }) if reply == late));
    }
}
