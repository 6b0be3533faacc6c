//! Reads the lists and rule files that the options name, and the rule files of directories.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use octopii_vfs::RealVfs;
use octopii_vfs::internal::{decode_saved, read_file};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use crate::change::{Change, ChangeCallback};
use crate::links;
use crate::options::Options;

/// Maximum size of all lists and rule files of a run, in bytes.
pub(crate) const MAX_LISTS: usize = 128 << 20;

/// Describes a file whose lines rsync would cut off, after its name.
const HAS_NUL: &str = "the file has NUL characters, as in UTF-16: save it as UTF-8, or add --from0 \
    if they separate its lines";

/// Maximum size of a rule file in a directory, in bytes.
const MAX_RULES: u64 = 4 << 20;

/// Maximum number of rule files with a warning.
const MAX_WARNINGS: usize = 1024;

/// Reads the rule files that directories have.
///
/// They are not decoded, because neither rsync nor git does that. A `.gitignore` in UTF-16 would
/// otherwise keep tracked files out of a backup.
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
            let room = MAX_LISTS.saturating_sub(lists.values().map(Vec::len).sum());
            if file.take(room as u64 + 1).read_to_end(&mut content)? > room {
                return Err(io::Error::other(
                    "the file lists and filter files are larger than 128 MiB in total: split the \
                     transfer into several commands",
                ));
            }
            let content = decode_saved(&content)?;
            if content.contains(&0) && !self.from0 {
                return Err(io::Error::other(HAS_NUL));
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
        if content.contains(&0) && !self.from0 {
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
                "the rules in {path:?} match nothing, because {HAS_NUL}"
            )));
        }
    }
}

impl fmt::Debug for RuleFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RuleFiles").finish_non_exhaustive()
    }
}
