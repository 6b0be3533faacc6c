//! Patterns that begin with the whole path of a source or of its copy. Patterns are relative to the
//! directory, so these would match nothing.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use octopii::internal::real_path;
use octopii_ssh::internal::paths::SuspectPattern;

use super::FilterPatterns;
use super::mistakes::names;
use crate::exit::Failure;

/// Limits for the patterns that a host checks, which must fit into its request.
const MAX_SUSPECTS: usize = 8;
const MAX_SUSPECT_LEN: usize = 256;

/// The end of a transfer that a path belongs to.
#[derive(Clone, Copy)]
pub(in crate::plan) enum TransferEnd {
    Source,
    Destination,
}

impl FilterPatterns {
    /// Fails if a pattern begins with the `whole` path of a directory, although the patterns know
    /// that directory only by the path `source`.
    pub(in crate::plan) fn check_whole_path(
        &self,
        whole: &Path,
        source: &Path,
        end: TransferEnd,
    ) -> Result<(), Failure> {
        for pattern in self.typed() {
            if let Some(rest) = below(pattern, whole)
                && !names(pattern, source)
            {
                return Err(Failure::usage(describe(pattern, rest, end)));
            }
        }
        Ok(())
    }

    /// Like [`check_whole_path`](Self::check_whole_path), for each absolute form of a `local` path.
    pub(in crate::plan) fn check_local_path(
        &self,
        local: &Path,
        source: &Path,
        end: TransferEnd,
    ) -> Result<(), Failure> {
        self.absolute_forms(local).iter().try_for_each(|it| self.check_whole_path(it, source, end))
    }

    /// Fails if a pattern is meant to match a local `source` itself, by its absolute path.
    pub(in crate::plan) fn check_source_itself(&self, source: &Path) -> Result<(), Failure> {
        let (Some(parent), Some(name)) = (source.parent(), source.file_name()) else {
            return Ok(());
        };
        for parent in self.absolute_forms(parent) {
            for pattern in self.typed() {
                if let Some(rest) = below(pattern, &parent)
                    && !rest.trim_end_matches('/').contains('/')
                    && names(rest, name.as_ref())
                    && !names(pattern, source)
                {
                    return Err(Failure::usage(describe(pattern, rest, TransferEnd::Source)));
                }
            }
        }
        Ok(())
    }

    /// Returns the patterns that can begin with the absolute path of a directory on a host, which
    /// only that host knows. The directory has this `name`, and the patterns know it as `source`.
    ///
    /// The typed path of a source is the directory itself, and that of a destination its parent.
    pub(in crate::plan) fn suspects(
        &self,
        name: &OsStr,
        source: &Path,
        end: TransferEnd,
    ) -> Vec<SuspectPattern> {
        let mut suspects = Vec::<SuspectPattern>::new();
        let is_candidate = |it: &&str| it.starts_with('/') && it.len() <= MAX_SUSPECT_LEN;
        for pattern in self.typed().filter(is_candidate) {
            for whole in Path::new(pattern).ancestors().filter(|it| it.file_name() == Some(name)) {
                let Some(rest) = below(pattern, whole) else { continue };
                let dir = match end {
                    TransferEnd::Source => whole,
                    TransferEnd::Destination => whole.parent().unwrap_or(whole),
                };
                let dir = dir.to_string_lossy().into_owned();
                if !names(pattern, source) && suspects.iter().all(|known| known.dir != dir) {
                    suspects.push(SuspectPattern { dir, message: describe(pattern, rest, end) });
                }
            }
        }
        suspects.truncate(MAX_SUSPECTS);
        suspects
    }

    /// Like [`suspects`](Self::suspects), for the copies of all `sources`.
    pub(in crate::plan) fn suspects_of_copies(
        &self,
        sources: &[(&Path, OsString)],
    ) -> Vec<SuspectPattern> {
        let of_copy = |(source, name): &(&Path, OsString)| {
            self.suspects(name, source, TransferEnd::Destination)
        };
        sources.iter().flat_map(of_copy).take(MAX_SUSPECTS).collect()
    }

    /// Returns a local path as the shell would show it, and without symbolic links. Returns nothing
    /// if no pattern is absolute, because a shell can pass thousands of paths.
    fn absolute_forms(&self, local: &Path) -> Vec<PathBuf> {
        if !self.typed().any(|pattern| pattern.starts_with('/')) {
            return Vec::new();
        }
        let shown = Path::new(&std::env::var_os("PWD").unwrap_or_default()).join(local);
        let real = real_path(&Path::new(".").join(local));
        // A program that starts this one can leave its own `PWD`.
        let is_same = shown.is_absolute() && real_path(&shown) == real;
        real.into_iter().chain(is_same.then_some(shown)).collect()
    }
}

/// Returns the rest of a pattern that begins with `dir`.
fn below<'a>(pattern: &'a str, dir: &Path) -> Option<&'a str> {
    dir.file_name()?;
    let rest = Path::new(pattern).strip_prefix(dir).ok()?.to_str().filter(|it| !it.is_empty())?;
    // A slash at the end belongs to the pattern.
    Some(&pattern[pattern.rfind(rest)?..])
}

fn describe(pattern: &str, rest: &str, end: TransferEnd) -> String {
    // A slash in the middle anchors a pattern too, so the first one makes no difference.
    let literal = pattern.strip_prefix('/').map_or_else(|| format!("/{pattern}"), str::to_owned);
    format!(
        "the pattern {pattern} starts with the path of the {end}, but patterns are relative to the \
         copied directory: write /{rest}; if that whole path exists inside the directory, write \
         {literal}"
    )
}

impl fmt::Display for TransferEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Source => "source",
            Self::Destination => "destination",
        })
    }
}
