//! Replacements for SQLite string functions that can take quadratic time.
//!
//! SQLite cannot interrupt a function call, so its run time must be roughly linear in its input.
//! The built-in versions restart their search at every position. A 100-byte statement can build 100
//! MB values and would block the copy for a day. These replacements are installed on every
//! connection and must return identical results, because indexes, generated columns and CHECK
//! constraints in existing files may have been computed by either version.

use std::collections::{BTreeMap, BTreeSet};

use memchr::memmem;

/// Which ends of a text are trimmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TrimEnds {
    pub(crate) left: bool,
    pub(crate) right: bool,
}

/// The 1-based character position of `needle` in `text`, or 0 if it does not occur.
pub(crate) fn position_in_text(text: &[u8], needle: &[u8]) -> usize {
    let at = match needle.first() {
        None => return 1,
        // A needle that starts with a continuation byte is invalid UTF-8 and matches only at the
        // start.
        Some(first) if is_continuation(*first) => text.starts_with(needle).then_some(0),
        Some(_) => memmem::find(text, needle),
    };
    let characters =
        |at| text[..=at].iter().skip(1).filter(|byte| !is_continuation(**byte)).count();
    at.map_or(0, |at| 1 + characters(at))
}

/// The 1-based byte position of `needle` in `blob`, or 0 if it does not occur.
pub(crate) fn position_in_blob(blob: &[u8], needle: &[u8]) -> usize {
    memmem::find(blob, needle).map_or(0, |at| at + 1)
}

/// The length of `text` after replacing each occurrence of the non-empty `pattern`.
pub(crate) fn replaced_length(text: &[u8], pattern: &[u8], replacement: &[u8]) -> usize {
    let matches = memmem::find_iter(text, pattern).count();
    text.len() - matches * pattern.len() + matches * replacement.len()
}

/// Writes `text` with each `pattern` replaced to `out`, whose length must be [`replaced_length`].
pub(crate) fn replace(text: &[u8], pattern: &[u8], replacement: &[u8], mut out: &mut [u8]) {
    let mut put = |bytes: &[u8]| {
        if let Some((slot, rest)) = std::mem::take(&mut out).split_at_mut_checked(bytes.len()) {
            slot.copy_from_slice(bytes);
            out = rest;
        }
    };
    let mut from = 0;
    for at in memmem::find_iter(text, pattern) {
        put(&text[from..at]);
        put(replacement);
        from = at + pattern.len();
    }
    put(&text[from..]);
}

/// Removes any of `characters` from the given ends of `text`.
pub(crate) fn trimmed<'t>(text: &'t [u8], characters: &[u8], ends: TrimEnds) -> &'t [u8] {
    let set = CharacterSet::new(characters);
    let mut rest = text;
    if ends.left {
        let first = |rest| set.matching_prefixes(rest).min_by_key(|(_, rank)| *rank);
        while let Some((length, _)) = first(rest) {
            rest = &rest[length..];
        }
    }
    if ends.right { &rest[..set.trim_end_length(rest)] } else { rest }
}

/// A sorted set of characters, split as SQLite splits possibly invalid UTF-8: a lead byte plus all
/// following continuation bytes. Each has a rank, its position in the original text. One character
/// may be a prefix of another, and then the lower rank wins.
struct CharacterSet<'c>(Vec<(&'c [u8], usize)>);

impl<'c> CharacterSet<'c> {
    /// The characters of `text` up to its first NUL.
    fn new(text: &'c [u8]) -> Self {
        let mut rest = before_nul(text);
        // Deduplicate, since a long text may contain few distinct characters.
        let mut ranks = BTreeMap::new();
        for rank in 0.. {
            let Some((character, tail)) = split_character(rest) else { break };
            ranks.entry(character).or_insert(rank);
            rest = tail;
        }
        Self(ranks.into_iter().collect())
    }

