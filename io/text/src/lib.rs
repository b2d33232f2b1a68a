//! Decodes the text files that people write, such as tokens, keys and settings, without knowing what
//! they mean.
//!
//! A file is UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell's `>` writes it.
#![forbid(unsafe_code)]

pub mod csv;
mod invisible;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

use encoding_rs::{Encoding, UTF_8};

pub use self::invisible::Invisible;

/// The bytes of a file are not valid in its encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: invalid {encoding}; save the file in UTF-8")]
pub struct EncodingError {
    /// The first line that has an invalid sequence or U+FFFD, counted from 1.
    pub line: usize,
    /// The name of the encoding.
    pub encoding: &'static str,
}

impl EncodingError {
    fn new(decoded: &str, encoding: &'static Encoding) -> Self {
        let valid = decoded.lines().take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER));
        Self { line: valid.count() + 1, encoding: encoding.name() }
    }
}

impl From<EncodingError> for io::Error {
    fn from(error: EncodingError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Reads and [decodes](decode) a file.
///
/// # Errors
/// It cannot be read, or an [`EncodingError`].
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(decode(&fs::read(path)?)?.into_owned())
}

/// The text of a file, without its byte order mark.
///
/// # Errors
/// It has an invalid sequence of bytes.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    match UTF_8.decode(bytes) {
        (text, encoding, true) => Err(EncodingError::new(&text, encoding)),
        (text, ..) => Ok(text),
    }
}

/// Like [`decode`], but invalid sequences become U+FFFD. For the formats of other programs whose
/// values are ASCII, and whose comments may be in any encoding.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// The text of a file in which every byte counts, even those of a byte order mark.
///
/// # Errors
/// It is not UTF-8.
pub fn decode_verbatim(bytes: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    match UTF_8.decode_without_bom_handling(bytes) {
        (text, true) => Err(EncodingError::new(&text, UTF_8)),
        (text, false) => Ok(text),
    }
}

/// The text of a file of keys or certificates, with nothing around each line.
///
/// A PEM parser takes an unknown line for a comment. It would skip a certificate that is indented, or
/// that `cat` has appended with its own byte order mark.
/// Test: `every_certificate_of_a_joined_file_begins_its_line`.
#[must_use]
pub fn decode_keys(bytes: &[u8]) -> String {
    let is_padding = |character: char| character.is_whitespace() || character == '\u{feff}';
    let text = decode_lossy(bytes);
    let lines = text.lines().flat_map(|line| line.split('\r'));
    Vec::from_iter(lines.map(|line| line.trim_matches(is_padding))).join("\n")
}
