//! The operator's actions after the faults, in a run that is within its budget.
//!
//! Operators can ask for a shard that accepts no writes, and can create databases on both sides of a
//! partition. No server may overrule them, so they take those decisions back, by documented steps that
//! keep all data. They go by the committed logs alone, and repair nothing that a server should repair by
//! itself.

use std::collections::BTreeSet;

use quorate_node::configuration::{
    AutoRemove, ConfigCommand, Configuration, CopyStatus, DatabaseRules, MAIN, PlacementEntry,
    QuorumRule, Registration, Role, Server, ServerStatus, Settings, ShardRef, SqlSettings,
};
use quorate_node::{ClusterId, Command, DatabaseId, LogId, NodeId};

use super::World;
use crate::checks::quorum::copies_needed;
use crate::disk::DirId;
use crate::outcome::CheckResult;
use crate::plan::Credentials;
use crate::plan::clock::MS;

impl World {
    /// Sends the next command for each group of hosts that needs one.
    pub(super) fn follow_up(&mut self) -> CheckResult {
        for host in 0..self.hosts.len() {
            let is_stranded = |dir| self.has_nothing_to_import(dir) || self.is_forgotten(dir);
            if self.hosts[host].dir.is_some_and(is_stranded) {
                // The documented step for both is `quorate new-identity` and a restart.
                self.kill(host, false, None)?;
                self.start_afresh(host);
            }
        }
        self.add_expected_server();
        let groups = BTreeSet::from_iter(self.hosts.iter().map(|host| host.plan.credentials));
        for group in groups {
            let Some((config, command)) = self.next_command(group) else { continue };
            let members = self.running().filter(|(_, node)| node.cluster() == Some(config.cluster));
            let hosts = match command {
                // A merge runs on one master, and is renewed there until it has ended.
                Command::Merge { .. } => {
                    let masters =
                        members.filter(|(_, it)| config.masters().any(|(id, _)| id == it.id()));
                    Vec::from_iter(masters.map(|(host, _)| host).take(1))
                }
                _ => Vec::from_iter(members.map(|(host, _)| host)),
            };
            if !hosts.is_empty() {
                let host = self.rng.fault.pick(&hosts);
                self.issue_command(host, command)?;
            }
        }
        Ok(())
    }

    /// Whether a node waits to import databases, all of which an operator has dropped in the meantime.
    fn has_nothing_to_import(&self, dir: DirId) -> bool {
        let identity = &self.disks.get(dir).durable.identity;
        let is_waiting = identity.import.is_some() && identity.cluster.is_none();
        if !is_waiting {
            return false;
        }
        let source = identity.dissolved_from.last();
        let Some(source) = source.and_then(|it| self.checks.config(*it)) else { return false };
        let target = source.dissolved_into.as_ref().and_then(|it| self.checks.config(it.into));
        let was_dropped = |name: &String| {
            let drop = ConfigCommand::DropDatabase { name: name.clone() };
            self.issued.iter().any(|it| matches!(&it.command, Command::Change(it) if *it == drop))
        };
        target.is_some_and(|it| !it.absorbed.contains_key(&source.cluster))
            && !source.databases.is_empty()
            && source.databases.keys().all(was_dropped)
    }

    /// Whether a server was removed from a cluster that has dissolved since, and that no remaining
    /// cluster has a record of. It cannot tell that from the loss of the other servers' disks.
    ///
    /// The servers of a dissolved cluster pass the record on. So one without databases is helped only
    /// if the operator has discarded the record, together with an importer that had never joined.
    fn is_forgotten(&self, dir: DirId) -> bool {
        let directory = self.disks.get(dir);
        let cluster = directory.durable.identity.cluster;
        let Some(former) = cluster.and_then(|it| self.checks.config(it)) else { return false };
        let holds_copies = directory.durable.logs.values().any(|it| it.live_copy().is_some());
        let configs = self.checks.ledgers().iter().filter_map(|it| it.config());
        let mut remaining = configs.filter(|it| it.dissolved_into.is_none());
        let is_record_discarded = self.disks.iter().any(|(_, it)| {
            let identity = &it.durable.identity;
            it.retired.is_some()
                && identity.import.is_some()
                && identity.cluster.is_none()
                && identity.dissolved_from.contains(&former.cluster)
        });
        (holds_copies || is_record_discarded)
            && former.dissolved_into.is_some()
            && !former.servers.contains_key(&directory.node)
            && !remaining.any(|it| {
                it.absorbed.contains_key(&former.cluster)
                    || it.reservations.contains_key(&former.cluster)
            })
    }

