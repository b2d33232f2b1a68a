//! Counts the requests that a node's clients send to each shard, and finds their costliest statements.
//!
//! Memory is bounded with the Space-Saving algorithm (Metwally, Agrawal and El Abbadi, "Efficient
//! Computation of Frequent and Top-k Elements in Data Streams", 2005). A new statement is ranked as if
//! it had taken as long as the costliest one that was evicted, so that old ones cannot keep it out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::LogId;

/// A statement is identified by this many bytes at its start.
const SQL_BYTES_MAX: usize = 300;
/// The most statements that are kept for one shard, and for all.
const SHARD_STATEMENTS_MAX: usize = 64;
const STATEMENTS_MAX: usize = 8192;

/// A number of requests, and their cost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Load {
    /// The requests that have been answered.
    pub requests: u64,
    /// Those of them that failed.
    pub errors: u64,
    /// The time until their responses in microseconds, including all waiting.
    pub time_us: u64,
}

impl Load {
    /// The load of one request.
    #[must_use]
    pub fn of_request(time: Duration, has_failed: bool) -> Self {
        let time_us = time.as_micros().try_into().unwrap_or(u64::MAX);
        Self { requests: 1, errors: has_failed.into(), time_us }
    }
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.time_us = self.time_us.saturating_add(other.time_us);
    }
}

/// The requests to all shards that one node has answered in [`LoadSample::SECONDS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LoadSample {
    /// The start of the interval.
    pub unix_seconds: u64,
    /// The load of the read-only requests.
    pub reads: Load,
    /// The load of all other requests.
    pub writes: Load,
}

impl LoadSample {
    /// The length of an interval.
    pub const SECONDS: u64 = 5;
    /// The most that a node keeps.
    pub const COUNT_MAX: usize = 64;
}

/// The load of a shard, as counted by one node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardLoad {
    /// The log that identifies the shard.
    pub log: LogId,
    /// The load of all requests to the shard, whatever their statements.
    pub total: Load,
    /// The statements that are kept, each with its load since it was last evicted.
    pub statements: Vec<(String, Load)>,
}

#[derive(Clone, PartialEq, Debug, Default)]
struct Counters {
    total: Load,
    /// The load of each statement, and `evicted_us` at the time when it was added.
    statements: BTreeMap<Box<str>, (Load, u64)>,
    /// No evicted statement can have taken longer in all.
    evicted_us: u64,
}

impl Counters {
    /// Evicts the cheaper half of the statements, and returns their number.
    fn evict(&mut self) -> usize {
        let rank = |(load, before): &(Load, u64)| load.time_us.saturating_add(*before);
        let mut kept = Vec::from_iter(std::mem::take(&mut self.statements));
        kept.sort_by_key(|(_, counted)| Reverse(rank(counted)));
        let evicted = kept.split_off(kept.len() / 2);
        self.evicted_us = evicted.iter().map(|(_, it)| rank(it)).fold(self.evicted_us, u64::max);
        self.statements = kept.into_iter().collect();
        evicted.len()
    }
}

/// The load of each shard. Cloning takes constant time.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct LoadTable {
    shards: imbl::OrdMap<LogId, Arc<Counters>>,
    statements: usize,
    /// Dropped shards are forgotten when the table has more shards than this.
    prune_after: usize,
    /// The latest intervals that had requests, oldest first.
    samples: VecDeque<LoadSample>,
}

impl LoadTable {
    /// Adds `load` to the interval that contains `unix_seconds`.
    pub fn sample(&mut self, unix_seconds: u64, is_read: bool, load: Load) {
        let unix_seconds = unix_seconds - unix_seconds % LoadSample::SECONDS;
        if self.samples.back().is_none_or(|last| last.unix_seconds != unix_seconds) {
            if self.samples.len() == LoadSample::COUNT_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back(LoadSample { unix_seconds, ..LoadSample::default() });
        }
        if let Some(LoadSample { reads, writes, .. }) = self.samples.back_mut() {
            *(if is_read { reads } else { writes }) += load;
        }
    }

    pub(crate) fn samples(&self) -> Vec<LoadSample> {
        self.samples.iter().copied().collect()
    }

