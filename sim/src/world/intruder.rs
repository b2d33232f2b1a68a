//! A user who sees the requests of direct clients, and presents their transactions and sessions as
//! its own just before they do.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_node::configuration::{Caller, PasswordHash};
use quorate_node::engine::Work;
use quorate_node::sql::{Op, Reply, Request, RequestError};
use quorate_node::{CommandId, Input};

use super::World;
use crate::counts::Count;
use crate::outcome::{CheckResult, ensure};

/// The intruder's unanswered requests.
#[derive(Debug, Default)]
pub(super) struct Intrusions(BTreeMap<CommandId, Op>);

/// Nodes do not authenticate callers, so the user need not be in the configuration.
pub(super) fn user(name: String) -> Arc<Caller> {
    Arc::new(Caller::Password {
        user: name,
        hash: PasswordHash(String::new()),
        added: Default::default(),
    })
}

/// The credentials of a direct client. The first has an admin token, and each other is a user.
pub(super) fn caller_of(client: usize) -> Option<Arc<Caller>> {
    (client > 0).then(|| user(format!("client{client}")))
}

impl Intrusions {
    /// Reports `foreign-request-served` if the intruder's request ran, or was given the outcome of
    /// the owner's. Returns `None` if `id` is not the intruder's.
    pub(super) fn check_reply(&mut self, id: CommandId, reply: &Reply) -> Option<CheckResult> {
        let op = self.0.remove(&id)?;
        let is_refused = reply.error().is_some_and(|error| {
            !error.is_final() || matches!(error, RequestError::TransactionLost { .. })
        });
        Some(ensure(is_refused, "foreign-request-served", || {
            format!("another user sent {op:?}, and received {reply:?}")
        }))
    }
}

impl World {
    /// Sometimes sends `host` a variant of a client's request as another user.
    pub(super) fn intrude(&mut self, host: usize, request: &Request<Work>) -> CheckResult {
        let has_handle =
            request.op.transaction().is_some() || request.op.idempotency_key().is_some();
        if !has_handle || self.fault_free.is_some() || !self.rng.client.one_in(16) {
            return Ok(());
        }
        let mut request = request.clone();
        request.transaction.caller = Some(user("intruder".to_owned()));
        if let Op::Step(mut id, steps) | Op::Commit(mut id, steps, None, _) = request.op {
            request.op = match self.rng.client.below(4) {
                0 => Op::Rollback(id),
                1 => Op::Step(id, steps),
                // Ending a read-only transaction succeeds even if there is none.
                2 if id.term().is_some() => {
                    id.user = request.transaction.user();
                    Op::Commit(id, steps, None, false)
                }
                _ => Op::Commit(id, steps, None, false),
            };
        }
        let id = CommandId(self.clients.next());
        self.counts.add(Count::Intrusions);
        self.clients.intrusions.0.insert(id, request.op.clone());
        self.deliver(host, Input::Sql { id, request }, false)
    }
}
