//! Joining a cluster, and rejoining it after a restart or a removal.

use std::collections::BTreeSet;

use super::action::Action;
use super::context::LifecycleContext;
use super::discovery::Discovery;
use super::standing::Tenure;
use super::state::Transition;
use crate::configuration::{ConfigCommand, Configuration, OperatorChange, Rejection, Server};
use crate::control::config_log::dry_run;
use crate::control::coordinator::join_command;
use crate::ids::{ClusterId, ConfigVersion, LinkId, NodeId};
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse, Packet, PeerInfo};
use crate::{Context, Event, State, View};

/// After this many responses without a coordinator, an ordinary election no longer explains them. The
/// waits in between are 0.1, 0.2, 0.4, 0.8, 1 and 1 times `Timings::retry`, so 3.5 of those have passed.
const STALLED_AFTER: u32 = 7;

/// The join request in flight, and what this node knows about its own membership.
#[derive(Default, Debug)]
pub(crate) struct JoinState {
    /// The join request in flight: its id, link and send time.
    in_flight: Option<(u64, LinkId, Time)>,
    /// The cluster that received the last request.
    last_cluster: Option<ClusterId>,
    /// Clusters that rejected this node in the current round over all known clusters.
    refused_by: BTreeSet<ClusterId>,
    /// The earliest time for the next request.
    next: Time,
    /// The number of consecutive `NotCoordinator` responses.
    leaderless_responses: u32,
    refused: Option<Rejection>,
    pub tenure: Tenure,
    /// The `joined` version of the membership for which the join options have taken effect.
    options_applied: Option<ConfigVersion>,
    /// When the join options may be requested again.
    options_retry: Time,
}

impl JoinState {
    /// Whether join requests have found no coordinator for longer than an election takes.
    pub(crate) fn is_stalled(&self) -> bool {
        self.leaderless_responses >= STALLED_AFTER
    }

    pub(super) fn next(&self) -> Time {
        self.next
    }

    /// The last rejection of a join request, until one is accepted.
    pub(crate) fn refused(&self) -> Option<&Rejection> {
        self.refused.as_ref()
    }

    /// Whether `id` is the join request in flight.
    pub(super) fn awaits(&self, id: u64) -> bool {
        self.in_flight.is_some_and(|(request, ..)| request == id)
    }

    /// Becomes a member once the applied configuration lists this node again.
    pub(super) fn on_config_changed(&self, cx: &View, config: &Configuration) -> Option<Action> {
        let admitted = cx.state == State::Joining
            && self.tenure.is_readmitted_by(cx, config)
            && cx.identity.cluster == Some(config.cluster);
        admitted.then_some(Action::Transition(Transition::Admitted))
    }

    pub(super) fn link_down(&mut self, now: Time, link: LinkId) {
        if self.in_flight.is_some_and(|(_, via, _)| via == link) {
            self.in_flight = None;
            self.next = now;
        }
    }

    /// Chooses the cluster to join and the link to use: the coordinator's if known, otherwise any
    /// member's.
    fn join_target(&self, cx: &View) -> Option<(LinkId, ClusterId)> {
        let peers = cx.links.peers();
        let members = || peers.iter().filter(|(_, (_, info))| wants_to_join(cx, info.cluster));
        // Prefer a cluster that has a coordinator, then one that has not rejected this node, then
        // one that already lists it, then the smallest id, so that nodes started together choose
        // alike.
        let rank = |info: &PeerInfo| {
            let cluster = info.cluster?;
            let refused = self.refused_by.contains(&cluster);
            Some((info.coordinator.is_none(), refused, !info.you_are_member, cluster))
        };
        let (.., cluster) = members().filter_map(|(_, (_, info))| rank(info)).min()?;
        let cluster_peers = || members().filter(|(_, (_, info))| info.cluster == Some(cluster));
        let coordinator = cluster_peers()
            .filter_map(|(_, (_, info))| Some((info.version, info.coordinator?.0)))
            .max()
            .and_then(|(_, node)| Some(peers.get(&node)?.0));
        // Any other member at least responds with the coordinator's address.
        let link = coordinator.or_else(|| cluster_peers().map(|(_, (link, _))| *link).next())?;
        Some((link, cluster))
    }

