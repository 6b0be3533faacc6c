//! The part of the result of a fetch that only the sender knows.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use octopii_transfer::internal::sentences::{
    WARNING_CODE, decode_entry_error, decode_warning, encode_entry_error, encode_warning,
};
use octopii_transfer::{FailedEntry, FailureReason, Receipt, TreeReport, Warning, WarningKind};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Maximum length of a path in a message, in bytes.
pub(super) const MAX_PATH: usize = 4096;
/// Maximum number of entries in a [`Summary`], and of characters in the text of one.
const MAX_ENTRIES: usize = TreeReport::MAX_LISTED;
const MAX_TEXT: usize = 160;

/// A [`SenderReport`] as it is sent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    sent_bytes: u64,
    resumed_bytes: u64,
    failed: u64,
    omitted: u64,
    /// Path, code and text of the first failed entries and warnings.
    failures: Vec<(ByteBuf, u16, String)>,
}

/// What the sender reports at the end of a fetch.
#[derive(Debug, Default)]
pub(crate) struct SenderReport {
    sent_bytes: u64,
    resumed_bytes: u64,
    failed: u64,
    omitted: u64,
    failures: Vec<FailedEntry>,
    warnings: Vec<Warning>,
    /// Whether further warnings can have been cut off.
    pub(super) may_lack_warnings: bool,
}

impl Summary {
    /// `is_mixed` is whether a single file has changed while it was read.
    pub(super) fn encode(receipt: &Receipt, is_mixed: bool) -> Self {
        let tree = receipt.tree.as_deref();
        let of_file = is_mixed.then(|| Warning::changed_while_read(PathBuf::new()));
        let warnings = tree.iter().flat_map(|tree| &tree.warnings).chain(&of_file);
        let (links, others): (Vec<_>, Vec<_>) =
            receipt.failures().iter().partition(|entry| is_minor(entry.error.reason));

        // A watch needs the vanished entries, so links must not take their room.
        let entries = others
            .into_iter()
            .map(failure_entry)
            .chain(warnings.map(warning_entry))
            .chain(links.into_iter().map(failure_entry));
        Self {
            sent_bytes: receipt.sent_bytes,
            resumed_bytes: receipt.resumed,
            failed: tree.map_or(0, |tree| tree.failed),
            omitted: tree.map_or(0, |tree| tree.omitted),
            failures: entries.take(MAX_ENTRIES).collect(),
        }
    }

    /// Checks the limits, and separates the warnings from the failures.
    pub(super) fn decode(self) -> SenderReport {
        let Self { sent_bytes, resumed_bytes, failed, omitted, failures: entries } = self;
        // A share of version 0.1.6 sends at most 128 entries.
        let may_lack_warnings = entries
            .last()
            .filter(|_| entries.len() == 128 || entries.len() >= MAX_ENTRIES)
            .is_some_and(|(_, code, _)| !is_minor(FailureReason::from_u16(*code)));

        let mut failures = Vec::new();
        let mut warnings = Vec::new();
        let entries = entries.into_iter().take(MAX_ENTRIES);
        for (path, code, text) in entries.filter(|(path, ..)| path.len() <= MAX_PATH) {
            let path = PathBuf::from(OsString::from_vec(path.into_vec()));
            // Applications can print the text on a terminal.
            let text = text.chars().filter(|c| !c.is_control()).take(MAX_TEXT).collect();
            if code == WARNING_CODE {
                warnings.push(decode_warning(path, text));
            } else {
                let error = decode_entry_error(FailureReason::from_u16(code), text);
                failures.push(FailedEntry { path, error });
            }
        }
        SenderReport {
            sent_bytes,
            resumed_bytes,
            failed,
            omitted,
            failures,
            warnings,
            may_lack_warnings,
        }
    }
}

impl SenderReport {
    /// Returns whether a file has changed while it was read.
    pub(super) fn is_mixed(&self) -> bool {
        self.warnings.iter().any(|warning| warning.kind == WarningKind::ChangedWhileRead)
    }

