//! Tracks operator requests for a full resync of a healthy copy.
//!
//! The copy keeps serving until it is replaced, so its state does not show the outcome. Success
//! shows as a new generation, and failures are recorded here.
//!
//! Such a copy may be one of the two that can outvote a wrong third, so its vote must not be lost. It
//! is compared once the new file has arrived, and gives way only if it equals the donor's copy. The
//! new file then takes over its vote. A comparison before the transfer would not show what was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, LogId};
use crate::shard::Shard;
use crate::time::Time;

/// A request expires after this long without a donor, counting only time in which this node could
/// receive. A donor may never catch up with this copy, and a much later resync would surprise the
/// operator.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// A request fails once so many comparisons have not shown its donor's copy to be equal.
const MISMATCHES_MAX: u32 = 3;

/// Whether a copy is readable and follows the log, so that it can vote in a comparison.
pub(super) fn can_be_compared(local: &Shard) -> bool {
    let (copy, raft) = (local.copy(), local.log());
    raft.membership().contains(raft.node())
        && local.needs_full_sync().is_none()
        && !copy.awaits_full_sync()
        && !copy.is_failing()
        && copy.damage().is_none()
}

/// The status of an operator's request for a full resync.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ResyncStatus {
    /// Pending: the transfer starts when a transfer slot and a donor are available.
    Stands,
    /// The resync failed for this reason. The copy is unchanged.
    Failed(String),
}

/// Details about a local copy that appear in this node's status but not in its reports to peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct LocalCopyStatus {
    /// The live generation. It changes with every installed snapshot.
    pub generation: Option<Generation>,
    /// The last resync request, unless it succeeded.
    pub order: Option<ResyncStatus>,
}

#[derive(Debug)]
struct PendingResync {
    mismatches: u32,
    deadline: Time,
    /// The error from the last donor tried.
    last_error: Option<String>,
}

#[derive(Default, Debug)]
pub(crate) struct ResyncRequests {
    pending: BTreeMap<LogId, PendingResync>,
    failed: BTreeMap<LogId, String>,
}

impl ResyncRequests {
    pub(crate) fn request(&mut self, log: LogId, now: Time) {
        self.failed.remove(&log);
        self.pending.insert(
            log,
            PendingResync { mismatches: 0, deadline: now + RESYNC_TIMEOUT, last_error: None },
        );
    }

    pub(crate) fn is_pending(&self, log: LogId) -> bool {
        self.pending.contains_key(&log)
    }

    /// Counts a comparison that did not show the donor's copy to be equal. Returns whether to give up.
    pub(crate) fn record_mismatch(&mut self, log: LogId) -> bool {
        self.pending.get_mut(&log).is_some_and(|resync| {
            resync.mismatches += 1;
            resync.mismatches >= MISMATCHES_MAX
        })
    }

    /// Forgets the request after it succeeded or its shard was dropped.
    pub(crate) fn clear(&mut self, log: LogId) {
        self.pending.remove(&log);
        self.failed.remove(&log);
    }

    /// Marks the pending request as failed. Returns whether there was one.
    pub(crate) fn fail(&mut self, log: LogId, reason: &str) -> bool {
        let was_pending = self.pending.remove(&log).is_some();
        if was_pending {
            self.failed.insert(log, reason.to_owned());
        }
        was_pending
    }

    pub(crate) fn record_donor_error(&mut self, log: LogId, reason: &str) {
        if let Some(resync) = self.pending.get_mut(&log) {
            resync.last_error = Some(reason.to_owned());
        }
    }

    pub(crate) fn renew(&mut self, log: LogId, now: Time) {
        if let Some(resync) = self.pending.get_mut(&log) {
            resync.deadline = now + RESYNC_TIMEOUT;
        }
    }

    pub(crate) fn expiry_reason(&self, log: LogId, now: Time) -> Option<String> {
        let resync = self.pending.get(&log).filter(|resync| resync.deadline <= now)?;
        let no_donor = "no other server's copy is as up to date as this one".to_owned();
        Some(resync.last_error.clone().unwrap_or(no_donor) + "; the resync request expired")
    }

    pub(crate) fn status(&self, log: LogId) -> Option<ResyncStatus> {
        let failed = || self.failed.get(&log).cloned().map(ResyncStatus::Failed);
        if self.is_pending(log) { Some(ResyncStatus::Stands) } else { failed() }
    }
}
