//! Configuration file errors and size limits. An error gives the file, line, path, offending value
//! and expected form.

use std::{fmt, io};

use thiserror::Error;

pub(super) type Result<T> = std::result::Result<T, ConfigError>;

/// Size limits for configuration files. A file that exceeds one is rejected.
#[derive(Clone, Copy, Debug)]
pub struct ConfigLimits;

impl ConfigLimits {
    /// Maximum file size in bytes.
    pub const FILE_BYTES: usize = 1024 * 1024;
    /// Maximum nesting depth of XML elements, or of JSON objects and arrays.
    pub const DEPTH: usize = 32;
    /// Maximum number of elements in an XML file.
    pub const ELEMENTS: usize = 16_384;
    /// Maximum number of attributes on one element.
    pub const ATTRIBUTES: usize = 64;
    /// Maximum length of an element or attribute name in bytes.
    pub const NAME_BYTES: usize = 128;
    /// Maximum length of an element's text or an attribute's value in bytes, after `${var}`
    /// substitution.
    pub const TEXT_BYTES: usize = 64 * 1024;
    /// Maximum number of addresses that a member list may expand to.
    pub const CANDIDATES: usize = 4_096;
    /// Maximum number of notes kept per file. The last note reports how many were omitted.
    pub const NOTES: usize = 256;
}

/// The location of a setting in a configuration file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Location {
    /// The file name as given when it was opened.
    pub file: String,
    /// The 1-based line number.
    pub line: u32,
    /// The path within the file: `hazelcast/network/port` for an element, `…/port/@port-count` for
    /// an attribute, or `clusters.*.servers[0]` in JSON.
    pub path: String,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, escape_control(&self.path))
    }
}

/// Escapes the control characters in `text`, so that a file's content cannot inject terminal
/// sequences or forge log lines through an error message.
pub(crate) fn escape_control(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            out.extend(character.escape_unicode());
        } else {
            out.push(character);
        }
    }
    out
}

