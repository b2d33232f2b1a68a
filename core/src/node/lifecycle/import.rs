//! The importing side of a merge: a single-server cluster moves its databases into another cluster.
//!
//! The invariants of the protocol are described with the import commands in
//! [`crate::configuration`]. This module decides when to request a reservation, when to seal and
//! when to give up, and installs the imported files after the node has joined.
//!
//! A *sealed* shard executes nothing more, and its copy durably holds its entire log. The
//! dissolution is proposed only after all shards are sealed, and they stay sealed unless it is
//! known to have been rejected. Every acknowledged write is therefore in the imported files.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::conflict::MergePlan;
use super::merge::RemoteCluster;
use crate::configuration::{
    Absorption, ConfigCommand, Configuration, ImportAttempt, ImportOrigin, ImportReservation,
    ImportedDatabase, Rejection, ShardRef,
};
use crate::ids::{ClusterId, DatabaseId, Generation, Index, LinkId, LogId, NodeId, Term};
use crate::node::context::{context, view};
use crate::node::control::barrier::membership_is_committed;
use crate::node::persist::AfterPersist;
use crate::node::{Event, Node, Output, State};
use crate::raft::{Entry, Payload, Snapshot};
use crate::shard::CopyIdentity;
use crate::sql::Position;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::time::Time;
use crate::transfer::CopyCall;
use crate::wire::{Packet, Request, Response};
use crate::{configuration, engine};

/// If sealing takes longer than this, the shards are unsealed and the import is retried later.
const SEAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before requesting a reservation again after a rejection.
const RESERVATION_BACKOFF: Duration = Duration::from_secs(3);
/// A target that is busy with other merges for this long counts as having rejected the import.
const BUSY_TIMEOUT: Duration = Duration::from_secs(15);
const IMPORT_BACKOFF: Duration = Duration::from_secs(3);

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

    pub(crate) fn link_down(&mut self, link: LinkId) {
        if self.in_flight.is_some_and(|(_, via, _)| via == link) {
            self.in_flight = None;
        }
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
    pub(crate) fn is_joining_target(&self) -> bool {
        self.target.is_some_and(|to| !self.rejections.contains_key(&to))
    }

    /// Whether a reservation in `cluster` must be kept. A refused import leaves an earlier
    /// reservation in place, which would block that cluster from merging. It is released only while
    /// no request is in flight, because the release would also cancel the one that request obtains.
    fn needs_reservation(&self, cluster: ClusterId) -> bool {
        self.target == Some(cluster)
            && (self.is_joining_target() || self.in_flight.is_some() || self.reserved_at.is_some())
    }
}

/// A shard that this node must import from its former data directory.
#[derive(Debug)]
pub(crate) struct PendingImport {
    first_entry: Entry,
    origin: ImportOrigin,
    /// When to start the file import; `None` while it is in flight.
    due: Option<Time>,
}

impl PendingImport {
    pub(crate) fn new(first_entry: Entry, origin: ImportOrigin, now: Time) -> Self {
        Self { first_entry, origin, due: Some(now) }
    }
}

const IMPORTED_GENERATION: Generation = Generation(1);

impl Node {
    /// Advances the import into another cluster. Runs on the coordinator.
    pub(crate) fn drive_import_source(&mut self) {
        let Some(config) = self.cluster_config.clone() else { return };
        if self.merge.stop_deadline.is_some() {
            return;
        }
        if let Some(entry) = self.import.dissolve_entry {
            if self.is_entry_pending(entry) {
                return;
            }
            // The dissolution was rejected because the configuration changed after it was proposed.
            self.cancel_import();
        }
        let others = self.remote_clusters();
        let prepared = self.resolve_conflicts(&config, &others);
        let plan = self.merge.resolver.plan().cloned();
        let target = match &plan {
            Some(plan) => others.get(&plan.into).copied().filter(|_| prepared),
            None => self.import_target(&config, &others),
        };
        if target.map(|other| other.cluster) != self.import.target || plan != self.import.plan {
            self.cancel_import();
            if plan != self.import.plan {
                self.import.plan = plan;
                self.import.disk_space = DiskSpaceCheck::Unknown;
                self.import.next_attempt = self.now;
            }
            self.import.target = target.map(|other| other.cluster);
        }
        self.import.rejections.retain(|cluster, _| others.contains_key(cluster));
        self.release_unused_reservations(&config, &others);
        match target {
            Some(other) if self.import.reserved_at.is_some() => {
                self.seal_and_dissolve(other, &config)
            }
            Some(other) => self.request_reservation(other, &config),
            None => {
                self.import.busy_since = None;
                self.unseal();
            }
        }
    }

