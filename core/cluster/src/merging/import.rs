//! The importing side of a merge: a single-server cluster moves its databases into another cluster.
//!
//! The invariants of the protocol are described with the import commands in
//! [`crate::configuration`]. This module decides when the *source* takes each step:
//!
//! 1. It chooses a *target*, and checks that it could dissolve and has the disk space.
//! 2. It asks the target for a *reservation* of its database names, its server name and room for
//!    both. A dissolution cannot be undone, so whatever could reject the later join must fail here.
//! 3. It seals its shards. A *sealed* shard executes nothing more, and its copy durably holds its
//!    entire log.
//! 4. It commits its dissolution. The node then stops, a new one joins the target, and the host
//!    installs the files.
//!
//! The source serves normally until step 3, and can give up until step 4. The dissolution is
//! proposed only after all shards are sealed, and they stay sealed unless it is known to have been
//! rejected. Every acknowledged write is therefore in the imported files.
//! Test: `importer_crash_at_any_step_loses_and_duplicates_nothing`.
//!
//! If the [`Resolver`] has a [`MergePlan`], that names the target and the databases to archive
//! instead of importing them. The steps are otherwise the same.
//!
//! A restart forgets all progress before step 4. The source starts over, and asks any other cluster
//! that still holds a reservation for it to release that. A restart after step 4 leaves the
//! dissolution in the log, and a host that finds it there opens its shards sealed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::conflict::{MergePlan, Resolver};
use super::remote::{RemoteCluster, RemoteClusters, Side, remote_clusters};
use super::{Action, InFlight, LifecycleContext, SURVIVOR_ADDRESSES_MAX};
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, HostValue, ImportReservation, ImportedDatabase,
    Rejection, ReservationOrder, ShardRef,
};
use crate::ids::{ClusterId, DatabaseId, Index, LogId, NodeId, Term};
use crate::raft::Raft;
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse};
use crate::{Event, Output, State, configuration, unapplied_commands};

/// If sealing takes longer than this, the shards are unsealed and the import is retried later. This
/// bounds how long an import that does not succeed blocks writes.
const SEAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before requesting a reservation again after a rejection.
const RESERVATION_BACKOFF: Duration = Duration::from_secs(3);
/// A target that is busy with other merges for this long counts as having rejected the import.
const BUSY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a disk space check is awaited, and how long its result stays valid.
const SPACE_CHECK_TTL: Duration = Duration::from_secs(30);
/// A wait that should end at any moment, such as for an election, is polled this many times per
/// `Timings::retry`. That is about once per run of the coordinator's tasks.
const POLLS_PER_RETRY: u32 = 4;

/// The state of this single-server cluster's attempt to import its databases into another cluster.
#[derive(Default, Debug)]
pub(crate) struct ImportSource {
    /// Makes the plan for a merge that needs more than a plain import.
    pub resolver: Resolver,
    /// The resolver's plan that the current attempt carries out. A new plan restarts the attempt.
    plan: Option<MergePlan>,
    /// The cluster to dissolve into. The next six fields describe the attempt with that cluster.
    target: Option<ClusterId>,
    /// The reservation request that awaits its response.
    pub(super) in_flight: Option<InFlight>,
    /// The databases in the last reservation request, with the ids that they get in the target.
    databases: Vec<ImportedDatabase>,
    /// The host's restrictions in that request.
    restrictions: Option<HostValue>,
    /// When the target granted the reservation.
    reserved_at: Option<Time>,
    /// A request id drawn once all shards were sealed. Only a later summary confirms the plan.
    seal_request_id: Option<u64>,
    /// The proposed dissolution in the local configuration log.
    dissolve_entry: Option<(Index, Term)>,
    /// The earliest time for the next reservation request.
    next_attempt: Time,
    /// The last obstacle to an import into each cluster, found by either side, and its time.
    rejections: BTreeMap<ClusterId, (Rejection, Time)>,
    /// Since when all reservation requests have met transient rejections, whatever their target.
    busy_since: Option<Time>,
    /// When each cluster was last asked to release its reservation.
    last_release: BTreeMap<ClusterId, Time>,
    /// When the disk space was last asked for or reported.
    space_checked_at: Option<Time>,
    /// The result of that check, or `None` while it is awaited.
    has_space: Option<bool>,
}

