//! Compares the copies of a shard. The leader appends a marker entry and collects each copy's hash
//! at that position.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::{Context, View};
use super::shards::Shards;
use crate::configuration::ShardRef;
use crate::engine::HashScope;
use crate::ids::{LinkId, LogId, NodeId};
use crate::protocol::Protocol;
use crate::shard::{CopyHash, Hashed, Mark, NoHash, Reply, RequestId, ShardError};
use crate::time::Time;
use crate::wire::Packet;

/// The maximum number of pending hash requests from peers.
const OWED_MAX: usize = 64;

#[derive(Debug)]
struct Running {
    id: RequestId,
    until: Time,
    waiting: BTreeMap<NodeId, Option<LinkId>>,
    told: BTreeMap<NodeId, Hashed>,
}

/// The result of a request, to be passed back to the SQL router.
pub(super) type Completion = (RequestId, Reply);

/// The comparisons that this node leads, and the hash requests from peers.
#[derive(Default, Debug)]
pub(super) struct Verifications {
    last: u64,
    running: BTreeMap<(LogId, Mark), Running>,
    owed: BTreeMap<(LogId, Mark), (LinkId, Time)>,
}

impl Verifications {
    pub(super) fn next(&self) -> Option<Time> {
        if self.running.is_empty() {
            return None;
        }
        self.running.values().map(|running| running.until).min()
    }

    /// Starts comparing the copies of a shard that this node leads. The request gets a reply by its
    /// deadline.
    pub(super) fn compare_copies(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        id: RequestId,
        log: LogId,
        until: Time,
    ) -> Result<(), ShardError> {
        let (now, me) = (cx.now, cx.id());
        let nodes: BTreeSet<NodeId> = match cx.document.and_then(|d| d.shard_of(log)) {
            Some(shard) => shard.shard.copies.keys().copied().collect(),
            None => BTreeSet::new(),
        };
        // Markers are named by term, so only that term's leader may create them.
        if !shards.all.get(&log).is_some_and(|held| held.log().is_settled_leader()) {
            return Err(ShardError::NotOwner { owner: None });
        }
        let under_way = self.running.keys().any(|(of, _)| *of == log);
        self.last += 1;
        let number = self.last;
        let shard = shards.touch(log).filter(|_| !under_way).ok_or(ShardError::Busy)?;
        let mark = Mark { term: shard.log().term(), number };
        // Append the marker first, so that no peer waits for one that failed. The entry is sent at
        // the end of this input, after the packets below, so peers already expect it when it
        // arrives.
        shard.put_mark(now, mark)?;
        let mut running = Running { id, until, waiting: BTreeMap::new(), told: BTreeMap::new() };
        let left = until.since(now);
        // Use a slightly shorter timeout on the copies, so that their responses arrive in time.
        let left = left.saturating_sub(left / 16);
        if nodes.contains(&me) {
            shard.expect_mark(now, mark, now + left);
            running.waiting.insert(me, None);
        }
        let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
        for node in nodes.into_iter().filter(|node| *node != me) {
            match cx.links.usable(node) {
                Some(link) => {
                    cx.send_packet(link, &Packet::Verify { log, mark, timeout_ms });
                    running.waiting.insert(node, Some(link));
                }
                None => {
                    running.told.insert(node, Err(NoHash::OutOfReach));
                }
            }
        }
        self.running.insert((log, mark), running);
        Ok(())
    }

    /// Handles the leader's request for the local copy's hash at a marker.
    pub(super) fn on_verify(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        (link, peer): (LinkId, NodeId),
        log: LogId,
        mark: Mark,
        timeout: Duration,
    ) {
        let now = cx.now;
        let is_server = cx.is_server(peer);
        let owed = self.owed.len();
        let held = shards.touch(log).filter(|_| is_server && owed < OWED_MAX);
        let Some(shard) = held else {
            cx.send_packet(link, &Packet::Verified { log, mark, hashed: Err(NoHash::NotNow) });
            return;
        };
        shard.expect_mark(now, mark, now + timeout);
        self.owed.insert((log, mark), (link, now + timeout * 2));
    }

    /// Delivers the local copy's hash at a marker, or the reason why there is none.
    pub(super) fn on_own_hash(
        &mut self,
        cx: &mut Context<'_>,
        log: LogId,
        mark: Mark,
        hashed: Hashed,
    ) -> Option<Completion> {
        if let Some((link, _)) = self.owed.remove(&(log, mark)) {
            if cx.links.all.contains_key(&link) {
                cx.send_packet(link, &Packet::Verified { log, mark, hashed });
            }
            return None;
        }
        self.on_hash(cx.id(), None, (log, mark), hashed)
    }

