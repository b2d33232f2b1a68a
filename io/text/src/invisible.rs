//! Names the characters that an editor does not show, for messages about a password or a token.

/// A character that makes two values differ although they look the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Invisible {
    /// U+FEFF.
    #[error("an invisible byte order mark")]
    ByteOrderMark,
    /// A space or a tab around the value.
    #[error("an invisible space or tab at its start or end")]
    Padding,
    /// A combining accent, which looks like the single character that a keyboard produces.
    #[error("an accent that is stored apart from its letter")]
    SeparateAccent,
    /// A control character, an unusual space, or a character without width.
    #[error("the invisible character U+{:04X}", u32::from(*.0))]
    Other(char),
}

impl Invisible {
    /// Finds one in `value`. Spaces and tabs between other characters are visible.
    #[must_use]
    pub fn find(value: &str) -> Option<Self> {
        const BLANKS: [char; 2] = [' ', '\t'];
        let inside = value.chars().find_map(|character| match character {
            ' ' | '\t' => None,
            '\u{feff}' => Some(Self::ByteOrderMark),
            '\u{300}'..='\u{36f}' => Some(Self::SeparateAccent),
            // The soft hyphen, and the marks for joining and direction that come with pasted text.
            '\u{ad}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}' => Some(Self::Other(character)),
            _ => (character.is_control() || character.is_whitespace())
                .then_some(Self::Other(character)),
        });
        inside.or((value.trim_matches(BLANKS) != value).then_some(Self::Padding))
    }
}
