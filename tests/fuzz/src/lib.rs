//! Shared parts of the fuzz targets.

pub mod image;
pub mod memory;
pub mod token;

use std::alloc::{GlobalAlloc, Layout, System};

/// Allocator that aborts the process if a single allocation exceeds 64 MiB. No input justifies that
/// much memory.
pub struct LimitedAllocator;

const LIMIT: usize = 64 << 20;

// SAFETY: all calls are forwarded to the system's allocator.
unsafe impl GlobalAlloc for LimitedAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        check(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        check(size);
        unsafe { System.realloc(at, layout, size) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        unsafe { System.dealloc(at, layout) }
    }
}

fn check(size: usize) {
    if size > LIMIT {
        eprintln!("an allocation of {size} bytes");
        std::process::abort();
    }
}
