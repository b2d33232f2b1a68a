//! The allocator of a node.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::time::{Duration, Instant};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc_aligned, mi_zalloc_aligned,
};

const SMALL_BYTES_MAX: usize = 32 * 1024;

/// A global allocator that uses mimalloc for small objects and the system allocator for large ones.
///
/// mimalloc keeps freed memory for a while and copies a block to grow it. The system allocator
/// unmaps and remaps large blocks at once, which keeps peak memory low for large requests.
#[derive(Debug)]
pub struct Allocator;

impl Allocator {
    /// Limits the freed memory that the system allocator keeps.
    ///
    /// By default, glibc raises its limits to twice the largest block freed so far, and keeps that much
    /// in the arena of each thread (mallopt(3)), where `malloc_trim` does not reach it. That took a third
    /// of a container of 128 MiB, and most of the memory of an idle node.
    pub fn limit_retention() {
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        {
            let available = crate::memory::available();
            let is_scarce = available.is_some_and(|bytes| bytes < crate::memory::AMPLE_BYTES);
            let (mapped, kept) =
                if is_scarce { (256 << 10, 128 << 10) } else { (4 << 20, 1 << 20) };
            // SAFETY: `mallopt` takes the allocator's lock, and affects only later calls.
            unsafe {
                libc::mallopt(libc::M_MMAP_THRESHOLD, mapped);
                libc::mallopt(libc::M_TRIM_THRESHOLD, kept);
            }
        }
    }
}

/// Returns the free pages of the system allocator while the process is nearly idle. Its arenas
/// otherwise keep what SQLite and large requests have freed (malloc_trim(3)).
#[derive(Default)]
pub struct IdleTrimmer {
    /// The start of the current period, and the CPU time of the process until then.
    period: Option<(Instant, Duration)>,
}

impl IdleTrimmer {
    const PERIOD: Duration = Duration::from_secs(10);
    /// The process is nearly idle if it has used less than this fraction (1/n) of one core.
    const IDLE_DIVISOR: u32 = 10;

    /// Takes the CPU time of the process so far. May block each arena briefly.
    pub fn on_usage(&mut self, cpu_time: Duration) {
        let (start, before) = *self.period.get_or_insert((Instant::now(), cpu_time));
        if start.elapsed() < Self::PERIOD {
            return;
        }
        self.period = None;
        if cpu_time.saturating_sub(before) < Self::PERIOD / Self::IDLE_DIVISOR {
            // SAFETY: `malloc_trim` takes the allocator's locks, and touches only free blocks.
            #[cfg(all(target_os = "linux", target_env = "gnu"))]
            unsafe {
                libc::malloc_trim(0)
            };
        }
    }
}

fn is_small(bytes: usize) -> bool {
    bytes <= SMALL_BYTES_MAX
}

// SAFETY: a block's size selects its allocator, and callers pass the same size to free it as to
// allocate it. Each call is forwarded with the guarantees of its own caller.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match is_small(layout.size()) {
            // Every block is aligned to a word, and this call is several times cheaper.
            true if layout.align() <= size_of::<usize>() => unsafe {
                mi_malloc(layout.size()).cast()
            },
            true => unsafe { mi_malloc_aligned(layout.size(), layout.align()).cast() },
            false => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match is_small(layout.size()) {
            true => unsafe { mi_zalloc_aligned(layout.size(), layout.align()).cast() },
            false => unsafe { System.alloc_zeroed(layout) },
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match is_small(layout.size()) {
            true => unsafe { mi_free(block.cast()) },
            false => unsafe { System.dealloc(block, layout) },
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match (is_small(layout.size()), is_small(bytes)) {
            (true, true) => unsafe {
                mi_realloc_aligned(block.cast(), bytes, layout.align()).cast()
            },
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
