//! A cluster of one server brings its databases to another one (DESIGN §4.3): the part of the one that
//! goes, and how what it brings begins at its new place. What must hold is said in
//! `configuration::bringing`; here is decided when to ask, when to seal, and when to give up.
//!
//! *Sealed* is a shard that runs nothing any more and whose copy holds all of its log, durably. Only when
//! all are sealed is the dissolution put into the log, and from then on nothing is run until it is known
//! to be refused: so whatever was acknowledged is in the files.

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

/// Shards that are not sealed by then are run again, and it is tried later.
const SEAL_MAX: Duration = Duration::from_secs(10);
/// After a refusal for good reason it is asked again so much later.
const ASK_AGAIN: Duration = Duration::from_secs(3);
/// An import that failed is tried again so much later.
const IMPORT_AGAIN: Duration = Duration::from_secs(3);

/// What was found out about the disk holds for so long, and so long it is waited for.
const ROOM_HOLDS: Duration = Duration::from_secs(30);

/// Whether the disk can hold the databases a second time: what is brought is copied, and stays aside as it was.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum Room {
    #[default]
    Unknown,
    Asked(Time),
    There(Time),
    Lacking(Time),
}

/// What this cluster of one server is about to bring.
#[derive(Default, Debug)]
pub(super) struct Bring {
    /// Where to.
    to: Option<ClusterId>,
    /// The question that is out.
    asked: Option<(u64, LinkId, Time)>,
    /// What was asked last.
    databases: Vec<Brought>,
    /// Since when the other one keeps the names.
    agreed: Option<Time>,
    /// The dissolution, in the log here.
    entry: Option<(Index, Term)>,
    next: Time,
    /// Why others would not have them, and when each said so last.
    refused: BTreeMap<ClusterId, (Rejection, Time)>,
    /// When others were last told that nothing will come.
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

    /// Why that cluster would not have this one's databases.
    pub(super) fn refused_by(&self, cluster: ClusterId) -> Option<&Rejection> {
        self.refused.get(&cluster).map(|(why, _)| why)
    }

    /// By which clusters, and why: nearly always by none.
    pub(super) fn clashes(&self) -> BTreeMap<ClusterId, Rejection> {
        self.refused.iter().map(|(cluster, (why, _))| (*cluster, why.clone())).collect()
    }

    /// Whether this cluster is to end in another one, as far as that has not refused. Whoever came in
    /// meanwhile would keep it from going, and two clusters with several servers never become one.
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

/// A shard whose content this node is to fetch from what its directory was.
#[derive(Debug)]
pub(super) struct Import {
    first: Entry,
    origin: Origin,
    /// When to ask the files; `None`: they have been asked.
    due: Option<Time>,
}

/// The generation that what was brought becomes.
const IMPORTED: Generation = Generation(1);

impl Node {
    /// The coordinator's part, in a cluster of one server.
    pub(super) fn drive_bringing(&mut self) {
        let Some(document) = self.document.clone() else { return };
        if self.merge.dissolved.is_some() {
            return;
        }
        if let Some(entry) = self.bring.entry {
            if self.is_open(entry) {
                return;
            }
            // It was refused: something has changed since.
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

    /// Whether an entry that this coordinator has put into the log is not decided yet.
    pub(super) fn is_open(&self, (index, term): (Index, Term)) -> bool {
        self.raft.as_ref().is_some_and(|r| r.term() == term && r.applied() < index)
    }

    /// The cluster to go to: one that has not refused, else the one that did so longest ago, for that may
    /// have changed. Of several the one that it is on its way to, else the smallest id.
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

    /// Whether this node alone decides everything here, and holds everything.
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

    /// A shard whose copy here is of no use, or whose log is damaged: it would never be sealed.
    fn first_unusable(&self, document: &Configuration) -> Option<Rejection> {
        let is_usable = |log| {
            let held = self.shards.all.get(&log);
            held.is_some_and(|held| held.is_open() && held.lack().is_none())
        };
        document.shards().find(|shard| !is_usable(shard.shard.log)).map(unusable)
    }

    /// What keeps this cluster from ending in that one, even if it kept the names: all shards would be
    /// sealed in vain, again and again.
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
            // An offer that keeps this cluster from going is taken back: no reason for long.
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
        // In the same words as before: the answer to those may be on its way, for a disk can take long.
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

    /// Whether there is room for what is to be brought; `None`: the files are asked. Once this cluster has ended
    /// nobody would have its databases until there is.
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

    /// What the files say of the room.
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

    /// Terms order what different coordinators of this cluster ask.
    fn attempt(&self, id: u64) -> Attempt {
        (self.raft.as_ref().map_or(0, |raft| raft.term().0), id)
    }

    fn new_database_id(&mut self) -> DatabaseId {
        let high = u128::from(self.rng.next_u64()) << 64;
        DatabaseId(high | u128::from(self.rng.next_u64()))
    }

    /// The answer to what was asked. Returns whether `id` was that.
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
            // It is busy with another one, or sees this one otherwise than this one sees itself.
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

    /// The names are kept: nothing is run any more; when all that was run is durable in the files, this
    /// cluster ends.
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

    /// Whether the log holds a dissolution of which is not known whether it takes place: this process
    /// is a new one, and what it opens stays sealed until that is known.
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

    /// Whether this node may find in its own log that it brings what it holds, and should wait for that:
    /// one that decides alone will have read its log to the end soon.
    pub(super) fn may_yet_bring(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let alone = raft.membership().voters() == BTreeSet::from([self.id()]);
        alone && !raft.abstains() && !self.is_coordinator()
    }

    /// Whoever keeps names for this cluster, although it does not go there, is told.
    fn tell_unwanted(&mut self, document: &Configuration, others: &BTreeMap<ClusterId, Other>) {
        if document.databases_promised() == 0 {
            return; // The other one absorbs it.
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

    /// Whether this cluster, asked by `from`, takes in what a cluster of one server brings.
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

    /// Why the databases of that cluster and this one's do not come together.
    pub(super) fn clash_with(&self, cluster: ClusterId) -> Option<Rejection> {
        let own = self.bring.refused_by(cluster).cloned();
        own.or_else(|| {
            let peers = self.links.peers();
            let mut of_it = peers.values().filter(|(_, info)| info.cluster == Some(cluster));
            of_it.find_map(|(_, info)| info.clash.clone())
        })
    }

    /// A shard of which this node brings the content.
    pub(super) fn begin_import(&mut self, log: LogId, first: Entry, origin: Origin) {
        let due = Some(self.now);
        self.shards.importing.entry(log).or_insert(Import { first, origin, due });
    }

    /// Asks the files for what is to be imported, once a member has acknowledged this node since its
    /// start: a directory that was put back may have forgotten that all this was done, and more
    /// written. Its own log would not stop it, for nobody else votes in it.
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

    /// What was brought lies whole and durable in its place, or cannot.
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

    /// The log begins behind its first entry, with the copy that stands there. The hard state and the
    /// copy alone do not begin it: a restart that finds no more imports anew.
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

/// Whether the store holds nothing of a log but what an import writes before it.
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
