//! Reads and writes the manifests of clusters.
//!
//! Each manifest has an *index* beside it, which is never encrypted. From it a node learns whether
//! the manifest is intact and which timelines it has. Their names are visible in the store anyway.

use std::collections::BTreeSet;

use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use quorate_backup::{Manifest, ManifestName, Timeline};
use quorate_raft::ids::ClusterId;
use quorate_raft::time::WallTime;
use quorate_raft::version::ClusterVersion;
use serde::{Deserialize, Serialize};

use super::encryption::AGE_MAGIC;
use super::error::damaged;
use super::store::check_version;
use super::{BackupError, BackupStore, Recipients, names};

/// Contains a dot, which no database name does.
pub(super) const MANIFESTS: &str = "quorate.manifests";
const MANIFEST_SUFFIX: &str = ".json.zst";
const INDEX_SUFFIX: &str = ".index";

#[derive(Serialize, Deserialize)]
struct ManifestIndex {
    /// The BLAKE3 hash of the stored manifest, in hexadecimal.
    hash: String,
    timelines: BTreeSet<Timeline>,
}

/// The part of a manifest that every release can read.
#[derive(Deserialize)]
struct Versioned {
    cluster_version: ClusterVersion,
}

impl BackupStore {
    fn manifest_path(&self, cluster: ClusterId, name: ManifestName, suffix: &str) -> Path {
        self.path(&[MANIFESTS, &cluster.to_string(), &(names::manifest_stem(name) + suffix)])
    }

    /// The clusters that have stored a manifest.
    pub(super) async fn clusters(&self) -> Result<Vec<ClusterId>, BackupError> {
        self.check_directory().await?;
        let folders = self.folders(&self.path(&[MANIFESTS])).await?;
        Ok(folders.iter().filter_map(|name| ClusterId::parse(name)).collect())
    }

    /// See [`quorate_backup::BackupOp::ListOtherClusters`]. Needs no key.
    pub(super) async fn other_clusters(
        &self,
        own: ClusterId,
    ) -> Result<Vec<(WallTime, ClusterId)>, BackupError> {
        let mut found = Vec::new();
        for cluster in self.clusters().await?.into_iter().filter(|cluster| *cluster != own) {
            let Some(newest) = self.manifests(cluster).await?.pop_last() else { continue };
            // An index that is damaged, or that this node may not read, may list databases too.
            let timelines = self.indexed_timelines(cluster, newest).await.ok().flatten();
            if timelines.is_none_or(|timelines| !timelines.is_empty()) {
                found.push((newest.time, cluster));
            }
        }
        Ok(found)
    }

    pub(super) async fn manifests(
        &self,
        cluster: ClusterId,
    ) -> Result<BTreeSet<ManifestName>, BackupError> {
        let parse = |file: &str| names::parse_manifest_stem(file.strip_suffix(MANIFEST_SUFFIX)?);
        Ok(self
            .files(&self.path(&[MANIFESTS, &cluster.to_string()]), parse)
            .await?
            .into_iter()
            .collect())
    }

    pub(super) async fn get_manifest(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<Manifest, BackupError> {
        let path = self.manifest_path(cluster, name, MANIFEST_SUFFIX);
        let stored = self.get(&path).await?;
        let json = self.identities.decode_all((&path, stored.starts_with(AGE_MAGIC)), &stored)?;
        let Versioned { cluster_version } =
            serde_json::from_slice(&json).map_err(|error| damaged(&path, error))?;
        check_version(&path, cluster_version)?;
        let manifest: Manifest =
            serde_json::from_slice(&json).map_err(|error| damaged(&path, error))?;
        match manifest.cluster == cluster {
            true => Ok(manifest),
            false => Err(damaged(&path, "it belongs to another cluster")),
        }
    }

    /// Refuses the backup of `cluster` if even its oldest manifest has a version that this release
    /// cannot read. Snapshots do not state a version, so without this check a restore that needs no
    /// log segment would take one of a later release for its own.
    pub(super) async fn check_cluster_version(
        &self,
        cluster: ClusterId,
    ) -> Result<(), BackupError> {
        let Some(oldest) = self.manifests(cluster).await?.pop_first() else { return Ok(()) };
        match self.get_manifest(cluster, oldest).await {
            Err(error @ BackupError::Version { .. }) => Err(error),
            // A database can be restored although the manifest is damaged or has another key.
            _ => Ok(()),
        }
    }

    /// The timelines of a manifest; `None` if it or its index is missing or damaged.
    pub(super) async fn indexed_timelines(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<Option<BTreeSet<Timeline>>, BackupError> {
        let read = async {
            let path = self.manifest_path(cluster, name, INDEX_SUFFIX);
            let json = self.identities.decode_all((&path, false), &self.get(&path).await?)?;
            let stored = self.get(&self.manifest_path(cluster, name, MANIFEST_SUFFIX)).await?;
            let index = serde_json::from_slice::<ManifestIndex>(&json).ok();
            Ok(index.filter(|index| index.hash == blake3::hash(&stored).to_string()))
        };
        match read.await {
            Ok(index) => Ok(index.map(|index| index.timelines)),
            Err(
                BackupError::Missing(_) | BackupError::Damaged { .. } | BackupError::Archived(_),
            ) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a manifest, unless the store has it intact. This carries out
    /// [`quorate_backup::BackupOp::PutManifest`].
    pub(super) async fn put_manifest(
        &self,
        name: ManifestName,
        manifest: &Manifest,
        recipients: &Recipients,
    ) -> Result<(), BackupError> {
        // A store that cannot be read may still accept the manifest. Audits report that.
        if let Ok(Some(_)) = self.indexed_timelines(manifest.cluster, name).await {
            return Ok(());
        }
        let json = serde_json::to_vec(manifest).map_err(std::io::Error::other)?;
        let stored = recipients.encode(&json)?;
        let (hash, timelines) = (blake3::hash(&stored).to_string(), manifest.timelines().collect());
        let index = serde_json::to_vec(&ManifestIndex { hash, timelines });
        let index = Recipients::default().encode(&index.map_err(std::io::Error::other)?)?;
        self.put(&self.manifest_path(manifest.cluster, name, INDEX_SUFFIX), index).await?;
        self.put(&self.manifest_path(manifest.cluster, name, MANIFEST_SUFFIX), stored).await
    }

    /// Whether the store has a manifest and its index.
    pub(super) async fn has_manifest(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<bool, BackupError> {
        for suffix in [MANIFEST_SUFFIX, INDEX_SUFFIX] {
            match self.objects.head(&self.manifest_path(cluster, name, suffix)).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(false),
                found => found?,
            };
        }
        Ok(true)
    }

    pub(super) async fn delete_manifest(
        &self,
        cluster: ClusterId,
        name: ManifestName,
    ) -> Result<(), BackupError> {
        self.delete(
            [MANIFEST_SUFFIX, INDEX_SUFFIX].map(|it| self.manifest_path(cluster, name, it)).into(),
        )
        .await
    }
}
