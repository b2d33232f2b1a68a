//! Snapshot workload: a client opens a snapshot with one of its reads and later repeats that read
//! in the snapshot, through any node. The repetition may fail but must never return other data.

use std::collections::BTreeMap;

use quorate_node::engine::Work;
use quorate_node::sql::{
    Consistency, Op, Reply, Request, RequestError, Rows, Statements, TransactionId, TransactionKey,
    TransactionMode,
};
use quorate_node::{CommandId, Input};

use super::World;
use super::fresh_reads::FreshRead;
use super::intruder::caller_of;
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};

/// The state of the workload.
#[derive(Debug, Default)]
pub(super) struct SnapshotReads {
    /// The open read-only transaction of each client, with its first read and the result.
    open: BTreeMap<usize, (TransactionId, Statements, Vec<Rows>)>,
    in_flight: BTreeMap<CommandId, (usize, Expected)>,
}

#[derive(Debug)]
enum Expected {
    /// A new snapshot for these statements.
    Opened(Statements, Option<Box<FreshRead>>),
    /// The same rows as when the snapshot was opened.
    Repeated(Vec<Rows>),
    Closed,
}

impl World {
    /// Sends a client's next snapshot request based on the read `request`.
    pub(super) fn snapshot_read(
        &mut self,
        (client, host): (usize, usize),
        mut request: Request,
    ) -> CheckResult {
        let id = CommandId(self.clients.next());
        let expected = match self.clients.snapshots.open.get(&client).cloned() {
            None => {
                let level = request.op.consistency().unwrap_or(Consistency::Local);
                request.op = Op::Begin(TransactionKey(id.0), TransactionMode::ReadOnly(level));
                Expected::Opened(
                    request.transaction.clone(),
                    self.fresh_read(host, &request).map(Box::new),
                )
            }
            Some((open, ..)) if self.rng.client.one_in(8) => {
                self.clients.snapshots.open.remove(&client);
                (request.op, request.transaction) = (Op::Rollback(open), Statements::default());
                Expected::Closed
            }
            Some((open, first, rows)) => {
                (request.op, request.transaction) = (Op::Step(open, 0), first);
                Expected::Repeated(rows)
            }
        };
        self.clients.snapshots.in_flight.insert(id, (client, expected));
        let request = Work::request(request, caller_of(client));
        self.intrude(host, &request)?;
        self.deliver(host, Input::Sql { id, request }, false)
    }

    /// Checks the reply to a snapshot request. Returns `None` if `id` is another kind of request.
    pub(super) fn snapshot_replied(&mut self, id: CommandId, reply: &Reply) -> Option<CheckResult> {
        let (client, expected) = self.clients.snapshots.in_flight.remove(&id)?;
        let open = &mut self.clients.snapshots.open;
        match (expected, reply) {
            (Expected::Opened(first, fresh), Reply::Began { transaction, rows, .. }) => {
                open.insert(client, (*transaction, first, rows.clone()));
                self.expect_fresh(fresh.map(|it| *it), reply);
            }
            (Expected::Repeated(first), _) if reply.completes_step() => {
                if first != reply.rows() {
                    let detail = format!("client {client} read {first:?} and then {reply:?}");
                    return Some(Err(Violation::new("snapshot-changed", detail)));
                }
                self.counts.add(Count::SnapshotReads);
            }
            (Expected::Repeated(_), Reply::Failed(RequestError::TransactionLost { .. })) => {
                open.remove(&client);
            }
            (Expected::Closed, Reply::Done { .. }) | (_, Reply::Failed(_)) => {}
            (expected, _) => {
                let detail = format!("client {client} expected {expected:?}, but got {reply:?}");
                return Some(Err(Violation::new("wrong-reply-type", detail)));
            }
        }
        Some(Ok(()))
    }
}
