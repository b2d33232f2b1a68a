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

use rand_core::Rng as _;

use super::conflict::MergePlan;
use super::context::view;
use super::document::decode_command;
use super::merge::Other;
use super::persist::Then;
use super::{Event, Node, Output, State};
use crate::configuration::{
    self, Absorption, Attempt, Bringing, Brought, ConfigCommand, Configuration, Origin, Rejection,
    ShardRef,
};
use crate::copies::CopyCall;
use crate::engine::{self, Position};
use crate::faults::{self, Fault};
use crate::ids::{ClusterId, DatabaseId, Generation, Index, LinkId, LogId, NodeId, Term};
use crate::raft::{Entry, Payload, Snapshot};
use crate::shard::Name;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::time::Time;
use crate::wire::{Packet, Request, Response};

/// If sealing takes longer than this, the shards are unsealed and the import is retried later.
const SEAL_MAX: Duration = Duration::from_secs(10);
/// The delay before requesting a reservation again after a rejection.
const ASK_AGAIN: Duration = Duration::from_secs(3);
/// The delay before retrying a failed file import.
const IMPORT_AGAIN: Duration = Duration::from_secs(3);

/// How long a disk space check is awaited, and how long its result stays valid.
const ROOM_HOLDS: Duration = Duration::from_secs(30);

/// Whether the disk can hold the databases twice. An import copies the files and keeps the
/// originals.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum Room {
    #[default]
    Unknown,
    Asked(Time),
    There(Time),
    Lacking(Time),
}

/// The state of this single-server cluster's attempt to import its databases into another cluster.
#[derive(Default, Debug)]
pub(super) struct Bring {
    to: Option<ClusterId>,
    /// The reservation request in flight: its id, link and send time.
    asked: Option<(u64, LinkId, Time)>,
    /// The databases in the last reservation request.
    databases: Vec<Brought>,
    /// When the target granted the reservation.
    agreed: Option<Time>,
    /// The proposed dissolution in the local configuration log.
    entry: Option<(Index, Term)>,
    next: Time,
    /// The last rejection by each cluster, and its time.
    refused: BTreeMap<ClusterId, (Rejection, Time)>,
    /// When each cluster was last asked to release its reservation.
    withdrew: BTreeMap<ClusterId, Time>,
    room: Room,
    /// The plan being carried out, if this is more than a plain import.
    plan: Option<MergePlan>,
    /// A request id drawn once all shards were sealed. Only a later summary confirms the plan.
    sealed_at: Option<u64>,
}

impl Bring {
    fn archived(&self) -> BTreeSet<DatabaseId> {
        self.plan.as_ref().map(MergePlan::archived).unwrap_or_default()
    }

    pub(super) fn link_down(&mut self, link: LinkId) {
        if self.asked.is_some_and(|(_, over, _)| over == link) {
            self.asked = None;
        }
    }

    /// Why the import into `cluster` was last rejected.
    pub(super) fn refused_by(&self, cluster: ClusterId) -> Option<&Rejection> {
        self.refused.get(&cluster).map(|(why, _)| why)
    }

    /// The last rejection by each cluster. Almost always empty.
    pub(super) fn clashes(&self) -> BTreeMap<ClusterId, Rejection> {
        self.refused.iter().map(|(cluster, (why, _))| (*cluster, why.clone())).collect()
    }

    /// Whether this cluster intends to dissolve into a target that has not rejected it. It must
    /// admit no server meanwhile, because two clusters with several servers never merge
    /// automatically.
    pub(super) fn is_to_go(&self) -> bool {
        self.to.is_some_and(|to| !self.refused.contains_key(&to))
    }

    /// Whether a reservation in `cluster` must be kept. A refused import leaves an earlier
    /// reservation in place, which would block that cluster from merging. It is released only while
    /// no request is in flight, because the release would also cancel the one that request obtains.
    fn needs_reservation(&self, cluster: ClusterId) -> bool {
        self.to == Some(cluster)
            && (self.is_to_go() || self.asked.is_some() || self.agreed.is_some())
    }
}

