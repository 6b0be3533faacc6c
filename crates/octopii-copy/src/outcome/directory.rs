//! The counts of one directory.

use std::fmt;
use std::path::PathBuf;

use octopii_transfer::{
    Digest, FailedEntry, FailureReason, TreeReport, Warning, WarningKind, display_path,
};
use serde::{Deserialize, Serialize};

use super::fields;

/// A [`TreeReport`] as the user gets it. That type describes the fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of `TreeReport`")]
pub struct DirectoryReport {
    #[serde(flatten, with = "fields::name")]
    pub name: PathBuf,
    pub stored: u64,
    /// Total size of the stored files.
    pub bytes: u64,
    pub sent_bytes: u64,
    pub resumed_bytes: u64,
    pub unchanged: u64,
    pub directories: u64,
    pub removed: u64,
    pub retries: u32,
    pub stored_before: u64,
    pub stored_bytes_before: u64,
    pub removed_before: u64,
    pub omitted: u64,
    /// Does not include the omitted entries.
    pub failed: u64,
    pub failures: Vec<EntryProblem>,
    pub warnings: Vec<EntryProblem>,
    pub manifest_sha256: Digest,
}

/// A failed or omitted entry, or a warning. Scripts can read them alike.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EntryProblem {
    /// The path inside the directory.
    #[serde(flatten, with = "fields::path")]
    pub path: PathBuf,
    /// The cause, for programs.
    pub kind: ProblemKind,
    /// A short label for the cause.
    pub reason: String,
    /// The description.
    pub message: String,
    /// The description, with the `reason` if that adds to it.
    pub text: String,
}

/// The kinds of an [`EntryProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The entry has failed.
    Failed,
    /// The entry is a refused symlink. A directory often has many.
    Link,
    /// The sender has left the entry out.
    Omitted,
    /// A warning: the copy can mix versions.
    ChangedWhileRead,
    /// A warning: the destination is left out of its own copy.
    OwnCopy,
    /// Any other warning.
    Other,
}

impl fmt::Display for EntryProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = if self.path.is_empty() { ".".to_owned() } else { display_path(&self.path) };
        write!(f, "{path}: {}", self.text)
    }
}

impl From<TreeReport> for DirectoryReport {
    fn from(report: TreeReport) -> Self {
        Self {
            name: report.name,
            stored: report.stored,
            bytes: report.stored_bytes,
            sent_bytes: report.sent_bytes,
            resumed_bytes: report.resumed_bytes,
            unchanged: report.unchanged,
            directories: report.directories,
            removed: report.removed,
            retries: report.retries,
            stored_before: report.stored_before,
            stored_bytes_before: report.stored_bytes_before,
            removed_before: report.removed_before,
            omitted: report.omitted,
            failed: report.failed - report.omitted,
            failures: report.failures.into_iter().map(EntryProblem::from).collect(),
            warnings: report.warnings.into_iter().map(EntryProblem::from).collect(),
            manifest_sha256: report.manifest,
        }
    }
}

impl From<FailedEntry> for EntryProblem {
    fn from(FailedEntry { path, error }: FailedEntry) -> Self {
        let kind = match error.reason {
            FailureReason::Link => ProblemKind::Link,
            reason if reason.is_omission() => ProblemKind::Omitted,
            _ => ProblemKind::Failed,
        };
        let text = error.to_string();
        Self { path, kind, reason: error.reason.to_string(), message: error.message, text }
    }
}

impl From<Warning> for EntryProblem {
    fn from(Warning { path, kind, message, .. }: Warning) -> Self {
        let kind = match kind {
            WarningKind::ChangedWhileRead => ProblemKind::ChangedWhileRead,
            WarningKind::OwnCopy => ProblemKind::OwnCopy,
            _ => ProblemKind::Other,
        };
        let text = message.clone();
        Self { path, kind, reason: "attribute not set".into(), message, text }
    }
}
