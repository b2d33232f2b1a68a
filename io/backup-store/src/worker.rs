//! Executes a node's backup calls on threads of their own.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _};
use quorate_backup::{
    AuditDepth, BackupCall, BackupOp, BackupOutput, BackupResult, Loss, SnapshotName, Stamp,
    Timeline, Uptime, Verdict,
};
use quorate_configuration::{BackupRecipients, RecipientKeys};
use quorate_engine::Fault;
use quorate_raft::ids::{Generation, LogId};
use quorate_raft::time::WallTime;
use quorate_raft::version::ClusterVersion;
use quorate_transfer::ChunkData;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::audit::Auditor;
use super::encryption::Encoder;
use super::{BackupError, BackupStore, Recipients, store_runtime, wall_clock};
use quorate_copies::{CopyFiles, EvictionPolicy, SnapshotSource};
use quorate_sqlite::check_copy_pages;

/// Bytes read from a copy at a time.
const READ_BYTES: u32 = 1 << 20;
/// The size of a snapshot's parts, unless it would need more than [`PARTS_MAX`].
pub(crate) const PART_BYTES: usize = if cfg!(test) { 512 << 10 } else { 8 << 20 };
/// S3 allows 10,000 parts. The rest is a margin for incompressible data.
const PARTS_MAX: u64 = 9_000;
/// How often a snapshot that waits for the store checks the copy's WAL and for a shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a snapshot waits for one write to a directory. That has no time limit of its own, and the core
/// cannot tell a snapshot that hangs from a large one.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a shutdown waits for the last uploads.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between log lines about failures.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Added to call ids to get export ids that differ from those of transfers and manual backups.
const EXPORT_ID_BASE: u64 = 1 << 62;

/// Runs [`BackupCall`]s. The core limits how many are in flight.
pub struct BackupWorker {
    /// `None` only while dropping.
    runtime: Option<Runtime>,
    tasks: JoinSet<()>,
    shared: Arc<Shared>,
    results: UnboundedSender<BackupResult>,
    /// When the wall clock was read for the node's current input.
    input_at: Instant,
}

struct Shared {
    store: BackupStore,
    files: CopyFiles,
    stopping: Arc<AtomicBool>,
    last_logged: Mutex<Option<Instant>>,
    /// The keys of the last upload, and their parsed form.
    recipients: Mutex<(RecipientKeys, Recipients)>,
    /// The object at which the pruning of each shard has stopped. The coordinator's is under the configuration log.
    undeleted: Mutex<BTreeMap<LogId, Path>>,
}

impl BackupWorker {
    /// Starts the worker, which reports to `results`.
    pub fn start(
        store: BackupStore,
        files: CopyFiles,
        results: UnboundedSender<BackupResult>,
    ) -> std::io::Result<Self> {
        store.create_directory();
        let (stopping, last_logged, recipients, undeleted) = Default::default();
        let shared =
            Arc::new(Shared { store, files, stopping, last_logged, recipients, undeleted });
        let (runtime, input_at) = (Some(store_runtime()?), Instant::now());
        Ok(Self { runtime, tasks: JoinSet::new(), shared, results, input_at })
    }

    /// Reads the wall clock for the node's next input.
    pub fn begin_input(&mut self) -> WallTime {
        self.input_at = Instant::now();
        wall_clock()
    }

