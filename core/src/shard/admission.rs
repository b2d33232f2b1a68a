//! Decides which writes and entries the disks have room for. See [`crate::space`].
//!
//! The owner judges a batch after executing it, by its [`Footprint`]. The batch must fit on the
//! owner's disk and on those of a quorum. If it does not, the servers that lack room first reclaim
//! what they can, and then the batch gets one more attempt. Only that attempt is refused.
//!
//! A follower without room declines entries, and lags until it has room again.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::writer::ExecutedBatch;
use super::{Shard, entry};
use crate::engine::Footprint;
use crate::ids::NodeId;
use crate::marks::sometimes;
use crate::raft::{Body, Entry, Message, Payload, Quorum, size_of_entry};
use crate::space::{Disk, Disks, SpaceLevel, megabytes};
use crate::sql::Op;
use crate::sql::{Outcome, RequestError, SqlError};
use crate::time::Time;

/// A transaction can hold nearly this much in the engine's cache without its footprint being
/// measured, so measuring is required once a disk has less to spare.
const UNMEASURED_BYTES_MAX: u64 = 128 << 20;
/// A full shard counts as writable if its free pages amount to this fraction (1/n) of the reserve.
const FREE_PAGES_DIVISOR: u64 = 64;

/// Servers that have been asked to reclaim space.
#[derive(Debug)]
struct ReclaimWait {
    servers: Vec<NodeId>,
    /// The number of the request, once the node has sent it.
    request: Option<u64>,
}

/// The disks as this shard last saw them, and the progress of a write that did not fit.
#[derive(Default, Debug)]
pub(super) struct Admission {
    disks: Arc<Disks>,
    wait: Option<ReclaimWait>,
    /// When the last wait ended, unless effects have been admitted since.
    reclaimed_at: Option<Time>,
    /// The first queued write has waited for space to be reclaimed.
    has_waited: bool,
    /// The executing batch is refused if it does not fit on a server in `asked`.
    is_last_attempt: bool,
    /// The servers that have been asked to reclaim space since effects were last admitted.
    asked: BTreeSet<NodeId>,
    /// This many writes get a batch each, to find out which of them fit.
    singles: usize,
    /// The owner's room for changed pages when the executing transaction began.
    room_at_start: u64,
    /// The size of the copy's free pages.
    free_page_bytes: u64,
    /// The spare bytes that this follower needs for the entry that it last declined.
    declined_bytes: u64,
    /// The size of the entries that the node is writing, for all shards.
    unwritten_bytes: u64,
}

impl Admission {
    pub(super) fn disk(&self, node: NodeId) -> Option<&Disk> {
        self.disks.get(&node)
    }

    pub(super) fn level(&self, node: NodeId) -> SpaceLevel {
        self.disk(node).map_or(SpaceLevel::Ample, |disk| disk.level)
    }

    /// Whether servers have yet to answer a request to reclaim space.
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Whether the next batch may have only one write.
    pub(super) fn runs_singly(&self) -> bool {
        self.singles > 0
    }

    /// Whether some disk is so short of space that every transaction must be measured.
    pub(super) fn needs_footprints(&self) -> bool {
        let is_short = |disk: &Disk| {
            disk.space.level(disk.level) > SpaceLevel::Ample
                || disk.space.spare() < UNMEASURED_BYTES_MAX
        };
        self.disks.values().any(is_short)
    }

    pub(super) fn set_free_pages(&mut self, bytes: u64) {
        self.free_page_bytes = bytes;
    }

    fn wait_for(&mut self, servers: Vec<NodeId>) {
        self.asked.extend(&servers);
        self.wait = Some(ReclaimWait { servers, request: None });
    }
}

impl Shard {
    /// Sets what the node knows about the disks.
    pub(crate) fn set_disks(&mut self, disks: &Arc<Disks>) {
        if !Arc::ptr_eq(&self.admission.disks, disks) {
            self.admission.disks = Arc::clone(disks);
        }
    }

    /// Sets the size of the entries that the node is writing, for all shards.
    pub(crate) fn set_unwritten_bytes(&mut self, bytes: u64) {
        self.admission.unwritten_bytes = bytes;
    }

    /// The servers that must now be sent the request to reclaim space with this `number`.
    pub(crate) fn take_reclaim_request(&mut self, number: u64) -> Option<Vec<NodeId>> {
        let wait = self.admission.wait.as_mut().filter(|wait| wait.request.is_none())?;
        wait.request = Some(number);
        Some(wait.servers.clone())
    }

    /// Whether the shard must be driven when a server has reclaimed space.
    pub(crate) fn awaits_reclaimed_space(&self) -> bool {
        self.admission.is_waiting()
    }

