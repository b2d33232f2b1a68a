//! Finds the changes of other transactions that could alter a statement in a workspace.
//!
//! The holder of the write lock runs on a snapshot that may lack the commits of earlier holders. If
//! this module misses a dependency, its commit has a conflict. A needless one only makes it wait.
//! Test: `independent_steps_have_the_same_results_in_either_state`.

use quorate_engine::{Fingerprint, Touched};

use super::authorizer::StatementInfo;
use super::executor::Executor;
use crate::ffi::inputs::has_unused_rowids;
use crate::ffi::programs::{Program, with_program};
use crate::ffi::reads::with_only_row;

impl Executor {
    /// Runs a statement. In a workspace, also records what it depends on and what it changes.
    pub(super) fn noting_dependencies<T>(
        &self,
        info: &StatementInfo,
        run: impl FnOnce() -> T,
    ) -> T {
        if self.private.is_none() {
            return run();
        }
        let ((result, row), program) = with_program(|| with_only_row(run));
        if let Some(touched) = self.capture().touched() {
            touched.reads_storage |= info.reads_storage;
            match program.filter(|program| !program.is_opaque()) {
                Some(program) => {
                    note_dependencies(touched, &program, row);
                    note_changes(touched, &program);
                }
                None if info.writes => {
                    touched.depend_on(Fingerprint::ANYTHING);
                    touched.change(Fingerprint::ANYTHING);
                }
                None => touched.depend_on(Fingerprint::ANYTHING),
            }
        }
        result
    }
}

/// `row` is the only one that has satisfied the statement's `WHERE` clause. Without it, another
/// transaction could have supplied a row that does.
fn note_dependencies(touched: &mut Touched, program: &Program, row: Option<Fingerprint>) {
    match (row, program.trees()) {
        (Some(_), [table]) if program.is_blind() => {
            touched.depend_on(Fingerprint::removals_from(table.root));
        }
        (Some(row), _) if program.reads_one_row() => touched.depend_on(row),
        (_, trees) => {
            for tree in trees {
                if tree.is_searched() {
                    touched.depend_on(Fingerprint::content_of(tree.root));
                } else if tree.has_parents() {
                    // A missing parent is an error or a deferred violation, which depend on anything.
                    touched.depend_on(Fingerprint::removals_from(tree.root));
                }
            }
        }
    }
}

fn note_changes(touched: &mut Touched, program: &Program) {
    for tree in program.trees().iter().filter(|tree| tree.is_written()) {
        touched.change(Fingerprint::content_of(tree.root));
        if tree.loses_rows() {
            touched.change(Fingerprint::removals_from(tree.root));
        }
    }
    // `AUTOINCREMENT` also uses up the rowid of a row that is then not inserted.
    if program.uses_sequence() && (program.chooses_rowids() || has_unused_rowids()) {
        touched.change(Fingerprint::ANYTHING);
    }
}
