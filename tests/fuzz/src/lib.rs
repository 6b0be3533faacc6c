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

/// Writes initial inputs of a fuzzer to the directory in the first argument.
pub fn write_seeds(seeds: Vec<Vec<u8>>) -> Result<(), Box<dyn std::error::Error>> {
    let corpus = std::path::PathBuf::from(std::env::args().nth(1).ok_or("name a directory")?);
    std::fs::create_dir_all(&corpus)?;
    for (number, seed) in seeds.into_iter().enumerate() {
        std::fs::write(corpus.join(number.to_string()), seed)?;
    }
    Ok(())
}
