//! Finds the loader and the libraries of this process, for a host with another C library.

use std::collections::BTreeMap;
use std::io;

use elf::abi::{DT_NEEDED, DT_SONAME};
use elf::endian::AnyEndian;
use elf::{ElfBytes, ParseError};

/// The script starts the loader under this name.
const LOADER: &str = "ld.so";

/// Returns the content of each library that this `program` needs, by the name under which a host
/// must store it. Returns none for a static program, or without glibc. Blocks.
///
/// Other libraries of this process stay here, such as that of fakeroot.
pub(super) fn loaded_libraries(program: &[u8]) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut libraries = BTreeMap::new();
    if !cfg!(all(target_os = "linux", target_env = "gnu")) {
        return Ok(libraries);
    }

    let mut mapped = mapped_libraries()?;
    let mut needed = dynamic_names(program, DT_NEEDED).map_err(io::Error::other)?;
    while let Some(soname) = needed.pop() {
        let is_loader = soname.starts_with("ld-") || soname.starts_with("ld64.");
        let name = if is_loader { LOADER } else { &soname };
        if libraries.contains_key(name) {
            continue;
        }

        let missing = || io::Error::other(format!("{soname} is unreadable, or has been replaced"));
        let content = mapped.remove(&soname).ok_or_else(missing)?;
        needed.extend(dynamic_names(&content, DT_NEEDED).map_err(io::Error::other)?);
        libraries.insert(name.to_owned(), content);
    }
    Ok(libraries)
}

/// Returns the readable libraries in the memory of this process, by their sonames.
fn mapped_libraries() -> io::Result<BTreeMap<String, Vec<u8>>> {
    let maps = std::fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);
    // The path is the last field, and the only one with a slash.
    let paths = maps.lines().filter_map(|line| line.get(line.find('/')?..));
    let mut paths: Vec<_> = paths.filter(|path| path.contains(".so")).collect();
    paths.dedup();

    let read = |path| {
        let content = std::fs::read(path).ok()?;
        let soname = dynamic_names(&content, DT_SONAME).ok()?.pop()?;
        Some((soname, content))
    };
    Ok(paths.into_iter().filter_map(read).collect())
}

/// Returns the names with this `tag` in the dynamic section of a file.
fn dynamic_names(file: &[u8], tag: i64) -> Result<Vec<String>, ParseError> {
    let sections = ElfBytes::<AnyEndian>::minimal_parse(file)?.find_common_data()?;
    let (Some(entries), Some(names)) = (sections.dynamic, sections.dynsyms_strs) else {
        return Ok(Vec::new());
    };
    let entries = entries.iter().filter(|entry| entry.d_tag == tag);
    entries.map(|entry| names.get(entry.d_val() as usize).map(str::to_owned)).collect()
}