    /// Starts a call. Its result arrives on the result channel.
    pub fn call(&mut self, call: BackupCall) {
        while self.tasks.try_join_next().is_some() {}
        let (shared, results, id) = (self.shared.clone(), self.results.clone(), call.id);
        let Some(runtime) = &self.runtime else { return };
        // Runs as a task of its own, so that even a panic in a library produces a result.
        let execution = runtime.spawn(shared.clone().execute(call, self.input_at));
        let report = async move {
            let outcome = match execution.await {
                Ok(outcome) => outcome.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            let outcome = outcome.inspect_err(|error| shared.log_failure(error));
            // The receiver is gone once the node has stopped.
            let _ = results.send(BackupResult { id, outcome });
        };
        self.tasks.spawn_on(report, runtime.handle());
    }

    /// Cancels snapshots, and briefly waits for the other calls.
    pub async fn shutdown(mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        let all = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(SHUTDOWN_TIMEOUT, all).await.is_err() {
            warn!("backup uploads did not finish before shutdown; the next owner repeats them");
        }
    }
}

impl Drop for BackupWorker {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Shared {
    async fn execute(
        self: Arc<Self>,
        BackupCall { id, op, recipients, cluster_version }: BackupCall,
        input_at: Instant,
    ) -> Result<BackupOutput, BackupError> {
        let store = &self.store;
        store.check_directory().await?;
        match op {
            BackupOp::List(timeline) => {
                return store.recent_catalog(&timeline).await.map(BackupOutput::Listed);
            }
            BackupOp::PutSnapshot(timeline, live, wall, uptime, is_confirmed) => {
                let shared = self.clone();
                let upload = move || {
                    shared.put_snapshot(
                        id,
                        &timeline,
                        (live, is_confirmed),
                        (input_at, wall, uptime),
                        &recipients,
                    )
                };
                let name = tokio::task::spawn_blocking(upload).await;
                return match name.map_err(std::io::Error::other)? {
                    Err(BackupError::Engine(fault @ Fault::Corrupt(_))) => {
                        self.log_failure(&fault.to_string());
                        Ok(BackupOutput::CorruptCopy(live, fault))
                    }
                    name => name.map(BackupOutput::Snapshot),
                };
            }
            BackupOp::PutSegment(timeline, segment) => {
                store
                    .put_segment(&timeline, segment, cluster_version, self.parse(&recipients)?)
                    .await?
            }
            BackupOp::Prune(timeline, keep) => {
                return self.deleting(timeline.log, self.prune(&timeline, keep)).await;
            }
            BackupOp::Audit(timeline, audit) => {
                // A complete read is not worth starting again.
                let store = if audit.depth < AuditDepth::Content {
                    store.clone()
                } else {
                    store.persistent()
                };
                let verdict =
                    match self.with_auditor(store, timeline, move |it| it.audit(audit)).await {
                        Err(BackupError::Archived(_)) => Verdict::Lost(match cluster_version {
                            version if version >= ClusterVersion::SAFE_DEFAULTS => {
                                Loss::Archived(audit.snapshot)
                            }
                            _ => Loss::DamagedSnapshot(audit.snapshot),
                        }),
                        verdict => verdict?,
                    };
                return Ok(BackupOutput::Audited(verdict));
            }
            BackupOp::ListManifests(cluster) => {
                return store.manifests(cluster).await.map(BackupOutput::Manifests);
            }
            BackupOp::ListOtherClusters(own) => {
                return store.other_clusters(own).await.map(BackupOutput::Clusters);
            }
            BackupOp::PutManifest(name, manifest) => {
                store.put_manifest(name, &manifest, &self.parse(&recipients)?).await?
            }
            BackupOp::PruneManifests(keep, current) => {
                self.deleting(LogId::CONFIGURATION, store.prune_manifests(keep, &current)).await?;
            }
            BackupOp::FindManifest(cluster, name) => {
                let found = store.has_manifest(cluster, name).await?.then_some(name);
                return Ok(BackupOutput::Manifests(found.into_iter().collect()));
            }
            BackupOp::PutOrigin(first, former, since) => {
                store.put_origin(&first, (former, since)).await?
            }
            BackupOp::Sweep(sweep) => {
                self.deleting(LogId::CONFIGURATION, store.sweep(&sweep)).await?
            }
            BackupOp::Check(node) => store.check(node).await?,
            BackupOp::PutWatermarks(cluster, node, marks) => {
                store.put_watermarks(cluster, node, &marks).await?;
            }
        }
        Ok(BackupOutput::Done)
    }

