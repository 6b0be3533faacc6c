//! The file of this program, which the command uploads and the host verifies. All functions block.

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;

use elf::ElfBytes;
use elf::endian::AnyEndian;
use elf::file::Class;
use octopii_sha256::internal::Sha256;
use octopii_transfer::Digest;

/// The SHA-256 and the size of a file.
#[derive(Debug, Clone, Copy)]
pub struct FileDigest {
    /// The SHA-256 of the content.
    pub digest: Digest,
    /// In bytes.
    pub size: u64,
}

/// Reads a file to its end.
pub fn measure(mut file: impl Read) -> io::Result<FileDigest> {
    let mut hasher = Sha256::new();
    let mut size = 0;
    let mut piece = vec![0; 256 << 10];
    while let len @ 1.. = file.read(&mut piece)? {
        hasher.update(&piece[..len]);
        size += len as u64;
    }
    Ok(FileDigest { digest: Digest(hasher.digest()), size })
}

/// Opens this program. On Linux, that works even if its file has been replaced. Elsewhere, the host
/// detects a replacement by the digest.
pub(crate) fn open_own_binary() -> io::Result<File> {
    if cfg!(target_os = "linux") {
        File::open("/proc/self/exe")
    } else {
        File::open(std::env::current_exe()?)
    }
}

/// Cuts a program off after its last segment. The rest has its symbols, any debug information, and
/// the table of sections, which the loader does not read. Only a 64-bit ELF file is changed.
pub(crate) fn without_symbols(mut program: Vec<u8>) -> Vec<u8> {
    /// The fields of the header that refer to the table of sections: `e_shoff`, and `e_shnum` with
    /// `e_shstrndx`.
    const SECTION_FIELDS: [Range<usize>; 2] = [0x28..0x30, 0x3c..0x40];

    let Some(end) = end_of_segments(&program) else { return program };
    for field in SECTION_FIELDS {
        program[field].fill(0);
    }
    program.truncate(end);
    program
}

fn end_of_segments(program: &[u8]) -> Option<usize> {
    let elf = ElfBytes::<AnyEndian>::minimal_parse(program).ok()?;
    if elf.ehdr.class != Class::ELF64 {
        return None;
    }
    let ends = elf.segments()?.iter().map(|segment| segment.p_offset + segment.p_filesz);
    ends.max()?.try_into().ok()
}

/// Returns the system of this machine, as `uname -sm` prints it.
pub(crate) fn own_system() -> String {
    let system = rustix::system::uname();
    format!("{} {}", system.sysname().to_string_lossy(), system.machine().to_string_lossy())
}

#[cfg(all(test, target_os = "linux", target_pointer_width = "64"))]
mod tests {
    use super::*;

    #[test]
    fn upload_has_all_segments_and_no_symbols() {
        let whole = std::fs::read("/proc/self/exe").unwrap();
        let cut = without_symbols(whole.clone());
        assert!(cut.len() < whole.len() && cut[0x40..] == whole[0x40..cut.len()]);

        let elf = ElfBytes::<AnyEndian>::minimal_parse(&cut).unwrap();
        assert!(elf.symbol_table().unwrap().is_none());
        assert!(elf.segments().unwrap().iter().all(|segment| elf.segment_data(&segment).is_ok()));
        assert_eq!(without_symbols(b"#!/bin/sh".to_vec()), b"#!/bin/sh");
    }
}
