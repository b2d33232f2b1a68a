//! The files of spooled results on their holder. See [`quorate_sql::spool`] for the protocol.
//!
//! The files are in the data directory but have no name, so the operating system frees them even if
//! the process is killed. Their number, their size and their idle time are limited.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_raft::ids::{LogId, NodeId};
use quorate_sql::spool::{Cell, IDLE_TIMEOUT, PAGE_BYTES};
use quorate_sql::{
    Reply, RequestError, SpoolId, SpoolOperation, SpoolRequest, SpooledRows, SqlError,
    SqlErrorKind, UserId,
};
use rusqlite::ffi::{SQLITE_BUSY, SQLITE_FULL, SQLITE_IOERR};

use crate::disk_space::has_spare_space;
use crate::tenant::Tenant;
use quorate_system::lock;
use quorate_system::storage_meter::MeteredFile as _;

/// The default limit on the spooled rows of one request, in bytes.
pub const RESULT_BYTES_DEFAULT: u64 = 4_000_000_000;
/// All spools of a node together hold at most this many results of the maximum size.
const FULL_RESULTS_MAX: u64 = 4;
/// Maximum number of spools on a node. Each is an open file.
const SPOOLS_MAX: u64 = 1024;
/// A node allows this many spools, however little memory it has.
const SPOOLS_MIN: u64 = 2;
/// There is one spool for this much memory. Sending one holds several pages, and a copy of each.
const MEMORY_PER_SPOOL: u64 = 32 << 20;
/// How long the result of a write waits for its first request. The client learns of it only after
/// the write has been replicated, or from a retry.
const WRITE_CLAIM_TIMEOUT: Duration = Duration::from_secs(120);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Cells are written, and the limits checked, in blocks of at least this many bytes.
const BLOCK_BYTES: usize = 256 * 1024;

/// Creates and serves the spools of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct Spooler {
    shared: Arc<Shared>,
    /// How long a spool created through this clone waits for its first request.
    claim_timeout: Duration,
    /// The shard whose spools this clone creates and serves.
    shard: Option<LogId>,
}

#[derive(Debug)]
struct Shared {
    holder: NodeId,
    dir: PathBuf,
    result_bytes_max: u64,
    /// The size of all files, including those that are still being written.
    total_bytes: Arc<AtomicU64>,
    /// The spools for which a handle has been issued, with their expiry times, by key.
    spools: Mutex<BTreeMap<u128, (Arc<SpoolFile>, Instant)>>,
}

/// An unnamed file that counts towards the node's total until it is closed.
#[derive(Debug)]
struct SpoolFile {
    file: File,
    bytes: AtomicU64,
    total_bytes: Arc<AtomicU64>,
    /// The user against whose share it counts.
    tenant: Arc<Tenant>,
    /// The shard and the user for which it can be read. Access is granted by database, so a user
    /// who has lost one must not reach its rows by naming another.
    owner: (Option<LogId>, UserId),
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
        self.tenant.spool_bytes.fetch_sub(*self.bytes.get_mut(), Ordering::Relaxed);
        self.tenant.spools.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Spooler {
    /// Spools to the file system of `dir`, at most `result_bytes_max` bytes per request.
    pub fn new(holder: NodeId, dir: &Path, result_bytes_max: u64) -> Self {
        let (dir, total_bytes, spools) = (dir.to_owned(), Arc::default(), Mutex::default());
        let shared = Arc::new(Shared { holder, dir, result_bytes_max, total_bytes, spools });
        Self { shared, claim_timeout: IDLE_TIMEOUT, shard: None }
    }

    /// The clone for the results of one shard.
    pub fn for_shard(&self, log: LogId) -> Self {
        Self { shard: Some(log), ..self.clone() }
    }

    /// The clone for connections that execute writes.
    pub fn for_writes(&self) -> Self {
        Self { claim_timeout: WRITE_CLAIM_TIMEOUT, ..self.clone() }
    }

    /// Creates the spool of one request.
    pub(crate) fn create(&self) -> Result<SpoolWriter, SqlError> {
        let Shared { holder, dir, total_bytes, spools, .. } = &*self.shared;
        let (tenant, count) = (Tenant::current(), lock(spools).len() as u64);
        let max = quorate_system::memory::available()
            .map_or(SPOOLS_MAX, |bytes| (bytes / MEMORY_PER_SPOOL).clamp(SPOOLS_MIN, SPOOLS_MAX));
        if !tenant.may_hold(tenant.spools.load(Ordering::Relaxed) + 1, count + 1, max) {
            return Err(busy(&format!("{max} results")));
        }
        let mut key = [0; 16];
        getrandom::fill(&mut key).map_err(|error| io_error(&error))?;
        // The whole error may contain the path.
        let file = tempfile::tempfile_in(dir).map_err(|error| io_error(&error.kind()))?;
        let (bytes, total_bytes) = (AtomicU64::new(0), Arc::clone(total_bytes));
        tenant.spools.fetch_add(1, Ordering::Relaxed);
        let owner = (self.shard, tenant.id());
        Ok(SpoolWriter {
            spooler: self.clone(),
            id: SpoolId { holder: *holder, key: u128::from_le_bytes(key) },
            file: Arc::new(SpoolFile { file, bytes, total_bytes, tenant, owner }),
            block: Vec::new(),
            start: 0,
            hasher: Box::default(),
        })
    }

    /// Serves a request of `user`. Blocks on the disk.
    pub fn serve(&self, request: SpoolRequest, user: UserId) -> Reply {
        match self.page(request, user) {
            Ok(page) => Reply::Page(page),
            Err(error) => Reply::Failed(RequestError::Sql(error)),
        }
    }

    fn page(
        &self,
        SpoolRequest { id, operation }: SpoolRequest,
        user: UserId,
    ) -> Result<Vec<u8>, SqlError> {
        match operation {
            SpoolOperation::Read { start, end } => {
                let length = usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX);
                let (spool, mut page) = (self.renew(id, user)?, vec![0; length.min(PAGE_BYTES)]);
                spool.file.read_metered(&mut page, start).map_err(|error| io_error(&error))?;
                Ok(page)
            }
            SpoolOperation::Renew => self.renew(id, user).map(|_| Vec::new()),
            SpoolOperation::Release => {
                // Closing a large file is slow, so do it without the lock.
                if let Ok(_last) = self.renew(id, user) {
                    lock(&self.shared.spools).remove(&id.key);
                }
                Ok(Vec::new())
            }
        }
    }

