//! Sentences that stand for a cause, where a released error type has no field for it. No other
//! module reads them.

use crate::ConnectError;

/// The reason of [`ConnectError::NotTrusted`] if the peer has closed the connection with the code
/// for a revocation.
pub(crate) const REVOKED: &str = "the certificate of this node is revoked";

/// Returns whether the peer says that this side is revoked. The peer proves nothing. Programs
/// expect `NotTrusted` for that, and a released variant can get no further field.
pub fn claims_revocation(error: &ConnectError) -> bool {
    matches!(error, ConnectError::NotTrusted { reason, .. } if reason == REVOKED)
}
