//! Converts the XML tree to a [`Hazelcast`]. `<join>` and `<properties>` have their own modules.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::{Group, Hazelcast, Network, SymmetricEncryption, join, properties};
use crate::config::error::{ConfigError, Result};
use crate::config::interfaces::Patterns;
use crate::config::note::Notes;
use crate::config::pattern::{AddressPattern, PATTERN_SYNTAX};
use crate::config::ports::{PORTS_SYNTAX, merge_ranges, parse_outbound_ports, parse_port};
use crate::config::public_address::PublicAddress;
use crate::config::secret::Secret;
use crate::config::xml::XmlNode;

/// Children of `<hazelcast>` that may occur only once, as in Hazelcast 3.6 to 3.12.
#[rustfmt::skip]
const UNIQUE_ELEMENTS: [&str; 17] = [
    "cluster-name", "group", "network", "properties", "instance-name", "license-key",
    "management-center", "partition-group", "listeners", "serialization", "services", "security",
    "member-attributes", "native-memory", "lite-member", "hot-restart-persistence",
    "user-code-deployment",
];

pub(super) fn hazelcast(root: &XmlNode<'_>, notes: &mut Notes) -> Result<Hazelcast> {
    let mut seen: BTreeMap<&str, u32> = BTreeMap::new();
    let mut config = Hazelcast::default();
    note_unknown_attributes(root, &["id"], notes);
    for child in root.children() {
        if UNIQUE_ELEMENTS.contains(&child.name())
            && let Some(first) = seen.insert(child.name(), child.element.line)
        {
            return Err(ConfigError::Duplicate { location: child.location(), first });
        }
        match child.name() {
            "group" => config.group = group(&child, notes)?,
            "network" => config.network = network(&child, notes)?,
            "properties" => config.properties = properties::read(&child, notes)?,
            "import" => notes.warn(
                child.location(),
                "ignored: <import> is not supported; copy the imported settings into this file",
            ),
            // Applied below, because <group> may follow it.
            "cluster-name" => {}
            _ => note_ignored(&child, notes),
        }
    }
    if let Some(node) = root.children().find(|child| child.name() == "cluster-name") {
        let name = group_name(&node)?;
        let mut groups = root.children().filter(|child| child.name() == "group");
        if !groups.any(|group| group.children().any(|child| child.name() == "name")) {
            config.group.name = name;
        } else if name != config.group.name {
            let message = "ignored: <group><name> takes precedence; remove one of them";
            notes.warn(node.location(), message);
        }
    } else if !seen.contains_key("group") {
        let message = "no <group> element; using the default group name and password \"orientdb\"";
        notes.info(root.location(), message);
    }
    if let Some(network) = root.children().find(|child| child.name() == "network") {
        join::check_candidates(&network, &config)?;
    }
    Ok(config)
}

/// Adds a note that the element is ignored.
pub(super) fn note_ignored(node: &XmlNode<'_>, notes: &mut Notes) {
    let message = match node.name() {
        "ssl" => "ignored: traffic between nodes is always encrypted",
        _ => "ignored: not used by Quorate",
    };
    notes.info(node.location(), message);
}

/// Adds a note for each attribute of `node` that is not in `known`.
pub(super) fn note_unknown_attributes(node: &XmlNode<'_>, known: &[&str], notes: &mut Notes) {
    for (name, _) in &node.element.attributes {
        if !known.contains(&name.as_str()) {
            notes.info(node.attribute_location(name), "ignored: not used by Quorate");
        }
    }
}

/// Warns if an element of this name was already seen. As in Hazelcast, the last one wins.
pub(super) fn warn_if_repeated(node: &XmlNode<'_>, seen: &mut BTreeSet<String>, notes: &mut Notes) {
    if !seen.insert(node.name().to_owned()) {
        notes.warn(node.location(), "duplicate setting; this one overrides the earlier one");
    }
}

/// Parses a boolean: Hazelcast's three words for true, or their opposites.
fn parse_bool(text: &str) -> Option<bool> {
    let is = |words: &[&str]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is(&["true", "yes", "on"]) {
        Some(true)
    } else if is(&["false", "no", "off"]) {
        Some(false)
    } else {
        None
    }
}

const BOOLEAN: &str = "true, yes, on, false, no or off";

