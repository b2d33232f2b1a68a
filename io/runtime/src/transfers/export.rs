//! Serves one outgoing snapshot.
//!
//! Reads verify checksums. A check of the copy's structure keeps damage with valid checksums from
//! spreading too. It runs while the chunks are sent, and the last chunk waits for its result, so no
//! receiver completes a file that has not passed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use quorate_copies::{CopyFiles, EvictionPolicy, OutgoingFile, SnapshotSource};
use quorate_node::engine::Fault;
use quorate_node::transfer::{ChunkData, ChunkHash, CopyCall, CopyResult};
use quorate_node::{Generation, LogId};
use quorate_sqlite::check_copy_pages;
use quorate_sqlite::task::{Task, uses_steps};
use tokio::sync::mpsc::UnboundedSender;

use super::{Call, CopyResponse};

/// Interval for maintaining an idle outgoing snapshot, and for reporting that a snapshot is still
/// being created or checked.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the last chunk looks for the result of the check.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The data that an export sends.
#[derive(Clone, Copy)]
pub(crate) enum ExportSource {
    /// The shard's live copy.
    Live(Generation),
    /// A file that was uploaded to this node.
    Upload(u64),
}

/// An open snapshot. Dropping it ends its check.
pub(crate) struct Export {
    pub(crate) source: SnapshotSource,
    /// Present until it has passed.
    check: Option<Task<Result<(), Fault>>>,
    is_dropped: Arc<AtomicBool>,
}

impl Export {
    /// Fails, now or at a read, if `should_continue` returns false.
    pub(crate) fn open(
        files: &CopyFiles,
        (log, export, source): (LogId, u64, ExportSource),
        mut should_continue: impl FnMut() -> bool + Clone + Send + 'static,
    ) -> Result<Self, Fault> {
        let is_dropped = Arc::<AtomicBool>::default();
        let live = match source {
            ExportSource::Live(live) => live,
            ExportSource::Upload(upload) => {
                let source = SnapshotSource::file(OutgoingFile::from_upload(files, log, upload)?);
                return Ok(Self { source, check: None, is_dropped });
            }
        };
        // The check is a reader, which would keep the copy from being pinned.
        let source = SnapshotSource::pin(
            files,
            log,
            live,
            export,
            EvictionPolicy::Evict,
            &mut should_continue,
        )?;
        let (path, is_unwanted) = (files.copy(log, live), Arc::clone(&is_dropped));
        let is_wanted = move || !is_unwanted.load(Ordering::Relaxed) && should_continue();
        let check = Task::start(format!("export-{}-check", log.0), move || {
            check_copy_pages(&path, is_wanted)
        });
        let check = check.map_err(|error| Fault::Io(format!("cannot spawn a thread: {error}")))?;
        Ok(Self { source, check: Some(check), is_dropped })
    }

    /// Reads a chunk, as [`SnapshotSource::read`] does.
    pub(crate) fn read(
        &mut self,
        offset: u64,
        len: u32,
        known: Option<ChunkHash>,
        compress: bool,
    ) -> Result<(ChunkHash, ChunkData), Fault> {
        let is_last = offset + u64::from(len) >= self.source.bytes();
        while is_last && !uses_steps() && self.check.as_ref().is_some_and(|it| !it.is_finished()) {
            if !self.source.limit_wal_growth()? {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        if let Some(check) = self.check.take_if(|it| is_last || it.is_finished()) {
            check.join().map_err(|_| Fault::Io("the check of the copy panicked".to_owned()))??;
        }
        self.source.read(offset, len, known, compress)
    }
}

impl Drop for Export {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::Relaxed);
        let _ = self.check.take().map(Task::join);
    }
}

/// The body of an export thread: opens the source and serves chunk reads until the export ends.
pub(super) fn run(
    files: &CopyFiles,
    (log, export, source): (LogId, u64, ExportSource),
    queue: &mpsc::Receiver<Call>,
    responses: &UnboundedSender<CopyResponse>,
    stopped: &Arc<AtomicBool>,
) {
    let (mut last_report, progress, stopped) = (Instant::now(), responses.clone(), stopped.clone());
    let should_continue = move || {
        if last_report.elapsed() >= MAINTENANCE_INTERVAL {
            last_report = Instant::now();
            let _ = progress.send((log, CopyResult::Exporting { export }));
        }
        !stopped.load(Ordering::Relaxed)
    };
    let mut open = match Export::open(files, (log, export, source), should_continue) {
        Ok(open) => open,
        Err(fault) => {
            return drop(responses.send((log, CopyResult::ExportFailed { export, fault })));
        }
    };
    let (at, bytes) = (open.source.position(), open.source.bytes());
    let _ = responses.send((log, CopyResult::Exported { export, at, bytes }));
    loop {
        let response = match next_call(&mut open.source, queue) {
            Ok(Some((_, CopyCall::Read { at, len, known, compress, .. }))) => {
                match open.read(at, len, known, compress) {
                    Ok((hash, data)) => CopyResult::Read { export, hash, data },
                    Err(fault) => CopyResult::ExportFailed { export, fault },
                }
            }
            Ok(Some(_)) => continue,
            Ok(None) => return,
            Err(fault) => CopyResult::ExportFailed { export, fault },
        };
        let is_final = matches!(response, CopyResult::ExportFailed { .. });
        if responses.send((log, response)).is_err() || is_final {
            return;
        }
    }
}

/// Waits for the next call, doing the snapshot's maintenance in the meantime. Returns `None` when
/// the channel is closed.
fn next_call(
    source: &mut SnapshotSource,
    queue: &mpsc::Receiver<Call>,
) -> Result<Option<Call>, Fault> {
    loop {
        let wait = if source.limit_wal_growth()? { Duration::ZERO } else { MAINTENANCE_INTERVAL };
        match queue.recv_timeout(wait) {
            Ok(call) => return Ok(Some(call)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::engine::{Engine as _, SqlLimits};
    use quorate_sqlite::testing::{at, open_checksumming, transaction};

    use super::*;

    #[test]
    fn last_chunk_is_sent_only_if_the_structure_is_sound() {
        const CHUNK: u32 = 4096;
        let (log, live) = (LogId(1), Generation(1));
        for is_sound in [true, false] {
            let dir = tempfile::TempDir::new().unwrap();
            let files = CopyFiles::new(dir.path());
            let mut engine = files.create(log, live).unwrap();
            let sql = [
                "CREATE TABLE t AS SELECT value, -value AS other FROM generate_series(1, 5000)",
                "CREATE INDEX i ON t(value)",
            ];
            engine.execute(&[transaction(&sql)], &SqlLimits::default()).unwrap();
            engine.commit(at(1), &[]).unwrap();
            if !is_sound {
                let damage = "PRAGMA writable_schema = ON; PRAGMA schema_version = 99;
                    UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t(other)' WHERE name = 'i'";
                open_checksumming(&files.copy(log, live)).execute_batch(damage).unwrap();
            }
            let mut export =
                Export::open(&files, (log, 1, ExportSource::Live(live)), || true).unwrap();
            let last = export.read(export.source.bytes() - u64::from(CHUNK), CHUNK, None, false);
            match last {
                Ok(_) => assert!(is_sound),
                Err(fault) => assert!(!is_sound && matches!(fault, Fault::Corrupt(_)), "{fault:?}"),
            }
        }
    }
}
