//! Imports the databases of a single-server cluster into another cluster.
//!
//! The *source* is a cluster whose only server, the *importer*, holds databases. It asks the
//! *target* cluster to reserve their names with
//! [`ConfigCommand::Reserve`](super::ConfigCommand::Reserve), seals its shards, and commits
//! [`ConfigCommand::DissolveBringing`](super::ConfigCommand::DissolveBringing). The importer then
//! joins the target with a new id, and that `Join` entry creates the databases.
//!
//! Invariants:
//!
//! * *Only the source decides.* The target cannot know whether the source will dissolve, so it
//!   never releases a reservation with databases on its own. Only the source does, or an operator
//!   who drops the name. Only the source's latest request counts ([`Attempt`]), so a delayed one
//!   changes nothing.
//! * *The source dissolves with exactly what was reserved.* The dissolution lists the databases and
//!   is rejected if the configuration differs by then.
//! * *A shard is imported once.* Its log in the target is bootstrapped with the importer as the
//!   only voter, starting from the imported copy: see [`super::Founding`]. No write can precede the
//!   content, and a log is initialized only once. Log indexes restart, and the database gets a new
//!   id, so old consistency tokens are recognized as stale.
//! * *The import is atomic.* One entry creates all shards of all reserved databases.
//! * *Capacity is reserved too.* The source no longer exists when the importer arrives, so the
//!   reservation also holds a server slot and space in the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::command::Applied;
use super::database::{CopyStatus, Founding, Origin, PlaceRule};
use super::document::{Absorption, Configuration};
use super::rejection::Rejection;
use super::reservation::{Attempt, Bringing, Brought};
use super::rules::DatabaseRules;
use super::server::{Addresses, Registration, Role, Server, ServerStatus};
use super::validation::Judged;
use super::{Shard, databases, placement};
use crate::ids::{ClusterId, LogId, NodeId, Start};
use crate::protocol::Protocol;

impl Configuration {
    /// Describes this cluster's databases for an import, with their current ids as the new ids.
    #[must_use]
    pub fn to_bring(&self) -> Vec<Brought> {
        let brought = self.databases.iter().map(|(name, database)| Brought {
            name: name.clone(),
            was: database.id,
            id: database.id,
            rules: DatabaseRules::of(database),
            logs: database.shards.iter().map(|(name, shard)| (name.clone(), shard.log)).collect(),
        });
        brought.collect()
    }

    /// Whether `databases` describes exactly this cluster's databases, ignoring the new ids.
    #[must_use]
    pub fn is_all(&self, databases: &[Brought]) -> bool {
        let as_here = databases.iter().map(|it| Brought { id: it.was, ..it.clone() });
        self.to_bring().into_iter().eq(as_here)
    }

    /// The cluster's only server, if there is just one and it has a copy of every shard.
    #[must_use]
    pub fn lone_holder(&self) -> Option<(NodeId, &Server)> {
        let (id, server) = self.servers.iter().next().filter(|_| self.servers.len() == 1)?;
        let whole = self.shards().all(|shard| shard.shard.copies.contains_key(id));
        whole.then_some((*id, server))
    }

    /// The source cluster and reservation that hold a database name, if any.
    #[must_use]
    pub fn reserved(&self, name: &str) -> Option<(ClusterId, &Bringing)> {
        let found = self.bringing.iter().find(|(_, bringing)| bringing.has(name));
        found.map(|(cluster, bringing)| (*cluster, bringing))
    }

    /// The number of databases, including reserved ones. Both count in a merge, because a dissolved
    /// source cluster depends on this one to import its data.
    #[must_use]
    pub fn databases_promised(&self) -> usize {
        self.databases.len() + self.reserved_room().0
    }

    /// An upper bound on the encoded size after all reserved imports have completed. Commands that
    /// grow the configuration must leave room for them.
    pub(super) fn bytes_promised(&self) -> usize {
        let now = self.encoded_bytes();
        if self.bringing.is_empty() {
            now
        } else {
            now.max(self.with_all_brought().encoded_bytes())
        }
    }

