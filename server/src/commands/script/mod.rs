//! Reads SQL scripts, including the dumps of `sqlite3` and of other systems.

pub(crate) mod dump;
pub(crate) mod fuzzing;
pub(crate) mod literals;
mod reader;
pub(crate) mod statement;
pub(crate) mod survey;

pub(crate) use self::reader::{ScriptCommand, ScriptReader};
