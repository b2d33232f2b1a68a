//! Converts the XML tree to a [`Hazelcast`]. `<join>` and `<properties>` have their own modules.

use std::collections::BTreeMap;

use super::elements::{
    BOOLEAN, attribute_number, bool_attribute, check_attributes, check_unique, is_enabled,
    lenient_if_disabled, parse_bool, patterns, port, refuse_unless_inert, text_number,
};
use super::types::{Group, Hazelcast, Network, SymmetricEncryption};
use super::{join, properties};
use crate::error::{ConfigError, Result};
use crate::note::Notes;
use crate::ports::{PORTS_SYNTAX, merge_ranges, parse_outbound_ports};
use crate::public_address::PublicAddress;
use crate::secret::Secret;
use crate::variables::Variables;
use crate::xml::XmlNode;

/// Children of `<hazelcast>` that may occur only once, as in Hazelcast 3.6 to 3.12.
#[rustfmt::skip]
const UNIQUE_ELEMENTS: [&str; 17] = [
    "cluster-name", "group", "network", "properties", "instance-name", "license-key",
    "management-center", "partition-group", "listeners", "serialization", "services", "security",
    "member-attributes", "native-memory", "lite-member", "hot-restart-persistence",
    "user-code-deployment",
];
/// Children of `<hazelcast>` that configure only Hazelcast's own data structures and tools.
#[rustfmt::skip]
const IRRELEVANT_ELEMENTS: [&str; 39] = [
    "atomic-long", "atomic-reference", "cache", "cardinality-estimator", "count-down-latch",
    "cp-subsystem", "crdt-replication", "durable-executor-service", "event-journal",
    "executor-service", "flake-id-generator", "instance-name", "instance-tracking", "jet",
    "jobtracker", "license-key", "list", "listeners", "lock", "management-center", "map",
    "member-attributes", "merkle-tree", "metrics", "multimap", "native-memory", "pn-counter",
    "queue", "reliable-topic", "replicatedmap", "ringbuffer", "scheduled-executor-service",
    "semaphore", "serialization", "services", "set", "sql", "topic", "user-code-deployment",
];
/// The longest group name. `--group` has the same limit, and an error message repeats the number.
const GROUP_NAME_BYTES_MAX: usize = 255;

pub(super) fn hazelcast(
    root: &XmlNode<'_>,
    variables: &Variables<'_>,
    notes: &mut Notes,
) -> Result<Hazelcast> {
    let mut seen = BTreeMap::new();
    let mut config = Hazelcast::default();
    check_attributes(root, &["id"])?;
    for child in root.children() {
        if UNIQUE_ELEMENTS.contains(&child.name()) {
            check_unique(&child, &mut seen)?;
        }
        match child.name() {
            "group" => config.group = group(&child, notes)?,
            "network" => config.network = network(&child, variables, notes)?,
            "properties" => config.properties = properties::read(&child, notes)?,
            name if IRRELEVANT_ELEMENTS.contains(&name) => {
                notes.info(child.location(), "ignored: not used by Quorate");
            }
            // Applied below, because <group> may follow it.
            "cluster-name" => {}
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    if let Some(node) = root.children().find(|child| child.name() == "cluster-name") {
        let name = group_name(&node)?;
        let mut groups = root.children().filter(|child| child.name() == "group");
        if !groups.any(|group| group.children().any(|child| child.name() == "name")) {
            config.group.name = name;
        } else if name != config.group.name {
            let problem = "differs from <group><name>; remove one of them";
            return Err(ConfigError::unsupported(node.location(), problem));
        }
    }
    if let Some(network) = root.children().find(|child| child.name() == "network") {
        join::check_candidates(&network, &config)?;
    }
    Ok(config)
}

fn group_name(node: &XmlNode<'_>) -> Result<String> {
    let fits = (1..=GROUP_NAME_BYTES_MAX).contains(&node.text().len());
    if !fits || node.text().chars().any(char::is_control) {
        return Err(node.invalid_value("a name of 1 to 255 bytes on one line"));
    }
    Ok(node.text().to_owned())
}

fn group(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Group> {
    let mut group = Group::default();
    let mut seen = BTreeMap::new();
    check_attributes(node, &[])?;
    for child in node.children() {
        check_unique(&child, &mut seen)?;
        match child.name() {
            "name" => group.name = group_name(&child)?,
            // Typically a variable that is set to nothing.
            "password" if child.text().is_empty() => {
                return Err(child.invalid_value("a password; remove the element to use none"));
            }
            "password" => group.password = Some(Secret::new(child.text().to_owned())),
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    Ok(group)
}

fn network(node: &XmlNode<'_>, variables: &Variables<'_>, notes: &mut Notes) -> Result<Network> {
    let mut network = Network::default();
    let mut seen = BTreeMap::new();
    let mut joins = join::JoinParser::new(variables);
    check_attributes(node, &[])?;
    for child in node.children() {
        if child.name() != "join" {
            check_unique(&child, &mut seen)?;
        }
        match child.name() {
            "port" => port_element(&child, &mut network)?,
            "outbound-ports" => network.outbound_ports = outbound_ports(&child, notes)?,
            "reuse-address" => {
                network.reuse_address =
                    parse_bool(child.text()).ok_or_else(|| child.invalid_value(BOOLEAN))?;
            }
            "public-address" => network.public_address = public_address(&child)?,
            "interfaces" => interfaces(&child, &mut network, notes)?,
            "join" => joins.read(&child, notes)?,
            "symmetric-encryption" => network.encryption = encryption(&child, notes)?,
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    network.join = joins.finish(node, notes);
    Ok(network)
}

fn port_element(node: &XmlNode<'_>, network: &mut Network) -> Result<()> {
    check_attributes(node, &["auto-increment", "port-count"])?;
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
    check_attributes(node, &[])?;
    for child in node.children() {
        if child.name() != "ports" {
            refuse_unless_inert(&child, notes)?;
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
    check_attributes(node, &["enabled"])?;
    let enabled = is_enabled(node)?;
    let patterns = lenient_if_disabled(enabled, patterns(node, notes), notes)?.unwrap_or_default();
    if enabled && patterns.0.is_empty() {
        return Err(ConfigError::Missing { location: node.location(), missing: "<interface>" });
    }
    network.interfaces.enabled = enabled;
    network.interfaces.patterns = patterns;
    Ok(())
}

/// The example password from Hazelcast's manual, which is also its default.
const EXAMPLE_PASSWORD: &str = "thepass";

fn encryption(node: &XmlNode<'_>, notes: &mut Notes) -> Result<SymmetricEncryption> {
    check_attributes(node, &["enabled"])?;
    let enabled = is_enabled(node)?;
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
    let mut seen = BTreeMap::new();
    for child in node.children() {
        check_unique(&child, &mut seen)?;
        match child.name() {
            "algorithm" => child.text().clone_into(&mut encryption.algorithm),
            "salt" => child.text().clone_into(&mut encryption.salt),
            "password" => encryption.password = Secret::new(child.text().to_owned()),
            "iteration-count" => {
                encryption.iteration_count = text_number(&child, 1..=10_000_000, "")?;
            }
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    Ok(encryption)
}
