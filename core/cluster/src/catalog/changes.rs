//! Applies the commands that create, change and drop databases, shards and copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::catalog::placement::lists;
use crate::catalog::validation::{
    ShardBuilder, Validation, check_settings, check_shard_name, default_zone, shard_names,
};
use crate::configuration::{
    Applied, Configuration, CopyStatus, CopyUpdate, Database, DatabaseRules, MAIN, Rejection,
    Shard, ShardRef, ShardRules, check_server_name,
};
use crate::ids::{ConfigVersion, DatabaseId, LogId, NodeId};

pub(crate) fn configure(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
    (rules, drop): (&DatabaseRules, &BTreeSet<String>),
    based_on: Option<u32>,
) -> Result<Applied, Rejection> {
    let changed = changed_database(config, name, id, (rules, drop))?;
    let is_stale =
        based_on.is_some_and(|it| it != DatabaseRules::of(&config.databases[name]).checksum());
    match build_and_store(config, name, changed, rules, Validation::Strict)? {
        // A repetition of the command is stale too, but changes nothing.
        Applied::Changed if is_stale => Err(Rejection::SettingsChanged { name: name.to_owned() }),
        applied => Ok(applied),
    }
}

pub(crate) fn create(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
    rules: &DatabaseRules,
    validation: Validation,
) -> Result<Applied, Rejection> {
    let empty = new_database(config, name, id, rules)?;
    build_and_store(config, name, empty, rules, validation)
}

pub(crate) fn new_database(
    config: &Configuration,
    name: &str,
    id: DatabaseId,
    rules: &DatabaseRules,
) -> Result<Database, Rejection> {
    if check_server_name(name).is_err() {
        return Err(Rejection::BadDatabaseName { name: name.chars().take(80).collect() });
    }
    // Names become directories, and some file systems are case-insensitive.
    if let Some(taken) = config.databases.similar_name(name) {
        return Err(Rejection::DatabaseExists { name: taken.to_owned() });
    }
    if let Some((cluster, reservation)) = config.reservation_for(name) {
        let (name, server) = (name.to_owned(), reservation.name.clone());
        return Err(Rejection::NameReserved { name, server, cluster });
    }
    if !config.expect_met {
        let present = u32::try_from(config.servers.len()).unwrap_or(u32::MAX);
        return Err(Rejection::ExpectNotMet { expected: config.defaults.expect, present });
    }
    let (reserved, _) = config.reserved_counts();
    if config.databases.len() + reserved >= Configuration::DATABASES_MAX {
        return Err(Rejection::TooManyDatabases { max: Configuration::DATABASES_MAX });
    }
    let created = config.version.next();
    let settings = rules.settings.clone();
    Ok(Database { id, created, settings, host_record: None, shards: BTreeMap::new() })
}

/// The database with the new settings and without the dropped shards.
pub(crate) fn changed_database(
    config: &Configuration,
    name: &str,
    id: DatabaseId,
    (rules, drop): (&DatabaseRules, &BTreeSet<String>),
) -> Result<Database, Rejection> {
    let mut database = Database::clone(database(config, name, id)?);
    for shard in drop {
        if shard == MAIN {
            return Err(Rejection::MainShard { database: name.to_owned() });
        }
        if rules.shards.contains_key(shard) {
            let (database, shard) = (name.to_owned(), shard.clone());
            return Err(Rejection::DroppedAndNamed { database, shard });
        }
        database.shards.remove(shard).ok_or_else(|| unknown_shard(name, shard))?;
    }
    database.settings = rules.settings.clone();
    Ok(database)
}

/// Builds the shards of `database` from `rules` and stores it in the configuration.
fn build_and_store(
    config: &mut Configuration,
    name: &str,
    database: Database,
    rules: &DatabaseRules,
    validation: Validation,
) -> Result<Applied, Rejection> {
    let built = build_database(config, name, database, rules, validation);
    let (database, last_log) = built.map_err(|mut problems| problems.swap_remove(0))?;
    store_database(config, name, database, last_log)
}