/// A shard that this node must import from its former data directory.
#[derive(Debug)]
pub(super) struct Import {
    first: Entry,
    origin: Origin,
    /// When to start the file import; `None` while it is in flight.
    due: Option<Time>,
}

/// The generation of an imported copy.
const IMPORTED: Generation = Generation(1);

impl Node {
    /// Advances the import into another cluster. Runs on the coordinator.
    pub(super) fn drive_bringing(&mut self) {
        let Some(document) = self.document.clone() else { return };
        if self.merge.dissolved.is_some() {
            return;
        }
        if let Some(entry) = self.bring.entry {
            if self.is_open(entry) {
                return;
            }
            // The dissolution was rejected because the configuration changed after it was proposed.
            self.stop_bringing();
        }
        let others = self.others();
        let prepared = self.resolve_conflicts(&document, &others);
        let plan = self.merge.resolver.plan().cloned();
        let target = match &plan {
            Some(plan) => others.get(&plan.into).copied().filter(|_| prepared),
            None => self.bring_target(&document, &others),
        };
        if target.map(|other| other.cluster) != self.bring.to || plan != self.bring.plan {
            self.stop_bringing();
            if plan != self.bring.plan {
                (self.bring.plan, self.bring.room, self.bring.next) =
                    (plan, Room::Unknown, self.now);
            }
            self.bring.to = target.map(|other| other.cluster);
        }
        self.bring.refused.retain(|cluster, _| others.contains_key(cluster));
        self.tell_unwanted(&document, &others);
        match target {
            Some(other) if self.bring.agreed.is_some() => self.seal_and_dissolve(other, &document),
            Some(other) => self.ask_to_bring(other, &document),
            None => self.unseal(),
        }
    }

    /// Whether an entry that this node proposed in the current term is still unapplied.
    pub(super) fn is_open(&self, (index, term): (Index, Term)) -> bool {
        self.raft.as_ref().is_some_and(|r| r.term() == term && r.applied() < index)
    }

    /// Chooses the cluster to import into. Prefers one that has not rejected the import, then the
    /// oldest rejection (its cause may be gone), then the current target, then the smallest id.
    fn bring_target(
        &self,
        document: &Configuration,
        others: &BTreeMap<ClusterId, Other>,
    ) -> Option<Other> {
        if document.databases_promised() == 0 || self.state != State::Member {
            return None;
        }
        let fits = |other: &&Other| {
            other.databases > 0
                && other.coordinator.is_some()
                && self.survives(other) == Some(false)
                && !document.bringing.contains_key(&other.cluster)
        };
        let rank = |other: &&Other| {
            let refused_at = self.bring.refused.get(&other.cluster).map(|(_, at)| *at);
            (refused_at, Some(other.cluster) != self.bring.to)
        };
        others.values().filter(fits).min_by_key(rank).copied()
    }

    /// Whether this node is the only member of every log and holds a copy of every shard.
    pub(super) fn stands_alone(&self, document: &Configuration) -> bool {
        let me = BTreeSet::from([self.id()]);
        let alone = |raft: &crate::raft::Raft| {
            let membership = raft.membership();
            !membership.is_joint()
                && membership.members() == me
                && raft.membership_index() <= raft.commit()
        };
        let mut logs = document.shards().map(|shard| self.shards.all.get(&shard.shard.log));
        document.lone_holder().is_some_and(|(id, _)| id == self.id())
            && self.raft.as_ref().is_some_and(alone)
            && logs.all(|held| held.is_some_and(|held| alone(held.log())))
    }

    /// Finds a shard that could never be sealed, because its local copy is unusable or its log is
    /// corrupt.
    fn first_unusable(&self, document: &Configuration) -> Option<Rejection> {
        let is_usable = |log| {
            let held = self.shards.all.get(&log);
            held.is_some_and(|held| held.is_open() && held.lack().is_none())
        };
        document.shards().find(|shard| !is_usable(shard.shard.log)).map(unusable)
    }