    /// Ends the wait once each server has answered or has become unreachable.
    pub(super) fn check_reclaim_wait(&mut self) {
        let Some(ReclaimWait { servers, request: Some(request) }) = &self.admission.wait else {
            return;
        };
        let is_pending = |node: &NodeId| {
            self.raft.is_active(self.now, *node)
                && self.admission.disk(*node).is_some_and(|disk| disk.answered < *request)
        };
        if !servers.iter().any(is_pending) {
            let admission = &mut self.admission;
            (admission.wait, admission.reclaimed_at) = (None, Some(self.now));
            admission.has_waited = !self.writer.queue.is_empty();
        }
    }

    /// Whether queued writes should wait, for reclaimed space or for an owner with more room.
    pub(super) fn defers_writes_for_space(&self) -> bool {
        let own = self.admission.level(self.raft.node());
        let is_better = |node: NodeId| {
            self.admission.level(node) < own
                && self.raft.membership().incoming.voters.contains(&node)
                && self.raft.is_caught_up(self.now, node)
        };
        self.admission.is_waiting()
            || own > SpaceLevel::Ample && self.policy.preferred.is_some_and(is_better)
    }

    /// Whether a leadership transfer should wait, because the running transaction may be the only
    /// reason why the disk is short of space. It would fill the next owner's disk too.
    pub(super) fn is_space_unsettled(&self) -> bool {
        self.admission.level(self.raft.node()) > SpaceLevel::Ample
            && (self.apply_state.is_executing() || self.admission.is_waiting())
    }

    /// Fails the queued writes of sessions once half of the log reserve is used. Even their refusal
    /// takes an entry, so clients that keep trying would fill the disk.
    pub(super) fn refuse_unrecordable_writes(&mut self) {
        let is_critical = |disk: &&Disk| disk.space.free_bytes < disk.space.reserve() / 2;
        let Some(disk) = self.admission.disk(self.raft.node()).filter(is_critical) else { return };
        let error = RequestError::Unavailable(full_disk_message(disk));
        for write in std::mem::take(&mut self.writer.queue) {
            match write.op {
                Op::IdempotentWrite(_) | Op::OpenSession => self.fail(write.id, error.clone()),
                _ => self.writer.queue.push_back(write),
            }
        }
    }

    /// Records that a batch or an interactive transaction begins.
    pub(super) fn begin_attempt(&mut self) {
        let (admission, interval) = (&mut self.admission, self.limits.reclaim_interval);
        let is_recent = admission.reclaimed_at.is_some_and(|at| self.now.since(at) < interval);
        admission.is_last_attempt = std::mem::take(&mut admission.has_waited) || is_recent;
        admission.singles = admission.singles.saturating_sub(1);
        admission.room_at_start = admission.disk(self.raft.node()).map_or(0, |d| d.room(false));
    }

    /// Proposes an executed batch if it fits. Otherwise arranges another attempt, or refuses it.
    /// `effects` may be followed by the engine's spool.
    pub(super) fn admit(
        &mut self,
        mut batch: ExecutedBatch,
        effects: Bytes,
        footprint: Option<Footprint>,
    ) {
        let (me, bytes) = (self.raft.node(), batch.bytes);
        let measured = footprint.unwrap_or(Footprint::estimate(bytes));
        let needed = bytes + measured.wal_bytes + measured.growth_bytes;
        // The owner has already written the WAL frames that it has measured.
        let written = footprint.map_or(0, |footprint| footprint.wal_bytes);
        let room = |node: NodeId, disk: &Disk| match disk.room(measured.enlarges) {
            room if node == me && room > 0 => room + written,
            room => room,
        };
        let mut lacking =
            self.blocking_servers(|node, disk| bytes > 0 && room(node, disk) < needed);
        let disks = lacking.iter().filter_map(|node| Some((*node, self.admission.disk(*node)?)));
        let tightest = disks.min_by_key(|(node, disk)| room(*node, disk));
        let refusal = tightest.map(|(node, disk)| {
            refusal(disk, measured.enlarges, (needed, room(node, disk)), &batch.outcomes)
        });
        let ran_out = |outcome: &Outcome| outcome.error().is_some_and(SqlError::is_disk_full);
        if batch.outcomes.iter().any(ran_out) && self.admission.disk(me).is_some() {
            lacking.push(me);
        }
        let finishes = batch.writes.iter().any(|write| matches!(write.op, Op::Commit(..)));
        if !lacking.is_empty() && batch.writes.len() > 1 {
            self.admission.singles = batch.writes.len();
            self.rollback_if(bytes > 0);
            return self.requeue(batch.writes);
        }
        // An attempt that fills the owner's disk does not reveal which followers lack room too.
        let is_final = self.admission.is_last_attempt
            && lacking.iter().all(|node| self.admission.asked.contains(node));
        if !lacking.is_empty() && !is_final && (bytes > 0 || !finishes) {
            sometimes!(WriteAwaitsSpace);
            self.admission.wait_for(lacking);
            if finishes {
                // An interactive transaction cannot be run again, so it stays open.
                self.admission.is_last_attempt = true;
                return self.hold_batch(batch, effects, footprint);
            }
            self.rollback_if(bytes > 0);
            return self.requeue(batch.writes);
        }
        if let Some(error) = refusal {
            sometimes!(WriteRefusedForSpace);
            // Preparatory work has no write of its own. Fail the one that needs it.
            if let Some(write) = self.writer.queue.pop_front_if(|_| batch.writes.is_empty()) {
                self.fail(write.id, RequestError::Unavailable(error.message.clone()));
            }
            return self.reject_batch(batch, &error);
        }
        let errors = batch.outcomes.iter_mut().filter_map(|outcome| outcome.result.as_mut().err());
        errors.for_each(|error| self.explain_disk_full(error));
        if bytes > 0 {
            self.admission.reclaimed_at = None;
            self.admission.asked.clear();
        }
        if let Some(footprint) = footprint {
            self.admission.free_page_bytes = footprint.free_page_bytes;
        }
        if bytes > effects.len() as u64 {
            self.start_run(batch, effects);
        } else {
            self.propose_batch(batch, |time, records| entry::encode(time, records, &effects));
        }
    }