    /// Whether an entry that this node proposed in the current term is still unapplied.
    pub(crate) fn is_entry_pending(&self, (index, term): (Index, Term)) -> bool {
        self.raft.as_ref().is_some_and(|r| r.term() == term && r.applied() < index)
    }

    /// Chooses the cluster to import into. Prefers one that has not rejected the import, then the
    /// oldest rejection (its cause may be gone), then the current target, then the smallest id.
    fn import_target(
        &self,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) -> Option<RemoteCluster> {
        if config.database_count_with_reserved() == 0 || self.state != State::Member {
            return None;
        }
        let eligible = |other: &&RemoteCluster| {
            other.databases > 0
                && other.coordinator.is_some()
                && self.survives(other) == Some(false)
                && !config.reservations.contains_key(&other.cluster)
        };
        let rank = |other: &&RemoteCluster| {
            let refused_at = self.import.rejections.get(&other.cluster).map(|(_, at)| *at);
            (refused_at, Some(other.cluster) != self.import.target)
        };
        others.values().filter(eligible).min_by_key(rank).copied()
    }

    /// Whether this node is the only member of every log and holds a copy of every shard.
    pub(crate) fn is_sole_member(&self, config: &Configuration) -> bool {
        let me = BTreeSet::from([self.id()]);
        let alone = |raft: &crate::raft::Raft| {
            membership_is_committed(raft) && raft.membership().members() == me
        };
        let mut logs = config.shards().map(|shard| self.shards.all.get(&shard.shard.log));
        config.sole_server().is_some_and(|(id, _)| id == self.id())
            && self.raft.as_ref().is_some_and(alone)
            && logs.all(|local| local.is_some_and(|local| alone(local.log())))
    }

    /// Finds a shard that could never be sealed, because its local copy is unusable or its log is
    /// corrupt.
    fn first_unusable(&self, config: &Configuration) -> Option<Rejection> {
        let is_usable = |log| {
            let local = self.shards.all.get(&log);
            local.is_some_and(|local| local.is_open() && local.blocked_reason().is_none())
        };
        config.shards().find(|shard| !is_usable(shard.shard.log)).map(unusable)
    }

    /// Why this cluster could not dissolve into `into` even with a reservation. Checking this first
    /// avoids repeatedly sealing all shards in vain.
    fn import_obstacle(&self, into: ClusterId, config: &Configuration) -> Option<Rejection> {
        if !self.is_sole_member(config) {
            return Some(Rejection::NotAlone);
        }
        if let Some((cluster, reserved)) = config.reservations.iter().next() {
            let (server, cluster) = (reserved.name.clone(), *cluster);
            return Some(Rejection::ImportPending { server, cluster });
        }
        let (addresses, databases) = (Vec::new(), config.databases_for_import());
        let command = ConfigCommand::DissolveImporting { into, addresses, databases };
        let refused = configuration::apply(&mut Some(config.clone()), &command).err();
        refused.or_else(|| self.first_unusable(config))
    }

