//! Files that are not complete yet, and the state that lets their transfers resume.

pub(crate) mod identity;
pub(crate) mod journal;
pub(crate) mod name;
pub(crate) mod partial_file;
pub(crate) mod resume_claims;
pub(crate) mod retention;
pub(crate) mod shared_syncs;
pub(crate) mod sweep;
pub(crate) mod takeover;
pub(crate) mod unused_dir;
