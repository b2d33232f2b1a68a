//! Collects the rows of statements: in memory while they fit in a reply, and otherwise in a spool.

use quorate_engine::SqlLimits;
use quorate_sql::spool::{Cell, INLINE_BYTES};
use quorate_sql::{Column, Rows, SqlErrorKind, Statements, Value};
use rusqlite::types::ValueRef;

use crate::errors::{ExecError, refusal};
use crate::ffi::brief;
use crate::spool::{SpoolWriter, Spooler};

/// The overhead charged for each result value and column name.
const VALUE_BYTES: usize = 16;
/// The size charged for the handle of spooled rows.
const HANDLE_BYTES: usize = 96;

/// A request's remaining budget for result bytes, and its spool.
pub(crate) struct ResultBudget {
    /// Bytes of rows that still fit in the reply.
    remaining: usize,
    limit: usize,
    /// If the request allows spooling, the bytes that remain for column names and handles. They
    /// have their own budget because they cannot be spooled.
    names_remaining: Option<usize>,
    spool: Option<SpoolWriter>,
    /// Whether text that is not valid UTF-8 is returned unchanged. See [`Statements::raw_text`].
    raw_text: bool,
}

impl ResultBudget {
    pub(crate) fn new(limits: &SqlLimits, request: &Statements) -> Self {
        let Statements { inline_bytes, raw_text, .. } = *request;
        let limit = limits.result_bytes;
        let inline_bytes =
            inline_bytes.map(|bytes| bytes.min(quorate_system::memory::fit(INLINE_BYTES)));
        let inline_bytes = inline_bytes.map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        Self {
            remaining: inline_bytes.map_or(limit, |bytes| bytes.min(limit)),
            limit,
            raw_text,
            names_remaining: inline_bytes.map(|_| limit),
            spool: None,
        }
    }

    fn exceeded(&self) -> ExecError {
        let (limit, advice) = (self.limit, "select fewer rows or columns");
        let message = format!("the results are larger than {limit} bytes; {advice}");
        refusal(SqlErrorKind::TooLarge, message)
    }
}

/// The rows of one statement. They are either all in memory or all spooled.
pub(crate) struct RowCollector<'a> {
    budget: &'a mut ResultBudget,
    spooler: Option<&'a Spooler>,
    rows: Vec<Vec<Value>>,
    /// The bytes of the budget that `rows` use.
    bytes: usize,
    /// The request's spool, once this statement uses it.
    spool: Option<SpoolWriter>,
}

impl<'a> RowCollector<'a> {
    pub(crate) fn new(budget: &'a mut ResultBudget, spooler: Option<&'a Spooler>) -> Self {
        Self { budget, spooler, rows: Vec::new(), bytes: 0, spool: None }
    }

    pub(crate) fn begin_row(&mut self, width: usize) {
        if self.spool.is_none() {
            self.rows.push(Vec::with_capacity(width));
        }
    }

    /// Adds the next value of the current row.
    pub(crate) fn push(&mut self, value: ValueRef<'_>) -> Result<(), ExecError> {
        let text;
        let (cell, length) = match value {
            ValueRef::Null => (Cell::Null, 0),
            ValueRef::Integer(integer) => (Cell::Integer(integer), 0),
            ValueRef::Real(real) => (Cell::Real(real), 0),
            ValueRef::Blob(bytes) => (Cell::Blob(bytes), bytes.len()),
            ValueRef::Text(bytes) if self.budget.raw_text => {
                (str::from_utf8(bytes).map_or(Cell::RawText(bytes), Cell::Text), bytes.len())
            }
            ValueRef::Text(bytes) => {
                text = String::from_utf8_lossy(bytes);
                (Cell::Text(&text), text.len())
            }
        };
        if self.spool.is_none() && self.bytes + VALUE_BYTES + length > self.budget.remaining {
            self.move_to_spool()?;
        }
        if let Some(spool) = &mut self.spool {
            spool.push(cell).map_err(ExecError::Sql)?;
        } else if let Some(row) = self.rows.last_mut() {
            self.bytes += VALUE_BYTES + length;
            row.push(cell.append_to(None));
        }
        Ok(())
    }

    fn move_to_spool(&mut self) -> Result<(), ExecError> {
        if brief::cut_short() || self.budget.names_remaining.is_none() {
            return Err(self.budget.exceeded());
        }
        let spooler = self.spooler.ok_or_else(|| self.budget.exceeded())?;
        let spool = self.budget.spool.take().map_or_else(|| spooler.create(), Ok);
        let spool = self.spool.insert(spool.map_err(ExecError::Sql)?);
        for value in std::mem::take(&mut self.rows).iter().flatten() {
            spool.push(value.into()).map_err(ExecError::Sql)?;
        }
        self.bytes = 0;
        Ok(())
    }

    /// Returns the statement's result, with its rows or the handle that replaces them.
    pub(crate) fn finish(self, columns: Vec<Column>) -> Result<Rows, ExecError> {
        let Self { budget, rows, bytes, spool, .. } = self;
        budget.remaining -= bytes;
        let name_bytes = |Column { name, decltype }: &Column| {
            VALUE_BYTES + name.len() + decltype.as_ref().map_or(0, String::len)
        };
        let remaining = budget.names_remaining.as_mut().unwrap_or(&mut budget.remaining);
        let handle_bytes = if spool.is_some() { HANDLE_BYTES } else { 0 };
        match remaining.checked_sub(handle_bytes + columns.iter().map(name_bytes).sum::<usize>()) {
            Some(rest) => *remaining = rest,
            None => return Err(budget.exceeded()),
        }
        let Some(mut spool) = spool else { return Ok(Rows { columns, rows, ..Rows::default() }) };
        let handle = spool.finish_rows(columns.len()).map_err(ExecError::Sql)?;
        budget.spool = Some(spool);
        Ok(Rows { columns, spooled: Some(Box::new(handle)), ..Rows::default() })
    }
}
