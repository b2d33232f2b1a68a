//! Many rows in one parameter, for an import or a `COPY`.

use crate::spool::Cell;
use crate::{Statement, Value};

/// Rows as the parameter of [`PackedRows::TABLE`]: their width in one byte, then their cells.
#[derive(Clone, Debug)]
pub struct PackedRows(Vec<u8>);

impl PackedRows {
    /// The name of the table. Its columns are `c0`, `c1` and so on.
    pub const TABLE: &str = "_quorate_packed_rows";
    /// The number of its columns.
    pub const WIDTH_MAX: u8 = u8::MAX;

    /// No rows yet. If `width` exceeds [`Self::WIDTH_MAX`], they can only be [unpacked](Self::values).
    #[must_use]
    pub fn new(width: usize) -> Self {
        Self(vec![u8::try_from(width).unwrap_or(0)])
    }

    /// Appends the next value.
    pub fn push(&mut self, value: &Value) {
        // This spares the server a check for UTF-8, which SQLite does not need.
        let cell = if let Value::Text(text) = value {
            Cell::RawText(text.as_bytes())
        } else {
            value.into()
        };
        self.0 = quorate_codec::append(&cell, std::mem::take(&mut self.0));
    }

    /// The values of all rows, with text as [`Value::RawText`].
    #[must_use]
    pub fn values(&self) -> Vec<Value> {
        let mut rest = &self.0[1..];
        std::iter::from_fn(|| take_cell(&mut rest).map(|cell| cell.append_to(None))).collect()
    }

    /// The statement that inserts these rows of `width` values, between `head` and `tail`. Unless it `may_pack`,
    /// it has a parameter for each value.
    #[must_use]
    pub fn insert(&self, (head, tail): (&str, &str), width: usize, may_pack: bool) -> Statement {
        if !may_pack || width > Self::WIDTH_MAX.into() {
            return insert_values((head, tail), width, &self.values());
        }
        let columns = Vec::from_iter((0..width).map(|at| format!("c{at}"))).join(",");
        // Without `WHERE`, SQLite would take the `ON` of an upsert for that of a join.
        let sql = format!("{head} SELECT {columns} FROM {}(?) WHERE 1{tail}", Self::TABLE);
        Statement::with(sql, [Value::Blob(self.0.clone())])
    }

    /// The argument for the table.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Takes the next value of packed rows.
pub fn take_cell<'a>(bytes: &mut &'a [u8]) -> Option<Cell<'a>> {
    let (cell, rest) = quorate_codec::take::<Cell<'a>>(bytes).ok()?;
    *bytes = rest;
    Some(cell)
}

/// The statement that inserts rows of `width` values between `head` and `tail`, with a parameter for each.
#[must_use]
pub fn insert_values((head, tail): (&str, &str), width: usize, values: &[Value]) -> Statement {
    let row = format!("({})", vec!["?"; width].join(","));
    let rows = vec![row.as_str(); values.len() / width].join(",");
    Statement::with(format!("{head} VALUES{rows}{tail}"), values)
}
