//! The sleeping shards that this node leads, and the heartbeats that it sends for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::ids::{LinkId, LogId, NodeId};
use crate::raft::{LEASE, SleepPoint};
use crate::time::Time;
use crate::wire::SleepMessage;

/// One peer's part in the sleeping shards.
#[derive(Default, Debug)]
struct Member {
    /// The shards in which it has the whole log, and sleeps too.
    covered: BTreeMap<LogId, SleepPoint>,
    /// The logs in which the peer was inactive. They wake when the peer answers.
    absent: BTreeSet<LogId>,
    /// The changes of `covered` that have not been sent.
    changes: BTreeMap<LogId, Option<SleepPoint>>,
    /// The link that has had every round since a complete one, and the round whose reply is next.
    sequence: Option<(LinkId, u64)>,
    /// The last round that it has answered in sequence.
    answered: u64,
    heard: Time,
    is_silent: bool,
    /// Whether that silence has outlasted every timeout.
    is_lost: bool,
}

/// The sleeping shards of a leader, by member.
#[derive(Default, Debug)]
pub(super) struct LedSleepers {
    /// The last round that has begun.
    round: u64,
    /// When the last rounds began, latest first, as far as an answer to them can give a lease.
    began: VecDeque<Time>,
    /// For each shard, the last round before its log's own current one began.
    since: BTreeMap<LogId, u64>,
    members: BTreeMap<NodeId, Member>,
}

impl LedSleepers {
    /// Adds a shard, with its other members and whether each is active.
    pub(super) fn insert(
        &mut self,
        log: LogId,
        point: SleepPoint,
        members: impl Iterator<Item = (NodeId, bool)>,
    ) {
        let previous = self.since.insert(log, self.round);
        assert!(previous.is_none(), "the shard is already asleep");
        for (node, is_active) in members {
            let member = self.members.entry(node).or_default();
            if is_active {
                member.covered.insert(log, point);
                member.changes.insert(log, Some(point));
            } else {
                member.absent.insert(log);
            }
        }
    }

    /// Removes a shard that wakes or is dropped, if it is there.
    pub(super) fn remove(&mut self, log: LogId) {
        if self.since.remove(&log).is_none() {
            return;
        }
        for member in self.members.values_mut() {
            member.absent.remove(&log);
            if member.covered.remove(&log).is_some() {
                member.changes.insert(log, None);
            }
        }
    }

    /// Begins a round. Returns its heartbeats for the members that have a link.
    pub(super) fn begin_round(
        &mut self,
        now: Time,
        link_to: impl Fn(NodeId) -> Option<LinkId>,
    ) -> Vec<(LinkId, SleepMessage)> {
        self.round += 1;
        self.began.retain(|began| now.since(*began) < LEASE);
        self.began.push_front(now);
        self.members.retain(|_, it| it.covered.len() + it.absent.len() + it.changes.len() > 0);
        let round = self.round;
        let heartbeat = |(node, member): (&NodeId, &mut Member)| {
            let (changes, link) = (std::mem::take(&mut member.changes), link_to(*node));
            member.sequence.take_if(|(known, _)| Some(*known) != link);
            let (link, is_complete) = (link?, member.sequence.is_none());
            member.sequence.get_or_insert((link, round));
            let changes = match is_complete {
                true => member.covered.iter().map(|(log, point)| (*log, Some(*point))).collect(),
                false => changes.into_iter().collect(),
            };
            Some((link, SleepMessage::Heartbeat { round, is_complete, changes }))
        };
        self.members.iter_mut().filter_map(heartbeat).collect()
    }

    /// Handles the answer to a heartbeat: a reply if `is_accepted`. Returns whether it counts. The
    /// shards that it refuses must then wake at once.
    pub(super) fn on_answer(
        &mut self,
        (link, peer): (LinkId, NodeId),
        round: u64,
        is_accepted: bool,
    ) -> bool {
        let Some(member) = self.members.get_mut(&peer) else { return false };
        let Some((_, next)) = member.sequence.filter(|it| it.0 == link && it.1 <= round) else {
            return false;
        };
        // A missing reply may have refused any shard.
        let is_in_sequence = is_accepted && round == next && round <= self.round;
        member.sequence = is_in_sequence.then_some((link, round + 1));
        if is_in_sequence {
            member.answered = round;
        }
        is_in_sequence
    }

    /// Records that `peer` has refused to sleep in a shard, which must wake at once.
    pub(super) fn uncover(&mut self, peer: NodeId, log: LogId) {
        if let Some(member) = self.members.get_mut(&peer)
            && member.covered.remove(&log).is_some()
        {
            member.changes.insert(log, None);
        }
    }

    /// The last round that `peer` has answered and when that began, if it is recent.
    pub(super) fn last_answer(&self, peer: NodeId) -> Option<(u64, Time)> {
        let round = self.members.get(&peer)?.answered;
        Some((round, *self.began.get(usize::try_from(self.round - round).ok()?)?))
    }

    /// For a sleeping shard: the last round that does not cover it, and the members that sleep with it.
    pub(super) fn coverage(&self, log: LogId) -> Option<(u64, Vec<NodeId>)> {
        let since = *self.since.get(&log)?;
        let sleepers = self.members.iter().filter(|(_, it)| it.covered.contains_key(&log));
        Some((since, sleepers.map(|(node, _)| *node).collect()))
    }

