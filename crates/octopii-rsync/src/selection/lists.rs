//! Reads the lists and rule files that the options name, and the rule files of directories.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use octopii_vfs::{RealVfs, read_file};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::utf16::{SAVE_AS_UTF8, is_blank, is_utf16};
use crate::change::{Change, ChangeCallback};
use crate::links;
use crate::options::Options;

/// Maximum size of all lists and rule files of a run, in bytes.
pub(crate) const MAX_LISTS: usize = 128 << 20;

/// Maximum size of a rule file in a directory, in bytes.
const MAX_RULES: u64 = 4 << 20;

/// Maximum number of rule files with a warning.
const MAX_WARNINGS: usize = 1024;

/// Reads the rule files that directories have.
///
/// One in UTF-16 causes only a warning. Such a `.gitignore` can lie anywhere in a backup, which
/// rsync completes.
#[derive(Default)]
pub(crate) struct RuleFiles {
    report: Option<ChangeCallback>,
    from0: bool,
    /// A file is read several times, but gets one warning.
    warned: Mutex<BTreeSet<PathBuf>>,
}

impl Options {
    /// Returns the content of a list or rule file on the machine of the command. `-` is standard
    /// input. The command reads each file once, before the login, and the host gets the same
    /// content.
    pub(crate) fn read(&self, name: &OsStr) -> io::Result<Vec<u8>> {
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
                return Err(io::Error::other(
                    "the file lists and filter files are larger than 128 MiB in total: split the \
                     transfer into several commands",
                ));
            }
            if is_utf16(&content, self.from0) {
                if !is_blank(&content) {
                    return Err(io::Error::other(SAVE_AS_UTF8));
                }
                content.clear();
            }
            lists.insert(name.to_owned(), content);
        }
        lists.get(name).cloned().ok_or_else(|| {
            io::Error::other(
                "the host did not receive this file list or filter file from your machine: run the \
                 same version of Octopii on both sides, and report a bug if the error persists",
            )
        })
    }
}

impl RuleFiles {
    pub(crate) fn new(options: &Options, report: ChangeCallback) -> Self {
        let files = Self { report: Some(report), from0: options.from0, warned: Mutex::default() };
        // The parser reads this file itself, and reports its other errors.
        if options.cvs_exclude
            && let Some(home) = std::env::home_dir()
        {
            drop(files.read(&home.join(".cvsignore")));
        }
        files
    }

    pub(crate) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        // Opening a pipe would wait for ever.
        if !path.metadata()?.is_file() {
            return Ok(Vec::new());
        }
        let content = read_file(&RealVfs, path, MAX_RULES)?;
        if is_utf16(&content, self.from0) && !is_blank(&content) {
            self.warn(path);
        }
        Ok(content)
    }

    fn warn(&self, path: &Path) {
        let mut warned = self.warned.lock();
        if let Some(report) = &self.report
            && warned.len() < MAX_WARNINGS
            && warned.insert(path.to_owned())
        {
            report(Change::Warning(format!(
                "the rules in {path:?} match nothing, because {SAVE_AS_UTF8}"
            )));
        }
    }
}

impl fmt::Debug for RuleFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RuleFiles").finish_non_exhaustive()
    }
}
