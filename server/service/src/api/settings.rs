//! The settings of a database as a JSON object. `quorate-config` has the parser.

use std::collections::{BTreeMap, BTreeSet};

use quorate_config::DatabaseConfig;
use quorate_node::configuration::{
    DatabaseRules, ExecutionMode, PlacementRule, QuorumRule, ShardRules, SqlSettings, WILDCARD,
};
use quorate_node::feed::FeedSettings;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::fields::Fields;

/// One setting of a database.
#[derive(Debug)]
pub struct Setting {
    pub key: &'static str,
    /// Its description in the manual, with links from `docs/reference`.
    pub meaning: &'static str,
    value: fn(&DatabaseRules) -> Value,
}

/// All settings, in the order of the manual.
pub const SETTINGS: &[Setting] = &[
    Setting {
        key: "copies",
        meaning: "The [number of copies](../operations/scaling.md) of each shard. Without it, \
                  every node has one.",
        value: |it| json!(it.settings.copies),
    },
    Setting {
        key: "maxSize",
        meaning: "The [quota](../guide/tenants.md#limit-a-database) of each shard, in MB.",
        value: |it| json!(SqlSettings::of(&it.settings).max_megabytes),
    },
    Setting {
        key: "statementTimeout",
        meaning: "The time limit of one request's statements, in seconds. Without it, the node's \
                  `--statement-timeout` applies.",
        value: statement_timeout,
    },
    Setting {
        key: "changeFeed",
        meaning: "`true`, or an object with the [settings of the change \
                  feed](change-feed.md#settings).",
        value: |it| SqlSettings::of(&it.settings).change_feed.as_ref().map_or(json!(false), feed),
    },
    Setting {
        key: "concurrentTransactions",
        meaning: "`BEGIN` and `BEGIN IMMEDIATE` act as [`BEGIN \
                  CONCURRENT`](../guide/transactions.md#concurrent-transactions).",
        value: |it| json!(SqlSettings::of(&it.settings).concurrent_transactions),
    },
    Setting {
        key: "writeQuorum",
        meaning: "The copies that must have [a write on disk](../guide/consistency.md#writes): a \
                  number, `\"majority\"` or `\"all\"`.",
        value: |it| quorum(it.settings.write_quorum),
    },
    Setting {
        key: "waitForWriteQuorum",
        meaning: "`false` acknowledges a write once Raft has committed it. A larger `writeQuorum` \
                  must then only be reachable.",
        value: |it| {
            json!(SqlSettings::of(&it.settings).execution_mode != ExecutionMode::Asynchronous)
        },
    },
    Setting {
        key: "readQuorum",
        meaning: "More than 1 makes default reads [linearizable](../guide/consistency.md#reads).",
        value: |it| quorum(it.settings.read_quorum),
    },
    Setting {
        key: "readYourWrites",
        meaning: "`false` lets default reads be [stale](../guide/consistency.md#stale-reads).",
        value: |it| json!(it.settings.read_your_writes),
    },
    Setting {
        key: "zone",
        meaning: "The [zone](../operations/scaling.md#survive-the-loss-of-a-zone) of the owners.",
        value: |it| json!(it.settings.zone),
    },
    Setting {
        key: "commitInZone",
        meaning: "Only the copies in that zone vote, so a write [waits for no other \
                  zone](../operations/scaling.md#commit-within-one-zone).",
        value: |it| json!(it.settings.commits_in_zone),
    },
    Setting {
        key: "zones",
        meaning: "Zones for this database, instead of the nodes' `--zone`: `{\"rome\": \
                  {\"servers\": [\"db1\"]}}`.",
        value: zones,
    },
    Setting {
        key: "roles",
        meaning: "The role of each node in this database, by name, with `*` for all others: \
                  `\"master\"`, the default, or `\"replica\"`. A replica of the cluster is a \
                  replica in every database.",
        value: |it| json!(it.settings.roles),
    },
    Setting {
        key: "autoSync",
        meaning: "If `false`, a node that joins gets its copy only through `quorate sync`.",
        value: |it| json!(it.settings.auto_deploy),
    },
    Setting {
        key: "shards",
        meaning: "The [shards](../operations/scaling.md#split-a-database-into-shards) by name. \
                  Each takes `servers`, `owner`, `writeQuorum`, `readQuorum` and `readYourWrites`. \
                  The names `internal` and `index` are reserved.",
        value: shards,
    },
];

/// All settings in a response, or in a request those that change. It is untyped, so that a command
/// shows the keys of a later release and leaves them alone.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Fields")]
pub struct SettingsJson(BTreeMap<String, Value>);

impl TryFrom<Fields> for SettingsJson {
    type Error = String;

    fn try_from(fields: Fields) -> Result<Self, String> {
        Ok(Self(fields.unique()?.into_iter().collect()))
    }
}

