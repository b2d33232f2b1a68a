//! Serializes a database's configuration in OrientDB's JSON format, which `quorate-io` can parse
//! back.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::configuration::{
    DatabaseRules, ExecutionMode, PlacementRule, QuorumRule, Role, ShardRules, WILDCARD,
};
use quorate_core::feed::FeedSettings;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The whole configuration file, with keys in OrientDB's order.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DbConfigJson {
    version: u64,
    auto_deploy: bool,
    execution_mode: String,
    read_quorum: Quorum,
    write_quorum: Quorum,
    read_your_writes: bool,
    #[serde(default)]
    pub(crate) concurrent_transactions: bool,
    /// In megabytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) max_size: Option<u32>,
    /// In seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) statement_timeout: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) change_feed: Option<FeedJson>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) copies: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<String>,
    servers: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    data_centers: BTreeMap<String, DataCenterJson>,
    clusters: BTreeMap<String, ShardJson>,
}

/// `changeFeed`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FeedJson {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tables: Vec<String>,
    /// In seconds.
    pub(crate) max_age: u32,
    /// In megabytes.
    pub(crate) max_size: u64,
}

impl FeedJson {
    pub(crate) fn of(settings: &FeedSettings) -> Self {
        let (tables, max_age) = (settings.tables.clone(), settings.max_age_seconds);
        Self { tables, max_age, max_size: settings.max_bytes / 1_000_000 }
    }
}

/// One entry of `dataCenters`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct DataCenterJson {
    servers: Vec<String>,
}

/// One entry of `clusters`, OrientDB's term for shards.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ShardJson {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    servers: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    write_quorum: Option<Quorum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    read_quorum: Option<Quorum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    read_your_writes: Option<bool>,
}

/// A quorum: a number, `majority`, `all` or `localDataCenter`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Quorum {
    Count(u32),
    Word(String),
}

impl DbConfigJson {
    /// Converts `rules`, taken from this `version` of the cluster configuration.
    pub(crate) fn of(rules: &DatabaseRules, version: u64) -> Self {
        let settings = &rules.settings;
        let mode = match settings.execution_mode {
            ExecutionMode::Undefined => "undefined",
            ExecutionMode::Synchronous => "synchronous",
            ExecutionMode::Asynchronous => "asynchronous",
        };
        let role = |role: &Role| match role {
            Role::Master => "master".to_owned(),
            Role::Replica => "replica".to_owned(),
        };
        let data_center = |(name, servers): (&String, &Vec<String>)| {
            (name.clone(), DataCenterJson { servers: servers.clone() })
        };
        let wildcard = ShardRules {
            placements: Some(settings.placements.clone()),
            owner: settings.owner.clone(),
            // `localDataCenter` takes its place at the top level.
            write_quorum: Some(settings.write_quorum)
                .filter(|it| settings.commits_in_zone && *it != QuorumRule::Majority),
            ..ShardRules::default()
        };
        let mut clusters: BTreeMap<String, ShardJson> =
            rules.shards.iter().map(|(name, rules)| (name.clone(), shard(rules))).collect();
        clusters.insert(WILDCARD.to_owned(), shard(&wildcard));
        Self {
            version,
            auto_deploy: settings.auto_deploy,
            execution_mode: mode.to_owned(),
            read_quorum: quorum(settings.read_quorum),
            write_quorum: match settings.commits_in_zone {
                true => Quorum::Word("localDataCenter".to_owned()),
                false => quorum(settings.write_quorum),
            },
            copies: settings.copies,
            zone: settings.zone.clone(),
            read_your_writes: settings.read_your_writes,
            concurrent_transactions: settings.concurrent_transactions,
            max_size: settings.max_megabytes,
            statement_timeout: settings.statement_timeout_ms.map(|ms| f64::from(ms) / 1000.0),
            change_feed: settings.change_feed.as_ref().map(FeedJson::of),
            servers: settings.roles.iter().map(|(name, r)| (name.clone(), role(r))).collect(),
            data_centers: settings.data_centers.iter().map(data_center).collect(),
            clusters,
        }
    }

    /// Lists each key that differs in `after`, with its old and new value. Ignores the version.
    pub(crate) fn changes(&self, after: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        let (before, after) =
            (Self { version: 0, ..self.clone() }, Self { version: 0, ..after.clone() });
        let tree = |json: &Self| serde_json::to_value(json).unwrap_or_default();
        diff_values("", &tree(&before), &tree(&after), &mut changes);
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

fn shard(rules: &ShardRules) -> ShardJson {
    let placement = |placement: &PlacementRule| match placement {
        PlacementRule::Server(name) => name.clone(),
        PlacementRule::NewNode => "<NEW_NODE>".to_owned(),
    };
    ShardJson {
        servers: rules
            .placements
            .as_ref()
            .map(|placements| placements.iter().map(placement).collect()),
        owner: rules.owner.clone(),
        write_quorum: rules.write_quorum.map(quorum),
        read_quorum: rules.read_quorum.map(quorum),
        read_your_writes: rules.read_your_writes,
    }
}

fn quorum(rule: QuorumRule) -> Quorum {
    match rule {
        QuorumRule::Count(count) => Quorum::Count(count),
        QuorumRule::Majority => Quorum::Word("majority".to_owned()),
        QuorumRule::All => Quorum::Word("all".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use quorate_io::config::DatabaseConfig;

    use super::*;

    fn read(text: &str) -> DatabaseRules {
        DatabaseConfig::parse("a file", text.as_bytes()).unwrap().0.rules()
    }

    #[test]
    fn serialized_config_parses_to_same_rules() {
        let files = [
            "{}",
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
            let json = DbConfigJson::of(&rules, 7);
            let text = serde_json::to_string_pretty(&json).unwrap();
            assert_eq!(read(&text), rules, "{text}");
            assert_eq!(serde_json::from_str::<DbConfigJson>(&text).unwrap(), json);
        }
    }

    #[test]
    fn changes_list_key_with_old_and_new_value() {
        let before = DbConfigJson::of(&read(r#"{"clusters": {"usa": {"servers": ["a"]}}}"#), 3);
        let after =
            DbConfigJson::of(&read(r#"{"writeQuorum": "all", "clusters": {"usa": {}}}"#), 4);
        assert_eq!(
            before.changes(&after),
            [
                "clusters.usa.servers: not set (was [\"a\"])",
                "writeQuorum: \"all\" (was \"majority\")",
            ]
        );
        assert_eq!(before.changes(&before), Vec::<String>::new());
    }
}
