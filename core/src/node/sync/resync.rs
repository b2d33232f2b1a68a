//! Tracks operator requests for a full resync of a healthy copy.
//!
//! The copy keeps serving until it is replaced, so its state does not show the outcome. Success
//! shows as a new generation, and failures are recorded here.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, LogId};
use crate::time::Time;

/// A request expires after this long without a donor, counting only time in which this node could
/// receive. A donor may never catch up with this copy, and a much later resync would surprise the
/// operator.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(30);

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
    since: Time,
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
            PendingResync { since: now, deadline: now + RESYNC_TIMEOUT, last_error: None },
        );
    }

    pub(crate) fn is_pending(&self, log: LogId) -> bool {
        self.pending.contains_key(&log)
    }

    /// When the pending request was made.
    pub(crate) fn requested_at(&self, log: LogId) -> Option<Time> {
        self.pending.get(&log).map(|resync| resync.since)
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
