//! Finds the shape of a type by deserializing made-up values until every variant has been seen.
//!
//! `serde-reflection` works in the same way, but must be given every nested enum, including private
//! ones, and cannot tell two instances of a generic type apart.

use std::any::type_name;

use serde::de::value::{Error, U64Deserializer};
use serde::de::{
    DeserializeSeed, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer};

use super::{Members, Schema, Shape};
use crate::decoder::Names;

type Result<T> = std::result::Result<T, Error>;

/// Returns the shape of `T`, which must not be recursive, and adds the types in it to `schema`.
pub(super) fn trace<T: Deserialize<'static>>(schema: &mut Schema) -> Shape {
    let mut shape = Shape::Unknown;
    while !is_complete(schema, &shape) {
        if let Err(error) = T::deserialize(Tracer { schema, shape: &mut shape }) {
            panic!("cannot trace {}: {error}", type_name::<T>());
        }
    }
    shape
}

fn is_complete(schema: &Schema, shape: &Shape) -> bool {
    match schema.resolve(shape) {
        Shape::Unknown => false,
        Shape::Option(item) | Shape::List(item) => is_complete(schema, item),
        Shape::Tuple(items) => items.iter().all(|item| is_complete(schema, item)),
        Shape::Struct(members) | Shape::Enum(members) => {
            members.iter().all(|(_, member)| is_complete(schema, member))
        }
        _ => true,
    }
}

fn members(names: Names, shapes: impl IntoIterator<Item = Shape>) -> Members {
    names.iter().map(|name| (*name).to_owned()).zip(shapes).collect()
}

/// Deserializes one value and stores its shape.
struct Tracer<'a> {
    schema: &'a mut Schema,
    shape: &'a mut Shape,
}

impl Tracer<'_> {
    /// Traces a value with `count` parts, whose shapes `assemble` combines.
    fn compound<T>(
        self,
        count: usize,
        visit: impl FnOnce(&mut Parts) -> Result<T>,
        assemble: impl FnOnce(Vec<Shape>) -> Shape,
    ) -> Result<T> {
        let mut parts = Parts { schema: self.schema, count, shapes: Vec::new() };
        let value = visit(&mut parts)?;
        *self.shape = assemble(parts.shapes);
        Ok(value)
    }

    fn define(self, name: &str, shape: Shape) {
        self.schema.0.insert(name.to_owned(), shape);
        *self.shape = Shape::Type(name.to_owned());
    }
}

macro_rules! leaves {
    ($($method:ident: $shape:ident, $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            *self.shape = Shape::$shape;
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    leaves! {
        deserialize_unit: Unit, visit_unit();
        deserialize_bool: Bool, visit_bool(true);
        deserialize_u8: U8, visit_u8(1);
        deserialize_u16: U16, visit_u16(1);
        deserialize_u32: U32, visit_u32(1);
        deserialize_u64: U64, visit_u64(1);
        deserialize_u128: U128, visit_u128(1);
        deserialize_i32: I32, visit_i32(1);
        deserialize_i64: I64, visit_i64(1);
        deserialize_f32: F32, visit_f32(1.0);
        deserialize_f64: F64, visit_f64(1.0);
        deserialize_str: Text, visit_borrowed_str("a");
        deserialize_string: Text, visit_borrowed_str("a");
        deserialize_bytes: Bytes, visit_borrowed_bytes(b"a");
        deserialize_byte_buf: Bytes, visit_borrowed_bytes(b"a");
    }

    serde::forward_to_deserialize_any!(i8 i16 char unit_struct identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Error::custom(format!("{} has no shape", type_name::<V::Value>())))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let assemble = |mut shapes: Vec<Shape>| Shape::Option(shapes.remove(0).into());
        self.compound(1, |parts| visitor.visit_some(parts.tracer()), assemble)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.compound(
            1,
            |parts| visitor.visit_seq(parts),
            |mut it| Shape::List(it.remove(0).into()),
        )
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.compound(
            2,
            |parts| visitor.visit_map(parts),
            |it| Shape::List(Shape::Tuple(it).into()),
        )
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.compound(len, |parts| visitor.visit_seq(parts), Shape::Tuple)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value> {
        let mut shape = Shape::Unknown;
        let value =
            Tracer { schema: self.schema, shape: &mut shape }.struct_variant(names, visitor)?;
        self.define(type_name::<V::Value>(), shape);
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        names: Names,
        visitor: V,
    ) -> Result<V::Value> {
        let (index, mut variants) = next_variant(self.schema, type_name::<V::Value>(), names);
        let tracer = Tracer { schema: self.schema, shape: &mut variants[index].1 };
        let value = visitor.visit_enum(Variant { index: index as u64, tracer })?;
        self.define(type_name::<V::Value>(), Shape::Enum(variants));
        Ok(value)
    }
}

/// The variant of an enum to visit next, and what is known about all of them.
fn next_variant(schema: &Schema, name: &str, names: Names) -> (usize, Members) {
    let variants = match schema.0.get(name) {
        Some(Shape::Enum(variants)) => variants.clone(),
        _ => members(names, std::iter::repeat(Shape::Unknown)),
    };
    (variants.iter().position(|(_, it)| !is_complete(schema, it)).unwrap_or(0), variants)
}

struct Variant<'a> {
    index: u64,
    tracer: Tracer<'a>,
}

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Tracer<'a>;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Tracer<'a>)> {
        Ok((seed.deserialize(U64Deserializer::<Error>::new(self.index))?, self.tracer))
    }
}

impl<'de> VariantAccess<'de> for Tracer<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        <()>::deserialize(self)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, names: Names, visitor: V) -> Result<V::Value> {
        self.compound(
            names.len(),
            |parts| visitor.visit_seq(parts),
            |it| Shape::Struct(members(names, it)),
        )
    }
}

struct Parts<'a> {
    schema: &'a mut Schema,
    count: usize,
    shapes: Vec<Shape>,
}

impl Parts<'_> {
    /// The tracer of the next part.
    fn tracer(&mut self) -> Tracer<'_> {
        let index = self.shapes.len();
        self.shapes.push(Shape::Unknown);
        Tracer { schema: self.schema, shape: &mut self.shapes[index] }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        Ok(if self.shapes.len() < self.count {
            Some(seed.deserialize(self.tracer())?)
        } else {
            None
        })
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.tracer())
    }
}
