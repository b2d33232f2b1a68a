//! Checks the read watermark: the highest position that a process has returned for a shard. A
//! default read must not be served from an older position unless the node first timed out waiting
//! for the watermark.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::shard::Reply;
use quorate_core::{ClusterId, Index, LogId};

use super::event::RunRef;
use super::outputs::Late;
use super::{Failover, World};
use crate::counts::Count;
use crate::network::MS;

/// The minimum time that a node must wait, in nanoseconds. It is half the real timeout, because the
/// node's clock may run fast.
const WAITS: u64 = 500 * MS;

/// The details of a request that the watermark check needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shows {
    /// The process that received the request.
    pub(super) by: RunRef,
    /// The shard.
    pub(super) of: (ClusterId, LogId),
    /// When the request was submitted.
    pub(super) at: u64,
    /// The timeout given to the node.
    pub(super) timeout: Duration,
    /// The node's watermark when the request was submitted.
    pub(super) shown: Index,
    /// Whether it is a read with the default consistency level.
    pub(super) as_configured: bool,
}

impl Shows {
    /// Whether the node may have timed out waiting for the watermark. `jumped` is the time of the
    /// last clock jump on any host, since a jump on this node or on one that reads for it ends the
    /// wait early.
    fn has_waited(&self, now: u64, jumped: u64) -> bool {
        let timeout = u64::try_from(self.timeout.as_nanos()).unwrap_or(u64::MAX);
        jumped > self.at || now - self.at >= WAITS.min(timeout / 4)
    }
}

/// The expected watermark of each process and shard.
#[derive(Debug, Default)]
pub(super) struct Shown(BTreeMap<(RunRef, ClusterId, LogId), Furthest>);

#[derive(Debug, Default)]
struct Furthest {
    at: Index,
    /// When a reply last showed that the node had dropped its watermark.
    given_up: Option<u64>,
}

/// The reason why a node replied from below its watermark, or with an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Behind {
    /// It timed out waiting and dropped the watermark.
    GaveUp,
    /// Another request may have made it drop the watermark first.
    AfterAnother,
    /// It did not wait.
    AtOnce,
}

impl Furthest {
    /// Classifies a reply that is below the request's watermark. `waited` says whether this
    /// request, or another with the same watermark, had time to wait.
    fn judge(&mut self, now: u64, request: Shows, waited: bool) -> Behind {
        if waited && self.at == request.shown {
            // This also applies if the fallback read failed, or if another request dropped the
            // watermark while this one waited. The same watermark may have been reached and dropped
            // again since.
            *self = Self { at: Index::ZERO, given_up: Some(now) };
            return Behind::GaveUp;
        }
        // The node drops the watermark before it answers the request that timed out. A request
        // submitted in between need not wait.
        let given_up = self.given_up.is_some_and(|given_up| given_up >= request.at);
        if given_up || waited { Behind::AfterAnother } else { Behind::AtOnce }
    }
}

impl Shown {
    /// The watermark for a request submitted to a process now.
    pub(super) fn of(&self, by: RunRef, cluster: ClusterId, log: LogId) -> Index {
        self.0.get(&(by, cluster, log)).map_or(Index::ZERO, |furthest| furthest.at)
    }
}

impl World {
    /// Whether another pending request has waited for the same watermark. When one request times
    /// out, the node drops the watermark for all, and that request's fallback read may still be
    /// running.
    fn others_have_waited(&self, request: Shows, jumped: u64) -> bool {
        let same = |other: Shows| {
            other.as_configured
                && (other.by, other.of, other.shown) == (request.by, request.of, request.shown)
                && other.has_waited(self.now, jumped)
        };
        self.clients.open_shows().any(same)
            || self.failover.iter().flat_map(Failover::open_shows).any(same)
    }

    /// Checks a reply against the watermark and advances the watermark.
    pub(super) fn note_shown(&mut self, request: Shows, reply: &Reply) {
        let key = (request.by, request.of.0, request.of.1);
        let at = reply.done_at().map(|at| at.index);
        if request.as_configured && at.is_none_or(|at| at < request.shown) {
            let jumped = self.hosts.iter().map(|host| host.jumped).max().unwrap_or_default();
            let waited =
                request.has_waited(self.now, jumped) || self.others_have_waited(request, jumped);
            let furthest = self.clients.shown.0.entry(key).or_default();
            match furthest.judge(self.now, request, waited) {
                Behind::GaveUp => self.counts.add(Count::ShownGivenUp),
                Behind::AfterAnother => {}
                Behind::AtOnce => {
                    self.late.extend(at.map(|at| Late::TakenBack(request.of, at, request.shown)));
                }
            }
        }
        if let Some(at) = at {
            let shown = self.clients.shown.0.entry(key).or_default();
            shown.at = at.max(shown.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A default read submitted at time `at`, when the node's watermark was 222.
    fn read(at: u64) -> Shows {
        Shows {
            by: RunRef { host: 5, run: 1 },
            of: (ClusterId(1), LogId(1)),
            at,
            timeout: Duration::from_secs(1),
            shown: Index(222),
            as_configured: true,
        }
    }

    #[test]
    fn watermark_can_be_dropped_again_after_being_reached_again() {
        let mut furthest = Furthest { at: Index(222), given_up: None };
        assert_eq!(furthest.judge(100, read(90), false), Behind::AtOnce);
        assert_eq!(furthest.judge(200, read(10), true), Behind::GaveUp);
        assert_eq!(furthest.judge(210, read(150), false), Behind::AfterAnother);
        assert_eq!(furthest.judge(220, read(205), false), Behind::AtOnce);

        // Another read restores the watermark, and a read that was waiting all along drops it
        // again. That excuses the reads submitted before its reply.
        furthest.at = Index(222);
        assert_eq!(furthest.judge(400, read(20), true), Behind::GaveUp);
        assert_eq!(furthest.judge(410, read(390), false), Behind::AfterAnother);
        assert_eq!(furthest.judge(420, read(405), false), Behind::AtOnce);
    }
}