    /// Runs `pruning`, unless the store still refuses the deletion at which the last one for `log` has stopped.
    /// Pruning begins with reading what it keeps, which is expensive.
    async fn deleting<T>(
        &self,
        log: LogId,
        pruning: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let undeleted = quorate_system::lock(&self.undeleted).get(&log).cloned();
        self.store.delete(undeleted.into_iter().collect()).await?;
        let result = pruning.await;
        match &result {
            Err(BackupError::NotDeleted { object, .. }) => {
                quorate_system::lock(&self.undeleted).insert(log, object.clone())
            }
            _ => quorate_system::lock(&self.undeleted).remove(&log),
        };
        result
    }

    async fn prune(
        self: &Arc<Self>,
        timeline: &Timeline,
        keep: SnapshotName,
    ) -> Result<BackupOutput, BackupError> {
        let check = move |mut auditor: Auditor| auditor.check_snapshot(keep, AuditDepth::Content);
        match self.with_auditor(self.store.persistent(), timeline.clone(), check).await {
            Ok(Some(loss)) => {
                self.log_failure(&loss.to_string());
                Ok(BackupOutput::Audited(Verdict::Lost(loss)))
            }
            // The objects before an archived one cannot be read either, and would otherwise stay for good.
            Ok(None) | Err(BackupError::Archived(_)) => {
                self.store.prune(timeline, keep).await.map(|()| BackupOutput::Done)
            }
            Err(error) => Err(error),
        }
    }

    async fn with_auditor<T: Send + 'static>(
        self: &Arc<Self>,
        store: BackupStore,
        timeline: Timeline,
        read: impl FnOnce(Auditor) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let shared = self.clone();
        let read = move || read(Auditor::new(&store, &timeline, &shared.stopping));
        let found = tokio::task::spawn_blocking(read).await.map_err(std::io::Error::other)?;
        // The objects in a directory that has just been unmounted are not lost.
        self.store.check_directory().await.and(found)
    }

    fn parse(
        &self,
        BackupRecipients { keys, .. }: &BackupRecipients,
    ) -> Result<Recipients, BackupError> {
        let mut last = quorate_system::lock(&self.recipients);
        if last.0 != *keys {
            *last = (keys.clone(), Recipients::parse(keys)?);
        }
        Ok(last.1.clone())
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    fn log_failure(&self, error: &str) {
        let mut last_logged = quorate_system::lock(&self.last_logged);
        if !self.is_stopping() && last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *last_logged = Some(Instant::now());
            warn!(error, "continuous backup failed; retrying");
        }
    }

    fn put_snapshot(
        &self,
        id: u64,
        timeline: &Timeline,
        (live, is_confirmed): (Generation, bool),
        (input_at, wall, uptime): (Instant, Stamp, Uptime),
        recipients: &BackupRecipients,
    ) -> Result<SnapshotName, BackupError> {
        // A corrupt snapshot cannot be restored, and would cause the intact ones to be pruned.
        let stopping = Arc::clone(&self.stopping);
        check_copy_pages(&self.files.copy(timeline.log, live), move || {
            !stopping.load(Ordering::Relaxed)
        })?;
        let (export, keep) = (EXPORT_ID_BASE + id, EvictionPolicy::Keep);
        let running = || !self.is_stopping();
        let source = SnapshotSource::pin(&self.files, timeline.log, live, export, keep, running)?;
        let (at, elapsed) = (source.position(), input_at.elapsed());
        let (uptime, taken) = (uptime + elapsed, wall + elapsed);
        let name = SnapshotName { at, uptime, taken, is_confirmed, keys: recipients.id() };
        let hash_path = name.keys.map(|_| self.store.snapshot_hash_path(timeline, name));
        let path = self.store.snapshot_path(timeline, name);
        let mut upload =
            SnapshotUpload { shared: self, source, recipients: self.parse(recipients)? };
        let mut multipart = None;
        let result = upload.run((&path, hash_path.as_ref()), &mut multipart);
        if let (Err(_), Some(mut multipart)) = (&result, multipart) {
            // Best effort. A lifecycle rule of the bucket has to remove what remains.
            Handle::current().spawn(async move { multipart.abort().await });
        }
        result.inspect(|()| debug!(%path, "backup snapshot stored")).map(|()| name)
    }
}

/// Compresses a pinned copy and uploads it, holding one part in memory.
struct SnapshotUpload<'a> {
    shared: &'a Shared,
    source: SnapshotSource,
    recipients: Recipients,
}