    /// Records a peer's hash at a marker.
    pub(super) fn on_verified(
        &mut self,
        (link, peer): (LinkId, NodeId),
        log: LogId,
        mark: Mark,
        hashed: Hashed,
    ) -> Option<Completion> {
        self.on_hash(peer, Some(link), (log, mark), hashed)
    }

    fn on_hash(
        &mut self,
        node: NodeId,
        over: Option<LinkId>,
        of: (LogId, Mark),
        hashed: Hashed,
    ) -> Option<Completion> {
        let running = self.running.get_mut(&of)?;
        if running.waiting.get(&node) == Some(&over) {
            running.waiting.remove(&node);
            running.told.insert(node, hashed);
        }
        if running.waiting.is_empty() { self.tell_comparison(of) } else { None }
    }

    /// Marks the servers that were queried over a closed link as unreachable.
    pub(super) fn verify_link_down(&mut self, link: LinkId) -> Vec<Completion> {
        self.owed.retain(|_, (of, _)| *of != link);
        let mut lost = Vec::new();
        for (of, running) in &self.running {
            let waiting = running.waiting.iter().filter(|(_, over)| **over == Some(link));
            lost.extend(waiting.map(|(node, over)| (*node, *over, *of)));
        }
        let fail = |(node, over, of)| self.on_hash(node, over, of, Err(NoHash::OutOfReach));
        lost.into_iter().filter_map(fail).collect()
    }

    /// Finishes comparisons that have timed out. After a loss of leadership the marker may be lost,
    /// so those requests are redirected to the next owner.
    pub(super) fn drive_verify(&mut self, cx: &View<'_>, shards: &Shards) -> Vec<Completion> {
        if self.running.is_empty() && self.owed.is_empty() {
            return Vec::new();
        }
        let now = cx.now;
        self.owed.retain(|_, (_, until)| now < *until);
        let running = self.running.iter();
        let late: Vec<(LogId, Mark)> =
            running.filter(|(_, running)| now >= running.until).map(|(of, _)| *of).collect();
        let mut done: Vec<_> = late.into_iter().filter_map(|of| self.tell_comparison(of)).collect();
        let leads = |(log, mark): &(LogId, Mark)| {
            let log = shards.all.get(log).map(|shard| shard.log());
            log.is_some_and(|raft| raft.is_leader() && raft.term() == mark.term)
        };
        let running = self.running.keys().copied();
        let lost: Vec<(LogId, Mark)> = running.filter(|of| !leads(of)).collect();
        for of in lost {
            let Some(Running { id, .. }) = self.running.remove(&of) else { continue };
            let me = cx.id();
            let leader = shards.all.get(&of.0).and_then(|shard| shard.log().leader());
            let owner = leader.filter(|leader| *leader != me);
            done.push((id, Reply::Failed(ShardError::NotOwner { owner })));
        }
        done
    }

    fn tell_comparison(&mut self, of: (LogId, Mark)) -> Option<Completion> {
        let Running { id, waiting, mut told, .. } = self.running.remove(&of)?;
        told.extend(waiting.into_keys().map(|node| (node, Err(NoHash::TooLate))));
        let copies = told.into_iter().map(|(node, hashed)| CopyHash { node, hashed }).collect();
        Some((id, Reply::Compared { copies }))
    }
}

/// The widest scope that every copy of `shard` supports, so that equal copies have equal hashes
/// during a rolling upgrade.
pub(super) fn hash_scope(shard: ShardRef<'_>) -> HashScope {
    let mut starts =
        shard.shard.copies.keys().filter_map(|node| shard.document.servers.get(node)?.start);
    if starts.all(|start| start.protocol >= Protocol::STORED_HASH) {
        HashScope::Full
    } else {
        HashScope::WithoutGenerated
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;

    #[test]
    fn a_comparison_completes_when_every_copy_has_answered_or_disconnected() {
        let (log, mark) = (LogId(1), Mark { term: Term(1), number: 1 });
        let waiting = BTreeMap::from([2, 3].map(|n| (NodeId(n.into()), Some(LinkId(n)))));
        let running = Running { id: RequestId(7), until: Time(1), waiting, told: BTreeMap::new() };
        let mut verify = Verifications::default();
        verify.running.insert((log, mark), running);

        let refusal = Err(NoHash::NotNow);
        assert_eq!(verify.on_verified((LinkId(2), NodeId(2)), log, mark, refusal), None);
        let copies = vec![
            CopyHash { node: NodeId(2), hashed: Err(NoHash::NotNow) },
            CopyHash { node: NodeId(3), hashed: Err(NoHash::OutOfReach) },
        ];
        assert_eq!(
            verify.verify_link_down(LinkId(3)),
            [(RequestId(7), Reply::Compared { copies })]
        );
    }
}
