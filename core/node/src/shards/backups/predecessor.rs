//! Looks for the data of another cluster in the backup location of a new one.
//!
//! Servers that start without their volumes form a new cluster, which is empty and otherwise healthy.
//! Only the backup location shows that there has been another.

use crate::backup::{BackupOp, BackupOutput, BackupSettings};
use crate::configuration::{Configuration, HostState};
use crate::ids::{ClusterId, LogId};
use crate::time::Time;

/// The search, which is repeated because the location may be mounted late too.
#[derive(Default, Debug)]
pub(super) struct PredecessorSearch {
    /// The other cluster that has backed up last.
    found: Option<ClusterId>,
    is_running: bool,
    next: Time,
}

/// Whether the cluster has never had a database, and no operator is restoring any.
fn is_new(config: &Configuration) -> bool {
    config.last_log == LogId::CONFIGURATION && HostState::of(config).restoration.is_none()
}

impl PredecessorSearch {
    /// The next operation, if one is due. Report its outcome with [`Self::on_outcome`].
    pub(super) fn next(&mut self, now: Time, config: &Configuration) -> Option<BackupOp> {
        let is_due = is_new(config) && !self.is_running && now >= self.next;
        self.is_running |= is_due;
        is_due.then_some(BackupOp::ListOtherClusters(config.cluster))
    }

    /// A failure keeps the last result. The coordinator reports a store that does not work.
    pub(super) fn on_outcome(
        &mut self,
        now: Time,
        settings: BackupSettings,
        outcome: Result<BackupOutput, String>,
    ) {
        (self.is_running, self.next) = (false, now + settings.audit_interval);
        if let Ok(BackupOutput::Clusters(clusters)) = outcome {
            self.found = clusters.into_iter().max().map(|(_, cluster)| cluster);
        }
    }

    pub(super) fn found(&self, config: &Configuration) -> Option<ClusterId> {
        let found = self.found?;
        is_new(config).then_some(found)
    }
}
