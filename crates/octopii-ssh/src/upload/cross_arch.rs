//! Finds and checks the program for a host with another processor. All functions block.
//!
//! Only a host that waits for an upload leads here, so other commands do not pay for it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use elf::abi::{EM_AARCH64, EM_X86_64};
use flate2::read::MultiGzDecoder;

use super::host_program::{build_of, has_other_owner, processor_of};
use crate::protocol::message::VERSION;

/// Variable with the directory of the programs. It replaces the directory of the package.
const DIR_VARIABLE: &str = "OCTOPII_PROGRAMS";

/// Where a package has the programs, relative to the parent of its directory `bin`.
const PACKAGE_DIR: &str = "share/octopii";

/// Maximum size of a program, in bytes. It leaves room for debug information.
const MAX_SIZE: u64 = 1 << 30;

/// A processor for which Linux packages exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Processor {
    /// As `uname -m` prints it.
    pub(super) name: &'static str,
    elf_machine: u16,
}

const PROCESSORS: [Processor; 2] = [
    Processor { name: "x86_64", elf_machine: EM_X86_64 },
    Processor { name: "aarch64", elf_machine: EM_AARCH64 },
];

/// This version of Octopii, for another processor.
pub(super) struct CrossArchProgram {
    pub(super) path: PathBuf,
    /// The content of the file, in the format of gzip.
    pub(super) compressed: Vec<u8>,
    pub(super) plain: Vec<u8>,
}

/// Why there is no program for a processor. The text includes the next step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramLookupError {
    #[error(
        "the local octopii binary does not run on Linux {}: install an Octopii package on this \
         machine, because the packages include a binary to upload to such hosts. Or set \
         {DIR_VARIABLE} to a directory that contains the package's file {}, or install Octopii \
         {VERSION} on the host",
        .0.name,
        .0.file_name()
    )]
    NotInstalled(Processor),
    #[error(
        "{DIR_VARIABLE} is set to {}, which cannot be opened ({cause}): correct or unset the \
         variable",
        dir.display()
    )]
    Directory { dir: PathBuf, cause: io::Error },
    #[error(
        "{} {reason}: replace it with the file from {PACKAGE_DIR} in an Octopii {VERSION} package",
        path.display()
    )]
    File { path: PathBuf, reason: ProgramFileError },
    #[error(
        "cannot upload Octopii: {} belongs to another user, who could use it to run anything on \
         the host. If you trust that user and want to allow the upload, set {DIR_VARIABLE} to the \
         directory of the binaries",
        .0.display()
    )]
    OtherOwner(PathBuf),
}

/// What is wrong with the file of a program.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramFileError {
    #[error("cannot be read ({0})")]
    Unreadable(#[from] io::Error),
    #[error("is not a regular file")]
    NotRegular,
    #[error("is too large for a program")]
    TooLarge,
    #[error("is truncated, damaged or not compressed with gzip ({0})")]
    Compression(io::Error),
    #[error("does not contain a complete program for Linux")]
    NoProgram,
    #[error("contains a program for a processor other than {}", .0.name)]
    OtherProcessor(Processor),
    #[error("contains Octopii {0}")]
    OtherVersion(String),
    #[error("contains an older Octopii, or another program")]
    NoVersion,
}

impl Processor {
    /// Reads the output of `uname -sm`.
    pub(super) fn of_system(system: &str) -> Option<Self> {
        let name = system.strip_prefix("Linux ")?;
        PROCESSORS.into_iter().find(|processor| processor.name == name)
    }

    /// The name has no version, so that unpacking a newer archive replaces the file.
    fn file_name(self) -> String {
        format!("octopii-{}-linux.gz", self.name)
    }
}

impl CrossArchProgram {
    pub(super) fn load(processor: Processor) -> Result<Self, ProgramLookupError> {
        let path = match std::env::var_os(DIR_VARIABLE).filter(|dir| !dir.is_empty()) {
            Some(dir) => find_in_named_dir(dir.into(), processor)?,
            None => find_in_package(processor)?,
        };
        Self::read(&path, processor).map_err(|reason| ProgramLookupError::File { path, reason })
    }

    fn read(path: &Path, processor: Processor) -> Result<Self, ProgramFileError> {
        // Opening a pipe would wait for its writer.
        if !fs::metadata(path)?.is_file() {
            return Err(ProgramFileError::NotRegular);
        }
        let compressed = read_limited(File::open(path)?)?.ok_or(ProgramFileError::TooLarge)?;
        let plain = read_limited(MultiGzDecoder::new(&compressed[..]));
        let plain =
            plain.map_err(ProgramFileError::Compression)?.ok_or(ProgramFileError::TooLarge)?;

        if processor_of(&plain).ok_or(ProgramFileError::NoProgram)? != processor.elf_machine {
            return Err(ProgramFileError::OtherProcessor(processor));
        }
        let build = build_of(&plain).ok_or(ProgramFileError::NoVersion)?;
        let version: String = build.chars().take_while(char::is_ascii_graphic).collect();
        if version != VERSION {
            return Err(ProgramFileError::OtherVersion(version));
        }
        Ok(Self { path: path.to_owned(), compressed, plain })
    }
}

fn find_in_named_dir(dir: PathBuf, processor: Processor) -> Result<PathBuf, ProgramLookupError> {
    // With the final dot, a file is an error too.
    match fs::metadata(dir.join(".")) {
        Ok(_) => Ok(dir.join(processor.file_name())),
        Err(cause) => Err(ProgramLookupError::Directory { dir, cause }),
    }
}

fn find_in_package(processor: Processor) -> Result<PathBuf, ProgramLookupError> {
    for bin in names_of_own_dir() {
        let Some(prefix) = bin.parent() else { continue };
        let path = prefix.join(PACKAGE_DIR).join(processor.file_name());
        match foreign_part(&path) {
            Ok(None) => return Ok(path),
            Ok(Some(part)) => return Err(ProgramLookupError::OtherOwner(part.to_owned())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(ProgramLookupError::File { path, reason: e.into() }),
        }
    }
    Err(ProgramLookupError::NotInstalled(processor))
}

/// Returns the directory of this program, and then the symlinks to it that the user may have used.
/// If `~/.local/bin` is such a link, the rest of the package lies beside the link.
fn names_of_own_dir() -> Vec<PathBuf> {
    // On Linux, this path has no symlinks, so a link to the command finds the package too.
    let own_path = std::env::current_exe().ok();
    let Some(real) = own_path.as_deref().and_then(Path::parent) else {
        return Vec::new();
    };
    let typed = std::env::args_os().next().and_then(|it| Some(Path::new(&it).parent()?.to_owned()));
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = typed.into_iter().chain(std::env::split_paths(&search_path));

    let mut names = vec![real.to_owned()];
    names.extend(candidates.filter(|dir| dir.canonicalize().is_ok_and(|it| it == real)));
    names
}

/// Returns a file in [`PACKAGE_DIR`], or one of both directories of that path, if its owner could
/// not also change this program. For a command in `/tmp/bin`, anyone can create `/tmp/share`.
fn foreign_part(file: &Path) -> io::Result<Option<&Path>> {
    for path in file.ancestors().take(3) {
        if has_other_owner(path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Returns `None` if there is more than [`MAX_SIZE`].
fn read_limited(source: impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    source.take(MAX_SIZE + 1).read_to_end(&mut bytes)?;
    Ok((bytes.len() as u64 <= MAX_SIZE).then_some(bytes))
}
