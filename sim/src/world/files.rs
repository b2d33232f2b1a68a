//! Simulated file operations on copies: exporting and receiving snapshots, staging restores,
//! importing and archiving.

use std::collections::VecDeque;

use quorate_node::engine::Fault;
use quorate_node::shard::{CopyIdentity, StageId};

use quorate_node::transfer::{CopyCall, CopyResult, StageSelector};
use quorate_node::{Input, LogId};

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
        self.check_sweep((host, dir), log, &call)?;
        let fault = self.draw_file_fault(host, log, &call);
        let finishes = matches!(call, CopyCall::Finish { .. });
        let staged = match &call {
            CopyCall::FinishStage { stage, .. } | CopyCall::StageUpload { stage, .. } => {
                Some(*stage)
            }
            _ => None,
        };
        let answer = self.with_volume(dir, |it, context| it.call_files(log, call, fault, context));
        self.schedule_tasks(host, dir);
        if finishes {
            self.counts.add(Count::FullCopies);
            self.count_copied_sessions(dir, log);
        }
        if let Some(CopyResult::Installed { result: Ok(()), .. }) = &answer {
            self.counts.add(Count::ContentPlaced);
        }
        if let Some(CopyResult::CleanedUp { result: Ok(()), .. }) = &answer {
            self.trace.narrate(self.now, |narrator| {
                let directory = self.disks.get(dir);
                let archived = directory.volume.archived(log);
                narrator.on_cleanup(directory.node, (directory.written_log.cluster, log), archived);
            });
        }
        if let Some(CopyResult::Imported { result: Ok(()) }) = &answer {
            self.counts.add(Count::Imports);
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
        let volume = &self.disks.get(dir).volume;
        let last = volume.generations(log).last().and_then(|last| volume.content((log, *last)));
        if last.is_some_and(|copy| {
            copy.committed_metadata().keys().any(|key| *key != CopyIdentity::KEY)
        }) {
            self.counts.add(Count::SessionsCopied);
        }
    }

    fn draw_file_fault(&mut self, host: usize, log: LogId, call: &CopyCall) -> Option<Fault> {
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
        let fails = self.draw_io_failure(host);
        if self.hosts[host].disk_full && writes {
            Some(Fault::Full("no space left on device".to_owned()))
        } else if let Some(fault) = self.file_space_fault(host, log, call) {
            Some(fault)
        } else if fails {
            self.counts.add(Count::EngineFaults);
            Some(Fault::Io("input/output error".to_owned()))
        } else {
            None
        }
    }

    /// Reports `needed-stage-deleted` if a node installs a staged file that it has deleted as outdated.
    fn check_sweep(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        call: &CopyCall,
    ) -> CheckResult {
        let directory = self.disks.get_mut(dir);
        match call {
            CopyCall::Unstage(selector @ StageSelector::Before(_)) => {
                let cluster = directory.written_log.cluster;
                let ledger = cluster.and_then(|cluster| self.checks.shard(cluster, log));
                let stages = ledger.into_iter().flat_map(|ledger| ledger.stages.keys().copied());
                let swept = stages.filter(|it| {
                    selector.covers(*it) && directory.volume.staged(log, *it).is_some()
                });
                directory.swept_stages.extend(swept.map(|stage| (log, stage)));
                Ok(())
            }
            // A transfer from a donor that lags can set the copy back before a restore that it had passed.
            // The file was outdated when it was deleted, and another transfer takes its place.
            CopyCall::Finish { at, .. } => {
                directory.swept_stages.retain(|(id, stage)| *id != log || stage.term < at.term);
                Ok(())
            }
            CopyCall::InstallStaged { stage, .. } => ensure(
                !directory.swept_stages.contains(&(log, *stage)),
                "needed-stage-deleted",
                || {
                    format!(
                        "host {host} needs the staged file {stage} of {log:?}, which it deleted"
                    )
                },
            ),
            _ => Ok(()),
        }
    }

    /// Checks a file that was just staged for a restore.
    fn check_staged(&mut self, dir: DirId, log: LogId, stage: Option<StageId>) -> CheckResult {
        let directory = self.disks.get(dir);
        let staged = stage.and_then(|stage| Some((stage, directory.volume.staged(log, stage)?)));
        match (directory.written_log.cluster, staged) {
            (Some(cluster), Some((stage, file))) => {
                self.checks.check_staged_file((cluster, log), stage, &file)
            }
            _ => Ok(()),
        }
    }

    /// Checks that the copy that a restart would open still exists.
    fn check_live_copy_exists(&self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let directory = self.disks.get(dir);
        let live = directory.durable.logs.get(&log).and_then(|stored| stored.live_copy());
        let Some(live) = live else { return Ok(()) };
        if directory.volume.generations(log).contains(&live) {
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
        let archived = self.disks.get(dir).volume.generations(log).is_empty();
        ensure(archived, "dropped-copy-left", || {
            format!("host {host} deletes {log:?} before archiving its copies")
        })
    }

    /// Interrupts the file operations of a process that ends. The one in progress may or may not
    /// take effect.
    pub(super) fn interrupt_files(&mut self, host: usize, dir: DirId) {
        let calls = std::mem::take(&mut self.hosts[host].file_calls);
        for (log, mut calls) in calls {
            let Some(call) = calls.pop_front() else { continue };
            if self.rng.engine.one_in(2) && self.file_space_fault(host, log, &call).is_none() {
                self.with_volume(dir, |it, context| it.interrupt_files(log, call, context));
            }
        }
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
