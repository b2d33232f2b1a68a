//! Measurements of this node's process, its copies and their disk.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use quorate_node::shard::{EngineCallKind, EngineResponse, TransactionCounters};
use quorate_node::{LogId, Node};

use quorate_copies::CopyFiles;
use quorate_system::metrics::COMMIT_SECONDS;
use quorate_system::storage_meter;

/// The size, lag and transactions of one local copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyUsage {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// The name of the shard within its database, such as `main`.
    pub shard: String,
    /// Size of the SQLite file and its WAL, in bytes.
    pub bytes: u64,
    /// Committed entries that the copy has not applied yet.
    pub apply_lag: u64,
    /// On the owner: committed entries that the slowest member has not acknowledged.
    pub replication_lag: Option<u64>,
    /// The counters of its transactions.
    pub transactions: TransactionCounters,
}

/// The local copies and the file system that holds them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The copies, sorted by database and shard.
    pub copies: Vec<CopyUsage>,
    /// The free and total bytes of the data directory's file system, if they can be determined.
    pub disk: Option<(u64, u64)>,
}

/// The part of [`Usage`] that the node knows without accessing the disk.
pub(super) struct UsageProbe {
    data: PathBuf,
    copies: Vec<(CopyUsage, PathBuf)>,
}

impl UsageProbe {
    pub(super) fn new(node: &Node, data: PathBuf) -> Self {
        let files = CopyFiles::new(&data);
        let listed = node.configuration().into_iter().flat_map(|config| config.shards());
        let copies = listed.filter_map(|listed| {
            let local = node.shard(listed.shard.log)?;
            let (raft, commit) = (local.log(), local.log().commit().0);
            let acknowledged = listed.shard.copies.keys().filter_map(|node| raft.matched(*node));
            let slowest = acknowledged.min().map_or(commit, |index| index.0);
            let usage = CopyUsage {
                database: listed.database_name.to_owned(),
                shard: listed.name.to_owned(),
                bytes: 0,
                apply_lag: commit.saturating_sub(local.applied().0),
                replication_lag: raft.is_leader().then(|| commit.saturating_sub(slowest)),
                transactions: local.transaction_counters(),
            };
            Some((usage, files.copy(listed.shard.log, local.generation()?)))
        });
        Self { copies: copies.collect(), data }
    }

    /// Reads the sizes from the file system. Blocks.
    pub(super) fn measure(self) -> Usage {
        let size = |path: &PathBuf| path.metadata().map_or(0, |metadata| metadata.len());
        let copies = self.copies.into_iter().map(|(usage, file)| {
            let mut wal = file.clone().into_os_string();
            wal.push("-wal");
            CopyUsage { bytes: size(&file) + size(&wal.into()), ..usage }
        });
        let disk = rustix::fs::statvfs(&self.data).ok().map(|disk| {
            [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize)).into()
        });
        Usage { copies: copies.collect(), disk }
    }
}

/// Measures what this process has used.
#[derive(Default)]
pub(super) struct ProcessMeter {
    /// At the last measurement: the bytes that the system has charged to disks, and those that the
    /// process has passed to its calls.
    last: (u64, Option<u64>),
    last_written: u64,
    disk_bytes: u64,
    read_wait: Duration,
}

impl ProcessMeter {
    /// Looks for threads that wait for a read. Call once per `interval`.
    pub(super) fn sample_reads(&mut self, interval: Duration) {
        self.read_wait = self.read_wait.max(storage_meter::sample_read_wait(interval));
    }

    /// `None` if the system does not tell. Reads procfs.
    pub(super) fn measure(&mut self) -> Option<quorate_node::Usage> {
        /// The unit of `ru_inblock` and `ru_oublock` on Linux.
        const BLOCK_BYTES: u64 = 512;
        let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
        let micros = (usage.user_time() + usage.system_time()).num_microseconds();
        let charged = u64::try_from(usage.block_reads() + usage.block_writes()).ok()? * BLOCK_BYTES;
        let passed = passed_bytes();
        // Linux charges a whole folio for each small write, and calls also move cached data. So each
        // count is an upper bound.
        let (charged_before, passed_before) = std::mem::replace(&mut self.last, (charged, passed));
        let passed =
            passed.zip(passed_before).map_or(u64::MAX, |(now, before)| now.saturating_sub(before));
        // Some file systems charge nothing. The node's own count lacks the reads that reach a disk.
        let written = storage_meter::written_bytes();
        let written = written - std::mem::replace(&mut self.last_written, written);
        self.disk_bytes += charged.saturating_sub(charged_before).min(passed).max(written);
        let read_wait = std::mem::take(&mut self.read_wait);
        let processor = Duration::from_micros(micros.try_into().ok()?);
        Some(quorate_node::Usage { processor, disk_bytes: self.disk_bytes, read_wait })
    }
}

/// The sum of `rchar` and `wchar`; see proc_pid_io(5).
fn passed_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/io").ok()?;
    let field = |name| text.lines().find_map(|line| line.strip_prefix(name))?.parse::<u64>().ok();
    Some(field("rchar: ")? + field("wchar: ")?)
}

/// Measures commit latency: an owner commits in its engine as soon as Raft has committed the batch.
#[derive(Default)]
pub(super) struct CommitTimer {
    executed: BTreeMap<LogId, Instant>,
}

impl CommitTimer {
    pub(super) fn on_response(&mut self, log: LogId, response: &EngineResponse) {
        if let EngineResponse::Executed(_) = response {
            self.executed.insert(log, Instant::now());
        }
    }

    pub(super) fn on_call(&mut self, log: LogId, call: &EngineCallKind) {
        if let EngineCallKind::Commit(..) = call
            && let Some(executed) = self.executed.remove(&log)
        {
            COMMIT_SECONDS.observe(executed.elapsed().as_secs_f64());
        }
    }

    pub(super) fn forget(&mut self, log: LogId) {
        self.executed.remove(&log);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_system::storage_meter::MeteredFile as _;

    #[test]
    fn writes_count_as_work_although_the_system_charges_them_to_no_disk() {
        // Like a FUSE file system, this device adds nothing to the process's count of disk blocks.
        let file = std::fs::File::options().write(true).open("/dev/null").unwrap();
        let (mut meter, block) = (ProcessMeter::default(), vec![0; 1 << 20]);
        let before = meter.measure().unwrap().disk_bytes;
        (0..1024).for_each(|_| file.write_metered(&block, 0).unwrap());
        assert!(meter.measure().unwrap().disk_bytes - before >= 1 << 30);
    }
}