    fn with_all_brought(&self) -> Self {
        let mut held = self.clone();
        let room = Self::SERVERS_MAX.saturating_sub(held.servers.len());
        // Only the encoded length of the future ids matters, and these are the longest.
        let nodes = (0..).map(|number| NodeId(u128::MAX - number));
        for (node, (cluster, bringing)) in nodes.zip(&self.bringing).take(room) {
            held.bringing.remove(cluster);
            // An import that would fail needs no space.
            let _ = bring_in(&mut held, *cluster, node, bringing, Judged::Before);
        }
        held
    }

    /// The numbers of reserved databases and shards.
    pub(super) fn reserved_room(&self) -> (usize, usize) {
        let all = self.bringing.values();
        all.fold((0, 0), |(d, l), b| (d + b.databases.len(), l + b.logs()))
    }
}

/// Applies [`ConfigCommand::Reserve`](super::ConfigCommand::Reserve).
pub(super) fn reserve(
    held: &mut Configuration,
    cluster: ClusterId,
    bringing: &Bringing,
) -> Result<Applied, Rejection> {
    if cluster == held.cluster {
        return Err(Rejection::NotFounding);
    }
    if matches!(held.absorbed.get(&cluster), Some(Absorption::Done | Absorption::Abandoned)) {
        return Err(Rejection::BroughtBefore { cluster });
    }
    let before = held.bringing.remove(&cluster);
    if let Some(before) = &before {
        if before.attempt > bringing.attempt {
            return Err(Rejection::OldAttempt);
        }
        if before == bringing {
            held.bringing.insert(cluster, bringing.clone());
            return Ok(Applied::Unchanged);
        }
    }
    check_name(held, cluster, bringing)?;
    check_place(held, None)?;
    check_free(held, bringing)?;
    // Reject now whatever could fail when the importer joins, because its dissolution cannot be
    // undone.
    let mut trial = held.clone();
    bring_in(&mut trial, cluster, bringing.holder, bringing, Judged::Now)?;
    super::merging::absorb(held, cluster)?;
    held.bringing.insert(cluster, bringing.clone());
    Ok(Applied::Changed)
}

/// Checks that the importer's server name is free, because it must be able to join after
/// dissolving. A server that is away counts too: the importer would replace it.
fn check_name(
    held: &Configuration,
    cluster: ClusterId,
    bringing: &Bringing,
) -> Result<(), Rejection> {
    let name = bringing.name.clone();
    super::rejection::check_server_name(&name)?;
    if let Some((_, server)) = held.by_name(&name) {
        return Err(Rejection::DuplicateName { name, holder: server.addresses.node });
    }
    // Only other reservations conflict. A plain join under a reserved name is allowed, because it
    // may be that importer with an empty disk.
    let mut others = held.bringing.iter().filter(|(other, _)| **other != cluster);
    match others.find(|(_, other)| other.name == name) {
        Some((cluster, _)) => Err(Rejection::ServerNameReserved { name, cluster: *cluster }),
        None => Ok(()),
    }
}

/// Checks that the cluster has a free server slot, keeping one for each reservation. `from` is the
/// joining node's former cluster and, if it imports databases, its id there.
pub(super) fn check_place(
    held: &Configuration,
    from: Option<(ClusterId, Option<NodeId>)>,
) -> Result<(), Rejection> {
    // A node that joins from the source without databases also ends the reservation, so it may use
    // the slot.
    let is_its_own = |cluster: &ClusterId, awaited: &Bringing| {
        from.is_some_and(|(from, was)| {
            from == *cluster && was.is_none_or(|was| was == awaited.holder)
        })
    };
    let others = held.bringing.iter().filter(|(cluster, awaited)| !is_its_own(cluster, awaited));
    let max = Configuration::SERVERS_MAX;
    if held.servers.len() + others.count() >= max { Err(Rejection::Full { max }) } else { Ok(()) }
}

