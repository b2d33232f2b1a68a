//! Workspaces of the in-memory engine, each with its own copy of the tables.

use super::interactive::Interactive;
use super::{Change, MemoryEngine, Tables, sql};
use crate::{
    Fingerprint, PrivateOptions, PrivateResult, PrivateStep, SnapshotKey, TableEnd, Touched, Work,
};
use quorate_sql::{Digest, Position, SqlErrorKind, StatementKind, resized_table};

#[derive(Clone, Debug)]
pub(super) struct Workspace {
    at: Position,
    tables: Tables,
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
        self.sources.ends.clone_from(&options.ends);
        let stepped = self.step_in_workspace(key, step, options);
        self.sources.ends.clear();
        stepped
    }

    fn step_in_workspace(
        &mut self,
        key: SnapshotKey,
        step: &Work,
        options: &PrivateOptions,
    ) -> (Position, PrivateResult) {
        let mut workspace = match self.workspaces.remove(&key) {
            Some(workspace) => workspace,
            None => {
                let (at, mut tables) = (self.at, self.committed_tables());
                let mut open = Interactive::new(&options.limits);
                if let Some(journal) = step.journal()
                    && let Err(error) = open.repeat((&mut tables, &mut self.sources), journal)
                {
                    return (at, PrivateResult::Diverged(error));
                }
                Workspace { at, tables, open }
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
        workspace.open.limits.rights = options.limits.rights;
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
        (at, PrivateResult::Ran(PrivateStep { result, digest, touched }))
    }
}

fn touched(step: &Work, tables: &Tables, changes: &[Change]) -> Box<Touched> {
    let generating = step.statements().iter().filter(|it| sql::generates_key(&it.sql));
    let generating = Vec::from_iter(generating.filter_map(|it| resized_table(&it.sql)));
    let read = step.statements().iter().flat_map(|it| sql::selected_rows(tables, it));
    let read = read.take(Fingerprint::ROWS_MAX).map(Fingerprint::of).collect();
    let depends_on =
        step.statements().iter().filter_map(|it| sql::dependency(tables, it)).collect();
    let mut touched = Box::new(Touched { read, depends_on, ..Touched::default() });
    for change in changes {
        let Change::Row { table, key, before, after } = change else { continue };
        let row = Fingerprint::of((table, key));
        touched.change(Fingerprint::content_of(table));
        match (before, after) {
            (Some(_), Some(_)) => touched.change_row(row),
            (Some(_), None) => {
                touched.change_row(row);
                touched.change(Fingerprint::removals_from(table));
                touched.move_end(table);
            }
            (None, _) if generating.contains(&table.as_str()) => {
                touched.take_end(table);
                touched.append(TableEnd { key: Fingerprint::end_of(table), table: 0, last: *key });
            }
            (None, _) => {
                touched.insert_row(row);
                touched.move_end(table);
            }
        }
    }
    touched
}
