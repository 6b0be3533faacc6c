//! Reports the errors of the sources. After one that can leave a gap in the list, `--delete`
//! removes nothing.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use octopii_transfer::internal::ViewError;
use parking_lot::Mutex;

use crate::change::{Change, ChangeCallback};
use crate::error::describe;
use crate::options::Options;

/// Maximum number of errors that are remembered.
const MAX_REPORTED: usize = 4096;

pub(super) struct SourceErrorReporter {
    report: ChangeCallback,
    /// An entry is looked up several times, but its error is reported once.
    reported: Mutex<BTreeSet<String>>,
    /// Whether a gap stops the removals, and whether one has done so.
    is_careful: bool,
    has_stopped: AtomicBool,
}

impl SourceErrorReporter {
    pub(super) fn new(options: &Options, report: ChangeCallback) -> Self {
        let is_careful = options.delete && !options.ignore_errors;
        Self { report, reported: Mutex::default(), is_careful, has_stopped: false.into() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reported.lock().is_empty()
    }

    pub(super) fn stop_removals(&self) -> bool {
        self.has_stopped.load(Ordering::Relaxed)
    }

    pub(super) fn notice(&self, line: String) {
        (self.report)(Change::Notice(line));
    }

    pub(super) fn once(&self, message: String) {
        let mut reported = self.reported.lock();
        if reported.len() == MAX_REPORTED {
            reported.clear();
        }
        if reported.insert(message.clone()) {
            (self.report)(Change::Error(message));
        }
    }

    pub(super) fn unreadable(&self, path: &Path, error: &io::Error) {
        self.gap(format!("cannot read {path:?}: {}", describe(error)));
    }

    /// Reports an error after which the list can lack entries.
    pub(super) fn gap(&self, message: String) {
        self.once(message);
        self.stop();
    }

    /// Notes an error of an entry that the sender reports itself.
    pub(super) fn note(&self, error: &io::Error) {
        if !is_left_out(error) && error.kind() != io::ErrorKind::NotFound {
            self.stop();
        }
    }

    fn stop(&self) {
        if self.is_careful && !self.has_stopped.swap(true, Ordering::Relaxed) {
            self.notice("IO error encountered -- skipping file deletion".to_owned());
        }
    }
}

pub(super) fn is_left_out(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<ViewError>())
}
