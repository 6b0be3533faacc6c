//! Tools that read a log directory without opening the log.

pub(crate) mod dump;
pub(crate) mod inspect;
pub(crate) mod salvage;
pub(crate) mod verify;
