//! The coordinator's tasks: recording servers as away or online, removing failed dynamic servers,
//! and reconciling the configuration log's membership with the cluster configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::context::{View, view};
use super::detector::Detector;
use super::requests::Requests;
use super::{Event, Node, Output, State};
use crate::configuration::{
    Addresses, AutoRemove, ConfigCommand, Configuration, Reach, Registration, RemoveReason, Server,
    ServerStatus, plan,
};
use crate::faults::{self, Fault};
use crate::ids::{ConfigVersion, Index, NodeId, Start, Term};
use crate::raft::{Change, Raft};
use crate::time::Time;

/// Volatile state of the coordinator role.
#[derive(Default, Debug)]
pub(super) struct Coordinator {
    /// The term and time at which this node became a leader with a committed entry of its own term.
    since: Option<(Term, Time)>,
    /// The leader and term last reported in an [`Event::Coordinator`].
    told: Option<(Option<NodeId>, Term)>,
    /// The unapplied proposal about each server.
    proposed: BTreeMap<NodeId, Index>,
    /// When this coordinator first considered each server unreachable.
    away: BTreeMap<NodeId, Time>,
    /// Renames that servers requested in their hello and that were rejected.
    refused: BTreeSet<(NodeId, String)>,
    next: Time,
    /// The commit index, membership index and configuration version at the last run.
    looked_at: (Index, Index, ConfigVersion),
}

impl Coordinator {
    pub(super) fn next(&self) -> Option<Time> {
        self.since.map(|_| self.next)
    }

    /// Makes the coordinator's tasks due immediately.
    pub(super) fn look_again(&mut self) {
        self.next = Time::ZERO;
    }

    /// Excludes a pause of this process from both its time as leader and the absence of other
    /// servers.
    pub(super) fn absolve(&mut self, now: Time, pause: Duration) {
        let since = self.since.iter_mut().map(|(_, since)| since);
        for at in since.chain(self.away.values_mut()) {
            *at = (*at + pause).min(now);
        }
    }

    /// Proposes a configuration change if a server failed, returned, moved or was renamed.
    fn look_after(
        &mut self,
        cx: &View<'_>,
        detector: &Detector,
        requests: &Requests,
        node: NodeId,
        server: &Server,
        document: &Configuration,
    ) -> Option<ConfigCommand> {
        if self.proposed.contains_key(&node) {
            return None;
        }
        let (now, limit) = (cx.now, cx.config.timings.max_no_heartbeat);
        let (_, since) = self.since?;
        let voters = cx.raft.map(|r| r.membership().voters()).unwrap_or_default();
        let reporters = voters.into_iter().filter(|v| *v != node);
        let heard = detector.last_by_any(node, reporters);
        let silent = now.since(heard.unwrap_or(Time::ZERO).max(since)) > limit;
        if !silent {
            self.away.remove(&node);
            return self.bring_back(cx, requests, node, server);
        }
        let gone_since = *self.away.entry(node).or_insert(now);
        let away = ConfigCommand::SetStatus {
            node,
            status: ServerStatus::Away,
            addresses: None,
            start: None,
        };
        let remove = ConfigCommand::Remove { node, reason: RemoveReason::Unreachable };
        let online = server.status == ServerStatus::Online;
        let due = match (server.registration, document.defaults.auto_remove) {
            (Registration::Dynamic, AutoRemove::AtOnce) => true,
            (Registration::Dynamic, AutoRemove::AfterMs(ms)) => {
                now.since(gone_since).as_millis() >= u128::from(ms) && !online
            }
            _ => false,
        };
        match due && document.may_go(node) {
            true => Some(remove),
            false => online.then_some(away),
        }
    }

    /// Updates the entry of a connected server whose recorded status, name or address is outdated.
    fn bring_back(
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
        let (name, addresses, start) = (hello.name.clone(), hello.addresses, hello.start);
        self.correct(cx, node, server, name, (addresses, start))
    }