    /// Handles the error of a step. If the disk is full, the client's next attempt finds all the
    /// space that can be reclaimed.
    pub(super) fn on_step_error(&mut self, error: &mut SqlError) {
        if error.is_disk_full() {
            self.explain_disk_full(error);
            self.admission.wait_for(vec![self.raft.node()]);
        }
    }

    /// Adds how much would have fit to the error of a statement that ran out of disk space.
    fn explain_disk_full(&self, error: &mut SqlError) {
        if error.is_disk_full() && self.admission.disk(self.raft.node()).is_some() {
            let room = megabytes(self.admission.room_at_start);
            error.message = format!("at most {room} would fit on the disk: {}", error.message);
        }
    }

    /// The error for a run if something else has used up the space that it was admitted for.
    pub(super) fn run_space_error(&self) -> Option<SqlError> {
        let lacking = self.blocking_servers(|_, disk| disk.space.spare() == 0);
        let server = &self.admission.disk(*lacking.first()?)?.server;
        Some(SqlError::disk_full(format!(
            "not enough disk space for the transaction on server '{server}', whose disk filled up \
             meanwhile; no changes were made. Add disk space there, or split the transaction"
        )))
    }

    /// The servers that keep a write from being admitted, given which disks `lack` room for it.
    /// Empty if it can go on without them.
    fn blocking_servers(&self, lacks: impl Fn(NodeId, &Disk) -> bool) -> Vec<NodeId> {
        if !self.admission.disks.iter().any(|(node, disk)| lacks(*node, disk)) {
            return Vec::new();
        }
        let lacks = |node: NodeId| self.admission.disk(node).is_some_and(|disk| lacks(node, disk));
        let (me, is_active) = (self.raft.node(), |node| self.raft.is_active(self.now, node));
        let mut servers = self.raft.membership().voters();
        servers.insert(me);
        servers.retain(|node| is_active(*node) && lacks(*node));
        // When all disks are full, a copy that fell behind would have no room to catch up.
        let needs_all = self.admission.level(me) >= SpaceLevel::Full;
        let is_following = |node: &NodeId| self.admission.level(*node) < SpaceLevel::Exhausted;
        let blocks = lacks(me)
            || needs_all && servers.iter().any(is_following)
            || self.can_acknowledge(is_active)
                && !self.can_acknowledge(|node| is_active(node) && !lacks(node));
        if blocks { Vec::from_iter(servers) } else { Vec::new() }
    }

    /// Whether the voters that `store` an entry suffice to commit and acknowledge it.
    fn can_acknowledge(&self, stores: impl Fn(NodeId) -> bool) -> bool {
        let membership = self.raft.membership();
        let mut voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        Quorum::of(membership).is_met(&stores)
            && voter_sets.all(|set| {
                let count = set.voters.iter().filter(|node| stores(**node)).count();
                count >= self.policy.write_quorum.copies(set.voters.len())
            })
    }

    /// The servers whose full disks make this owner refuse ordinary writes, if any.
    #[must_use]
    pub fn servers_without_room(&self) -> Vec<NodeId> {
        self.blocking_servers(|_, disk| {
            let reusable = disk.space.reserve() / FREE_PAGES_DIVISOR;
            disk.level == SpaceLevel::Exhausted
                || disk.level == SpaceLevel::Full && self.admission.free_page_bytes <= reusable
        })
    }

