//! The operator's requests about placement, and the checks of released and recovered copies.

use std::collections::BTreeSet;

use quorate_node::configuration::{
    ConfigCommand, Configuration, DatabaseRules, ImportOrigin, PlacementRule, RecoveredContent,
    ServerStatus, Settings, ShardRecovery, ShardRef, SqlSettings,
};
use quorate_node::raft::Snapshot;
use quorate_node::{Command, Index, LogId, Term};

use super::World;
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, ensure};

impl World {
    /// Gives `rules` the plan's next change feed and placement.
    pub(super) fn complete_rules(&self, config: Option<&Configuration>, rules: &mut DatabaseRules) {
        let feed = self.plan.feed().and_then(|feed| feed.settings_of(self.issued.len()));
        SqlSettings::edit(&mut rules.settings, |it| it.change_feed = feed);
        config.into_iter().for_each(|config| self.leave_placement_to_cluster(config, rules));
    }

    /// Gives `rules` the next number of copies and zone, as far as the servers of `config` allow.
    fn leave_placement_to_cluster(&self, config: &Configuration, rules: &mut DatabaseRules) {
        let Some(plan) = &self.plan.placement else { return };
        let (turn, settings) = (self.issued.len(), &mut rules.settings);
        let masters = u8::try_from(config.masters().count()).unwrap_or(u8::MAX);
        let copies = plan.copies[turn % plan.copies.len()].min(masters);
        settings.copies = settings.placements.contains(&PlacementRule::NewNode).then_some(copies);
        let zones = Vec::from_iter(config.masters().filter_map(|(_, server)| server.zone.as_ref()));
        let zone = zones.get(turn % 5).copied();
        let at_home = zones.iter().filter(|it| Some(**it) == zone).count();
        settings.zone = if settings.copies.is_some() { zone.cloned() } else { None };
        settings.commits_in_zone = at_home.min(copies.into()) >= Settings::ZONE_VOTERS_MIN;
    }

    /// Changes the number of copies of a database or recovers a shard, if the plan says so.
    pub(super) fn change_placement(&mut self, host: usize) -> CheckResult {
        if self.plan.placement.is_none() {
            return Ok(());
        }
        let node = self.node(host);
        let Some(config) = node.and_then(|node| node.configuration()).cloned() else {
            return Ok(());
        };
        let turn = self.issued.len() % config.databases.len().max(1);
        let Some((name, database)) = config.databases.iter().nth(turn) else { return Ok(()) };
        let command = config.shards().find_map(|it| self.recovery_of(it)).unwrap_or_else(|| {
            let mut rules = Box::new(DatabaseRules::of(database));
            self.complete_rules(Some(&config), &mut rules);
            ConfigCommand::Configure {
                name: name.clone(),
                id: database.id,
                rules,
                drop: [].into(),
                based_on: None,
            }
        });
        self.issue_command(host, Command::Change(command))
    }

    /// The command that recovers `shard` from its most advanced running copy, if another is away. It may
    /// well have a quorum, and the others may return, which must not disturb the new log.
    fn recovery_of(&self, shard: ShardRef<'_>) -> Option<ConfigCommand> {
        let (log, config) = (shard.shard.log, shard.config);
        let holders = shard.servers().filter(|(_, server)| server.status == ServerStatus::Away);
        let absent = BTreeSet::from_iter(holders.map(|(node, _)| node));
        self.plan.placement.as_ref().filter(|it| it.recovers_shards && !absent.is_empty())?;
        let usable = self.running().filter_map(|(_, node)| {
            if node.cluster() != Some(config.cluster) {
                return None;
            }
            let local = node.shard(log)?;
            (local.is_open() && local.blocked_reason().is_none() && local.applied() > Index(0))
                .then(|| (local.applied(), node.id()))
        });
        let (_, node) = usable.filter(|(_, node)| !absent.contains(node)).max()?;
        let recovered = Some(RecoveredContent::Copy(Index::ZERO));
        let origin = ImportOrigin { cluster: config.cluster, node, log, recovered };
        Some(ConfigCommand::RecoverShards { shards: vec![ShardRecovery { log, origin }], absent })
    }

