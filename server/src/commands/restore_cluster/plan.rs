//! Decides what `quorate restore-cluster` restores, and finds the obstacles before anything changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use quorate_backup_store::{BackupReader, History, format_time};
use quorate_node::backup::{Manifest, ManifestName, RestoreTarget, SnapshotName};
use quorate_node::configuration::{
    AllowedOrigins, Credentials, DatabaseRules, Grants, HostRejection, MAIN,
};
use quorate_node::{ClusterId, ClusterVersion, WallTime};
use quorate_service::api::databases::CreateRequest;
use quorate_service::api::settings::SettingsJson;
use quorate_service::api::version::VersionView;
use quorate_service::api::view::StatusView;
use quorate_service::auth::{ISSUED_AHEAD_MAX, unix_time};

use super::RestoreCluster;
use super::servers::ServerMap;
use super::source::{self, Source};
use crate::api_client::Client;
use crate::commands::db::check_creation;
use crate::exit::Failure;

/// An error lists this many shards at most.
const PROBLEMS_MAX: usize = 10;

/// The cluster to rebuild.
pub(super) struct Plan {
    pub(super) source: ClusterId,
    cluster_version: ClusterVersion,
    group: String,
    restored_from: Option<ClusterId>,
    /// Why the operator may have meant another cluster.
    pub(super) warning: Option<String>,
    pub(super) databases: Vec<DatabasePlan>,
    pub(super) tie_breakers: Vec<String>,
    pub(super) credentials: Credentials,
    pub(super) allowed_origins: AllowedOrigins,
    /// The keys of the new cluster's backup: its own, or else those of the source.
    pub(super) recipients: Vec<String>,
    /// Describes the new cluster's backup.
    new_backup: &'static str,
    at: Option<WallTime>,
    /// When the manifest with the credentials was written.
    credentials_time: WallTime,
    servers: ServerMap,
    /// The databases that were created too late for the manifest.
    unlisted: BTreeSet<String>,
    /// The databases whose grants and signed tokens are left out, because those may belong to a later one of the name.
    replaced: Vec<String>,
}

/// A database, placed on the new servers.
pub(super) struct DatabasePlan {
    pub(super) name: String,
    rules: DatabaseRules,
    pub(super) shards: Vec<ShardPlan>,
}

pub(super) struct ShardPlan {
    pub(super) history: History,
    pub(super) target: RestoreTarget,
}

impl DatabasePlan {
    pub(super) fn creation(&self) -> CreateRequest {
        CreateRequest { settings: SettingsJson::of(&self.rules), ..CreateRequest::default() }
    }
}