    fn next_command(&self, group: Credentials) -> Option<(&Configuration, Command)> {
        let hosts = self.hosts.iter().filter(|it| it.is_up() && it.plan.credentials == group);
        let directories = Vec::from_iter(hosts.filter_map(|it| Some(self.disks.get(it.dir?))));
        let clusters =
            BTreeSet::from_iter(directories.iter().filter_map(|it| it.written_log.cluster));
        let configs = clusters.into_iter().filter_map(|cluster| self.checks.config(cluster));
        let mut configs = Vec::from_iter(configs.filter(|it| it.dissolved_into.is_none()));
        configs.sort_by_key(|config| (!config.databases.is_empty(), config.servers.len()));
        let main = configs.pop()?;
        let drop =
            |name: &String| Command::Change(ConfigCommand::DropDatabase { name: name.clone() });
        // Without engines, databases serve only to fill the configuration log.
        let mut all = configs.iter().chain([&main]);
        if self.plan.databases.is_none()
            && let Some(next) = all.find_map(|it| Some((*it, drop(it.databases.keys().next()?))))
        {
            return Some(next);
        }
        // The target of an import never learns that its source has dissolved into a third cluster.
        if !configs.is_empty() {
            for config in configs.iter().chain([&main]) {
                let has_gone_elsewhere = |source: &ClusterId| {
                    let dissolved =
                        self.checks.config(*source).and_then(|it| it.dissolved_into.as_ref());
                    dissolved.is_some_and(|it| it.into != config.cluster)
                };
                let outdated = config.reservations.iter().filter(|(it, _)| has_gone_elsewhere(it));
                if let Some(reserved) = outdated.flat_map(|(_, it)| &it.databases).next() {
                    return Some((config, drop(&reserved.name)));
                }
            }
        }
        // The other cluster may refuse to import a database whose rules name its servers.
        let mut single =
            configs.iter().chain([&main]).filter(|it| !configs.is_empty() && it.servers.len() == 1);
        if let Some((config, change)) =
            single.find_map(|it| Some((*it, it.shards().find_map(lift_restriction)?)))
        {
            return Some((config, Command::Change(change)));
        }
        let running = BTreeSet::from_iter(directories.iter().map(|directory| directory.node));
        let members = &running & &main.servers.keys().copied().collect();
        // An importer does not replace a server of its name, as a node without databases would.
        let importers = configs.iter().filter(|it| !it.databases.is_empty());
        let mut holders = importers
            .flat_map(|it| it.servers.values())
            .filter_map(|server| main.by_name(&server.name));
        if let Some((node, _)) = holders.find(|(node, _)| !running.contains(node)) {
            let remove = Command::RemoveServer { server: node.to_string() };
            return Some((main, prepare_removal(main, &members).unwrap_or(remove)));
        }
        for other in &configs {
            // Only a single server brings its databases along by itself, only under unused names, and
            // only if it looks for other servers.
            let mut hosts = self.running().filter(|(_, it)| it.cluster() == Some(other.cluster));
            let stays = hosts.any(|(host, _)| !self.looks_for_others(host));
            let is_taken = |name: &String| {
                stays || other.servers.len() > 1 || main.databases.contains_key(name)
            };
            if other.databases.keys().any(is_taken) {
                let merge = Command::Merge { into: main.cluster };
                return Some((
                    other,
                    other.shards().find_map(lift_restriction).map_or(merge, Command::Change),
                ));
            }
        }
        if !running.iter().all(|node| main.servers.contains_key(node)) {
            return None;
        }
        if main.servers.len() > running.len() + self.servers_left_lost(main).len() {
            return Some((main, removal(main, &running)?));
        }
        let has_clients = self.hosts[0].plan.credentials == group;
        let change = main.shards().find_map(lift_restriction);
        let change = change.or_else(|| if has_clients { self.missing_shard(main) } else { None });
        let command = cancel_last_drain(main).or(change.map(Command::Change)).or_else(|| {
            drained_server(main).map(|node| Command::RemoveServer { server: node.to_string() })
        });
        Some((main, command?))
    }