    /// Why this cluster could not dissolve into `into` even with a reservation. Checking this first
    /// avoids repeatedly sealing all shards in vain.
    fn obstacle(&self, into: ClusterId, document: &Configuration) -> Option<Rejection> {
        if !self.stands_alone(document) {
            return Some(Rejection::NotAlone);
        }
        if let Some((cluster, awaited)) = document.bringing.iter().next() {
            let (server, cluster) = (awaited.name.clone(), *cluster);
            return Some(Rejection::AwaitsOther { server, cluster });
        }
        let (addresses, databases) = (Vec::new(), document.to_bring());
        let end = ConfigCommand::DissolveBringing { into, addresses, databases };
        let refused = configuration::apply(&mut Some(document.clone()), &end).err();
        refused.or_else(|| self.first_unusable(document))
    }

    fn ask_to_bring(&mut self, other: Other, document: &Configuration) {
        self.unseal();
        let (now, retry) = (self.now, self.config.timings.retry);
        let waits = self.bring.asked.is_some_and(|(_, _, at)| now.since(at) < retry * 4);
        if waits || now < self.bring.next || self.merge.resolver.is_comparing(now, other.cluster) {
            return;
        }
        if let Some(obstacle) = self.obstacle(other.cluster, document) {
            // `Absorbing` is transient: the offer that blocks the dissolution will be withdrawn.
            if obstacle != Rejection::Absorbing {
                self.note_obstacle(other.cluster, obstacle);
            }
            self.bring.next = now + retry;
            return;
        }
        let document = &document.without(&self.bring.archived());
        match self.look_for_room(document) {
            Some(true) => {}
            Some(false) => {
                if let Some(shard) = document.shards().next() {
                    self.note_obstacle(other.cluster, unusable(shard));
                }
                self.bring.next = now + ASK_AGAIN;
                return;
            }
            None => {
                self.bring.next = now + retry / 4;
                return;
            }
        }
        let Some((node, addr)) = other.coordinator else { return };
        let Some(link) = self.links.usable(node) else {
            self.want(addr, Some(node));
            return;
        };
        // Repeat the same request: on a slow disk, the response to it may still be in flight.
        let again = self.bring.asked.filter(|_| document.is_all(&self.bring.databases));
        let (id, databases) = match again {
            Some((id, ..)) => (id, self.bring.databases.clone()),
            None => {
                let mut databases = document.to_bring();
                for database in &mut databases {
                    database.id = self.new_database_id();
                }
                (self.next_request(), databases)
            }
        };
        let attempt = self.attempt(id);
        let bringing = Box::new(Bringing {
            holder: self.id(),
            name: view!(self).name(),
            attempt,
            databases: databases.clone(),
        });
        self.bring.databases = databases;
        self.bring.asked = Some((id, link, now));
        self.bring.next = now + retry;
        let request = match self.bring.plan {
            Some(_) => Request::GiveWay { cluster: document.cluster, bringing },
            None => Request::Bring { cluster: document.cluster, bringing },
        };
        self.send_packet(link, &Packet::Request { id, request });
    }

    /// Records why this cluster cannot dissolve into `cluster`.
    fn note_obstacle(&mut self, cluster: ClusterId, obstacle: Rejection) {
        if self.bring.plan.is_some() {
            self.merge.resolver.fail(obstacle.clone().into());
        }
        self.bring.refused.insert(cluster, (obstacle, self.now));
    }

    /// Whether there is disk space for the import; `None` while the check is in flight. Dissolving
    /// without enough space would leave the databases unavailable until space is freed.
    fn look_for_room(&mut self, document: &Configuration) -> Option<bool> {
        if document.databases.is_empty() {
            return Some(true);
        }
        let now = self.now;
        let holds = |at: Time| now.since(at) < ROOM_HOLDS;
        match self.bring.room {
            Room::There(at) if holds(at) => return Some(true),
            Room::Lacking(at) if holds(at) => return Some(false),
            Room::Asked(at) if holds(at) => return None,
            _ => {}
        }
        let live = |log: LogId| Some((log, self.shards.all.get(&log)?.generation()?));
        let copies: Vec<_> = document.shards().filter_map(|shard| live(shard.shard.log)).collect();
        let (log, _) = *copies.first()?;
        self.bring.room = Room::Asked(now);
        self.out.push_back(Output::Copy { log, call: CopyCall::Fits { copies } });
        None
    }

