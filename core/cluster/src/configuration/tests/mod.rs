//! Tests of configuration commands and membership planning, and their shared helpers.

pub(crate) mod bounds;
mod host;
pub(crate) mod invariants;
mod membership;
mod recorded;
mod transitions;

pub(crate) use std::collections::BTreeSet;
pub(crate) use std::net::SocketAddr;

pub(crate) use super::*;
pub(crate) use crate::configuration::CopyUpdate;
pub(crate) use crate::fixture::Secret;
pub(crate) use crate::ids::{ClusterId, ConfigVersion, DatabaseId, Incarnation, LogId, NodeId};

pub(crate) fn apply(
    state: &mut Option<Configuration>,
    command: &ConfigCommand,
) -> Result<Applied, Rejection> {
    super::apply(state, command, &Secret)
}

pub(crate) fn problems(config: &Configuration, command: &ConfigCommand) -> Vec<Rejection> {
    super::problems(config, command, &Secret)
}

/// The servers of every shard's copies, by its log.
pub(crate) fn copies_by_log(config: &Configuration) -> Vec<(LogId, Vec<NodeId>)> {
    config.shards().map(|it| (it.shard.log, it.shard.copies.keys().copied().collect())).collect()
}

pub(crate) fn node(number: u128) -> NodeId {
    NodeId(number)
}

pub(crate) fn nodes(numbers: &[u128]) -> BTreeSet<NodeId> {
    numbers.iter().map(|n| NodeId(*n)).collect()
}

pub(crate) fn addresses(number: u16) -> Addresses {
    let node = SocketAddr::from(([127, 0, 0, 1], 2434 + number));
    Addresses::of_node(node)
}

pub(crate) fn join(number: u128, name: &str) -> ConfigCommand {
    join_as(node(number), name, addresses(u16::try_from(number).unwrap()))
}

pub(crate) fn join_as(node: NodeId, name: &str, addresses: Addresses) -> ConfigCommand {
    let (name, incarnation, dissolved_from, importer_id) =
        (name.to_owned(), None, Vec::new(), None);
    ConfigCommand::Join { node, name, addresses, incarnation, dissolved_from, importer_id }
}

/// A cluster of servers 1 to `count`, named `n1` and so on.
pub(crate) fn bootstrapped(count: u128, defaults: Defaults) -> Configuration {
    let mut config = None;
    let bootstrap = ConfigCommand::Bootstrap {
        secret: crate::ids::ClusterSecret::default(),
        cluster: ClusterId(1),
        group: "demo".to_owned(),
        node: node(1),
        name: "n1".to_owned(),
        addresses: addresses(1),
        incarnation: crate::ids::Incarnation::new(1, 1),
        defaults: Box::new(defaults),
        dissolved_from: Vec::new(),
    };
    apply(&mut config, &bootstrap).unwrap();
    for number in 2..=count {
        apply(&mut config, &join(number, &format!("n{number}"))).unwrap();
    }
    config.unwrap()
}

/// The configuration after applying `command`.
pub(crate) fn after(config: &Configuration, command: &ConfigCommand) -> Configuration {
    let mut config = Some(config.clone());
    apply(&mut config, command).unwrap();
    config.unwrap()
}

/// The configuration after applying `command`, which may be rejected.
pub(crate) fn after_or_same(config: &Configuration, command: &ConfigCommand) -> Configuration {
    let mut state = Some(config.clone());
    let _ = apply(&mut state, command);
    state.unwrap()
}

/// Asserts that `command` is accepted and changes nothing.
#[track_caller]
pub(crate) fn assert_unchanged(config: &Configuration, command: &ConfigCommand) {
    let mut state = Some(config.clone());
    assert_eq!(apply(&mut state, command), Ok(Applied::Unchanged));
    assert_eq!(state.as_ref(), Some(config));
}

/// The rejection of `command`. Asserts that the configuration is unchanged.
pub(crate) fn refused(config: &Configuration, command: &ConfigCommand) -> Rejection {
    let mut changed = Some(config.clone());
    let reason = apply(&mut changed, command).unwrap_err();
    assert_eq!(changed.as_ref(), Some(config), "a refused command changes nothing");
    reason
}

/// A dynamic cluster of servers with these names, numbered from 1.
pub(crate) fn cluster(names: &[&str]) -> Configuration {
    cluster_of(names, Defaults { new_node_strategy: Registration::Dynamic, ..Defaults::default() })
}

pub(crate) fn cluster_of(names: &[&str], defaults: Defaults) -> Configuration {
    let founder = bootstrapped(1, defaults);
    let mut config = after(&founder, &join(1, names[0]));
    for (name, number) in names[1..].iter().zip(2..) {
        config = after(&config, &join(number, name));
    }
    config
}

pub(crate) fn away(number: u128) -> ConfigCommand {
    status(number, ServerStatus::Away)
}

pub(crate) fn online(number: u128) -> ConfigCommand {
    status(number, ServerStatus::Online)
}

