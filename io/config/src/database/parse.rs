//! Converts parsed JSON to a [`DatabaseConfig`], translating OrientDB's `clusters` to shards.

use std::collections::{BTreeMap, BTreeSet};

use quorate_configuration::{
    Configuration, ExecutionMode, IGNORED_SHARD_NAMES, PlacementRule, Registration, Role,
    check_server_name,
};
use quorate_engine::feed::FeedSettings;

use super::types::{DataCenter, DatabaseConfig, QuorumRule, ShardRules};
use crate::error::{ConfigError, Location, Result};
use crate::hazelcast::{AUTO_REMOVE_SYNTAX, Located, auto_remove_from_ms};
use crate::json::{Json, Kind, join};
use crate::note::Notes;

const QUORUM: &str = "a number from 1 to 64, \"majority\" or \"all\"";
const SERVER: &str = "a server name (1 to 64 letters, digits, - or _)";
const OBJECT: &str = "an object: {\"name\": value, …}";
const LIST: &str = "a list: [value, …]";
const OBSOLETE_KEYS: [&str; 3] =
    ["hotAlignment", "failureAvailableNodesLessQuorum", "offlineMsgQueueSize"];
const SHARD_KEYS: [&str; 5] = ["servers", "owner", "writeQuorum", "readQuorum", "readYourWrites"];
#[rustfmt::skip]
const KEYS: [&str; 23] = [
    "autoDeploy", "executionMode", "readQuorum", "writeQuorum", "readYourWrites", "newNodeStrategy",
    "dataCenters", "servers", "clusters", "version", "autoRemoveOfflineServers",
    "concurrentTransactions", "maxSize", "statementTimeout", "changeFeed", "copies", "zone",
    "autoSync", "waitForWriteQuorum", "commitInZone", "roles", "zones", "shards",
];
/// OrientDB's keys, each with the one that has the same purpose.
const SYNONYMS: [(&str, &str); 5] = [
    ("autoDeploy", "autoSync"),
    ("executionMode", "waitForWriteQuorum"),
    ("servers", "roles"),
    ("dataCenters", "zones"),
    ("clusters", "shards"),
];
/// The longest name in the change feed's list of tables. An error message repeats the number.
const TABLE_NAME_BYTES_MAX: usize = 256;

/// A JSON value with its path in the file.
struct Field<'a> {
    file: &'a str,
    path: String,
    json: &'a Json,
}

pub(super) fn database(file: &str, json: &Json, notes: &mut Notes) -> Result<DatabaseConfig> {
    let root = Field { file, path: String::new(), json };
    let mut config = DatabaseConfig { shards: BTreeMap::new(), ..DatabaseConfig::default() };
    let mut first_lines = BTreeMap::new();
    for (name, field) in root.fields()? {
        let key = SYNONYMS.iter().find(|(old, _)| *old == name).map_or(name, |(_, key)| *key);
        if let Some(first) = first_lines.insert(key, field.json.line) {
            return Err(ConfigError::Duplicate { location: field.location(), first });
        }
        match name {
            "commitInZone" => config.commits_in_zone = field.bool()?,
            "waitForWriteQuorum" if field.bool()? => {}
            "waitForWriteQuorum" => config.execution_mode = ExecutionMode::Asynchronous,
            "autoSync" | "autoDeploy" => config.auto_deploy = field.bool()?,
            "executionMode" => config.execution_mode = execution_mode(&field)?,
            "readQuorum" => config.read_quorum = quorum(&field, notes)?,
            "writeQuorum" => config.write_quorum = quorum(&field, notes)?,
            "readYourWrites" => config.read_your_writes = field.bool()?,
            "concurrentTransactions" => config.concurrent_transactions = field.bool()?,
            "maxSize" => config.max_megabytes = limit(&field, 1.0, "whole megabytes")?,
            "statementTimeout" => config.statement_timeout_ms = limit(&field, 1000.0, "seconds")?,
            "changeFeed" => config.change_feed = change_feed(&field)?,
            "copies" => config.copies = copies(&field)?,
            "zone" => config.zone = zone(&field)?,
            "newNodeStrategy" => config.new_node_strategy = strategy(&field)?,
            "roles" | "servers" => config.servers = roles(&field)?,
            "zones" | "dataCenters" => config.data_centers = data_centers(&field, notes)?,
            "shards" | "clusters" => config.shards = shards(&field, notes)?,
            "version" => config.version = version(&field)?,
            "autoRemoveOfflineServers" => {
                let value = field.integer().and_then(auto_remove_from_ms);
                let value = value.ok_or_else(|| field.invalid_value(AUTO_REMOVE_SYNTAX))?;
                config.auto_remove = Some(Located { value, location: field.location() });
            }
            _ => other_key(name, &field, &KEYS, notes)?,
        }
    }
    Ok(config)
}

