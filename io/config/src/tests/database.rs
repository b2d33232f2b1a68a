//! Tests of the database JSON: OrientDB's own files, every key and every default.

use std::collections::BTreeMap;

use quorate_configuration as core;
use quorate_configuration::{
    AutoRemove, DatabaseRules, Defaults, ExecutionMode, PlacementRule, Registration, Role,
    SqlSettings,
};

use super::super::{DatabaseConfig, Level, Note, QuorumRule, ShardRules};

/// The rules of one shard after inheritance: a reference model for `DatabaseConfig::rules`.
struct Effective {
    servers: Vec<PlacementRule>,
    owner: Option<String>,
    owner_is_static: bool,
    write_quorum: QuorumRule,
    read_quorum: QuorumRule,
    read_your_writes: bool,
}

fn effective(file: &DatabaseConfig, name: &str) -> Effective {
    let wildcard = &file.shards.get("*").cloned().unwrap_or_default();
    let shard = file.shards.get(name).unwrap_or(wildcard);
    let placement_source =
        if shard.servers.is_empty() && shard.owner.is_none() { wildcard } else { shard };
    let first = placement_source.servers.iter().find_map(|placement| match placement {
        PlacementRule::Server(name) => Some(name.clone()),
        PlacementRule::NewNode => None,
    });
    let read_your_writes = shard.read_your_writes.or(wildcard.read_your_writes);
    Effective {
        servers: placement_source.servers.clone(),
        owner: placement_source.owner.clone().or(first),
        owner_is_static: placement_source.owner.is_some(),
        write_quorum: shard.write_quorum.or(wildcard.write_quorum).unwrap_or(file.write_quorum),
        read_quorum: shard.read_quorum.or(wildcard.read_quorum).unwrap_or(file.read_quorum),
        read_your_writes: read_your_writes.unwrap_or(file.read_your_writes),
    }
}

fn read(json: &str) -> (DatabaseConfig, Vec<Note>) {
    DatabaseConfig::parse("x.json", json.as_bytes()).expect("accepted")
}

fn server(name: &str) -> PlacementRule {
    PlacementRule::Server(name.to_owned())
}

#[test]
fn orientdb_22_default_file_loads_unchanged() {
    let (config, notes) = read(include_str!("../testdata/orientdb-2.2-db-config.json"));
    assert_eq!(config, DatabaseConfig::default());
    assert!(notes.is_empty(), "{notes:#?}");
}

#[test]
fn orientdb_17_default_file_loads_with_notes_on_obsolete_keys() {
    let (config, notes) = read(include_str!("../testdata/orientdb-1.7-db-config.json"));
    assert_eq!(config.write_quorum, QuorumRule::Count(2));
    assert_eq!(config.new_node_strategy, Registration::Static);
    assert!(config.shards.contains_key("index"));
    let messages: Vec<String> = notes.iter().map(ToString::to_string).collect();
    let old = "ignored: this setting was removed in OrientDB 2.2";
    let expected = [
        format!("x.json:3: hotAlignment: {old}"),
        format!("x.json:6: failureAvailableNodesLessQuorum: {old}"),
    ];
    assert_eq!(messages, expected);
}

#[test]
fn all_keys_are_parsed_and_keywords_are_case_insensitive() {
    let (config, notes) = read(include_str!("../testdata/sharded-db-config.json"));
    assert_eq!((config.version, config.auto_deploy, config.read_your_writes), (7, false, false));
    assert_eq!(config.execution_mode, ExecutionMode::Asynchronous);
    assert_eq!(config.read_quorum, QuorumRule::All);
    assert_eq!(config.write_quorum, QuorumRule::LocalDataCenter);
    assert_eq!(config.new_node_strategy, Registration::Dynamic);
    assert_eq!(
        config.auto_remove.as_ref().map(|setting| setting.value),
        Some(AutoRemove::AfterMs(5000))
    );
    assert_eq!(config.data_centers["rome"].servers, ["europe-0", "europe-1"]);
    assert_eq!(config.servers["europe-0"], Role::Master);
    assert_eq!(config.servers["archive"], Role::Replica);
    assert_eq!(config.shards["internal"], ShardRules::default());
    let europe = &config.shards["client_europe"];
    assert_eq!(europe.servers, [server("europe-0"), server("europe-1"), PlacementRule::NewNode]);
    assert_eq!(europe.owner.as_deref(), Some("europe-1"));
    assert_eq!(europe.read_your_writes, Some(true));
    assert!(notes.is_empty(), "{notes:#?}");
}

