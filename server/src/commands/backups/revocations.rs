//! Takes the revocations of signed tokens along when one database is restored into another cluster,
//! which may trust the same keys.

use std::collections::BTreeMap;

use quorate_backup_store::BackupReader;
use quorate_node::backup::Timeline;
use quorate_node::configuration::Revocation;
use quorate_service::api::view::StatusView;
use quorate_service::auth::unix_time;
use ureq::http::Method;

use crate::api_client::{Client, segment};
use crate::commands::commit_change;
use crate::exit::Failure;

/// Revokes the tokens for `database` that the cluster of `timeline` has revoked, or a cluster that
/// was rebuilt from it.
pub(super) fn inherit(
    client: &Client,
    reader: &BackupReader,
    timeline: &Timeline,
    database: &str,
) -> Result<(), Failure> {
    let own = client.get::<StatusView>("/status")?.cluster;
    if own == Some(timeline.cluster.to_string()) {
        return Ok(());
    }
    let newest = reader.manifests()?.into_iter().filter_map(|(cluster, names)| {
        Some((cluster, reader.manifest(cluster, *names.last()?).ok()?))
    });
    let mut newest = BTreeMap::from_iter(newest);
    let mut revocation = Revocation::default();
    if !newest.contains_key(&timeline.cluster) {
        eprintln!(
            "warning: the backup's list of revoked tokens cannot be read, so all signed tokens that \
             have been issued for {database} are revoked"
        );
        revocation.issued_by = Some(unix_time());
    }
    let mut clusters = vec![timeline.cluster];
    while let Some(cluster) = clusters.pop() {
        if let Some(manifest) = newest.remove(&cluster) {
            let Revocation { issued_by, keys } =
                manifest.credentials.signed_tokens.revocation_of(database);
            revocation.issued_by = revocation.issued_by.max(issued_by);
            revocation.keys.extend(keys);
            let rebuilt = newest.values().filter(|it| it.restored_from == Some(cluster));
            clusters.extend(rebuilt.map(|it| it.cluster));
        }
    }
    if revocation == Revocation::default() {
        return Ok(());
    }
    let path = format!("/db/{}/signed-tokens", segment(database));
    let inherited = commit_change(client, Method::PATCH, &path, &revocation);
    inherited.map(drop).map_err(|it| it.with_context("cannot take over the revoked tokens"))
}
