//! What has become of each timeline, according to the manifests.

use std::collections::BTreeMap;

use quorate_io::backup::{BackupError, BackupReader, History};
use serde::Serialize;

/// Why a timeline has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Fate {
    Dropped,
    /// `restore-cluster` has continued it in another timeline. A copy that was made while the
    /// original kept running does not count.
    Continued,
}

/// The fate of each of `histories`, where it is known.
pub(super) fn fates(
    reader: &BackupReader,
    histories: &[History],
) -> Result<Vec<Option<Fate>>, BackupError> {
    let (mut newest, mut origins) = (BTreeMap::new(), BTreeMap::new());
    for (cluster, names) in reader.manifests()? {
        let Some(&name) = names.last() else { continue };
        newest.extend(reader.manifest_timelines(cluster, name)?.map(|it| (cluster, (name, it))));
        // The origin is unknown without the key.
        let origin = reader.manifest(cluster, name).ok().and_then(|it| it.restored_from);
        origins.extend(origin.map(|origin| (cluster, origin)));
    }
    let fate = |history: &History| {
        let own = &history.timeline;
        let (manifest, timelines) = newest.get(&own.cluster)?;
        if !timelines.contains(own) {
            let began = history.catalog.snapshots.first()?.taken.time;
            return (began < manifest.time).then_some(Fate::Dropped);
        }
        let continues = |other: &History| {
            (&other.timeline.database, &other.timeline.shard) == (&own.database, &own.shard)
                && origins.get(&other.timeline.cluster) == Some(&own.cluster)
                && other.supersedes(history)
        };
        histories.iter().any(continues).then_some(Fate::Continued)
    };
    Ok(histories.iter().map(fate).collect())
}
