//! Items for `octopii-cli`. They can change with every version.

pub use crate::destination::{Destinations, lost_host};
pub use crate::error::{FailedRollout, JobError};
pub use crate::event::{
    Event, Observer, ProgressFn, ProgressView, ReleaseEvent, TransferKind, TransferStart,
    WatchReport,
};
pub use crate::from::{DelegatedPlan, SendFromJob, SourceHost, SourcePlanner};
pub use crate::job::SendJob;
pub use crate::outcome::summary::{DestinationResult, ItemResult, Summary};
pub use crate::outcome::{
    ByteCounts, PeerAnswer, PeerOutcome, check_entries, has_arrived, is_skipped,
};
pub use crate::plan::{ReleaseOptions, SendItem, SendItemKind, SendMode, SendPlan, StreamSource};
pub use crate::small_files::count_concurrent;
pub use crate::source_host::message::{
    BarState, RelayedLine, SendRequest, SourceHostInstruction, SourceHostReport, UserScreen,
    WireFailure,
};
pub use crate::source_host::resumption::SourceHostResumption;
