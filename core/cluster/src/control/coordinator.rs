//! The coordinator's tasks: recording servers as away or online, removing failed dynamic servers,
//! and reconciling the configuration log's membership with the cluster configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::placing::PlacementScheduler;
use super::requests::Requests;
use crate::configuration::{
    AutoRemove, ConfigCommand, Configuration, PeerHealth, Registration, RemoveReason, Server,
    ServerStatus, ShardRef, announce_first, plan, plan_shard,
};
use crate::health::Health;
use crate::ids::{ConfigVersion, Index, NodeId, Term};
use crate::marks::sometimes;
use crate::peers::failure_detector::FailureDetector;
use crate::raft::{MembershipChange, Raft};
use crate::schedule::Schedule;
use crate::time::Time;
use crate::wire::Hello;
use crate::{Context, Event, Fitness, Replicas, State, View};

/// Volatile state of the coordinator role.
#[derive(Default, Debug)]
pub(crate) struct CoordinatorState {
    /// The term and time at which this node became a leader with a committed entry of its own term.
    leader_since: Option<(Term, Time)>,
    /// The leader and term last reported in an [`Event::Coordinator`].
    last_reported: Option<(Option<NodeId>, Term)>,
    /// The unapplied proposal about each server.
    proposed: BTreeMap<NodeId, Index>,
    /// When this coordinator first considered each server unreachable.
    away_since: BTreeMap<NodeId, Time>,
    /// Renames that servers requested in their hello and that were rejected.
    rejected_renames: BTreeSet<(NodeId, String)>,
    next: Time,
    /// The earliest time at which an impaired coordinator tries again to transfer its role.
    next_transfer: Time,
    /// The commit index, membership index and configuration version at the last run.
    last_inputs: (Index, Index, ConfigVersion),
    placing: PlacementScheduler,
}

impl CoordinatorState {
    pub(crate) fn next(&self) -> Option<Time> {
        self.leader_since.map(|_| self.next)
    }

    pub(crate) fn placing(&self) -> &PlacementScheduler {
        &self.placing
    }

    pub(crate) fn schedule_now(&mut self) {
        self.next = Time::ZERO;
    }

    /// Excludes a pause of this process from both its time as leader and the absence of other
    /// servers.
    pub(crate) fn discount_pause(&mut self, now: Time, pause: Duration) {
        let since = self.leader_since.iter_mut().map(|(_, since)| since);
        for at in since.chain(self.away_since.values_mut()) {
            *at = (*at + pause).min(now);
        }
    }

    /// Starts a run of the coordinator's tasks, if this node is the coordinator and one is due.
    pub(super) fn begin_run(&mut self, cx: &View, schedule: &Schedule) -> bool {
        let Some(inputs) = coordinator_inputs(cx).filter(|_| cx.is_coordinator()) else {
            return false;
        };
        let changed = std::mem::replace(&mut self.last_inputs, inputs) != inputs;
        if !changed && !schedule.is_due(self.next) {
            return false;
        }
        self.next = cx.now + cx.options.timings.heartbeat;
        let applied = cx.raft.map(|raft| raft.applied()).unwrap_or_default();
        self.proposed.retain(|_, index| *index > applied);
        true
    }

    /// Records the entry proposed as a result of [`Self::reconcile_server`].
    pub(super) fn on_proposed(&mut self, node: NodeId, index: Index) {
        let previous = self.proposed.insert(node, index);
        assert!(previous.is_none(), "two proposals about one server are in flight");
    }

    /// Proposes a configuration change if a server failed, returned, moved or was renamed.
    pub(super) fn reconcile_server(
        &mut self,
        cx: &View,
        detector: &FailureDetector,
        requests: &Requests,
        (node, server): (NodeId, &Server),
    ) -> Option<ConfigCommand> {
        if self.proposed.contains_key(&node) {
            return None;
        }
        if node == cx.id() {
            let local_hello = (cx.state != State::Leaving).then(|| cx.hello())?;
            return self.update_server_entry(cx, node, server, &local_hello);
        }
        let config = cx.cluster_config?;
        let (now, limit) = (cx.now, cx.options.timings.max_no_heartbeat);
        let (_, since) = self.leader_since?;
        let voters = cx.raft.map(|r| r.membership().voters()).unwrap_or_default();
        let last_heard = |node| detector.last_heard_by(node, &voters);
        let heard = last_heard(node);
        let silent = now.since(heard.unwrap_or(Time::ZERO).max(since)) > limit;
        if !silent {
            self.away_since.remove(&node);
            let hello = cx.links.hello(node).filter(|_| !requests.is_shutting_down(cx, node))?;
            let active = cx.raft?.is_active(now, node);
            return active.then(|| self.update_server_entry(cx, node, server, hello))?;
        }
        let away_at = *self.away_since.entry(node).or_insert(now);
        let remove = ConfigCommand::Remove { node, reason: RemoveReason::Unreachable };
        let online = server.status == ServerStatus::Online;
        let due = match (server.registration, config.defaults.auto_remove) {
            (Registration::Dynamic, AutoRemove::Immediately) => true,
            (Registration::Dynamic, AutoRemove::AfterMs(ms)) => {
                now.since(away_at).as_millis() >= u128::from(ms) && !online
            }
            _ => false,
        };
        // Servers that fail together are recorded as away one after the other.
        let is_up = |other: NodeId| {
            other == cx.id() || last_heard(other).is_some_and(|at| now.since(at) <= limit / 2)
        };
        let is_missed = due && detector.is_missed(cx, node);
        sometimes!(is_missed, RemovalDeferred);
        match due && !is_missed && config.is_auto_removable(node, is_up) {
            true => Some(remove),
            false => online.then_some(mark_away(node)),
        }
    }