/// An error in a configuration file. It is detected before anything is started or changed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The file cannot be opened or read.
    #[error("{file}: cannot be read: {source}; check the path and its permissions")]
    Unreadable {
        /// The name of the configuration file, as shown in the message.
        file: String,
        /// The error from opening or reading the file.
        source: io::Error,
    },
    /// The file exceeds [`ConfigLimits::FILE_BYTES`].
    #[error("{file}: configuration file is larger than the limit of {max} bytes; check the path")]
    TooLarge {
        /// The name of the configuration file, as shown in the message.
        file: String,
        /// The limit in bytes.
        max: usize,
    },
    /// The file has bytes that are not valid in its encoding.
    #[error("{file}:{line}: invalid {encoding}; save the file in UTF-8")]
    Encoding {
        /// The name of the configuration file, as shown in the message.
        file: String,
        /// The line of the first invalid byte.
        line: usize,
        /// The name of the encoding.
        encoding: &'static str,
    },
    /// The file is not well-formed XML or JSON.
    #[error("{file}:{line}: {format} syntax error: {reason}")]
    Syntax {
        /// The name of the configuration file, as shown in the message.
        file: String,
        /// The line on which the error is, counting from 1.
        line: u32,
        /// The format that was expected: `XML` or `JSON`.
        format: &'static str,
        /// The parser's description of the error.
        reason: String,
    },
    /// The file contains a DOCTYPE or a custom entity. These are rejected because they can include
    /// other files or expand without limit.
    #[error(
        "{file}:{line}: {what} is not allowed in a configuration file; use literal text or \
         ${{variable}}"
    )]
    Entity {
        /// The name of the configuration file, as shown in the message.
        file: String,
        /// The line of the rejected construct, counting from 1.
        line: u32,
        /// The rejected construct, such as `a DOCTYPE` or `the entity &x;`.
        what: String,
    },
    /// A limit in [`ConfigLimits`] other than the file size is exceeded.
    #[error("{location}: configuration limit exceeded: more than {max} {what}")]
    LimitExceeded {
        /// Where the limit is exceeded.
        location: Location,
        /// The largest allowed number of `what`.
        max: usize,
        /// The quantity that is limited, such as `elements`.
        what: &'static str,
    },
    /// The root element is not `<hazelcast>`, so this is probably the wrong file.
    #[error("{location}: expected root element <hazelcast>, found <{found}>")]
    WrongRoot {
        /// The location of the root element.
        location: Location,
        /// The name of the root element.
        found: String,
    },
    /// An element or key that must be unique occurs twice.
    #[error("{location}: duplicate of the entry on line {first}; remove one of them")]
    Duplicate {
        /// The location of the second occurrence.
        location: Location,
        /// The line of the first occurrence.
        first: u32,
    },
    /// A value is invalid.
    #[error("{location}: invalid value {value:?}; expected {expected}")]
    Value {
        /// The location of the value.
        location: Location,
        /// The value, truncated if it is long.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A setting cannot be honoured. Running without it could be less safe than its author expects.
    #[error("{location}: {}", escape_control(.problem))]
    Unsupported {
        /// The location of the setting.
        location: Location,
        /// Why it is refused, and what to do instead.
        problem: String,
    },
    /// A required element, attribute or key is missing.
    #[error("{location}: missing required {missing}")]
    Missing {
        /// The element or object that lacks it.
        location: Location,
        /// The name of the missing item.
        missing: &'static str,
    },
    /// More than one discovery method is enabled.
    #[error(
        "{location}: {first} and {second} are both enabled, but only one discovery method is \
         allowed; set enabled=\"false\" on the other"
    )]
    MultipleJoinMethods {
        /// The location of the second enabled method.
        location: Location,
        /// The element of the first method, such as `<multicast>`.
        first: String,
        /// The element of the second method.
        second: String,
    },
    /// The settings of a discovery provider are invalid.
    #[error("{location}: {reason}")]
    Provider {
        /// The location of the element that configures the provider.
        location: Location,
        /// The invalid setting and how to correct it.
        reason: String,
    },
    /// An enabled discovery method is not supported.
    #[error("{location}: unsupported discovery method; {instead}")]
    UnsupportedJoinMethod {
        /// The location of the method's element.
        location: Location,
        /// Advice on which supported methods to use instead.
        instead: &'static str,
    },
    /// The heartbeat timeout does not exceed the heartbeat interval, so healthy servers would be
    /// removed (Hazelcast issue 6108).
    #[error(
        "{location}: the heartbeat timeout ({limit_seconds} s) must be longer than the heartbeat \
         interval ({interval_seconds} s); set it to {min_seconds} or more, or lower \
         hazelcast.heartbeat.interval.seconds"
    )]
    HeartbeatTimeoutTooShort {
        /// The location of the timeout.
        location: Location,
        /// The timeout in seconds.
        limit_seconds: u64,
        /// The interval in seconds.
        interval_seconds: u64,
        /// The smallest timeout that tolerates lost heartbeats: three intervals.
        min_seconds: u64,
    },
}

impl ConfigError {
    /// Creates the error for a setting at `location` that cannot be honoured.
    pub(crate) fn unsupported(location: Location, problem: impl Into<String>) -> Self {
        Self::Unsupported { location, problem: problem.into() }
    }

    /// Creates the error for an invalid `value` at `location`.
    pub(crate) fn value(location: Location, value: &str, expected: impl Into<String>) -> Self {
        Self::Value { location, value: truncate_for_display(value), expected: expected.into() }
    }
}

/// Truncates `value` to 80 characters to keep messages readable.
fn truncate_for_display(value: &str) -> String {
    match value.char_indices().nth(80) {
        Some((end, _)) => format!("{}…", &value[..end]),
        None => value.to_owned(),
    }
}