    /// Handles the result of the disk space check.
    pub(super) fn on_room(&mut self, log: LogId, result: Result<(), engine::Fault>) {
        let now = self.now;
        let Err(fault) = result else {
            self.bring.room = Room::There(now);
            return;
        };
        self.bring.room = Room::Lacking(now);
        let ((database, shard), reason) = (self.shards.name_of(log), fault.to_string());
        self.out.push_back(Output::Event(Event::NotBrought { database, shard, reason }));
    }

    /// Orders reservation requests. The term orders those of different coordinators.
    fn attempt(&self, id: u64) -> Attempt {
        (self.raft.as_ref().map_or(0, |raft| raft.term().0), id)
    }

    fn new_database_id(&mut self) -> DatabaseId {
        let high = u128::from(self.rng.next_u64()) << 64;
        DatabaseId(high | u128::from(self.rng.next_u64()))
    }

    /// Handles the response to a reservation request. Returns false if `id` is not that request.
    pub(super) fn on_bring_response(&mut self, id: u64, response: &Response) -> bool {
        let Some((asked, ..)) = self.bring.asked else { return false };
        if asked != id {
            return false;
        }
        self.bring.asked = None;
        let (now, retry) = (self.now, self.config.timings.retry);
        let Some(to) = self.bring.to else { return true };
        match response {
            Response::Done { cluster, .. } if *cluster == to => {
                self.bring.refused.remove(&to);
                self.bring.agreed = Some(now);
                self.coordinator.look_again();
            }
            Response::Done { .. } => {}
            // Transient: the target is busy with another merge, or its view of this cluster is
            // outdated.
            Response::Refused(Rejection::Absorbing | Rejection::OldAttempt) => {
                self.bring.next = now + retry;
            }
            Response::Refused(rejection) => {
                self.note_obstacle(to, rejection.clone());
                self.bring.next = now + ASK_AGAIN;
            }
            Response::NotCoordinator { .. } | Response::Unknown => {
                self.bring.next = now + retry / 4
            }
        }
        true
    }

    /// With the reservation granted, seals all shards and proposes the dissolution once they are
    /// durable.
    fn seal_and_dissolve(&mut self, other: Other, document: &Configuration) {
        let (now, since) = (self.now, self.bring.agreed.unwrap_or(self.now));
        let archived = self.bring.archived();
        let unchanged = document.without(&archived).is_all(&self.bring.databases);
        if !unchanged || !self.stands_alone(document) || now.since(since) > SEAL_MAX {
            self.stop_bringing();
            self.bring.next = now + ASK_AGAIN;
            return;
        }
        let logs: Vec<LogId> = document.shards().map(|shard| shard.shard.log).collect();
        let mut sealed = true;
        for log in logs {
            if faults::active(Fault::BroughtUnsealed) {
                break;
            }
            if let Some(shard) = self.shards.touch(log) {
                shard.seal(now, true);
                sealed &= shard.is_sealed();
            }
        }
        if !sealed {
            return;
        }
        if self.bring.plan.is_some() {
            let next = self.next_request();
            if !self.merge.resolver.is_confirmed(now, *self.bring.sealed_at.get_or_insert(next)) {
                return;
            }
        }
        let peers = self.links.peers();
        let of_it = peers.iter().filter(|(_, (_, info))| info.cluster == Some(other.cluster));
        let addresses = of_it.filter_map(|(node, _)| self.links.hello(*node));
        let addresses = addresses.map(|hello| hello.addresses.node).take(16).collect();
        let databases = self.bring.databases.clone();
        let (into, imports) = (other.cluster, !databases.is_empty());
        let command = match self.bring.plan {
            Some(_) => ConfigCommand::DissolveArchiving { into, addresses, databases, archived },
            None => ConfigCommand::DissolveBringing { into, addresses, databases },
        };
        self.bring.entry = self.propose(&command);
        if self.bring.entry.is_some() && imports {
            self.out.push_back(Output::Event(Event::Bringing { into: other.cluster }));
        }
    }

