//! Reads the values and attributes of elements, for the parsers of all sections.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::config::error::{ConfigError, Result};
use crate::config::interfaces::Patterns;
use crate::config::note::Notes;
use crate::config::pattern::{AddressPattern, PATTERN_SYNTAX};
use crate::config::ports::parse_port;
use crate::config::xml::XmlNode;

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
pub(super) fn parse_bool(text: &str) -> Option<bool> {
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
