//! Reads a configuration file with a size limit, decodes it, and maps byte offsets to lines.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use quorate_text::EncodingError;

use super::error::{ConfigError, ConfigLimits};

/// Reads at most [`ConfigLimits::FILE_BYTES`] plus one byte, which is enough to detect an oversized
/// file without loading it.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let file = path.display().to_string();
    let unreadable = |source| ConfigError::Unreadable { file: file.clone(), source };
    let mut bytes = Vec::new();
    let mut limited =
        File::open(path).map_err(unreadable)?.take(ConfigLimits::FILE_BYTES as u64 + 1);
    limited.read_to_end(&mut bytes).map_err(unreadable)?;
    Ok(bytes)
}

/// Checks the size, and decodes the text.
pub(crate) fn text<'a>(file: &str, bytes: &'a [u8]) -> Result<Cow<'a, str>, ConfigError> {
    if bytes.len() > ConfigLimits::FILE_BYTES {
        return Err(ConfigError::TooLarge { file: file.to_owned(), max: ConfigLimits::FILE_BYTES });
    }
    quorate_text::decode(bytes).map_err(|EncodingError { line, encoding }| ConfigError::Encoding {
        file: file.to_owned(),
        line,
        encoding,
    })
}

/// Maps byte offsets to line numbers.
#[derive(Debug)]
pub(crate) struct LineIndex {
    /// The offset at which each line after the first starts.
    starts: Vec<usize>,
}

impl LineIndex {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        let newlines = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        Self { starts: newlines.map(|(at, _)| at + 1).collect() }
    }

    /// Returns the 1-based line of the byte at `offset`.
    pub(crate) fn line_of(&self, offset: usize) -> u32 {
        let before = self.starts.partition_point(|start| *start <= offset);
        u32::try_from(before).unwrap_or(u32::MAX).saturating_add(1)
    }
}
