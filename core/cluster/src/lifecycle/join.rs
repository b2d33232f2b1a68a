//! Joining a cluster, and rejoining it after a restart or a removal.
//!
//! A node becomes a member in one of three ways:
//!
//! - A *new* node sees a cluster in a peer's `PeerInfo`, and sends `CoordinatorRequest::Join` until
//!   a coordinator responds that the admission is committed. Only then does it store the cluster's
//!   id, which binds it to that cluster for good.
//! - A *restarted* member is `Returning`. It asks for nothing, and waits for the coordinator to
//!   confirm that it is still listed: see [`confirm_return`].
//! - A *removed* node asks like a new one, but only its own cluster. It keeps its id and its logs.
//!
//! This is only the requesting side, and it enforces nothing. The conditions for admission are
//! checked by the coordinator and by `configuration::apply`: see [`crate::control::coordinator`].
//! They have to allow for the following behavior.
//!
//! - A node never gives up. After a rejection it tries the other clusters and then starts over, so
//!   a rejection may be temporary. It does not bootstrap while any peer reports a cluster.
//! - Requests are repeated, and so may arrive for a server that is already listed. Such a request
//!   must succeed, because the node may have missed the first response.
//! - A node that has missed its response may join another cluster instead. The configuration can
//!   therefore list a server that will never take part.
//!   Test: `server_unaware_of_its_admission_does_not_count_for_expect`.
//! - An importer has dissolved its own cluster before it asks, and cannot go back. Whatever could
//!   reject its join has to be checked when it reserves the import, or its databases are stranded.
//! - The servers of an empty cluster that has dissolved cannot go back either, and have no
//!   reservation. They hold no data, so a rejection strands nothing: like any new node, each keeps
//!   asking until an operator has corrected the cause.

use std::collections::BTreeSet;

use super::standing::Tenure;
use super::{Action, Discovery, InFlight, LifecycleContext};
use crate::configuration::{ConfigCommand, Configuration, OperatorChange, Rejection};
use crate::control::config_log::dry_run;
use crate::control::coordinator::join_command;
use crate::ids::{ClusterId, ConfigVersion, LinkId, NodeId};
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse, PeerInfo};
use crate::{Event, State, Transition, View};

/// After this many responses without a coordinator, an ordinary election no longer explains them.
/// The waits in between are 0.1, 0.2, 0.4, 0.8, 1 and 1 times `Timings::retry`, so 3.5 of those
/// have passed.
const STALLED_AFTER: u32 = 7;

/// The join request in flight, and what this node knows about its own membership.
#[derive(Default, Debug)]
pub(crate) struct JoinState {
    pub(super) in_flight: Option<InFlight>,
    /// The earliest time for the next request.
    pub(super) next_request: Time,
    /// The cluster that received the last request.
    last_cluster: Option<ClusterId>,
    /// Clusters that rejected this node in the current round over all known clusters.
    refused_by: BTreeSet<ClusterId>,
    /// The number of consecutive `NotCoordinator` responses.
    leaderless_responses: u32,
    /// The last rejection of a join request, until one is accepted.
    pub refused: Option<Rejection>,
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

    /// Starts joining if any peer reports a cluster.
    ///
    /// This is polled because, with two links to a peer, the one about to be closed may hide the
    /// `PeerInfo` received on the other.
    /// Test: `cluster_reported_on_one_link_is_noticed_when_the_other_closes`.
    pub(crate) fn check_for_cluster(&mut self, cx: &View) -> Option<Action> {
        let joinable = |info: &PeerInfo| may_join(cx, info) && !info.damaged;
        if cx.state == State::Discovering && cx.links.infos().any(joinable) {
            self.next_request = cx.now;
            return Some(Action::Transition(Transition::ClusterFound));
        }
        None
    }

    /// Sends a join request to the coordinator, or to a member that can name it, if one is due.
    pub(crate) fn request_join(
        &mut self,
        cx: &mut LifecycleContext,
        discovery: &mut Discovery,
    ) -> Option<Action> {
        if cx.state() != State::Joining || cx.now < self.next_request {
            return None;
        }
        self.next_request = cx.now + cx.options.timings.retry;
        // A removed server votes until the log has excluded it, so it can be elected coordinator.
        // There is then no other node to ask, and it proposes its own admission. Only the rules of
        // `configuration::apply` are checked on this path.
        // Test: `replaced_server_elected_coordinator_readmits_itself`.
        if cx.view().is_coordinator() {
            let command = join_command(cx.id(), &cx.view().hello());
            match dry_run(&cx.view(), &command) {
                Ok(_) => _ = cx.propose(&command),
                Err(rejection) => self.report_rejection(cx, &rejection),
            }
            return None;
        }
        if self.in_flight.is_some_and(|request| cx.now < request.deadline) {
            return None;
        }
        let Some((link, cluster)) = self.join_target(&cx.view()) else {
            // The cluster has disappeared. A new node searches again, and may bootstrap. One that
            // has been a member waits, because it can belong to no other cluster.
            return cx.identity.cluster.is_none().then(|| {
                discovery.begin(cx.now);
                Action::Transition(Transition::ClusterLost)
            });
        };
        let id = cx.requests.next_id();
        let request = CoordinatorRequest::Join {
            name: cx.view().name(),
            addresses: cx.options.addresses.clone(),
            dissolved_from: cx.identity.dissolved_from.clone(),
            import: cx.identity.import,
        };
        self.in_flight = Some(cx.send(link, id, request));
        self.last_cluster = Some(cluster);
        None
    }