    fn look_after_myself(&mut self, cx: &View<'_>, server: &Server) -> Option<ConfigCommand> {
        let me = cx.id();
        if cx.state == State::Leaving || self.proposed.contains_key(&me) {
            return None;
        }
        self.correct(cx, me, server, cx.name(), (cx.config.addresses, cx.identity.start()))
    }

    fn correct(
        &mut self,
        cx: &View<'_>,
        node: NodeId,
        server: &Server,
        name: String,
        (addresses, start): (Addresses, Start),
    ) -> Option<ConfigCommand> {
        let start = Some(start);
        let renamed = server.name != name;
        if renamed && !self.refused.contains(&(node, name.clone())) {
            let join = ConfigCommand::Join {
                node,
                name: name.clone(),
                addresses,
                start,
                dissolved_from: None,
                brings: None,
            };
            let mut trial = cx.document.map(Arc::as_ref).cloned();
            if crate::configuration::apply(&mut trial, &join).is_ok() {
                return Some(join);
            }
            // The new name is taken, so the server keeps its old one.
            self.refused.insert((node, name));
        }
        let unnoted = server.start.is_none_or(|s| start.is_some_and(|is| is.number > s.number));
        let outdated =
            server.status == ServerStatus::Away || server.addresses != addresses || unnoted;
        let (status, addresses) = (ServerStatus::Online, Some(addresses));
        outdated.then_some(ConfigCommand::SetStatus { node, status, addresses, start })
    }
}