impl Plan {
    pub(super) fn new(
        args: &RestoreCluster,
        reader: &BackupReader,
        status: &StatusView,
    ) -> Result<Self, Failure> {
        let Source { names, newest, warning } =
            source::select(reader, args.cluster.as_deref(), status)?;
        let source = newest.cluster;
        let current = |time| ManifestName::current_at(&names, time);
        let (Some(name), Some(newest_name)) = (current(args.at), current(None)) else {
            let first = names.iter().map(|name| name.time).min().unwrap_or_default();
            let first = format_time(first);
            return Err(Failure::Refused(format!("the backup of the cluster begins at {first}")));
        };
        let mut manifest = reader.manifest(source, name)?;
        let unlisted = unlisted(reader, &manifest, name.time, args.at)?;
        if let Some(unknown) = args.skip.iter().find(|it| manifest.databases.remove(*it).is_none())
        {
            return Err(Failure::Usage(format!(
                "--skip {unknown}: the backup has no such database"
            )));
        }
        let live: BTreeSet<_> = newest.timelines().collect();
        let (mut shards, mut problems) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
        let mut checked_keys = BTreeSet::new();
        for history in reader.histories(manifest.timelines().collect())? {
            let (database, shard) = (history.timeline.database.clone(), &history.timeline.shard);
            match target(&history, args.at, !live.contains(&history.timeline)) {
                Ok((target, snapshot)) => {
                    if snapshot.keys.is_some_and(|keys| checked_keys.insert(keys)) {
                        reader.check_key(&history.timeline, snapshot)?;
                    }
                    shards.entry(database).or_default().push(ShardPlan { history, target })
                }
                Err(problem) => problems.push((problem, format!("{database}/{shard}"))),
            }
        }
        if !problems.is_empty() {
            // The backup that ends first decides which time is possible, so it must be listed.
            problems.sort();
            let listed = problems.iter().take(PROBLEMS_MAX);
            return Err(Failure::Refused(format!(
                "cannot restore {} of the shards; nothing was changed. Choose another time, or leave \
                 out their databases with --skip:{}",
                problems.len(),
                listed
                    .map(|(problem, shard)| format!("\n  {shard}: {problem}"))
                    .collect::<Vec<_>>()
                    .concat()
            )));
        }
        let mut credentials = newest.credentials.clone();
        let mut replaced = Vec::new();
        for (name, database) in &manifest.databases {
            let log = newest.databases.get(name).and_then(|it| it.logs.get(MAIN));
            if log != database.logs.get(MAIN) && end_access(&mut credentials, name, unix_time()) {
                replaced.push(name.clone());
            }
        }
        let servers = ServerMap::new(&manifest.servers, &status.servers, &args.map)?;
        let mut databases = Vec::new();
        for (name, database) in manifest.databases {
            let rules = servers.place(&name, database.rules)?;
            databases.push(DatabasePlan {
                shards: shards.remove(&name).unwrap_or_default(),
                name,
                rules,
            });
        }
        let tie_breakers = servers.masters_for(&manifest.tie_breakers);
        let (old, new) =
            (Vec::from_iter(newest.recipients.iter().cloned()), &status.backup_recipients);
        let recipients = if new.is_empty() { old.clone() } else { new.clone() };
        let new_backup = if status.backup.is_none() {
            "off"
        } else if recipients.is_empty() {
            "not encrypted"
        } else if old.is_empty() || recipients == old {
            "encrypted"
        } else {
            "encrypted, but to other keys than the old one; see `quorate backups recipients`"
        };
        let credentials_time = newest_name.time;
        let at = args.at;
        Ok(Self {
            source,
            cluster_version: newest.cluster_version,
            group: newest.group,
            restored_from: newest.restored_from,
            warning,
            databases,
            tie_breakers,
            credentials,
            allowed_origins: newest.allowed_origins,
            recipients,
            new_backup,
            at,
            credentials_time,
            servers,
            unlisted,
            replaced,
        })
    }

    /// Asks the cluster whether it would accept the databases.
    pub(super) fn validate(&self, client: &Client, status: &StatusView) -> Result<(), Failure> {
        if !status.databases.is_empty() && !status.restoring {
            let rejection = HostRejection::RestorationNeedsEmptyCluster.into();
            return Err(Failure::refused(quorate_service::advice::rejection(&rejection)));
        }
        let VersionView { cluster_version, .. } = client.get("/admin/version")?;
        if cluster_version < self.cluster_version {
            return Err(Failure::Refused(format!(
                "the backup has cluster version {}, but the new cluster has {cluster_version}; nothing \
                 was changed. Upgrade its servers, and run `quorate upgrade finalize`",
                self.cluster_version
            )));
        }
        let mut checked = Vec::new();
        for database in self.databases.iter().filter(|it| !status.databases.contains(&it.name)) {
            if !checked.contains(&&database.rules) {
                check_creation(client, &database.name, database.creation())
                    .map_err(|it| it.with_context(&database.name))?;
                checked.push(&database.rules);
            }
        }
        Ok(())
    }

