//! Holds back what a transaction has read at an owner without a lease.
//!
//! Such an owner may have been replaced. The transaction could not commit there, but its client would
//! already have seen outdated rows. So the request runs while a quorum confirms the owner, and its reply
//! waits for that. Test: `transaction_at_a_replaced_owner_returns_no_rows`.

use std::collections::BTreeMap;

use super::api::{RequestId, ShardRequest};
use quorate_sql::{Failover, Op, Reply, RequestError, Response};

#[derive(Debug)]
enum State {
    Running,
    Finished(Box<Response>),
    /// The owner lost the shard before a quorum had confirmed it.
    Deposed,
}

/// The requests whose replies may not be sent yet, each with the error that would replace it.
#[derive(Debug, Default)]
pub(super) struct HeldReplies(BTreeMap<RequestId, (State, RequestError)>);

impl HeldReplies {
    /// Holds the reply to `request` if that begins or continues a transaction at the owner, and returns
    /// whether it does.
    pub(super) fn add(&mut self, request: &ShardRequest) -> bool {
        let error = match request.op {
            _ if request.op.is_read_only() => return false,
            Op::Begin(..) | Op::Resume(_) => RequestError::NotOwner { owner: None },
            Op::Step(..) => RequestError::lost(Failover::OwnerChanged),
            _ => return false,
        };
        self.0.insert(request.id, (State::Running, error));
        true
    }

    /// Takes the response to any request. Returns what may be sent now.
    pub(super) fn screen(&mut self, id: RequestId, response: Response) -> Option<Response> {
        let Some((state, error)) = self.0.remove(&id) else { return Some(response) };
        let has_read =
            matches!(response.reply, Reply::Began { .. }) || response.reply.completes_step();
        match state {
            _ if !has_read => Some(response),
            State::Deposed => Some(error.into()),
            State::Running | State::Finished(_) => {
                self.0.insert(id, (State::Finished(Box::new(response)), error));
                None
            }
        }
    }

    /// Takes the result of the confirmation for a request. Returns its response, if it has finished.
    pub(super) fn release(&mut self, id: RequestId, is_confirmed: bool) -> Option<Response> {
        match (self.0.remove(&id)?, is_confirmed) {
            ((State::Finished(response), _), true) => Some(*response),
            ((State::Finished(_), error), false) => Some(error.into()),
            (_, true) => None,
            ((_, error), false) => {
                self.0.insert(id, (State::Deposed, error));
                None
            }
        }
    }
}
