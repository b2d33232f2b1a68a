//! The load generator: writers that insert single rows, each with one write in flight.

mod etcd;
mod quorate;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mysql_async::prelude::Queryable as _;
use quorate_io::client::Client;
use quorate_tests::{ResourceUsage, system_busy_us};

pub(crate) use self::etcd::Grpc;
pub(crate) use self::quorate::{Http, admin_token};
use crate::block_on;
use crate::report::{Samples, ms};

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

/// Inserts into the table `t (id, text)` of the database `bench`.
pub(crate) const INSERT: &str = "INSERT INTO t VALUES (?, ?)";
/// The payload of each row.
const TEXT: &str = "some hundred bytes of text, as a row of an application would have them";

/// Returns an unused row id. All ids have ten digits, so all requests have the same length.
pub(crate) fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1_000_000_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A server's response to a write.
#[derive(PartialEq, Debug)]
pub(crate) enum Outcome {
    /// Holds the index of the log entry, if the server reports it.
    Committed(Option<u64>),
    Rejected(String),
}

/// A connection that inserts rows.
pub(crate) enum Writer {
    Http(Http),
    Native(Client),
    Etcd(Grpc),
    Mysql(mysql_async::Conn, mysql_async::Statement),
}

impl Writer {
    /// Inserts one row. Fails if the connection is lost.
    pub(crate) async fn write(&mut self) -> Result<Outcome, Error> {
        let id = next_id();
        match self {
            Self::Http(http) => http.insert(id, TEXT).await,
            Self::Native(client) => {
                let lsn = client.execute(INSERT, (i64::try_from(id)?, TEXT)).await?.lsn;
                Ok(Outcome::Committed(Some(lsn)))
            }
            Self::Etcd(grpc) => grpc.put(&id.to_string(), TEXT).await,
            Self::Mysql(conn, insert) => match conn.exec_drop(&*insert, (id, TEXT)).await {
                Ok(()) => Ok(Outcome::Committed(None)),
                Err(mysql_async::Error::Server(error)) => Ok(Outcome::Rejected(error.message)),
                Err(error) => Err(error.into()),
            },
        }
    }
}

/// The result of one run of the load generator.
pub(crate) struct Stats {
    pub(crate) committed: u64,
    pub(crate) rejected: u64,
    /// The latency of each committed write.
    pub(crate) latency_ms: Samples,
    /// The number of distinct log entries, if the server reports them.
    pub(crate) entries: usize,
    /// Resource usage of each server process.
    pub(crate) servers: ResourceUsage,
    /// CPU time of this process.
    pub(crate) client_cpu_us: u64,
    /// CPU usage of everything else on the machine, including kernel threads.
    pub(crate) background_cores: f64,
    elapsed: Duration,
}

impl Stats {
    /// Committed writes per second.
    pub(crate) fn rate(&self) -> f64 {
        self.committed as f64 / self.elapsed.as_secs_f64()
    }

    pub(crate) fn per_write(&self, total: u64) -> f64 {
        total as f64 / self.committed as f64
    }
}

/// Like [`run`], for a fixed `duration`.
pub(crate) fn run_for(writers: Vec<Writer>, duration: Duration, pids: &[u32]) -> Stats {
    let start = Instant::now();
    run(writers, || start.elapsed() >= duration, pids)
}

/// Runs all writers concurrently on this thread until `done`, and measures the servers in `pids`.
///
/// # Panics
/// If a connection is lost or every write is rejected.
pub(crate) fn run(writers: Vec<Writer>, done: impl Fn() -> bool, pids: &[u32]) -> Stats {
    let write = async |mut writer: Writer| {
        let mut outcomes = Vec::new();
        while !done() {
            let sent = Instant::now();
            outcomes.push((writer.write().await.expect("write"), sent.elapsed()));
        }
        outcomes
    };
    let usage =
        || (ResourceUsage::now(pids), ResourceUsage::now(&[std::process::id()]), system_busy_us());
    let (before, start) = (usage(), Instant::now());
    let outcomes = block_on(join_all(writers.into_iter().map(write)));
    let (elapsed, after) = (start.elapsed(), usage());

    let (mut latencies, mut entries, mut rejections) = (Vec::new(), BTreeSet::new(), Vec::new());
    for (outcome, latency) in outcomes.into_iter().flatten() {
        match outcome {
            Outcome::Committed(entry) => {
                latencies.push(ms(latency));
                entries.extend(entry);
            }
            Outcome::Rejected(reason) => rejections.push(reason),
        }
    }
    assert!(!latencies.is_empty(), "no write succeeded: {:?}", rejections.last());
    let (servers, client_cpu_us) = (after.0.since(&before.0), after.1.since(&before.1).cpu_us[0]);
    let measured_us = servers.cpu_us.iter().sum::<u64>() + client_cpu_us;
    let background_us = (after.2 - before.2).saturating_sub(measured_us);
    Stats {
        committed: latencies.len() as u64,
        rejected: rejections.len() as u64,
        latency_ms: latencies.into_iter().collect(),
        entries: entries.len(),
        servers,
        client_cpu_us,
        background_cores: background_us as f64 / 1e6 / elapsed.as_secs_f64(),
        elapsed,
    }
}

/// Opens a TCP connection with Nagle's algorithm disabled.
pub(crate) async fn connect(address: &str) -> std::io::Result<tokio::net::TcpStream> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
