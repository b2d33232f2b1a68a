//! Arithmetic on dates, times and durations. Django stores a duration as microseconds.

use jiff::SignedDuration;
use jiff::civil::Time;
use rusqlite::Result;
use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};

use super::moment::{Moment, format_time, parse_time};
use super::{function_error, text_at};

const MICROS_PER_DAY: i64 = 86_400_000_000;

enum Operand {
    Duration(i64),
    Moment(Moment),
}

/// `django_format_dtdelta(operator, left, right)`: applies `+`, `-`, `*` or `/` in an expression
/// with durations.
pub(super) fn combine(context: &Context<'_>) -> Result<Value> {
    match (text_at(context, 0)?.trim(), context.get_raw(1), context.get_raw(2)) {
        ("+", left, right) => add(left, 1, right),
        ("-", left, right) => add(left, -1, right),
        ("*", ValueRef::Integer(left), ValueRef::Integer(right)) => {
            integer(i128::from(left) * i128::from(right))
        }
        ("*", ..) => Ok((context.get::<f64>(1)? * context.get::<f64>(2)?).into()),
        ("/", ..) => divide(context.get(1)?, context.get(2)?),
        _ => Err(function_error("the operator must be +, -, * or /")),
    }
}

/// `django_time_diff(left, right)`: `left` minus `right` in microseconds, for two times of day.
pub(super) fn time_diff(context: &Context<'_>) -> Result<Value> {
    let read = |at| parse_time(text_at(context, at)?).ok_or_else(|| function_error("invalid time"));
    integer(read(0)?.duration_since(read(1)?).as_micros())
}

/// `django_timestamp_diff(left, right)`: `left` minus `right` in microseconds, for two timestamps.
pub(super) fn timestamp_diff(context: &Context<'_>) -> Result<Value> {
    let read =
        |at| Moment::parse(context.get_raw(at)).ok_or_else(|| function_error("invalid date"));
    integer(read(0)?.datetime().duration_since(read(1)?.datetime()).as_micros())
}

pub(super) fn divide(dividend: f64, divisor: f64) -> Result<Value> {
    if divisor == 0.0 {
        return Err(function_error("division by zero"));
    }
    Ok((dividend / divisor).into())
}

/// `left + sign * right`, as text.
fn add(left: ValueRef<'_>, sign: i32, right: ValueRef<'_>) -> Result<Value> {
    let read = |value| match value {
        ValueRef::Integer(micros) => Some(Operand::Duration(micros)),
        _ => Moment::parse(value).map(Operand::Moment),
    };
    let (Some(left), Some(right)) = (read(left), read(right)) else { return Ok(Value::Null) };
    let micros = SignedDuration::from_micros;
    Ok(Value::Text(match (left, sign, right) {
        (Operand::Duration(left), _, Operand::Duration(right)) => {
            format_duration(micros(left) + micros(right) * sign)
        }
        (Operand::Moment(left), -1, Operand::Moment(right)) => {
            format_duration(left.datetime().duration_since(right.datetime()))
        }
        (Operand::Moment(moment), _, Operand::Duration(length))
        | (Operand::Duration(length), 1, Operand::Moment(moment)) => {
            // A date moves by whole days.
            let unused = if moment.time.is_some() { 0 } else { length.rem_euclid(MICROS_PER_DAY) };
            moment.shifted((micros(length) - micros(unused)) * sign)?.to_string()
        }
        _ => return Err(function_error("the operator does not apply to these operands")),
    }))
}

/// Formats a duration as Python does: `-2 days, 3:04:05`.
fn format_duration(duration: SignedDuration) -> String {
    let clock = format_time(Time::midnight().wrapping_add(duration));
    let clock = clock.strip_prefix('0').unwrap_or(&clock);
    match duration.as_micros().div_euclid(MICROS_PER_DAY.into()) {
        0 => clock.to_owned(),
        days @ (1 | -1) => format!("{days} day, {clock}"),
        days => format!("{days} days, {clock}"),
    }
}

fn integer(number: i128) -> Result<Value> {
    i64::try_from(number).map(Value::Integer).map_err(|_| function_error("integer overflow"))
}
