//! Determines whether SQLite kept the changes of a failed statement, as it does when the conflict
//! resolution is `FAIL`.
//!
//! SQLite has no API for this, and the captured effects must be kept exactly if the rows were. The
//! answer is therefore "yes" only with proof. Without proof the engine rolls the statement back,
//! which is always consistent.

use quorate_core::sql::{SqlError, SqlErrorKind};
use rusqlite::{Connection, ffi};

/// The P2 operand of a `Halt` instruction for `FAIL`: `OE_Fail` in SQLite's `sqliteInt.h`.
const OE_FAIL: i64 = 3;

/// One row of `EXPLAIN`; see <https://sqlite.org/opcode.html>.
struct Instruction {
    address: i64,
    opcode: String,
    p1: i64,
    p2: i64,
    p3: i64,
    p4: Option<String>,
}

/// Whether `sql`, which has just failed with `error`, certainly kept its earlier changes.
pub(super) fn kept_changes(conn: &Connection, sql: &str, error: &SqlError) -> bool {
    if !matches!(error.kind, SqlErrorKind::Constraint) || conn.is_autocommit() {
        return false;
    }
    // A statement that is rolled back reports no changes. One that is not may also report none, if
    // only its triggers have written.
    conn.changes() > 0 || explain(conn, sql).is_ok_and(|program| only_fails(&program, error))
}

/// The program of a statement, followed by those of its triggers and foreign key actions.
fn explain(conn: &Connection, sql: &str) -> rusqlite::Result<Vec<Instruction>> {
    let mut statement = conn.prepare(&format!("EXPLAIN {sql}"))?;
    let instructions = statement.raw_query().mapped(|row| {
        Ok(Instruction {
            address: row.get(0)?,
            opcode: row.get(1)?,
            p1: row.get(2)?,
            p2: row.get(3)?,
            p3: row.get(4)?,
            p4: row.get(5).ok(),
        })
    });
    instructions.collect()
}

/// Whether every instruction that can raise `error` does so with `FAIL`.
fn only_fails(program: &[Instruction], error: &SqlError) -> bool {
    let is_raise = error.code == ffi::SQLITE_CONSTRAINT_TRIGGER;
    // A virtual table may return any constraint error, and foreign keys are checked after the halt.
    let has_other_source = error.code == ffi::SQLITE_CONSTRAINT_FOREIGNKEY
        || !is_raise && program.iter().any(|instruction| instruction.opcode == "VUpdate");
    // The message of a `RAISE` is in register P3. It is known if a literal is loaded just before.
    let has_other_message = |load: &Instruction, halt: &Instruction| {
        let is_jump = |other: &Instruction| other.p2 == halt.address && is_branch(&other.opcode);
        is_raise
            && load.opcode == "String8"
            && load.p2 == halt.p3
            && load.p4.as_ref().is_some_and(|message| *message != error.message)
            && !program.iter().any(is_jump)
    };
    let mut sources = program.iter().zip(program.iter().skip(1)).filter(|(previous, halt)| {
        matches!(halt.opcode.as_str(), "Halt" | "HaltIfNull")
            && halt.p1 == i64::from(error.code)
            && !has_other_message(previous, halt)
    });
    let fails = |(_, halt): (&Instruction, &Instruction)| halt.p2 == OE_FAIL;
    !has_other_source && sources.next().is_some_and(fails) && sources.all(fails)
}

/// Whether the opcode can skip the last alternative of `CASE`, `iif` or `coalesce`.
fn is_branch(opcode: &str) -> bool {
    matches!(opcode, "Goto" | "NotNull" | "IfNullRow" | "Once")
}
