//! Parses `<join>`, which configures how a node discovers its peers.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::super::error::{ConfigError, ConfigLimits};
use super::super::members::{MEMBER_SYNTAX, Member, Members};
use super::super::note::Notes;
use super::super::provider::{ProviderConfig, ProviderOptions};
use super::super::variables::Variables;
use super::super::xml::XmlNode;
use super::elements::{
    attribute_number, bool_attribute, check_attributes, check_unique, is_enabled,
    lenient_if_disabled, patterns, port, refuse_unless_inert, text_number,
};
use super::types::{Hazelcast, Join, Multicast, TcpIp};
use crate::error::Result;

/// Hazelcast's elements for cloud discovery, including the unsupported ones.
const CLOUD_ELEMENTS: [&str; 5] = ["aws", "kubernetes", "gcp", "azure", "eureka"];
const SUPPORTED: &str = "use <multicast>, <tcp-ip>, <aws>, <kubernetes> or --discover dns:NAME";
/// The valid range of timeouts in seconds, up to one day.
const TIMEOUT_RANGE: std::ops::RangeInclusive<u32> = 1..=86_400;

/// Accumulates the `<join>` elements of a `<network>`. As in Hazelcast, later ones add to earlier
/// ones.
pub(super) struct JoinParser<'v> {
    variables: &'v Variables<'v>,
    join: Join,
    /// The name of the enabled discovery element.
    enabled: Option<String>,
    /// The line of `<multicast>`, `<tcp-ip>` and `<auto-detection>`, enabled or not.
    seen: BTreeMap<String, u32>,
    /// Whether `<auto-detection>` is enabled; `None` without that element.
    auto_detection: Option<bool>,
    /// Whether `<multicast>` has `enabled="false"`.
    is_multicast_off: bool,
}

impl<'v> JoinParser<'v> {
    pub(super) fn new(variables: &'v Variables<'v>) -> Self {
        let (join, seen) = Default::default();
        Self { variables, join, enabled: None, seen, auto_detection: None, is_multicast_off: false }
    }

    pub(super) fn read(&mut self, node: &XmlNode<'_>, notes: &mut Notes) -> Result<()> {
        check_attributes(node, &[])?;
        for child in node.children() {
            match child.name() {
                "multicast" => {
                    check_unique(&child, &mut self.seen)?;
                    self.join.multicast = multicast(&child, notes)?;
                    self.is_multicast_off = child.element.is_disabled();
                    self.check_single_method(&child, self.join.multicast.enabled)?;
                }
                "tcp-ip" => {
                    check_unique(&child, &mut self.seen)?;
                    self.join.tcp_ip = tcp_ip(&child, notes)?;
                    self.check_single_method(&child, self.join.tcp_ip.enabled)?;
                }
                "auto-detection" => {
                    check_unique(&child, &mut self.seen)?;
                    check_attributes(&child, &["enabled"])?;
                    self.auto_detection = Some(is_enabled(&child)?);
                }
                "discovery-strategies" => self.strategies(&child, notes)?,
                name if CLOUD_ELEMENTS.contains(&name) => self.provider(&child, name, notes)?,
                _ => refuse_unless_inert(&child, notes)?,
            }
        }
        Ok(())
    }

    fn strategies(&mut self, node: &XmlNode<'_>, notes: &mut Notes) -> Result<()> {
        for child in node.children() {
            if child.name() != "discovery-strategy" {
                refuse_unless_inert(&child, notes)?;
                continue;
            }
            let class = child.attribute("class").unwrap_or_default();
            self.provider(&child, class.rsplit('.').next().unwrap_or(class), notes)?;
        }
        Ok(())
    }