impl<'a> Field<'a> {
    fn location(&self) -> Location {
        let path = if self.path.is_empty() { "top level".to_owned() } else { self.path.clone() };
        Location { file: self.file.to_owned(), line: self.json.line, path }
    }

    fn invalid_value(&self, expected: impl Into<String>) -> ConfigError {
        let value = match &self.json.kind {
            Kind::Null => "null".to_owned(),
            Kind::Bool(value) => value.to_string(),
            Kind::Number(value) => value.to_string(),
            Kind::Text(value) => value.clone(),
            Kind::List(_) => "a list".to_owned(),
            Kind::Object(_) => "an object".to_owned(),
        };
        ConfigError::value(self.location(), &value, expected)
    }

    fn fields(&self) -> Result<impl Iterator<Item = (&'a str, Field<'a>)>> {
        let Kind::Object(fields) = &self.json.kind else { return Err(self.invalid_value(OBJECT)) };
        let (file, path) = (self.file, self.path.clone());
        Ok(fields.iter().map(move |(name, json)| {
            (name.as_str(), Field { file, path: join(&path, name), json })
        }))
    }

    fn items(&self) -> Result<impl Iterator<Item = Field<'a>>> {
        let Kind::List(items) = &self.json.kind else { return Err(self.invalid_value(LIST)) };
        let (file, path) = (self.file, self.path.clone());
        let with_path = move |(index, json)| Field { file, path: format!("{path}[{index}]"), json };
        Ok(items.iter().enumerate().map(with_path))
    }

    fn bool(&self) -> Result<bool> {
        let Kind::Bool(value) = self.json.kind else {
            return Err(self.invalid_value("true or false"));
        };
        Ok(value)
    }

    /// Returns a string value in lower case, because keywords are case-insensitive.
    fn keyword(&self) -> Option<String> {
        let Kind::Text(text) = &self.json.kind else { return None };
        Some(text.trim().to_ascii_lowercase())
    }

    fn integer(&self) -> Option<i64> {
        let Kind::Number(number) = &self.json.kind else { return None };
        number.as_i64()
    }

    fn server(&self) -> Result<String> {
        match &self.json.kind {
            Kind::Text(name) if check_server_name(name).is_ok() => Ok(name.clone()),
            _ => Err(self.invalid_value(SERVER)),
        }
    }
}

/// Handles a key that is not among the `known` ones. Ignoring a misspelled key would leave the
/// default in effect, which is often weaker.
fn other_key(name: &str, field: &Field<'_>, known: &[&str], notes: &mut Notes) -> Result<()> {
    if OBSOLETE_KEYS.contains(&name) {
        notes.info(field.location(), "ignored: this setting was removed in OrientDB 2.2");
        return Ok(());
    }
    // OrientDB adds these to every document that it saves.
    if matches!(name, "@type" | "@version") {
        return Ok(());
    }
    let letters = name.replace(['_', '-'], "");
    let problem = match known.iter().find(|key| key.eq_ignore_ascii_case(&letters)) {
        Some(key) => format!("unknown key; did you mean {key:?}?"),
        None => format!("unknown key; expected one of {}", known.join(", ")),
    };
    Err(ConfigError::unsupported(field.location(), problem))
}