    fn request_reservation(&mut self, other: RemoteCluster, config: &Configuration) {
        self.unseal();
        let (now, retry) = (self.now, self.config.timings.retry);
        let pending = self.import.in_flight.is_some_and(|(_, _, at)| now.since(at) < retry * 4);
        if pending
            || now < self.import.next_attempt
            || self.merge.resolver.is_comparing(now, other.cluster)
        {
            return;
        }
        if let Some(import_obstacle) = self.import_obstacle(other.cluster, config) {
            // `MergeInProgress` is transient: the blocking offer will be withdrawn.
            if import_obstacle != Rejection::MergeInProgress {
                self.note_obstacle(other.cluster, import_obstacle);
            }
            self.import.next_attempt = now + retry;
            return;
        }
        let config = &config.without(&self.import.archived());
        match self.check_disk_space(config) {
            Some(true) => {}
            Some(false) => {
                if let Some(shard) = config.shards().next() {
                    self.note_obstacle(other.cluster, unusable(shard));
                }
                self.import.next_attempt = now + RESERVATION_BACKOFF;
                return;
            }
            None => {
                self.import.next_attempt = now + retry / 4;
                return;
            }
        }
        let Some(link) = other.coordinator.and_then(|c| self.link_or_dial(c)) else { return };
        // Repeat the same request: on a slow disk, the response to it may still be in flight.
        let source = &self.import;
        let repeat = source.in_flight.filter(|_| config.matches_import(&source.databases));
        let (id, databases) = match repeat {
            Some((id, ..)) => (id, self.import.databases.clone()),
            None => {
                let mut databases = config.databases_for_import();
                for database in &mut databases {
                    database.id = DatabaseId(self.random_id());
                }
                (self.next_request_id(), databases)
            }
        };
        let (importer, name, attempt) = (self.id(), view!(self).name(), self.attempt(id));
        self.import.databases.clone_from(&databases);
        let reservation = Box::new(ImportReservation { importer, name, attempt, databases });
        self.import.in_flight = Some((id, link, now));
        self.import.next_attempt = now + retry;
        let request = match self.import.plan {
            Some(_) => Request::Yield { cluster: config.cluster, reservation },
            None => Request::ReserveImport { cluster: config.cluster, reservation },
        };
        self.send_packet(link, &Packet::Request { id, request });
    }

    fn note_obstacle(&mut self, cluster: ClusterId, obstacle: Rejection) {
        if self.import.plan.is_some() {
            self.merge.resolver.fail(obstacle.clone().into());
        }
        self.import.rejections.insert(cluster, (obstacle, self.now));
    }

    /// Whether there is disk space for the import; `None` while the check is in flight. Dissolving
    /// without enough space would leave the databases unavailable until space is freed.
    fn check_disk_space(&mut self, config: &Configuration) -> Option<bool> {
        if config.databases.is_empty() {
            return Some(true);
        }
        let fresh = |at: Time| self.now.since(at) < SPACE_CHECK_TTL;
        match self.import.disk_space {
            DiskSpaceCheck::Sufficient(at) if fresh(at) => return Some(true),
            DiskSpaceCheck::Insufficient(at) if fresh(at) => return Some(false),
            DiskSpaceCheck::Pending(at) if fresh(at) => return None,
            _ => {}
        }
        let live = |log: LogId| Some((log, self.shards.all.get(&log)?.generation()?));
        let copies: Vec<_> = config.shards().filter_map(|shard| live(shard.shard.log)).collect();
        let (log, _) = *copies.first()?;
        self.import.disk_space = DiskSpaceCheck::Pending(self.now);
        self.out.push_back(Output::Copy { log, call: CopyCall::CheckSpace { copies } });
        None
    }

    pub(crate) fn on_disk_space_checked(&mut self, log: LogId, result: Result<(), engine::Fault>) {
        let Err(fault) = result else {
            self.import.disk_space = DiskSpaceCheck::Sufficient(self.now);
            return;
        };
        self.import.disk_space = DiskSpaceCheck::Insufficient(self.now);
        let ((database, shard), reason) = (self.shards.name_of(log), fault.to_string());
        self.out.push_back(Output::Event(Event::ImportFailed { database, shard, reason }));
    }

