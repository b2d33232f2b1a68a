//! The allocator of a node.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

const SMALL_BYTES_MAX: usize = 32 * 1024;

/// A global allocator that uses mimalloc for small objects and the system allocator for large ones.
///
/// mimalloc keeps freed memory for a while and copies a block to grow it. The system allocator
/// unmaps and remaps large blocks at once, which keeps peak memory low for large requests.
#[derive(Debug)]
pub struct Allocator;

fn is_small(bytes: usize) -> bool {
    bytes <= SMALL_BYTES_MAX
}

// SAFETY: a block's size selects its allocator, and callers pass the same size to free it as to
// allocate it. Each call is forwarded with the guarantees of its own caller.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if is_small(layout.size()) { MiMalloc.alloc(layout) } else { System.alloc(layout) }
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match is_small(layout.size()) {
            true => unsafe { MiMalloc.alloc_zeroed(layout) },
            false => unsafe { System.alloc_zeroed(layout) },
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match is_small(layout.size()) {
            true => unsafe { MiMalloc.dealloc(block, layout) },
            false => unsafe { System.dealloc(block, layout) },
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match (is_small(layout.size()), is_small(bytes)) {
            (true, true) => unsafe { MiMalloc.realloc(block, layout, bytes) },
            (false, false) => unsafe { System.realloc(block, layout, bytes) },
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(bytes));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    #[test]
    fn content_survives_moves_between_the_allocators() {
        let mut bytes = Vec::new();
        let content = || (0..=250_u8).cycle();
        content().take(4 * SMALL_BYTES_MAX).for_each(|byte| bytes.push(byte));
        for length in [4 * SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1, SMALL_BYTES_MAX, 1] {
            bytes.truncate(length);
            bytes.shrink_to_fit();
            assert!(bytes.iter().copied().eq(content().take(length)));
        }
    }
}
