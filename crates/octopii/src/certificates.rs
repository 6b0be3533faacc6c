//! The life of a certificate: issuing, joining, rotation and revocation.

pub(crate) mod issuing;
pub(crate) mod joining;
pub(crate) mod revocation;
pub(crate) mod rotation;
