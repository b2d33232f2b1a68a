//! `bench compare`: Quorate, etcd and MariaDB Galera under the same load on the same machine.
//!
//! Ratios are more portable than absolute numbers, because the cost of `fdatasync` varies tenfold
//! between machines. Each system is driven by a different client library, so the client's CPU time
//! is reported next to that of the servers.

use std::io::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::measure;

use crate::clusters::{Cluster, System};
use crate::report::{Samples, ms};
use crate::writers::{Outcome, Stats, Writer};
use crate::{Load, block_on, in_lab, report, writers};

const WARM_UP: Duration = Duration::from_millis(500);
/// A measurement is repeated if the leader changes or the machine is busy with other work.
const ATTEMPTS_MAX: usize = 2;
/// The background load, in cores, above which the machine counts as busy. Kernel threads use up to
/// 0.15 cores on behalf of the measured system.
pub(crate) const BACKGROUND_MAX: f64 = 0.3;
/// How long a write may take during failover before the client tries another server.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    load: Load,
    /// Number of clusters to measure per system
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

/// All measurements of one system.
struct Results {
    system: System,
    /// The number of writers and the statistics of each run.
    runs: Vec<(usize, Stats)>,
    failovers: Vec<Failover>,
}

struct Failover {
    /// Time from the kill to the next successful write; infinite if there was none.
    ms: f64,
    failed_attempts: usize,
    /// Acknowledged rows that the surviving server does not have.
    lost_rows: u64,
}

pub(crate) fn run(Options { load, rounds }: &Options) {
    for threads in [1, 3] {
        let us = fdatasync_us(threads);
        let (p50, p99) = (us.median(), us.percentile(99));
        println!("4 KiB append + fdatasync, {threads} at once: p50 {p50:.0} µs, p99 {p99:.0} µs");
    }
    let mut all = Vec::new();
    for system in [System::Quorate, System::Etcd, System::Galera] {
        match system.describe() {
            Ok(description) => {
                println!("{system:?}: {description}");
                all.push(Results { system, runs: Vec::new(), failovers: Vec::new() });
            }
            Err(reason) => println!("{system:?}: skipped: {reason}"),
        }
    }
    for round in 1..=*rounds {
        for results in &mut all {
            eprintln!("round {round} of {rounds}: {:?}", results.system);
            in_lab(|lab| {
                let first_id = writers::next_id();
                let cluster = results.system.start(lab);
                Round { cluster, first_id, acknowledged: 0 }.run(load, results);
            });
        }
    }
    print_writes(&all, load);
    print_ratios(&all, load);
    print_failovers(&all);
}

/// Times durable appends on `threads` threads, each with its own file.
pub(crate) fn fdatasync_us(threads: usize) -> Samples {
    let append = || {
        let mut file = tempfile::tempfile().expect("create a file");
        Vec::from_iter((0..500).map(|_| {
            let start = Instant::now();
            file.write_all(&[0x51; 4096]).and_then(|()| file.sync_data()).expect("append");
            ms(start.elapsed()) * 1e3
        }))
    };
    let threads = Vec::from_iter((0..threads).map(|_| thread::spawn(append)));
    threads.into_iter().flat_map(|thread| thread.join().expect("append")).collect()
}

/// A running cluster and the writes sent to it.
struct Round<'a> {
    cluster: Box<dyn Cluster + 'a>,
    first_id: u64,
    acknowledged: u64,
}

