//! Answers the queries of consumers.

use quorate_core::feed::{
    Definition, FeedQuery, Recorder, RowOp, SchemaChange, is_selected, read_head, read_page,
};
use quorate_core::sql::{Column, Rows};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::stored::{StoreError, Stored};
use super::tables::{FeedTable, captured_tables};
use crate::sqlite::errors::ExecError;
use crate::sqlite::execute::results::RowCollector;
use crate::sqlite::execute::statement::{ResultBudget, StatementCache};

/// Runs `query` on a reader's connection.
pub(in crate::sqlite) fn query(
    (conn, statements): (&Connection, &StatementCache),
    query: &FeedQuery,
    budget: &mut ResultBudget,
) -> Result<Rows, ExecError> {
    let (mut rows, mut refusal) = (RowCollector::new(budget, statements.spooler.as_ref()), None);
    let mut emit = |value: Vec<u8>| {
        if refusal.is_none() {
            rows.begin_row(1);
            refusal = rows.push(ValueRef::Blob(&value)).err();
        }
        refusal.is_none()
    };
    statements.authorizer.reset();
    statements.authorizer.set_enforcing(false);
    let read = match query {
        FeedQuery::Page(after) => read_page(&mut Stored(conn), *after).map(|page| _ = emit(page)),
        FeedQuery::Snapshot(tables) => snapshot(conn, tables, &mut emit),
    };
    statements.authorizer.set_enforcing(true);
    read.map_err(|error| statements.map_error(&error.0))?;
    refusal.map_or(Ok(()), Err)?;
    rows.finish(vec![Column { name: "changes".to_owned(), decltype: None }])
}

/// Passes the values of a snapshot to `emit`, until that returns false. There are none without a
/// feed.
fn snapshot(
    conn: &Connection,
    selected: &[String],
    emit: &mut dyn FnMut(Vec<u8>) -> bool,
) -> Result<(), StoreError> {
    let Some(definition) = Definition::read(&mut Stored(conn))? else { return Ok(()) };
    if let Some(name) = selected.iter().find(|name| !definition.settings.captures(name)) {
        let message = format!("the change feed does not capture the table '{name}'");
        return Err(StoreError::new(rusqlite::ffi::SQLITE_ERROR, message));
    }
    emit(read_head(&mut Stored(conn))?.encode());
    let mut recorder = Recorder::default();
    for (name, sql) in captured_tables(conn, &definition.settings)? {
        if !is_selected(selected, &name) {
            continue;
        }
        let table = FeedTable::load(conn, &name)?;
        let described = Some(table.described.clone());
        let (reload, origins, changes_rows) = (true, Vec::new(), false);
        recorder.schema(&SchemaChange { sql, table: described, reload, origins, changes_rows });
        table.scan(conn, |row| {
            recorder.existing(table.of_rows(), RowOp::Read, row);
            recorder.take(false).is_none_or(&mut *emit)
        })?;
    }
    recorder.take(true).map(emit);
    Ok(())
}
