//! Passes progress reports towards the client, and cancellations towards the engine.
//!
//! A request's timeout limits how long it waits, not how long it works. While the engine makes
//! progress on it, the shard says so, and every router on the way to the client postpones its
//! deadline. Test: `working_write_outlives_its_timeout_and_waiters_do_not`.
//!
//! Such a request could run forever after its client has gone. So a report that no one awaits is
//! answered with a cancellation, which also makes up for a cancellation that was lost. Tests:
//! `write_is_interrupted_and_rolled_back_when_its_client_or_forwarder_is_gone`,
//! `progress_of_an_unknown_request_is_answered_with_a_cancellation`.
//!
//! A cancellation does not answer a request. It may come too late, and only the shard's response
//! tells whether a write was applied.

use std::time::Duration;

use super::{SqlLocation, SqlRequester, SqlRouter};
use crate::Output;
use crate::context::Context;
use crate::ids::{CommandId, LinkId, LogId};
use crate::shard::{PROGRESS_GRACE, RequestId};
use crate::sql::RequestError;
use crate::wire::Packet;

/// The router waits this much longer than the shard, whose reply states the outcome.
const REPLY_MARGIN: Duration = Duration::from_secs(1);

impl SqlRouter {
    /// Handles progress of a request on the local copy.
    pub(crate) fn on_shard_progress(&mut self, cx: &mut Context, log: LogId, id: RequestId) {
        if !self.relay_progress(cx, id, SqlLocation::Local) {
            cancel_locally(cx, log, id);
        }
    }

    /// Handles progress of a request that was forwarded on `link`.
    pub(crate) fn on_peer_progress(&mut self, cx: &mut Context, link: LinkId, id: u64) {
        if !self.relay_progress(cx, RequestId(id), SqlLocation::Remote(link)) {
            cx.send_packet(link, &Packet::SqlCancel { id });
        }
    }

    /// Cancels the request of a local client.
    pub(crate) fn on_cancel(&mut self, cx: &mut Context, command: CommandId) {
        self.cancel(
            cx,
            |requester| matches!(requester, SqlRequester::Local { id, .. } if id == command),
        );
    }

    /// Cancels a request that arrived on `link`.
    pub(crate) fn on_peer_cancel(&mut self, cx: &mut Context, link: LinkId, id: u64) {
        self.cancel(cx, |requester| match requester {
            SqlRequester::Peer { link: theirs, id: number, .. } => (theirs, number) == (link, id),
            _ => false,
        });
    }

    /// Extends a request's deadline and informs its requester. Returns false if the work should be
    /// cancelled: no requester awaits a reply from `location`, or the request is being terminated.
    fn relay_progress(&mut self, cx: &mut Context, id: RequestId, location: SqlLocation) -> bool {
        let pending = self.pending.get_mut(&id);
        let Some(pending) = pending.filter(|p| p.location == Some(location)) else { return false };
        pending.progressed = cx.now;
        self.waiting.remove(&(pending.deadline, id));
        pending.deadline = pending.deadline.max(cx.now + PROGRESS_GRACE + REPLY_MARGIN);
        self.waiting.insert((pending.deadline, id));
        match pending.requester {
            SqlRequester::Local { id, .. } => cx.out.push_back(Output::SqlProgress { id }),
            SqlRequester::Peer { link, .. } if !cx.links.all.contains_key(&link) => return false,
            SqlRequester::Peer { link, id, .. } => {
                cx.send_packet(link, &Packet::SqlProgress { id })
            }
            SqlRequester::Session(_) | SqlRequester::Confirmation(..) => {}
        }
        // A write that is being terminated has still reported its progress above. It may share a
        // run of log entries with other writes and be impossible to stop, and its client must then
        // keep waiting. Test: `cancelled_write_that_cannot_be_stopped_still_reports_progress`.
        pending.termination.is_none()
    }

    /// Passes a cancellation on to the place where the request is running. Between two attempts, it
    /// affects only one that begins a transaction.
    fn cancel(&mut self, cx: &mut Context, is_requester: impl Fn(SqlRequester) -> bool) {
        let Some((&id, pending)) = self.pending.iter_mut().find(|(_, p)| is_requester(p.requester))
        else {
            return;
        };
        // Another attempt would take the write lock for no one, and block all writers until its
        // idle limit.
        // Test: `cancelled_begin_never_takes_the_lock`.
        if pending.op.begins().is_some() {
            if pending.location.is_none() {
                return self.fail(cx, id, RequestError::TimedOut);
            }
            pending.termination = Some(Box::new(RequestError::TimedOut));
        }
        match pending.location {
            Some(SqlLocation::Local) => cancel_locally(cx, pending.log, id),
            Some(SqlLocation::Remote(link)) if cx.links.all.contains_key(&link) => {
                cx.send_packet(link, &Packet::SqlCancel { id: id.0 });
            }
            Some(SqlLocation::Remote(_)) | None => {}
        }
    }
}

pub(super) fn cancel_locally(cx: &mut Context, log: LogId, id: RequestId) {
    let now = cx.now;
    if let Some(shard) = cx.shards.touch(log) {
        shard.cancel(now, id);
    }
}
