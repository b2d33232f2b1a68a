//! What an operator says of a database, checked, and what the document makes of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::database::{Database, Place, PlaceRule, QuorumRule, Settings, Shard};

/// What an operator says of a database: the content of its JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseRules {
    /// What holds for all shards: the top level, with `*` over it.
    pub settings: Settings,
    /// The shards that the JSON names, but for `*`, `internal` and `index`.
    pub shards: BTreeMap<String, ShardRules>,
}

/// What an operator says of one shard; `None`: as for all shards.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardRules {
    /// Who holds a copy, in order. Servers and owner belong together: a shard that names servers
    /// does not get its owner from `*`.
    pub places: Option<Vec<PlaceRule>>,
    /// The static owner.
    pub owner: Option<String>,
    /// Overrides the database's.
    pub write_quorum: Option<QuorumRule>,
    /// Overrides the database's.
    pub read_quorum: Option<QuorumRule>,
    /// Overrides the database's.
    pub read_your_writes: Option<bool>,
}

impl DatabaseRules {
    /// What an operator would have to say to get `database` as it is: configured by it, nothing moves.
    ///
    /// Servers that came by the mark are left to it. A shard that is where `*` says, under the same
    /// owner, says nothing of its own about that.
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
