//! The error of encoding and decoding.

use std::fmt::Display;

/// Why bytes could not be decoded, or a value could not be encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// More bytes could complete the value.
    #[error("the data ends inside a value")]
    UnexpectedEnd,
    /// The bytes are no encoding of the type, or the type has no encoding.
    #[error("the data is not a valid value of its type")]
    Invalid,
}

impl serde::de::Error for Error {
    fn custom<T: Display>(_: T) -> Self {
        Self::Invalid
    }
}

impl serde::ser::Error for Error {
    fn custom<T: Display>(_: T) -> Self {
        Self::Invalid
    }
}

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;
