//! The life of a certificate: issuing, joining, rotation and revocation. Tokens for HTTP stand in for certificates.

pub(crate) mod http_tokens;
pub(crate) mod issuing;
pub(crate) mod joining;
pub(crate) mod revocation;
pub(crate) mod rotation;
