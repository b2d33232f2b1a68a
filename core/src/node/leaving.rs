//! Stopping in good order.

use std::sync::Arc;

use super::context::view;
use super::links::Link;
use super::{CommandError, Node, Reply, State, StopReason};
use crate::configuration::{Configuration, Registration, Rejection, Server};
use crate::ids::{CommandId, ConfigVersion, LogId, NodeId};
use crate::protocol::Protocol;
use crate::raft::{Quorum, Raft};
use crate::time::Time;

/// A stop that is under way.
#[derive(Default, Debug)]
pub(super) struct Leaving {
    commands: Vec<CommandId>,
    deadline: Time,
    asked: bool,
    /// What the coordinator's answer comes to. The shards may still need this node.
    answered: Option<StopReason>,
    /// The version of the document that has the leave.
    left_in: ConfigVersion,
    /// Since when no other server has led any of the shards that need it.
    unled: Option<Time>,
}

/// Whether shards need the vote of a node that is to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    None,
    /// They do, and may soon do without.
    Awaited,
    /// They do, and nothing has come of waiting.
    InVain,
}

impl Leaving {
    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }
}

impl Node {
    pub(super) fn leave(&mut self, command: Option<CommandId>) {
        self.leaving.commands.extend(command);
        let in_cluster = matches!(self.state, State::Member | State::Returning);
        if self.state == State::Leaving {
            return;
        }
        self.leaving.deadline = self.now + self.config.timings.leave;
        self.set_state(State::Leaving);
        self.on_peer_leaving();
        let alone =
            self.document.as_ref().is_none_or(|d| d.servers.keys().all(|node| *node == self.id()));
        if !in_cluster || alone {
            // Nobody is asked. Logs of shards may need its vote all the same, if it was taken out before.
            self.leaving.answered = Some(StopReason::Left);
        }
    }

    /// Hands over, takes leave, and goes at the deadline at the latest.
    pub(super) fn drive_leave(&mut self) {
        if self.state != State::Leaving {
            return;
        }
        let now = self.now;
        if now >= self.leaving.deadline {
            self.finish_leaving(StopReason::LeftUnheard);
            return;
        }
        if let Some(reason) = self.leaving.answered.clone() {
            // Whoever took a shard over may have begun to leave as well, and have handed it back.
            if self.hand_over_shards() {
                return;
            }
            match self.shards_need_it() {
                Need::None => self.finish_leaving(reason),
                Need::Awaited => {}
                Need::InVain => self.finish_leaving(StopReason::LeftUnheard),
            }
            return;
        }
        let hopeless =
            self.reported.quorum_lost_for(self.now) >= self.config.timings.election_max * 3;
        if hopeless {
            self.finish_leaving(StopReason::LeftUnheard);
            return;
        }
        if !self.leaving.asked && self.hand_over_shards() {
            return;
        }
        let successor = self.successor();
        let Some(raft) = &mut self.raft else {
            self.finish_leaving(StopReason::Left);
            return;
        };
        if let Some(successor) = successor.filter(|_| raft.is_leader()) {
            // Whoever leads next sees this node off.
            if !raft.is_transferring() {
                let _ = raft.transfer(now, successor);
            }
            return;
        }
        if !self.leaving.asked {
            self.leaving.asked = true;
            self.begin_leave();
        }
    }

    /// A dynamic server that leads while others leave with it goes last. Were it to take itself out
    /// first, it would leave the cluster to servers that are about to stop.
    pub(super) fn sees_others_off(&self) -> bool {
        let (Some(raft), Some(document)) = (&self.raft, &self.document) else { return false };
        let mine = document.servers.get(&self.id()).map(|server| server.registration);
        let mut others = raft.membership().voters().into_iter().filter(|v| *v != self.id());
        raft.is_leader()
            && mine == Some(Registration::Dynamic)
            && others.any(|v| self.peer_is_leaving(v) && raft.is_active(self.now, v))
    }

    /// Who is to lead next: the voter that holds most of those that are there and stay. With none,
    /// a leader takes leave of itself.
    fn successor(&self) -> Option<NodeId> {
        let raft = self.raft.as_ref()?;
        raft.best_successor(self.now, |voter| !self.peer_is_leaving(voter))
    }

    /// The coordinator's answer to the leave.
    pub(super) fn on_left(&mut self, reply: &Reply) {
        // The last master has nobody to take leave of: the cluster rests with it.
        let last = CommandError::Refused(Rejection::LastMaster { name: view!(self).name() });
        let reason = match reply {
            Reply::Done { version } => {
                self.leaving.left_in = *version;
                StopReason::Left
            }
            Reply::Failed(error) if *error == last => StopReason::Left,
            _ => StopReason::LeftUnheard,
        };
        self.leaving.answered = Some(reason);
    }

    /// Whether all logs do without this node, which an operator has taken out of the configuration.
    pub(super) fn is_released(&mut self) -> bool {
        self.is_released_from(LogId::CONFIGURATION) && self.shards_need_it() != Need::Awaited
    }

    /// The logs that keep this node, which an operator has taken out.
    pub(super) fn needed_by(&self) -> Vec<LogId> {
        if !self.was_expelled() {
            return Vec::new();
        }
        let keeps = |log, raft: &Raft| {
            raft.membership().is_voter(self.id())
                && !view!(self).is_dropped(log)
                && !self.is_released_from(log)
        };
        self.logs().filter(|(log, raft)| keeps(*log, raft)).map(|(log, _)| log).collect()
    }

