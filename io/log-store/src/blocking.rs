//! The log store without its writer thread.

use quorate_raft::ids::PersistId;
use quorate_raft::storage::StorageOp;

use super::Reader;
use super::error::StoreError;
use super::item::Batch;
use super::log::SegmentedLog;

/// An open log store whose caller takes the steps of the writer thread itself: offline commands and
/// the simulator. See [`DataDir::open_blocking`](super::DataDir::open_blocking). Dropping it
/// without [`BlockingStore::close`] is like killing the process.
pub struct BlockingStore(pub(super) SegmentedLog);

impl BlockingStore {
    /// Makes `ops` durable as one frame.
    ///
    /// # Errors
    /// [`StoreError::BadBatch`], or a write or sync has failed, now or earlier.
    pub fn append(&mut self, ops: &[StorageOp]) -> Result<(), StoreError> {
        let invalid = |reason| StoreError::BadBatch { id: PersistId::default(), reason };
        self.0.append(&Batch::encode(ops).map_err(invalid)?)
    }

    /// Frees the space of compacted entries, using at most `bytes_max` more meanwhile.
    pub fn reclaim(&mut self, bytes_max: u64) {
        self.0.reclaim(bytes_max);
    }

    /// Returns a reader of the durable entries.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader { shared: self.0.shared() }
    }

    /// Closes the store cleanly.
    ///
    /// # Errors
    /// The final sync has failed. All appended operations are durable nevertheless.
    pub fn close(mut self) -> Result<(), StoreError> {
        self.0.sync_trailer()
    }
}
