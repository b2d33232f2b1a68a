//! Writes a value in the format of its announced type, unless that would change it.

use std::fmt::Write as _;

use bytes::{BufMut as _, BytesMut};
use quorate_sql::Value;

use super::decode::parse_uuid;
use super::time::Moment;
use super::{Type, numeric};
use crate::error::{Code, Error};

/// A double holds every integer up to this size.
const EXACT_MAX: u64 = 1 << f64::MANTISSA_DIGITS;

/// Appends a value other than NULL, without its length.
///
/// # Errors
/// It does not fit the type of its `column`.
pub(crate) fn encode(
    value: &Value,
    (column, of): (&str, Type),
    is_binary: bool,
    out: &mut BytesMut,
) -> Result<(), Error> {
    put(value, of, is_binary, out).ok_or_else(|| {
        let (found, cast) = match value {
            Value::Null | Value::Integer(_) => ("an integer", "INTEGER"),
            Value::Real(_) => ("a real", "REAL"),
            Value::Text(text) if !text.contains('\0') => ("text", "TEXT"),
            Value::Text(_) | Value::RawText(_) => ("text that has a NUL or is not UTF-8", "BLOB"),
            Value::Blob(_) => ("a BLOB", "BLOB"),
        };
        let name = of.name();
        // The other values may be text, which a cast to a number would lose.
        let other = if of == Type::Text && cast != "BLOB" { " or AS TEXT" } else { "" };
        let message = format!(
            "column {column:?} has {found}, which does not fit its type {name}; give it a type for all \
             of its values, as in CAST({column} AS {cast}){other}"
        );
        Error::new(Code::TYPE_MISMATCH, message)
    })
}

fn infinity(real: f64) -> &'static str {
    if real > 0.0 { "Infinity" } else { "-Infinity" }
}

fn put(value: &Value, of: Type, is_binary: bool, out: &mut BytesMut) -> Option<()> {
    match (of, value) {
        (Type::Text | Type::Json, Value::Text(text))
            if memchr::memchr(0, text.as_bytes()).is_none() =>
        {
            out.put_slice(text.as_bytes())
        }
        (Type::Int8, Value::Integer(integer)) if is_binary => out.put_i64(*integer),
        // SQLite stores JSON that is a number as one.
        (Type::Int8 | Type::Json, Value::Integer(integer)) => write!(out, "{integer}").ok()?,
        (Type::Json, Value::Real(real)) if real.is_finite() => write!(out, "{real:?}").ok()?,
        (Type::Bool, Value::Integer(flag @ (0 | 1))) if is_binary => {
            out.put_u8((*flag == 1).into())
        }
        (Type::Bool, Value::Integer(flag @ (0 | 1))) => {
            out.put_u8(if *flag == 1 { b't' } else { b'f' })
        }
        (Type::Float8, Value::Integer(integer)) if integer.unsigned_abs() <= EXACT_MAX => {
            put(&Value::Real(*integer as f64), of, is_binary, out)?;
        }
        (Type::Float8, Value::Real(real)) if is_binary => out.put_f64(*real),
        (Type::Float8, Value::Real(real)) if real.is_finite() => write!(out, "{real:?}").ok()?,
        (Type::Float8, Value::Real(real)) => out.put_slice(infinity(*real).as_bytes()),
        (Type::Numeric, _) => {
            let text = match value {
                Value::Integer(integer) => integer.to_string(),
                Value::Real(real) if real.is_finite() => real.to_string(),
                Value::Real(real) => infinity(*real).to_owned(),
                _ => return None,
            };
            if is_binary {
                numeric::put_binary(&text, out)?
            } else {
                out.put_slice(text.as_bytes())
            }
        }
        (Type::Bytea, Value::Blob(bytes)) if is_binary => out.put_slice(bytes),
        (Type::Bytea, Value::Blob(bytes)) => {
            out.put_slice(b"\\x");
            let start = out.len();
            out.resize(start + 2 * bytes.len(), 0);
            hex::encode_to_slice(bytes, &mut out[start..]).ok()?;
        }
        (Type::Uuid, Value::Text(text)) => {
            let bytes = parse_uuid(text)?;
            out.put_slice(if is_binary { &bytes } else { text.as_bytes() });
        }
        (Type::Date | Type::Time | Type::Timestamp | Type::Timestamptz, Value::Text(text)) => {
            // SQLite's functions also convert a time with an offset to UTC.
            let moment = Moment::parse(text, of)
                .filter(|it| of != Type::Time || it.offset.is_none())?
                .in_utc()?;
            match (moment.count(of)?, of) {
                (days, Type::Date) if is_binary => out.put_i32(days.try_into().ok()?),
                (microseconds, _) if is_binary => out.put_i64(microseconds),
                _ => write!(
                    out,
                    "{}{}",
                    moment.text(of),
                    if of == Type::Timestamptz { "+00" } else { "" }
                )
                .ok()?,
            }
        }
        _ => return None,
    }
    Some(())
}
