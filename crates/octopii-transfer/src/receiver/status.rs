//! Outcomes of transfers, for senders that missed the acknowledgement.

pub(crate) mod finished;
pub(crate) mod status_registry;
