//! Tables and terminal handling for command output.

pub(crate) mod table;
pub(crate) mod terminal;
