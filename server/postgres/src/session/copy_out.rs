//! `COPY … TO STDOUT`.

use bytes::{BufMut as _, BytesMut};
use pgwire::messages::copy::{CopyData, CopyDone, CopyOutResponse};
use quorate_sql::{Statement, Value};
use quorate_text::csv::push_field;

use super::Session;
use super::results::{Cursor, Shape};
use super::statement::Prepared;
use super::transaction::Block;
use crate::error::{Code, Error};
use crate::sql::{Command, Copy, Format};
use crate::values::encode;

/// The start of the binary format: its signature, no flags and no extension.
pub(super) const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

/// Appends the field at `index` of a row in the text or CSV format.
fn push(copy: &Copy, index: usize, text: Option<&str>, line: &mut String) {
    let delimiter = char::from(copy.delimiter);
    line.extend((index > 0).then_some(delimiter));
    match text {
        None => *line += &copy.null,
        Some(text) if copy.format == Format::Csv => {
            push_field(line, text, text == copy.null || text == "\\." || text.contains(delimiter))
        }
        Some(text) => {
            for it in text.chars() {
                match it {
                    '\n' => *line += "\\n",
                    '\r' => *line += "\\r",
                    '\t' => *line += "\\t",
                    _ if it == '\\' || it == delimiter => line.extend(['\\', it]),
                    _ => line.push(it),
                }
            }
        }
    }
}

fn put_row(copy: &Copy, shape: &Shape, row: &[Value], out: &mut BytesMut) -> Result<(), Error> {
    if copy.format == Format::Binary {
        out.put_i16(shape.width());
        return shape.put_row(row, &[1], out);
    }
    let mut line = String::new();
    for (index, (value, (column, of))) in
        row.iter().zip(shape.columns.iter().zip(&shape.types)).enumerate()
    {
        let is_null = *value == Value::Null;
        if !is_null {
            encode(value, (&column.name, *of), false, out)?;
        }
        push(copy, index, (!is_null).then_some(&String::from_utf8_lossy(out)), &mut line);
        out.clear();
    }
    out.put_slice(line.as_bytes());
    out.put_u8(b'\n');
    Ok(())
}

impl Session {
    /// Returns the number of rows.
    pub(super) async fn copy_out(&mut self, copy: &Copy) -> Result<u64, Error> {
        let mut prepared = Prepared::new(Command::parse(&copy.query)?, &[])?;
        if prepared.sql().is_none_or(|sql| sql.writes) {
            return Err(Error::new(Code::SYNTAX, "COPY takes a table or a SELECT"));
        }
        if self.block != Block::None {
            self.open(false).await?;
        }
        Box::pin(self.infer(&mut prepared, false)).await?;
        let mut rows = self.execute(Statement::new(&copy.query)).await?;
        let columns = std::mem::take(&mut rows.columns);
        let (types, mut cursor) = (prepared.result_types(&columns), Cursor::new(rows, &self.link));
        let shape = cursor.shape(columns, types).await?;
        let is_binary = copy.format == Format::Binary;
        self.wire.put(&CopyOutResponse::new(
            is_binary.into(),
            shape.width(),
            vec![is_binary.into(); shape.columns.len()],
        ))?;

        let (mut data, mut count) = (BytesMut::new(), 0);
        if copy.has_header {
            let mut line = String::new();
            shape
                .columns
                .iter()
                .enumerate()
                .for_each(|(index, it)| push(copy, index, Some(&it.name), &mut line));
            self.wire.put(&CopyData::new((line + "\n").into()))?;
        }
        // Drivers expect the header in the message of the first row.
        data.put_slice(if is_binary { BINARY_HEADER } else { &[] });
        while let Some(row) = cursor.next().await? {
            put_row(copy, &shape, &row, &mut data)?;
            self.wire.put(&CopyData::new(data.split().freeze()))?;
            count += 1;
            self.pace().await?;
        }
        if is_binary {
            data.put_i16(-1);
            self.wire.put(&CopyData::new(data.freeze()))?;
        }
        self.wire.put(&CopyDone::new())?;
        Ok(count)
    }
}
