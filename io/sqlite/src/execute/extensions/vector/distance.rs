//! Distances between vectors of the same type and length.
//!
//! The order of the additions is part of the format, because indexes can store the results. It lets
//! the compiler use SIMD instructions, but does not depend on which ones the processor has.

use std::ops::{Add, Mul, Sub};

use super::encoding::{ElementType, Vector};

/// The number of partial sums.
const LANES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Metric {
    /// For a zero vector the result is NaN, which SQLite turns into NULL. For bits, libSQL gives the
    /// Hamming distance instead.
    Cosine,
    L2,
}

impl Metric {
    /// Returns `None` if the metric does not apply to the type.
    pub(super) fn between(self, a: Vector<'_>, b: Vector<'_>) -> Option<f64> {
        Some(match a.element_type {
            ElementType::F32 => {
                self.of(a.data.as_chunks().0, b.data.as_chunks().0, f32::from_le_bytes)
            }
            ElementType::F64 => {
                self.of(a.data.as_chunks().0, b.data.as_chunks().0, f64::from_le_bytes)
            }
            ElementType::Bit => (self == Self::Cosine).then(|| hamming(a, b))?.into(),
            _ => self.of(&a.singles(), &b.singles(), |element| element),
        })
    }

    fn of<E: Copy, T>(self, a: &[E], b: &[E], read: impl Fn(E) -> T) -> f64
    where
        T: Copy + Default + Into<f64> + Add<Output = T> + Sub<Output = T> + Mul<Output = T>,
    {
        let dot = |a, b| sum(a, b, |a, b| read(a) * read(b));
        match self {
            Self::Cosine => 1.0 - dot(a, b).into() / (dot(a, a) * dot(b, b)).into().sqrt(),
            Self::L2 => sum(a, b, |a, b| (read(a) - read(b)) * (read(a) - read(b))).into().sqrt(),
        }
    }
}

/// The sum of `term` over all pairs of elements.
fn sum<E: Copy, T: Copy + Default + Add<Output = T>>(
    a: &[E],
    b: &[E],
    term: impl Fn(E, E) -> T,
) -> T {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<LANES>(), b.as_chunks::<LANES>());
    let mut sums = [T::default(); LANES];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..LANES {
            sums[lane] = sums[lane] + term(a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b));
    sums.into_iter().chain(rest).fold(T::default(), T::add)
}

fn hamming(a: Vector<'_>, b: Vector<'_>) -> u32 {
    let (bytes, bits) = (a.dimensions / 8, a.dimensions % 8);
    let whole = a.data[..bytes].iter().zip(b.data).map(|(a, b)| (a ^ b).count_ones());
    whole.sum::<u32>() + ((a.data[bytes] ^ b.data[bytes]) & ((1 << bits) - 1)).count_ones()
}