fn check_free(held: &Configuration, bringing: &Bringing) -> Result<(), Rejection> {
    let taken = |name: &String| {
        held.databases.keys().any(|existing| existing.eq_ignore_ascii_case(name))
            || held.reserved(name).is_some()
    };
    let names = bringing.databases.iter().map(|database| database.name.clone());
    let names: Vec<String> = names.filter(taken).take(Rejection::NAMES_MAX).collect();
    if !names.is_empty() {
        return Err(Rejection::NamesTaken { names });
    }
    let (databases, logs) = held.reserved_room();
    if held.databases.len() + databases + bringing.databases.len() > Configuration::DATABASES_MAX {
        return Err(Rejection::TooManyDatabases { max: Configuration::DATABASES_MAX });
    }
    let (asked, max) = (held.shards().count() + logs + bringing.logs(), Configuration::LOGS_MAX);
    if asked > max { Err(Rejection::TooManyLogs { asked, max }) } else { Ok(()) }
}

/// Changes the configuration as if the importer had joined as `node`.
fn bring_in(
    held: &mut Configuration,
    cluster: ClusterId,
    node: NodeId,
    bringing: &Bringing,
    judged: Judged,
) -> Result<(), Rejection> {
    held.servers.insert(node, stand_in(held, bringing));
    placement::enter(held, node, None);
    make(held, cluster, (node, &bringing.name), bringing, judged)
}

/// A server entry for the importer, with the longest encoding for every unknown value.
fn stand_in(held: &Configuration, bringing: &Bringing) -> Server {
    let far = std::net::SocketAddr::from(([u16::MAX; 8], u16::MAX));
    Server {
        name: bringing.name.clone(),
        role: Role::Master,
        registration: Registration::Static,
        status: ServerStatus::Online,
        addresses: Addresses { node: far, client: Some(far), http: Some(far) },
        joined: held.version.next(),
        start: Some(Start { number: u64::MAX, nonce: u64::MAX, protocol: Protocol(u16::MAX) }),
        replaces: None,
    }
}

/// Releases a reservation at the source cluster's request.
pub(super) fn release(
    held: &mut Configuration,
    cluster: ClusterId,
    attempt: Attempt,
) -> Result<Applied, Rejection> {
    let Some(bringing) = held.bringing.get(&cluster) else { return Ok(Applied::Unchanged) };
    if bringing.attempt > attempt {
        return Err(Rejection::OldAttempt);
    }
    held.bringing.remove(&cluster);
    if held.absorbed.get(&cluster) == Some(&Absorption::Offered) {
        held.absorbed.remove(&cluster);
    }
    Ok(Applied::Changed)
}

/// Drops a reserved database name at an operator's request. `None` if the name is not reserved.
pub(super) fn give_up(held: &mut Configuration, name: &str) -> Option<Applied> {
    let (cluster, _) = held.reserved(name)?;
    let bringing = held.bringing.get_mut(&cluster)?;
    bringing.databases.retain(|database| !database.name.eq_ignore_ascii_case(name));
    if bringing.databases.is_empty() {
        held.bringing.remove(&cluster);
    }
    Some(Applied::Changed)
}

/// Dissolves the source cluster. `databases` must match its databases exactly.
pub(super) fn dissolve(
    held: &mut Configuration,
    into: ClusterId,
    addresses: &[std::net::SocketAddr],
    databases: &[Brought],
) -> Result<Applied, Rejection> {
    if held.lone_holder().is_none() {
        return Err(Rejection::NotAlone);
    }
    if !held.is_all(databases) {
        return Err(Rejection::BringsOther);
    }
    super::merging::end(held, into, addresses, true)
}

/// Creates the reserved databases if the joining `node` was the importer of the dissolved
/// `cluster`.
pub(super) fn claim(
    held: &mut Configuration,
    cluster: ClusterId,
    was: NodeId,
    node: NodeId,
) -> Result<Applied, Rejection> {
    let Some(bringing) = held.bringing.get(&cluster).filter(|b| b.holder == was).cloned() else {
        return Ok(Applied::Unchanged);
    };
    held.bringing.remove(&cluster);
    let Some(server) = held.servers.get_mut(&node) else { return Ok(Applied::Unchanged) };
    // The importer must be a master, because it is the only initial voter of the imported shards.
    server.role = Role::Master;
    let name = server.name.clone();
    make(held, cluster, (node, &name), &bringing, Judged::Before)?;
    Ok(Applied::Changed)
}

