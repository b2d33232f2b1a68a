//! Streams a snapshot of a copy to a local caller, such as a backup request.
//!
//! As in a transfer to another server, a dedicated thread reads the copy in place. This usually
//! needs no temporary file, and keeps disk reads and the cleanup of large files off the node's
//! thread.

use std::time::Duration;

use bytes::Bytes;
use quorate_node::engine::Fault;
use quorate_node::sql::Position;
use quorate_node::transfer::ChunkData;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use quorate_copies::SnapshotSource;

/// The size of one chunk.
const CHUNK_BYTES: u32 = 256 * 1024;
/// The number of chunks buffered for the consumer.
const BUFFERED_CHUNKS: usize = 16;
/// Polling interval while the buffer is full.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A consistent snapshot of a copy, read chunk by chunk. Writes to the copy continue. Dropping the
/// snapshot stops the reader thread.
#[derive(Debug)]
pub struct Snapshot {
    at: Position,
    bytes: u64,
    chunks: Receiver<Result<Bytes, Fault>>,
}

impl Snapshot {
    /// Creates the snapshot for `source`, and the sender for its chunks.
    pub(super) fn from_source(source: &SnapshotSource) -> (Self, Sender<Result<Bytes, Fault>>) {
        let (sender, chunks) = channel(BUFFERED_CHUNKS);
        (Self { at: source.position(), bytes: source.bytes(), chunks }, sender)
    }

    /// Returns the log position that the snapshot reflects.
    #[must_use]
    pub fn position(&self) -> Position {
        self.at
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next chunk, or `None` at the end. No chunks follow an error.
    pub async fn next(&mut self) -> Option<Result<Bytes, Fault>> {
        self.chunks.recv().await
    }
}

/// Sends all chunks of `source`, stopping early if the consumer is gone.
pub(super) fn stream_chunks(
    mut source: SnapshotSource,
    chunks: &Sender<Result<Bytes, Fault>>,
    on_fault: impl FnOnce(&Fault),
) {
    if let Err(fault) = try_stream_chunks(&mut source, chunks) {
        // The consumer has already sent its headers, and can only end the connection.
        tracing::warn!(%fault, "cannot send the rest of a snapshot");
        on_fault(&fault);
        // The consumer may be gone.
        let _ = chunks.blocking_send(Err(fault));
    }
}

fn try_stream_chunks(
    source: &mut SnapshotSource,
    chunks: &Sender<Result<Bytes, Fault>>,
) -> Result<(), Fault> {
    let mut offset = 0;
    while offset < source.bytes() {
        let spilling = source.limit_wal_growth()?;
        let permit = match chunks.try_reserve() {
            Ok(permit) => permit,
            Err(TrySendError::Closed(())) => return Ok(()),
            Err(TrySendError::Full(())) => {
                if !spilling {
                    std::thread::sleep(POLL_INTERVAL);
                }
                continue;
            }
        };
        let remaining = u32::try_from(source.bytes() - offset).unwrap_or(u32::MAX);
        let len = remaining.min(CHUNK_BYTES);
        let (_, ChunkData::Plain(chunk)) = source.read(offset, len, None, false)? else {
            let message = "internal error: snapshot chunk has an unexpected encoding";
            return Err(Fault::Io(message.into()));
        };
        permit.send(Ok(chunk));
        offset += u64::from(len);
    }
    Ok(())
}