    fn stop_bringing(&mut self) {
        self.unseal();
        self.bring.to = None;
        self.bring.asked = None;
        self.bring.agreed = None;
        self.bring.entry = None;
        self.bring.sealed_at = None;
    }

    fn unseal(&mut self) {
        let sealed: Vec<LogId> = self
            .shards
            .all
            .iter()
            .filter(|(_, held)| held.was_told_to_seal())
            .map(|(log, _)| *log)
            .collect();
        let now = self.now;
        for log in sealed {
            if let Some(shard) = self.shards.touch(log) {
                shard.seal(now, false);
            }
        }
    }

    /// Whether the configuration log contains an unapplied dissolution. After a restart, shards are
    /// opened sealed until its outcome is known.
    pub(super) fn may_have_dissolved(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let mut open = raft.applied().0 + 1..=raft.last_index().0;
        open.any(|index| {
            raft.entry(Index(index)).is_some_and(|entry| match &entry.payload {
                Payload::Data(data) => {
                    matches!(
                        decode_command(data),
                        Some(
                            ConfigCommand::DissolveBringing { .. }
                                | ConfigCommand::DissolveArchiving { .. }
                        )
                    )
                }
                Payload::Empty | Payload::Membership(_) => false,
            })
        })
    }

    /// Whether this node should wait for its own log, which may say that it must import its
    /// databases. A sole voter soon elects itself and applies the whole log.
    pub(super) fn may_yet_bring(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let alone = raft.membership().voters() == BTreeSet::from([self.id()]);
        alone && !raft.abstains() && !self.is_coordinator()
    }

    /// Asks every cluster other than the current target to release its reservation for this one.
    fn tell_unwanted(&mut self, document: &Configuration, others: &BTreeMap<ClusterId, Other>) {
        if document.databases_promised() == 0 {
            return; // Without databases, the offer is a plain absorption.
        }
        let (now, retry) = (self.now, self.config.timings.retry);
        for other in others.values().filter(|other| other.says == Some(Absorption::Offered)) {
            let last = self.bring.withdrew.get(&other.cluster);
            let soon = last.is_some_and(|at| now.since(*at) < retry * 2);
            let Some((node, addr)) = other.coordinator else { continue };
            if self.bring.needs_reservation(other.cluster) || soon {
                continue;
            }
            let Some(link) = self.links.usable(node) else {
                self.want(addr, Some(node));
                continue;
            };
            self.bring.withdrew.insert(other.cluster, now);
            let id = self.next_request();
            let request = Request::Unbring { cluster: document.cluster, attempt: self.attempt(id) };
            self.send_packet(link, &Packet::Request { id, request });
        }
    }

    /// Decides whether to grant a reservation that `from` requests for its single-server cluster.
    pub(super) fn may_take_in(
        &self,
        from: NodeId,
        cluster: ClusterId,
        bringing: &Bringing,
        gives_way: bool,
    ) -> Result<(), Rejection> {
        let others = self.others();
        let survives = others.get(&cluster).and_then(|other| self.survives(other));
        let accepts = match gives_way {
            // Each side wants to join the other: a plan wins over a plain import, then the larger id.
            true if self.bring.to == Some(cluster) => {
                self.bring.agreed.is_none()
                    && (self.bring.plan.is_none() || self.identity.cluster < Some(cluster))
            }
            true => !self.bring.is_to_go(),
            false => !self.bring.is_to_go() && survives == Some(true),
        };
        if !accepts || self.merge.resolver.is_shrinking() || bringing.holder != from {
            return Err(Rejection::Absorbing);
        }
        Ok(())
    }

