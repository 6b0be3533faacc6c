//! Rules for file names that come from a sender.

/// Maximum length of a name in bytes. File systems allow 255, and a number like ` (1)` must fit too.
const MAX_NAME: usize = 240;

/// Prefix of partial files. Names from senders must not begin with it.
pub(crate) const TEMPORARY_PREFIX: &str = ".octopii-";

/// Checks that `name` is a single path component that is safe to create.
///
/// The error describes the defect. These names are refused:
/// - an empty name, `.` and `..`
/// - a name with `/` or NUL
/// - a name longer than 240 bytes
/// - a name with the prefix of Octopii's partial files
///
/// All other characters are valid, so that files keep their names. Control characters can change the state of a
/// terminal: print names with [`display_path`](crate::display_path).
pub fn check_file_name(name: &str) -> Result<(), &'static str> {
    if name.len() > MAX_NAME {
        return Err("the name is longer than 240 bytes");
    }
    check_component(name.as_bytes())
}

/// Checks a name of a file or directory, except its length.
pub(crate) fn check_component(name: &[u8]) -> Result<(), &'static str> {
    if name.is_empty() {
        return Err("the name is empty");
    }
    if name == b"." || name == b".." {
        return Err("the name stands for a directory");
    }
    if name.contains(&b'/') {
        return Err("the name contains a slash");
    }
    if name.contains(&0) {
        return Err("the name contains a NUL character");
    }
    if name.starts_with(TEMPORARY_PREFIX.as_bytes()) {
        return Err("the name begins like Octopii's own files");
    }
    Ok(())
}

/// Describes a name that the file system does not accept. Mentions the first character that some file systems
/// do not store.
pub(crate) fn unsupported_name(name: &str) -> String {
    let reason = match name.chars().find(|c| c.is_control() || "\\:*?\"<>|".contains(*c)) {
        Some(c) => format!("the character {c:?} in the name"),
        None => "the name".to_owned(),
    };
    format!("the file system there does not accept {reason}; send the file under another name")
}

/// Highest number in a file name. If all these names exist, the transfer fails.
pub(crate) const MAX_NUMBER: u32 = 9999;

/// Returns the `n`th candidate for a file name: the name itself, `name (1).ext`, `name (2).ext` and so on.
pub(crate) fn numbered(name: &str, n: u32) -> String {
    if n == 0 {
        return name.to_owned();
    }
    match name.rfind('.') {
        // A leading dot marks a hidden file, not an extension.
        Some(dot) if dot > 0 => format!("{} ({n}){}", &name[..dot], &name[dot..]),
        _ => format!("{name} ({n})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_pass() {
        for name in [
            "a",
            "report.pdf",
            ".hidden",
            "…",
            "naïve file (1).txt",
            "..a",
            "a..",
            "a:b",
            "a\\b",
            "a\nb",
            &"x".repeat(240),
        ] {
            assert_eq!(check_file_name(name), Ok(()), "{name}");
        }
    }

    #[test]
    fn hostile_names_do_not() {
        let long = "x".repeat(241);
        let hostile = ["", ".", "..", "/", "/etc/passwd", "../up", "a/b", "a\0b", ".octopii-0.part", &long];
        for name in hostile {
            assert!(check_file_name(name).is_err(), "{name:?} must be refused");
        }
    }

    #[test]
    fn numbers_go_before_the_extension() {
        assert_eq!(numbered("a.tar", 0), "a.tar");
        assert_eq!(numbered("a.tar", 2), "a (2).tar");
        assert_eq!(numbered("noext", 1), "noext (1)");
        assert_eq!(numbered(".bashrc", 1), ".bashrc (1)");
    }
}
