//! Benchmarks executing, applying and reading on a single copy.
//!
//! ```text
//! cargo run --release -p quorate-io --example engine_bench [DIR] [SECONDS]
//! ```
//!
//! A scratch directory is created in `DIR` (default: the current directory) and removed afterwards.
//! Each write is a transaction with one single-row INSERT into a table with an integer key and a
//! 100-byte text column. Each batch is executed and then committed.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_core::engine::{Effect, Engine, Reader, SqlLimits};
use quorate_core::sql::{Position, Statement, Transaction, Value};
use quorate_core::{Index, Term};
use quorate_io::sqlite::SqliteEngine;

type BenchResult<T> = Result<T, Box<dyn Error>>;

fn main() -> BenchResult<()> {
    let mut args = std::env::args().skip(1);
    let scratch = tempfile::tempdir_in(args.next().as_deref().unwrap_or("."))?;
    let seconds = args.next().map_or(Ok(2.0), |text| text.parse())?;
    let (scratch, time) = (scratch.path(), Duration::from_secs_f64(seconds));
    for batch in [1, 16, 64] {
        let (owner, log, writes, took) = write(&scratch.join(format!("w{batch}.db")), batch, time)?;
        report(&format!("execute and commit, batches of {batch}"), writes, took);
        let bytes: usize = log.iter().map(|entry| entry.effects.len()).sum();
        println!("{:>48} {} bytes of effects per write", "", bytes / writes.max(1));
        for per_commit in [1, 64] {
            let name = scratch.join(format!("a{batch}-{per_commit}.db"));
            let (entries, took) = apply(&name, &log, per_commit)?;
            report(&format!("  apply entries, {per_commit} per commit"), entries, took);
        }
        if batch == 64 {
            let (reads, took) = read(&owner, writes, time)?;
            report("read one row by key", reads, took);
        }
    }
    bench_updates(&scratch.join("u.db"), time)
}

/// Measures wall-clock and CPU time. On a busy machine only CPU time reflects the cost of the work.
struct Stopwatch {
    start: Instant,
    cpu: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Self { start: Instant::now(), cpu: cpu() }
    }

    fn stop(&self) -> [Duration; 2] {
        [self.start.elapsed(), cpu().saturating_sub(self.cpu)]
    }
}

/// CPU time used by this thread so far, or zero if the OS does not report it.
fn cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split_whitespace().next().and_then(|first| first.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

fn report(label: &str, count: usize, [took, cpu]: [Duration; 2]) {
    println!(
        "{label:<44} {:>9.0} ops/s, {:>7.2} µs/op, {:>6.2} µs CPU/op",
        count as f64 / took.as_secs_f64(),
        took.as_secs_f64() * 1e6 / count as f64,
        cpu.as_secs_f64() * 1e6 / count as f64
    );
}

fn single_statement(sql: &str, args: Vec<Value>) -> Transaction {
    Transaction::new(vec![Statement::with(sql, args)])
}

fn create(path: &Path) -> BenchResult<(SqliteEngine, Vec<Effect>)> {
    let (mut engine, mut log) = (SqliteEngine::create(path)?, Vec::new());
    let create = single_statement("CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)", Vec::new());
    commit(&mut engine, &mut log, &[create])?;
    Ok((engine, log))
}

/// Executes and commits a batch, and appends its effects to `log`.
fn commit(
    engine: &mut SqliteEngine,
    log: &mut Vec<Effect>,
    batch: &[Transaction],
) -> BenchResult<()> {
    let effects = engine.execute(batch, &SqlLimits::default())?.effects;
    let at = Position { index: Index(log.len() as u64 + 1), term: Term(1) };
    engine.commit(at, &[])?;
    log.push(Effect { at, effects });
    Ok(())
}

fn insert() -> Transaction {
    single_statement("INSERT INTO t(v) VALUES(?)", vec![Value::Text("x".repeat(100))])
}

fn write(
    path: &Path,
    batch: usize,
    time: Duration,
) -> BenchResult<(SqliteEngine, Vec<Effect>, usize, [Duration; 2])> {
    let (mut engine, mut log) = create(path)?;
    let transactions = vec![insert(); batch];
    let mut writes = 0;
    let watch = Stopwatch::start();
    while watch.start.elapsed() < time {
        commit(&mut engine, &mut log, &transactions)?;
        writes += batch;
        if log.len() % 256 == 0 {
            engine.sync()?;
        }
    }
    Ok((engine, log, writes, watch.stop()))
}

fn apply(path: &Path, log: &[Effect], per_commit: usize) -> BenchResult<(usize, [Duration; 2])> {
    let mut engine = SqliteEngine::create(path)?;
    let watch = Stopwatch::start();
    for (nth, entries) in log.chunks(per_commit).enumerate() {
        engine.apply(entries, &[])?;
        if nth % 256 == 255 {
            engine.sync()?;
        }
    }
    Ok((log.len(), watch.stop()))
}

fn read(engine: &SqliteEngine, rows: usize, time: Duration) -> BenchResult<(usize, [Duration; 2])> {
    let mut reader = engine.reader()?;
    let limits = SqlLimits::default();
    let mut reads = 0_usize;
    let watch = Stopwatch::start();
    while watch.start.elapsed() < time {
        let id = (reads.wrapping_mul(7_919) % rows.max(1)) as i64 + 1;
        let select = single_statement("SELECT v FROM t WHERE id = ?", vec![Value::Integer(id)]);
        let (_, outcome) = reader.query(&select, &limits)?;
        assert_eq!(outcome.result?[0].rows.len(), 1);
        reads += 1;
    }
    Ok((reads, watch.stop()))
}

/// Benchmarks executing and applying updates by key. Applying an update verifies the old row first.
fn bench_updates(path: &Path, time: Duration) -> BenchResult<()> {
    let (mut engine, mut log) = create(path)?;
    commit(&mut engine, &mut log, &vec![insert(); 10_000])?;
    let mut writes = 0;
    let watch = Stopwatch::start();
    while watch.start.elapsed() < time {
        let batch: Vec<Transaction> = (0..64)
            .map(|nth| {
                let id = ((writes + nth) * 7_919 % 10_000) as i64 + 1;
                let value = Value::Text(format!("{:0100}", writes));
                single_statement("UPDATE t SET v = ? WHERE id = ?", vec![value, Value::Integer(id)])
            })
            .collect();
        commit(&mut engine, &mut log, &batch)?;
        writes += batch.len();
        if log.len() % 64 == 0 {
            engine.sync()?;
        }
    }
    report("update by key, batches of 64", writes, watch.stop());
    let (_, took) = apply(&path.with_extension("applied.db"), &log, 64)?;
    report("  apply entries, 64 per commit", writes, took);
    Ok(())
}
