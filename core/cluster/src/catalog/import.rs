//! Imports the databases of a single-server cluster into another cluster.
//!
//! The *source* is a cluster whose only server, the *importer*, holds databases. It asks the
//! *target* cluster to reserve their names with
//! [`ConfigCommand::Reserve`](crate::configuration::ConfigCommand::Reserve), seals its shards, and commits
//! [`ConfigCommand::DissolveImporting`](crate::configuration::ConfigCommand::DissolveImporting). The importer then
//! joins the target with a new id, and that `Join` entry creates the databases.
//!
//! Invariants:
//!
//! * *Only the source decides.* The target cannot know whether the source will dissolve, so it
//!   never releases a reservation with databases on its own. Only the source does, or an operator
//!   who drops the name. Only the source's latest request counts ([`ReservationOrder`]), so a delayed
//!   one changes nothing.
//! * *The source dissolves with exactly what was reserved.* The dissolution lists the databases and
//!   is rejected if the configuration differs by then.
//! * *Restrictions travel with the databases.* The reservation carries the host's
//!   [restrictions](crate::configuration::HostRules::restrictions), so the target has them before it has the data.
//!   The dissolution repeats them, and is rejected if they have changed since.
//! * *A shard is imported once.* Its log in the target is bootstrapped with the importer as the
//!   only voter, starting from the imported copy: see [`crate::configuration::ShardBootstrap`]. No write can
//!   precede the content, and a log is initialized only once. Log indexes restart, and the database
//!   gets a new id, so old consistency tokens are recognized as stale.
//! * *The import is atomic.* One entry creates all shards of all reserved databases.
//! * *Capacity is reserved too.* The source no longer exists when the importer arrives, so the
//!   reservation also holds a server slot and space in the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::catalog::changes;
use crate::catalog::database::{rename_in, rename_owner, role_of_name};
use crate::catalog::placement::lists;
use crate::catalog::validation::Validation::{self, AlreadyAccepted};
use crate::configuration::{
    Absorption, Addresses, Applied, Configuration, DatabaseRules, ImportOrigin, ImportReservation,
    ImportedDatabase, PlacementRule, Rejection, ReservationOrder, Role, Server, ServerStatus,
    Shard,
};
use crate::ids::{ClusterId, DatabaseId, Incarnation, LogId, NodeId};
use crate::version::Release;

impl Configuration {
    /// The reservation that keeps this cluster from merging into another, if there is one.
    pub(crate) fn pending_import(&self) -> Option<Rejection> {
        let (cluster, reserved) = self.reservations.iter().next()?;
        Some(Rejection::ImportPending { server: reserved.name.clone(), cluster: *cluster })
    }

    /// Describes this cluster's databases for an import, with their current ids as the new ids.
    pub(crate) fn databases_for_import(&self) -> Vec<ImportedDatabase> {
        let databases = self.databases.iter().map(|(name, database)| ImportedDatabase {
            name: name.clone(),
            source_id: database.id,
            id: database.id,
            rules: DatabaseRules::of(database),
            logs: database.shards.iter().map(|(name, shard)| (name.clone(), shard.log)).collect(),
        });
        databases.collect()
    }

    /// Whether `databases` describes exactly this cluster's databases, ignoring the new ids.
    pub(crate) fn matches_import(&self, databases: &[ImportedDatabase]) -> bool {
        let expected =
            databases.iter().map(|db| ImportedDatabase { id: db.source_id, ..db.clone() });
        self.databases_for_import().into_iter().eq(expected)
    }

    /// The cluster's only server, if there is just one and it has a copy of every shard.
    pub(crate) fn sole_server(&self) -> Option<(NodeId, &Server)> {
        let (id, server) = self.servers.iter().next()?;
        let has_all = self.shards().all(|shard| shard.shard.copies.contains_key(id));
        (self.servers.len() == 1 && has_all).then_some((*id, server))
    }

    /// The source cluster and reservation that hold a database name, if any.
    pub(crate) fn reservation_for(&self, name: &str) -> Option<(ClusterId, &ImportReservation)> {
        let (cluster, reservation) =
            self.reservations.iter().find(|(_, r)| r.contains_database(name))?;
        Some((*cluster, reservation))
    }

