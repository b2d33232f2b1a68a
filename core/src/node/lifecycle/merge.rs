//! Merges two clusters of the same group that discover each other.
//!
//! The surviving cluster first commits an offer to absorb the other, and only then asks it to
//! dissolve. Members of the other cluster act only on the committed dissolution.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::conflict::{Inspections, Resolver};
use crate::configuration::{Absorption, ConfigCommand, Configuration, Rejection};
use crate::ids::{ClusterId, ConfigVersion, Index, LinkId, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::node::context::view;
use crate::node::peers::admission;
use crate::node::{Event, Node, Output, State, StopReason};
use crate::time::Time;
use crate::wire::{Packet, PeerInfo, Request, Response};

/// How long the coordinator keeps running to replicate the dissolution to its members.
const LINGER: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Default, Debug)]
struct AbsorbOffer {
    in_flight: Option<(u64, LinkId)>,
    /// When the other cluster was last asked to dissolve, unless it has refused since. While set,
    /// it may have dissolved or may still do so.
    dissolve_requested_at: Option<Time>,
    next: Time,
    /// When the other cluster last had a coordinator. The offer is withdrawn if that cluster
    /// disappears or loses its quorum.
    last_seen: Time,
    /// The log entry that withdraws the offer, once proposed.
    withdrawal: Option<(Index, Term)>,
}

impl AbsorbOffer {
    fn new(now: Time) -> Self {
        Self { next: now, last_seen: now, ..Self::default() }
    }
}

#[derive(Default, Debug)]
pub(crate) struct MergeState {
    offers: BTreeMap<ClusterId, AbsorbOffer>,
    pub split_with: BTreeMap<ClusterId, Option<Rejection>>,
    /// Set once the cluster has dissolved: the deadline for this node to stop.
    pub stop_deadline: Option<Time>,
    pub resolver: Resolver,
    pub inspections: Inspections,
}

impl MergeState {
    pub(crate) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self { resolver: Resolver::new(now, logs_at_start), ..Self::default() }
    }

    fn offer(&mut self, cluster: ClusterId, now: Time) -> &mut AbsorbOffer {
        self.offers.entry(cluster).or_insert(AbsorbOffer::new(now))
    }

    pub(crate) fn link_down(&mut self, link: LinkId) {
        for offer in self.offers.values_mut() {
            if offer.in_flight.is_some_and(|(_, via)| via == link) {
                offer.in_flight = None;
            }
        }
    }
}

/// Another cluster of the same group, as reported by its most up-to-date connected member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteCluster {
    pub cluster: ClusterId,
    pub version: ConfigVersion,
    /// The number of databases, including reserved ones.
    pub databases: u32,
    servers: u32,
    pub coordinator: Option<(NodeId, SocketAddr)>,
    /// What the other cluster has recorded about this one.
    pub our_status: Option<Absorption>,
}

impl Node {
    /// Whether this cluster survives a merge with `other`.
    ///
    /// - If only one has databases, that one survives.
    /// - If both have, the one with several servers survives, because a single server can import
    ///   its databases. `None` if both have several servers.
    /// - If neither has, a recovered cluster survives its predecessor, whose servers follow
    ///   individually.
    /// - Otherwise the smaller id survives.
    ///
    /// Reserved databases count: a cluster cannot dissolve before the importing server arrives,
    /// which may never happen.
    pub(crate) fn survives(&self, other: &RemoteCluster) -> Option<bool> {
        let config = self.cluster_config.as_ref()?;
        match (config.database_count_with_reserved() == 0, other.databases == 0) {
            (false, false) => match (config.servers.len() == 1, other.servers == 1) {
                (false, false) => None,
                (false, true) => Some(true),
                (true, false) => Some(false),
                (true, true) => Some(config.cluster < other.cluster),
            },
            (false, true) => Some(true),
            (true, false) => Some(false),
            (true, true) if self.was_recovered_from(other.cluster) => Some(true),
            (true, true) if other.our_status == Some(Absorption::Abandoned) => Some(false),
            (true, true) => Some(config.cluster < other.cluster),
        }
    }

    fn absorption_of(&self, cluster: ClusterId) -> Option<Absorption> {
        self.cluster_config.as_ref()?.absorbed.get(&cluster).copied()
    }

