//! The deserializer. Postcard decodes the leaves of a value.

use postcard::{DecodeError, DeserializerError};
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::error::Result;
use crate::{Error, leading_fields};

/// The bytes that remain.
pub(crate) struct Decoder<'de>(pub(crate) &'de [u8]);

impl<'de> Decoder<'de> {
    pub(crate) fn leaf<T: Deserialize<'de>>(&mut self) -> Result<T> {
        let value;
        (value, self.0) = postcard::take_from_bytes(self.0).map_err(|error| match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Error::UnexpectedEnd,
            _ => Error::Invalid,
        })?;
        Ok(value)
    }

    /// Reads the mask of a struct that has `count` fields.
    #[inline]
    pub(crate) fn mask(&mut self, count: usize) -> Result<u64> {
        let mask = self.leaf()?;
        if mask <= leading_fields(count) { Ok(mask) } else { Err(Error::Invalid) }
    }
}

pub(crate) type Names = &'static [&'static str];

macro_rules! leaves {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            visitor.$visit(self.leaf()?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    leaves! {
        deserialize_bool => visit_bool, deserialize_char => visit_char,
        deserialize_u8 => visit_u8, deserialize_i8 => visit_i8,
        deserialize_u16 => visit_u16, deserialize_i16 => visit_i16,
        deserialize_u32 => visit_u32, deserialize_i32 => visit_i32,
        deserialize_u64 => visit_u64, deserialize_i64 => visit_i64,
        deserialize_u128 => visit_u128, deserialize_i128 => visit_i128,
        deserialize_f32 => visit_f32, deserialize_f64 => visit_f64,
        deserialize_str => visit_borrowed_str, deserialize_string => visit_borrowed_str,
        deserialize_bytes => visit_borrowed_bytes, deserialize_byte_buf => visit_borrowed_bytes,
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
        Err(Error::Invalid)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.leaf()? { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements { left: self.leaf()?, decoder: self })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(Elements { left: self.leaf()?, decoder: self })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Elements { left: len, decoder: self })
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
        fields: Names,
        visitor: V,
    ) -> Result<V::Value> {
        self.struct_variant(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, _: Names, visitor: V) -> Result<V::Value> {
        visitor.visit_enum(self)
    }
}

impl<'de> EnumAccess<'de> for &mut Decoder<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self)> {
        Ok((seed.deserialize(U32Deserializer::<Error>::new(self.leaf()?))?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Decoder<'de> {
    type Error = Error;

    #[inline]
    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields { mask: self.mask(fields.len())?, decoder: self })
    }
}

/// The elements of a sequence or a tuple, or the entries of a map.
struct Elements<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        Ok(Some(seed.deserialize(&mut *self.decoder)?))
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        (self.left <= self.decoder.0.len()).then_some(self.left)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(&mut *self.decoder)
    }
}

/// The fields of a struct. A derived implementation asks for each in turn, and takes `None` as the
/// field's default, or as an error if it has none.
struct Fields<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    mask: u64,
}

impl<'de> SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let is_present = self.mask & 1 == 1;
        self.mask >>= 1;
        Ok(if is_present { Some(seed.deserialize(&mut *self.decoder)?) } else { None })
    }
}
