//! Stops running a request once two servers have crashed with it; see [`Suspects`].
//!
//! The router keeps the suspects of a plain client's request. A failover client keeps its own, and
//! sends them with each attempt. Such a request is never resent here after its server has failed:
//! this node could crash next, and the client would learn of only one of the two.

use std::time::Duration;

use super::{SqlContext, SqlRequester, SqlRouter};
use crate::marks::sometimes;
use crate::node::context::{Context, View};
use crate::shard::RequestId;
use crate::sql::{Op, RequestError, ServerProcess, Statements, Suspects};
use crate::time::Time;
use quorate_cluster::Link;

/// How long a request waits for its suspects to show signs of life: two keepalive intervals.
const PATIENCE: Duration = Duration::from_secs(1);

/// The suspects of a pending request.
#[derive(Debug)]
pub(super) struct Suspicion {
    suspects: Suspects,
    /// Whether the sender keeps them.
    is_senders: bool,
    /// A suspect is alive if it has been heard from since then.
    since: Time,
}

impl Suspicion {
    /// Takes the suspects out of a request that has just arrived.
    pub(super) fn take(now: Time, transaction: &mut Statements) -> Self {
        let is_senders = transaction.suspects.is_some();
        let mut suspects = transaction.suspects.take().unwrap_or_default();
        suspects.truncate();
        Self { suspects, is_senders, since: now }
    }

    /// The suspects for a peer to which the request is forwarded. A relay must not keep its own.
    pub(super) fn forwarded(&self, is_relayed: bool) -> Option<Suspects> {
        Some(self.suspects.clone()).filter(|suspects| is_relayed || !suspects.is_empty())
    }

    /// The answer to the sender if it has to name this process before `op` runs here.
    pub(super) fn announcement(&self, cx: &View, op: &Op) -> Option<RequestError> {
        let process = cx.identity.process();
        (self.is_senders && !self.suspects.may_run_on(process) && op.runs_statements())
            .then_some(RequestError::WouldRunOn(process))
    }

    /// Lets `process` run the request. Returns `false` if that is up to the sender.
    pub(super) fn accept_executor(&mut self, process: ServerProcess) -> bool {
        if !self.is_senders {
            self.suspects.set_executor(process);
        }
        !self.is_senders
    }

    fn permits_running(&self, cx: &View) -> bool {
        self.suspects.permit_running(|process| {
            let shows_life =
                |link: &Link| link.last_heard > self.since && link.process() == Some(process);
            process == cx.identity.process() || cx.links.all.values().any(shows_life)
        })
    }
}

impl SqlRouter {
    /// Records that `suspect` has left a request unanswered. Returns whether the caller has to
    /// repeat or fail it.
    pub(super) fn on_unanswered(
        &mut self,
        cx: &mut Context,
        id: RequestId,
        suspect: Option<ServerProcess>,
    ) -> bool {
        let pending = self.pending.get_mut(&id).filter(|pending| pending.op.runs_statements());
        let Some((pending, suspect)) = pending.zip(suspect) else { return true };
        if !pending.suspicion.suspects.may_run_on(suspect) {
            self.retry_later(cx.now, id);
            return false;
        }
        if pending.suspicion.is_senders {
            self.fail(cx, id, RequestError::Interrupted(suspect));
            return false;
        }
        pending.suspicion.suspects.add(suspect);
        pending.suspicion.since = cx.now;
        true
    }

    /// Returns whether a request may be dispatched now. Otherwise it waits for its suspects, or has
    /// been refused. A write that must not run becomes a lookup.
    pub(super) fn screen(&mut self, cx: &mut SqlContext, id: RequestId) -> bool {
        let Some(pending) = self.pending.get_mut(&id) else { return false };
        // Only the process that holds a transaction can run its steps and its commit.
        if pending.suspicion.permits_running(cx)
            || matches!(pending.requester, SqlRequester::Peer { .. })
            || !pending.op.runs_statements()
            || pending.op.transaction().is_some()
        {
            return true;
        }
        let since = pending.suspicion.since;
        if cx.now.since(since) < PATIENCE.min(pending.deadline.since(since) / 2) {
            self.retry_later(cx.now, id);
            return false;
        }
        sometimes!(CrashedTwice);
        if let Op::IdempotentWrite(key) = pending.op {
            let caller = std::mem::take(&mut pending.transaction).caller;
            (pending.op, pending.transaction.caller) = (Op::Lookup(key), caller);
            return true;
        }
        let error = RequestError::crashed_twice(matches!(pending.op, Op::Resume(_)));
        self.fail(cx, id, error);
        false
    }
}