pub(crate) fn status(number: u128, status: ServerStatus) -> ConfigCommand {
    ConfigCommand::SetStatus { node: node(number), status, addresses: None, incarnation: None }
}

pub(crate) fn remove(number: u128, reason: RemoveReason) -> ConfigCommand {
    ConfigCommand::Remove { node: node(number), reason }
}

pub(crate) fn role(number: u128, role: Role) -> ConfigCommand {
    ConfigCommand::Operator { node: node(number), name: None, change: OperatorChange::Role(role) }
}

/// The id of the database that tests create.
pub(crate) const DEMO: DatabaseId = DatabaseId(1 << 100);

pub(crate) fn create(rules: &DatabaseRules) -> ConfigCommand {
    ConfigCommand::CreateDatabase { name: "demo".into(), id: DEMO, rules: Box::new(rules.clone()) }
}

pub(crate) fn configure(rules: &DatabaseRules) -> ConfigCommand {
    let (rules, drop) = (Box::new(rules.clone()), BTreeSet::new());
    ConfigCommand::Configure { name: "demo".into(), id: DEMO, rules, drop, based_on: None }
}

pub(crate) fn set_owner(shard: &str, owner: Option<&str>) -> ConfigCommand {
    let owner = owner.map(str::to_owned);
    ConfigCommand::SetOwner { name: "demo".into(), id: DEMO, shard: shard.into(), owner }
}

pub(crate) fn add_shard(shard: &str, rules: &ShardRules) -> ConfigCommand {
    let rules = Box::new(rules.clone());
    ConfigCommand::AddShard { name: "demo".into(), id: DEMO, shard: shard.into(), rules }
}

pub(crate) fn drop_shard(shard: &str) -> ConfigCommand {
    ConfigCommand::DropShard { name: "demo".into(), id: DEMO, shard: shard.into() }
}

/// Parses a space-separated server list in which `+` stands for `<NEW_NODE>`.
pub(crate) fn places(text: &str) -> Vec<PlacementRule> {
    let place = |name: &str| match name {
        "+" => PlacementRule::NewNode,
        name => PlacementRule::Server(name.to_owned()),
    };
    text.split_whitespace().map(place).collect()
}

pub(crate) fn on(text: &str) -> ShardRules {
    ShardRules { placements: Some(places(text)), ..ShardRules::default() }
}

/// Rules for these shards, each given as a name and a server list.
pub(crate) fn rules(shards: &[(&str, &str)]) -> DatabaseRules {
    let shards = shards.iter().map(|(name, servers)| ((*name).to_owned(), on(servers))).collect();
    DatabaseRules { shards, ..DatabaseRules::default() }
}

pub(crate) fn shard<'a>(config: &'a Configuration, name: &str) -> ShardRef<'a> {
    config.shard("demo", name).unwrap()
}

/// A copy status request based on the current configuration version.
pub(crate) fn set_copy(
    config: &Configuration,
    name: &str,
    number: u128,
    status: CopyStatus,
) -> ConfigCommand {
    let log = shard(config, name).shard.log;
    ConfigCommand::SetCopies(vec![CopyUpdate {
        log,
        node: node(number),
        status,
        observed_version: config.version,
    }])
}

/// The configuration after bringing every eligible copy of the shard online.
pub(crate) fn caught_up(config: &Configuration, name: &str) -> Configuration {
    shard(config, name).shard.copies.keys().fold(config.clone(), |config, id| {
        after_or_same(&config, &set_copy(&config, name, id.0, CopyStatus::Online))
    })
}

pub(crate) fn log_initialized(
    config: &Configuration,
    name: &str,
    numbers: &[u128],
) -> ConfigCommand {
    ConfigCommand::LogInitialized { log: shard(config, name).shard.log, nodes: nodes(numbers) }
}

/// Formats a shard's placement. `+` is the `<NEW_NODE>` marker, and a name without a server is in
/// brackets.
pub(crate) fn placed(config: &Configuration, name: &str) -> String {
    let shard = shard(config, name);
    let word = |place: &PlacementEntry| match place {
        PlacementEntry::NewNode => "+".to_owned(),
        PlacementEntry::Joined(id) => config.servers[id].name.clone(),
        PlacementEntry::Named(name) if config.by_name(name).is_some() => name.clone(),
        PlacementEntry::Named(name) => format!("[{name}]"),
    };
    shard.shard.placements.iter().map(word).collect::<Vec<_>>().join(" ")
}

pub(crate) fn logs(config: &Configuration) -> Vec<LogId> {
    config.shards().map(|shard| shard.shard.log).collect()
}

/// Recovers the newest shard from its copy on `node`.
pub(crate) fn recover_last_shard(
    config: &Configuration,
    node: NodeId,
    absent: BTreeSet<NodeId>,
) -> ConfigCommand {
    let (log, recovered) = (config.last_log, Some(RecoveredContent::Copy(crate::ids::Index(1))));
    let origin = ImportOrigin { cluster: config.cluster, node, log, recovered };
    ConfigCommand::RecoverShards { shards: vec![ShardRecovery { log, origin }], absent }
}