    /// The name of the static owner, if this replica is a caretaker because that has no room.
    pub(crate) fn static_owner_without_room(&self) -> Option<&str> {
        let owner = self.policy.static_owner.as_ref()?;
        (self.admission.level(owner.node?) == SpaceLevel::Exhausted).then_some(&owner.name)
    }

    /// Why the shard refuses ordinary writes for lack of space, if it does.
    pub(super) fn space_rejection(&self) -> Option<SqlError> {
        let servers = self.servers_without_room();
        let disks = servers.iter().filter_map(|node| self.admission.disk(*node));
        Some(SqlError::disk_full(full_disk_message(disks.max_by_key(|disk| disk.level)?)))
    }

    /// Removes the entries from `message` that this follower has no room for. Returns false if
    /// none is left. The leader sends them again.
    pub(super) fn keep_fitting_entries(&mut self, message: &mut Message) -> bool {
        let me = self.raft.node();
        let (Body::Append { entries, .. }, Some(disk)) =
            (&mut message.body, self.admission.disk(me))
        else {
            return true;
        };
        if entries.is_empty() {
            return true;
        }
        // An entry takes space in the log, and then in the WAL.
        let cost = |entry: &Entry| match &entry.payload {
            Payload::Data(data) => (size_of_entry(entry) + data.len()) as u64,
            Payload::Empty | Payload::Membership(_) => 0,
        };
        // Other shards take entries on the strength of the same measurement.
        let backlog = 2 * self.unapplied_bytes().max(self.admission.unwritten_bytes);
        let (total, space) = (entries.iter().map(cost).sum::<u64>(), disk.space);
        // Entries that were admitted before the disks filled up must still commit, and so must
        // the records of refused writes. Those may take half of the log reserve.
        let has_room = |node: NodeId| {
            node != me && self.admission.disk(node).is_some_and(|disk| disk.space.spare() > 0)
        };
        let room = match backlog + total <= space.spare() || self.can_acknowledge(has_room) {
            true => space.spare(),
            false => space.free_bytes.saturating_sub(space.reserve() / 2),
        };
        let (mut needed, last) = (backlog, self.raft.last_index());
        let fitting = entries.iter().take_while(|entry| {
            let is_stored =
                entry.index <= last && self.raft.term_at(entry.index) == Some(entry.term);
            let cost = if is_stored { 0 } else { cost(entry) };
            needed += cost;
            cost == 0 || needed <= room
        });
        let fitting = fitting.count();
        sometimes!(fitting < entries.len(), EntriesDeclined);
        entries.truncate(fitting);
        let is_stalled = fitting == 0 && self.apply_state.applied >= self.raft.commit();
        self.admission.declined_bytes = if is_stalled { needed } else { 0 };
        fitting > 0
    }

    /// Whether this follower lags because it has no room for the next entry.
    pub(super) fn is_declining_entries(&self) -> bool {
        let disk = self.admission.disk(self.raft.node());
        !self.raft.is_leader()
            && disk.is_some_and(|disk| disk.space.spare() < self.admission.declined_bytes)
    }
}

fn full_disk_message(disk: &Disk) -> String {
    let (server, free) = (&disk.server, megabytes(disk.space.free_bytes));
    let missing = disk.space.missing_bytes().div_ceil(1_000_000).max(1);
    let alternative = match disk.level {
        SpaceLevel::Exhausted => "or drop a database with `quorate db drop`",
        _ => "or delete data: DELETE and DROP TABLE still work",
    };
    format!(
        "the disk of server '{server}' is nearly full ({free} free). Add at least {missing} MB of \
         space to it, {alternative}"
    )
}

/// The error for a transaction that needs more bytes than `disk` has room for.
fn refusal(
    disk: &Disk,
    enlarges: bool,
    (needed, room): (u64, u64),
    outcomes: &[Outcome],
) -> SqlError {
    assert!(room < needed, "a transaction that fits is not refused");
    if disk.level >= if enlarges { SpaceLevel::Full } else { SpaceLevel::Exhausted } {
        return SqlError::disk_full(format!("no changes were made: {}", full_disk_message(disk)));
    }
    let rows: u64 = outcomes
        .iter()
        .flat_map(|outcome| &outcome.result)
        .flatten()
        .map(|rows| rows.affected)
        .sum();
    // Leave a margin, because smaller transactions are not exactly proportional.
    let percent = u64::try_from(u128::from(room) * 90 / u128::from(needed)).unwrap_or_default();
    let part = match rows * percent / 100 {
        0 => format!("{percent}% of it"),
        fitting => format!("{fitting} of its {rows} rows"),
    };
    SqlError::disk_full(format!(
        "not enough disk space for the transaction on server '{}': it needs {}, and {} are \
         available, so about {part} would fit; no changes were made. Split the transaction, or add \
         disk space",
        disk.server,
        megabytes(needed),
        megabytes(room),
    ))
}
