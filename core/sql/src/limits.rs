//! Limits and times that both servers and clients rely on.

use std::ffi::CStr;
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

/// The version of the engine's SQLite, as text and as a number. Programs ask for it before they connect.
pub const SQLITE_VERSION: (&CStr, i32) = (c"3.55.0", 3_055_000);

/// Its upper limit for `PRAGMA mmap_size`.
pub const MMAP_BYTES_MAX: i64 = 0x10_0000_0000;

/// Its `PRAGMA compile_options` on Linux, except those that describe the compiler.
#[rustfmt::skip]
pub const SQLITE_OPTIONS: &[&CStr] = &[
    c"DEFAULT_AUTOVACUUM", c"DEFAULT_CACHE_SIZE=-2000", c"DEFAULT_FILE_FORMAT=4",
    c"DEFAULT_FOREIGN_KEYS", c"DEFAULT_JOURNAL_SIZE_LIMIT=-1", c"DEFAULT_MEMSTATUS=0",
    c"DEFAULT_MMAP_SIZE=0", c"DEFAULT_PAGE_SIZE=4096", c"DEFAULT_PCACHE_INITSZ=20",
    c"DEFAULT_RECURSIVE_TRIGGERS", c"DEFAULT_SECTOR_SIZE=4096", c"DEFAULT_SYNCHRONOUS=2",
    c"DEFAULT_WAL_AUTOCHECKPOINT=1000", c"DEFAULT_WAL_SYNCHRONOUS=2", c"DEFAULT_WORKER_THREADS=0",
    c"DIRECT_OVERFLOW_READ", c"ENABLE_API_ARMOR", c"ENABLE_COLUMN_METADATA", c"ENABLE_DBSTAT_VTAB",
    c"ENABLE_FTS3", c"ENABLE_FTS3_PARENTHESIS", c"ENABLE_FTS5", c"ENABLE_GEOPOLY",
    c"ENABLE_MATH_FUNCTIONS", c"ENABLE_PERCENTILE", c"ENABLE_PREUPDATE_HOOK", c"ENABLE_RTREE",
    c"ENABLE_STAT4", c"HAVE_ISNAN", c"MALLOC_SOFT_LIMIT=1024", c"MAX_ATTACHED=10",
    c"MAX_COLUMN=2001", c"MAX_COMPOUND_SELECT=500", c"MAX_DEFAULT_PAGE_SIZE=8192",
    c"MAX_EXPR_DEPTH=1000", c"MAX_FUNCTION_ARG=1000", c"MAX_LENGTH=1000000000",
    c"MAX_LIKE_PATTERN_LENGTH=50000", c"MAX_MMAP_SIZE=0x1000000000", c"MAX_PAGE_COUNT=0xfffffffe",
    c"MAX_PAGE_SIZE=65536", c"MAX_SCHEMA=10000000", c"MAX_SQL_LENGTH=1000000000",
    c"MAX_TRIGGER_DEPTH=1000", c"MAX_VARIABLE_NUMBER=32766", c"MAX_VDBE_OP=250000000",
    c"MAX_WORKER_THREADS=8", c"MUTEX_PTHREADS", c"SOUNDEX", c"SYSTEM_MALLOC", c"TEMP_STORE=1",
    c"THREADSAFE=1", c"USE_URI",
];
