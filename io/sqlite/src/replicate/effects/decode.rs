//! Decodes effects. Every length and index is validated before use.

use rusqlite::types::ValueRef;

use super::{
    COLUMNS_MAX, DELETE, FOREIGN_KEYS, INSERT, RELEASE_PAGES, RowKey, SCRIPT, SEQUENCES,
    STATISTICS, Segment, Statistics, TABLE, UPDATE, VACUUM, VERSION,
};
use crate::auto_vacuum::AutoVacuum;

/// Why effects cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct DecodeError(pub(crate) &'static str);

/// The column counts of a declared table.
#[derive(Clone, Copy)]
struct TableShape {
    columns: usize,
    key_columns: usize,
}

/// The state that a [`Decoder`] carries over from earlier segments.
#[derive(Default)]
pub(crate) struct DecoderState(Vec<TableShape>);

/// A streaming decoder for segments.
pub(crate) struct Decoder<'a> {
    rest: &'a [u8],
    tables: Vec<TableShape>,
}

impl<'a> Decoder<'a> {
    pub(crate) fn new(effects: &'a [u8]) -> Result<Self, DecodeError> {
        match effects.split_first() {
            Some((&VERSION, rest)) => Ok(Self { rest, tables: Vec::new() }),
            Some((version, _)) if *version > VERSION => Err(DecodeError(
                "the effects were written by a newer version of Quorate; upgrade this node to \
                 that version",
            )),
            _ => Err(DecodeError("the effects have no valid version byte")),
        }
    }

    /// Continues at a segment boundary of effects whose start another decoder has read.
    pub(crate) fn resume(rest: &'a [u8], state: DecoderState) -> Self {
        Self { rest, tables: state.0 }
    }

    pub(crate) fn into_state(self) -> DecoderState {
        DecoderState(self.tables)
    }