impl SettingsJson {
    /// Every setting of `rules`, with null for those that are not set.
    pub fn of(rules: &DatabaseRules) -> Self {
        Self(SETTINGS.iter().map(|it| (it.key.to_owned(), (it.value)(rules))).collect())
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value))
    }

    /// Sets `key` if there is a `value`.
    pub fn set(&mut self, key: &str, value: Option<impl Into<Value>>) {
        self.0.extend(value.map(|value| (key.to_owned(), value.into())));
    }

    /// The rules in which these settings replace those of `base`.
    ///
    /// # Errors
    /// Names a value that is invalid, or that a file would have adapted with a warning.
    pub fn applied_to(&self, base: &DatabaseRules) -> Result<DatabaseRules, String> {
        let Self(mut merged) = Self::of(base);
        if let Some(key) = self.0.keys().find(|key| !merged.contains_key(*key)) {
            let known = Vec::from_iter(merged.into_keys()).join(", ");
            return Err(format!("unknown setting '{key:.80}'; the settings are {known}"));
        }
        merged.extend(self.0.clone());
        let parsed = DatabaseConfig::parse("settings", json!(merged).to_string().as_bytes());
        let (config, notes) = parsed.map_err(|error| error.to_string())?;
        match notes.first() {
            Some(note) => Err(format!("{note}; no changes were made")),
            None => Ok(config.rules()),
        }
    }

    /// Lists each key that differs in `after`, with its old and new value.
    pub fn changes(&self, after: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        diff_values("", &json!(self), &json!(after), &mut changes);
        changes
    }
}

/// Recursively collects the differences between two JSON values.
fn diff_values(path: &str, before: &Value, after: &Value, changes: &mut Vec<String>) {
    if before == after {
        return;
    }
    if let (Value::Object(old), Value::Object(new)) = (before, after) {
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        for name in names {
            let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            diff_values(&path, &before[name], &after[name], changes);
        }
        return;
    }
    let display = |value: &Value| match value {
        Value::Null => "not set".to_owned(),
        other => other.to_string(),
    };
    changes.push(format!("{path}: {} (was {})", display(after), display(before)));
}

fn statement_timeout(rules: &DatabaseRules) -> Value {
    match SqlSettings::of(&rules.settings).statement_timeout_ms {
        None => Value::Null,
        Some(ms) if ms % 1000 == 0 => json!(ms / 1000),
        Some(ms) => json!(f64::from(ms) / 1000.0),
    }
}

fn zones(rules: &DatabaseRules) -> Value {
    rules.settings.data_centers.iter().map(|(name, it)| (name, json!({ "servers": it }))).collect()
}

fn shards(rules: &DatabaseRules) -> Value {
    let wildcard = ShardRules {
        placements: Some(rules.settings.placements.clone()),
        owner: rules.settings.owner.clone(),
        ..ShardRules::default()
    };
    let named = rules.shards.iter().map(|(name, rules)| (name.as_str(), shard(rules)));
    named.chain([(WILDCARD, shard(&wildcard))]).collect()
}

fn feed(feed: &FeedSettings) -> Value {
    let megabytes = feed.max_bytes / 1_000_000;
    json!({ "tables": feed.tables, "maxAge": feed.max_age_seconds, "maxSize": megabytes })
}

/// The settings that a shard does not inherit.
fn shard(rules: &ShardRules) -> Value {
    let server = |placement: &PlacementRule| match placement {
        PlacementRule::Server(name) => json!(name),
        PlacementRule::NewNode => json!(WILDCARD),
    };
    let mut own = SettingsJson::default();
    own.set("servers", rules.placements.as_ref().map(|it| Value::from_iter(it.iter().map(server))));
    own.set("owner", rules.owner.clone());
    own.set("writeQuorum", rules.write_quorum.map(quorum));
    own.set("readQuorum", rules.read_quorum.map(quorum));
    own.set("readYourWrites", rules.read_your_writes);
    json!(own)
}

fn quorum(rule: QuorumRule) -> Value {
    match rule {
        QuorumRule::Count(count) => json!(count),
        QuorumRule::Majority => json!("majority"),
        QuorumRule::All => json!("all"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> DatabaseRules {
        DatabaseConfig::parse("a file", text.as_bytes()).unwrap().0.rules()
    }

    #[test]
    fn serialized_config_parses_to_same_rules() {
        let files = [
            "{}",
            r#"{"writeQuorum": "localDataCenter", "copies": 5, "zone": "rome",
                "dataCenters": {"rome": {"servers": ["a"]}}, "clusters": {"*": {"writeQuorum": 3}}}"#,
            r#"{"autoDeploy": false, "executionMode": "asynchronous", "readQuorum": 2,
                "writeQuorum": "all", "readYourWrites": false, "concurrentTransactions": true,
                "maxSize": 500, "statementTimeout": 1.001,
                "changeFeed": {"tables": ["b", "A"], "maxAge": 60, "maxSize": 5},
                "servers": {"*": "master", "archive": "replica"},
                "clusters": {"usa": {"servers": ["a", "<NEW_NODE>"], "owner": "a", "writeQuorum": 1},
                             "notes": {"readQuorum": 3, "readYourWrites": true},
                             "*": {"servers": ["b", "a", "<NEW_NODE>"], "owner": "b"}}}"#,
        ];
        for file in files {
            let rules = read(file);
            let json = SettingsJson::of(&rules);
            let text = serde_json::to_string_pretty(&json).unwrap();
            assert_eq!(read(&text), rules, "{text}");
            for base in files {
                assert_eq!(json.applied_to(&read(base)).unwrap(), rules);
            }
        }
    }

    #[test]
    fn changes_list_key_with_old_and_new_value() {
        let before = SettingsJson::of(&read(r#"{"clusters": {"usa": {"servers": ["a"]}}}"#));
        let after = SettingsJson::of(&read(r#"{"writeQuorum": "all", "clusters": {"usa": {}}}"#));
        assert_eq!(
            before.changes(&after),
            [
                "shards.usa.servers: not set (was [\"a\"])",
                "writeQuorum: \"all\" (was \"majority\")",
            ]
        );
        assert_eq!(before.changes(&before), Vec::<String>::new());
    }
}
