//! Reads the values and attributes of elements, for the parsers of all sections.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::error::{ConfigError, Result};
use crate::interfaces::Patterns;
use crate::note::Notes;
use crate::pattern::{AddressPattern, PATTERN_SYNTAX};
use crate::ports::parse_port;
use crate::xml::XmlNode;

/// Handles an element that Quorate does not read. It may be misspelled, or restrict who can connect,
/// so it is an error unless it is disabled or empty.
pub(super) fn refuse_unless_inert(node: &XmlNode<'_>, notes: &mut Notes) -> Result<()> {
    let element = node.element;
    if element.is_disabled() || element.attributes.is_empty() && !has_content(node) {
        notes.info(node.location(), "ignored: not enabled");
        return Ok(());
    }
    let advice = match node.name() {
        "advanced-network" => "move its port, <interfaces> and <join> to <network>",
        "import" => "copy the imported settings into this file",
        "config-replacers" => "remove it, and use ${VARIABLE} or --password-file",
        "ssl" | "security" | "socket-interceptor" => {
            "remove it; the cluster password authenticates nodes and encrypts their traffic"
        }
        "required-member" => "list it as a <member>, and start every node with --expect",
        "lite-member" => "remove it, and use --role replica",
        "partition-group" => "remove it, and use --zone",
        _ => "correct its name or its place, or remove it",
    };
    Err(ConfigError::unsupported(node.location(), format!("unsupported element; {advice}")))
}

fn has_content(node: &XmlNode<'_>) -> bool {
    !node.element.children.is_empty() || !node.text().is_empty()
}

/// Refuses an attribute of `node` that is not in `known`.
pub(super) fn check_attributes(node: &XmlNode<'_>, known: &[&str]) -> Result<()> {
    match node.element.attributes.iter().find(|(name, _)| !known.contains(&name.as_str())) {
        Some((name, _)) => Err(ConfigError::unsupported(
            node.attribute_location(name),
            "unsupported attribute; correct its name, or remove it",
        )),
        None => Ok(()),
    }
}

/// Refuses a second element of this name, which would replace the first. `seen` has the line of each.
pub(super) fn check_unique(node: &XmlNode<'_>, seen: &mut BTreeMap<String, u32>) -> Result<()> {
    match seen.insert(node.name().to_owned(), node.element.line) {
        Some(first) => Err(ConfigError::Duplicate { location: node.location(), first }),
        None => Ok(()),
    }
}

/// Whether a block is enabled. One with settings has to say so, or they would be ignored unasked.
pub(super) fn is_enabled(node: &XmlNode<'_>) -> Result<bool> {
    match bool_attribute(node, "enabled")? {
        None if has_content(node) => Err(ConfigError::Missing {
            location: node.location(),
            missing: "attribute \"enabled\"",
        }),
        enabled => Ok(enabled.unwrap_or(false)),
    }
}

/// Parses a boolean: Hazelcast's three words for true, or their opposites.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    let is = |words: &[&str]| words.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is(&["true", "yes", "on"]) {
        Some(true)
    } else if is(&["false", "no", "off"]) {
        Some(false)
    } else {
        None
    }
}

pub(super) const BOOLEAN: &str = "true, yes, on, false, no or off";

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

/// Parses the `<interface>` children of `node`.
pub(super) fn patterns(node: &XmlNode<'_>, notes: &mut Notes) -> Result<Patterns> {
    let mut patterns = Patterns::default();
    for child in node.children() {
        if child.name() != "interface" {
            refuse_unless_inert(&child, notes)?;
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
        Err(ConfigError::Unsupported { location, .. }) if !enabled => {
            notes.info(location, "ignored: not enabled");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
