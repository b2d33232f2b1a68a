//! Applies the recovery of shards that have lost their quorum.
//!
//! Each shard gets a new log, which starts from the survivor's content as an imported one does. The old
//! log counts as dropped, so none of its messages can reach the new one. Its copies are archived only
//! when the new log has started: until then the survivor may fail, and the next best copy is needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::changes;
use crate::catalog::placement::lists;
use crate::configuration::{
    Applied, Configuration, CopyStatus, ImportOrigin, PlacementEntry, RecoveredContent, Rejection,
    Role, Settings, Shard, ShardRef, servers,
};
use crate::ids::{LogId, NodeId};
use crate::version::ClusterVersion;

/// The recovery of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardRecovery {
    /// The shard's current log.
    pub log: LogId,
    /// The history that is continued, the server that starts the new log, and its content.
    pub origin: ImportOrigin,
}

impl Shard {
    /// The origin of a recovery whose new log has not started yet.
    #[must_use]
    pub fn unfinished_recovery(&self) -> Option<ImportOrigin> {
        self.bootstrap.as_ref()?.origin.filter(|origin| origin.recovered.is_some())
    }

    /// Whether a recovery has left the shard without content, until a file is restored into it.
    #[must_use]
    pub fn awaits_content(&self) -> bool {
        self.unfinished_recovery().is_some_and(|it| it.recovered == Some(RecoveredContent::Awaited))
    }
}

impl ShardRef<'_> {
    /// The masters that have survived the shard's last recovery, and have or will get a copy.
    ///
    /// The new log starts with one voter, so a quorum of its voters would be a single disk. The write
    /// quorum therefore counts at least these. That changes nothing once they all vote again.
    /// Test: `write_after_a_recovery_needs_a_majority_of_the_surviving_masters`.
    pub fn surviving_masters(self) -> impl Iterator<Item = NodeId> {
        let gets_copy = move |node: &NodeId| match self.shard.copies.get(node) {
            Some(CopyStatus::Offline) | None => false,
            Some(CopyStatus::NotAvailable) => self.database.settings.auto_deploy,
            Some(_) => true,
        };
        let is_master = move |node: &NodeId| self.masters().any(|(id, _)| id == *node);
        self.shard.survivors.iter().copied().filter(gets_copy).filter(is_master)
    }
}

/// Applies [`ConfigCommand::RecoverShards`](crate::configuration::ConfigCommand::RecoverShards), entirely or not at all.
pub(crate) fn recover(
    config: &mut Configuration,
    shards: &[ShardRecovery],
    absent: &BTreeSet<NodeId>,
) -> Result<Applied, Rejection> {
    let mut next = config.clone();
    for recovery in shards {
        let log = restart(&mut next, *recovery, absent)?;
        let has_gate = next.cluster_version >= ClusterVersion::SAFE_DEFAULTS;
        // Settings change with the plan that an operator has approved, and not with the upload that
        // follows it, perhaps days later.
        // Test: `recovery_from_the_backup_changes_only_the_settings_that_its_plan_names`.
        let changes_settings = match recovery.origin.recovered {
            Some(RecoveredContent::Awaited) => has_gate,
            Some(RecoveredContent::Upload(_)) => !has_gate,
            Some(RecoveredContent::Copy(_)) | None => true,
        };
        if changes_settings {
            provide_voters(&mut next, log, recovery.origin.node, absent)?;
        }
        if has_gate {
            record_survivors(&mut next, log, absent);
        }
    }
    *config = next;
    Ok(Applied::Changed)
}

fn record_survivors(config: &mut Configuration, log: LogId, absent: &BTreeSet<NodeId>) {
    let masters = config.shard_of(log).into_iter().flat_map(ShardRef::masters);
    let survivors = BTreeSet::from_iter(masters.map(|(node, _)| node));
    changes::change_shard(config, log, |shard| shard.survivors = &survivors - absent);
}