    /// The members that have recently answered for a sleeping shard, and when that round began.
    pub(super) fn answers(&self, log: LogId) -> impl Iterator<Item = (NodeId, Time)> {
        let (since, sleepers) = self.coverage(log).unwrap_or_default();
        sleepers.into_iter().filter_map(move |member| {
            let (round, began) = self.last_answer(member)?;
            (round > since).then_some((member, began))
        })
    }

    /// Records that `peer` has responded `at` a time. If it was silent, returns its shards.
    pub(super) fn hear(&mut self, peer: NodeId, at: Time) -> Vec<LogId> {
        let Some(member) = self.members.get_mut(&peer).filter(|it| at >= it.heard) else {
            return Vec::new();
        };
        member.heard = at;
        match std::mem::take(&mut member.is_silent) {
            true => member.covered.keys().copied().collect(),
            false => Vec::new(),
        }
    }

    /// When `peer` last responded.
    pub(super) fn heard(&self, peer: NodeId) -> Time {
        self.members.get(&peer).map_or(Time::ZERO, |member| member.heard)
    }

    /// Keeps a pause of this process from counting as silence of the members.
    pub(super) fn discount_pause(&mut self, now: Time) {
        self.members.values_mut().filter(|it| !it.is_silent).for_each(|it| it.heard = now);
    }

    /// The members that have just been silent for longer than `timeout` or `longest`, each with one
    /// of its shards.
    pub(super) fn take_silent(
        &mut self,
        now: Time,
        timeout: impl Fn(NodeId) -> Duration,
        longest: Duration,
    ) -> Vec<(NodeId, LogId)> {
        let mut found = Vec::new();
        for (node, member) in &mut self.members {
            let silence = now.since(member.heard);
            let was_lost = std::mem::replace(&mut member.is_lost, silence > longest);
            if silence > timeout(*node) && !std::mem::replace(&mut member.is_silent, true)
                || member.is_lost && !was_lost
            {
                found.extend(member.covered.keys().map(|log| (*node, *log)));
            }
        }
        found
    }

    /// Takes the shards that fell asleep without `peer`.
    pub(super) fn take_absent(&mut self, peer: NodeId) -> BTreeSet<LogId> {
        self.members.get_mut(&peer).map(|it| std::mem::take(&mut it.absent)).unwrap_or_default()
    }

    /// Makes a restarted `peer` absent from all its shards, and returns them.
    pub(super) fn on_restarted(&mut self, peer: NodeId) -> Vec<LogId> {
        let Some(member) = self.members.get_mut(&peer) else { return Vec::new() };
        member.absent.extend(std::mem::take(&mut member.covered).into_keys());
        member.sequence = None;
        member.absent.iter().copied().collect()
    }

    /// If the shard is asleep, calls `advance` as for
    /// [`Raft::advance_shared_round`](crate::raft::Raft::advance_shared_round).
    pub(super) fn advance_round(
        &mut self,
        log: LogId,
        advance: impl FnOnce(&dyn Fn(NodeId) -> bool) -> bool,
    ) {
        let Some(since) = self.since.get_mut(&log) else { return };
        let has_answered =
            |member: &Member| member.answered > *since && member.covered.contains_key(&log);
        if advance(&|node| self.members.get(&node).is_some_and(has_answered)) {
            *since = self.round;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Index, Term};

    const PEER: (LinkId, NodeId) = (LinkId(1), NodeId(2));
    const POINT: SleepPoint = SleepPoint { term: Term(1), index: Index(1) };

    fn with_sleeper() -> LedSleepers {
        let mut led = LedSleepers::default();
        led.insert(LogId(1), POINT, [(PEER.1, true)].into_iter());
        led
    }

    /// Begins a round. Returns whether its heartbeat is complete, and the number of its changes.
    fn send(led: &mut LedSleepers) -> (bool, usize) {
        match &led.begin_round(Time::ZERO, |_| Some(PEER.0))[..] {
            [(_, SleepMessage::Heartbeat { is_complete, changes, .. })] => {
                (*is_complete, changes.len())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Whether the peer has answered the shard's current round, in which case the next one begins.
    fn confirms(led: &mut LedSleepers, log: u64) -> bool {
        let mut has_answered = false;
        led.advance_round(LogId(log), |answered| {
            has_answered = answered(PEER.1);
            has_answered
        });
        has_answered
    }

    #[test]
    fn reply_after_a_lost_one_confirms_nothing() {
        let led = &mut with_sleeper();
        assert_eq!([send(led), send(led)], [(true, 1), (false, 0)]);
        assert!(!led.on_answer(PEER, 2, true));
        assert!(!confirms(led, 1));
        assert_eq!(send(led), (true, 1));
        assert!(led.on_answer(PEER, 3, true));
        assert!(confirms(led, 1));
        assert!(!confirms(led, 1), "the next round needs a later heartbeat");
    }

    #[test]
    fn round_from_before_a_shard_fell_asleep_does_not_count_for_it() {
        let led = &mut with_sleeper();
        send(led);
        led.insert(LogId(2), POINT, [(PEER.1, true)].into_iter());
        send(led);
        assert!(led.on_answer(PEER, 1, true));
        assert!(!confirms(led, 2));
        assert!(led.on_answer(PEER, 2, true));
        assert!(confirms(led, 2));
    }
}
