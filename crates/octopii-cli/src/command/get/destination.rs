//! The messages of `octopii get` about its local destination.

use std::path::{Path, PathBuf};

use octopii::TransferError;
use octopii::transfer::{FetchError, TransferPlan, decode_name, display_path};
use octopii_ssh::internal::paths::quoted;

use crate::output::log::ADVICE;

/// The place of one source, as it was before the fetch.
pub(super) struct LocalDestination<'a> {
    typed: &'a Path,
    /// The path of the copy inside `typed`, if that is a directory to fetch into.
    inside: Option<PathBuf>,
    /// Whether `typed` is an existing directory without a final slash. A file goes into it, but it
    /// is the name for a directory.
    lacks_slash: bool,
}

impl<'a> LocalDestination<'a> {
    /// `name` is the last name of the source.
    pub(super) fn new(typed: &'a Path, name: &Path, options: &TransferPlan) -> Self {
        let has_slash = typed.as_os_str().as_encoded_bytes().ends_with(b"/");
        // With `--as`, or as `.` or `..`, the path cannot be the name of the copy either.
        let is_container = has_slash || typed.file_name().is_none() || options.name().is_some();
        let lacks_slash = !is_container && typed.is_dir();
        if !is_container && !lacks_slash {
            return Self { typed, inside: None, lacks_slash };
        }

        let inside = match options.name() {
            Some(renamed) => typed.join(decode_name(renamed)),
            None => typed.join(name),
        };
        Self { typed, inside: Some(inside), lacks_slash }
    }

    /// Returns whether the path of the copy depends on the kind of the source.
    pub(super) fn lacks_slash(&self) -> bool {
        self.lacks_slash
    }

    /// Returns the path that the copy gets, unless it needs a number.
    pub(super) fn copy(&self, is_directory: bool) -> &Path {
        if self.lacks_slash && is_directory {
            self.typed
        } else {
            self.inside.as_deref().unwrap_or(self.typed)
        }
    }

    /// Returns a message about the copy with its path, and with the advice of a slash where that
    /// would help.
    pub(super) fn describe(&self, message: impl std::fmt::Display, is_directory: bool) -> String {
        let copy = display_path(self.copy(is_directory));
        if self.lacks_slash && is_directory {
            return format!("{copy}: {message}; {}", self.advise_slash());
        }
        format!("{copy}: {message}")
    }

    /// Warns that the `copy` has got a number.
    pub(super) fn warn_of_number(&self, copy: &Path) {
        if !self.lacks_slash || copy.starts_with(self.typed) {
            return warn_of_number(copy);
        }
        let copy = display_path(copy);
        let into = self.advise_slash();
        let update = self.advise_update();
        tracing::warn!(
            target: ADVICE,
            "the name already exists with different content, so the copy is {copy}; {into}; \
             {update}"
        );
    }

    fn advise_update(&self) -> String {
        // `--as` does not follow a symlink.
        let real = self.typed.canonicalize().unwrap_or_else(|_| Path::new(".").join(self.typed));
        let parent = real.with_file_name("");
        let name = real.file_name().unwrap_or_default();
        format!(
            "to overwrite the files in the directory itself, use this destination: {} --as={} \
             --existing replace",
            quoted(parent.as_os_str()),
            quoted(name)
        )
    }

    fn advise_slash(&self) -> String {
        format!(
            "to fetch into the directory, add a trailing slash, as in {}",
            quoted(self.typed.join("").as_os_str())
        )
    }
}

const UPDATE: &str =
    "to update the existing file, add --existing replace (for a directory, also add --as NAME)";

pub(super) fn warn_of_number(copy: &Path) {
    let copy = display_path(copy);
    tracing::warn!(
        target: ADVICE,
        "the name already exists with different content, so the copy is {copy}; {UPDATE}"
    );
}

/// Returns whether the destination has caused an error. Most of these are worded for the sender,
/// and have no path.
pub(super) fn is_cause_of(error: &FetchError) -> bool {
    use TransferError::{StorageFull, Store, Unacceptable};
    matches!(error, FetchError::Transfer(Unacceptable(_) | StorageFull(_) | Store { .. }))
}
