//! Process-wide measurements of the I/O layer. They affect no decision.

use std::sync::LazyLock;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

/// Duration of each sync of the log store, in seconds.
pub static FSYNC_SECONDS: LazyLock<Histogram> = LazyLock::new(latency_histogram);
/// Time from the end of a batch's execution until Raft has committed it, in seconds.
pub static COMMIT_SECONDS: LazyLock<Histogram> = LazyLock::new(latency_histogram);
/// Age of the oldest event in each read of a change feed, in seconds. The buckets reach to a week.
pub static FEED_LAG_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    Histogram::new([0.01, 0.1, 1.0, 10.0, 60.0, 600.0, 3600.0, 21_600.0, 86_400.0, 604_800.0])
});
/// Elections of a shard owner that this node has seen complete, including planned transfers.
pub static OWNER_ELECTIONS: LazyLock<Counter> = LazyLock::new(Counter::default);
/// Reads that ran on the thread of their client, without passing through the node.
pub static DIRECT_READS: LazyLock<Counter> = LazyLock::new(Counter::default);
/// Engine calls of interactive transactions that ran on the thread that made them, instead of the pool.
pub static DIRECT_CALLS: LazyLock<Counter> = LazyLock::new(Counter::default);
/// Statements of open transactions that were answered without the node's lock.
pub static DIRECT_STEPS: LazyLock<Counter> = LazyLock::new(Counter::default);

/// An empty histogram with buckets from 100 µs to one minute.
#[must_use]
pub fn latency_histogram() -> Histogram {
    Histogram::new([
        0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0, 10.0, 60.0,
    ])
}
