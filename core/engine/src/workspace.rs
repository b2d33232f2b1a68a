//! The interface of *workspaces*, in which transactions run until they commit.
//!
//! A workspace is a committed state of the copy plus the changes of one transaction, which no one else
//! sees and which are never committed. It is only a cache of the transaction's
//! [`Journal`](quorate_sql::Journal): an engine that does not have the workspace opens one on the
//! current state and repeats the journal there, before it runs the step.

use std::sync::Arc;

use super::{SqlLimits, StepResult, TableEnd, Touched};
use quorate_sql::{Digest, Inputs, SqlError};

/// How a step runs in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub struct PrivateOptions {
    /// The limits. Changes beyond [`SqlLimits::effect_bytes`] need the writer.
    pub limits: SqlLimits,
    /// Whether the step may change rows.
    pub may_write: bool,
    /// Whether the workspace may be dropped whenever that helps, because a journal that no longer
    /// repeats could not commit either. This is also true of any workspace with changes.
    pub is_writer: bool,
    /// The rowids that earlier transactions have generated, which the workspace may lack. The step and
    /// its journal generate only larger ones.
    pub ends: Vec<TableEnd>,
    /// The inputs of an earlier execution of the step, whose result was discarded.
    pub inputs: Option<Arc<Inputs>>,
}

/// The outcome of a step in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub enum PrivateResult {
    /// The step has run in the workspace.
    Ran(PrivateStep),
    /// The journal could not be repeated, usually because of a conflict. No workspace is left.
    Diverged(SqlError),
    /// Only the writer can run it. The workspace has none of its changes.
    NeedsLock,
}

impl PrivateResult {
    /// Whether the step has run without an error.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Ran(step) if step.result.outcome.result.is_ok())
    }
}

/// A step that has run in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub struct PrivateStep {
    /// The result of the step's statements.
    pub result: StepResult,
    /// The digest of its outcome.
    pub digest: Digest,
    /// The rows and tables that it has read and written.
    pub touched: Box<Touched>,
}
