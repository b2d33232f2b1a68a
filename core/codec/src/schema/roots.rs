//! Compares the types of this build with the recorded schemas.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::{env, fs};

use serde::{Deserialize, Serialize};

use super::{Schema, Shape, tracer};
use crate::{Error, decode, encode};

/// Decodes a value and encodes it again.
type RoundTrip = fn(&'static [u8]) -> Result<Vec<u8>, Error>;

/// The types that one crate encodes as a whole.
#[derive(Default)]
pub struct Roots {
    pub(super) schema: Schema,
    round_trips: BTreeMap<&'static str, RoundTrip>,
}

impl Roots {
    /// Adds `T` under a name that never changes.
    #[must_use]
    pub fn with<T: Serialize + Deserialize<'static>>(mut self, name: &'static str) -> Self {
        let shape = tracer::trace::<T>(&mut self.schema);
        self.schema.0.insert(name.to_owned(), shape);
        self.round_trips.insert(name, |bytes| Ok(encode(&decode::<T>(bytes)?)));
        self
    }

    /// Compares the types with `schemas/VERSION/PART.json` of each of the cluster `versions`. With
    /// `QUORATE_RECORD` in the environment, a missing record of the newest one is written instead.
    ///
    /// # Panics
    /// The types are incompatible with a record.
    pub fn assert_recorded(&self, part: &str, versions: RangeInclusive<u8>) {
        let newest = *versions.end();
        let directory =
            |version| Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("schemas/{version}"));
        let path = |version| directory(version).join(format!("{part}.json"));
        if !path(newest).exists() && env::var_os("QUORATE_RECORD").is_some() {
            return fs::create_dir_all(directory(newest))
                .and_then(|()| fs::write(path(newest), self.schema.to_json()))
                .expect("the schema can be recorded");
        }
        for version in versions {
            let path = path(version);
            let recorded = fs::read_to_string(&path).map_err(|error| error.to_string());
            if let Err(problem) =
                recorded.and_then(|it| self.compare(&Schema::parse(&it), version < newest))
            {
                panic!("{}: {problem}; see Compatibility in CONTRIBUTING.md", path.display());
            }
        }
    }

    pub(super) fn compare(&self, old: &Schema, may_extend: bool) -> Result<(), String> {
        let comparison = Comparison { old, new: &self.schema, may_extend };
        for (name, round_trip) in &self.round_trips {
            let Some(shape) = old.0.get(*name) else {
                comparison.addition(name)?;
                continue;
            };
            comparison.shapes(name, shape, &self.schema.0[*name])?;
            if !may_extend {
                continue;
            }
            for sample in old.samples(shape) {
                if round_trip(sample.clone().leak()) != Ok(sample) {
                    return Err(format!("a new field in {name} is not omitted by default"));
                }
            }
        }
        Ok(())
    }
}

struct Comparison<'a> {
    old: &'a Schema,
    new: &'a Schema,
    may_extend: bool,
}

impl Comparison<'_> {
    fn addition(&self, path: &str) -> Result<(), String> {
        if self.may_extend { Ok(()) } else { Err(format!("{path} needs a new cluster version")) }
    }

    fn shapes(&self, path: &str, old: &Shape, new: &Shape) -> Result<(), String> {
        match (self.old.resolve(old), self.new.resolve(new)) {
            (Shape::Option(old), Shape::Option(new)) | (Shape::List(old), Shape::List(new)) => {
                self.shapes(path, old, new)
            }
            (Shape::Tuple(old), Shape::Tuple(new)) if old.len() == new.len() => {
                old.iter().zip(new).try_for_each(|(old, new)| self.shapes(path, old, new))
            }
            (Shape::Struct(old), Shape::Struct(new)) | (Shape::Enum(old), Shape::Enum(new)) => {
                // Only its name tells a member from a neighbor of the same type. JSON stores it too.
                for (index, (name, old)) in old.iter().enumerate() {
                    let path = format!("{path}.{name}");
                    match new.get(index).filter(|new| new.0 == *name) {
                        Some((_, new)) => self.shapes(&path, old, new)?,
                        None => return Err(format!("{path} was renamed, moved or removed")),
                    }
                }
                new.get(old.len())
                    .map_or(Ok(()), |(name, _)| self.addition(&format!("{path}.{name}")))
            }
            (old, new) if old == new => Ok(()),
            _ => Err(format!("{path} has changed its type")),
        }
    }
}
