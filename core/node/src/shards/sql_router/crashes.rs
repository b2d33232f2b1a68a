//! Stops running a request once two servers have crashed with it; see [`Suspects`].
//!
//! A request may itself be what crashes a server. Retrying it at each new owner would then take
//! down the whole cluster. So a process that leaves an attempt unanswered becomes a *suspect* of
//! that request. Most suspects have only lost a link, and are cleared as soon as this node hears
//! from them. If two stay silent, the request does not run again. Test:
//! `forwarded_write_is_not_run_by_a_third_owner_after_two_have_crashed`.
//!
//! The router keeps the suspects of a plain client's request. A failover client keeps its own, and
//! sends them with each attempt. Such a request is never resent here after its server has failed:
//! this node could crash next, and the client would learn of only one of the two. Test:
//! `node_leaves_the_retry_to_a_client_that_keeps_suspects`.

use std::time::Duration;

use super::{SqlContext, SqlRequester, SqlRouter};
use crate::context::{Context, View};
use crate::marks::sometimes;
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
    /// Whether the sender of the request keeps the suspects. Otherwise this router does.
    is_senders: bool,
    /// When the request arrived or last gained a suspect. A suspect counts as alive only if it has
    /// been heard from after this, because it may have crashed since any earlier packet.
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

    /// The suspects for a peer to which the request is forwarded.
    ///
    /// A relay gets the list even if the list is empty. The relay then knows that the sender keeps
    /// the suspects, and reports a lost attempt instead of repeating the request with a list of its
    /// own.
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

    /// Whether fewer than [`Suspects::CRASHES_MAX`] suspects are gone. A server that has restarted
    /// is another process, and so does not clear its predecessor.
    fn permits_running(&self, cx: &View) -> bool {
        self.suspects.permit_running(|process| {
            let shows_life = |link: &Link| {
                let incarnation = link.hello.as_ref().map(|hello| hello.incarnation.number);
                link.last_heard > self.since
                    && (link.peer, incarnation) == (process.node, Some(process.incarnation))
            };
            process == cx.identity.process() || cx.links.all.values().any(shows_life)
        })
    }
}

impl SqlRouter {
    /// Records that `suspect` has left a request unanswered. Returns true if the caller still has
    /// to repeat or fail the request, and false if that has been done here.
    pub(super) fn on_unanswered(
        &mut self,
        cx: &mut Context,
        id: RequestId,
        suspect: Option<ServerProcess>,
    ) -> bool {
        let pending = self.pending.get_mut(&id).filter(|pending| pending.op.runs_statements());
        let Some((pending, suspect)) = pending.zip(suspect) else { return true };
        // The process was not named as the executor, so it cannot have run this attempt. Its
        // failure does not count, or losing two servers in a row would fail harmless requests.
        // Test: `crash_of_a_server_that_has_not_accepted_a_retried_write_does_not_count`.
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
        // A forwarded request was screened by the node that routed it. A step or a commit needs no
        // screening, because only the process that holds its transaction can run it.
        if pending.suspicion.permits_running(cx)
            || matches!(pending.requester, SqlRequester::Peer { .. })
            || !pending.op.runs_statements()
            || pending.op.transaction().is_some()
        {
            return true;
        }
        let since = pending.suspicion.since;
        // Wait for at most half of the time that the request had left, so that the other half
        // remains for the lookup.
        if cx.now.since(since) < PATIENCE.min(pending.deadline.since(since) / 2) {
            self.retry_later(cx.now, id);
            return false;
        }
        sometimes!(CrashedTwice);
        // An earlier attempt may have been committed. A lookup returns its response from the
        // session without running any statement. Test:
        // `request_is_only_looked_up_once_two_of_its_suspects_are_gone`.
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
