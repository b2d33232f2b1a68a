//! The registry of local shard copies, with their timers and the set that an input has affected.

mod followed;
mod idle;
mod led;
mod reports;
mod wake_queue;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::raft::LogBatch;

use self::idle::IdleShards;
use self::reports::ShardReports;
pub(crate) use self::wake_queue::Reason;
use crate::NodeConfig;
use crate::backup::Stamp;
use crate::configuration::MAIN;
use crate::ids::{LogId, NodeId, Term};
use crate::shard::{BacklogLimits, Shard};
use crate::space::{Disks, SpaceLevel};
use crate::time::Time;

type Leadership = (NodeId, Term);
/// A new leadership, and the previous leader.
type OwnerChange = (Leadership, Option<NodeId>);

#[derive(Default, Debug)]
pub(crate) struct ShardRegistry {
    all: BTreeMap<LogId, Box<Shard>>,
    /// The database and shard names, kept for use after the configuration has dropped them.
    names: BTreeMap<LogId, (String, String)>,
    /// The shards that are not idle. Periodic work covers only these.
    awake: BTreeSet<LogId>,
    idle: IdleShards,
    /// The next timer of each shard that is not idle.
    due: BTreeMap<LogId, Time>,
    timers: BTreeSet<(Time, LogId)>,
    /// Shards affected by the current input.
    touched: DirtyLogs,
    next_leader_tasks: Option<Time>,
    /// The leaders' tasks are not brought forward beyond this time.
    earliest_leader_tasks: Time,
    /// The last reported leader and term of each shard.
    owners: BTreeMap<LogId, Leadership>,
    pub(crate) reports: ShardReports,
    /// The wall-clock time of the current input, if this node backs up its shards.
    wall: Option<Stamp>,
    /// The bytes that each log may retain for the backup. A log gets its limit when it is touched.
    backlog: BacklogLimits,
    /// The disks of this node and its peers, which each shard gets when it is touched.
    disks: Arc<Disks>,
    /// The time of the current input.
    now: Time,
    touches: u64,
}

impl ShardRegistry {
    pub(crate) fn new(config: &NodeConfig, now: Time) -> Self {
        Self { idle: IdleShards::new(config), now, ..Self::default() }
    }

    pub(crate) fn begin_input(&mut self, now: Time, wall: Option<Stamp>) {
        self.idle.on_input(now.since(self.now));
        (self.now, self.wall) = (now, wall);
    }

    /// The wall-clock time of the current input, if this node backs up its shards.
    pub(crate) fn wall(&self) -> Option<Stamp> {
        self.wall
    }

    /// Adds an idle shard, which wakes soon.
    pub(super) fn insert(&mut self, log: LogId, shard: Shard) {
        self.reports.observe(log, shard.log());
        let previous = self.all.insert(log, Box::new(shard));
        assert!(previous.is_none(), "the shard is already open");
        self.idle.on_added(self.now);
        self.wake_soon(log);
        self.next_leader_tasks = Some(self.now.max(self.earliest_leader_tasks));
    }

    /// Removes a shard, but keeps its name.
    pub(super) fn remove(&mut self, log: LogId) -> Shard {
        let closed = self.all.remove(&log).expect("the shard is open");
        self.owners.remove(&log);
        self.reports.withdraw(log);
        self.touched.remove(log);
        self.awake.remove(&log);
        self.idle.on_removed(log);
        self.clear_timer(log);
        *closed
    }

