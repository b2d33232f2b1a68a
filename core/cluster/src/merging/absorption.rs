//! Absorbs another cluster of the same group that has no databases.
//!
//! This runs on the coordinator of the surviving cluster:
//!
//! 1. It commits an *offer* (`Absorb`). A cluster with an open offer cannot dissolve, so this one
//!    will still exist when the other's servers arrive.
//! 2. It asks the other coordinator to dissolve, and repeats that until there is an outcome.
//! 3. The other cluster commits `Dissolve`. That entry is rejected if the cluster has a database by
//!    then, so no outdated report can cause a loss of data. Its members act only on that entry.
//! 4. This cluster commits `Absorbed`. The record lets it tell servers that were down during the
//!    merge where their cluster has gone: see `dissolution`.
//!
//! An open offer blocks every merge in which this cluster would dissolve, so most of this file is
//! about withdrawing offers that lead nowhere.
//!
//! The offers are in `Configuration::absorbed`, and [`MergeState`] holds only their timers. A new
//! coordinator resumes at step 2 without knowing the previous coordinator's requests, and so may
//! withdraw an offer on which the other cluster is acting. The other cluster has no databases, and
//! its servers join whichever cluster they find, or bootstrap a new cluster.
//! Test: `merge_completes_despite_a_crash_at_any_point`.

use std::collections::BTreeMap;

use super::remote::{RemoteCluster, RemoteClusters, Side, absorption_of, remote_clusters};
use super::{InFlight, LifecycleContext, SURVIVOR_ADDRESSES_MAX};
use crate::configuration::{Absorption, ConfigCommand, Configuration, Rejection};
use crate::ids::{ClusterId, Index, LinkId, Term};
use crate::marks::sometimes;
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse};

/// The progress of an offer that is proposed or committed. A reservation without databases has one
/// too, of which it uses only `last_seen`.
#[derive(Default, Debug)]
struct Offer {
    in_flight: Option<InFlight>,
    /// When the other cluster was last asked to dissolve, unless it has refused since. While set,
    /// it may have dissolved or may still do so.
    dissolve_requested_at: Option<Time>,
    /// The earliest time for the next request.
    next: Time,
    /// When the other cluster last had a coordinator.
    last_seen: Time,
    /// The log entry that withdraws the offer, once proposed.
    withdrawal: Option<(Index, Term)>,
}

impl Offer {
    /// Whether a withdrawal is proposed. The configuration lists the offer until that is applied.
    fn is_withdrawing(&self, cx: &LifecycleContext) -> bool {
        self.withdrawal.is_some_and(|entry| cx.view().is_entry_pending(entry))
    }

    /// Proposes to withdraw the offer. On a slow disk, proposing that in every run would append
    /// hundreds of entries. Test: `offer_is_withdrawn_only_once_on_a_slow_disk`.
    fn withdraw(&mut self, cx: &mut LifecycleContext, cluster: ClusterId) {
        if !self.is_withdrawing(cx) {
            sometimes!(OfferWithdrawn);
            self.withdrawal = cx.propose(&ConfigCommand::WithdrawAbsorb { cluster });
        }
    }

    /// Asks the other cluster to dissolve, if a request is due. The offer must be committed.
    fn pursue(&mut self, cx: &mut LifecycleContext, config: &Configuration, other: &RemoteCluster) {
        self.last_seen = cx.now;
        if cx.now < self.next || self.is_withdrawing(cx) {
            return;
        }
        let Some(link) = other.coordinator.and_then(|it| cx.link_or_dial(it)) else { return };
        let id = cx.requests.next_id();
        let servers = config.servers.values().take(SURVIVOR_ADDRESSES_MAX);
        let addresses = servers.map(|server| server.addresses.node).collect();
        let request = CoordinatorRequest::Dissolve { into: config.cluster, addresses };
        self.in_flight = Some(cx.send(link, id, request));
        self.dissolve_requested_at = Some(cx.now);
        // Each request can cost the other cluster an entry, so allow it two intervals to commit
        // one.
        self.next = cx.now + cx.options.timings.retry * 2;
    }
}

