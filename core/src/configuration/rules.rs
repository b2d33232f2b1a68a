//! The rules that an operator gives for a database, their validation, and how shards are built from
//! them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::database::{Database, Place, PlaceRule, QuorumRule, Settings, Shard};

/// The rules for a database: the content of its JSON configuration.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseRules {
    /// The settings for all shards: the top-level values, overridden by those of `*`.
    pub settings: Settings,
    /// The shards that the JSON names, except `*`, `internal` and `index`.
    pub shards: BTreeMap<String, ShardRules>,
}

/// The rules for one shard. `None` inherits the database's setting.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardRules {
    /// The servers that hold a copy, in order. A shard with its own list does not inherit the owner
    /// of `*`.
    pub places: Option<Vec<PlaceRule>>,
    /// The static owner.
    pub owner: Option<String>,
    /// Overrides the database's write quorum.
    pub write_quorum: Option<QuorumRule>,
    /// Overrides the database's read quorum.
    pub read_quorum: Option<QuorumRule>,
    /// Overrides the database's `readYourWrites`.
    pub read_your_writes: Option<bool>,
}

impl DatabaseRules {
    /// The rules that reproduce `database`, so that applying them moves nothing.
    ///
    /// Servers added through `<NEW_NODE>` are not listed. A shard with the same placement and owner
    /// as `*` inherits both.
    #[must_use]
    pub fn of(database: &Database) -> Self {
        let settings = &database.settings;
        let rules = |shard: &Shard| {
            let places: Vec<PlaceRule> = shard.places.iter().filter_map(rule_of).collect();
            let as_all = places == settings.places && shard.owner == settings.owner;
            ShardRules {
                places: (!as_all).then_some(places),
                owner: shard.owner.clone().filter(|_| !as_all),
                write_quorum: shard.write_quorum,
                read_quorum: shard.read_quorum,
                read_your_writes: shard.read_your_writes,
            }
        };
        let shards = database.shards.iter().map(|(name, shard)| (name.clone(), rules(shard)));
        Self { settings: settings.clone(), shards: shards.collect() }
    }
}

fn rule_of(place: &Place) -> Option<PlaceRule> {
    match place {
        Place::Named(name) => Some(PlaceRule::Server(name.clone())),
        Place::NewNode => Some(PlaceRule::NewNode),
        Place::Joined(_) => None,
    }
}
