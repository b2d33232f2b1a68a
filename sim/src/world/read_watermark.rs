//! Checks the read watermark: the highest position that a process has returned for a shard. A
//! default read must not be served from an older position unless the node first timed out waiting
//! for the watermark.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::sql::Reply;
use quorate_core::{ClusterId, Index, LogId};

use super::event::ProcessId;
use super::outputs::DeferredCheck;
use super::{FailoverClients, World};
use crate::checks::ShardKey;
use crate::counts::Count;
use crate::network::MS;

/// The minimum time that a node must wait, in nanoseconds. It is half the real timeout, because the
/// node's clock may run fast.
const WAIT_MIN: u64 = 500 * MS;

/// The details of a request that the watermark check needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatermarkRequest {
    /// The process that received the request.
    pub(super) process: ProcessId,
    /// The shard.
    pub(super) shard: ShardKey,
    /// When the request was submitted.
    pub(super) at: u64,
    /// The timeout given to the node.
    pub(super) timeout: Duration,
    /// The node's watermark when the request was submitted.
    pub(super) watermark: Index,
    /// Whether it is a read with the default consistency level.
    pub(super) as_configured: bool,
}

impl WatermarkRequest {
    /// Whether the node may have timed out waiting for the watermark. `jumped_at` is the time of the
    /// last clock jump on any host, since a jump on this node or on one that reads for it ends the
    /// wait early.
    fn has_waited(&self, now: u64, jumped_at: u64) -> bool {
        let timeout = u64::try_from(self.timeout.as_nanos()).unwrap_or(u64::MAX);
        jumped_at > self.at || now - self.at >= WAIT_MIN.min(timeout / 4)
    }
}

/// The expected watermark of each process and shard.
#[derive(Debug, Default)]
pub(super) struct Watermarks(BTreeMap<(ProcessId, ClusterId, LogId), Watermark>);

#[derive(Debug, Default)]
struct Watermark {
    at: Index,
    /// When a reply last showed that the node had dropped its watermark.
    dropped_at: Option<u64>,
}

/// The reason why a node replied from below its watermark, or with an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StaleReadCause {
    /// It timed out waiting and dropped the watermark.
    TimedOut,
    /// Another request may have made it drop the watermark first.
    DroppedByAnother,
    /// It did not wait.
    DidNotWait,
}

impl Watermark {
    /// Classifies a reply that is below the request's watermark. `waited` says whether this
    /// request, or another with the same watermark, had time to wait.
    fn classify(&mut self, now: u64, request: WatermarkRequest, waited: bool) -> StaleReadCause {
        if waited && self.at == request.watermark {
            // This also applies if the fallback read failed, or if another request dropped the
            // watermark while this one waited. The same watermark may have been reached and dropped
            // again since.
            *self = Self { at: Index::ZERO, dropped_at: Some(now) };
            return StaleReadCause::TimedOut;
        }
        // The node drops the watermark before it answers the request that timed out. A request
        // submitted in between need not wait.
        let dropped_since = self.dropped_at.is_some_and(|at| at >= request.at);
        if dropped_since || waited {
            StaleReadCause::DroppedByAnother
        } else {
            StaleReadCause::DidNotWait
        }
    }
}

impl Watermarks {
    /// The watermark for a request submitted to a process now.
    pub(super) fn get(&self, process: ProcessId, cluster: ClusterId, log: LogId) -> Index {
        self.0.get(&(process, cluster, log)).map_or(Index::ZERO, |watermark| watermark.at)
    }
}

impl World {
    /// Whether another pending request has waited for the same watermark. When one request times
    /// out, the node drops the watermark for all, and that request's fallback read may still be
    /// running.
    fn others_have_waited(&self, request: WatermarkRequest, jumped_at: u64) -> bool {
        let same = |other: WatermarkRequest| {
            other.as_configured
                && (other.process, other.shard, other.watermark)
                    == (request.process, request.shard, request.watermark)
                && other.has_waited(self.now, jumped_at)
        };
        self.clients.pending_watermark_requests().any(same)
            || self.failover.iter().flat_map(FailoverClients::pending_watermark_requests).any(same)
    }

    /// Checks a reply against the watermark and advances the watermark.
    pub(super) fn track_watermark(&mut self, request: WatermarkRequest, reply: &Reply) {
        let key = (request.process, request.shard.0, request.shard.1);
        let at = reply.applied_at().map(|at| at.index);
        if request.as_configured && at.is_none_or(|at| at < request.watermark) {
            let jumped_at = self.hosts.iter().map(|host| host.jumped_at).max().unwrap_or_default();
            let waited = request.has_waited(self.now, jumped_at)
                || self.others_have_waited(request, jumped_at);
            let watermark = self.clients.watermarks.0.entry(key).or_default();
            match watermark.classify(self.now, request, waited) {
                StaleReadCause::TimedOut => self.counts.add(Count::ReadWatermarksDropped),
                StaleReadCause::DroppedByAnother => {}
                StaleReadCause::DidNotWait => {
                    self.deferred_checks.extend(at.map(|at| {
                        DeferredCheck::ReadWatermark(request.shard, at, request.watermark)
                    }));
                }
            }
        }
        if let Some(at) = at {
            let entry = self.clients.watermarks.0.entry(key).or_default();
            entry.at = at.max(entry.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A default read submitted at time `at`, when the node's watermark was 222.
    fn read(at: u64) -> WatermarkRequest {
        WatermarkRequest {
            process: ProcessId { host: 5, boot: 1 },
            shard: (ClusterId(1), LogId(1)),
            at,
            timeout: Duration::from_secs(1),
            watermark: Index(222),
            as_configured: true,
        }
    }

    #[test]
    fn watermark_can_be_dropped_again_after_being_reached_again() {
        let mut watermark = Watermark { at: Index(222), dropped_at: None };
        assert_eq!(watermark.classify(100, read(90), false), StaleReadCause::DidNotWait);
        assert_eq!(watermark.classify(200, read(10), true), StaleReadCause::TimedOut);
        assert_eq!(watermark.classify(210, read(150), false), StaleReadCause::DroppedByAnother);
        assert_eq!(watermark.classify(220, read(205), false), StaleReadCause::DidNotWait);

        // Another read restores the watermark, and a read that was waiting all along drops it
        // again. That excuses the reads submitted before its reply.
        watermark.at = Index(222);
        assert_eq!(watermark.classify(400, read(20), true), StaleReadCause::TimedOut);
        assert_eq!(watermark.classify(410, read(390), false), StaleReadCause::DroppedByAnother);
        assert_eq!(watermark.classify(420, read(405), false), StaleReadCause::DidNotWait);
    }
}