    /// Whether this cluster was created from `cluster` by `recover --unsafe`.
    fn was_recovered_from(&self, cluster: ClusterId) -> bool {
        self.absorption_of(cluster) == Some(Absorption::Abandoned)
    }

    /// Whether this cluster expects to dissolve into one of `others`.
    fn expects_to_dissolve(&self, others: &BTreeMap<ClusterId, RemoteCluster>) -> bool {
        self.merge.resolver.plan().is_some()
            || others.values().any(|o| o.coordinator.is_some() && self.survives(o) == Some(false))
    }

    /// The other clusters that this one may merge with.
    pub(crate) fn remote_clusters(&self) -> BTreeMap<ClusterId, RemoteCluster> {
        self.clusters_on_links(|link| !admission::is_untrusted(view!(self), link))
    }

    fn clusters_on_links(
        &self,
        include: impl Fn(LinkId) -> bool,
    ) -> BTreeMap<ClusterId, RemoteCluster> {
        let mut others = BTreeMap::<ClusterId, RemoteCluster>::new();
        for (_, info) in self.links.peers().values().filter(|(link, _)| include(*link)) {
            let Some(cluster) = info.cluster.filter(|c| Some(*c) != self.identity.cluster) else {
                continue;
            };
            let known = others.get(&cluster).map(|other| other.version).unwrap_or_default();
            if info.version < known || info.version == Default::default() {
                continue;
            }
            let PeerInfo { version, databases, servers, coordinator, your_cluster, .. } = **info;
            let our_status = your_cluster;
            let other =
                RemoteCluster { cluster, version, databases, servers, coordinator, our_status };
            others.insert(cluster, other);
        }
        others
    }

    /// Makes, pursues and withdraws absorption offers. Runs on the coordinator.
    pub(crate) fn drive_merge(&mut self) {
        let others = self.remote_clusters();
        for other in others.values() {
            // A cluster with databases requests a reservation on its own initiative.
            if self.survives(other) == Some(true) && other.databases == 0 {
                self.offer(other, &others);
            }
        }
        self.withdraw_stale_offers(self.now, &others);
    }

    fn offer(&mut self, other: &RemoteCluster, others: &BTreeMap<ClusterId, RemoteCluster>) {
        let Some(config) = self.cluster_config.clone() else { return };
        match config.absorbed.get(&other.cluster) {
            None => {
                // An offer to a cluster without a coordinator would only keep this one from
                // dissolving.
                let has_leader = other.coordinator.is_some();
                if has_leader
                    && !self.expects_to_dissolve(others)
                    && !self.merge.offers.contains_key(&other.cluster)
                {
                    let absorb = ConfigCommand::Absorb { cluster: other.cluster };
                    if self.propose(&absorb).is_some() {
                        self.merge.offer(other.cluster, self.now).last_seen = self.now;
                    }
                }
            }
            Some(Absorption::Offered) => self.request_dissolution(other, &config),
            Some(Absorption::Done | Absorption::Abandoned) => {}
        }
    }

    fn request_dissolution(&mut self, other: &RemoteCluster, config: &Configuration) {
        let (now, retry) = (self.now, self.config.timings.retry);
        let Some(coordinator) = other.coordinator else { return };
        self.merge.offer(other.cluster, now).last_seen = now;
        let Some(offer) = self.merge.offers.get(&other.cluster).copied() else { return };
        if now < offer.next || self.is_withdrawing(other.cluster) {
            return;
        }
        let Some(link) = self.link_or_dial(coordinator) else { return };
        let id = self.next_request_id();
        let addresses = config.servers.values().map(|s| s.addresses.node).take(16).collect();
        let request = Request::Dissolve { into: config.cluster, addresses };
        if let Some(offer) = self.merge.offers.get_mut(&other.cluster) {
            offer.in_flight = Some((id, link));
            offer.dissolve_requested_at = Some(now);
            offer.next = now + retry * 2;
        }
        self.send_packet(link, &Packet::Request { id, request });
    }

