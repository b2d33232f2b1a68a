//! Simulated file operations on copies: exporting and receiving snapshots, staging restores,
//! importing and archiving.

use std::collections::VecDeque;

use quorate_core::configuration::ImportOrigin;
use quorate_core::engine::{Fault, MetadataRecord};
use quorate_core::shard::{CopyIdentity, StageId};
use quorate_core::sql::Position;
use quorate_core::transfer::{CopyCall, CopyResult};
use quorate_core::{Generation, Input, LogId};

use super::{ProcessId, SimEvent, World};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, ensure};
use crate::plan::SwapStep;
use crate::trace::trace_host;

/// The maximum number of pending file operations per copy.
const CALLS_MAX: usize = 512;

/// The pending file operations of one copy, oldest first.
pub(crate) type FileCalls = VecDeque<CopyCall>;

impl World {
    /// Queues a node's file operation on a copy.
    pub(super) fn call_files(&mut self, host: usize, log: LogId, call: CopyCall) -> CheckResult {
        trace_host!(
            self,
            host,
            Copies(log),
            "host {host} starts a file operation on {log:?}: {}",
            describe_call(&call)
        );
        let process = self.process_of(host);
        let wait = self.draw_engine_latency(host);
        match call {
            CopyCall::Write { .. } => self.reach_swap_step(host, SwapStep::Receiving),
            CopyCall::Finish { .. } | CopyCall::InstallStaged { .. } | CopyCall::Import { .. } => {
                self.reach_swap_step(host, SwapStep::Finishing)
            }
            CopyCall::Cleanup { live: Some(_), .. } => {
                self.reach_swap_step(host, SwapStep::Archiving)
            }
            _ => {}
        }
        let host_state = &mut self.hosts[host];
        let calls = host_state.file_calls.entry(log).or_default();
        calls.push_back(call);
        let waiting = calls.len();
        if waiting == 1 {
            self.queue.push(self.now + wait, SimEvent::Files { process, log });
        }
        self.check_bound(host, "pending file operations", waiting, CALLS_MAX)
    }

    /// Executes a copy's oldest pending file operation and delivers the reply.
    pub(super) fn complete_file_call(&mut self, process: ProcessId, log: LogId) -> CheckResult {
        let host = process.host;
        let calls = self.hosts[host].file_calls.entry(log).or_default();
        let Some(call) = calls.pop_front() else { return Ok(()) };
        if !calls.is_empty() {
            let wait = self.draw_engine_latency(host);
            self.queue.push(self.now + wait, SimEvent::Files { process, log });
        }
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        self.draw_file_fault(host, dir, log, &call);
        let finishes = matches!(call, CopyCall::Finish { .. });
        let staged = match &call {
            CopyCall::FinishStage { stage, .. } | CopyCall::StageUpload { stage, .. } => {
                Some(*stage)
            }
            _ => None,
        };
        let answer = self.execute_file_call(host, dir, log, call);
        if finishes {
            self.counts.add(Count::FullCopies);
            self.count_copied_sessions(dir, log);
        }
        if let Some(CopyResult::Installed { result: Ok(()), .. }) = &answer {
            self.counts.add(Count::ContentPlaced);
        }
        if let Some(CopyResult::CleanedUp { result: Ok(()), .. }) = &answer {
            self.disks.get_mut(dir).files(log).sync_directory();
            self.trace.narrate(self.now, |narrator| {
                let directory = self.disks.get(dir);
                let archived = directory.copy_files[&log].store.backups.len();
                narrator.on_cleanup(directory.node, (directory.written_log.cluster, log), archived);
            });
        }
        self.check_staged(dir, log, staged)?;
        self.check_live_copy_exists(host, dir, log)?;
        self.fingerprint.word(0x500 + host as u64);
        let Some(answer) = answer else { return Ok(()) };
        let placed = matches!(
            answer,
            CopyResult::Finished { .. }
                | CopyResult::Installed { result: Ok(()), .. }
                | CopyResult::Imported { result: Ok(()) }
        );
        if placed {
            self.reach_swap_step(host, SwapStep::Placed);
        }
        if self.crashing == Some(host) {
            return self.crash_if_due(host);
        }
        self.deliver(host, Input::Copy { log, answer }, false)
    }

    /// Counts a completed full sync if the received copy, which is the newest generation, contains
    /// sessions.
    fn count_copied_sessions(&mut self, dir: DirId, log: LogId) {
        let files = self.disks.get(dir).copy_files.get(&log);
        let last = files.and_then(|files| files.store.generations.values().next_back());
        if last.is_some_and(|copy| {
            copy.committed_metadata().keys().any(|key| *key != CopyIdentity::KEY)
        }) {
            self.counts.add(Count::SessionsCopied);
        }
    }

    fn draw_file_fault(&mut self, host: usize, dir: DirId, log: LogId, call: &CopyCall) {
        let files = self.disks.get(dir).copy_files.get(&log);
        let damaged = match call {
            CopyCall::Export { live, .. } => files.is_some_and(|f| f.corrupt.contains(live)),
            _ => false,
        };
        let writes = matches!(
            call,
            CopyCall::Export { .. }
                | CopyCall::Write { .. }
                | CopyCall::Finish { .. }
                | CopyCall::CheckSpace { .. }
                | CopyCall::Import { .. }
                | CopyCall::StageUpload { .. }
                | CopyCall::FinishStage { .. }
                | CopyCall::InstallStaged { .. }
                // Archiving can need disk space, because the backups may be on another disk.
                | CopyCall::Cleanup { .. }
        );
        let fails = self.draw_io_failure();
        let fault = if damaged {
            Some(Fault::Corrupt("database disk image is malformed".to_owned()))
        } else if self.hosts[host].disk_full && writes {
            Some(Fault::Full("no space left on device".to_owned()))
        } else if let Some(fault) = self.file_space_fault(host, log, call) {
            Some(fault)
        } else if fails {
            self.counts.add(Count::EngineFaults);
            Some(Fault::Io("input/output error".to_owned()))
        } else {
            None
        };
        self.disks.get_mut(dir).files(log).store.fail = fault;
    }

