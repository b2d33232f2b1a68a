//! Escapes text for terminals and shells.

use std::path::Path;

/// Escapes control characters other than newline and tab.
pub fn printable(text: &str) -> String {
    let is_escaped = |c: char| c.is_control() && c != '\n' && c != '\t';
    let escape =
        |c: char| if is_escaped(c) { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// A path as one shell word, for commands that are printed to be copied.
pub fn shell_quote(path: &Path) -> String {
    let path = path.display().to_string();
    let is_plain = path.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    if is_plain { path } else { format!("'{}'", path.replace('\'', r"'\''")) }
}