    /// Decides whether this cluster may dissolve at the request of `into`.
    ///
    /// If both made an offer, the larger id withdraws. A recovered cluster never dissolves into its
    /// empty predecessor: that cluster's servers move here individually, so none would be left.
    pub(crate) fn check_dissolve_request(&mut self, into: ClusterId) -> Result<(), Rejection> {
        let Some(config) = &self.cluster_config else {
            return Err(Rejection::InvalidBootstrapState);
        };
        let offered = config.absorbed.get(&into) == Some(&Absorption::Offered);
        if offered && config.cluster > into {
            sometimes!(OffersCrossed);
            self.withdraw(into);
            return Err(Rejection::MergeInProgress);
        }
        let survives = |other: &RemoteCluster| self.survives(other) == Some(true);
        if self.was_recovered_from(into) && self.remote_clusters().get(&into).is_none_or(survives) {
            return Err(Rejection::TargetDissolved { into });
        }
        Ok(())
    }

    /// Handles the response to a dissolve request. Returns false if `id` is not such a request.
    pub(crate) fn on_merge_response(&mut self, id: u64, response: &Response) -> bool {
        let awaited =
            |offer: &AbsorbOffer| offer.in_flight.is_some_and(|(awaited, _)| awaited == id);
        let Some((&cluster, offer)) =
            self.merge.offers.iter_mut().find(|(_, offer)| awaited(offer))
        else {
            return false;
        };
        offer.in_flight = None;
        if matches!(response, Response::Refused(_)) {
            offer.dissolve_requested_at = None;
        }
        if !self.is_coordinator() {
            return true;
        }
        match response {
            Response::Done { .. } => {
                let _ = self.propose(&ConfigCommand::Absorbed { cluster });
                self.release_reservation(cluster);
            }
            Response::Refused(Rejection::Dissolved { into })
                if Some(*into) == self.identity.cluster =>
            {
                // The cluster had already dissolved, and the first response was lost.
                sometimes!(DissolveResponseLost);
                let _ = self.propose(&ConfigCommand::Absorbed { cluster });
            }
            // It dissolved into a third cluster, which its servers join.
            Response::Refused(Rejection::Dissolved { .. }) => self.withdraw(cluster),
            Response::Refused(Rejection::HoldsDatabases) => self.withdraw(cluster),
            Response::Refused(Rejection::MergeInProgress)
                if self.identity.cluster > Some(cluster) =>
            {
                self.withdraw(cluster);
            }
            _ => {}
        }
        true
    }

    /// Releases the reservation of a cluster that will import nothing.
    fn release_reservation(&mut self, cluster: ClusterId) {
        let reserved =
            self.cluster_config.as_ref().and_then(|config| config.reservations.get(&cluster));
        if let Some(attempt) = reserved.map(|reservation| reservation.attempt) {
            let _ = self.propose(&ConfigCommand::Release { cluster, attempt });
        }
    }

    /// Proposes withdrawing an offer, once. The configuration lists the offer until the entry is
    /// applied, which can take long on a slow disk.
    fn withdraw(&mut self, cluster: ClusterId) {
        if self.is_withdrawing(cluster) {
            return;
        }
        sometimes!(OfferWithdrawn);
        let withdrawal = self.propose(&ConfigCommand::WithdrawAbsorb { cluster });
        self.merge.offer(cluster, self.now).withdrawal = withdrawal;
    }

    fn is_withdrawing(&self, cluster: ClusterId) -> bool {
        let withdrawal = self.merge.offers.get(&cluster).and_then(|offer| offer.withdrawal);
        withdrawal.is_some_and(|entry| self.is_entry_pending(entry))
    }

    /// Withdraws offers to clusters that have disappeared or would now survive, and all offers if
    /// this cluster expects to dissolve.
    fn withdraw_stale_offers(&mut self, now: Time, others: &BTreeMap<ClusterId, RemoteCluster>) {
        let Some(config) = self.cluster_config.clone() else { return };
        let limit = self.config.timings.max_no_heartbeat;
        let dissolving = self.expects_to_dissolve(others);
        for (cluster, state) in &config.absorbed {
            if *state != Absorption::Offered {
                self.merge.offers.remove(cluster);
                continue;
            }
            if config
                .reservations
                .get(cluster)
                .is_some_and(|reserved| reserved.databases.is_empty())
            {
                self.expire_empty_reservation(*cluster, others);
            }
            if config.reservations.contains_key(cluster) {
                continue; // Only the importing cluster or an operator releases a reservation.
            }
            let offer = *self.merge.offer(*cluster, now);
            let vanished = now.since(offer.last_seen) > limit;
            let outranked = others.get(cluster).is_some_and(|o| self.survives(o) == Some(false));
            // Keep the offer while the other cluster may be dissolving, or each could dissolve into
            // the other.
            let pending = offer.dissolve_requested_at.is_some_and(|at| now.since(at) <= limit);
            if (vanished || outranked || dissolving) && !pending {
                self.withdraw(*cluster);
            }
        }
        let absorbed = |cluster: &ClusterId| config.absorbed.contains_key(cluster);
        // Forget offers whose entry was rejected or lost, so that they are made again.
        let pending = |o: &AbsorbOffer| o.withdrawal.is_none() && now.since(o.last_seen) < limit;
        self.merge.offers.retain(|c, offer| absorbed(c) || pending(offer));
    }