/// Builds the shards of `database` from `rules`. Returns it with the highest log id in use, or a
/// non-empty list of distinct problems.
pub(crate) fn build_database(
    config: &Configuration,
    name: &str,
    mut database: Database,
    rules: &DatabaseRules,
    validation: Validation,
) -> Result<(Database, LogId), Vec<Rejection>> {
    let mut problems: Vec<Rejection> = check_settings(&rules.settings).err().into_iter().collect();
    if database.settings.commits_in_zone && database.settings.zone.is_none() {
        // Ownership never leaves a zone unless the operator names another.
        let before = config.databases.get(name).and_then(|it| it.settings.zone.clone());
        database.settings.zone = before.or_else(|| default_zone(config, &database.settings));
    }
    let mut names = shard_names(rules);
    names.extend(database.shards.keys().cloned());
    if let Err(problem) = check_shard_limits(config, name, names.len()) {
        // There are too many shards to check each one.
        problems.push(problem);
        return Err(problems);
    }
    let inherited = ShardRules::default();
    let mut shards = BTreeMap::new();
    let mut last_log = config.last_log;
    for shard in names {
        let shard_rules = rules.shards.get(&shard).unwrap_or(&inherited);
        let before = database.shards.get(&shard).map(Arc::as_ref);
        let others = shards.keys().chain(database.shards.keys());
        let name_check =
            if before.is_none() { check_new_shard(name, &shard, others) } else { Ok(()) };
        let log = before.map_or_else(|| last_log.next(), |before| before.log);
        let builder = ShardBuilder { config, name, database: &database, validation };
        match name_check.and_then(|()| builder.build(&shard, shard_rules, before, log)) {
            Ok(built) => {
                last_log = last_log.max(log);
                shards.insert(shard, Arc::new(built));
            }
            Err(problem) if problems.contains(&problem) => {}
            Err(problem) => problems.push(problem),
        }
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    database.shards = shards;
    Ok((database, last_log))
}

/// Stores `database` in the configuration and reports whether anything changed.
fn store_database(
    config: &mut Configuration,
    name: &str,
    database: Database,
    last_log: LogId,
) -> Result<Applied, Rejection> {
    let database = lists::reconcile_database(config, database);
    if config.databases.get(name).is_some_and(|before| **before == database) {
        return Ok(Applied::Unchanged);
    }
    config.databases.insert(name, database);
    config.last_log = last_log;
    Ok(Applied::Changed)
}

pub(crate) fn add_shard(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
    (shard, rules): (&str, &ShardRules),
) -> Result<Applied, Rejection> {
    let mut database = Database::clone(database(config, name, id)?);
    check_new_shard(name, shard, database.shards.keys())?;
    check_shard_limits(config, name, database.shards.len() + 1)?;
    let log = config.last_log.next();
    let built = ShardBuilder { config, name, database: &database, validation: Validation::Strict }
        .build(shard, rules, None, log)?;
    database.shards.insert(shard.to_owned(), Arc::new(built));
    store_database(config, name, database, log)
}

pub(crate) fn drop_shard(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
    shard: &str,
) -> Result<Applied, Rejection> {
    let mut database = Database::clone(database(config, name, id)?);
    if shard == MAIN {
        return Err(Rejection::MainShard { database: name.to_owned() });
    }
    database.shards.remove(shard).ok_or_else(|| unknown_shard(name, shard))?;
    config.databases.insert(name, database);
    Ok(Applied::Changed)
}

pub(crate) fn set_owner(
    config: &mut Configuration,
    name: &str,
    id: DatabaseId,
    (shard, owner): (&str, Option<&str>),
) -> Result<Applied, Rejection> {
    let mut database = Database::clone(database(config, name, id)?);
    let before = database.shards.get(shard).ok_or_else(|| unknown_shard(name, shard))?;
    let mut built = Shard { owner: None, ..Shard::clone(before) };
    if let Some(owner) = owner {
        ShardBuilder { config, name, database: &database, validation: Validation::Strict }
            .set_owner(shard, &mut built, owner)?;
    }
    database.shards.insert(shard.to_owned(), Arc::new(built));
    let last_log = config.last_log;
    store_database(config, name, database, last_log)
}

pub(crate) fn set_copies(
    config: &mut Configuration,
    updates: &[CopyUpdate],
) -> Result<Applied, Rejection> {
    let (mut applied, mut rejection) = (Applied::Unchanged, None);
    for update in updates {
        match set_copy(config, *update) {
            Ok(outcome) => applied = applied.or(outcome),
            Err(error) => _ = rejection.get_or_insert(error),
        }
    }
    match rejection {
        Some(rejection) if applied == Applied::Unchanged => Err(rejection),
        _ => Ok(applied),
    }
}

fn set_copy(config: &mut Configuration, update: CopyUpdate) -> Result<Applied, Rejection> {
    let CopyUpdate { log, node, status: to, observed_version: observed } = update;
    let (shard, from) = find_copy(config, log, node)?;
    if from == to {
        return Ok(Applied::Unchanged);
    }
    if observed < shard.shard.revised {
        let ((database, name), revised) = (shard.names(), shard.shard.revised);
        return Err(Rejection::StaleCopyStatus { database, shard: name, revised, observed });
    }
    if !from.may_become(to) {
        let (server, (database, shard)) = (config.name_of(node), shard.names());
        return Err(Rejection::InvalidCopyTransition { server, database, shard, from, to });
    }
    if to != CopyStatus::NotAvailable && !lists::is_online(config, node) {
        return Err(Rejection::ServerAway { server: config.name_of(node) });
    }
    Ok(store_copy_status(config, log, node, to))
}

pub(crate) fn set_offline(
    config: &mut Configuration,
    log: LogId,
    node: NodeId,
    offline: bool,
) -> Result<Applied, Rejection> {
    let (_, from) = find_copy(config, log, node)?;
    let to = match (from, offline) {
        (_, true) => CopyStatus::Offline,
        (CopyStatus::Offline, false) => CopyStatus::NotAvailable,
        (_, false) => from,
    };
    Ok(store_copy_status(config, log, node, to))
}

pub(crate) fn mark_log_initialized(
    config: &mut Configuration,
    log: LogId,
    nodes: &BTreeSet<NodeId>,
) -> Result<Applied, Rejection> {
    config.shard_of(log).ok_or(Rejection::UnknownLog { log })?;
    Ok(change_shard(config, log, |shard| shard.bootstrap = shard.bootstrap_without(nodes)))
}

pub(crate) fn end_moves(
    config: &mut Configuration,
    logs: &[LogId],
    observed: ConfigVersion,
) -> Applied {
    let mut applied = Applied::Unchanged;
    for log in logs {
        let shard = config.shard_of(*log).filter(|it| it.shard.revised <= observed);
        let Some(has_surplus) = shard.map(ShardRef::has_surplus) else { continue };
        applied = applied.or(change_shard(config, *log, |shard| {
            shard.outgoing.clear();
            shard.is_moving &= has_surplus;
        }));
    }
    applied
}

fn store_copy_status(
    config: &mut Configuration,
    log: LogId,
    id: NodeId,
    to: CopyStatus,
) -> Applied {
    let version = config.version.next();
    change_shard(config, log, |shard| {
        if shard.copies.insert(id, to) != Some(to) {
            shard.revised = version;
        }
    })
}

/// Changes one shard. All others stay shared with the previous version.
pub(crate) fn change_shard(
    config: &mut Configuration,
    log: LogId,
    edit: impl Fn(&mut Shard),
) -> Applied {
    let Some(before) = config.shard_of(log) else { return Applied::Unchanged };
    let mut edited = before.shard.clone();
    edit(&mut edited);
    if edited == *before.shard {
        return Applied::Unchanged;
    }
    let ((name, shard), mut database) = (before.names(), before.database.clone());
    database.shards.insert(shard, Arc::new(edited));
    config.databases.insert(&name, database);
    Applied::Changed
}

fn find_copy(
    config: &Configuration,
    log: LogId,
    node: NodeId,
) -> Result<(ShardRef<'_>, CopyStatus), Rejection> {
    let shard = config.shard_of(log).ok_or(Rejection::UnknownLog { log })?;
    let Some(status) = shard.shard.copies.get(&node) else {
        let (database, shard) = shard.names();
        return Err(Rejection::NoCopy { server: config.name_of(node), database, shard });
    };
    Ok((shard, *status))
}

fn database<'a>(
    config: &'a Configuration,
    name: &str,
    id: DatabaseId,
) -> Result<&'a Database, Rejection> {
    config.loads.check_loaded(name)?;
    match config.databases.get(name) {
        Some(database) if database.id == id => Ok(database),
        Some(_) => Err(Rejection::DatabaseRecreated { name: name.to_owned() }),
        None => Err(Rejection::UnknownDatabase { name: name.to_owned() }),
    }
}

