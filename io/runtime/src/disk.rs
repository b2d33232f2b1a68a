//! Measures the node's disk for the core, and reclaims space on it. None of this runs on the event
//! loop, which has to go on when the disk hangs.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::thread::Builder;
use std::time::Duration;

use quorate_node::space::DiskSpace;
use quorate_node::{ClusterInput, Input};
use tokio::sync::mpsc;

use super::usage::ProcessMeter;
use quorate_copies::{CopyFiles, resume_eviction_if_due};
use quorate_log_store::Store;
use quorate_system::allocator::IdleTrimmer;

/// The time between periodic measurements of the free space.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(100);
/// The usage is measured with every n-th of those.
const ROUNDS_PER_USAGE: u32 = 4;
/// A probe writes about as many pages as a small transaction does.
const PROBE_PAGES: usize = 4;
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

/// Two threads: one measures the free space and the process's usage periodically, and one probes the
/// storage on request. They end with the node, and are never waited for.
pub(super) struct DiskMonitor {
    probes: Sender<()>,
}

impl DiskMonitor {
    /// Starts the threads, which send their results to `inputs`.
    pub(super) fn start(
        gauge: Arc<DiskGauge>,
        inputs: mpsc::UnboundedSender<Input>,
    ) -> std::io::Result<Self> {
        let (probes, requests) = std::sync::mpsc::channel();
        let (dir, probed) = (gauge.files.shards(), inputs.clone());
        let run_probes = move || {
            let mut file = None;
            for () in requests {
                // Only the time matters. The engines report the errors of a broken disk.
                file = probe(&dir, file).ok();
                _ = probed.send(ClusterInput::StorageProbed.into());
            }
        };
        let measure = move || {
            let (mut meter, mut trimmer) = (ProcessMeter::default(), IdleTrimmer::default());
            for round in (0..ROUNDS_PER_USAGE).cycle().take_while(|_| !inputs.is_closed()) {
                meter.sample_reads(MEASUREMENT_INTERVAL);
                let usage = (round == 0).then(|| meter.measure()).flatten();
                usage.iter().for_each(|usage| trimmer.on_usage(usage.processor));
                let usage = usage.map(|usage| ClusterInput::Usage(usage).into());
                resume_eviction_if_due();
                usage.into_iter().chain(gauge.measure()).for_each(|input| _ = inputs.send(input));
                std::thread::sleep(MEASUREMENT_INTERVAL);
            }
        };
        Builder::new().name("disk-probe".to_owned()).spawn(run_probes)?;
        Builder::new().name("disk-monitor".to_owned()).spawn(measure)?;
        Ok(Self { probes })
    }

    /// Asks the monitor's thread to time a small synced write, for
    /// [`quorate_node::Output::ProbeStorage`]. Does not wait for the result.
    pub(super) fn probe(&self) {
        _ = self.probes.send(());
    }
}

/// Writes, syncs and reads `file`, or else a new one in `dir`. That has no name, so that a crash
/// leaves nothing. It is reused, because syncing a new file delays the log's syncs.
fn probe(dir: &Path, file: Option<File>) -> std::io::Result<File> {
    let (mut file, mut page) = (file.map_or_else(|| tempfile::tempfile_in(dir), Ok)?, [0; 4096]);
    file.rewind()?;
    (0..PROBE_PAGES).try_for_each(|_| file.write_all(&page))?;
    file.sync_data()?;
    // Otherwise the read would never reach the disk.
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    file.read_exact_at(&mut page, 0)?;
    Ok(file)
}

/// Carries out [`quorate_node::Output::ReclaimSpace`], and sends the measurement that answers it.
pub(super) fn reclaim(
    store: &Store,
    files: CopyFiles,
    spare_bytes: u64,
    (runtime, results): (tokio::runtime::Handle, mpsc::UnboundedSender<Input>),
) {
    let for_store = files.clone();
    let bytes_max = move || for_store.disk_space().map_or(0, |space| space.free_bytes / 2);
    // Eviction may wait for the file system, which the log's thread must not.
    let evict = move || {
        files.evict_archives(spare_bytes);
        // A disk that cannot be measured is assumed to have room.
        let unknown = DiskSpace { free_bytes: u64::MAX / 2, total_bytes: u64::MAX / 2 };
        // The receiver is gone if the node has stopped.
        _ = results.send(Input::SpaceReclaimed(files.disk_space().unwrap_or(unknown)));
    };
    store.reclaim(bytes_max, move || drop(runtime.spawn_blocking(evict)));
}