    pub(super) fn last_log(&self) -> Option<LogId> {
        self.all.keys().next_back().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn logs(&self) -> impl Iterator<Item = LogId> {
        self.all.keys().copied()
    }

    pub(crate) fn next(&self) -> Option<Time> {
        let first = self.timers.first().map(|(at, _)| *at);
        first.into_iter().chain(self.next_leader_tasks).chain(self.idle.next()).min()
    }

    /// Brings the shard leaders' tasks forward to `now`.
    pub(crate) fn schedule_leader_tasks(&mut self, now: Time) {
        let soon = now.max(self.earliest_leader_tasks);
        self.next_leader_tasks = self.next_leader_tasks.map(|at| at.min(soon));
    }

    pub(super) fn next_leader_tasks(&self) -> Option<Time> {
        self.next_leader_tasks
    }

    /// Notes that the shard leaders' tasks run now, and next `at` a time if there is a shard.
    pub(super) fn begin_leader_tasks(&mut self, at: Time) {
        self.earliest_leader_tasks = self.now + self.pass_interval();
        self.next_leader_tasks =
            (!self.all.is_empty()).then_some(at.max(self.earliest_leader_tasks));
    }

    pub(super) fn set_name(&mut self, log: LogId, database: &str, shard: &str) {
        self.names.insert(log, (database.to_owned(), shard.to_owned()));
    }

    pub(super) fn forget_name(&mut self, log: LogId) {
        self.names.remove(&log);
    }

    /// The database and shard names of a log, or placeholders if this node never learned them.
    pub(crate) fn name_of(&self, log: LogId) -> (String, String) {
        let unnamed = || (format!("log-{}", log.0), MAIN.to_owned());
        self.names.get(&log).cloned().unwrap_or_else(unnamed)
    }

    /// Borrows a shard in order to change it. An idle shard wakes, and the shard's outputs are
    /// collected at the end of the current input.
    pub(crate) fn touch(&mut self, log: LogId) -> Option<&mut Shard> {
        let shard = self.all.get_mut(&log)?;
        shard.set_wall_clock(self.wall);
        shard.set_backlog_limits(self.backlog);
        shard.set_busy_shards(self.awake.len());
        shard.set_disks(&self.disks);
        self.idle.set_timing(shard.log_mut());
        if shard.is_idle() {
            self.idle.wake(self.now, log, shard);
            self.awake.insert(log);
        }
        self.touched.insert(log);
        self.touches += 1;
        Some(shard)
    }

    /// The number of calls of [`ShardRegistry::touch`].
    pub(crate) fn touches(&self) -> u64 {
        self.touches
    }

    /// Borrows a shard without waking it. The caller must wake it if it has caused any work. The
    /// heartbeat rounds of a sleeping leader advance only here.
    pub(crate) fn bookkeeping(&mut self, log: LogId) -> Option<&mut Shard> {
        let shard = self.all.get_mut(&log)?;
        shard.set_disks(&self.disks);
        self.idle.advance_round(log, shard);
        Some(shard)
    }

    /// Returns the next shard whose outputs must be collected. If its leader or term has changed since
    /// the last time, also returns those and the previous leader.
    pub(super) fn next_touched(&mut self) -> Option<(LogId, &mut Shard, Option<OwnerChange>)> {
        let log = self.touched.pop_first()?;
        let shard = self.all.get_mut(&log).expect("a removed shard is not touched");
        self.idle.on_changed(log, shard.log());
        self.reports.observe(log, shard.log());
        let leadership = shard.log().leader().map(|leader| (leader, shard.log().term()));
        let change = leadership.and_then(|now| {
            let before = self.owners.insert(log, now);
            (before != leadership).then_some((now, before.map(|(node, _)| node)))
        });
        Some((log, shard, change))
    }

    /// The last reported leader and term of each shard.
    pub(crate) fn owners(&self) -> &BTreeMap<LogId, Leadership> {
        &self.owners
    }

    /// The disks of this node and its peers.
    pub(crate) fn disks(&self) -> &Disks {
        &self.disks
    }

    /// Each shard sees a change when it is next borrowed in order to change it.
    pub(crate) fn disks_mut(&mut self) -> &mut Disks {
        Arc::make_mut(&mut self.disks)
    }

    /// Divides `budget` bytes among the `logs` of the node `me` that the backup has yet to store, and
    /// lets those that exceed their part compact.
    pub(super) fn share_backlog_budget<'a>(
        &mut self,
        me: NodeId,
        budget: u64,
        logs: impl Iterator<Item = &'a LogId>,
    ) {
        let logs =
            Vec::from_iter(logs.filter_map(|it| Some((*it, self.shard(*it)?.backlog_bytes()))));
        let backlogs = logs.iter().map(|(_, bytes)| *bytes).filter(|bytes| *bytes > 0).collect();
        let reserve = self.disks.get(&me).map(|disk| disk.space.reserve());
        self.backlog = BacklogLimits::new(backlogs, budget, reserve);
        let now = self.now;
        for (log, bytes) in logs {
            if bytes > self.backlog.bytes_max
                && let Some(shard) = self.touch(log)
            {
                shard.tick(now);
            }
        }
    }

