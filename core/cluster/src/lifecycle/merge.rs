//! Merges two clusters of the same group that discover each other.
//!
//! The surviving cluster first commits an offer to absorb the other, and only then asks it to
//! dissolve. Members of the other cluster act only on the committed dissolution.

use std::collections::BTreeMap;

use super::context::LifecycleContext;
use super::remote::{RemoteCluster, remote_clusters, survives, was_recovered_from};
use crate::View;
use crate::configuration::{Absorption, ConfigCommand, Configuration, Rejection};
use crate::ids::{ClusterId, Index, LinkId, Term};
use crate::marks::sometimes;
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse, Packet};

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

/// The coordinator's offers to absorb other clusters.
#[derive(Default, Debug)]
pub(crate) struct MergeState {
    offers: BTreeMap<ClusterId, AbsorbOffer>,
}

impl MergeState {
    fn offer(&mut self, cluster: ClusterId, now: Time) -> &mut AbsorbOffer {
        self.offers.entry(cluster).or_insert(AbsorbOffer::new(now))
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        for offer in self.offers.values_mut() {
            if offer.in_flight.is_some_and(|(_, via)| via == link) {
                offer.in_flight = None;
            }
        }
    }

    /// Makes, pursues and withdraws absorption offers. Runs on the coordinator. `has_plan` means
    /// that this cluster plans to give way to another.
    pub(super) fn drive(&mut self, cx: &mut LifecycleContext, has_plan: bool) {
        let others = remote_clusters(&cx.view());
        // Whether this cluster expects to dissolve into one of the others.
        let outranks =
            |o: &RemoteCluster| o.coordinator.is_some() && survives(&cx.view(), o) == Some(false);
        let dissolving = has_plan || others.values().any(outranks);
        for other in others.values() {
            // A cluster with databases requests a reservation on its own initiative.
            if survives(&cx.view(), other) == Some(true) && other.databases == 0 {
                self.pursue(cx, other, dissolving);
            }
        }
        self.withdraw_stale_offers(cx, &others, dissolving);
    }

    fn pursue(&mut self, cx: &mut LifecycleContext, other: &RemoteCluster, dissolving: bool) {
        let Some(config) = cx.cluster_config.clone() else { return };
        match config.absorbed.get(&other.cluster) {
            None => {
                // An offer to a cluster without a coordinator would only keep this one from
                // dissolving.
                let has_leader = other.coordinator.is_some();
                if has_leader && !dissolving && !self.offers.contains_key(&other.cluster) {
                    let absorb = ConfigCommand::Absorb { cluster: other.cluster };
                    if cx.node.propose(&absorb).is_some() {
                        self.offer(other.cluster, cx.now).last_seen = cx.now;
                    }
                }
            }
            Some(Absorption::Offered) => self.request_dissolution(cx, other, &config),
            Some(Absorption::Done | Absorption::Abandoned) => {}
        }
    }

    fn request_dissolution(
        &mut self,
        cx: &mut LifecycleContext,
        other: &RemoteCluster,
        config: &Configuration,
    ) {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        let Some(coordinator) = other.coordinator else { return };
        self.offer(other.cluster, now).last_seen = now;
        let Some(offer) = self.offers.get(&other.cluster).copied() else { return };
        if now < offer.next || self.is_withdrawing(&cx.view(), other.cluster) {
            return;
        }
        let Some(link) = cx.link_or_dial(coordinator) else { return };
        let id = cx.requests.next_id();
        let addresses = config.servers.values().map(|s| s.addresses.node).take(16).collect();
        let request = CoordinatorRequest::Dissolve { into: config.cluster, addresses };
        if let Some(offer) = self.offers.get_mut(&other.cluster) {
            offer.in_flight = Some((id, link));
            offer.dissolve_requested_at = Some(now);
            offer.next = now + retry * 2;
        }
        cx.node.send_packet(link, &Packet::Request { id, request });
    }

    /// Decides whether this cluster may dissolve at the request of `into`.
    ///
    /// If both made an offer, the larger id withdraws. A recovered cluster never dissolves into its
    /// empty predecessor: that cluster's servers move here individually, so none would be left.
    pub(crate) fn check_dissolve_request(
        &mut self,
        cx: &mut LifecycleContext,
        into: ClusterId,
    ) -> Result<(), Rejection> {
        let Some(config) = &cx.cluster_config else {
            return Err(Rejection::InvalidBootstrapState);
        };
        let offered = config.absorbed.get(&into) == Some(&Absorption::Offered);
        if offered && config.cluster > into {
            sometimes!(OffersCrossed);
            self.withdraw(cx, into);
            return Err(Rejection::MergeInProgress);
        }
        let survives = |other: &RemoteCluster| survives(&cx.view(), other) == Some(true);
        if was_recovered_from(&cx.view(), into)
            && remote_clusters(&cx.view()).get(&into).is_none_or(survives)
        {
            return Err(Rejection::TargetDissolved { into });
        }
        Ok(())
    }

