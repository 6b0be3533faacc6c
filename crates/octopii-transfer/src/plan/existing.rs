//! Treatment of received files and directories whose name exists.

use std::fmt;
use std::str::FromStr;

use crate::{FailureCode, TransferError};

/// What the receiver does if a file or directory with the same name already exists.
///
/// Under every policy, a file is not sent if the receiver already has its content under this name.
/// The receiver then creates no numbered copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Existing {
    /// Keeps both. The new file or directory gets a numeric suffix: `name (1)`, `name (2)` and so
    /// on. However, a directory that comes from the same source as the existing one updates it.
    /// A file in it that was edited at the receiver is first renamed to `name (edited 1)`.
    #[default]
    KeepBoth,
    /// Replaces the existing file in one atomic step, after the new one is complete and durable.
    /// The new file keeps the owner, group, ACL and extended attributes of the old one.
    /// Updates an existing directory in this way, file by file, and keeps its other files. Refuses
    /// a name that belongs to anything else, such as a symlink or a device, with
    /// [`FailureCode::Exists`].
    Replace,
    /// Keeps the existing file or directory, and refuses the new one with [`FailureCode::Skipped`].
    Skip,
    /// Refuses the new file or directory with [`FailureCode::Exists`].
    Refuse,
}

impl Existing {
    const WORDS: [(Self, &str); 4] = [
        (Self::KeepBoth, "keep-both"),
        (Self::Replace, "replace"),
        (Self::Skip, "skip"),
        (Self::Refuse, "refuse"),
    ];

    /// Returns the refusal of a file or directory with an existing name.
    pub(crate) fn refusal(self) -> TransferError {
        match self {
            Self::Skip => TransferError::unacceptable(
                FailureCode::Skipped,
                "the name exists at the receiver, which is set to skip existing files and \
                 directories",
            ),
            _ => {
                let message = "the name exists at the receiver; send it under another name";
                TransferError::unacceptable(FailureCode::Exists, message)
            }
        }
    }
}

/// Displays the word for the command line and for configuration files.
impl fmt::Display for Existing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = Self::WORDS.into_iter().find(|(existing, _)| existing == self);
        f.write_str(word.map_or("", |(_, word)| word))
    }
}

impl FromStr for Existing {
    type Err = &'static str;

    fn from_str(word: &str) -> Result<Self, Self::Err> {
        let found = Self::WORDS.into_iter().find(|(_, known)| *known == word);
        found.map(|(existing, _)| existing).ok_or("use keep-both, replace, skip or refuse")
    }
}