    /// Chooses the cluster to join and the link to use. `None` if no peer reports a cluster that
    /// this node may join.
    fn join_target(&self, cx: &View) -> Option<(LinkId, ClusterId)> {
        // Several clusters are visible during a split. Prefer, in this order:
        //
        // 1. One that has a coordinator, because no other can admit anyone.
        //    Test: `new_node_joins_the_cluster_that_has_a_quorum`.
        // 2. One that has not rejected this node.
        //    Test: `node_rejected_by_one_cluster_tries_the_next`.
        // 3. One that already lists it, from an admission whose response was lost.
        // 4. The smallest id, so that nodes started together choose alike.
        let rank = |info: &PeerInfo| {
            let refused = self.refused_by.contains(&info.cluster?);
            Some((info.coordinator.is_none(), refused, !info.you_are_member, info.cluster?))
        };
        let (.., cluster) =
            cx.links.infos().filter(|it| may_join(cx, it)).filter_map(rank).min()?;
        // Believe the member with the latest configuration about who the coordinator is. Without a
        // link to that node, ask any member, which responds with the coordinator's address.
        let peers = cx.links.peers();
        let members = || peers.values().filter(|(_, info)| info.cluster == Some(cluster));
        let named = members().filter_map(|(_, info)| Some((info.version, info.coordinator?.0)));
        let (link, _) = named.max().and_then(|(_, node)| peers.get(&node)).or(members().next())?;
        Some((*link, cluster))
    }