    /// The input that has not been decoded.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// The next segment, or `None` at the end.
    ///
    /// # Errors
    /// The input is malformed. After [`TRUNCATED`], the state is valid for decoding the same
    /// segment again from a longer input.
    pub(crate) fn next(&mut self) -> Result<Option<Segment<'a>>, DecodeError> {
        let Some((&tag, rest)) = self.rest.split_first() else { return Ok(None) };
        self.rest = rest;
        let segment = match tag {
            TABLE => self.table()?,
            INSERT => {
                let (table, shape) = self.table_ref()?;
                let rowid = if shape.key_columns == 0 { Some(self.zigzag()?) } else { None };
                Segment::Insert { table, rowid, values: self.values(shape.columns)? }
            }
            DELETE => {
                let (table, shape) = self.table_ref()?;
                Segment::Delete { table, key: self.key(shape)?, checksum: self.checksum()? }
            }
            UPDATE => self.update()?,
            SCRIPT => {
                let sql = self.text()?;
                self.tables.clear();
                Segment::Script(sql)
            }
            SEQUENCES => self.sequences()?,
            FOREIGN_KEYS => Segment::ForeignKeys(self.flag()?),
            STATISTICS => self.statistics()?,
            VACUUM => {
                let mode = AutoVacuum::from_number(self.byte()?);
                Segment::Vacuum(mode.ok_or(DecodeError("a vacuum has an unknown mode"))?)
            }
            RELEASE_PAGES => {
                let pages = u32::try_from(self.varint()?);
                Segment::ReleasePages(pages.map_err(|_| DecodeError("a page count is too large"))?)
            }
            _ => return Err(DecodeError("a segment has an unknown kind")),
        };
        Ok(Some(segment))
    }

    fn table(&mut self) -> Result<Segment<'a>, DecodeError> {
        let name = self.text()?;
        let columns = self.size()?;
        let key_columns = self.size()?;
        // A key may list a column twice with different collations, so it can be wider than the
        // table.
        if columns > COLUMNS_MAX || key_columns > COLUMNS_MAX {
            return Err(DecodeError("a table exceeds the maximum number of columns"));
        }
        self.tables.push(TableShape { columns, key_columns });
        Ok(Segment::Table { name, columns, key_columns })
    }

    fn update(&mut self) -> Result<Segment<'a>, DecodeError> {
        let (table, shape) = self.table_ref()?;
        let key = self.key(shape)?;
        let checksum = self.checksum()?;
        let rowid = if self.flag()? { Some(self.zigzag()?) } else { None };
        let changed = self.size()?;
        if changed > shape.columns {
            return Err(DecodeError("an update changes more columns than the table has"));
        }
        let mut values = Vec::with_capacity(changed);
        for _ in 0..changed {
            let column = self.size()?;
            if column >= shape.columns {
                return Err(DecodeError("an update changes a column that does not exist"));
            }
            values.push((column, self.value()?));
        }
        Ok(Segment::Update { table, key, checksum, rowid, values })
    }

    fn sequences(&mut self) -> Result<Segment<'a>, DecodeError> {
        let all = self.flag()?;
        let mut names = Vec::new();
        for _ in 0..self.size()? {
            let name = self.value()?;
            let mut rows = Vec::new();
            for _ in 0..self.size()? {
                rows.push((self.zigzag()?, self.value()?));
            }
            names.push((name, rows));
        }
        Ok(Segment::Sequences { all, names })
    }

    fn statistics(&mut self) -> Result<Segment<'a>, DecodeError> {
        let mut tables = Vec::new();
        for _ in 0..self.size()? {
            let table = self.text()?;
            let (row_count, columns) = (self.size()?, self.size()?);
            if columns > COLUMNS_MAX {
                return Err(DecodeError("a table exceeds the maximum number of columns"));
            }
            let mut decoded = Vec::new();
            for _ in 0..row_count {
                decoded.push((self.zigzag()?, self.values(columns)?));
            }
            tables.push(Statistics { table, rows: decoded });
        }
        Ok(Segment::Statistics(tables))
    }

    fn table_ref(&mut self) -> Result<(usize, TableShape), DecodeError> {
        let table = self.size()?;
        let shape =
            self.tables.get(table).ok_or(DecodeError("a row refers to an undeclared table"));
        Ok((table, *shape?))
    }

    fn key(&mut self, shape: TableShape) -> Result<RowKey<'a>, DecodeError> {
        if shape.key_columns == 0 {
            Ok(RowKey::Rowid(self.zigzag()?))
        } else {
            Ok(RowKey::Columns(self.values(shape.key_columns)?))
        }
    }

    fn values(&mut self, count: usize) -> Result<Vec<ValueRef<'a>>, DecodeError> {
        if count > self.rest.len() {
            return Err(TRUNCATED);
        }
        (0..count).map(|_| self.value()).collect()
    }

    fn value(&mut self) -> Result<ValueRef<'a>, DecodeError> {
        Ok(match self.byte()? {
            0 => ValueRef::Null,
            1 => ValueRef::Integer(self.zigzag()?),
            2 => ValueRef::Real(f64::from_le_bytes(self.array()?)),
            3 => ValueRef::Text(self.bytes()?),
            4 => ValueRef::Blob(self.bytes()?),
            _ => return Err(DecodeError("a value has an unknown type")),
        })
    }

    fn text(&mut self) -> Result<&'a str, DecodeError> {
        std::str::from_utf8(self.bytes()?).map_err(|_| DecodeError("a name or script is not UTF-8"))
    }

    fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.size()?;
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(TRUNCATED)?;
        self.rest = rest;
        Ok(*bytes)
    }

    fn checksum(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError("a flag is neither 0 nor 1")),
        }
    }

    fn byte(&mut self) -> Result<u8, DecodeError> {
        self.array().map(u8::from_le_bytes)
    }

    fn size(&mut self) -> Result<usize, DecodeError> {
        usize::try_from(self.varint()?).map_err(|_| TRUNCATED)
    }

    fn zigzag(&mut self) -> Result<i64, DecodeError> {
        let number = self.varint()?;
        Ok((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
    }

    fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let part = u64::from(byte & 0x7f);
            if shift == 63 && part > 1 {
                break;
            }
            number |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(DecodeError("a varint has more than 64 bits"))
    }
}

/// The input ends inside a segment.
pub(crate) const TRUNCATED: DecodeError = DecodeError("the effects end in the middle of a segment");