    pub(super) fn describe(&self) -> String {
        let shards: usize = self.databases.iter().map(|database| database.shards.len()).sum();
        let point = self.at.map_or_else(|| "the end of the backup".to_owned(), format_time);
        let origin = self.restored_from.map(|id| format!(", restored from {id}"));
        let (source, group, origin) = (self.source, &self.group, origin.unwrap_or_default());
        let mut text = format!("cluster:    {source} (group {group}{origin})\n");
        let _ =
            writeln!(text, "databases:  {} (shards: {shards}) at {point}", self.databases.len());
        let (users, changed) = (&self.credentials.users, format_time(self.credentials_time));
        let (tokens, users) =
            (users.values().map(|it| it.tokens.len()).sum::<usize>(), users.len());
        let _ = writeln!(
            text,
            "users:      {users} (tokens: {tokens}) at {changed}, the newest backup"
        );
        let _ = writeln!(text, "servers:    {}", self.servers);
        let _ = writeln!(text, "new backup: {}", self.new_backup);
        for name in &self.unlisted {
            let _ = writeln!(
                text,
                "left out:   {name}, whose settings were not backed up yet; `quorate restore {name} \
                 --from URL` restores its rows"
            );
        }
        for name in &self.replaced {
            let _ = writeln!(
                text,
                "left out:   the grants for {name} and its signed tokens, because it was dropped or \
                 recovered after that time; use `quorate user grant`, and issue new tokens"
            );
        }
        text
    }
}

/// Removes the grants for exactly `database` from users and tokens, and revokes the signed tokens that
/// it accepts at the time `now`. Returns whether there may have been any.
fn end_access(credentials: &mut Credentials, database: &str, now: u64) -> bool {
    let mut has_removed = credentials.signed_tokens.keys().next().is_some();
    Arc::make_mut(&mut credentials.signed_tokens).revoke(database, now + ISSUED_AHEAD_MAX);
    for user in credentials.users.values_mut().map(Arc::make_mut) {
        let limits = user.tokens.values_mut().filter_map(|token| token.limit.as_mut());
        for grants in limits.chain([&mut user.grants]) {
            let others = grants.iter().filter(|(pattern, _)| *pattern != database);
            let kept: Grants = others.map(|(pattern, role)| (pattern.to_owned(), role)).collect();
            has_removed |= kept != *grants;
            *grants = kept;
        }
    }
    has_removed
}

/// The databases whose backup began after `manifest` was `written`, and by the time `at`.
fn unlisted(
    reader: &BackupReader,
    manifest: &Manifest,
    written: WallTime,
    at: Option<WallTime>,
) -> Result<BTreeSet<String>, Failure> {
    let mut timelines = Vec::new();
    for name in reader.databases()?.iter().filter(|it| !manifest.databases.contains_key(*it)) {
        timelines.extend(reader.timelines(Some(name))?);
    }
    timelines.retain(|timeline| timeline.cluster == manifest.cluster);
    let is_late = |history: &History| {
        let began = history.catalog.snapshots.first().map(|first| first.taken.time);
        began.is_some_and(|began| began > written && at.is_none_or(|at| began <= at))
    };
    let late = reader.histories(timelines)?.into_iter().filter(is_late);
    Ok(late.map(|history| history.timeline.database).collect())
}

/// The point to which a shard is restored and the snapshot for it, or why the names of its objects
/// rule that out.
fn target(
    history: &History,
    at: Option<WallTime>,
    is_dropped: bool,
) -> Result<(RestoreTarget, SnapshotName), String> {
    let end = history.catalog.ranges().iter().map(|range| history.end_time(range)).max();
    let target = match at {
        // A dropped shard has no watermark to show that it was idle after its last write.
        Some(time) if !is_dropped || Some(time) <= end => RestoreTarget::Time(time),
        _ => RestoreTarget::Index(history.last_index()),
    };
    Ok((target, history.snapshot_for(target)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_tokens_of_a_later_database_do_not_open_the_restored_one() {
        let mut credentials = Credentials::default();
        end_access(&mut credentials, "shop", 1000);
        let revoked = |name| credentials.signed_tokens.revocation_of(name).issued_by;
        assert_eq!([revoked("shop"), revoked("other")], [Some(1000 + ISSUED_AHEAD_MAX), None]);
    }
}
