//! Dates and times in the text form that Django stores.

use std::fmt;

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime, Time};
use rusqlite::Result;
use rusqlite::types::ValueRef;

use super::function_error;

/// A date with an optional time of day, in the years 1 to 9999.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    pub(super) date: Date,
    pub(super) time: Option<Time>,
}

impl Moment {
    /// Parses `2024-02-29` or `2024-02-29 13:05:00.25`. Django ignores an offset after the time.
    pub(super) fn parse(value: ValueRef<'_>) -> Option<Self> {
        let text = value.as_str().ok()?.trim();
        let (date, time) = match text.split_once(' ') {
            Some((date, rest)) => (date, Some(parse_time(rest.split(['+', '-']).next()?)?)),
            None => (text, None),
        };
        let [year, month, day] = fields(date, '-')?;
        let date = Date::new(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?).ok()?;
        (date.year() > 0).then_some(Self { date, time })
    }

    /// A date counts as its midnight.
    pub(super) fn datetime(self) -> DateTime {
        self.date.to_datetime(self.time.unwrap_or_default())
    }

    pub(super) fn shifted(self, by: SignedDuration) -> Result<Self> {
        let sum = self.datetime().checked_add(by).ok().filter(|sum| sum.year() > 0);
        let sum = sum.ok_or_else(|| function_error("the date is outside the years 1 to 9999"))?;
        Ok(Self { date: sum.date(), time: self.time.map(|_| sum.time()) })
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time {
            Some(time) => write!(out, "{} {}", self.date, format_time(time)),
            None => write!(out, "{}", self.date),
        }
    }
}

/// Parses `13:05:00` with an optional fraction, of which six digits count.
pub(super) fn parse_time(text: &str) -> Option<Time> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let [hour, minute, second] = fields(whole, ':')?.map(|field| field.trim().parse().ok());
    let mut digits = fraction.chars().chain(std::iter::repeat('0')).take(6);
    let micros = digits.try_fold(0, |sum, digit| Some(sum * 10 + digit.to_digit(10)?))?;
    Time::new(hour?, minute?, second?, micros.cast_signed() * 1000).ok()
}

pub(super) fn format_time(time: Time) -> String {
    if time.subsec_nanosecond() == 0 { format!("{time:.0}") } else { format!("{time:.6}") }
}

fn fields(text: &str, separator: char) -> Option<[&str; 3]> {
    let mut parts = text.splitn(3, separator);
    Some([parts.next()?, parts.next()?, parts.next()?])
}
