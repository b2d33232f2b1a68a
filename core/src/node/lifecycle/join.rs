//! Joining a cluster, and rejoining it after a restart or a removal.

use std::collections::BTreeSet;

use crate::configuration::{ConfigCommand, OperatorChange, Rejection, Server};
use crate::ids::{ClusterId, ConfigVersion, LinkId, LogId, NodeId};
use crate::node::context::{Context, View, context, view};
use crate::node::control::coordinator::join_command;
use crate::node::persist::AfterPersist;
use crate::node::{Event, Node, State};
use crate::storage::{RecoveredLog, StorageOp};
use crate::time::Time;
use crate::wire::{Packet, PeerInfo, Request, Response};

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
    pub refused: Option<Rejection>,
    /// The configuration version that admitted this node. Its absence from older versions means
    /// nothing.
    pub joined_version: ConfigVersion,
    /// The latest configuration version known to exclude this node. Its presence in older versions
    /// means nothing.
    pub removed_version: ConfigVersion,
    /// The `joined` version of the membership for which the join options have taken effect.
    options_applied: Option<ConfigVersion>,
    /// When the join options may be requested again.
    options_retry: Time,
}

impl JoinState {
    /// Whether join requests have found no coordinator for longer than an election takes.
    pub(crate) fn is_stalled(&self) -> bool {
        self.leaderless_responses > 6
    }

    pub(crate) fn next(&self) -> Time {
        self.next
    }

    pub(crate) fn link_down(&mut self, now: Time, link: LinkId) {
        if self.in_flight.is_some_and(|(_, via, _)| via == link) {
            self.in_flight = None;
            self.next = now;
        }
    }

    /// Whether a peer with a sufficiently recent configuration reports that this node is not a
    /// member.
    pub(crate) fn peer_reports_removal(&self, cx: &View, info: &PeerInfo) -> bool {
        info.cluster.is_some()
            && info.cluster == cx.identity.cluster
            && !info.you_are_member
            && self.is_current_version(cx, info.version)
    }

    /// Whether `version` is at least as recent as anything this node knows about its membership.
    fn is_current_version(&self, cx: &View, version: ConfigVersion) -> bool {
        version > ConfigVersion::ZERO && version >= cx.config_version().max(self.joined_version)
    }

    /// Whether the latest known configuration excludes this node, even if the peer that reported it
    /// has disconnected.
    pub(crate) fn is_known_removed(&self, cx: &View) -> bool {
        self.is_current_version(cx, self.removed_version)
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
}

impl Node {
    /// Requests the configured role and registration until they have taken effect. An operator's
    /// later changes are left alone.
    pub(crate) fn apply_join_options(&mut self) {
        let (node, options) = (self.id(), &self.config.join);
        let Some(config) = self.cluster_config.as_ref().filter(|_| self.state == State::Member)
        else {
            return;
        };
        // An entry that lacks the current incarnation is out of date.
        let is_current = |server: &&Server| server.incarnation == Some(self.identity.incarnation());
        let Some(server) = config.servers.get(&node).filter(is_current) else { return };
        if self.joining.options_applied == Some(server.joined) {
            return;
        }
        let is_new = self.joining.joined_version > ConfigVersion::ZERO
            && !config.defaults.roles.contains_key(&server.name);
        let role = options.role.filter(|role| *role != server.role).map(OperatorChange::Role);
        let registration = options.registration.filter(|r| is_new && *r != server.registration);
        if role.is_none() && registration.is_none() {
            self.joining.options_applied = Some(server.joined);
        } else if self.now >= self.joining.options_retry {
            self.joining.options_retry = self.now + self.config.timings.retry;
            for change in role.into_iter().chain(registration.map(OperatorChange::Registration)) {
                let command = ConfigCommand::Operator { node, name: None, change };
                self.submit_shard_request(Request::Change(command));
            }
        }
    }

    pub(crate) fn update_join_state(&mut self, info: &PeerInfo) {
        match self.state {
            State::Joining if info.coordinator.is_some() && self.joining.in_flight.is_none() => {
                self.joining.next = self.now;
            }
            State::Returning | State::Member if info.cluster == self.identity.cluster => {
                // A node that an operator removed while it was running stops: see `check_removal`.
                let by_operator = info.you_were_removed && self.state == State::Member;
                if self.joining.peer_reports_removal(view!(self), info) && !by_operator {
                    self.rejoin(info.version);
                }
            }
            _ => {}
        }
    }

    /// Starts joining if any peer reports a cluster. This is polled because, with two links to a
    /// peer, the one about to be closed may hide the `PeerInfo` received on the other.
    pub(crate) fn check_for_cluster(&mut self) {
        let joinable = |info: &PeerInfo| wants_to_join(view!(self), info.cluster) && !info.damaged;
        if self.state == State::Discovering && self.links.infos().any(joinable) {
            self.set_state(State::Joining);
            self.joining.next = self.now;
        }
    }