    fn renew(&self, id: SpoolId, user: UserId) -> Result<Arc<SpoolFile>, SqlError> {
        let mut spools = lock(&self.shared.spools);
        let spool = spools.get_mut(&id.key).filter(|(file, _)| file.owner == (self.shard, user));
        let Some((file, expiry)) = spool else {
            let message = "the result no longer exists: it expired or its server restarted";
            return Err(error(SqlErrorKind::Engine, 0, message.to_owned()));
        };
        *expiry = Instant::now() + IDLE_TIMEOUT;
        Ok(Arc::clone(file))
    }

    /// Deletes the spools that have expired at `now`. Blocks on the disk.
    fn sweep(&self, now: Instant) {
        let is_expired = |_: &u128, (file, expiry): &mut (Arc<SpoolFile>, Instant)| {
            // The request that writes it may still be running a later statement.
            if Arc::strong_count(file) > 1 {
                *expiry = (*expiry).max(now + IDLE_TIMEOUT);
            }
            *expiry <= now
        };
        let expired: Vec<_> = lock(&self.shared.spools).extract_if(.., is_expired).collect();
        drop(expired);
    }

    /// Deletes expired spools periodically. Never returns.
    pub async fn sweep_forever(self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            if !lock(&self.shared.spools).is_empty() {
                let spooler = self.clone();
                let _ = tokio::task::spawn_blocking(move || spooler.sweep(Instant::now())).await;
            }
        }
    }
}

/// Appends the rows of one request's statements to its spool. Must be dropped after an error.
pub(crate) struct SpoolWriter {
    spooler: Spooler,
    id: SpoolId,
    file: Arc<SpoolFile>,
    /// Encoded cells that have not been written yet.
    block: Vec<u8>,
    /// The offset and the hash of the current statement's cells.
    start: u64,
    hasher: Box<blake3::Hasher>,
}

impl SpoolWriter {
    /// Appends a whole value.
    pub(crate) fn push(&mut self, value: Cell<'_>) -> Result<(), SqlError> {
        let mut rest = Some(value);
        while let Some(cell) = rest {
            rest = cell.encode(&mut self.block);
            if self.block.len() >= BLOCK_BYTES {
                self.write_block()?;
            }
        }
        Ok(())
    }

    /// Ends the current statement's rows, which have `width` values each, and makes them readable.
    pub(crate) fn finish_rows(&mut self, width: usize) -> Result<SpooledRows, SqlError> {
        self.write_block()?;
        let end = self.file.bytes.load(Ordering::Relaxed);
        let start = std::mem::replace(&mut self.start, end);
        let digest = self.hasher.finalize().into();
        self.hasher.reset();
        let expiry = Instant::now() + self.spooler.claim_timeout;
        lock(&self.spooler.shared.spools).insert(self.id.key, (Arc::clone(&self.file), expiry));
        Ok(SpooledRows { id: self.id, start, end, width, digest })
    }

    fn write_block(&mut self) -> Result<(), SqlError> {
        let Shared { dir, result_bytes_max: max, total_bytes, .. } = &*self.spooler.shared;
        let length = self.block.len() as u64;
        let total = total_bytes.fetch_add(length, Ordering::Relaxed) + length;
        let held = self.file.tenant.spool_bytes.fetch_add(length, Ordering::Relaxed) + length;
        if self.file.bytes.fetch_add(length, Ordering::Relaxed) + length > *max {
            let advice = "select fewer rows or columns, or raise --max-result-size";
            let message = format!("the results are larger than {max} bytes; {advice}");
            return Err(error(SqlErrorKind::TooLarge, 0, message));
        }
        let total_max = max.saturating_mul(FULL_RESULTS_MAX);
        if !self.file.tenant.may_hold(held, total, total_max) {
            return Err(busy(&format!("{total_max} bytes")));
        }
        if !has_spare_space(dir, length).map_err(|_| io_error(&"its disk cannot be measured"))? {
            let message = "not enough disk space for a large result; select fewer rows or columns, \
                           or free up space in the server's data directory";
            return Err(error(SqlErrorKind::Engine, SQLITE_FULL, message.to_owned()));
        }
        (&self.file.file).write_all(&self.block).map_err(|error| io_error(&error))?;
        self.hasher.update(&self.block);
        self.block.clear();
        Ok(())
    }
}

fn error(kind: SqlErrorKind, code: i32, message: String) -> SqlError {
    SqlError::new(kind, code, message)
}

fn io_error(cause: &impl std::fmt::Display) -> SqlError {
    let message = format!("cannot access the temporary file of a large result: {cause}");
    error(SqlErrorKind::Engine, SQLITE_IOERR, message)
}

fn busy(limit: &str) -> SqlError {
    let message = format!(
        "too many large results are waiting to be read (the limit is {limit} per node, of which a \
         user has a share); retry later"
    );
    error(SqlErrorKind::Busy, SQLITE_BUSY, message)
}
