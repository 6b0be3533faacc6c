//! Data that all members share: members, proposals, sessions, the cluster version, and their
//! encodings.

pub(crate) mod member;
pub(crate) mod muting;
pub(crate) mod proposal;
pub(crate) mod session;
pub(crate) mod types;
pub(crate) mod version;
pub(crate) mod wire;
