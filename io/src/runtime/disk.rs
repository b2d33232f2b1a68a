//! Measures the node's disk for the core, and reclaims space on it.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_core::Input;
use quorate_core::space::DiskSpace;
use tokio::sync::mpsc;

use crate::log_store::Store;
use crate::snapshot::CopyFiles;

/// Between periodic measurements, a change is reported if it exceeds this fraction (1/n) of the
/// spare bytes.
const CHANGE_DIVISOR: u64 = 64;

/// Measures the disk on the threads that write to it, which can fill it between two periodic
/// measurements.
pub(super) struct DiskGauge {
    files: CopyFiles,
    reported_free_bytes: AtomicU64,
}

impl DiskGauge {
    pub(super) fn new(data: &Path) -> Self {
        Self { files: CopyFiles::new(data), reported_free_bytes: AtomicU64::new(0) }
    }

    /// A measurement, unless the disk cannot be measured.
    pub(super) fn measure(&self) -> Option<Input> {
        self.files.disk_space().map(|space| self.report(space))
    }

    /// A measurement, if it differs noticeably from the last one.
    pub(super) fn measure_change(&self) -> Option<Input> {
        let space = self.files.disk_space()?;
        let change = self.reported_free_bytes.load(Ordering::Relaxed).abs_diff(space.free_bytes);
        (change > space.spare() / CHANGE_DIVISOR).then(|| self.report(space))
    }

    fn report(&self, space: DiskSpace) -> Input {
        self.reported_free_bytes.store(space.free_bytes, Ordering::Relaxed);
        Input::DiskSpace(space)
    }
}

/// Carries out [`quorate_core::Output::ReclaimSpace`], and sends the measurement that answers it.
pub(super) fn reclaim(
    store: &Store,
    files: CopyFiles,
    spare_bytes: u64,
    (runtime, results): (tokio::runtime::Handle, mpsc::UnboundedSender<DiskSpace>),
) {
    let for_store = files.clone();
    let bytes_max = move || for_store.disk_space().map_or(0, |space| space.free_bytes / 2);
    // Eviction may wait for the file system, which the log's thread must not.
    let evict = move || {
        files.evict_archives(spare_bytes);
        // A disk that cannot be measured is assumed to have room.
        let unknown = DiskSpace { free_bytes: u64::MAX / 2, total_bytes: u64::MAX / 2 };
        // The receiver is gone if the node has stopped.
        _ = results.send(files.disk_space().unwrap_or(unknown));
    };
    store.reclaim(bytes_max, move || drop(runtime.spawn_blocking(evict)));
}
