//! Snapshot workload: a client opens a snapshot with one of its reads and later repeats that read
//! in the snapshot, through any node. The repetition may fail but must never return other data.

use std::collections::BTreeMap;

use quorate_core::snapshot_read::{SnapshotId, SnapshotRequest};
use quorate_core::sql::{Consistency, Op, Reply, RequestError, Request, Statement};
use quorate_core::{CommandId, Index, Input};

use super::World;
use super::read_watermark::WatermarkRequest;
use crate::checks::ShardKey;
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};

/// The state of the workload.
#[derive(Debug, Default)]
pub(super) struct SnapshotReads {
    /// The open snapshot of each client.
    open: BTreeMap<usize, (SnapshotId, Vec<Statement>, Reply)>,
    in_flight: BTreeMap<CommandId, (usize, WatermarkRequest, Expected)>,
}

#[derive(Debug)]
enum Expected {
    /// A new snapshot for these statements.
    Opened(Vec<Statement>),
    /// The same reply as when the snapshot was opened.
    Repeated(Reply),
    Closed,
}

impl World {
    /// Sends a client's next snapshot request based on the read `request`.
    pub(super) fn snapshot_read(
        &mut self,
        (client, host): (usize, usize),
        shard: ShardKey,
        mut request: Request,
    ) -> CheckResult {
        let statements = request.transaction.statements_mut();
        let (operation, expected) = match self.clients.snapshots.open.get(&client).cloned() {
            None => (SnapshotRequest::Open, Expected::Opened(statements.clone())),
            Some((id, ..)) if self.rng.client.one_in(8) => {
                self.clients.snapshots.open.remove(&client);
                (SnapshotRequest::Close(id), Expected::Closed)
            }
            Some((id, first, reply)) => {
                *statements = first;
                (SnapshotRequest::Read(id), Expected::Repeated(reply))
            }
        };
        statements.push(operation.marker());
        request.kind = Op::Read(Consistency::Local);
        let (process, at, timeout) = (self.process_of(host), self.now, request.timeout);
        let watermark_request = WatermarkRequest {
            process,
            shard,
            at,
            timeout,
            watermark: Index::ZERO,
            as_configured: false,
        };
        let id = CommandId(self.clients.next());
        self.clients.snapshots.in_flight.insert(id, (client, watermark_request, expected));
        self.deliver(host, Input::Sql { id, request }, false)
    }

    /// Checks the reply to a snapshot request. Returns `None` if `id` is another kind of request.
    pub(super) fn snapshot_replied(&mut self, id: CommandId, reply: &Reply) -> Option<CheckResult> {
        let (client, watermark_request, expected) = self.clients.snapshots.in_flight.remove(&id)?;
        self.track_watermark(watermark_request, reply);
        let open = &mut self.clients.snapshots.open;
        match (expected, reply.clone()) {
            (Expected::Opened(statements), Reply::Done { at, mut rows }) => {
                let Some(snapshot) = SnapshotId::take_from(&mut rows) else {
                    return Some(Err(Violation::new("snapshot-without-id", format!("{reply:?}"))));
                };
                open.insert(client, (snapshot, statements, Reply::Done { at, rows }));
            }
            (
                Expected::Repeated(first),
                Reply::Done { .. } | Reply::Failed(RequestError::Sql(_)),
            ) => {
                if first != *reply {
                    let detail = format!("client {client} read {first:?} and then {reply:?}");
                    return Some(Err(Violation::new("snapshot-changed", detail)));
                }
                self.counts.add(Count::SnapshotReads);
            }
            (Expected::Repeated(_), Reply::Failed(RequestError::TransactionLost { .. })) => {
                open.remove(&client);
            }
            _ => {}
        }
        Some(Ok(()))
    }
}
