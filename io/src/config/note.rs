//! Non-fatal diagnostics about settings that are ignored or may not behave as expected.

use std::fmt;

use super::error::{Bounds, Place, printable};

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
    /// The severity.
    pub level: Level,
    /// The location of the setting.
    pub place: Place,
    /// The message text.
    pub message: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, printable(&self.message))
    }
}

/// Collects up to [`Bounds::NOTES`] notes.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    kept: Vec<Note>,
    left_out: usize,
}

impl Notes {
    pub(crate) fn info(&mut self, place: Place, message: impl Into<String>) {
        self.add(Level::Info, place, message.into());
    }

    pub(crate) fn warn(&mut self, place: Place, message: impl Into<String>) {
        self.add(Level::Warning, place, message.into());
    }

    fn add(&mut self, level: Level, place: Place, message: String) {
        if self.kept.len() < Bounds::NOTES {
            self.kept.push(Note { level, place, message });
        } else {
            self.left_out += 1;
        }
    }

    /// Returns the notes. If the limit was exceeded, the last one reports how many were omitted.
    pub(crate) fn finish(mut self) -> Vec<Note> {
        if let (Some(last), 1..) = (self.kept.last_mut(), self.left_out) {
            last.level = Level::Warning;
            last.message = format!("{} more notes are not shown", self.left_out + 1);
        }
        self.kept
    }
}