/// The coordinator's offers to absorb other clusters.
#[derive(Default, Debug)]
pub(crate) struct MergeState {
    offers: BTreeMap<ClusterId, Offer>,
}

impl MergeState {
    /// The offer to `cluster`. Its timers start now if it is new, or was made by a predecessor.
    fn offer(&mut self, cluster: ClusterId, now: Time) -> &mut Offer {
        let new = Offer { next: now, last_seen: now, ..Offer::default() };
        self.offers.entry(cluster).or_insert(new)
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        for offer in self.offers.values_mut() {
            offer.in_flight.take_if(|request| request.link == link);
        }
    }

    /// Makes, pursues and withdraws offers. Runs on the coordinator. `has_plan` means that conflict
    /// resolution has decided to dissolve this cluster.
    pub(super) fn drive(&mut self, cx: &mut LifecycleContext, has_plan: bool) {
        let Some(config) = cx.cluster_config.clone() else { return };
        let others = remote_clusters(cx);
        // A cluster without a coordinator can neither dissolve nor absorb this one. An offer to it,
        // or waiting for its offer, would only keep this cluster from merging with a third.
        // Test: `an_offer_to_a_cluster_without_quorum_does_not_keep_this_one_from_dissolving`.
        let active = || others.values().filter(|other| other.coordinator.is_some());
        let dissolving = has_plan || active().any(|other| other.survivor == Some(Side::Remote));
        // A cluster with databases gets no offer. It requests a reservation on its own initiative.
        for other in active().filter(|it| it.survivor == Some(Side::Local) && it.databases == 0) {
            let (cluster, record) = (other.cluster, config.absorbed.get(&other.cluster));
            let is_new = record.is_none() && !self.offers.contains_key(&cluster);
            if record == Some(&Absorption::Offered) {
                self.offer(cluster, cx.now).pursue(cx, &config, other);
            } else if is_new
                && !dissolving
                && cx.propose(&ConfigCommand::Absorb { cluster }).is_some()
            {
                self.offer(cluster, cx.now);
            }
        }
        self.expire(cx, &others, dissolving);
    }

    /// Withdraws the offers and releases the empty reservations that lead nowhere. `dissolving`
    /// means that this cluster expects to dissolve, which any open offer would prevent.
    fn expire(&mut self, cx: &mut LifecycleContext, others: &RemoteClusters, dissolving: bool) {
        let Some(config) = cx.cluster_config.clone() else { return };
        let (now, limit) = (cx.now, cx.options.timings.max_no_heartbeat);
        for (&cluster, state) in &config.absorbed {
            let other = others.get(&cluster);
            if let Some(reserved) = config.reservations.get(&cluster) {
                // The source may have dissolved and be about to join, so only the source or an
                // operator releases a reservation with databases. No data depends on one without,
                // and it has no name that an operator could drop. It expires once its cluster has
                // disappeared, whatever the record of that cluster says.
                // Test: `a_reservation_without_databases_expires_after_its_cluster_was_absorbed`.
                if reserved.databases.is_empty() {
                    let offer = self.offer(cluster, now);
                    if other.is_some_and(|other| other.coordinator.is_some()) {
                        offer.last_seen = now;
                    } else if now.since(offer.last_seen) > limit {
                        offer.last_seen = now;
                        release_reservation(cx, cluster);
                    }
                }
            } else if *state == Absorption::Offered {
                let offer = self.offer(cluster, now);
                let vanished = now.since(offer.last_seen) > limit;
                let outranked = other.is_some_and(|other| other.survivor == Some(Side::Remote));
                // Keep the offer while the other cluster may be dissolving. Without it, this one
                // could dissolve into the other at the same time, and neither would remain.
                let pending = offer.dissolve_requested_at.is_some_and(|at| now.since(at) <= limit);
                if (vanished || outranked || dissolving) && !pending {
                    offer.withdraw(cx, cluster);
                }
            } else {
                self.offers.remove(&cluster);
            }
        }
        // An offer that the configuration does not list is still uncommitted, or was rejected, lost
        // or withdrawn. Forgetting it lets `drive` make it again. That waits for the time of the
        // next request, so that a refused offer is not made and withdrawn in a tight loop.
        self.offers.retain(|cluster, offer| {
            let may_commit = offer.withdrawal.is_none() && now.since(offer.last_seen) < limit;
            config.absorbed.contains_key(cluster) || may_commit || now < offer.next
        });
    }

