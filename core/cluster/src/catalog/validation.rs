//! Validates the rules of a database, and builds its shards from them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::database::role_of_name;
use crate::catalog::placement::{by_count as placer, lists};
use crate::configuration::{
    Configuration, Database, DatabaseRules, IGNORED_SHARD_NAMES, MAIN, PlacementEntry,
    PlacementRule, QuorumRule, Rejection, Role, ServerStatus, Settings, Shard, ShardRef,
    ShardRules, WILDCARD, check_server_name, check_zone_name,
};
use crate::ids::{LogId, NodeId};

/// The names of the shards that `rules` define, always including [`MAIN`].
pub(crate) fn shard_names(rules: &DatabaseRules) -> BTreeSet<String> {
    let named = rules.shards.keys().filter(|name| *name != WILDCARD && !is_ignored_name(name));
    named.cloned().chain([MAIN.to_owned()]).collect()
}

fn is_ignored_name(name: &str) -> bool {
    IGNORED_SHARD_NAMES.iter().any(|ignored| ignored.eq_ignore_ascii_case(name))
}

/// Validates a shard name, which becomes a directory name on a possibly case-insensitive file
/// system.
pub(crate) fn check_shard_name(database: &str, name: &str) -> Result<(), Rejection> {
    if check_server_name(name).is_ok() && !is_ignored_name(name) {
        return Ok(());
    }
    let shard = name.chars().take(80).collect();
    Err(Rejection::BadShardName { database: database.to_owned(), shard })
}

/// Validates the server and data centre names in `settings`.
pub(crate) fn check_settings(settings: &Settings) -> Result<(), Rejection> {
    let roles = settings.roles.keys().filter(|name| *name != WILDCARD);
    let placements = settings.placements.iter().filter_map(|place| match place {
        PlacementRule::Server(name) => Some(name),
        PlacementRule::NewNode => None,
    });
    let listed = settings.data_centers.values().flatten();
    let names = roles.chain(placements).chain(&settings.owner).chain(listed);
    names.chain(settings.data_centers.keys()).try_for_each(|name| check_server_name(name))?;
    let is_chosen = settings.auto_deploy && settings.placements.contains(&PlacementRule::NewNode);
    if settings.copies.is_some_and(|copies| copies == 0 || !is_chosen) {
        return Err(Rejection::CopiesNotApplicable);
    }
    settings.zone.as_deref().map_or(Ok(()), check_zone_name)
}

/// The zone in which a database commits if its rules name none: that of its static owner or of its
/// first named server, or else the one with most masters.
pub(crate) fn default_zone(config: &Configuration, settings: &Settings) -> Option<String> {
    let first = settings.placements.iter().find_map(|place| match place {
        PlacementRule::Server(name) => Some(name),
        PlacementRule::NewNode => None,
    });
    let named = settings.owner.as_ref().or(first).and_then(|name| config.by_name(name));
    let zones = || config.masters().filter_map(|(_, server)| settings.zone_of(server));
    let largest =
        zones().min_by_key(|zone| (Reverse(zones().filter(|it| it == zone).count()), *zone));
    named.and_then(|(_, server)| settings.zone_of(server)).or(largest).map(str::to_owned)
}

/// How strictly rules are validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Validation {
    /// All checks apply, as for an operator's command.
    Strict,
    /// For the databases of a cluster that merges into this one. Its other servers join later, so
    /// there may be too few for the number of copies, or none in the zone.
    Imported,
    /// The rules were accepted when an import was reserved. Role changes since then do not
    /// invalidate them, just as for an existing database.
    AlreadyAccepted,
}

/// Builds and validates the shards of one database.
pub(crate) struct ShardBuilder<'a> {
    pub(crate) config: &'a Configuration,
    pub(crate) name: &'a str,
    /// The database, with its new settings.
    pub(crate) database: &'a Database,
    pub(crate) validation: Validation,
}

