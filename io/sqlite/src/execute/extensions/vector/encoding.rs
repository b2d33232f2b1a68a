//! libSQL's BLOB formats. A BLOB of even length holds 32-bit floats, and one of odd length ends in a
//! type byte. All numbers are little-endian.

use rusqlite::Result;

use super::{DIMENSIONS_MAX, error, narrow};

/// The type of a vector's elements. The discriminant is the type byte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ElementType {
    F32 = 1,
    F64 = 2,
    /// A bit for each element, set if it is positive. Then padding, and a byte that counts the
    /// unused bits, including its own.
    Bit = 3,
    /// A byte for each element, padded to a multiple of four. Then the `f32` scale and minimum, a
    /// zero, and the length of the padding.
    F8 = 4,
    /// IEEE 754 half precision.
    F16 = 5,
    /// The upper half of an `f32`.
    B16 = 6,
}

use ElementType::{B16, Bit, F8, F16, F32, F64};

/// The bytes that follow the padded elements of an [`F8`] vector.
const F8_TRAILER: usize = 10;
const F16_INFINITY: u16 = 0x7c00;

/// A BLOB whose type byte and length have been checked to describe a vector.
#[derive(Clone, Copy)]
pub(super) struct Vector<'b> {
    pub(super) element_type: ElementType,
    pub(super) dimensions: usize,
    /// The BLOB without its type byte.
    pub(super) data: &'b [u8],
}

impl<'b> Vector<'b> {
    pub(super) fn new(blob: &'b [u8]) -> Result<Self> {
        let (type_byte, data) = match blob.split_last() {
            Some((last, data)) if data.len() % 2 == 0 => (*last, data),
            _ => (F32 as u8, blob),
        };
        let (length, unused) = (data.len(), data.last().map(|last| usize::from(*last)));
        let floats = |width: usize| match length % width {
            0 => Ok(Some(length / width)),
            _ => Err(error(&format!(
                "float{} vector blob length must be divisible by {width} (excluding 'type'-byte): \
                 length={length}",
                width * 8
            ))),
        };
        let (element_type, dimensions) = match type_byte {
            1 => (F32, floats(4)?),
            2 => (F64, floats(8)?),
            3 => (Bit, unused.filter(|bits| *bits >= 8).and_then(|n| (length * 8).checked_sub(n))),
            4 => (F8, unused.and_then(|bytes| length.checked_sub(F8_TRAILER + bytes))),
            5 => (F16, floats(2)?),
            6 => (B16, floats(2)?),
            other => return Err(error(&format!("unexpected binary type: {other}"))),
        };
        match dimensions.ok_or_else(|| error("the padding does not fit the blob's length"))? {
            dimensions @ ..=DIMENSIONS_MAX => Ok(Self { element_type, dimensions, data }),
            dimensions => {
                Err(error(&format!("max size exceeded: {dimensions} > {DIMENSIONS_MAX}")))
            }
        }
    }

    pub(super) fn doubles(self) -> Vec<f64> {
        match self.element_type {
            F64 => self.map(f64::from_le_bytes),
            _ => self.singles().into_iter().map(f64::from).collect(),
        }
    }

    pub(super) fn singles(self) -> Vec<f32> {
        match self.element_type {
            F32 => self.map(f32::from_le_bytes),
            F64 => self.map(|bytes| narrow(f64::from_le_bytes(bytes))),
            F16 => self.map(|bytes| from_half(u16::from_le_bytes(bytes))),
            B16 => self.map(|[low, high]| f32::from_le_bytes([0, 0, low, high])),
            F8 => {
                let trailer = self.data[self.data.len() - F8_TRAILER..].as_chunks().0;
                let [scale, minimum] = [trailer[0], trailer[1]].map(f32::from_le_bytes);
                self.map(|[level]| scale * f32::from(level) + minimum)
            }
            Bit => {
                let sign = |at: usize| f32::from((self.data[at / 8] >> (at % 8)) & 1) * 2.0 - 1.0;
                (0..self.dimensions).map(sign).collect()
            }
        }
    }

    fn map<const WIDTH: usize, T>(self, read: impl Fn([u8; WIDTH]) -> T) -> Vec<T> {
        self.data.as_chunks().0[..self.dimensions].iter().map(|bytes| read(*bytes)).collect()
    }
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "all fit in a byte")]
pub(super) fn encode(elements: &[f64], element_type: ElementType) -> Vec<u8> {
    let singles = elements.iter().copied().map(narrow);
    let mut blob = Vec::new();
    match element_type {
        F32 => return singles.flat_map(f32::to_le_bytes).collect(),
        F64 => blob.extend(elements.iter().flat_map(|element| element.to_le_bytes())),
        F16 => blob.extend(singles.flat_map(|element| to_half(element).to_le_bytes())),
        B16 => blob.extend(singles.flat_map(|element| element.to_le_bytes().into_iter().skip(2))),
        F8 => {
            // Unlike `f32::min`, this chooses between 0 and -0 in the same way everywhere.
            let minimum = singles.clone().min_by(f32::total_cmp).unwrap_or(0.0);
            let range = singles.clone().max_by(f32::total_cmp).unwrap_or(0.0) - minimum;
            let scale = narrow((range / 255.0).into());
            blob.extend(singles.map(|element| ((element - minimum) / scale).round() as u8));
            blob.resize(elements.len().next_multiple_of(4), 0);
            let padding = (blob.len() - elements.len()) as u8;
            blob.extend(
                [scale, minimum].into_iter().flat_map(f32::to_le_bytes).chain([0, padding]),
            );
        }
        Bit => {
            let push = |byte: u8, element: &f64| (byte << 1) | u8::from(*element > 0.0);
            blob.extend(elements.chunks(8).map(|eight| eight.iter().rfold(0, push)));
            blob.resize(blob.len() | 1, 0);
            blob.push(((blob.len() + 1) * 8 - elements.len()) as u8);
        }
    }
    blob.push(element_type as u8);
    blob
}

/// The distance between neighboring halves with this biased exponent.
fn half_spacing(exponent: u16) -> f32 {
    f32::from_bits((u32::from(exponent) + 127 - 25) << 23)
}

fn from_half(bits: u16) -> f32 {
    let magnitude = match ((bits >> 10) & 31, bits & 1023) {
        (31, 0) => f32::INFINITY,
        (31, _) => f32::NAN,
        (0, fraction) => f32::from(fraction) * half_spacing(1),
        (exponent, fraction) => f32::from(fraction + 1024) * half_spacing(exponent),
    };
    f32::from_bits(magnitude.to_bits() | (u32::from(bits >> 15) << 31))
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most 2048 steps")]
fn to_half(number: f32) -> u16 {
    let exponent = ((number.abs().to_bits() >> 23) as u16).saturating_sub(127 - 15).max(1);
    let magnitude = match exponent {
        31.. => F16_INFINITY | u16::from(number.is_nan()),
        _ => {
            ((exponent - 1) << 10)
                + (number.abs() / half_spacing(exponent)).round_ties_even() as u16
        }
    };
    magnitude | (u16::from(number.is_sign_negative()) << 15)
}
