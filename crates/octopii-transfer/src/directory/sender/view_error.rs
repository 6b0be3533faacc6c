//! What a composed source tells the sender beside ordinary errors.

use std::io;

/// Why a [view](crate::Source::view) has no entry at a path. It is the cause of an [`io::Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ViewError {
    /// The view has listed the name, but leaves the entry out. That is no failure.
    #[error("the entry is left out")]
    Hidden,
    /// The view lacks entries after an error that it has reported itself. The receiver keeps its
    /// copy.
    #[error("the source is incomplete")]
    Incomplete,
}

impl ViewError {
    pub(super) fn is_cause_of(self, error: &io::Error) -> bool {
        error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&self)
    }
}