    /// Handles the response to a dissolve request. Does nothing unless `id` is such a request.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        id: u64,
        response: &CoordinatorResponse,
    ) {
        let awaited =
            |offer: &AbsorbOffer| offer.in_flight.is_some_and(|(awaited, _)| awaited == id);
        let Some((&cluster, offer)) = self.offers.iter_mut().find(|(_, offer)| awaited(offer))
        else {
            return;
        };
        offer.in_flight = None;
        if matches!(response, CoordinatorResponse::Refused(_)) {
            offer.dissolve_requested_at = None;
        }
        if !cx.view().is_coordinator() {
            return;
        }
        match response {
            CoordinatorResponse::Done { .. } => {
                let _ = cx.node.propose(&ConfigCommand::Absorbed { cluster });
                release_reservation(cx, cluster);
            }
            CoordinatorResponse::Refused(Rejection::Dissolved { into })
                if Some(*into) == cx.identity.cluster =>
            {
                // The cluster had already dissolved, and the first response was lost.
                sometimes!(DissolveResponseLost);
                let _ = cx.node.propose(&ConfigCommand::Absorbed { cluster });
            }
            // It dissolved into a third cluster, which its servers join.
            CoordinatorResponse::Refused(Rejection::Dissolved { .. }) => self.withdraw(cx, cluster),
            CoordinatorResponse::Refused(Rejection::HoldsDatabases) => self.withdraw(cx, cluster),
            CoordinatorResponse::Refused(Rejection::MergeInProgress)
                if cx.identity.cluster > Some(cluster) =>
            {
                self.withdraw(cx, cluster);
            }
            _ => {}
        }
    }

    /// Proposes withdrawing an offer, once. The configuration lists the offer until the entry is
    /// applied, which can take long on a slow disk.
    fn withdraw(&mut self, cx: &mut LifecycleContext, cluster: ClusterId) {
        if self.is_withdrawing(&cx.view(), cluster) {
            return;
        }
        sometimes!(OfferWithdrawn);
        let withdrawal = cx.node.propose(&ConfigCommand::WithdrawAbsorb { cluster });
        self.offer(cluster, cx.now).withdrawal = withdrawal;
    }

    fn is_withdrawing(&self, cx: &View, cluster: ClusterId) -> bool {
        let withdrawal = self.offers.get(&cluster).and_then(|offer| offer.withdrawal);
        withdrawal.is_some_and(|entry| cx.is_entry_pending(entry))
    }

    /// Withdraws offers to clusters that have disappeared or would now survive, and all offers if
    /// this cluster expects to dissolve.
    fn withdraw_stale_offers(
        &mut self,
        cx: &mut LifecycleContext,
        others: &BTreeMap<ClusterId, RemoteCluster>,
        dissolving: bool,
    ) {
        let Some(config) = cx.cluster_config.clone() else { return };
        let (now, limit) = (cx.now, cx.options.timings.max_no_heartbeat);
        for (cluster, state) in &config.absorbed {
            if let Some(reserved) = config.reservations.get(cluster) {
                // Only the importing cluster or an operator releases one with databases.
                if reserved.databases.is_empty() {
                    self.expire_empty_reservation(cx, *cluster, others);
                }
                continue;
            }
            if *state != Absorption::Offered {
                self.offers.remove(cluster);
                continue;
            }
            let offer = *self.offer(*cluster, now);
            let vanished = now.since(offer.last_seen) > limit;
            let outranked =
                others.get(cluster).is_some_and(|o| survives(&cx.view(), o) == Some(false));
            // Keep the offer while the other cluster may be dissolving, or each could dissolve into
            // the other.
            let pending = offer.dissolve_requested_at.is_some_and(|at| now.since(at) <= limit);
            if (vanished || outranked || dissolving) && !pending {
                self.withdraw(cx, *cluster);
            }
        }
        let absorbed = |cluster: &ClusterId| config.absorbed.contains_key(cluster);
        // Forget offers whose entry was rejected or lost, so that they are made again. One that was
        // refused is not made again at once.
        let pending = |o: &AbsorbOffer| {
            now < o.next || o.withdrawal.is_none() && now.since(o.last_seen) < limit
        };
        self.offers.retain(|c, offer| absorbed(c) || pending(offer));
    }

    /// Releases a reservation without databases once its server has disappeared. No data depends on
    /// it, and it has no name that an operator could drop.
    fn expire_empty_reservation(
        &mut self,
        cx: &mut LifecycleContext,
        cluster: ClusterId,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) {
        let now = cx.now;
        let offer = self.offer(cluster, now);
        if others.get(&cluster).is_some_and(|other| other.coordinator.is_some()) {
            offer.last_seen = now;
        } else if now.since(offer.last_seen) > cx.options.timings.max_no_heartbeat {
            offer.last_seen = now;
            release_reservation(cx, cluster);
        }
    }
}

/// Releases the reservation of a cluster that will import nothing.
fn release_reservation(cx: &mut LifecycleContext, cluster: ClusterId) {
    let reserved = cx.cluster_config.as_ref().and_then(|config| config.reservations.get(&cluster));
    if let Some(attempt) = reserved.map(|reservation| reservation.attempt) {
        let _ = cx.node.propose(&ConfigCommand::Release { cluster, attempt });
    }
}