    /// Records a rejection, so that all other clusters are tried before this one is tried again.
    fn record_join_rejection(&mut self, cx: &View) {
        self.refused_by.extend(self.last_cluster);
        let peers = cx.links.peers();
        let mut candidates =
            peers.values().filter_map(|(_, info)| info.cluster.zip(info.coordinator));
        if candidates.all(|(cluster, _)| self.refused_by.contains(&cluster)) {
            self.refused_by.clear();
        }
    }

    fn report_join_rejection(&mut self, cx: &mut Context, rejection: &Rejection) {
        if self.refused.as_ref() != Some(rejection) {
            self.refused = Some(rejection.clone());
            cx.emit(Event::JoinRefused(rejection.clone()));
        }
    }

    /// Requests the configured role and registration until they have taken effect. An operator's
    /// later changes are left alone.
    pub(crate) fn apply_options(&mut self, cx: &View) -> Vec<Action> {
        let (node, options) = (cx.id(), &cx.options.join);
        let Some(config) = cx.cluster_config.filter(|_| cx.state == State::Member) else {
            return Vec::new();
        };
        // An entry that lacks the current incarnation is out of date.
        let is_current = |server: &&Server| server.incarnation == Some(cx.identity.incarnation());
        let Some(server) = config.servers.get(&node).filter(is_current) else { return Vec::new() };
        if self.options_applied == Some(server.joined) {
            return Vec::new();
        }
        let is_new = self.tenure.has_joined() && !config.defaults.roles.contains_key(&server.name);
        let role = options.role.filter(|role| *role != server.role).map(OperatorChange::Role);
        let registration = options.registration.filter(|r| is_new && *r != server.registration);
        if role.is_none() && registration.is_none() {
            self.options_applied = Some(server.joined);
        } else if cx.now >= self.options_retry {
            self.options_retry = cx.now + cx.options.timings.retry;
            let changes = role.into_iter().chain(registration.map(OperatorChange::Registration));
            let commands =
                changes.map(|change| ConfigCommand::Operator { node, name: None, change });
            return commands.map(Action::RequestChange).collect();
        }
        Vec::new()
    }

    pub(super) fn on_peer_info(&mut self, cx: &View, info: &PeerInfo) -> Option<Action> {
        match cx.state {
            State::Joining if info.coordinator.is_some() && self.in_flight.is_none() => {
                self.next = cx.now;
            }
            State::Returning | State::Member if info.cluster == cx.identity.cluster => {
                // A node that an operator removed while it was running stops: see
                // `Lifecycle::check_removal`.
                let by_operator = info.you_were_removed && cx.state == State::Member;
                if self.tenure.is_missing_at(cx, info) && !by_operator {
                    return Some(self.rejoin(cx.now, info.version));
                }
            }
            _ => {}
        }
        None
    }

    /// Starts joining if any peer reports a cluster. This is polled because, with two links to a
    /// peer, the one about to be closed may hide the `PeerInfo` received on the other.
    pub(crate) fn check_for_cluster(&mut self, cx: &View) -> Option<Action> {
        let joinable = |info: &PeerInfo| wants_to_join(cx, info.cluster) && !info.damaged;
        if cx.state == State::Discovering && cx.links.infos().any(joinable) {
            self.next = cx.now;
            return Some(Action::Transition(Transition::ClusterFound));
        }
        None
    }

    /// Requests to join again, because configuration `version` excludes this node.
    fn rejoin(&mut self, now: Time, version: ConfigVersion) -> Action {
        self.tenure.on_removed(version);
        self.next = now;
        Action::Transition(Transition::Removed)
    }

