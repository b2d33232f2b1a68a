//! Restores and verifies backups. Needs no node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_backup::{
    Catalog, ClockDoubt, Manifest, ManifestName, Replay, ReplayEnd, RestoreTarget, Segment,
    SegmentName, SnapshotName, Timeline,
};
use quorate_engine::{ContentHash, Engine as _, Fault};
use quorate_raft::ids::{ClusterId, Index};
use quorate_raft::time::WallTime;
use tokio::runtime::Runtime;

use super::download::{Download, RANGE_BYTES};
use super::error::damaged;
use super::{BackupError, BackupStore, History, Identities, format_time, store_runtime};
use quorate_sqlite::{SqliteEngine, adopt, check_file_pages, checkpoint_all, verify_file};

/// The number of segments or listings that are downloaded concurrently.
const PREFETCH: usize = 16;
/// Enough for the header of an encrypted object with the most keys.
const HEADER_BYTES: u64 = 64 << 10;
/// The name of the database file in the working directory.
const FILE: &str = "restored.sqlite";

/// A point in a shard's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestorePoint {
    /// The last included entry.
    pub index: Index,
    /// A time at which the shard had this content.
    pub time: WallTime,
    /// Why the point may not be the one at the requested time.
    pub doubt: Option<ClockDoubt>,
}

impl std::fmt::Display for RestorePoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LSN {} ({})", self.index, format_time(self.time))
    }
}

/// Blocking, read-only access to a backup. Must not be used from an asynchronous task.
#[derive(Debug)]
pub struct BackupReader {
    store: BackupStore,
    runtime: Runtime,
}