    pub(super) fn is_released_from(&self, log: LogId) -> bool {
        let peers = self.links.peers();
        peers.values().any(|(_, info)| {
            info.released.contains(&log) && self.joining.says_out(view!(self), info)
        })
    }

    /// Whether some shard needs the vote of this node, and may soon do without. One that no other server
    /// has led for as long as a stop may take is not waited for, unless it is just being fetched from here:
    /// it lacks others.
    fn shards_need_it(&mut self) -> Need {
        let me = self.id();
        if !self.shards.beginning.is_empty() || self.awaits_document() {
            self.leaving.unled = None;
            return Need::Awaited;
        }
        let logs = self.shards().map(|(log, shard)| (log, shard.log()));
        let needing = logs.filter(|(log, raft)| {
            !view!(self).is_dropped(*log)
                && (self.is_needed(*log, raft) || self.is_last_source(*log))
        });
        let followed = |log, raft: &Raft| {
            raft.leader().is_some_and(|leader| leader != me) || self.copies.exports.gives_copy(log)
        };
        let followed: Vec<bool> = needing.map(|(log, raft)| followed(log, raft)).collect();
        if followed.is_empty() || followed.contains(&true) {
            self.leaving.unled = None;
            return if followed.is_empty() { Need::None } else { Need::Awaited };
        }
        let since = *self.leaving.unled.get_or_insert(self.now);
        let lately = self.now.since(since) < self.config.timings.leave;
        if lately { Need::Awaited } else { Need::InVain }
    }

    /// Whether this node, though it is out, holds what nobody else does of a shard, and somebody is there who
    /// is to have it. The shard's log may do without its vote by then.
    fn is_last_source(&self, log: LogId) -> bool {
        let shard = self.present().and_then(|document| document.shard_of(log));
        let (Some(shard), Some(held)) =
            (shard.filter(|_| self.is_out()), self.shards.all.get(&log))
        else {
            return false;
        };
        let whole = held.is_open() && held.lack().is_none() && !held.awaits_copy();
        whole
            && shard.holders().all(|node| node == self.id())
            && shard.shard.copies.keys().any(|node| self.stays(*node))
    }

    /// Whether it is another server that is here and goes on.
    fn stays(&self, node: NodeId) -> bool {
        node != self.id() && self.links.usable(node).is_some() && !self.peer_is_leaving(node)
    }

    /// Whether it is out by a document that it is still to be told: that may name it as one of those who
    /// begin the log of a shard.
    fn awaits_document(&self) -> bool {
        let tells = |link: &Link| {
            let cluster = link.info.as_ref().and_then(|info| info.cluster);
            link.usable() && link.speaks(Protocol::DOCUMENT) && cluster == self.identity.cluster
        };
        self.is_out() && view!(self).is_server(self.id()) && self.links.all.values().any(tells)
    }

    /// Out of the configuration, it votes until the shard's log has committed that it does not: also where
    /// none of the servers that it is left to can be reached, or all of them stop as well, for one that is
    /// back lacks its vote. One that only goes away keeps its vote, and goes when those who stay can decide:
    /// the tie-breaker moves. It sees off whoever is out and still needed.
    fn is_needed(&self, log: LogId, raft: &Raft) -> bool {
        let (me, membership) = (self.id(), raft.membership());
        let stays = |node| self.stays(node);
        if raft.is_leader() && self.heir(raft).is_some() {
            return true; // It is being handed over.
        }
        if self.is_out() {
            let awaited = |node: NodeId| node != me && view!(self).is_server(node);
            // The log may not have come to those who have its shard by now.
            let shard = self.present().and_then(|document| document.shard_of(log));
            let heirs = shard.into_iter().flat_map(|shard| shard.shard.copies.keys().copied());
            let somebody = membership
                .members()
                .into_iter()
                .chain(heirs)
                .any(|node| stays(node) || awaited(node));
            return somebody && raft.may_vote() && !self.is_released_from(log);
        }
        let settled = !membership.is_joint() && raft.membership_index() <= raft.commit();
        let out =
            |node: &NodeId| !view!(self).is_server(*node) && self.links.usable(*node).is_some();
        let goes = |node: &NodeId| out(node) && self.peer_is_leaving(*node);
        if membership.voters().iter().any(out) || self.links.peers().keys().any(goes) {
            return true;
        }
        let voters = &membership.incoming.voters;
        let staying = voters.iter().filter(|voter| stays(**voter)).count();
        let could = staying > 0 && staying * 2 >= voters.len();
        could && voters.contains(&me) && !(settled && Quorum::of(membership).is_met(stays))
    }

    /// Whether the configuration goes on without this node: by its own document, by what others say or have
    /// said, or by the answer to its leave, after which it may hear neither.
    pub(super) fn is_out(&self) -> bool {
        let document = self.document.as_ref();
        let own = document.and_then(|document| Some((document, document.servers.get(&self.id())?)));
        let let_go = |(document, own): (&Arc<Configuration>, &Server)| {
            own.registration == Registration::Dynamic && document.version < self.leaving.left_in
        };
        let mut infos = self.links.all.values().filter_map(|link| link.info.as_ref());
        own.is_none_or(let_go)
            || self.joining.was_told_out(view!(self))
            || infos.any(|info| self.joining.says_out(view!(self), info))
    }

    pub(super) fn finish_leaving(&mut self, reason: StopReason) {
        let version = self.document.as_ref().map(|d| d.version).unwrap_or_default();
        for id in std::mem::take(&mut self.leaving.commands) {
            self.reply(id, Reply::Done { version });
        }
        self.stop(reason);
    }
}