impl Round<'_> {
    fn run(mut self, load: &Load, results: &mut Results) {
        // Flush the files written during startup, so that they do not slow down the first run.
        rustix::fs::sync();
        self.load(self.cluster.leader(), 16, WARM_UP);
        for &count in &load.writers {
            results.runs.extend(self.measure(count, load.duration).map(|stats| (count, stats)));
        }
        results.failovers.push(self.failover());
    }

    fn load(&mut self, server: usize, count: usize, duration: Duration) -> Stats {
        let writers = (0..count).map(|_| self.cluster.writer(server).expect("connect")).collect();
        let stats = writers::run_for(writers, duration, &self.cluster.pids());
        self.acknowledged += stats.committed;
        stats
    }

    /// Returns the attempt with the least background load among those with a stable leader.
    fn measure(&mut self, count: usize, duration: Duration) -> Option<Stats> {
        let mut attempts = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let leader = self.cluster.leader();
            let stats = self.load(leader, count, duration);
            if self.cluster.leader() != leader {
                eprintln!("{count:>4} writers: the leader changed");
                continue;
            }
            let (rate, background) = (stats.rate(), stats.background_cores);
            eprintln!("{count:>4} writers: {rate:>7.0}/s, background load {background:.2} cores");
            attempts.push(stats);
            if background < BACKGROUND_MAX {
                break;
            }
        }
        attempts.into_iter().min_by(|a, b| a.background_cores.total_cmp(&b.background_cores))
    }

    /// Writes one row and returns whether it was acknowledged within `timeout`.
    fn write(&mut self, writer: &mut Writer, timeout: Duration) -> bool {
        let outcome = block_on(async { tokio::time::timeout(timeout, writer.write()).await });
        let committed = matches!(outcome, Ok(Ok(Outcome::Committed(_))));
        self.acknowledged += u64::from(committed);
        committed
    }

    /// Kills the leader, then tries the other servers in turn until a write succeeds.
    fn failover(&mut self) -> Failover {
        let leader = self.cluster.leader();
        let mut writer = self.cluster.writer(leader).expect("connect");
        for _ in 0..100 {
            assert!(self.write(&mut writer, FAILOVER_TIMEOUT), "write to the leader failed");
        }
        let start = Instant::now();
        self.cluster.kill(leader);
        let mut failed_attempts = 0;
        while start.elapsed() < FAILOVER_TIMEOUT {
            let server = (leader + 1 + failed_attempts % 2) % 3;
            let writer = self.cluster.writer(server);
            if writer.is_ok_and(|mut writer| self.write(&mut writer, WRITE_TIMEOUT)) {
                let ms = ms(start.elapsed());
                return Failover { ms, failed_attempts, lost_rows: self.lost_rows(server) };
            }
            failed_attempts += 1;
            thread::sleep(Duration::from_millis(5));
        }
        Failover { ms: f64::INFINITY, failed_attempts, lost_rows: 0 }
    }

    /// Waits for `server` to catch up, and returns the number of acknowledged rows it still lacks.
    fn lost_rows(&self, server: usize) -> u64 {
        let mut rows = 0;
        measure(FAILOVER_TIMEOUT, || {
            rows = self.cluster.rows(server).map_err(|error| error.to_string())?;
            if rows >= self.acknowledged { Ok(()) } else { Err(rows.to_string()) }
        });
        assert!(rows < writers::next_id() - self.first_id, "{rows} rows is more than were sent");
        self.acknowledged.saturating_sub(rows)
    }
}

impl Results {
    /// Returns `value` for each run with `writers` writers.
    fn samples(&self, writers: usize, value: fn(&Stats) -> f64) -> Samples {
        self.runs.iter().filter(|run| run.0 == writers).map(|run| value(&run.1)).collect()
    }
}

fn print_writes(all: &[Results], load: &Load) {
    println!("\nMedians of all rounds. CPU time is per write. The last two columns are maxima.");
    println!(
        "system   writers writes/s           range  p50 ms  p99 ms servers µs client µs \
         background cores rejected"
    );
    for results in all {
        for &writers in &load.writers {
            let samples = |value| results.samples(writers, value);
            let rate = samples(Stats::rate);
            println!(
                "{:<8} {writers:>7} {:>8.0} {:>15} {:>7.2} {:>7.2} {:>10.1} {:>9.1} {:>16.2} {:>8}",
                format!("{:?}", results.system),
                rate.median(),
                format!("{:.0}–{:.0}", rate.min(), rate.max()),
                samples(|run| run.latency_ms.median()).median(),
                samples(|run| run.latency_ms.percentile(99)).median(),
                samples(|run| run.per_write(run.servers.cpu_us.iter().sum())).median(),
                samples(|run| run.per_write(run.client_cpu_us)).median(),
                samples(|run| run.background_cores).max(),
                samples(|run| run.rejected as f64).max(),
            );
        }
    }
}

fn print_ratios(all: &[Results], load: &Load) {
    let find = |system| all.iter().find(|results| results.system == system);
    println!("\n{:<24} {:>10} {:>10} {:>7}", "Quorate's speedup over", "rate", "p50", "target");
    for (system, target) in [(System::Etcd, 2), (System::Galera, 3)] {
        let Some((quorate, other)) = find(System::Quorate).zip(find(system)) else { continue };
        for &writers in &load.writers {
            let ratio = |value| {
                quorate.samples(writers, value).median() / other.samples(writers, value).median()
            };
            let (rate, p50) = (ratio(Stats::rate), 1.0 / ratio(|run| run.latency_ms.median()));
            let label = format!("{system:?}, {writers} writers");
            println!("{label:<24} {rate:>10.2} {p50:>10.2} {target:>7}");
        }
    }
}

fn print_failovers(all: &[Results]) {
    println!();
    report::header();
    for Results { system, failovers, .. } in all {
        let values = |value: fn(&Failover) -> f64| failovers.iter().map(value);
        let label = format!("{system:?}: next write after kill -9 of the leader");
        report::row(&label, values(|failover| failover.ms), "ms", "");
        report::row("  failed attempts", values(|f| f.failed_attempts as f64), "", "");
        report::row("  acknowledged rows lost", values(|f| f.lost_rows as f64), "", "0");
    }
}