#[test]
fn shard_inherits_from_wildcard_then_top_level() {
    let (config, _) = read(include_str!("../testdata/sharded-db-config.json"));
    let unnamed = effective(&config, "main");
    assert_eq!(unnamed.servers, [server("europe-0"), PlacementRule::NewNode]);
    assert_eq!((unnamed.owner.as_deref(), unnamed.owner_is_static), (Some("europe-0"), false));
    assert_eq!(unnamed.write_quorum, QuorumRule::Majority);
    assert_eq!(unnamed.read_quorum, QuorumRule::All);
    assert!(!unnamed.read_your_writes);
    let usa = effective(&config, "client_usa");
    assert_eq!((usa.owner.as_deref(), usa.write_quorum), (Some("usa-0"), QuorumRule::Count(1)));
    let europe = effective(&config, "client_europe");
    assert_eq!((europe.owner.as_deref(), europe.owner_is_static), (Some("europe-1"), true));
    assert!(europe.read_your_writes);
    let notes = effective(&config, "notes");
    assert_eq!((notes.read_quorum, notes.servers.len()), (QuorumRule::Count(2), 2));
}

#[test]
fn empty_object_uses_defaults() {
    let (config, notes) = read("{}");
    let expected = DatabaseConfig { shards: BTreeMap::new(), ..DatabaseConfig::default() };
    assert_eq!(config, expected);
    assert!(notes.is_empty());
    assert_eq!(effective(&config, "main").write_quorum, QuorumRule::Majority);
}

