//! Benchmarks the donor and receiver sides of a snapshot transfer, without the network.
//!
//! Run with `cargo run --release -p quorate-io --example copy_bench DIR [MEGABYTES]`.

use std::path::PathBuf;
use std::time::Instant;

use quorate_core::engine::{Engine as _, SqlLimits};
use quorate_core::sql::{Position, Statement, Transaction};
use quorate_core::transfer::{ChunkData, ChunkLayout};
use quorate_core::{Generation, Index, LogId, Term};
use quorate_io::snapshot::{CopyFiles, EvictionPolicy, IncomingFile, SnapshotSource};

const LOG: LogId = LogId(1);

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().expect("usage: copy_bench DIR [MEGABYTES]"));
    let megabytes: u64 = args.next().and_then(|a| a.parse().ok()).unwrap_or(300);
    let donor = CopyFiles::new(&dir.join("donor"));
    let receiver = CopyFiles::new(&dir.join("taker"));
    let mut engine = donor.create(LOG, Generation(1)).expect("create the donor's copy");
    drop(receiver.create(LOG, Generation(1)).expect("create the receiver's copy"));
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
                INSERT INTO t (v) SELECT randomblob(2000) FROM n";
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, v BLOB)";
    let mut at = Position::default();
    let all = std::iter::once(table).chain((0..megabytes / 2).map(|_| rows));
    for (index, sql) in (1..).zip(all) {
        let batch = [Transaction::new(vec![Statement::new(sql)])];
        engine.execute(&batch, &SqlLimits::default()).expect("execute the batch");
        at = Position { index: Index(index), term: Term(1) };
        engine.commit(at, &[]).expect("commit the batch");
    }
    engine.sync().expect("sync the database");
    for _ in 0..3 {
        let started = Instant::now();
        let source =
            SnapshotSource::pin(&donor, LOG, Generation(1), 1, EvictionPolicy::Evict, || true)
                .expect("take a snapshot");
        let snapshot = started.elapsed();
        let layout = ChunkLayout { bytes: source.bytes(), chunk: 256 * 1024 };
        let started = Instant::now();
        let mut chunks = Vec::new();
        for chunk in 0..layout.chunks() {
            let (from, len) = layout.chunk_range(chunk);
            let (hash, data) = source.read(from, len, None, false).expect("read a chunk");
            chunks.push((from, len, hash, data));
        }
        let read = started.elapsed();
        let started = Instant::now();
        let (mut incoming, _) =
            IncomingFile::begin(&receiver, LOG, layout).expect("begin receiving");
        for (from, len, hash, data) in &chunks {
            assert!(!matches!(data, ChunkData::Unchanged));
            incoming.write(*from, *len, *hash, data).expect("write a chunk");
        }
        let written = started.elapsed();
        let started = Instant::now();
        incoming.finish(layout.bytes, at, Generation(2)).expect("finish receiving");
        let finished = started.elapsed();
        println!(
            "{} MB: snapshot {snapshot:.1?}, read and hash {read:.0?}, hash and write \
             {written:.0?}, sync and install {finished:.0?}",
            layout.bytes / 1_000_000
        );
    }
}
