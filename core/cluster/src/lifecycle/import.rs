//! The importing side of a merge: a single-server cluster moves its databases into another cluster.
//!
//! The invariants of the protocol are described with the import commands in
//! [`crate::configuration`]. This module decides when to request a reservation, when to seal and
//! when to give up. After the node has joined, the host installs the files.
//!
//! A *sealed* shard executes nothing more, and its copy durably holds its entire log. The
//! dissolution is proposed only after all shards are sealed, and they stay sealed unless it is
//! known to have been rejected. Every acknowledged write is therefore in the imported files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::action::Action;
use super::conflict::{Conflicts, MergePlan, Resolver};
use super::context::LifecycleContext;
use super::dissolution::is_sole_member;
use super::remote::{RemoteCluster, remote_clusters, survives};
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, ImportAttempt, ImportReservation, ImportedDatabase,
    Rejection, ShardRef,
};
use crate::ids::{ClusterId, DatabaseId, Index, LinkId, LogId, NodeId, Term};
use crate::time::Time;
use crate::wire::{CoordinatorRequest, CoordinatorResponse, Packet};
use crate::{Event, Output, Replicas, State, View, configuration, unapplied_commands};

/// If sealing takes longer than this, the shards are unsealed and the import is retried later.
const SEAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before requesting a reservation again after a rejection.
const RESERVATION_BACKOFF: Duration = Duration::from_secs(3);
/// A target that is busy with other merges for this long counts as having rejected the import.
const BUSY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a disk space check is awaited, and how long its result stays valid.
const SPACE_CHECK_TTL: Duration = Duration::from_secs(30);

/// Whether the disk can hold the databases twice. An import copies the files and keeps the
/// originals.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum DiskSpaceCheck {
    #[default]
    Unknown,
    Pending(Time),
    Sufficient(Time),
    Insufficient(Time),
}

/// The state of this single-server cluster's attempt to import its databases into another cluster.
#[derive(Default, Debug)]
pub(crate) struct ImportSource {
    target: Option<ClusterId>,
    /// The reservation request in flight: its id, link and send time.
    in_flight: Option<(u64, LinkId, Time)>,
    /// The databases in the last reservation request.
    databases: Vec<ImportedDatabase>,
    /// When the target granted the reservation.
    reserved_at: Option<Time>,
    /// The proposed dissolution in the local configuration log.
    dissolve_entry: Option<(Index, Term)>,
    next_attempt: Time,
    /// The last rejection by each cluster, and its time.
    rejections: BTreeMap<ClusterId, (Rejection, Time)>,
    /// Since when all reservation requests have met transient rejections, whatever their target.
    busy_since: Option<Time>,
    /// When each cluster was last asked to release its reservation.
    last_release: BTreeMap<ClusterId, Time>,
    disk_space: DiskSpaceCheck,
    /// The plan being carried out, if this is more than a plain import.
    plan: Option<MergePlan>,
    /// A request id drawn once all shards were sealed. Only a later summary confirms the plan.
    seal_request_id: Option<u64>,
}

impl ImportSource {
    fn archived(&self) -> BTreeSet<DatabaseId> {
        self.plan.as_ref().map(MergePlan::archived).unwrap_or_default()
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        if self.in_flight.is_some_and(|(_, via, _)| via == link) {
            self.in_flight = None;
        }
    }

    /// Whether `id` is the reservation request in flight.
    pub(super) fn awaits(&self, id: u64) -> bool {
        self.in_flight.is_some_and(|(request, ..)| request == id)
    }

    pub(crate) fn rejection_from(&self, cluster: ClusterId) -> Option<&Rejection> {
        self.rejections.get(&cluster).map(|(reason, _)| reason)
    }

    /// The last rejection by each cluster. Almost always empty.
    pub(crate) fn conflicts(&self) -> BTreeMap<ClusterId, Rejection> {
        self.rejections.iter().map(|(cluster, (reason, _))| (*cluster, reason.clone())).collect()
    }

