//! The table's part in [direct steps](crate::DirectStep). They run through the same code as any other.

use super::table::{Action, TransactionContext, Transactions};
use crate::api::{RequestId, ShardRequest};
use crate::reads::Read;
use quorate_raft::ids::Index;
use quorate_sql::{Response, TransactionId};

impl Transactions {
    /// Whether the transaction is idle in its workspace, and no time limit is due.
    pub(crate) fn admits_direct_step(&self, cx: &TransactionContext, id: TransactionId) -> bool {
        self.open.get(&id).is_some_and(|open| open.is_idle() && open.private().is_some())
            && self.next_deadline().is_some_and(|at| cx.now < at)
    }

    /// Whether another request follows the running one. It might be a commit, which only the node starts.
    pub(crate) fn has_next_request(&self, id: TransactionId) -> bool {
        self.open.get(&id).is_some_and(|open| !open.waiting.is_empty())
    }

    /// Starts a step. Returns the arguments of its [`Action::PrivateStep`], unless it has to wait.
    pub(crate) fn start_directly(
        &mut self,
        cx: &TransactionContext,
        (id, request): (TransactionId, ShardRequest),
    ) -> Option<(Option<Index>, Read)> {
        let own = request.id;
        self.direct.insert(own, None);
        let ended = self.offer(cx, id, request);
        self.actions.extend(ended.map(|request| Action::Dismiss(id, own, request.op)));
        self.drive(cx);
        let is_own = |it: &mut Action| matches!(it, Action::PrivateStep(_, read) if read.id == own);
        let Action::PrivateStep(index, read) = self.actions.pop_back_if(is_own)? else {
            return None;
        };
        Some((index, read))
    }

    /// Takes the response to a direct step, unless the node has anything to do.
    pub(crate) fn take_direct_response(&mut self, own: RequestId) -> Option<Response> {
        let is_done = self.actions.len() == 1 && !self.locks.is_unsettled();
        let is_own =
            |it: &mut Action| is_done && matches!(it, Action::Respond(id, _) if *id == own);
        let Action::Respond(_, response) = self.actions.pop_back_if(is_own)? else { return None };
        self.direct.remove(&own);
        Some(response)
    }
}