fn unknown_shard(database: &str, shard: &str) -> Rejection {
    let shard = shard.chars().take(80).collect();
    Rejection::UnknownShard { database: database.to_owned(), shard }
}

fn check_new_shard<'a>(
    database: &str,
    shard: &str,
    mut existing_names: impl Iterator<Item = &'a String>,
) -> Result<(), Rejection> {
    check_shard_name(database, shard)?;
    let taken = existing_names.find(|existing| existing.eq_ignore_ascii_case(shard));
    let Some(shard) = taken.cloned() else { return Ok(()) };
    Err(Rejection::ShardExists { database: database.to_owned(), shard })
}

/// Checks the per-database and cluster-wide shard limits for a new shard count of database `name`.
fn check_shard_limits(
    config: &Configuration,
    name: &str,
    requested: usize,
) -> Result<(), Rejection> {
    let max = Configuration::SHARDS_MAX;
    if requested > max {
        let database = name.to_owned();
        return Err(Rejection::TooManyShards { database, requested, max });
    }
    let own = config.databases.get(name).map_or(0, |database| database.shards.len());
    let others = config.databases.shard_count() - own;
    let (_, reserved) = config.reserved_counts();
    let (requested, max) = (others + reserved + requested, Configuration::LOGS_MAX);
    if requested > max { Err(Rejection::TooManyLogs { requested, max }) } else { Ok(()) }
}