    /// Reads a cloud element or a `<discovery-strategy>`. `kind` is the element or class name.
    fn provider(&mut self, node: &XmlNode<'_>, kind: &str, notes: &mut Notes) -> Result<()> {
        const TIMEOUT_ATTRIBUTE: &str = "connection-timeout-seconds";
        if !is_enabled(node)? {
            notes.info(node.location(), "ignored: not enabled");
            return Ok(());
        }
        self.check_single_method(node, true)?;
        let is_kubernetes = matches!(kind, "kubernetes" | "HazelcastKubernetesDiscoveryStrategy");
        let parse_options = match kind {
            "aws" | "AwsDiscoveryStrategy" => ProviderConfig::ec2,
            _ if is_kubernetes => ProviderConfig::kubernetes,
            _ => {
                let location = node.location();
                return Err(ConfigError::UnsupportedJoinMethod { location, instead: SUPPORTED });
            }
        };
        check_attributes(node, &["enabled", "class", TIMEOUT_ATTRIBUTE])?;
        let mut options = ProviderOptions::default();
        if let Some(timeout) = node.attribute(TIMEOUT_ATTRIBUTE) {
            options.insert(TIMEOUT_ATTRIBUTE, timeout);
        }
        let (lists, elements): (Vec<_>, Vec<_>) =
            node.children().partition(|child| child.name() == "properties");
        let settings = elements.into_iter().chain(lists.iter().flat_map(XmlNode::children));
        let settings: Vec<_> = settings
            .map(|child| (child.attribute("name").unwrap_or(child.name()), child))
            .collect();
        for (key, child) in &settings {
            options.insert(key, child.text());
        }
        let mut overrides = String::new();
        if is_kubernetes {
            for name in options.override_kubernetes(self.variables) {
                notes.info(node.location(), format!("the variable {name} overrides the file"));
                overrides += &format!("; the variable {name} is set");
            }
        }
        let invalid = |reason: String| ConfigError::Provider {
            location: node.location(),
            reason: reason + &overrides,
        };
        self.join.providers.push(parse_options(&mut options).map_err(invalid)?);
        match settings.iter().find(|(key, _)| options.contains(key)) {
            Some((key, child)) => {
                let problem = format!("{key:.80} is not a supported setting; correct or remove it");
                Err(ConfigError::unsupported(child.location(), problem))
            }
            None => Ok(()),
        }
    }

    fn check_single_method(&mut self, node: &XmlNode<'_>, enabled: bool) -> Result<()> {
        if !enabled {
            return Ok(());
        }
        match self.enabled.replace(node.name().to_owned()) {
            Some(first) if first != node.name() => Err(ConfigError::MultipleJoinMethods {
                location: node.location(),
                first: format!("<{first}>"),
                second: format!("<{}>", node.name()),
            }),
            _ => Ok(()),
        }
    }

    /// Applies the default: as in Hazelcast, multicast is used if no method is enabled, unless the
    /// file disables it.
    pub(super) fn finish(mut self, network: &XmlNode<'_>, notes: &mut Notes) -> Join {
        if self.enabled.is_some() {
            return self.join;
        }
        if !self.seen.contains_key("multicast") {
            self.join.multicast = Multicast::orientdb();
        }
        self.join.auto_detect = self.auto_detection == Some(true);
        self.join.multicast.enabled = self.auto_detection.unwrap_or(!self.is_multicast_off);
        if !self.join.multicast.enabled {
            notes.warn(network.location(), "no discovery method is enabled in <join>");
        }
        self.join
    }
}

fn seconds(number: u32) -> Duration {
    Duration::from_secs(u64::from(number))
}

