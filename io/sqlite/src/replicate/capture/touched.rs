//! Notes what a step in a workspace writes, so that other transactions can wait for it.

use std::hash::Hash as _;

use quorate_engine::{Fingerprint, TableEnd, Touched};
use rusqlite::types::ValueRef;

use super::Capture;
use crate::ffi::inputs::take_new_rowid;
use crate::ffi::preupdate::{ChangeKind, RowChange};
use crate::replicate::tables::TableInfo;

/// The suffixes of the shadow tables in which full-text indexes and R-trees generate their rowids.
const ROWID_SHADOWS: [&str; 3] = ["content", "docsize", "rowid"];

impl Capture {
    /// Starts to note what is written.
    pub(crate) fn track_touched(&mut self) {
        self.touched = Some(Touched::default());
    }

    /// The accesses recorded so far. `None` outside a workspace.
    pub(crate) fn touched(&mut self) -> Option<&mut Touched> {
        self.touched.as_mut()
    }

    /// The writes recorded since the last call.
    pub(crate) fn take_touched(&mut self) -> Touched {
        self.touched.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn note_touched(&mut self, row: &RowChange<'_>, table: &TableInfo) {
        let Some(touched) = &mut self.touched else { return };
        let is_insert = row.change == ChangeKind::Insert && table.rowid.is_some();
        let generated = if is_insert { take_new_rowid(row.new_rowid) } else { None };
        let is_virtual = |name: &str| self.virtual_tables.iter().any(|it| it == name);
        let shadow = row.table.rsplit_once('_').filter(|(owner, _)| is_virtual(owner));
        // All writers change the same rows of the other shadow tables, and no client sees those.
        if shadow.is_some_and(|(_, suffix)| !ROWID_SHADOWS.contains(&suffix)) {
            return;
        }
        let name = shadow.map_or(row.table, |(owner, _)| owner);
        let keeps_rowid = row.change == ChangeKind::Update && row.old_rowid == row.new_rowid;
        match generated {
            // After the largest rowid, SQLite chooses at random.
            Some(new) if shadow.is_none() && new.rowid < i64::MAX => {
                let key = Fingerprint::end_of(name);
                touched.append(TableEnd { key, table: new.root, last: new.rowid });
            }
            _ if table.rowid.is_none() || keeps_rowid => {}
            _ => touched.move_end(name),
        }
        let key = || fingerprint(row, table).into_iter();
        match row.change {
            ChangeKind::Insert if !row.is_direct() => {}
            ChangeKind::Insert if generated.is_some() => touched.take_end(name),
            _ if shadow.is_some() => {}
            ChangeKind::Insert => key().for_each(|key| touched.insert_row(key)),
            ChangeKind::Update | ChangeKind::Delete => {
                touched.change_row(key().next().unwrap_or(Fingerprint::ANYTHING))
            }
        }
    }
}

/// Identifies the row that is being changed. `None` if memory has run out.
fn fingerprint(row: &RowChange<'_>, table: &TableInfo) -> Option<Fingerprint> {
    let is_new = row.change == ChangeKind::Insert;
    if table.rowid.is_some() {
        let rowid = if is_new { row.new_rowid } else { row.old_rowid };
        return row_fingerprint(row.table, [Some(ValueRef::Integer(rowid))]);
    }
    let values = table.key.iter().map(|key| {
        let column = table.columns[key.index].number;
        if is_new { row.new_value(column) } else { row.old_value(column) }.ok()
    });
    row_fingerprint(row.table, values)
}

/// Identifies the row of `table` with this rowid or primary key. `None` if a value is missing.
pub(crate) fn row_fingerprint<'v>(
    table: &str,
    key: impl IntoIterator<Item = Option<ValueRef<'v>>>,
) -> Option<Fingerprint> {
    let mut is_complete = true;
    let fingerprint = Fingerprint::build(|hasher| {
        table.hash(hasher);
        for value in key {
            match value {
                None => is_complete = false,
                Some(ValueRef::Null) => {}
                Some(ValueRef::Integer(integer)) => integer.hash(hasher),
                // A record stores a whole number as an integer, even in a REAL column.
                #[expect(
                    clippy::cast_possible_truncation,
                    reason = "a collision only causes a wait"
                )]
                Some(ValueRef::Real(real)) if real.fract() == 0.0 => (real as i64).hash(hasher),
                Some(ValueRef::Real(real)) => real.to_bits().hash(hasher),
                Some(ValueRef::Text(bytes) | ValueRef::Blob(bytes)) => bytes.hash(hasher),
            }
        }
    });
    is_complete.then_some(fingerprint)
}