    /// The length and rank of each character that is a prefix of `text`, shortest first.
    fn matching_prefixes(&self, text: &[u8]) -> impl Iterator<Item = (usize, usize)> {
        let mut candidates = self.0.as_slice();
        let narrowed = text.iter().enumerate().map_while(move |(at, byte)| {
            let from = candidates.partition_point(|(character, _)| character.get(at) < Some(byte));
            candidates = &candidates[from..];
            candidates = &candidates
                [..candidates.partition_point(|(character, _)| character.get(at) == Some(byte))];
            candidates.first().map(|(character, rank)| (character.len() == at + 1, at + 1, *rank))
        });
        narrowed.filter_map(|(complete, length, rank)| complete.then_some((length, rank)))
    }

    /// The length of `text` after trimming these characters from its end.
    fn trim_end_length(&self, text: &[u8]) -> usize {
        let mut end = text.len();
        while end > 0 {
            // A match that ends here is a single byte, or starts at the last non-continuation byte.
            // Matches from that byte are looked up once for all end positions.
            let start = text[..end].iter().rposition(|byte| !is_continuation(*byte)).unwrap_or(0);
            let longer: Vec<_> = match end - start {
                1 => Vec::new(),
                _ => self.matching_prefixes(&text[start..end]).collect(),
            };
            while end > start {
                let single =
                    self.matching_prefixes(&text[end - 1..end]).next().map(|(_, rank)| rank);
                let found = longer.binary_search_by_key(&(end - start), |(length, _)| *length);
                end = match (single, found.ok().map(|at| longer[at].1)) {
                    (None, None) => return end,
                    (Some(single), multi) if multi.is_none_or(|multi| single <= multi) => end - 1,
                    _ => start,
                };
            }
        }
        end
    }
}

/// Decodes hexadecimal digits and passes each byte to `put`. Characters from `ignored` may separate
/// the bytes. Returns `None` for any other character.
pub(crate) fn unhex(text: &[u8], ignored: &[u8], mut put: impl FnMut(u8)) -> Option<()> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut separators = None;
    let mut rest = before_nul(text);
    while let Some((first, tail)) = rest.split_first() {
        if let Some(high) = digit(*first) {
            let (second, tail) = tail.split_first()?;
            put(high << 4 | digit(*second)?);
            rest = tail;
        } else {
            let separators = separators.get_or_insert_with(|| decode_all(ignored));
            separators.contains(&read(&mut rest)).then_some(())?;
        }
    }
    Some(())
}

fn decode_all(mut text: &[u8]) -> BTreeSet<u32> {
    std::iter::from_fn(|| (!text.is_empty()).then(|| read(&mut text))).collect()
}

/// Consumes the next character of a non-empty text, decoding invalid UTF-8 as SQLite does.
fn read(text: &mut &[u8]) -> u32 {
    let Some((character, tail)) = split_character(text) else { return 0 };
    *text = tail;
    let Some((lead, rest)) = character.split_first() else { return 0 };
    let start = match lead {
        0..0xc0 => return u32::from(*lead),
        0xc0..0xe0 => lead & 0x1f,
        0xe0..0xf0 => lead & 0x0f,
        0xf0..0xf8 => lead & 0x07,
        0xf8..0xfc => lead & 0x03,
        0xfc..0xfe => lead & 0x01,
        0xfe.. => 0,
    };
    let more = |read: u32, byte: &u8| (read << 6).wrapping_add(u32::from(byte & 0x3f));
    match rest.iter().fold(u32::from(start), more) {
        0..0x80 | 0xd800..0xe000 => 0xfffd,
        read => read,
    }
}

/// Splits off the first character.
fn split_character(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (lead, tail) = text.split_first()?;
    let continuation = tail.iter().take_while(|byte| is_continuation(**byte));
    let extra = if *lead < 0xc0 { 0 } else { continuation.count() };
    Some(text.split_at(1 + extra))
}

fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

fn before_nul(text: &[u8]) -> &[u8] {
    memchr::memchr(0, text).map_or(text, |end| &text[..end])
}
