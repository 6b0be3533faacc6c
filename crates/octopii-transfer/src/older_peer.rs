//! Errors for a peer that lacks a part of the protocols.
//!
//! No message carries the version of Octopii, so such a peer shows by what it sends or refuses.

use std::sync::LazyLock;

use octopii_transport::internal::RUNS_OLDER_VERSION;

use crate::{FailureCode, Refusal};

pub(crate) static OLDER_SENDER: LazyLock<String> =
    LazyLock::new(|| format!("the sender {RUNS_OLDER_VERSION}"));

pub(crate) static OLDER_RECEIVER: LazyLock<String> =
    LazyLock::new(|| format!("the receiver {RUNS_OLDER_VERSION}"));

/// Adds the likely cause to the refusal of an opening message that the receiver cannot parse.
pub(crate) fn explain_unparsed(mut refusal: Refusal) -> Refusal {
    if matches!(refusal.code, FailureCode::Protocol | FailureCode::UnsupportedVersion) {
        refusal.message += &format!("; perhaps {}", *OLDER_RECEIVER);
    }
    refusal
}
