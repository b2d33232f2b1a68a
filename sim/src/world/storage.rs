//! Access to the volumes of the hosts, their background tasks, and their real log stores.

use quorate_node::raft::{Entry, LogRead, UnreadableEntry};
use quorate_node::shard::EngineResponse;
use quorate_node::{Input, LogId, Recovered, StorageOp, Window};

use super::{ProcessId, SimEvent, World};
use crate::checks::log_store::{check_read, check_recovered};
use crate::disk::{DirId, Directory};
use crate::outcome::{CheckResult, Violation};
use crate::storage::{Context, Ending, Volume};
use crate::trace::trace_host;

impl World {
    /// A directory, and the context for a call to its volume.
    pub(super) fn directory_in_context(&mut self, dir: DirId) -> (&mut Directory, Context<'_>) {
        let (now, has_faults) = (self.now, self.fault_free.is_none());
        let context =
            Context { now, has_faults, rng: &mut self.rng.engine, counts: &mut self.counts };
        (self.disks.get_mut(dir), context)
    }

    /// Makes a call to the volume of a directory.
    pub(super) fn with_volume<T>(
        &mut self,
        dir: DirId,
        call: impl FnOnce(&mut dyn Volume, &mut Context<'_>) -> T,
    ) -> T {
        let (directory, mut context) = self.directory_in_context(dir);
        call(&mut *directory.volume, &mut context)
    }

    /// Gives a host the directory of a new node with this state. It can import the copies in `former`.
    pub(super) fn add_directory(
        &mut self,
        host: usize,
        state: Recovered,
        former: Option<DirId>,
    ) -> DirId {
        let volume = match former.map(|dir| self.disks.get(dir)) {
            Some(former) => former.volume.successor(&former.durable, &state.identity),
            None => self.tier.create_volume(&state.identity),
        };
        *self.hosts[host].dir.insert(self.disks.add(Directory::on(volume, state)))
    }

    /// Returns the state that a starting process recovers.
    pub(super) fn recover_state(
        &mut self,
        dir: DirId,
        window: Window,
    ) -> Result<Recovered, Violation> {
        let (directory, mut context) = self.directory_in_context(dir);
        let loses_records = directory.is_losing_records();
        let expected = directory.recovered(window, context.now);
        let Some(store) = directory.volume.log_store() else { return Ok(expected) };
        let recovered = store.start(window, loses_records, &mut context)?;
        check_recovered(&expected, &recovered).map(|()| recovered)
    }

    /// Writes a directory's oldest pending batch to its real log store.
    pub(super) fn store_oldest_batch(&mut self, dir: DirId) -> CheckResult {
        let Directory { volume, pending, .. } = self.disks.get_mut(dir);
        volume.log_store().zip(pending.front()).map_or(Ok(()), |(store, it)| store.append(&it.ops))
    }

    /// Reads durable entries of a log.
    pub(super) fn read_entries(
        &mut self,
        dir: DirId,
        log: LogId,
        read: LogRead,
    ) -> Result<Result<Vec<Entry>, UnreadableEntry>, Violation> {
        let directory = self.disks.get_mut(dir);
        match directory.volume.log_store().map(|store| store.read(log, read)) {
            Some(result) => check_read(directory, (log, read), &result).map(|()| result),
            None => Ok(directory.read(log, read)),
        }
    }

    /// Ends the use of a directory by a host's process, which is writing the first `writing` of its
    /// pending operations.
    pub(super) fn end_storage(
        &mut self,
        (host, dir): (usize, DirId),
        writing: usize,
        ending: Ending,
    ) {
        let (Directory { volume, pending, .. }, mut context) = self.directory_in_context(dir);
        if let Some(store) = volume.log_store() {
            let ops = pending.iter().flat_map(|batch| &batch.ops).take(writing);
            store.append_last(&ops.cloned().collect::<Vec<StorageOp>>(), ending, &mut context);
        }
        self.interrupt_engines(host, dir);
        self.interrupt_files(host, dir);
        self.with_volume(dir, |volume, context| volume.end_process(ending, context));
        let directory = self.disks.get_mut(dir);
        let is_kept = directory.volume.log_store().is_none_or(|store| store.has_kept_last());
        directory.crash(if is_kept { writing } else { 0 });
        self.checks.record_durable_logs(directory);
    }

    /// Schedules the background tasks that a host's volume has started.
    pub(super) fn schedule_tasks(&mut self, host: usize, dir: DirId) {
        for _ in 0..self.disks.get_mut(dir).volume.take_started_tasks() {
            let wait = self.draw_engine_latency(host);
            self.schedule_in(wait, SimEvent::Task(self.process_of(host)));
        }
    }

    /// Runs a background task, and delivers its responses.
    pub(super) fn run_task(&mut self, process: ProcessId) -> CheckResult {
        let host = process.host;
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let responses = self.with_volume(dir, |volume, context| volume.run_task(context));
        self.schedule_tasks(host, dir);
        for (log, epoch, answer) in responses {
            trace_host!(self, host, Copies(log), "host {host} {log:?} task returns {answer:?}");
            if let (EngineResponse::Hashed(_, Ok(hash)), Some(ledger)) =
                (&answer, self.shard_ledger(dir, log))
            {
                ledger
                    .content
                    .check_scrub(&format!("the scrubbed {log:?} of host {host}"), *hash)?;
            }
            if self.is_alive(process) {
                self.deliver(host, Input::Engine { log, epoch, answer }, false)?;
            }
        }
        Ok(())
    }
}