    /// Whether this cluster intends to dissolve into a target that has not rejected it. It must
    /// admit no server meanwhile, because two clusters with several servers never merge
    /// automatically.
    pub(super) fn is_joining_target(&self) -> bool {
        self.target.is_some_and(|to| !self.rejections.contains_key(&to))
    }

    /// Whether a reservation in `cluster` must be kept. A refused import leaves an earlier
    /// reservation in place, which would block that cluster from merging. It is released only while
    /// no request is in flight, because the release would also cancel the one that request obtains.
    fn needs_reservation(&self, cluster: ClusterId) -> bool {
        self.target == Some(cluster)
            && (self.is_joining_target() || self.in_flight.is_some() || self.reserved_at.is_some())
    }

    /// Advances the import into another cluster. Runs on the coordinator.
    pub(super) fn drive(&mut self, cx: &mut LifecycleContext, conflicts: &mut Conflicts) {
        let Some(config) = cx.cluster_config.clone() else { return };
        if let Some(entry) = self.dissolve_entry {
            if cx.view().is_entry_pending(entry) {
                return;
            }
            // The dissolution was rejected because the configuration changed after it was proposed.
            self.cancel(cx);
        }
        let others = remote_clusters(&cx.view());
        let prepared = conflicts.resolve(cx, &config, &others);
        let plan = conflicts.resolver().plan().cloned();
        let target = match &plan {
            Some(plan) => others.get(&plan.into).copied().filter(|_| prepared),
            None => self.import_target(&cx.view(), &config, &others),
        };
        if target.map(|other| other.cluster) != self.target || plan != self.plan {
            self.cancel(cx);
            if plan != self.plan {
                self.plan = plan;
                self.disk_space = DiskSpaceCheck::Unknown;
                self.next_attempt = cx.now;
            }
            self.target = target.map(|other| other.cluster);
        }
        self.rejections.retain(|cluster, _| others.contains_key(cluster));
        self.release_unused_reservations(cx, &config, &others);
        match target {
            Some(other) if self.reserved_at.is_some() => {
                self.seal_and_dissolve(cx, conflicts.resolver_mut(), other, &config)
            }
            Some(other) => self.request_reservation(cx, conflicts.resolver_mut(), other, &config),
            None => {
                self.busy_since = None;
                cx.replicas.unseal();
            }
        }
    }

    /// Chooses the cluster to import into. Prefers one that has not rejected the import, then the
    /// oldest rejection (its cause may be gone), then the current target, then the smallest id.
    fn import_target(
        &self,
        cx: &View,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) -> Option<RemoteCluster> {
        if config.database_count_with_reserved() == 0 || cx.state != State::Member {
            return None;
        }
        let eligible = |other: &&RemoteCluster| {
            other.databases > 0
                && other.coordinator.is_some()
                && survives(cx, other) == Some(false)
                && !config.reservations.contains_key(&other.cluster)
        };
        let rank = |other: &&RemoteCluster| {
            let refused_at = self.rejections.get(&other.cluster).map(|(_, at)| *at);
            (refused_at, Some(other.cluster) != self.target)
        };
        others.values().filter(eligible).min_by_key(rank).copied()
    }

