//! Finds the small program for hosts beside the command, and tells the build of a program's file.
//! All functions block.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use elf::ElfBytes;
use elf::endian::AnyEndian;

use super::binary::open_own_binary;

/// Name of the small program, in the directory of the command.
const FILE_NAME: &str = "octopii-host";

/// Opens the file with the name of the small program.
pub(super) fn open_beside() -> io::Result<File> {
    let path = std::env::current_exe()?.with_file_name(FILE_NAME);
    // Opening a pipe would wait for its writer.
    if !fs::metadata(&path)?.is_file() || has_other_owner(&path)? {
        return Err(io::Error::other("it is not a regular file of a trusted user"));
    }
    File::open(path)
}

/// Returns the small program, if it comes from the same build as the `command`.
pub(super) fn read_beside(command: &[u8]) -> io::Result<Vec<u8>> {
    let mut program = Vec::new();
    open_beside()?.read_to_end(&mut program)?;

    let is_same_build = build_of(&program).is_some_and(|build| Some(build) == build_of(command));
    if !is_same_build || processor_of(&program) != processor_of(command) {
        return Err(io::Error::other("it comes from another build, or is incomplete"));
    }
    Ok(program)
}

/// Returns whether the owner of `path` could not also change this program. Such a user must not
/// choose what runs on the hosts.
pub(super) fn has_other_owner(path: &Path) -> io::Result<bool> {
    let installer = open_own_binary()?.metadata()?.uid();
    let trusted = [0, rustix::process::geteuid().as_raw(), installer];
    Ok(!trusted.contains(&fs::symlink_metadata(path)?.uid()))
}

/// Returns the version of a program, and after a space the hash of its sources.
pub(super) fn build_of(program: &[u8]) -> Option<&str> {
    // Each program has the mark only once, so the label must not be a constant here.
    let label = format!("\0octopii-program-{}=", std::hint::black_box("version"));
    let start = memchr::memmem::find(program, label.as_bytes())? + label.len();
    let build = program[start..].split(|byte| *byte == 0).next()?;
    str::from_utf8(build).ok().filter(|build| build.len() <= 100)
}

/// Returns the processor of a complete ELF file. Its table of sections is at its end.
pub(super) fn processor_of(program: &[u8]) -> Option<u16> {
    Some(ElfBytes::<AnyEndian>::minimal_parse(program).ok()?.ehdr.e_machine)
}
