//! Decides which writes the disks have room for. See [`quorate_capacity::space`].
//!
//! The owner judges a batch after executing it, by its [`Footprint`]. The batch must fit on the
//! owner's disk and on those of a quorum. If it does not, the servers that lack room first reclaim
//! what they can, and then the batch gets one more attempt. Only that attempt is refused.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{ExecutedBatch, Writer, WriterContext};
use crate::entry;
use crate::environment::Environment;
use quorate_capacity::space::{Disk, SpaceLevel, megabytes};
use quorate_engine::Footprint;
use quorate_raft::Raft;
use quorate_raft::ids::NodeId;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{Op, Outcome, RequestError, SqlError};

/// A full shard counts as writable if its free pages amount to this fraction (1/n) of the reserve.
const FREE_PAGES_DIVISOR: u64 = 64;
/// The part of the available space, in percent, that a suggested smaller transaction would use.
const SUGGESTED_PERCENT_OF_ROOM: u128 = 90;

/// Servers that have been asked to reclaim space.
#[derive(Debug)]
struct ReclaimWait {
    servers: Vec<NodeId>,
    /// The number of the request, once the node has sent it.
    request: Option<u64>,
}

/// The progress of a write that did not fit.
#[derive(Default, Debug)]
pub(super) struct Admission {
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
}

impl Admission {
    /// Whether servers have yet to answer a request to reclaim space.
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Whether the next batch may have only one write.
    pub(super) fn runs_singly(&self) -> bool {
        self.singles > 0
    }

    /// Whether the executing batch is refused if it does not fit.
    pub(super) fn is_last_attempt(&self) -> bool {
        self.is_last_attempt
    }

    fn wait_for(&mut self, servers: Vec<NodeId>) {
        self.asked.extend(&servers);
        self.wait = Some(ReclaimWait { servers, request: None });
    }
}

impl Writer {
    pub(crate) fn set_free_pages(&mut self, bytes: u64) {
        self.admission.free_page_bytes = bytes;
    }

    /// The servers that must now be sent the request to reclaim space with this `number`.
    pub(crate) fn take_reclaim_request(&mut self, number: u64) -> Option<Vec<NodeId>> {
        let wait = self.admission.wait.as_mut().filter(|wait| wait.request.is_none())?;
        wait.request = Some(number);
        Some(wait.servers.clone())
    }

    /// Whether servers have yet to answer a request to reclaim space.
    pub(crate) fn awaits_reclaimed_space(&self) -> bool {
        self.admission.is_waiting()
    }

    /// Ends the wait once each server has answered or has become unreachable.
    pub(crate) fn check_reclaim_wait(&mut self, cx: &mut WriterContext) {
        let Some(ReclaimWait { servers, request: Some(request) }) = &self.admission.wait else {
            return;
        };
        let is_pending = |node: &NodeId| {
            cx.raft.is_active(cx.env.now, *node)
                && cx.env.disks.disk(*node).is_some_and(|disk| disk.answered < *request)
        };
        if !servers.iter().any(is_pending) {
            let admission = &mut self.admission;
            (admission.wait, admission.reclaimed_at) = (None, Some(cx.env.now));
            admission.has_waited = !self.queue.is_empty();
        }
    }

    /// Whether queued writes should wait, for reclaimed space or for an owner with more room.
    pub(super) fn defers_writes_for_space(&self, cx: &WriterContext) -> bool {
        let (raft, env) = (&*cx.raft, cx.env);
        let own = env.disks.level(raft.node());
        let is_better = |node: NodeId| {
            env.disks.level(node) < own
                && raft.membership().incoming.voters.contains(&node)
                && raft.is_caught_up(env.now, node)
        };
        self.admission.is_waiting()
            || own > SpaceLevel::Ample
                && !cx.handover.is_backing_off(env.now)
                && env.policy.preferred.is_some_and(is_better)
    }

    /// Whether a leadership transfer should wait, because the running transaction may be the only
    /// reason why the disk is short of space. It would fill the next owner's disk too.
    pub(crate) fn is_space_unsettled(&self, raft: &Raft, env: &Environment) -> bool {
        env.disks.level(raft.node()) > SpaceLevel::Ample
            && (self.is_executing() || self.admission.is_waiting())
    }