fn change_feed(field: &Field<'_>) -> Result<Option<FeedSettings>> {
    let mut feed = FeedSettings::default();
    match field.json.kind {
        Kind::Bool(is_on) => return Ok(is_on.then_some(feed)),
        Kind::Null => return Ok(None),
        Kind::Object(_) => {}
        _ => return Err(field.invalid_value(format!("true, false or {OBJECT}"))),
    }
    let positive = |field: &Field<'_>, unit: &str| {
        let number = field.integer().and_then(|number| u32::try_from(number).ok());
        let expected = || field.invalid_value(format!("a positive number of whole {unit}"));
        number.filter(|number| *number > 0).ok_or_else(expected)
    };
    let table = |(number, item): (usize, Field<'_>)| match &item.json.kind {
        Kind::Text(name)
            if number < FeedSettings::TABLES_MAX && name.len() <= TABLE_NAME_BYTES_MAX =>
        {
            Ok(name.to_ascii_lowercase())
        }
        _ => Err(item.invalid_value("at most 256 table names of at most 256 bytes")),
    };
    for (name, field) in field.fields()? {
        match name {
            // In a canonical form, because a different list begins a new feed.
            "tables" => {
                let tables: Result<BTreeSet<_>> = field.items()?.enumerate().map(table).collect();
                feed.tables = Vec::from_iter(tables?);
            }
            "maxAge" => feed.max_age_seconds = positive(&field, "seconds")?,
            "maxSize" => feed.max_bytes = u64::from(positive(&field, "megabytes")?) * 1_000_000,
            // A misspelled `tables` would capture everything.
            _ => {
                return Err(ConfigError::value(
                    field.location(),
                    name,
                    "tables, maxAge or maxSize",
                ));
            }
        }
    }
    Ok(Some(feed))
}

fn execution_mode(field: &Field<'_>) -> Result<ExecutionMode> {
    match field.keyword().as_deref() {
        Some("undefined") => Ok(ExecutionMode::Undefined),
        Some("synchronous") => Ok(ExecutionMode::Synchronous),
        Some("asynchronous") => Ok(ExecutionMode::Asynchronous),
        _ => Err(field.invalid_value("\"undefined\", \"synchronous\" or \"asynchronous\"")),
    }
}

fn copies(field: &Field<'_>) -> Result<Option<u8>> {
    if matches!(field.json.kind, Kind::Null) {
        return Ok(None);
    }
    let count = field.integer().and_then(|number| u8::try_from(number).ok());
    let count =
        count.filter(|count| (1..=Configuration::SERVERS_MAX).contains(&usize::from(*count)));
    count.map(Some).ok_or_else(|| field.invalid_value("a number from 1 to 64"))
}

fn zone(field: &Field<'_>) -> Result<Option<String>> {
    owner(field).map_err(|_| field.invalid_value("a zone name (1 to 64 letters, digits, - or _)"))
}

fn quorum(field: &Field<'_>, notes: &mut Notes) -> Result<QuorumRule> {
    if let Some(number) = field.integer() {
        if number == 0 {
            notes.warn(field.location(), "a quorum of 0 is treated as 1");
            return Ok(QuorumRule::Count(1));
        }
        let count = u32::try_from(number).ok();
        let count = count.filter(|count| *count as usize <= Configuration::SERVERS_MAX);
        return count.map(QuorumRule::Count).ok_or_else(|| field.invalid_value(QUORUM));
    }
    match field.keyword().as_deref() {
        Some("majority") => Ok(QuorumRule::Majority),
        Some("all") => Ok(QuorumRule::All),
        Some("localdatacenter") => Ok(QuorumRule::LocalDataCenter),
        _ => Err(field.invalid_value(QUORUM)),
    }
}

fn strategy(field: &Field<'_>) -> Result<Registration> {
    match field.keyword().as_deref() {
        Some("static") => Ok(Registration::Static),
        Some("dynamic") => Ok(Registration::Dynamic),
        _ => Err(field.invalid_value("\"static\" or \"dynamic\"")),
    }
}

fn roles(field: &Field<'_>) -> Result<BTreeMap<String, Role>> {
    let mut roles = BTreeMap::new();
    for (name, role) in field.fields()? {
        if name != "*" && check_server_name(name).is_err() {
            let expected = format!("{SERVER}, or * for all others");
            return Err(ConfigError::value(role.location(), name, expected));
        }
        let value = match role.keyword().as_deref() {
            Some("master") => Role::Master,
            Some("replica") => Role::Replica,
            _ => return Err(role.invalid_value("\"master\" or \"replica\"")),
        };
        roles.insert(name.to_owned(), value);
    }
    Ok(roles)
}

