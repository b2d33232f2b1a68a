//! Dates and times. They are stored as SQLite's own functions write them, so that they sort and compare:
//! `2026-12-31 23:59:59`, with a fraction only if there is one, and in UTC if they have a zone.

use jiff::SignedDuration;
use jiff::civil::{DateTime, Time, date};
use jiff::fmt::temporal::Pieces;

use super::Type;

/// The binary formats count from this moment.
const EPOCH: DateTime = date(2000, 1, 1).at(0, 0, 0, 0);
const MICROSECONDS_PER_DAY: i64 = 86_400_000_000;

/// A value of one of the four types. A time has the date of [`EPOCH`].
#[derive(Clone, Copy)]
pub(super) struct Moment {
    local: DateTime,
    /// The seconds by which it is ahead of UTC, if it has an offset.
    pub(super) offset: Option<i32>,
}

impl Moment {
    /// Reads ISO 8601, with `T` or a space.
    pub(super) fn parse(text: &str, of: Type) -> Option<Self> {
        if of == Type::Time {
            let has_offset = text.contains(['+', '-']);
            return Some(Self {
                local: EPOCH.date().to_datetime(text.parse().ok()?),
                offset: has_offset.then_some(0),
            });
        }
        // JDBC writes a date with an offset, but without a time.
        if let Some((day, _)) =
            text.split_once(" +").or(text.split_once(" -")).filter(|(day, _)| day.len() == 10)
        {
            return Some(Self { offset: Some(0), ..Self::parse(day, of)? });
        }
        let pieces = Pieces::parse(text)
            .ok()
            .filter(|it| it.time_zone_annotation().is_none() && text.find('-') == Some(4))?;
        let local = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
        Some(Self { local, offset: pieces.to_numeric_offset().map(|it| it.seconds()) })
    }

    /// Reads the number of the binary format: days for a date, and otherwise microseconds.
    pub(super) fn from_count(count: i64, of: Type) -> Option<Self> {
        let microseconds = match of {
            Type::Date => count.checked_mul(MICROSECONDS_PER_DAY)?,
            Type::Time if !(0..MICROSECONDS_PER_DAY).contains(&count) => return None,
            _ => count,
        };
        let local = EPOCH.checked_add(SignedDuration::from_micros(microseconds)).ok()?;
        (local.year() >= 0).then_some(Self { local, offset: None })
    }

    /// The number of the binary format. `None` if it cannot hold the moment exactly.
    pub(super) fn count(self, of: Type) -> Option<i64> {
        let unit = 1000 * i128::from(if of == Type::Date { MICROSECONDS_PER_DAY } else { 1 });
        let nanoseconds = self.local.duration_since(EPOCH).as_nanos();
        (nanoseconds % unit == 0).then(|| i64::try_from(nanoseconds / unit).ok())?
    }

    pub(super) fn in_utc(self) -> Option<Self> {
        let offset = SignedDuration::from_secs(self.offset.unwrap_or(0).into());
        Some(Self { local: self.local.checked_sub(offset).ok()?, offset: None })
    }

    /// The stored form, without the offset.
    pub(super) fn text(self, of: Type) -> String {
        let format = match of {
            Type::Date => return self.local.strftime("%Y-%m-%d").to_string(),
            Type::Time => "%H:%M:%S",
            _ => "%Y-%m-%d %H:%M:%S",
        };
        // SQLite writes three digits.
        let fraction = format!(".{:09}", self.local.subsec_nanosecond());
        format!(
            "{}{}",
            self.local.strftime(format),
            fraction.trim_end_matches("000").trim_end_matches('.')
        )
    }
}