/// Parses a boolean attribute. Returns `None` if it is absent.
pub(super) fn bool_attribute(node: &XmlNode<'_>, name: &str) -> Result<Option<bool>> {
    let Some(text) = node.attribute(name) else { return Ok(None) };
    let invalid = || ConfigError::value(node.attribute_location(name), text, BOOLEAN);
    parse_bool(text).map(Some).ok_or_else(invalid)
}

/// Parses an unsigned decimal number within `range`.
pub(super) fn number(text: &str, range: &RangeInclusive<u32>) -> Option<u32> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|number| digits && range.contains(number))
}

pub(super) fn describe_range(range: &RangeInclusive<u32>, unit: &str) -> String {
    format!("a whole number{unit} from {} to {}", range.start(), range.end())
}

/// Parses the text of `node` as a number within `range`.
pub(super) fn text_number(
    node: &XmlNode<'_>,
    range: RangeInclusive<u32>,
    unit: &str,
) -> Result<u32> {
    number(node.text(), &range).ok_or_else(|| node.invalid_value(describe_range(&range, unit)))
}

/// Parses the text of `node` as a port.
pub(super) fn port(node: &XmlNode<'_>) -> Result<u16> {
    parse_port(node.text()).ok_or_else(|| node.invalid_value("a port from 1 to 65535"))
}

/// Parses an attribute as a number within `range`. Returns `None` if it is absent.
pub(super) fn attribute_number(
    node: &XmlNode<'_>,
    name: &str,
    range: RangeInclusive<u32>,
    unit: &str,
) -> Result<Option<u32>> {
    let Some(text) = node.attribute(name) else { return Ok(None) };
    let invalid =
        || ConfigError::value(node.attribute_location(name), text, describe_range(&range, unit));
    number(text, &range).map(Some).ok_or_else(invalid)
}

fn group_name(node: &XmlNode<'_>) -> Result<String> {
    let fits = (1..=255).contains(&node.text().len());
    if !fits || node.text().chars().any(char::is_control) {
        return Err(node.invalid_value("a name of 1 to 255 bytes on one line"));
    }
    Ok(node.text().to_owned())
}