    /// Why this cluster and `cluster` cannot merge, as reported by either side.
    pub(super) fn clash_with(&self, cluster: ClusterId) -> Option<Rejection> {
        let own = self.bring.refused_by(cluster).cloned();
        own.or_else(|| {
            let peers = self.links.peers();
            let mut of_it = peers.values().filter(|(_, info)| info.cluster == Some(cluster));
            of_it.find_map(|(_, info)| info.clash.clone())
        })
    }

    /// Schedules the import of a shard from this node's former data directory.
    pub(super) fn begin_import(&mut self, log: LogId, first: Entry, origin: Origin) {
        let due = Some(self.now);
        self.shards.importing.entry(log).or_insert(Import { first, origin, due });
    }

    /// Starts the file imports that are due.
    ///
    /// Imports wait until the cluster has confirmed this incarnation. A data directory restored
    /// from a backup may not know that the import already happened and was followed by more writes.
    /// The shard's own log would not detect that, because this node is its only initial voter.
    pub(super) fn run_imports(&mut self) {
        if self.shards.importing.is_empty() || self.state != State::Member {
            return;
        }
        let now = self.now;
        let origin = self.document.as_ref().map(|document| document.origin);
        let due = self.shards.importing.iter_mut().filter(|(_, i)| i.due.is_some_and(|d| d <= now));
        for (log, import) in due {
            import.due = None;
            let at = Position { index: import.first.index, term: import.first.term };
            let name = origin.map(|origin| Name::new(origin, *log).note());
            let notes = name.into_iter().collect();
            let call = CopyCall::Import { origin: import.origin, at, notes, generation: IMPORTED };
            self.out.push_back(Output::Copy { log: *log, call });
        }
    }

    pub(super) fn next_import(&self) -> Option<Time> {
        if self.shards.importing.is_empty() || self.state != State::Member {
            return None;
        }
        self.shards.importing.values().filter_map(|import| import.due).min()
    }

    /// Handles the result of a file import. On success the copy is complete and durable.
    pub(super) fn on_imported(&mut self, log: LogId, result: Result<(), engine::Fault>) {
        let now = self.now;
        let (database, shard) = self.shards.name_of(log);
        let Some(import) = self.shards.importing.get_mut(&log) else { return };
        if let Err(fault) = result {
            import.due = Some(now + IMPORT_AGAIN);
            let reason = fault.to_string();
            self.out.push_back(Output::Event(Event::NotBrought { database, shard, reason }));
            return;
        }
        let Some(Import { first, .. }) = self.shards.importing.remove(&log) else { return };
        self.begin_behind(log, first);
        self.out.push_back(Output::Event(Event::Brought { database, shard }));
    }

    /// Initializes the log with a snapshot at its first entry, backed by the imported copy. The
    /// snapshot is written last: a restart that finds only the hard state and the copy imports
    /// again.
    fn begin_behind(&mut self, log: LogId, first: Entry) {
        let Payload::Membership(membership) = first.payload else { return };
        let (index, term) = (first.index, first.term);
        let snapshot = Snapshot { index, term, membership, data: bytes::Bytes::new() };
        let hard_state = HardState { term, vote: None, commit: Index::ZERO };
        self.persist.push(StorageOp::HardState { log, state: hard_state }, None);
        self.persist.push(StorageOp::Copy { log, generation: IMPORTED }, None);
        let begins = StorageOp::Snapshot { log, snapshot: snapshot.clone(), reset: true };
        self.persist.push(begins, Some(Then::Begun(log)));
        let copy = Some(IMPORTED);
        let recovered = RecoveredLog { hard_state, snapshot, copy, ..RecoveredLog::default() };
        self.shards.beginning.insert(log, recovered);
    }
}

/// Whether storage holds nothing of a log except what an import writes before the snapshot.
pub(super) fn is_unbegun(recovered: &RecoveredLog) -> bool {
    faults::active(Fault::BroughtTwice)
        || !recovered.damaged
            && recovered.snapshot.index == Index::ZERO
            && recovered.entries.is_empty()
            && recovered.on_disk.runs.is_empty()
}

fn unusable(shard: ShardRef<'_>) -> Rejection {
    let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
    Rejection::CopyUnusable { database, shard }
}
