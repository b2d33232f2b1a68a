//! `bench postgres`: Quorate, replicated PostgreSQL and plain SQLite under pgbench's workloads.
//!
//! `docs/performance.md` describes the method and its limits.

pub(crate) mod builds;
pub(crate) mod bulk;
mod chart;
pub(crate) mod feed;
mod hrana;
pub(crate) mod import;
pub(crate) mod library;
mod measurement;
mod pgbench;
pub(crate) mod postgresql;
mod quorate;
mod relay;
mod results;
mod sqlite;
pub(crate) mod train;
mod workload;

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use quorate_tests::{Lab, eventually};

use self::measurement::Measurement;
use self::results::Results;
use self::workload::{Acknowledged, Workload};
use crate::in_lab;
use crate::report::{Samples, ms};

/// How long a system may take to start, or its copies to catch up, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Duration of each measurement, after one second of warm-up
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of connections, each with one operation in flight
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=90))]
    clients: u32,
    /// Time that a distant client waits before each round trip, in microseconds
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    client_delay_us: u64,
    /// Number of measurements per result, each on a newly loaded system; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Workloads to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Variants to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    variants: Vec<Variant>,
    /// Write the results to this file; in an existing file, replace the marked section
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
    /// Write a chart of the throughput to this file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// The load of one measurement.
#[derive(Clone, Copy)]
struct Load {
    /// The time at the start that is not measured. pgbench needs whole seconds.
    warm_up: Duration,
    duration: Duration,
    /// The number of connections, each with one operation in flight.
    clients: u32,
    /// How long a distant client waits before each round trip.
    client_delay: Duration,
}

impl Load {
    fn delay_of(self, workload: Workload) -> Option<Duration> {
        workload.is_distant().then_some(self.client_delay)
    }
}

/// A system and the way in which clients reach it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Variant {
    /// PostgreSQL at the primary
    Postgres,
    /// Quorate at the shard's owner
    Owner,
    /// Quorate at the owner, with `BEGIN CONCURRENT`
    Concurrent,
    /// Quorate through another node
    NonOwner,
    /// Quorate through `quorate proxy`
    Proxy,
    /// Quorate at the owner, driven by pgbench
    Pgbench,
    /// PostgreSQL with a round trip of 2 ms between servers
    PostgresDelayed,
    /// Quorate at the owner, with a round trip of 2 ms between servers
    OwnerDelayed,
    /// SQLite in this process, with one connection
    Sqlite,
}

impl Variant {
    fn label(self) -> &'static str {
        match self {
            Self::Postgres => "PostgreSQL",
            Self::Owner => "Quorate, owner",
            Self::Concurrent => "Quorate, concurrent",
            Self::NonOwner => "Quorate, non-owner",
            Self::Proxy => "Quorate, proxy",
            Self::Pgbench => "Quorate, pgbench",
            Self::PostgresDelayed => "PostgreSQL, 2 ms",
            Self::OwnerDelayed => "Quorate, owner, 2 ms",
            Self::Sqlite => "SQLite, in process",
        }
    }

    /// The PostgreSQL variant with the same network.
    fn baseline(self) -> Self {
        match self {
            Self::PostgresDelayed | Self::OwnerDelayed => Self::PostgresDelayed,
            _ => Self::Postgres,
        }
    }

    /// Whether `workload` shows anything new about this variant.
    fn runs(self, workload: Workload) -> bool {
        match self {
            Self::Postgres | Self::Owner => true,
            Self::Concurrent => workload.is_interactive(),
            _ => workload <= Workload::Interactive,
        }
    }

    /// Variants with the same value are measured on the same servers.
    fn deployment(self) -> Self {
        match self {
            Self::Concurrent | Self::NonOwner | Self::Proxy | Self::Pgbench => Self::Owner,
            other => other,
        }
    }

    fn start<'a>(self, lab: &'a Lab) -> Box<dyn Deployment + 'a> {
        let delayed = self.baseline() == Self::PostgresDelayed;
        match self {
            Self::Postgres | Self::PostgresDelayed => {
                Box::new(postgresql::Cluster::start(lab, delayed))
            }
            Self::Sqlite => Box::new(sqlite::Database::create(lab)),
            _ => Box::new(quorate::Cluster::start(lab, quorate::nodes_for_drivers(lab), delayed)),
        }
    }
}

/// A running system with the tables loaded. Dropping it stops its servers.
trait Deployment {
    /// Runs `workload`, and panics if any operation fails.
    fn measure(&self, variant: Variant, workload: Workload, load: Load) -> Measurement;

    /// Runs a query that returns one row of integers on every copy of the data.
    fn query_copies(&self, sql: &str) -> Result<Vec<Vec<i64>>, String>;