    /// On the other side: decides whether this cluster may propose to dissolve at the request of
    /// `into`. Whether it has databases or open offers is left to `configuration::apply`.
    pub(crate) fn check_dissolve_request(
        &mut self,
        cx: &mut LifecycleContext,
        into: ClusterId,
    ) -> Result<(), Rejection> {
        let own = cx.cluster_config.as_ref().ok_or(Rejection::InvalidBootstrapState)?.cluster;
        let would_survive = |other: &RemoteCluster| other.survivor == Some(Side::Local);
        match absorption_of(cx, into) {
            // Each cluster has made an offer to the other, so neither can dissolve. The one with
            // the larger id withdraws. Test: `crossed_offers_are_resolved`.
            Some(Absorption::Offered) if own > into => {
                sometimes!(OffersCrossed);
                self.offer(into, cx.now).withdraw(cx, into);
                Err(Rejection::MergeInProgress)
            }
            // This cluster was recovered from `into`. If that is empty, its servers move here one
            // by one, so no cluster would be left if this one dissolved as well.
            Some(Absorption::Abandoned)
                if remote_clusters(cx).get(&into).is_none_or(would_survive) =>
            {
                Err(Rejection::TargetDissolved { into })
            }
            _ => Ok(()),
        }
    }

    /// Handles the response to a dissolve request. Does nothing unless `id` is such a request.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        id: u64,
        response: &CoordinatorResponse,
    ) {
        use CoordinatorResponse::{Done, Refused};
        let mut offers = self.offers.iter_mut();
        let awaiting = offers.find(|(_, offer)| offer.in_flight.is_some_and(|it| it.id == id));
        let Some((&cluster, offer)) = awaiting else { return };
        offer.in_flight = None;
        if matches!(response, Refused(_)) {
            offer.dissolve_requested_at = None;
        }
        if !cx.view().is_coordinator() {
            return;
        }
        match response {
            Done { .. } => {
                cx.propose(&ConfigCommand::Absorbed { cluster });
                // It may have reserved an import earlier, and has dropped its databases since.
                // Test: `reservation_is_released_when_the_source_dissolves_empty`.
                release_reservation(cx, cluster);
            }
            // The cluster had already dissolved into this one, and the first response was lost.
            // Test: `dissolved_cluster_confirms_again_if_its_response_was_lost`.
            Refused(Rejection::Dissolved { into }) if Some(*into) == cx.identity.cluster => {
                sometimes!(DissolveResponseLost);
                cx.propose(&ConfigCommand::Absorbed { cluster });
            }
            // It has dissolved into a third cluster, which its servers join, or is no longer empty.
            Refused(Rejection::Dissolved { .. } | Rejection::HoldsDatabases) => {
                offer.withdraw(cx, cluster)
            }
            // It has an open offer, possibly to this cluster. Again the larger id withdraws.
            Refused(Rejection::MergeInProgress) if cx.identity.cluster > Some(cluster) => {
                offer.withdraw(cx, cluster)
            }
            _ => {}
        }
    }
}

/// Releases the reservation, if any, of a cluster that will import nothing.
fn release_reservation(cx: &mut LifecycleContext, cluster: ClusterId) {
    let reserved = cx.cluster_config.as_ref().and_then(|config| config.reservations.get(&cluster));
    if let Some(attempt) = reserved.map(|reservation| reservation.attempt) {
        cx.propose(&ConfigCommand::Release { cluster, attempt });
    }
}
