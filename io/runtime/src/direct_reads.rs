//! Runs short reads, and steps of transactions, on the thread that received them, without the node's lock.
//!
//! The core decides which reads may run here: see [`ReadPermits`]. A thread that serves clients must
//! not be held up, so such a read uses only an open connection and cached pages, and has a small
//! budget. If it does not succeed, the request goes to the node and runs again on the pool.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock, Weak};

use quorate_node::LogId;
use quorate_node::engine::Work;
use quorate_node::sql::{Request, Response};
use quorate_node::{DirectStep, PermitUpdate, ReadPermits};
use quorate_system::metrics::{DIRECT_CALLS, DIRECT_READS, DIRECT_STEPS};

use super::clock::Clock;
use super::engines::CopyEngine;

/// The most reads of a copy that are left to the pool after a direct read has failed.
const BACKOFF_MAX: u32 = 255;

/// The permits of a node, and the engines of its copies.
pub(super) struct DirectReads {
    /// Whether a read from the data directory can be kept from waiting for the disk.
    is_supported: bool,
    clock: Clock,
    /// Held only to look up or change an entry, never during a query.
    table: RwLock<(ReadPermits, BTreeMap<LogId, Weak<CopyEngine>>)>,
    /// The number of direct steps so far.
    steps: AtomicU64,
}

impl DirectReads {
    /// `file` is any regular file in the data directory.
    pub(super) fn new(file: &File, clock: Clock) -> Self {
        Self {
            is_supported: quorate_sqlite::supports_cached_reads(file),
            clock,
            table: RwLock::default(),
            steps: AtomicU64::default(),
        }
    }

    /// Whether the file system lets SQLite run on a thread that must not wait for the disk.
    pub(super) fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Applies an update. `engine` finds the engine of a copy that gets a permit.
    pub(super) fn apply(
        &self,
        update: PermitUpdate,
        engine: impl FnOnce(LogId) -> Weak<CopyEngine>,
    ) {
        let (permits, engines) = &mut *self.table.write().unwrap_or_else(PoisonError::into_inner);
        match &update {
            PermitUpdate::Copy(log, Some(_)) => _ = engines.insert(*log, engine(*log)),
            PermitUpdate::Copy(log, None) => _ = engines.remove(log),
            _ => {}
        }
        permits.apply(update);
    }

    /// See [`ReadPermits::has_contact`].
    pub(super) fn has_contact(&self) -> bool {
        self.table.read().is_ok_and(|table| table.0.has_contact(self.clock.now()))
    }

    /// Answers `request`, unless it has to go to the node.
    pub(super) fn run(&self, request: &Request<Work>) -> Option<Response> {
        if !self.is_supported {
            return None;
        }
        let (read, engine) = {
            let (permits, engines) = &*self.table.read().ok()?;
            let read = permits.admit(self.clock.now(), request)?;
            (read, engines.get(&read.log())?.upgrade()?)
        };
        let response = engine.read_directly(read, &request.transaction);
        engine.release();
        if response.is_some() {
            DIRECT_READS.inc();
        }
        response
    }

    /// Starts `request` if it is a step that needs no node. Returns its response, or else the step for
    /// the node to continue.
    pub(super) fn step(
        &self,
        request: &Request<Work>,
    ) -> Option<Result<Response, Box<DirectStep>>> {
        if !self.is_supported {
            return None;
        }
        let (mut step, engine) = {
            let (permits, engines) = &*self.table.read().ok()?;
            let number = || self.steps.fetch_add(1, Ordering::Relaxed);
            let step = permits.start_step(self.clock.now(), request, number)?;
            let engine = engines.get(&step.transaction.shard.log).and_then(Weak::upgrade);
            (step, engine)
        };
        let result = engine.and_then(|engine| {
            let result = engine.step_directly(&step);
            engine.release();
            result
        });
        let Some(result) = result else { return Some(Err(step)) };
        DIRECT_CALLS.inc();
        let response = step.finish(self.clock.now(), result);
        Some(response.inspect(|_| _ = DIRECT_STEPS.inc()).ok_or(step))
    }
}

/// Makes direct reads of a copy rare while most of them fail, because each failure is wasted work.
/// Races between threads only change how many reads are skipped.
#[derive(Default)]
pub(super) struct Backoff {
    /// The number of reads to skip after the next failure.
    length: AtomicU32,
    skips_left: AtomicU32,
}

impl Backoff {
    /// Calls `attempt`, unless this read is skipped.
    pub(super) fn run<T>(&self, attempt: impl FnOnce() -> Option<T>) -> Option<T> {
        if let Some(left) = self.skips_left.load(Ordering::Relaxed).checked_sub(1) {
            self.skips_left.store(left, Ordering::Relaxed);
            return None;
        }
        let (result, length) = (attempt(), self.length.load(Ordering::Relaxed));
        if result.is_none() {
            self.skips_left.store(length, Ordering::Relaxed);
            self.length.store((length * 2 + 1).min(BACKOFF_MAX), Ordering::Relaxed);
        } else if length > 0 {
            self.length.store(length / 2, Ordering::Relaxed);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_rare_while_they_fail_and_resume_when_they_succeed() {
        let (backoff, mut failures) = (Backoff::default(), 0);
        for _ in 0..10_000 {
            backoff.run(|| -> Option<()> {
                failures += 1;
                None
            });
        }
        assert!(failures < 100, "{failures}");
        let successes = (0..10_000).filter_map(|_| backoff.run(|| Some(()))).count();
        assert!(successes >= 10_000 - BACKOFF_MAX as usize, "{successes}");
    }
}
