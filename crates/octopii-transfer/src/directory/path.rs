//! Validation of names in a received directory.

use crate::protocol::name::check_component;

/// Maximum length of a name in bytes, as in most file systems.
pub(crate) const MAX_NAME: usize = 255;

/// Maximum depth of nested directories. No deeper one has a path within [`MAX_DIRECTORY_PATH`].
pub(crate) const MAX_DEPTH: usize = 2048;

/// Maximum length of the path of a directory from the root, in bytes. It is the limit of the
/// kernel.
pub(crate) const MAX_DIRECTORY_PATH: usize = 4095;

/// Checks the name of an entry. It must be a single path component, and not that of one of
/// Octopii's own files. All other bytes are valid, so that directories arrive unchanged.
pub(crate) fn check_entry_name(name: &[u8]) -> Result<(), &'static str> {
    if name.len() > MAX_NAME {
        return Err("the name is longer than 255 bytes");
    }
    check_component(name)
}

/// Returns whether a symbolic link stays inside the root directory. The link is `depth` directories
/// below the root.
///
/// The target must be relative and can start with at most `depth` components `..`. After a name,
/// `..` is not allowed, because the name could be another link.
pub(crate) fn stays_inside(target: &[u8], depth: usize) -> bool {
    if target.is_empty() || target[0] == b'/' || target.contains(&0) {
        return false;
    }
    let mut up = 0;
    let mut named = false;
    for part in target.split(|b| *b == b'/') {
        match part {
            b".." if named => return false,
            b".." => up += 1,
            b"" | b"." => {}
            _ => named = true,
        }
    }
    up <= depth
}

/// Returns the target of a link without pairs of a name and `..`. It has the same meaning if these
/// names are directories.
pub(crate) fn direct_target(target: &[u8]) -> Vec<u8> {
    if target.starts_with(b"/") {
        return target.to_owned();
    }
    let mut names: Vec<&[u8]> = Vec::new();
    for name in target.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." if names.last().is_some_and(|last| *last != b"..") => drop(names.pop()),
            _ => names.push(name),
        }
    }
    if names.is_empty() { b".".to_vec() } else { names.join(&b'/') }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_names_pass_and_hostile_ones_do_not() {
        let long = [b'x'; 255];
        for name in [
            &b"a"[..],
            b"..a",
            b"a:b",
            b"a\\b",
            b"a\nb",
            b"\x1b[2J",
            b"\xff\xfe",
            "\u{e9}".as_bytes(),
            b" ",
            b"-rf",
            &long,
        ] {
            assert_eq!(check_entry_name(name), Ok(()), "{name:?}");
        }
        let long = [b'x'; 256];
        for name in [
            &b""[..],
            b".",
            b"..",
            b"/",
            b"a/b",
            b"/etc",
            b"a\0b",
            b".octopii-trees",
            b".octopii-0.new",
            &long,
        ] {
            assert!(check_entry_name(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn links_stay_inside() {
        for (target, depth) in [
            (&b"a"[..], 0),
            (b"a/b", 0),
            (b"../a", 1),
            (b"../../a/b", 2),
            (b"./a", 0),
            (b"..", 1),
            (b"a//b/", 0),
        ] {
            assert!(stays_inside(target, depth), "{target:?}");
        }
        for (target, depth) in [
            (&b""[..], 3),
            (b"/a", 3),
            (b"..", 0),
            (b"../a", 0),
            (b"../../a", 1),
            (b"a/..", 3),
            (b"a/../../b", 3),
            (b"../a/../..", 3),
            (b"a\0", 0),
            (b"//", 5),
        ] {
            assert!(!stays_inside(target, depth), "{target:?}");
        }
    }
}