    /// Orders reservation requests. The term orders those of different coordinators.
    fn attempt(&self, id: u64) -> ImportAttempt {
        (self.raft.as_ref().map_or(0, |raft| raft.term().0), id)
    }

    /// Handles the response to a reservation request. Returns false if `id` is not that request.
    pub(crate) fn on_reservation_response(&mut self, id: u64, response: &Response) -> bool {
        if self.import.in_flight.take_if(|(req, ..)| *req == id).is_none() {
            return false;
        }
        let (now, retry) = (self.now, self.config.timings.retry);
        let Some(to) = self.import.target else { return true };
        match response {
            Response::Done { cluster, .. } if *cluster == to => {
                self.import.rejections.remove(&to);
                self.import.busy_since = None;
                self.import.reserved_at = Some(now);
                self.coordinator.schedule_now();
            }
            Response::Done { .. } => {}
            Response::Refused(
                rejection @ (Rejection::MergeInProgress | Rejection::StaleAttempt),
            ) => self.on_transient_rejection(to, rejection),
            Response::Refused(rejection) => {
                self.import.busy_since = None;
                self.note_obstacle(to, rejection.clone());
                self.import.next_attempt = now + RESERVATION_BACKOFF;
            }
            Response::NotCoordinator { .. } | Response::Unknown => {
                self.import.next_attempt = now + retry / 4
            }
        }
        true
    }

    /// Retries because the target is busy with another merge or has an outdated view of this cluster.
    ///
    /// A cluster that is joining another rejects all reservations, so three or more can wait for
    /// each other in a cycle. A lasting rejection therefore becomes an obstacle: this cluster reports
    /// the split, and grants reservations and admits servers again.
    fn on_transient_rejection(&mut self, target: ClusterId, rejection: &Rejection) {
        let (now, retry) = (self.now, self.config.timings.retry);
        self.import.next_attempt = now + retry;
        if now.since(*self.import.busy_since.get_or_insert(now)) >= BUSY_TIMEOUT {
            self.note_obstacle(target, rejection.clone());
            // Without jitter, all clusters in a cycle could grant each other reservations at once.
            let jitter = context!(self).random_duration(RESERVATION_BACKOFF);
            self.import.next_attempt = now + retry + jitter;
        }
    }

    /// With the reservation granted, seals all shards and proposes the dissolution once they are
    /// durable.
    fn seal_and_dissolve(&mut self, other: RemoteCluster, config: &Configuration) {
        let (now, since) = (self.now, self.import.reserved_at.unwrap_or(self.now));
        let archived = self.import.archived();
        let unchanged = config.without(&archived).matches_import(&self.import.databases);
        if !unchanged || !self.is_sole_member(config) || now.since(since) > SEAL_TIMEOUT {
            self.cancel_import();
            self.import.next_attempt = now + RESERVATION_BACKOFF;
            return;
        }
        let mut sealed = true;
        for log in config.shards().map(|shard| shard.shard.log) {
            if let Some(shard) = self.shards.touch(log) {
                shard.seal(now, true);
                sealed &= shard.is_sealed();
            }
        }
        if !sealed {
            return;
        }
        if self.import.plan.is_some() {
            let next = self.next_request_id();
            let seal_id = *self.import.seal_request_id.get_or_insert(next);
            // `DissolveArchiving` names databases, not shards. It would also archive a shard that an
            // earlier, unapplied command adds, although that shard is not sealed and has no file.
            let may_change = self.unapplied_commands().next().is_some();
            if may_change || !self.merge.resolver.is_confirmed(now, seal_id) {
                return;
            }
        }
        let peers = self.links.peers();
        let members = peers.iter().filter(|(_, (_, info))| info.cluster == Some(other.cluster));
        let addresses =
            members.filter_map(|(node, _)| self.links.address(*node)).take(16).collect();
        let databases = self.import.databases.clone();
        let (into, imports) = (other.cluster, !databases.is_empty());
        let command = match self.import.plan {
            Some(_) => ConfigCommand::DissolveArchiving { into, addresses, databases, archived },
            None => ConfigCommand::DissolveImporting { into, addresses, databases },
        };
        self.import.dissolve_entry = self.propose(&command);
        if self.import.dissolve_entry.is_some() && imports {
            self.out.push_back(Output::Event(Event::ImportStarted { into: other.cluster }));
        }
    }

