//! Items for `octopii-cli`. They can change with every version.

pub use crate::error::{FailedRollout, HaltedRollout, JobError};
pub use crate::event::{
    EntryAction, EntryChange, Event, Events, ReleaseEvent, TransferEvent, TransferKind,
};
pub use crate::fetch::{FetchJob, FetchPlanner, SourceGroup};
pub use crate::from::{DelegatedPlan, SendFromJob, SourceHost, SourcePlanner};
pub use crate::job::CopyJob;
pub use crate::outcome::directory::{DirectoryReport, EntryProblem, ProblemKind};
pub use crate::outcome::summary::{ItemResult, PeerResult, Summary};
pub use crate::outcome::{Cause, Content, FileAction, FileReport, Outcome, Skipped};
pub use crate::peer::{Peer, Peers};
pub use crate::plan::{
    CopyPlan, Item, ItemKind, Landing, Mode, ReleaseOptions, Reporting, StreamSource,
};
pub use crate::release::target::{VersionName, short_digest};
pub use crate::release::undo::{FleetStatus, HostStatus};
pub use crate::source_host::message::{HostEvent, SendRequest, SourceHostReport};
pub use crate::source_host::{ReportSink, answer_questions, run_request};
pub use crate::sources::local::{find_all, inspect, local_entries, serve_sources};
pub use crate::sources::shared::SharedSources;
pub use crate::sources::{DirectoryEntries, Found, FoundKind, MAX_READ, names_content};
pub use crate::ticket::TicketSender;
