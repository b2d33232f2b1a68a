//! Positions, and their text.
//!
//! Consumers store that text, so every later release must accept it. It consists of fields that are
//! separated by dots. The first names the form: to add a field, add a form. The last has a fixed
//! width at its end, so that no prefix of a position is a position.
//!
//! | Form | Meaning |
//! |---|---|
//! | `e.POINT` | After an event |
//! | `s.TABLE.ROWS.POINT` | Within a snapshot, at a [`Boundary`] |
//! | `f.SELECTION.TABLE.ROWS.POINT` | The same, with a hash of the selected tables |
//! | `u.POINT` | Within a snapshot, at a boundary that is too long to be written |

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::boundary::{Boundary, Collation, KeyTerm, KeyValue, Listed};

/// Every item of a snapshot repeats its position, which must also fit in a URL.
const BOUNDARY_BYTES_MAX: usize = 2048;

/// A point in a feed: just after one event, or at its beginning. It is valid at every node.
///
/// Its text form, from [`fmt::Display`] and [`FromStr`], is opaque to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedPosition {
    /// Changes whenever a new feed is created.
    pub(super) feed: u32,
    /// The [`Self::lsn`] of sequence number 0.
    pub(super) origin: u64,
    pub(super) sequence: u64,
    /// Covers the feed up to the end of the record with this sequence number.
    pub(super) checksum: u64,
}

impl FeedPosition {
    /// Increases along one feed. It says nothing about positions of different feeds.
    #[must_use]
    pub fn sequence(self) -> u64 {
        self.sequence
    }

    /// Whether both are positions of one feed, and this is the earlier one.
    #[must_use]
    pub fn precedes(self, other: Self) -> bool {
        self.feed == other.feed && self.sequence < other.sequence
    }

    /// At least the [`Event::lsn`](super::Event::lsn) of each earlier event, and less than that of
    /// each later one.
    #[must_use]
    pub fn lsn(self) -> u64 {
        self.origin.saturating_add(self.sequence)
    }
}

/// Where a consumer continues: at a [`FeedPosition`], or within a snapshot.
///
/// Its text form, from [`fmt::Display`] and [`FromStr`], is opaque to clients. The text of a
/// [`FeedPosition`] is that of a bookmark too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Bookmark {
    pub(super) at: FeedPosition,
    pub(super) progress: Progress,
}

/// How much of a snapshot a consumer has.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Complete,
    /// With a hash of the selected tables, unless all are.
    UpTo(Arc<Boundary>, Option<u32>),
    Unknown,
}

impl Bookmark {
    /// The point in the feed at which the consumer's rows are current.
    #[must_use]
    pub fn at(&self) -> FeedPosition {
        self.at
    }

    /// Whether the rest of a snapshot follows.
    #[must_use]
    pub fn is_in_snapshot(&self) -> bool {
        self.progress != Progress::Complete
    }

    /// Whether its text is enough to continue. After a very long key, it counts as
    /// [gone](super::FeedError::is_gone) instead.
    #[must_use]
    pub fn is_resumable(&self) -> bool {
        match &self.progress {
            Progress::Complete => true,
            Progress::UpTo(boundary, _) => boundary.bytes() <= BOUNDARY_BYTES_MAX,
            Progress::Unknown => false,
        }
    }
}

impl From<FeedPosition> for Bookmark {
    fn from(at: FeedPosition) -> Self {
        Self { at, progress: Progress::Complete }
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Bookmark::from(*self).fmt(f)
    }
}

impl fmt::Display for Bookmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.progress {
            Progress::Complete => f.write_str("e")?,
            Progress::UpTo(boundary, selection) if self.is_resumable() => {
                match selection {
                    Some(hash) => write!(f, "f.{hash:08x}")?,
                    None => f.write_str("s")?,
                }
                write!(f, ".{}.", Hex(boundary.table.as_bytes()))?;
                write_listed(f, &boundary.rows)?;
            }
            Progress::UpTo(..) | Progress::Unknown => f.write_str("u")?,
        }
        let FeedPosition { feed, origin, sequence, checksum } = self.at;
        write!(f, ".{feed:08x}-{origin:x}-{sequence}-{checksum:016x}")
    }
}

