//! Read-only transactions. The first successful read opens a snapshot, and later reads use it.

use quorate_core::snapshot_read::{SnapshotId, SnapshotRequest};
use quorate_core::sql::{
    Consistency, Op, Reply, RequestError, SqlError, SqlErrorKind, Request, Transaction,
};

use crate::http::backend::{Backend, BackendError, BackendResponse};

/// An open snapshot, which is released on drop.
pub(super) struct Snapshot {
    backend: Backend,
    id: SnapshotId,
    /// The request that releases it.
    close: Box<Request>,
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        // If the request is lost, the holder expires the snapshot.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (backend, close) = (self.backend.clone(), self.close.clone());
            runtime.spawn(async move { backend.sql(*close).await });
        }
    }
}

/// Runs a read in `snapshot`. If that is `None`, opens one with the consistency of `request`.
pub(super) async fn read(
    backend: &Backend,
    snapshot: &mut Option<Snapshot>,
    mut request: Request,
) -> BackendResponse {
    let kind = Op::Read(Consistency::Local);
    let (database, timeout) = (request.database.clone(), request.timeout);
    let marker_index = request.transaction.statements().len();
    let operation = match snapshot {
        Some(snapshot) => {
            request.kind = kind;
            SnapshotRequest::Read(snapshot.id)
        }
        None => SnapshotRequest::Open,
    };
    request.transaction.statements_mut().push(operation.marker());
    let mut response = backend.sql(request).await;
    match &mut response.result {
        Ok(Reply::Done { rows, .. }) if snapshot.is_none() => match SnapshotId::take_from(rows) {
            Some(id) => {
                let statements = vec![SnapshotRequest::Close(id).marker()];
                let transaction = Transaction::new(statements);
                let close = Request { database, shard: None, transaction, kind, timeout };
                *snapshot = Some(Snapshot { backend: backend.clone(), id, close: close.into() });
            }
            None => response.result = Err(unsupported()),
        },
        Err(BackendError::Shard(RequestError::Sql(error))) if error.statement == marker_index => {
            response.result = Err(unsupported());
        }
        Ok(_) | Err(_) => {}
    }
    response
}

fn unsupported() -> BackendError {
    let message = "the server that received this read runs an earlier release without snapshot \
                   reads; upgrade it, or send the reads as one batch"
        .to_owned();
    let kind = SqlErrorKind::Unsupported;
    RequestError::Sql(SqlError { kind, code: 0, message, statement: 0 }).into()
}