    fn execute_file_call(
        &mut self,
        host: usize,
        dir: DirId,
        log: LogId,
        call: CopyCall,
    ) -> Option<CopyResult> {
        if let CopyCall::Import { origin, at, metadata, generation } = call {
            let result = self.import_copy(host, dir, (log, generation), origin, (at, &metadata));
            return Some(CopyResult::Imported { result });
        }
        let files = self.disks.get_mut(dir).files(log);
        if let CopyCall::Finish { generation, .. } | CopyCall::InstallStaged { generation, .. } =
            &call
        {
            files.clear_faults(*generation);
        }
        if let CopyCall::StageUpload { stage, .. } = &call
            && let Some(fault) = files.store.fail.take()
        {
            return Some(CopyResult::Staged { stage: *stage, result: Err(fault) });
        }
        let answer = files.execute(call);
        files.store.fail = None;
        answer
    }

    /// Checks a file that was just staged for a restore.
    fn check_staged(&mut self, dir: DirId, log: LogId, stage: Option<StageId>) -> CheckResult {
        let directory = self.disks.get(dir);
        let files = directory.copy_files.get(&log);
        let staged = stage.and_then(|stage| Some((stage, files?.store.staged.get(&stage)?)));
        match (directory.written_log.cluster, staged) {
            (Some(cluster), Some((stage, file))) => {
                self.checks.check_staged_file((cluster, log), stage, file)
            }
            _ => Ok(()),
        }
    }

    /// Imports a copy from the directory that the host used in its former cluster.
    fn import_copy(
        &mut self,
        host: usize,
        dir: DirId,
        (log, to): (LogId, Generation),
        origin: ImportOrigin,
        at: (Position, &[MetadataRecord]),
    ) -> Result<(), Fault> {
        let files = self.disks.get_mut(dir).files(log);
        if let Some(fault) = files.store.fail.take() {
            return Err(fault);
        }
        let missing =
            || Fault::Missing(format!("no copy to import from former node {:?}", origin.node));
        let former = self.hosts[host].former_dirs.get(&origin.node).ok_or_else(missing)?;
        let former = self.disks.get(*former);
        let live = former.durable.logs.get(&origin.log).and_then(|stored| stored.copy);
        let live = live.ok_or_else(missing)?;
        let source_files = former.copy_files.get(&origin.log).ok_or_else(missing)?;
        if !source_files.is_intact(live) {
            return Err(Fault::Corrupt("database disk image is malformed".to_owned()));
        }
        let stored = source_files.store.generations.get(&live).cloned().ok_or_else(missing)?;
        let files = self.disks.get_mut(dir).files(log);
        files.clear_faults(to);
        files.store.import(&stored, at, to);
        self.counts.add(Count::Imports);
        Ok(())
    }

    /// Checks that the copy that a restart would open still exists.
    fn check_live_copy_exists(&self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let directory = self.disks.get(dir);
        let live = directory.durable.logs.get(&log).and_then(|stored| stored.copy);
        let files = directory.copy_files.get(&log);
        let Some(live) = live else { return Ok(()) };
        if files.is_some_and(|files| files.store.generations.contains_key(&live)) {
            return Ok(());
        }
        // The copy of a dropped shard is archived.
        ensure(self.was_dropped(dir, log), "live-copy-archived", || {
            format!(
                "host {host} has no file for {live:?} of {log:?}, which its log store records as \
                 live"
            )
        })
    }

    /// Checks that all files of a dropped shard are archived before its log is deleted. A restart
    /// would not find them afterwards.
    pub(super) fn check_files_archived(&self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let files = self.disks.get(dir).copy_files.get(&log);
        let archived = files.is_none_or(|files| files.store.generations.is_empty());
        ensure(archived, "dropped-copy-left", || {
            format!("host {host} deletes {log:?} before archiving its copies")
        })
    }

    /// Simulates a crash of a host's file operations. The one in progress may or may not take
    /// effect.
    pub(super) fn crash_files(&mut self, host: usize, dir: DirId) {
        let calls = std::mem::take(&mut self.hosts[host].file_calls);
        for (log, mut calls) in calls {
            let Some(call) = calls.pop_front() else { continue };
            if self.rng.engine.one_in(2) && self.file_space_fault(host, log, &call).is_none() {
                let archives = matches!(call, CopyCall::Cleanup { .. });
                let _unreported = self.execute_file_call(host, dir, log, call);
                if archives {
                    // Files are archived one by one, so the crash may interrupt the sequence.
                    self.lose_unsynced_renames(dir, log);
                }
            }
        }
    }

    /// Simulates a crash that undoes a random suffix of the archive renames since the last
    /// directory sync.
    pub(super) fn lose_unsynced_renames(&mut self, dir: DirId, log: LogId) {
        let files = self.disks.get_mut(dir).files(log);
        let unsynced = files.unsynced();
        let kept = self.rng.engine.index(unsynced + 1);
        if kept < unsynced {
            self.counts.add(Count::RenamesLost);
        }
        files.undo_renames_after(kept);
    }
}

fn describe_call(call: &CopyCall) -> String {
    match call {
        CopyCall::Write { transfer, at, len, .. } => {
            format!("Write transfer {transfer} at {at}, {len} bytes")
        }
        other => format!("{other:?}"),
    }
}
