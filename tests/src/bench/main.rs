//! Benchmarks of real Quorate processes in private network namespaces.

mod backup;
mod clients;
mod cluster;
mod copies;
mod faults;
mod idle;
mod large;
mod lifecycle;
mod overload;
mod owners;
mod postgres;
mod report;
mod restore;
mod scale;
mod soak;
mod store;
mod tenants;
mod vectors;
mod wide;
mod writers;

use std::time::Duration;

use clap::{Args, Parser};
use quorate_tests::Lab;
use tokio::runtime::{Builder, Runtime};

/// Benchmark real Quorate processes
///
/// Requires root and iproute2, because every cluster runs in its own network namespace. Data is
/// stored in the system's temporary directory. Targets are printed, not enforced. Build with
/// --release, or set QUORATE_BIN to the server binary to measure.
#[derive(Parser)]
#[command(name = "bench")]
enum Command {
    /// Cluster formation, join and election times, and the cost of an idle node
    Lifecycle(lifecycle::Options),
    /// Creation time, idle cost and failover of many databases
    Idle(idle::Options),
    /// The cost of many servers, of distant sites and of idle backups, and memory after load
    Scale(scale::Options),
    /// A large transaction, result and dump load compared with the `sqlite3` shell
    Large(large::Options),
    /// Reads, inserts and TPC-B compared with replicated PostgreSQL and plain SQLite
    ///
    /// Needs the Debian package postgresql. See docs/performance.md for the method.
    Postgres(postgres::Options),
    /// Each feature through each interface at two sizes, compared with PostgreSQL and plain SQLite
    ///
    /// Needs the Debian packages postgresql and sqlite3. See docs/performance.md for the method.
    Wide(wide::Options),
    /// Python's reads, transactions and a Django page through the client library, compared with PostgreSQL
    ///
    /// Needs the Debian package postgresql.
    Library(postgres::library::Options),
    /// `quorate import` and `export` of CSV compared with PostgreSQL's COPY
    ///
    /// Needs the Debian packages postgresql and time.
    Import(postgres::import::Options),
    /// Bulk loads by JDBC and COPY, with the same clients for Quorate and PostgreSQL
    ///
    /// Needs the Debian packages postgresql, default-jdk-headless and libpostgresql-jdbc-java.
    Bulk(postgres::bulk::Options),
    /// The same workloads on this build and on others, in short alternating turns
    Builds(postgres::builds::Options),
    /// The training workload for profile-guided optimization, which takes about a minute
    Train,
    /// Throughput with thousands of connections, memory under large writes, and new clients
    ///
    /// Needs the Debian package wrk.
    Overload(overload::Options),
    /// Layout propagation to many clients, and write stalls during client failover
    Clients(clients::Options),
    /// Errors, pauses and latency while one server is slow, hangs or loses large packets
    ///
    /// Needs a C compiler and the Debian package bindfs.
    Faults(faults::Options),
    /// Changes of owner while servers are short of CPU, or one keeps crashing or pausing
    Owners(owners::Options),
    /// Full sync, delta sync, reads and owner failover with a large database
    Copies(copies::Options),
    /// Write throughput with and without continuous backup, and the backup's lag
    Backup(backup::Options),
    /// Rebuilding a cluster with one command, compared with a loop over `restore` on another build
    ///
    /// Needs the Debian package age, and SeaweedFS from tests/install-cloud-tools.sh.
    Restore(restore::Options),
    /// The monthly price of a backup to S3, its time on a slow link, and the time to search it
    ///
    /// Needs SeaweedFS from tests/install-cloud-tools.sh.
    Store(store::Options),
    /// One tenant's rate while another runs long and large queries and idles in transactions
    Tenants(tenants::Options),
    /// The cost and latency of the change feed, and catching up compared with `pg_recvlogical`
    ///
    /// Needs the Debian package postgresql.
    Feed(postgres::feed::Options),
    /// Lost writes and leaks in two hours of writes and random kills, with a backup and a feed
    Soak(soak::Options),
    /// Vector search compared with the exact scan of sqlite-vec
    ///
    /// Needs the Debian package python3-venv.
    Vectors(vectors::Options),
}

/// The write load of a measurement.
#[derive(Args)]
struct Load {
    /// Duration of each measurement
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "3", value_parser = seconds)]
    duration: Duration,
    /// Numbers of concurrent writers, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "1,16,64")]
    writers: Vec<usize>,
}

fn seconds(text: &str) -> Result<Duration, writers::Error> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

fn main() {
    let command = Command::parse();
    // Build the server first: cargo has no network access inside a namespace.
    quorate_tests::quorate();
    match command {
        Command::Lifecycle(options) => lifecycle::run(&options),
        Command::Idle(options) => in_lab(|lab| idle::run(lab, &options)),
        Command::Scale(options) => scale::run(&options),
        Command::Large(options) => in_lab(|lab| large::run(lab, &options)),
        Command::Postgres(options) => postgres::run(&options),
        Command::Wide(options) => wide::run(&options),
        Command::Library(options) => postgres::library::run(&options),
        Command::Import(options) => in_lab(|lab| postgres::import::run(lab, &options)),
        Command::Bulk(options) => in_lab(|lab| postgres::bulk::run(lab, &options)),
        Command::Builds(options) => postgres::builds::run(&options),
        Command::Train => in_lab(postgres::train::run),
        Command::Feed(options) => postgres::feed::run(&options),
        Command::Overload(options) => in_lab(|lab| overload::run(lab, &options)),
        Command::Clients(options) => in_lab(|lab| clients::run(lab, &options)),
        Command::Faults(options) => faults::run(&options),
        Command::Owners(options) => owners::run(&options),
        Command::Copies(options) => in_lab(|lab| copies::run(lab, &options)),
        Command::Backup(options) => in_lab(|lab| backup::run(lab, &options)),
        Command::Restore(options) => restore::run(&options),
        Command::Store(options) => store::run(&options),
        Command::Soak(options) => {
            let lab = Lab::loopback().without_time_limit();
            lab.inside(1, || soak::run(&lab, &options));
        }
        Command::Vectors(options) => vectors::run(&options),
        Command::Tenants(options) => in_lab(|lab| tenants::run(lab, &options)),
    }
}

/// Runs `work` on a thread inside a new loopback-only network namespace.
fn in_lab(work: impl FnOnce(&Lab) + Send) {
    let lab = Lab::loopback();
    lab.inside(1, || work(&lab));
}

/// Runs `future` on this thread's runtime, which also drives the connections opened earlier.
///
/// Clients share the machine with the servers, so they are limited to a single thread.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: Runtime =
            Builder::new_current_thread().enable_all().build().expect("create a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
}
