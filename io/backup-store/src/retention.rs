//! Deletes what the retention period no longer needs.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use quorate_backup::{Catalog, Manifest, ManifestName, SnapshotName, Sweep, Timeline};
use quorate_raft::ids::ClusterId;
use quorate_raft::time::WallTime;

use super::error::explain;
use super::manifests::MANIFESTS;
use super::store::{LOG, SNAPSHOTS, WATERMARKS};
use super::{BackupError, BackupStore, names};

/// The database and the shard of a timeline.
type ShardName = (String, String);

fn shard_name(timeline: &Timeline) -> ShardName {
    (timeline.database.clone(), timeline.shard.clone())
}

impl BackupStore {
    pub(super) async fn delete(&self, paths: Vec<Path>) -> Result<(), BackupError> {
        let mut left = BTreeSet::from_iter(paths.iter().cloned());
        let mut results = self.objects.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(path) => _ = left.remove(&path),
                // A former owner may be deleting the same objects.
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => {
                    let object = left.pop_first().unwrap_or_default();
                    return Err(BackupError::NotDeleted { object, reason: explain(&error) });
                }
            }
        }
        Ok(())
    }

    /// Deletes the objects before the snapshot `keep`. Snapshots go first, so that an
    /// interruption leaves none whose segments are missing.
    pub(super) async fn prune(
        &self,
        timeline: &Timeline,
        keep: SnapshotName,
    ) -> Result<(), BackupError> {
        let catalog = self.catalog(timeline).await?;
        if !catalog.snapshots.contains(&keep) {
            // Something else has deleted the snapshot, so the older objects are still needed.
            return Ok(());
        }
        let Catalog { snapshots, segments } = catalog.before(keep);
        self.delete(snapshots.iter().map(|name| self.snapshot_path(timeline, *name)).collect())
            .await?;
        let encrypted = snapshots.into_iter().filter(|name| name.keys.is_some());
        self.delete(encrypted.map(|name| self.snapshot_hash_path(timeline, name)).collect())
            .await?;
        self.delete(segments.into_iter().map(|name| self.segment_path(timeline, name)).collect())
            .await
    }

    /// Deletes all objects of a timeline, snapshots first.
    pub(super) async fn delete_timeline(&self, timeline: &Timeline) -> Result<(), BackupError> {
        for folder in [SNAPSHOTS, LOG] {
            self.delete_all(&self.folder(timeline, folder)).await?;
        }
        Ok(())
    }

    /// Deletes earlier manifests and the timelines that only they list, under the conditions of
    /// [`quorate_backup::BackupOp::PruneManifests`].
    pub(super) async fn prune_manifests(
        &self,
        keep: ManifestName,
        current: &Manifest,
    ) -> Result<(), BackupError> {
        let cluster = current.cluster;
        let Some(mut skipped) = self.indexed_timelines(cluster, keep).await? else { return Ok(()) };
        skipped.extend(current.timelines());
        for name in self.manifests(cluster).await?.into_iter().take_while(|name| *name < keep) {
            for timeline in self.indexed_timelines(cluster, name).await?.unwrap_or_default() {
                if timeline.cluster == cluster && skipped.insert(timeline.clone()) {
                    self.delete_timeline(&timeline).await?;
                }
            }
            self.delete_manifest(cluster, name).await?;
        }
        Ok(())
    }

    /// Carries out [`quorate_backup::BackupOp::PutOrigin`]. The object names the shards that the cluster has
    /// taken over.
    pub(super) async fn put_origin(
        &self,
        first: &Manifest,
        origin: (ClusterId, WallTime),
    ) -> Result<(), BackupError> {
        let shards = Vec::from_iter(first.timelines().map(|it| shard_name(&it)));
        let json = serde_json::to_vec(&shards).map_err(std::io::Error::other)?;
        self.put(&self.origin_path(first.cluster, origin), json).await
    }

    fn origin_path(&self, cluster: ClusterId, origin: (ClusterId, WallTime)) -> Path {
        self.path(&[MANIFESTS, &cluster.to_string(), &names::origin_file(origin)])
    }

    /// Carries out [`quorate_backup::BackupOp::Sweep`].
    pub(super) async fn sweep(&self, sweep: &Sweep) -> Result<(), BackupError> {
        self.delete_unfinished(sweep.unfinished_before).await?;
        self.delete_formers(sweep.current.cluster, sweep).await
    }

    /// Deletes the backups that `cluster` has continued for the retention period, and those that they continued.
    async fn delete_formers(&self, cluster: ClusterId, sweep: &Sweep) -> Result<(), BackupError> {
        let folder = self.path(&[MANIFESTS, &cluster.to_string()]);
        let origin = self.files(&folder, names::parse_origin_file).await?.into_iter().min();
        let Some((former, began)) = origin.filter(|(_, began)| *began <= sweep.continued_before)
        else {
            return Ok(());
        };
        let manifests = self.manifests(former).await?;
        let Some(newest) = manifests.last() else { return Ok(()) };
        let Some(last) = self.indexed_timelines(former, *newest).await? else { return Ok(()) };
        let mut timelines = BTreeSet::new();
        for name in &manifests {
            timelines.extend(self.indexed_timelines(former, *name).await?.unwrap_or_default());
        }
        // A rehearsal is a copy of a cluster that has kept running, and has writes of its own.
        if newest.time > began || self.is_written_after((former, &timelines), began).await? {
            return Ok(());
        }
        let json = self.get(&self.origin_path(cluster, (former, began))).await?;
        let mut continued: BTreeSet<ShardName> = serde_json::from_slice(&json).unwrap_or_default();
        for own in sweep.current.timelines() {
            if continued.contains(&shard_name(&own))
                && self.snapshots(&own).await?.snapshots.is_empty()
            {
                continued.remove(&shard_name(&own));
            }
        }
        // A database that was left out of the restore has no other backup.
        let is_needed = |it: &Timeline| last.contains(it) && !continued.contains(&shard_name(it));
        for timeline in timelines.iter().filter(|it| it.cluster == former && !is_needed(it)) {
            self.delete_timeline(timeline).await?;
        }
        Box::pin(self.delete_formers(former, sweep)).await?;
        if timelines.iter().any(is_needed) {
            return Ok(());
        }
        self.delete_all(&self.path(&[WATERMARKS, &former.to_string()])).await?;
        self.delete_all(&self.path(&[MANIFESTS, &former.to_string()])).await
    }

    async fn is_written_after(
        &self,
        (cluster, timelines): (ClusterId, &BTreeSet<Timeline>),
        time: WallTime,
    ) -> Result<bool, BackupError> {
        if self.watermarks(cluster).await?.iter().any(|mark| mark.time > time) {
            return Ok(true);
        }
        for timeline in timelines {
            if self.recent_catalog(timeline).await?.segments.iter().any(|it| it.committed > time) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn delete_all(&self, folder: &Path) -> Result<(), BackupError> {
        let objects = self.objects.list(Some(folder));
        self.delete(objects.map_ok(|object| object.location).try_collect().await?).await
    }

    /// Deletes the files `NAME#N` that a crash has left in a directory. The library lists none of them. In a bucket,
    /// only a lifecycle rule can find unfinished uploads.
    async fn delete_unfinished(&self, before: WallTime) -> Result<(), BackupError> {
        let Some(root) = self.directory.clone() else { return Ok(()) };
        let timelines = self.timelines(None).await?.into_iter();
        let timelines = timelines
            .map(|it| root.join(&it.database).join(&it.shard).join(names::timeline_id(&it)));
        let folders =
            Vec::from_iter(timelines.chain([MANIFESTS, WATERMARKS].map(|it| root.join(it))));
        let before = UNIX_EPOCH + Duration::from_micros(before.0);
        let is_abandoned = move |file: &walkdir::DirEntry| {
            let suffix = file.file_name().to_str().and_then(|name| name.rsplit_once('#'));
            suffix.is_some_and(|(_, number)| number.parse::<u32>().is_ok())
                && file
                    .metadata()
                    .is_ok_and(|it| it.is_file() && it.modified().is_ok_and(|at| at < before))
        };
        let delete = move || {
            for file in
                folders.iter().flat_map(walkdir::WalkDir::new).flatten().filter(is_abandoned)
            {
                std::fs::remove_file(file.path())?;
                // An empty folder would still be listed as a timeline.
                let mut parents = file.path().ancestors().skip(1).take_while(|it| *it != root);
                let _ = parents.try_for_each(std::fs::remove_dir);
            }
            Ok(())
        };
        tokio::task::spawn_blocking(delete).await.map_err(std::io::Error::other)?
    }
}
