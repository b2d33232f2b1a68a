//! libSQL's vector functions, with its error messages.
//!
//! A vector is a text such as `[1, 2.5]`, or a [BLOB](encoding).

mod distance;
mod encoding;

use std::borrow::Cow;

use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Error, Result};

pub(super) use self::distance::Metric;
pub(super) use self::encoding::ElementType;
use self::encoding::{Vector, encode};
use super::function_error;

const DIMENSIONS_MAX: usize = 65_536;
const NUMBER_BYTES_MAX: usize = 1024;
/// The names of libSQL's column types, in the order of their type bytes.
const COLUMN_TYPES: [[&str; 2]; 6] = [
    ["F32_BLOB", "FLOAT32"],
    ["F64_BLOB", "FLOAT64"],
    ["F1BIT_BLOB", "FLOAT1BIT"],
    ["F8_BLOB", "FLOAT8"],
    ["F16_BLOB", "FLOAT16"],
    ["FB16_BLOB", "FLOATB16"],
];

/// An argument as a BLOB. A text becomes a vector of `text_type`.
fn blob(value: ValueRef<'_>, text_type: ElementType) -> Result<Cow<'_, [u8]>> {
    let found = match value {
        ValueRef::Text(text) => return Ok(encode(&parse(text)?, text_type).into()),
        ValueRef::Blob(blob) => return Ok(blob.into()),
        ValueRef::Null => "NULL",
        ValueRef::Integer(_) => "INTEGER",
        ValueRef::Real(_) => "FLOAT",
    };
    Err(error(&format!("unexpected value type: got {found}, expected TEXT or BLOB")))
}

fn parse(text: &[u8]) -> Result<Vec<f64>> {
    let mut bytes = text.iter().copied().filter(|byte| !byte.is_ascii_whitespace());
    if bytes.next() != Some(b'[') {
        return Err(error("must start with '['"));
    }
    let (mut elements, mut number) = (Vec::new(), Vec::new());
    loop {
        match bytes.next() {
            None => return Err(error("must end with ']'")),
            Some(b']') if elements.is_empty() && number.is_empty() => break,
            Some(end @ (b',' | b']')) => {
                elements.push(parse_element(&number, elements.len())?);
                number.clear();
                if end == b']' {
                    break;
                }
            }
            Some(_) if number.len() == NUMBER_BYTES_MAX => {
                let limit = NUMBER_BYTES_MAX;
                return Err(error(&format!("float string length exceeded {limit} characters")));
            }
            Some(byte) => number.push(byte),
        }
    }
    match bytes.next() {
        Some(_) => Err(error("non-space symbols after closing ']' are forbidden")),
        None => Ok(elements),
    }
}

/// The type and the length of a vector, or of those that a column is declared to hold.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    type_byte: u8,
    pub(super) dimensions: u32,
}

impl Shape {
    /// Fails if `value` is not a vector.
    pub(super) fn of(value: ValueRef<'_>) -> Result<Self> {
        let Vector { element_type, dimensions, .. } = Vector::new(&blob(value, ElementType::F32)?)?;
        let dimensions = u32::try_from(dimensions).unwrap_or(u32::MAX);
        Ok(Self { type_byte: element_type as u8, dimensions })
    }

    /// Parses a column's type, such as `F32_BLOB(3)`. The error is a message for the user.
    pub(super) fn declared(decltype: &str) -> Result<Self, String> {
        let parse = || {
            let (name, rest) = decltype.split_once('(')?;
            let is_name = |known: &&str| known.eq_ignore_ascii_case(name.trim());
            let (_, type_byte) =
                COLUMN_TYPES.iter().zip(1..).find(|(names, _)| names.iter().any(is_name))?;
            let dimensions: u32 = rest.strip_suffix(')')?.trim().parse().ok()?;
            let is_valid = (1..=DIMENSIONS_MAX).contains(&(dimensions as usize));
            is_valid.then_some(Self { type_byte, dimensions })
        };
        parse().ok_or_else(|| {
            format!(
                "vector index: unexpected vector column type: '{decltype}'; declare the column as \
                 F32_BLOB(n) or F64_BLOB(n), with 1 to {DIMENSIONS_MAX} dimensions"
            )
        })
    }

