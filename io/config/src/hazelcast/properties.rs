//! Parses the entries of `<properties>` that Quorate recognizes.

use std::collections::BTreeMap;

use quorate_configuration::AutoRemove;

use super::elements::{check_attributes, describe_range, number};
use crate::error::{ConfigError, Location, Result};
use crate::note::Notes;
use crate::xml::XmlNode;

/// A value with its location in the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Located<T> {
    /// The value as parsed from the file.
    pub value: T,
    /// The location of the value.
    pub location: Location,
}

/// The properties that Quorate recognizes. `None` means absent from the file. Durations are in
/// seconds, and Hazelcast's defaults are given in parentheses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Properties {
    /// `hazelcast.wait.seconds.before.join` (5): how long to look for an existing cluster before
    /// bootstrapping one.
    pub wait_before_join: Option<Located<u32>>,
    /// `hazelcast.max.wait.seconds.before.join` (20): the longest total delay before bootstrapping.
    pub max_wait_before_join: Option<Located<u32>>,
    /// `hazelcast.max.join.seconds` (300): when Hazelcast stops trying to join. Quorate retries
    /// indefinitely.
    pub max_join: Option<Located<u32>>,
    /// `hazelcast.heartbeat.interval.seconds` (5), at least 1.
    pub heartbeat_interval: Option<Located<u32>>,
    /// `hazelcast.max.no.heartbeat.seconds` (300; OrientDB ships 30), at least 1.
    pub max_no_heartbeat: Option<Located<u32>>,
    /// `hazelcast.merge.first.run.delay.seconds` (300). Quorate ignores it, and compares clusters
    /// as soon as they discover each other.
    pub merge_first_run_delay: Option<Located<u32>>,
    /// `hazelcast.merge.next.run.delay.seconds` (120; OrientDB ships 15).
    pub merge_next_run_delay: Option<Located<u32>>,
    /// `hazelcast.initial.min.cluster.size` (0): how many servers the cluster must have before
    /// databases can be created.
    pub initial_min_cluster_size: Option<Located<u32>>,
    /// `hazelcast.tcp.join.port.try.count` (3), at least 1.
    pub tcp_join_port_try_count: Option<Located<u32>>,
    /// `distributed.autoRemoveOfflineServers`, a setting of the OrientDB server.
    pub auto_remove: Option<Located<AutoRemove>>,
}

/// About ten years, large enough for values that mean "never".
const SECONDS_MAX: u32 = 315_360_000;
/// The longest wait before bootstrapping that may be configured: one day.
const JOIN_WAIT_SECONDS_MAX: u32 = 86_400;
/// The longest heartbeat interval that may be configured: one hour.
const HEARTBEAT_SECONDS_MAX: u32 = 3_600;

