//! The shapes of the encoded types, as recorded for each cluster version under `schemas/`.
//!
//! Each crate lists its [`Roots`] in a test, which fails if they differ from the newest record or do
//! more than extend an earlier one. The simulator checks the bytes that nodes produce with
//! [`Schema::check`].

mod roots;
#[cfg(test)]
mod tests;
mod tracer;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::decoder::Decoder;
use crate::{Error, encode, leading_fields};

pub use roots::Roots;

/// Fields or variants, in order.
type Members = Vec<(String, Shape)>;

/// How one type is encoded.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Shape {
    /// A placeholder for a type that has not been traced yet.
    #[default]
    Unknown,
    Unit,
    Bool,
    U8,
    U16,
    U32,
    U64,
    U128,
    I32,
    I64,
    F32,
    F64,
    Text,
    Bytes,
    Option(Box<Shape>),
    /// A map is a list of pairs.
    List(Box<Shape>),
    Tuple(Vec<Shape>),
    Struct(Members),
    Enum(Members),
    /// Refers to an entry of the schema.
    Type(String),
}

/// The shapes of some root types, and of every struct and enum in them. The names of the latter are
/// only labels: renaming or moving a type changes nothing.
#[derive(Debug, Default, Deserialize)]
pub struct Schema(BTreeMap<String, Shape>);

impl Schema {
    /// Parses a record.
    ///
    /// # Panics
    /// `json` is not one.
    #[must_use]
    pub fn parse(json: &str) -> Self {
        serde_json::from_str(json).expect("a recorded schema")
    }

    /// The record, with one type per line.
    fn to_json(&self) -> String {
        let line = |(name, shape)| format!("{name:?}: {}", serde_json::json!(shape));
        format!("{{\n{}\n}}\n", Vec::from_iter(self.0.iter().map(line)).join(",\n"))
    }

    fn resolve<'a>(&'a self, shape: &'a Shape) -> &'a Shape {
        if let Shape::Type(name) = shape { &self.0[name] } else { shape }
    }

    /// Checks that a release with this schema can decode a `root` from the start of `bytes`.
    ///
    /// A field of bytes may hold another encoded value. That is checked too if the schema has a
    /// root whose name is a dot followed by the name of the field.
    ///
    /// # Errors
    /// The path to the part that it cannot decode, such as `packet.Cluster.Hello`.
    pub fn check(&self, root: &str, bytes: &[u8]) -> Result<(), String> {
        let mut path = vec![root];
        self.skip(&self.0[root], &mut Decoder(bytes), &mut path).map_err(|_| path.join("."))
    }

    fn skip<'a>(
        &'a self,
        shape: &'a Shape,
        input: &mut Decoder,
        path: &mut Vec<&'a str>,
    ) -> Result<(), Error> {
        let mut member = |(name, shape): &'a (String, Shape), input: &mut Decoder| {
            path.push(name);
            self.skip(shape, input, path).map(|()| _ = path.pop())
        };
        match shape {
            Shape::Unknown | Shape::Unit => Ok(()),
            Shape::Bool | Shape::U8 => input.leaf::<u8>().map(drop),
            Shape::U16 | Shape::U32 | Shape::U64 | Shape::U128 | Shape::I32 | Shape::I64 => {
                input.leaf::<u128>().map(drop)
            }
            Shape::F32 => input.leaf::<f32>().map(drop),
            Shape::F64 => input.leaf::<f64>().map(drop),
            Shape::Text => input.leaf::<&[u8]>().map(drop),
            Shape::Bytes => {
                let bytes = input.leaf::<&[u8]>()?;
                let embedded = path.last().and_then(|field| self.0.get(&format!(".{field}")));
                embedded.map_or(Ok(()), |root| self.skip(root, &mut Decoder(bytes), path))
            }
            Shape::Option(item) | Shape::List(item) => {
                (0..input.leaf::<u64>()?).try_for_each(|_| self.skip(item, input, path))
            }
            Shape::Tuple(items) => items.iter().try_for_each(|item| self.skip(item, input, path)),
            Shape::Struct(fields) => {
                let mask = input.mask(fields.len())?;
                let mut present = fields.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
                present.try_for_each(|(_, field)| member(field, input))
            }
            Shape::Enum(variants) => {
                member(variants.get(input.leaf::<usize>()?).ok_or(Error::Invalid)?, input)
            }
            Shape::Type(name) => self.skip(&self.0[name], input, path),
        }
    }

    /// Encoded values that together have every field and variant in `shape`.
    fn samples(&self, shape: &Shape) -> Vec<Vec<u8>> {
        match shape {
            Shape::Unknown | Shape::Unit => vec![Vec::new()],
            Shape::F32 => vec![encode(&1_f32)],
            Shape::F64 => vec![encode(&1_f64)],
            Shape::Text | Shape::Bytes => vec![encode("a")],
            Shape::Option(item) | Shape::List(item) => self.joined(&[1], [&**item]),
            Shape::Tuple(items) => self.joined(&[], items),
            Shape::Struct(fields) => {
                self.joined(&encode(&leading_fields(fields.len())), fields.iter().map(|it| &it.1))
            }
            Shape::Enum(variants) => {
                let variants = variants.iter().enumerate();
                variants.flat_map(|(index, (_, it))| self.joined(&encode(&index), [it])).collect()
            }
            Shape::Type(name) => self.samples(&self.0[name]),
            _ => vec![vec![1]],
        }
    }

    fn joined<'a>(
        &self,
        prefix: &[u8],
        items: impl IntoIterator<Item = &'a Shape>,
    ) -> Vec<Vec<u8>> {
        let parts = Vec::from_iter(items.into_iter().map(|item| self.samples(item)));
        let sample = |number: usize| {
            let rest = parts.iter().flat_map(|samples| &samples[number % samples.len()]);
            prefix.iter().chain(rest).copied().collect()
        };
        (0..parts.iter().map(Vec::len).max().unwrap_or(1)).map(sample).collect()
    }
}
