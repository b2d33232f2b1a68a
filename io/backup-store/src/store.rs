//! Reads and writes the objects of a backup.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use quorate_backup::{Catalog, Segment, SegmentName, SnapshotName, Timeline, Uptime, Watermark};
use quorate_raft::ids::{ClusterId, NodeId};
use quorate_raft::version::{ClusterVersion, Versions};

use super::encryption::encrypted_segment;
use super::error::{damaged, explain, missing};
use super::{BackupError, Identities, Observer, Recipients, names, s3};
use quorate_cloud::aws::Variables;

/// The first bytes of a decompressed segment, which a zero and the cluster version follow.
const SEGMENT_MAGIC: &[u8] = b"QRTLOG";
/// Contains a dot, which no database name does.
pub(super) const WATERMARKS: &str = "quorate.watermarks";
const CHECKS: &str = "quorate.checks";
pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const LOG: &str = "log";
/// Appended to the name of an encrypted snapshot for the object with its hash.
const HASH_SUFFIX: &str = ".blake3";
/// How long before a snapshot the segments that follow it may have been closed, by the uptime of
/// another owner. Missing one only causes its entries to be uploaded again.
const LISTING_MARGIN_MICROS: u64 = 600_000_000;

/// A backup location: a directory, or a prefix in an S3 bucket.
#[derive(Clone)]
pub struct BackupStore {
    pub(super) objects: Arc<dyn ObjectStore>,
    /// The same store, with retries that last for minutes.
    persistent: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The location, if it is a directory.
    pub(super) directory: Option<PathBuf>,
    pub(super) identities: Identities,
}

impl std::fmt::Debug for BackupStore {
    /// Omits the client, which holds credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupStore").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl BackupStore {
    /// Opens `s3://BUCKET/PREFIX`, `file:///DIRECTORY` or a path, without accessing it. S3 is
    /// configured by the `AWS_*` environment variables.
    ///
    /// # Errors
    /// [`BackupError::Location`], which does not repeat the location.
    pub fn open(location: &str) -> Result<Self, BackupError> {
        Self::open_with(location, &[], None)
    }

