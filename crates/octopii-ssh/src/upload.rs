//! This program, in the form in which it is uploaded.

use std::io::{self, Read, Write};
use std::num::NonZero;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::binary::{Measured, measure, open_own_binary, remember};

/// Level of gzip. Higher ones save few bytes, and take more time than those bytes on most links.
const LEVEL: u32 = 2;

/// Maximum number of threads that compress.
const MAX_THREADS: usize = 8;

pub(super) struct Upload {
    pub(super) binary: Measured,
    /// The bytes to send.
    pub(super) content: Vec<u8>,
}

impl Upload {
    /// Reads this program, and compresses it if `is_gzip`. Blocks.
    pub(super) fn prepare(is_gzip: bool) -> io::Result<Self> {
        let mut file = open_own_binary()?;
        let mut program = Vec::new();
        file.read_to_end(&mut program)?;
        let binary = measure(&program[..])?;
        remember(&file, binary.digest);

        let content = if is_gzip { gzip(&program)? } else { program };
        Ok(Self { binary, content })
    }
}

/// Compresses one part in each thread. A gzip file can consist of several members.
fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
    let parts = bytes.chunks(bytes.len().div_ceil(threads).max(1));
    std::thread::scope(|scope| {
        let spawn = |part| std::thread::Builder::new().spawn_scoped(scope, move || member(part));
        let running: Vec<_> = parts.map(spawn).collect();

        let mut compressed = Vec::new();
        for thread in running {
            let joined = thread?.join();
            compressed.extend(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(compressed)
    })
}

fn member(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(bytes)?;
    encoder.finish()
}