    fn clear_timer(&mut self, log: LogId) {
        if let Some(at) = self.due.remove(&log) {
            self.timers.remove(&(at, log));
        }
    }

    /// Sets a shard's timer. Most inputs leave it unchanged.
    pub(super) fn set_due(&mut self, log: LogId, at: Time) {
        let before = self.due.insert(log, at);
        if before != Some(at) {
            before.map(|before| self.timers.remove(&(before, log)));
            self.timers.insert((at, log));
            assert_eq!(self.timers.len(), self.due.len(), "a shard has at most one timer");
        }
    }

    /// How short of space this node or a connected peer is.
    pub(crate) fn space_level(&self, node: NodeId) -> SpaceLevel {
        self.disks.get(&node).map_or(SpaceLevel::Ample, |disk| disk.level)
    }

    pub(crate) fn votes_in(&self, log: LogId, node: NodeId) -> bool {
        let local = self.all.get(&log);
        local.is_some_and(|local| local.log().membership().is_voter(node))
    }

    pub(crate) fn shard(&self, log: LogId) -> Option<&Shard> {
        self.all.get(&log).map(AsRef::as_ref)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LogId, &Shard)> {
        self.all.iter().map(|(log, shard)| (*log, &**shard))
    }

    pub(super) fn tick_due(&mut self, now: Time) {
        while let Some((at, log)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.timers.remove(&(at, log));
            self.due.remove(&log);
            if let Some(shard) = self.touch(log) {
                shard.tick(now);
            }
        }
    }

    /// The logs of the local copies that match `filter`.
    pub(crate) fn matching(&self, filter: impl Fn(&Shard) -> bool) -> Vec<LogId> {
        self.all.iter().filter(|(_, shard)| filter(shard)).map(|(log, _)| *log).collect()
    }

    /// The leader of a shard's log according to the local copy.
    pub(crate) fn leader(&self, log: LogId) -> Option<NodeId> {
        self.all.get(&log)?.log().leader()
    }

    pub(crate) fn shard_batches(&mut self, now: Time, batches: &mut Vec<LogBatch>) {
        for log in &self.touched.0 {
            let Some(shard) = self.all.get_mut(log) else { continue };
            shard.flush(now);
            if let Some((ticket, ops)) = shard.take_batch() {
                batches.push(LogBatch { log: *log, ticket, ops });
            }
        }
    }
}

/// A sorted set of logs that keeps its allocation. It is filled and drained for every input,
/// usually with a single log.
#[derive(Default, Debug)]
struct DirtyLogs(VecDeque<LogId>);

impl DirtyLogs {
    fn insert(&mut self, log: LogId) {
        match self.0.back() {
            Some(last) if *last >= log => {
                if let Err(place) = self.0.binary_search(&log) {
                    self.0.insert(place, log);
                }
            }
            _ => self.0.push_back(log),
        }
    }

    fn remove(&mut self, log: LogId) {
        if let Ok(place) = self.0.binary_search(&log) {
            self.0.remove(place);
        }
    }

    fn pop_first(&mut self) -> Option<LogId> {
        self.0.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_logs_are_deduplicated_and_sorted() {
        let mut touched = DirtyLogs::default();
        [5, 2, 9, 5, 2, 7].into_iter().for_each(|log| touched.insert(LogId(log)));
        touched.remove(LogId(7));
        touched.remove(LogId(8));
        assert_eq!(touched.pop_first(), Some(LogId(2)));
        [3, 9, 1].into_iter().for_each(|log| touched.insert(LogId(log)));
        let rest: Vec<u64> = std::iter::from_fn(|| touched.pop_first()).map(|log| log.0).collect();
        assert_eq!(rest, [1, 3, 5, 9]);
    }
}
