//! The row on which a statement rests.
//!
//! Programs read each column with two or three calls, and nearly always in the type that it has. Those
//! calls are answered here, without the connection's locks. Any other read needs one of SQLite's
//! conversions, so the row is then bound to a hidden `SELECT ?, ?, …` and read from that.

use std::cell::RefCell;
use std::sync::{Arc, Mutex};

use quorate_sql::Value;
use quorate_sql::spool::Cell;

use crate::error::Result;
use crate::ffi::system::{BoundRow, Db, StmtPtr};
use crate::lock;

/// The capacity that the buffer keeps after a large row.
const CAPACITY_MAX: usize = 2 << 20;

thread_local! {
    /// The row to which this thread has last stepped.
    static LATEST: RefCell<Option<Arc<Mutex<Cells>>>> = const { RefCell::new(None) };
}

/// One value of a row. A NUL follows the bytes of a text.
#[derive(Clone, Copy)]
pub(crate) enum Column<B> {
    Null,
    Integer(i64),
    Real(f64),
    Text(B),
    Blob(B),
}

/// The values of a row, in two buffers that the next row reuses.
#[derive(Default)]
pub(crate) struct Cells {
    /// The statement whose reads they can answer, if any.
    owner: StmtPtr,
    /// Texts and blobs are ranges of `bytes`.
    columns: Vec<Column<(usize, usize)>>,
    bytes: Vec<u8>,
    /// The start of the value whose parts are arriving.
    start: usize,
}

impl Cells {
    pub(crate) fn clear(&mut self) {
        (self.owner, self.start) = Default::default();
        self.columns.clear();
        self.bytes.clear();
        self.bytes.shrink_to(CAPACITY_MAX);
    }

    /// The number of complete values.
    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    pub(crate) fn push(&mut self, cell: Cell<'_>) {
        let mut append = |part: &[u8]| {
            self.bytes.extend_from_slice(part);
            (self.start, self.bytes.len())
        };
        let column = match cell {
            Cell::Null => Column::Null,
            Cell::Integer(it) => Column::Integer(it),
            Cell::Real(it) => Column::Real(it),
            Cell::Text(it) => Column::Text(append(it.as_bytes())),
            Cell::RawText(it) => Column::Text(append(it)),
            Cell::Blob(it) => Column::Blob(append(it)),
            Cell::TextPart(it) => return self.bytes.extend_from_slice(it.as_bytes()),
            Cell::BlobPart(it) => return self.bytes.extend_from_slice(it),
        };
        self.columns.push(column);
        self.bytes.push(0);
        self.start = self.bytes.len();
    }

    pub(crate) fn get(&self, at: usize) -> Option<Column<&[u8]>> {
        Some(match *self.columns.get(at)? {
            Column::Null => Column::Null,
            Column::Integer(it) => Column::Integer(it),
            Column::Real(it) => Column::Real(it),
            Column::Text((start, end)) => Column::Text(&self.bytes[start..end]),
            Column::Blob((start, end)) => Column::Blob(&self.bytes[start..end]),
        })
    }

    pub(crate) fn to_values(&self) -> Vec<Value> {
        let value = |column: Column<&[u8]>| match column {
            Column::Null => Value::Null,
            Column::Integer(it) => Value::Integer(it),
            Column::Real(it) => Value::Real(it),
            Column::Text(it) => String::from_utf8(it.to_vec())
                .map_or_else(|it| Value::RawText(it.into_bytes()), Value::Text),
            Column::Blob(it) => Value::Blob(it.to_vec()),
        };
        (0..).map_while(|at| self.get(at)).map(value).collect()
    }
}

/// Calls `read` if this thread has last stepped `stmt`, and that is on a row without conversions.
pub(crate) fn read_latest<T>(stmt: StmtPtr, read: impl FnOnce(&Cells) -> Option<T>) -> Option<T> {
    let read = |latest: &RefCell<Option<Arc<Mutex<Cells>>>>| {
        let latest = latest.borrow();
        let cells = latest.as_ref()?.try_lock().ok()?;
        (cells.owner == stmt && stmt != StmtPtr::default()).then(|| read(&cells))?
    };
    // The variable is gone when an `atexit` handler runs.
    LATEST.try_with(read).ok()?
}

/// The current row of one statement.
#[derive(Default)]
pub(crate) struct Row {
    cells: Arc<Mutex<Cells>>,
    bound: Option<BoundRow>,
}

impl Row {
    /// Moves to the row that `fill` supplies, and returns whether it has supplied one.
    pub(crate) fn advance(
        &mut self,
        owner: StmtPtr,
        fill: impl FnOnce(&mut Cells) -> Result<bool>,
    ) -> Result<bool> {
        let mut cells = lock(&self.cells);
        if !fill(&mut cells).inspect_err(|_| cells.clear())? {
            return Ok(false);
        }
        cells.owner = owner;
        let _ = LATEST.try_with(|latest| {
            if latest.borrow().as_ref().is_none_or(|it| !Arc::ptr_eq(it, &self.cells)) {
                latest.replace(Some(Arc::clone(&self.cells)));
            }
        });
        Ok(true)
    }

    /// Like [`read_latest`], on any thread.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Cells) -> Option<T>) -> Option<T> {
        let cells = lock(&self.cells);
        (cells.owner != StmtPtr::default()).then(|| read(&cells))?
    }

    /// The hidden statement, which answers all further reads of this row. `None` if there has been no row.
    pub(crate) fn bind(&mut self, db: &Db) -> Result<Option<StmtPtr>> {
        let mut cells = lock(&self.cells);
        if std::mem::take(&mut cells.owner) != StmtPtr::default() {
            self.bound = Some(BoundRow::new(db, self.bound.take(), cells.to_values())?);
        }
        Ok(self.bound.as_ref().map(BoundRow::as_ptr))
    }

    /// Leaves the row, so that all columns read as NULL.
    pub(crate) fn leave(&mut self) {
        lock(&self.cells).clear();
        self.bound.iter_mut().for_each(BoundRow::leave);
    }
}

impl Drop for Row {
    /// A thread may still refer to the cells, and another statement may get this one's address.
    fn drop(&mut self) {
        *lock(&self.cells) = Cells::default();
    }
}