    fn cancel_import(&mut self) {
        self.unseal();
        self.import.target = None;
        self.import.in_flight = None;
        self.import.reserved_at = None;
        self.import.dissolve_entry = None;
        self.import.seal_request_id = None;
    }

    fn unseal(&mut self) {
        for log in self.shards.matching(|local| local.is_seal_requested()) {
            if let Some(shard) = self.shards.touch(log) {
                shard.seal(self.now, false);
            }
        }
    }

    /// Whether the configuration log contains an unapplied dissolution. After a restart, shards are
    /// opened sealed until its outcome is known.
    pub(crate) fn has_pending_dissolution(&self) -> bool {
        use ConfigCommand::{DissolveArchiving, DissolveImporting};
        let mut commands = self.unapplied_commands().flatten();
        commands
            .any(|command| matches!(command, DissolveImporting { .. } | DissolveArchiving { .. }))
    }

    /// Whether this node should wait for its own log, which may say that it must import its
    /// databases. A sole voter soon elects itself and applies the whole log.
    pub(crate) fn may_discover_own_import(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let alone = raft.membership().voters() == BTreeSet::from([self.id()]);
        alone && !raft.abstains() && !self.is_coordinator()
    }

    /// Asks every cluster other than the current target to release its reservation for this one.
    fn release_unused_reservations(
        &mut self,
        config: &Configuration,
        others: &BTreeMap<ClusterId, RemoteCluster>,
    ) {
        if config.database_count_with_reserved() == 0 {
            return; // Without databases, the offer is a plain absorption.
        }
        let (now, retry) = (self.now, self.config.timings.retry);
        for other in others.values().filter(|other| other.our_status == Some(Absorption::Offered)) {
            let last = self.import.last_release.get(&other.cluster);
            let throttled = last.is_some_and(|at| now.since(*at) < retry * 2);
            if self.import.needs_reservation(other.cluster) || throttled {
                continue;
            }
            let Some(link) = other.coordinator.and_then(|c| self.link_or_dial(c)) else { continue };
            self.import.last_release.insert(other.cluster, now);
            let id = self.next_request_id();
            let request =
                Request::CancelImport { cluster: config.cluster, attempt: self.attempt(id) };
            self.send_packet(link, &Packet::Request { id, request });
        }
    }

    /// Decides whether to grant a reservation that `from` requests for its single-server cluster.
    pub(crate) fn check_import_request(
        &self,
        from: NodeId,
        cluster: ClusterId,
        reservation: &ImportReservation,
        gives_way: bool,
    ) -> Result<(), Rejection> {
        let others = self.remote_clusters();
        let survives = others.get(&cluster).and_then(|other| self.survives(other));
        let accepts = match gives_way {
            // Each wants to join the other: a plan wins over a plain import, then the larger id.
            true if self.import.target == Some(cluster) => {
                self.import.reserved_at.is_none()
                    && (self.import.plan.is_none() || self.identity.cluster < Some(cluster))
            }
            true => !self.import.is_joining_target(),
            false => !self.import.is_joining_target() && survives == Some(true),
        };
        if !accepts || self.merge.resolver.is_shrinking() || reservation.importer != from {
            return Err(Rejection::MergeInProgress);
        }
        Ok(())
    }

