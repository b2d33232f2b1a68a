//! The rules that an operator gives for a database.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::configuration::{Database, PlacementEntry, PlacementRule, QuorumRule, Settings, Shard};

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
    #[serde(rename = "places")]
    pub placements: Option<Vec<PlacementRule>>,
    /// The name of the only server that may own the shard.
    pub owner: Option<String>,
    /// Overrides the database's write quorum.
    pub write_quorum: Option<QuorumRule>,
    /// Overrides the database's read quorum.
    pub read_quorum: Option<QuorumRule>,
    /// Overrides the database's `readYourWrites`.
    pub read_your_writes: Option<bool>,
}

impl DatabaseRules {
    /// A checksum that is the same in every release.
    #[must_use]
    pub fn checksum(&self) -> u32 {
        crc32c::crc32c(&quorate_codec::encode(self))
    }

    /// The rules that reproduce `database`, so that applying them moves nothing.
    ///
    /// Servers added through `<NEW_NODE>` are not listed. A shard with the same placement and owner
    /// as `*` inherits both.
    #[must_use]
    pub fn of(database: &Database) -> Self {
        let settings = &database.settings;
        let rules = |shard: &Shard| {
            let placements: Vec<PlacementRule> =
                shard.placements.iter().filter_map(rule_of).collect();
            let inherits = placements == settings.placements && shard.owner == settings.owner;
            ShardRules {
                placements: (!inherits).then_some(placements),
                owner: if inherits { None } else { shard.owner.clone() },
                write_quorum: shard.write_quorum,
                read_quorum: shard.read_quorum,
                read_your_writes: shard.read_your_writes,
            }
        };
        let shards = database.shards.iter().map(|(name, shard)| (name.clone(), rules(shard)));
        Self { settings: settings.clone(), shards: shards.collect() }
    }
}

fn rule_of(place: &PlacementEntry) -> Option<PlacementRule> {
    match place {
        PlacementEntry::Named(name) => Some(PlacementRule::Server(name.clone())),
        PlacementEntry::NewNode => Some(PlacementRule::NewNode),
        PlacementEntry::Joined(_) => None,
    }
}
