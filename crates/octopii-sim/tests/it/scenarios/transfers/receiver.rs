//! The disk of the receiver during a transfer: checks each name as it changes, and cuts the power.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use octopii::OctopiiNode;
use octopii_testkit::{Rng, Trace};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::case::Case;
use super::disk::{Call, Disk, Observer};
use super::properties::{Verdict, name_is_whole};
use super::source::LiveSource;
use super::tree::{Tree, is_hidden};

pub(super) const COPY: &str = "/copy/tree";
pub(super) const SNAPSHOT: &str = "/copy/yesterday";

#[derive(Debug)]
pub(super) struct WatchedCopy {
    pub(super) case: Arc<Case>,
    pub(super) source: Arc<LiveSource>,
    pub(super) disk: Disk,
    pub(super) trace: Trace,
    pub(super) rng: Mutex<Rng>,
    /// Number of changes and syncs until the power cut.
    pub(super) power_lasts: Mutex<Option<u64>>,
    /// Number of writes and syncs until the I/O error.
    pub(super) error_after: Mutex<Option<u64>>,
    /// Number of changes and syncs until the signal, and the node that it stops.
    pub(super) signal_after: Mutex<Option<u64>>,
    pub(super) node: Mutex<Option<OctopiiNode>>,
    /// The copy at the time of the signal.
    pub(super) at_signal: Mutex<Option<Tree>>,
    /// Path of the call that has got the error.
    pub(super) failed_at: Mutex<Option<PathBuf>>,
    pub(super) has_lost_power: Notify,
    /// The first violation. A panic would only end a task of the node.
    pub(super) verdict: Mutex<Verdict>,
}

impl WatchedCopy {
    pub(super) fn cut_power(&self) {
        self.trace.record("receiver", format_args!("power cut"), &[]);
        self.disk.cut_power(&mut self.rng.lock());
    }
}

impl Observer for WatchedCopy {
    fn before(&self, call: Call, path: &Path) -> io::Result<()> {
        let is_due = |countdown: &Mutex<Option<u64>>| {
            let mut countdown = countdown.lock();
            let left = *countdown;
            *countdown = left.and_then(|left| left.checked_sub(1));
            left == Some(0)
        };
        if matches!(call, Call::Write | Call::SetMetadata) && is_due(&self.power_lasts) {
            self.cut_power();
            self.has_lost_power.notify_one();
        }
        if matches!(call, Call::Write | Call::SetMetadata) && is_due(&self.signal_after) {
            self.trace.record("receiver", format_args!("signal before a change of {path:?}"), &[]);
            *self.at_signal.lock() = Some(self.disk.direct().tree(COPY.as_ref()));
            self.node.lock().iter().for_each(|node| node.files().abort_transfers());
        }
        // Metadata that cannot be set is only a warning, so such calls do not fail.
        if call == Call::Write && is_due(&self.error_after) {
            self.trace.record("receiver", format_args!("I/O error at {path:?}"), &[]);
            *self.failed_at.lock() = Some(path.to_owned());
            return Err(io::Error::other("a simulated I/O error"));
        }
        Ok(())
    }

    fn changed(&self, at: &Path) {
        let Ok(path) = at.strip_prefix(COPY) else { return };
        if is_hidden(path) {
            return;
        }
        let found = self.disk.direct().entry(at);
        self.trace.record("receiver", format_args!("{path:?} is now {found:?}"), &[]);
        let mut verdict = self.verdict.lock();
        if let (Ok(()), Some(found)) = (&*verdict, found) {
            *verdict = name_is_whole(&self.case, &self.source.history.lock(), path, &found);
        }
    }
}
