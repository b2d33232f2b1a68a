//! Extracts and truncates the parts of dates and times. A value that is neither gives NULL.

use jiff::SignedDuration;
use jiff::civil::{Date, Time};
use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Error, Result};

use super::moment::{Moment, format_time, parse_time};
use super::{function_error, text_at, zone};

/// `django_datetime_extract(unit, value, zone, stored_zone)` and `django_date_extract(unit, value)`.
pub(super) fn extract(context: &Context<'_>) -> Result<Value> {
    let Some(Moment { date, time }) = localized(context, 1)? else { return Ok(Value::Null) };
    Ok(match text_at(context, 0)? {
        "year" => date.year().into(),
        "iso_year" => date.iso_week_date().year().into(),
        "quarter" => ((date.month() + 2) / 3).into(),
        "month" => date.month().into(),
        "week" => date.iso_week_date().week().into(),
        "week_day" => date.weekday().to_sunday_one_offset().into(),
        "iso_week_day" => date.weekday().to_monday_one_offset().into(),
        "day" => date.day().into(),
        unit => time_part(time.ok_or_else(|| invalid_unit(unit))?, unit)?,
    })
}

/// `django_time_extract(unit, time)`: one part of a time of day, or NULL if `time` is not one.
pub(super) fn time_extract(context: &Context<'_>) -> Result<Value> {
    let time = text_at(context, 1).ok().and_then(parse_time);
    time.map_or(Ok(Value::Null), |time| time_part(time, text_at(context, 0)?))
}

/// `django_datetime_cast_date(value, zone, stored_zone)`: the date of `value` in `zone`.
pub(super) fn cast_date(context: &Context<'_>) -> Result<Value> {
    Ok(localized(context, 0)?.map(|moment| moment.date.to_string()).into())
}

/// `django_datetime_cast_time(value, zone, stored_zone)`: the time of day of `value` in `zone`.
pub(super) fn cast_time(context: &Context<'_>) -> Result<Value> {
    Ok(localized(context, 0)?.map(|moment| format_time(moment.datetime().time())).into())
}

/// `django_date_trunc(unit, value, zone, stored_zone)`.
pub(super) fn date_trunc(context: &Context<'_>) -> Result<Value> {
    let Some(moment) = localized(context, 1)? else { return Ok(Value::Null) };
    Ok(first_day(moment.date, text_at(context, 0)?)?.to_string().into())
}

/// `django_datetime_trunc(unit, value, zone, stored_zone)`.
pub(super) fn datetime_trunc(context: &Context<'_>) -> Result<Value> {
    let Some(moment) = localized(context, 1)? else { return Ok(Value::Null) };
    let unit = text_at(context, 0)?;
    let (date, time) = match first_instant(moment.datetime().time(), unit) {
        Some(time) => (moment.date, time),
        None => (first_day(moment.date, unit)?, Time::midnight()),
    };
    Ok(Moment { date, time: Some(time) }.to_string().into())
}

/// `django_time_trunc(unit, value, zone, stored_zone)`. The value may lack a date.
pub(super) fn time_trunc(context: &Context<'_>) -> Result<Value> {
    let time = localized(context, 1)?.map(|moment| moment.datetime().time());
    let Some(time) = time.or_else(|| parse_time(text_at(context, 1).ok()?)) else {
        return Ok(Value::Null);
    };
    let unit = text_at(context, 0)?;
    Ok(format_time(first_instant(time, unit).ok_or_else(|| invalid_unit(unit))?).into())
}

/// The argument `at`, converted to the zone in the next argument from that in the one after it.
fn localized(context: &Context<'_>, at: usize) -> Result<Option<Moment>> {
    let moment = Moment::parse(context.get_raw(at));
    if at + 1 == context.len() || context.get_raw(at + 1) == ValueRef::Null {
        return Ok(moment);
    }
    let convert = |moment: Moment| match moment.time {
        Some(_) => zone::convert(moment, text_at(context, at + 2)?, text_at(context, at + 1)?),
        None => Err(function_error("a date without a time has no time zone")),
    };
    moment.map(convert).transpose()
}

fn time_part(time: Time, unit: &str) -> Result<Value> {
    match unit {
        "hour" => Ok(time.hour().into()),
        "minute" => Ok(time.minute().into()),
        "second" => Ok(time.second().into()),
        "microsecond" => Ok((time.subsec_nanosecond() / 1000).into()),
        _ => Err(invalid_unit(unit)),
    }
}

fn first_day(date: Date, unit: &str) -> Result<Date> {
    match unit {
        "year" => Ok(date.first_of_year()),
        "quarter" => Ok(jiff::civil::date(date.year(), (date.month() - 1) / 3 * 3 + 1, 1)),
        "month" => Ok(date.first_of_month()),
        "week" => {
            let days = i64::from(date.weekday().to_monday_zero_offset());
            Ok(date.saturating_sub(SignedDuration::from_hours(24 * days)))
        }
        "day" => Ok(date),
        _ => Err(invalid_unit(unit)),
    }
}

fn first_instant(time: Time, unit: &str) -> Option<Time> {
    let (minute, second) = match unit {
        "hour" => (0, 0),
        "minute" => (time.minute(), 0),
        "second" => (time.minute(), time.second()),
        _ => return None,
    };
    Time::new(time.hour(), minute, second, 0).ok()
}

fn invalid_unit(unit: &str) -> Error {
    function_error(format!("invalid unit '{unit:.64}' for this value"))
}
