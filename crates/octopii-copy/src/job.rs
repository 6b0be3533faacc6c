//! What all parts of a job share.

use octopii_files::internal::FileNode;

use crate::event::{Event, Observer};
use crate::plan::SendPlan;

/// A plan, with the node that sends it.
#[derive(Clone, Copy)]
pub struct SendJob<'a> {
    /// The local node. A stop or a quorum can shut it down.
    pub node: &'a FileNode,
    /// What to send.
    pub plan: SendPlan<'a>,
    /// Gets the events.
    pub observer: &'a dyn Observer,
}

impl SendJob<'_> {
    pub(crate) fn emit(self, event: Event<'_>) {
        self.observer.on_event(event);
    }
}
