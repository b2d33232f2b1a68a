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
const ORDERED: Duration = Duration::from_secs(30);

/// The status of an operator's request for a full resync.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyOrder {
    /// Pending: the transfer starts when a transfer slot and a donor are available.
    Stands,
    /// The resync failed for this reason. The copy is unchanged.
    Failed(String),
}

/// Details about a local copy that appear in this node's status but not in its reports to peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct OwnCopy {
    /// The live generation. It changes with every installed snapshot.
    pub generation: Option<Generation>,
    /// The last resync request, unless it succeeded.
    pub order: Option<CopyOrder>,
}

#[derive(Debug)]
struct Standing {
    lapses: Time,
    /// The error from the last donor tried.
    refused: Option<String>,
}

/// Pending and failed resync requests, by shard.
#[derive(Default, Debug)]
pub(super) struct Orders {
    standing: BTreeMap<LogId, Standing>,
    failed: BTreeMap<LogId, String>,
}

impl Orders {
    pub(super) fn give(&mut self, log: LogId, now: Time) {
        self.failed.remove(&log);
        self.standing.insert(log, Standing { lapses: now + ORDERED, refused: None });
    }

    pub(super) fn stands(&self, log: LogId) -> bool {
        self.standing.contains_key(&log)
    }

    /// Forgets the request after it succeeded or its shard was dropped.
    pub(super) fn end(&mut self, log: LogId) {
        self.standing.remove(&log);
        self.failed.remove(&log);
    }

    /// Marks the pending request as failed. Returns whether there was one.
    pub(super) fn fail(&mut self, log: LogId, reason: &str) -> bool {
        let stood = self.standing.remove(&log).is_some();
        if stood {
            self.failed.insert(log, reason.to_owned());
        }
        stood
    }

    /// Records that a donor refused or aborted the transfer.
    pub(super) fn refused(&mut self, log: LogId, reason: &str) {
        if let Some(order) = self.standing.get_mut(&log) {
            order.refused = Some(reason.to_owned());
        }
    }

    /// Restarts the request's timeout.
    pub(super) fn renew(&mut self, log: LogId, now: Time) {
        if let Some(order) = self.standing.get_mut(&log) {
            order.lapses = now + ORDERED;
        }
    }

    /// The failure message if the request has expired.
    pub(super) fn lapses(&self, log: LogId, now: Time) -> Option<String> {
        let order = self.standing.get(&log).filter(|order| order.lapses <= now)?;
        let none = "no other server's copy is as up to date as this one".to_owned();
        Some(order.refused.clone().unwrap_or(none) + "; the resync request expired")
    }

    pub(super) fn of(&self, log: LogId) -> Option<CopyOrder> {
        let failed = || self.failed.get(&log).cloned().map(CopyOrder::Failed);
        if self.stands(log) { Some(CopyOrder::Stands) } else { failed() }
    }
}
