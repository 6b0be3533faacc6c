//! Files that a program keeps rewriting, under
//! [`TransferPlan::allow_changing`](crate::TransferPlan::allow_changing).

use std::fmt;
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use octopii_vfs::Timestamp;

use crate::Warning;
use crate::plan::OnMixed;

/// Least distance between the time of a copy and that of any later write to its source. rsync
/// compares whole seconds, FAT rounds to two, and its users allow two more.
pub(crate) const MARGIN: Duration = Duration::from_secs(5);

/// A file that has not changed for this time counts as saved. Earlier, a program can have truncated
/// it to write it.
pub(crate) const QUIET: Duration = Duration::from_millis(25);
/// Number of times that the sender looks for a saved version.
pub(crate) const LOOKS: usize = 4;

/// What a change other than growth does to the transfer of a listed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OnChange {
    /// It fails at its end. That gives a program the time to complete the next version.
    Fail,
    /// It fails at once, because the second attempt will go on.
    FailEarly,
    /// It goes on, if the name still has this inode. The receiver has the mode and the owner of no
    /// other one.
    Continue { inode: u64 },
}

/// Lets the readers of a source go on after a change, and reports the first one.
pub(crate) struct ChangeTolerance {
    on_mixed: Option<OnMixed>,
    reported: Once,
}

impl ChangeTolerance {
    pub(crate) fn new(on_mixed: Option<OnMixed>) -> Self {
        Self { on_mixed, reported: Once::new() }
    }

    pub(crate) fn is_mixed(&self) -> bool {
        self.reported.is_completed()
    }

    pub(crate) fn report(&self, path: &Path) {
        self.reported.call_once(|| match &self.on_mixed {
            Some(callback) => callback(),
            None => {
                let warning = Warning::changed_while_read(path.to_owned());
                tracing::warn!(target: "octopii::advice", "{warning}");
            }
        });
    }
}

impl fmt::Debug for ChangeTolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChangeTolerance").finish_non_exhaustive()
    }
}

/// Returns the time for a copy that can mix versions. The receiver needs it before the content is
/// read.
pub(crate) fn backdated(modified: Timestamp) -> Timestamp {
    Timestamp { seconds: modified.seconds.saturating_sub_unsigned(MARGIN.as_secs()), ..modified }
}