impl SnapshotUpload<'_> {
    /// Stores the snapshot at `path`, after its hash at `hash_path`. Sets `multipart` if it needs
    /// more than one request.
    fn run(
        &mut self,
        (path, hash_path): (&Path, Option<&Path>),
        multipart: &mut Option<Box<dyn MultipartUpload>>,
    ) -> Result<(), BackupError> {
        let (persistent, bytes) = (self.shared.store.persistent(), self.source.bytes());
        let part_bytes = usize::try_from(bytes / PARTS_MAX).unwrap_or(usize::MAX).max(PART_BYTES);
        let mut encoder = Encoder::new(&self.recipients)?;
        let mut hasher = blake3::Hasher::new();
        for offset in (0..bytes).step_by(READ_BYTES as usize) {
            self.maintain()?;
            let len = u32::try_from(bytes - offset).unwrap_or(u32::MAX).min(READ_BYTES);
            let (_, ChunkData::Plain(chunk)) = self.source.read(offset, len, None, false)? else {
                return Err(BackupError::Local("internal error: unexpected chunk encoding".into()));
            };
            encoder.write(&chunk)?;
            // Some stores require that all parts but the last have the same size.
            if let Some(part) = encoder.take(part_bytes) {
                hasher.update(&part);
                let upload = match multipart {
                    Some(upload) => upload,
                    None => {
                        self.wait(persistent.check_directory())?;
                        multipart.insert(self.wait(persistent.objects.put_multipart(path))?)
                    }
                };
                self.wait(upload.put_part(part.into()))?;
            }
        }
        let rest = encoder.finish()?;
        // The node itself repeats a snapshot of one part, and meanwhile reports the error.
        let store = if multipart.is_some() { &persistent } else { &self.shared.store };
        if let Some(hash_path) = hash_path {
            let hash = hasher.update(&rest).finalize().to_string();
            self.wait(store.put(hash_path, hash.into()))?;
        }
        let Some(upload) = multipart else {
            return self.wait(store.put(path, rest));
        };
        for part in rest.chunks(part_bytes) {
            self.wait(upload.put_part(part.to_vec().into()))?;
        }
        self.wait(upload.complete()).map(drop)
    }

    /// Waits for a request. A slow store must not let the pinned copy's WAL grow without bound.
    fn wait<T>(
        &mut self,
        request: impl Future<Output = Result<T, impl Into<BackupError>>>,
    ) -> Result<T, BackupError> {
        let (mut request, started) = (pin!(request), Instant::now());
        while self.shared.store.directory.is_none() || started.elapsed() < DIRECTORY_TIMEOUT {
            match Handle::current().block_on(timeout(POLL_INTERVAL, &mut request)) {
                Ok(result) => return result.map_err(Into::into),
                Err(_) => self.maintain()?,
            }
        }
        let seconds = DIRECTORY_TIMEOUT.as_secs();
        Err(BackupError::Store(format!("no answer to the upload of a snapshot within {seconds} s")))
    }

    fn maintain(&mut self) -> Result<(), BackupError> {
        while !self.shared.is_stopping() {
            if !self.source.limit_wal_growth()? {
                return Ok(());
            }
        }
        Err(BackupError::Local("the node is shutting down".to_owned()))
    }
}