    /// Requests to join again, because configuration `version` excludes this node.
    pub(crate) fn rejoin(&mut self, version: ConfigVersion) {
        self.joining.removed_version = self.joining.removed_version.max(version);
        self.joining.next = self.now;
        self.set_state(State::Joining);
    }

    /// Becomes a member again once the leader confirms it. Followers may not know yet that this
    /// node was removed while it was down.
    pub(crate) fn confirm_return(&mut self) {
        if self.state != State::Returning {
            return;
        }
        let leader = self.raft.as_ref().and_then(|raft| raft.leader());
        let info = leader.and_then(|leader| self.links.info(leader));
        if info.is_some_and(|i| i.you_are_member && i.cluster == self.identity.cluster) {
            self.set_state(State::Member);
        }
    }

    /// Sends a join request to the coordinator, or to a member that can name it.
    pub(crate) fn request_join(&mut self) {
        let (now, retry) = (self.now, self.config.timings.retry);
        if self.state != State::Joining || now < self.joining.next {
            return;
        }
        self.joining.next = now + retry;
        if self.is_coordinator() {
            // A voter that was removed from the configuration can still be elected coordinator.
            let command = join_command(self.id(), &view!(self).hello());
            match self.dry_run(&command) {
                Ok(_) => _ = self.propose(&command),
                Err(rejection) => self.joining.report_join_rejection(context!(self), &rejection),
            }
            return;
        }
        if self.joining.in_flight.is_some_and(|(_, _, at)| now.since(at) < retry * 4) {
            return;
        }
        let Some((link, cluster)) = self.joining.join_target(view!(self)) else {
            let joinable = |info: &PeerInfo| wants_to_join(view!(self), info.cluster);
            if self.identity.cluster.is_none() && !self.links.infos().any(joinable) {
                self.set_state(State::Discovering);
                self.discovery.begin(now);
            }
            return;
        };
        let id = self.next_request_id();
        let request = Request::Join {
            name: view!(self).name(),
            addresses: self.config.addresses,
            dissolved_from: self.identity.dissolved_from,
            imports_from: self.identity.imports_from,
        };
        self.joining.in_flight = Some((id, link, now));
        self.joining.last_cluster = Some(cluster);
        self.send_packet(link, &Packet::Request { id, request });
    }

    /// Handles the response to a join request. Returns false if `id` is not that request.
    pub(crate) fn on_join_response(&mut self, from: NodeId, id: u64, response: &Response) -> bool {
        if self.joining.in_flight.is_none_or(|(req, _, _)| req != id) {
            return false;
        }
        self.joining.in_flight = None;
        let retry = self.config.timings.retry;
        self.joining.next = self.now + retry;
        let leaderless_responses = std::mem::take(&mut self.joining.leaderless_responses);
        match response {
            Response::Done { cluster, version } if self.state == State::Joining => {
                self.on_join_accepted(*cluster, *version);
            }
            Response::Done { .. } => {}
            Response::NotCoordinator { coordinator } => {
                // A new leader is ready within a few disk writes, so retry soon and then back off.
                let backoff = retry / 10 * (1 << leaderless_responses.min(4));
                self.joining.next = self.now + backoff.min(retry);
                self.joining.leaderless_responses = leaderless_responses.saturating_add(1);
                let hint = coordinator.filter(|(node, _)| *node != from);
                if hint.and_then(|hint| self.link_or_dial(hint)).is_some() {
                    self.joining.next = self.now;
                }
            }
            Response::Refused(rejection) => {
                self.joining.record_join_rejection(view!(self));
                self.joining.report_join_rejection(context!(self), rejection);
            }
            Response::Unknown => self.joining.next = self.now,
        }
        true
    }

    fn on_join_accepted(&mut self, cluster: ClusterId, version: ConfigVersion) {
        self.joining.refused = None;
        self.joining.refused_by.clear();
        self.joining.joined_version = version;
        if self.identity.cluster == Some(cluster) {
            self.set_state(State::Member);
            return;
        }
        if self.identity.cluster.is_some() {
            return; // The node already belongs to a different cluster.
        }
        self.identity.enter_cluster(cluster, view!(self).name());
        // Discard entries left by a bootstrap that crashed. Recovered under this cluster's
        // identity, they would let the node elect itself.
        self.persist.push(StorageOp::DropLog { log: LogId::CONFIGURATION }, None);
        self.persist.push(self.identity.storage_op(), Some(AfterPersist::Joined));
        // Open the log now, so that no message from the coordinator is missed. Outgoing messages
        // wait until the identity is durable.
        self.open_log(RecoveredLog::default());
        self.set_state(State::Member);
    }
}

fn wants_to_join(cx: &View, cluster: Option<ClusterId>) -> bool {
    let target = cx.config.import_target.filter(|_| cx.identity.imports_from.is_some());
    match cx.identity.cluster.or(target) {
        Some(only) => cluster == Some(only),
        None => cluster.is_some(),
    }
}
