//! The content of a database configuration file.

use std::collections::BTreeMap;

use quorate_configuration::{AutoRemove, ExecutionMode, PlacementRule, Registration, Role};

use crate::hazelcast::Located;

/// A parsed database configuration file. Defaults are given in parentheses.
///
/// The file's `clusters` are Quorate's shards. Keys are case-sensitive; keyword values are not.
/// An unknown key is an error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseConfig {
    /// `autoSync` or `autoDeploy` (true): whether a joining node downloads the databases automatically.
    pub auto_deploy: bool,
    /// `waitForWriteQuorum` or `executionMode` (undefined).
    pub execution_mode: ExecutionMode,
    /// `readQuorum` (1): 1 reads the local copy, and more makes reads linearizable.
    pub read_quorum: QuorumRule,
    /// `writeQuorum` (majority): how many copies must have a write on disk.
    pub write_quorum: QuorumRule,
    /// `readYourWrites` (true): whether default reads see the writes that the owner has
    /// acknowledged.
    pub read_your_writes: bool,
    /// `concurrentTransactions` (false): whether `BEGIN` and `BEGIN IMMEDIATE` act as
    /// `BEGIN CONCURRENT`. This key is a Quorate extension.
    pub concurrent_transactions: bool,
    /// `maxSize` (none): the size quota of each shard in megabytes. A Quorate extension.
    pub max_megabytes: Option<u32>,
    /// `statementTimeout` (that of the node), converted from seconds. A Quorate extension.
    pub statement_timeout_ms: Option<u32>,
    /// `changeFeed` (off). A Quorate extension.
    pub change_feed: Option<quorate_engine::feed::FeedSettings>,
    /// `copies` (one on every server): the number of copies of each shard. A Quorate extension.
    pub copies: Option<u8>,
    /// `zone` (none): the zone of the owners. A Quorate extension.
    pub zone: Option<String>,
    /// `commitInZone` (false), which a `writeQuorum` of `localDataCenter` implies.
    pub commits_in_zone: bool,
    /// `newNodeStrategy` (static): whether a server that joins is static or dynamic.
    pub new_node_strategy: Registration,
    /// `roles` or `servers`: the role of each server by name, with `*` for all others (master). A server
    /// listed here is static.
    pub servers: BTreeMap<String, Role>,
    /// `zones` or `dataCenters`. For this database, they override the zones of the servers.
    pub data_centers: BTreeMap<String, DataCenter>,
    /// `shards` or `clusters`: the rules of each shard by name, with `*` for all others.
    pub shards: BTreeMap<String, ShardRules>,
    /// `version` (0): the file's own version number. It is parsed, but has no effect.
    pub version: u64,
    /// `autoRemoveOfflineServers`, if present. This key is a Quorate extension; in OrientDB it is a
    /// server setting.
    pub auto_remove: Option<Located<AutoRemove>>,
}

/// `readQuorum` or `writeQuorum`: how many copies must take part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumRule {
    /// A fixed number from 1 to 64.
    Count(u32),
    /// `majority`: N/2+1 of the masters.
    Majority,
    /// `all`: every one of the masters.
    All,
    /// `localDataCenter`: a majority of the masters in the owner's zone.
    LocalDataCenter,
}

/// An entry of `dataCenters`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataCenter {
    /// `servers`: the names of the servers in this data center.
    pub servers: Vec<String>,
}

/// The rules of one shard. `None` or an empty list inherits from `*`, and then from the top level
/// of the file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardRules {
    /// `servers`: the servers that hold a copy. The first is the preferred owner unless `owner` is
    /// set.
    pub servers: Vec<PlacementRule>,
    /// `owner`: the name of the shard's static owner.
    pub owner: Option<String>,
    /// `writeQuorum`: overrides [`DatabaseConfig::write_quorum`] for this shard.
    pub write_quorum: Option<QuorumRule>,
    /// `readQuorum`: overrides [`DatabaseConfig::read_quorum`] for this shard.
    pub read_quorum: Option<QuorumRule>,
    /// `readYourWrites`: overrides [`DatabaseConfig::read_your_writes`] for this shard.
    pub read_your_writes: Option<bool>,
}

impl Default for DatabaseConfig {
    /// The configuration used without a file, equal to the file that OrientDB 2.2 ships.
    fn default() -> Self {
        let wildcard =
            ShardRules { servers: vec![PlacementRule::NewNode], ..ShardRules::default() };
        Self {
            auto_deploy: true,
            execution_mode: ExecutionMode::Undefined,
            read_quorum: QuorumRule::Count(1),
            write_quorum: QuorumRule::Majority,
            read_your_writes: true,
            concurrent_transactions: false,
            max_megabytes: None,
            statement_timeout_ms: None,
            change_feed: None,
            copies: None,
            zone: None,
            commits_in_zone: false,
            new_node_strategy: Registration::Static,
            servers: BTreeMap::from([("*".to_owned(), Role::Master)]),
            data_centers: BTreeMap::new(),
            shards: BTreeMap::from([
                ("internal".to_owned(), ShardRules::default()),
                ("*".to_owned(), wildcard),
            ]),
            version: 0,
            auto_remove: None,
        }
    }
}
