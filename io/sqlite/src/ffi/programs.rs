//! Collects how the program of this thread's statement uses the database, on a private connection.
//!
//! A patch (`io/sqlite-sys/patches/quorate_program.h`) walks the bytecode when the statement starts, so the
//! report covers its triggers, foreign keys and indexes.

use std::cell::RefCell;

const TREES_MAX: usize = 48;

thread_local! {
    static PROGRAMS: RefCell<Option<Vec<Program>>> = const { RefCell::new(None) };
}

/// A table or an index that a program opens.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Tree {
    /// Its root page.
    pub(crate) root: u32,
    uses: u32,
}

impl Tree {
    /// Whether the program can learn anything about its content.
    pub(crate) fn is_searched(self) -> bool {
        self.uses & 1 != 0
    }

    /// Whether a foreign key looks for its parent there, by rowid.
    pub(crate) fn has_parents(self) -> bool {
        self.uses & 2 != 0
    }

    pub(crate) fn is_written(self) -> bool {
        self.uses & 4 != 0
    }

    /// Whether the program can delete one of its rows, or give that another rowid.
    pub(crate) fn loses_rows(self) -> bool {
        self.uses & 8 != 0
    }
}

/// The argument of the patch's file control.
#[derive(Clone)]
#[repr(C)]
pub(crate) struct Program {
    flags: u32,
    count: u32,
    trees: [Tree; TREES_MAX],
}

impl Program {
    pub(crate) fn trees(&self) -> &[Tree] {
        &self.trees[..self.count as usize]
    }

    /// Whether it uses more than [`Self::trees`] shows, such as a virtual table.
    pub(crate) fn is_opaque(&self) -> bool {
        self.flags & 1 != 0
    }

    /// Whether all that it reads is one row, which it finds by a unique key.
    pub(crate) fn reads_one_row(&self) -> bool {
        self.flags & 2 != 0
    }

    /// Whether it also finds that row by rowid, and updates it with the same result whatever the
    /// row contains.
    pub(crate) fn is_blind(&self) -> bool {
        self.flags & 4 != 0
    }

    /// Whether it inserts into a table with `AUTOINCREMENT`.
    pub(crate) fn uses_sequence(&self) -> bool {
        self.flags & 8 != 0
    }

    /// Whether it may store a row under a rowid that it has not generated.
    pub(crate) fn chooses_rowids(&self) -> bool {
        self.flags & 16 != 0
    }
}

/// Runs `work`, and also returns its program if it has run exactly one.
pub(crate) fn with_program<T>(work: impl FnOnce() -> T) -> (T, Option<Program>) {
    PROGRAMS.set(Some(Vec::new()));
    let result = work();
    let programs = PROGRAMS.take().filter(|programs| programs.len() == 1);
    (result, programs.and_then(|mut programs| programs.pop()))
}

/// Whether a program would be recorded.
pub(super) fn wants_program() -> bool {
    PROGRAMS.with_borrow(Option::is_some)
}

pub(super) fn note_program(program: &Program) {
    PROGRAMS.with_borrow_mut(|all| all.iter_mut().for_each(|all| all.push(program.clone())));
}
