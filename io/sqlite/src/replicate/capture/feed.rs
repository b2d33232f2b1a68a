//! Records the events of the change feed, beside the effects.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_engine::feed::{Definition, Recorder};

use super::row::{new_value, old_value};
use super::{CaptureError, unreadable};
use crate::feed::tables::FeedTable;
use crate::ffi::preupdate::{ChangeKind, RowChange, ValueUnavailable};
use crate::replicate::spool::Spool;
use crate::replicate::tables::TableInfo;

/// The feed of the executor's copy, and the events of its current transaction.
#[derive(Default)]
pub(crate) struct FeedCapture {
    /// `None` if the copy has no feed.
    definition: Option<Arc<Definition>>,
    pub(crate) recorder: Recorder<Spool>,
    /// Whether the feed's table is being written. That does not count towards the size of the
    /// transaction.
    pub(crate) is_writing: bool,
    /// `None` for a table that is not captured.
    tables: HashMap<Box<str>, Option<FeedTable>>,
}

impl FeedCapture {
    pub(crate) fn definition(&self) -> Option<&Arc<Definition>> {
        self.definition.as_ref()
    }

    pub(super) fn set_definition(&mut self, definition: Option<Definition>) {
        if self.definition.as_deref() != definition.as_ref() {
            self.definition = definition.map(Arc::new);
            self.forget_tables();
        }
    }

    pub(super) fn forget_tables(&mut self) {
        self.tables.clear();
    }

    /// Discards the events so far.
    pub(super) fn begin_transaction(&mut self, room_bytes: u64) {
        if let Some(definition) = &self.definition {
            self.recorder.reset(definition.bytes_max(room_bytes));
        }
    }

    pub(super) fn on_row_change(
        &mut self,
        row: &RowChange<'_>,
        info: &TableInfo,
    ) -> Result<(), CaptureError> {
        let Some(definition) = &self.definition else { return Ok(()) };
        if !self.tables.contains_key(row.table) {
            let load = |conn| FeedTable::load_if_captured(&conn, info, &definition.settings);
            let table = row.connection().and_then(load).map_err(|it| unreadable(row.table, &it))?;
            self.tables.insert(row.table.into(), table);
        }
        let Some(Some(table)) = self.tables.get(row.table) else { return Ok(()) };
        let before = (row.change != ChangeKind::Insert)
            .then(|| table.image(row.old_rowid, |_, column| old_value(row, column)));
        let after = (row.change != ChangeKind::Delete)
            .then(|| table.image(row.new_rowid, |_, column| new_value(row, column)));
        let [before, after] = [before, after]
            .map(|image| image.transpose().map_err(|ValueUnavailable| CaptureError::Memory));
        self.recorder.change(table.of_rows(), before?.as_ref(), after?.as_ref());
        Ok(())
    }
}
