//! The engine's side of a snapshot.

use std::sync::Arc;

use super::{
    Chunk, ChunkQuery, FeedHead, KeyTerm, Listed, Recorder, RowImage, RowOp, SchemaChange, Table,
    is_selected,
};

/// A chunk ends with the row that reaches this size.
const CHUNK_BYTES: usize = 128 * 1024;

/// How an engine lists a captured table.
pub trait ListedTable {
    /// The failure of any call.
    type Error;

    /// Its `CREATE TABLE` statement and its full definition.
    fn definition(&self) -> (String, Table);

    /// The definition that its rows refer to.
    fn of_rows(&self) -> &Arc<Table>;

    /// The order of its rows. Empty if that is by rowid.
    fn order(&self) -> &[KeyTerm];

    /// Visits the rows after `listed`, which [fits](Listed::fits) the table, in order until `visit`
    /// returns false.
    ///
    /// # Errors
    /// The engine fails.
    fn scan_after(
        &self,
        listed: &Listed,
        visit: &mut dyn FnMut(&RowImage<'_>) -> bool,
    ) -> Result<(), Self::Error>;
}

/// Answers `query` in the state with this `head`. `names` are the captured tables in ascending order.
///
/// # Errors
/// The engine fails.
pub fn read_chunk<'a, T: ListedTable>(
    query: &ChunkQuery,
    head: FeedHead,
    names: impl Iterator<Item = &'a String>,
    open: impl Fn(&'a str) -> Result<T, T::Error>,
) -> Result<Chunk, T::Error> {
    let mut chunk = Chunk { head, tables: Vec::new(), is_last: false };
    let (mut items, mut earlier_bytes) = (0, 0);
    for name in names.filter(|name| is_selected(&query.tables, name)) {
        let listed = match query.after.as_deref() {
            Some(after) if *name < after.table => continue,
            after => after.filter(|after| *name == after.table).map(|after| &after.rows),
        };
        let (table, mut recorder, mut has_room) = (open(name)?, Recorder::default(), true);
        let mut count = |recorder: &mut Recorder<Vec<u8>>| {
            items += 1;
            items < query.items_max.get() && earlier_bytes + recorder.buffer().len() < CHUNK_BYTES
        };
        match listed {
            Some(listed) if listed.fits(table.order()) => {}
            Some(_) => return Ok(chunk),
            None => {
                let (sql, table) = table.definition();
                let (table, origins) = (Some(table), Vec::new());
                let (reload, changes_rows) = (true, false);
                recorder.schema(&SchemaChange { sql, table, reload, origins, changes_rows });
                has_room = count(&mut recorder);
            }
        }
        if has_room {
            table.scan_after(listed.unwrap_or(&Listed::Nothing), &mut |row| {
                recorder.existing(table.of_rows(), RowOp::Read, row);
                has_room = count(&mut recorder);
                has_room
            })?;
        }
        earlier_bytes += recorder.buffer().len();
        chunk.tables.push((table.order().to_vec(), std::mem::take(recorder.buffer()).into()));
        if !has_room {
            return Ok(chunk);
        }
    }
    Ok(Chunk { is_last: true, ..chunk })
}
