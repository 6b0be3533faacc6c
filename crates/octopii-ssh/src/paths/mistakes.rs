//! Mistakes that only the host of a path can recognize. All functions block.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use octopii_vfs::internal::real_path;
use serde::{Deserialize, Serialize};

use super::shell::{expand_home, quoted};
use crate::error::Error;

/// A pattern that is a mistake if `dir` is the absolute form of the path on a host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SuspectPattern {
    /// The beginning of the pattern.
    pub dir: String,
    /// The error for that case.
    pub message: String,
}

impl SuspectPattern {
    /// Fails if the pattern begins with `path`.
    pub(crate) fn check(&self, path: &Path) -> Result<(), Error> {
        let own = real_path(&Path::new(".").join(path));
        if own.is_some() && own == real_path(self.dir.as_ref()) {
            return Err(Error::usage(&self.message));
        }
        Ok(())
    }
}

/// Fails if a name that the destination would create seems to be written for a shell, or to be a
/// port. After `./`, a name is meant as it is.
pub(crate) fn check_new_names(typed: &OsStr) -> Result<(), Error> {
    let names: Vec<_> = typed.as_bytes().split(|byte| *byte == b'/').collect();
    for (at, name) in names.iter().enumerate() {
        let (before, rest) = names.split_at(at);
        // `2022/` and `2022/05` are dates.
        let next = rest.get(1).and_then(|next| next.first());
        let may_be_port = before.is_empty() && next.is_some_and(|first| !first.is_ascii_digit());
        let Some(advice) = misreading(&String::from_utf8_lossy(name), may_be_port) else {
            continue;
        };

        let path = expand_home(OsStr::from_bytes(&names[..=at].join(&b'/')))?;
        if before.ends_with(&[b"."]) || path.symlink_metadata().is_ok() {
            continue;
        }
        let literal = [before, &[b"."], rest].concat().join(&b'/');
        return Err(Error::usage(format!(
            "{advice}; to create a path with exactly this name, write {}",
            quoted(OsStr::from_bytes(&literal))
        )));
    }
    Ok(())
}

/// Returns what the user probably means by one name of a path.
fn misreading(name: &str, may_be_port: bool) -> Option<String> {
    let starts_variable = |c: char| c.is_ascii_alphabetic() || "_{(".contains(c);
    let is_variable = name.strip_prefix('$').is_some_and(|rest| rest.starts_with(starts_variable));
    if is_variable || name.contains("\\ ") {
        return Some(format!(
            "no shell on the host expands {name}: quote the path only for your local shell, and \
             write ~/ for the home directory"
        ));
    }

    // Ports of ssh usually end like this, and dates rarely do.
    let port = name.parse::<u16>().ok().filter(|port| port % 100 == 22)?;
    (may_be_port && !name.starts_with('0')).then(|| {
        format!("{port} would be a new directory: for the ssh port, use -e 'ssh -p {port}'")
    })
}
