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

/// The [run-time limits](https://www.sqlite.org/c3ref/c_limit_attached.html) of the connection that runs a
/// client's writes, by SQLite's numbers.
pub const SQLITE_LIMITS: [i32; 12] =
    [1_000_000_000, 1_000_000_000, 2000, 1000, 500, 250_000_000, 1000, 0, 2048, 32_766, 1000, 0];

/// How long a transaction whose client [keeps it alive](crate::Op::KeepAlive) may idle with the write lock while
/// others wait, unless the operator has set a limit.
pub const LIVE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
