//! Compares the copies of a shard. The leader appends a marker entry and collects each copy's hash
//! at that position.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{LinkId, LogId, NodeId};
use crate::node::context::Context;
use crate::shard::{
    CopyHash, HashResult, HashUnavailable, Reply, RequestId, ShardError, VerifyMark,
};
use crate::time::Time;
use crate::wire::Packet;

/// The maximum number of pending hash requests from peers.
const PEER_REQUESTS_MAX: usize = 64;

#[derive(Debug)]
struct ActiveComparison {
    id: RequestId,
    deadline: Time,
    waiting: BTreeMap<NodeId, Option<LinkId>>,
    responses: BTreeMap<NodeId, HashResult>,
}

/// The result of a request, to be passed back to the SQL router.
pub(crate) type Completion = (RequestId, Reply);

/// The comparisons that this node leads, and the hash requests from peers.
#[derive(Default, Debug)]
pub(crate) struct Verifications {
    last_mark: u64,
    running: BTreeMap<(LogId, VerifyMark), ActiveComparison>,
    peer_requests: BTreeMap<(LogId, VerifyMark), (LinkId, Time)>,
}

impl Verifications {
    pub(crate) fn next(&self) -> Option<Time> {
        self.running.values().map(|running| running.deadline).min()
    }

    /// Starts comparing the copies of a shard that this node leads. The request gets a reply by its
    /// deadline.
    pub(crate) fn compare_copies(
        &mut self,
        cx: &mut Context,
        id: RequestId,
        log: LogId,
        deadline: Time,
    ) -> Result<(), ShardError> {
        let (now, me) = (cx.now, cx.id());
        let nodes = cx.placed_on(log);
        // Markers are named by term, so only that term's leader may create them.
        if !cx.shards.all.get(&log).is_some_and(|local| local.log().is_established_leader()) {
            return Err(ShardError::NotOwner { owner: None });
        }
        let in_progress = self.running.keys().any(|(key, _)| *key == log);
        self.last_mark += 1;
        let number = self.last_mark;
        let shard = cx.shards.touch(log).filter(|_| !in_progress).ok_or(ShardError::Busy)?;
        let mark = VerifyMark { term: shard.log().term(), number };
        // Append the marker first, so that no peer waits for one that failed. The entry is sent at
        // the end of this input, after the packets below, so peers already expect it when it
        // arrives.
        shard.propose_mark(now, mark)?;
        let mut running =
            ActiveComparison { id, deadline, waiting: BTreeMap::new(), responses: BTreeMap::new() };
        let remaining = deadline.since(now);
        // Use a slightly shorter timeout on the copies, so that their responses arrive in time.
        let remaining = remaining.saturating_sub(remaining / 16);
        if nodes.contains(&me) {
            shard.expect_mark(now, mark, now + remaining);
            running.waiting.insert(me, None);
        }
        let timeout_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
        for node in nodes.into_iter().filter(|node| *node != me) {
            match cx.links.usable(node) {
                Some(link) => {
                    cx.send_packet(link, &Packet::Verify { log, mark, timeout_ms });
                    running.waiting.insert(node, Some(link));
                }
                None => {
                    running.responses.insert(node, Err(HashUnavailable::Unreachable));
                }
            }
        }
        self.running.insert((log, mark), running);
        Ok(())
    }

    /// Handles the leader's request for the local copy's hash at a marker.
    pub(crate) fn on_verify(
        &mut self,
        cx: &mut Context,
        (link, peer): (LinkId, NodeId),
        log: LogId,
        mark: VerifyMark,
        timeout: Duration,
    ) {
        let now = cx.now;
        let is_server = cx.is_server(peer);
        let peer_requests = self.peer_requests.len();
        let local = cx.shards.touch(log).filter(|_| is_server && peer_requests < PEER_REQUESTS_MAX);
        let Some(shard) = local else {
            let hashed = Err(HashUnavailable::Busy);
            return cx.send_packet(link, &Packet::Verified { log, mark, hashed });
        };
        shard.expect_mark(now, mark, now + timeout);
        self.peer_requests.insert((log, mark), (link, now + timeout * 2));
    }

