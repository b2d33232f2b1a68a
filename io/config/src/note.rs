//! Non-fatal diagnostics about settings that are ignored or may not behave as expected.

use std::fmt;

use super::error::{ConfigLimits, Location, escape_control};

/// The severity of a [`Note`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// A setting is ignored or adapted, and no action is needed.
    Info,
    /// A setting probably does not do what its author intended.
    Warning,
}

/// A diagnostic about a configuration file, logged at startup. Never contains a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Note {
    /// The level at which the note is logged.
    pub level: Level,
    /// The location of the setting.
    pub location: Location,
    /// The explanation for the operator, without the location of the setting.
    pub message: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, escape_control(&self.message))
    }
}

/// Collects up to [`ConfigLimits::NOTES`] notes.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    notes: Vec<Note>,
    omitted: usize,
}

impl Notes {
    pub(crate) fn info(&mut self, location: Location, message: impl Into<String>) {
        self.add(Level::Info, location, message.into());
    }

    pub(crate) fn warn(&mut self, location: Location, message: impl Into<String>) {
        self.add(Level::Warning, location, message.into());
    }

    fn add(&mut self, level: Level, location: Location, message: String) {
        if self.notes.len() < ConfigLimits::NOTES {
            self.notes.push(Note { level, location, message });
        } else {
            self.omitted += 1;
        }
    }

    /// Returns the notes. If the limit was exceeded, the last one reports how many were omitted.
    pub(crate) fn finish(mut self) -> Vec<Note> {
        if let (Some(last), 1..) = (self.notes.last_mut(), self.omitted) {
            last.level = Level::Warning;
            last.message = format!("{} more notes are not shown", self.omitted + 1);
        }
        self.notes
    }
}