    fn request_reservation(
        &mut self,
        cx: &mut LifecycleContext,
        resolver: &mut Resolver,
        other: RemoteCluster,
        config: &Configuration,
    ) {
        cx.replicas.unseal();
        let (now, retry) = (cx.now, cx.options.timings.retry);
        let pending = self.in_flight.is_some_and(|(_, _, at)| now.since(at) < retry * 4);
        if pending || now < self.next_attempt || resolver.is_comparing(now, other.cluster) {
            return;
        }
        if let Some(import_obstacle) =
            import_obstacle(&cx.view(), cx.replicas, other.cluster, config)
        {
            // `MergeInProgress` is transient: the blocking offer will be withdrawn.
            if import_obstacle != Rejection::MergeInProgress {
                self.note_obstacle(&cx.view(), resolver, other.cluster, import_obstacle);
            }
            self.next_attempt = now + retry;
            return;
        }
        let config = &config.without(&self.archived());
        match self.check_disk_space(cx, config) {
            Some(true) => {}
            Some(false) => {
                if let Some(shard) = config.shards().next() {
                    self.note_obstacle(&cx.view(), resolver, other.cluster, unusable(shard));
                }
                self.next_attempt = now + RESERVATION_BACKOFF;
                return;
            }
            None => {
                self.next_attempt = now + retry / 4;
                return;
            }
        }
        let Some(link) = other.coordinator.and_then(|c| cx.link_or_dial(c)) else { return };
        // Repeat the same request: on a slow disk, the response to it may still be in flight.
        let repeat = self.in_flight.filter(|_| config.matches_import(&self.databases));
        let (id, databases) = match repeat {
            Some((id, ..)) => (id, self.databases.clone()),
            None => {
                let mut databases = config.databases_for_import();
                for database in &mut databases {
                    database.id = DatabaseId(cx.node.context().random_id());
                }
                (cx.requests.next_id(), databases)
            }
        };
        let (importer, name, attempt) = (cx.id(), cx.view().name(), attempt(&cx.view(), id));
        self.databases.clone_from(&databases);
        let reservation = Box::new(ImportReservation { importer, name, attempt, databases });
        assert_eq!(self.target, Some(other.cluster), "a reservation is requested from the target");
        assert!(self.reserved_at.is_none(), "the reservation was already granted");
        self.in_flight = Some((id, link, now));
        self.next_attempt = now + retry;
        let request = match self.plan {
            Some(_) => CoordinatorRequest::Yield { cluster: config.cluster, reservation },
            None => CoordinatorRequest::ReserveImport { cluster: config.cluster, reservation },
        };
        cx.node.send_packet(link, &Packet::Request { id, request });
    }

    fn note_obstacle(
        &mut self,
        cx: &View,
        resolver: &mut Resolver,
        cluster: ClusterId,
        obstacle: Rejection,
    ) {
        if self.plan.is_some() {
            resolver.fail(obstacle.clone().into());
        }
        self.rejections.insert(cluster, (obstacle, cx.now));
    }

    /// Whether there is disk space for the import; `None` while the check is in flight. Dissolving
    /// without enough space would leave the databases unavailable until space is freed.
    fn check_disk_space(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
    ) -> Option<bool> {
        if config.databases.is_empty() {
            return Some(true);
        }
        let fresh = |at: Time| cx.now.since(at) < SPACE_CHECK_TTL;
        match self.disk_space {
            DiskSpaceCheck::Sufficient(at) if fresh(at) => return Some(true),
            DiskSpaceCheck::Insufficient(at) if fresh(at) => return Some(false),
            DiskSpaceCheck::Pending(at) if fresh(at) => return None,
            _ => {}
        }
        let live = |log: LogId| Some((log, cx.replicas.replica(log)?.generation?));
        let copies: Vec<_> = config.shards().filter_map(|shard| live(shard.shard.log)).collect();
        if copies.is_empty() {
            return None;
        }
        self.disk_space = DiskSpaceCheck::Pending(cx.now);
        cx.node.out.push_back(Output::CheckSpace(copies));
        None
    }

    pub(crate) fn on_disk_space_checked(&mut self, now: Time, is_sufficient: bool) {
        self.disk_space = match is_sufficient {
            true => DiskSpaceCheck::Sufficient(now),
            false => DiskSpaceCheck::Insufficient(now),
        };
    }

