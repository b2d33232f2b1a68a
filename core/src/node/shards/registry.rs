//! The registry of local shard copies, with their timers and the set that an input has affected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_cluster::LogBatch;

use super::direct_reads::PermitPublisher;
use super::early_messages::EarlyMessages;
use super::idle::IdleShards;
use super::imports::PendingImport;
use crate::backup::Stamp;
use crate::configuration::MAIN;
use crate::ids::{LogId, NodeId, Term};
use crate::shard::{BacklogLimits, Shard};
use crate::space::{Disks, SpaceLevel};
use crate::storage::RecoveredLog;
use crate::time::Time;

#[derive(Default, Debug)]
pub(crate) struct ShardRegistry {
    pub all: BTreeMap<LogId, Box<Shard>>,
    /// The database and shard names, kept for use after the configuration has dropped them.
    pub(crate) names: BTreeMap<LogId, (String, String)>,
    /// Logs recovered from storage that the applied configuration does not mention yet.
    pub(crate) recovered: BTreeMap<LogId, RecoveredLog>,
    /// Logs whose first entry is being written to disk.
    pub(crate) initializing: BTreeMap<LogId, RecoveredLog>,
    /// Shards that this node has yet to import.
    pub(crate) importing: BTreeMap<LogId, PendingImport>,
    /// Messages that arrived before their log was initialized.
    pub(crate) early: EarlyMessages,
    pub(crate) permits: PermitPublisher,
    /// The shards that are not idle. Periodic work covers only these.
    pub(super) awake: BTreeSet<LogId>,
    pub(super) idle: IdleShards,
    /// The next timer of each shard that is not idle.
    due: BTreeMap<LogId, Time>,
    timers: BTreeSet<(Time, LogId)>,
    /// Shards affected by the current input.
    pub(super) touched: DirtyLogs,
    pub(super) next_leader_tasks: Option<Time>,
    /// The last reported leader and term of each shard.
    pub(crate) owners: BTreeMap<LogId, (NodeId, Term)>,
    /// The wall-clock time of the current input, if this node backs up its shards.
    pub(crate) wall: Option<Stamp>,
    /// The bytes that each log may retain for the backup. A log gets its limit when it is touched.
    backlog: BacklogLimits,
    /// The disks of this node and its peers, which each shard gets when it is touched.
    pub(crate) disks: Arc<Disks>,
    /// The time of the current input.
    pub(crate) now: Time,
    /// The number of calls of [`ShardRegistry::touch`].
    #[cfg(test)]
    pub(crate) touches: usize,
}

impl ShardRegistry {
    pub(crate) fn next(&self) -> Option<Time> {
        let first = self.timers.first().map(|(at, _)| *at);
        first.into_iter().chain(self.next_leader_tasks).chain(self.idle.next_tick()).min()
    }

    /// Brings the shard leaders' tasks forward to `now`.
    pub(crate) fn schedule_leader_tasks(&mut self, now: Time) {
        self.next_leader_tasks = self.next_leader_tasks.map(|at| at.min(now));
    }

    /// The database and shard names of a log, or placeholders if this node never learned them.
    pub(crate) fn name_of(&self, log: LogId) -> (String, String) {
        let unnamed = || (format!("log-{}", log.0), MAIN.to_owned());
        self.names.get(&log).cloned().unwrap_or_else(unnamed)
    }

    /// Borrows a shard in order to change it. Wakes it if it is idle, and has its outputs collected
    /// at the end of the current input.
    pub(crate) fn touch(&mut self, log: LogId) -> Option<&mut Shard> {
        let shard = self.all.get_mut(&log)?;
        shard.set_wall_clock(self.wall);
        shard.set_backlog_limits(self.backlog);
        shard.set_disks(&self.disks);
        if shard.is_idle() {
            shard.wake(self.now, self.idle.remove(log));
            self.awake.insert(log);
        }
        self.touched.insert(log);
        #[cfg(test)]
        {
            self.touches += 1;
        }
        Some(shard)
    }

    /// Divides `budget` bytes among the logs of the node `me` that the backup has yet to store, and
    /// lets those that exceed their part compact.
    pub(super) fn share_backlog_budget(&mut self, me: NodeId, budget: u64) {
        let backlogs = self.all.values().map(|shard| shard.backlog_bytes());
        let backlogs = backlogs.filter(|bytes| *bytes > 0).collect();
        let reserve = self.disks.get(&me).map(|disk| disk.space.reserve());
        self.backlog = BacklogLimits::new(backlogs, budget, reserve);
        let now = self.now;
        for log in self.matching(|shard| shard.backlog_bytes() > self.backlog.bytes_max) {
            if let Some(shard) = self.touch(log) {
                shard.tick(now);
            }
        }
    }

    pub(super) fn clear_timer(&mut self, log: LogId) {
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

    pub(crate) fn each_shard(&mut self, now: Time, mut f: impl FnMut(&mut Shard, Time)) {
        for log in Vec::from_iter(self.all.keys().copied()) {
            if let Some(shard) = self.touch(log) {
                f(shard, now);
            }
        }
    }

    pub(crate) fn shard_batches(&mut self, now: Time, batches: &mut Vec<LogBatch>) {
        for log in &self.touched.0 {
            let Some(shard) = self.all.get_mut(log) else { continue };
            shard.flush(now);
            if let Some((ticket, ops)) = shard.take_batch(now) {
                batches.push(LogBatch { log: *log, ticket, ops });
            }
        }
    }
}

/// A sorted set of logs that keeps its allocation. It is filled and drained for every input,
/// usually with a single log.
#[derive(Default, Debug)]
pub(crate) struct DirtyLogs(VecDeque<LogId>);

impl DirtyLogs {
    pub(crate) fn insert(&mut self, log: LogId) {
        match self.0.back() {
            Some(last) if *last >= log => {
                if let Err(place) = self.0.binary_search(&log) {
                    self.0.insert(place, log);
                }
            }
            _ => self.0.push_back(log),
        }
    }

    pub(crate) fn remove(&mut self, log: LogId) {
        if let Ok(place) = self.0.binary_search(&log) {
            self.0.remove(place);
        }
    }

    pub(crate) fn pop_first(&mut self) -> Option<LogId> {
        self.0.pop_front()
    }
}
