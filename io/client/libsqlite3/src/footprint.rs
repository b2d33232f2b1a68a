//! The tables and indexes that a statement reads and writes, from its [bytecode](https://www.sqlite.org/opcode.html).

use std::collections::BTreeSet;

use quorate_sql::connection::Transport as _;
use quorate_sql::{Consistency, Op, Statement, Statements, Value};

use crate::connection::{RemoteConnection, finish};
use crate::cursor::Cursor;
use crate::error::Result;
use crate::shape::Shape;
use crate::snapshot::Intent;
use crate::transaction::Access;

/// Something that a statement reads or writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    /// A virtual table, or a counter such as `changes()`.
    Anything,
    /// All temporary objects. Their pages are not the same in each request.
    Temporary,
    /// A table or an index of the main database, by its root page.
    Tree(i64),
}

#[derive(Default)]
pub(crate) struct Footprint {
    reads: BTreeSet<Object>,
    writes: BTreeSet<Object>,
    /// Whether it opens a transaction on the main database.
    pub(crate) holds_snapshot: bool,
    pub(crate) runs_triggers: bool,
    /// Whether it may call a function after it has changed a counter of its connection.
    pub(crate) counts_before_calls: bool,
}

/// The flag of an `Insert` that sets `last_insert_rowid()`.
const SETS_LAST_ROWID: i64 = 0x20;

impl Footprint {
    fn of(program: &[Vec<Value>]) -> Self {
        use Value::{Integer, Text};
        let (mut footprint, mut has_inserted) = (Self::default(), false);
        for instruction in program {
            let [_, Text(opcode), Integer(p1), Integer(p2), Integer(p3), p4, Integer(p5), ..] =
                &instruction[..]
            else {
                continue;
            };
            let tree =
                |database, root| if database == 0 { Object::Tree(root) } else { Object::Temporary };
            let p4 = if let Text(p4) = p4 { p4.as_str() } else { "" };
            let is_counter = |name: &str| crate::special::COUNTERS.contains(&name);
            match opcode.as_str() {
                "Insert" => has_inserted |= p5 & SETS_LAST_ROWID != 0,
                // Constants are computed first, although their code follows the end.
                "Halt" if *p1 == 0 => has_inserted = false,
                // Triggers and the actions of foreign keys are counted as soon as each has run.
                "Program" | "VUpdate" => footprint.counts_before_calls = true,
                "Function" | "Goto" | "Next" | "Prev" | "SorterNext" | "VNext" | "Yield" => {
                    footprint.counts_before_calls |= has_inserted;
                }
                _ => {}
            }
            match opcode.as_str() {
                "Transaction" => footprint.holds_snapshot |= *p1 == 0,
                "Init" => footprint.runs_triggers |= p4.starts_with("-- TRIGGER"),
                "OpenRead" | "ReopenIdx" => _ = footprint.reads.insert(tree(*p3, *p2)),
                "OpenWrite" => _ = footprint.writes.insert(tree(*p3, *p2)),
                "Clear" => _ = footprint.writes.insert(tree(*p2, *p1)),
                "VUpdate" => _ = footprint.writes.insert(Object::Anything),
                "VOpen" => _ = footprint.reads.insert(Object::Anything),
                "Function" if p4.split('(').next().is_some_and(is_counter) => {
                    footprint.reads.insert(Object::Anything);
                }
                _ => {}
            }
        }
        footprint
    }

    /// Whether `other` may read what this statement writes.
    pub(crate) fn affects(&self, other: &Self) -> bool {
        let overlap = |a: &Object, b: &Object| a == b || [a, b].contains(&&Object::Anything);
        other.reads.iter().any(|read| self.writes.iter().any(|written| overlap(read, written)))
    }
}

impl RemoteConnection {
    /// Explains statements in one request, because the pages of a table differ between copies.
    pub(crate) fn footprints<const COUNT: usize>(
        &mut self,
        shapes: [&Shape; COUNT],
    ) -> Result<[Footprint; COUNT]> {
        let explain = |shape: &Shape| match shape.description.is_explain || shape.sql.is_empty() {
            true => Statement::new("EXPLAIN SELECT 1"),
            false => Statement::with(
                format!(
                    "EXPLAIN {}",
                    shape.sql.trim_start_matches(|it: char| it == ';' || it.is_whitespace())
                ),
                vec![Value::Null; shape.description.parameters.len()],
            ),
        };
        let statements = shapes.map(explain).to_vec();
        self.settle()?;
        self.link.snapshot.intent = Intent::Other;
        // The bytecode has addresses in the server's memory, so a transaction with it in its journal cannot be replayed.
        let results = if self.transaction.access == Access::SchemaChange && self.sql.is_writing() {
            finish(self.sql.execute_all(&mut self.link, statements))?
        } else {
            let mut request = Statements::new(statements);
            request.state = Some(self.sql.state().clone());
            finish(self.link.send(Op::Read(Consistency::AsConfigured), request))
                .reply
                .into_rows()?
        };
        let mut footprints = [(); COUNT].map(|()| Footprint::default());
        for (footprint, rows) in footprints.iter_mut().zip(results) {
            *footprint = Footprint::of(&Cursor::new(&self.link, rows).collect(&self.link)?);
        }
        Ok(footprints)
    }
}
