//! The settings of PostgreSQL that drivers set or read. A value that would not be honored is refused.

use std::collections::BTreeMap;

use crate::error::{Code, DIALECT, Error};

/// Drivers choose their features by the number, which is that of the protocol's behavior here.
pub(crate) const VERSION: &str =
    concat!("15.0 (Quorate ", env!("CARGO_PKG_VERSION"), ", SQLite's SQL)");
const READ_ONLY: &str = "default_transaction_read_only";
const TIME_ZONE: &str = "TimeZone";
const VALUE_BYTES_MAX: usize = 256;

/// The values that a setting takes.
enum Takes {
    /// Any, because it changes nothing here.
    Any,
    /// One of these, each of which means what its default does.
    Same(&'static [&'static str]),
    Switch,
}

struct Setting {
    name: &'static str,
    default: &'static str,
    takes: Takes,
    /// Whether a client is told of it when it connects.
    is_reported: bool,
}

const fn reported(name: &'static str, default: &'static str, takes: Takes) -> Setting {
    Setting { name, default, takes, is_reported: true }
}

const fn quiet(name: &'static str, default: &'static str, takes: Takes) -> Setting {
    Setting { name, default, takes, is_reported: false }
}

const ON: [&str; 4] = ["on", "true", "yes", "1"];
const OFF: [&str; 4] = ["off", "false", "no", "0"];
/// Every transaction is serializable, which satisfies each of them.
const LEVELS: Takes =
    Takes::Same(&["serializable", "repeatable read", "read committed", "read uncommitted"]);

const SETTINGS: [Setting; 21] = [
    reported("server_version", VERSION, Takes::Same(&[])),
    reported("server_encoding", "UTF8", Takes::Same(&[])),
    // SQL_ASCII asks for no conversion.
    reported("client_encoding", "UTF8", Takes::Same(&["utf8", "utf-8", "unicode", "sql_ascii"])),
    reported("DateStyle", "ISO, MDY", Takes::Same(&["iso", "iso, mdy", "iso,mdy", "iso, ymd"])),
    reported(TIME_ZONE, "UTC", Takes::Same(&["utc", "etc/utc", "gmt", "+00:00", "0"])),
    reported("integer_datetimes", "on", Takes::Same(&[])),
    reported("standard_conforming_strings", "on", Takes::Same(&ON)),
    reported(READ_ONLY, "off", Takes::Switch),
    reported("in_hot_standby", "off", Takes::Same(&[])),
    reported("application_name", "", Takes::Any),
    quiet("server_version_num", "150000", Takes::Same(&[])),
    quiet("extra_float_digits", "1", Takes::Same(&["1", "2", "3"])),
    quiet("client_min_messages", "notice", Takes::Any),
    quiet("IntervalStyle", "postgres", Takes::Any),
    quiet("bytea_output", "hex", Takes::Same(&["hex"])),
    quiet("search_path", "main", Takes::Same(&["main"])),
    quiet("transaction_isolation", "serializable", LEVELS),
    quiet("default_transaction_isolation", "serializable", LEVELS),
    quiet("statement_timeout", "0", Takes::Same(&["0"])),
    quiet("lock_timeout", "0", Takes::Same(&["0"])),
    quiet("options", "", Takes::Same(&[""])),
];

fn find(name: &str) -> Result<&'static Setting, Error> {
    static ALL: &[Setting] = &SETTINGS;
    ALL.iter().find(|it| it.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
        Error::new(Code::UNKNOWN_OBJECT, format!("there is no setting {name:?}; {DIALECT}"))
    })
}

/// The values of one connection that differ from the defaults.
#[derive(Default)]
pub(crate) struct Settings {
    initial: BTreeMap<&'static str, String>,
    current: BTreeMap<&'static str, String>,
}

impl Settings {
    /// Applies the parameters with which a client connects.
    pub(crate) fn new<'a>(
        parameters: impl Iterator<Item = (&'a String, &'a String)>,
    ) -> Result<Self, Error> {
        let mut settings = Self::default();
        // JDBC always sends the zone of its machine. The greeting tells it ours, and times have an offset.
        for (name, value) in parameters.filter(|(name, _)| !name.eq_ignore_ascii_case(TIME_ZONE)) {
            settings.set(name, Some(value.trim_matches('\'')))?;
        }
        settings.initial = settings.current.clone();
        Ok(settings)
    }

    /// Without a value, restores the one with which the client has connected.
    pub(crate) fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), Error> {
        let Setting { name, default, takes, .. } = find(name)?;
        let Some(value) = value else {
            self.current
                .insert(name, self.initial.get(name).map_or(*default, String::as_str).to_owned());
            return Ok(());
        };
        let is_one_of = |words: &[&str]| words.iter().any(|it| it.eq_ignore_ascii_case(value));
        let value = match takes {
            Takes::Any => &value[..value.floor_char_boundary(VALUE_BYTES_MAX)],
            Takes::Same(words) if is_one_of(words) => default,
            Takes::Switch if is_one_of(&ON) => ON[0],
            Takes::Switch if is_one_of(&OFF) => OFF[0],
            Takes::Same(_) | Takes::Switch => {
                return Err(Error::foreign(format!(
                    "{name} is {default:?}, and cannot be set to {value:?}"
                )));
            }
        };
        self.current.insert(name, value.to_owned());
        Ok(())
    }

    pub(crate) fn reset(&mut self) {
        self.current = self.initial.clone();
    }

    /// Returns the setting's usual spelling, and its value.
    pub(crate) fn get(&self, name: &str) -> Result<(&'static str, &str), Error> {
        let setting = find(name)?;
        Ok((setting.name, self.current.get(setting.name).map_or(setting.default, String::as_str)))
    }

    pub(crate) fn reported(&self) -> impl Iterator<Item = (&'static str, &str)> {
        SETTINGS.iter().filter(|it| it.is_reported).filter_map(|it| self.get(it.name).ok())
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.current.get(READ_ONLY).is_some_and(|it| it == ON[0])
    }
}