    /// The lost servers that the operator does not remove, so that the cluster has to do without them. In
    /// half of the runs that is all of them, provided that the settings allow writes while they are listed.
    pub(super) fn servers_left_lost(&self, config: &Configuration) -> BTreeSet<NodeId> {
        let gone = self.hosts.iter().filter(|host| host.is_gone).filter_map(|host| host.dir);
        let mut lost = BTreeSet::from_iter(gone.map(|dir| self.disks.get(dir).node));
        lost.retain(|node| {
            config.servers.get(node).is_some_and(|it| is_kept(config, it) && !it.is_draining)
        });
        let works_without = |log, masters: BTreeSet<NodeId>, rule| {
            let ledger = self.checks.ledger(config.cluster, log);
            let voters = ledger.and_then(|it| Some(it.commit_membership.as_ref()?.voters()));
            let has_quorum = |servers: &BTreeSet<NodeId>| {
                let needed = copies_needed(rule, servers.len()).max(servers.len() / 2 + 1);
                servers.is_disjoint(&lost) || (servers - &lost).len() >= needed
            };
            // A server whose copy has been dropped keeps its vote until another server takes it over.
            // Until then the write quorum counts it, although it is no longer a master.
            has_quorum(&masters)
                && voters.map_or(masters.is_disjoint(&lost), |voters| {
                    has_quorum(&voters) && (&masters & &lost).is_subset(&voters)
                })
        };
        let is_writable = |shard: ShardRef<'_>| {
            let masters = shard.masters().map(|(node, _)| node).collect();
            works_without(shard.shard.log, masters, shard.write_quorum())
                && !lost.iter().any(|node| shard.is_static_owner(*node))
        };
        let masters = config.masters().map(|(node, _)| node).collect();
        // An upgrade cannot be finalized while a server is away, and a drain may need its place.
        let stays = self.plan.seed % 8 < 4
            && self.plan.upgrade.is_none()
            && config.servers.values().all(|server| !server.is_draining)
            && works_without(LogId::CONFIGURATION, masters, QuorumRule::Majority)
            && config.shards().all(is_writable);
        if stays { lost } else { BTreeSet::new() }
    }

    /// Starts a new server in place of a lost one, if a cluster waits for more than are left.
    fn add_expected_server(&mut self) {
        let left = self.plan.starting().filter(|it| !self.hosts[it.index].is_gone).count();
        let mut configs =
            self.running().filter_map(|(_, node)| self.checks.config(node.cluster()?));
        let is_needed = configs.any(|it| !it.expect_met && left < it.defaults.expect as usize);
        drop(configs);
        if let Some(host) = self.hosts.iter().position(|host| is_needed && host.is_gone) {
            self.hosts[host].is_gone = false;
            self.start_afresh(host);
        }
    }

    pub(super) fn start_afresh(&mut self, host: usize) {
        if let Some(dir) = self.hosts[host].dir {
            self.disks.get_mut(dir).retire();
        }
        self.new_directory(host);
        self.schedule_start(host, MS);
    }

    /// Creates a database or shard that a client uses.
    fn missing_shard(&self, config: &Configuration) -> Option<ConfigCommand> {
        let direct = self.plan.clients().iter().map(|client| (client.database, client.shard));
        let mut used = direct.chain(self.plan.apps().iter().map(|app| (app.database, app.shard)));
        used.find_map(|(number, shard)| {
            let name = format!("db{number}");
            let Some(database) = config.databases.get(&name) else {
                let id = DatabaseId(self.issued.len() as u128 + 1);
                let mut rules = Box::<DatabaseRules>::default();
                let feed = self.plan.feed().map(|feed| feed.settings.clone());
                SqlSettings::edit(&mut rules.settings, |it| it.change_feed = feed);
                return Some(ConfigCommand::CreateDatabase { name, id, rules });
            };
            let (id, shard, rules) = (database.id, shard.to_owned(), Box::default());
            (!database.shards.contains_key(&shard)).then_some(ConfigCommand::AddShard {
                name,
                id,
                shard,
                rules,
            })
        })
    }
}

/// A server that is being drained, and has nothing left to move.
pub(super) fn drained_server(config: &Configuration) -> Option<NodeId> {
    let draining = config.servers.iter().filter(|(_, server)| server.is_draining);
    draining.map(|(node, _)| *node).find(|node| config.shards_to_move(*node).next().is_none())
}

/// Cancels a drain if operators have since removed, demoted or drained every master that was to take
/// the server's place. Status gives this advice.
fn cancel_last_drain(config: &Configuration) -> Option<Command> {
    let (node, _) = config.masters().next()?;
    let is_blocked = config.masters().all(|(_, server)| server.is_draining);
    is_blocked.then(|| Command::Drain { server: node.to_string(), is_draining: false })
}

/// Removes a server that is gone for good, unless the cluster must do that by itself.
fn removal(config: &Configuration, running: &BTreeSet<NodeId>) -> Option<Command> {
    let gone = config.servers.iter().find(|(node, server)| {
        is_kept(config, server) && server.status == ServerStatus::Away && !running.contains(node)
    });
    let remove = gone.map(|(node, _)| Command::RemoveServer { server: node.to_string() });
    prepare_removal(config, running).or(remove)
}

