//! One row of a data file, in any format.

use std::ops::Range;
use std::sync::Arc;

/// How a file has written a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Spelling {
    /// A CSV field whose type only its column or its content can tell.
    Plain,
    /// A JSON string, or a CSV field in quotes that it does not need.
    Text,
    /// A JSON number.
    Number,
    Base64,
    Null,
}

/// A row, whose buffers the next one reuses.
#[derive(Default)]
pub(super) struct Record {
    /// The line on which it starts, counted from 1.
    pub(super) line: usize,
    /// The names of the fields. Rows share them until they change.
    pub(super) names: Arc<[String]>,
    pub(super) text: String,
    /// The places of the fields in `text`.
    pub(super) places: Vec<(Range<usize>, Spelling)>,
}

impl Record {
    pub(super) fn field(&self, index: usize) -> (&str, Spelling) {
        let (range, spelling) = &self.places[index];
        (&self.text[range.clone()], *spelling)
    }

    pub(super) fn fields(&self) -> impl Iterator<Item = (&str, Spelling)> + Clone {
        (0..self.places.len()).map(|index| self.field(index))
    }

    pub(super) fn push(&mut self, text: &str, spelling: Spelling) {
        self.places.push((self.text.len()..self.text.len() + text.len(), spelling));
        self.text += text;
    }
}

/// A reader of the rows of a file.
pub(super) trait Records: Send {
    /// Reads the next row into `record`, or returns `false` at the end.
    ///
    /// # Errors
    /// The file is malformed. The message names the line.
    fn next(&mut self, record: &mut Record) -> Result<bool, String>;

    /// The names that every row has, and their line. Known even if there is no row.
    fn header(&self) -> Option<(&Arc<[String]>, usize)> {
        None
    }

    /// The number of rows so far that were left out because all their fields are empty.
    fn empty_rows(&self) -> u64 {
        0
    }
}

/// Whether two names are equal apart from case, spaces and punctuation, as `Unit Price` and
/// `unit_price` are.
pub(crate) fn is_same_name(a: &str, b: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase)
    }
    letters(a).eq(letters(b)) && (a == b || letters(a).next().is_some())
}

/// A value for a message, quoted and cut short.
pub(super) fn shown(text: &str) -> String {
    let end = text.floor_char_boundary(40);
    format!("{:?}{}", &text[..end], if end < text.len() { "..." } else { "" })
}
