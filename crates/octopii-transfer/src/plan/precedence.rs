//! What a user can ask to take from the source, although an existing entry would keep its own.

use super::TransferPlan;

/// The properties of the source that take precedence over those of an existing entry. An archive
/// transfer implies the first two.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Precedence {
    /// See [`TransferPlan::source_modes`].
    pub modes: bool,
    /// See [`TransferPlan::explicit_links`].
    pub links: bool,
    /// See [`TransferPlan::only_compares`].
    pub only_compares: bool,
}

impl TransferPlan {
    /// Returns what the options ask the receiver to take from the source.
    #[doc(hidden)]
    pub fn precedence(&self) -> Precedence {
        Precedence {
            modes: self.source_modes,
            links: self.explicit_links,
            only_compares: self.only_compares,
        }
    }
}