/// Makes a shard start again from `origin`, and returns its new log.
fn restart(
    config: &mut Configuration,
    ShardRecovery { log, origin }: ShardRecovery,
    absent: &BTreeSet<NodeId>,
) -> Result<LogId, Rejection> {
    let is_upload = matches!(origin.recovered, Some(RecoveredContent::Upload(_)));
    let old = config.shard_of(log).filter(|old| !is_upload || old.shard.awaits_content());
    let old = old.ok_or(Rejection::UnknownLog { log })?;
    if !config.servers.contains_key(&origin.node) {
        return Err(Rejection::UnknownServer { server: origin.node.short() });
    }
    // The upload is stored under the id of the waiting log, which no server has opened.
    let log = if is_upload { log } else { config.last_log.next() };
    let mut shard = Shard { log, outgoing: BTreeSet::new(), ..old.shard.clone() };
    shard.start_from(origin.node, origin, config.version.next());
    if shard.awaits_content() {
        shard.placements.clone_from(&old.shard.placements);
    }
    // The plan has counted on a master for the upload. A list of lost servers would never get another.
    let is_master = |node: &NodeId| old.database.role_of(&config.servers[node]) == Role::Master;
    if is_upload
        && config.cluster_version >= ClusterVersion::SAFE_DEFAULTS
        && old.wanted_copies().is_none()
        && !shard.copies.keys().any(|node| config.servers.contains_key(node) && is_master(node))
        && let Some(master) = config.servers.keys().find(|it| !absent.contains(it) && is_master(it))
    {
        shard.copies.insert(*master, CopyStatus::Synchronizing);
        lists::insert(&mut shard.placements, *master);
    }
    if old.wanted_copies().is_some() {
        // Their copies are of no use now, so there is nothing to wait for.
        shard
            .placements
            .retain(|it| !matches!(it, PlacementEntry::Joined(id) if absent.contains(id)));
    }
    if !old.database.settings.auto_deploy {
        // Nothing else would request the copies that were deployed before.
        let deployed = old.shard.copies.iter().filter(|(node, status)| {
            !absent.contains(node)
                && !matches!(status, CopyStatus::NotAvailable | CopyStatus::Offline)
        });
        shard.copies.extend(deployed.map(|(node, _)| (*node, CopyStatus::Synchronizing)));
    }
    let ((name, shard_name), mut database) = (old.names(), old.database.clone());
    config.last_log = config.last_log.max(log);
    database.shards.insert(shard_name, Arc::new(shard));
    let database = lists::reconcile_database(config, database);
    config.databases.insert(&name, database);
    Ok(log)
}

/// Lifts the settings that would leave a recovered shard with `survivor` as its only voter for good.
fn provide_voters(
    config: &mut Configuration,
    log: LogId,
    survivor: NodeId,
    absent: &BTreeSet<NodeId>,
) -> Result<(), Rejection> {
    let has_master = |config: &Configuration| {
        config.shard_of(log).is_some_and(|it| {
            // The shard is placed on the survivor only when that uploads its content.
            let role = config.servers.get(&survivor).map(|server| it.database.role_of(server));
            it.masters().any(|(id, _)| !absent.contains(&id))
                || it.shard.awaits_content() && role == Some(Role::Master)
        })
    };
    let shard = config.shard_of(log).ok_or(Rejection::UnknownLog { log })?;
    let present = config.servers.iter().filter(|(node, _)| !absent.contains(node));
    let masters = present.filter(|(_, it)| shard.database.role_of(it) == Role::Master).count();
    if shard.database.settings.commits_in_zone
        && (masters < Settings::ZONE_VOTERS_MIN || !has_master(config))
    {
        let (name, mut database) = (shard.database_name.to_owned(), shard.database.clone());
        (database.settings.commits_in_zone, database.settings.zone) = (false, None);
        config.databases.insert(&name, database);
    }
    if !has_master(config) {
        servers::set_role(config, survivor, Role::Master)?;
    }
    Ok(())
}