    /// Delivers the local copy's hash at a marker, or the reason why there is none.
    pub(crate) fn on_local_hash(
        &mut self,
        cx: &mut Context,
        log: LogId,
        mark: VerifyMark,
        hashed: HashResult,
    ) -> Option<Completion> {
        if let Some((link, _)) = self.peer_requests.remove(&(log, mark)) {
            if cx.links.all.contains_key(&link) {
                cx.send_packet(link, &Packet::Verified { log, mark, hashed });
            }
            return None;
        }
        self.on_hash(cx.id(), None, (log, mark), hashed)
    }

    /// Records the hash of `node`'s copy at a marker. `via` is the link that it arrived on.
    pub(crate) fn on_hash(
        &mut self,
        node: NodeId,
        via: Option<LinkId>,
        key: (LogId, VerifyMark),
        hashed: HashResult,
    ) -> Option<Completion> {
        let running = self.running.get_mut(&key)?;
        if running.waiting.get(&node) == Some(&via) {
            running.waiting.remove(&node);
            running.responses.insert(node, hashed);
        }
        if running.waiting.is_empty() { self.finish_comparison(key) } else { None }
    }

    /// Marks the servers that were queried over a closed link as unreachable.
    pub(crate) fn link_down(&mut self, link: LinkId) -> Vec<Completion> {
        self.peer_requests.retain(|_, (key, _)| *key != link);
        let mut lost = Vec::new();
        for (key, running) in &self.running {
            let waiting = running.waiting.iter().filter(|(_, via)| **via == Some(link));
            lost.extend(waiting.map(|(node, via)| (*node, *via, *key)));
        }
        let fail =
            |(node, via, key)| self.on_hash(node, via, key, Err(HashUnavailable::Unreachable));
        lost.into_iter().filter_map(fail).collect()
    }

    /// Finishes comparisons that have timed out. After a loss of leadership the marker may be lost,
    /// so those requests are redirected to the next owner.
    pub(crate) fn drive(&mut self, cx: &Context) -> Vec<Completion> {
        self.peer_requests.retain(|_, (_, deadline)| cx.now < *deadline);
        let running = self.running.iter();
        let late: Vec<(LogId, VerifyMark)> = running
            .filter(|(_, running)| cx.now >= running.deadline)
            .map(|(key, _)| *key)
            .collect();
        let mut done: Vec<_> =
            late.into_iter().filter_map(|key| self.finish_comparison(key)).collect();
        let leads = |(log, mark): &(LogId, VerifyMark)| {
            let log = cx.shards.all.get(log).map(|shard| shard.log());
            log.is_some_and(|raft| raft.is_leader() && raft.term() == mark.term)
        };
        for ((log, _), ActiveComparison { id, .. }) in
            self.running.extract_if(.., |key, _| !leads(key))
        {
            let owner = cx.shards.leader(log).filter(|leader| *leader != cx.id());
            done.push((id, Reply::Failed(ShardError::NotOwner { owner })));
        }
        done
    }

    fn finish_comparison(&mut self, key: (LogId, VerifyMark)) -> Option<Completion> {
        let ActiveComparison { id, waiting, mut responses, .. } = self.running.remove(&key)?;
        responses.extend(waiting.into_keys().map(|node| (node, Err(HashUnavailable::TimedOut))));
        let copies =
            responses.into_iter().map(|(node, hashed)| CopyHash { node, hashed }).collect();
        Some((id, Reply::Compared { copies }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;

    #[test]
    fn a_comparison_completes_when_every_copy_has_answered_or_disconnected() {
        let (log, mark) = (LogId(1), VerifyMark { term: Term(1), number: 1 });
        let waiting = BTreeMap::from([2, 3].map(|n| (NodeId(n.into()), Some(LinkId(n)))));
        let running = ActiveComparison {
            id: RequestId(7),
            deadline: Time(1),
            waiting,
            responses: BTreeMap::new(),
        };
        let mut verify = Verifications::default();
        verify.running.insert((log, mark), running);

        let refusal = Err(HashUnavailable::Busy);
        assert_eq!(verify.on_hash(NodeId(2), Some(LinkId(2)), (log, mark), refusal), None);
        let copies = vec![
            CopyHash { node: NodeId(2), hashed: Err(HashUnavailable::Busy) },
            CopyHash { node: NodeId(3), hashed: Err(HashUnavailable::Unreachable) },
        ];
        assert_eq!(verify.link_down(LinkId(3)), [(RequestId(7), Reply::Compared { copies })]);
    }
}