    /// Why this cluster and `cluster` cannot merge, as reported by either side.
    pub(crate) fn merge_conflict_with(&self, cluster: ClusterId) -> Option<Rejection> {
        let members = || self.links.infos().filter(|info| info.cluster == Some(cluster));
        let own = self.import.rejection_from(cluster).cloned();
        own.or_else(|| members().find_map(|info| info.import_conflict.clone()))
    }

    /// Starts the file imports that are due.
    ///
    /// Imports wait until the cluster has confirmed this incarnation. A data directory restored
    /// from a backup may not know that the import already happened and was followed by more writes.
    /// The shard's own log would not detect that, because this node is its only initial voter.
    pub(crate) fn run_imports(&mut self) {
        if self.shards.importing.is_empty() || self.state != State::Member {
            return;
        }
        let now = self.now;
        let origin = self.cluster_config.as_ref().map(|config| config.origin);
        let due = self.shards.importing.iter_mut().filter(|(_, i)| i.due.is_some_and(|d| d <= now));
        for (log, import) in due {
            import.due = None;
            let at = Position { index: import.first_entry.index, term: import.first_entry.term };
            let identity = origin.map(|origin| CopyIdentity::new(origin, *log).to_record());
            let metadata = identity.into_iter().collect();
            let (origin, generation) = (import.origin, IMPORTED_GENERATION);
            let call = CopyCall::Import { origin, at, metadata, generation };
            self.out.push_back(Output::Copy { log: *log, call });
        }
    }

    pub(crate) fn next_import(&self) -> Option<Time> {
        let due = self.shards.importing.values().filter_map(|import| import.due).min();
        due.filter(|_| self.state == State::Member)
    }

    /// Handles the result of a file import. On success the copy is complete and durable.
    pub(crate) fn on_imported(&mut self, log: LogId, result: Result<(), engine::Fault>) {
        let (database, shard) = self.shards.name_of(log);
        let Some(import) = self.shards.importing.get_mut(&log) else { return };
        if let Err(fault) = result {
            import.due = Some(self.now + IMPORT_BACKOFF);
            let reason = fault.to_string();
            self.out.push_back(Output::Event(Event::ImportFailed { database, shard, reason }));
            return;
        }
        let Some(PendingImport { first_entry, .. }) = self.shards.importing.remove(&log) else {
            return;
        };
        self.init_log_from_import(log, first_entry);
        self.out.push_back(Output::Event(Event::ShardImported { database, shard }));
    }

    /// Initializes the log with a snapshot at its first entry, backed by the imported copy. The
    /// snapshot is written last: a restart that finds only the hard state and the copy imports
    /// again.
    fn init_log_from_import(&mut self, log: LogId, first: Entry) {
        let Payload::Membership(membership) = first.payload else { return };
        let (index, term) = (first.index, first.term);
        let snapshot = Snapshot { index, term, membership, data: bytes::Bytes::new() };
        let hard_state = HardState { term, vote: None, commit: Index::ZERO };
        self.persist.push(StorageOp::HardState { log, state: hard_state }, None);
        let (generation, trust) = (IMPORTED_GENERATION, crate::CopyTrust::default());
        self.persist.push(StorageOp::Copy { log, generation, trust }, None);
        let op = StorageOp::Snapshot { log, snapshot: snapshot.clone(), reset: true };
        self.persist.push(op, Some(AfterPersist::ShardLogInitialized(log)));
        let copy = Some(IMPORTED_GENERATION);
        let recovered = RecoveredLog { hard_state, snapshot, copy, ..RecoveredLog::default() };
        self.shards.initializing.insert(log, recovered);
    }
}

/// Whether storage holds nothing of a log except what an import writes before the snapshot.
pub(crate) fn is_uninitialized(recovered: &RecoveredLog) -> bool {
    !recovered.damaged
        && recovered.snapshot.index == Index::ZERO
        && recovered.entries.is_empty()
        && recovered.on_disk.runs.is_empty()
}

fn unusable(shard: ShardRef<'_>) -> Rejection {
    let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
    Rejection::CopyUnusable { database, shard }
}