    /// Adds `load` to a shard and to its statement `sql`, if that is kept already. Returns whether it is.
    pub fn record_known(&mut self, log: LogId, sql: &str, load: Load) -> bool {
        let Some(shard) = self.shards.get_mut(&log).map(Arc::make_mut) else { return false };
        let sql = &sql[..sql.floor_char_boundary(SQL_BYTES_MAX)];
        let Some((counted, _)) = shard.statements.get_mut(sql) else { return false };
        *counted += load;
        shard.total += load;
        true
    }

    /// Adds `load` to a shard and to its statement `sql`. `exists` tells which shards to keep, and is
    /// rarely called.
    pub fn record(&mut self, log: LogId, sql: &str, load: Load, exists: impl Fn(LogId) -> bool) {
        if self.record_known(log, sql, load) {
            return;
        }
        let sql = &sql[..sql.floor_char_boundary(SQL_BYTES_MAX)];
        let shard = Arc::make_mut(self.shards.entry(log).or_default());
        shard.total += load;
        if shard.statements.len() >= SHARD_STATEMENTS_MAX {
            self.statements -= shard.evict();
        }
        shard.statements.insert(sql.into(), (load, shard.evicted_us));
        self.statements += 1;
        let is_full = self.statements > STATEMENTS_MAX;
        if is_full || self.shards.len() > self.prune_after {
            self.shards = self.shards.clone().into_iter().filter(|(log, _)| exists(*log)).collect();
            self.prune_after = 2 * self.shards.len();
            if is_full {
                for log in Vec::from_iter(self.shards.keys().copied()) {
                    Arc::make_mut(&mut self.shards[&log]).evict();
                }
            }
            self.statements = self.shards.values().map(|shard| shard.statements.len()).sum();
        }
    }

    /// The load of these shards, as far as they have had any.
    pub(crate) fn report(
        &self,
        logs: impl Iterator<Item = LogId>,
        with_statements: bool,
    ) -> Vec<ShardLoad> {
        let report = |log| {
            let shard = self.shards.get(&log)?;
            let listed = shard.statements.iter().take_while(|_| with_statements);
            let statements = listed.map(|(sql, (load, _))| (sql.to_string(), *load)).collect();
            Some(ShardLoad { log, total: shard.total, statements })
        };
        logs.filter_map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn micros(time: u64) -> Load {
        Load::of_request(Duration::from_micros(time), false)
    }

    #[test]
    fn frequent_statement_displaces_old_ones_among_many_unique_ones() {
        let (mut table, log) = (LoadTable::default(), LogId(1));
        (0..64).for_each(|n| table.record(log, &format!("old {n}"), micros(1_000), |_| true));
        for n in 0..100_000 {
            table.record(log, &format!("unique {n}"), micros(10), |_| true);
            if n % 50 == 0 {
                table.record(log, "frequent", micros(100), |_| true);
            }
        }
        let shard = table.report([log].into_iter(), true).remove(0);
        assert_eq!(shard.total, Load { requests: 102_064, errors: 0, time_us: 1_264_000 });
        let (sql, load) = shard.statements.iter().max_by_key(|(_, load)| load.time_us).unwrap();
        assert!(sql == "frequent" && load.requests > 1_900, "{sql}: {load:?}");
    }

    #[test]
    fn memory_is_bounded_for_any_number_of_statements_and_dropped_shards() {
        let mut table = LoadTable::default();
        for newest in 0..3_000 {
            for n in 0..20 {
                let sql = format!("{n} {}", "é".repeat(200));
                table.record(LogId(newest), &sql, micros(n), |log| log.0 + 500 > newest);
            }
            assert!(table.shards.len() <= 1_001 && table.statements <= STATEMENTS_MAX);
        }
        let report = table.report((2_500..3_000).map(LogId), true);
        assert!(report.len() == 500 && report.iter().all(|shard| shard.total.requests == 20));
        let mut statements = report.iter().flat_map(|shard| &shard.statements);
        assert!(statements.all(|(sql, _)| sql.len() <= SQL_BYTES_MAX));
    }
}
