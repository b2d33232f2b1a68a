//! The coordinator's tasks: recording servers as away or online, removing failed dynamic servers,
//! and reconciling the configuration log's membership with the cluster configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::config_log::dry_run;
use super::requests::Requests;
use crate::configuration::{
    AutoRemove, ConfigCommand, Configuration, PeerHealth, Registration, RemoveReason, Server,
    ServerStatus, plan,
};
use crate::ids::{ConfigVersion, Index, NodeId, Term};
use crate::node::context::{View, view};
use crate::node::lifecycle::lifecycle_context;
use crate::node::peers::failure_detector::FailureDetector;
use crate::node::{Event, Node, Output, State};
use crate::raft::{MembershipChange, Raft};
use crate::time::Time;
use crate::wire::Hello;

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
    /// The commit index, membership index and configuration version at the last run.
    last_inputs: (Index, Index, ConfigVersion),
}

impl CoordinatorState {
    pub(crate) fn next(&self) -> Option<Time> {
        self.leader_since.map(|_| self.next)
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

    /// Proposes a configuration change if a server failed, returned, moved or was renamed.
    fn reconcile_server(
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
        let (now, limit) = (cx.now, cx.config.timings.max_no_heartbeat);
        let (_, since) = self.leader_since?;
        let voters = cx.raft.map(|r| r.membership().voters()).unwrap_or_default();
        let reporters = voters.into_iter().filter(|v| *v != node);
        let heard = detector.last_heard_by_any(node, reporters);
        let silent = now.since(heard.unwrap_or(Time::ZERO).max(since)) > limit;
        if !silent {
            self.away_since.remove(&node);
            let hello = cx.links.hello(node).filter(|_| !requests.peer_is_leaving(cx, node))?;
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
        match due && config.is_auto_removable(node) {
            true => Some(remove),
            false => online.then_some(mark_away(node)),
        }
    }

    /// Updates the entry of a connected server whose recorded status, name or address is outdated.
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
            if crate::configuration::apply(&mut trial, &join).is_ok() {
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
        outdated.then_some(ConfigCommand::SetStatus { node, status, addresses, incarnation })
    }
}

impl Node {
    /// Reports a change of coordinator, and resets the state when this node gains or loses
    /// leadership.
    pub(crate) fn track_leadership(&mut self) {
        let Some(raft) = &self.raft else { return };
        let (leader, term, established) =
            (raft.leader(), raft.term(), raft.is_established_leader());
        if self.coordinator.last_reported != Some((leader, term)) {
            let still_unknown =
                leader.is_none() && self.coordinator.last_reported.is_none_or(|t| t.0.is_none());
            self.coordinator.last_reported = Some((leader, term));
            if !still_unknown {
                self.out.push_back(Output::Event(Event::Coordinator { node: leader, term }));
            }
            self.requests.retry(self.now);
        }
        let was_leader =
            self.coordinator.leader_since.is_some_and(|(since, _)| since == term) && established;
        if established && !was_leader {
            self.abort_waiters();
            self.coordinator.leader_since = Some((term, self.now));
            self.coordinator.next = self.now;
            self.coordinator.proposed.clear();
            self.coordinator.away_since.clear();
            self.coordinator.rejected_renames.clear();
        } else if !established && self.coordinator.leader_since.is_some() {
            self.coordinator.leader_since = None;
            self.abort_waiters();
        }
    }

    /// Whether the inputs of the coordinator's tasks changed since their last run, possibly as a
    /// result of that run.
    pub(crate) fn coordinator_inputs_changed(&self) -> bool {
        view!(self).is_coordinator()
            && coordinator_inputs(view!(self)) != Some(self.coordinator.last_inputs)
    }

    fn coordinator_is_due(&mut self) -> bool {
        let Some(inputs) = coordinator_inputs(view!(self)) else { return false };
        let changed = std::mem::replace(&mut self.coordinator.last_inputs, inputs) != inputs;
        changed || self.schedule.is_due(self.coordinator.next)
    }

    /// Runs the coordinator's tasks. Cheap when none is due.
    pub(crate) fn coordinate(&mut self) {
        if !view!(self).is_coordinator() || !self.coordinator_is_due() {
            return;
        }
        self.coordinator.next = self.now + self.config.timings.heartbeat;
        let applied = self.raft.as_ref().map(|raft| raft.applied()).unwrap_or_default();
        self.coordinator.proposed.retain(|_, index| *index > applied);
        let Some(config) = self.cluster_config.clone() else { return };
        if self.state == State::Returning && config.servers.contains_key(&self.id()) {
            // The coordinator confirms its own membership.
            self.set_state(State::Member);
        }
        for (node, server) in &config.servers {
            let Self { coordinator, detector, requests, .. } = self;
            if let Some(command) =
                coordinator.reconcile_server(view!(self), detector, requests, (*node, server))
                && dry_run(view!(self), &command).is_ok()
                && let Some((index, _)) = self.propose(&command)
            {
                self.coordinator.proposed.insert(*node, index);
            }
        }
        if let Some(change) = self.planned_change()
            && let Some(raft) = &mut self.raft
        {
            // Fails while another change is in progress; the next run plans it again.
            let _ = raft.change(self.now, change);
        }
        self.release_leavers();
        self.lifecycle.coordinate(lifecycle_context!(self));
    }

    pub(crate) fn planned_change(&self) -> Option<MembershipChange> {
        let (raft, config) = (self.raft.as_ref()?, self.cluster_config.as_ref()?);
        let is_available = |node: NodeId| self.is_available_member(raft, config, node);
        let caught_up = |node: NodeId| raft.is_caught_up(self.now, node);
        let health = PeerHealth { reachable: &is_available, caught_up: &caught_up };
        plan(config, raft.membership(), &health)
    }

    /// Whether membership planning may rely on `node`: it responds, is not recorded as away, and is
    /// not shutting down.
    pub(crate) fn is_available_member(
        &self,
        raft: &Raft,
        config: &Configuration,
        node: NodeId,
    ) -> bool {
        let listed = config.servers.get(&node);
        node == self.id()
            || raft.is_active(self.now, node)
                && listed.is_none_or(|s| s.status == ServerStatus::Online)
                && !self.peer_is_leaving(node)
    }

    pub(crate) fn peer_is_leaving(&self, node: NodeId) -> bool {
        self.requests.peer_is_leaving(view!(self), node)
    }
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
    let (dissolved_from, importer_id) = (None, None);
    ConfigCommand::Join { node, name, addresses, incarnation, dissolved_from, importer_id }
}

fn coordinator_inputs(cx: &View) -> Option<(Index, Index, ConfigVersion)> {
    let (raft, config) = cx.raft.zip(cx.cluster_config)?;
    Some((raft.commit(), raft.membership_index(), config.version))
}
