//! Collects the warnings of a transfer, such as attributes that the receiver could not set.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use octopii_vfs::{Timestamp, VfsDir};
use parking_lot::Mutex;

use crate::protocol::framing::MAX_MESSAGE;
use crate::protocol::sentences::cut;
use crate::{Warning, WarningKind, display_path};

/// Maximum number of warnings for one transfer.
pub(crate) const MAX_WARNINGS: usize = 64;

/// Maximum number of these that name a single entry, although others can have the same cause.
const MAX_NAMED: usize = 24;

/// Maximum number of lines of advice that the sender of one transfer gets.
pub(crate) const MAX_ADVICE: usize = 3;

/// The cause of all entries for whose own causes there is no room.
const TOO_MANY: &str =
    "some attributes were not set; the reason is omitted, because there are too many warnings";

/// Warnings of one transfer. Entries with the same cause share one warning.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    causes: Mutex<BTreeMap<String, AffectedEntries>>,
    /// The entries that have a warning of their own, with its cause.
    named: Mutex<Vec<(String, AffectedEntries)>>,
    /// Whether the log has a line about a lost ACL.
    has_lost_acl: AtomicBool,
    /// Lines of advice, until the sender gets them.
    advice: Mutex<Vec<String>>,
    advice_count: AtomicUsize,
}

#[derive(Debug)]
struct AffectedEntries {
    kind: WarningKind,
    /// Path of the first entry, below the base.
    first: PathBuf,
    others: u64,
}

impl Warnings {
    /// Records that the entry at `path`, below the base, lacks an attribute. `cause` has at most
    /// 120 bytes, and does not name the entry.
    pub(crate) fn add(&self, path: &Path, cause: &str) {
        self.add_of_kind(path, WarningKind::Other, cause);
    }

    /// Records that the entry at `path` is left out, because it is the destination.
    pub(crate) fn add_own_copy(&self, path: &Path) {
        let cause = "is the destination, and is left out of its own copy";
        self.add_of_kind(path, WarningKind::OwnCopy, cause);
    }

    fn add_of_kind(&self, path: &Path, kind: WarningKind, cause: &str) {
        let mut causes = self.causes.lock();
        let has_room = causes.len() < MAX_WARNINGS - MAX_NAMED - 1 || causes.contains_key(cause);
        let (kind, cause) = if has_room { (kind, cause) } else { (WarningKind::Other, TOO_MANY) };
        match causes.get_mut(cause) {
            Some(affected) => affected.others += u64::from(affected.first != path),
            None => {
                drop(causes.insert(
                    cause.to_owned(),
                    AffectedEntries { kind, first: path.to_owned(), others: 0 },
                ));
            }
        }
    }

    /// Like [`add`](Self::add), but the first entries get a warning each.
    pub(crate) fn add_by_name(&self, path: &Path, cause: &str) {
        let mut named = self.named.lock();
        if named.len() == MAX_NAMED {
            self.add(path, cause);
        } else if !named.iter().any(|(_, affected)| affected.first == path) {
            let affected =
                AffectedEntries { kind: WarningKind::Other, first: path.to_owned(), others: 0 };
            named.push((cause.to_owned(), affected));
        }
    }

    /// Logs the first entry that loses an ACL.
    pub(crate) fn advise_of_acl(&self, path: &Path) {
        if !self.has_lost_acl.swap(true, Ordering::Relaxed) {
            let path = display_path(path);
            self.advise(format!(
                "-a removes the ACL of {path}, because its source has no ACL. Without -a, new \
                 files inherit the ACL of their directory"
            ));
        }
    }

    /// Logs a line. The sender gets the first [`MAX_ADVICE`] too.
    pub(crate) fn advise(&self, text: String) {
        tracing::warn!(target: "octopii::advice", "{text}");
        if self.advice_count.fetch_add(1, Ordering::Relaxed) < MAX_ADVICE {
            self.advice.lock().push(cut(&text, MAX_MESSAGE).to_owned());
        }
    }

    /// Returns the advice that the sender does not have yet.
    pub(crate) fn take_advice(&self) -> Vec<String> {
        std::mem::take(&mut self.advice.lock())
    }

    /// Turns a refusal to set `what`, such as "the owner", into a warning. Returns all other
    /// errors, because they can mean that content was lost.
    pub(crate) fn tolerate(&self, path: &Path, what: &str, set: io::Result<()>) -> io::Result<()> {
        match set {
            Err(e) if is_refusal(&e) => {
                self.add(path, &format!("the receiver cannot set {what}: {}", e.kind()));
                Ok(())
            }
            other => other,
        }
    }

    /// Sets mode and time of the entry at `path` with `set`, as far as the file system allows it.
    pub(crate) fn set_attributes(
        &self,
        path: &Path,
        modified: Option<Timestamp>,
        set: impl Fn(Option<Timestamp>) -> io::Result<()>,
    ) -> io::Result<()> {
        match set(modified) {
            // The time is set first, so its refusal has prevented the mode.
            Err(e) if is_refusal(&e) && modified.is_some() => match set(None) {
                Ok(()) => self.tolerate(path, "the time", Err(e)),
                refused => self.tolerate(path, "mode or time", refused),
            },
            other => self.tolerate(path, "mode or time", other),
        }
    }

    /// Like [`set_attributes`](Self::set_attributes), for an entry under its final name. An entry
    /// of another user causes no warning if it already has these attributes.
    pub(crate) fn set_attributes_at(
        &self,
        base: &dyn VfsDir,
        path: &Path,
        mode: u32,
        modified: Timestamp,
    ) -> io::Result<()> {
        let is_set =
            || base.attributes(path).is_ok_and(|it| (it.mode, it.modified) == (mode, modified));
        self.set_attributes(path, Some(modified), |time| {
            match base.set_attributes(path, mode, time) {
                Err(e) if is_refusal(&e) && is_set() => Ok(()),
                other => other,
            }
        })
    }

    /// Returns the warnings for the report, with paths inside the directory `root`.
    pub(crate) fn take(&self, root: &Path) -> Vec<Warning> {
        let warning = |(cause, affected): (String, AffectedEntries)| {
            let AffectedEntries { kind, first, others } = affected;
            let message = if others == 0 {
                cause
            } else {
                format!("{cause}; the same applies to {others} more")
            };
            let path = first.strip_prefix(root).unwrap_or(&first).to_owned();
            Warning { path, kind, message }
        };
        let named = std::mem::take(&mut *self.named.lock());
        let shared = std::mem::take(&mut *self.causes.lock());
        named.into_iter().chain(shared).map(warning).collect()
    }
}

/// Returns whether the error means that the file system, or this user, cannot store an attribute.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    matches!(error.kind(), PermissionDenied | Unsupported | InvalidInput)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A sender fails the transfer if it gets more.
    #[test]
    fn sender_gets_a_limited_number_of_lines_in_all() {
        let warnings = Warnings::default();
        let mut sent = 0;
        for _ in 0..2 * MAX_ADVICE {
            warnings.advise("text".to_owned());
            sent += warnings.take_advice().len();
        }
        assert_eq!(sent, MAX_ADVICE);
    }
}
