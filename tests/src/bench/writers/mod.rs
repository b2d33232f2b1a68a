//! The load generator: writers that insert single rows, each with one write in flight.

mod http;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_client::Client;

pub(crate) use self::http::{Http, admin_token};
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
    Committed,
    Rejected(String),
}

/// A connection that inserts rows.
pub(crate) enum Writer {
    Http(Http),
    Native(Client),
}

impl Writer {
    /// Inserts one row. Fails if the connection is lost.
    pub(crate) async fn write(&mut self) -> Result<Outcome, Error> {
        let id = next_id();
        match self {
            Self::Http(http) => http.insert(id, TEXT).await,
            Self::Native(client) => {
                client.execute(INSERT, (i64::try_from(id)?, TEXT)).await?;
                Ok(Outcome::Committed)
            }
        }
    }
}

/// The result of one run of the load generator.
pub(crate) struct Stats {
    pub(crate) rejected: u64,
    /// The latency of each committed write.
    pub(crate) latency_ms: Samples,
    elapsed: Duration,
}

impl Stats {
    /// Committed writes per second.
    pub(crate) fn rate(&self) -> f64 {
        self.latency_ms.count() / self.elapsed.as_secs_f64()
    }
}

/// Like [`run`], for a fixed `duration`.
pub(crate) fn run_for(writers: Vec<Writer>, duration: Duration) -> Stats {
    let start = Instant::now();
    run(writers, || start.elapsed() >= duration)
}

/// Runs all writers concurrently on this thread until `done`.
///
/// # Panics
/// If a connection is lost or every write is rejected.
pub(crate) fn run(writers: Vec<Writer>, done: impl Fn() -> bool) -> Stats {
    let write = async |mut writer: Writer| {
        let mut outcomes = Vec::new();
        while !done() {
            let sent = Instant::now();
            outcomes.push((writer.write().await.expect("write"), sent.elapsed()));
        }
        outcomes
    };
    let start = Instant::now();
    let outcomes = block_on(join_all(writers.into_iter().map(write)));
    let elapsed = start.elapsed();

    let (mut latencies, mut rejections) = (Vec::new(), Vec::new());
    for (outcome, latency) in outcomes.into_iter().flatten() {
        match outcome {
            Outcome::Committed => latencies.push(ms(latency)),
            Outcome::Rejected(reason) => rejections.push(reason),
        }
    }
    assert!(!latencies.is_empty(), "no write succeeded: {:?}", rejections.last());
    Stats {
        rejected: rejections.len() as u64,
        latency_ms: latencies.into_iter().collect(),
        elapsed,
    }
}

/// Opens a TCP connection with Nagle's algorithm disabled.
pub(crate) async fn connect(address: &str) -> std::io::Result<tokio::net::TcpStream> {
    let stream = tokio::net::TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
