//! The binary encoding of everything that Quorate sends or stores, which knows none of those types.
//!
//! It is [postcard](https://postcard.jamesmunns.com/wire-format), with one addition: a struct, or a
//! variant with named fields, begins with a varint whose bit *n* says that field *n* is present. So a
//! later release can append a field, and still write the old bytes while the field has its default:
//!
//! ```
//! use quorate_codec::{decode, encode, is_default};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Old {
//!     name: String,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! struct New {
//!     name: String,
//!     #[serde(default, skip_serializing_if = "is_default")]
//!     limit: u32,
//! }
//!
//! assert_eq!(encode(&New { name: "a".into(), limit: 0 }), encode(&Old { name: "a".into() }));
//! assert!(decode::<Old>(&encode(&New { name: "a".into(), limit: 5 })).is_err());
//! ```
//!
//! An enum gains variants at its end. An unknown field or variant is an error, because a node that
//! ignored one would diverge from the others.
//!
//! A format with field names, such as MessagePack, could gain fields too. With rmp-serde 1.3.1, an
//! insert and its response take 18,400 instructions instead of 6,900, and 10,000 plain databases fill
//! 98 % of the largest configuration instead of 32 %.
#![forbid(unsafe_code)]

mod decoder;
mod encoder;
mod error;
#[cfg(feature = "schema")]
pub mod schema;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use decoder::Decoder;
use encoder::{Encoder, Sink};
pub use error::Error;

/// Encodes `value`.
///
/// # Panics
/// The type has a struct of more than 64 fields or a sequence of unknown length, or refuses the value.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    append(value, Vec::with_capacity(64))
}

/// Like [`encode`], but appends to `out`.
#[must_use]
pub fn append<T: Serialize + ?Sized>(value: &T, out: Vec<u8>) -> Vec<u8> {
    write(value, out)
}

/// The length of the result of [`encode`], in bytes.
#[must_use]
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    write(value, 0)
}

fn write<T: Serialize + ?Sized, S: Sink>(value: &T, sink: S) -> S {
    let mut encoder = Encoder(sink);
    if let Err(error) = value.serialize(&mut encoder) {
        panic!("cannot encode {}: {error}", std::any::type_name::<T>());
    }
    encoder.0
}

/// Decodes a value that occupies all of `bytes`. It never reserves more elements than `bytes` could
/// hold, so the input may be untrusted.
///
/// # Errors
/// The input is invalid, has trailing bytes, or has a field or a variant that `T` lacks.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Error> {
    let mut decoder = Decoder(bytes);
    let value = T::deserialize(&mut decoder)?;
    if decoder.0.is_empty() { Ok(value) } else { Err(Error::Invalid) }
}

/// Decodes a value from the start of `bytes`, and returns the rest too.
///
/// # Errors
/// [`Error::UnexpectedEnd`] if more bytes could complete the value; otherwise as [`decode`].
pub fn take<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), Error> {
    let mut decoder = Decoder(bytes);
    Ok((T::deserialize(&mut decoder)?, decoder.0))
}

/// Whether a field can be omitted; for `skip_serializing_if`.
#[must_use]
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The mask of a struct whose first `count` fields are present.
#[inline]
fn leading_fields(count: usize) -> u64 {
    assert!(count <= 64, "a struct has at most 64 fields");
    if count == 0 { 0 } else { u64::MAX >> (64 - count) }
}