fn multicast(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Multicast> {
    check_attributes(node, &["enabled", "loopbackmodeenabled"])?;
    // Unlike the other methods, it is on by default. An empty element yields to one that is enabled.
    let enabled = bool_attribute(node, "enabled")?.unwrap_or(!node.element.children.is_empty());
    let loopback = bool_attribute(node, "loopbackmodeenabled")?.unwrap_or(false);
    let parsed = lenient_if_disabled(enabled, multicast_content(node, notes), notes)?;
    Ok(Multicast { enabled, loopback, ..parsed.unwrap_or_default() })
}

fn multicast_content(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Multicast> {
    let mut multicast = Multicast::default();
    let mut seen = BTreeMap::new();
    for child in node.children() {
        check_unique(&child, &mut seen)?;
        match child.name() {
            "multicast-group" => {
                let group = child.text().parse::<Ipv4Addr>().ok().filter(Ipv4Addr::is_multicast);
                multicast.group = group.ok_or_else(|| {
                    child.invalid_value("an IPv4 multicast address, 224.0.0.0 to 239.255.255.255")
                })?;
            }
            "multicast-port" => multicast.port = port(&child)?,
            "multicast-time-to-live" | "multicast-time-to-live-seconds" => {
                let hops = text_number(&child, 0..=255, " of hops")?;
                multicast.time_to_live = u8::try_from(hops).unwrap_or(u8::MAX);
            }
            "multicast-timeout-seconds" => {
                let limit = text_number(&child, TIMEOUT_RANGE, " of seconds")?;
                multicast.timeout = Some(seconds(limit));
            }
            "trusted-interfaces" => multicast.trusted = patterns(&child, notes)?,
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    Ok(multicast)
}

fn tcp_ip(node: &XmlNode<'_>, notes: &mut Notes) -> Result<TcpIp> {
    check_attributes(node, &["enabled", "connection-timeout-seconds"])?;
    let enabled = is_enabled(node)?;
    let parsed = lenient_if_disabled(enabled, tcp_ip_content(node, notes), notes)?;
    let tcp_ip = TcpIp { enabled, ..parsed.unwrap_or_default() };
    if enabled && tcp_ip.members.is_empty() {
        return Err(ConfigError::Missing { location: node.location(), missing: "<member>" });
    }
    Ok(tcp_ip)
}

fn tcp_ip_content(node: &XmlNode<'_>, notes: &mut Notes) -> Result<TcpIp> {
    let mut tcp_ip = TcpIp::default();
    if let Some(limit) =
        attribute_number(node, "connection-timeout-seconds", TIMEOUT_RANGE, " of seconds")?
    {
        tcp_ip.connection_timeout = seconds(limit);
    }
    for child in node.children() {
        match child.name() {
            "member" | "members" | "interface" => add_members(&child, &mut tcp_ip.members)?,
            "member-list" => {
                for entry in child.children() {
                    match entry.name() {
                        "member" => add_members(&entry, &mut tcp_ip.members)?,
                        _ => refuse_unless_inert(&entry, notes)?,
                    }
                }
            }
            _ => refuse_unless_inert(&child, notes)?,
        }
    }
    Ok(tcp_ip)
}

/// Adds the members listed in `node`. As in Hazelcast, they are separated by commas, semicolons or
/// whitespace.
fn add_members(node: &XmlNode<'_>, members: &mut Vec<Member>) -> Result<()> {
    let pieces = node.text().split([',', ';', ' ', '\t', '\n', '\r']);
    for piece in pieces.filter(|piece| !piece.is_empty()) {
        let member = member(node, piece)?;
        if members.contains(&member) {
            continue;
        }
        if members.len() >= ConfigLimits::CANDIDATES {
            let (location, max) = (node.location(), ConfigLimits::CANDIDATES);
            return Err(ConfigError::LimitExceeded { location, max, what: "members" });
        }
        members.push(member);
    }
    Ok(())
}

fn member(node: &XmlNode<'_>, text: &str) -> Result<Member> {
    Member::parse(text).ok_or_else(|| ConfigError::value(node.location(), text, MEMBER_SYNTAX))
}

/// Checks that the member list does not expand to too many addresses. The error points to the
/// `<tcp-ip>` element.
pub(super) fn check_candidates(network: &XmlNode<'_>, config: &Hazelcast) -> Result<()> {
    let Some(Err(error)) = Members::from_hazelcast(config).map(|members| members.expand()) else {
        return Ok(());
    };
    let mut location = network.location();
    for join in network.children().filter(|child| child.name() == "join") {
        let blocks = join.children().filter(|child| child.name() == "tcp-ip");
        location = blocks.last().map_or(location, |block| block.location());
    }
    let expected =
        format!("at most {}; narrow the ranges or give each entry an explicit port", error.max);
    Err(ConfigError::value(location, &format!("{} addresses and ports", error.count), expected))
}
