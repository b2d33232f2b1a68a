//! Benchmarks the latency of a durable batch in the log store against raw writes with fdatasync.
//!
//! ```text
//! cargo run --release -p quorate-io --example store_bench [DIR] [SECONDS]
//! ```
//!
//! `DIR` (default: the current directory) must be on the file system to measure. A scratch
//! directory is created in it and removed afterwards. Each batch is one entry that fills a 4 KiB
//! block.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::raft::{Entry, Index, Payload, Snapshot};
use quorate_core::{LogId, PersistId, StorageOp, Term};
use quorate_io::log_store::{Options, open};

type BenchResult<T> = Result<T, Box<dyn Error>>;

/// Payload size at which an entry's frame occupies exactly one block.
const DATA_BYTES: usize = 3_900;
const BLOCK: usize = 4096;

fn main() -> BenchResult<()> {
    let mut args = std::env::args().skip(1);
    let scratch = tempfile::tempdir_in(args.next().as_deref().unwrap_or("."))?;
    let seconds = args.next().map_or(Ok(3.0), |text| text.parse())?;
    let (scratch, time) = (scratch.path(), Duration::from_secs_f64(seconds));
    println!("{:<44} {:>9} {:>9} {:>9} {:>11}", "", "p50 us", "p99 us", "max us", "batches/s");
    raw_writes(scratch, "raw write+fdatasync, growing file", 0, time)?;
    raw_writes(scratch, "raw write+fdatasync, pre-zeroed file", 64 << 20, time)?;
    for outstanding in [1, 16, 64] {
        store(scratch, outstanding, DATA_BYTES, time)?;
    }
    for outstanding in [64, 1024] {
        store(scratch, outstanding, 100, time)?;
    }
    raw_writes(scratch, "raw again, pre-zeroed file", 64 << 20, time)
}

/// Baseline: writes blocks sequentially and syncs after each one.
fn raw_writes(scratch: &Path, label: &str, zeroed_bytes: usize, time: Duration) -> BenchResult<()> {
    let path = scratch.join("bare");
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
    file.write_all_at(&vec![0; zeroed_bytes], 0)?;
    file.sync_all()?;
    let block = [7; BLOCK];
    let mut latencies = Vec::new();
    let start = Instant::now();
    let mut offset = 0;
    while start.elapsed() < time {
        let begun = Instant::now();
        file.write_all_at(&block, offset)?;
        file.sync_data()?;
        latencies.push(begun.elapsed());
        offset += BLOCK as u64;
        if zeroed_bytes > 0 && offset >= zeroed_bytes as u64 {
            offset = 0;
        }
    }
    report(label, &mut latencies, start.elapsed());
    std::fs::remove_file(path)?;
    Ok(())
}

/// Keeps `outstanding` batches in flight by submitting a new one on each completion.
fn store(scratch: &Path, outstanding: usize, bytes: usize, time: Duration) -> BenchResult<()> {
    let dir = scratch.join("store");
    let (send, done) = channel();
    let (store, _) = open(&dir, Options::default(), move |completion| drop(send.send(completion)))?;
    let data = Bytes::from(vec![7; bytes]);
    let (mut in_flight, mut latencies, mut next) = (BTreeMap::new(), Vec::new(), 1);
    let start = Instant::now();
    loop {
        while in_flight.len() < outstanding && start.elapsed() < time {
            in_flight.insert(next, Instant::now());
            store.submit(PersistId(next), &batch(next, &data))?;
            next += 1;
        }
        if in_flight.is_empty() {
            break;
        }
        let completion = done.recv()?;
        completion.result?;
        latencies.extend(in_flight.remove(&completion.id.0).map(|at| at.elapsed()));
    }
    let label = format!("store, {outstanding} outstanding, {bytes} B of data");
    report(&label, &mut latencies, start.elapsed());
    drop(store);
    Ok(std::fs::remove_dir_all(dir)?)
}

/// Builds a batch with one entry. Every thousandth batch also compacts the log.
fn batch(index: u64, data: &Bytes) -> Vec<StorageOp> {
    let log = LogId(1);
    let entry = Entry { index: Index(index), term: Term(1), payload: Payload::Data(data.clone()) };
    let mut ops = vec![StorageOp::Append { log, entries: vec![entry] }];
    if index.is_multiple_of(1000) {
        let snapshot = Snapshot { index: Index(index - 500), term: Term(1), ..Default::default() };
        ops.push(StorageOp::Snapshot { log, snapshot, reset: false });
    }
    ops
}

fn report(label: &str, latencies: &mut [Duration], elapsed: Duration) {
    latencies.sort_unstable();
    let quantile = |per_mille: usize| {
        let found = latencies
            .get((latencies.len() * per_mille / 1000).min(latencies.len().saturating_sub(1)));
        found.map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e6)
    };
    let rate = latencies.len() as f64 / elapsed.as_secs_f64();
    println!(
        "{label:<44} {:>9.1} {:>9.1} {:>9.1} {rate:>11.0}",
        quantile(500),
        quantile(990),
        quantile(1000)
    );
}
