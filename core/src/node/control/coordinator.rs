//! The coordinator's tasks: recording servers as away or online, removing failed dynamic servers,
//! and reconciling the configuration log's membership with the cluster configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::requests::Requests;
use crate::configuration::{
    Addresses, AutoRemove, ConfigCommand, Configuration, PeerHealth, Registration, RemoveReason,
    Server, ServerStatus, plan,
};
use crate::faults;
use crate::faults::Fault;
use crate::ids::{ConfigVersion, Incarnation, Index, NodeId, Term};
use crate::node::context::{View, view};
use crate::node::peers::failure_detector::FailureDetector;
use crate::node::{Event, Node, Output, State};
use crate::raft::{MembershipChange, Raft};
use crate::time::Time;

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

    /// Makes the coordinator's tasks due immediately.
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
        cx: &View<'_>,
        detector: &FailureDetector,
        requests: &Requests,
        node: NodeId,
        server: &Server,
        config: &Configuration,
    ) -> Option<ConfigCommand> {
        if self.proposed.contains_key(&node) {
            return None;
        }
        let (now, limit) = (cx.now, cx.config.timings.max_no_heartbeat);
        let (_, since) = self.leader_since?;
        let voters = cx.raft.map(|r| r.membership().voters()).unwrap_or_default();
        let reporters = voters.into_iter().filter(|v| *v != node);
        let heard = detector.last_heard_by_any(node, reporters);
        let silent = now.since(heard.unwrap_or(Time::ZERO).max(since)) > limit;
        if !silent {
            self.away_since.remove(&node);
            return self.reconcile_live_server(cx, requests, node, server);
        }
        let gone_since = *self.away_since.entry(node).or_insert(now);
        let away = ConfigCommand::SetStatus {
            node,
            status: ServerStatus::Away,
            addresses: None,
            incarnation: None,
        };
        let remove = ConfigCommand::Remove { node, reason: RemoveReason::Unreachable };
        let online = server.status == ServerStatus::Online;
        let due = match (server.registration, config.defaults.auto_remove) {
            (Registration::Dynamic, AutoRemove::Immediately) => true,
            (Registration::Dynamic, AutoRemove::AfterMs(ms)) => {
                now.since(gone_since).as_millis() >= u128::from(ms) && !online
            }
            _ => false,
        };
        match due && config.is_auto_removable(node) {
            true => Some(remove),
            false => online.then_some(away),
        }
    }

    /// Updates the entry of a connected server whose recorded status, name or address is outdated.
    fn reconcile_live_server(
        &mut self,
        cx: &View<'_>,
        requests: &Requests,
        node: NodeId,
        server: &Server,
    ) -> Option<ConfigCommand> {
        let linked = cx.links.hello(node).is_some() && !requests.peer_is_leaving(cx, node);
        let active = cx.raft.is_some_and(|raft| raft.is_active(cx.now, node));
        if !linked || !active {
            return None;
        }
        let hello = cx.links.hello(node)?;
        let (name, addresses, start) = (hello.name.clone(), hello.addresses, hello.incarnation);
        self.update_server_entry(cx, node, server, name, (addresses, start))
    }

    fn reconcile_own_entry(&mut self, cx: &View<'_>, server: &Server) -> Option<ConfigCommand> {
        let me = cx.id();
        if cx.state == State::Leaving || self.proposed.contains_key(&me) {
            return None;
        }
        self.update_server_entry(
            cx,
            me,
            server,
            cx.name(),
            (cx.config.addresses, cx.identity.incarnation()),
        )
    }

    fn update_server_entry(
        &mut self,
        cx: &View<'_>,
        node: NodeId,
        server: &Server,
        name: String,
        (addresses, start): (Addresses, Incarnation),
    ) -> Option<ConfigCommand> {
        let incarnation = Some(start);
        let renamed = server.name != name;
        if renamed && !self.rejected_renames.contains(&(node, name.clone())) {
            let join = ConfigCommand::Join {
                node,
                name: name.clone(),
                addresses,
                incarnation,
                dissolved_from: None,
                importer_id: None,
            };
            let mut trial = cx.cluster_config.map(Arc::as_ref).cloned();
            if crate::configuration::apply(&mut trial, &join).is_ok() {
                return Some(join);
            }
            // The new name is taken, so the server keeps its old one.
            self.rejected_renames.insert((node, name));
        }
        let is_new_incarnation =
            server.incarnation.is_none_or(|s| incarnation.is_some_and(|is| is.number > s.number));
        let outdated = server.status == ServerStatus::Away
            || server.addresses != addresses
            || is_new_incarnation;
        let (status, addresses) = (ServerStatus::Online, Some(addresses));
        outdated.then_some(ConfigCommand::SetStatus { node, status, addresses, incarnation })
    }
}