impl ShardBuilder<'_> {
    /// Builds the shard that `rules` describe. An existing shard (`before`) keeps its copies and
    /// bootstrap state; a new one is bootstrapped.
    pub(crate) fn build(
        &self,
        shard: &str,
        rules: &ShardRules,
        before: Option<&Shard>,
        log: LogId,
    ) -> Result<Shard, Rejection> {
        let settings = &self.database.settings;
        let placements = rules.placements.as_ref().unwrap_or(&settings.placements);
        let (requested, max) = (placements.len(), Configuration::SERVERS_MAX + 1);
        if requested > max {
            let (database, shard) = (self.name.to_owned(), shard.to_owned());
            return Err(Rejection::PlacementTooLarge { database, shard, requested, max: max - 1 });
        }
        for place in placements {
            if let PlacementRule::Server(name) = place {
                check_server_name(name)?;
            }
        }
        let inherited = if rules.placements.is_none() { settings.owner.as_ref() } else { None };
        let old_placements = before.map(|shard| shard.placements.as_slice()).unwrap_or_default();
        let version = self.config.version.next();
        let is_included = |node: &NodeId| {
            settings.copies.is_none() || before.is_some_and(|it| it.copies.contains_key(node))
        };
        let mut built = Shard {
            log,
            placements: lists::placements(self.config, placements, old_placements, is_included),
            owner: None,
            write_quorum: rules.write_quorum,
            read_quorum: rules.read_quorum,
            read_your_writes: rules.read_your_writes,
            copies: before.map(|shard| shard.copies.clone()).unwrap_or_default(),
            revised: before.map_or(version, |shard| shard.revised),
            is_moving: before.is_some_and(|shard| shard.is_moving),
            outgoing: before.map(|shard| shard.outgoing.clone()).unwrap_or_default(),
            bootstrap: before.and_then(|shard| shard.bootstrap.clone()),
            survivors: before.map(|shard| shard.survivors.clone()).unwrap_or_default(),
        };
        if before.is_none() {
            for node in placer::initial_servers(self.view(shard, &built)) {
                lists::insert(&mut built.placements, node);
            }
        }
        if self.validation == Validation::Strict {
            self.check_copies_and_zone(self.view(shard, &built), rules)?;
        }
        self.check_placement(self.view(shard, &built))?;
        if let Some(owner) = rules.owner.as_ref().or(inherited) {
            self.set_owner(shard, &mut built, owner)?;
        }
        if self.validation != Validation::AlreadyAccepted {
            check_quorums(self.view(shard, &built), 0)?;
        }
        let view = self.view(shard, &built);
        let Some(before) = before else {
            return view.started_empty().ok_or_else(|| no_master_online(view));
        };
        check_move(self.view(shard, before), view)?;
        Ok(built)
    }

    /// Checks only what changes, so that a database can get other settings and further shards while
    /// the cluster lacks servers.
    fn check_copies_and_zone(
        &self,
        shard: ShardRef<'_>,
        rules: &ShardRules,
    ) -> Result<(), Rejection> {
        fn voters(it: &Settings) -> impl PartialEq {
            (it.commits_in_zone, it.copies, &it.placements, &it.roles, &it.data_centers)
        }
        let old = self.config.databases.get(self.name).map(|it| &it.settings);
        let new = &self.database.settings;
        if old.is_none_or(|old| old.copies != new.copies) {
            check_copies(shard)?;
        }
        let may_change_voters = |old| rules.placements.is_some() || voters(old) != voters(new);
        if old
            .is_none_or(|old| old.zone != new.zone || new.commits_in_zone && may_change_voters(old))
        {
            check_zone(shard)?;
        }
        Ok(())
    }

    fn view<'s>(&'s self, name: &'s str, shard: &'s Shard) -> ShardRef<'s> {
        let ShardBuilder { config, name: database_name, database, .. } = *self;
        ShardRef { config, database_name, database, name, shard }
    }

    fn check_placement(&self, shard: ShardRef<'_>) -> Result<(), Rejection> {
        if shard.shard.placements.is_empty() {
            let (database, shard) = shard.names();
            return Err(Rejection::EmptyPlacement { database, shard });
        }
        if shard.servers().next().is_none() {
            let servers = shard.missing_servers().map(str::to_owned).collect();
            let (database, shard) = shard.names();
            return Err(Rejection::NoListedServerExists { database, shard, servers });
        }
        if shard.masters().next().is_none() {
            let settings = &shard.database.settings;
            let is_placed = settings.commits_in_zone && shard.wanted_copies().is_some();
            let (database, shard) = shard.names();
            return Err(match settings.zone.clone() {
                Some(zone) if is_placed => {
                    Rejection::NoCopyInZone { shard: format!("{database}/{shard}"), zone }
                }
                _ => Rejection::NoMaster { database, shard },
            });
        }
        Ok(())
    }

    /// Makes `owner` the static owner, and lists it by name so that its entry survives a removal.
    pub(crate) fn set_owner(
        &self,
        name: &str,
        shard: &mut Shard,
        owner: &str,
    ) -> Result<(), Rejection> {
        let (database, shard_name) = (self.name.to_owned(), name.to_owned());
        let server = self.config.by_name(owner);
        let joined = server.map(|(id, _)| PlacementEntry::Joined(id));
        let named = PlacementEntry::Named(owner.to_owned());
        let place =
            shard.placements.iter_mut().find(|p| **p == named || Some(&**p) == joined.as_ref());
        let Some(place) = place else {
            let owner = owner.to_owned();
            return Err(Rejection::OwnerNotListed { database, shard: shard_name, owner });
        };
        let role = match server {
            Some((_, server)) => self.database.role_of(server),
            None => role_of_name(&self.database.settings, owner),
        };
        if role == Role::Replica && self.validation != Validation::AlreadyAccepted {
            let owner = owner.to_owned();
            return Err(Rejection::OwnerIsReplica { database, shard: shard_name, owner });
        }
        *place = named;
        shard.owner = Some(owner.to_owned());
        Ok(())
    }
}