    /// The number of databases, including reserved ones. Both count in a merge, because a dissolved
    /// source cluster depends on this one to import its data.
    pub(crate) fn database_count_with_reserved(&self) -> usize {
        self.databases.len() + self.reserved_counts().0
    }

    /// An upper bound on the encoded size after all reserved imports have completed. Commands that
    /// grow the configuration must leave room for them.
    pub(crate) fn encoded_bytes_with_reserved(&self) -> usize {
        let current = self.encoded_bytes();
        if self.reservations.is_empty() {
            return current;
        }
        current.max(self.with_imports_completed().encoded_bytes())
    }

    fn with_imports_completed(&self) -> Self {
        let mut config = self.clone();
        let free_slots = Self::SERVERS_MAX.saturating_sub(config.servers.len());
        // Only the encoded length of the future ids matters, and these are the longest.
        let nodes = (0..).map(|number| NodeId(u128::MAX - number));
        for (node, (cluster, reservation)) in nodes.zip(&self.reservations).take(free_slots) {
            config.reservations.remove(cluster);
            // An import that would fail needs no space.
            let _ = simulate_import(&mut config, *cluster, node, reservation, AlreadyAccepted);
        }
        config
    }

    /// Whether this is `cluster`, or has taken its place through a merge or a recovery.
    pub(crate) fn continues(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster || self.has_ended(cluster)
    }

    /// Whether `cluster` is recorded as having dissolved into this one, or as abandoned for it.
    pub(crate) fn has_ended(&self, cluster: ClusterId) -> bool {
        matches!(self.absorbed.get(&cluster), Some(Absorption::Done | Absorption::Abandoned))
    }

    /// The numbers of reserved databases and shards.
    pub(crate) fn reserved_counts(&self) -> (usize, usize) {
        let all = self.reservations.values();
        all.fold((0, 0), |(d, l), b| (d + b.databases.len(), l + b.log_count()))
    }
}

/// Records the reservation of the source `cluster`, in place of an older one.
pub(crate) fn reserve(
    config: &mut Configuration,
    cluster: ClusterId,
    reservation: &ImportReservation,
) -> Result<Applied, Rejection> {
    if cluster == config.cluster {
        return Err(Rejection::InvalidBootstrapState);
    }
    if config.has_ended(cluster) {
        return Err(Rejection::AlreadyMerged { cluster });
    }
    match config.reservations.get(&cluster) {
        Some(old) if old.attempt > reservation.attempt => return Err(Rejection::StaleAttempt),
        Some(old) if old == reservation => return Ok(Applied::Unchanged),
        _ => config.reservations.remove(&cluster),
    };
    check_name(config, cluster, reservation)?;
    check_server_capacity(config, None)?;
    check_names_and_limits(config, reservation)?;
    // Reject now whatever could fail when the importer joins, because its dissolution cannot be
    // undone.
    let mut trial = config.clone();
    simulate_import(&mut trial, cluster, reservation.importer, reservation, Validation::Imported)?;
    crate::configuration::merge::absorb(config, cluster)?;
    config.reservations.insert(cluster, reservation.clone());
    Ok(Applied::Changed)
}

/// Checks that the importer's server name is free, because it must be able to join after
/// dissolving. A server that is away counts too: the importer would replace it. The exception is the
/// importer itself, whose directory does not know that it was once admitted.
fn check_name(
    config: &Configuration,
    cluster: ClusterId,
    reservation: &ImportReservation,
) -> Result<(), Rejection> {
    let name = reservation.name.clone();
    crate::configuration::rejection::check_server_name(&name)?;
    if let Some((holder, server)) = config.by_name(&name)
        && (holder != reservation.importer || server.status != ServerStatus::Away)
    {
        return Err(Rejection::DuplicateName { name, holder: server.addresses.node });
    }
    // Only other reservations conflict. A plain join under a reserved name is allowed, because it
    // may be that importer with an empty disk.
    let mut others = config.reservations.iter().filter(|(other, _)| **other != cluster);
    match others.find(|(_, other)| other.name == name) {
        Some((cluster, _)) => Err(Rejection::ServerNameReserved { name, cluster: *cluster }),
        None => Ok(()),
    }
}