impl Node {
    /// Whether this node leads the configuration log and has applied everything committed in it.
    pub(crate) fn is_coordinator(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| {
            raft.is_established_leader()
                && !raft.is_transferring()
                && raft.applied() == raft.commit()
        }) && self.cluster_config.is_some()
    }

    /// The id and address of the coordinator, if known.
    pub(crate) fn known_coordinator(&self) -> Option<(NodeId, SocketAddr)> {
        let node = self.raft.as_ref()?.leader()?;
        if node == self.id() {
            return Some((node, self.config.addresses.node));
        }
        let advertised = self.links.hello(node).map(|hello| hello.addresses.node);
        let listed = self.cluster_config.as_ref().and_then(|d| d.servers.get(&node));
        Some((node, advertised.or(listed.map(|s| s.addresses.node))?))
    }

    /// Reports a change of coordinator, and resets the state when this node gains or loses
    /// leadership.
    pub(crate) fn track_leadership(&mut self) {
        let Some(raft) = &self.raft else { return };
        let (leader, term, settled) = (raft.leader(), raft.term(), raft.is_established_leader());
        if self.coordinator.last_reported != Some((leader, term)) {
            let silent =
                leader.is_none() && self.coordinator.last_reported.is_none_or(|t| t.0.is_none());
            self.coordinator.last_reported = Some((leader, term));
            if !silent {
                let event = Event::Coordinator { node: leader, term };
                self.out.push_back(Output::Event(event));
            }
            self.requests_retry();
        }
        let was_leader =
            self.coordinator.leader_since.is_some_and(|(since, _)| since == term) && settled;
        if settled && !was_leader {
            self.abort_waiters();
            self.coordinator.leader_since = Some((term, self.now));
            self.coordinator.next = self.now;
            self.coordinator.proposed.clear();
            self.coordinator.away_since.clear();
            self.coordinator.rejected_renames.clear();
        } else if !settled && self.coordinator.leader_since.is_some() {
            self.coordinator.leader_since = None;
            self.abort_waiters();
        }
    }

    /// Whether the inputs of the coordinator's tasks changed since their last run, possibly as a
    /// result of that run.
    pub(crate) fn coordinator_inputs_changed(&self) -> bool {
        self.is_coordinator()
            && coordinator_inputs(view!(self)) != Some(self.coordinator.last_inputs)
    }

    fn coordinator_is_due(&mut self) -> bool {
        let Some(at) = coordinator_inputs(view!(self)) else { return false };
        let changed = std::mem::replace(&mut self.coordinator.last_inputs, at) != at;
        changed || self.schedule.is_due(self.coordinator.next)
    }

    /// Injected fault: a node without a quorum removes the other servers locally.
    fn remove_without_quorum(&mut self) {
        let (limit, me) = (self.config.timings.max_no_heartbeat, self.id());
        let Some(config) = self.cluster_config.clone() else { return };
        if self.reported.quorum_lost_for(self.now) < limit {
            return;
        }
        for (node, server) in &config.servers {
            let heard = self.detector.last_heard(*node).unwrap_or(Time::ZERO);
            let gone = self.now.since(heard) > limit;
            if gone && *node != me && server.registration == Registration::Dynamic {
                let reason = RemoveReason::Unreachable;
                let _ = self.apply_command(&ConfigCommand::Remove { node: *node, reason });
            }
        }
    }

    /// Runs the coordinator's tasks. Cheap when none is due.
    pub(crate) fn coordinate(&mut self) {
        if faults::active(Fault::RemovalWithoutQuorum) {
            self.remove_without_quorum();
        }
        if !self.is_coordinator() || !self.coordinator_is_due() {
            return;
        }
        let now = self.now;
        self.coordinator.next = now + self.config.timings.heartbeat;
        let applied = self.raft.as_ref().map(|raft| raft.applied()).unwrap_or_default();
        self.coordinator.proposed.retain(|_, index| *index > applied);
        let Some(config) = self.cluster_config.clone() else { return };
        if self.state == State::Returning && config.servers.contains_key(&self.id()) {
            // The coordinator confirms its own membership.
            self.set_state(State::Member);
        }
        for (node, server) in &config.servers {
            let command = if *node != self.id() {
                self.coordinator.reconcile_server(
                    view!(self),
                    &self.detector,
                    &self.requests,
                    *node,
                    server,
                    &config,
                )
            } else {
                self.coordinator.reconcile_own_entry(view!(self), server)
            };
            if let Some(command) = command {
                self.propose_server_change(*node, &command);
            }
        }
        self.reconcile_membership();
        self.release_leavers();
        self.drive_merge();
        self.drive_import_source();
    }

    fn reconcile_membership(&mut self) {
        let Some(change) = self.planned_change() else { return };
        let now = self.now;
        if let Some(raft) = &mut self.raft {
            // Fails while another change is in progress; the next run plans it again.
            let _ = raft.change(now, change);
        }
    }

    pub(crate) fn planned_change(&self) -> Option<MembershipChange> {
        let (raft, config) = (self.raft.as_ref()?, self.cluster_config.as_ref()?);
        let is_available = |node: NodeId| self.is_available_member(raft, config, node);
        let caught_up = |node: NodeId| raft.is_caught_up(self.now, node);
        plan(
            config,
            raft.membership(),
            &PeerHealth { reachable: &is_available, caught_up: &caught_up },
        )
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

    fn propose_server_change(&mut self, node: NodeId, command: &ConfigCommand) {
        let mut trial = self.cluster_config.as_deref().cloned();
        if crate::configuration::apply(&mut trial, command).is_err() {
            return;
        }
        if let Some((index, _)) = self.propose(command) {
            self.coordinator.proposed.insert(node, index);
        }
    }

    pub(crate) fn peer_is_leaving(&self, node: NodeId) -> bool {
        self.requests.peer_is_leaving(view!(self), node)
    }
}

fn coordinator_inputs(cx: &View<'_>) -> Option<(Index, Index, ConfigVersion)> {
    let (raft, config) = cx.raft.zip(cx.cluster_config)?;
    Some((raft.commit(), raft.membership_index(), config.version))
}