    /// Whether a recovery has given up `log`, and continues from the copy in `dir`.
    pub(super) fn is_salvaged(&self, dir: DirId, log: LogId) -> bool {
        let directory = self.disks.get(dir);
        let ledgers = self.checks.ledgers();
        ledgers.iter().any(|ledger| ledger.salvaged.contains(&(directory.node, log)))
    }

    /// Starts the ledger of a recovered shard, when its survivor stores the `base` of the new log.
    /// Reports `recovery-lacks-entries` if the survivor's copy lacks a write that its log has.
    pub(super) fn check_shard_recovery(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        base: &Snapshot,
    ) -> CheckResult {
        let directory = self.disks.get(dir);
        let Some(cluster) = directory.written_log.cluster else { return Ok(()) };
        let config = self.checks.config_ledger(cluster).and_then(|it| it.last_config_with(log));
        let origin = config.and_then(|it| it.shard_of(log)?.shard.bootstrap.as_ref()?.origin);
        let Some(origin) = origin.filter(|it| it.node == directory.node && base.index == Index(1))
        else {
            return Ok(());
        };
        if let Some(RecoveredContent::Upload(number)) = origin.recovered {
            let at = self.recoveries.downloads.uploads[&number];
            self.check_writes_kept((origin.cluster, origin.log), at)?;
            self.counts.add(Count::RecoveriesFromBackup);
            return self.checks.start_recovered_shard((cluster, log), (origin.log, at), base);
        }
        let copy = self.hosts[host].live_generations.get(&origin.log).copied();
        let copy = copy.or(directory.durable.logs.get(&origin.log).and_then(|it| it.live_copy()));
        let at =
            copy.and_then(|it| directory.volume.position((origin.log, it))).unwrap_or_default();
        let local = self.node(host).and_then(|node| node.shard(origin.log));
        let is_whole = local
            .is_some_and(|it| it.broken().is_none() && it.log().first_lost().is_none())
            || !self.may_have_broken_copy(host, origin.log);
        let last =
            directory.written(origin.log).and_then(|it| it.last_content_before(Term(u64::MAX)));
        ensure(!is_whole || last <= Some(at.index), "recovery-lacks-entries", || {
            format!("host {host} recovers {:?} at {at:?}, but has entry {last:?}", origin.log)
        })?;
        self.check_writes_kept((origin.cluster, origin.log), at)?;
        self.counts.add(Count::ShardRecoveries);
        self.checks.start_recovered_shard((cluster, log), (origin.log, at), base)
    }

    /// Reports `needed-copy-released` if a voter deletes its copy, unless it has to replace that on a
    /// small disk, and two other servers have had one.
    pub(super) fn check_release(&self, (host, dir): (usize, DirId), log: LogId) -> CheckResult {
        let holders = self.disks.iter().filter(|(id, it)| *id != dir && it.volume.has_held(log));
        let directory = self.disks.get(dir);
        let config = self.node(host).and_then(|node| node.configuration());
        let shard = config.and_then(|config| config.shard_of(log));
        let is_placed = shard.is_some_and(|it| it.shard.copies.contains_key(&directory.node));
        let is_small = self.plan.databases.as_ref().is_some_and(|it| it.disk_bytes.is_some());
        if is_placed && is_small && holders.count() >= 2 {
            return Ok(());
        }
        let membership = self.shard_ledger(dir, log).and_then(|it| it.commit_membership.as_ref());
        let votes = membership.is_some_and(|it| it.is_voter(self.disks.get(dir).node));
        ensure(!votes, "needed-copy-released", || {
            format!("host {host} deletes its copy of {log:?}, which has {membership:?}")
        })
    }
}
