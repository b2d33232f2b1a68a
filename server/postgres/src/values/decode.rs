//! Turns a parameter or a field of `COPY` into the value that SQLite gets.

use quorate_sql::Value;

use super::time::Moment;
use super::{Type, numeric};
use crate::error::{Code, Error};

/// How the bytes of a value are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Input {
    pub(crate) of: Type,
    /// Whether the type comes from the statement, so that the client may have meant a plain string.
    pub(crate) is_inferred: bool,
}

pub(crate) fn text_of(bytes: &[u8]) -> Result<&str, Error> {
    let text =
        str::from_utf8(bytes).ok().filter(|text| memchr::memchr(0, text.as_bytes()).is_none());
    text.ok_or_else(|| {
        Error::new(
            Code::INVALID_ENCODING,
            "text must be UTF-8 without a NUL; send other bytes as a BLOB",
        )
    })
}

fn real(real: f64) -> Result<Value, Error> {
    match real.is_nan() {
        true => Err(Error::new(
            Code::OUT_OF_RANGE,
            "NaN is not supported, because SQLite would store it as NULL",
        )),
        false => Ok(Value::Real(real)),
    }
}

pub(super) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    hex::decode(text.replace('-', "")).ok()?.try_into().ok()
}

fn uuid(bytes: [u8; 16]) -> Value {
    let parts = [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex::encode(&bytes[part]));
    Value::Text(parts.join("-"))
}

/// Reads either text format of `bytea`.
fn parse_bytea(text: &str) -> Option<Vec<u8>> {
    if let Some(digits) = text.strip_prefix("\\x") {
        return hex::decode(digits).ok();
    }
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    loop {
        let (byte, tail) = match rest {
            [] => return Some(bytes),
            [b'\\', b'\\', tail @ ..] => (b'\\', tail),
            [b'\\', tail @ ..] => {
                (u8::from_str_radix(str::from_utf8(tail.get(..3)?).ok()?, 8).ok()?, &tail[3..])
            }
            [byte, tail @ ..] => (*byte, tail),
        };
        bytes.push(byte);
        rest = tail;
    }
}

impl Input {
    pub(crate) fn decode(self, bytes: &[u8], is_binary: bool) -> Result<Value, Error> {
        if is_binary { self.binary(bytes) } else { self.text(text_of(bytes)?) }
    }

    /// Whether [`Self::decode_for`] depends on its context.
    pub(crate) fn needs_context(self) -> bool {
        matches!(self.of, Type::Numeric | Type::Date | Type::Timestamp | Type::Timestamptz)
    }

    /// Reads a value that is stored as, or compared with, one of the type `context`.
    pub(crate) fn decode_for(
        self,
        context: Option<Type>,
        bytes: &[u8],
        is_binary: bool,
    ) -> Result<Value, Error> {
        const MIDNIGHT: &str = " 00:00:00";
        if (self.of, context) == (Type::Numeric, Some(Type::Text)) {
            // Text keeps all digits.
            let text =
                if is_binary { numeric::to_text(bytes) } else { Some(text_of(bytes)?.to_owned()) };
            return text.map_or_else(|| self.binary(bytes), |it| Ok(Value::Text(it)));
        }
        Ok(match (self.decode(bytes, is_binary)?, self.of, context) {
            (Value::Text(day), Type::Date, Some(Type::Timestamp | Type::Timestamptz)) => {
                Value::Text(day + MIDNIGHT)
            }
            (Value::Text(time), Type::Timestamp | Type::Timestamptz, Some(Type::Date)) => {
                Value::Text(time.trim_end_matches(MIDNIGHT).to_owned())
            }
            (value, ..) => value,
        })
    }

