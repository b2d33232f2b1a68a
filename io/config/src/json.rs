//! Parses JSON into a tree of values with line numbers.
//!
//! `serde_json` first validates the whole text, which gives syntax errors a line and column. The
//! tree is then built from raw values, which are slices of the text and so have a known offset.

use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Number;
use serde_json::value::RawValue;

use super::error::{ConfigError, ConfigLimits, Location};
use super::file::LineIndex;

/// A JSON value and the line on which it starts.
#[derive(Debug)]
pub(crate) struct Json {
    pub(crate) line: u32,
    pub(crate) kind: Kind,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Null,
    Bool(bool),
    Number(Number),
    Text(String),
    List(Vec<Json>),
    /// The fields in file order. Names are unique.
    Object(Vec<(String, Json)>),
}

/// Parses a complete JSON document.
pub(crate) fn read(file: &str, text: &str) -> Result<Json, ConfigError> {
    let reader = Reader { file, text, lines: LineIndex::new(text.as_bytes()) };
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| reader.syntax(0, &error))?;
    let root: &RawValue = serde_json::from_str(text).map_err(|error| reader.syntax(0, &error))?;
    reader.value(root.get(), "", 0)
}

struct Reader<'a> {
    file: &'a str,
    text: &'a str,
    lines: LineIndex,
}

impl Reader<'_> {
    /// Returns the offset of `piece`, which must be a slice of the text.
    fn offset(&self, piece: &str) -> usize {
        (piece.as_ptr() as usize).saturating_sub(self.text.as_ptr() as usize)
    }

    fn location(&self, piece: &str, path: &str) -> Location {
        let line = self.lines.line_of(self.offset(piece));
        Location { file: self.file.to_owned(), line, path: path.to_owned() }
    }

    fn syntax(&self, offset: usize, error: &serde_json::Error) -> ConfigError {
        let inner = u32::try_from(error.line().saturating_sub(1)).unwrap_or(u32::MAX);
        let message = error.to_string();
        // Strip serde's position, which is relative to the piece. The error gives the line in the
        // file.
        let reason = message.split(" at line ").next().unwrap_or(&message);
        ConfigError::Syntax {
            file: self.file.to_owned(),
            line: self.lines.line_of(offset).saturating_add(inner),
            format: "JSON",
            reason: format!("{reason} (column {})", error.column()),
        }
    }

    fn value(&self, piece: &str, path: &str, depth: usize) -> Result<Json, ConfigError> {
        if depth > ConfigLimits::DEPTH {
            let (location, max) = (self.location(piece, path), ConfigLimits::DEPTH);
            let what = "levels of objects and lists";
            return Err(ConfigError::LimitExceeded { location, max, what });
        }
        let kind = match piece.as_bytes().first() {
            Some(b'{') => self.object(piece, path, depth)?,
            Some(b'[') => self.list(piece, path, depth)?,
            Some(b'"') => Kind::Text(self.parse(piece)?),
            Some(b't' | b'f') => Kind::Bool(self.parse(piece)?),
            Some(b'n') => Kind::Null,
            _ => Kind::Number(self.parse(piece)?),
        };
        Ok(Json { line: self.lines.line_of(self.offset(piece)), kind })
    }

    fn parse<'t, T: Deserialize<'t>>(&self, piece: &'t str) -> Result<T, ConfigError> {
        serde_json::from_str(piece).map_err(|error| self.syntax(self.offset(piece), &error))
    }

    fn list(&self, piece: &str, path: &str, depth: usize) -> Result<Kind, ConfigError> {
        let pieces: Vec<&RawValue> = self.parse(piece)?;
        let item =
            |(at, raw): (_, &RawValue)| self.value(raw.get(), &format!("{path}[{at}]"), depth + 1);
        pieces.into_iter().enumerate().map(item).collect::<Result<_, _>>().map(Kind::List)
    }

    fn object(&self, piece: &str, path: &str, depth: usize) -> Result<Kind, ConfigError> {
        let Pairs(pairs) = self.parse(piece)?;
        let mut fields: Vec<(String, Json)> = Vec::with_capacity(pairs.len());
        let mut lines = std::collections::BTreeMap::new();
        for (name, raw) in pairs {
            if name.len() > ConfigLimits::NAME_BYTES {
                let (location, max) = (self.location(raw.get(), path), ConfigLimits::NAME_BYTES);
                return Err(ConfigError::LimitExceeded { location, max, what: "bytes in a name" });
            }
            let path = join(path, &name);
            let value = self.value(raw.get(), &path, depth + 1)?;
            if let Some(first) = lines.insert(name.clone(), value.line) {
                let location = self.location(raw.get(), &path);
                return Err(ConfigError::Duplicate { location, first });
            }
            fields.push((name, value));
        }
        Ok(Kind::Object(fields))
    }
}

/// Appends `name` to a dotted path.
pub(crate) fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// The fields of an object in file order, including duplicates.
struct Pairs<'a>(Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for Pairs<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct PairsVisitor;
        impl<'de> Visitor<'de> for PairsVisitor {
            type Value = Pairs<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry::<String, &'de RawValue>()? {
                    pairs.push(pair);
                }
                Ok(Pairs(pairs))
            }
        }
        deserializer.deserialize_map(PairsVisitor)
    }
}