/// No server can be removed while one of its shards has no complete copy elsewhere. Offline copies
/// are therefore brought back first, and a shard whose rules allow no running server is given others
/// to start on or to move to. Status gives this advice.
fn prepare_removal(config: &Configuration, running: &BTreeSet<NodeId>) -> Option<Command> {
    // The last master cannot be removed, and the refusal says to promote another server.
    if config.masters().all(|(node, _)| !running.contains(&node)) {
        return Some(Command::SetRole { server: running.first()?.to_string(), role: Role::Master });
    }
    let lacks_copy = |shard: &ShardRef<'_>| {
        let mut copies = shard.masters().filter(|(node, _)| running.contains(node));
        !copies.any(|(node, _)| shard.shard.copies.get(&node).is_some_and(|it| it.is_complete()))
    };
    let has_nowhere_to_go = |shard: ShardRef<'_>| {
        let must_start =
            shard.awaits_start() && !shard.shard.placements.contains(&PlacementEntry::NewNode);
        let mut others = shard.holders().chain(shard.shard.outgoing.iter().copied());
        let must_move = others.any(|node| running.contains(&node));
        (must_start || must_move) && shard.masters().all(|(node, _)| !running.contains(&node))
    };
    let remedy =
        |shard| set_online(shard).or_else(|| has_nowhere_to_go(shard).then(|| reset_rules(shard)));
    config.shards().filter(lacks_copy).find_map(remedy).map(Command::Change)
}

/// Whether the cluster keeps `server` listed while it is down.
fn is_kept(config: &Configuration, server: &Server) -> bool {
    server.registration == Registration::Static || config.defaults.auto_remove == AutoRemove::Never
}

/// Whether a vote has nowhere to go: its zone lacks a server for it.
fn lacks_server_in_zone(shard: ShardRef<'_>) -> bool {
    let settings = &shard.database.settings;
    let staying_in = |zone: Option<&str>| {
        let servers = shard.config.servers.iter().filter(|(node, server)| {
            !server.is_draining
                && shard.database.role_of(server) == Role::Master
                && (shard.wanted_copies().is_some() || shard.shard.copies.contains_key(node))
        });
        servers.filter(|(_, server)| settings.zone_of(server) == zone).count()
    };
    let voting_in = |zone| shard.masters().filter(|(_, it)| settings.zone_of(it) == zone).count();
    let draining =
        shard.masters().filter(|(_, it)| it.is_draining && shard.wanted_copies().is_some());
    settings.commits_in_zone && staying_in(settings.zone.as_deref()) < Settings::ZONE_VOTERS_MIN
        || draining
            .map(|(_, it)| settings.zone_of(it))
            .any(|zone| staying_in(zone) < voting_in(zone))
}

/// Brings an offline copy back.
fn set_online(shard: ShardRef<'_>) -> Option<ConfigCommand> {
    let (node, _) =
        shard.shard.copies.iter().find(|(_, status)| **status == CopyStatus::Offline)?;
    Some(ConfigCommand::SetOffline { log: shard.shard.log, node: *node, offline: false })
}

/// Brings an offline copy back, or resets the rules that the servers cannot satisfy.
pub(super) fn lift_restriction(shard: ShardRef<'_>) -> Option<ConfigCommand> {
    if let Some(change) = set_online(shard) {
        return Some(change);
    }
    let masters = Vec::from_iter(shard.masters().map(|(_, server)| &server.name));
    let staying = shard.config.masters().filter(|(_, it)| !it.is_draining);
    let staying =
        staying.filter(|(_, it)| shard.database.configured_role(it) == Role::Master).count();
    // A server whose copy has been dropped keeps its vote until another server takes it over.
    let mut holders = shard.shard.copies.keys().chain(&shard.shard.outgoing);
    let has_draining_holder =
        holders.any(|it| shard.config.servers.get(it).is_some_and(|it| it.is_draining));
    let blocks_drain = has_draining_holder && shard.wanted_copies() > Some(staying);
    if copies_needed(shard.write_quorum(), masters.len()) <= masters.len()
        && !masters.is_empty()
        && !lacks_server_in_zone(shard)
        && !blocks_drain
        && shard.shard.owner.as_ref().is_none_or(|owner| masters.contains(&owner))
        && shard.missing_servers().next().is_none()
    {
        return None;
    }
    Some(reset_rules(shard))
}

/// Gives the database of `shard` the default placement, roles and write quorum.
fn reset_rules(shard: ShardRef<'_>) -> ConfigCommand {
    let read_quorum = shard.database.settings.read_quorum;
    let change_feed = SqlSettings::of(&shard.database.settings).change_feed.clone();
    let host_settings = SqlSettings { change_feed, ..SqlSettings::default() }.encoded();
    let others = shard.database.shards.keys().filter(|name| *name != MAIN);
    let rules = DatabaseRules {
        settings: Settings { read_quorum, host_settings, ..Settings::default() },
        shards: others.map(|name| (name.clone(), Default::default())).collect(),
    };
    ConfigCommand::Configure {
        name: shard.database_name.to_owned(),
        id: shard.database.id,
        rules: Box::new(rules),
        drop: BTreeSet::new(),
        based_on: None,
    }
}
