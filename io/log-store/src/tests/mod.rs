//! Tests of the log store and their shared helpers. Most run on a simulated file system with fault
//! injection.

mod corruption;
mod crash;
mod directory;
mod format;
mod model;
mod sim_fs;
mod space;
mod writing;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use quorate_raft::ids::{LogId, Term};
use quorate_raft::storage::{Recovered, StorageOp, Window};
use quorate_raft::{Entry, Index, Payload};

use super::directory::open_log;
use super::item::Batch;
use super::log::SegmentedLog;
use super::shared::DurableState;
use super::{CorruptionFinding, Options, StoreError, read_shared};
use sim_fs::SimFs;

/// Small limits, so that a short history spans several segments and checkpoints.
fn small() -> Options {
    Options {
        segment_bytes: 40 << 10,
        allocation_bytes: 8 << 10,
        checkpoint_bytes_min: 48 << 10,
        carry_bytes_max: 16 << 10,
        window: Window::UNLIMITED,
        ..Options::default()
    }
}

fn data_dir() -> PathBuf {
    PathBuf::from("/data")
}

/// Checks recovery with small windows against the fully loaded state `full`.
fn check_windowed_recovery(shared: &RwLock<DurableState>, full: &Recovered) {
    for entries_max in [0, 1, 3] {
        let window = Window { entries_max, bytes_max: 5000 };
        let mut shared = shared.write().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::replace(&mut shared.window, window);
        let mut windowed = shared.recovered().expect("readable");
        shared.window = before;
        for (log, expected) in &full.logs {
            let mut expected = expected.clone();
            if *log != LogId::CONFIGURATION {
                expected = expected.within(window);
            }
            let windowed = windowed.logs.get_mut(log).expect("the log was recovered");
            let near = |bytes: u64| bytes / 2..=bytes * 2 + 200 * expected.on_disk.bytes.min(1);
            let bytes_on_disk = expected.on_disk.bytes;
            assert!(near(bytes_on_disk).contains(&windowed.on_disk.bytes) || bytes_on_disk < 2000);
            windowed.on_disk.bytes = bytes_on_disk;
            assert_eq!(*windowed, expected);
        }
    }
}

struct Opened {
    log: SegmentedLog,
    recovered: Recovered,
    findings: Vec<CorruptionFinding>,
}

/// Opens the data directory on a simulated file system.
fn open(fs: &SimFs, options: &Options) -> Result<Opened, StoreError> {
    let (log, findings) = open_log(Arc::new(fs.clone()), &data_dir(), options.clone())?;
    let recovered = read_shared(&log.shared()).recovered()?;
    Ok(Opened { log, recovered, findings })
}

fn append(log: &mut SegmentedLog, ops: &[StorageOp]) -> Result<(), StoreError> {
    log.append(&Batch::encode(ops).expect("a valid batch"))
}

/// An append of term 1 entries that each hold `bytes` copies of `fill`.
fn entries_op(log: u64, indexes: RangeInclusive<u64>, fill: u8, bytes: usize) -> StorageOp {
    let payload = Payload::Data(vec![fill; bytes].into());
    let entry = |index| Entry { index: Index(index), term: Term(1), payload: payload.clone() };
    StorageOp::Append { log: LogId(log), entries: indexes.map(entry).collect() }
}

/// Returns the offset of the first long run of `fill` bytes.
fn find_run(bytes: &[u8], fill: u8) -> Option<usize> {
    bytes.windows(60).position(|window| window == [fill; 60])
}

fn log_dir() -> PathBuf {
    data_dir().join("log")
}

/// Lists the segments, oldest first.
fn segments(fs: &SimFs) -> Vec<PathBuf> {
    let names = fs.names(&log_dir());
    names.iter().filter(|n| n.ends_with(".seg")).map(|n| log_dir().join(n)).collect()
}

fn parent(path: &Path) -> &Path {
    path.parent().expect("the path is not the root")
}