    /// Proposes to move copies, or to remove a server that has none left and is leaving.
    pub(super) fn reconcile_placement(
        &mut self,
        cx: &View,
        replicas: &dyn Replicas,
    ) -> Option<ConfigCommand> {
        let away = self.away_since.iter().filter(|(node, _)| cx.is_server(**node));
        let lost =
            away.filter(|(_, since)| cx.now.since(**since) >= cx.options.timings.replace_after);
        self.placing.next_command(cx, replicas, lost.map(|(node, _)| *node).collect())
    }

    /// Proposes the verdict on a server's health, if that has changed.
    pub(super) fn reconcile_health(
        &self,
        cx: &View,
        health: &Health,
        (node, server): (NodeId, &Server),
    ) -> Option<ConfigCommand> {
        let is_open = server.status == ServerStatus::Online && !self.proposed.contains_key(&node);
        let impairment =
            is_open.then(|| health.verdict(cx, node)).filter(|it| *it != server.impairment)?;
        sometimes!(impairment.is_some(), ServerImpaired);
        Some(ConfigCommand::SetImpairment { node, impairment })
    }

    /// If this coordinator is impaired: a healthier voter to hand its role to.
    pub(super) fn choose_successor(
        &mut self,
        cx: &View,
        health: &Health,
        requests: &Requests,
    ) -> Option<NodeId> {
        if health.verdict(cx, cx.id()).is_none() || cx.now < self.next_transfer {
            return None;
        }
        // Committing the verdict may need this server's own disk.
        let own = cx.impairment(cx.id()).map_or(Fitness::Slow, |_| health.fitness(cx, cx.id()));
        let raft = cx.raft?;
        let best_with = |fitness: Fitness| {
            raft.best_successor(cx.now, |node| {
                health.fitness(cx, node) == fitness && !requests.is_shutting_down(cx, node)
            })
        };
        let mut better =
            [Fitness::Healthy, Fitness::OnProbation].into_iter().filter(|it| *it < own);
        let successor = better.find_map(best_with)?;
        sometimes!(CoordinatorImpaired);
        // Nothing can be proposed during a transfer, so leave time between two.
        self.next_transfer = cx.now + cx.options.timings.election_max * 2;
        Some(successor)
    }

    /// Updates the entry of a connected server whose recorded status, name, address or zone is outdated.
    fn update_server_entry(
        &mut self,
        cx: &View,
        node: NodeId,
        server: &Server,
        hello: &Hello,
    ) -> Option<ConfigCommand> {
        let (name, addresses, incarnation) =
            (&hello.name, hello.addresses, Some(hello.incarnation));
        if server.name != *name && !self.rejected_renames.contains(&(node, name.clone())) {
            let join = join_command(node, hello);
            let mut trial = cx.cluster_config.map(Arc::as_ref).cloned();
            if crate::configuration::apply(&mut trial, &join, cx.host_rules).is_ok() {
                return Some(join);
            }
            // The new name is taken, so the server keeps its old one.
            self.rejected_renames.insert((node, name.clone()));
        }
        let is_new_incarnation =
            server.incarnation.is_none_or(|old| hello.incarnation.number > old.number);
        let outdated = server.status == ServerStatus::Away
            || server.addresses != addresses
            || is_new_incarnation;
        let (status, addresses) = (ServerStatus::Online, Some(addresses));
        match outdated {
            true => Some(ConfigCommand::SetStatus { node, status, addresses, incarnation }),
            false if server.zone == hello.zone => None,
            false => Some(ConfigCommand::SetZone { node, zone: hello.zone.clone() }),
        }
    }

