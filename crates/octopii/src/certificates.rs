//! The life of a certificate: issuing, joining, rotation and revocation. Tokens for HTTP stand in
//! for certificates.

pub(crate) mod http_tokens;
pub(crate) mod issuing;
pub(crate) mod joining;
pub(crate) mod renewal;
pub(crate) mod revocation;
pub(crate) mod rotation;

use std::time::SystemTime;

use octopii_transport::internal::WorkClass;
use octopii_transport::{Endpoint, Executor};

/// Returns the seconds from 1970 until now.
pub(crate) fn now() -> u64 {
    seconds(SystemTime::now())
}

/// Returns the seconds from 1970 until `time`.
fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns the executor for the files of certificates and tokens. Its threads are never busy with
/// the application's work.
pub(crate) fn control_executor(endpoint: &Endpoint) -> Executor {
    endpoint.executor().for_class(WorkClass::Control)
}