/// Checks that the cluster has a free server slot, keeping one for each reservation. `from` is the
/// joining node's former cluster and, if it imports databases, its id there.
pub(crate) fn check_server_capacity(
    config: &Configuration,
    from: Option<(ClusterId, Option<NodeId>)>,
) -> Result<(), Rejection> {
    // A node that joins from the source without databases also ends the reservation, so it may use
    // the slot.
    let is_own = |cluster: &ClusterId, reservation: &ImportReservation| {
        from.is_some_and(|(from, old_id)| {
            from == *cluster && old_id.is_none_or(|old_id| old_id == reservation.importer)
        })
    };
    let others = config.reservations.iter().filter(|(cluster, r)| !is_own(cluster, r)).count();
    let max = Configuration::SERVERS_MAX;
    if config.servers.len() + others >= max { Err(Rejection::ClusterFull { max }) } else { Ok(()) }
}

fn check_names_and_limits(
    config: &Configuration,
    reservation: &ImportReservation,
) -> Result<(), Rejection> {
    let taken = |name: &String| {
        config.databases.similar_name(name).is_some() || config.reservation_for(name).is_some()
    };
    let names = reservation.databases.iter().map(|database| database.name.clone());
    let names: Vec<String> = names.filter(taken).take(Rejection::NAMES_MAX).collect();
    if !names.is_empty() {
        return Err(Rejection::NamesTaken { names });
    }
    let (databases, logs) = config.reserved_counts();
    let max = Configuration::DATABASES_MAX;
    if config.databases.len() + databases + reservation.databases.len() > max {
        return Err(Rejection::TooManyDatabases { max });
    }
    let (requested, max) =
        (config.databases.shard_count() + logs + reservation.log_count(), Configuration::LOGS_MAX);
    if requested > max { Err(Rejection::TooManyLogs { requested, max }) } else { Ok(()) }
}

/// Changes the configuration as if the importer had joined as `node`.
fn simulate_import(
    config: &mut Configuration,
    cluster: ClusterId,
    node: NodeId,
    reservation: &ImportReservation,
    validation: Validation,
) -> Result<(), Rejection> {
    config.servers.insert(node, placeholder_server(config, reservation));
    lists::add_server(config, node, None);
    create_imported_databases(config, cluster, (node, &reservation.name), reservation, validation)
}

/// A server entry for the importer, with the longest encoding for every unknown value.
fn placeholder_server(config: &Configuration, reservation: &ImportReservation) -> Server {
    let release = Release { number: [u16::MAX; 3], versions: config.cluster_version.into() };
    let incarnation =
        Incarnation { number: u64::MAX, nonce: u64::MAX, release, writes_before: u64::MAX };
    let server = Server::new(&reservation.name, Addresses::longest(), config.version.next());
    Server { incarnation: Some(incarnation), ..server }
}

/// Releases a reservation at the source cluster's request.
pub(crate) fn release(
    config: &mut Configuration,
    cluster: ClusterId,
    attempt: ReservationOrder,
) -> Result<Applied, Rejection> {
    match config.reservations.get(&cluster) {
        Some(old) if old.attempt > attempt => return Err(Rejection::StaleAttempt),
        Some(_) => config.reservations.remove(&cluster),
        None => return Ok(Applied::Unchanged),
    };
    if config.absorbed.get(&cluster) == Some(&Absorption::Offered) {
        config.absorbed.remove(&cluster);
    }
    Ok(Applied::Changed)
}

/// Drops a reserved database name at an operator's request. `None` if the name is not reserved.
pub(crate) fn drop_reserved_name(config: &mut Configuration, name: &str) -> Option<Applied> {
    let (cluster, _) = config.reservation_for(name)?;
    let reservation = config.reservations.get_mut(&cluster)?;
    reservation.databases.retain(|database| !database.name.eq_ignore_ascii_case(name));
    if reservation.databases.is_empty() {
        config.reservations.remove(&cluster);
    }
    Some(Applied::Changed)
}

/// Dissolves the source cluster. `databases` must match exactly those that are not `archived`.
pub(crate) fn dissolve(
    config: &mut Configuration,
    into: ClusterId,
    addresses: &[std::net::SocketAddr],
    databases: &[ImportedDatabase],
    archived: &BTreeSet<DatabaseId>,
) -> Result<Applied, Rejection> {
    if config.sole_server().is_none() {
        return Err(Rejection::NotAlone);
    }
    if !config.without(archived).matches_import(databases) {
        return Err(Rejection::ImportMismatch);
    }
    crate::configuration::merge::mark_dissolved(
        config,
        into,
        addresses,
        !databases.is_empty(),
        archived.clone(),
    )
}

