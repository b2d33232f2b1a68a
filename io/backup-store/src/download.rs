//! Reads a large object as a stream. Restores and audits share it, so that they fail alike.

use std::io::Read;

use bytes::{Buf as _, Bytes};
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStoreExt as _};
use tokio::runtime::Handle;

use super::error::missing;
use super::{BackupError, BackupStore};

/// Bytes per range request. Each request has its own retries, which continue where it has broken off.
pub(super) const RANGE_BYTES: u64 = 8 << 20;

/// Reads an object through range requests, or through one plain request if the store does not
/// answer those properly. Blocks, and so must not be used from an asynchronous task.
pub(super) struct Download<'a> {
    store: &'a BackupStore,
    runtime: &'a Handle,
    path: &'a Path,
    range_bytes: u64,
    offset: u64,
    size: u64,
    buffer: Bytes,
    /// The rest of the response to a plain request.
    body: Option<BoxStream<'static, object_store::Result<Bytes>>>,
    /// The failure of a request, which must not be mistaken for corruption.
    error: Option<BackupError>,
}

impl<'a> Download<'a> {
    pub(super) fn start(
        store: &'a BackupStore,
        runtime: &'a Handle,
        path: &'a Path,
        range_bytes: u64,
    ) -> Result<Self, BackupError> {
        // The first response gives the size, so a small object needs only one request.
        let (size, buffer, body) = runtime.block_on(async {
            let first = GetOptions::new().with_range(Some(0..range_bytes));
            match store.objects.get_opts(path, first).await {
                // The library has no error of its own for a 200 in place of a 206.
                Err(object_store::Error::Generic { .. }) => {
                    let whole = store.objects.get(path).await.map_err(missing)?;
                    Ok((whole.meta.size, Bytes::new(), Some(whole.into_stream())))
                }
                first => {
                    let first = first.map_err(missing)?;
                    Ok::<_, BackupError>((first.meta.size, first.bytes().await?, None))
                }
            }
        })?;
        let offset = buffer.len() as u64;
        Ok(Self { store, runtime, path, range_bytes, offset, size, buffer, body, error: None })
    }

    /// The number of bytes received.
    pub(super) fn received(&self) -> u64 {
        self.offset
    }

    /// The cause of a decoder's `error`: a failed request, or else that error.
    pub(super) fn explain(&mut self, error: BackupError) -> BackupError {
        self.error.take().unwrap_or(error)
    }

    async fn next_chunk(&mut self) -> Result<Bytes, BackupError> {
        let Some(body) = &mut self.body else {
            let range = self.offset..self.size.min(self.offset + self.range_bytes);
            return Ok(self.store.objects.get_range(self.path, range).await?);
        };
        let ended = || BackupError::Store(format!("the response for {} ended early", self.path));
        body.try_next().await?.ok_or_else(ended)
    }
}

impl Read for Download<'_> {
    fn read(&mut self, output: &mut [u8]) -> std::io::Result<usize> {
        while self.buffer.is_empty() && self.offset < self.size {
            self.buffer = self.runtime.block_on(self.next_chunk()).map_err(|error| {
                self.error = Some(error);
                std::io::Error::other("download failed")
            })?;
            self.offset += self.buffer.len() as u64;
        }
        (&mut self.buffer).reader().read(output)
    }
}