pub(super) fn read(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Properties> {
    let mut properties = Properties::default();
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    check_attributes(node, &[])?;
    for child in node.children() {
        // Hazelcast also accepts the form <the.name>value</the.name>.
        let name = match (child.name(), child.attribute("name")) {
            ("property", Some(name)) => name,
            ("property", None) => {
                let missing = "attribute \"name\"";
                return Err(ConfigError::Missing { location: child.location(), missing });
            }
            (name, _) => name,
        };
        let mut location = child.location();
        if child.name() == "property" {
            let short_name: String = name.chars().take(80).collect();
            location.path.push_str(&format!("[{short_name}]"));
        }
        let name = name.to_ascii_lowercase();
        if property(&mut properties, &name, child.text(), &location)? {
            if let Some(first) = seen.insert(name, location.line) {
                return Err(ConfigError::Duplicate { location, first });
            }
        } else if is_irrelevant(&name) {
            notes.info(location, "ignored: not used by Quorate");
        } else {
            let problem = "unsupported property; correct its name, or remove it";
            return Err(ConfigError::unsupported(location, problem));
        }
    }
    Ok(properties)
}

/// Whether a property tunes only Hazelcast's own threads, tools and data. Others may be misspelled,
/// or choose addresses, as `hazelcast.socket.bind.any` does.
fn is_irrelevant(name: &str) -> bool {
    #[rustfmt::skip]
    const FAMILIES: [&str; 22] = [
        "backpressure", "client", "clientengine", "diagnostics", "event", "graceful", "health", "io",
        "jmx", "logging", "mancenter", "map", "mc", "memcache", "operation", "partition", "phone",
        "query", "rest", "shutdownhook", "slow", "version",
    ];
    let family = name.strip_prefix("hazelcast.").and_then(|rest| rest.split('.').next());
    family.is_some_and(|family| FAMILIES.contains(&family))
}

/// Parses one property into `properties`. Returns false if the property is not recognized.
fn property(
    properties: &mut Properties,
    name: &str,
    text: &str,
    location: &Location,
) -> Result<bool> {
    let invalid = |expected: String| ConfigError::value(location.clone(), text, expected);
    if name == "distributed.autoremoveofflineservers" {
        let value = text.parse().ok().and_then(auto_remove_from_ms);
        let value = value.ok_or_else(|| invalid(AUTO_REMOVE_SYNTAX.to_owned()))?;
        properties.auto_remove = Some(Located { value, location: location.clone() });
        return Ok(true);
    }
    let (slot, range, unit) = match name {
        "hazelcast.wait.seconds.before.join" => {
            (&mut properties.wait_before_join, 0..=JOIN_WAIT_SECONDS_MAX, SECONDS)
        }
        "hazelcast.max.wait.seconds.before.join" => {
            (&mut properties.max_wait_before_join, 0..=JOIN_WAIT_SECONDS_MAX, SECONDS)
        }
        "hazelcast.max.join.seconds" => (&mut properties.max_join, 0..=SECONDS_MAX, SECONDS),
        "hazelcast.heartbeat.interval.seconds" => {
            (&mut properties.heartbeat_interval, 1..=HEARTBEAT_SECONDS_MAX, SECONDS)
        }
        "hazelcast.max.no.heartbeat.seconds" => {
            (&mut properties.max_no_heartbeat, 1..=SECONDS_MAX, SECONDS)
        }
        "hazelcast.merge.first.run.delay.seconds" => {
            (&mut properties.merge_first_run_delay, 0..=SECONDS_MAX, SECONDS)
        }
        "hazelcast.merge.next.run.delay.seconds" => {
            (&mut properties.merge_next_run_delay, 0..=SECONDS_MAX, SECONDS)
        }
        "hazelcast.initial.min.cluster.size" => {
            (&mut properties.initial_min_cluster_size, 0..=SERVERS_MAX, " of servers")
        }
        "hazelcast.tcp.join.port.try.count" => {
            (&mut properties.tcp_join_port_try_count, 1..=65_535, " of ports")
        }
        _ => return Ok(false),
    };
    let value = number(text, &range).ok_or_else(|| invalid(describe_range(&range, unit)))?;
    *slot = Some(Located { value, location: location.clone() });
    Ok(true)
}

const SECONDS: &str = " of seconds";
/// [`quorate_configuration::Configuration::SERVERS_MAX`] as a `u32`.
const SERVERS_MAX: u32 = 64;

/// The valid values of `autoRemoveOfflineServers`, for error messages.
pub(crate) const AUTO_REMOVE_SYNTAX: &str =
    "-1 (never), 0 (immediately) or a whole number of milliseconds";

/// Converts -1, 0 or a number of milliseconds. Returns `None` for other negative numbers.
pub(crate) fn auto_remove_from_ms(number: i64) -> Option<AutoRemove> {
    match number {
        -1 => Some(AutoRemove::Never),
        0 => Some(AutoRemove::Immediately),
        _ => u64::try_from(number).ok().map(AutoRemove::AfterMs),
    }
}
