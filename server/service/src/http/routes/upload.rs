//! Receives the SQLite files of a restore or an import, and validates them.

use std::fmt::Display;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt as _;
use quorate_copies::UploadFile;
use quorate_node::configuration::{HostState, SqlSettings};
use quorate_sqlite::AdoptError;

use crate::http::App;
use crate::web::error_response;

/// The upload is written to disk in chunks of this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// A file may have this many times its quota, with its free pages and its change feed. Deletes may
/// double a database, the feed may add the quota once more, and so may a statement that fails.
const FILE_QUOTAS_MAX: u64 = 4;

/// The body of a request, which may consist of several files.
pub(super) struct Upload {
    stream: BodyDataStream,
    /// The data that has arrived and has not been taken yet.
    rest: Bytes,
    has_begun: bool,
}

impl Upload {
    pub(super) fn new(body: Body) -> Self {
        Self { stream: body.into_data_stream(), rest: Bytes::new(), has_begun: false }
    }

    /// Whether the body has been asked for. A client may wait for that before it sends anything.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// The next bytes, or `None` at the end. With `left`, that is after so many bytes.
    async fn next(&mut self, left: &mut Option<u64>) -> Result<Option<Bytes>, Response> {
        let incomplete = |error: &dyn Display| {
            rejected(StatusCode::BAD_REQUEST, format!("incomplete upload: {error}"))
        };
        if *left == Some(0) {
            return Ok(None);
        }
        self.has_begun = true;
        while self.rest.is_empty() {
            match self.stream.next().await {
                Some(part) => self.rest = part.map_err(|error| incomplete(&error))?,
                None if left.is_some() => return Err(incomplete(&"it is shorter than announced")),
                None => return Ok(None),
            }
        }
        let wanted = left.and_then(|left| usize::try_from(left).ok()).unwrap_or(usize::MAX);
        let part = self.rest.split_to(wanted.min(self.rest.len()));
        *left = left.map(|left| left - part.len() as u64);
        Ok(Some(part))
    }

    /// Takes the next `bytes` bytes.
    pub(super) async fn read(&mut self, bytes: u64) -> Result<Vec<u8>, Response> {
        let (mut all, mut left) = (Vec::new(), Some(bytes));
        while let Some(part) = self.next(&mut left).await? {
            all.extend(part);
        }
        Ok(all)
    }

    /// Fails unless the body has ended.
    pub(super) async fn check_end(&mut self) -> Result<(), Response> {
        match self.next(&mut None).await? {
            Some(_) => {
                Err(rejected(StatusCode::BAD_REQUEST, "the upload is longer than announced"))
            }
            None => Ok(()),
        }
    }

    /// Discards the rest of the body. A client that is still sending would not receive an error.
    pub(super) async fn drain(&mut self) {
        while let Ok(Some(_)) = self.next(&mut None).await {}
    }

    /// Writes the next `bytes` bytes, or all, to `file`. Validates it, and checks it against `quota`.
    pub(super) async fn receive(
        &mut self,
        mut file: UploadFile,
        mut bytes: Option<u64>,
        quota: Option<u64>,
    ) -> Result<UploadFile, Response> {
        let (mut buffered, mut length, mut at_end) = (Vec::new(), 0, false);
        while !at_end {
            let part = self.next(&mut bytes).await?;
            at_end = part.is_none();
            length += part.as_ref().map_or(0, Bytes::len);
            buffered.extend(part);
            if length < CHUNK_BYTES && !at_end {
                continue;
            }
            if let Some(quota) = quota.filter(|it| file.bytes() > it * FILE_QUOTAS_MAX) {
                return Err(over_quota(quota));
            }
            length = 0;
            let chunk = std::mem::take(&mut buffered);
            let write = move || chunk.iter().try_for_each(|part| file.write(part)).map(|()| file);
            file = run_blocking(write).await?.map_err(|fault| {
                let reason = format!("cannot store the upload: {fault}");
                rejected(StatusCode::INSUFFICIENT_STORAGE, reason)
            })?;
        }
        let check = move || {
            file.check()?;
            Ok((file.used_bytes().map_err(AdoptError::Failed)?, file))
        };
        let (used, file) = run_blocking(check).await?.map_err(|error| match error {
            AdoptError::Failed(_) => rejected(StatusCode::INSUFFICIENT_STORAGE, error),
            _ => rejected(StatusCode::UNPROCESSABLE_ENTITY, error),
        })?;
        match quota {
            Some(quota) if used > quota => Err(over_quota(quota)),
            _ => Ok(file),
        }
    }
}

/// The quota of each shard of `database`, in bytes. It does not apply while the cluster is rebuilt
/// from a backup, because a database may have exceeded it there.
pub(super) fn quota_of(app: &App, database: &str) -> Option<u64> {
    let config = app.handle.configuration().filter(|it| HostState::of(it).restoration.is_none())?;
    SqlSettings::of(&config.databases.get(database)?.settings).quota_bytes()
}

fn over_quota(quota: u64) -> Response {
    let reason = format!(
        "the file exceeds the database's quota of {} MB; shrink it with VACUUM, or have the \
         cluster's admin raise --max-size",
        quota / 1_000_000
    );
    rejected(StatusCode::PAYLOAD_TOO_LARGE, reason)
}

/// Runs disk I/O on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Response> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| rejected(StatusCode::INTERNAL_SERVER_ERROR, error))
}

pub(super) fn rejected(code: StatusCode, reason: impl Display) -> Response {
    error_response(code, &format!("restore failed and nothing was changed: {reason}"))
}