    /// Releases a reservation without databases once its server has disappeared. No data depends on
    /// it, and it has no name that an operator could drop.
    fn expire_empty_reservation(
        &mut self,
        cluster: ClusterId,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) {
        let now = self.now;
        let offer = self.merge.offer(cluster, now);
        if others.get(&cluster).is_some_and(|other| other.coordinator.is_some()) {
            offer.last_seen = now;
        } else if now.since(offer.last_seen) > self.config.timings.max_no_heartbeat {
            offer.last_seen = now;
            self.release_reservation(cluster);
        }
    }

    /// Rechecks peers' reports that this cluster has dissolved. A report is ignored while this node
    /// may still have databases to import.
    pub(crate) fn follow_dissolutions(&mut self) {
        let peers = self.links.peers();
        let reported = peers.iter().map(|(peer, (_, info))| (*peer, info.your_cluster));
        let ended =
            reported.filter(|(_, status)| !matches!(status, None | Some(Absorption::Offered)));
        for peer in ended.map(|(peer, _)| peer).collect::<Vec<_>>() {
            if !self.stopped {
                self.follow_dissolution(peer);
            }
        }
    }

    /// Emits an event for each newly detected split. Runs on every member.
    pub(crate) fn watch_split(&mut self) {
        let others = self.clusters_on_links(|_| true);
        let split = others.values().filter_map(|other| {
            let conflict = self.merge_conflict_with(other.cluster).filter(|_| other.databases > 0);
            let conflict = conflict.or_else(|| self.contradicts_dissolution(other));
            let split = conflict.is_some() || self.survives(other).is_none();
            split.then_some((other.cluster, conflict))
        });
        let split: BTreeMap<ClusterId, Option<Rejection>> = match &self.cluster_config {
            Some(config) if config.database_count_with_reserved() > 0 => split.collect(),
            _ => BTreeMap::new(),
        };
        for (other, conflict) in &split {
            if self.merge.split_with.get(other) != Some(conflict) {
                sometimes!(SplitSeen);
                let event = Event::Split { other: *other, conflict: conflict.clone() };
                self.out.push_back(Output::Event(event));
            }
        }
        self.merge.split_with = split;
    }

    /// Detects that one of the two clusters is still running although the other has recorded it as
    /// dissolved.
    fn contradicts_dissolution(&self, other: &RemoteCluster) -> Option<Rejection> {
        let ended = Some(Absorption::Done);
        let local_alive = other.our_status == ended && self.is_live_with_databases();
        let is_running = other.coordinator.is_some() && other.servers > 1 && other.databases > 0;
        let remote_alive = self.absorption_of(other.cluster) == ended && is_running;
        (local_alive || remote_alive).then_some(Rejection::RecordedAsDissolved)
    }

    /// Schedules this node's stop after the dissolution was applied.
    pub(crate) fn on_dissolved(&mut self) {
        if self.merge.stop_deadline.is_none() {
            let leads = self.raft.as_ref().is_some_and(|raft| raft.is_leader());
            let linger = if leads { LINGER } else { Duration::ZERO };
            self.merge.stop_deadline = Some(self.now + linger);
        }
    }