impl ImportSource {
    fn archived(&self) -> BTreeSet<DatabaseId> {
        self.plan.as_ref().map(MergePlan::archived).unwrap_or_default()
    }

    pub(crate) fn rejection_from(&self, cluster: ClusterId) -> Option<&Rejection> {
        self.rejections.get(&cluster).map(|(reason, _)| reason)
    }

    /// The last rejection by each cluster. Almost always empty.
    pub(crate) fn conflicts(&self) -> BTreeMap<ClusterId, Rejection> {
        self.rejections.iter().map(|(cluster, (reason, _))| (*cluster, reason.clone())).collect()
    }

    /// Whether this cluster intends to dissolve into a target that has not rejected it.
    fn is_joining_target(&self) -> bool {
        self.target.is_some_and(|to| !self.rejections.contains_key(&to))
    }

    /// Whether this cluster is about to dissolve. It must admit no server meanwhile, because only a
    /// single server can import. Test: `cluster_about_to_dissolve_admits_no_server`.
    pub(crate) fn is_giving_way(&self) -> bool {
        self.is_joining_target() || self.resolver.is_shrinking()
    }

    /// Advances the import into another cluster. Runs on the coordinator.
    pub(super) fn drive(&mut self, cx: &mut LifecycleContext) {
        let Some(config) = cx.cluster_config.clone() else { return };
        if let Some(entry) = self.dissolve_entry {
            if cx.view().is_entry_pending(entry) {
                return;
            }
            // A coordinator has applied all entries of earlier terms, and this function is not
            // called once the cluster has dissolved. So the entry was lost, or it was rejected
            // because the configuration changed after it was proposed.
            self.cancel(cx);
        }
        let others = remote_clusters(cx);
        let prepared = self.resolver.resolve(cx, &config, &others);
        let plan = self.resolver.plan().cloned();
        let target = match &plan {
            Some(plan) if prepared => others.get(&plan.into),
            None if cx.state() == State::Member => self.choose_target(&config, &others),
            _ => None,
        };
        let into = target.map(|other| other.cluster);
        if into != self.target || plan != self.plan {
            self.cancel(cx);
            self.target = into;
        }
        if plan != self.plan {
            // Other databases are imported now, so the old space check and backoff do not apply.
            self.plan = plan;
            self.space_checked_at = None;
            self.next_attempt = cx.now;
        }
        self.rejections.retain(|cluster, _| others.contains_key(cluster));
        // A peer reports a reservation like an offer. If it is about to absorb this cluster, that ends
        // either. Otherwise a reservation would keep it from dissolving, even into this cluster. Test:
        // `reservation_is_released_when_both_clusters_have_dropped_their_databases`.
        let is_empty = config.database_count_with_reserved() == 0;
        for other in others.values() {
            if !is_empty || other.survivor == Some(Side::Local) {
                self.release_if_unused(cx, config.cluster, other);
            }
        }
        if self.reserved_at.is_none() {
            // Shards are sealed without a reservation if the node has restarted with a dissolution
            // in its log. As above, that entry has turned out to have no effect.
            cx.replicas.unseal();
        }
        match target {
            Some(other) if self.reserved_at.is_some() => self.dissolve(cx, &config, other.cluster),
            Some(other) => self.reserve(cx, &config, other),
            None => self.busy_since = None,
        }
    }