    /// Completes the report of the receiver. Without that of the sender, it has only the entries of
    /// the manifest, and all stored bytes count as sent.
    pub(super) fn complete(of_sender: Option<Self>, report: &mut TreeReport, wants_links: bool) {
        report.sent_bytes = report.stored_bytes;
        report.omitted = report.failed;
        if let Some(of_sender) = of_sender {
            of_sender.add_to(report);
        }

        // A share before version 0.2.0 has one reason for all links, and counts them as omitted.
        for entry in &mut report.failures {
            if entry.error.reason == FailureReason::Link && !wants_links {
                entry.error.reason = FailureReason::UnsupportedType;
            }
        }
        let errors = report.failures.iter().filter(|entry| !entry.error.reason.is_omission());
        report.omitted = report.omitted.min(report.failed.saturating_sub(errors.count() as u64));
    }

    fn add_to(self, report: &mut TreeReport) {
        report.sent_bytes = self.sent_bytes;
        report.resumed_bytes = self.resumed_bytes.min(report.stored_bytes);
        // Some failures have no entry in the manifest.
        let mut unlisted = self.failed.saturating_sub(report.failed);
        report.failed += unlisted;
        report.omitted = self.omitted.min(report.failed);

        let listed = &mut report.failures;
        for entry in self.failures {
            let is_same = |own: &&mut FailedEntry| {
                own.error.reason == entry.error.reason && own.path == entry.path
            };
            if let Some(own) = listed.iter_mut().find(is_same) {
                *own = entry;
            } else if unlisted > 0 && listed.len() < TreeReport::MAX_LISTED {
                unlisted -= 1;
                let at = listed.iter().take_while(|own| own.path < entry.path).count();
                listed.insert(at, entry);
            }
        }

        // The sender also repeats the warnings that it has got from this node.
        for warning in self.warnings {
            let is_same = |own: &Warning| own.kind == warning.kind && own.path == warning.path;
            if !report.warnings.iter().any(is_same) {
                report.warnings.push(warning);
            }
        }
    }
}

/// Returns whether entries with this reason come last in a summary.
fn is_minor(reason: FailureReason) -> bool {
    matches!(reason, FailureReason::Link | FailureReason::UnsupportedType)
}

fn failure_entry(entry: &FailedEntry) -> (ByteBuf, u16, String) {
    let text = encode_entry_error(&entry.error, MAX_TEXT);
    (encode_path(&entry.path), entry.error.reason.to_u16(), text)
}

fn warning_entry(warning: &Warning) -> (ByteBuf, u16, String) {
    (encode_path(&warning.path), WARNING_CODE, encode_warning(warning, MAX_TEXT).to_owned())
}

fn encode_path(path: &Path) -> ByteBuf {
    let path = path.as_os_str().as_bytes();
    ByteBuf::from(&path[..path.len().min(MAX_PATH)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fetch::fuzzing;

    /// The text that version 0.1.6 sends and expects.
    const MIXED: &str = "changed while it was read, so its copy can mix versions";

    fn report(warnings: Vec<Warning>) -> TreeReport {
        TreeReport { failed: 0, failures: Vec::new(), warnings, ..fuzzing::report() }
    }

    #[test]
    fn reworded_warning_of_the_sender_joins_that_of_the_receiver_for_one_file() {
        let own = decode_warning("log".into(), "the receiver cannot set the time".to_owned());
        let mut changed = Warning::changed_while_read("log".into());
        changed.message = "other words".to_owned();
        let summary = Summary::encode(&report(vec![own.clone(), changed]).into(), false);
        assert_eq!(summary.failures[1], (ByteBuf::from("log"), 12, MIXED.to_owned()));

        let mut fetched = report(vec![own]);
        SenderReport::complete(Some(summary.decode()), &mut fetched, true);
        let kinds: Vec<_> = fetched.warnings.iter().map(|warning| warning.kind).collect();
        assert_eq!(kinds, [WarningKind::Other, WarningKind::ChangedWhileRead]);
        assert_eq!((fetched.failed, fetched.failures), (0, vec![]));
    }

    #[test]
    fn only_a_warning_says_that_a_file_is_mixed() {
        let is_mixed = |path: &str, code, text: &str| {
            let failures = vec![(ByteBuf::from(path), code, text.to_owned())];
            Summary { failures, ..Summary::default() }.decode().is_mixed()
        };
        assert!(is_mixed("", WARNING_CODE, MIXED));
        assert!(!is_mixed(MIXED, WARNING_CODE, "the receiver cannot set the time"));
        assert!(!is_mixed(MIXED, FailureReason::Unreadable.to_u16(), MIXED));
    }
}
