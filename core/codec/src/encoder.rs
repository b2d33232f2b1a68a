//! The serializer. Postcard encodes the leaves of a value.

use std::convert::Infallible;
use std::ops::Range;

use postcard::ser_flavors::Flavor;
use serde::{Serialize, Serializer, ser};

use crate::error::Result;
use crate::{Error, leading_fields};

/// Collects bytes, or only counts them.
pub(crate) trait Sink {
    fn position(&self) -> usize;
    fn put(&mut self, bytes: &[u8]);
    fn replace(&mut self, range: Range<usize>, bytes: Vec<u8>);
}

impl Sink for Vec<u8> {
    #[inline]
    fn position(&self) -> usize {
        self.len()
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        match bytes {
            [byte] => self.push(*byte),
            _ => self.extend_from_slice(bytes),
        }
    }

    fn replace(&mut self, range: Range<usize>, bytes: Vec<u8>) {
        self.splice(range, bytes);
    }
}

impl Sink for usize {
    #[inline]
    fn position(&self) -> usize {
        *self
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        *self += bytes.len();
    }

    fn replace(&mut self, range: Range<usize>, bytes: Vec<u8>) {
        *self = *self - range.len() + bytes.len();
    }
}

pub(crate) struct Encoder<S>(pub(crate) S);

impl<S: Sink> Flavor for Encoder<S> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.put(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

type Name = &'static str;

macro_rules! leaves {
    ($($method:ident($type:ty))*) => {$(
        fn $method(self, value: $type) -> Result<()> {
            postcard::Serializer::from_flavor(self).$method(value).map_err(|_| Error::Invalid)
        }
    )*};
}

impl<'a, S: Sink> Serializer for &'a mut Encoder<S> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Fields<'a, S>;
    type SerializeStructVariant = Fields<'a, S>;

    leaves! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u128(u128) serialize_i128(i128) serialize_f32(f32) serialize_f64(f64)
        serialize_unit_struct(Name)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }

    fn serialize_none(self) -> Result<()> {
        self.serialize_bool(false)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.serialize_bool(true)?;
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self> {
        len.ok_or(Error::Invalid)?.serialize(&mut *self)?;
        Ok(self)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self> {
        self.serialize_seq(len)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_struct(self, _: Name, present: usize) -> Result<Fields<'a, S>> {
        let (start, expected) = (self.0.position(), leading_fields(present));
        self.serialize_u64(expected)?;
        Ok(Fields { at: start..self.0.position(), encoder: self, expected, mask: 0, next: 1 })
    }

    fn serialize_unit_variant(self, _: Name, index: u32, _: Name) -> Result<()> {
        self.serialize_u32(index)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        index: u32,
        _: Name,
        value: &T,
    ) -> Result<()> {
        self.serialize_u32(index)?;
        value.serialize(self)
    }

    fn serialize_tuple_variant(self, _: Name, index: u32, _: Name, _: usize) -> Result<Self> {
        self.serialize_u32(index)?;
        Ok(self)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        name: Name,
        index: u32,
        _: Name,
        present: usize,
    ) -> Result<Fields<'a, S>> {
        self.serialize_u32(index)?;
        self.serialize_struct(name, present)
    }
}

macro_rules! concatenated {
    ($($compound:ident: $($method:ident)*;)*) => {$(
        impl<S: Sink> ser::$compound for &mut Encoder<S> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                value.serialize(&mut **self)
            })*

            fn end(self) -> Result<()> {
                Ok(())
            }
        }
    )*};
}

concatenated! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key serialize_value;
}

/// A struct that is being encoded. Serde announces only how many fields are present, so the mask is
/// written as if the last ones were omitted, and is corrected if others were.
pub(crate) struct Fields<'a, S> {
    encoder: &'a mut Encoder<S>,
    /// Where `expected` was written.
    at: Range<usize>,
    expected: u64,
    mask: u64,
    /// The bit of the next field.
    next: u64,
}

macro_rules! masked {
    ($($compound:ident)*) => {$(
        impl<S: Sink> ser::$compound for Fields<'_, S> {
            type Ok = ();
            type Error = Error;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, _: Name, value: &T) -> Result<()> {
                self.mask |= self.next;
                self.next <<= 1;
                value.serialize(&mut *self.encoder)
            }

            #[inline]
            fn skip_field(&mut self, _: Name) -> Result<()> {
                self.next <<= 1;
                Ok(())
            }

            #[inline]
            fn end(self) -> Result<()> {
                if self.mask != self.expected {
                    self.encoder.0.replace(self.at, crate::encode(&self.mask));
                }
                Ok(())
            }
        }
    )*};
}

masked!(SerializeStruct SerializeStructVariant);