    /// Chooses the target of a plain import. Prefers one that has not rejected the import, then the
    /// oldest rejection (its cause may be gone), then the current target, then the smallest id.
    /// Test: `importer_rejected_by_one_cluster_joins_another`.
    fn choose_target<'a>(
        &self,
        config: &Configuration,
        others: &'a RemoteClusters,
    ) -> Option<&'a RemoteCluster> {
        // A cluster without databases is absorbed instead. One for which this cluster holds a
        // reservation is about to join.
        let eligible = |other: &&RemoteCluster| {
            config.database_count_with_reserved() > 0
                && other.databases > 0
                && other.coordinator.is_some()
                && other.survivor == Some(Side::Remote)
                && other.is_sought
                && !config.reservations.contains_key(&other.cluster)
        };
        others.values().filter(eligible).min_by_key(|other| {
            let refused_at = self.rejections.get(&other.cluster).map(|(_, at)| *at);
            (refused_at, Some(other.cluster) != self.target)
        })
    }

    /// Steps 1 and 2: requests a reservation from the target, if a request is due and could help.
    fn reserve(&mut self, cx: &mut LifecycleContext, config: &Configuration, to: &RemoteCluster) {
        assert_eq!(self.target, Some(to.cluster), "a reservation is requested from the target");
        assert!(self.reserved_at.is_none(), "the reservation was already granted");
        let (now, retry) = (cx.now, cx.options.timings.retry);
        let pending = self.in_flight.is_some_and(|request| now < request.deadline);
        if pending || now < self.next_attempt || self.resolver.is_comparing(now, to.cluster) {
            return;
        }
        if let Some(obstacle) = import_obstacle(cx, to.cluster, config) {
            // `MergeInProgress` is transient: the blocking offer will be withdrawn.
            if obstacle != Rejection::MergeInProgress {
                self.note_obstacle(now, to.cluster, obstacle);
            }
            self.next_attempt = now + retry;
            return;
        }
        let config = &config.without(&self.archived());
        let Some(has_space) = self.check_disk_space(cx, config) else {
            self.next_attempt = now + retry / POLLS_PER_RETRY;
            return;
        };
        if !has_space {
            if let Some(shard) = config.shards().next() {
                self.note_obstacle(now, to.cluster, unusable(shard));
            }
            self.next_attempt = now + RESERVATION_BACKOFF;
            return;
        }
        let Some(link) = to.coordinator.and_then(|it| cx.link_or_dial(it)) else { return };
        // The target may need longer than the timeout to commit a reservation. A request with a new id
        // would then supersede the previous request before the response arrives. So the source repeats
        // the same request while its databases are unchanged.
        // Test: `import_succeeds_with_slow_disks_in_the_target`.
        let id = match self.in_flight {
            Some(request) if config.matches_import(&self.databases) => request.id,
            _ => {
                // New ids make the consistency tokens of this cluster stale in the target, where
                // log positions start again. Test: `token_from_before_the_import_is_stale`.
                self.databases = config.databases_for_import();
                for database in &mut self.databases {
                    database.id = DatabaseId(cx.context().random_id());
                }
                self.restrictions = cx.host_rules.restrictions(config);
                cx.requests.next_id()
            }
        };
        let (importer, name, attempt) = (cx.id(), cx.view().name(), attempt(cx, id));
        let (databases, restrictions) = (self.databases.clone(), self.restrictions.clone());
        let reservation =
            Box::new(ImportReservation { importer, name, attempt, databases, restrictions });
        let request = match self.plan {
            Some(_) => CoordinatorRequest::Yield { cluster: config.cluster, reservation },
            None => CoordinatorRequest::ReserveImport { cluster: config.cluster, reservation },
        };
        self.in_flight = Some(cx.send(link, id, request));
        self.next_attempt = now + retry;
    }

    /// Records why the import into `cluster` cannot proceed. This cluster then reports a split and
    /// admits servers again. It keeps retrying, unless the obstacle cancels the resolver's plan.
    fn note_obstacle(&mut self, now: Time, cluster: ClusterId, obstacle: Rejection) {
        if self.plan.is_some() {
            self.resolver.fail(obstacle.clone().into());
        }
        self.rejections.insert(cluster, (obstacle, now));
    }

    /// Whether the disk can hold the databases twice; `None` while the check is in flight.
    ///
    /// An import copies the files and keeps the originals. Dissolving without enough space would
    /// leave the databases unavailable until space is freed.
    /// Test: `source_keeps_serving_while_it_lacks_disk_space_for_the_import`.
    fn check_disk_space(&mut self, cx: &mut LifecycleContext, of: &Configuration) -> Option<bool> {
        if of.databases.is_empty() {
            return Some(true);
        }
        if self.space_checked_at.is_some_and(|at| cx.now.since(at) < SPACE_CHECK_TTL) {
            return self.has_space;
        }
        let live = |log: LogId| Some((log, cx.replicas.replica(log)?.generation?));
        let copies: Vec<_> = of.shards().filter_map(|shard| live(shard.shard.log)).collect();
        if !copies.is_empty() {
            (self.space_checked_at, self.has_space) = (Some(cx.now), None);
            cx.out.push_back(Output::CheckSpace(copies));
        }
        None
    }

    pub(crate) fn on_disk_space_checked(&mut self, now: Time, is_sufficient: bool) {
        (self.space_checked_at, self.has_space) = (Some(now), Some(is_sufficient));
    }

    /// Handles the response to the reservation request that was in flight.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        use Rejection::{MergeInProgress, StaleAttempt};
        debug_assert!(self.reserved_at.is_none(), "a request was sent despite a reservation");
        let (now, retry, to) = (cx.now, cx.options.timings.retry, self.target?);
        match response {
            CoordinatorResponse::Done { cluster, .. } if *cluster == to => {
                self.rejections.remove(&to);
                self.busy_since = None;
                self.reserved_at = Some(now);
                return Some(Action::RunCoordinator);
            }
            CoordinatorResponse::Done { .. } => {}
            // The target is busy with another merge, or has an outdated view of this cluster.
            //
            // A cluster that is joining another rejects all reservations, so three or more can wait
            // for each other in a cycle. A lasting rejection therefore becomes an obstacle, which
            // makes this cluster grant reservations again. Without the jitter, all clusters in the
            // cycle could grant each other reservations at once.
            // Test: `three_clusters_that_give_way_in_a_cycle_do_not_wait_forever`.
            CoordinatorResponse::Refused(rejection @ (MergeInProgress | StaleAttempt)) => {
                self.next_attempt = now + retry;
                if now.since(*self.busy_since.get_or_insert(now)) >= BUSY_TIMEOUT {
                    self.note_obstacle(now, to, rejection.clone());
                    let jitter = cx.context().random_duration(RESERVATION_BACKOFF);
                    self.next_attempt = now + retry + jitter;
                }
            }
            CoordinatorResponse::Refused(rejection) => {
                self.busy_since = None;
                self.note_obstacle(now, to, rejection.clone());
                self.next_attempt = now + RESERVATION_BACKOFF;
            }
            CoordinatorResponse::NotCoordinator { .. } | CoordinatorResponse::Unknown => {
                self.next_attempt = now + retry / POLLS_PER_RETRY
            }
        }
        None
    }

    /// Steps 3 and 4: seals all shards, and proposes the dissolution once they are durable.
    fn dissolve(&mut self, cx: &mut LifecycleContext, config: &Configuration, into: ClusterId) {
        let reserved_at = self.reserved_at.expect("dissolving without a reservation");
        assert_eq!(self.target, Some(into), "the reservation is from another cluster");
        assert!(self.dissolve_entry.is_none(), "a dissolution is already proposed");
        // The source has kept serving since its request. If its databases or restrictions have changed,
        // the reservation is outdated. A source that has gained a server can no longer import.
        let archived = self.archived();
        let unchanged = config.without(&archived).matches_import(&self.databases)
            && cx.host_rules.restrictions(config) == self.restrictions;
        if !unchanged || !is_sole_member(cx, config) || cx.now.since(reserved_at) > SEAL_TIMEOUT {
            self.cancel(cx);
            self.next_attempt = cx.now + RESERVATION_BACKOFF;
            return;
        }
        // Do not stop at the first shard that is not ready, so that all are sealed concurrently.
        let mut sealed = true;
        for log in config.shards().map(|shard| shard.shard.log) {
            sealed &= cx.replicas.seal(log);
        }
        if !sealed {
            return;
        }
        if self.plan.is_some() {
            // The plan was made while both clusters accepted writes. A database that it archives as
            // never written may have been written since, or its replacement dropped. So compare
            // again, now that nothing here can change, with a summary requested after this point.
            // Tests: `a_first_write_that_commits_during_sealing_cancels_the_merge`,
            // `recreating_the_remote_database_after_the_decision_cancels_the_merge`.
            let seal_id = *self.seal_request_id.get_or_insert(cx.requests.next_id());
            // The dissolution names databases, not shards. It would also archive a shard that an
            // earlier, unapplied command adds, although that shard is not sealed and has no file.
            // Test: `a_shard_added_just_before_the_dissolution_is_archived`.
            let may_change = unapplied_commands(&cx.view()).next().is_some();
            if may_change || !self.resolver.is_confirmed(cx.now, seal_id) {
                return;
            }
        }
        let addresses = cx.peers_in(into).filter_map(|node| cx.links.address(node));
        let addresses = addresses.take(SURVIVOR_ADDRESSES_MAX).collect();
        let (databases, restrictions) = (self.databases.clone(), self.restrictions.clone());
        let command =
            ConfigCommand::DissolveImporting { into, addresses, databases, restrictions, archived };
        self.dissolve_entry = cx.propose(&command);
        if self.dissolve_entry.is_some() && !self.databases.is_empty() {
            cx.emit(Event::ImportStarted { into });
        }
    }

    /// Gives up the current attempt, and lets the shards accept writes again.
    fn cancel(&mut self, cx: &mut LifecycleContext) {
        let is_pending = self.dissolve_entry.is_some_and(|it| cx.view().is_entry_pending(it));
        debug_assert!(!is_pending, "unsealing before a dissolution");
        cx.replicas.unseal();
        self.target = None;
        self.in_flight = None;
        self.reserved_at = None;
        self.dissolve_entry = None;
        self.seal_request_id = None;
    }

    /// Asks the cluster `other` to release the reservation that it holds for the cluster `own`, unless the
    /// import still needs the reservation. A target never releases a reservation by itself, and cannot
    /// dissolve while it holds any.
    /// Test: `source_that_gains_a_server_releases_its_reservation`.
    fn release_if_unused(&mut self, cx: &mut LifecycleContext, own: ClusterId, at: &RemoteCluster) {
        // A rejected request leaves an earlier reservation in place. The source releases the earlier
        // reservation only while no request is in flight, because a release would also cancel the
        // reservation that the request obtains.
        let is_needed = self.target == Some(at.cluster)
            && (self.is_joining_target() || self.in_flight.is_some() || self.reserved_at.is_some());
        // Each request can cost the other cluster a log entry, so allow two intervals for the commit of
        // the previous entry.
        let last = self.last_release.get(&at.cluster);
        let throttled = last.is_some_and(|last| cx.now.since(*last) < cx.options.timings.retry * 2);
        if at.our_status != Some(Absorption::Offered) || is_needed || throttled {
            return;
        }
        let Some(link) = at.coordinator.and_then(|it| cx.link_or_dial(it)) else { return };
        self.last_release.insert(at.cluster, cx.now);
        // The response is ignored. The request is repeated until `our_status` changes.
        let id = cx.requests.next_id();
        let attempt = attempt(cx, id);
        cx.send(link, id, CoordinatorRequest::CancelImport { cluster: own, attempt });
    }

    /// On the target: decides whether to propose the reservation that `from` requests for its
    /// single-server cluster. `has_plan` means that conflict resolution has chosen that cluster as
    /// the source. Names and capacity are left to `configuration::apply`.
    ///
    /// Every reason for a rejection here may be due to an outdated report, so the source retries.
    pub(crate) fn check_reservation(
        &self,
        cx: &LifecycleContext,
        from: NodeId,
        cluster: ClusterId,
        reservation: &ImportReservation,
        has_plan: bool,
    ) -> Result<(), Rejection> {
        let accepts = if has_plan && self.target == Some(cluster) {
            // Each wants to join the other. It is too late to turn back with a reservation in hand.
            // Otherwise a plan wins over a plain import, and of two plans the larger id dissolves.
            self.reserved_at.is_none()
                && (self.plan.is_none() || cx.identity.cluster < Some(cluster))
        } else {
            // A reservation would keep this cluster from dissolving into its own target.
            let survivor = remote_clusters(cx).get(&cluster).and_then(|other| other.survivor);
            !self.is_joining_target() && (has_plan || survivor == Some(Side::Local))
        };
        let version = cx.links.info(from).map(|info| info.cluster_version);
        let is_valid = reservation.importer == from
            && version.is_none_or(|version| version == cx.identity.cluster_version);
        if !accepts || !is_valid || self.resolver.is_shrinking() {
            return Err(Rejection::MergeInProgress);
        }
        Ok(())
    }
}