fn data_centers(field: &Field<'_>, notes: &mut Notes) -> Result<BTreeMap<String, DataCenter>> {
    let mut centers = BTreeMap::new();
    let mut first_lines: BTreeMap<String, u32> = BTreeMap::new();
    for (name, center) in field.fields()? {
        let mut parsed = DataCenter { servers: Vec::new() };
        for (key, value) in center.fields()? {
            match key {
                "writeQuorum" if value.keyword().as_deref() == Some("majority") => {}
                "writeQuorum" => {
                    return Err(value.invalid_value("\"majority\", by which a data center commits"));
                }
                "servers" => {
                    for item in value.items()? {
                        let server = item.server()?;
                        if let Some(first) = first_lines.insert(server.clone(), item.json.line) {
                            return Err(ConfigError::Duplicate {
                                location: item.location(),
                                first,
                            });
                        }
                        parsed.servers.push(server);
                    }
                }
                _ => other_key(key, &value, &["writeQuorum", "servers"], notes)?,
            }
        }
        if parsed.servers.is_empty() {
            let location = center.location();
            return Err(ConfigError::Missing { location, missing: "\"servers\"" });
        }
        centers.insert(name.to_owned(), parsed);
    }
    Ok(centers)
}

fn shards(field: &Field<'_>, notes: &mut Notes) -> Result<BTreeMap<String, ShardRules>> {
    let shard = |(name, shard): (&str, Field<'_>)| {
        let rules = rules(&shard, notes)?;
        let is_reserved = IGNORED_SHARD_NAMES.iter().any(|it| it.eq_ignore_ascii_case(name));
        if is_reserved && (rules != ShardRules::default() || field.path != "clusters") {
            let problem = "this name is reserved; give the shard another";
            return Err(ConfigError::unsupported(shard.location(), problem));
        }
        Ok((name.into(), rules))
    };
    field.fields()?.map(shard).collect()
}

fn rules(shard: &Field<'_>, notes: &mut Notes) -> Result<ShardRules> {
    let mut rules = ShardRules::default();
    for (key, value) in shard.fields()? {
        match key {
            "servers" => rules.servers = placements(&value, notes)?,
            "owner" => rules.owner = owner(&value)?,
            "writeQuorum" => match quorum(&value, notes)? {
                QuorumRule::LocalDataCenter => {
                    return Err(value.invalid_value(
                        "a number from 1 to 64, \"majority\" or \"all\" (\"localDataCenter\" is for \
                         the top level, and applies to all shards)",
                    ));
                }
                rule => rules.write_quorum = Some(rule),
            },
            "readQuorum" => rules.read_quorum = Some(quorum(&value, notes)?),
            "readYourWrites" => rules.read_your_writes = Some(value.bool()?),
            _ => other_key(key, &value, &SHARD_KEYS, notes)?,
        }
    }
    Ok(rules)
}

fn placements(field: &Field<'_>, notes: &mut Notes) -> Result<Vec<PlacementRule>> {
    let mut list = Vec::new();
    let mut seen = BTreeSet::new();
    for item in field.items()? {
        let placement = match item.keyword().as_deref() {
            Some("*" | "<new_node>") => PlacementRule::NewNode,
            _ => PlacementRule::Server(
                item.server().map_err(|_| item.invalid_value(format!("* or {SERVER}")))?,
            ),
        };
        if seen.insert(placement.clone()) {
            list.push(placement);
        } else {
            notes.warn(item.location(), "ignored: duplicate entry in this list");
        }
    }
    Ok(list)
}

/// Parses `owner`. An empty string means no owner, as in files written by OrientDB.
fn owner(field: &Field<'_>) -> Result<Option<String>> {
    match &field.json.kind {
        Kind::Null => Ok(None),
        Kind::Text(name) if name.is_empty() => Ok(None),
        _ => field.server().map(Some),
    }
}

/// A positive number of `unit`, multiplied by `factor`; `None` for 0 or `null`.
fn limit(field: &Field<'_>, factor: f64, unit: &str) -> Result<Option<u32>> {
    let value = match &field.json.kind {
        Kind::Null => Some(0.0),
        Kind::Number(number) => number.as_f64().map(|value| value * factor),
        _ => None,
    };
    // The tolerance allows for the rounding error of the floating-point multiplication.
    let whole = value.filter(|value| (value - value.round()).abs() < 1e-6);
    let value = whole.and_then(|value| format!("{value:.0}").parse::<u32>().ok());
    let invalid =
        || field.invalid_value(format!("a number of {unit}, or 0 for no limit of its own"));
    Ok(Some(value.ok_or_else(invalid)?).filter(|value| *value > 0))
}

fn version(field: &Field<'_>) -> Result<u64> {
    let number = field.integer().and_then(|number| u64::try_from(number).ok());
    number.ok_or_else(|| field.invalid_value("a non-negative integer"))
}
