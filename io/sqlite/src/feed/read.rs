//! Answers the queries of consumers.

use std::time::{Duration, SystemTime};

use quorate_engine::feed::record::Entry;
use quorate_engine::feed::{
    Chunk, ChunkQuery, Definition, FeedPosition, FeedQuery, FeedRows as _, FeedSettings, Page,
    SkipQuery, encode_answer, read_chunk, read_head, read_page, skip_missing,
};
use quorate_sql::{Column, Rows};
use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::listing::Listing;
use super::stored::{StoreError, Stored};
use super::tables::{captured_tables, is_never_captured};
use crate::errors::ExecError;
use crate::execute::results::RowCollector;
use crate::execute::statement::{ResultBudget, StatementCache};
use quorate_system::metrics::FEED_LAG_SECONDS;

/// Runs `query` on a reader's connection.
pub(crate) fn query(
    (conn, statements): (&Connection, &StatementCache),
    query: &FeedQuery,
    budget: &mut ResultBudget,
) -> Result<Rows, ExecError> {
    let answer = unrestricted(statements, || match query {
        FeedQuery::Page(after) => page(conn, *after).map(encode_answer),
        FeedQuery::Snapshot(query) => chunk(conn, query).map(encode_answer),
        FeedQuery::Skip(query) => skip(conn, query).map(encode_answer),
    })?;
    let mut rows = RowCollector::new(budget, statements.spooler.as_ref());
    rows.begin_row(1);
    rows.push(ValueRef::Blob(&answer))?;
    rows.finish(vec![Column { name: "changes".to_owned(), decltype: None }])
}

/// Sets [`Rows::feed_position`] in the last result of the open transaction, if there is a feed.
pub(crate) fn report_position(
    (conn, statements): (&Connection, &StatementCache),
    results: &mut [Rows],
) -> Result<(), ExecError> {
    unrestricted(statements, || {
        if let Some(last) = results.last_mut()
            && Stored(conn).exists()?
        {
            last.feed_position = Some(Box::new(read_head(&mut Stored(conn))?.position));
        }
        Ok(())
    })
}

fn unrestricted<T>(
    statements: &StatementCache,
    read: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, ExecError> {
    statements.authorizer.reset();
    statements.authorizer.set_enforcing(false);
    let result = read();
    statements.authorizer.set_enforcing(true);
    result.map_err(|error| statements.map_error(&error.0))
}

fn page(conn: &Connection, after: Option<u64>) -> Result<Option<Page>, StoreError> {
    let page = read_page(&mut Stored(conn), after)?;
    if let Some((key, header, _)) = page.as_ref().and_then(|page| page.records.first()) {
        let committed = Duration::from_millis(Entry::decode(*key, header)?.header.time_ms);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        FEED_LAG_SECONDS.observe(now.saturating_sub(committed).as_secs_f64());
    }
    Ok(page)
}

fn chunk(conn: &Connection, query: &ChunkQuery) -> Result<Option<Chunk>, StoreError> {
    let Some(definition) = Definition::read(&mut Stored(conn))? else { return Ok(None) };
    check_selection(conn, &definition.settings, &query.tables)?;
    let head = read_head(&mut Stored(conn))?;
    let tables = captured_tables(conn, &definition.settings)?;
    read_chunk(query, head, tables.keys(), |name| Listing::open(conn, name, &tables[name]))
        .map(Some)
}

fn skip(conn: &Connection, query: &SkipQuery) -> Result<Option<FeedPosition>, StoreError> {
    let Some(definition) = Definition::read(&mut Stored(conn))? else { return Ok(None) };
    check_selection(conn, &definition.settings, &query.tables)?;
    skip_missing(&mut Stored(conn), query)
}

/// Fails if a consumer would wait in vain for the events of one of its `tables`.
///
/// A table that does not exist is accepted, because a migration may yet create it.
fn check_selection(
    conn: &Connection,
    settings: &FeedSettings,
    tables: &[String],
) -> Result<(), StoreError> {
    for name in tables {
        let reason = if !settings.captures(name) {
            "an admin can add it with `quorate db config NAME --change-feed-tables`"
        } else if is_never_captured(conn, name)? {
            "views, and virtual and internal tables, have no events"
        } else {
            continue;
        };
        let message = format!("the change feed does not capture the table '{name}'; {reason}");
        return Err(StoreError::new(rusqlite::ffi::SQLITE_ERROR, message));
    }
    Ok(())
}