    /// Handles the response to the join request that was in flight.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        from: NodeId,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        self.next_request = now + retry;
        let leaderless_responses = std::mem::take(&mut self.leaderless_responses);
        match response {
            CoordinatorResponse::Done { cluster, version } if cx.state() == State::Joining => {
                self.refused = None;
                self.refused_by.clear();
                self.tenure.admitted = *version;
                let Some(own) = cx.identity.cluster else { return Some(Action::Join(*cluster)) };
                return (own == *cluster).then_some(Action::Transition(Transition::Admitted));
            }
            // The node has stopped joining since it asked, for example to shut down.
            CoordinatorResponse::Done { .. } => {}
            CoordinatorResponse::NotCoordinator { coordinator } => {
                // A new leader is ready within a few disk writes, so start at a tenth of the retry
                // interval. Four doublings exceed the whole interval, which is the limit.
                let backoff = retry / 10 * (1 << leaderless_responses.min(4));
                self.leaderless_responses = leaderless_responses.saturating_add(1);
                // A leader that is not ready yet names itself. Asking it again at once would spin.
                let hint = coordinator.filter(|(node, _)| *node != from);
                let can_ask = hint.and_then(|hint| cx.link_or_dial(hint)).is_some();
                self.next_request = if can_ask { now } else { now + backoff.min(retry) };
            }
            CoordinatorResponse::Refused(rejection) => {
                // Try all other clusters that have a coordinator before this one is tried again.
                self.refused_by.extend(self.last_cluster);
                let candidates = cx.links.infos().filter(|info| info.coordinator.is_some());
                if candidates.filter_map(|it| it.cluster).all(|it| self.refused_by.contains(&it)) {
                    self.refused_by.clear();
                }
                self.report_rejection(cx, rejection);
            }
            // The entry may or may not commit. Repeating a join is harmless.
            CoordinatorResponse::Unknown => self.next_request = now,
        }
        None
    }

    /// Emits an event, unless the rejection is the same as the last one.
    fn report_rejection(&mut self, cx: &mut LifecycleContext, rejection: &Rejection) {
        if self.refused.replace(rejection.clone()).as_ref() != Some(rejection) {
            cx.emit(Event::JoinRefused(rejection.clone()));
        }
    }

    /// Becomes a member once the applied configuration lists this node again. A node that has
    /// proposed its own admission, or whose response was lost, learns of it in this way.
    pub(super) fn on_config_changed(&self, cx: &View, config: &Configuration) -> Option<Action> {
        // A lagging node also applies versions from before its removal, which list it as well.
        let admitted = cx.state == State::Joining
            && config.version > self.tenure.removed
            && config.servers.contains_key(&cx.id())
            && cx.identity.cluster == Some(config.cluster);
        admitted.then_some(Action::Transition(Transition::Admitted))
    }

    /// Requests the configured role and registration until they have taken effect. An operator's
    /// later changes are left alone, until the node restarts or joins again.
    ///
    /// A `Join` carries neither, so the server starts with the cluster's defaults for its name.
    pub(crate) fn apply_options(&mut self, cx: &View) -> Vec<Action> {
        let (node, options) = (cx.id(), &cx.options.join);
        let Some(config) = cx.cluster_config else { return Vec::new() };
        let Some(server) = config.servers.get(&node) else { return Vec::new() };
        // An entry that lacks the current incarnation is out of date.
        let is_current = server.incarnation == Some(cx.identity.incarnation());
        if cx.state != State::Member || !is_current || self.options_applied == Some(server.joined) {
            return Vec::new();
        }
        // The role applies at every start. The registration applies only if this process has
        // joined, under a name to which the cluster's defaults assign no role.
        let has_joined = self.tenure.admitted > ConfigVersion::ZERO;
        let is_new = has_joined && !config.defaults.roles.contains_key(&server.name);
        let role = options.role.filter(|role| *role != server.role).map(OperatorChange::Role);
        let registration = options.registration.filter(|r| is_new && *r != server.registration);
        if role.is_none() && registration.is_none() {
            self.options_applied = Some(server.joined);
        } else if cx.now >= self.options_retry {
            self.options_retry = cx.now + cx.options.timings.retry;
            let changes = role.into_iter().chain(registration.map(OperatorChange::Registration));
            let command = |change| ConfigCommand::Operator { node, name: None, change };
            return changes.map(command).map(Action::RequestChange).collect();
        }
        Vec::new()
    }

    /// Requests to join again if a peer reports this node's removal. The node's own log may never
    /// show it, because the leader stops replicating to a removed server.
    pub(super) fn on_peer_info(&mut self, cx: &View, info: &PeerInfo) -> Option<Action> {
        if cx.state == State::Joining && info.coordinator.is_some() && self.in_flight.is_none() {
            self.next_request = cx.now; // There is a coordinator to ask now.
        }
        // A node that an operator removes while it is running stops instead: see
        // `Lifecycle::check_removal`. If the removal preceded this start, an operator has started
        // the node on purpose. Test: `server_removed_while_down_rejoins_on_restart`.
        let may_rejoin =
            cx.state == State::Returning || cx.state == State::Member && !info.you_were_removed;
        (may_rejoin && self.tenure.is_missing_at(cx, info)).then(|| self.rejoin(cx, info.version))
    }

    /// Requests to join again if the applied configuration excludes this node. Otherwise it would
    /// campaign for ever in a cluster that has forgotten it.
    /// Test: `server_that_cannot_send_is_removed_and_rejoins`.
    pub(super) fn rejoin_if_removed(&mut self, cx: &View) -> Option<Action> {
        let (config, raft) = cx.cluster_config.zip(cx.raft)?;
        // A leader that is removed as a member completes its own removal and then steps down. One
        // that was removed before this start may lead because no other node can. It rejoins, once
        // it has applied its whole log.
        // Test: `server_that_commits_its_own_old_leave_after_a_restart_rejoins`.
        let may_rejoin = match cx.state {
            State::Member => !raft.is_leader(),
            State::Returning => !raft.is_leader() || cx.is_coordinator(),
            _ => false,
        };
        let is_removed = self.tenure.is_missing_from(cx, config);
        (may_rejoin && is_removed).then(|| self.rejoin(cx, config.version))
    }

    /// Requests to join again, because configuration `version` excludes this node.
    fn rejoin(&mut self, cx: &View, version: ConfigVersion) -> Action {
        debug_assert!(version >= self.tenure.admitted, "the removal precedes the admission");
        self.tenure.removed = self.tenure.removed.max(version);
        self.next_request = cx.now;
        Action::Transition(Transition::Removed)
    }
}

/// Makes a restarted node a member again once the leader confirms it. Followers may not know yet
/// that this node was removed while it was down. A node that is itself the coordinator confirms its
/// membership in `Cluster::coordinate`.
pub(crate) fn confirm_return(cx: &View) -> Option<Action> {
    let info = cx.links.info(cx.raft?.leader()?)?;
    let confirmed = info.you_are_member && info.cluster == cx.identity.cluster;
    (cx.state == State::Returning && confirmed).then_some(Action::Transition(Transition::Confirmed))
}

/// Whether this node may join the cluster of the peer that sent `info`.
fn may_join(cx: &View, info: &PeerInfo) -> bool {
    info.cluster.is_some_and(|cluster| cx.identity.cluster.is_none_or(|own| own == cluster))
}
