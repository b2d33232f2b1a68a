//! The name of a transaction in a backup.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use quorate_raft::ids::Index;
use quorate_shard::Author;

/// One transaction of a log entry, written `4711.2`, or else all of them, written `4711`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogPlace {
    /// The entry that commits it.
    pub index: Index,
    /// Its position among the entry's [authors](Author), from 1.
    pub number: Option<usize>,
}

impl LogPlace {
    /// Its part of the `bytes` of effects of an entry with these `authors`. `None` if the entry has no such
    /// transaction.
    #[must_use]
    pub fn part_of(self, authors: &[Author], bytes: usize) -> Option<Range<usize>> {
        let Some(number) = self.number else { return Some(0..bytes) };
        let end_of = |number: usize| match number.checked_sub(1) {
            Some(at) => usize::try_from(authors.get(at)?.end).ok(),
            None => Some(0),
        };
        let part = end_of(number.checked_sub(1)?)?..end_of(number)?;
        (!part.is_empty() && part.end <= bytes).then_some(part)
    }
}

impl fmt::Display for LogPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.index)?;
        self.number.map_or(Ok(()), |number| write!(f, ".{number}"))
    }
}

impl FromStr for LogPlace {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = |_| "expected an ID from `quorate backups transactions`, such as 4711.2";
        let (index, number) = text.split_once('.').map_or((text, None), |it| (it.0, Some(it.1)));
        let number = number.map(str::parse).transpose().map_err(invalid)?;
        Ok(Self { index: Index(index.parse().map_err(invalid)?), number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn place_selects_the_effects_between_two_authors() {
        let authors = [4, 9].map(|end| Author { end, user: None });
        let part = |text: &str| {
            let place: LogPlace = text.parse().unwrap();
            assert_eq!(place.to_string(), text);
            place.part_of(&authors, 9)
        };
        assert_eq!(["7", "7.1", "7.2"].map(part), [0..9, 0..4, 4..9].map(Some));
        assert_eq!(["7.0", "7.3"].map(part), [None, None]);
        assert!(["", "7.", "7.1.1", "x"].iter().all(|text| text.parse::<LogPlace>().is_err()));
    }
}
