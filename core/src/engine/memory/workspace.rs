//! Workspaces of the in-memory engine, each with its own copy of the tables.

use super::interactive::Interactive;
use super::{Change, MemoryEngine, Tables};
use crate::engine::{Fingerprint, PrivateOptions, PrivateResult, PrivateStep, SnapshotKey};
use crate::sql::{Digest, Position, SqlErrorKind, StatementKind, Transaction};

#[derive(Clone, Debug)]
pub(super) struct Workspace {
    at: Position,
    tables: Tables,
    open: Interactive,
}

impl MemoryEngine {
    /// Whether the workspace `key` exists and has changes.
    #[must_use]
    pub fn has_private_changes(&self, key: SnapshotKey) -> bool {
        self.workspaces.get(&key).is_some_and(|workspace| workspace.open.has_written)
    }

    /// Runs a step in the workspace `key`. See [`PrivateOptions`].
    pub fn step_privately(
        &mut self,
        key: SnapshotKey,
        step: &Transaction,
        options: &PrivateOptions,
    ) -> (Position, PrivateResult) {
        let mut workspace = match self.workspaces.remove(&key) {
            Some(workspace) => workspace,
            None => {
                let (mut tables, mut open) =
                    (self.committed_tables(), Interactive::new(&options.limits, true));
                if let Some(journal) = step.journal()
                    && let Err(error) = open.repeat((&mut tables, &mut self.sources), journal)
                {
                    return (self.at, PrivateResult::Diverged(error));
                }
                Workspace { at: self.at, tables, open }
            }
        };
        let at = workspace.at;
        let is_ddl = step.statements().iter().any(|it| it.kind() == StatementKind::Ddl);
        if is_ddl || step.writes() && !options.may_write {
            self.workspaces.insert(key, workspace);
            return (at, PrivateResult::NeedsLock);
        }
        let before = workspace.open.changes.len();
        let state = (&mut workspace.tables, &mut self.sources);
        let mut result = workspace.open.step(state, step, options.inputs.clone());
        match (&mut result.outcome.result, step.journal()) {
            (Err(error), _) if error.kind == SqlErrorKind::TooLarge && step.writes() => {
                return (at, PrivateResult::NeedsLock);
            }
            (Err(error), Some(journal)) if error.is_conflict() => {
                *error = journal.conflict(journal.steps().len(), step);
            }
            _ => {}
        }
        let rows = workspace.open.changes.iter().skip(before).filter_map(|change| match change {
            Change::Row { table, key, before: Some(_), .. } => Some(Fingerprint::of((table, key))),
            _ => None,
        });
        let rows = rows.take(Fingerprint::ROWS_MAX).collect();
        if !result.lost {
            self.workspaces.insert(key, workspace);
        }
        let digest = Digest::of_outcome(&result.outcome);
        (at, PrivateResult::Ran(PrivateStep { result, digest, rows }))
    }
}
