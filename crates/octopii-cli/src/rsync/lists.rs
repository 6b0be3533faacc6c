//! Reads the lists and rule files that the options name.

use std::ffi::OsStr;
use std::io::{self, Read};

use rustix::fs::OFlags;

use super::links;
use super::options::Options;

/// Maximum size of all lists and rule files of a run, in bytes.
pub(super) const MAX_LISTS: usize = 128 << 20;

impl Options {
    /// Returns the content of a list or rule file on the machine of the command. `-` is standard input. The command
    /// reads each file once, before the login, and the host gets the same content.
    pub(super) fn read(&self, name: &OsStr) -> io::Result<Vec<u8>> {
        let mut lists = self.lists.lock();
        if !lists.contains_key(name) && !self.is_remote {
            let file: Box<dyn Read> = if name == "-" {
                Box::new(io::stdin())
            } else {
                Box::new(links::open_file(self, name.as_ref(), OFlags::RDONLY)?)
            };
            let mut content = Vec::new();
            let room = MAX_LISTS - lists.values().map(Vec::len).sum::<usize>();
            if file.take(room as u64 + 1).read_to_end(&mut content)? > room {
                return Err(io::Error::other("the lists are larger than 128 MiB: split the run"));
            }
            lists.insert(name.to_owned(), content);
        }
        lists.get(name).cloned().ok_or_else(|| io::Error::other("the command has not sent this file"))
    }
}