    /// Handles the response to the reservation request in flight.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        resolver: &mut Resolver,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        assert!(self.in_flight.is_some(), "no reservation request is in flight");
        self.in_flight = None;
        let (now, retry) = (cx.now, cx.options.timings.retry);
        let to = self.target?;
        match response {
            CoordinatorResponse::Done { cluster, .. } if *cluster == to => {
                self.rejections.remove(&to);
                self.busy_since = None;
                self.reserved_at = Some(now);
                return Some(Action::RunCoordinator);
            }
            CoordinatorResponse::Done { .. } => {}
            CoordinatorResponse::Refused(
                rejection @ (Rejection::MergeInProgress | Rejection::StaleAttempt),
            ) => self.on_transient_rejection(cx, resolver, to, rejection),
            CoordinatorResponse::Refused(rejection) => {
                self.busy_since = None;
                self.note_obstacle(&cx.view(), resolver, to, rejection.clone());
                self.next_attempt = now + RESERVATION_BACKOFF;
            }
            CoordinatorResponse::NotCoordinator { .. } | CoordinatorResponse::Unknown => {
                self.next_attempt = now + retry / 4
            }
        }
        None
    }

    /// Retries because the target is busy with another merge or has an outdated view of this cluster.
    ///
    /// A cluster that is joining another rejects all reservations, so three or more can wait for
    /// each other in a cycle. A lasting rejection therefore becomes an obstacle: this cluster reports
    /// the split, and grants reservations and admits servers again.
    fn on_transient_rejection(
        &mut self,
        cx: &mut LifecycleContext,
        resolver: &mut Resolver,
        target: ClusterId,
        rejection: &Rejection,
    ) {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        self.next_attempt = now + retry;
        if now.since(*self.busy_since.get_or_insert(now)) >= BUSY_TIMEOUT {
            self.note_obstacle(&cx.view(), resolver, target, rejection.clone());
            // Without jitter, all clusters in a cycle could grant each other reservations at once.
            let jitter = cx.node.context().random_duration(RESERVATION_BACKOFF);
            self.next_attempt = now + retry + jitter;
        }
    }

    /// With the reservation granted, seals all shards and proposes the dissolution once they are
    /// durable.
    fn seal_and_dissolve(
        &mut self,
        cx: &mut LifecycleContext,
        resolver: &mut Resolver,
        other: RemoteCluster,
        config: &Configuration,
    ) {
        let (now, since) = (cx.now, self.reserved_at.unwrap_or(cx.now));
        let archived = self.archived();
        let unchanged = config.without(&archived).matches_import(&self.databases);
        if !unchanged
            || !is_sole_member(&cx.view(), cx.replicas, config)
            || now.since(since) > SEAL_TIMEOUT
        {
            self.cancel(cx);
            self.next_attempt = now + RESERVATION_BACKOFF;
            return;
        }
        let mut sealed = true;
        for log in config.shards().map(|shard| shard.shard.log) {
            sealed &= cx.replicas.seal(log);
        }
        if !sealed {
            return;
        }
        if self.plan.is_some() {
            let next = cx.requests.next_id();
            let seal_id = *self.seal_request_id.get_or_insert(next);
            // The dissolution names databases, not shards. It would also archive a shard that an
            // earlier, unapplied command adds, although that shard is not sealed and has no file.
            let may_change = unapplied_commands(&cx.view()).next().is_some();
            if may_change || !resolver.is_confirmed(now, seal_id) {
                return;
            }
        }
        let peers = cx.links.peers();
        let members = peers.iter().filter(|(_, (_, info))| info.cluster == Some(other.cluster));
        let addresses = members.filter_map(|(node, _)| cx.links.address(*node)).take(16).collect();
        let databases = self.databases.clone();
        let (into, imports) = (other.cluster, !databases.is_empty());
        let command = ConfigCommand::DissolveImporting { into, addresses, databases, archived };
        assert!(self.reserved_at.is_some(), "dissolving without a reservation");
        assert_eq!(self.target, Some(into), "the reservation is from another cluster");
        assert!(self.dissolve_entry.is_none(), "a dissolution is already proposed");
        self.dissolve_entry = cx.node.propose(&command);
        if self.dissolve_entry.is_some() && imports {
            cx.node.emit(Event::ImportStarted { into: other.cluster });
        }
    }

    fn cancel(&mut self, cx: &mut LifecycleContext) {
        cx.replicas.unseal();
        self.target = None;
        self.in_flight = None;
        self.reserved_at = None;
        self.dissolve_entry = None;
        self.seal_request_id = None;
    }

    /// Asks every cluster other than the current target to release its reservation for this one.
    fn release_unused_reservations(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) {
        if config.database_count_with_reserved() == 0 {
            return; // Without databases, the offer is a plain absorption.
        }
        let (now, retry) = (cx.now, cx.options.timings.retry);
        for other in others.values().filter(|other| other.our_status == Some(Absorption::Offered)) {
            let last = self.last_release.get(&other.cluster);
            let throttled = last.is_some_and(|at| now.since(*at) < retry * 2);
            if self.needs_reservation(other.cluster) || throttled {
                continue;
            }
            let Some(link) = other.coordinator.and_then(|c| cx.link_or_dial(c)) else { continue };
            self.last_release.insert(other.cluster, now);
            let id = cx.requests.next_id();
            let request = CoordinatorRequest::CancelImport {
                cluster: config.cluster,
                attempt: attempt(&cx.view(), id),
            };
            cx.node.send_packet(link, &Packet::Request { id, request });
        }
    }

    /// Decides whether to grant a reservation that `from` requests for its single-server cluster.
    pub(super) fn check_import_request(
        &self,
        cx: &View,
        resolver: &Resolver,
        from: NodeId,
        cluster: ClusterId,
        reservation: &ImportReservation,
        gives_way: bool,
    ) -> Result<(), Rejection> {
        let others = remote_clusters(cx);
        let is_other_version = cx
            .links
            .info(from)
            .is_some_and(|info| info.cluster_version != cx.identity.cluster_version);
        let survives = others.get(&cluster).and_then(|other| survives(cx, other));
        let accepts = match gives_way {
            // Each wants to join the other: a plan wins over a plain import, then the larger id.
            true if self.target == Some(cluster) => {
                self.reserved_at.is_none()
                    && (self.plan.is_none() || cx.identity.cluster < Some(cluster))
            }
            true => !self.is_joining_target(),
            false => !self.is_joining_target() && survives == Some(true),
        };
        if !accepts || is_other_version || resolver.is_shrinking() || reservation.importer != from {
            return Err(Rejection::MergeInProgress);
        }
        Ok(())
    }
}

