//! The content of a spool: the values of all rows in order, as a sequence of small cells.
//!
//! A long value is split into several cells, so that a server can pass it on without ever holding
//! all of it in memory.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::Value;

/// Maximum content of a cell in bytes. A multiple of 3, so that the base64 encodings of a BLOB's
/// cells can be concatenated.
const CELL_BYTES_MAX: usize = 48 * 1024;

/// A value, or a part of a long one. The encoding is frozen.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Cell<'a> {
    /// The SQL value NULL.
    Null,
    /// An INTEGER, which is never split.
    Integer(i64),
    /// A REAL, which is never split.
    Real(f64),
    /// TEXT, or its last part.
    Text(&'a str),
    /// BLOB, or its last part.
    Blob(#[serde(with = "serde_bytes")] &'a [u8]),
    /// A part of a TEXT that continues in the next cell.
    TextPart(&'a str),
    /// A part of a BLOB that continues in the next cell. Its length is a multiple of 3.
    BlobPart(#[serde(with = "serde_bytes")] &'a [u8]),
    /// A [`Value::RawText`], or its last part. The earlier ones are [`Cell::BlobPart`]s.
    RawText(#[serde(with = "serde_bytes")] &'a [u8]),
}

impl<'a> From<&'a Value> for Cell<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Integer(integer) => Self::Integer(*integer),
            Value::Real(real) => Self::Real(*real),
            Value::Text(text) => Self::Text(text),
            Value::Blob(bytes) => Self::Blob(bytes),
            Value::RawText(bytes) => Self::RawText(bytes),
        }
    }
}

impl Cell<'_> {
    /// Appends the encoding of a whole value to `out`. If the value is long, appends only its first
    /// part and returns the rest.
    #[must_use]
    pub fn encode(self, out: &mut Vec<u8>) -> Option<Self> {
        let (first, rest) = match self {
            Self::Text(text) if text.len() > CELL_BYTES_MAX => {
                let (first, rest) = text.split_at(text.floor_char_boundary(CELL_BYTES_MAX));
                (Self::TextPart(first), Some(Self::Text(rest)))
            }
            Self::Blob(bytes) if bytes.len() > CELL_BYTES_MAX => {
                let (first, rest) = bytes.split_at(CELL_BYTES_MAX);
                (Self::BlobPart(first), Some(Self::Blob(rest)))
            }
            Self::RawText(bytes) if bytes.len() > CELL_BYTES_MAX => {
                let (first, rest) = bytes.split_at(CELL_BYTES_MAX);
                (Self::BlobPart(first), Some(Self::RawText(rest)))
            }
            whole => (whole, None),
        };
        *out = quorate_codec::append(&first, std::mem::take(out));
        rest
    }

    /// Whether the value continues in the next cell.
    #[must_use]
    pub fn continues(self) -> bool {
        matches!(self, Self::TextPart(_) | Self::BlobPart(_))
    }

    /// Returns the value that consists of `earlier` parts, if any, and this cell.
    #[must_use]
    pub fn append_to(self, earlier: Option<Value>) -> Value {
        match (self, earlier) {
            (Self::Null, _) => Value::Null,
            (Self::Integer(integer), _) => Value::Integer(integer),
            (Self::Real(real), _) => Value::Real(real),
            (Self::Text(part) | Self::TextPart(part), Some(Value::Text(text))) => {
                Value::Text(text + part)
            }
            (Self::Text(part) | Self::TextPart(part), _) => Value::Text(part.to_owned()),
            (Self::Blob(part) | Self::BlobPart(part), Some(Value::Blob(mut bytes))) => {
                bytes.extend_from_slice(part);
                Value::Blob(bytes)
            }
            (Self::Blob(part) | Self::BlobPart(part), _) => Value::Blob(part.to_vec()),
            (Self::RawText(part), Some(Value::Blob(bytes))) => {
                Value::RawText([&bytes, part].concat())
            }
            (Self::RawText(part), _) => Value::RawText(part.to_vec()),
        }
    }
}

/// A page does not contain valid cells.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the spooled rows cannot be decoded")]
pub struct MalformedCell;

/// Decodes cells from pages, which may end in the middle of a cell.
#[derive(Debug, Default)]
pub struct CellDecoder {
    buffer: Vec<u8>,
    /// The length of the decoded prefix of `buffer`.
    decoded: usize,
}

impl CellDecoder {
    /// Adds the next page.
    pub fn push(&mut self, page: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.decoded));
        self.buffer.extend_from_slice(page);
    }

    /// Returns the next cell, or `None` if that needs another page.
    ///
    /// # Errors
    /// [`MalformedCell`] if the data is invalid.
    pub fn next_cell(&mut self) -> Result<Option<Cell<'_>>, MalformedCell> {
        match quorate_codec::take(&self.buffer[self.decoded..]) {
            Ok((cell, rest)) => {
                self.decoded = self.buffer.len() - rest.len();
                Ok(Some(cell))
            }
            Err(quorate_codec::Error::UnexpectedEnd) => Ok(None),
            Err(_) => Err(MalformedCell),
        }
    }

    /// Whether all pages have been decoded completely.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.decoded == self.buffer.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_any_page_size() {
        let values = [
            Value::Null,
            Value::Integer(i64::MIN),
            Value::Real(f64::INFINITY),
            Value::Text(String::new()),
            Value::Text(format!("a{}", "€".repeat(CELL_BYTES_MAX))),
            Value::Blob(vec![7; CELL_BYTES_MAX]),
            Value::Blob((0..=250).cycle().take(2 * CELL_BYTES_MAX + 1).collect()),
        ];
        let mut encoded = Vec::new();
        for value in &values {
            let mut rest = Some(Cell::from(value));
            while let Some(cell) = rest {
                rest = cell.encode(&mut encoded);
            }
        }
        for page_bytes in [1, 1000, encoded.len()] {
            let (mut decoder, mut decoded, mut partial) = (CellDecoder::default(), vec![], None);
            for page in encoded.chunks(page_bytes) {
                decoder.push(page);
                while let Some(cell) = decoder.next_cell().unwrap() {
                    let value = cell.append_to(partial.take());
                    if cell.continues() { partial = Some(value) } else { decoded.push(value) }
                }
            }
            assert!(decoder.is_empty() && decoded == values, "pages of {page_bytes} bytes");
        }
    }
}