    /// Fails unless the vector fits a column with the declared type. `action` names the operation.
    pub(super) fn check(self, decltype: &str, action: &str) -> Result<()> {
        let column = Self::declared(decltype).map_err(function_error)?;
        for (problem, found, expected) in [
            ("dimensions are different", self.dimensions, column.dimensions),
            (
                "vector type differs from column type",
                self.type_byte.into(),
                column.type_byte.into(),
            ),
        ] {
            if found != expected {
                let message = format!("vector index({action}): {problem}: {found} != {expected}");
                return Err(function_error(message));
            }
        }
        Ok(())
    }
}

/// `vector32(v)` and the functions of the other types.
pub(super) fn convert(context: &Context<'_>, to: ElementType) -> Result<Value> {
    let blob = blob(context.get_raw(0), to)?;
    let vector = Vector::new(&blob)?;
    // Quantizing again could change the elements.
    let is_final = to == ElementType::F8 && vector.element_type == to;
    Ok(Value::Blob(if is_final { blob.into_owned() } else { encode(&vector.doubles(), to) }))
}

/// `vector_extract(v)`: the vector as text.
pub(super) fn extract(context: &Context<'_>) -> Result<Value> {
    let elements = Vector::new(&blob(context.get_raw(0), ElementType::F32)?)?.doubles().into_iter();
    Ok(Value::Text(format!("[{}]", elements.map(format_element).collect::<Vec<_>>().join(","))))
}

/// `vector_distance_cos(a, b)` and `vector_distance_l2(a, b)`.
pub(super) fn distance(context: &Context<'_>, metric: Metric) -> Result<Value> {
    let read = |at: u8| match context.get_raw(at.into()) {
        // A search passes the same text for every row.
        text @ ValueRef::Text(_) => {
            let parse = |_: ValueRef<'_>| blob(text, ElementType::F32).map(Cow::into_owned);
            Ok(context.get_or_create_aux(at.into(), parse)?.to_vec().into())
        }
        other => blob(other, ElementType::F32),
    };
    let (a, b) = (read(0)?, read(1)?);
    let (a, b) = (Vector::new(&a)?, Vector::new(&b)?);
    for (property, a, b) in [
        ("type", a.element_type as usize, b.element_type as usize),
        ("length", a.dimensions, b.dimensions),
    ] {
        if a != b {
            return Err(function_error(format!(
                "vector_distance: vectors must have the same {property}: {a} != {b}"
            )));
        }
    }
    let unsupported = "vector_distance: l2 distance is not supported for float1bit vectors";
    let distance = metric.between(a, b).ok_or_else(|| function_error(unsupported))?;
    Ok(Value::Real(narrow(distance).into()))
}

fn parse_element(number: &[u8], position: usize) -> Result<f64> {
    if position == DIMENSIONS_MAX {
        return Err(error(&format!("max size exceeded {DIMENSIONS_MAX}")));
    }
    let text = String::from_utf8_lossy(number);
    // Rust also parses `inf` and `nan`.
    let parsed = if number.iter().any(u8::is_ascii_digit) { text.parse().ok() } else { None };
    parsed.ok_or_else(|| error(&format!("invalid float at position {position}: '{text}'")))
}

/// Formats a number like SQLite's `%g`: six significant digits, without trailing zeros.
fn format_element(number: f64) -> String {
    if number == 0.0 {
        return "0".to_owned();
    }
    let sign = if number < 0.0 { "-" } else { "" };
    // SQLite rounds ties away from zero, and Rust rounds them to even.
    let magnitude = number.abs().next_up();
    let scientific = format!("{magnitude:.5e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return if number.is_nan() { "NaN".to_owned() } else { format!("{sign}Inf") };
    };
    match exponent.parse::<i32>().unwrap_or(0) {
        -4..6 => format!("{sign}{}", scientific.parse().unwrap_or(magnitude)),
        exponent => {
            format!("{sign}{}e{exponent:+03}", digits.trim_end_matches('0').trim_end_matches('.'))
        }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "rounding is intended")]
fn narrow(number: f64) -> f32 {
    // The bits of a computed NaN depend on the processor.
    if number.is_nan() { f32::NAN } else { number as f32 }
}

fn error(message: &str) -> Error {
    function_error(format!("vector: {message}"))
}
