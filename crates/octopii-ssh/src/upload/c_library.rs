//! Recognizes a host whose C library cannot run a program, to explain a failure, and to
//! spare the upload of a program that cannot bring its own library.
//!
//! Only a certain failure counts. In every other case, the upload is the test.

use std::fmt;
use std::io::Cursor;

use elf::abi::{PT_INTERP, SHT_GNU_VERNEED, VER_FLG_WEAK};
use elf::endian::AnyEndian;
use elf::gnu_symver::VerNeedIterator;
use elf::{ElfStream, ParseError};

/// The packages run with this version, as `dist/build` checks.
pub(crate) const OF_PACKAGES: GlibcVersion = GlibcVersion { major: 2, minor: 17 };

/// The C library of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CLibrary {
    Glibc(GlibcVersion),
    /// Without a loader for programs of glibc.
    Musl,
    /// Without a loader for programs of 64 bits, although the kernel may have them.
    Only32Bits,
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GlibcVersion {
    major: u32,
    minor: u32,
}

impl CLibrary {
    /// Reads the word of the script: `musl`, `32-bit`, a version of glibc, or anything else.
    pub(crate) fn parse(word: &str) -> Self {
        match word {
            "musl" => Self::Musl,
            "32-bit" if cfg!(target_pointer_width = "64") => Self::Only32Bits,
            _ => GlibcVersion::parse(word).map_or(Self::Unknown, Self::Glibc),
        }
    }

    /// Returns the cause and the next step, if a `program` that needs this version cannot run.
    pub(crate) fn obstacle(self, program: &str, needed: GlibcVersion) -> Option<String> {
        let (found, advice) = match self {
            Self::Unknown => return None,
            Self::Only32Bits => {
                return Some(format!(
                    "its C library is 32-bit, but {program} needs a 64-bit one: use scp or rsync \
                     for this host"
                ));
            }
            Self::Glibc(version) if version >= needed => return None,
            Self::Glibc(version) if version >= OF_PACKAGES => (
                format!("glibc {version}"),
                format!(
                    "install an Octopii package on this machine or on the host; the packages need \
                     only glibc {OF_PACKAGES}"
                ),
            ),
            Self::Glibc(version) => {
                (format!("glibc {version}"), "use scp or rsync for this host".to_owned())
            }
            Self::Musl => (
                "musl".to_owned(),
                "Octopii has no packages for musl, so use scp or rsync for this host".to_owned(),
            ),
        };
        Some(format!("its C library is {found}, but {program} needs glibc {needed}: {advice}"))
    }
}

impl GlibcVersion {
    /// Reads a version such as `2.36` or `2.2.5`.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split('.').map(str::parse);
        Some(Self { major: numbers.next()?.ok()?, minor: numbers.next()?.ok()? })
    }
}

impl fmt::Display for GlibcVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

/// Returns the oldest version of the system's glibc with which `program` starts. Returns `None` if
/// it does not use that library.
pub(crate) fn needed_glibc(program: &[u8]) -> Result<Option<GlibcVersion>, ParseError> {
    let mut elf = ElfStream::<AnyEndian, _>::open_stream(Cursor::new(program))?;

    // A program from Nix, for example, brings its own loader and library.
    let loader = elf.segments().iter().find(|segment| segment.p_type == PT_INTERP).copied();
    let Some(loader) = loader else { return Ok(None) };
    if !elf.segment_data(&loader)?.starts_with(b"/lib") {
        return Ok(None);
    }

    let sections = elf.section_headers();
    let Some(&needs) = sections.iter().find(|section| section.sh_type == SHT_GNU_VERNEED) else {
        return Ok(None);
    };
    let Some(&names) = sections.get(needs.sh_link as usize) else { return Ok(None) };
    let entries = elf.section_data(&needs)?.0.to_vec();
    let libraries = VerNeedIterator::new(
        elf.ehdr.endianness,
        elf.ehdr.class,
        needs.sh_info.into(),
        0,
        &entries,
    );
    let names = elf.section_data_as_strtab(&names)?;

    let mut newest = None;
    for version in libraries.flat_map(|(_, versions)| versions) {
        // The loader only warns of a missing weak version.
        if version.vna_flags & VER_FLG_WEAK == 0 {
            let name = names.get(version.vna_name as usize)?;
            newest = newest.max(name.strip_prefix("GLIBC_").and_then(GlibcVersion::parse));
        }
    }
    Ok(newest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_certain_failure_is_an_obstacle() {
        let needed = GlibcVersion::parse("2.34").unwrap();
        for (word, advice) in [
            ("2.34", None),
            ("2.100", None),
            ("3.0", None),
            ("unknown", None),
            ("", None),
            ("2.28", Some("install an Octopii package")),
            ("2.4", Some("use scp")),
            ("musl", Some("no packages for musl")),
        ] {
            let obstacle = CLibrary::parse(word).obstacle("it", needed);
            assert_eq!(obstacle.is_some(), advice.is_some(), "{word}");
            assert!(obstacle.unwrap_or_default().contains(advice.unwrap_or_default()), "{word}");
        }
    }
}
