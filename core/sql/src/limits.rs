//! Limits and times that both servers and clients rely on.

use std::time::Duration;

/// Maximum encoded size of a request or a response, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 500_000_000;
/// The largest request in the smallest class of a node's memory budget, in bytes.
/// A `COMMIT` or `ROLLBACK` always fits.
pub const TINY_BYTES_MAX: usize = 4 * 1024;
/// A request does not time out for this long after it has made progress.
pub const PROGRESS_GRACE: Duration = Duration::from_secs(10);
/// The default time limit of a statement, in milliseconds.
pub const STATEMENT_TIME_MS: u64 = 10_000;
/// How long a shard keeps an unused session by default.
pub const SESSION_TIME_TO_LIVE: Duration = Duration::from_secs(600);