    /// Stops the node of a dissolved cluster, once the members have disconnected or the linger time
    /// is over.
    pub(crate) fn stop_if_dissolved(&mut self) {
        let Some(until) = self.merge.stop_deadline else { return };
        let members_gone = self.raft.as_ref().is_some_and(|raft| {
            let others = raft.membership().members().into_iter().filter(|n| *n != self.id());
            raft.is_leader() && others.into_iter().all(|n| !self.links.has_link(n))
        });
        if self.now < until && !members_gone {
            return;
        }
        if self.state == State::Leaving {
            // The next start finds the dissolution in the log and continues from there.
            self.finish_leaving(StopReason::Left);
            return;
        }
        let Some(config) = &self.cluster_config else { return };
        let Some(dissolved) = &config.dissolved_into else { return };
        let (into, addresses) = (dissolved.into, dissolved.addresses.clone());
        let (from, importer_id) =
            (config.cluster, dissolved.imports_databases.then_some(self.id()));
        let (committed, archived) = (true, self.archived_shards(config));
        self.stop(StopReason::Dissolved {
            from,
            into,
            addresses,
            committed,
            importer_id,
            archived,
        });
    }

    /// Whether this cluster has or reserves a database. Unapplied entries count, because they may
    /// be committed without this node's knowledge.
    fn may_hold_databases(&self) -> bool {
        let applied =
            self.cluster_config.as_ref().is_some_and(|c| c.database_count_with_reserved() > 0);
        use ConfigCommand::{CreateDatabase, Reserve};
        let adds = |command| matches!(command, None | Some(CreateDatabase { .. } | Reserve { .. }));
        applied || self.unapplied_commands().any(adds)
    }

    /// Whether this cluster has a leader or had one recently.
    fn had_recent_quorum(&self) -> bool {
        self.reported.quorum_lost_for(self.now) <= self.config.timings.max_no_heartbeat
    }

    /// Whether this cluster is evidently running with databases, whatever a peer claims.
    ///
    /// An old clone of a data directory, from a time when its server was the only voter, may have
    /// dissolved under this cluster's id. A real straggler finds no leader, or one that has lost
    /// its quorum and steps down. A sole voter cannot tell itself from such a clone, so it does not
    /// count as running.
    fn is_live_with_databases(&self) -> bool {
        let multi_voter =
            self.raft.as_ref().is_some_and(|raft| raft.membership().voters().len() > 1);
        multi_voter && self.had_recent_quorum() && self.may_hold_databases()
    }

    /// Whether `cluster` may be dissolving into this one.
    fn may_be_absorbing(&self, cluster: ClusterId) -> bool {
        self.absorption_of(cluster) == Some(Absorption::Offered) && self.had_recent_quorum()
    }

    /// Stops this node so that it joins `into` at `address`, importing and archiving no copy.
    pub(crate) fn follow_into(
        &mut self,
        from: ClusterId,
        into: ClusterId,
        address: Option<SocketAddr>,
        committed: bool,
    ) {
        let (addresses, importer_id, archived) = (Vec::from_iter(address), None, Vec::new());
        self.stop(StopReason::Dissolved {
            from,
            into,
            addresses,
            committed,
            importer_id,
            archived,
        });
    }

    /// Makes a straggler follow when a peer in another cluster reports that this cluster has ended.
    ///
    /// A reported dissolution rests on a committed entry, which is valid only if no database is
    /// left behind. It therefore overrides an outdated local configuration, unless this cluster is
    /// evidently still running. An abandoned cluster may still have databases, so its nodes follow
    /// only if it has none, or if their log is damaged, so that they could never serve them again.
    pub(crate) fn follow_dissolution(&mut self, peer: NodeId) {
        let Some(info) = self.links.info(peer) else { return };
        let (Some(from), Some(into)) = (self.identity.cluster, info.cluster) else { return };
        let is_damaged = self.raft.as_ref().is_some_and(|raft| raft.abstains());
        let committed = match info.your_cluster {
            Some(Absorption::Done) if !self.is_live_with_databases() => true,
            Some(Absorption::Abandoned)
                if (is_damaged || !self.may_hold_databases()) && !self.may_be_absorbing(into) =>
            {
                false
            }
            _ => return,
        };
        let can_follow = !matches!(self.state, State::Leaving | State::Left | State::Founding);
        if self.may_discover_own_import() {
            return; // If this node holds the databases, its own log will report the dissolution.
        }
        if from != into && can_follow {
            sometimes!(StragglerFollows);
            self.follow_into(from, into, self.links.address(peer), committed);
        }
    }
}
