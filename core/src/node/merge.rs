//! Merges two clusters of the same group that discover each other.
//!
//! The surviving cluster first commits an offer to absorb the other, and only then asks it to
//! dissolve. Members of the other cluster act only on the committed dissolution.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::conflict::{Inspections, Resolver};
use super::context::view;
use super::document::decode_command;
use super::{Event, Node, Output, State, StopReason, admission};
use crate::configuration::{Absorption, ConfigCommand, Rejection};
use crate::ids::{ClusterId, ConfigVersion, Index, LinkId, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::raft::Payload;
use crate::time::Time;
use crate::wire::{Packet, Request, Response};

/// How long the coordinator keeps running to replicate the dissolution to its members.
const LINGER: Duration = Duration::from_secs(2);

/// An offer to absorb another cluster.
#[derive(Clone, Copy, Debug)]
struct Offer {
    asked: Option<(u64, LinkId)>,
    /// When the other cluster was last asked to dissolve, unless it has refused since. While set,
    /// it may have dissolved or may still do so.
    open_since: Option<Time>,
    next: Time,
    /// When the other cluster last had a coordinator. The offer is withdrawn if that cluster
    /// disappears or loses its quorum.
    seen: Time,
    /// The log entry that withdraws the offer, once proposed.
    withdrawal: Option<(Index, Term)>,
}

impl Offer {
    fn new(now: Time) -> Self {
        Self { asked: None, open_since: None, next: now, seen: now, withdrawal: None }
    }
}

#[derive(Default, Debug)]
pub(super) struct Merge {
    offers: BTreeMap<ClusterId, Offer>,
    pub split_with: BTreeMap<ClusterId, Option<Rejection>>,
    /// Set once the cluster has dissolved: the deadline for this node to stop.
    pub dissolved: Option<Time>,
    pub resolver: Resolver,
    pub inspections: Inspections,
}

impl Merge {
    pub(super) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self { resolver: Resolver::new(now, logs_at_start), ..Self::default() }
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        for offer in self.offers.values_mut() {
            if offer.asked.is_some_and(|(_, over)| over == link) {
                offer.asked = None;
            }
        }
    }
}