impl Node {
    /// Whether this node leads the configuration log and has applied everything committed in it.
    pub(super) fn is_coordinator(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| {
            raft.is_settled_leader() && !raft.is_transferring() && raft.applied() == raft.commit()
        }) && self.document.is_some()
    }

    /// The id and address of the coordinator, if known.
    pub(super) fn known_coordinator(&self) -> Option<(NodeId, SocketAddr)> {
        let node = self.raft.as_ref()?.leader()?;
        if node == self.id() {
            return Some((node, self.config.addresses.node));
        }
        let said = self.links.hello(node).map(|hello| hello.addresses.node);
        let listed = self.document.as_ref().and_then(|d| d.servers.get(&node));
        Some((node, said.or(listed.map(|s| s.addresses.node))?))
    }

    /// Reports a change of coordinator, and resets the state when this node gains or loses
    /// leadership.
    pub(super) fn watch_office(&mut self) {
        let Some(raft) = &self.raft else { return };
        let (leader, term, settled) = (raft.leader(), raft.term(), raft.is_settled_leader());
        if self.coordinator.told != Some((leader, term)) {
            let silent = leader.is_none() && self.coordinator.told.is_none_or(|t| t.0.is_none());
            self.coordinator.told = Some((leader, term));
            if !silent {
                let event = Event::Coordinator { node: leader, term };
                self.out.push_back(Output::Event(event));
            }
            self.requests_retry();
        }
        let in_office = self.coordinator.since.is_some_and(|(since, _)| since == term) && settled;
        if settled && !in_office {
            self.forget_waiters();
            self.coordinator.since = Some((term, self.now));
            self.coordinator.next = self.now;
            self.coordinator.proposed.clear();
            self.coordinator.away.clear();
            self.coordinator.refused.clear();
        } else if !settled && self.coordinator.since.is_some() {
            self.coordinator.since = None;
            self.forget_waiters();
        }
    }

    /// Whether the inputs of the coordinator's tasks changed since their last run, possibly as a
    /// result of that run.
    pub(super) fn duties_have_changed(&self) -> bool {
        self.is_coordinator() && duties_rest_on(view!(self)) != Some(self.coordinator.looked_at)
    }

    fn duties_are_due(&mut self) -> bool {
        let Some(at) = duties_rest_on(view!(self)) else { return false };
        let changed = std::mem::replace(&mut self.coordinator.looked_at, at) != at;
        changed || self.schedule.is_due(self.coordinator.next)
    }

    /// Injected fault: a node without a quorum removes the other servers locally.
    fn remove_without_quorum(&mut self) {
        let (limit, me) = (self.config.timings.max_no_heartbeat, self.id());
        let Some(document) = self.document.clone() else { return };
        if self.reported.quorum_lost_for(self.now) < limit {
            return;
        }
        for (node, server) in &document.servers {
            let heard = self.detector.last(*node).unwrap_or(Time::ZERO);
            let gone = self.now.since(heard) > limit;
            if gone && *node != me && server.registration == Registration::Dynamic {
                let reason = RemoveReason::Unreachable;
                let _ = self.apply_command(&ConfigCommand::Remove { node: *node, reason });
            }
        }
    }

    /// Runs the coordinator's tasks. Cheap when none is due.
    pub(super) fn coordinate(&mut self) {
        if faults::active(Fault::RemovalWithoutQuorum) {
            self.remove_without_quorum();
        }
        if !self.is_coordinator() || !self.duties_are_due() {
            return;
        }
        let now = self.now;
        self.coordinator.next = now + self.config.timings.heartbeat;
        let applied = self.raft.as_ref().map(|raft| raft.applied()).unwrap_or_default();
        self.coordinator.proposed.retain(|_, index| *index > applied);
        let Some(document) = self.document.clone() else { return };
        if self.state == State::Returning && document.servers.contains_key(&self.id()) {
            // The coordinator confirms its own membership.
            self.set_state(State::Member);
        }
        for (node, server) in &document.servers {
            let command = if *node != self.id() {
                self.coordinator.look_after(
                    view!(self),
                    &self.detector,
                    &self.requests,
                    *node,
                    server,
                    &document,
                )
            } else {
                self.coordinator.look_after_myself(view!(self), server)
            };
            if let Some(command) = command {
                self.propose_about(*node, &command);
            }
        }
        self.follow_plan();
        self.release_leavers();
        self.drive_merge();
        self.drive_bringing();
    }

    fn follow_plan(&mut self) {
        let Some(change) = self.planned_change() else { return };
        let now = self.now;
        if let Some(raft) = &mut self.raft {
            // Fails while another change is in progress; the next run plans it again.
            let _ = raft.change(now, change);
        }
    }

    pub(super) fn planned_change(&self) -> Option<Change> {
        let (raft, document) = (self.raft.as_ref()?, self.document.as_ref()?);
        let here = |node: NodeId| self.counts_on(raft, document, node);
        let caught_up = |node: NodeId| raft.is_caught_up(self.now, node);
        plan(document, raft.membership(), &Reach { reachable: &here, caught_up: &caught_up })
    }

    /// Whether membership planning may rely on `node`: it responds, is not recorded as away, and is
    /// not shutting down.
    pub(super) fn counts_on(&self, raft: &Raft, document: &Configuration, node: NodeId) -> bool {
        let listed = document.servers.get(&node);
        node == self.id()
            || raft.is_active(self.now, node)
                && listed.is_none_or(|s| s.status == ServerStatus::Online)
                && !self.peer_is_leaving(node)
    }

    fn propose_about(&mut self, node: NodeId, command: &ConfigCommand) {
        let mut trial = self.document.as_deref().cloned();
        if crate::configuration::apply(&mut trial, command).is_err() {
            return;
        }
        if let Some((index, _)) = self.propose(command) {
            self.coordinator.proposed.insert(node, index);
        }
    }

    pub(super) fn peer_is_leaving(&self, node: NodeId) -> bool {
        self.requests.peer_is_leaving(view!(self), node)
    }
}

fn duties_rest_on(cx: &View<'_>) -> Option<(Index, Index, ConfigVersion)> {
    let (raft, document) = cx.raft.zip(cx.document)?;
    Some((raft.commit(), raft.membership_index(), document.version))
}