/// Whether this node is the only member of every log and holds a copy of every shard. Only then are
/// its files known to have every acknowledged write.
pub(super) fn is_sole_member(cx: &LifecycleContext, config: &Configuration) -> bool {
    let me = BTreeSet::from([cx.id()]);
    let alone = |raft: &Raft| raft.is_membership_committed() && raft.membership().members() == me;
    let mut logs = config.shards().map(|shard| cx.replicas.replica(shard.shard.log));
    config.sole_server().is_some_and(|(id, _)| id == cx.id())
        && cx.raft.as_ref().is_some_and(alone)
        && logs.all(|local| local.is_some_and(|local| alone(local.log)))
}

/// Why this cluster could not dissolve into `into` even with a reservation. Checking this first
/// avoids repeatedly sealing all shards in vain.
fn import_obstacle(
    cx: &LifecycleContext,
    into: ClusterId,
    config: &Configuration,
) -> Option<Rejection> {
    if !is_sole_member(cx, config) {
        return Some(Rejection::NotAlone);
    }
    if let Some(pending) = config.pending_import() {
        return Some(pending);
    }
    let (addresses, databases) = (Vec::new(), config.databases_for_import());
    let (restrictions, archived) = (cx.host_rules.restrictions(config), BTreeSet::new());
    let command =
        ConfigCommand::DissolveImporting { into, addresses, databases, restrictions, archived };
    let refused = configuration::apply(&mut Some(config.clone()), &command, cx.host_rules).err();
    // A shard whose copy is unusable or whose log is corrupt could never be sealed.
    // Test: `unreadable_database_blocks_the_import_and_others_stay_writable`.
    let is_usable = |log| cx.replicas.replica(log).is_some_and(|local| local.is_usable);
    refused.or_else(|| config.shards().find(|shard| !is_usable(shard.shard.log)).map(unusable))
}

/// Orders this cluster's requests to reserve and to release, so that the target can ignore a
/// delayed one. Request ids start again with each process, so the term comes first.
fn attempt(cx: &LifecycleContext, id: u64) -> ReservationOrder {
    (cx.raft.as_ref().map_or(0, |raft| raft.term().0), id)
}

fn unusable(shard: ShardRef<'_>) -> Rejection {
    let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
    Rejection::CopyUnusable { database, shard }
}