    /// Sends a join request to the coordinator, or to a member that can name it.
    pub(super) fn request_join(
        &mut self,
        cx: &mut LifecycleContext,
        discovery: &mut Discovery,
    ) -> Option<Action> {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        if cx.state() != State::Joining || now < self.next {
            return None;
        }
        self.next = now + retry;
        if cx.view().is_coordinator() {
            // A voter that was removed from the configuration can still be elected coordinator.
            let command = join_command(cx.id(), &cx.view().hello());
            match dry_run(&cx.view(), &command) {
                Ok(_) => _ = cx.node.propose(&command),
                Err(rejection) => self.report_join_rejection(&mut cx.node.context(), &rejection),
            }
            return None;
        }
        if self.in_flight.is_some_and(|(_, _, at)| now.since(at) < retry * 4) {
            return None;
        }
        let Some((link, cluster)) = self.join_target(&cx.view()) else {
            let joinable = |info: &PeerInfo| wants_to_join(&cx.view(), info.cluster);
            if cx.identity.cluster.is_none() && !cx.links.infos().any(joinable) {
                discovery.begin(now);
                return Some(Action::Transition(Transition::ClusterLost));
            }
            return None;
        };
        let id = cx.requests.next_id();
        let request = CoordinatorRequest::Join {
            name: cx.view().name(),
            addresses: cx.options.addresses,
            dissolved_from: cx.identity.dissolved_from.clone(),
            import: cx.identity.import,
        };
        self.in_flight = Some((id, link, now));
        self.last_cluster = Some(cluster);
        cx.node.send_packet(link, &Packet::Request { id, request });
        None
    }

    /// Handles the response to the join request in flight.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        from: NodeId,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        assert!(self.in_flight.is_some(), "no join request is in flight");
        self.in_flight = None;
        let retry = cx.options.timings.retry;
        self.next = cx.now + retry;
        let leaderless_responses = std::mem::take(&mut self.leaderless_responses);
        match response {
            CoordinatorResponse::Done { cluster, version } if cx.state() == State::Joining => {
                return self.on_accepted(&cx.view(), *cluster, *version);
            }
            CoordinatorResponse::Done { .. } => {}
            CoordinatorResponse::NotCoordinator { coordinator } => {
                // A new leader is ready within a few disk writes, so retry soon and then back off.
                let backoff = retry / 10 * (1 << leaderless_responses.min(4));
                self.next = cx.now + backoff.min(retry);
                self.leaderless_responses = leaderless_responses.saturating_add(1);
                let hint = coordinator.filter(|(node, _)| *node != from);
                if hint.and_then(|hint| cx.link_or_dial(hint)).is_some() {
                    self.next = cx.now;
                }
            }
            CoordinatorResponse::Refused(rejection) => {
                self.record_join_rejection(&cx.view());
                self.report_join_rejection(&mut cx.node.context(), rejection);
            }
            CoordinatorResponse::Unknown => self.next = cx.now,
        }
        None
    }

    fn on_accepted(
        &mut self,
        cx: &View,
        cluster: ClusterId,
        version: ConfigVersion,
    ) -> Option<Action> {
        self.refused = None;
        self.refused_by.clear();
        self.tenure.on_admitted(version);
        match cx.identity.cluster {
            None => Some(Action::Join(cluster)),
            Some(own) if own == cluster => Some(Action::Transition(Transition::Admitted)),
            Some(_) => None, // The node already belongs to a different cluster.
        }
    }

    /// Requests to join again if the applied configuration excludes this node.
    pub(super) fn rejoin_if_removed(&mut self, cx: &View) -> Option<Action> {
        let (config, raft) = cx.cluster_config.zip(cx.raft)?;
        let running = matches!(cx.state, State::Member | State::Returning);
        if !running || !self.tenure.is_missing_from(cx, config) {
            return None;
        }
        if raft.is_leader() && (cx.state == State::Member || !cx.is_coordinator()) {
            // A removed leader completes its own removal and then steps down. A node that was
            // removed before this start, and leads because no other node can, rejoins.
            return None;
        }
        Some(self.rejoin(cx.now, config.version))
    }
}

/// Becomes a member again once the leader confirms it. Followers may not know yet that this
/// node was removed while it was down.
pub(crate) fn confirm_return(cx: &View) -> Option<Action> {
    if cx.state != State::Returning {
        return None;
    }
    let leader = cx.raft.and_then(|raft| raft.leader());
    let info = leader.and_then(|leader| cx.links.info(leader));
    let confirmed = info.is_some_and(|i| i.you_are_member && i.cluster == cx.identity.cluster);
    confirmed.then_some(Action::Transition(Transition::Confirmed))
}

fn wants_to_join(cx: &View, cluster: Option<ClusterId>) -> bool {
    cluster.is_some() && cx.identity.cluster.is_none_or(|own| cluster == Some(own))
}