/// Checks that the cluster has enough servers for the shard's number of copies.
pub(crate) fn check_copies(shard: ShardRef<'_>) -> Result<(), Rejection> {
    let masters = shard.config.servers.values().filter(|server| shard.accepts(server)).count();
    match shard.wanted_copies().and(shard.database.settings.copies).map(usize::from) {
        Some(copies) if copies > masters => {
            Err(Rejection::TooManyCopies { database: shard.names().0, copies, masters })
        }
        _ => Ok(()),
    }
}

/// Checks that the database's zone has enough masters that the shard is, or can be, placed on.
pub(crate) fn check_zone(shard: ShardRef<'_>) -> Result<(), Rejection> {
    let settings = &shard.database.settings;
    let needed = match settings.commits_in_zone {
        true => Settings::ZONE_VOTERS_MIN,
        false => usize::from(settings.zone.is_some()),
    };
    let database = shard.database_name.to_owned();
    let configured = shard.wanted_copies().and(settings.copies).map(usize::from);
    if let Some(copies) = configured.filter(|copies| *copies < needed) {
        return Err(Rejection::TooFewCopiesForZone { database, copies, needed });
    }
    let mut zones: BTreeMap<String, usize> = BTreeMap::new();
    for (node, server) in shard.config.servers.iter().filter(|(_, it)| shard.accepts(it)) {
        if let Some(zone) = settings.zone_of(server)
            && (shard.wanted_copies().is_some() || shard.servers().any(|(id, _)| id == *node))
        {
            *zones.entry(zone.to_owned()).or_default() += 1;
        }
    }
    if settings.zone.as_ref().and_then(|zone| zones.get(zone)).unwrap_or(&0) >= &needed {
        return Ok(());
    }
    let (shard, zone) = (format!("{database}/{}", shard.name), settings.zone.clone());
    Err(Rejection::ZoneTooSmall { shard, zone, needed, zones })
}

/// Checks that a shard does not move from running masters to ones that are all away. Its copies
/// could not follow, and would stop serving reads.
fn check_move(from: ShardRef<'_>, to: ShardRef<'_>) -> Result<(), Rejection> {
    let has_online_master = |shard: ShardRef<'_>| {
        shard.masters().any(|(_, server)| server.status == ServerStatus::Online)
    };
    if has_online_master(to) || !has_online_master(from) {
        return Ok(());
    }
    Err(no_master_online(to))
}

fn no_master_online(shard: ShardRef<'_>) -> Rejection {
    let away = shard.masters().map(|(_, server)| server.name.clone()).collect();
    let (database, shard) = shard.names();
    Rejection::NoMasterOnline { database, shard, away }
}

/// Checks that each fixed quorum is within the number of masters the shard could have, minus
/// `removed_masters`. A `<NEW_NODE>` marker allows any number, or the database's number of copies.
pub(crate) fn check_quorums(shard: ShardRef<'_>, removed_masters: usize) -> Result<(), Rejection> {
    let settings = &shard.database.settings;
    let awaited =
        shard.missing_servers().filter(|name| role_of_name(settings, name) == Role::Master);
    let max_masters = match shard.shard.placements.contains(&PlacementEntry::NewNode) {
        true => match shard.wanted_copies() {
            Some(_) if settings.commits_in_zone => Settings::ZONE_VOTERS_MIN,
            Some(copies) => copies,
            None => Configuration::SERVERS_MAX,
        },
        false => (shard.masters().count() + awaited.count()).saturating_sub(removed_masters),
    };
    let quorums = [("writeQuorum", shard.write_quorum()), ("readQuorum", shard.read_quorum())];
    for (key, quorum) in quorums {
        if let QuorumRule::Count(requested) = quorum
            && quorum.copies(max_masters) > max_masters
        {
            let (database, shard) = shard.names();
            let key = key.to_owned();
            return Err(Rejection::QuorumTooLarge { database, shard, key, requested, max_masters });
        }
    }
    Ok(())
}
