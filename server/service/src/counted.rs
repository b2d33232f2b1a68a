//! Limits the memory that parsing a request takes, whatever its format and its type.
//!
//! A value of one or two bytes on the wire takes 32 in a list, so the length of a request does not
//! bound its memory. [`Counted`] wraps a deserializer, and counts each element of a list or a map as
//! it is stored. Texts need no count, because they are no longer than in the request.

use std::cell::Cell;
use std::fmt;

use serde::de::{self, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// The elements for which a `Vec` and a `BTreeMap` allocate room with their first one.
const LIST_CAPACITY_MIN: usize = 4;
const MAP_CAPACITY_MIN: usize = 11;

/// The memory limit for the lists and maps of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    /// The memory of all their elements.
    pub(crate) bytes: usize,
    /// The number of elements in each.
    pub(crate) elements: usize,
}

/// A request has exceeded its [`Allowance`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Exceeded;

thread_local! {
    /// The remaining budget of the request that this thread is parsing. `None` once it is exceeded.
    static LEFT: Cell<Option<Allowance>> = const { Cell::new(None) };
}

impl Allowance {
    /// Calls `parse`, which deserializes a [`Counted`] value. Also returns the bytes that were counted.
    pub(crate) fn spend<R>(self, parse: impl FnOnce() -> R) -> Result<(R, usize), Exceeded> {
        LEFT.set(Some(self));
        let parsed = parse();
        LEFT.take().map(|left| (parsed, self.bytes - left.bytes)).ok_or(Exceeded)
    }
}

/// A value that is deserialized within [`Allowance::spend`].
#[derive(Debug)]
pub(crate) struct Counted<T>(pub(crate) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Counted<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(Counting(deserializer)).map(Self)
    }
}

/// A deserializer, or one of its parts, that passes the counting on to whatever it contains.
struct Counting<T>(T);

/// A visitor. The fields of a struct or a tuple are part of their owner, and are not counted.
struct CountingVisitor<V> {
    inner: V,
    is_collection: bool,
}

fn collection<V>(inner: V) -> CountingVisitor<V> {
    CountingVisitor { inner, is_collection: true }
}

fn fields<V>(inner: V) -> CountingVisitor<V> {
    CountingVisitor { inner, is_collection: false }
}

/// The elements of a list, the entries of a map or the fields of a struct.
struct Elements<A> {
    inner: A,
    is_collection: bool,
    count: usize,
}

impl<A> Elements<A> {
    /// Counts a `T` in the latest element.
    fn charge<T, E: de::Error>(&self, capacity_min: usize) -> Result<(), E> {
        if !self.is_collection {
            return Ok(());
        }
        let slots = match self.count {
            1 => capacity_min,
            count => usize::from(count > capacity_min),
        };
        let left = LEFT.get().filter(|left| self.count <= left.elements).and_then(|left| {
            Some(Allowance { bytes: left.bytes.checked_sub(slots * size_of::<T>())?, ..left })
        });
        LEFT.set(left);
        left.map(drop).ok_or_else(|| E::custom("too many values"))
    }
}

macro_rules! forward_deserialize {
    ($wrap:expr => $($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0.$method($($argument,)* $wrap(visitor))
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Counting<D> {
    type Error = D::Error;

    forward_deserialize! { std::convert::identity =>
        deserialize_bool() deserialize_char() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_unit() deserialize_unit_struct(name: &'static str)
        deserialize_identifier() deserialize_ignored_any()
    }
    forward_deserialize! { collection => deserialize_any() deserialize_seq() deserialize_map() }
    forward_deserialize! { fields =>
        deserialize_option()
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(length: usize)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_struct(name: &'static str, names: Names)
        deserialize_enum(name: &'static str, names: Names)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }
}

macro_rules! forward_visit {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: de::Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for CountingVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    // The methods for narrower numbers and for owned texts default to these.
    forward_visit! {
        visit_none() visit_unit() visit_bool(value: bool)
        visit_i64(value: i64) visit_u64(value: u64) visit_f64(value: f64)
        visit_str(value: &str) visit_borrowed_str(value: &'de str) visit_bytes(value: &[u8])
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Counting(value))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, value: D) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Counting(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(Elements { inner, is_collection: self.is_collection, count: 0 })
    }

    fn visit_map<A: MapAccess<'de>>(self, inner: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(Elements { inner, is_collection: self.is_collection, count: 0 })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(Counting(variant))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Counting<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Counting(deserializer))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Elements<A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let Some(element) = self.inner.next_element_seed(Counting(seed))? else { return Ok(None) };
        self.count += 1;
        self.charge::<S::Value, _>(LIST_CAPACITY_MIN).map(|()| Some(element))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Elements<A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let Some(key) = self.inner.next_key_seed(Counting(seed))? else { return Ok(None) };
        self.count += 1;
        self.charge::<S::Value, _>(MAP_CAPACITY_MIN).map(|()| Some(key))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.charge::<S::Value, A::Error>(MAP_CAPACITY_MIN)?;
        self.inner.next_value_seed(Counting(seed))
    }
}

impl<'de, A: EnumAccess<'de>> EnumAccess<'de> for Counting<A> {
    type Error = A::Error;
    type Variant = Counting<A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        self.0.variant_seed(seed).map(|(tag, content)| (tag, Counting(content)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Counting<A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Counting(seed))
    }

    forward_deserialize! { fields => tuple_variant(length: usize) struct_variant(names: Names) }
}

#[cfg(test)]
mod tests {
    use quorate_node::sql::{Statement, Value};

    use super::*;

    const ALLOWANCE: Allowance = Allowance { bytes: 100_000, elements: 2_000 };

    #[test]
    fn lists_are_counted_at_any_depth_of_the_binary_encoding() {
        let parse = |statements: usize, values: usize| {
            let sent = vec![Statement::with("?", vec![Value::Null; values]); statements];
            let bytes = quorate_codec::encode(&sent);
            let decode = || quorate_codec::decode::<Counted<Vec<Statement>>>(&bytes);
            let (parsed, counted) = ALLOWANCE.spend(decode)?;
            assert_eq!(parsed.unwrap().0, sent);
            Ok(counted)
        };
        assert_eq!(parse(10, 100), Ok(10 * size_of::<Statement>() + 1_000 * size_of::<Value>()));
        assert_eq!(parse(10, 1_000), Err(Exceeded));
        assert_eq!(parse(1, 2_001), Err(Exceeded));
    }

    #[test]
    fn small_json_containers_count_with_their_capacity() {
        for (element, fitting, excessive) in [("[1]", 500, 1_000), (r#"{"a":1}"#, 100, 200)] {
            let fits = |count: usize| {
                let text = format!("[{}]", vec![element; count].join(","));
                let parse = || serde_json::from_str::<Counted<serde_json::Value>>(&text).is_ok();
                ALLOWANCE.spend(parse).is_ok_and(|(is_valid, _)| is_valid)
            };
            assert!(fits(fitting) && !fits(excessive), "{element}");
        }
    }
}
