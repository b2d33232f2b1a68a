//! libSQL's vector functions for 32-bit and 64-bit floats, with its results and error messages.
//!
//! A vector is a text such as `[1, 2.5]`, or a BLOB of little-endian floats. A BLOB of odd length
//! ends in a type byte; one of even length holds 32-bit floats.

use rusqlite::functions::Context;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Error, Result};

use super::function_error;

const DIMENSIONS_MAX: usize = 65_536;
const NUMBER_BYTES_MAX: usize = 1024;
/// The names of libSQL's column types, in the order of their type bytes. Only the first two have
/// vectors here, so an indexed column of another type can hold only NULL.
const COLUMN_TYPES: [[&str; 2]; 6] = [
    ["F32_BLOB", "FLOAT32"],
    ["F64_BLOB", "FLOAT64"],
    ["F1BIT_BLOB", "FLOAT1BIT"],
    ["F8_BLOB", "FLOAT8"],
    ["F16_BLOB", "FLOAT16"],
    ["FB16_BLOB", "FLOATB16"],
];

/// The type of a vector's elements. The discriminant is the type byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ElementType {
    F32 = 1,
    F64 = 2,
}

impl ElementType {
    /// Rounds to this type's precision. A sum or product of two `f32` that is computed as `f64`
    /// and then rounded equals the one computed as `f32`.
    fn round(self, number: f64) -> f64 {
        match self {
            Self::F32 => narrow(number).into(),
            Self::F64 => number,
        }
    }

    fn sum(self, terms: impl Iterator<Item = f64>) -> f64 {
        terms.fold(0.0, |sum, term| self.round(sum + self.round(term)))
    }
}

struct Vector {
    element_type: ElementType,
    elements: Vec<f64>,
}

impl Vector {
    /// Reads an argument. A text is read as a vector of `text_type`.
    fn read(value: ValueRef<'_>, text_type: ElementType) -> Result<Self> {
        let found = match value {
            ValueRef::Text(text) => return Self::parse(text, text_type),
            ValueRef::Blob(blob) => return Self::decode(blob),
            ValueRef::Null => "NULL",
            ValueRef::Integer(_) => "INTEGER",
            ValueRef::Real(_) => "FLOAT",
        };
        Err(error(&format!("unexpected value type: got {found}, expected TEXT or BLOB")))
    }

    fn parse(text: &[u8], element_type: ElementType) -> Result<Self> {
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
                    elements.push(element_type.round(parse_element(&number, elements.len())?));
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
            None => Ok(Self { element_type, elements }),
        }
    }

    fn decode(blob: &[u8]) -> Result<Self> {
        let (element_type, width, data) = match blob.split_last() {
            Some((1, data)) if data.len() % 2 == 0 => (ElementType::F32, 4, data),
            Some((2, data)) if data.len() % 2 == 0 => (ElementType::F64, 8, data),
            Some((other, data)) if data.len() % 2 == 0 => {
                return Err(error(&format!("unexpected binary type: {other}")));
            }
            _ => (ElementType::F32, 4, blob),
        };
        let (bits, length, dimensions) = (width * 8, data.len(), data.len() / width);
        if length % width != 0 {
            return Err(error(&format!(
                "float{bits} vector blob length must be divisible by {width} (excluding \
                 'type'-byte): length={length}"
            )));
        }
        if dimensions > DIMENSIONS_MAX {
            return Err(error(&format!("max size exceeded: {dimensions} > {DIMENSIONS_MAX}")));
        }
        let elements = match element_type {
            ElementType::F32 => {
                data.as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes).into()).collect()
            }
            ElementType::F64 => {
                data.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect()
            }
        };
        Ok(Self { element_type, elements })
    }

    fn dot_product(&self, other: &Self) -> f64 {
        self.element_type.sum(self.elements.iter().zip(&other.elements).map(|(a, b)| a * b))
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
        let Vector { element_type, elements } = Vector::read(value, ElementType::F32)?;
        let dimensions = u32::try_from(elements.len()).unwrap_or(u32::MAX);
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

/// `vector32(v)` and its alias `vector(v)`.
pub(super) fn vector32(context: &Context<'_>) -> Result<Value> {
    let elements = Vector::read(context.get_raw(0), ElementType::F32)?.elements.into_iter();
    Ok(Value::Blob(elements.flat_map(|element| narrow(element).to_le_bytes()).collect()))
}

/// `vector64(v)`.
pub(super) fn vector64(context: &Context<'_>) -> Result<Value> {
    let elements = Vector::read(context.get_raw(0), ElementType::F64)?.elements.into_iter();
    Ok(Value::Blob(elements.flat_map(f64::to_le_bytes).chain([ElementType::F64 as u8]).collect()))
}

/// `vector_extract(v)`: the vector as text.
pub(super) fn extract(context: &Context<'_>) -> Result<Value> {
    let elements = Vector::read(context.get_raw(0), ElementType::F32)?.elements.into_iter();
    Ok(Value::Text(format!("[{}]", elements.map(format_element).collect::<Vec<_>>().join(","))))
}

/// `vector_distance_cos(a, b)`. For a zero vector the result is NaN, which SQLite turns into NULL.
pub(super) fn distance_cos(context: &Context<'_>) -> Result<Value> {
    let (a, b) = operands(context)?;
    let norms = a.element_type.round(a.dot_product(&a) * b.dot_product(&b)).sqrt();
    Ok(Value::Real(narrow(1.0 - a.dot_product(&b) / norms).into()))
}

/// `vector_distance_l2(a, b)`.
pub(super) fn distance_l2(context: &Context<'_>) -> Result<Value> {
    let (mut difference, b) = operands(context)?;
    for (element, other) in difference.elements.iter_mut().zip(&b.elements) {
        *element = b.element_type.round(*element - other);
    }
    Ok(Value::Real(narrow(difference.dot_product(&difference).sqrt()).into()))
}

/// The two arguments of a distance function, which have the same type and length.
fn operands(context: &Context<'_>) -> Result<(Vector, Vector)> {
    let read = |at| Vector::read(context.get_raw(at), ElementType::F32);
    let (a, b) = (read(0)?, read(1)?);
    for (property, a, b) in [
        ("type", a.element_type as usize, b.element_type as usize),
        ("length", a.elements.len(), b.elements.len()),
    ] {
        if a != b {
            return Err(function_error(format!(
                "vector_distance: vectors must have the same {property}: {a} != {b}"
            )));
        }
    }
    Ok((a, b))
}

fn parse_element(number: &[u8], position: usize) -> Result<f64> {
    if position == DIMENSIONS_MAX {
        return Err(error(&format!("max size exceeded {DIMENSIONS_MAX}")));
    }
    let text = String::from_utf8_lossy(number);
    // Rust also parses `inf` and `nan`.
    let parsed = text.parse().ok().filter(|_| number.iter().any(u8::is_ascii_digit));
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
    number as f32
}

fn error(message: &str) -> Error {
    function_error(format!("vector: {message}"))
}