    /// Fails the queued writes of sessions once half of the log reserve is used. Even their refusal
    /// takes an entry, so clients that keep trying would fill the disk.
    pub(super) fn refuse_unrecordable_writes(&mut self, cx: &mut WriterContext) {
        let is_critical = |disk: &&Disk| disk.space.free_bytes < disk.space.reserve() / 2;
        let Some(disk) = cx.env.disks.disk(cx.raft.node()).filter(is_critical) else { return };
        let error = RequestError::Unavailable(full_disk_message(disk));
        for write in std::mem::take(&mut self.queue) {
            match write.op {
                Op::IdempotentWrite(_) | Op::OpenSession => self.fail(write.id, error.clone()),
                _ => self.queue.push_back(write),
            }
        }
    }

    /// Records that a batch or an interactive transaction begins.
    pub(super) fn begin_attempt(&mut self, cx: &mut WriterContext) {
        let (admission, interval) = (&mut self.admission, cx.env.limits.reclaim_interval);
        let is_recent = admission.reclaimed_at.is_some_and(|at| cx.env.now.since(at) < interval);
        admission.is_last_attempt = std::mem::take(&mut admission.has_waited) || is_recent;
        admission.singles = admission.singles.saturating_sub(1);
        admission.room_at_start = cx.env.disks.disk(cx.raft.node()).map_or(0, |d| d.room(false));
    }