    /// Waits until `sql` returns `expected` on every copy.
    fn await_row(&self, sql: &str, expected: &[i64]) {
        eventually(&format!("every copy returns {expected:?} for {sql}"), TIMEOUT, || {
            let rows = self.query_copies(sql)?;
            if rows.iter().all(|row| row == expected) { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    }
}

pub(crate) fn run(options: &Options) {
    let (variants, workloads) = (selected(&options.variants), selected(&options.workloads));
    let [warm_up, duration] = [1, options.seconds].map(Duration::from_secs);
    let load = Load {
        warm_up,
        duration,
        clients: options.clients,
        client_delay: Duration::from_micros(options.client_delay_us),
    };
    let mut results = Results::new(describe(options, &variants));
    for round in 1..=options.rounds {
        eprintln!("round {round} of {}", options.rounds);
        for variants in variants.chunk_by(|a, b| a.deployment() == b.deployment()) {
            in_lab(|lab| {
                let deployment = variants[0].start(lab);
                measure_all(&*deployment, variants, &workloads, load, &mut results);
            });
        }
    }
    print!("{}", results.markdown());
    if let Some(path) = &options.svg {
        fs::write(path, chart::render(&results)).expect("write the chart");
    }
    if let Some(path) = &options.markdown {
        results.update_document(path);
    }
}

/// Returns the `chosen` values in their declared order, or all values if none was chosen.
pub(crate) fn selected<T: ValueEnum + PartialEq>(chosen: &[T]) -> Vec<T> {
    let all = T::value_variants().iter();
    all.filter(|value| chosen.is_empty() || chosen.contains(value)).cloned().collect()
}

/// Measures each combination once, and verifies the data on every copy.
fn measure_all(
    deployment: &dyn Deployment,
    variants: &[Variant],
    workloads: &[Workload],
    load: Load,
    results: &mut Results,
) {
    let mut acknowledged = Acknowledged::default();
    // Flush the loaded data, so that its writeback does not slow down the first measurement.
    rustix::fs::sync();
    for &variant in variants {
        for &workload in workloads.iter().filter(|workload| variant.runs(**workload)) {
            let measurement = deployment.measure(variant, workload, load);
            eprintln!(
                "  {:<21} {:<30} {:>7.0}/s, background load {:.2} cores",
                variant.label(),
                workload.label(),
                measurement.rate,
                measurement.background_cores
            );
            acknowledged.add(workload, measurement.acknowledged);
            // This also keeps a lagging copy from catching up during the next measurement.
            deployment.await_row(workload::COUNT_ROWS, &acknowledged.row_counts());
            results.add(workload, variant, measurement);
        }
    }
    deployment.await_row(workload::CHECK_BALANCES, &workload::BALANCED);
}

/// Measures how many microseconds it takes to append 4 KiB to a file and sync it.
fn fdatasync_us() -> Samples {
    let mut file = tempfile::tempfile().expect("create a file");
    let append = |_| {
        let start = Instant::now();
        file.write_all(&[0x51; 4096]).and_then(|()| file.sync_data()).expect("append");
        ms(start.elapsed()) * 1e3
    };
    (0..500).map(append).collect()
}

/// Describes the conditions of the run, one sentence per item.
fn describe(options: &Options, variants: &[Variant]) -> Vec<String> {
    let Options { rounds, seconds, clients, client_delay_us, .. } = options;
    let cores = std::thread::available_parallelism().expect("the number of cores");
    let version = std::process::Command::new(quorate_tests::quorate()).arg("--version").output();
    let version = version.expect("Quorate's version").stdout;
    let mut versions =
        Vec::from_iter(String::from_utf8_lossy(&version).lines().take(1).map(str::to_owned));
    if variants.iter().any(|variant| *variant == variant.baseline()) {
        versions.push(format!("PostgreSQL {}", postgresql::version()));
    }
    versions.push(format!("SQLite {}", rusqlite::version()));
    let fdatasync_us = fdatasync_us().median();
    let mut conditions = vec![
        format!("Versions: {}.", versions.join(", ")),
        format!("Load: {clients} clients, median of {rounds} × {seconds} s."),
        format!("A distant client waits {client_delay_us} µs before each round trip."),
        format!(
            "Machine: {cores} cores; a 4 KiB append and `fdatasync` take {fdatasync_us:.0} µs."
        ),
    ];
    if variants.iter().any(|variant| variant.baseline() == Variant::PostgresDelayed) {
        let ms = relay::round_trip_ms();
        conditions.push(format!("Measured round trip through the idle relay: {ms:.2} ms."));
    }
    conditions
}
