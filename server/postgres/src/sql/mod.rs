//! The meaning of a statement's text.

mod catalog;
mod command;
mod copy;
mod infer;
mod rewrite;
#[cfg(test)]
mod tests;
mod tokens;
mod trigger;

pub(crate) use self::catalog::table;
pub(crate) use self::command::{Command, Sql};
pub(crate) use self::copy::{Copy, Direction, Format};
pub(crate) use self::infer::Inference;
pub(crate) use self::rewrite::{rewrite, unescape};
pub(crate) use self::trigger::SplitTrigger;