/// Another cluster of the same group, as reported by its most up-to-date connected member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Other {
    pub cluster: ClusterId,
    pub version: ConfigVersion,
    /// The number of databases, including reserved ones.
    pub databases: u32,
    servers: u32,
    pub coordinator: Option<(NodeId, SocketAddr)>,
    /// What the other cluster has recorded about this one.
    pub says: Option<Absorption>,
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
    pub(super) fn survives(&self, other: &Other) -> Option<bool> {
        let document = self.document.as_ref()?;
        match (document.databases_promised() == 0, other.databases == 0) {
            (false, false) => match (document.servers.len() == 1, other.servers == 1) {
                (false, false) => None,
                (false, true) => Some(true),
                (true, false) => Some(false),
                (true, true) => Some(document.cluster < other.cluster),
            },
            (false, true) => Some(true),
            (true, false) => Some(false),
            (true, true) if self.has_given_up(other.cluster) => Some(true),
            (true, true) if other.says == Some(Absorption::Abandoned) => Some(false),
            (true, true) => Some(document.cluster < other.cluster),
        }
    }

    fn has_on_record(&self, cluster: ClusterId) -> Option<Absorption> {
        self.document.as_ref()?.absorbed.get(&cluster).copied()
    }

    /// Whether this cluster was created from `cluster` by `recover --unsafe`.
    fn has_given_up(&self, cluster: ClusterId) -> bool {
        self.has_on_record(cluster) == Some(Absorption::Abandoned)
    }

    /// Whether this cluster expects to dissolve into one of `others`.
    fn is_to_go(&self, others: &BTreeMap<ClusterId, Other>) -> bool {
        self.merge.resolver.plan().is_some()
            || others.values().any(|o| o.coordinator.is_some() && self.survives(o) == Some(false))
    }

    /// The other clusters that this one may merge with.
    pub(super) fn others(&self) -> BTreeMap<ClusterId, Other> {
        self.clusters_behind(|link| !admission::is_untrusted(view!(self), link))
    }

    fn clusters_behind(&self, include: impl Fn(LinkId) -> bool) -> BTreeMap<ClusterId, Other> {
        let mut others = BTreeMap::new();
        let mut versions = BTreeMap::new();
        for (_, info) in self.links.peers().values().filter(|(link, _)| include(*link)) {
            let Some(cluster) = info.cluster.filter(|c| Some(*c) != self.identity.cluster) else {
                continue;
            };
            let known = versions.get(&cluster).copied().unwrap_or_default();
            if info.version < known || info.version == Default::default() {
                continue;
            }
            versions.insert(cluster, info.version);
            let (databases, servers, coordinator) =
                (info.databases, info.servers, info.coordinator);
            let (says, version) = (info.your_cluster, info.version);
            others
                .insert(cluster, Other { cluster, version, databases, servers, coordinator, says });
        }
        others
    }

    /// Makes, pursues and withdraws absorption offers. Runs on the coordinator.
    pub(super) fn drive_merge(&mut self) {
        let others = self.others();
        let now = self.now;
        for other in others.values() {
            // A cluster with databases requests a reservation on its own initiative.
            if self.survives(other) == Some(true) && other.databases == 0 {
                self.offer(other, &others);
            }
        }
        self.withdraw_stale_offers(now, &others);
    }

    fn offer(&mut self, other: &Other, others: &BTreeMap<ClusterId, Other>) {
        let Some(document) = self.document.clone() else { return };
        match document.absorbed.get(&other.cluster) {
            None => {
                // An offer to a cluster without a coordinator would only keep this one from
                // dissolving.
                let able = other.coordinator.is_some();
                if able && !self.is_to_go(others) && !self.merge.offers.contains_key(&other.cluster)
                {
                    let absorb = ConfigCommand::Absorb { cluster: other.cluster };
                    if self.propose(&absorb).is_some() {
                        self.note_offer(other.cluster);
                    }
                }
            }
            Some(Absorption::Offered) => self.ask_to_dissolve(other, &document),
            Some(Absorption::Done | Absorption::Abandoned) => {}
        }
    }

    fn note_offer(&mut self, cluster: ClusterId) {
        let now = self.now;
        let offer = self.merge.offers.entry(cluster);
        offer.or_insert(Offer::new(now)).seen = now;
    }

    fn ask_to_dissolve(&mut self, other: &Other, document: &crate::configuration::Configuration) {
        if other.coordinator.is_some() {
            self.note_offer(other.cluster);
        }
        let (now, retry) = (self.now, self.config.timings.retry);
        let Some((node, addr)) = other.coordinator else { return };
        let Some(offer) = self.merge.offers.get(&other.cluster).copied() else { return };
        if now < offer.next || self.is_withdrawing(other.cluster) {
            return;
        }
        let Some(link) = self.links.usable(node) else {
            self.want(addr, Some(node));
            return;
        };
        let id = self.next_request();
        let addresses = document.servers.values().map(|s| s.addresses.node).take(16).collect();
        let request = Request::Dissolve { into: document.cluster, addresses };
        if let Some(offer) = self.merge.offers.get_mut(&other.cluster) {
            offer.asked = Some((id, link));
            offer.open_since = Some(now);
            offer.next = now + retry * 2;
        }
        self.send_packet(link, &Packet::Request { id, request });
    }

    /// Decides whether this cluster may dissolve at the request of `into`.
    ///
    /// If both made an offer, the larger id withdraws. A recovered cluster never dissolves into its
    /// empty predecessor: that cluster's servers move here individually, so none would be left.
    pub(super) fn may_dissolve(&mut self, into: ClusterId) -> Result<(), Rejection> {
        let Some(document) = &self.document else { return Err(Rejection::NotFounding) };
        let offered = document.absorbed.get(&into) == Some(&Absorption::Offered);
        if offered && document.cluster > into {
            sometimes!(OffersCrossed);
            self.withdraw(into);
            return Err(Rejection::Absorbing);
        }
        let survives = |other: &Other| self.survives(other) == Some(true);
        if self.has_given_up(into) && self.others().get(&into).is_none_or(survives) {
            return Err(Rejection::IntoEnded { into });
        }
        Ok(())
    }

    /// Handles the response to a dissolve request. Returns false if `id` is not such a request.
    pub(super) fn on_merge_response(
        &mut self,
        _from: NodeId,
        id: u64,
        response: &Response,
    ) -> bool {
        let offers = self.merge.offers.iter();
        let asked = offers.filter(|(_, o)| o.asked.is_some_and(|(asked, _)| asked == id));
        let Some(cluster) = asked.map(|(c, _)| *c).next() else { return false };
        if let Some(offer) = self.merge.offers.get_mut(&cluster) {
            offer.asked = None;
            if matches!(response, Response::Refused(_)) {
                offer.open_since = None;
            }
        }
        if !self.is_coordinator() {
            return true;
        }
        match response {
            Response::Done { .. } => {
                let _ = self.propose(&ConfigCommand::Absorbed { cluster });
                self.expect_nothing_of(cluster);
            }
            Response::Refused(Rejection::Dissolved { into })
                if Some(*into) == self.identity.cluster =>
            {
                // The cluster had already dissolved, and the first response was lost.
                sometimes!(DissolvedUnheard);
                let _ = self.propose(&ConfigCommand::Absorbed { cluster });
            }
            // It dissolved into a third cluster, which its servers join.
            Response::Refused(Rejection::Dissolved { .. }) => self.withdraw(cluster),
            Response::Refused(Rejection::HoldsDatabases) => self.withdraw(cluster),
            Response::Refused(Rejection::Absorbing) if self.identity.cluster > Some(cluster) => {
                self.withdraw(cluster);
            }
            _ => {}
        }
        true
    }

    /// Releases the reservation of a cluster that will import nothing.
    fn expect_nothing_of(&mut self, cluster: ClusterId) {
        let awaited = self.document.as_ref().and_then(|document| document.bringing.get(&cluster));
        if let Some(attempt) = awaited.map(|bringing| bringing.attempt) {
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
        let now = self.now;
        self.merge.offers.entry(cluster).or_insert(Offer::new(now)).withdrawal = withdrawal;
    }

    fn is_withdrawing(&self, cluster: ClusterId) -> bool {
        let withdrawal = self.merge.offers.get(&cluster).and_then(|offer| offer.withdrawal);
        withdrawal.is_some_and(|entry| self.is_open(entry))
    }

    /// Withdraws offers to clusters that have disappeared or would now survive, and all offers if
    /// this cluster expects to dissolve.
    fn withdraw_stale_offers(&mut self, now: Time, others: &BTreeMap<ClusterId, Other>) {
        let Some(document) = self.document.clone() else { return };
        let limit = self.config.timings.max_no_heartbeat;
        let to_go = self.is_to_go(others);
        for (cluster, state) in &document.absorbed {
            if *state != Absorption::Offered {
                self.merge.offers.remove(cluster);
                continue;
            }
            if document.bringing.get(cluster).is_some_and(|awaited| awaited.databases.is_empty()) {
                self.expire_empty_reservation(*cluster, others);
            }
            if document.bringing.contains_key(cluster) {
                continue; // Only the importing cluster or an operator releases a reservation.
            }
            let offer = self.merge.offers.entry(*cluster);
            let offer = *offer.or_insert(Offer::new(now));
            let gone = now.since(offer.seen) > limit;
            let lost = others.get(cluster).is_some_and(|o| self.survives(o) == Some(false));
            // Keep the offer while the other cluster may be dissolving, or each could dissolve into
            // the other.
            let open = offer.open_since.is_some_and(|at| now.since(at) <= limit);
            if (gone || lost || to_go) && !open {
                self.withdraw(*cluster);
            }
        }
        let absorbed = |cluster: &ClusterId| document.absorbed.contains_key(cluster);
        // Forget offers whose entry was rejected or lost, so that they are made again.
        let open = |o: &Offer| o.withdrawal.is_none() && now.since(o.seen) < limit;
        self.merge.offers.retain(|c, offer| absorbed(c) || open(offer));
    }

    /// Releases a reservation without databases once its server has disappeared. No data depends on
    /// it, and it has no name that an operator could drop.
    fn expire_empty_reservation(
        &mut self,
        cluster: ClusterId,
        others: &BTreeMap<ClusterId, Other>,
    ) {
        let now = self.now;
        let offer = self.merge.offers.entry(cluster).or_insert(Offer::new(now));
        if others.get(&cluster).is_some_and(|other| other.coordinator.is_some()) {
            offer.seen = now;
        } else if now.since(offer.seen) > self.config.timings.max_no_heartbeat {
            offer.seen = now;
            self.expect_nothing_of(cluster);
        }
    }

    /// Rechecks peers' reports that this cluster has dissolved. A report is ignored while this node
    /// may still have databases to import.
    pub(super) fn follow_dissolutions(&mut self) {
        let peers = self.links.peers();
        let said = peers.iter().map(|(peer, (_, info))| (*peer, info.your_cluster));
        let ended = said.filter(|(_, it)| !matches!(it, None | Some(Absorption::Offered)));
        for peer in ended.map(|(peer, _)| peer).collect::<Vec<_>>() {
            if !self.stopped {
                self.follow_dissolution(peer);
            }
        }
    }

    /// Emits an event for each newly detected split. Runs on every member.
    pub(super) fn watch_split(&mut self) {
        let others = self.clusters_behind(|_| true);
        let split = others.values().filter_map(|other| {
            let clash = self.clash_with(other.cluster).filter(|_| other.databases > 0);
            let clash = clash.or_else(|| self.belies(other));
            let split = clash.is_some() || self.survives(other).is_none();
            split.then_some((other.cluster, clash))
        });
        let split: BTreeMap<ClusterId, Option<Rejection>> = match &self.document {
            Some(document) if document.databases_promised() > 0 => split.collect(),
            _ => BTreeMap::new(),
        };
        for (other, clash) in &split {
            if self.merge.split_with.get(other) != Some(clash) {
                sometimes!(SplitSeen);
                let event = Event::Split { other: *other, clash: clash.clone() };
                self.out.push_back(Output::Event(event));
            }
        }
        self.merge.split_with = split;
    }

    /// Detects that one of the two clusters is still running although the other has recorded it as
    /// dissolved.
    fn belies(&self, other: &Other) -> Option<Rejection> {
        let ended = Some(Absorption::Done);
        let this = other.says == ended && self.goes_on();
        let goes_on = other.coordinator.is_some() && other.servers > 1 && other.databases > 0;
        let that = self.has_on_record(other.cluster) == ended && goes_on;
        (this || that).then_some(Rejection::EndedOnRecord)
    }

    /// Schedules this node's stop after the dissolution was applied.
    pub(super) fn on_dissolved(&mut self) {
        if self.merge.dissolved.is_none() {
            let leads = self.raft.as_ref().is_some_and(|raft| raft.is_leader());
            let linger = if leads { LINGER } else { Duration::ZERO };
            self.merge.dissolved = Some(self.now + linger);
        }
    }

    /// Stops the node of a dissolved cluster, once the members have disconnected or the linger time
    /// is over.
    pub(super) fn go_if_dissolved(&mut self) {
        let Some(until) = self.merge.dissolved else { return };
        let told = self.raft.as_ref().is_some_and(|raft| {
            let others = raft.membership().members().into_iter().filter(|n| *n != self.id());
            raft.is_leader() && others.into_iter().all(|n| !self.links.any(n))
        });
        if self.now < until && !told {
            return;
        }
        if self.state == State::Leaving {
            // The next start finds the dissolution in the log and continues from there.
            self.finish_leaving(StopReason::Left);
            return;
        }
        let Some(document) = &self.document else { return };
        let Some(dissolved) = &document.dissolved_into else { return };
        let (into, addresses) = (dissolved.into, dissolved.addresses.clone());
        let (from, brings) = (document.cluster, dissolved.brings.then_some(self.id()));
        let archived = self.archived_shards(document);
        self.stop(StopReason::Dissolved {
            from,
            into,
            addresses,
            committed: true,
            brings,
            archived,
        });
    }

    /// Whether this cluster has or reserves a database. Unapplied entries count, because they may
    /// be committed without this node's knowledge.
    fn may_hold_databases(&self) -> bool {
        let applied = self.document.as_ref().is_some_and(|d| d.databases_promised() > 0);
        applied
            || self.raft.as_ref().is_some_and(|raft| {
                let open = raft.applied().0 + 1..=raft.last_index().0;
                let mut entries = open.filter_map(|index| raft.entry(Index(index)));
                entries.any(|entry| match &entry.payload {
                    Payload::Data(data) => matches!(
                        decode_command(data),
                        None | Some(
                            ConfigCommand::CreateDatabase { .. } | ConfigCommand::Reserve { .. }
                        )
                    ),
                    Payload::Empty | Payload::Membership(_) => false,
                })
            })
    }

    /// Whether this cluster has a leader or had one recently.
    fn may_decide(&self) -> bool {
        self.reported.quorum_lost_for(self.now) <= self.config.timings.max_no_heartbeat
    }

    /// Whether this cluster is evidently running with databases, whatever a peer claims.
    ///
    /// An old clone of a data directory, from a time when its server was the only voter, may have
    /// dissolved under this cluster's id. A real straggler finds no leader, or one that has lost
    /// its quorum and steps down. A sole voter cannot tell itself from such a clone, so it does not
    /// count as running.
    fn goes_on(&self) -> bool {
        let several = self.raft.as_ref().is_some_and(|raft| raft.membership().voters().len() > 1);
        several && self.may_decide() && self.may_hold_databases()
    }

    /// Whether `cluster` may be dissolving into this one.
    fn may_take_in_all_of(&self, cluster: ClusterId) -> bool {
        self.has_on_record(cluster) == Some(Absorption::Offered) && self.may_decide()
    }

    /// Makes a straggler follow when a peer in another cluster reports that this cluster has ended.
    ///
    /// A reported dissolution rests on a committed entry, which is valid only if no database is
    /// left behind. It therefore overrides an outdated local configuration, unless this cluster is
    /// evidently still running. An abandoned cluster may still have databases, so its nodes follow
    /// only if it has none.
    pub(super) fn follow_dissolution(&mut self, peer: NodeId) {
        let Some(info) = self.links.info(peer) else { return };
        let (Some(from), Some(into)) = (self.identity.cluster, info.cluster) else { return };
        let committed = match info.your_cluster {
            Some(Absorption::Done) if !self.goes_on() => true,
            Some(Absorption::Abandoned)
                if !self.may_hold_databases() && !self.may_take_in_all_of(into) =>
            {
                false
            }
            _ => return,
        };
        let still = !matches!(self.state, State::Leaving | State::Left | State::Founding);
        if self.may_yet_bring() {
            return; // If this node holds the databases, its own log will report the dissolution.
        }
        if from != into && still {
            let said = self.links.hello(peer).map(|hello| hello.addresses.node);
            let addresses = said.into_iter().collect();
            sometimes!(StragglerFollows);
            self.stop(StopReason::Dissolved {
                from,
                into,
                addresses,
                committed,
                brings: None,
                archived: Vec::new(),
            });
        }
    }
}