    /// Proposes an executed batch if it fits. Otherwise arranges another attempt, or refuses it.
    /// `effects` may be followed by the engine's spool.
    pub(super) fn admit(
        &mut self,
        cx: &mut WriterContext,
        mut batch: ExecutedBatch,
        effects: Bytes,
        footprint: Option<Footprint>,
    ) {
        let (me, bytes) = (cx.raft.node(), batch.bytes);
        let measured = footprint.unwrap_or(Footprint::estimate(bytes));
        let needed = bytes + measured.wal_bytes + measured.growth_bytes;
        // The owner has already written the WAL frames that it has measured.
        let written = footprint.map_or(0, |footprint| footprint.wal_bytes);
        let room = |node: NodeId, disk: &Disk| match disk.room(measured.enlarges) {
            room if node == me && room > 0 => room + written,
            room => room,
        };
        let mut lacking = self
            .blocking_servers(cx.raft, cx.env, |node, disk| bytes > 0 && room(node, disk) < needed);
        let disks = lacking.iter().filter_map(|node| Some((*node, cx.env.disks.disk(*node)?)));
        let tightest = disks.min_by_key(|(node, disk)| room(*node, disk));
        let refusal = tightest.map(|(node, disk)| {
            refusal(disk, measured.enlarges, (needed, room(node, disk)), &batch.outcomes)
        });
        let ran_out = |outcome: &Outcome| outcome.error().is_some_and(SqlError::is_disk_full);
        if batch.outcomes.iter().any(ran_out) && cx.env.disks.disk(me).is_some() {
            lacking.push(me);
        }
        let finishes = batch
            .writes
            .iter()
            .any(|write| matches!(write.op, Op::Commit(..)) && !write.commits_journal());
        if !lacking.is_empty() && batch.writes.len() > 1 {
            self.admission.singles = batch.writes.len();
            cx.copy.rollback_if(bytes > 0);
            return self.requeue(cx, batch.writes);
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
                return self.hold_batch(cx, batch, effects, footprint);
            }
            cx.copy.rollback_if(bytes > 0);
            return self.requeue(cx, batch.writes);
        }
        if let Some(error) = refusal {
            sometimes!(WriteRefusedForSpace);
            // Preparatory work has no write of its own. Fail the one that needs it.
            if let Some(write) = self.queue.pop_front_if(|_| batch.writes.is_empty()) {
                self.fail(write.id, RequestError::Unavailable(error.message.clone()));
            }
            return self.reject_batch(cx, batch, &error);
        }
        let errors = batch.outcomes.iter_mut().filter_map(|outcome| outcome.result.as_mut().err());
        errors.for_each(|error| self.explain_disk_full(cx.raft, cx.env, error));
        if bytes > 0 {
            self.admission.reclaimed_at = None;
            self.admission.asked.clear();
        }
        if let Some(footprint) = footprint {
            self.admission.free_page_bytes = footprint.free_page_bytes;
        }
        if bytes > effects.len() as u64 {
            self.start_run(cx, batch, effects);
        } else {
            self.propose_batch(cx, batch, |labels, records| {
                entry::encode(labels, records, &effects)
            });
        }
    }

    /// Handles the error of a step. If the disk is full, the client's next attempt finds all the
    /// space that can be reclaimed.
    pub(super) fn on_step_error(&mut self, cx: &mut WriterContext, error: &mut SqlError) {
        if error.is_disk_full() {
            self.explain_disk_full(cx.raft, cx.env, error);
            self.admission.wait_for(vec![cx.raft.node()]);
        }
    }

    /// Adds how much would have fit to the error of a statement that ran out of disk space.
    fn explain_disk_full(&self, raft: &Raft, env: &Environment, error: &mut SqlError) {
        if error.is_disk_full() && env.disks.disk(raft.node()).is_some() {
            let room = megabytes(self.admission.room_at_start);
            error.message = format!("at most {room} would fit on the data disk: {}", error.message);
        }
    }

    /// The error for a run if something else has used up the space that it was admitted for.
    pub(super) fn run_space_error(&self, raft: &Raft, env: &Environment) -> Option<SqlError> {
        let lacking = self.blocking_servers(raft, env, |_, disk| disk.space.spare() == 0);
        let server = &env.disks.disk(*lacking.first()?)?.server;
        Some(SqlError::disk_full(format!(
            "not enough disk space for the transaction on server '{server}', whose disk filled up \
             meanwhile; no changes were made. Add disk space there, or split the transaction"
        )))
    }

    /// The servers that keep a write from being admitted, given which disks `lack` room for it.
    /// Empty if it can go on without them.
    fn blocking_servers(
        &self,
        raft: &Raft,
        env: &Environment,
        lacks: impl Fn(NodeId, &Disk) -> bool,
    ) -> Vec<NodeId> {
        if !env.disks.iter().any(|(node, disk)| lacks(*node, disk)) {
            return Vec::new();
        }
        let lacks = |node: NodeId| env.disks.disk(node).is_some_and(|disk| lacks(node, disk));
        let (me, is_active) = (raft.node(), |node| raft.is_active(env.now, node));
        let mut servers = raft.membership().voters();
        servers.insert(me);
        servers.retain(|node| is_active(*node) && lacks(*node));
        // When all disks are full, a copy that fell behind would have no room to catch up.
        let needs_all = env.disks.level(me) >= SpaceLevel::Full;
        let is_following = |node: &NodeId| env.disks.level(*node) < SpaceLevel::Exhausted;
        let blocks = lacks(me)
            || needs_all && servers.iter().any(is_following)
            || env.policy.can_acknowledge(raft.membership(), is_active)
                && !env
                    .policy
                    .can_acknowledge(raft.membership(), |node| is_active(node) && !lacks(node));
        if blocks { Vec::from_iter(servers) } else { Vec::new() }
    }

    /// The bytes that a transaction may use in a database that has a change feed, depending on
    /// whether it `enlarges` it. See [`SqlLimits::room_bytes`](quorate_engine::SqlLimits::room_bytes).
    pub(super) fn room_for_feed(&self, raft: &Raft, env: &Environment, enlarges: bool) -> u64 {
        let rooms = env.policy.feed.iter().flat_map(|_| env.disks.iter());
        let blocks = |room: &u64| {
            !self.blocking_servers(raft, env, |_, disk| disk.room(enlarges) <= *room).is_empty()
        };
        rooms.map(|(_, disk)| disk.room(enlarges)).filter(blocks).min().unwrap_or(u64::MAX)
    }

    /// The servers whose full disks make this owner refuse ordinary writes, if any.
    pub(crate) fn servers_without_room(&self, raft: &Raft, env: &Environment) -> Vec<NodeId> {
        self.blocking_servers(raft, env, |_, disk| {
            let reusable = disk.space.reserve() / FREE_PAGES_DIVISOR;
            disk.level == SpaceLevel::Exhausted
                || disk.level == SpaceLevel::Full && self.admission.free_page_bytes <= reusable
        })
    }

    /// Why the shard refuses ordinary writes for lack of space, if it does.
    pub(super) fn space_rejection(&self, raft: &Raft, env: &Environment) -> Option<SqlError> {
        let servers = self.servers_without_room(raft, env);
        let disks = servers.iter().filter_map(|node| env.disks.disk(*node));
        Some(SqlError::disk_full(full_disk_message(disks.max_by_key(|disk| disk.level)?)))
    }
}

fn full_disk_message(disk: &Disk) -> String {
    let (server, free) = (&disk.server, megabytes(disk.space.free_bytes));
    let missing = disk.space.missing_bytes().div_ceil(1_000_000).max(1);
    let alternative = match disk.level {
        // A transfer can hold the reserve for deletes for a few seconds, and a drop is irreversible.
        SpaceLevel::Exhausted => {
            "or retry a delete in a minute. If that fails too, only `quorate db drop` frees space"
        }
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
    let percent = u64::try_from(u128::from(room) * SUGGESTED_PERCENT_OF_ROOM / u128::from(needed))
        .unwrap_or_default();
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