    /// Reports a change of coordinator, and resets the state when this node gains or loses
    /// leadership.
    pub(crate) fn track_leadership(&mut self, cx: &mut Context, requests: &mut Requests) {
        let Some(raft) = cx.raft else { return };
        let (leader, term, established) =
            (raft.leader(), raft.term(), raft.is_established_leader());
        if self.last_reported != Some((leader, term)) {
            let still_unknown =
                leader.is_none() && self.last_reported.is_none_or(|t| t.0.is_none());
            self.last_reported = Some((leader, term));
            if !still_unknown {
                cx.emit(Event::Coordinator { node: leader, term });
            }
            requests.retry(cx.now);
        }
        let was_leader = self.leader_since.is_some_and(|(since, _)| since == term) && established;
        if established && !was_leader {
            requests.abort_waiters(cx);
            self.leader_since = Some((term, cx.now));
            self.next = cx.now;
            self.proposed.clear();
            self.away_since.clear();
            self.rejected_renames.clear();
        } else if !established && self.leader_since.is_some() {
            self.leader_since = None;
            self.placing = PlacementScheduler::default();
            requests.abort_waiters(cx);
        }
    }

    /// Whether the inputs of the coordinator's tasks changed since their last run, possibly as a
    /// result of that run.
    pub(crate) fn inputs_changed(&self, cx: &View) -> bool {
        cx.is_coordinator() && coordinator_inputs(cx) != Some(self.last_inputs)
    }
}

/// Whether the configuration log's membership is committed and needs no further change.
pub(crate) fn is_membership_settled(cx: &View, requests: &Requests) -> bool {
    cx.raft.is_some_and(membership_is_committed) && planned_change(cx, requests).is_none()
}

pub(super) fn planned_change(cx: &View, requests: &Requests) -> Option<MembershipChange> {
    let (raft, config) = (cx.raft?, cx.cluster_config?);
    let is_available = |node: NodeId| is_available_member(cx, requests, raft, config, node);
    let caught_up = |node: NodeId| raft.is_caught_up(cx.now, node);
    let health =
        PeerHealth { reachable: &is_available, caught_up: &caught_up, keeps_former_voters: false };
    next_entry(plan(config, raft.membership(), &health), raft, &health)
}

/// The next membership change for a shard that this node leads.
pub(crate) fn planned_shard_change(
    cx: &View,
    requests: &Requests,
    shard: ShardRef<'_>,
    raft: &Raft,
    keeps_former_voters: bool,
) -> Option<MembershipChange> {
    let is_available = |node: NodeId| is_available_member(cx, requests, raft, shard.config, node);
    let caught_up = |node: NodeId| raft.is_caught_up(cx.now, node);
    let health =
        PeerHealth { reachable: &is_available, caught_up: &caught_up, keeps_former_voters };
    next_entry(plan_shard(shard, raft.membership(), &health), raft, &health)
}

fn next_entry(
    planned: Option<MembershipChange>,
    raft: &Raft,
    health: &PeerHealth<'_>,
) -> Option<MembershipChange> {
    let has_stored =
        |node| node == raft.node() || raft.matched(node) >= Some(raft.membership_index());
    announce_first(planned, raft.membership(), health, has_stored)
}

/// Whether membership planning may rely on `node`: it is connected, responds, is not recorded as
/// away, and is not shutting down.
fn is_available_member(
    cx: &View,
    requests: &Requests,
    raft: &Raft,
    config: &Configuration,
    node: NodeId,
) -> bool {
    let listed = config.servers.get(&node);
    // A server counts as active for a while after it has stopped. Only the tie-breaker gets that
    // time to reconnect, so that a reset connection does not move its role.
    let is_tie_breaker = raft.membership().incoming.tie_breaker == Some(node);
    node == cx.id()
        || raft.is_active(cx.now, node)
            && (is_tie_breaker || cx.links.usable(node).is_some())
            && listed.is_none_or(|s| s.status == ServerStatus::Online)
            && !requests.is_shutting_down(cx, node)
}

/// Whether the log's membership is committed, and no change is announced or under way.
pub fn membership_is_committed(raft: &Raft) -> bool {
    let membership = raft.membership();
    !membership.is_joint()
        && membership.announced.is_none()
        && raft.membership_index() <= raft.commit()
}

/// The command that records `node` as away.
pub(crate) fn mark_away(node: NodeId) -> ConfigCommand {
    let status = ServerStatus::Away;
    ConfigCommand::SetStatus { node, status, addresses: None, incarnation: None }
}

/// The command that lists `node` under the name and addresses in its hello.
pub(crate) fn join_command(node: NodeId, hello: &Hello) -> ConfigCommand {
    let (name, addresses, incarnation) =
        (hello.name.clone(), hello.addresses, Some(hello.incarnation));
    let (dissolved_from, importer_id) = (Vec::new(), None);
    ConfigCommand::Join { node, name, addresses, incarnation, dissolved_from, importer_id }
}

fn coordinator_inputs(cx: &View) -> Option<(Index, Index, ConfigVersion)> {
    let (raft, config) = cx.raft.zip(cx.cluster_config)?;
    Some((raft.commit(), raft.membership_index(), config.version))
}
