//! The sleeping shards in which this node follows, and the heartbeats that it receives for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::{LinkId, LogId, NodeId};
use crate::raft::SleepPoint;
use crate::time::Time;

/// The new state of shards: asleep at a point, or with `None` awake.
pub(super) type Changes = BTreeMap<LogId, Option<SleepPoint>>;

/// A peer that sends shared heartbeats.
#[derive(Debug)]
struct Leader {
    /// The link and the round of the last one.
    last: (LinkId, u64),
    /// When that arrived. `None` once it has been silent for too long.
    heard: Option<Time>,
    /// The shards that the next reply refuses.
    refused: BTreeSet<LogId>,
}

/// The sleeping shards of a follower, with their leaders.
#[derive(Default, Debug)]
pub(super) struct FollowedSleepers {
    shards: BTreeMap<LogId, (NodeId, SleepPoint)>,
    leaders: BTreeMap<NodeId, Leader>,
}

impl FollowedSleepers {
    /// Handles a heartbeat. Unless it is out of sequence, returns the shards whose replicas must learn
    /// of a change. Each that falls asleep must be passed to [`Self::accept`] or [`Self::refuse`].
    pub(super) fn on_heartbeat(
        &mut self,
        now: Time,
        (link, peer): (LinkId, NodeId),
        (round, is_complete): (u64, bool),
        changes: Vec<(LogId, Option<SleepPoint>)>,
    ) -> Option<Changes> {
        let known = if is_complete { None } else { self.leaders.get(&peer) };
        let is_next = |it: &Leader| it.last.0 == link && it.last.1.checked_add(1) == Some(round);
        let mut all: Changes = match known {
            None if is_complete => self.shards_of(peer).map(|(log, _)| (log, None)).collect(),
            Some(leader) if is_next(leader) && leader.heard.is_some() => Changes::new(),
            // A leader that returns in time needs no election.
            Some(leader) if is_next(leader) => {
                self.shards_of(peer).map(|(log, point)| (log, Some(point))).collect()
            }
            _ => return None,
        };
        all.extend(changes);
        let mut refused = match self.leaders.remove(&peer) {
            Some(before) if !is_complete => before.refused,
            _ => Default::default(),
        };
        all.retain(|log, point| {
            refused.remove(log);
            let was_followed = self.shards.get(log).is_some_and(|(leader, _)| *leader == peer);
            if was_followed {
                self.shards.remove(log);
            }
            was_followed || point.is_some()
        });
        self.leaders.insert(peer, Leader { last: (link, round), heard: Some(now), refused });
        Some(all)
    }

    /// Records that the replica of `log` follows `leader`.
    pub(super) fn accept(&mut self, log: LogId, leader: NodeId, point: SleepPoint) {
        self.retract(log);
        self.shards.insert(log, (leader, point));
    }

    /// Records that the replica of `log` does not follow `leader`.
    pub(super) fn refuse(&mut self, log: LogId, leader: NodeId) {
        if let Some(leader) = self.leaders.get_mut(&leader) {
            leader.refused.insert(log);
        }
    }

    /// Stops answering for `log`, if this node has done so.
    pub(super) fn retract(&mut self, log: LogId) {
        if let Some((leader, _)) = self.shards.remove(&log) {
            self.refuse(log, leader);
        }
    }

    /// Takes the shards that the reply to `leader` must refuse.
    pub(super) fn take_refused(&mut self, leader: NodeId) -> Vec<LogId> {
        let refused = self.leaders.get_mut(&leader).map(|it| std::mem::take(&mut it.refused));
        refused.into_iter().flatten().collect()
    }

    /// When the next leader will have been silent for `timeout`.
    pub(super) fn next(&self, timeout: impl Fn(NodeId) -> Duration) -> Option<Time> {
        self.leaders.iter().filter_map(|(node, it)| Some(it.heard? + timeout(*node))).min()
    }

    /// The shards whose leader has just been silent for `timeout`, each with the time at which that was
    /// last heard.
    pub(super) fn take_silent(
        &mut self,
        now: Time,
        timeout: impl Fn(NodeId) -> Duration,
    ) -> Vec<(LogId, Time)> {
        let mut found = Vec::new();
        for (node, leader) in &mut self.leaders {
            let Some(heard) = leader.heard.take_if(|heard| now >= *heard + timeout(*node)) else {
                continue;
            };
            let shards = self.shards.iter().filter(|(_, (leader, _))| leader == node);
            found.extend(shards.map(|(log, _)| (*log, heard)));
        }
        found
    }

    /// Keeps a pause of this process from counting as silence of the leaders.
    pub(super) fn discount_pause(&mut self, now: Time) {
        self.leaders.values_mut().for_each(|leader| leader.heard = leader.heard.and(Some(now)));
    }

    /// Forgets a `peer` that has no link any more. Returns the shards that it led.
    pub(super) fn on_lost(&mut self, peer: NodeId) -> Vec<LogId> {
        self.leaders.remove(&peer);
        self.shards.extract_if(.., |_, (leader, _)| *leader == peer).map(|(log, _)| log).collect()
    }

    fn shards_of(&self, peer: NodeId) -> impl Iterator<Item = (LogId, SleepPoint)> {
        let led = self.shards.iter().filter(move |(_, (leader, _))| *leader == peer);
        led.map(|(log, (_, point))| (*log, *point))
    }
}
