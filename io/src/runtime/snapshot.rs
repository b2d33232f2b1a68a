//! Streams a snapshot of a copy to a local caller, such as a backup request.
//!
//! As in a transfer to another server, a dedicated thread reads the copy in place. This usually
//! needs no temporary file, and keeps disk reads and the cleanup of large files off the node's
//! thread.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::copies::ChunkData;
use quorate_core::engine::{Fault, Position};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::copies::Given;

/// The size of one chunk.
const PART_BYTES: u32 = 256 * 1024;
/// The number of chunks buffered for the consumer.
const PARTS_MAX: usize = 16;
/// Polling interval while the buffer is full.
const PAUSE: Duration = Duration::from_millis(10);

/// A consistent snapshot of a copy, read chunk by chunk. Writes to the copy continue. Dropping the
/// snapshot stops the reader thread.
#[derive(Debug)]
pub struct Snapshot {
    at: Position,
    bytes: u64,
    parts: Receiver<Result<Bytes, Fault>>,
}

impl Snapshot {
    /// Creates the snapshot for `given`, and the sender for its chunks.
    pub(super) fn of(given: &Given) -> (Self, Sender<Result<Bytes, Fault>>) {
        let (sender, parts) = channel(PARTS_MAX);
        (Self { at: given.position(), bytes: given.bytes(), parts }, sender)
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
        self.parts.recv().await
    }
}

/// Sends all chunks of `given`, stopping early if the consumer is gone.
pub(super) fn hand_out(mut given: Given, parts: &Sender<Result<Bytes, Fault>>) {
    if let Err(fault) = try_hand_out(&mut given, parts) {
        // The consumer may be gone.
        let _ = parts.blocking_send(Err(fault));
    }
}

fn try_hand_out(given: &mut Given, parts: &Sender<Result<Bytes, Fault>>) -> Result<(), Fault> {
    let mut at = 0;
    while at < given.bytes() {
        let has_more_to_do = given.tend()?;
        let place = match parts.try_reserve() {
            Ok(place) => place,
            Err(TrySendError::Closed(())) => return Ok(()),
            Err(TrySendError::Full(())) => {
                if !has_more_to_do {
                    std::thread::sleep(PAUSE);
                }
                continue;
            }
        };
        let left = u32::try_from(given.bytes() - at).unwrap_or(u32::MAX);
        let len = left.min(PART_BYTES);
        match given.read(at, len, None, false)? {
            (_, ChunkData::Plain(part)) => place.send(Ok(part)),
            _ => {
                return Err(Fault::Io(
                    "internal error: snapshot chunk has an unexpected encoding".into(),
                ));
            }
        }
        at += u64::from(len);
    }
    Ok(())
}
