//! The names of a large directory, in little memory.

use std::ffi::{CStr, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// Iterator over the names in a directory, sorted by their bytes and without repetitions. A name
/// takes 9 bytes and its length.
#[derive(Debug, Clone, Default)]
pub struct Names {
    /// All names, each with a NUL at its end.
    bytes: Vec<u8>,
    /// Starts of the remaining names, the next one last.
    starts: Vec<usize>,
}

impl Names {
    /// Adds a name. [`sorted`](Self::sorted) must follow.
    fn push(&mut self, name: &[u8]) {
        self.starts.push(self.bytes.len());
        self.bytes.extend_from_slice(name);
        self.bytes.push(0);
    }

    /// Like [`push`](Self::push), but skips `.` and `..`.
    pub(crate) fn push_entry(&mut self, name: &CStr) {
        if !matches!(name.to_bytes(), b"." | b"..") {
            self.push(name.to_bytes());
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.starts.is_empty()
    }

    pub(crate) fn sorted(mut self) -> Self {
        // NUL is the lowest byte, so the bytes behind a name decide nothing.
        self.starts.sort_unstable_by(|a, b| self.bytes[*b..].cmp(&self.bytes[*a..]));
        // XFS lists a name twice if it is removed and created again during the listing.
        let name = |start: usize| self.bytes[start..].iter().take_while(|byte| **byte != 0);
        self.starts.dedup_by(|a, b| name(*a).eq(name(*b)));
        self
    }
}

impl FromIterator<OsString> for Names {
    fn from_iter<I: IntoIterator<Item = OsString>>(names: I) -> Self {
        let mut all = Self::default();
        names.into_iter().for_each(|name| all.push(name.as_bytes()));
        all.sorted()
    }
}

impl Iterator for Names {
    type Item = OsString;

    fn next(&mut self) -> Option<OsString> {
        let name = self.bytes[self.starts.pop()?..].split(|byte| *byte == 0).next()?;
        Some(OsStr::from_bytes(name).to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_is_that_of_the_bytes() {
        let mut names = ["a", "zz", "a\u{1}", "ab", "B", "\u{e9}", "a.b", "z"].map(OsString::from);
        let listed: Vec<_> = names.iter().cloned().collect::<Names>().collect();
        names.sort();
        assert_eq!(listed, names);
    }

    #[test]
    fn repeated_names_count_once() {
        let names: Names =
            ["a", "ab", "b", "a", "ab", "a"].map(OsString::from).into_iter().collect();
        assert_eq!(names.collect::<Vec<_>>(), ["a", "ab", "b"]);
    }
}