/// Creates the reserved databases if the joining `node` was the importer of the dissolved
/// `cluster`.
pub(crate) fn complete_import(
    config: &mut Configuration,
    cluster: ClusterId,
    former_id: NodeId,
    node: NodeId,
) -> Result<Applied, Rejection> {
    let reservation = config.reservations.get(&cluster).filter(|r| r.importer == former_id);
    let Some(reservation) = reservation.cloned() else { return Ok(Applied::Unchanged) };
    config.reservations.remove(&cluster);
    let Some(server) = config.servers.get_mut(&node) else { return Ok(Applied::Unchanged) };
    // The importer must be a master, because it is the only initial voter of the imported shards.
    server.role = Role::Master;
    let name = server.name.clone();
    create_imported_databases(config, cluster, (node, &name), &reservation, AlreadyAccepted)?;
    Ok(Applied::Changed)
}

/// Creates the imported databases, with the importer as the only initial voter of each shard.
fn create_imported_databases(
    config: &mut Configuration,
    cluster: ClusterId,
    (node, name): (NodeId, &str),
    reservation: &ImportReservation,
    validation: Validation,
) -> Result<(), Rejection> {
    for database in &reservation.databases {
        let mut rules = database.rules.clone();
        rename(&mut rules, &reservation.name, name);
        ensure_placement(&mut rules, &database.logs, name, true);
        // The importer has to vote, and its zone is not recorded yet.
        rules.settings.commits_in_zone = false;
        changes::create(config, &database.name, database.id, &rules, validation)?;
        let version = config.version.next();
        let Some(mut created) = config.databases.get(&database.name).map(|it| (**it).clone())
        else {
            continue;
        };
        for (shard, &log) in &database.logs {
            let Some(shard) = created.shards.get_mut(shard).map(Arc::make_mut) else { continue };
            let origin = ImportOrigin { cluster, node: reservation.importer, log, recovered: None };
            shard.start_from(node, origin, version);
        }
        config.databases.insert(&database.name, created);
    }
    Ok(())
}

/// Updates the rules if the importer joins under a different server name.
fn rename(rules: &mut DatabaseRules, from: &str, to: &str) {
    if from == to {
        return;
    }
    rules.settings.rename_server(from, to);
    for shard in rules.shards.values_mut() {
        if let Some(placements) = &mut shard.placements {
            rename_in(placements, from, to, PlacementRule::Server);
        }
        rename_owner(&mut shard.owner, from, to);
    }
}

/// Changes the rules so that the server `name` is a master with a copy of every shard in `shards`.
/// `is_implied` says that the `<NEW_NODE>` marker is enough for that.
pub(crate) fn ensure_placement(
    rules: &mut DatabaseRules,
    shards: &BTreeMap<String, LogId>,
    name: &str,
    is_implied: bool,
) {
    let rule = PlacementRule::Server(name.to_owned());
    let placed = |places: &[PlacementRule]| {
        places.contains(&rule) || is_implied && places.contains(&PlacementRule::NewNode)
    };
    for shard in shards.keys() {
        let by_default = placed(&rules.settings.placements);
        let shard_rules = rules.shards.entry(shard.clone()).or_default();
        match &mut shard_rules.placements {
            Some(places) if !placed(places) => places.insert(0, rule.clone()),
            None if !by_default => {
                let mut places = rules.settings.placements.clone();
                places.insert(0, rule.clone());
                shard_rules.owner =
                    shard_rules.owner.take().or_else(|| rules.settings.owner.clone());
                shard_rules.placements = Some(places);
            }
            Some(_) | None => {}
        }
    }
    if role_of_name(&rules.settings, name) == Role::Replica {
        rules.settings.roles.insert(name.to_owned(), Role::Master);
    }
}

/// Whether `node` has yet to import this shard, whose content no other server has.
pub(crate) fn is_pending_importer(shard: &Shard, node: NodeId) -> bool {
    let bootstrap = shard.bootstrap.as_ref();
    bootstrap.is_some_and(|f| f.origin.is_some() && f.pending_voters.contains(&node))
        && !shard.awaits_content()
}