/// Finds a shard that could never be sealed, because its local copy is unusable or its log is
/// corrupt.
fn first_unusable(replicas: &dyn Replicas, config: &Configuration) -> Option<Rejection> {
    let is_usable = |log| replicas.replica(log).is_some_and(|local| local.is_usable);
    config.shards().find(|shard| !is_usable(shard.shard.log)).map(unusable)
}

/// Why this cluster could not dissolve into `into` even with a reservation. Checking this first
/// avoids repeatedly sealing all shards in vain.
fn import_obstacle(
    cx: &View,
    replicas: &dyn Replicas,
    into: ClusterId,
    config: &Configuration,
) -> Option<Rejection> {
    if !is_sole_member(cx, replicas, config) {
        return Some(Rejection::NotAlone);
    }
    if let Some(pending) = config.pending_import() {
        return Some(pending);
    }
    let (addresses, databases) = (Vec::new(), config.databases_for_import());
    let archived = BTreeSet::new();
    let command = ConfigCommand::DissolveImporting { into, addresses, databases, archived };
    let refused = configuration::apply(&mut Some(config.clone()), &command, cx.host_rules).err();
    refused.or_else(|| first_unusable(replicas, config))
}

/// Orders reservation requests. The term orders those of different coordinators.
fn attempt(cx: &View, id: u64) -> ImportAttempt {
    (cx.raft.map_or(0, |raft| raft.term().0), id)
}

fn unusable(shard: ShardRef<'_>) -> Rejection {
    let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
    Rejection::CopyUnusable { database, shard }
}