    /// Like [`Self::open`], as if the environment also had these `variables`.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub fn open_with(
        location: &str,
        variables: &[(&str, &str)],
        observer: Option<Observer>,
    ) -> Result<Self, BackupError> {
        match location.split_once("://") {
            Some(("s3", rest)) => Self::s3(rest, &Variables::new(variables), observer),
            Some(("file", path)) if path.starts_with('/') => Self::directory(path),
            None => Self::directory(location),
            Some(_) => Err(invalid("expected s3://BUCKET/PREFIX, file:///DIRECTORY or a path")),
        }
    }

    /// The same store, for work that would have to start again after a failure. It repeats each request for
    /// minutes.
    #[must_use]
    pub fn persistent(&self) -> Self {
        Self { objects: Arc::clone(&self.persistent), ..self.clone() }
    }

    fn s3(
        location: &str,
        variables: &Variables,
        observer: Option<Observer>,
    ) -> Result<Self, BackupError> {
        if location.contains(['@', '?'])
            || variables.store_endpoint().is_some_and(|it| it.contains(['@', '?']))
        {
            return Err(invalid(
                "URLs take no credentials or parameters; set AWS_ACCESS_KEY_ID, \
                 AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL instead",
            ));
        }
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if bucket.is_empty() || !bucket.chars().all(is_valid) {
            return Err(invalid("expected a bucket name after s3://"));
        }
        let [objects, persistent] = s3::clients(bucket, variables, observer).map_err(invalid)?;
        let prefix = Path::parse(prefix).map_err(invalid)?;
        Ok(Self { objects, persistent, prefix, directory: None, identities: Identities::default() })
    }

    fn directory(path: &str) -> Result<Self, BackupError> {
        let absolute = std::path::absolute(path).map_err(invalid)?;
        let resolved = absolute
            .canonicalize()
            .ok()
            .or_else(|| Some(absolute.parent()?.canonicalize().ok()?.join(absolute.file_name()?)));
        let directory = resolved.unwrap_or(absolute);
        let prefix = Path::from_absolute_path(&directory).map_err(invalid)?;
        let objects = LocalFileSystem::new().with_fsync(true).with_automatic_cleanup(true);
        let objects = Arc::new(objects);
        let (directory, identities) = (Some(directory), Identities::default());
        Ok(Self { persistent: objects.clone(), objects, prefix, directory, identities })
    }

    pub(super) async fn get(&self, path: &Path) -> Result<Bytes, BackupError> {
        Ok(self.objects.get(path).await.map_err(missing)?.bytes().await?)
    }

    pub(super) async fn put(&self, path: &Path, bytes: Vec<u8>) -> Result<(), BackupError> {
        let directory = self.check_directory().await?;
        self.objects.put(path, bytes.into()).await?;
        if self.check_directory().await? == directory {
            return Ok(());
        }
        // The directory has disappeared since the first check, and the request has created another.
        // Deleting the object removes that one too, unless it holds anything else.
        self.delete(vec![path.clone()]).await?;
        Err(BackupError::Store("the directory was replaced during an upload".to_owned()))
    }

    /// Creates the location if it is a directory, but not its parents, which may be a missing
    /// mount. The first upload reports a failure.
    pub(super) fn create_directory(&self) {
        use std::os::unix::fs::DirBuilderExt as _;
        if let Some(directory) = &self.directory {
            let _ = std::fs::DirBuilder::new().mode(0o700).create(directory);
        }
    }

    /// Fails if the location is a directory that has disappeared. Recreating it could fill the disk
    /// beneath a mount point. Returns the device and inode of a directory.
    pub(super) async fn check_directory(&self) -> Result<Option<(u64, u64)>, BackupError> {
        use std::os::unix::fs::MetadataExt as _;
        let Some(directory) = &self.directory else { return Ok(None) };
        let checked = tokio::fs::metadata(directory.join(".")).await;
        let checked = checked.map(|metadata| Some((metadata.dev(), metadata.ino())));
        checked.map_err(|error| BackupError::Store(format!("{}: {error}", directory.display())))
    }

    pub(super) fn path(&self, parts: &[&str]) -> Path {
        parts.iter().fold(self.prefix.clone(), |path, part| path.join(*part))
    }

    pub(super) fn folder(&self, timeline: &Timeline, folder: &str) -> Path {
        self.path(&[&timeline.database, &timeline.shard, &names::timeline_id(timeline), folder])
    }

    pub(super) fn snapshot_path(&self, timeline: &Timeline, name: SnapshotName) -> Path {
        self.folder(timeline, SNAPSHOTS).join(names::snapshot_file(name))
    }

    /// The object with the BLAKE3 hash of an encrypted snapshot, in hexadecimal.
    pub(super) fn snapshot_hash_path(&self, timeline: &Timeline, name: SnapshotName) -> Path {
        self.folder(timeline, SNAPSHOTS).join(names::snapshot_file(name) + HASH_SUFFIX)
    }

    pub(super) fn segment_path(&self, timeline: &Timeline, name: SegmentName) -> Path {
        let hour = self.folder(timeline, LOG).join(names::hour_folder(name.uptime));
        hour.join(names::segment_file(name))
    }

    /// The sorted names of the folders in `path`.
    pub(super) async fn folders(&self, path: &Path) -> Result<Vec<String>, BackupError> {
        let listed = self.objects.list_with_delimiter(Some(path)).await?;
        let names = listed.common_prefixes.iter().filter_map(Path::filename);
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    /// The objects under `path` whose names `parse` accepts, in any order.
    pub(super) async fn files<T>(
        &self,
        path: &Path,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, BackupError> {
        let (mut listing, mut parsed) = (self.objects.list(Some(path)), Vec::new());
        while let Some(object) = listing.try_next().await? {
            parsed.extend(object.location.filename().and_then(parse));
        }
        Ok(parsed)
    }

    /// The timelines of one database or of all.
    pub(super) async fn timelines(
        &self,
        database: Option<&str>,
    ) -> Result<Vec<Timeline>, BackupError> {
        self.check_directory().await?;
        let databases = match database {
            Some(name) => vec![name.to_owned()],
            None => self.databases().await?,
        };
        let mut timelines = Vec::new();
        for database in &databases {
            for shard in self.folders(&self.path(&[database])).await? {
                let ids = self.folders(&self.path(&[database, &shard])).await?;
                for (cluster, log) in ids.iter().filter_map(|id| names::parse_timeline_id(id)) {
                    let (database, shard) = (database.clone(), shard.clone());
                    timelines.push(Timeline { database, shard, cluster, log });
                }
            }
        }
        Ok(timelines)
    }

    pub(super) async fn databases(&self) -> Result<Vec<String>, BackupError> {
        let mut folders = self.folders(&self.prefix).await?;
        folders.retain(|name| !name.contains('.'));
        Ok(folders)
    }

    /// Lists all objects of a timeline.
    pub(super) async fn catalog(&self, timeline: &Timeline) -> Result<Catalog, BackupError> {
        let mut catalog = self.snapshots(timeline).await?;
        let log = self.folder(timeline, LOG);
        catalog.segments.extend(self.files(&log, names::parse_segment_file).await?);
        Ok(catalog)
    }

    pub(super) async fn snapshots(&self, timeline: &Timeline) -> Result<Catalog, BackupError> {
        let folder = self.folder(timeline, SNAPSHOTS);
        let snapshots = self.files(&folder, names::parse_snapshot_file).await?;
        Ok(Catalog { snapshots: snapshots.into_iter().collect(), ..Catalog::default() })
    }

    /// Lists the snapshots, and the segments from shortly before the newest one. This keeps a
    /// failover fast however long the retention period is.
    pub(super) async fn recent_catalog(&self, timeline: &Timeline) -> Result<Catalog, BackupError> {
        let mut catalog = self.snapshots(timeline).await?;
        let Some(newest) = catalog.snapshots.last() else { return Ok(catalog) };
        catalog.segments = self.segments_since(timeline, *newest).await?.segments;
        Ok(catalog)
    }

    /// Lists at least the segments from shortly before `snapshot`.
    pub(super) async fn segments_since(
        &self,
        timeline: &Timeline,
        snapshot: SnapshotName,
    ) -> Result<Catalog, BackupError> {
        let since = Uptime(snapshot.uptime.0.saturating_sub(LISTING_MARGIN_MICROS));
        let (log, since) = (self.folder(timeline, LOG), names::hour_folder(since));
        let (hours, mut catalog) = (self.folders(&log).await?, Catalog::default());
        let skipped = hours.partition_point(|hour| *hour < since).saturating_sub(1);
        for hour in hours.into_iter().skip(skipped) {
            let folder = log.clone().join(hour);
            catalog.segments.extend(self.files(&folder, names::parse_segment_file).await?);
        }
        Ok(catalog)
    }

    pub(super) async fn put_segment(
        &self,
        timeline: &Timeline,
        segment: Segment,
        version: ClusterVersion,
        recipients: Recipients,
    ) -> Result<(), BackupError> {
        let path = self.segment_path(timeline, segment.name());
        let file = names::segment_file(segment.name());
        let encode = move || {
            let plain = quorate_codec::append(&segment, [SEGMENT_MAGIC, &[0, version.0]].concat());
            recipients.encode_segment(&file, &plain)
        };
        let bytes = tokio::task::spawn_blocking(encode).await.map_err(std::io::Error::other)??;
        self.put(&path, bytes).await
    }

    /// Checks a segment as far as is possible without a private key. Returns its stored size.
    pub(super) async fn check_segment(
        &self,
        timeline: &Timeline,
        name: SegmentName,
    ) -> Result<u64, BackupError> {
        let path = self.segment_path(timeline, name);
        let stored = self.get(&path).await?;
        if encrypted_segment(&path, &stored)?.is_none() {
            self.decode_segment(&path, name, &stored)?;
        }
        Ok(stored.len() as u64)
    }

    pub(super) async fn get_segment(
        &self,
        timeline: &Timeline,
        name: SegmentName,
    ) -> Result<Segment, BackupError> {
        let path = self.segment_path(timeline, name);
        self.decode_segment(&path, name, &self.get(&path).await?)
    }

    fn decode_segment(
        &self,
        path: &Path,
        name: SegmentName,
        stored: &[u8],
    ) -> Result<Segment, BackupError> {
        let encrypted = encrypted_segment(path, stored)?;
        let plain =
            self.identities.decode_all((path, encrypted.is_some()), encrypted.unwrap_or(stored))?;
        let (version, body) = match plain.strip_prefix(SEGMENT_MAGIC) {
            Some([0, version, body @ ..]) => (ClusterVersion(*version), body),
            _ => return Err(damaged(path, "it is not a log segment")),
        };
        check_version(path, version)?;
        let segment: Segment = quorate_codec::decode(body).map_err(|error| damaged(path, error))?;
        if segment.name() != name {
            return Err(damaged(path, "its content does not match its name"));
        }
        Ok(segment)
    }

    /// Tries each kind of request that a node needs, and names the first that fails.
    pub(super) async fn check(&self, node: NodeId) -> Result<(), BackupError> {
        if let Some(directory) = self.directory.clone() {
            // Deleting an object would also delete the directory, if that has no other.
            let check = move || {
                std::fs::read_dir(&directory).and_then(|_| tempfile::tempfile_in(&directory))
            };
            let checked =
                tokio::task::spawn_blocking(check).await.map_err(std::io::Error::other)?;
            return checked.map(drop).map_err(|error| BackupError::Store(error.to_string()));
        }
        let (folder, content) = (self.path(&[CHECKS]), Bytes::from_static(b"check"));
        let (objects, path) = (&self.objects, folder.clone().join(node.to_string()));
        objects.put(&path, content.clone().into()).await?;
        let in_parts = async {
            let mut upload = objects.put_multipart(&path).await?;
            upload.put_part(content.into()).await?;
            upload.complete().await?;
            objects.put_multipart(&path).await?.abort().await
        };
        let failure =
            |kind, error| BackupError::Store(format!("cannot {kind}: {}", explain(&error)));
        let tried = [
            objects.get(&path).await.map(drop).map_err(|it| failure("read", it)),
            objects
                .list_with_delimiter(Some(&folder))
                .await
                .map(drop)
                .map_err(|it| failure("list", it)),
            in_parts.await.map_err(|it| failure("upload in parts, or abort that", it)),
            self.delete(vec![path.clone()]).await,
        ];
        tried.into_iter().collect()
    }

    pub(super) async fn put_watermarks(
        &self,
        cluster: ClusterId,
        node: NodeId,
        marks: &[Watermark],
    ) -> Result<(), BackupError> {
        let path = self.path(&[WATERMARKS, &cluster.to_string(), &format!("{node}.json")]);
        let json = serde_json::to_vec(marks).map_err(std::io::Error::other)?;
        self.put(&path, json).await
    }

    /// The watermarks of all nodes of a cluster. Unreadable ones are skipped, which only makes the
    /// backup appear older.
    pub(super) async fn watermarks(
        &self,
        cluster: ClusterId,
    ) -> Result<Vec<Watermark>, BackupError> {
        let folder = self.path(&[WATERMARKS, &cluster.to_string()]);
        let mut marks = Vec::new();
        for file in self.files(&folder, |name| Some(name.to_owned())).await? {
            let json = self.objects.get(&folder.clone().join(file)).await?.bytes().await?;
            marks.extend(serde_json::from_slice::<Vec<Watermark>>(&json).unwrap_or_default());
        }
        Ok(marks)
    }
}

fn invalid(reason: impl ToString) -> BackupError {
    BackupError::Location(reason.to_string())
}

/// Refuses an object of a later release. Those of all earlier releases are readable.
pub(super) fn check_version(path: &Path, version: ClusterVersion) -> Result<(), BackupError> {
    let readable = Versions { oldest: ClusterVersion::FIRST, ..Versions::SUPPORTED };
    readable
        .check(version)
        .map_err(|mismatch| BackupError::Version { object: path.to_string(), mismatch })
}
