//! One row of a data file, in any format.

use std::sync::Arc;

pub(super) use quorate_text::csv::{Record, Spelling};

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
