//! The messages of `octopii get` about its local destination.

use std::path::{Path, PathBuf};

use octopii::TransferError;
use octopii::transfer::{FailureCode, FetchError, TransferPlan, decode_name, display_path};

use crate::output::log::ADVICE;

/// The place of one source.
pub(super) struct LocalDestination {
    /// The path that the copy gets, unless it needs a number.
    pub(super) copy: PathBuf,
    /// Whether the default policy between peers applies.
    has_default_policy: bool,
}

impl LocalDestination {
    /// `name` is the last name of the source.
    pub(super) fn new(typed: &Path, name: &Path, options: &TransferPlan) -> Self {
        let has_slash = typed.as_os_str().as_encoded_bytes().ends_with(b"/");
        let copy = match options.name() {
            Some(renamed) => typed.join(decode_name(renamed)),
            None if has_slash || typed.join(name).symlink_metadata().is_ok() => typed.join(name),
            // An existing directory can be the copy, or its parent. Only the fetch can tell.
            None => typed.to_owned(),
        };
        Self { copy, has_default_policy: options.chosen_existing().is_none() }
    }

    /// Returns the message for an error that the destination has caused.
    pub(super) fn describe(&self, error: &FetchError) -> String {
        let is_taken = matches!(
            error,
            FetchError::Transfer(TransferError::Unacceptable(refusal))
                if refusal.code == FailureCode::Exists
        );
        let advice = if is_taken && self.has_default_policy && self.copy.is_dir() {
            ", or add --existing replace to update this directory from another one"
        } else {
            ""
        };
        format!("{}: {error}{advice}", display_path(&self.copy))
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