impl BackupReader {
    /// Reads from `store`.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn new(store: BackupStore) -> Result<Self, BackupError> {
        Ok(Self { store, runtime: store_runtime()? })
    }

    /// Decrypts objects with these keys.
    #[must_use]
    pub fn with_identities(mut self, identities: Identities) -> Self {
        self.store.identities = identities;
        self
    }

    /// The names of the manifests of each cluster that has any.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn manifests(&self) -> Result<BTreeMap<ClusterId, BTreeSet<ManifestName>>, BackupError> {
        let mut all = BTreeMap::new();
        for cluster in self.runtime.block_on(self.store.clusters())? {
            let names = self.runtime.block_on(self.store.manifests(cluster))?;
            all.extend((!names.is_empty()).then_some((cluster, names)));
        }
        Ok(all)
    }

    /// Reads a manifest.
    ///
    /// # Errors
    /// It is missing or damaged, no key decrypts it, or the store fails.
    pub fn manifest(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<Manifest, BackupError> {
        self.runtime.block_on(self.store.get_manifest(cluster, name))
    }

    /// The timelines of a manifest, for which no key is needed. `None` if it is damaged.
    ///
    /// # Errors
    /// The store fails.
    pub fn manifest_timelines(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<Option<BTreeSet<Timeline>>, BackupError> {
        self.runtime.block_on(self.store.indexed_timelines(cluster, name))
    }

    /// Whether `history` certainly has nothing but a database without tables. Works in `dir`.
    #[must_use]
    pub fn is_blank(&self, history: &History, dir: &std::path::Path) -> bool {
        let end = RestoreTarget::Index(history.last_index());
        history.catalog.snapshots.len() == 1
            && history.catalog.segments.iter().all(|segment| segment.first_committed.is_none())
            && self
                .restore(history, end, dir)
                .is_ok_and(|(file, _)| matches!(quorate_sqlite::has_user_tables(&file), Ok(false)))
    }

    /// The names of the databases of all clusters.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn databases(&self) -> Result<Vec<String>, BackupError> {
        self.runtime.block_on(self.store.databases())
    }

    /// The timelines of one database or of all, sorted by database and shard.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn timelines(&self, database: Option<&str>) -> Result<Vec<Timeline>, BackupError> {
        self.runtime.block_on(self.store.timelines(database))
    }

    /// Lists the objects of each timeline.
    ///
    /// # Errors
    /// The store cannot be listed.
    pub fn histories(&self, timelines: Vec<Timeline>) -> Result<Vec<History>, BackupError> {
        // Read the watermarks first, so that they name no segment that the listing lacks.
        let mut marks = BTreeMap::new();
        for cluster in BTreeSet::from_iter(timelines.iter().map(|timeline| timeline.cluster)) {
            marks.insert(cluster, self.runtime.block_on(self.store.watermarks(cluster))?);
        }
        let history = async |timeline: Timeline| {
            let own = marks[&timeline.cluster].iter().filter(|mark| mark.log == timeline.log);
            let (watermarks, catalog) =
                (own.copied().collect(), self.store.catalog(&timeline).await?);
            Ok(History { timeline, catalog, watermarks })
        };
        self.runtime.block_on(stream::iter(timelines).map(history).buffered(PREFETCH).try_collect())
    }

    /// Checks that one of the keys decrypts a snapshot, reading only its beginning.
    ///
    /// # Errors
    /// [`BackupError::Key`] if none does, or the store fails. Damage is not reported, because a
    /// restore may be able to bypass it.
    pub fn check_key(&self, timeline: &Timeline, name: SnapshotName) -> Result<(), BackupError> {
        let path = self.store.snapshot_path(timeline, name);
        let mut download =
            Download::start(&self.store, self.runtime.handle(), &path, HEADER_BYTES)?;
        let opened = self.store.identities.decode((&path, name.keys.is_some()), &mut download);
        match opened.map(drop).map_err(|error| download.explain(error)) {
            Err(BackupError::Damaged { .. }) => Ok(()),
            result => result,
        }
    }

    /// Builds the database as of `target` in the private directory `dir`, and returns the file,
    /// which is durable and self-contained. Damaged objects are bypassed if others cover them.
    ///
    /// # Errors
    /// The backup has an unsupported version, the target cannot be reached, or the store or the local
    /// disk fails.
    pub fn restore(
        &self,
        history: &History,
        target: RestoreTarget,
        dir: &Path,
    ) -> Result<(PathBuf, RestorePoint), BackupError> {
        self.runtime.block_on(self.store.check_cluster_version(history.timeline.cluster))?;
        let (file, point) = self.restore_for_upload(history, target, dir)?;
        adopt(&file, true).map_err(|error| BackupError::Local(error.to_string()))?;
        Ok((file, point))
    }

    /// Like [`Self::restore`], but verifies only the checksums of the pages, and does not sync the
    /// file. A node that receives it runs the other checks. The caller must have read a manifest of the
    /// cluster, which checks the backup's version.
    ///
    /// # Errors
    /// As for [`Self::restore`].
    pub fn restore_for_upload(
        &self,
        history: &History,
        target: RestoreTarget,
        dir: &Path,
    ) -> Result<(PathBuf, RestorePoint), BackupError> {
        let (mut catalog, mut damage) = (history.catalog.clone(), None);
        let (snapshot, mut engine) = loop {
            let Some(snapshot) = target.snapshot_in(&catalog) else {
                return Err(no_snapshot(history, damage));
            };
            match self.open_snapshot(&history.timeline, snapshot, dir) {
                Ok(engine) => break (snapshot, engine),
                Err(error) if error.is_of_object() => damage = damage.or(Some(error)),
                Err(error) => return Err(error),
            }
            catalog.snapshots.remove(&snapshot);
        };
        let replayed = self.replay(history, &mut catalog, (snapshot, &mut engine), target);
        let point = replayed.map_err(|error| match (error, damage) {
            (BackupError::Incomplete { reason, last, is_behind }, Some(damage)) => {
                BackupError::Incomplete { reason: format!("{damage}; {reason}"), last, is_behind }
            }
            (error, _) => error,
        })?;
        drop(engine);
        let file = dir.join(FILE);
        // Adopting checksums every page, which would hide damage.
        checkpoint_all(&file).and_then(|_| verify_file(&file))?;
        Ok((file, point))
    }

    /// Replays every snapshot up to the next one and compares the results, using the private
    /// directory `dir`. Returns the problems found.
    ///
    /// # Errors
    /// The store or the local disk fails.
    pub fn verify(&self, history: &History, dir: &Path) -> Result<Vec<String>, BackupError> {
        let mut problems = Vec::new();
        if history.catalog.snapshots.is_empty() {
            problems.push(no_snapshot(history, None).to_string());
        }
        let (mut catalog, mut replayed) = (history.catalog.clone(), None);
        let mut snapshots = history.catalog.snapshots.iter().copied().peekable();
        while let Some(snapshot) = snapshots.next() {
            let next = snapshots.peek().map_or(history.last_index(), |next| next.at.index);
            let range = catalog.range_from(snapshot);
            // The content between a restore entry and the next snapshot is never in the backup.
            let replaced = range.ends_with_restore && range.end.index <= next;
            if replaced && snapshots.peek().is_none() {
                problems.push(format!(
                    "a restore replaced the content at LSN {}, and the backup has no snapshot of the \
                     new content",
                    range.end.index
                ));
            }
            let end = if replaced { range.end.index.previous() } else { next };
            let expected: Option<ContentHash> = replayed.take();
            let mut check = || {
                let mut engine = self.open_snapshot(&history.timeline, snapshot, dir)?;
                let actual = engine.content_hash()?;
                if expected.is_some_and(|hash| hash.at == actual.at && hash != actual) {
                    let index = snapshot.at.index;
                    problems.push(format!("the snapshot at LSN {index} differs from the log"));
                }
                let target = RestoreTarget::Index(end);
                self.replay(history, &mut catalog, (snapshot, &mut engine), target)?;
                Ok::<_, BackupError>(engine.content_hash()?)
            };
            match check() {
                Ok(hash) => replayed = Some(hash),
                Err(error)
                    if error.is_of_object() || matches!(error, BackupError::Incomplete { .. }) =>
                {
                    problems.push(error.to_string());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(problems)
    }

    /// Downloads and decompresses a snapshot, replacing any earlier one in `dir`.
    fn open_snapshot(
        &self,
        timeline: &Timeline,
        name: SnapshotName,
        dir: &Path,
    ) -> Result<SqliteEngine, BackupError> {
        for suffix in ["", "-wal", "-shm"] {
            match std::fs::remove_file(dir.join(format!("{FILE}{suffix}"))) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error)?,
                _ => {}
            }
        }
        let (path, file) = (self.store.snapshot_path(timeline, name), dir.join(FILE));
        let mut download = Download::start(&self.store, self.runtime.handle(), &path, RANGE_BYTES)?;
        let mut output = File::create_new(&file)?;
        let plain = self.store.identities.decode((&path, name.keys.is_some()), &mut download);
        let copied = plain.and_then(|plain| {
            let mut plain = BufReader::with_capacity(1 << 20, plain);
            while let part @ [_, ..] = plain.fill_buf().map_err(|error| damaged(&path, error))? {
                let len = part.len();
                output.write_all(part)?;
                plain.consume(len);
            }
            Ok(())
        });
        drop(output);
        copied.map_err(|error| download.explain(error))?;
        match check_file_pages(&file).and_then(|()| SqliteEngine::open(&file)) {
            Ok(engine) if engine.position() == name.at => Ok(engine),
            Ok(_) => Err(damaged(&path, "its content does not match its name")),
            Err(fault @ (Fault::Full(_) | Fault::FileLimit(_) | Fault::Io(_))) => Err(fault.into()),
            Err(fault) => Err(damaged(&path, fault)),
        }
    }

    /// Applies segments to the content of a snapshot until `target`. Removes damaged segments from
    /// `catalog`.
    fn replay(
        &self,
        history: &History,
        catalog: &mut Catalog,
        (snapshot, engine): (SnapshotName, &mut SqliteEngine),
        target: RestoreTarget,
    ) -> Result<RestorePoint, BackupError> {
        let mut replay = Replay::new(snapshot, target);
        let point = |replay: &Replay| RestorePoint {
            index: replay.position().index,
            time: replay.time(),
            doubt: None,
        };
        let mut segments = self.segments(&history.timeline, catalog.chain(snapshot.at.index));
        let mut damage = None;
        while replay.end().is_none()
            && let Some((name, segment)) = segments.next()
        {
            let last = point(&replay);
            match segment.map(|segment| replay.feed(&segment, engine)) {
                Ok(Ok(())) => damage = None,
                Ok(Err(fault @ (Fault::Full(_) | Fault::FileLimit(_) | Fault::Io(_)))) => {
                    return Err(fault.into());
                }
                Ok(Err(fault)) => {
                    let reason = fault.to_string();
                    return Err(BackupError::Incomplete { reason, last, is_behind: false });
                }
                Err(error) if error.is_of_object() => {
                    damage = Some(error.to_string());
                    catalog.segments.remove(&name);
                    segments = self.segments(&history.timeline, catalog.chain(last.index));
                }
                Err(error) => return Err(error),
            }
        }
        let mut last = point(&replay);
        let reached = RestorePoint { doubt: replay.doubt(&history.catalog), ..last };
        let (next, mut is_behind) = (last.index.next(), false);
        let reason = match replay.end() {
            Some(ReplayEnd::Reached) => return Ok(reached),
            Some(ReplayEnd::RestoreEntry) => format!(
                "a restore replaced the content at LSN {next}, and the backup resumes only with \
                 the next snapshot"
            ),
            Some(ReplayEnd::Unreadable) => {
                format!("LSN {next} cannot be decoded; a newer version may have written it")
            }
            Some(ReplayEnd::Mismatch) => format!("LSN {next} belongs to a different history"),
            Some(ReplayEnd::NoSuchTransaction) => return Err(super::transactions::not_found(next)),
            None => {
                last.time = history.unchanged_until(last.index).unwrap_or_default().max(last.time);
                if matches!(target, RestoreTarget::Time(time) if time <= last.time) {
                    return Ok(reached);
                }
                is_behind = history.last_index() <= last.index;
                damage.unwrap_or_else(|| match is_behind {
                    true => "the backup ends before the requested point".to_owned(),
                    false => format!("the log segment with LSN {next} is missing"),
                })
            }
        };
        Err(BackupError::Incomplete { reason, last, is_behind })
    }

    /// Downloads segments ahead of their use, and yields them in order.
    pub(super) fn segments(
        &self,
        timeline: &Timeline,
        names: Vec<SegmentName>,
    ) -> impl Iterator<Item = (SegmentName, Result<Segment, BackupError>)> {
        let mut downloads = names.into_iter().map(move |name| {
            let (store, timeline) = (self.store.clone(), timeline.clone());
            (name, self.runtime.spawn(async move { store.get_segment(&timeline, name).await }))
        });
        let mut in_flight = VecDeque::new();
        std::iter::from_fn(move || {
            let free = PREFETCH - in_flight.len();
            in_flight.extend(downloads.by_ref().take(free));
            let (name, download) = in_flight.pop_front()?;
            let result = self.runtime.block_on(download);
            let result = result.unwrap_or_else(|error| Err(BackupError::Local(error.to_string())));
            Some((name, result))
        })
    }
}

fn no_snapshot(history: &History, damage: Option<BackupError>) -> BackupError {
    BackupError::NoSnapshot(match (damage, history.catalog.snapshots.first()) {
        (Some(damage), _) => format!("{damage}; there is no earlier snapshot to start from"),
        (None, Some(first)) => {
            let first = RestorePoint { index: first.at.index, time: first.taken.time, doubt: None };
            format!("the requested point is too early; the first restorable point is {first}")
        }
        (None, None) => "the backup has no snapshot, so no point is restorable".to_owned(),
    })
}
