//! Connects transfers, comparisons and file operations with the shards and with the cluster.

use quorate_cluster::Cluster;

use super::{Copies, reports};
use crate::ClusterInput;
use crate::Event;
use crate::host::ShardHost;
use crate::ids::LogId;
use crate::transfer::CopyResult;

impl ShardHost {
    /// Advances transfers, starts those that are needed, and reports local copies to peers.
    pub(crate) fn run_copies(&mut self, cluster: &mut Cluster) {
        self.copies.downloads.expire(&mut self.common.context(cluster));
        if self.common.shards.is_empty() && self.copies.exports.is_empty() {
            return;
        }
        self.copies.receiver.watch_installed_copies(self.now, &self.common.shards);
        if cluster.is_due(self.copies.receiver.next_check()) {
            self.check_copies(cluster);
        }
        let cx = &mut self.common.context(cluster);
        let Copies { receiver, exports, .. } = &mut self.copies;
        receiver.run_transfers(cx, exports);
        exports.run_exports(cx);
    }

    /// The periodic work: starts transfers and comparisons, removes unused files and sends reports.
    fn check_copies(&mut self, cluster: &mut Cluster) {
        let Copies { receiver, reports, .. } = &self.copies;
        for log in receiver.obstructing_copies(&self.common.context(cluster), reports) {
            // A restore may count on the file that is staged beside the copy.
            if !self.restores.has_file(log) {
                self.release_copy(cluster, log);
            }
        }
        let cx = &mut self.common.context(cluster);
        let Copies { receiver, reports, scrubs, .. } = &mut self.copies;
        receiver.begin_transfers(cx, reports);
        receiver.clean_up_copy_files(cx);
        self.restores.sweep_stages(cx);
        self.releases.ask(cx);
        // The steps above wake shards. One whose report asks for a scrub sleeps again once that is sent.
        scrubs.run(cx, (receiver, reports), &mut self.verifications);
        self.broadcast_copy_reports(cluster);
        let copies = self.copies.incomplete_copies(&self.common.view(cluster), &self.common.shards);
        self.copies.reports.emit_transfer_progress(&mut self.common.context(cluster), copies);
        self.common.shards.request_idle_search();
    }

    pub(crate) fn on_copy_answer(&mut self, cluster: &mut Cluster, log: LogId, answer: CopyResult) {
        match answer {
            CopyResult::Damaged { .. }
            | CopyResult::Exporting { .. }
            | CopyResult::Exported { .. }
            | CopyResult::Read { .. }
            | CopyResult::ExportFailed { .. } => {
                self.copies.exports.on_export_answer(&mut self.common.context(cluster), log, answer)
            }
            CopyResult::Receiving { .. }
            | CopyResult::Written { .. }
            | CopyResult::Finished { .. }
            | CopyResult::ReceiveFailed { .. } => {
                self.copies.receiver.on_answer(self.now, log, &answer);
                self.restores.staging_answer(&mut self.common.context(cluster), log, answer);
            }
            CopyResult::Outlined { result } => {
                cluster.handle(self.now, ClusterInput::Outlined { log, outline: result.ok() }, self)
            }
            CopyResult::Compared { link, result } => {
                let is_included = result.unwrap_or(false);
                cluster.handle(self.now, ClusterInput::Compared { link, log, is_included }, self)
            }
            CopyResult::SpaceChecked { result } => {
                if let Err(fault) = &result {
                    let ((database, shard), reason) =
                        (self.common.shards.name_of(log), fault.to_string());
                    self.common.context(cluster).emit(Event::ImportFailed {
                        database,
                        shard,
                        reason,
                    });
                }
                cluster.handle(
                    self.now,
                    ClusterInput::SpaceChecked { is_sufficient: result.is_ok() },
                    self,
                )
            }
            CopyResult::Imported { result } => self.imports.on_imported(
                &mut self.common.context(cluster),
                &mut self.pending,
                log,
                result,
            ),
            CopyResult::CleanedUp { live, result } => self.on_files_cleaned_up(log, live, result),
            CopyResult::Staged { stage, result } => {
                let failed = result.err().map(|fault| fault.to_string());
                self.restores.staging_ended(&mut self.common.context(cluster), log, stage, failed);
            }
            CopyResult::Installed { stage, result } => {
                if let Some(shard) = self.common.shards.touch(log) {
                    shard.on_restore_installed(self.now, stage, result);
                }
            }
        }
    }

    /// Sends changed reports to all peers, and repeats some periodically. A report can be lost with
    /// its link, or arrive before the configuration that lists its shard.
    fn broadcast_copy_reports(&mut self, cluster: &mut Cluster) {
        let Some(id) = cluster.view().identity.known_cluster() else { return };
        let Copies { receiver, reports, .. } = &mut self.copies;
        let report =
            |log: LogId| Some((log, receiver.own_report(self.now, &self.common.shards, log)?));
        let own = self.common.shards.awake_logs().into_iter().filter_map(report);
        let (updates, busy_flips) = reports.update_own(self.now, own);
        // The preferred owner depends on which copies are busy.
        self.refresh_policies(cluster, &busy_flips);
        reports::send_reports(&mut self.common.context(cluster), id, &updates, None);
    }
}
