//! Workspaces of the in-memory engine, each with its own copy of the tables.

use super::interactive::Interactive;
use super::{Change, MemoryEngine, Tables, sql};
use crate::{Fingerprint, PrivateOptions, PrivateResult, PrivateStep, SnapshotKey, Touched, Work};
use quorate_sql::{Digest, Position, SqlErrorKind, StatementKind, resized_table};

#[derive(Clone, Debug)]
pub(super) struct Workspace {
    at: Position,
    tables: Tables,
    transaction: u64,
    open: Interactive,
}

impl MemoryEngine {
    /// Runs a step in the workspace `key`. See [`PrivateOptions`].
    pub fn step_privately(
        &mut self,
        key: SnapshotKey,
        step: &Work,
        options: &PrivateOptions,
    ) -> (Position, PrivateResult) {
        let mut workspace = match self.workspaces.remove(&key) {
            Some(workspace) if workspace.transaction == options.transaction => workspace,
            None if options.has_predecessors => return (self.at, PrivateResult::Missing),
            earlier => {
                let (at, mut tables) = earlier
                    .map_or_else(|| (self.at, self.committed_tables()), |it| (it.at, it.tables));
                let mut open = Interactive::new(&options.limits);
                if let Some(journal) = step.journal()
                    && let Err(error) = open.repeat((&mut tables, &mut self.sources), journal)
                {
                    return (at, PrivateResult::Diverged(error));
                }
                Workspace { at, tables, transaction: options.transaction, open }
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
        let result = workspace.open.step(state, step, options.inputs.clone());
        let error = result.outcome.error();
        if error.is_some_and(|error| error.kind == SqlErrorKind::TooLarge) && step.writes() {
            return (at, PrivateResult::NeedsLock);
        }
        let changes = workspace.open.changes.get(before..).unwrap_or_default();
        let touched = touched(step, &workspace.tables, changes);
        if !result.lost {
            self.workspaces.insert(key, workspace);
        }
        let digest = Digest::of_outcome(&result.outcome);
        (at, PrivateResult::Ran(PrivateStep { result, digest, touched, can_hand_on: true }))
    }
}

fn touched(step: &Work, tables: &Tables, changes: &[Change]) -> Box<Touched> {
    let generating = step.statements().iter().filter(|it| sql::generates_key(&it.sql));
    let generating = Vec::from_iter(generating.filter_map(|it| resized_table(&it.sql)));
    let read = step.statements().iter().flat_map(|it| sql::selected_rows(tables, it));
    let read = read.take(Fingerprint::ROWS_MAX).map(Fingerprint::of).collect();
    let mut touched = Box::new(Touched { read, ..Touched::default() });
    for change in changes {
        let Change::Row { table, key, before, after } = change else { continue };
        let row = Fingerprint::of((table, key));
        match before {
            Some(_) => touched.change_row(row),
            None if generating.contains(&table.as_str()) => touched.take_end(table),
            None => touched.insert_row(row),
        }
        if before.is_none() || after.is_none() {
            touched.move_end(table);
        }
    }
    touched
}