fn write_listed(f: &mut fmt::Formatter<'_>, rows: &Listed) -> fmt::Result {
    let key = match rows {
        Listed::Nothing => return f.write_str("n"),
        Listed::All => return f.write_str("a"),
        Listed::ThroughRowid(rowid) => return write!(f, "r{rowid}"),
        Listed::ThroughKey(key) => key,
    };
    for (KeyTerm { part, collation, is_descending }, value) in key {
        let collation = match collation {
            Collation::Binary => 'b',
            Collation::NoCase => 'n',
            Collation::Rtrim => 'r',
        };
        write!(f, "k{part}_{collation}{}", if *is_descending { 'd' } else { 'a' })?;
        match value {
            KeyValue::Null => f.write_str("n"),
            KeyValue::Integer(number) => write!(f, "i{number}"),
            KeyValue::Real(bits) => write!(f, "r{bits:x}"),
            KeyValue::Text(bytes) => write!(f, "t{}", Hex(bytes)),
            KeyValue::Blob(bytes) => write!(f, "b{}", Hex(bytes)),
        }?;
    }
    Ok(())
}

struct Hex<'a>(&'a [u8]);

impl fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A text is not a position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("malformed position: use one from the change feed exactly as it was received")]
pub struct MalformedPosition;

impl FromStr for FeedPosition {
    type Err = MalformedPosition;

    fn from_str(text: &str) -> Result<Self, MalformedPosition> {
        let bookmark: Bookmark = text.parse()?;
        if bookmark.is_in_snapshot() { Err(MalformedPosition) } else { Ok(bookmark.at) }
    }
}

impl FromStr for Bookmark {
    type Err = MalformedPosition;

    fn from_str(text: &str) -> Result<Self, MalformedPosition> {
        // A truncated position must not look like one of another history.
        parse(text).filter(|position| position.to_string() == text).ok_or(MalformedPosition)
    }
}

fn parse(text: &str) -> Option<Bookmark> {
    let up_to = |table, rows, selection| {
        let (table, rows) = (String::from_utf8(parse_hex(table)?).ok()?, parse_listed(rows)?);
        Some(Progress::UpTo(Arc::new(Boundary { table, rows }), selection))
    };
    let (progress, point) = match Vec::from_iter(text.split('.'))[..] {
        ["e", point] => (Progress::Complete, point),
        ["u", point] => (Progress::Unknown, point),
        ["s", table, rows, point] => (up_to(table, rows, None)?, point),
        ["f", hash, table, rows, point] => {
            (up_to(table, rows, u32::from_str_radix(hash, 16).ok())?, point)
        }
        _ => return None,
    };
    let [feed, origin, sequence, checksum] = Vec::from_iter(point.split('-'))[..] else {
        return None;
    };
    let at = FeedPosition {
        feed: u32::from_str_radix(feed, 16).ok()?,
        origin: u64::from_str_radix(origin, 16).ok()?,
        sequence: u64::try_from(sequence.parse::<i64>().ok()?).ok()?,
        checksum: u64::from_str_radix(checksum, 16).ok()?,
    };
    Some(Bookmark { at, progress })
}

fn parse_listed(text: &str) -> Option<Listed> {
    Some(match text.split_at_checked(1)? {
        ("n", _) => Listed::Nothing,
        ("a", _) => Listed::All,
        ("r", rowid) => Listed::ThroughRowid(rowid.parse().ok()?),
        ("k", key) => Listed::ThroughKey(key.split('k').map(parse_term).collect::<Option<_>>()?),
        _ => return None,
    })
}

fn parse_term(text: &str) -> Option<(KeyTerm, KeyValue)> {
    let (part, rest) = text.split_once('_')?;
    let (letters, value) = rest.split_at_checked(3)?;
    let [collation, direction, class] = *letters.as_bytes() else { return None };
    let collation = match collation {
        b'b' => Collation::Binary,
        b'n' => Collation::NoCase,
        b'r' => Collation::Rtrim,
        _ => return None,
    };
    let value = match class {
        b'n' => KeyValue::Null,
        b'i' => KeyValue::Integer(value.parse().ok()?),
        b'r' => KeyValue::Real(u64::from_str_radix(value, 16).ok()?),
        b't' => KeyValue::Text(parse_hex(value)?),
        b'b' => KeyValue::Blob(parse_hex(value)?),
        _ => return None,
    };
    Some((KeyTerm { part: part.parse().ok()?, collation, is_descending: direction == b'd' }, value))
}

fn parse_hex(text: &str) -> Option<Vec<u8>> {
    let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
    text.as_bytes().chunks(2).map(byte).collect()
}
