//! What all parts of a job share.

use octopii_files::internal::FileNode;

use crate::event::{Event, Events};
use crate::plan::CopyPlan;

/// A plan, with the node that runs it.
#[derive(Clone, Copy)]
pub struct CopyJob<'a> {
    /// The local node. A stop or a quorum can shut it down.
    pub node: &'a FileNode,
    /// What to copy.
    pub plan: &'a CopyPlan,
    /// Gets the events.
    pub events: &'a Events,
}

impl CopyJob<'_> {
    pub(crate) fn emit(self, event: Event) {
        (self.events)(event);
    }
}