/// Creates the imported databases, with the importer as the only initial voter of each shard.
fn make(
    held: &mut Configuration,
    cluster: ClusterId,
    (node, name): (NodeId, &str),
    bringing: &Bringing,
    judged: Judged,
) -> Result<(), Rejection> {
    for database in &bringing.databases {
        let mut rules = database.rules.clone();
        rename(&mut rules, &bringing.name, name);
        give_place(&mut rules, &database.logs, name);
        databases::create(held, &database.name, database.id, &rules, judged)?;
        let version = held.version.next();
        let Some(made) = held.databases.get_mut(&database.name).map(Arc::make_mut) else {
            continue;
        };
        for (shard, log) in &database.logs {
            let Some(shard) = made.shards.get_mut(shard).map(Arc::make_mut) else { continue };
            found(shard, node, version, Origin { cluster, node: bringing.holder, log: *log });
        }
    }
    Ok(())
}

/// No copy is available until the importer has initialized the log from its file.
fn found(shard: &mut Shard, node: NodeId, version: crate::ids::ConfigVersion, origin: Origin) {
    shard.copies.values_mut().for_each(|status| *status = CopyStatus::NotAvailable);
    assert!(shard.copies.contains_key(&node), "the shard must be placed on the importer");
    let mut founding = Founding::new(BTreeSet::from([node]), node, version);
    founding.origin = Some(origin);
    shard.founding = Some(founding);
    shard.revised = version;
}

/// Updates the rules if the importer joins under a different server name.
fn rename(rules: &mut DatabaseRules, from: &str, to: &str) {
    if from == to {
        return;
    }
    let of_places = |places: &mut Vec<PlaceRule>| {
        let (was, is) = (PlaceRule::Server(from.to_owned()), PlaceRule::Server(to.to_owned()));
        if places.contains(&was) {
            places.retain(|rule| *rule != is);
            places.iter_mut().filter(|rule| **rule == was).for_each(|rule| *rule = is.clone());
        }
    };
    let of_owner = |owner: &mut Option<String>| {
        if owner.as_deref() == Some(from) {
            *owner = Some(to.to_owned());
        }
    };
    of_places(&mut rules.settings.places);
    of_owner(&mut rules.settings.owner);
    match rules.settings.roles.remove(from) {
        Some(role) => rules.settings.roles.insert(to.to_owned(), role),
        None => rules.settings.roles.remove(to),
    };
    rules.settings.rename_in_data_centers(from, to);
    for shard in rules.shards.values_mut() {
        if let Some(places) = &mut shard.places {
            of_places(places);
        }
        of_owner(&mut shard.owner);
    }
}

/// Changes the rules so that the server `name` is a master with a copy of every shard in `shards`.
pub(super) fn give_place(rules: &mut DatabaseRules, shards: &BTreeMap<String, LogId>, name: &str) {
    let own = PlaceRule::Server(name.to_owned());
    let placed =
        |places: &[PlaceRule]| places.contains(&own) || places.contains(&PlaceRule::NewNode);
    for shard in shards.keys() {
        let of_all = placed(&rules.settings.places);
        let mine = rules.shards.entry(shard.clone()).or_default();
        match &mut mine.places {
            Some(places) if !placed(places) => places.insert(0, own.clone()),
            None if !of_all => {
                let mut places = rules.settings.places.clone();
                places.insert(0, own.clone());
                mine.owner = mine.owner.take().or_else(|| rules.settings.owner.clone());
                mine.places = Some(places);
            }
            Some(_) | None => {}
        }
    }
    let listed = rules.settings.roles.get(name).or_else(|| rules.settings.roles.get(super::EVERY));
    if listed == Some(&Role::Replica) {
        rules.settings.roles.insert(name.to_owned(), Role::Master);
    }
}

/// Whether `node` has yet to import this shard, whose content no other server has.
pub(super) fn is_awaited(shard: &Shard, node: NodeId) -> bool {
    let founding = shard.founding.as_ref();
    founding.is_some_and(|f| f.origin.is_some() && f.unborn.contains(&node))
}
