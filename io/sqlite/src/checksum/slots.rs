//! An array that grows on demand, and is read without a lock.

use std::sync::OnceLock;

/// Holds a `T` for each 32-bit index. Segment `n` has 2^n of them, and is allocated on first use.
pub(super) struct Slots<T>([OnceLock<Box<[T]>>; 33]);

impl<T: Default> Slots<T> {
    pub(super) fn new() -> Self {
        Self([const { OnceLock::new() }; 33])
    }

    pub(super) fn get(&self, index: u32) -> &T {
        let position = index as usize + 1;
        let segment = position.ilog2() as usize;
        let allocate = || (0..1_usize << segment).map(|_| T::default()).collect();
        &self.0[segment].get_or_init(allocate)[position - (1 << segment)]
    }

    /// The allocated slots, with their indexes.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        let segments = self.0.iter().filter_map(OnceLock::get);
        segments.flat_map(|slots| (u32::try_from(slots.len() - 1).unwrap_or(u32::MAX)..).zip(slots))
    }
}