    pub(crate) fn text(self, text: &str) -> Result<Value, Error> {
        let error = |code, problem: &str| {
            let shown = &text[..text.floor_char_boundary(60)];
            Error::new(code, format!("{shown:?} {problem} {}", self.of.name()))
        };
        let invalid = || error(Code::INVALID_TEXT, "is not a value of the type");
        let trimmed = text.trim_ascii();
        match self.of {
            Type::Text | Type::Json => Ok(Value::Text(text.to_owned())),
            Type::Int8 => trimmed.parse().map(Value::Integer).map_err(|_| invalid()),
            Type::Float8 => real(trimmed.parse().map_err(|_| invalid())?),
            Type::Numeric => {
                let nearest = trimmed.parse().map_err(|_| invalid())?;
                real(nearest)?;
                let rounds = || {
                    error(
                        Code::OUT_OF_RANGE,
                        "would be rounded, because SQLite stores a double for the type",
                    )
                };
                numeric::exact(trimmed, nearest).ok_or_else(rounds)
            }
            Type::Bool => {
                let words =
                    ["f", "t", "false", "true", "0", "1", "off", "on", "no", "yes", "n", "y"];
                let found = words.iter().position(|it| it.eq_ignore_ascii_case(trimmed));
                found.map(|at| Value::Integer((at % 2 == 1).into())).ok_or_else(invalid)
            }
            Type::Bytea => parse_bytea(text).map(Value::Blob).ok_or_else(invalid),
            Type::Uuid => parse_uuid(trimmed).map(uuid).ok_or_else(invalid),
            Type::Date | Type::Time | Type::Timestamp | Type::Timestamptz => {
                match Moment::parse(trimmed, self.of) {
                    // Drivers write their own types of time with an offset. Anything else is the user's text.
                    moment if self.is_inferred && moment.is_none_or(|it| it.offset.is_none()) => {
                        Ok(Value::Text(text.to_owned()))
                    }
                    // As in PostgreSQL, the other types ignore an offset.
                    moment => moment
                        .and_then(
                            |it| if self.of == Type::Timestamptz { it.in_utc() } else { Some(it) },
                        )
                        .map(|it| Value::Text(it.text(self.of)))
                        .ok_or_else(|| {
                            error(
                                Code::INVALID_DATETIME,
                                "is not in ISO 8601, or out of range for the type",
                            )
                        }),
                }
            }
        }
    }

    fn binary(self, bytes: &[u8]) -> Result<Value, Error> {
        let invalid = || {
            Error::new(
                Code::INVALID_BINARY,
                format!("invalid binary value of the type {}", self.of.name()),
            )
        };
        let integer = || match *bytes {
            [a, b] => Ok(i16::from_be_bytes([a, b]).into()),
            [a, b, c, d] => Ok(i32::from_be_bytes([a, b, c, d]).into()),
            _ => bytes.try_into().map(i64::from_be_bytes).map_err(|_| invalid()),
        };
        match (self.of, bytes) {
            // The first byte of `jsonb` is its version, with which no JSON begins.
            (Type::Json, [1, text @ ..]) | (Type::Text | Type::Json, text) => {
                self.text(text_of(text)?)
            }
            (Type::Bytea, _) => Ok(Value::Blob(bytes.to_vec())),
            (Type::Int8, _) => integer().map(Value::Integer),
            (Type::Float8, &[a, b, c, d]) => real(f32::from_be_bytes([a, b, c, d]).into()),
            (Type::Float8, _) => real(f64::from_be_bytes(bytes.try_into().map_err(|_| invalid())?)),
            (Type::Numeric, _) => self.text(&numeric::to_text(bytes).ok_or_else(invalid)?),
            (Type::Bool, [byte]) => Ok(Value::Integer((*byte != 0).into())),
            (Type::Bool, _) => Err(invalid()),
            (Type::Uuid, _) => bytes.try_into().map(uuid).map_err(|_| invalid()),
            (Type::Date | Type::Time | Type::Timestamp | Type::Timestamptz, _) => {
                let moment = Moment::from_count(integer()?, self.of).ok_or_else(invalid)?;
                Ok(Value::Text(moment.text(self.of)))
            }
        }
    }
}