#[test]
fn strategy_defaults_to_static_and_servers_set_roles() {
    let (config, _) = read(r#"{"servers": {"a": "replica", "*": "master"}}"#);
    let defaults = config.defaults(None, 3);
    assert_eq!(defaults.new_node_strategy, Registration::Static);
    assert_eq!((defaults.roles["a"], defaults.roles["*"]), (Role::Replica, Role::Master));
    assert_eq!((defaults.auto_remove, defaults.expect), (AutoRemove::Immediately, 3));
    assert_eq!(DatabaseConfig::default().defaults(None, 0), Defaults::default());
}

#[test]
fn servers_stay_listed_with_the_dynamic_strategy() {
    let (config, _) =
        read(r#"{"newNodeStrategy": "dynamic", "servers": {"a": "master", "*": "master"}}"#);
    let defaults = config.defaults(None, 0);
    // The cluster registers a server as static if the roles name it.
    assert_eq!(Vec::from_iter(defaults.roles.keys()), ["*", "a"]);
    assert_eq!(defaults.new_node_strategy, Registration::Dynamic);
}

#[test]
fn auto_remove_values_are_parsed() {
    let cases = [
        ("-1", AutoRemove::Never),
        ("0", AutoRemove::Immediately),
        ("100", AutoRemove::AfterMs(100)),
    ];
    for (text, expected) in cases {
        let (config, _) = read(&format!("{{\"autoRemoveOfflineServers\": {text}}}"));
        assert_eq!(config.defaults(None, 0).auto_remove, expected);
    }
}

#[test]
fn settings_that_would_have_no_effect_are_refused() {
    for (json, expected) in [
        (r#"{"read_quorum": 2}"#, "read_quorum: unknown key; did you mean \"readQuorum\"?"),
        (r#"{"writequorum": 3}"#, "writequorum: unknown key; did you mean \"writeQuorum\"?"),
        (r#"{"owner": "a"}"#, "owner: unknown key; expected one of"),
        (r#"{"shards": {"*": {"copies": 3}}}"#, "shards.*.copies: unknown key"),
        (r#"{"shards": {"*": {"readQuorum": 1.0e0}}}"#, "shards.*.readQuorum: invalid value"),
        (r#"{"zones": {"a": {"server": ["a"]}}}"#, "zones.a.server: unknown key"),
        (r#"{"zones": {"a": {"writeQuorum": "all"}}}"#, "zones.a.writeQuorum: invalid value"),
        (r#"{"clusters": {"index": {"servers": ["a"]}}}"#, "clusters.index: this name is reserved"),
    ] {
        let error = DatabaseConfig::parse("x.json", json.as_bytes()).expect_err(json).to_string();
        assert!(error.starts_with(&format!("x.json:1: {expected}")), "{error}");
    }
    assert!(read(r#"{"@type": "d", "@version": 0}"#).1.is_empty());
}

#[test]
fn quorum_of_zero_becomes_one_and_65_is_rejected() {
    let (zero, notes) = read(r#"{"writeQuorum": 0}"#);
    assert_eq!(zero.write_quorum, QuorumRule::Count(1));
    assert_eq!(notes[0].level, Level::Warning);
    assert_eq!(read(r#"{"writeQuorum": 64}"#).0.write_quorum, QuorumRule::Count(64));
    assert!(DatabaseConfig::parse("x.json", br#"{"writeQuorum": 65}"#).is_err());
    assert!(DatabaseConfig::parse("x.json", br#"{"writeQuorum": -1}"#).is_err());
    assert!(DatabaseConfig::parse("x.json", br#"{"writeQuorum": "2"}"#).is_err());
}

#[test]
fn duplicate_server_is_listed_once() {
    let (config, notes) = read(r#"{"clusters": {"*": {"servers": ["a", "<NEW_NODE>", "a"]}}}"#);
    assert_eq!(config.shards["*"].servers, [server("a"), PlacementRule::NewNode]);
    assert_eq!(notes[0].location.path, "clusters.*.servers[2]");
}

#[test]
fn non_object_root_is_rejected_with_its_line() {
    for text in ["[]", "1", "null", "\"x\""] {
        let error = DatabaseConfig::parse("x.json", text.as_bytes()).expect_err("refused");
        assert!(error.to_string().starts_with("x.json:1: top level: invalid value"), "{error}");
    }
    assert!(DatabaseConfig::parse("x.json", b"").is_err());
}

#[test]
fn shipped_file_yields_the_default_rules() {
    let (shipped, _) = read(include_str!("../testdata/orientdb-2.2-db-config.json"));
    assert_eq!(shipped.rules(), DatabaseRules::default());
    assert_eq!(read("{}").0.rules(), DatabaseRules::default());
    let (old, _) = read(include_str!("../testdata/orientdb-1.7-db-config.json"));
    assert!(old.rules().shards.is_empty(), "internal and index are omitted");
}

#[test]
fn converted_rules_match_the_effective_rules() {
    let (config, _) = read(include_str!("../testdata/sharded-db-config.json"));
    let rules = config.rules();
    assert_eq!(rules.settings.placements, [server("europe-0"), PlacementRule::NewNode]);
    assert_eq!(rules.settings.write_quorum, core::QuorumRule::Majority, "inherited from *");
    assert_eq!(rules.settings.read_quorum, core::QuorumRule::All, "inherited from the top level");
    assert_eq!(SqlSettings::of(&rules.settings).execution_mode, core::ExecutionMode::Asynchronous);
    assert_eq!(rules.settings.roles["archive"], Role::Replica);
    assert!(!rules.settings.auto_deploy && !rules.settings.read_your_writes);
    let names: Vec<&String> = rules.shards.keys().collect();
    assert_eq!(names, ["client_europe", "client_usa", "notes"]);
    let usa = &rules.shards["client_usa"];
    assert_eq!(usa.placements, Some(vec![server("usa-0"), server("europe-0")]));
    assert_eq!(usa.write_quorum, Some(core::QuorumRule::Count(1)));
    let europe = &rules.shards["client_europe"];
    assert_eq!((europe.owner.as_deref(), europe.read_your_writes), (Some("europe-1"), Some(true)));
    assert_eq!((&rules.shards["notes"].placements, &rules.shards["notes"].owner), (&None, &None));
    // The file's effective rules and the converted rules must agree.
    for name in ["main", "client_usa", "client_europe", "notes"] {
        let effective = effective(&config, name);
        let shard = rules.shards.get(name).cloned().unwrap_or_default();
        let placements = shard.placements.unwrap_or_else(|| rules.settings.placements.clone());
        assert_eq!(placements.len(), effective.servers.len(), "{name}");
        let write = shard.write_quorum.unwrap_or(rules.settings.write_quorum);
        assert_eq!(format!("{write:?}"), format!("{:?}", effective.write_quorum), "{name}");
    }
}

#[test]
fn concurrent_transactions_are_off_unless_the_file_turns_them_on() {
    for (json, expected) in [("{}", false), (r#"{"concurrentTransactions": true}"#, true)] {
        let (config, notes) = read(json);
        assert_eq!((config.concurrent_transactions, notes.len()), (expected, 0), "{json}");
    }
}