fn group(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Group> {
    let mut group = Group::default();
    let mut seen = BTreeSet::new();
    note_unknown_attributes(node, &[], notes);
    for child in node.children() {
        warn_if_repeated(&child, &mut seen, notes);
        match child.name() {
            "name" => group.name = group_name(&child)?,
            "password" => {
                if child.text().is_empty() {
                    notes.warn(
                        child.location(),
                        "empty password: anyone who knows the group name can join the cluster",
                    );
                }
                group.password = Secret::new(child.text().to_owned());
            }
            _ => note_ignored(&child, notes),
        }
    }
    Ok(group)
}

fn network(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Network> {
    let mut network = Network::default();
    let mut seen = BTreeSet::new();
    let mut joins = join::JoinParser::default();
    note_unknown_attributes(node, &[], notes);
    for child in node.children() {
        if child.name() != "join" {
            warn_if_repeated(&child, &mut seen, notes);
        }
        match child.name() {
            "port" => port_element(&child, &mut network, notes)?,
            "outbound-ports" => network.outbound_ports = outbound_ports(&child, notes)?,
            "reuse-address" => {
                network.reuse_address =
                    parse_bool(child.text()).ok_or_else(|| child.invalid_value(BOOLEAN))?;
            }
            "public-address" => network.public_address = public_address(&child)?,
            "interfaces" => interfaces(&child, &mut network, notes)?,
            "join" => joins.read(&child, notes)?,
            "symmetric-encryption" => network.encryption = encryption(&child, notes)?,
            _ => note_ignored(&child, notes),
        }
    }
    network.join = joins.finish(node, notes);
    Ok(network)
}

fn port_element(node: &XmlNode<'_>, network: &mut Network, notes: &mut Notes) -> Result<()> {
    note_unknown_attributes(node, &["auto-increment", "port-count"], notes);
    if !node.text().is_empty() {
        network.port.first = port(node)?;
    }
    if let Some(auto_increment) = bool_attribute(node, "auto-increment")? {
        network.port.auto_increment = auto_increment;
    }
    if let Some(count) = attribute_number(node, "port-count", 1..=65_535, "")? {
        network.port.count = u16::try_from(count).unwrap_or(u16::MAX);
    }
    Ok(())
}

fn outbound_ports(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Vec<(u16, u16)>> {
    let mut ranges = Vec::new();
    let mut any_port = false;
    note_unknown_attributes(node, &[], notes);
    for child in node.children() {
        if child.name() != "ports" {
            note_ignored(&child, notes);
            continue;
        }
        let ports =
            parse_outbound_ports(child.text()).ok_or_else(|| child.invalid_value(PORTS_SYNTAX))?;
        any_port |= ports.is_empty() && !child.text().is_empty();
        ranges.extend(ports);
    }
    Ok(if any_port { Vec::new() } else { merge_ranges(ranges) })
}

fn public_address(node: &XmlNode<'_>) -> Result<Option<PublicAddress>> {
    if node.text().is_empty() {
        return Ok(None);
    }
    let parsed = PublicAddress::parse(node.text());
    let expected = "host or host:port, with a port from 1 to 65535";
    parsed.map(Some).ok_or_else(|| node.invalid_value(expected))
}

fn interfaces(node: &XmlNode<'_>, network: &mut Network, notes: &mut Notes) -> Result<()> {
    note_unknown_attributes(node, &["enabled"], notes);
    let enabled = bool_attribute(node, "enabled")?.unwrap_or(false);
    let patterns = lenient_if_disabled(enabled, patterns(node, notes), notes)?.unwrap_or_default();
    if enabled && patterns.0.is_empty() {
        return Err(ConfigError::Missing { location: node.location(), missing: "<interface>" });
    }
    network.interfaces.enabled = enabled;
    network.interfaces.patterns = patterns;
    Ok(())
}

/// Parses the `<interface>` children of `node`.
pub(super) fn patterns(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Patterns> {
    let mut patterns = Patterns::default();
    for child in node.children() {
        if child.name() != "interface" {
            note_ignored(&child, notes);
            continue;
        }
        let pattern = AddressPattern::parse(child.text());
        patterns.0.push(pattern.ok_or_else(|| child.invalid_value(PATTERN_SYNTAX))?);
    }
    Ok(patterns)
}

/// Downgrades an invalid value in a disabled block to a warning, because it has no effect until the
/// block is enabled.
pub(super) fn lenient_if_disabled<T>(
    enabled: bool,
    result: Result<T>,
    notes: &mut Notes,
) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(ConfigError::Value { location, value, expected }) if !enabled => {
            notes.warn(
                location,
                format!("invalid value {value:?} in a disabled block; expected {expected}"),
            );
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// The example password from Hazelcast's manual, which is also its default.
const EXAMPLE_PASSWORD: &str = "thepass";

fn encryption(node: &XmlNode<'_>, notes: &mut Notes) -> Result<SymmetricEncryption> {
    note_unknown_attributes(node, &["enabled"], notes);
    let enabled = bool_attribute(node, "enabled")?.unwrap_or(false);
    let parsed = lenient_if_disabled(enabled, encryption_content(node, notes), notes)?;
    let encryption = SymmetricEncryption { enabled, ..parsed.unwrap_or_default() };
    if enabled {
        if [EXAMPLE_PASSWORD, ""].contains(&encryption.password.expose()) {
            let message = "<password> is empty or has the default value, so it adds no security";
            notes.warn(node.location(), message);
        }
        notes.info(
            node.location(),
            "password, salt and iteration count are used for key derivation; <algorithm> is \
             ignored because a fixed authenticated cipher is always used",
        );
    }
    Ok(encryption)
}

fn encryption_content(node: &XmlNode<'_>, notes: &mut Notes) -> Result<SymmetricEncryption> {
    let mut encryption = SymmetricEncryption::default();
    let mut seen = BTreeSet::new();
    for child in node.children() {
        warn_if_repeated(&child, &mut seen, notes);
        match child.name() {
            "algorithm" => child.text().clone_into(&mut encryption.algorithm),
            "salt" => child.text().clone_into(&mut encryption.salt),
            "password" => encryption.password = Secret::new(child.text().to_owned()),
            "iteration-count" => {
                encryption.iteration_count = text_number(&child, 1..=10_000_000, "")?;
            }
            _ => note_ignored(&child, notes),
        }
    }
    Ok(encryption)
}
